//! The watchers of one stream at one feed, and how far each of them has come.
//!
//! A *feed* is the node's subscription to the changelog of some shards. It keeps the latest revisions in a cache.
//!
//! Each watcher has a position, its field `after`: it needs no events up to and including this revision. A watcher is
//! in one of two states:
//!
//! - It is *attached* if the cache has all revisions that it still needs. It receives its events from there. Its `after`
//!   may lag while it has no events, because the cache tracks one position for the whole stream.
//! - It is *behind* if it needs revisions from before the cache's `start`. It catches up in *steps*, each of which reads
//!   a part of the changelog. The events that these watchers still need are the *backlog*.
//!
//! ```text
//! the cache has the revisions after 100
//! a new watcher with after = 120    is attached at once
//! a new watcher with after = 40     is behind; once its steps have reached 100, it can be attached
//! ```
//!
//! The stream drives the group as follows:
//!
//! ```text
//! whenever its outbox is empty, it calls `take`, which returns one of:
//!     Revisions   `due` selects the attached watchers that have events in them; the stream sends these events
//!     UpToDate    `take_notifications` selects the watchers to notify of this position
//!     Behind      the cache has dropped revisions that the stream has not taken, so watchers must catch up
//! for a step, it reads the changelog, and then:
//!     `due` selects those of the step's watchers that have events; the stream sends these events
//!     the stream advances the step's watchers, and `attach` attaches those that have reached the cache
//! ```
//!
//! The group also schedules *progress notifications*, which tell a client that a watcher has all events up to a
//! revision. Idle watchers get them periodically. An *announced list* causes them too: it says that a client has listed
//! a prefix at some revision, and waits until its watcher of this prefix has reached that revision.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use tokio::sync::Notify;

use super::watcher::EtcdWatcher;
use crate::events::feed::ShardFeed;
use crate::events::revision::{RevisionBatch, event_key};
use crate::events::watch_cache::{StreamId, WatchCacheRead};
use crate::range_set::RangeSet;
use crate::tuning::{MAX_BATCH_REVISIONS, MAX_DUE_REVISIONS, MAX_STREAM_RANGES};
use kvorum_platform::RangeIndex;
use kvorum_types::limits::MAX_SUBSCRIBED_RANGES;

pub struct WatcherGroup {
    pub feed: Arc<ShardFeed>,
    stream: StreamId,
    pub by_id: HashMap<i64, EtcdWatcher>,
    /// Finds the ids of the watchers whose ranges contain a key.
    index: RangeIndex<i64>,
    /// The watchers that are not attached to the feed.
    pub behind: BTreeSet<i64>,
    /// Contains the keys of all attached watchers, and possibly more.
    attached_keys: RangeSet,
    /// The number of watchers that were removed since `attached_keys` was computed.
    removed: usize,
    /// The watchers that need a progress notification, each with its *target*: the revision that the notification must
    /// reach. The target is 0 if any revision will do.
    notifications: BTreeMap<i64, i64>,
}

impl Drop for WatcherGroup {
    fn drop(&mut self) {
        self.feed.cache().leave(self.stream);
    }
}

impl WatcherGroup {
    pub fn new(feed: Arc<ShardFeed>, wake: Arc<Notify>) -> Self {
        let stream = feed.cache().join(wake);
        Self {
            stream,
            feed,
            by_id: HashMap::new(),
            index: RangeIndex::default(),
            behind: BTreeSet::new(),
            attached_keys: RangeSet::default(),
            removed: 0,
            notifications: BTreeMap::new(),
        }
    }

    pub fn insert(&mut self, id: i64, watcher: EtcdWatcher) {
        self.index.insert(id, &watcher.range);
        self.by_id.insert(id, watcher);
        self.behind.insert(id);
        self.attach(&BTreeSet::from([id]));
    }

