//! Garbage collection of versions.
//!
//! Reads below the safe point are rejected. Two kinds of rows are therefore no longer needed: versions that
//! were superseded at or before the safe point, and tombstones that were written at or before it.
//!
//! The family `current` has the latest version of each key, which may be a tombstone. `history` has the superseded
//! versions, and `request` leads from the id of a recent request to the superseded version that it wrote. The row keys
//! of these two families contain a timestamp, so their rows can be dropped without decoding their values.
//!
//! Each replica deletes these rows when its engine compacts, so one replica may still have a row that another
//! has deleted. Results must not depend on which replica leads. The state machine therefore treats these rows as
//! missing, even if they still exist.
//!
//! A compaction can't tell from the row of a large value whether its version has been superseded. The family
//! `garbage` lists these values, and each node deletes them with [`delete_values`].

use bytes::Bytes;

use super::family::{decode_ts, history_entry, value_key};
use super::row::VersionRow;
use super::row_format::{is_tombstone, tombstone_ts};
use crate::engine::{Family, GcFilter, View, WriteBatch};
use crate::shard_history;
use crate::tuning::GARBAGE_PAGE_ROWS;
use kvorum_types::{Direction, KeyRange, Result, ShardId, Timestamp};

/// Returns whether a row of `current`, `history` or `request` may be deleted. Always false for other families.
///
/// # Errors
///
/// `Corrupt` if the row is malformed.
pub fn may_drop_version(
    family: Family,
    key: &[u8],
    value: &[u8],
    safe_point: Timestamp,
) -> Result<bool> {
    Ok(match family {
        Family::Current => tombstone_ts(value)?.is_some_and(|removed_at| removed_at <= safe_point),
        Family::History | Family::Request => {
            history_entry(key).is_some_and(|(ts, _)| ts <= safe_point)
        }
        _ => false,
    })
}

/// Returns a batch that deletes the large values that no version needs any more, for the first rows of `garbage`
/// in `range`. Also returns the rest of the range, if it has more rows. `may_drop` is the filter for `history`.
///
/// # Errors
///
/// Errors of the engine, and `Corrupt` if a row is malformed.
pub fn delete_values(
    view: &dyn View,
    range: &KeyRange,
    may_drop: &GcFilter,
) -> Result<(WriteBatch, Option<KeyRange>)> {
    let mut batch = WriteBatch::new();
    let rows = view.scan(Family::Garbage, range, Direction::Forward);
    for (number, entry) in rows.enumerate() {
        let (row, value) = entry?;
        if number == GARBAGE_PAGE_ROWS {
            let rest = KeyRange::new(row, range.end.clone());
            return Ok((batch, Some(rest)));
        }

        // The row has the same key as the superseded version in `history`, so the same filter applies.
        let Some((_, key)) = history_entry(&row) else {
            continue;
        };
        if may_drop(&row, &[]) {
            let commit_ts = decode_ts(&value, Timestamp::ZERO)?;
            batch.delete(Family::Value, value_key(key, commit_ts));
            batch.delete(Family::Garbage, row);
        }
    }
    Ok((batch, None))
}

