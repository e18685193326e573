//! Measures the load of the shards that this node leads.
//!
//! A replica only counts its work. The load is the difference between two readings of these totals, one period apart.

use std::collections::HashMap;

use parking_lot::Mutex;
use tokio::time::{Duration, Instant};

use crate::tuning::LOAD_PERIOD;
use kvorum_replica::replica::Replica;
use kvorum_types::{ShardId, Timestamp};

/// The load of a shard in the last period of at least [`LOAD_PERIOD`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct ShardLoad {
    /// The number of reads and writes per second. `None` until the first period has ended.
    pub requests_per_s: Option<u64>,
    pub reads_per_s: u64,
    pub writes_per_s: u64,
    /// The CPU time for evaluating and applying writes, as a percentage of one core.
    pub busy_percent: u64,
    /// Whether the shard is busy, but no split would divide its load.
    pub is_indivisible: bool,
}

/// The work that a replica has done since it was started.
#[derive(Clone, Copy)]
struct WorkTotals {
    reads: u64,
    writes: u64,
    /// The CPU time for evaluating commands and applying log entries.
    write_time: Duration,
    /// The timestamp of the last split or merge.
    range_since: Timestamp,
}

impl WorkTotals {
    /// Returns the load in the `period` since `earlier`.
    fn load_since(self, earlier: Self, period: Duration) -> ShardLoad {
        let per_s = |count: u64| count * 1000 / period.as_millis() as u64;
        let reads_per_s = per_s(self.reads.saturating_sub(earlier.reads));
        let writes_per_s = per_s(self.writes.saturating_sub(earlier.writes));
        let busy_time = self.write_time.saturating_sub(earlier.write_time);
        ShardLoad {
            requests_per_s: Some(reads_per_s + writes_per_s),
            writes_per_s,
            reads_per_s,
            busy_percent: (busy_time.as_micros() * 100 / period.as_micros()) as u64,
            is_indivisible: false,
        }
    }
}

#[derive(Clone)]
struct MeasuredLoad {
    /// The end of the period.
    measured: Instant,
    /// The totals at the end of the period.
    totals: WorkTotals,
    load: ShardLoad,
}

/// The loads of all shards.
#[derive(Default)]
pub struct ShardLoads(Mutex<HashMap<ShardId, MeasuredLoad>>);

impl ShardLoads {
    /// Returns the load of a shard. Must be called regularly.
    pub fn of(&self, replica: &Replica) -> ShardLoad {
        // Simulated machines need no time to compute, so a simulation can set the cost of a write.
        let writes = replica.recent_writes.requests();
        let simulated_us = writes * kvorum_platform::tunable("write_cost_us", 0);
        let measured = replica.group().replica().write_timer.total();
        let totals = WorkTotals {
            reads: replica.recent_reads.requests(),
            writes,
            write_time: measured + Duration::from_micros(simulated_us),
            range_since: replica.group().state().range_since,
        };

        // Requests from before a split or a merge would suggest the wrong boundary.
        let shard = replica.group().id();
        let has_same_range = |last: &MeasuredLoad| last.totals.range_since == totals.range_since;
        if !self.0.lock().get(&shard).is_some_and(has_same_range) {
            replica.recent_reads.clear_sample();
            replica.recent_writes.clear_sample();
        }
        self.update(shard, Instant::now(), totals)
    }

    /// Forgets the load of a shard, because it has changed.
    pub fn forget(&self, shard: ShardId) {
        self.0.lock().remove(&shard);
    }

    fn update(&self, shard: ShardId, now: Instant, totals: WorkTotals) -> ShardLoad {
        let mut all = self.0.lock();
        let unknown = MeasuredLoad {
            measured: now,
            totals,
            load: ShardLoad::default(),
        };
        let last = all.entry(shard).or_insert_with(|| unknown.clone());
        let period = now - last.measured;
        if period > 2 * LOAD_PERIOD || totals.range_since != last.totals.range_since {
            // Another node has led the shard in the meantime, or the shard has other keys now.
            *last = unknown;
        } else if period >= LOAD_PERIOD {
            let load = totals.load_since(last.totals, period);
            *last = MeasuredLoad {
                measured: now,
                totals,
                load,
            };
        }
        last.load
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_load_is_measured_over_a_period() {
        let loads = ShardLoads::default();
        let start = Instant::now();
        let at = |s: u64, reads, writes, applied_s| {
            let totals = WorkTotals {
                reads,
                writes,
                write_time: Duration::from_secs(applied_s),
                range_since: Timestamp::ZERO,
            };
            loads.update(ShardId(1), start + Duration::from_secs(s), totals)
        };
        assert_eq!(at(0, 1_000, 5_000, 100), ShardLoad::default());
        assert_eq!(at(5, 2_000, 90_000, 103), ShardLoad::default());
        let busy = ShardLoad {
            requests_per_s: Some(8_700),
            reads_per_s: 200,
            writes_per_s: 8_500,
            busy_percent: 70,
            is_indivisible: false,
        };
        assert_eq!(at(10, 3_000, 90_000, 107), busy);
        assert_eq!(at(15, 3_000, 90_000, 107), busy);
        let quiet = ShardLoad {
            requests_per_s: Some(100),
            writes_per_s: 100,
            ..ShardLoad::default()
        };
        assert_eq!(at(20, 3_000, 91_000, 107), quiet);
        loads.forget(ShardId(1));
        assert_eq!(at(22, 3_000, 91_000, 107), ShardLoad::default());
        assert_eq!(at(3_600, 3_000, 91_000, 107), ShardLoad::default());
    }

    /// With its old load, a shard would absorb one neighbour after the other, until it had to be split again.
    #[test]
    fn the_load_is_measured_again_after_a_merge() {
        let loads = ShardLoads::default();
        let start = Instant::now();
        let at = |s: u64, writes, merged_at| {
            let totals = WorkTotals {
                reads: 0,
                writes,
                write_time: Duration::ZERO,
                range_since: Timestamp(merged_at),
            };
            loads
                .update(ShardId(1), start + Duration::from_secs(s), totals)
                .requests_per_s
        };
        assert_eq!([at(0, 0, 1), at(10, 100, 1)], [None, Some(10)]);
        assert_eq!([at(12, 120, 2), at(22, 320, 2)], [None, Some(20)]);
    }
}
