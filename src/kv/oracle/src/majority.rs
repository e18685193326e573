//! The time of the majority.
//!
//! Timestamps never decrease. A time that is too early can therefore be corrected, but a time that is too late can't.
//! So the oracle uses the latest time that a majority of the nodes has reached:
//!
//! ```text
//! node 1   node 2   node 3      time
//! 12:00    12:00    18:00       12:00
//! 12:00    12:00    06:00       12:00
//! 12:00    down     18:00       12:00
//! 12:00    down     06:00       06:00, so the oracle continues from its last timestamp
//! ```
//!
//! A majority does not help if all wall clocks jump together, for example because of a faulty time server. So each
//! node also reports a *steady* time, which ignores large jumps. A clock *has jumped* if its two times differ by more than
//! `MAX_CLOCK_JUMP_MS`. The result never exceeds the latest steady time of a clock that has not jumped.

use serde::{Deserialize, Serialize};

use super::PhysicalMs;
use crate::tuning::{MAX_CLOCK_JUMP_MS, MAX_CLOCK_OFFSET_MS};

/// The clock of one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClockSample {
    pub wall_unix_ms: u64,
    /// The time of the node's [`PhysicalClock`](super::PhysicalClock), which ignores large jumps.
    pub steady_ms: u64,
}

impl ClockSample {
    /// Returns what the clock shows `elapsed_ms` later.
    #[must_use]
    pub fn after(self, elapsed_ms: u64) -> Self {
        Self {
            wall_unix_ms: self.wall_unix_ms.saturating_add(elapsed_ms),
            steady_ms: self.steady_ms.saturating_add(elapsed_ms),
        }
    }
}

/// The clocks of this node and of the nodes that it can reach, at one moment.
#[derive(Clone, Debug)]
pub struct ClockComparison {
    own_unix_ms: u64,
    /// The wall clocks, latest first. Never empty.
    walls_unix_ms: Vec<u64>,
    /// The upper limit for the majority's time: the latest steady time among the clocks that have not jumped. If all
    /// have jumped, it is the earliest steady time of any clock.
    latest_steady: PhysicalMs,
    nodes: usize,
}

impl ClockComparison {
    /// Compares the clocks of a cluster that has `nodes` nodes, including those without a sample.
    pub fn new(
        own: ClockSample,
        others: impl IntoIterator<Item = ClockSample>,
        nodes: usize,
    ) -> Self {
        let mut walls_unix_ms = Vec::with_capacity(nodes);
        let mut latest_unjumped_ms: Option<u64> = None;
        let mut earliest_ms = u64::MAX;
        for sample in others.into_iter().chain([own]) {
            walls_unix_ms.push(sample.wall_unix_ms);
            earliest_ms = earliest_ms.min(sample.steady_ms);
            let wall = PhysicalMs::from_unix_ms(sample.wall_unix_ms);
            let has_jumped = wall.0.abs_diff(sample.steady_ms) > MAX_CLOCK_JUMP_MS;
            if !has_jumped {
                latest_unjumped_ms = latest_unjumped_ms.max(Some(sample.steady_ms));
            }
        }

        walls_unix_ms.sort_unstable_by(|a, b| b.cmp(a));
        let nodes = nodes.max(walls_unix_ms.len());
        Self {
            own_unix_ms: own.wall_unix_ms,
            walls_unix_ms,
            latest_steady: PhysicalMs(latest_unjumped_ms.unwrap_or(earliest_ms)),
            nodes,
        }
    }

    /// The number of clocks in the comparison.
    pub fn clocks(&self) -> usize {
        self.walls_unix_ms.len()
    }

    /// Returns the latest time that a majority of all nodes has reached, or `None` if too few clocks are known.
    ///
    /// If all clocks have made a large jump, for example because of a faulty time server, the jump is ignored.
    pub fn majority_time(&self) -> Option<PhysicalMs> {
        if self.clocks() <= self.nodes / 2 {
            return None;
        }
        Some(self.cautious_time())
    }

    /// Returns the [majority's time](Self::majority_time), or the earliest known time if too few clocks are known.
    pub fn cautious_time(&self) -> PhysicalMs {
        // The clocks are sorted latest first. So a majority has reached the time at the index `nodes / 2`.
        let rank = (self.nodes / 2).min(self.clocks() - 1);
        PhysicalMs::from_unix_ms(self.walls_unix_ms[rank]).min(self.latest_steady)
    }

