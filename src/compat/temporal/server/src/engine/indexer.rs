//! Keeps the index of the listing rows up to date. [`kvorum_temporal_visibility::index`] describes it.
//!
//! Each run has a *listing row*. In each partition, these rows are sorted by time, and grouped into *buckets* of about 16
//! seconds. A transition that changes a listing row also writes the *mark* of its bucket: a row which says that the index
//! of this bucket is outdated. The indexer reads the marked buckets, updates their index rows, and deletes their marks.
//!
//! For a marked bucket, readers use the listing rows instead of the index. So a late indexer makes lists slower, but never
//! wrong, and it can wait until one commit covers many changes. Each *sweep*, the engine's periodic housekeeping, indexes
//! the partitions that are *due*. A partition becomes due:
//!
//! - after `MANY_CHANGES` changes of its listing rows;
//! - when a reader has found a mark in it;
//! - after each pass that deletes the workflows whose retention period has ended.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;

use super::state::WorkflowEngine;
use crate::tuning::{MANY_CHANGES, MARKS_PER_READ, MIN_MARK_AGE_MS};
use kvorum_process_driver::ShardStore;
use kvorum_temporal_visibility::index::{
    ListRows, ListSnapshot, is_mark, marks_range, update_index,
};
use kvorum_types::{ErrorKind, KeyRange, ReadAt, Result, Timestamp};

/// A snapshot of the shard's rows. A metric counts the rows that are read from it.
pub struct CountedSnapshot<'s> {
    store: &'s (dyn ShardStore + 'static),
    pub at: Timestamp,
    rows_read: metrics::Counter,
}

impl ListSnapshot for CountedSnapshot<'_> {
    async fn page(&self, range: KeyRange, max_rows: usize) -> Result<(ListRows, Option<KeyRange>)> {
        tokio::task::coop::consume_budget().await;
        let mut rest = Some(range);
        let rows = self
            .store
            .next_page(&mut rest, self.at, max_rows)
            .await?
            .unwrap_or_default();
        self.rows_read.increment(rows.len().max(1) as u64);
        let rows = rows.into_iter().map(|(key, row)| (key, row.value));
        Ok((rows.collect(), rest))
    }

    async fn get(&self, key: Bytes) -> Result<Option<Bytes>> {
        self.rows_read.increment(1);
        let (_, row) = self.store.find(&[key], ReadAt::Snapshot(self.at)).await?;
        Ok(row.map(|row| row.value))
    }
}

impl WorkflowEngine {
    pub(super) fn list_snapshot(&self, reader: &'static str, at: Timestamp) -> CountedSnapshot<'_> {
        let rows_read =
            metrics::counter!("kvorum_workflow_list_rows_read_total", "reader" => reader);
        CountedSnapshot {
            store: &*self.store,
            at,
            rows_read,
        }
    }

    /// Makes partitions due, by setting their counts of changes to the threshold.
    pub(super) fn index_soon(&self, partitions: impl IntoIterator<Item = u8>) {
        for partition in partitions {
            self.unindexed_changes[usize::from(partition)].store(MANY_CHANGES, Relaxed);
        }
    }

    /// Indexes the partitions that are due, one after the other. Does nothing while an earlier call is still at work.
    pub(super) async fn index_lists(self: Arc<Self>) {
        let Ok(_running) = self.indexer.try_lock() else {
            return;
        };

        for partition in self.partitions_from(0) {
            let changes = &self.unindexed_changes[usize::from(partition)];
            if changes.load(Relaxed) < MANY_CHANGES {
                continue;
            }

            changes.store(0, Relaxed);
            match self
                .driver
                .stopping
                .run_until_cancelled(self.index_partition(partition))
                .await
            {
                // The driver is stopping.
                None => return,
                Some(Ok(())) => {}
                Some(Err(error)) if error.kind == ErrorKind::Corrupt => {
                    tracing::error!(%error, partition, "the index of workflows is damaged")
                }
                Some(Err(error)) => {
                    tracing::debug!(%error, partition, "can't index workflows now; a later pass retries")
                }
            }
        }
    }

    /// Indexes the marked buckets of a partition, in several transactions. Recent marks are left for a later pass.
    async fn index_partition(&self, partition: u8) -> Result<()> {
        let mut rest = Some(marks_range(partition));
        while rest.is_some() {
            let snapshot = self.list_snapshot("indexer", self.store.now().await?);
            let mut rows = self
                .store
                .next_page(&mut rest, snapshot.at, MARKS_PER_READ)
                .await?
                .unwrap_or_default();
            rows.retain(|(key, row)| {
                is_mark(key) && row.commit_ts.ms() + MIN_MARK_AGE_MS <= snapshot.at.ms()
            });
            let marks: Vec<Bytes> = rows.into_iter().map(|(key, _)| key).collect();
            let update = update_index(&snapshot, &marks).await?;
            // If not all of these buckets fit into one transaction, continue with the first one that was left out.
            if let Some(mark) = update.next_mark {
                rest = Some(KeyRange::new(mark, marks_range(partition).end));
            }

            if update.writes.is_empty() {
                continue;
            }
            let committed = self
                .store
                .commit(snapshot.at, update.reads, update.writes)
                .await;
            match committed {
                Ok(_) => {}
                // The buckets keep their marks, so a later pass indexes them.
                Err(error) if error.kind == ErrorKind::Conflict => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
