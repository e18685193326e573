//! The record of an unfinished restore. It is stored in the cluster, and names the command that may write.
//!
//! A *command* is one run of a restore, of an import, or of `abandon-restore`. Each of its transactions requires that
//! the record is as the command has last seen it. So a command that stalls can't overwrite anything after another one
//! has taken over:
//!
//! ```text
//! command A             command B          the record
//! open, begin                              (A, progress)
//! write, store, ...                        (A, more progress)
//! stalls                open, store        (B, the same progress)
//! write: `Conflict`     write, store, ...  (B, more progress)
//!                       finish             deleted
//! ```

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::target::{key_range, next_rows, plain_row, read_value, write_if};
use kvorum_backup_format::envelope::checksum;
use kvorum_client::Client;
use kvorum_protocol::v1::BackupRow;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{Error, KeyPrefix, KeyRange, Result, Timestamp};

/// An import from etcd uses the same record as a restore. [`RestoreProgress::backup`] then has this value, and
/// [`RestoreProgress::cluster_id`] describes the source of the import.
pub(crate) const IMPORT: &str = "etcd-import";
const BATCH_ROWS: usize = 1000;
const BATCH_BYTES: usize = 1024 * 1024;
const BATCHES_AT_A_TIME: usize = 4;
/// A read at this timestamp returns the latest value.
const LATEST: Timestamp = Timestamp::ZERO;

/// What to restore.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RestoreOptions {
    /// The timestamp whose state is restored. `None` stands for the newest backup.
    pub at: Option<Timestamp>,
    /// Restores only the keys with this prefix, and no indexes, sagas or users. The cluster may contain other keys.
    pub prefix: Option<KeyPrefix>,
    /// Omits sagas and their schedules, but not their definitions.
    pub without_sagas: bool,
    /// Restores even if the cluster will delete some of the keys, because their leases are not restored. This option
    /// is not stored, so it may differ when an interrupted restore is continued.
    #[serde(skip)]
    pub allow_missing_leases: bool,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct RestoreProgress {
    /// The cluster from which the backup was taken.
    pub cluster_id: String,
    /// The id of the last backup that the restore uses.
    pub backup: String,
    pub options: RestoreOptions,
    /// The number of key ranges that are written at the same time. It determines the order of the files.
    pub ranges: usize,
    pub files_verified: usize,
    pub files_done: usize,
    /// Whether nothing but this record has been written, so that all rows in the target are those of other clients.
    pub is_target_untouched: bool,
    /// The id of the cluster into which the restore writes, as it was when the restore began.
    pub target_id: String,
    /// Whether the restore discards the old versions and the changelog of the target's user keys. A restore without a
    /// prefix always does. One with a prefix does if the data comes from another cluster, and the target has no keys
    /// outside the prefix.
    pub discards_history: bool,
    /// Whether some of the restored rows may have been deleted again.
    pub is_abandoned: bool,
    /// Whether the files that are done show that the restored timestamp may be in the middle of an import.
    pub may_end_within_import: bool,
}

/// The stored record: the random id of the command that has written it, and the progress. Because of the id, a command
/// that takes over changes the record even if it stores the same progress.
#[derive(Serialize, Deserialize)]
struct ProgressRow(u128, RestoreProgress);

kvorum_types::stored!(ProgressRow);

impl RestoreProgress {
    pub fn new(
        target: &Client,
        cluster_id: String,
        backup: String,
        options: RestoreOptions,
    ) -> Self {
        Self {
            cluster_id,
            backup,
            options,
            target_id: target.connection().cluster_id(),
            ..Self::default()
        }
    }

    fn decode(value: &[u8]) -> Result<Self> {
        codec::decode(value, "the progress of a restore").map(|ProgressRow(_, progress)| progress)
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
pub(crate) async fn check_no_overlap(client: &Client, options: &RestoreOptions) -> Result<()> {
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
    let what;
    let source;
    if backup == IMPORT {
        what = "import";
        source = cluster_id.clone();
    } else {
        what = "restore";
        source = format!("backup {backup} of cluster {cluster_id}");
    }
    Error::invalid(format!(
        "another {what}, from {source}, is unfinished. Nothing was written: rerun that {what} with its original \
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

    /// Creates the record of a new restore. `checked_ts` is a timestamp from before the caller checked that the target
    /// is empty. Fails with `Conflict` if the record has been written since then.
    ///
    /// The other writes only compare the record's value. That is not enough here: another restore may have created the
    /// record, filled the target and deleted the record again, so that the record is absent as before.
    pub async fn begin(&mut self, progress: &RestoreProgress, checked_ts: Timestamp) -> Result<()> {
        self.record = self.record_of(progress);
        self.client
            .connection()
            .write_for_restore(
                std::slice::from_ref(&self.record),
                checked_ts,
                Some(&self.record.key),
            )
            .await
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
            Some(codec::encode(&ProgressRow(self.command_id, progress.clone())).into()),
        )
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
            .buffer_unordered(BATCHES_AT_A_TIME)
            .try_collect()
            .await
    }

    /// Deletes the record. The users are added in the same transaction, so an abandoned restore leaves none behind.
    pub async fn finish(&self, users: Option<BackupRow>) -> Result<()> {
        let rows: Vec<_> = users
            .into_iter()
            .chain([plain_row(self.record.key.clone(), None)])
            .collect();
        write_if(self.client, &rows, &self.record).await
    }
}

/// Divides rows into transactions. The rows of each saga partition get their own transactions.
///
/// A running saga engine must not see half of a restored saga, so a node stops the engine before it writes restored
/// rows. But it stops only the engine of the shard that contains the transaction's first row.
fn batches(rows: &[BackupRow]) -> Vec<&[BackupRow]> {
    let partition = |row: &BackupRow| {
        row.key
            .strip_prefix(&[keyspace::SAGA])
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
    while length < rows.len() && length < BATCH_ROWS && size_bytes < BATCH_BYTES {
        size_bytes += rows[length].encoded_len();
        length += 1;
    }
    length
}
