//! Tells how current a replica is, without asking another node.
//!
//! A replica has all changes up to its [closed timestamp](crate::closed_timestamps), so it can serve reads up to there at
//! once. For example, if 500 is closed and at most 120 ms old, a read that accepts 200 ms of staleness reads at 500.

use std::sync::atomic::Ordering;

use tokio::time::Instant;

use crate::closed_timestamps::ClosedTimestampUpdate;
use crate::replica::Replica;
use kvorum_shard as shard;
use kvorum_types::{Result, Timestamp};

impl Replica {
    /// Applies a closed-timestamp update from the leader.
    pub fn apply_closed_timestamp_update(&self, update: ClosedTimestampUpdate) {
        self.closed_timestamp_tracker.lock().receive(update);
    }

    /// The closed timestamp: this replica has all changes up to this timestamp, and all later changes have
    /// larger timestamps.
    pub fn closed_ts(&self) -> Timestamp {
        let applied = self.group.replica().progress();
        self.closed_timestamp_tracker.lock().closed(applied)
    }

    /// Returns whether this replica has applied all commands that were acknowledged before `ts` was issued. Unless `ts` is
    /// also closed, it may lack commands with lower timestamps that are still in flight.
    pub fn is_current_as_of(&self, ts: Timestamp) -> bool {
        ts.0 <= self.confirmed_ts.load(Ordering::Acquire) || ts <= self.closed_ts()
    }

    /// Returns an upper bound for the age of the data at the timestamp `at`, in milliseconds, or `None` if
    /// the age is unknown.
    pub fn age_ms(&self, at: Timestamp) -> Option<u64> {
        // Read the clock before calling `awake_for`. If the machine is suspended between the two calls,
        // `awake_for` detects this.
        let now = Instant::now();
        let awake = self.group.awake_for();
        let ages = self.context.closed_timestamps.ages.lock();
        let age = ages.age(at, now, awake)?;
        // Round up, because this is an upper bound.
        Some(age.as_millis() as u64 + 1)
    }

    /// The resolved timestamp: the newest timestamp at which this replica can be read without finding the
    /// lock of an unfinished transaction.
    ///
    /// # Errors
    ///
    /// `Corrupt` or `Unavailable` if the locks can't be read.
    pub fn resolved_ts(&self) -> Result<Timestamp> {
        // Take the closed timestamp before reading the locks. Otherwise, a new lock at or below it could be
        // missed.
        let closed = self.closed_ts();
        let replica = self.group.replica();
        let state = replica.state();
        shard::resolved_ts(&*replica.view()?, &state, closed)
    }

    /// Returns a closed timestamp that is at most `max_staleness_ms` old, and its age in milliseconds.
    /// Prefers the timestamp at which all replicas on this node can be read without finding locks.
    pub fn closed_within(&self, max_staleness_ms: u64) -> Option<(Timestamp, u64)> {
        let node_wide = self.context.closed_timestamps.node_wide();
        let closed = self.closed_ts();
        for at in [node_wide, closed] {
            let is_closed = at > Timestamp::ZERO && at <= closed;
            if is_closed
                && let Some(age_ms) = self.age_ms(at)
                && age_ms <= max_staleness_ms
            {
                return Some((at, age_ms));
            }
        }
        None
    }
}
