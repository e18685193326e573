//! The recent lag of consumers and indexes. Nodes already measure it for their metrics, and also keep it here.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::tuning::{MAX_LAG_SOURCES, MIN_LAG_SPACING_MS, TRAFFIC_HISTORY_S};

/// A reader of the changelog.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub enum LagSource {
    /// The consumer with this name.
    Consumer(String),
    /// The index with this name and version.
    Index(String, u32),
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize, Debug)]
pub struct LagPoint {
    pub unix_ms: u64,
    pub lag_ms: u64,
    /// The number of unprocessed changes. NaN if it is unknown, and infinite if some of them were deleted.
    pub changes: f64,
}

/// The lag that this node has measured in the last 15 minutes.
#[derive(Default)]
pub struct LagHistory(Mutex<BTreeMap<LagSource, VecDeque<LagPoint>>>);

impl LagHistory {
    /// Adds a measurement, unless `seconds` is NaN. `changes` is NaN if the number of unprocessed changes is unknown,
    /// and infinite if the changelog no longer contains all of them.
    pub fn record(&self, source: LagSource, unix_ms: u64, seconds: f64, changes: f64) {
        if seconds.is_nan() {
            return;
        }
        let is_recent =
            |point: &LagPoint| point.unix_ms.abs_diff(unix_ms) <= TRAFFIC_HISTORY_S * 1000;
        let mut all = self.0.lock();

        // Make room for a new source, by forgetting those without recent measurements.
        if !all.contains_key(&source) {
            all.retain(|_, points| points.back().is_some_and(is_recent));
            if all.len() >= MAX_LAG_SOURCES {
                return;
            }
        }

        let points = all.entry(source).or_default();
        points.retain(is_recent);
        if let Some(last) = points.back()
            && unix_ms < last.unix_ms + MIN_LAG_SPACING_MS
        {
            return;
        }
        points.push_back(LagPoint {
            unix_ms,
            lag_ms: (seconds * 1000.0).round() as u64,
            changes,
        });
    }

    /// Returns the measurements since a time, oldest first.
    pub fn since(&self, unix_ms: u64) -> BTreeMap<LagSource, Vec<LagPoint>> {
        let mut by_source = BTreeMap::new();
        for (source, points) in self.0.lock().iter() {
            let recent = points.iter().filter(|point| point.unix_ms >= unix_ms);
            by_source.insert(source.clone(), recent.copied().collect());
        }
        by_source
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_is_bounded() {
        let history = LagHistory::default();
        let source = |number: usize| LagSource::Consumer(number.to_string());
        (0..2 * MAX_LAG_SOURCES).for_each(|number| history.record(source(number), 0, 1.0, 1.0));
        assert_eq!(history.since(0).len(), MAX_LAG_SOURCES);
        (1..=3_600).for_each(|second| history.record(source(0), second * 1000, 0.5, 2.0));
        history.record(source(5_000), 3_600_000, 1.0, 1.0);
        let lengths: Vec<usize> = history.since(0).values().map(Vec::len).collect();
        assert_eq!(lengths, [451, 1]);
        let last = LagPoint {
            unix_ms: 3_600_000,
            lag_ms: 500,
            changes: 2.0,
        };
        assert_eq!(history.since(3_599_000)[&source(0)], [last]);
    }
}
