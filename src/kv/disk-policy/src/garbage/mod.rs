//! Decides when old data expires, and when a node compacts files to free its space.
//!
//! The engine compacts only in response to writes. So a node requests a compaction when enough data has expired:
//!
//! | Garbage | Known from | Compacted when it is |
//! | --- | --- | --- |
//! | deleted keys | [`GarbageTotals`] | 1/16 of the shard, and at least as much as has not expired yet |
//! | overwritten values | [`GarbageTotals`] | half of the shard, and the overwrites have stopped |
//! | expired parts of shard histories | the size of [`unneeded_ranges`] | half of their family |
//! | removed replicas | the size of [`unneeded_ranges`] | [`MIN_GARBAGE_BYTES`] |
//!
//! A version has *expired* once it was superseded at or before the shard's *safe point*, below which no read is allowed.
//! A *round* is one of the node's periodic checks for garbage. After a split or merge, a shard *inherits* the histories
//! of other shards, which contain earlier rows of its keys.

#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use crate::tuning::{MAX_GARBAGE_SAMPLES, MIN_GARBAGE_BYTES};
use kvorum_rows::engine::Family;
use kvorum_rows::{expiry_queue, mvcc, shard_history};
use kvorum_shard::tuning::PART_BYTES;
use kvorum_shard::{GarbageTotals, ShardState};
use kvorum_types::{KeyRange, Timestamp};

/// Returns the next safe point of an idle shard, or `None` if it should not move yet.
///
/// Normally, writes advance the safe point, so the garbage of a shard without writes would never expire. A separate
/// advance wakes the shard, so this function asks for only a few. The safe point stays `retention_ms` behind `now`, and
/// moves in steps of more than a quarter of that time, until a last step of any size reaches the shard's last write.
/// It moves beyond that write only to reach the end of the inherited histories, so that these expire too.
pub fn idle_safe_point(state: &ShardState, now: Timestamp, retention_ms: u64) -> Option<Timestamp> {
    let last_write = state.garbage.last_write;
    let retention_start = Timestamp::from_ms(now.ms().saturating_sub(retention_ms));
    let mut next = retention_start.min(last_write);
    let inherited_end = state.inherited.iter().map(|history| history.through).max();
    if let Some(end) = inherited_end
        && end <= retention_start
    {
        next = next.max(end);
    }

    let is_last_step = next >= last_write;
    let is_large_step = next.ms() > state.safe_point.ms() + retention_ms / 4;
    let is_due = is_last_step || is_large_step;
    if !is_due || next <= state.safe_point {
        return None;
    }
    Some(next)
}

/// Returns the ranges of a family in which none of the shards needs a row.
pub fn unneeded_ranges<'s>(
    family: Family,
    shards: impl IntoIterator<Item = &'s ShardState>,
) -> Vec<KeyRange> {
    if family == Family::Expiry {
        // These rows were deleted with their keys. A compaction keeps those whose deletion is overdue.
        let newest = shards
            .into_iter()
            .map(|state| state.safe_point)
            .max()
            .unwrap_or_default();
        return vec![expiry_queue::between(0, newest.unix_ms())];
    }

    let mut needed = Vec::new();
    for state in shards {
        if shard_history::FAMILIES.contains(&family) {
            let after = state.gc_watermark().of(family);
            needed.push(shard_history::between(
                state.descriptor.id,
                after,
                Timestamp::MAX,
            ));
            needed.extend(
                state
                    .inherited
                    .iter()
                    .map(|other| shard_history::between(other.shard, after, other.through)),
            );
        } else {
            needed.push(mvcc::family_range(family, state.stored_range()));
        }
    }
    KeyRange::all().without(&KeyRange::merge(needed))
}

/// Whether to shrink a Raft log of `file_bytes`. `recent_bytes` is the size of the entries of the shards whose last
/// write has not expired. Such entries can save a restarting follower a snapshot.
pub fn is_log_worth_shrinking(file_bytes: u64, recent_bytes: u64) -> bool {
    file_bytes >= 8 * MIN_GARBAGE_BYTES && recent_bytes < MIN_GARBAGE_BYTES
}

/// Returns the size from which the [`unneeded_ranges`] of a family are compacted. The families with old versions and changes
/// wait until half of their rows are unneeded, unless `is_eager` is set.
pub fn min_unneeded_bytes(family: Family, family_bytes: u64, is_eager: bool) -> u64 {
    if shard_history::FAMILIES.contains(&family) && !is_eager {
        family_bytes / 2
    } else {
        0
    }
}

/// Whether to skip one of the [`unneeded_ranges`], because it is tiny compared with their mean size.
pub fn is_tiny(range_bytes: u64, mean_bytes: u64) -> bool {
    range_bytes <= mean_bytes / 32
}

/// Estimates the new files during the compaction of keys, of which `deleted_bytes` are known to be garbage.
pub fn rewritten_bytes(size_bytes: u64, deleted_bytes: u64) -> u64 {
    // Only one part at a time needs space. Allow for several, because its compaction also rewrites overlapping files.
    size_bytes.saturating_sub(deleted_bytes).min(4 * PART_BYTES)
}

/// Delays the repetition of compactions that leave garbage behind, for example while a snapshot is being sent.
#[derive(Clone, Copy, Debug, Default)]
struct CompactionBackoff {
    failures: u32,
    waited_rounds: u64,
}

impl CompactionBackoff {
    /// Counts a round in which a compaction is wanted.
    fn count_round(&mut self) {
        self.waited_rounds += 1;
    }

    /// Whether enough rounds have been counted: 1 after a complete compaction, and 4, 16, ... after incomplete ones.
    fn has_elapsed(&self) -> bool {
        self.waited_rounds >= 4_u64.saturating_pow(self.failures)
    }

