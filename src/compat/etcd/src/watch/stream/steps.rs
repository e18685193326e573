//! Catching up, for watchers that need older events than their *feed*, the node's subscription to the changelog, has in
//! its cache. Each *step* reads one batch of revisions. A stream runs one step at a time:
//!
//! ```text
//! start_step ──▶ a task reads the changelog ──▶ finish_step ──▶ the events are sent ──▶ end_step
//!                                                    └── the changelog is truncated ──▶ skip_truncated
//! ```
//!
//! A *group* consists of the stream's watchers at one feed. A watcher is either *attached*, and gets its events from the
//! feed's cache, or it is *behind*, and needs steps. Its field `after` is the revision up to which it needs no more events.
//!
//! The *outbox* is the stream's queue of responses and pending work. `finish_step` adds the events of a step to it,
//! followed by an `EndOfStep`. So `end_step` runs only after the stream has worked through these events.

use std::collections::BTreeSet;

use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::delivery::distribute;
use super::requests::denial;
use super::{CatchUpStep, PendingResponse, WatchStream, interrupted};
use crate::errors::{self, OrStatus};
use crate::events::feed::FeedId;
use crate::events::revision::event_bytes;
use crate::tuning::STREAM_STALL_TIMEOUT;
use crate::watch::catch_up::{self, ReservedRevisions};
use crate::watch::outage;
use crate::watch::unchanged::{self, UnchangedKey};
use crate::watch::watcher::UnsentEvents;
use kvorum_types::{Error, ErrorKind};

impl WatchStream {
    /// Starts a step for the group of watchers that is furthest behind. Skips groups whose shards are unavailable.
    pub(super) fn start_step(&mut self) {
        if self.step.is_some() {
            return;
        }

        let groups = self.watchers.groups.values();
        let furthest_behind = groups
            .filter_map(|group| Some((group.backlog_start()?, group)))
            .filter(|(_, group)| group.feed.is_live())
            .min_by_key(|(after, _)| *after);
        let Some((after, group)) = furthest_behind else {
            return;
        };

        let step = catch_up::step(
            self.call.clone(),
            group.feed.clone(),
            group.backlog_keys(),
            after,
            group.max_revisions(),
        );
        let task = AbortOnDropHandle::new(tokio::spawn(step));
        self.step = Some(CatchUpStep {
            feed: group.feed.id,
            watchers: group.behind.clone(),
            after,
            task,
        });
    }

    /// Puts the events that a step of catching up has found into the outbox, or handles its error.
    pub(super) fn finish_step(
        &mut self,
        result: kvorum_types::Result<ReservedRevisions>,
    ) -> Result<(), Status> {
        let Some(mut step) = self.step.take() else {
            return Ok(());
        };
        let Some(group) = self.watchers.groups.get_mut(&step.feed) else {
            return Ok(());
        };

        // Ignore the watchers that no longer need the step.
        step.watchers.retain(|id| group.behind.contains(id));

        // Any result other than unavailable shards ends the measurement of an outage.
        let failing_since = self.failing_since.take().unwrap_or_else(Instant::now);
        match result {
            Ok(reserved) => {
                let entries =
                    distribute(group, &reserved.caught_up.revisions, Some(&step.watchers));
                self.outbox.extend(entries);
                self.outbox.push_back(PendingResponse::EndOfStep {
                    feed: step.feed,
                    watchers: step.watchers,
                    reserved,
                });
            }
            Err(error) if error.kind == ErrorKind::TooOld => self.queue_truncated(&step, &error),
            Err(error) if error.overloaded => return Err(errors::to_status(error)),
            Err(error) if error.kind == ErrorKind::Unavailable => {
                // Further steps retry.
                if failing_since.elapsed() >= STREAM_STALL_TIMEOUT && self.call.requires_leader() {
                    return Err(errors::with_details(errors::no_leader(), &error.message));
                }
                self.failing_since = Some(failing_since);
            }
            Err(error) => self.cancel_watchers_of(&step, &error),
        }
        Ok(())
    }

    /// Adds a `Truncated` entry to the outbox for each watcher of the step that needs a truncated part of the changelog.
    fn queue_truncated(&mut self, step: &CatchUpStep, error: &Error) {
        // The changelog has only the changes after `oldest`. If the error doesn't say where that is, at least the first
        // revision of the step is missing.
        let first_revision = step.after + 1;
        let reported = error.oldest.map_or(0, |oldest| oldest.0.cast_signed());
        let oldest = reported.max(first_revision);
        for &id in &step.watchers {
            if let Some(watcher) = self.watchers.get(id)
                && watcher.after < oldest
            {
                self.outbox
                    .push_back(PendingResponse::Truncated { id, oldest });
            }
        }
    }

    /// Cancels the watchers of a step after an error that a retry can't avoid.
    fn cancel_watchers_of(&mut self, step: &CatchUpStep, error: &Error) {
        let reason = format!(
            "kvorum: can't read the events after revision {}: {}",
            step.after, error.message
        );
        for &id in &step.watchers {
            self.cancel_because(id, reason.clone());
        }
    }

    /// Records that the watchers of a step have their events up to `through`, and attaches those that have reached the
    /// cache.
    pub(super) fn end_step(&mut self, feed: FeedId, ids: &BTreeSet<i64>, through: i64) {
        for id in ids {
            self.watchers.advance(*id, through);
        }
        if let Some(group) = self.watchers.groups.get_mut(&feed) {
            group.attach(ids);
        }
    }

    /// Handles a watcher that needs revisions up to `oldest`, which have been truncated from the changelog.
    ///
    /// A watcher of a single key can continue after the lost revisions, if the stored row shows that the key's last
    /// write up to `oldest` is at the watcher's first revision or directly before it. In the first case, the event of
    /// that write is rebuilt from the row and sent. Any other watcher is cancelled as compacted.
    pub(super) async fn skip_truncated(&mut self, id: i64, oldest: i64) -> Result<(), Status> {
        let Some(watcher) = self.watchers.get(id) else {
            return Ok(());
        };
        if let Some(cancel_reason) = denial(&self.call, &watcher.range).await? {
            self.cancel_because(id, cancel_reason);
            return Ok(());
        }

        // Return the memory that the lookup charges to the call, because the call lasts as long as the stream.
        let mark = self.call.memory.mark();
        let call = &self.call;
        let find = || async move { unchanged::find(call, watcher, oldest).await.or_status() };
        let lookup = outage::outlast(call, find).await;
        self.call.memory.release_to(mark);
        let unchanged_key = lookup.map_err(|status| interrupted(errors::details(&status)))?;
        let Some(UnchangedKey { events, through }) = unchanged_key else {
            self.cancel_compacted(id, oldest + 1);
            return Ok(());
        };

        if !events.is_empty() {
            let revision = watcher.after + 1;
            let size_bytes: usize = events.iter().map(event_bytes).sum();
            self.call.wait_for_response_memory(size_bytes).await?;
            let events = UnsentEvents::new(events.into(), self.call.take_response_memory());
            self.outbox.push_front(PendingResponse::Unsent {
                id,
                revision,
                events,
            });
        }
        self.watchers.advance(id, through);
        Ok(())
    }
}
