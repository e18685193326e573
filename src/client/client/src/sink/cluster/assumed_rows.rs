//! Protects the foreign rows in a copy from format version 1, which doesn't record who has written its rows.
//!
//! Such an *assumed* row counts as the sink's if the source had the same value before the batch that changes it.

use std::collections::BTreeMap;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use super::txn::{Events, TargetTxn, of_target, read_each};
use crate::sink::batch::SinkBatch;
use crate::sink::foreign_rows::ForeignRows;
use crate::tuning::KEYS_PER_STEP;
use crate::{ChangeEvent, Row, ScanOptions};
use kvorum_types::{Expiry, KeyRange, Record, Result, Timestamp};

/// The hash of each row's value, and its expiry.
type AssumedRows = BTreeMap<Bytes, (u128, Expiry)>;

/// Fails if the events or the deleted ranges would change an assumed row that differs from the source's.
pub(super) async fn check(
    txn: &TargetTxn,
    events: &Events,
    deleted: &[KeyRange],
    batch: &SinkBatch<'_>,
) -> Result<()> {
    let assumed = txn.authorship().assumed;
    if assumed == Timestamp::ZERO {
        return Ok(());
    }
    let add = |rows: &mut AssumedRows, key: &Bytes, record: &Record| {
        let new_value = events
            .get(key)
            .and_then(|event| event.change.value.as_ref());
        if record.commit_ts <= assumed && new_value != Some(&record.value) {
            // A slice would keep the whole message in memory.
            rows.insert(
                Bytes::copy_from_slice(key),
                (xxh3_128(&record.value), record.expiry),
            );
        }
    };

    let mut rows = AssumedRows::new();
    let keys: Vec<Bytes> = events.keys().cloned().collect();
    let read = read_each(&txn.client, &keys, txn.ts, |key, record| {
        if let Some(record) = record {
            add(&mut rows, key, &record);
        }
    });
    read.await.map_err(of_target)?;

    for range in deleted {
        let mut scan = txn.scan(ScanOptions::within(range.clone()));
        while let Some(Row { key, record }) = scan.next().await.transpose().map_err(of_target)? {
            add(&mut rows, &key, &record);
            if rows.len() >= KEYS_PER_STEP {
                compare(std::mem::take(&mut rows), batch).await?;
            }
        }
    }
    compare(rows, batch).await
}

async fn compare(rows: AssumedRows, batch: &SinkBatch<'_>) -> Result<()> {
    // The source keeps the state before a change for as long as the change. The checkpoint can be much older.
    let before_changes = batch
        .deliveries
        .iter()
        .find_map(|delivery| match &delivery.event {
            ChangeEvent::Changes(changes) => Some(changes.commit_ts.prev()),
            ChangeEvent::Row(_) | ChangeEvent::Progress(_) => None,
        });
    let at = before_changes.unwrap_or(batch.ts());

    let keys: Vec<Bytes> = rows.keys().cloned().collect();
    let mut foreign = Vec::new();
    let read = read_each(batch.source, &keys, at, |key, original| {
        let (hash, expiry) = rows[key];
        let is_own = match original {
            Some(original) => {
                let copied = batch.sink.omitted.remove(&original.value);
                copied.is_ok_and(|value| xxh3_128(&value) == hash)
            }
            // The target's clock may be behind the source's.
            None => expiry.has_passed(at),
        };
        if !is_own {
            foreign.push(key.clone());
        }
    });
    read.await?;
    ForeignRows::refuse(foreign.len() as u64, &foreign)
}
