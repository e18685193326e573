//! Counts the garbage that the writes of a shard leave behind, so that nodes know when a compaction is worth its cost.

use serde::{Deserialize, Serialize};

use kvorum_rows::engine::{BatchEntry, Family, WriteBatch};
use kvorum_rows::mvcc::{self, VersionSummary};
use kvorum_types::{Result, Timestamp};

/// The uncompressed size of all versions that a shard has ever superseded. After a split, the sizes are estimates.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GarbageTotals {
    /// The timestamp of the last entry that wrote rows. At this safe point, all counted versions have expired.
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
        let mut superseded_bytes = 0;
        for entry in rows.entries() {
            self.last_write = closed;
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

    /// Adds garbage to a shard that a split has just created. `added` comes from the other commands in the log entry of
    /// the split. It is counted only after the whole entry, so [`half`](Self::half) has not seen it. Any of it may lie in
    /// the new shard, so all of it is added.
    pub(super) fn inherit(&mut self, added: Self, split_ts: Timestamp) {
        if added.deleted_bytes + added.overwritten_bytes > 0 {
            *self = self.plus(Self {
                last_write: split_ts,
                ..added
            });
        }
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
