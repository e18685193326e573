//! Divides a range by its size on disk, without reading rows.
//!
//! The engine estimates the size of any range from the indexes of its files. A binary search for each byte therefore
//! finds the key at a given offset. The number of steps depends on the length of this key, not on the size of the range.

use bytes::Bytes;

use crate::tuning::SEARCH_ERROR_DIVISOR;
use kvorum_types::{KeyRange, limits};

/// Returns the approximate size of a range of internal keys on disk. It is never called with an empty range.
pub type SizeEstimator<'a> = &'a dyn Fn(&KeyRange) -> u64;

/// Divides `range` into adjacent parts of about `part_bytes`, which must not be 0. The last part can be smaller.
pub fn parts(range: &KeyRange, part_bytes: u64, estimate: SizeEstimator<'_>) -> Vec<KeyRange> {
    if range.is_empty() {
        return Vec::new();
    }

    let mut parts = Vec::new();
    let mut start = range.start.clone();
    for number in 1..estimate(range).div_ceil(part_bytes) {
        let end = search(
            range,
            number * part_bytes,
            part_bytes / SEARCH_ERROR_DIVISOR,
            estimate,
        );
        if end > start && range.contains(&end) {
            parts.push(KeyRange::new(start, Some(end.clone())));
            start = end;
        }
    }
    parts.push(KeyRange::new(start, range.end.clone()));
    parts
}

/// Returns a key before which `range` has about `offset_bytes`. The key need not exist, and may be outside the range.
pub(super) fn key_at_offset(
    range: &KeyRange,
    offset_bytes: u64,
    estimate: SizeEstimator<'_>,
) -> Bytes {
    search(
        range,
        offset_bytes,
        offset_bytes / SEARCH_ERROR_DIVISOR,
        estimate,
    )
}

/// Builds the key at `offset_bytes` byte by byte, until the keys with this prefix have at most `error_bytes`.
fn search(
    range: &KeyRange,
    offset_bytes: u64,
    error_bytes: u64,
    estimate: SizeEstimator<'_>,
) -> Bytes {
    let size_bytes = |keys: KeyRange| range.intersect(&keys).map_or(0, |keys| estimate(&keys));
    let mut key = Bytes::new();
    while key.len() < limits::MAX_KEY_BYTES
        && size_bytes(KeyRange::prefix(key.clone())) > error_bytes
    {
        let extended = |byte: u8| Bytes::from([&key[..], &[byte][..]].concat());

        // Find the largest next byte that doesn't pass the offset, one bit after the other.
        let mut byte = 0_u8;
        for bit in (0..u8::BITS).rev() {
            let larger = byte | (1_u8 << bit);
            let before = KeyRange::new(Bytes::new(), Some(extended(larger)));
            if size_bytes(before) <= offset_bytes {
                byte = larger;
            }
        }
        key = extended(byte);
    }
    key
}
