//! Keeps expiries from stalling a batch that deletes rows.
//!
//! A commit also reads the rows that it changes, so it conflicts if one of them expires meanwhile. If they keep expiring,
//! no attempt succeeds. So the rows that would expire during a *quiet time* are deleted ahead of the batch.

use std::time::Duration;

use bytes::Bytes;

use super::ClusterTarget;
use super::txn::{Events, of_target, read_each};
use crate::Row;
use crate::sink::batch::SinkBatch;
use crate::tuning::{IMMINENT_EXPIRY_MS, KEYS_PER_STEP};
use kvorum_types::{KeyRange, Record, Result, Timestamp};

impl ClusterTarget {
    /// Deletes the expiring rows of these ranges. Fails at a row that was written after `checked`.
    pub(super) async fn delete_expiring_rows(
        &mut self,
        ranges: Vec<KeyRange>,
        checked: Timestamp,
        quiet_time: Duration,
        batch: &SinkBatch<'_>,
    ) -> Result<()> {
        let is_selected = |row: &Row, now| is_expiring(&row.record, now, quiet_time);
        for range in ranges {
            self.delete_rows(range, checked, is_selected, batch).await?;
        }
        Ok(())
    }

    /// Deletes the expiring rows that `events` delete. Keeps those that were written after `checked`: the next attempt
    /// reports them as foreign.
    pub(super) async fn delete_expiring_keys(
        &mut self,
        events: &Events,
        checked: Timestamp,
        quiet_time: Duration,
        batch: &SinkBatch<'_>,
    ) -> Result<()> {
        let deletions = events
            .iter()
            .filter(|(_, event)| event.change.value.is_none());
        let deleted: Vec<Bytes> = deletions.map(|(key, _)| key.clone()).collect();

        for keys in deleted.chunks(KEYS_PER_STEP) {
            let txn = self.begin_batch(batch).await?;
            let mut expiring = Vec::new();
            let read = read_each(&txn.client, keys, txn.ts, |key, record| {
                if let Some(record) = record
                    && record.commit_ts <= checked
                    && is_expiring(&record, txn.ts, quiet_time)
                {
                    expiring.push(key.clone());
                }
            });
            read.await.map_err(of_target)?;
            txn.delete(expiring).await?;
        }
        Ok(())
    }
}

/// Returns whether a row expires within the quiet time, but late enough for its deletion to succeed.
fn is_expiring(record: &Record, now: Timestamp, quiet_time: Duration) -> bool {
    let expiry_ms = record.expiry.unix_ms();
    let left_ms = expiry_ms.map(|ms| ms.saturating_sub(now.unix_ms()));
    left_ms.is_some_and(|ms| ms > IMMINENT_EXPIRY_MS && Duration::from_millis(ms) <= quiet_time)
}
