//! The closed timestamps of a node's replicas, and the maximum age of their data.
//!
//! CockroachDB uses closed timestamps for [follower reads]. There, they trail the clock by a target interval,
//! and leaders push them. Here, timestamps increase along the log, so they need no such lag, and followers
//! pull the updates.
//!
//! A replica has all changes up to its closed timestamp. When it applies a log entry, the entry's timestamp
//! is closed. An idle shard has no new entries, so each node also requests *closed-timestamp updates* from
//! the leaders of its shards, a few times a second. An update is a timestamp and a log index:
//!
//! ```text
//! update            timestamp 500 is closed at log index 81
//! replica applies   80: closed at 430      81: closed at 500
//! ```
//!
//! Leaders send updates only on request, so that a node can measure the age of its data. An update covers all
//! changes that were committed before the node sent the request. So the data is at most as old as the
//! request, even if the reply was delayed.
//!
//! Each replica has a [`ClosedTimestampTracker`]. Each node has one [`ClosedTimestamps`], which contains its
//! [`TimestampAges`].
//!
//! [follower reads]: https://github.com/cockroachdb/cockroach/blob/master/docs/RFCS/20180603_follower_reads.md

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::tuning::{DRIFT_FACTOR, MAX_PENDING_UPDATES, MAX_RECORDED_TIMESTAMPS, SPACING_FACTOR};
use kvorum_multiraft::ApplyProgress;
use kvorum_platform::KeyedLocks;
use kvorum_types::{NodeId, Timestamp, limits};

/// A closed-timestamp update: a replica that has applied the log up to `index` has all changes up to
/// `closed`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClosedTimestampUpdate {
    pub closed: Timestamp,
    pub index: u64,
}

/// The closed timestamp of one replica.
#[derive(Default, Debug)]
pub struct ClosedTimestampTracker {
    closed: Timestamp,
    /// Updates whose log index the replica has not applied yet. Timestamps and log indexes are ascending.
    pending: VecDeque<ClosedTimestampUpdate>,
}

/// Records when timestamps were requested, to determine the age of data.
///
/// The age can't be computed from the timestamps themselves: if the oracle's clock was ahead and has been
/// corrected, timestamps advance more slowly than real time.
#[derive(Default, Debug)]
pub struct TimestampAges {
    /// Pairs of a timestamp and the time at which it was requested, in ascending order.
    requested: VecDeque<(Timestamp, Instant)>,
}

impl ClosedTimestampTracker {
    /// Adds an update. Updates of different leaders may arrive in any order.
    pub fn receive(&mut self, update: ClosedTimestampUpdate) {
        // Ignore an update that was delayed and doesn't close a newer timestamp than the last pending update.
        if let Some(last) = self.pending.back()
            && last.closed >= update.closed
        {
            return;
        }

        // The new update makes those useless that need at least as much of the log.
        while let Some(last) = self.pending.back()
            && last.index >= update.index
        {
            self.pending.pop_back();
        }
        if self.pending.len() >= MAX_PENDING_UPDATES {
            self.pending.pop_back();
        }
        self.pending.push_back(update);
    }

    /// Records that the replica has already applied all changes up to `closed`.
    pub fn close(&mut self, closed: Timestamp) {
        self.closed = self.closed.max(closed);
    }

    /// Returns the closed timestamp of the replica after it has applied the log up to `applied`.
    pub fn closed(&mut self, applied: ApplyProgress) -> Timestamp {
        while let Some(update) = self.pending.front()
            && update.index <= applied.index
        {
            self.closed = self.closed.max(update.closed);
            self.pending.pop_front();
        }
        self.closed.max(applied.closed)
    }
}

impl TimestampAges {
    /// Records that `timestamp` was requested at the time `requested`. The oracle must have allocated the
    /// timestamp after that time.
    pub fn record(&mut self, timestamp: Timestamp, requested: Instant) {
        if self
            .requested
            .back()
            .is_some_and(|(newest, _)| *newest >= timestamp)
        {
            return;
        }
        self.requested.push_back((timestamp, requested));
        if self.requested.len() > MAX_RECORDED_TIMESTAMPS {
            self.thin_out(requested);
        }
    }

