//! Writes a batch and the next checkpoint in one transaction.
//!
//! A *batch* combines several changes of the indexed rows. The *checkpoint* is the row of the index that says up to which
//! position in the changelog the index is complete.
//!
//! The transaction has the checkpoint's key in its read set, so it fails if another projector writes that key after the
//! start timestamp. `start_timestamp` ensures that none has written it before.

use bytes::Bytes;
use tokio::time::Instant;

use super::checkpoint::CurrentCheckpoint;
use super::{Projector, StopReason};
use crate::tuning;
use crate::turns::Turn;
use kvorum_index_core::{IndexCheckpoint, IndexKind, ProjectionBatch};
use kvorum_types::bugs;
use kvorum_types::{
    ConflictReason, Direction, Error, ErrorKind, ReadAt, Result, Timestamp, TxnWrite,
};

impl Projector {
    /// Returns an empty batch that continues at `current`.
    pub(super) fn new_batch(&self, current: &CurrentCheckpoint) -> ProjectionBatch {
        ProjectionBatch::new(self.definition.clone(), current.checkpoint.clone())
    }

    /// Commits a batch, and makes its checkpoint the current one. Fails if the stored checkpoint is no longer `current`.
    /// `turn` is that of a large batch, and ends with the commit.
    pub(super) async fn write(
        &self,
        current: &mut CurrentCheckpoint,
        batch: ProjectionBatch,
        mut turn: Option<Turn>,
    ) -> Result<(), StopReason> {
        let mut deadline = Instant::now() + tuning::WRITE_TIMEOUT;
        // On a full disk, a built index still follows the deletions, but the initial scan must wait.
        if current.checkpoint.is_scanning() {
            self.check_space().await?;
        }

        let start = self.start_timestamp(current, deadline).await?;
        let (writes, checkpoint) = self
            .compute_writes(batch, start, &mut turn, &mut deadline)
            .await?;
        let mut reads = vec![self.checkpoint_key()];
        if bugs::on(crate::injected_bugs::IGNORES_CHECKPOINT) {
            reads.clear();
        }

        let commit_ts = match self.store.commit(start, reads, writes, deadline).await {
            Ok(commit_ts) => commit_ts,
            // Another projector has written a checkpoint. Or an earlier transaction of this projector, whose
            // outcome was unknown, has been committed.
            Err(error) if error.kind == ErrorKind::Conflict && !is_rolled_back(&error) => {
                return Err(StopReason::CheckpointChanged);
            }
            Err(error) => return Err(StopReason::Failed(error)),
        };
        *current = CurrentCheckpoint::written(checkpoint, commit_ts);
        self.publish_status(current);
        Ok(())
    }

    /// Checks that all shards of the index have disk space for new rows.
    async fn check_space(&self) -> Result<()> {
        // `check_space` finds the shard by a key. The first shard may begin with the keys of another index, so use the
        // checkpoint's key for it, and the start keys for the others.
        self.store.check_space(&self.checkpoint_key()).await?;
        let shards = self.store.shards(self.definition.version_id()).await?;
        for (shard, _) in shards.iter().skip(1) {
            self.store.check_space(&shard.range.start).await?;
        }
        Ok(())
    }

    /// Returns the start timestamp of the next transaction. Fails with `CheckpointChanged` if the stored
    /// checkpoint is no longer `current` at this timestamp.
    async fn start_timestamp(
        &self,
        current: &CurrentCheckpoint,
        deadline: Instant,
    ) -> Result<Timestamp, StopReason> {
        // If this node has recently written the checkpoint, start at that commit. The checkpoint is certainly `current` at
        // this timestamp, so no read is needed.
        if current.is_own && current.known_since.elapsed() < tuning::MAX_START_AGE {
            return Ok(current.commit_ts);
        }

        let recent = self.store.recent(tuning::RECENT_START_AGE).await?;
        let at = ReadAt::Snapshot(recent.max(current.commit_ts));
        let (start, stored) = self.store.get(self.checkpoint_key(), at, deadline).await?;
        match stored {
            Some(stored) if stored.commit_ts == current.commit_ts => Ok(start),
            _ => Err(StopReason::CheckpointChanged),
        }
    }

    /// Reads the index rows that a batch depends on, and returns its writes and its checkpoint. Takes a turn if these rows
    /// are many, and then moves the deadline.
    async fn compute_writes(
        &self,
        mut batch: ProjectionBatch,
        start: Timestamp,
        turn: &mut Option<Turn>,
        deadline: &mut Instant,
    ) -> Result<(Vec<TxnWrite>, IndexCheckpoint)> {
        self.find_next_expiry(&mut batch, start, *deadline).await?;
        let needed_keys = batch.needed_keys()?;
        let mut stored = self.store.values(&needed_keys, start, *deadline).await?;
        if self.definition.spec().kind != IndexKind::Text {
            return batch.into_writes(&stored);
        }

        // The rows of a text index name the segments that the batch changes. Merging these takes long.
        let segment_keys = batch.segment_keys(&stored)?;
        if segment_keys.len() > tuning::MAX_SMALL_MERGE_ROWS && turn.is_none() {
            *turn = Some(self.large_batches.take().await);
            *deadline = Instant::now() + tuning::WRITE_TIMEOUT;
        }
        stored.extend(self.store.values(&segment_keys, start, *deadline).await?);
        let stored_bytes: usize = stored.values().map(Bytes::len).sum();
        let size_bytes = batch.size_bytes() + stored_bytes;
        self.store
            .parse(size_bytes, || batch.into_writes(&stored))
            .await
    }

    /// The index has a list of the expiry times of its rows, and the checkpoint contains the earliest one. If the batch
    /// removes that one, searches the list for the earliest that remains, and puts it into the batch's checkpoint.
    async fn find_next_expiry(
        &self,
        batch: &mut ProjectionBatch,
        start: Timestamp,
        deadline: Instant,
    ) -> Result<()> {
        let Some(mut range) = batch.begin_expiry_search() else {
            return Ok(());
        };
        let at = ReadAt::Snapshot(start);
        loop {
            let page = self
                .store
                .page(
                    range.clone(),
                    Direction::Forward,
                    at,
                    tuning::EXPIRY_PAGE_ROWS,
                    deadline,
                )
                .await?;
            for (row, _) in &page.rows {
                let has_found_next = batch.offer_expiry(row)?;
                if has_found_next {
                    return Ok(());
                }
            }
            let Some(next) = page.next else { return Ok(()) };
            range.start = next;
        }
    }
}

/// Whether a batch across shards took so long that its locks expired.
pub(super) fn is_rolled_back(error: &Error) -> bool {
    error
        .conflict
        .as_ref()
        .is_some_and(|conflict| conflict.reason == ConflictReason::RolledBack)
}
