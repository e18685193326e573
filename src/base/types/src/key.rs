//! Keys and key ranges. Keys are ordered byte by byte; ranges are half-open.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::limits;

/// The beginning that some keys have in common.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyPrefix {
    /// The first bytes of the keys.
    pub bytes: Bytes,
    /// Whether `bytes` is a packed tuple, which only selects keys that begin with the same whole elements.
    pub is_tuple: bool,
}

impl KeyPrefix {
    /// Returns the prefix of all keys that begin with these bytes.
    pub fn plain(bytes: impl Into<Bytes>) -> Self {
        Self {
            bytes: bytes.into(),
            is_tuple: false,
        }
    }

    /// Returns the keys that have this prefix.
    pub fn range(&self) -> KeyRange {
        if self.is_tuple {
            crate::tuple::range(&self.bytes)
        } else {
            KeyRange::prefix(self.bytes.clone())
        }
    }
}

/// The order in which a scan returns rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    /// Smallest key first.
    #[default]
    Forward,
    /// Largest key first.
    Reverse,
}

/// A half-open range of keys, from `start` (inclusive) to `end` (exclusive).
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KeyRange {
    /// The first key of the range. An empty key is smaller than all others.
    pub start: Bytes,
    /// The first key after the range, or `None` if the range is unbounded.
    pub end: Option<Bytes>,
}

impl KeyRange {
    /// Returns the range from `start` (inclusive) to `end` (exclusive).
    pub fn new(start: impl Into<Bytes>, end: Option<Bytes>) -> Self {
        Self {
            start: start.into(),
            end,
        }
    }

    /// Returns the range of all keys.
    pub fn all() -> Self {
        Self {
            start: Bytes::new(),
            end: None,
        }
    }

    /// Returns the range of all keys that begin with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let start = prefix.into();
        let end = prefix_end(&start);
        Self { start, end }
    }

    /// Returns the range that contains only `key`.
    pub fn single(key: Bytes) -> Self {
        Self {
            end: Some(key_after(&key)),
            start: key,
        }
    }

    /// Returns the size of both bounds.
    pub fn size_bytes(&self) -> usize {
        self.start.len() + self.end.as_ref().map_or(0, Bytes::len)
    }

    /// Returns those of the ranges that overlap this one. They must be sorted, and must not overlap each other.
    pub fn overlapping<'r>(&self, sorted: &'r [KeyRange]) -> &'r [KeyRange] {
        let is_before =
            |a: &KeyRange, b: &KeyRange| a.end.as_ref().is_some_and(|end| *end <= b.start);
        let first = sorted.partition_point(|other| is_before(other, self));
        let rest = &sorted[first..];
        let count = rest.partition_point(|other| !is_before(self, other));
        &rest[..count]
    }

    /// Returns the parts of this range that are in none of the given ranges, which must be sorted.
    pub fn without<'r>(&self, sorted: impl IntoIterator<Item = &'r KeyRange>) -> Vec<KeyRange> {
        let mut parts = Vec::new();
        let mut rest = self.clone();
        for hole in sorted {
            let before_hole = Self::new(Bytes::new(), Some(hole.start.clone()));
            parts.extend(rest.intersect(&before_hole));

            // Continue with what is left after the hole.
            if let Some(hole_end) = &hole.end
                && let Some(after_hole) = rest.intersect(&Self::new(hole_end.clone(), None))
            {
                rest = after_hole;
            } else {
                return parts;
            }
        }
        if !rest.is_empty() {
            parts.push(rest);
        }
        parts
    }

    /// Returns whether the range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= self.start.as_ref() && self.end.as_ref().is_none_or(|end| key < end.as_ref())
    }

    /// Returns whether the range contains every key of `other`.
    pub fn covers(&self, other: &KeyRange) -> bool {
        other.start >= self.start
            && match (&self.end, &other.end) {
                (None, _) => true,
                (Some(_), None) => false,
                (Some(mine), Some(theirs)) => theirs <= mine,
            }
    }

    /// Returns the intersection of two ranges, or `None` if it is empty.
    pub fn intersect(&self, other: &KeyRange) -> Option<KeyRange> {
        let start = self.start.clone().max(other.start.clone());
        let end = match (&self.end, &other.end) {
            (None, end) | (end, None) => end.clone(),
            (Some(a), Some(b)) => Some(a.min(b).clone()),
        };
        let range = KeyRange { start, end };
        if range.is_empty() { None } else { Some(range) }
    }

    /// Merges overlapping and adjacent ranges. Returns the smallest set of ranges that covers the same keys,
    /// in key order and without empty ranges.
    pub fn merge(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
        ranges.retain(|range| !range.is_empty());
        ranges.sort_unstable_by(|a, b| a.start.cmp(&b.start));

        // Remove each range that touches the last remaining one, and extend that one instead.
        ranges.dedup_by(|next, last| {
            let touches = last.end.as_ref().is_none_or(|end| *end >= next.start);
            if touches {
                last.end = later_end(last.end.take(), next.end.take());
            }
            touches
        });
        ranges
    }

    /// Returns whether the range contains no keys, because its end is at or before its start.
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }
}