    fn restart(&mut self, is_complete: bool) {
        *self = Self {
            failures: if is_complete { 0 } else { self.failures + 1 },
            waited_rounds: 0,
        };
    }
}

/// Tracks how much of a replica's garbage has expired since its last compaction. A node stores it after each
/// compaction. Losing it costs at most one additional compaction.
///
/// A shard only keeps running totals of the garbage that its writes have caused, which don't say how much of it has
/// expired. So the tracker takes *samples*: copies of these totals, each with the timestamp of the last write. Once the
/// safe point has passed that timestamp, all garbage in the sample has expired:
///
/// ```text
/// 0 ──────────── compacted ─────────────────── expired ─────────────────── the shard's totals
///       freed               a compaction frees            still retained
/// ```
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct GarbageTracker {
    /// Totals from before a split or merge can't be compared with later ones.
    range_since: Timestamp,
    /// The value of `expired` at the last complete compaction. Like all totals, it is cumulative.
    compacted: GarbageTotals,
    /// The shard's totals in the newest sample that the safe point has passed.
    expired: GarbageTotals,
    /// Totals that the safe point has not reached yet, oldest first.
    #[serde(skip)]
    samples: Vec<GarbageTotals>,
    #[serde(skip)]
    backoff: CompactionBackoff,
}

impl GarbageTracker {
    /// Returns whether the replica's keys should be compacted. Call this once in each round. `size_bytes` returns their
    /// size on disk.
    pub fn is_due(&mut self, state: &ShardState, size_bytes: impl FnOnce() -> u64) -> bool {
        self.observe(state);
        if !self.is_worth_compacting(state, size_bytes) {
            return false;
        }
        self.backoff.count_round();
        self.backoff.has_elapsed()
    }

    /// Whether enough garbage has expired since the last compaction. See the table at the top of this file.
    fn is_worth_compacting(&self, state: &ShardState, size_bytes: impl FnOnce() -> u64) -> bool {
        let expired = self.expired.since(self.compacted);
        let retained = state.garbage.since(self.expired);

        // Deletions count once at least half of them have expired.
        let deleted_bytes = if expired.deleted_bytes >= retained.deleted_bytes {
            expired.deleted_bytes
        } else {
            0
        };

        // While overwrites continue, they cause compactions themselves.
        let have_overwrites_stopped = retained.overwritten_bytes < MIN_GARBAGE_BYTES / 4;
        let overwritten_bytes = if have_overwrites_stopped {
            expired.overwritten_bytes
        } else {
            0
        };
        if deleted_bytes + overwritten_bytes < MIN_GARBAGE_BYTES {
            return false;
        }

        // Deletions must reach 1/16 of the shard. Overwrites count an eighth as much, so they must reach half of it.
        let weighted_bytes = deleted_bytes + overwritten_bytes / 8;
        weighted_bytes >= size_bytes() / 16
    }

    /// Records a compaction, and whether it has removed all expired rows.
    pub fn record(&mut self, is_complete: bool) {
        self.backoff.restart(is_complete);
        if is_complete {
            self.compacted = self.expired;
        }
    }

    fn observe(&mut self, state: &ShardState) {
        if self.range_since != state.range_since {
            *self = Self {
                range_since: state.range_since,
                ..Self::default()
            };
        }

        // Sample the totals if there were new writes.
        let samples = &mut self.samples;
        let newest = samples.last().unwrap_or(&self.expired);
        if newest.last_write < state.garbage.last_write {
            samples.push(state.garbage);
        }

        // The newest sample that the safe point has passed shows how much has expired.
        let passed = samples.partition_point(|sample| sample.last_write <= state.safe_point);
        if let Some(sample) = samples.drain(..passed).next_back() {
            self.expired = sample;
        }

        if self.samples.len() > MAX_GARBAGE_SAMPLES {
            self.remove_closest_sample();
        }
    }

    /// Removes the sample whose two neighbours are closest in time, so that the others stay evenly spread. The first and
    /// the last sample are kept.
    fn remove_closest_sample(&mut self) {
        let samples = &mut self.samples;
        let gap =
            |middle: &usize| samples[middle + 1].last_write.0 - samples[middle - 1].last_write.0;
        if let Some(closest) = (1..MAX_GARBAGE_SAMPLES).min_by_key(gap) {
            samples.remove(closest);
        }
    }
}

/// Tracks the size of the [`unneeded_ranges`] of a family. It is approximate, and may never reach zero.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReclaimableSpace {
    /// The size that the last compaction has left behind, or a smaller size that was seen since.
    left_bytes: u64,
    backoff: CompactionBackoff,
}

impl ReclaimableSpace {
    /// Returns whether the ranges should be compacted. Call this once in each round.
    pub fn is_due(&mut self, unneeded_bytes: u64, min_bytes: u64) -> bool {
        self.left_bytes = self.left_bytes.min(unneeded_bytes);
        if unneeded_bytes < min_bytes.max(MIN_GARBAGE_BYTES) {
            return false;
        }

        let is_mostly_new = unneeded_bytes > 2 * self.left_bytes;
        if is_mostly_new {
            return true;
        }

        // The last compaction has failed to free at least half of these bytes, so the next one may fail too.
        self.backoff.count_round();
        self.backoff.has_elapsed()
    }

    /// Records the size of the ranges before and after a compaction.
    pub fn record(&mut self, before_bytes: u64, left_bytes: u64) {
        self.left_bytes = left_bytes;
        self.backoff.restart(left_bytes <= before_bytes / 2);
    }
}
