//! The number and latency of a node's recent requests, in intervals of two seconds.
//!
//! The recorder needs no timer: the first request of an interval closes the previous one. Intervals are aligned to
//! the wall clock, and latencies are counted in fixed buckets, so the intervals of several nodes can be added up.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::tuning::{OVERLOAD_MS, TRAFFIC_HISTORY_S, TRAFFIC_INTERVAL_MS};

const MAX_INTERVALS: usize = (TRAFFIC_HISTORY_S * 1000 / TRAFFIC_INTERVAL_MS) as usize;
/// There are four buckets for each power of two, from 4 µs to about a minute.
const BUCKETS: usize = 96;
const CLASSES: usize = TrafficClass::Failed as usize + 1;

/// A class of requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TrafficClass {
    /// A get or a scan.
    Read,
    /// A write of keys, or a commit.
    Write,
    /// Any other request that was executed.
    Other,
    /// A request that was rejected because of overload. Its latency is ignored.
    Rejected,
    /// A request that has failed through no fault of its client: as unavailable, undetermined or corrupt.
    Failed,
}

/// The requests of one interval.
#[derive(Clone, Default, Serialize, Deserialize, Debug)]
pub struct TrafficInterval {
    pub start_unix_ms: u64,
    /// The number of requests in each [`TrafficClass`].
    counts: [u32; CLASSES],
    /// The number of requests in each latency bucket. Empty buckets are omitted.
    latencies: BTreeMap<u8, u32>,
}

impl TrafficInterval {
    pub fn add(&mut self, other: &Self) {
        for (sum, count) in self.counts.iter_mut().zip(other.counts) {
            *sum = sum.saturating_add(count);
        }
        for (bucket, count) in &other.latencies {
            let sum = self.latencies.entry(*bucket).or_default();
            *sum = sum.saturating_add(*count);
        }
    }

    pub fn per_s(&self, class: TrafficClass) -> f64 {
        f64::from(self.counts[class as usize]) * 1000.0 / TRAFFIC_INTERVAL_MS as f64
    }

    /// Returns whether the interval is recent, and has more than one rejected request per second.
    pub fn shows_overload(&self, now_unix_ms: u64) -> bool {
        self.start_unix_ms + OVERLOAD_MS >= now_unix_ms && self.per_s(TrafficClass::Rejected) > 1.0
    }

    /// Estimates a quantile of the latency. Returns `None` if there were no requests.
    pub fn quantile_ms(&self, quantile: f64) -> Option<f64> {
        let total: f64 = self.latencies.values().copied().map(f64::from).sum();
        let mut rank = quantile * total;
        for (&bucket, &count) in &self.latencies {
            let count = f64::from(count);
            if rank <= count {
                // A bucket begins at 4, 5, 6 or 7 times its width. Assume that its latencies are spread evenly.
                let width_us = 2f64.powi(i32::from(bucket / 4));
                let start_in_widths = f64::from(4 + bucket % 4);
                let latency_us = width_us * (start_in_widths + rank / count);
                return Some(latency_us.round() / 1000.0);
            }
            rank -= count;
        }
        None
    }
}

/// Returns the bucket of a latency. The buckets begin at 4, 5, 6, 7, 8, 10, 12, 14, 16, 20 µs, and so on.
fn bucket_of(latency: Duration) -> usize {
    let micros = u64::try_from(latency.as_micros())
        .unwrap_or(u64::MAX)
        .max(4);

    // The highest bit selects the power of two, and the next two bits select its quarter.
    let doublings = micros.ilog2() - 2;
    let quarter = (micros >> doublings) as usize % 4;
    (doublings as usize * 4 + quarter).min(BUCKETS - 1)
}

/// Counts the requests of a node.
pub struct TrafficRecorder {
    start_unix_ms: AtomicU64,
    counts: [AtomicU32; CLASSES],
    latencies: [AtomicU32; BUCKETS],
    closed: Mutex<VecDeque<TrafficInterval>>,
}

impl Default for TrafficRecorder {
    fn default() -> Self {
        Self {
            start_unix_ms: AtomicU64::default(),
            counts: Default::default(),
            latencies: std::array::from_fn(|_| AtomicU32::default()),
            closed: Mutex::default(),
        }
    }
}