impl fmt::Debug for KeyRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.end {
            Some(end) => write!(f, "[{:?}, {:?})", self.start, end),
            None => write!(f, "[{:?}, end)", self.start),
        }
    }
}

/// Returns the later of the ends of two ranges. `None` is later than all keys.
pub(crate) fn later_end(a: Option<Bytes>, b: Option<Bytes>) -> Option<Bytes> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.max(b)),
        _ => None,
    }
}

/// Returns whether `text` is a valid name for a consumer, a projection or an index: 1 to
/// [`limits::MAX_NAME_BYTES`] characters from `a-z`, `0-9`, `_` and `-`.
pub fn is_valid_name(text: &str) -> bool {
    let is_proper = |byte: u8| {
        byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_' || byte == b'-'
    };
    (1..=limits::MAX_NAME_BYTES).contains(&text.len()) && text.bytes().all(is_proper)
}

/// Returns the smallest key after `key`.
pub fn key_after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Returns the smallest key after all keys that begin with `prefix`. Returns `None` if `prefix` is empty or
/// contains only 0xff bytes, because no key sorts after all of these keys.
pub fn prefix_end(prefix: &[u8]) -> Option<Bytes> {
    let keep = prefix.iter().rposition(|byte| *byte != 0xff)?;
    let mut end = prefix[..=keep].to_vec();
    end[keep] += 1;
    Some(end.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_end_carries_over_0xff() {
        assert_eq!(prefix_end(b"ab"), Some(Bytes::from_static(b"ac")));
        assert_eq!(prefix_end(b"a\xff\xff"), Some(Bytes::from_static(b"b")));
        assert_eq!(prefix_end(b"\xff"), None);
        assert_eq!(prefix_end(b""), None);
    }

    #[test]
    fn overlapping_and_adjacent_ranges_are_merged() {
        let range = |start: &'static str, end: Option<&'static str>| {
            KeyRange::new(start, end.map(Bytes::from))
        };
        let merged = KeyRange::merge(vec![
            range("m", Some("m")),
            range("d", Some("e")),
            range("a", Some("c")),
            range("b", Some("d")),
            range("f", Some("k")),
            range("g", Some("h")),
        ]);
        assert_eq!(merged, [range("a", Some("e")), range("f", Some("k"))]);
        assert_eq!(
            KeyRange::merge(vec![range("z", None), range("a", None)]),
            [range("a", None)]
        );
        assert!(KeyRange::merge(Vec::new()).is_empty());
    }

    #[test]
    fn ranges_intersect_and_cover() {
        let whole = KeyRange::all();
        let left = KeyRange::new("a", Some("m".into()));
        let right = KeyRange::new("m", None);
        assert!(whole.covers(&left) && whole.covers(&right) && !left.covers(&whole));
        assert_eq!(left.intersect(&right), None);
        assert_eq!(whole.intersect(&left), Some(left.clone()));
        assert!(left.contains(b"a") && !left.contains(b"m") && right.contains(b"m"));
    }
}
