//! The watchers of one stream, and how far each of them has come.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use tokio::sync::Notify;

use super::watcher::EtcdWatcher;
use crate::events::hub::WatchHub;
use crate::events::range_index::RangeIndex;
use crate::events::revision::{RevisionBatch, event_key};
use crate::events::window::{HubDelivery, MAX_STREAM_RANGES, StreamId};
use crate::range_set::RangeSet;
use kvorum_types::limits::MAX_SUBSCRIBED_RANGES;

/// Limits the work that a stream does at a time: watchers times revisions must not exceed this number.
const MAX_DUE_REVISIONS: usize = 64 * 1024;
const MAX_BATCH_REVISIONS: usize = 1024;

pub struct StreamWatchers {
    hub: Arc<WatchHub>,
    stream: StreamId,
    pub by_id: HashMap<i64, EtcdWatcher>,
    index: RangeIndex<i64>,
    /// The watchers that are not attached to the hub.
    pub behind: BTreeSet<i64>,
    /// Contains the keys of all attached watchers, and possibly more.
    attached_keys: RangeSet,
    /// The number of watchers that were removed since `attached_keys` was computed.
    removed: usize,
}

impl Drop for StreamWatchers {
    fn drop(&mut self) {
        self.hub.window().leave(self.stream);
        metrics::gauge!("kvorum_etcd_watchers").decrement(self.by_id.len() as f64);
    }
}

impl StreamWatchers {
    pub fn new(hub: Arc<WatchHub>, wake: Arc<Notify>) -> Self {
        let (by_id, index, behind, attached_keys) = Default::default();
        Self { stream: hub.join(wake), hub, by_id, index, behind, attached_keys, removed: 0 }
    }

    /// Adds a watcher that is behind.
    pub fn insert(&mut self, id: i64, watcher: EtcdWatcher) {
        self.index.insert(id, &watcher.range);
        self.by_id.insert(id, watcher);
        self.behind.insert(id);
        metrics::gauge!("kvorum_etcd_watchers").increment(1);
    }

    pub fn remove(&mut self, id: i64) -> bool {
        let Some(watcher) = self.by_id.remove(&id) else { return false };
        self.index.remove(id, &watcher.range);
        self.behind.remove(&id);
        metrics::gauge!("kvorum_etcd_watchers").decrement(1);
        self.removed += 1;
        if self.removed > self.by_id.len() {
            (self.attached_keys, self.removed) = (self.keys(self.by_id.keys(), MAX_STREAM_RANGES), 0);
            self.hub.window().attach(self.stream, &self.attached_keys, i64::MAX);
        }
        true
    }

    fn keys<'a>(&self, ids: impl IntoIterator<Item = &'a i64>, max_ranges: usize) -> RangeSet {
        let mut keys = RangeSet::default();
        for watcher in ids.into_iter().filter_map(|id| self.by_id.get(id)) {
            keys.insert(watcher.range.clone());
            keys.coarsen(max_ranges);
        }
        keys
    }

    pub fn max_revisions(&self) -> usize {
        MAX_DUE_REVISIONS.div_ceil(self.by_id.len().max(1)).min(MAX_BATCH_REVISIONS)
    }

    /// Returns the keys of the watchers that are behind, and the revision up to which all of them have their events.
    pub fn backlog(&self) -> Option<(RangeSet, i64)> {
        let after = self.behind.iter().filter_map(|id| self.by_id.get(id)).map(|one| one.after).min()?;
        Some((self.keys(&self.behind, MAX_SUBSCRIBED_RANGES), after))
    }

    /// Returns the hub's next revisions. If they have left its window, all watchers fall behind.
    pub fn take(&mut self) -> HubDelivery {
        let delivery = self.hub.window().take(self.stream, self.max_revisions());
        if let HubDelivery::Behind(after) = delivery {
            for (id, watcher) in &mut self.by_id {
                if self.behind.insert(*id) {
                    watcher.after = watcher.after.max(after);
                }
            }
            self.attached_keys = RangeSet::default();
            self.attach(&self.behind.clone());
        }
        delivery
    }

    /// Attaches those of the watchers that are behind, and whose next events are in the hub's window.
    pub fn attach(&mut self, ids: &BTreeSet<i64>) {
        let (start, mut keys) = (self.hub.window().start, self.attached_keys.clone());
        let (mut ready, mut oldest) = (Vec::new(), i64::MAX);
        for id in ids.iter().filter(|id| self.behind.contains(id)) {
            let Some(watcher) = self.by_id.get(id).filter(|watcher| watcher.after >= start) else { continue };
            keys.insert(watcher.range.clone());
            keys.coarsen(MAX_STREAM_RANGES);
            ready.push(id);
            oldest = oldest.min(watcher.after);
        }
        if !ready.is_empty() && self.hub.window().attach(self.stream, &keys, oldest) {
            self.attached_keys = keys;
            for id in ready {
                self.behind.remove(id);
            }
        }
    }

    /// Returns the attached watchers, or the watchers of a step, that have events in these consecutive revisions. Moves
    /// each of them to just before its first event.
    pub fn due(&mut self, revisions: &RevisionBatch, of_step: Option<&BTreeSet<i64>>) -> BTreeSet<i64> {
        let mut due = BTreeSet::new();
        for revision in revisions {
            self.index.search(&revision.events, event_key, |id| {
                if of_step.map_or_else(|| !self.behind.contains(&id), |ids| ids.contains(&id))
                    && let Some(watcher) = self.by_id.get_mut(&id).filter(|one| one.after < revision.revision)
                    && due.insert(id)
                {
                    watcher.after = revision.revision - 1;
                }
            });
        }
        due
    }
}
