//! Restores backups. The rows are written with normal transactions, so the target cluster can have any topology.
//!
//! 1. Choose the backups, and verify all their files that are needed.
//! 2. Check that the target is empty, and store a progress record in the cluster.
//! 3. Write the files in order. After each file, update the progress record.
//! 4. Create the indexes and the users, and delete the progress record. Sagas start to run now.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::catalogue::{self, BackupEntry};
use crate::location::BackupLocation;
use crate::manifest::{DataFile, Manifest, Section};
use crate::progress::ReportProgress;
use kvorum_client::Client;
use kvorum_core::index::CatalogueEntry;
use kvorum_rpc::convert;
use kvorum_rpc::v1::BackupRow;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{Error, ErrorKind, KeyRange, Result, Timestamp, key_after};

const BATCH_ROWS: usize = 1000;
const BATCH_BYTES: usize = 1024 * 1024;
const BATCHES_AT_A_TIME: usize = 4;
/// How many times a batch is retried after a conflict.
const CONFLICT_RETRIES: usize = 5;

/// What to restore.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RestoreOptions {
    /// The timestamp whose state is restored. `None` stands for the newest backup.
    pub at: Option<Timestamp>,
    /// Restores only the keys with this prefix, and no indexes, sagas or users. The cluster may contain other keys.
    pub prefix: Option<Bytes>,
    /// Omits sagas and their schedules, but not their definitions.
    pub without_sagas: bool,
}

/// The result of a restore.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RestoreReport {
    /// The timestamp whose state was restored.
    pub at: Timestamp,
    /// The ids of the backups that were used.
    pub backups: Vec<String>,
    /// The number of user keys that were written. A key can count several times if it was changed.
    pub writes: u64,
    /// Whether an interrupted restore was continued.
    pub was_resumed: bool,
    /// The names of the indexes that were created. The cluster builds them in the background.
    pub indexes: Vec<String>,
    /// Whether the backup's users and roles were not restored, because the cluster already has its own.
    pub kept_users: bool,
}

/// The record in the cluster with which an interrupted restore is continued.
#[derive(Serialize, Deserialize)]
struct RestoreProgress {
    cluster_id: String,
    /// The id of the last backup that the restore uses.
    backup: String,
    options: RestoreOptions,
    files_done: usize,
}

/// Restores a backup into an empty cluster, or into an empty prefix. Continues an interrupted restore with the same
/// options. Other clients must not write to the restored keys until it has finished.
///
/// # Errors
///
/// - `Invalid` if no backup covers the timestamp, or if the target is not empty. Nothing was written.
/// - `Corrupt` if a backup is damaged or incomplete. Nothing was written.
/// - `Unavailable` or `Undetermined` if the cluster or the storage fails. The restore can then be continued.
pub async fn restore(
    client: &Client,
    location: &BackupLocation,
    mut options: RestoreOptions,
    progress: ReportProgress<'_>,
) -> Result<RestoreReport> {
    let entries = catalogue::list(location).await?;
    let interrupted = interrupted_restore(client, &options).await?;
    let was_resumed = interrupted.is_some();
    let chain = match &interrupted {
        None => catalogue::chain_for(&entries, options.at)?,
        Some(state) => {
            options.at = state.options.at;
            let is_last = |entry: &&BackupEntry| {
                entry.id == state.backup
                    && entry.manifest().is_ok_and(|manifest| manifest.cluster_id == state.cluster_id)
            };
            catalogue::chain(&entries, entries.iter().find(is_last).ok_or_else(|| other_restore(state))?)?
        }
    };
    let last = *chain.last().ok_or_else(|| Error::corrupt("no backup was chosen"))?;
    let at = *options.at.get_or_insert(last.ts);
    let files = needed_files(&chain, last, &options)?;
    let new =
        RestoreProgress { cluster_id: last.cluster_id.clone(), backup: last.id(), options, files_done: 0 };
    let mut report = RestoreReport {
        at,
        backups: chain.iter().map(|one| one.id()).collect(),
        was_resumed,
        ..Default::default()
    };
    write_files(client, location, &files, interrupted.unwrap_or(new), &mut report, progress).await?;
    Ok(report)
}

