//! The record of an unfinished restore. It is stored in the cluster, and names the command that may write.
//!
//! A *command* is one run of a restore, of an import, or of `abandon-restore`. Each of its transactions requires that
//! the record is as the command has last seen it. So a command that stalls can't overwrite anything after another one
//! has taken over:
//!
//! ```text
//! command A             command B          the record
//! open, store                              (A, progress)
//! write, store, ...                        (A, more progress)
//! stalls                open, store        (B, the same progress)
//! write: `Conflict`     write, store, ...  (B, more progress)
//!                       complete           deleted
//! ```
//!
//! The target is offline only while the record exists, so that another command can always bring it online. And the
//! record says that no more rows will be written before the target goes online:
//!
//! ```text
//! take_offline -> write, store, ... -> complete: mark the record, go online, delete the record
//! ```

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::target::{
    index_markers, key_range, next_rows, plain_row, read_value, taken_over, target_ranges, write_if,
};
use crate::tuning::{
    EPOCH_RETRIES, RECORD_BATCH_BYTES, RECORD_BATCH_ROWS, RECORD_BATCHES_AT_A_TIME,
};
use kvorum_backup_format::envelope::checksum;
use kvorum_backup_format::manifest::parse_id;
use kvorum_client::Client;
use kvorum_protocol::v1::BackupRow;
use kvorum_types::codec::{self, Replaces, keyspace};
use kvorum_types::{
    Error, ErrorKind, KeyPrefix, KeyRange, RangeAccess, Result, Timestamp, escape, printable,
    unescape,
};

/// An import from etcd uses the same record as a restore. [`RestoreProgress::backup`] then has this value, and
/// [`RestoreProgress::cluster_id`] describes the source of the import.
pub(crate) const IMPORT: &str = "etcd-import";
/// In the stored record of a restore under another prefix, the backup's id is followed by this text and by the escaped
/// source prefix. Programs of earlier releases find no such backup, so they can abandon the restore, but not continue it.
const SOURCE_SEPARATOR: &str = " with the prefix ";
/// A read at this timestamp returns the latest value.
const LATEST: Timestamp = Timestamp::ZERO;

/// The options that must be the same when a restore is continued.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct RecordedOptions {
    /// The timestamp whose state is restored. `None` stands for the newest backup.
    pub at: Option<Timestamp>,
    /// The prefix of the keys that the restore writes, and takes offline.
    pub prefix: Option<KeyPrefix>,
    pub without_sagas: bool,
    /// The prefix that the keys have in the backup, if it differs. It is stored after [`SOURCE_SEPARATOR`].
    #[serde(skip)]
    pub renamed_from: Option<KeyPrefix>,
}

