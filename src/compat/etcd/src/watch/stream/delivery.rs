//! Turns revisions into the responses of a stream's watchers, and sends progress notifications.
//!
//! The *outbox* is the stream's queue of responses, and of the work that produces them. An entry is replaced with its next
//! stage at the front of this queue, so each watcher's events stay in order:
//!
//! ```text
//! take_from_feeds ──▶ Events ── select_events ──▶ Unsent ── send ──▶ Response
//! ```
//!
//! A *feed* is the node's subscription to some shards, and a *group* consists of the stream's watchers at one feed.
//! The feed keeps its latest revisions in a cache. A watcher that reads from this cache is *attached*. One that needs
//! older revisions is *behind*, and catches up in *steps*, each of which reads some revisions from the changelog.
//!
//! An `Events` entry has only weak references to its revisions, so that a slow client doesn't keep them in memory. They
//! may therefore be gone when the entry reaches the front, and its watcher is then behind.
//!
//! A revision with too many events for the cache is *omitted*: the cache has its number, but no events. Such a revision,
//! or one that exceeds the budget for a response, is sent as a *large* one, whose events are read from the changelog.
//!
//! A *progress notification* is a response without events, which says that all events up to its revision were sent.
//! It is either for one watcher, or answers a client's *progress request* for the whole stream, with `NO_WATCHER` as
//! its id. For example, requests arrive at the revisions 50 (`oldest`) and 60 (`newest`). Once the slowest group is
//! up to date at 55, and no watcher is behind or past 55, the stream answers with 55. The request for 60 remains.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Weak};

use tonic::Status;

use super::requests::denial;
use super::{NO_WATCHER, PendingResponse, PendingRevisions, WatchStream};
use crate::events::revision::{RevisionBatch, RevisionEvents, event_bytes, lacks_previous};
use crate::events::watch_cache::WatchCacheRead;
use crate::pb::WatchResponse;
use crate::watch::group::WatcherGroup;
use crate::watch::large;
use crate::watch::progress::RequestedProgress;
use crate::watch::watcher::{EtcdWatcher, FRAGMENT_BYTES, UnsentEvents};
use kvorum_gateway::tuning::LIGHT_WORK_BYTES;

/// How far all groups of a stream have delivered their events.
#[derive(Clone, Copy)]
enum DeliveryProgress {
    /// The stream has no watchers, so no events are missing at any revision.
    NoGroups,
    /// All groups are up to date, at least up to this revision.
    Through(i64),
    /// A group has more events to deliver.
    Unfinished,
}

impl DeliveryProgress {
    /// Includes another group, which is up to date at `position`.
    fn with_group_at(self, position: i64) -> Self {
        match self {
            Self::NoGroups => Self::Through(position),
            Self::Through(lowest) => Self::Through(lowest.min(position)),
            Self::Unfinished => Self::Unfinished,
        }
    }

    /// Returns the revision up to which the stream is known to have all events.
    fn revision(self) -> i64 {
        match self {
            Self::NoGroups => i64::MAX,
            Self::Through(revision) => revision,
            Self::Unfinished => 0,
        }
    }
}

impl WatchStream {
    /// Fills the outbox with the next events up to `through`, and with the progress notifications that are due.
    pub(super) fn take_from_feeds(&mut self, through: i64) {
        let requested = self.requested_progress.map(|progress| progress.newest);
        let mut delivered = DeliveryProgress::NoGroups;
        let mut notifications = Vec::new();
        for group in self.watchers.groups.values_mut() {
            match group.take(requested, through) {
                WatchCacheRead::UpToDate(position) => {
                    for id in group.take_notifications(position) {
                        notifications.push((id, position));
                    }
                    delivered = delivered.with_group_at(position);
                    continue;
                }
                WatchCacheRead::Revisions(revisions) => {
                    self.outbox.extend(distribute(group, &revisions, None))
                }
                WatchCacheRead::Behind(_) => {}
            }

            // This group has more events to deliver.
            delivered = DeliveryProgress::Unfinished;
            self.watchers.wake.notify_one();
        }

        if let Some(position) = self.complete_progress_request(delivered) {
            notifications.push((NO_WATCHER, position));
        }
        for (id, position) in notifications {
            self.respond(self.response(id, position));
        }
    }