    /// Keeps the newer half of the timestamps. Of the older half, keeps fewer the older they are.
    fn thin_out(&mut self, now: Instant) {
        let max_age = Duration::from_millis(limits::MAX_STALENESS_MS);
        let mut kept = VecDeque::with_capacity(MAX_RECORDED_TIMESTAMPS + 1);
        let mut last_kept_at = now;
        for (position, (timestamp, requested)) in self.requested.drain(..).enumerate().rev() {
            let age = now.saturating_duration_since(requested);
            let gap = last_kept_at.saturating_duration_since(requested);
            let is_in_newer_half = position >= MAX_RECORDED_TIMESTAMPS / 2;
            let is_far_from_next = gap >= age / SPACING_FACTOR;
            if is_in_newer_half || (is_far_from_next && age <= max_age) {
                kept.push_front((timestamp, requested));
                last_kept_at = requested;
            }
        }
        self.requested = kept;
    }

    /// Returns the maximum age of the data in a snapshot. `at` is the snapshot's timestamp, `now` is the
    /// current time, and `awake` is the time since the machine was last suspended.
    ///
    /// The age is calculated from the newest recorded timestamp at or below `at`. Returns `None` if there is
    /// no such timestamp, or if the machine was suspended after this timestamp was requested, because the
    /// machine's clock may have stopped during the suspension.
    pub fn age(&self, at: Timestamp, now: Instant, awake: Duration) -> Option<Duration> {
        // Use the newest recorded timestamp at or below `at`. The oracle allocated it after it was requested,
        // so the snapshot contains all changes that were committed before the request. The data is therefore
        // at most as old as the request.
        let end = self
            .requested
            .partition_point(|(timestamp, _)| *timestamp <= at);
        let newest = end.checked_sub(1)?;
        let (_, requested) = self.requested.get(newest)?;
        let age = now.saturating_duration_since(*requested);
        if age > awake {
            return None;
        }
        Some(age + age / DRIFT_FACTOR)
    }
}

/// Keeps track of closed timestamps and their age for all replicas of a node.
#[derive(Default)]
pub struct ClosedTimestamps {
    /// Held until a leader has replied to this node's request for updates, so that it is not asked again.
    pub requests: KeyedLocks<NodeId>,
    /// The timestamp at which all replicas of this node can be read without finding locks.
    node_wide: AtomicU64,
    /// For how many more rounds of updates `node_wide` counts as used. Each read of it restarts this countdown.
    wanted_updates: AtomicU64,
    pub ages: Mutex<TimestampAges>,
}

impl ClosedTimestamps {
    /// The start of the countdown in `wanted_updates`: about a minute.
    const UPDATES_AFTER_USE: u64 = 300;

