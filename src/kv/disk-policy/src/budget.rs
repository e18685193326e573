//! Keeps log entries and snapshots from filling the disk. Refusing the writes of clients is not enough: the size of a
//! write is known only after its evaluation, and a follower that is behind still receives the writes that were accepted
//! earlier.
//!
//! The node sets the *budget* after each measurement of its disk, and entries and snapshots take their space from it.
//! An entry is written twice: to the log, and to the store. A snapshot needs its space once, and that of one more range
//! while it is installed.
//!
//! Three parts of the budget are set aside:
//!
//! - The *margin* is for uncommitted entries, because their shard may need this node to commit them, and for deletions,
//!   which free the disk. Other entries are the *backlog*: they must leave the margin. Snapshots have a margin of their
//!   own, which doesn't shrink with the budget.
//! - The *floor* matters on an [exhausted](crate::DiskPressure::Exhausted) disk, where the node stores only entries that add no
//!   data, such as deletions. Even these must leave the floor.
//! - The *kept* space is for compactions. The entries of this node's own leaders must leave it. Those of other leaders
//!   wait when they reach it, until the node has freed what it can; see [`Budget::take_append`].
//!
//! The margin and the floor also leave room for compactions, which need space for their new files before they can delete the
//! old ones.
//!
//! Space is claimed in two ways. Entries and the chunks of snapshots *take* it: it is subtracted from the budget, until the
//! next measurement replaces the budget. The installation of a snapshot, and a leader's entry, *hold* it: it is counted
//! separately, so it stays claimed across measurements, until it is released.
//!
//! For example, with a budget of 100 MB, a margin of 30 MB and 10 MB held, an append may take 90 MB if its entries are
//! uncommitted, but only 60 MB if they are committed.

use crate::DiskUsage;
use crate::tuning::{DELETION_BATCH_BYTES, LARGE_ENTRY_BYTES, MIN_ROOM_BYTES};
use kvorum_types::{Error, Result};

/// The part of a [`Budget`] that each measurement replaces. The default is no limit.
#[derive(Clone, Copy, Default)]
pub struct BudgetLimits {
    /// `None` if the space is unknown.
    pub usable_bytes: Option<u64>,
    pub margin_bytes: u64,
    pub snapshot_margin_bytes: u64,
    pub floor_bytes: u64,
}

impl BudgetLimits {
    pub fn of(usage: DiskUsage) -> Self {
        // The margin shrinks with the budget, because a log can't skip an entry. A snapshot can wait, so it leaves the
        // space for a whole compaction.
        Self {
            usable_bytes: Some(usage.usable_bytes()),
            margin_bytes: usage.margin_bytes(),
            snapshot_margin_bytes: usage.compaction_bytes(),
            floor_bytes: usage.floor_bytes(),
        }
    }

    pub fn without_margins(usable_bytes: Option<u64>) -> Self {
        Self {
            usable_bytes,
            ..Self::default()
        }
    }
}

/// The disk space that entries and snapshots may use.
#[derive(Default)]
pub struct Budget {
    /// The last measurement, less what has been accepted since. `None` if the space is unknown.
    left_bytes: Option<u64>,
    /// The space that is held for the installation of snapshots, and for the entries of leaders.
    held_bytes: u64,
    /// The part of `left_bytes` that the backlog must leave.
    margin_bytes: u64,
    /// The part of `left_bytes` that the chunks of snapshots must leave.
    snapshot_margin_bytes: u64,
    /// The part of `left_bytes` that deletions must leave on an exhausted disk.
    floor_bytes: u64,
    /// The part of `left_bytes` that entries must leave for compactions.
    pub kept_bytes: u64,
}

impl Budget {
    pub fn set_limits(&mut self, limits: BudgetLimits) {
        self.left_bytes = limits.usable_bytes;
        self.margin_bytes = limits.margin_bytes;
        self.snapshot_margin_bytes = limits.snapshot_margin_bytes;
        self.floor_bytes = limits.floor_bytes;
    }

    /// Takes the space for a follower's entries, of which `backlog_bytes` are backlog. The error is the number of missing
    /// bytes.
    pub fn take_append(
        &mut self,
        size_bytes: u64,
        backlog_bytes: u64,
    ) -> std::result::Result<(), u64> {
        // Each entry is written twice: to the log, and to the store.
        self.check_kept(2 * size_bytes)?;
        self.take(2 * size_bytes, peak_bytes(backlog_bytes))
    }