impl RecordedOptions {
    /// Returns the prefix that the restored keys have in the backup.
    pub fn source_prefix(&self) -> Option<&KeyPrefix> {
        self.renamed_from.as_ref().or(self.prefix.as_ref())
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct RestoreProgress {
    /// The cluster from which the backup was taken.
    pub cluster_id: String,
    /// The id of the last backup that the restore uses.
    pub backup: String,
    pub options: RecordedOptions,
    /// The number of key ranges that are written at the same time. It determines the order of the files.
    pub ranges: usize,
    pub files_verified: usize,
    pub files_done: usize,
    /// Whether the target has no rows of this restore, so that all its rows are those of other clients.
    pub is_target_untouched: bool,
    /// The id of the cluster into which the restore writes, as it was when the restore began.
    pub target_id: String,
    /// Whether the restore discards the old versions and the changelog of the target's user keys. A restore without a
    /// prefix always does. One with a prefix does if the data comes from another cluster, and the target has no keys
    /// outside the prefix.
    pub discards_history: bool,
    /// Whether some of the restored rows may have been deleted again.
    pub is_abandoned: bool,
    /// Whether the verified files of version 1 show that the restored timestamp may be in the middle of an import.
    pub may_end_within_import: bool,
    /// Whether all rows have been written. The target may then be online, and have the writes of clients.
    #[serde(skip)]
    pub is_complete: bool,
}

/// The stored record: the random id of the command that has written it, and the progress. Because of the id, a command
/// that takes over changes the record even if it stores the same progress.
#[derive(Serialize, Deserialize)]
struct ProgressRow {
    command_id: u128,
    progress: RestoreProgress,
    is_complete: bool,
}

#[derive(Serialize, Deserialize)]
struct ProgressRowV1(u128, RestoreProgress);

kvorum_types::stored!(ProgressRow from ProgressRowV1, ProgressRowV1);

impl From<ProgressRowV1> for ProgressRow {
    fn from(ProgressRowV1(command_id, progress): ProgressRowV1) -> Self {
        Self {
            command_id,
            progress,
            is_complete: false,
        }
    }
}

impl Replaces<ProgressRowV1> for ProgressRow {
    fn to_previous(&self) -> Option<ProgressRowV1> {
        (!self.is_complete).then(|| ProgressRowV1(self.command_id, self.progress.clone()))
    }
}

impl RestoreProgress {
    pub fn new(
        target: &Client,
        cluster_id: String,
        backup: String,
        options: RecordedOptions,
    ) -> Self {
        Self {
            cluster_id,
            backup,
            options,
            target_id: target.connection().cluster_id(),
            ..Self::default()
        }
    }

    /// Returns the timestamp whose state is restored, or zero for an import.
    pub fn restored_ts(&self) -> Timestamp {
        let of_backup = parse_id(&self.backup).map(|(ts, _)| ts);
        self.options.at.or(of_backup).unwrap_or_default()
    }

    pub fn decode(value: &[u8]) -> Result<Self> {
        let row: ProgressRow = codec::decode(value, "the progress of a restore")?;
        let mut progress = Self {
            is_complete: row.is_complete,
            ..row.progress
        };
        if let Some((backup, source)) = progress.backup.split_once(SOURCE_SEPARATOR) {
            let (Some(bytes), Some(target)) = (unescape(source), &progress.options.prefix) else {
                return Err(Error::corrupt(
                    "the progress of a restore has an invalid source prefix",
                ));
            };
            progress.options.renamed_from = Some(KeyPrefix {
                bytes: bytes.into(),
                is_tuple: target.is_tuple,
            });
            progress.backup = backup.to_owned();
        }
        Ok(progress)
    }

    fn encode(&self, command_id: u128) -> Bytes {
        let mut progress = self.clone();
        if let Some(source) = &self.options.renamed_from {
            progress.backup += SOURCE_SEPARATOR;
            progress.backup += &escape(&source.bytes);
        }
        let row = ProgressRow {
            command_id,
            progress,
            is_complete: self.is_complete,
        };
        codec::encode(&row).into()
    }
}

pub(crate) async fn unfinished_restores(client: &Client) -> Result<Vec<RestoreProgress>> {
    let mut range = KeyRange::prefix(keyspace::RESTORE_PROGRESS);
    let mut records = Vec::new();
    while !range.is_empty() {
        records.extend(next_rows(client, &mut range).await?);
    }
    records
        .iter()
        .filter_map(|row| row.value.as_deref())
        .map(RestoreProgress::decode)
        .collect()
}

/// Fails if an unfinished restore with another prefix overlaps this one. Finishing or abandoning it later would destroy the
/// keys of this one.
pub(crate) async fn check_no_overlap(client: &Client, options: &RecordedOptions) -> Result<()> {
    let own_keys = key_range(options.prefix.as_ref());
    for other in unfinished_restores(client).await? {
        let other_keys = key_range(other.options.prefix.as_ref());
        if other.options.prefix != options.prefix && own_keys.intersect(&other_keys).is_some() {
            return Err(other_restore(&other));
        }
    }
    Ok(())
}

pub(crate) fn other_restore(other: &RestoreProgress) -> Error {
    let RestoreProgress {
        backup, cluster_id, ..
    } = other;
    let (what, source) = if backup == IMPORT {
        ("import", cluster_id.clone())
    } else {
        let at = other.restored_ts();
        (
            "restore",
            format!("backup {backup} of cluster {cluster_id}, with --at {at}"),
        )
    };
    let renaming = match (&other.options.renamed_from, &other.options.prefix) {
        (Some(old), Some(new)) => format!(
            " It restores the prefix {} as {}.",
            printable(&old.bytes),
            printable(&new.bytes)
        ),
        _ => String::new(),
    };
    Error::invalid(format!(
        "another {what}, from {source}, is unfinished.{renaming} Nothing was written: rerun that {what} with its original \
         location and options, or delete its data with `kvorum backup abandon-restore`"
    ))
}

/// Writes for a restore, as long as nobody else changes its record.
pub(crate) struct RestoreWriter<'a> {
    pub client: &'a Client,
    /// The record as this command has last read or written it.
    record: BackupRow,
    command_id: u128,
}

impl<'a> RestoreWriter<'a> {
    /// Reads the record. Restores of a prefix have their own records, so that they don't stop the cluster's sagas.
    pub async fn open(client: &'a Client, prefix: Option<&KeyPrefix>) -> Result<Self> {
        let suffix = prefix.map_or(String::new(), |prefix| {
            format!("/{}", checksum(&prefix.bytes))
        });
        let key = Bytes::from([keyspace::RESTORE_PROGRESS, suffix.as_bytes()].concat());
        let value = read_value(client, &key, LATEST).await?;
        Ok(Self {
            client,
            record: plain_row(key, value),
            command_id: rand::random(),
        })
    }