/// Returns whether [`delete_values`] has yet to delete a value in `keys` that `shard` superseded up to `safe_point`.
///
/// # Errors
///
/// Errors of the engine.
pub fn has_expired_values(
    view: &dyn View,
    shard: ShardId,
    keys: &KeyRange,
    safe_point: Timestamp,
) -> Result<bool> {
    let expired = shard_history::between(shard, Timestamp::ZERO, safe_point);
    for entry in view.scan(Family::Garbage, &expired, Direction::Forward) {
        let (row, _) = entry?;
        if history_entry(&row).is_some_and(|(_, key)| keys.contains(key)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether `keys` still has a tombstone that a compaction may remove. Reads all keys if there is none.
///
/// # Errors
///
/// Errors of the engine, and `Corrupt` if a row is malformed.
pub fn has_expired_tombstones(
    view: &dyn View,
    keys: &KeyRange,
    safe_point: Timestamp,
) -> Result<bool> {
    for row in view.scan(Family::Current, keys, Direction::Forward) {
        let (key, raw) = row?;
        if may_drop_version(Family::Current, &key, &raw, safe_point)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The superseded and deleted versions in a range of keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OldVersions {
    /// The smallest range that contains their keys.
    pub span: KeyRange,
    /// Their size before compression.
    pub size_bytes: u64,
    /// The last time at which one of them was superseded.
    pub newest: Timestamp,
}

/// Returns the size of the old versions whose keys are deleted, within the sorted `ranges`. Reads the whole history.
///
/// # Errors
///
/// Errors of the engine, and `Corrupt` if a row is malformed.
pub fn deleted_bytes(view: &dyn View, ranges: &[KeyRange]) -> Result<u64> {
    let mut size_bytes = 0;
    for row in view.scan(Family::History, &KeyRange::all(), Direction::Forward) {
        let (row, raw) = row?;
        let Some((_, key)) = history_entry(&row) else {
            continue;
        };
        if position_of(ranges, key).is_some()
            && let Some(current) = view.get(Family::Current, key)?
            && is_tombstone(&current)?
        {
            size_bytes += (row.len() + VersionRow::decode(raw)?.stored_bytes()) as u64;
        }
    }
    Ok(size_bytes)
}

/// Returns the old versions in each of the sorted `ranges`, or `None` if a range has none. Reads the whole history.
///
/// # Errors
///
/// Errors of the engine, and `Corrupt` if a row is malformed.
pub fn old_versions(view: &dyn View, ranges: &[KeyRange]) -> Result<Vec<Option<OldVersions>>> {
    let mut by_range: Vec<Option<OldVersions>> = vec![None; ranges.len()];
    for row in view.scan(Family::History, &KeyRange::all(), Direction::Forward) {
        let (row, raw) = row?;
        let Some((superseded_at, key)) = history_entry(&row) else {
            continue;
        };
        let Some(position) = position_of(ranges, key) else {
            continue;
        };

        let version = OldVersions::of_row(&row, key, superseded_at, raw)?;
        by_range[position] = Some(version.merge(by_range[position].take()));
    }
    Ok(by_range)
}

/// Returns the versions that `shard` has superseded up to `safe_point`, and that no compaction has removed yet.
///
/// # Errors
///
/// Errors of the engine, and `Corrupt` if a row is malformed.
pub fn expired_versions(
    view: &dyn View,
    shard: ShardId,
    safe_point: Timestamp,
) -> Result<Option<OldVersions>> {
    let mut versions = None;
    let expired = shard_history::between(shard, Timestamp::ZERO, safe_point);
    for row in view.scan(Family::History, &expired, Direction::Forward) {
        let (row, raw) = row?;
        if let Some((superseded_at, key)) = history_entry(&row) {
            versions = Some(OldVersions::of_row(&row, key, superseded_at, raw)?.merge(versions));
        }
    }
    Ok(versions)
}

impl OldVersions {
    /// Describes one row of `history`. `key` is a part of `row`.
    fn of_row(row: &Bytes, key: &[u8], superseded_at: Timestamp, raw: Bytes) -> Result<Self> {
        Ok(Self {
            span: KeyRange::new(row.slice_ref(key), Some(kvorum_types::key_after(key))),
            size_bytes: (row.len() + VersionRow::decode(raw)?.stored_bytes()) as u64,
            newest: superseded_at,
        })
    }

    fn merge(self, other: Option<Self>) -> Self {
        let Some(other) = other else { return self };
        let start = self.span.start.min(other.span.start);
        let end = self.span.end.max(other.span.end);
        Self {
            span: KeyRange::new(start, end),
            size_bytes: self.size_bytes + other.size_bytes,
            newest: self.newest.max(other.newest),
        }
    }
}

/// Returns the position of the range that contains `key`. The ranges must be sorted.
fn position_of(ranges: &[KeyRange], key: &[u8]) -> Option<usize> {
    let position = ranges
        .partition_point(|range| range.start <= key)
        .checked_sub(1)?;
    if !ranges[position].contains(key) {
        return None;
    }
    Some(position)
}
