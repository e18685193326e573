//! The source of events for all watches of a node.
//!
//! Each watcher belongs to the [feed](super::feed) of the shards that contain its keys, and depends on no other shard.
//! A feed reads the changelog with one subscription for all of its watchers:
//!
//! ```text
//! shards     |--- 1 ---|--- 2 ---|--- 3 ---|--- 4 ---|
//! watchers     a   b     c    |-- d --|
//! feeds      |- a, b --|--- c ---|                        shard 4 is not read
//!                      |-------- d --------|
//! ```
//!
//! The feeds keep their newest revisions in [caches](super::watch_cache) of a fixed total size, and never wait for a client.
//! Streams that need older revisions read them from the changelog, a few streams at a time.
//! One such read is a *step* of catching up.
//!
//! A *stream* is one `Watch` call of a client, and can have many watchers. A *revision* is a commit timestamp. A feed's
//! *position* is the revision up to which it has read the changelog. A feed is *live* if its position has advanced
//! recently, which it does even without writes as long as all of its shards are available. It is *wide* if it has several
//! shards. A *stored* key is a client's key with the prefix under which kvorum keeps etcd's keys.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use super::feed::{FeedShards, ShardFeed};
use super::revision::{RevisionBatch, RevisionEvents, timestamp};
use super::watch_cache::WatchCache;
use crate::keys::{KeyPrefix, all_keys};
use crate::node::EtcdNode;
use crate::range_set::RangeSet;
use crate::tuning;
use kvorum_client::{
    ChangeEvent, ChangeStream, Changes, Client, Oversized, Since, SubscribeOptions,
};
use kvorum_gateway::GatewayNode;
use kvorum_gateway::tuning::LIGHT_WORK_BYTES;
use kvorum_memory::{CallMemory, FairPermit, FairSemaphore, Purpose, Reservation};
use kvorum_pacing::Backoff;
use kvorum_types::{Error, KeyRange, Result};

/// The memory that a subscription may need for its pages.
const SUBSCRIPTION_BYTES: usize = 64 * 1024 * 1024;

pub struct WatchHub {
    node: Arc<dyn GatewayNode>,
    etcd: Arc<dyn EtcdNode>,
    prefix: KeyPrefix,
    /// Locked before a cache, which is locked before `memory`.
    feeds: Mutex<HashMap<FeedShards, Arc<ShardFeed>>>,
    next_feed: AtomicU64,
    /// The memory of all caches.
    memory: Mutex<Reservation>,
    max_cache_bytes: usize,
    /// Limits the reads of the changelog for watchers that are behind, and for large revisions.
    catch_ups: FairSemaphore,
}

/// The result of a step of catching up.
pub struct CaughtUp {
    pub revisions: RevisionBatch,
    pub size_bytes: usize,
    /// The revision up to which `revisions` is complete.
    pub through: i64,
}

impl CaughtUp {
    fn add(&mut self, revision: RevisionEvents) {
        self.through = revision.revision;
        self.size_bytes += revision.size_bytes;
        self.revisions.push(Arc::new(revision));
    }

    fn is_full(&self, max_revisions: usize) -> bool {
        self.size_bytes >= tuning::WATCH_BATCH_BYTES || self.revisions.len() >= max_revisions
    }
}

/// Pauses a feed whose recent revisions nobody has watched, unless a stream waits for its progress.
async fn pause_if_unwatched(feed: &ShardFeed) {
    let is_unwatched = feed.cache().unwatched_revisions >= tuning::UNWATCHED_REVISIONS;
    let is_awaited = *feed.target.borrow() > feed.cache().position;
    if is_unwatched && !is_awaited {
        sleep(tuning::UNWATCHED_PAUSE).await;
    }
}

impl WatchHub {
    pub fn new(
        node: Arc<dyn GatewayNode>,
        etcd: Arc<dyn EtcdNode>,
        prefix: KeyPrefix,
    ) -> Arc<Self> {
        let share_bytes = node.memory().node_account().max_bytes();
        Arc::new(Self {
            memory: Mutex::new(node.memory().node_account().reservation(Purpose::Streams)),
            node,
            etcd,
            prefix,
            feeds: Mutex::default(),
            next_feed: AtomicU64::new(0),
            max_cache_bytes: tuning::MAX_EVENT_CACHE_BYTES.min(share_bytes / 4),
            catch_ups: FairSemaphore::new((share_bytes / SUBSCRIPTION_BYTES).clamp(2, 16)),
        })
    }

