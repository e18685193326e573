//! Counts the garbage that the writes of a shard leave behind, so that nodes know when a compaction is worth its cost.
//!
//! *Garbage* is a version that a later write has superseded. It can be removed once the shard's *safe point*, below which
//! no read is allowed, has reached that write. A shard's *closed timestamp* is at or above the timestamps of all its
//! commands so far.

use serde::{Deserialize, Serialize};

use kvorum_rows::engine::{BatchEntry, Family, WriteBatch};
use kvorum_rows::mvcc::{self, VersionSummary};
use kvorum_types::{Result, Timestamp};

/// The uncompressed size of all versions that a shard has ever superseded. After a split, the sizes are estimates.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GarbageTotals {
    /// An upper bound for the time of the last write: the closed timestamp after the last log entry that wrote any rows,
    /// whether or not they caused garbage. Once the safe point has reached it, all counted versions can be removed.
    pub last_write: Timestamp,
    /// The size of the deleted versions and of their tombstones.
    pub deleted_bytes: u64,
    /// The size of the versions that a put has replaced.
    pub overwritten_bytes: u64,
}

impl GarbageTotals {
    /// Adds the garbage that the rows of one log entry create. `closed` is the closed timestamp after this entry.
    ///
    /// Overwriting or deleting a key takes two writes, in this order: the old version is put into the family `History`,
    /// and the new version or tombstone into `Current`. So the size from the first write is kept until the second one
    /// shows which kind of garbage it is.
    pub(super) fn count(&mut self, rows: &WriteBatch, closed: Timestamp) -> Result<()> {
        if !rows.entries().is_empty() {
            self.last_write = closed;
        }

        // This stays 0 for a new key, which has no old version.
        let mut superseded_bytes = 0;
        for entry in rows.entries() {
            match entry {
                BatchEntry::Put(Family::History, _, raw) => {
                    superseded_bytes = VersionSummary::of(raw)?.stored_bytes
                }
                BatchEntry::Put(Family::Current, key, raw) => {
                    let old_bytes = std::mem::take(&mut superseded_bytes);
                    if mvcc::is_tombstone(raw)? {
                        self.deleted_bytes += (old_bytes + key.len() + raw.len()) as u64;
                    } else {
                        self.overwritten_bytes += old_bytes as u64;
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns the totals of each shard after a split.
    pub(super) fn half(self) -> Self {
        Self {
            deleted_bytes: self.deleted_bytes / 2,
            overwritten_bytes: self.overwritten_bytes / 2,
            ..self
        }
    }

    /// Adds garbage to a shard that a split has just created. A log entry can contain writes and a split, and is
    /// evaluated in this order:
    ///
    /// 1. The commands run. The split gives each shard [`half`](Self::half) of the totals from before this entry.
    /// 2. The original shard [counts](Self::count) the garbage of the whole entry. This is `added`.
    /// 3. The new shard inherits `added`. Any of it may belong to the new shard's keys, so it gets all of it.
    pub(super) fn inherit(&mut self, added: Self, split_ts: Timestamp) {
        if added.deleted_bytes == 0 && added.overwritten_bytes == 0 {
            return;
        }
        self.deleted_bytes += added.deleted_bytes;
        self.overwritten_bytes += added.overwritten_bytes;
        // The original shard has written the new shard's keys only before the split.
        self.last_write = self.last_write.max(split_ts);
    }

    /// Returns the totals after a merge.
    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            last_write: self.last_write.max(other.last_write),
            deleted_bytes: self.deleted_bytes + other.deleted_bytes,
            overwritten_bytes: self.overwritten_bytes + other.overwritten_bytes,
        }
    }

    /// Returns the garbage that was added after `earlier`.
    pub fn since(self, earlier: Self) -> Self {
        Self {
            deleted_bytes: self.deleted_bytes.saturating_sub(earlier.deleted_bytes),
            overwritten_bytes: self
                .overwritten_bytes
                .saturating_sub(earlier.overwritten_bytes),
            ..self
        }
    }
}
