//! The recent events of one shard, or of several adjacent shards.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;

use super::watch_cache::{StreamId, WatchCache};
use crate::tuning::FEED_LIVE_TIME;
use kvorum_types::KeyRange;

pub type FeedId = u64;
/// The stored keys of adjacent shards, and the number of these shards.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct FeedShards {
    pub keys: KeyRange,
    pub count: usize,
}

impl FeedShards {
    /// Returns whether the feed reads several shards.
    pub fn is_wide(&self) -> bool {
        self.count > 1
    }
}

pub struct ShardFeed {
    pub id: FeedId,
    pub shards: FeedShards,
    cache: Mutex<WatchCache>,
    /// The revision that the feed should reach as soon as possible.
    pub(super) target: watch::Sender<i64>,
    created_at: Instant,
    pub(super) advanced_at: Mutex<Option<Instant>>,
    /// Whether the feed has ended, for example after a split. Its watchers must move to other feeds.
    pub is_retired: AtomicBool,
}

impl ShardFeed {
    /// Creates a feed for the revisions after `start`.
    pub(super) fn new(id: FeedId, shards: FeedShards, start: i64) -> Self {
        let mut cache = WatchCache::default();
        cache.restart_at(start);
        let cache = Mutex::new(cache);
        let target = watch::Sender::new(0);
        let advanced_at = Mutex::default();
        let is_retired = AtomicBool::new(false);
        Self {
            id,
            shards,
            cache,
            target,
            created_at: Instant::now(),
            advanced_at,
            is_retired,
        }
    }

    pub fn cache(&self) -> MutexGuard<'_, WatchCache> {
        self.cache.lock()
    }

    /// Makes the feed reach `revision` as soon as possible, and wakes the stream when the feed advances next.
    pub fn request_progress(&self, stream: StreamId, revision: i64) {
        self.cache().waiting.insert(stream);
        self.target.send_if_modified(|target| {
            let is_raised = revision > *target;
            if is_raised {
                *target = revision;
            }
            is_raised
        });
    }

    /// Returns the time for which the feed has not advanced.
    pub fn silence(&self) -> Duration {
        self.advanced_at.lock().unwrap_or(self.created_at).elapsed()
    }

    /// Whether the feed has recently read all of its shards.
    pub fn is_live(&self) -> bool {
        self.advanced_at
            .lock()
            .is_some_and(|at| at.elapsed() < FEED_LIVE_TIME)
    }
}
