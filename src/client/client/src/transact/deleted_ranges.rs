//! The ranges that a transaction deletes, and their form in a commit. This module does no I/O.
//!
//! A commit must write at least one key, and its deleted ranges must not contain a written key. So a range is divided
//! at each key that is written after its deletion, or that has [requirements](super::requirements). Without any write,
//! the first key is deleted by itself.
//!
//! | calls | writes of the commit | its deleted ranges |
//! | --- | --- | --- |
//! | `put(b)`, `delete_range(a..d)`, `put(c)` | put `c` | `a..c`, `c\0..d` |
//! | `delete_range(a..d)` | delete `a` | `a\0..d` |

use bytes::Bytes;

use kvorum_protocol::convert::printable;
use kvorum_types::limits::MAX_KEY_BYTES;
use kvorum_types::{Error, KeyRange, Result, key_after, prefix_end};

/// Sorted ranges that neither overlap nor touch each other. Each one starts with a valid key.
#[derive(Clone, Debug, Default)]
pub(super) struct DeletedRanges(Vec<KeyRange>);

impl DeletedRanges {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a range. Ignores it if no valid key is in it.
    pub(super) fn insert(&mut self, range: KeyRange) {
        let Some(start) = first_key_from(range.start) else {
            return;
        };
        self.0.push(KeyRange::new(start, range.end));
        self.0 = KeyRange::merge(std::mem::take(&mut self.0));
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        let started = self.0.partition_point(|range| range.start <= key);
        let last_started = self.0[..started].last();
        last_started.is_some_and(|range| range.contains(key))
    }

    /// Returns the first key of `range` that is deleted.
    pub(super) fn first_key_in(&self, range: &KeyRange) -> Option<Bytes> {
        let first = range.overlapping(&self.0).first()?;
        Some(first.intersect(range)?.start)
    }

    /// Returns the parts of `range` that are not deleted, in ascending order.
    pub(super) fn remaining_parts(&self, range: &KeyRange) -> Vec<KeyRange> {
        range.without(range.overlapping(&self.0))
    }

    /// Returns the deleted ranges without the `written` keys, which must be sorted.
    pub(super) fn around<'k>(&self, written: impl Iterator<Item = &'k Bytes>) -> Vec<KeyRange> {
        let holes: Vec<KeyRange> = written
            .filter(|key| self.contains(key))
            .map(|key| KeyRange::single(key.clone()))
            .collect();
        let parts_of = |range: &KeyRange| range.without(range.overlapping(&holes));
        self.0.iter().flat_map(parts_of).collect()
    }
}

/// Returns the smallest valid key that is not less than `bound`, if there is one.
fn first_key_from(bound: Bytes) -> Option<Bytes> {
    if bound.is_empty() {
        return Some(key_after(&bound));
    }
    if bound.len() > MAX_KEY_BYTES {
        return prefix_end(&bound[..MAX_KEY_BYTES]);
    }
    Some(bound)
}

/// Fails with `Invalid` if a bound is too long, or if the range is reversed.
pub(super) fn check_bounds(range: &KeyRange) -> Result<()> {
    let end_bytes = range.end.as_ref().map_or(0, Bytes::len);
    let longest_bytes = range.start.len().max(end_bytes);
    let max_bytes = MAX_KEY_BYTES + 1;
    if longest_bytes > max_bytes {
        return Err(Error::invalid(format!(
            "the range to delete has a bound or prefix of {longest_bytes} bytes, but the limit is {max_bytes}. Nothing \
             was deleted: shorten it, since no key is that long"
        )));
    }
    if let Some(end) = &range.end
        && *end < range.start
    {
        return Err(Error::invalid(format!(
            "the range to delete is reversed: its start {} is greater than its end {}. Nothing was deleted: swap them",
            printable(&range.start),
            printable(end)
        )));
    }
    Ok(())
}