    pub fn progress(&self) -> Result<Option<RestoreProgress>> {
        self.record
            .value
            .as_deref()
            .map(RestoreProgress::decode)
            .transpose()
    }

    /// Stores the progress. From then on, the writes of earlier commands fail.
    pub async fn store(&mut self, progress: &RestoreProgress) -> Result<()> {
        let record = self.record_of(progress);
        write_if(self.client, std::slice::from_ref(&record), &self.record).await?;
        self.record = record;
        Ok(())
    }

    fn record_of(&self, progress: &RestoreProgress) -> BackupRow {
        plain_row(
            self.record.key.clone(),
            Some(progress.encode(self.command_id)),
        )
    }

    /// Creates the record or takes it over. Then takes the target offline, and waits until no transaction of a client can
    /// write it any more. Only then can the caller be sure that the target is empty.
    pub async fn take_offline(&mut self, progress: &RestoreProgress) -> Result<()> {
        let prefix = progress.options.prefix.as_ref();
        self.set_access(progress, &target_ranges(prefix), RangeAccess::Offline)
            .await?;

        // No version of an index can be built from now on, so this finds all that can answer queries.
        let Some(prefix) = prefix else { return Ok(()) };
        let markers = index_markers(self.client, prefix).await?;
        self.set_access(progress, &markers, RangeAccess::Offline)
            .await
    }

    /// Lets clients read the user keys, but not write them.
    pub async fn allow_reads(&mut self, progress: &RestoreProgress) -> Result<()> {
        let keys = [key_range(progress.options.prefix.as_ref())];
        self.set_access(progress, &keys, RangeAccess::ReadOnly)
            .await
    }

    async fn set_access(
        &mut self,
        progress: &RestoreProgress,
        ranges: &[KeyRange],
        access: RangeAccess,
    ) -> Result<()> {
        let mut epoch = self.new_epoch(progress).await?;
        for range in ranges {
            let connection = self.client.connection();
            let mut retries = 0;
            while let Err(error) = connection
                .set_range_access(&self.record.key, range.clone(), access, epoch)
                .await
            {
                // Another restore has ended in these keys, or another command has taken over, and then `new_epoch` fails.
                if error.kind != ErrorKind::TooOld || retries == EPOCH_RETRIES {
                    return Err(error);
                }
                retries += 1;
                epoch = self.new_epoch(progress).await?;
            }
        }
        Ok(())
    }

    /// Stores the progress, and returns the commit timestamp. It is below those of all later commands.
    async fn new_epoch(&mut self, progress: &RestoreProgress) -> Result<Timestamp> {
        self.store(progress).await?;
        let mut key = KeyRange::single(self.record.key.clone());
        match next_rows(self.client, &mut key).await?.pop() {
            Some(stored) if stored.value == self.record.value => Ok(Timestamp(stored.original_ts)),
            _ => Err(taken_over()),
        }
    }

    /// Discards the cluster's history if [`RestoreProgress::discards_history`] is set.
    ///
    /// Unlike writes, the requests that discard the history don't check the record. If this command stalls while it
    /// sends them, they could arrive after another command has finished the restore, and discard newer history. So they
    /// carry a timestamp from before this command last confirmed, with `store`, that it owns the record. A successor
    /// discards the history at a later timestamp, and shards whose history starts after a request's timestamp skip it.
    pub async fn discard_history(&mut self, progress: &RestoreProgress) -> Result<()> {
        if !progress.discards_history {
            return Ok(());
        }
        let now = self.client.timestamp().await?;
        self.store(progress).await?;
        self.client.connection().discard_history_through(now).await
    }