    /// Returns the newest revision that this node has received from the oracle.
    pub fn newest_seen(&self) -> i64 {
        self.etcd.identity().newest_seen.0.cast_signed()
    }

    /// Returns the feed for a watcher. A new feed begins after `now`. `client` must be the node's own client.
    pub fn feed_for(
        self: &Arc<Self>,
        client: &Client,
        range: &KeyRange,
        now: i64,
    ) -> Arc<ShardFeed> {
        let mut shards = self.shards_of(client, &self.prefix.stored_range(range));
        let mut feeds = self.feeds.lock();

        // If there are too many feeds with several shards, use the one for all keys.
        if shards.is_wide()
            && !feeds.contains_key(&shards)
            && feeds.keys().filter(|other| other.is_wide()).count() >= tuning::MAX_WIDE_FEEDS
        {
            shards = self.shards_of(client, &self.prefix.stored_range(&all_keys()));
        }

        let start = |shards: &FeedShards| {
            let id = self.next_feed.fetch_add(1, Ordering::Relaxed);
            let feed = Arc::new(ShardFeed::new(id, shards.clone(), now));
            tokio::spawn(self.clone().run(client.clone(), feed.clone()));
            self.listen_for_lists();
            feed
        };
        feeds.entry(shards).or_insert_with_key(start).clone()
    }

    fn shards_of(&self, client: &Client, stored: &KeyRange) -> FeedShards {
        let (keys, count) = client.connection().covering_shards(stored);
        let all = self.prefix.stored_range(&all_keys());
        FeedShards {
            keys: keys.intersect(&all).unwrap_or(all),
            count,
        }
    }

    /// Passes the messages of [`EtcdNode::announce_list`] to the feeds that contain the listed prefix. Each says that a
    /// client waits until its watcher of the prefix reaches a revision.
    fn listen_for_lists(self: &Arc<Self>) {
        let hub = Arc::downgrade(self);
        self.etcd
            .listen_for_lists(Box::new(move |prefix: &Bytes, revision| {
                let Some(hub) = hub.upgrade() else { return };
                let stored = hub.prefix.stored(prefix);
                for feed in hub.feeds.lock().values() {
                    if feed.shards.keys.contains(&stored) {
                        feed.cache().announce_list(prefix, revision);
                    }
                }
            }));
    }

    /// Fills a feed from the changelog until it is no longer needed.
    async fn run(self: Arc<Self>, client: Client, feed: Arc<ShardFeed>) {
        let follow = async {
            loop {
                let Err(error) = self.subscribe(&client, &feed).await;
                tracing::warn!(%error, "can't read the changelog for etcd's watches; retrying");
                sleep(Backoff::REQUEST.steady_delay()).await;
                // The error may recur at the same position, and would stop all watchers. So restart the feed at the current
                // time. Its streams are then behind the cache, and catch up by themselves. Each reads only its own keys,
                // and reports the error only if it concerns them.
                if let Ok(now) = client.timestamp().await {
                    self.update(&feed, |cache| cache.restart_at(now.0.cast_signed()));
                }
            }
        };
        tokio::select! {
            () = follow => {}
            () = self.wait_until_obsolete(&client, &feed) => {}
        }
        self.feeds.lock().remove(&feed.shards);
        feed.is_retired.store(true, Ordering::Release);

        // Restarting the cache of the retired feed frees its revisions, and wakes its streams.
        self.update(&feed, |cache| cache.restart_at(0));
    }

    /// Returns when a feed has had no streams for `FEED_LINGER`, or when its shards were split or merged.
    async fn wait_until_obsolete(&self, client: &Client, feed: &ShardFeed) {
        let mut used_at = Instant::now();
        while used_at.elapsed() < tuning::FEED_LINGER {
            if self.shards_of(client, &feed.shards.keys) != feed.shards {
                return;
            }
            sleep(tuning::FEED_CHECK_INTERVAL).await;
            if feed.cache().has_streams() {
                used_at = Instant::now();
            }
        }
    }

