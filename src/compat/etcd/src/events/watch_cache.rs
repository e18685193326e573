//! The newest revisions, and the position of each watch stream in them. This module does no I/O.
//!
//! ```text
//! changelog -> cache   [ 41  42  43  44  45 ]
//!              stream A:          ^                  continues at 43
//!              stream B:                             has all its events, and is woken by the next one
//!              stream C: ^ 37                        37 has left the cache, so C must catch up from the changelog
//! ```
//!
//! A *revision* is the events of one commit timestamp. A *stream* is one `Watch` call, which can have many *watchers*, each
//! for a key or a range. A watcher is *attached* while it gets its events from this cache instead of the changelog.
//!
//! The *feed* reads the changelog, and calls [`WatchCache::publish`] for each revision. That only wakes the affected
//! streams. Each of them then fetches its revisions with [`WatchCache::take`], at its own pace.
//!
//! The cache knows only which keys a stream may need, in a few ranges, and not its watchers. So neither the memory for
//! a stream nor the work for a revision depends on the number of watchers, or on how far a stream lags.
//!
//! An *index* of these ranges finds the streams that a new revision must wake.
//!
//! The cache also passes on *announced lists*. Before Kubernetes lists a prefix from its own cache, it reads the
//! current revision, and waits until its watcher of the prefix has reached it. The node that serves this read announces
//! the prefix and the revision, so that the watcher gets a progress notification even if it has no events.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Notify;

use super::revision::{RevisionBatch, RevisionEvents, event_key};
use crate::range_set::RangeSet;
use crate::tuning::{MAX_IGNORED_REVISIONS, MAX_LISTS, WATCH_BATCH_BYTES};
use kvorum_platform::RangeIndex;

pub type StreamId = u64;

#[derive(Default)]
struct StreamCursor {
    /// Contains the keys of all attached watchers, and possibly more.
    keys: RangeSet,
    /// Whether `keys` are in the index. A stream that is not up to date needs no waking, and may be left out.
    is_indexed: bool,
    /// The first revision that the stream has to examine, or `None` if it is up to date.
    next: Option<i64>,
    /// The number of revisions that have matched the stream since it last took any.
    ignored_revisions: usize,
    /// The prefixes and revisions of announced lists.
    lists: Vec<(Bytes, i64)>,
    wake: Arc<Notify>,
}

impl StreamCursor {
    /// Lets new revisions with the stream's keys wake it.
    fn add_to_index(&mut self, id: StreamId, index: &mut RangeIndex<StreamId>) {
        if self.is_indexed {
            return;
        }
        self.is_indexed = true;
        for range in self.keys.ranges() {
            index.insert(id, &range);
        }
    }

    fn remove_from_index(&mut self, id: StreamId, index: &mut RangeIndex<StreamId>) {
        if !self.is_indexed {
            return;
        }
        self.is_indexed = false;
        for range in self.keys.ranges() {
            index.remove(id, &range);
        }
    }
}

/// The reply when a stream asks for its next revisions.
pub enum WatchCacheRead {
    /// Consecutive revisions. Some of them may have no events for the stream.
    Revisions(RevisionBatch),
    /// The stream has received all events up to this revision.
    UpToDate(i64),
    /// The stream has received all events up to this revision, but the following ones have left the cache.
    Behind(i64),
}

#[derive(Default)]
pub struct WatchCache {
    /// The number of revisions since the last one that a stream may have needed.
    pub unwatched_revisions: usize,
    /// All revisions with events after `start`, up to and including `position`.
    revisions: VecDeque<Arc<RevisionEvents>>,
    pub size_bytes: usize,
    /// The revisions up to and including this one are not in the cache.
    pub start: i64,
    /// The feed has read the changelog up to this revision.
    pub position: i64,
    index: RangeIndex<StreamId>,
    streams: HashMap<StreamId, StreamCursor>,
    /// The streams that are woken when the position advances, even without events for them.
    pub waiting: HashSet<StreamId>,
    last_stream: StreamId,
}

impl WatchCache {
    /// Adds a stream. `wake` is notified when the stream has work.
    pub fn join(&mut self, wake: Arc<Notify>) -> StreamId {
        self.last_stream += 1;
        let cursor = StreamCursor {
            is_indexed: true,
            wake,
            ..StreamCursor::default()
        };
        self.streams.insert(self.last_stream, cursor);
        self.last_stream
    }

