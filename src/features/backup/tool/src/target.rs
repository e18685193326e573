//! Reads and writes the cluster into which rows are restored or imported.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::tuning::CONFLICT_RETRIES;
use kvorum_client::Client;
use kvorum_definitions::index::keys::index_records;
use kvorum_definitions::index::{CatalogueEntry, IndexDefinition, offline_marker_key};
use kvorum_definitions::records::backed_up_records;
use kvorum_protocol::v1::BackupRow;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{Error, ErrorKind, KeyPrefix, KeyRange, Result, Timestamp};

/// How far a restore or an import may move the time of a cluster that is in use.
pub(crate) const MAX_ADVANCE_IN_USE_MS: u64 = 60 * 1000;

pub(crate) fn plain_row(key: Bytes, value: Option<Bytes>) -> BackupRow {
    BackupRow {
        key,
        value,
        ..BackupRow::default()
    }
}

pub(crate) fn last_of_each_key(
    rows: impl IntoIterator<Item = BackupRow>,
) -> BTreeMap<Bytes, BackupRow> {
    let mut last = BTreeMap::new();
    last.extend(rows.into_iter().map(|row| (row.key.clone(), row)));
    last
}

/// Returns the range of internal keys for the user keys with `prefix`, or for all user keys if it is `None`.
pub(crate) fn key_range(prefix: Option<&KeyPrefix>) -> KeyRange {
    keyspace::user_range(&prefix.map_or_else(KeyRange::all, KeyPrefix::range))
}

/// Returns the ranges that a restore with this prefix fills. Users and indexes are added to the existing ones instead.
pub(crate) fn target_ranges(prefix: Option<&KeyPrefix>) -> Vec<KeyRange> {
    let mut ranges = vec![key_range(prefix)];
    if prefix.is_none() {
        let is_added =
            |range: &KeyRange| range.contains(keyspace::ACCESS_RULES) || *range == index_records();
        ranges.push(keyspace::partitioned_range());
        ranges.extend(
            backed_up_records()
                .into_iter()
                .filter(|range| !is_added(range)),
        );
    }
    ranges
}

/// Returns the index versions that cover keys with `prefix`.
pub(crate) async fn covering_indexes(
    client: &Client,
    prefix: &KeyPrefix,
) -> Result<Vec<IndexDefinition>> {
    let mut definitions = Vec::new();
    let mut records = index_records();
    while !records.is_empty() {
        for row in next_rows(client, &mut records).await? {
            let index: CatalogueEntry = codec::decode(&row.value.unwrap_or_default(), "an index")?;
            for version in index.active.into_iter().chain(index.building) {
                if version.spec.keys().intersect(&prefix.range()).is_some() {
                    definitions.push(IndexDefinition::new(
                        index.id,
                        version.number,
                        version.spec,
                    )?);
                }
            }
        }
    }
    Ok(definitions)
}

/// Returns the offline markers of the index versions that cover keys with `prefix`.
pub(crate) async fn index_markers(client: &Client, prefix: &KeyPrefix) -> Result<Vec<KeyRange>> {
    let indexes = covering_indexes(client, prefix).await?;
    let markers = indexes
        .iter()
        .map(|index| offline_marker_key(index.version_id()));
    Ok(markers.map(KeyRange::single).collect())
}

/// Returns whether a row has a value that has not expired at `now`.
pub(crate) fn is_live(row: &BackupRow, now: Timestamp) -> bool {
    row.value.is_some() && !(1..=now.unix_ms()).contains(&row.expires_unix_ms)
}

/// Returns the next rows of `range`, and removes them from it. Returns no rows only at the end of the range.
pub(crate) async fn next_rows(client: &Client, range: &mut KeyRange) -> Result<Vec<BackupRow>> {
    const LATEST: Timestamp = Timestamp::ZERO;
    while !range.is_empty() {
        let page = client.connection().read_for_backup(range, LATEST).await?;
        // After the last page, move the start to the end, which makes the range empty.
        range.start = page.next.or(range.end.clone()).unwrap_or_default();
        if !page.rows.is_empty() {
            return Ok(page.rows);
        }
    }
    Ok(Vec::new())
}

pub(crate) async fn has_rows(
    client: &Client,
    ranges: impl IntoIterator<Item = KeyRange>,
) -> Result<bool> {
    for mut range in ranges {
        if !next_rows(client, &mut range).await?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

pub(crate) async fn read_value(
    client: &Client,
    key: &Bytes,
    at: Timestamp,
) -> Result<Option<Bytes>> {
    let range = KeyRange::single(key.clone());
    Ok(client
        .connection()
        .read_for_backup(&range, at)
        .await?
        .rows
        .pop()
        .and_then(|row| row.value))
}

/// Returns whether the cluster has user keys without this prefix. If so, their consumers still need its history.
pub(crate) async fn has_keys_outside(client: &Client, prefix: &KeyPrefix) -> Result<bool> {
    has_rows(client, key_range(None).without([&key_range(Some(prefix))])).await
}

/// Writes rows with their original metadata, atomically. The rows must be sorted by key, and their keys must be unique.
///
/// `guard` is the record of the running restore, with the value that this command expects. Another command changes that
/// record when it continues or abandons the restore. So the write fails with `Conflict` unless the record has the expected
/// value at the start of the transaction, and is still unchanged at its commit.
pub(crate) async fn write_if(client: &Client, rows: &[BackupRow], guard: &BackupRow) -> Result<()> {
    let mut retries = 0;
    loop {
        let start_ts = client.timestamp().await?;
        if read_value(client, &guard.key, start_ts).await? != guard.value {
            return Err(taken_over());
        }
        match client
            .connection()
            .write_for_restore(rows, start_ts, Some(&guard.key))
            .await
        {
            Err(error)
                if matches!(error.kind, ErrorKind::Conflict | ErrorKind::TooOld)
                    && retries < CONFLICT_RETRIES =>
            {
                retries += 1
            }
            written => return written,
        }
    }
}

pub(crate) fn taken_over() -> Error {
    Error::new(
        ErrorKind::Conflict,
        "another command has continued or abandoned this restore, so this one has stopped: `kvorum status` shows \
         whether the restore is still unfinished",
    )
}
