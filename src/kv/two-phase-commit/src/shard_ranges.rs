//! The known ranges of all shards. The coordinator splits transactions, and ranges that contain locks, at the
//! shard boundaries.
//!
//! The shard map may be out of date, so no algorithm relies on it. If a call is sent to the wrong shard, it
//! is rejected, split again at the current shard boundaries, and repeated.

use bytes::Bytes;

use kvorum_types::{KeyRange, TxnPart};

/// A division of all keys into ranges, one for each known shard.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct ShardRanges(Vec<KeyRange>);

impl ShardRanges {
    /// Creates the division from a shard map, which may have gaps and overlaps. Each gap becomes a separate
    /// range. If two ranges overlap, the common keys stay only in the range that starts first. Every key is
    /// therefore in exactly one range.
    pub(super) fn new(shards: &[KeyRange]) -> Self {
        let mut known: Vec<&KeyRange> = shards.iter().filter(|range| !range.is_empty()).collect();
        known.sort_unstable_by(|a, b| a.start.cmp(&b.start));
        let mut ranges = Vec::with_capacity(known.len());

        // The first key that is not covered yet, or `None` if all keys are covered.
        let mut next = Some(Bytes::new());
        for range in known {
            let Some(from) = next.take() else { break };
            if range.end.as_ref().is_some_and(|end| *end <= from) {
                next = Some(from);
                continue;
            }
            if range.start > from {
                ranges.push(KeyRange::new(from.clone(), Some(range.start.clone())));
            }
            ranges.push(KeyRange::new(
                range.start.clone().max(from),
                range.end.clone(),
            ));
            next.clone_from(&range.end);
        }
        ranges.extend(next.map(|from| KeyRange::new(from, None)));
        Self(ranges)
    }

    pub(super) fn split_part(&self, part: &TxnPart) -> Vec<TxnPart> {
        self.0
            .iter()
            .map(|range| part.within(range))
            .filter(|part| !part.is_empty())
            .collect()
    }

    pub(super) fn split_range(&self, span: &KeyRange) -> Vec<KeyRange> {
        self.0
            .iter()
            .filter_map(|range| range.intersect(span))
            .collect()
    }

    /// Returns one range for each shard that holds any of the keys: the smallest range that contains the keys
    /// in that shard.
    pub(super) fn spans_of_keys(&self, keys: &[Bytes]) -> Vec<KeyRange> {
        let part = TxnPart {
            reads: keys.to_vec(),
            ..TxnPart::default()
        };
        self.split_part(&part)
            .iter()
            .filter_map(TxnPart::span)
            .collect()
    }

    pub(super) fn shard_of(&self, key: &[u8]) -> KeyRange {
        self.0
            .iter()
            .find(|range| range.contains(key))
            .cloned()
            .expect("the ranges cover all keys")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange::new(start, (!end.is_empty()).then(|| end.into()))
    }

    #[test]
    fn every_key_is_in_one_range_even_if_the_shard_map_is_inconsistent() {
        let ranges = |shards: &[KeyRange]| ShardRanges::new(shards).0;
        assert_eq!(ranges(&[]), [range("", "")]);
        assert_eq!(
            ranges(&[range("m", ""), range("", "m")]),
            [range("", "m"), range("m", "")]
        );
        assert_eq!(
            ranges(&[range("b", "d")]),
            [range("", "b"), range("b", "d"), range("d", "")]
        );
        assert_eq!(
            ranges(&[
                range("", "m"),
                range("c", "d"),
                range("k", "p"),
                range("x", "x")
            ]),
            [range("", "m"), range("m", "p"), range("p", "")]
        );
    }

    #[test]
    fn subtracting_a_range_leaves_the_rest() {
        let subtract = |span: &KeyRange, covered: &KeyRange| span.without([covered]);
        let span = range("c", "p");
        assert_eq!(subtract(&span, &range("a", "z")), []);
        assert_eq!(subtract(&span, &range("", "")), []);
        assert_eq!(subtract(&span, &range("c", "f")), [range("f", "p")]);
        assert_eq!(subtract(&span, &range("f", "")), [range("c", "f")]);
        assert_eq!(
            subtract(&span, &range("f", "g")),
            [range("c", "f"), range("g", "p")]
        );
        assert_eq!(
            subtract(&span, &range("x", "")),
            std::slice::from_ref(&span)
        );
        assert_eq!(
            subtract(&range("c", ""), &range("c", "x")),
            [range("x", "")]
        );
    }
}
