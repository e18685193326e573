//! Combines changes into steps. The projector of an index writes each step in one transaction.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::extraction::{MAX_INLINE_BYTES, SharedExtraction, parse};
use crate::feed::ProjectorStream;
use kvorum_client::{ChangeEvent, Client, Delivery};
use kvorum_core::changelog::CursorState;
use kvorum_index_core::{IndexCheckpoint, IndexDefinition, ProjectionStep};
use kvorum_types::{BeforeImage, Changes, Result, Timestamp, limits};

/// How much longer a step collects changes if it [is coalescing](ProjectionStep::is_coalescing) and no caller waits.
const COALESCING_WAIT: Duration = Duration::from_millis(900);
/// The size of the values of a large transaction that are in memory at a time.
const PART_BYTES: usize = 1024 * 1024;
/// A user transaction with more changes or bytes than this starts a new step. Its index rows may be too many
/// for one transaction of the projector. `StepCollector::check_size` detects this, but only if the step
/// contains no other changes.
const LARGE_TXN_CHANGES: usize = 1_000;
const LARGE_TXN_BYTES: usize = 512 * 1024;
/// The maximum size of a step's index rows. A tenth of the limit is left for overhead that isn't counted.
const MAX_WRITTEN_BYTES: usize = limits::MAX_INTERNAL_TXN_BYTES / 10 * 9;

fn lacks_before_images(changes: &Changes) -> bool {
    changes.changes.iter().any(|change| change.before == BeforeImage::TooLarge)
}

/// Collects the events for one step.
pub(super) struct StepCollector<'a> {
    pub client: &'a Client,
    pub definition: &'a IndexDefinition,
    pub extraction: &'a mut SharedExtraction,
    /// The checkpoint before the step.
    pub from: &'a IndexCheckpoint,
    /// The highest timestamp that the index should reach, because a caller waits for it.
    pub target: watch::Receiver<Timestamp>,
    /// The time until which to wait for more events.
    pub until: Instant,
}

