//! The watchers of one stream, grouped by their feeds.
//!
//! A *feed* is the node's subscription to the changelog of some shards. It *retires* when these shards are split or
//! merged, and its watchers then move to new feeds. A watcher is *behind* if it needs older events than its feed has.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::Notify;

use super::group::WatcherGroup;
use super::watcher::EtcdWatcher;
use crate::events::feed::{FeedId, ShardFeed};
use crate::events::hub::WatchHub;
use kvorum_client::Client;

pub struct StreamWatchers {
    hub: Arc<WatchHub>,
    /// The node's own client. Its map determines the feeds.
    client: Client,
    /// Notified when the stream has work.
    pub wake: Arc<Notify>,
    pub groups: BTreeMap<FeedId, WatcherGroup>,
    feed_of: HashMap<i64, FeedId>,
}

impl Drop for StreamWatchers {
    fn drop(&mut self) {
        metrics::gauge!("kvorum_etcd_watchers").decrement(self.count() as f64);
    }
}

impl StreamWatchers {
    pub fn new(hub: Arc<WatchHub>, client: Client) -> Self {
        Self {
            hub,
            client,
            wake: Arc::default(),
            groups: BTreeMap::new(),
            feed_of: HashMap::new(),
        }
    }

    pub fn count(&self) -> usize {
        self.feed_of.len()
    }

    pub fn feeds(&self) -> impl Iterator<Item = &ShardFeed> {
        self.groups.values().map(|group| &*group.feed)
    }

    pub fn get(&self, id: i64) -> Option<&EtcdWatcher> {
        let feed = self.feed_of.get(&id)?;
        self.groups.get(feed)?.by_id.get(&id)
    }

    pub fn get_mut(&mut self, id: i64) -> Option<&mut EtcdWatcher> {
        self.group_of(id)?.by_id.get_mut(&id)
    }

    fn group_of(&mut self, id: i64) -> Option<&mut WatcherGroup> {
        self.groups.get_mut(self.feed_of.get(&id)?)
    }

    /// Records that a watcher has received its events up to a revision.
    pub fn advance(&mut self, id: i64, through: i64) {
        if let Some(watcher) = self.get_mut(id) {
            watcher.after = watcher.after.max(through);
        }
    }

    pub fn fall_behind(&mut self, id: i64) {
        if let Some(group) = self.group_of(id) {
            group.behind.insert(id);
        }
    }

    /// Adds or moves a watcher. `now` is a recent revision.
    pub fn insert(&mut self, id: i64, watcher: EtcdWatcher, now: i64) {
        let feed = self.hub.feed_for(&self.client, &watcher.range, now);
        if self.feed_of.insert(id, feed.id).is_none() {
            metrics::gauge!("kvorum_etcd_watchers").increment(1);
        }
        let group = self
            .groups
            .entry(feed.id)
            .or_insert_with(|| WatcherGroup::new(feed, self.wake.clone()));
        group.insert(id, watcher);
    }

    pub fn remove(&mut self, id: i64) -> bool {
        let Some(group) = self.group_of(id) else {
            return false;
        };
        group.remove(id);
        self.feed_of.remove(&id);
        metrics::gauge!("kvorum_etcd_watchers").decrement(1);
        true
    }

    /// Leaves the feeds that are unused or retired. All revisions that were taken from them must have been delivered.
    pub fn regroup(&mut self) {
        let mut moved = Vec::new();
        self.groups.retain(|_, group| {
            if group.feed.is_retired.load(Ordering::Acquire) {
                let position = group.feed.cache().position;
                moved.push((group.take_watchers(), position));
            }
            !group.by_id.is_empty()
        });

        // The watchers of retired feeds join the feeds of the current shards.
        for (watchers, position) in moved {
            let now = position.max(self.hub.newest_seen());
            for (id, watcher) in watchers {
                self.insert(id, watcher, now);
            }
        }
    }
}