    /// Follows the changelog. While a shard is unavailable, the subscription retries by itself.
    async fn subscribe(&self, client: &Client, feed: &ShardFeed) -> Result<!> {
        let after = feed.cache().position;
        let mut changes = self.changes(client, vec![feed.shards.keys.clone()], after)?;
        // The feed's target is the revision that its streams want it to reach soon, for a progress notification. It may
        // have been set before this subscription existed, so treat its current value as a change.
        let mut target = feed.target.subscribe();
        target.mark_changed();
        loop {
            tokio::select! {
                _ = target.changed() => changes.request_progress(timestamp(*target.borrow())),
                delivery = changes.recv() => match delivery?.event {
                    ChangeEvent::Changes(changes) => self.publish(feed, self.convert(changes).await?),
                    ChangeEvent::Progress(ts) => {
                        self.update(feed, |cache| cache.position = cache.position.max(ts.0.cast_signed()));
                        pause_if_unwatched(feed).await;
                    }
                    ChangeEvent::Row(_) => {}
                },
            }
            tokio::task::consume_budget().await;
        }
    }

    /// Changes the position or the revisions of a feed. Then wakes the streams that wait for progress, and adjusts the
    /// reserved memory.
    fn update<T>(&self, feed: &ShardFeed, change: impl FnOnce(&mut WatchCache) -> T) -> T {
        let mut cache = feed.cache();
        let old_position = cache.position;
        let old_bytes = cache.size_bytes;
        let result = change(&mut cache);

        if cache.position > old_position {
            *feed.advanced_at.lock() = Some(Instant::now());
            cache.wake_waiting();
        }

        let mut memory = self.memory.lock();
        let total_bytes = memory.size_bytes() + cache.size_bytes - old_bytes;
        memory.force_size(total_bytes);
        result
    }

    fn publish(&self, feed: &ShardFeed, new: RevisionEvents) {
        self.update(feed, |cache| cache.publish(new));

        // All caches share one limit. The largest gives up the oldest sixteenth of its revisions.
        while self.memory.lock().size_bytes() > self.max_cache_bytes {
            let largest = self
                .feeds
                .lock()
                .values()
                .max_by_key(|feed| feed.cache().size_bytes)
                .cloned();
            let shrink = |cache: &mut WatchCache| cache.shrink_to(cache.size_bytes / 16 * 15);
            let Some(largest) = largest else { return };
            let removed = self.update(&largest, shrink);
            if removed.is_empty() {
                return;
            }
        }
    }

    /// Subscribes to ranges of stored keys.
    fn changes(&self, client: &Client, ranges: Vec<KeyRange>, after: i64) -> Result<ChangeStream> {
        let options = SubscribeOptions::ranges(ranges)
            .since(Since::Timestamp(timestamp(after)))
            .before_images();
        // A feed serves all keys of a shard, so a restore must not stop it. A watcher is cancelled before it receives a
        // restored key.
        client.including_offline().subscribe_bounded(
            options,
            kvorum_types::limits::MAX_TXN_KEYS,
            Oversized::Omit,
        )
    }

    /// Returns the first events of a revision in a range of stored keys, and the rest of the range. The caller must keep the
    /// permit until it has reserved the memory for the events.
    pub async fn read_part(
        &self,
        caller: &CallMemory,
        range: KeyRange,
        revision: i64,
    ) -> Result<(RevisionEvents, Option<KeyRange>, FairPermit)> {
        let permit = self.catch_ups.acquire(caller).await;
        let before_images = true;
        let (changes, rest) = self
            .node
            .client()
            .await?
            .including_offline()
            .changes_at(range, timestamp(revision), before_images)
            .await?;
        Ok((self.convert(changes).await?, rest, permit))
    }

    /// Converts a transaction, on another thread if it is large. Each subscription converts one at a time.
    async fn convert(&self, changes: Changes) -> Result<RevisionEvents> {
        const CHANGE_OVERHEAD_BYTES: usize = 256;
        let prefix = self.prefix.clone();
        let size_bytes = changes.size_bytes() + CHANGE_OVERHEAD_BYTES * changes.changes.len();
        let convert = move || RevisionEvents::from_changes(&prefix, changes).detached();
        if size_bytes <= LIGHT_WORK_BYTES {
            return Ok(convert());
        }
        kvorum_platform::spawn_blocking(convert)
            .await
            .map_err(|error| Error::unavailable(error.to_string()))
    }