impl StepCollector<'_> {
    /// Adds `first` to `step`, and then all events that are already available or arrive before `until`. If an
    /// event doesn't fit into the step, stops and returns this event.
    pub(super) async fn collect(
        &mut self,
        step: &mut ProjectionStep,
        first: Arc<Delivery>,
        stream: &mut ProjectorStream,
    ) -> Result<Option<Arc<Delivery>>> {
        let (mut next, mut last_added, mut pending) = (Some(first), None, None);
        while let Some(delivery) = next {
            let is_large = match &delivery.event {
                ChangeEvent::Changes(changes) => {
                    changes.changes.len() > LARGE_TXN_CHANGES
                        || changes.size_bytes() > LARGE_TXN_BYTES
                        || lacks_before_images(changes)
                }
                ChangeEvent::Row(_) | ChangeEvent::Progress(_) => false,
            };
            if is_large && !step.is_empty() {
                pending = Some(delivery);
                break;
            }
            let from = is_large.then(|| step.checkpoint().clone());
            step.provide(self.extraction.deltas(&delivery, stream).await);
            self.add_to_step(step, &delivery).await?;
            if let (ChangeEvent::Changes(changes), Some(from)) = (&delivery.event, from) {
                self.check_size(step, changes, from);
            }
            if step.is_halted() {
                break;
            }
            last_added = Some(delivery);
            if step.is_full() {
                break;
            }
            // Ignore an error here, and write what has been collected. An error ends the stream, so the
            // projector then subscribes again. If the cause of the error persists, the new subscription fails
            // too.
            next = match stream.try_next() {
                Some(delivery) => delivery.ok(),
                None => self.wait_for_next(step, stream).await,
            };
        }
        if let Some(delivery) = last_added {
            step.set_cursor(delivery.cursor().encode());
        }
        Ok(pending)
    }

    /// Waits for the next event until the time limit. Returns `None` earlier if a caller waits for a
    /// timestamp that the step has reached.
    async fn wait_for_next(
        &mut self,
        step: &ProjectionStep,
        stream: &mut ProjectorStream,
    ) -> Option<Arc<Delivery>> {
        loop {
            let target = *self.target.borrow_and_update();
            let is_awaited = target > self.from.watermark;
            let until =
                if step.is_coalescing() && !is_awaited { self.until + COALESCING_WAIT } else { self.until };
            if Instant::now() >= until || is_awaited && target <= step.checkpoint().watermark {
                return None;
            }
            stream.request_progress(target);
            tokio::select! {
                delivery = stream.next() => return delivery.ok(),
                changed = self.target.changed() => changed.ok()?,
                () = sleep_until(until) => {}
            }
        }
    }

    async fn add_to_step(&self, step: &mut ProjectionStep, delivery: &Delivery) -> Result<()> {
        match &delivery.event {
            ChangeEvent::Row(row) => {
                let at = match delivery.cursor().state() {
                    CursorState::Scanning { at, .. } => *at,
                    CursorState::Streaming { after } => *after,
                };
                let value = &row.record.value;
                parse(value.len(), || step.add_row(&row.key, value, at)).await;
            }
            ChangeEvent::Changes(changes)
                if changes.size_bytes() > MAX_INLINE_BYTES || lacks_before_images(changes) =>
            {
                // Boxed, because this future is large and rarely needed.
                Box::pin(self.add_in_parts(step, changes)).await?;
            }
            ChangeEvent::Changes(changes) => step.add_changes(changes)?,
            ChangeEvent::Progress(ts) => step.advance_watermark(*ts),
        }
        Ok(())
    }

    /// Halts the index if a single user transaction causes more index rows than one transaction can write.
    /// `changes` are the changes of the user transaction. `step` must contain only the index rows for them.
    /// `from` is the checkpoint before this transaction.
    fn check_size(&self, step: &mut ProjectionStep, changes: &Changes, from: IndexCheckpoint) {
        let (rows, size_bytes) = (step.max_writes(), step.size_bytes());
        // `rows` includes the new checkpoint. One more key is needed to read the old checkpoint.
        if rows < limits::MAX_INTERNAL_TXN_KEYS && size_bytes <= MAX_WRITTEN_BYTES {
            return;
        }
        *step = ProjectionStep::new(self.definition.clone(), from);
        let key = changes.changes.first().map(|change| change.key.clone()).unwrap_or_default();
        step.halt(
            key,
            changes.commit_ts,
            format!(
                "its transaction with {} changes would write up to {rows} rows and at least {size_bytes} bytes to the \
                 index, but one transaction is limited to {} rows and {} bytes; rebuild the index with fewer \
                 covering fields",
                changes.changes.len(),
                limits::MAX_INTERNAL_TXN_KEYS,
                limits::MAX_INTERNAL_TXN_BYTES
            ),
        );
    }

    /// Adds a transaction, with only about 1 MiB of its previous values in memory at a time. Events omit previous
    /// values that are too large, so this method reads them.
    async fn add_in_parts(&self, step: &mut ProjectionStep, changes: &Changes) -> Result<()> {
        let mut left = changes.changes.iter().peekable();
        // If the index rows are too large, `check_size` discards the step. So the remaining changes are not needed.
        while left.peek().is_some() && step.staged_bytes() <= MAX_WRITTEN_BYTES {
            let (mut part, mut size_bytes) = (Vec::new(), 0);
            while let Some(change) = left.next_if(|_| size_bytes < PART_BYTES) {
                let mut change = change.clone();
                if change.before == BeforeImage::TooLarge {
                    let before = self.client.value_before(changes.commit_ts, &change).await?;
                    change.before = before.map_or(BeforeImage::Absent, BeforeImage::Value);
                }
                size_bytes += change.size_bytes();
                part.push(change);
            }
            parse(size_bytes, || part.iter().try_for_each(|change| step.stage(change))).await?;
        }
        step.add_staged(changes.commit_ts);
        Ok(())
    }
}