    pub fn remove(&mut self, id: i64) {
        let Some(watcher) = self.by_id.remove(&id) else {
            return;
        };
        self.index.remove(id, &watcher.range);
        self.behind.remove(&id);
        self.notifications.remove(&id);

        // Keys can't be removed from `attached_keys` one by one, so compute it again after many removals.
        self.removed += 1;
        if self.removed > self.by_id.len() {
            self.attached_keys = self.keys(self.by_id.keys(), MAX_STREAM_RANGES);
            self.removed = 0;
            // With `i64::MAX`, this only replaces the stream's keys, and asks for no earlier revisions.
            self.feed
                .cache()
                .attach(self.stream, &self.attached_keys, i64::MAX);
        }
    }

    /// Returns at most `max_ranges` ranges that contain the keys of these watchers.
    fn keys<'a>(&self, ids: impl IntoIterator<Item = &'a i64>, max_ranges: usize) -> RangeSet {
        let mut keys = RangeSet::default();
        for watcher in ids.into_iter().filter_map(|id| self.by_id.get(id)) {
            keys.insert(watcher.range.clone());
            keys.coarsen(max_ranges);
        }
        keys
    }

    /// Returns how many revisions one batch may have. The more watchers there are, the smaller it is.
    pub fn max_revisions(&self) -> usize {
        MAX_DUE_REVISIONS
            .div_ceil(self.by_id.len().max(1))
            .min(MAX_BATCH_REVISIONS)
    }

    /// Returns the revision up to which all watchers that are behind have their events.
    pub fn backlog_start(&self) -> Option<i64> {
        self.behind
            .iter()
            .filter_map(|id| self.by_id.get(id))
            .map(|watcher| watcher.after)
            .min()
    }

    pub fn backlog_keys(&self) -> RangeSet {
        self.keys(&self.behind, MAX_SUBSCRIBED_RANGES)
    }

    /// Returns the feed's next revisions, up to `through`. If they have left its cache, all watchers fall behind.
    ///
    /// `requested` is the revision that the stream's progress requests must reach. One revision answers such a request
    /// for all feeds, so the stream briefly holds back later events with `through`, while its other feeds catch up.
    pub fn take(&mut self, requested: Option<i64>, through: i64) -> WatchCacheRead {
        self.notify_lists();
        let target = self.notifications.values().copied().chain(requested).max();

        // Ask the feed to read up to the highest target, and to wake the stream when it advances. Watchers that are
        // behind need the wake-up too: the stream starts a step only if the feed has recently read all of its shards.
        if target.is_some() || !self.behind.is_empty() {
            self.feed
                .request_progress(self.stream, target.unwrap_or_default());
        }
        let delivery = self
            .feed
            .cache()
            .take(self.stream, self.max_revisions(), through);
        if let WatchCacheRead::Behind(after) = delivery {
            // A watcher whose own position is further ahead may still find its revisions in the cache.
            self.detach(after);
            self.attach(&self.behind.clone());
        }
        delivery
    }

    /// Lets all watchers fall behind. The attached ones have their events up to `after`.
    fn detach(&mut self, after: i64) {
        for (id, watcher) in &mut self.by_id {
            if self.behind.insert(*id) {
                watcher.after = watcher.after.max(after);
            }
        }
        self.attached_keys = RangeSet::default();
    }

    /// Removes all watchers, so that they can continue at other feeds. The group must not be used afterwards.
    pub fn take_watchers(&mut self) -> HashMap<i64, EtcdWatcher> {
        let after = self.feed.cache().taken(self.stream);
        self.detach(after);
        std::mem::take(&mut self.by_id)
    }

    /// Schedules notifications for the watchers that announced lists are waiting for.
    fn notify_lists(&mut self) {
        let lists = self.feed.cache().take_lists(self.stream);
        for (prefix, revision) in lists {
            let is_listed = |watcher: &EtcdWatcher| {
                watcher.request.progress_notify && watcher.range.start == prefix
            };
            self.index.containing(&prefix, |id| {
                if self.by_id.get(&id).is_some_and(is_listed) {
                    let target = self.notifications.entry(id).or_default();
                    *target = revision.max(*target);
                }
            });
        }
    }

    /// Schedules notifications for the watchers that have received no events since the last call.
    pub fn notify_idle(&mut self) {
        for (id, watcher) in &mut self.by_id {
            let was_active = std::mem::take(&mut watcher.was_active);
            if !was_active && watcher.request.progress_notify {
                self.notifications.entry(*id).or_default();
            }
        }
    }

    /// Returns the watchers to notify of `position`, up to which the attached watchers have all events.
    pub fn take_notifications(&mut self, position: i64) -> Vec<i64> {
        let mut due = Vec::new();
        self.notifications.retain(|id, target| {
            // Drop the notification of a watcher that is behind, because it doesn't have all events up to `position`.
            if self.behind.contains(id) {
                return false;
            }
            let Some(watcher) = self.by_id.get_mut(id) else {
                return false;
            };

            // Progress is reported even if it falls short of the target. Frequent lists keep raising the target, so
            // the watcher might otherwise never be notified. But a watcher that is ahead of `position` gets nothing:
            // after a reconnect, its client would resume at `position`, and receive events that it doesn't want.
            let has_advanced = watcher.after < position;
            let is_target_reached = *target <= position;
            if has_advanced || (watcher.after == position && is_target_reached) {
                watcher.after = position;
                due.push(*id);
            }

            // The notification stays scheduled until its target is reached.
            !is_target_reached
        });
        due
    }

    /// Attaches each watcher in `ids` that is behind, if the feed's cache has all revisions after its position.
    pub fn attach(&mut self, ids: &BTreeSet<i64>) {
        let start = self.feed.cache().start;
        let mut keys = self.attached_keys.clone();
        let mut ready = Vec::new();
        let mut oldest = i64::MAX;
        for id in ids.iter().filter(|id| self.behind.contains(id)) {
            let Some(watcher) = self.by_id.get(id).filter(|watcher| watcher.after >= start) else {
                continue;
            };
            keys.insert(watcher.range.clone());
            keys.coarsen(MAX_STREAM_RANGES);
            ready.push(id);
            oldest = oldest.min(watcher.after);
        }

        if ready.is_empty() {
            return;
        }

        // The cache was unlocked in between, so it may have dropped revisions after `oldest`. It then refuses the stream,
        // and the watchers stay behind.
        let is_attached = self.feed.cache().attach(self.stream, &keys, oldest);
        if is_attached {
            self.attached_keys = keys;
            for id in ready {
                self.behind.remove(id);
            }
        }
    }

    /// Returns the watchers that have events in these consecutive revisions, and advances each of them to just before its
    /// first event.
    ///
    /// If the revisions come from a step of catching up, `of_step` has the watchers of this step, and only they are
    /// considered. If it is `None`, the revisions come from the feed's cache, and are for the attached watchers.
    pub fn due(
        &mut self,
        revisions: &RevisionBatch,
        of_step: Option<&BTreeSet<i64>>,
    ) -> BTreeSet<i64> {
        let mut due = BTreeSet::<i64>::new();
        for revision in revisions {
            // A revision with too many events is stored without them, and is then *omitted*. Its keys are unknown, so it
            // may concern any watcher.
            let mut candidates = Vec::new();
            if revision.is_omitted {
                candidates.extend(self.by_id.keys().copied());
            }

            // A watcher is due at its first revision with an event that it has not received.
            let mut add = |id: i64| {
                let is_recipient = match of_step {
                    Some(ids) => ids.contains(&id),
                    None => !self.behind.contains(&id),
                };
                if is_recipient
                    && let Some(watcher) = self.by_id.get_mut(&id)
                    && watcher.after < revision.revision
                    && !due.contains(&id)
                {
                    due.insert(id);
                    watcher.after = revision.revision - 1;
                }
            };
            for id in candidates {
                add(id);
            }
            self.index.search(&revision.events, event_key, add);
        }
        due
    }
}
