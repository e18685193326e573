//! Combines changes into batches. The projector of an index writes each batch in one transaction.
//!
//! An *event* is a row of the initial scan, a transaction, or the progress of the stream. The projector runs this
//! loop:
//!
//! ```text
//! first     = left_over, or else the next event of the stream
//! batch     = an empty batch at the current checkpoint
//! left_over = collect(batch, first, stream)
//! write the batch with its checkpoint
//! ```
//!
//! The changes of a transaction are first *staged*: the batch computes their index rows, but keeps them apart. They are
//! then added all at once. If they don't fit, the staged rows are not written, and the next batch starts them again.
//!
//! A transaction that doesn't even fit into an empty batch is written in *parts*, one in each batch. The cursor
//! stays before it until the last part, and the checkpoint counts the changes that are done, which `unstaged` skips.
//!
//! Only a few projectors of a node have a large batch at a time. A batch therefore starts *small*, and needs a [`Turn`] to
//! grow. An index with few changes never waits for one.
//!
//! An index *halts* at a row that it can't index, if its definition says so. Its *watermark* is the timestamp up to
//! which it is complete.

use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::extraction::DistributedExtraction;
use crate::store::IndexStore;
use crate::stream::ProjectorStream;
use crate::tuning::{COALESCING_WAIT, LOADED_BYTES, MAX_INLINE_BYTES};
use crate::turns::{Turn, Turns};
use kvorum_changelog::CursorState;
use kvorum_client::{ChangeEvent, Client, Delivery};
use kvorum_index_core::{IndexCheckpoint, ProjectionBatch};
use kvorum_types::{BeforeImage, Change, Changes, Result, Timestamp};

/// How much of an event a batch has taken. Unless it is the whole event, the next batch must receive it again.
#[derive(PartialEq, Eq)]
enum EventFit {
    Whole,
    /// Nothing: the transaction doesn't fit next to the batch's other events, but may fit into an empty batch.
    Deferred,
    /// One part of a transaction that doesn't even fit into an empty batch.
    Part,
}

/// Collects the events for one batch.
pub(super) struct BatchCollector<'a> {
    pub client: &'a Client,
    pub store: &'a IndexStore,
    pub extraction: &'a mut DistributedExtraction,
    /// The checkpoint before the batch.
    pub previous: &'a IndexCheckpoint,
    /// The highest timestamp that the index should reach, because a caller waits for it.
    pub target: watch::Receiver<Timestamp>,
    /// The time until which to wait for more events.
    pub until: Instant,
    pub large_batches: &'a Turns,
    /// Set once the batch may be large. It must be kept until the batch has been written.
    pub turn: Option<Turn>,
}

