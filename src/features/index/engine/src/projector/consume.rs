//! The main loop of a projector: wait for a change, collect a batch, and write it.
//!
//! A batch that changes no index rows needn't be written at once. So [`CurrentCheckpoint`] has two checkpoints: `stored`
//! is the last one that was written, and `checkpoint` also includes the batches that were skipped since. The *watermark*
//! of a checkpoint is the timestamp up to which the index contains all changes.
//!
//! `Projector::target` is the highest timestamp that a caller waits for the index to reach. The projector asks the
//! stream to report its progress up to there, so that the watermark reaches the target even if no row changes.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::checkpoint::CurrentCheckpoint;
use super::{Projector, StopReason};
use crate::collect::BatchCollector;
use crate::extraction::DistributedExtraction;
use crate::stream::ProjectorStream;
use crate::tuning;
use crate::turns::Turn;
use kvorum_changelog::Cursor;
use kvorum_client::{Delivery, Since};
use kvorum_index_core::{IndexCheckpoint, IndexState, ProjectionBatch};
use kvorum_types::{Error, ErrorKind, Result};

impl Projector {
    /// Applies the changes after the checkpoint, until there is a reason to stop.
    pub(super) async fn consume_changes(
        &mut self,
        mut current: CurrentCheckpoint,
    ) -> Result<(), StopReason> {
        let mut stream = self.subscribe(&current.checkpoint)?;
        self.request_progress(&mut stream);
        let mut extraction =
            DistributedExtraction::new(self.store.clone(), self.definition.clone());
        // The event that didn't fit into the previous batch.
        let mut left_over = None;
        let mut collect_until = Instant::now();
        loop {
            let first = match left_over.take() {
                Some(delivery) => delivery,
                None => self.next_event(&mut stream, &mut current).await?,
            };
            self.request_progress(&mut stream);

            let mut batch = self.new_batch(&current);
            // A batch that takes too long is rolled back. Each recent rollback halves the limits, down to a minimum.
            batch.halve_limits(self.count_recent_rollbacks());
            // The *helpers* are the leaders of the index's other shards. They compute a part of the index rows.
            extraction.find_helpers().await?;
            let mut collector = BatchCollector {
                client: &self.client,
                store: &self.store,
                extraction: &mut extraction,
                previous: &current.checkpoint,
                target: self.target.clone(),
                until: collect_until,
                large_batches: &self.large_batches,
                turn: None,
            };
            left_over = collector.collect(&mut batch, first, &mut stream).await?;
            let turn = collector.turn;
            collect_until = Instant::now() + batch_wait(&current.checkpoint, batch.checkpoint());

            self.apply_batch(&mut current, batch, turn).await?;
        }
    }

    fn subscribe(&self, checkpoint: &IndexCheckpoint) -> Result<ProjectorStream> {
        let since = Since::Cursor(Cursor::decode(&checkpoint.cursor)?);
        let prefix = self.definition.spec().prefix.clone();
        Ok(ProjectorStream::new(
            self.client.clone(),
            self.feeds.clone(),
            prefix,
            since,
        ))
    }

    /// Asks the stream to report its progress up to the timestamp that callers wait for.
    fn request_progress(&mut self, stream: &mut ProjectorStream) {
        stream.request_progress(*self.target.borrow_and_update());
    }

    /// Returns the next event of the stream. Handles commands while there is none.
    async fn next_event(
        &mut self,
        stream: &mut ProjectorStream,
        current: &mut CurrentCheckpoint,
    ) -> Result<Arc<Delivery>, StopReason> {
        loop {
            tokio::select! {
                delivery = stream.next() => {
                    return delivery.map_err(|error| stream_failure(error, &current.checkpoint));
                }
                changed = self.target.changed() => match changed {
                    Ok(()) => self.request_progress(stream),
                    Err(_) => return Err(StopReason::Dropped),
                },
                Some(command) = self.commands.recv() => self.handle_command(current, command).await?,
            }
        }
    }

    /// Forgets the rollbacks that are older than `SMALL_BATCHES_TIME`, and returns the number of the others.
    fn count_recent_rollbacks(&mut self) -> u32 {
        self.rollbacks
            .retain(|at| at.elapsed() < tuning::SMALL_BATCHES_TIME);
        self.rollbacks.len() as u32
    }

    /// Makes a batch visible to queries, and acts on the state in which it leaves the index.
    async fn apply_batch(
        &mut self,
        current: &mut CurrentCheckpoint,
        batch: ProjectionBatch,
        turn: Option<Turn>,
    ) -> Result<(), StopReason> {
        if may_skip_write(current, &batch) {
            current.checkpoint = batch.checkpoint().clone();
            self.publish_status(current);
            return Ok(());
        }

        let was_ready = current.checkpoint.state == IndexState::Ready;
        self.write(current, batch, turn).await?;
        self.update_protection(&current.stored).await?;

        match current.checkpoint.state {
            // Make `run` start over. It then loads the halted checkpoint, and waits for an operator.
            IndexState::Halted { .. } => Err(StopReason::CheckpointChanged),
            IndexState::Ready if !was_ready => Ok(self.report_built().await?),
            IndexState::Ready | IndexState::Building | IndexState::Partial { .. } => Ok(()),
        }
    }
}

/// Returns whether a batch only advances the watermark of a ready index, and the stored checkpoint is recent enough.
fn may_skip_write(current: &CurrentCheckpoint, batch: &ProjectionBatch) -> bool {
    let next = batch.checkpoint();
    let stays_ready =
        current.checkpoint.state == IndexState::Ready && next.state == IndexState::Ready;
    let interval = if next.changed_rows == current.stored.changed_rows {
        tuning::IDLE_CHECKPOINT_INTERVAL
    } else {
        tuning::UNAFFECTED_CHECKPOINT_INTERVAL
    };
    // `known_since` is when this node wrote or read the stored checkpoint.
    batch.is_empty() && stays_ready && current.known_since.elapsed() < interval
}

/// Returns how long the next batch collects changes, given the checkpoints before and after the previous one.
fn batch_wait(before: &IndexCheckpoint, after: &IndexCheckpoint) -> Duration {
    let changed_rows = after.changed_rows.saturating_sub(before.changed_rows);
    let changed_rows = u32::try_from(changed_rows).unwrap_or(u32::MAX);
    tuning::BATCH_WAIT_PER_CHANGE
        .saturating_mul(changed_rows)
        .min(tuning::MAX_BATCH_WAIT)
}

/// Detects whether the data after the checkpoint has been deleted. This data consists of changes
/// in the changelog or, during the initial scan, of old versions of the rows.
fn stream_failure(error: Error, checkpoint: &IndexCheckpoint) -> StopReason {
    let needs_old_data = error.oldest.is_some() || checkpoint.is_scanning();
    if error.kind == ErrorKind::TooOld && needs_old_data {
        StopReason::ChangelogTruncated(error)
    } else {
        StopReason::Failed(error)
    }
}