/// Verifies and writes the files that `state` doesn't include yet.
async fn write_files(
    client: &Client,
    location: &BackupLocation,
    files: &[(String, &DataFile)],
    mut state: RestoreProgress,
    report: &mut RestoreReport,
    progress: ReportProgress<'_>,
) -> Result<()> {
    let remaining = files.get(state.files_done..).unwrap_or_default();
    let total_bytes = remaining.iter().fold(0_u64, |sum, (_, file)| sum.saturating_add(file.size_bytes));
    let mut done_bytes = 0;
    for (id, file) in remaining {
        location.read_rows(id, file).await?;
        done_bytes += file.size_bytes;
        progress("verifying", done_bytes, Some(total_bytes));
    }
    store_progress(client, &state, false).await?;
    done_bytes = 0;
    for (id, file) in remaining {
        let rows = location.read_rows(id, file).await?;
        match file.section {
            Section::System => restore_system(client, rows, report).await?,
            Section::Sagas => write(client, rows).await?,
            Section::Keys | Section::Changes => {
                let rows = newest_rows(rows, report.at, &key_range(&state.options));
                report.writes += rows.len() as u64;
                write(client, rows).await?;
            }
        }
        state.files_done += 1;
        store_progress(client, &state, false).await?;
        done_bytes += file.size_bytes;
        progress("restoring", done_bytes, Some(total_bytes));
    }
    store_progress(client, &state, true).await
}

/// Returns the files to restore, in order, each with the id of its backup.
fn needed_files<'a>(
    chain: &[&'a Manifest],
    last: &'a Manifest,
    options: &RestoreOptions,
) -> Result<Vec<(String, &'a DataFile)>> {
    let files_of = |manifest: &'a Manifest, section| {
        manifest
            .files
            .iter()
            .filter(move |file| file.section == section)
            .map(move |file| (manifest.id(), file))
    };
    let keys =
        chain.iter().flat_map(|one| files_of(one, Section::Keys).chain(files_of(one, Section::Changes)));
    let mut files: Vec<_> = keys.collect();
    if options.prefix.is_some() {
        return Ok(files);
    }
    if !options.without_sagas {
        let has_sagas = chain.iter().rev().take(2).any(|one| files_of(one, Section::Sagas).next().is_some());
        if has_sagas && options.at != Some(last.ts) {
            return Err(Error::invalid(format!(
                "sagas can be restored only to the timestamp of a backup, such as {} or {}. Nothing was written: use one \
                 of these timestamps, or add --without-sagas",
                last.previous_ts().unwrap_or(last.ts),
                last.ts
            )));
        }
        files.extend(files_of(last, Section::Sagas));
    }
    files.extend(files_of(last, Section::System));
    Ok(files)
}

fn key_range(options: &RestoreOptions) -> KeyRange {
    keyspace::user_range(&KeyRange::prefix(options.prefix.clone().unwrap_or_default()))
}

/// Restores of a prefix have their own records, so that they don't stop the cluster's sagas.
fn progress_key(options: &RestoreOptions) -> Bytes {
    match &options.prefix {
        None => Bytes::from_static(keyspace::RESTORE_PROGRESS),
        Some(prefix) => {
            [keyspace::RESTORE_PROGRESS, b"/", crate::envelope::checksum(prefix).as_bytes()].concat().into()
        }
    }
}

async fn store_progress(client: &Client, state: &RestoreProgress, is_finished: bool) -> Result<()> {
    let value = (!is_finished).then(|| codec::encode(state).into());
    write(client, vec![BackupRow { key: progress_key(&state.options), value, commit_ts: 0, lease: 0 }]).await
}