    /// Counts a round of updates. Returns whether a read has recently used [`node_wide`](Self::node_wide), so that
    /// it is worth searching for locks to advance it.
    pub fn begin_update(&self) -> bool {
        // Count down. This fails at zero.
        self.wanted_updates
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
                left.checked_sub(1)
            })
            .is_ok()
    }

    /// Raises [`node_wide`](Self::node_wide) to the lowest timestamp in `resolved`. For each replica on this
    /// node, `resolved` contains the newest timestamp at which the replica can be read without finding locks.
    pub fn update_node_wide(&self, resolved: impl Iterator<Item = Timestamp>) {
        let minimum = resolved.min().unwrap_or(Timestamp::ZERO);
        self.node_wide.fetch_max(minimum.0, Ordering::AcqRel);
    }

    /// Returns a timestamp at which all replicas of this node can be read without finding locks, or zero if
    /// there is none yet. Bounded-staleness reads use this timestamp to read a consistent snapshot of several
    /// shards without contacting other nodes.
    pub fn node_wide(&self) -> Timestamp {
        self.wanted_updates
            .store(Self::UPDATES_AFTER_USE, Ordering::Relaxed);
        Timestamp(self.node_wide.load(Ordering::Acquire))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ts(ms: u64) -> Timestamp {
        Timestamp::from_ms(ms)
    }

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn applied(index: u64, closed_ms: u64) -> ApplyProgress {
        ApplyProgress {
            index,
            closed: ts(closed_ms),
        }
    }

    #[tokio::test]
    async fn an_update_takes_effect_when_its_index_is_applied() {
        let mut tracker = ClosedTimestampTracker::default();
        tracker.receive(ClosedTimestampUpdate {
            closed: ts(100),
            index: 7,
        });
        assert_eq!(tracker.closed(applied(6, 40)), ts(40));
        assert_eq!(tracker.closed(applied(7, 50)), ts(100));
        // The update stays in effect until a log entry closes a newer timestamp.
        assert_eq!(tracker.closed(applied(7, 50)), ts(100));
        assert_eq!(tracker.closed(applied(9, 130)), ts(130));
    }

    #[tokio::test]
    async fn a_lagging_replica_uses_the_oldest_pending_update() {
        let mut tracker = ClosedTimestampTracker::default();
        for step in 1..=100 {
            tracker.receive(ClosedTimestampUpdate {
                closed: ts(step * 10),
                index: step,
            });
        }
        assert_eq!(tracker.closed(applied(1, 5)), ts(10));
        assert_eq!(
            tracker.closed(applied(100, 5)),
            ts(1000),
            "the newest update is kept too"
        );
    }

    #[tokio::test]
    async fn updates_may_arrive_out_of_order() {
        let mut tracker = ClosedTimestampTracker::default();
        tracker.receive(ClosedTimestampUpdate {
            closed: ts(100),
            index: 9,
        });
        tracker.receive(ClosedTimestampUpdate {
            closed: ts(50),
            index: 3,
        });
        assert_eq!(tracker.closed(applied(3, 0)), Timestamp::ZERO);
        // This update closes a newer timestamp at a lower index, so it replaces the pending update.
        tracker.receive(ClosedTimestampUpdate {
            closed: ts(120),
            index: 4,
        });
        assert_eq!(tracker.closed(applied(4, 0)), ts(120));
    }

    #[tokio::test]
    async fn ages_do_not_depend_on_the_oracles_clock() {
        let mut ages = TimestampAges::default();
        let start = Instant::now();
        let awake = ms(3_600_000);
        assert_eq!(ages.age(ts(100), start, awake), None, "nothing is recorded");
        ages.record(ts(1000), start);
        assert_eq!(
            ages.age(ts(999), start, awake),
            None,
            "older than all recorded timestamps"
        );
        assert_eq!(ages.age(ts(1000), start, awake), Some(ms(0)));
        assert_eq!(
            ages.age(ts(5000), start + ms(640), awake),
            Some(ms(704)),
            "the real age, if the clock is 9 % too slow"
        );
        assert_eq!(
            ages.age(ts(1000), start + ms(640), ms(600)),
            None,
            "the machine was suspended"
        );
        // The oracle's clock advances by only 1 ms in 30 s.
        ages.record(ts(1001), start + ms(30_000));
        let now = start + ms(30_080);
        assert!(
            ages.age(ts(1000), now, awake).expect("known") >= ms(30_080),
            "an old snapshot"
        );
        assert!(ages.age(ts(1001), now, awake).expect("known") < ms(100));
    }

    #[tokio::test]
    async fn ages_are_never_underestimated_after_thinning_out() {
        let mut ages = TimestampAges::default();
        let start = Instant::now();
        let last = 20_000_u64;
        for step in 0..=last {
            ages.record(ts(step * 200), start + ms(step * 200));
        }
        assert!(ages.requested.len() <= MAX_RECORDED_TIMESTAMPS + 1);
        let now = start + ms(last * 200);
        for steps in [0, 1, 7, 100, 1000, 2900] {
            let at = (last - steps) * 200;
            let age = ages.age(ts(at), now, ms(10_000_000)).expect("recorded");
            let real = ms(steps * 200);
            assert!(
                age >= real && age <= real * 13 / 10 + ms(1),
                "{steps} steps ago: {age:?}, really {real:?}"
            );
        }
    }
}