    /// Whether the missing clocks can't change the majority's time by more than [`MAX_CLOCK_OFFSET_MS`].
    pub fn is_conclusive(&self) -> bool {
        if self.clocks() == self.nodes {
            return true;
        }

        // Otherwise, the clocks of some majority must agree. They are sorted, so compare its first and its last one.
        let majority = self.nodes / 2 + 1;
        let mut majorities = self.walls_unix_ms.windows(majority);
        majorities.any(|clocks| clocks[0] - clocks[majority - 1] <= MAX_CLOCK_OFFSET_MS)
    }

    /// Returns the median of the wall clocks, or `None` if there are other nodes, but none of their clocks is known.
    /// Of two clocks in the middle, chooses the one that is closer to the time in the cluster's timestamps.
    pub fn median_unix_ms(&self, cluster_unix_ms: u64) -> Option<u64> {
        if self.clocks() <= 1 && self.nodes != 1 {
            return None;
        }

        // An even number of clocks has two medians.
        let earlier = self.walls_unix_ms[self.clocks() / 2];
        let later = self.walls_unix_ms[(self.clocks() - 1) / 2];
        [earlier, later]
            .into_iter()
            .min_by_key(|wall| wall.abs_diff(cluster_unix_ms))
    }

    /// Returns how far this node's clock is ahead of the [median](Self::median_unix_ms). Negative if it is behind.
    pub fn offset_ms(&self, cluster_unix_ms: u64) -> Option<i64> {
        let median_unix_ms = self.median_unix_ms(cluster_unix_ms)?;
        Some(self.own_unix_ms.wrapping_sub(median_unix_ms).cast_signed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::Timestamp;

    const HOUR_MS: u64 = 3_600_000;

    fn at(hour: u64) -> ClockSample {
        ClockSample {
            wall_unix_ms: Timestamp::UNIX_OFFSET_MS + hour * HOUR_MS,
            steady_ms: hour * HOUR_MS,
        }
    }

    fn compare(hours: &[u64], nodes: usize) -> ClockComparison {
        ClockComparison::new(at(hours[0]), hours[1..].iter().copied().map(at), nodes)
    }

    #[test]
    fn a_minority_never_advances_the_time() {
        for (hours, nodes, expected, is_conclusive) in [
            (&[18][..], 1, Some(18), true),
            (&[18, 12], 1, Some(12), true),
            (&[18, 12], 2, Some(12), true),
            (&[18], 3, None, false),
            (&[18, 12], 3, Some(12), false),
            (&[12, 12], 3, Some(12), true),
            (&[18, 12, 6], 3, Some(12), true),
            (&[18, 18, 12, 12], 4, Some(12), true),
            (&[18, 18], 5, None, false),
            (&[18, 18, 12], 5, Some(12), false),
        ] {
            let comparison = compare(hours, nodes);
            assert_eq!(
                comparison.majority_time().map(|time| time.0 / HOUR_MS),
                expected,
                "{hours:?} of {nodes}"
            );
            assert_eq!(
                comparison.is_conclusive(),
                is_conclusive,
                "{hours:?} of {nodes}"
            );
        }
    }

    #[test]
    fn a_large_jump_counts_only_if_a_clock_that_has_not_jumped_confirms_it() {
        let jumped = ClockSample {
            steady_ms: at(12).steady_ms,
            ..at(18)
        };
        let time = |third| {
            ClockComparison::new(jumped, [jumped, third], 3)
                .cautious_time()
                .0
                / HOUR_MS
        };
        let started_ahead = ClockSample {
            steady_ms: at(99).steady_ms,
            ..at(18)
        };
        assert_eq!(
            [jumped, started_ahead, at(12), at(18)].map(time),
            [12, 12, 12, 18]
        );
    }

    #[test]
    fn the_time_of_the_cluster_decides_only_a_tie() {
        let offset = |hours| {
            compare(hours, 3)
                .offset_ms(at(12).wall_unix_ms)
                .map(|ms| ms / HOUR_MS.cast_signed())
        };
        assert_eq!(offset(&[12]), None);
        assert_eq!(offset(&[12, 6]), Some(0));
        assert_eq!(offset(&[12, 18]), Some(0));
        assert_eq!(offset(&[6, 12]), Some(-6));
        assert_eq!(offset(&[12, 6, 6]), Some(6));
    }
}