    /// If all groups have reached the revision of the client's progress request, removes the request, and returns the
    /// revision with which to answer it.
    fn complete_progress_request(&mut self, delivered: DeliveryProgress) -> Option<i64> {
        let progress = self.requested_progress?;
        if !progress.is_reached(delivered.revision(), &self.watchers) {
            return None;
        }
        let position = match delivered {
            DeliveryProgress::NoGroups => progress.newest,
            _ => delivered.revision(),
        };

        // A later request needs another answer if this one doesn't reach its revision.
        self.requested_progress = if progress.newest > position {
            Some(RequestedProgress::new(progress.newest))
        } else {
            None
        };
        Some(position)
    }

    /// Selects the events for the next response of a watcher, and puts them at the front of the outbox. If they have left
    /// the feed's cache, the watcher falls behind.
    pub(super) async fn select_events(
        &mut self,
        id: i64,
        revisions: PendingRevisions,
    ) -> Result<(), Status> {
        let Some(watcher) = self.watchers.get(id) else {
            return Ok(());
        };
        if let Some(cancel_reason) = denial(&self.call, &watcher.range).await? {
            self.cancel_because(id, cancel_reason);
            return Ok(());
        }

        // Decide how many of the revisions that the watcher lacks go into this response.
        let seen = revisions.partition_point(|(revision, _)| *revision <= watcher.after);
        let due = &revisions[seen..];
        let ResponseSize {
            revisions: selected,
            size_bytes,
            examined_events,
        } = measure(watcher, due);
        if examined_events * size_of::<crate::pb::Event>() > LIGHT_WORK_BYTES {
            tokio::task::yield_now().await;
        }

        // Get the memory for the response. A step has a reservation for the revisions that it reads, which may be larger
        // than they are. If these revisions come from a step, its `EndOfStep` is the last entry of the outbox, and has
        // the reservation. Use its spare part for the response, before waiting for more memory.
        if let Some(PendingResponse::EndOfStep { reserved, .. }) = self.outbox.back_mut() {
            let reserved_bytes = reserved.memory.size_bytes();
            let spare_bytes = reserved_bytes.saturating_sub(reserved.caught_up.size_bytes);
            self.call
                .add_response_memory(reserved.memory.split_off(spare_bytes));
        }

        self.call.wait_for_response_memory(size_bytes).await?;
        let memory = self.call.take_response_memory();

        // The cache may have dropped the revisions during the wait.
        let batch: Option<RevisionBatch> = due[..selected]
            .iter()
            .map(|(_, events)| events.upgrade())
            .collect();
        let Some(batch) = batch else {
            self.watchers.fall_behind(id);
            return Ok(());
        };

        // A key that is restored from a backup keeps its old `mod_revision`, but clients take that field for the revision
        // of the event. So the watcher is cancelled as compacted instead, which makes its client list the keys again.
        let restore = batch
            .iter()
            .rfind(|revision| revision.has_restored(&watcher.range));
        if let Some(restore) = restore {
            self.cancel_compacted(id, restore.revision + 1);
            return Ok(());
        }

        let events: VecDeque<_> = batch
            .iter()
            .flat_map(|revision| watcher.events(revision))
            .collect();
        let through = batch.last().map_or(watcher.after, |last| last.revision);
        let last_event_revision = events
            .back()
            .and_then(|event| event.kv.as_ref())
            .map(|kv| kv.mod_revision);

        // Up to three entries are added at the front of the outbox, so the last one is added first. They are sent in this
        // order: the selected events, a revision whose events were too many for the cache, and the remaining revisions.
        if selected < due.len() {
            self.outbox.push_front(PendingResponse::Events {
                id,
                revisions: revisions.clone(),
            });
        }
        if batch.last().is_some_and(|last| last.is_omitted) {
            self.send_large(id, through);
        }

        if let Some(revision) = last_event_revision {
            let events = UnsentEvents::new(events, memory);
            self.outbox.push_front(PendingResponse::Unsent {
                id,
                revision,
                events,
            });
        }
        self.watchers.advance(id, through);
        Ok(())
    }

