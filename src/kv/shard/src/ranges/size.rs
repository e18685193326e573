//! Estimates the number and size of the keys in a range, without reading all of them.
//!
//! The first rows are read until they take enough space on disk for a useful comparison. The result is their count and size,
//! multiplied by the ratio between the range's space on disk and theirs. So compression has no effect, if it is uniform.

use super::parts::SizeEstimator;
use crate::tuning::{MAX_SAMPLE_ROWS, SAMPLE_DISK_BYTES, SAMPLE_STEP_ROWS};
use kvorum_rows::engine::{Family, View};
use kvorum_rows::mvcc::VersionRow;
use kvorum_types::{Direction, KeyRange, Result, key_after};

/// The size of the keys in a range that currently have a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RangeSize {
    pub keys: u64,
    /// The size of the keys without their keyspace byte, and of their values.
    pub size_bytes: u64,
}

/// Returns the size of a range of internal keys, which is exact if it has few rows. `disk_bytes` must include recent writes.
///
/// # Errors
///
/// Errors of the storage engine; `Corrupt` if a row is malformed.
pub fn estimate_size(
    view: &dyn View,
    range: &KeyRange,
    disk_bytes: SizeEstimator<'_>,
) -> Result<RangeSize> {
    let mut size = RangeSize::default();
    let rows = view.scan(Family::Current, range, Direction::Forward);
    for (row, read_rows) in rows.zip(1_u64..) {
        let (key, raw) = row?;
        let version = VersionRow::decode(raw)?;
        if version.record_without_value().is_some() {
            size.keys += 1;
            size.size_bytes += (key.len() - 1 + version.value_bytes()) as u64;
        }
        if !read_rows.is_multiple_of(SAMPLE_STEP_ROWS) {
            continue;
        }

        let sample_bytes = disk_bytes(&KeyRange::new(range.start.clone(), Some(key_after(&key))));
        if sample_bytes >= SAMPLE_DISK_BYTES || read_rows == MAX_SAMPLE_ROWS {
            let factor = (disk_bytes(range) as f64 / sample_bytes.max(1) as f64).max(1.0);
            return Ok(RangeSize {
                keys: (size.keys as f64 * factor) as u64,
                size_bytes: (size.size_bytes as f64 * factor) as u64,
            });
        }
    }
    Ok(size)
}
