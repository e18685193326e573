//! Estimates how much of a shard's changelog follows a timestamp, without reading all of it.
//!
//! Each row stores the running totals of its changelog. So the size after a row is a difference of two totals:
//!
//! ```text
//! row at 10   totals: 4 changes, 400 bytes
//! now         totals: 9 changes, 950 bytes      5 changes with 550 bytes were written after that row
//! ```
//!
//! The totals follow the order in which the rows were written. If a transaction has held its locks for a long time, this
//! differs from the order of the commit timestamps, so all results are approximate.
//!
//! A shard reads several changelogs: its own, and those of the shards that had its keys before a split or merge. `changelogs`
//! returns them all, each with its last timestamp, `through`, and with its totals at that time. `state.closed` is the timestamp
//! of the shard's last applied entry, and changes up to `state.truncated` count as deleted.

use std::collections::BTreeMap;

use super::ShardState;
use super::changes::{changelogs, contains, merge_scans, rows_of};
use crate::tuning::CHANGELOG_SAMPLE_ROWS;
use kvorum_rows::changelog_row::ChangelogValue;
use kvorum_rows::engine::View;
use kvorum_rows::shard_history;
use kvorum_types::{KeyRange, Result, ShardId, Timestamp};

/// Returns the approximate number of changes in a shard after a timestamp. Changes from before a split are counted even
/// if their keys are now in the other shard. Changes that were applied after `state` was read are not counted.
///
/// # Errors
///
/// Errors of the storage engine; `Corrupt` if rows are malformed.
pub fn count_changes_after(view: &dyn View, state: &ShardState, after: Timestamp) -> Result<u64> {
    let mut count = 0;
    for changelog in changelogs(state, Timestamp::MAX).filter(|changelog| changelog.through > after)
    {
        if let Some(row) = rows_of(view, changelog, after, Timestamp::MAX).next() {
            let (_, value) = row?;
            let later = changelog
                .totals
                .since(ChangelogValue::decode(&value)?.totals);
            count += 1 + later.entries;
        }
    }
    Ok(count)
}

/// Returns the number of changes to the keys in `ranges` after a timestamp. The ranges must be sorted and disjoint.
///
/// Reads at most `max_rows` rows. If the shard has more changes, the result is extrapolated from these rows, and is at
/// least 1. So 0 always means that there are no changes.
///
/// # Errors
///
/// Errors of the storage engine; `Corrupt` if rows are malformed.
pub fn count_changes_in(
    view: &dyn View,
    state: &ShardState,
    ranges: &[KeyRange],
    after: Timestamp,
    max_rows: u64,
) -> Result<u64> {
    let logs = changelogs(state, Timestamp::MAX).filter(|changelog| changelog.through > after);
    let scans = logs.map(|changelog| rows_of(view, changelog, after, Timestamp::MAX));
    let mut matches: u64 = 0;
    for (rows_read, row) in (0..).zip(merge_scans(scans)) {
        if rows_read == max_rows {
            let all_rows = count_changes_after(view, state, after)?;
            let estimate = matches.saturating_mul(all_rows) / max_rows.max(1);
            return Ok(estimate.max(matches).max(1));
        }
        let (row, _) = row?;
        let (_, _, key) = shard_history::parse_key(&row)?;
        matches += u64::from(contains(ranges, &key));
    }
    Ok(matches)
}

/// Returns the approximate size of the changes after a timestamp in each changelog that a shard reads, by the id of the
/// shard that has written it.
///
/// # Errors
///
/// Errors of the storage engine; `Corrupt` if rows are malformed.
pub fn change_bytes_after(
    view: &dyn View,
    state: &ShardState,
    after: Timestamp,
) -> Result<BTreeMap<ShardId, u64>> {
    let mut sizes = BTreeMap::new();
    for changelog in changelogs(state, state.closed).filter(|changelog| changelog.through > after) {
        let mut size_bytes = 0;
        for row in rows_of(view, changelog, after, state.closed).take(CHANGELOG_SAMPLE_ROWS) {
            let (_, value) = row?;
            let later = changelog
                .totals
                .since(ChangelogValue::decode(&value)?.totals);
            size_bytes = later.size_bytes.max(size_bytes);
        }
        sizes.insert(changelog.shard, size_bytes);
    }
    Ok(sizes)
}

/// Returns the timestamp up to which a shard's changelog must be truncated so that it contains at most
/// `max_bytes` of changes, or `None` if it is already small enough. Only the leader calls this, and sends the
/// result through the log.
///
/// # Errors
///
/// Errors of the storage engine; `Corrupt` if rows are malformed.
pub fn truncation_point(
    view: &dyn View,
    state: &ShardState,
    max_bytes: u64,
) -> Result<Option<Timestamp>> {
    if Remainder::after(view, state, state.truncated)?.fits(max_bytes) {
        return Ok(None);
    }

    // The binary search assumes that rows with higher timestamps have higher totals. This is not always true
    // after transactions that held their locks for a long time, but the result is accurate enough.
    let mut too_low = state.truncated;
    let mut sufficient = state.closed;
    while let Some(middle) = midpoint(too_low, sufficient) {
        let remainder = Remainder::after(view, state, middle)?;
        if remainder.fits(max_bytes) {
            sufficient = middle;
        } else if let Some(first_ts) = remainder.first_ts {
            // Skip to the next row, since there are no changes between `middle` and that row.
            too_low = middle.max(first_ts.prev());
        } else {
            too_low = middle;
        }
    }
    Ok(Some(sufficient))
}

/// The changes that a truncation would keep.
#[derive(Default)]
struct Remainder {
    size_bytes: u64,
    /// The commit timestamp of the first change, or `None` if there is none.
    first_ts: Option<Timestamp>,
}

impl Remainder {
    fn after(view: &dyn View, state: &ShardState, after: Timestamp) -> Result<Self> {
        let mut remainder = Self::default();
        for changelog in changelogs(state, state.closed) {
            if changelog.through <= after {
                continue;
            }

            // Use the largest size after one of the first rows; see `CHANGELOG_SAMPLE_ROWS`.
            let mut size_bytes = 0;
            let rows = rows_of(view, changelog, after, state.closed);
            for (position, row) in rows.take(CHANGELOG_SAMPLE_ROWS).enumerate() {
                let (key, value) = row?;
                let later = changelog
                    .totals
                    .since(ChangelogValue::decode(&value)?.totals);
                size_bytes = later.size_bytes.max(size_bytes);
                if position == 0 {
                    let (_, commit_ts, _) = shard_history::parse_key(&key)?;
                    remainder.first_ts = Timestamp::earlier(remainder.first_ts, Some(commit_ts));
                }
            }
            remainder.size_bytes += size_bytes;
        }
        Ok(remainder)
    }

    fn fits(&self, max_bytes: u64) -> bool {
        // The size omits the first row of each changelog, so it can be 0 although there are changes.
        if max_bytes == 0 {
            return self.first_ts.is_none();
        }
        self.size_bytes <= max_bytes
    }
}

/// Returns `None` if there is no timestamp between the two.
fn midpoint(low: Timestamp, high: Timestamp) -> Option<Timestamp> {
    let distance = high.0.saturating_sub(low.0);
    if distance <= 1 {
        return None;
    }
    Some(Timestamp(low.0 + distance / 2))
}