    pub fn leave(&mut self, stream: StreamId) {
        self.waiting.remove(&stream);
        if let Some(mut cursor) = self.streams.remove(&stream) {
            cursor.remove_from_index(stream, &mut self.index);
        }
    }

    pub fn has_streams(&self) -> bool {
        !self.streams.is_empty()
    }

    /// Replaces the keys of a stream, and lets it examine the revisions after `after`. Returns false, and does nothing,
    /// if some of these revisions have left the cache, or if the stream is unknown.
    pub fn attach(&mut self, stream: StreamId, keys: &RangeSet, after: i64) -> bool {
        if after < self.start {
            return false;
        }
        let Some(cursor) = self.streams.get_mut(&stream) else {
            return false;
        };
        if cursor.keys != *keys {
            // The next call of `take` adds the stream to the index again.
            cursor.remove_from_index(stream, &mut self.index);
            cursor.keys = keys.clone();
        }
        // Only move the cursor back: the watchers that were attached before may still need earlier revisions.
        let next = after.min(self.position) + 1;
        cursor.next = Some(cursor.next.map_or(next, |earlier| earlier.min(next)));
        cursor.wake.notify_one();
        true
    }

    pub fn wake_waiting(&mut self) {
        for cursor in self
            .waiting
            .drain()
            .filter_map(|stream| self.streams.get(&stream))
        {
            cursor.wake.notify_one();
        }
    }

    /// Passes an announced list to the streams that may watch its prefix.
    pub fn announce_list(&mut self, prefix: &Bytes, revision: i64) {
        self.index.containing(prefix, |stream| {
            if let Some(cursor) = self.streams.get_mut(&stream) {
                cursor.lists.truncate(MAX_LISTS - 1);
                cursor.lists.push((prefix.clone(), revision));
                cursor.wake.notify_one();
            }
        });
    }

    pub fn take_lists(&mut self, stream: StreamId) -> Vec<(Bytes, i64)> {
        self.streams
            .get_mut(&stream)
            .map(|cursor| std::mem::take(&mut cursor.lists))
            .unwrap_or_default()
    }

    /// Returns the revision up to which a stream has taken all of its events.
    pub fn taken(&self, stream: StreamId) -> i64 {
        let Some(cursor) = self.streams.get(&stream) else {
            return 0;
        };
        match cursor.next {
            Some(next) => next - 1,
            None => self.position,
        }
    }

    /// Returns the next revisions for a stream, but none after `through`.
    pub fn take(&mut self, stream: StreamId, max_revisions: usize, through: i64) -> WatchCacheRead {
        let up_to_date = WatchCacheRead::UpToDate(self.position.min(through));
        let Some(cursor) = self.streams.get_mut(&stream) else {
            return WatchCacheRead::UpToDate(0);
        };
        let Some(next) = cursor.next else {
            return up_to_date;
        };
        cursor.ignored_revisions = 0;

        // The stream's next revision has left the cache. All its watchers fall behind, so it has no keys any more.
        if next <= self.start {
            cursor.remove_from_index(stream, &mut self.index);
            cursor.keys = RangeSet::default();
            cursor.next = None;
            return WatchCacheRead::Behind(next - 1);
        }

        let mut batch = Vec::new();
        let mut size_bytes = 0;
        let mut left_for_later = None;
        let first = self
            .revisions
            .partition_point(|events| events.revision < next);
        for revision in self.revisions.range(first..) {
            if size_bytes >= WATCH_BATCH_BYTES
                || batch.len() >= max_revisions
                || revision.revision > through
            {
                left_for_later = Some(revision.revision);
                break;
            }
            size_bytes += revision.size_bytes;
            batch.push(revision.clone());
        }

        cursor.next = left_for_later;
        if left_for_later.is_none() {
            // The stream is up to date, so the next revision with its keys must wake it.
            cursor.add_to_index(stream, &mut self.index);
        }
        if batch.is_empty() {
            up_to_date
        } else {
            WatchCacheRead::Revisions(batch)
        }
    }