    /// Writes rows that are sorted by key.
    pub async fn write(&self, rows: &[BackupRow]) -> Result<()> {
        let writes = batches(rows)
            .into_iter()
            .map(|batch| write_if(self.client, batch, &self.record));
        futures::stream::iter(writes)
            .buffer_unordered(RECORD_BATCHES_AT_A_TIME)
            .try_collect()
            .await
    }

    /// Writes the last changes of some keys, sorted by key. If a unique value has moved to a key in another transaction,
    /// the index sees a duplicate. The keys are then deleted first, which frees their values.
    pub async fn write_changes(&self, rows: &[BackupRow]) -> Result<()> {
        match self.write(rows).await {
            Err(error) if error.is_duplicate() => {
                let deletions = rows.iter().map(|row| plain_row(row.key.clone(), None));
                self.write(&Vec::from_iter(deletions)).await?;
                self.write(rows).await
            }
            written => written,
        }
    }

    /// Ends a restore that has written all its rows. The users are added in the transaction that marks it as complete, so
    /// an abandoned restore leaves none behind.
    pub async fn complete(
        &mut self,
        progress: &RestoreProgress,
        users: Option<BackupRow>,
    ) -> Result<()> {
        let progress = RestoreProgress {
            is_complete: true,
            ..progress.clone()
        };
        let record = self.record_of(&progress);
        let rows: Vec<_> = users.into_iter().chain([record.clone()]).collect();
        write_if(self.client, &rows, &self.record).await?;
        self.record = record;
        self.release(&progress).await
    }

    /// Brings the target online, and deletes the record. The restore must be complete, or have no rows in the target.
    pub async fn release(&mut self, progress: &RestoreProgress) -> Result<()> {
        assert!(
            progress.is_complete || progress.is_target_untouched,
            "incomplete keys stay offline"
        );
        let prefix = progress.options.prefix.as_ref();
        let mut ranges = target_ranges(prefix);
        if prefix.is_some() {
            // The markers come first, so that no index refuses a query after it has processed the restored keys.
            ranges.insert(0, keyspace::derived_range());
        }
        self.set_access(progress, &ranges, RangeAccess::Online)
            .await?;

        let deletion = plain_row(self.record.key.clone(), None);
        write_if(self.client, std::slice::from_ref(&deletion), &self.record).await?;
        self.record = deletion;
        Ok(())
    }
}

/// Divides rows into transactions. The rows of each saga partition get their own transactions.
///
/// A running saga engine must not see half of a restored saga, so a node stops the engine before it writes restored
/// rows. But it stops only the engine of the shard that contains the transaction's first row.
fn batches(rows: &[BackupRow]) -> Vec<&[BackupRow]> {
    let partition = |row: &BackupRow| {
        row.key
            .strip_prefix(&[keyspace::PARTITIONED])
            .and_then(|rest| rest.first().copied())
    };
    let mut batches = Vec::new();
    for mut rest in rows.chunk_by(|a, b| partition(a) == partition(b)) {
        while !rest.is_empty() {
            let (batch, after) = rest.split_at(batch_length(rest));
            batches.push(batch);
            rest = after;
        }
    }
    batches
}

/// Returns the number of rows in the next transaction. It ends with the row that reaches a limit.
fn batch_length(rows: &[BackupRow]) -> usize {
    let mut length = 0;
    let mut size_bytes = 0;
    while length < rows.len() && length < RECORD_BATCH_ROWS && size_bytes < RECORD_BATCH_BYTES {
        size_bytes += rows[length].encoded_len();
        length += 1;
    }
    length
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_keeps_the_source_prefix() {
        for source in [&b"old/"[..], b"\x02\xff\\\0", SOURCE_SEPARATOR.as_bytes()] {
            let progress = RestoreProgress {
                backup: "1-full".into(),
                options: RecordedOptions {
                    prefix: Some(KeyPrefix::plain("new/")),
                    renamed_from: Some(KeyPrefix::plain(source)),
                    ..RecordedOptions::default()
                },
                ..RestoreProgress::default()
            };
            let decoded = RestoreProgress::decode(&progress.encode(1)).expect("valid");
            assert_eq!(decoded.backup, progress.backup);
            assert_eq!(decoded.options, progress.options);
        }
    }
}