    /// Takes the space for entries that add no data, on an exhausted disk. Returns whether they fit.
    pub fn take_deletions(&mut self, size_bytes: u64) -> bool {
        if let Some(left_bytes) = self.left_bytes
            && 2 * size_bytes + self.floor_bytes > left_bytes
        {
            return false;
        }

        // Deletions may use the margin, so none of them count as backlog, even if they are committed.
        self.take_append(size_bytes, 0).is_ok()
    }

    /// Holds the space for an entry that a leader is about to propose, and returns its amount.
    pub fn hold_entry(&mut self, size_bytes: u64) -> std::result::Result<u64, DiskShortage> {
        let needed_bytes = peak_bytes(size_bytes);
        let room_bytes = self.room_bytes();
        if needed_bytes > room_bytes {
            return Err(DiskShortage {
                needed_bytes,
                room_bytes,
            });
        }
        self.held_bytes += needed_bytes;
        Ok(needed_bytes)
    }

    /// Releases the space that [`hold_entry`](Self::hold_entry) has returned.
    pub fn release_entry(&mut self, held_bytes: u64) {
        // The last measurement may be older than the entry, so its space stays taken until the next one.
        self.held_bytes -= held_bytes;
        if let Some(left_bytes) = &mut self.left_bytes {
            *left_bytes = left_bytes.saturating_sub(held_bytes);
        }
    }

    /// The space above the kept and the held space. Unlimited if the space is unknown.
    pub fn room_bytes(&self) -> u64 {
        self.left_bytes.map_or(u64::MAX, |left_bytes| {
            left_bytes.saturating_sub(self.kept_bytes + self.held_bytes)
        })
    }

    /// Limits the log that is kept for replicas that are behind, which now has `kept_log_bytes`.
    pub fn max_catch_up_bytes(&self, kept_log_bytes: u64) -> u64 {
        // Count the space that would be free without this log. Otherwise, keeping it would shrink its own limit.
        let left_bytes = self.left_bytes.unwrap_or(u64::MAX);
        let free_bytes = left_bytes.saturating_add(kept_log_bytes);
        // Its files can be twice as large as its entries.
        free_bytes / 8
    }

    /// Returns by how much `size_bytes` exceeds the space that snapshots may use.
    pub fn excess_bytes(&self, size_bytes: u64) -> u64 {
        let needed_bytes = size_bytes.saturating_add(self.snapshot_margin_bytes);
        match self.left_bytes {
            Some(left_bytes) => needed_bytes.saturating_sub(left_bytes),
            None => 0,
        }
    }

    /// Takes the space for a chunk of a snapshot, or for a temporary copy of its staged rows.
    ///
    /// # Errors
    ///
    /// `Unavailable` if it doesn't fit.
    pub fn take_chunk(&mut self, size_bytes: u64) -> Result<()> {
        let needed_bytes = size_bytes.saturating_add(self.snapshot_margin_bytes);
        self.check(needed_bytes, 0).map_err(out_of_space)?;
        self.take(size_bytes, 0).map_err(out_of_space)
    }

    /// Holds the space for copying a range of a snapshot into the store.
    ///
    /// # Errors
    ///
    /// `Unavailable` if it doesn't fit.
    pub fn hold_range(&mut self, size_bytes: u64) -> Result<()> {
        // Each measurement overwrites `left_bytes`, and doesn't include space that has yet to be written. So this space
        // is not taken from `left_bytes`, but counted separately. All of it is backlog.
        self.check(size_bytes, size_bytes).map_err(out_of_space)?;
        self.held_bytes += size_bytes;
        Ok(())
    }

    pub fn release_range(&mut self, size_bytes: u64) {
        self.held_bytes -= size_bytes;
    }

    /// Like [`check`](Self::check), but also takes the space if it fits.
    fn take(&mut self, size_bytes: u64, backlog_bytes: u64) -> std::result::Result<(), u64> {
        self.check(size_bytes, backlog_bytes)?;
        if let Some(left_bytes) = &mut self.left_bytes {
            *left_bytes -= size_bytes;
        }
        Ok(())
    }

