//! The backlog of a queue, and the rates at which it changes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::task_index::TaskPosition;
use crate::tuning::{STATS_BUCKET_MS, STATS_BUCKETS};

#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct TaskStats {
    /// The number of ready tasks.
    pub count: u64,
    /// When the oldest of them became ready.
    pub oldest_ms: Option<u64>,
    pub added_per_s: f32,
    pub dispatched_per_s: f32,
}

impl TaskStats {
    pub fn add(&mut self, other: Self) {
        self.count += other.count;
        self.oldest_ms = self.oldest_ms.into_iter().chain(other.oldest_ms).min();
        self.added_per_s += other.added_per_s;
        self.dispatched_per_s += other.dispatched_per_s;
    }

    pub fn age_ms(&self, now_ms: u64) -> u64 {
        self.oldest_ms
            .map_or(0, |oldest_ms| now_ms.saturating_sub(oldest_ms))
    }
}

/// The statistics of a queue by priority.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct QueueStats(pub BTreeMap<u8, TaskStats>);

impl QueueStats {
    pub(super) fn count(&mut self, task: &TaskPosition<'_>) {
        let one = TaskStats {
            count: 1,
            oldest_ms: Some(task.ready_ms),
            ..TaskStats::default()
        };
        self.0.entry(task.priority).or_default().add(one);
    }

    pub fn merge(&mut self, other: Self) {
        for (priority, stats) in other.0 {
            self.0.entry(priority).or_default().add(stats);
        }
    }

    pub fn total(&self) -> TaskStats {
        let mut total = TaskStats::default();
        self.0.values().for_each(|stats| total.add(*stats));
        total
    }
}

/// An event that counts towards the rates of a queue.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum QueueEvent {
    Added,
    Dispatched,
    /// The task was added and dispatched at once.
    SyncMatched,
}

#[derive(Clone, Copy, Default)]
struct MeterBucket {
    /// The time of the bucket, in units of `STATS_BUCKET_MS` since 1970.
    number: u64,
    added: u32,
    dispatched: u32,
}

/// Counts the events of a queue in a ring of buckets of 5 s each. Its rates are averages over the last 25 to 30 s.
#[derive(Default)]
pub struct RateMeter([MeterBucket; STATS_BUCKETS]);

impl RateMeter {
    pub fn record(&mut self, event: QueueEvent, now_ms: u64) {
        let number = now_ms / STATS_BUCKET_MS;
        let bucket = &mut self.0[number as usize % STATS_BUCKETS];
        if bucket.number != number {
            *bucket = MeterBucket {
                number,
                ..MeterBucket::default()
            };
        }
        if matches!(event, QueueEvent::Added | QueueEvent::SyncMatched) {
            bucket.added += 1;
        }
        if matches!(event, QueueEvent::Dispatched | QueueEvent::SyncMatched) {
            bucket.dispatched += 1;
        }
    }

    pub fn rates(&self, now_ms: u64) -> TaskStats {
        // The newest bucket is only partly over.
        let span_ms = (STATS_BUCKETS as u64 - 1) * STATS_BUCKET_MS + now_ms % STATS_BUCKET_MS;
        let span_s = span_ms as f32 / 1000.0;
        let current_number = now_ms / STATS_BUCKET_MS;

        let mut rates = TaskStats::default();
        for bucket in &self.0 {
            let is_recent = bucket.number + STATS_BUCKETS as u64 > current_number;
            if is_recent {
                rates.added_per_s += bucket.added as f32 / span_s;
                rates.dispatched_per_s += bucket.dispatched as f32 / span_s;
            }
        }
        rates
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_cover_only_the_last_half_minute() {
        let mut meter = RateMeter::default();
        for at_ms in (0..62_000).step_by(100) {
            meter.record(QueueEvent::Added, at_ms);
            meter.record(QueueEvent::SyncMatched, at_ms);
        }
        let rates = meter.rates(62_000);
        assert_eq!(
            [rates.added_per_s, rates.dispatched_per_s].map(|rate| (rate * 10.0).round() as u32),
            [200, 100]
        );
        assert_eq!(meter.rates(92_000), TaskStats::default());
    }
}