impl TrafficRecorder {
    /// Counts a request that has just ended.
    pub fn record(&self, now_unix_ms: u64, class: TrafficClass, latency: Duration) {
        self.advance(now_unix_ms);
        self.counts[class as usize].fetch_add(1, Relaxed);
        if class != TrafficClass::Rejected {
            self.latencies[bucket_of(latency)].fetch_add(1, Relaxed);
        }
    }

    /// Returns the complete intervals that began at or after `since_unix_ms`. Intervals without requests are omitted.
    pub fn since(&self, now_unix_ms: u64, since_unix_ms: u64) -> Vec<TrafficInterval> {
        self.advance(now_unix_ms);
        self.closed
            .lock()
            .iter()
            .filter(|interval| interval.start_unix_ms >= since_unix_ms)
            .cloned()
            .collect()
    }

    /// Returns whether any interval [shows overload](TrafficInterval::shows_overload).
    pub fn shows_overload(&self, now_unix_ms: u64) -> bool {
        self.advance(now_unix_ms);
        self.closed
            .lock()
            .iter()
            .any(|interval| interval.shows_overload(now_unix_ms))
    }

    /// Closes the current interval if it has ended. Concurrent requests may be counted in either interval.
    fn advance(&self, now_unix_ms: u64) {
        let start_unix_ms = now_unix_ms - now_unix_ms % TRAFFIC_INTERVAL_MS;
        // Another thread may have read the clock a moment later. A larger difference means that the clock was set back.
        let is_current = || {
            let open_since = self.start_unix_ms.load(Relaxed);
            (start_unix_ms..=start_unix_ms + TRAFFIC_INTERVAL_MS).contains(&open_since)
        };
        if is_current() {
            return;
        }

        // Check again with the lock, so that only one thread closes the interval.
        let mut closed = self.closed.lock();
        if is_current() {
            return;
        }

        // Move the counts to the closed interval.
        let mut interval = TrafficInterval {
            start_unix_ms: self.start_unix_ms.swap(start_unix_ms, Relaxed),
            counts: self.counts.each_ref().map(|count| count.swap(0, Relaxed)),
            latencies: BTreeMap::new(),
        };
        for (bucket, count) in self.latencies.iter().enumerate() {
            let count = count.swap(0, Relaxed);
            if count > 0 {
                interval.latencies.insert(bucket as u8, count);
            }
        }

        if interval.counts != [0; CLASSES] {
            closed.push_back(interval);
        }
        if closed.len() > MAX_INTERVALS {
            closed.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_requests_show_overload_for_a_while() {
        let recorder = TrafficRecorder::default();
        for _ in 0..10 {
            recorder.record(10_000, TrafficClass::Rejected, Duration::ZERO);
        }
        assert!(recorder.shows_overload(15_000));
        assert!(!recorder.shows_overload(25_000));
    }

    #[test]
    fn quantiles_of_several_nodes_are_close_to_the_exact_values() {
        let nodes = [TrafficRecorder::default(), TrafficRecorder::default()];
        for latency_ms in 1..=1000 {
            let node = &nodes[usize::from(latency_ms > 900)];
            node.record(
                10_000,
                TrafficClass::Read,
                Duration::from_millis(latency_ms),
            );
        }
        nodes[0].record(11_999, TrafficClass::Rejected, Duration::MAX);
        assert!(nodes[0].since(11_999, 0).is_empty());
        let mut sum = TrafficInterval::default();
        nodes
            .iter()
            .flat_map(|node| node.since(12_000, 0))
            .for_each(|interval| sum.add(&interval));
        assert_eq!(
            (
                sum.per_s(TrafficClass::Read),
                sum.per_s(TrafficClass::Rejected)
            ),
            (500.0, 0.5)
        );
        for (quantile, exact_ms) in [(0.5, 500.0), (0.99, 990.0)] {
            let estimate_ms = sum.quantile_ms(quantile).unwrap();
            assert!((estimate_ms / exact_ms - 1.0).abs() < 0.06, "{estimate_ms}");
        }
        assert_eq!(TrafficInterval::default().quantile_ms(0.5), None);
    }

    #[test]
    fn old_intervals_are_deleted() {
        let recorder = TrafficRecorder::default();
        (10..3_600)
            .for_each(|second| recorder.record(second * 1000, TrafficClass::Write, Duration::MAX));
        let intervals = recorder.since(4_000_000, 0);
        assert_eq!(
            (intervals.len(), intervals[0].start_unix_ms),
            (MAX_INTERVALS, 2_700_000)
        );
        assert_eq!(recorder.since(4_000_000, 3_596_000).len(), 2);
    }
}