    /// Reads the next revisions after `after` that have events for `keys`, and returns them with the permit, as
    /// [`read_part`](Self::read_part) does. `keys` must not have more ranges than a subscription may have.
    ///
    /// # Errors
    ///
    /// `TooOld` if the changelog no longer has these revisions, and `Unavailable` if it can't be read at the moment.
    pub async fn catch_up(
        &self,
        caller: &CallMemory,
        feed: &ShardFeed,
        keys: &RangeSet,
        after: i64,
        max_revisions: usize,
    ) -> Result<(CaughtUp, FairPermit)> {
        let permit = self.catch_ups.acquire(caller).await;
        if !feed.is_live() {
            return Err(no_progress());
        }

        let client = self.node.client().await?;
        let feed_position = feed.cache().position;
        let ranges = keys
            .ranges()
            .map(|range| self.prefix.stored_range(&range))
            .collect();
        let mut changes = self.changes(&client, ranges, after)?;
        changes.request_progress(timestamp(feed_position));

        // Read until the batch is full, or has reached the position of the feed. Even if `after` is already
        // at this position, wait until `through` has advanced, because a step without progress is an error.
        let mut step = CaughtUp {
            revisions: Vec::new(),
            size_bytes: 0,
            through: after,
        };
        let began = Instant::now();
        let mut until = began + tuning::CATCH_UP_STEP;
        loop {
            let has_reached_feed = step.through != after && step.through >= feed_position;
            if step.is_full(max_revisions) || has_reached_feed {
                break;
            }

            let Ok(delivery) = timeout_at(until, changes.recv()).await else {
                // The time of the step is over. If it has made progress, return what it has read. Otherwise, a shard is
                // slow or unavailable. While the feed is live, the shard is only slow, so extend the step, up to
                // `CATCH_UP_TIMEOUT`. If the feed is not live either, give up, so that other streams get the permit.
                let has_progress = step.through > after;
                if has_progress || !feed.is_live() || began.elapsed() >= tuning::CATCH_UP_TIMEOUT {
                    break;
                }
                until += tuning::CATCH_UP_STEP;
                continue;
            };

            match delivery?.event {
                ChangeEvent::Changes(changes) => {
                    let revision = self.convert(changes).await?;
                    step.add(revision);
                }
                ChangeEvent::Progress(ts) => step.through = step.through.max(ts.0.cast_signed()),
                ChangeEvent::Row(_) => {}
            }
        }

        if step.through == after {
            return Err(no_progress());
        }
        Ok((step, permit))
    }
}

fn no_progress() -> Error {
    Error::unavailable("the changelog of a shard is unavailable")
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::pb::{Event, KeyValue};
    use crate::tuning::UNWATCHED_REVISIONS;

    #[tokio::test]
    async fn a_feed_pauses_only_while_nobody_needs_its_revisions() {
        let shards = FeedShards {
            keys: KeyRange::all(),
            count: 1,
        };
        let feed = ShardFeed::new(0, shards, 0);
        let stream = feed.cache().join(Arc::default());
        let mut watched = RangeSet::default();
        watched.insert(KeyRange::prefix("watched"));
        assert!(feed.cache().attach(stream, &watched, 0));
        feed.cache().take(stream, 1, i64::MAX);

        let pauses = || pause_if_unwatched(&feed).now_or_never().is_none();
        let pauses_after_put = |key: &'static str| {
            let event = Event {
                kv: Some(KeyValue {
                    key: key.into(),
                    ..Default::default()
                }),
                ..Default::default()
            };
            let revision = feed.cache().position + 1;
            feed.cache()
                .publish(RevisionEvents::new(revision, vec![event]));
            pauses()
        };
        assert!((1..UNWATCHED_REVISIONS).all(|_| !pauses_after_put("other")));
        assert!(pauses_after_put("other"));

        let next_revision = feed.cache().position + 1;
        feed.request_progress(stream, next_revision);
        assert!(!pauses());
        assert!(pauses_after_put("other"));
        assert!(!pauses_after_put("watched"));
    }
}