    /// Checks that an append leaves the kept space. The error is the number of missing bytes.
    ///
    /// A leader doesn't know how far its followers are with freeing space, so they must slow it down. But their logs can't
    /// skip an entry, so this check must not refuse one forever. It therefore counts only [`MIN_ROOM_BYTES`] of a larger
    /// append, and ends when the node keeps no more than the floor.
    fn check_kept(&self, size_bytes: u64) -> std::result::Result<(), u64> {
        let needed_bytes = self.kept_bytes + self.held_bytes + size_bytes.min(MIN_ROOM_BYTES);
        match self.left_bytes {
            Some(left_bytes) if self.kept_bytes > self.floor_bytes && needed_bytes > left_bytes => {
                Err(needed_bytes - left_bytes)
            }
            _ => Ok(()),
        }
    }

    /// Checks that `size_bytes` fit, of which `backlog_bytes` are backlog. The error is the number of missing bytes.
    fn check(&self, size_bytes: u64, backlog_bytes: u64) -> std::result::Result<(), u64> {
        let Some(left_bytes) = self.left_bytes else {
            return Ok(());
        };

        // The whole request must fit, and its backlog must also leave the margin.
        let mut needed_bytes = size_bytes;
        if backlog_bytes > 0 {
            needed_bytes = needed_bytes.max(backlog_bytes + self.margin_bytes);
        }
        needed_bytes += self.held_bytes;

        if needed_bytes > left_bytes {
            return Err(needed_bytes - left_bytes);
        }
        Ok(())
    }
}

/// The reason why a leader can't propose an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskShortage {
    /// The space for the entry: in the log, in the store, and for the compaction of a large one.
    pub needed_bytes: u64,
    /// The space that it could use now.
    pub room_bytes: u64,
}

impl DiskShortage {
    /// Whether the entry may never fit. A node can always make room for one batch of deletions, but perhaps not for more.
    pub fn is_oversized(self) -> bool {
        self.needed_bytes > DELETION_BATCH_BYTES
    }
}

/// Limits the rows that a leader with `room_bytes` puts into one entry. The followers may have less room than the leader,
/// and can't divide an entry.
pub fn max_batch_bytes(room_bytes: u64) -> u64 {
    room_bytes / 32
}

/// The space that entries need: in the log, in the store, and if they are large, for the compaction of their rows.
fn peak_bytes(size_bytes: u64) -> u64 {
    let copies = if size_bytes > LARGE_ENTRY_BYTES { 3 } else { 2 };
    copies * size_bytes
}

pub fn out_of_space(missing_bytes: u64) -> Error {
    Error::unavailable(format!(
        "replication needs {missing_bytes} more bytes on the receiver's disk: free or add disk space"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MIB;

    #[test]
    fn only_uncommitted_entries_may_use_the_margin() {
        let mut state = Budget {
            left_bytes: Some(30),
            margin_bytes: 12,
            ..Budget::default()
        };
        assert_eq!(
            [state.take(20, 20), state.take(20, 0), state.take(20, 0)],
            [Err(2), Ok(()), Err(10)]
        );
    }

    #[test]
    fn a_follower_leaves_room_for_compactions_but_refuses_no_append_forever() {
        let check = |left_mib: u64, kept_mib: u64, size_mib: u64| {
            let state = Budget {
                left_bytes: Some(left_mib * MIB),
                kept_bytes: kept_mib * MIB,
                floor_bytes: 2 * MIB,
                ..Budget::default()
            };
            state.check_kept(size_mib * MIB)
        };
        assert_eq!([check(14, 12, 2), check(13, 12, 2)], [Ok(()), Err(MIB)]);
        assert_eq!([check(16, 12, 10), check(15, 12, 10)], [Ok(()), Err(MIB)]);
        assert_eq!(check(3, 2, 2), Ok(()), "only the floor is kept");
    }

    #[test]
    fn a_snapshot_that_needs_the_margin_exceeds_the_space() {
        let mut budget = Budget {
            left_bytes: Some(100),
            snapshot_margin_bytes: 20,
            ..Budget::default()
        };
        assert_eq!(
            [80, 90].map(|size_bytes| budget.excess_bytes(size_bytes)),
            [0, 10]
        );
        budget.take_chunk(90).expect_err("only 80 bytes fit");
    }

    #[test]
    fn a_snapshot_leaves_its_margin_however_often_the_disk_is_measured() {
        let mut budget = Budget::default();
        let mut free_bytes = 100;
        for _ in 0..100 {
            budget.set_limits(BudgetLimits {
                usable_bytes: Some(free_bytes),
                margin_bytes: free_bytes / 2,
                snapshot_margin_bytes: 20,
                floor_bytes: 0,
            });
            if budget.take_chunk(1).is_ok() {
                free_bytes -= 1;
            }
        }
        assert_eq!(free_bytes, 20);
    }
}
