//! Remembers where RocksDB has no rows of the changelog.
//!
//! Subscribers usually read changes that are still in the write buffer. Finding out that RocksDB has none of them takes
//! three iterators, which cost more than the rest of the read.
//!
//! Each write to RocksDB forgets all ranges, and begins a new *period*. A range that a view has found empty is valid only
//! for views of the same period.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::tuning::MAX_EMPTY_RANGES;
use kvorum_types::KeyRange;

/// Identifies a period in which RocksDB has gained no rows.
pub(super) type Period = u64;

#[derive(Default)]
pub(super) struct EmptyRanges(Mutex<KnownRanges>);

#[derive(Default)]
struct KnownRanges {
    period: Period,
    running_writes: usize,
    /// At most one range for each stream, which is the changelog of one shard.
    by_stream: HashMap<u64, KeyRange>,
}

impl EmptyRanges {
    /// Runs an operation that can add rows to RocksDB.
    pub fn while_adding<T>(&self, add: impl FnOnce() -> T) -> T {
        {
            let mut known = self.0.lock();
            known.period += 1;
            known.running_writes += 1;
            known.by_stream.clear();
        }
        let result = add();
        self.0.lock().running_writes -= 1;
        result
    }

    /// Returns the current period, or `None` during a write. Call this before creating the snapshot that will be read.
    pub fn period(&self) -> Option<Period> {
        let known = self.0.lock();
        if known.running_writes > 0 {
            return None;
        }
        Some(known.period)
    }

    /// Whether `range` is known to be empty in `period`.
    pub fn contains(&self, period: Period, stream: u64, range: &KeyRange) -> bool {
        let known = self.0.lock();
        if known.period != period {
            return false;
        }
        known
            .by_stream
            .get(&stream)
            .is_some_and(|empty| empty.covers(range))
    }

    pub fn insert(&self, period: Period, stream: u64, range: &KeyRange) {
        let mut known = self.0.lock();
        if known.period == period && known.by_stream.len() < MAX_EMPTY_RANGES {
            known.by_stream.insert(stream, range.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_known_only_between_two_writes() {
        let ranges = EmptyRanges::default();
        let wide = KeyRange::prefix("a");
        let narrow = KeyRange::prefix("ab");
        let before = ranges.period().expect("no write runs");
        ranges.insert(before, 1, &wide);
        assert!(
            ranges.contains(before, 1, &narrow) && !ranges.contains(before, 1, &KeyRange::all())
        );
        assert_eq!(ranges.while_adding(|| ranges.period()), None);
        let after = ranges.period().expect("the write has ended");
        ranges.insert(before, 1, &wide);
        assert!(
            !ranges.contains(after, 1, &narrow),
            "an old snapshot lacks the new rows"
        );
        ranges.insert(after, 1, &wide);
        assert!(
            !ranges.contains(before, 1, &narrow),
            "an old snapshot still has deleted rows"
        );
    }
}