impl BatchCollector<'_> {
    /// Adds `first` to `batch`, and then all events that are already available or arrive before `until`. If an
    /// event doesn't fit into the batch completely, stops and returns this event.
    pub(super) async fn collect(
        &mut self,
        batch: &mut ProjectionBatch,
        first: Arc<Delivery>,
        stream: &mut ProjectorStream,
    ) -> Result<Option<Arc<Delivery>>> {
        batch.keep_small();
        let mut next = Some(first);
        let mut last_added = None;
        let mut pending = None;
        while let Some(delivery) = next {
            // Other nodes may already have computed the index changes for this event.
            let deltas = self.extraction.deltas(&delivery, stream).await;
            batch.provide(deltas);
            let fit = self.add_to_batch(batch, &delivery).await?;
            if fit != EventFit::Whole {
                pending = Some(delivery);
                break;
            }
            if batch.is_halted() {
                break;
            }
            last_added = Some(delivery);
            if batch.is_full() {
                break;
            }
            // Ignore an error here, and write what has been collected. An error ends the stream, so the
            // projector then subscribes again. If the cause of the error persists, the new subscription fails
            // too.
            next = match stream.try_next() {
                Some(delivery) => delivery.ok(),
                None => self.wait_for_next(batch, stream).await,
            };
        }
        if let Some(delivery) = last_added {
            batch.set_cursor(delivery.cursor().encode());
        }
        Ok(pending)
    }

    /// Waits for the next event until the time limit. Returns `None` earlier if a caller waits for a
    /// timestamp that the batch has reached, or if another projector waits for the batch's turn.
    async fn wait_for_next(
        &mut self,
        batch: &ProjectionBatch,
        stream: &mut ProjectorStream,
    ) -> Option<Arc<Delivery>> {
        loop {
            let target = *self.target.borrow_and_update();
            let is_awaited = target > self.previous.watermark;
            let until = if batch.prefers_waiting() && !is_awaited {
                self.until + COALESCING_WAIT
            } else {
                self.until
            };
            let satisfies_caller = is_awaited && target <= batch.checkpoint().watermark;
            if satisfies_caller || Instant::now() >= until {
                return None;
            }
            stream.request_progress(target);
            let turn_wanted = async {
                match &self.turn {
                    Some(turn) => turn.wanted().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                delivery = stream.next() => return delivery.ok(),
                () = turn_wanted => return None,
                changed = self.target.changed() => changed.ok()?,
                () = sleep_until(until) => {}
            }
        }
    }

    /// Adds as much of an event as fits.
    async fn add_to_batch(
        &mut self,
        batch: &mut ProjectionBatch,
        delivery: &Delivery,
    ) -> Result<EventFit> {
        match &delivery.event {
            ChangeEvent::Row(row) => {
                let at = match delivery.cursor().state() {
                    CursorState::Scanning { at, .. } => *at,
                    CursorState::Streaming { after } => *after,
                };
                self.store
                    .parse(row.record.value.len(), || {
                        batch.add_row(&row.key, &row.record, at)
                    })
                    .await;
                self.let_grow(batch).await;
            }
            ChangeEvent::Changes(changes) => {
                // A small transaction that has all previous values is staged right here.
                let lacks_values = changes
                    .changes
                    .iter()
                    .any(|change| change.before == BeforeImage::TooLarge);
                if changes.size_bytes() <= MAX_INLINE_BYTES && !lacks_values {
                    batch.stage_until_full(unstaged(batch, changes), changes.commit_ts)?;
                    self.let_grow(batch).await;
                }
                if !unstaged(batch, changes).is_empty() {
                    // Boxed, because this future is large and rarely needed.
                    return Box::pin(self.add_large(batch, changes)).await;
                }
                batch.add_staged(changes.commit_ts);
            }
            ChangeEvent::Progress(ts) => batch.advance_watermark(*ts),
        }
        Ok(EventFit::Whole)
    }

    /// Stages the remaining changes of a transaction as far as the batch has room, and adds them unless they are deferred.
    async fn add_large(
        &mut self,
        batch: &mut ProjectionBatch,
        changes: &Changes,
    ) -> Result<EventFit> {
        while batch.has_capacity() && !unstaged(batch, changes).is_empty() {
            let loaded = self
                .load_first(changes.commit_ts, unstaged(batch, changes))
                .await?;
            let size_bytes: usize = loaded.iter().map(Change::size_bytes).sum();
            self.store
                .parse(size_bytes, || {
                    batch.stage_until_full(&loaded, changes.commit_ts)
                })
                .await?;
            drop(loaded);
            self.let_grow(batch).await;
        }

        let rest = unstaged(batch, changes);
        if rest.is_empty() {
            batch.add_staged(changes.commit_ts);
            return Ok(EventFit::Whole);
        }
        if !batch.is_empty() {
            return Ok(EventFit::Deferred);
        }

        // An index that halted between two parts would be left with half a transaction. So before the first part is
        // written, check whether any later change would halt it.
        let is_first_part = !batch.is_partial();
        if is_first_part {
            for change in rest {
                let check = || batch.check_later_change(change, changes.commit_ts);
                self.store.parse(change.size_bytes(), check).await;
                tokio::task::coop::consume_budget().await;
            }
        }

        // Until the last part is written, queries read the index at the `now` of the first part, so they see no part.
        let now = self.client.timestamp().await?;
        batch.add_staged_part(changes.commit_ts, now);
        Ok(EventFit::Part)
    }

    /// Takes a turn if the batch needs one. While it waits, the batch has no staged changes, because a single one can be large.
    async fn let_grow(&mut self, batch: &mut ProjectionBatch) {
        if !batch.needs_to_grow() {
            return;
        }
        self.turn = self.large_batches.try_take();
        if self.turn.is_none() {
            batch.discard_staged();
            self.turn = Some(Box::pin(self.large_batches.take()).await);
        }
        batch.let_grow();
    }

    /// Returns the first changes, of about [`LOADED_BYTES`]. Events omit previous values that are too large,
    /// so this method reads them.
    async fn load_first(&self, commit_ts: Timestamp, changes: &[Change]) -> Result<Vec<Change>> {
        let mut loaded = Vec::new();
        let mut size_bytes = 0;
        for mut change in changes.iter().cloned() {
            if change.before == BeforeImage::TooLarge {
                let before = self.client.value_before(commit_ts, &change).await?;
                change.before = before.map_or(BeforeImage::Absent, BeforeImage::Value);
            }
            size_bytes += change.size_bytes();
            loaded.push(change);
            if size_bytes >= LOADED_BYTES {
                break;
            }
        }
        Ok(loaded)
    }
}

/// Returns the changes of a transaction that the batch has neither written nor staged.
fn unstaged<'c>(batch: &ProjectionBatch, changes: &'c Changes) -> &'c [Change] {
    changes
        .changes
        .get(batch.next_change()..)
        .unwrap_or_default()
}