    /// Puts the next response with these events at the front of the outbox. If they exceed the budget for a response,
    /// the revision is sent as a large one instead.
    pub(super) async fn send(
        &mut self,
        id: i64,
        revision: i64,
        mut unsent: UnsentEvents,
    ) -> Result<(), Status> {
        let Some(watcher) = self.watchers.get_mut(id) else {
            return Ok(());
        };

        watcher.was_active = true;
        let allows_fragments = watcher.request.fragment;
        let Some(events) = unsent.next_response(&self.call, allows_fragments).await? else {
            self.send_large(id, revision);
            return Ok(());
        };

        let response = WatchResponse {
            events,
            fragment: !unsent.is_empty(),
            ..self.response(id, revision)
        };
        if response.fragment {
            self.outbox.push_front(PendingResponse::Unsent {
                id,
                revision,
                events: unsent,
            });
        }
        self.outbox.push_front(PendingResponse::Response(response));
        Ok(())
    }

    /// Puts an entry at the front of the outbox that reads a watcher's events of one revision from the changelog.
    fn send_large(&mut self, id: i64, revision: i64) {
        let Some(watcher) = self.watchers.get(id) else {
            return;
        };
        let outputs = large::send(
            self.call.clone(),
            id,
            watcher.clone(),
            revision,
            self.allows_pieces,
        );
        self.outbox
            .push_front(PendingResponse::Large { id, outputs });
    }
}

/// Returns an `Events` entry for each watcher that needs some of the revisions.
///
/// If a step has read the revisions, `of_step` has the ids of the step's watchers, and only they are considered. If it is
/// `None`, the revisions come from the feed's cache, and are for the group's attached watchers.
pub(super) fn distribute(
    group: &mut WatcherGroup,
    revisions: &RevisionBatch,
    of_step: Option<&BTreeSet<i64>>,
) -> Vec<PendingResponse> {
    let due = group.due(revisions, of_step);
    let revisions: PendingRevisions = revisions
        .iter()
        .map(|events| (events.revision, Arc::downgrade(events)))
        .collect();
    due.into_iter()
        .map(|id| PendingResponse::Events {
            id,
            revisions: revisions.clone(),
        })
        .collect()
}

/// The extent of a watcher's next response.
#[derive(Default)]
struct ResponseSize {
    /// The number of revisions in the response.
    revisions: usize,
    /// The size of the watcher's events in these revisions.
    size_bytes: usize,
    /// The number of events that were examined to find this out.
    examined_events: usize,
}

/// Determines how many of the revisions go into a watcher's next response. A large revision, or one with previous values of
/// unknown size, has its own response.
fn measure(watcher: &EtcdWatcher, revisions: &[(i64, Weak<RevisionEvents>)]) -> ResponseSize {
    let mut response = ResponseSize::default();
    for (_, revision) in revisions {
        // If the first revision has left the cache, include it, so that the caller notices.
        let Some(revision) = revision.upgrade() else {
            response.revisions = response.revisions.max(1);
            break;
        };

        let mut revision_bytes = 0;
        let mut is_alone = revision.is_omitted;
        for event in watcher.events(&revision) {
            revision_bytes += event_bytes(&event);
            is_alone |= lacks_previous(&event);
        }
        response.examined_events += 1 + revision.within(&watcher.range).len();

        // A revision that can't be combined waits for the next response, unless this one is still empty.
        let can_combine = !is_alone && response.size_bytes + revision_bytes <= FRAGMENT_BYTES;
        if can_combine || response.size_bytes == 0 {
            response.revisions += 1;
            response.size_bytes += revision_bytes;
        }
        if !can_combine {
            break;
        }
    }
    response
}
