//! Allocation of timestamp blocks below a ceiling.
//!
//! The leader allocates timestamps in memory, without a log entry for each. Only the *ceiling* is replicated: an upper bound
//! for all timestamps that any leader has allocated. A new leader continues above it, so timestamps never repeat. To
//! *raise* the ceiling, the leader proposes a higher one, and may use it once that log entry has been applied.

use super::PhysicalMs;
use crate::tuning::{CEILING_AHEAD_MS, MIN_RAISE_MS, RAISE_WHEN_LEFT_MS};
use kvorum_types::Timestamp;

/// The highest possible ceiling. The oracle never allocates [`Timestamp::MAX`].
const MAX_CEILING: Timestamp = Timestamp::MAX.prev();

/// The error of [`Oracle::allocate`] if the block would exceed the ceiling. Raise the ceiling and try again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CeilingTooLow {
    /// The minimum ceiling for this block.
    pub at_least: Timestamp,
}

/// Allocates unique, increasing timestamps that do not exceed the ceiling.
#[derive(Clone, Debug)]
pub struct Oracle {
    /// The last allocated timestamp, or the highest one that an earlier leader may have allocated.
    last: Timestamp,
    ceiling: Timestamp,
    /// The highest ceiling that a failed allocation needed. Zero if no allocation has failed.
    required: Timestamp,
}

impl Oracle {
    /// Creates the oracle of a new leader. Earlier leaders may have allocated all timestamps up to `ceiling`,
    /// so the new leader must raise the ceiling before it can allocate timestamps.
    ///
    /// Read `ceiling` only after the new leader has applied an entry of its own term. Otherwise, the last
    /// raise by an earlier leader may be missing.
    pub fn new(ceiling: Timestamp) -> Self {
        Self {
            last: ceiling,
            ceiling,
            required: Timestamp::ZERO,
        }
    }

    /// Allocates a block of `count` consecutive timestamps that are not below `now`, and returns the first one.
    /// If a millisecond has no timestamps left, the block continues in the next millisecond.
    ///
    /// # Errors
    ///
    /// [`CeilingTooLow`] if the block would exceed the ceiling. In this case, nothing is allocated.
    pub fn allocate(&mut self, now: PhysicalMs, count: u64) -> Result<Timestamp, CeilingTooLow> {
        let first = self.next(now);
        let Some(more) = count.checked_sub(1) else {
            return Ok(first);
        };
        let last = Timestamp(first.0.saturating_add(more));
        if last > self.ceiling {
            let at_least = last.min(MAX_CEILING);
            self.required = self.required.max(at_least);
            return Err(CeilingTooLow { at_least });
        }
        assert!(first > self.last, "no timestamp is issued twice");
        self.last = last;
        Ok(first)
    }

    /// Returns the ceiling to propose, or `None` if it does not have to be raised.
    ///
    /// The ceiling must be raised if it is less than `RAISE_WHEN_LEFT_MS` ahead of the physical time, if
    /// the last allocated timestamp is close to it, or if an allocation has failed. Propose one raise at a
    /// time: until a raise has been applied, this function continues to return a ceiling.
    pub fn next_ceiling(&self, now: PhysicalMs) -> Option<Timestamp> {
        let next = self.next(now);
        let has_failed = self.required > self.ceiling;
        let is_clock_near = ahead(physical(now), RAISE_WHEN_LEFT_MS) > self.ceiling;
        let is_next_near = ahead(next, MIN_RAISE_MS / 2) > self.ceiling;
        let is_due = has_failed || is_clock_near || is_next_near;
        if !is_due {
            return None;
        }

        // The new ceiling must be ahead of both the clock and the timestamps.
        let by_clock = ahead(physical(now), CEILING_AHEAD_MS);
        let by_timestamps = ahead(next.max(self.required), MIN_RAISE_MS);
        let ceiling = by_clock.max(by_timestamps);
        if ceiling <= self.ceiling {
            return None;
        }
        Some(ceiling)
    }

    /// Sets the ceiling after a raise has been applied. A lower ceiling has no effect.
    pub fn raise_ceiling(&mut self, to: Timestamp) {
        if self.ceiling == Timestamp::ZERO {
            // This is the cluster's first ceiling. Shards derive the start of the cluster's history from it, so all
            // timestamps must be above that start, even if the clock has jumped back since the ceiling was chosen.
            self.last = self.last.max(cluster_start(to.min(MAX_CEILING)));
        }
        self.ceiling = self.ceiling.max(to.min(MAX_CEILING));
    }

    /// Returns the highest timestamp that may be allocated.
    pub fn ceiling(&self) -> Timestamp {
        self.ceiling
    }

    /// Returns the last allocated timestamp. Before the first allocation, this is the ceiling that was passed
    /// to [`new`](Self::new).
    pub fn last(&self) -> Timestamp {
        self.last
    }

    fn next(&self, now: PhysicalMs) -> Timestamp {
        physical(now).max(self.last.plus(1))
    }
}

/// Returns the start of a cluster with this first ceiling. All of the cluster's timestamps are above it.
pub fn cluster_start(first_ceiling: Timestamp) -> Timestamp {
    Timestamp::from_ms(first_ceiling.ms().saturating_sub(CEILING_AHEAD_MS)).prev()
}

/// Returns the first timestamp of a millisecond, or zero if the time is too large for a timestamp.
fn physical(now: PhysicalMs) -> Timestamp {
    if now.0 < MAX_CEILING.ms() {
        Timestamp::from_ms(now.0)
    } else {
        Timestamp::ZERO
    }
}

fn ahead(ts: Timestamp, ms: u64) -> Timestamp {
    Timestamp(ts.0.saturating_add(Timestamp::from_ms(ms).0)).min(MAX_CEILING)
}