    /// Empties the cache, because the feed skips ahead to `revision`. Streams that have missed revisions get `Behind` from
    /// their next `take`, and must catch up from the changelog.
    pub fn restart_at(&mut self, revision: i64) {
        for cursor in self.streams.values_mut() {
            cursor.next.get_or_insert(self.position + 1);
            cursor.wake.notify_one();
        }
        self.revisions = VecDeque::new();
        self.size_bytes = 0;
        self.position = self.position.max(revision);
        self.start = self.position;
    }

    /// Adds the next revision, and wakes the streams that may need it. Returns the number of ranges that were examined.
    pub fn publish(&mut self, new: RevisionEvents) -> usize {
        let mut affected = Vec::new();
        let examined = self
            .index
            .search(&new.events, event_key, |stream| affected.push(stream));

        // A revision with too many events is cached without them. Its keys are unknown, so it may concern any stream.
        if new.is_omitted {
            for (stream, cursor) in &self.streams {
                if cursor.is_indexed {
                    affected.push(*stream);
                }
            }
        }

        if affected.is_empty() {
            self.unwatched_revisions += 1;
        } else {
            self.unwatched_revisions = 0;
        }

        affected.sort_unstable();
        affected.dedup();
        for stream in affected {
            let Some(cursor) = self.streams.get_mut(&stream) else {
                continue;
            };
            if cursor.next.is_none() {
                cursor.next = Some(new.revision);
                cursor.wake.notify_one();
            }
            cursor.ignored_revisions += 1;
            if cursor.ignored_revisions > MAX_IGNORED_REVISIONS {
                cursor.remove_from_index(stream, &mut self.index);
            }
        }

        self.position = self.position.max(new.revision);
        self.size_bytes += new.size_bytes;
        self.revisions.push_back(Arc::new(new));
        examined
    }

    /// Removes the oldest revisions until the cache has at most this size. Returns them, so that the caller can free
    /// them without holding a lock.
    pub fn shrink_to(&mut self, max_bytes: usize) -> RevisionBatch {
        let mut removed = Vec::new();
        while self.size_bytes > max_bytes
            && let Some(oldest) = self.revisions.pop_front()
        {
            self.size_bytes -= oldest.size_bytes;
            self.start = oldest.revision;
            removed.push(oldest);
        }
        removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb::{Event, KeyValue};
    use kvorum_types::KeyRange;

    fn revision(number: i64) -> RevisionEvents {
        let kv = Some(KeyValue {
            key: "a/1".into(),
            ..Default::default()
        });
        RevisionEvents::new(
            number,
            vec![Event {
                kv,
                ..Default::default()
            }],
        )
    }

    #[test]
    fn streams_that_are_not_read_cause_no_work_and_miss_no_revision() {
        let mut cache = WatchCache::default();
        let mut keys = RangeSet::default();
        keys.insert(KeyRange::prefix("a/"));
        let streams: Vec<StreamId> = (0..200).map(|_| cache.join(Arc::default())).collect();
        for stream in &streams {
            assert!(cache.attach(*stream, &keys, 0));
            assert!(matches!(
                cache.take(*stream, 1, i64::MAX),
                WatchCacheRead::UpToDate(0)
            ));
        }
        let examined: Vec<usize> = (1..=100)
            .map(|number| cache.publish(revision(number)))
            .collect();
        assert_eq!((examined[0], examined[99]), (200, 0));

        assert!(
            matches!(cache.take(streams[0], 1000, i64::MAX), WatchCacheRead::Revisions(all) if all.len() == 100)
        );
        assert_eq!(cache.publish(revision(101)), 1);
        assert!(
            matches!(
                cache.take(streams[0], 1000, 100),
                WatchCacheRead::UpToDate(100)
            ),
            "101 is held back"
        );
        cache.shrink_to(revision(0).size_bytes);
        assert!(
            matches!(cache.take(streams[0], 1000, i64::MAX), WatchCacheRead::Revisions(all) if all.len() == 1)
        );
        assert!(matches!(
            cache.take(streams[1], 1000, i64::MAX),
            WatchCacheRead::Behind(0)
        ));
        assert!(!cache.attach(streams[1], &keys, 99) && cache.attach(streams[1], &keys, 100));
    }
}
