//! Adapts the sets of `rangemap` to key ranges, which can be empty or have no end.

use std::ops::Range;

use bytes::Bytes;

use kvorum_types::KeyRange;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum RangeEndpoint {
    Key(Bytes),
    /// Sorts after all keys.
    Infinity,
}

impl RangeEndpoint {
    fn key(&self) -> Option<Bytes> {
        match self {
            Self::Key(key) => Some(key.clone()),
            Self::Infinity => None,
        }
    }
}

fn endpoints(range: KeyRange) -> Range<RangeEndpoint> {
    let end = match range.end {
        Some(key) => RangeEndpoint::Key(key),
        None => RangeEndpoint::Infinity,
    };
    RangeEndpoint::Key(range.start)..end
}

/// Returns `None` for a range that begins after all keys.
fn key_range(range: &Range<RangeEndpoint>) -> Option<KeyRange> {
    Some(KeyRange {
        start: range.start.key()?,
        end: range.end.key(),
    })
}

/// A set of keys, stored as ranges that neither overlap nor touch.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct RangeSet(rangemap::RangeSet<RangeEndpoint>);

impl RangeSet {
    pub fn insert(&mut self, range: KeyRange) {
        let range = endpoints(range);
        // `rangemap` panics if a range is empty.
        if !range.is_empty() {
            self.0.insert(range);
        }
    }

    pub fn contains(&self, key: &Bytes) -> bool {
        self.0.contains(&RangeEndpoint::Key(key.clone()))
    }

    /// Returns the parts of a range that are not in the set.
    pub fn missing_in(&self, range: &KeyRange) -> Vec<KeyRange> {
        self.0
            .gaps(&endpoints(range.clone()))
            .filter_map(|gap| key_range(&gap))
            .collect()
    }

    pub fn range_count(&self) -> usize {
        self.0.len()
    }

    /// Returns the ranges in ascending order.
    pub fn ranges(&self) -> impl Iterator<Item = KeyRange> {
        self.0.iter().filter_map(key_range)
    }

    /// If there are more than `max_ranges` ranges, replaces them with one that also contains the keys between them.
    pub fn coarsen(&mut self, max_ranges: usize) {
        if self.0.len() > max_ranges
            && let (Some(first), Some(last)) = (self.0.first(), self.0.last())
        {
            let whole = first.start.clone()..last.end.clone();
            self.0.insert(whole);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_set_has_the_keys_of_its_ranges(
            ranges in proptest::collection::vec((0..30_u8, proptest::option::weighted(0.9, 0..30_u8)), 0..10),
            (start, end) in (0..30_u8, proptest::option::of(0..30_u8)),
        ) {
            let key = |byte| Bytes::from(vec![byte]);
            let ranges: Vec<_> = ranges.into_iter().map(|(start, end)| KeyRange::new(key(start), end.map(key))).collect();
            let mut set = RangeSet::default();
            for range in &ranges { set.insert(range.clone()); }
            for key in (0..31).map(key) {
                prop_assert_eq!(set.contains(&key), ranges.iter().any(|range| range.contains(&key)));
            }
            let merged = KeyRange::merge(ranges);
            let outer = KeyRange::new(key(start), end.map(key));
            prop_assert_eq!(set.missing_in(&outer), outer.without(&merged));
            prop_assert_eq!(set.ranges().collect::<Vec<_>>(), merged);
        }
    }
}