/// Returns the progress of an interrupted restore with these options, or `None` if the target is empty. Fails if the
/// target contains anything else.
async fn interrupted_restore(client: &Client, options: &RestoreOptions) -> Result<Option<RestoreProgress>> {
    let mut ranges = vec![key_range(options)];
    if options.prefix.is_none() {
        ranges.extend([keyspace::saga_range(), keyspace::saga_records(), keyspace::index_records()]);
    }
    let mut is_empty = true;
    for range in ranges {
        is_empty = is_empty && first_row(client, range).await?.is_none();
    }
    if is_empty {
        return Ok(None);
    }
    let key = progress_key(options);
    let stored =
        first_row(client, KeyRange::new(key.clone(), Some(key_after(&key)))).await?.and_then(|row| row.value);
    match stored
        .map(|value| codec::decode::<RestoreProgress>(&value, "the progress of a restore"))
        .transpose()?
    {
        Some(stored)
            if stored.options
                == (RestoreOptions { at: options.at.or(stored.options.at), ..options.clone() }) =>
        {
            Ok(Some(stored))
        }
        Some(stored) => Err(other_restore(&stored)),
        None if options.prefix.is_some() => Err(Error::invalid(
            "the cluster already has keys with this prefix. Nothing was written: first delete them with `kvorum delete \
             --prefix`",
        )),
        None => Err(Error::invalid(
            "the cluster already has keys, indexes or sagas. Nothing was written: restore into a new cluster, or restore \
             only some keys with --prefix",
        )),
    }
}

fn other_restore(stored: &RestoreProgress) -> Error {
    Error::invalid(format!(
        "another restore, from backup {} of cluster {}, is unfinished. Nothing was written: rerun that restore with its original \
         location and options",
        stored.backup, stored.cluster_id
    ))
}

async fn first_row(client: &Client, mut range: KeyRange) -> Result<Option<BackupRow>> {
    loop {
        let page = client.read_for_backup(&range, Timestamp::ZERO).await?;
        match (page.rows.into_iter().next(), page.next) {
            (None, Some(next)) if range.contains(&next) => range.start = next,
            (first, _) => return Ok(first),
        }
    }
}

/// Returns the last version of each key in `range` that was committed at or before `at`, in key order.
fn newest_rows(rows: Vec<BackupRow>, at: Timestamp, range: &KeyRange) -> Vec<BackupRow> {
    let mut newest = BTreeMap::new();
    for row in rows.into_iter().filter(|row| row.commit_ts <= at.0 && range.contains(&row.key)) {
        newest.insert(row.key.clone(), row);
    }
    newest.into_values().collect()
}

async fn restore_system(client: &Client, rows: Vec<BackupRow>, report: &mut RestoreReport) -> Result<()> {
    for row in rows {
        if keyspace::index_records().contains(&row.key) {
            let index: CatalogueEntry =
                codec::decode(row.value.as_deref().unwrap_or_default(), "an index in the backup")?;
            if let Some(version) = index.active.or(index.building).filter(|_| !index.dropped) {
                report
                    .indexes
                    .push(client.create_index(convert::index_spec_to_proto(&version.spec)).await?.name);
            }
        } else if row.key == keyspace::ACCESS_RULES
            && first_row(client, KeyRange::prefix(row.key.clone())).await?.is_some()
        {
            report.kept_users = true;
        } else {
            write(client, vec![row]).await?;
        }
    }
    Ok(())
}

/// Writes rows that are sorted by key.
async fn write(client: &Client, rows: Vec<BackupRow>) -> Result<()> {
    let writes = batches(&rows).into_iter().map(|batch| write_batch(client, batch));
    futures::stream::iter(writes).buffer_unordered(BATCHES_AT_A_TIME).try_collect().await
}

async fn write_batch(client: &Client, batch: &[BackupRow]) -> Result<()> {
    for _ in 0..CONFLICT_RETRIES {
        match client.write_for_restore(batch).await {
            Err(error) if error.kind == ErrorKind::Conflict => {}
            written => return written,
        }
    }
    client.write_for_restore(batch).await
}

/// Divides rows into transactions. The rows of each saga partition get their own transactions, because a node stops
/// only the saga engine of the shard that contains the transaction's first row.
fn batches(rows: &[BackupRow]) -> Vec<&[BackupRow]> {
    let partition =
        |row: &BackupRow| row.key.strip_prefix(&[keyspace::SAGA]).and_then(|rest| rest.first().copied());
    let mut batches = Vec::new();
    for mut rest in rows.chunk_by(|a, b| partition(a) == partition(b)) {
        while !rest.is_empty() {
            let mut size_bytes = 0;
            let has_room = |row: &&BackupRow| {
                let was_below = size_bytes < BATCH_BYTES;
                size_bytes += row.encoded_len();
                was_below
            };
            let (batch, after) = rest.split_at(rest.iter().take(BATCH_ROWS).take_while(has_room).count());
            batches.push(batch);
            rest = after;
        }
    }
    batches
}
