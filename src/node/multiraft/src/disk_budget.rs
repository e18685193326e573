//! Shares the node's [`Budget`] of disk space between its Raft groups, and applies it to their entries.

use std::sync::Arc;

use openraft::EntryPayload;
use parking_lot::Mutex;
use tokio::time::Instant;

use kvorum_disk_policy::budget::{Budget, BudgetLimits, DiskShortage, out_of_space};
use kvorum_disk_policy::tuning::{REFUSAL_TTL, SMALL_APPEND_BYTES};
use kvorum_disk_policy::{DiskPressure, snapshots};
use kvorum_raft_log::entry::{LogEntry, counted_bytes};
use kvorum_shard::EntrySummary;
use kvorum_types::Result;

#[derive(Default)]
pub(super) struct DiskBudget(Arc<Mutex<BudgetState>>);

#[derive(Default)]
struct BudgetState {
    pressure: DiskPressure,
    budget: Budget,
    last_refusal: Option<SpaceRefusal>,
    /// The number of installations of snapshots that have ended.
    installations: u64,
}

#[derive(Clone, Copy)]
struct SpaceRefusal {
    refused_at: Instant,
    missing_bytes: u64,
}

impl DiskBudget {
    /// Takes the space for entries from a leader that has committed up to the index `leader_commit`.
    ///
    /// # Errors
    ///
    /// `Unavailable` if they don't fit. The leader then sends them again.
    pub fn admit(&self, entries: &[LogEntry], leader_commit: u64) -> Result<()> {
        let size_bytes: u64 = entries.iter().map(counted_bytes).sum();
        if size_bytes < SMALL_APPEND_BYTES {
            return Ok(());
        }
        let committed = entries
            .iter()
            .filter(|entry| entry.log_id.index <= leader_commit);

        let take = |backlog_bytes| self.0.lock().budget.take_append(size_bytes, backlog_bytes);
        // Finding the deletions means decoding the entries, so do it only if the space is short.
        let taken = take(committed.clone().map(counted_bytes).sum()).or_else(|_| {
            let backlog = committed.filter(|entry| stores_data(entry));
            take(backlog.map(counted_bytes).sum())
        });
        let Err(missing_bytes) = taken else {
            return Ok(());
        };
        self.0.lock().last_refusal = Some(SpaceRefusal {
            refused_at: Instant::now(),
            missing_bytes,
        });
        Err(out_of_space(missing_bytes))
    }

    /// Takes the space for entries on an [exhausted](DiskPressure::Exhausted) disk, if their shard has a majority without
    /// this node. The remaining space is only for entries that add no data, because deletions are the way to free it.
    /// Returns whether the entries may be stored.
    pub fn admit_deletions(&self, entries: &[LogEntry]) -> bool {
        if entries.iter().any(stores_data) {
            return false;
        }
        let size_bytes = entries.iter().map(counted_bytes).sum();
        self.0.lock().budget.take_deletions(size_bytes)
    }

    /// Holds the space for an entry that a leader on this node is about to propose.
    ///
    /// A refusal doesn't count towards [`missing_bytes`](Self::missing_bytes). Otherwise, one oversized request would make
    /// the disk count as full for all others.
    pub fn reserve_entry(
        &self,
        size_bytes: u64,
    ) -> std::result::Result<EntryReservation, DiskShortage> {
        if size_bytes < SMALL_APPEND_BYTES {
            return Ok(EntryReservation(None));
        }

        let held_bytes = self.0.lock().budget.hold_entry(size_bytes)?;
        Ok(EntryReservation(Some(HeldSpace {
            state: self.0.clone(),
            size_bytes: held_bytes,
        })))
    }

    pub fn room_bytes(&self) -> u64 {
        self.0.lock().budget.room_bytes()
    }

    pub fn set_kept(&self, kept_bytes: u64) {
        self.0.lock().budget.kept_bytes = kept_bytes;
    }

    /// The number of installations of snapshots that have ended since the node started.
    pub fn installations(&self) -> u64 {
        self.0.lock().installations
    }

    pub fn set_limits(&self, limits: BudgetLimits) {
        self.0.lock().budget.set_limits(limits);
    }

    pub fn max_catch_up_bytes(&self, kept_log_bytes: u64) -> u64 {
        self.0.lock().budget.max_catch_up_bytes(kept_log_bytes)
    }

    pub fn pressure(&self) -> DiskPressure {
        self.0.lock().pressure
    }

    pub fn set_pressure(&self, pressure: DiskPressure) {
        self.0.lock().pressure = pressure;
    }

    /// Returns the space that was missing for recently refused entries, or 0.
    pub fn missing_bytes(&self) -> u64 {
        let last_refusal = self.0.lock().last_refusal;
        match last_refusal {
            Some(refusal) if refusal.refused_at.elapsed() < REFUSAL_TTL => refusal.missing_bytes,
            _ => 0,
        }
    }

    pub fn excess_bytes(&self, size_bytes: u64) -> u64 {
        self.0.lock().budget.excess_bytes(size_bytes)
    }

    pub fn admit_chunk(&self, size_bytes: u64) -> Result<()> {
        self.0.lock().budget.take_chunk(size_bytes)
    }

    pub fn hold(&self, size_bytes: u64) -> Result<SnapshotReservation<'_>> {
        self.0.lock().budget.hold_range(size_bytes)?;
        Ok(SnapshotReservation {
            budget: self,
            size_bytes,
        })
    }
}

/// Holds the space for a leader's entry until it is dropped. A small entry holds none.
#[must_use = "the space is held only until this is dropped"]
pub struct EntryReservation(Option<HeldSpace>);

struct HeldSpace {
    state: Arc<Mutex<BudgetState>>,
    size_bytes: u64,
}

impl Drop for EntryReservation {
    fn drop(&mut self) {
        if let Some(held) = &self.0 {
            held.state.lock().budget.release_entry(held.size_bytes);
        }
    }
}

/// Holds the space for the installation of a snapshot until it is dropped.
pub(super) struct SnapshotReservation<'a> {
    budget: &'a DiskBudget,
    size_bytes: u64,
}

impl Drop for SnapshotReservation<'_> {
    fn drop(&mut self) {
        let mut state = self.budget.0.lock();
        state.budget.release_range(self.size_bytes);
        state.installations += 1;
    }
}

/// The attempts to receive a group's snapshot that have run out of space.
#[derive(Default)]
pub(super) struct SpaceBackoff {
    failures: u32,
    failed_at: Option<Instant>,
}

impl SpaceBackoff {
    pub fn record_failure(&mut self, now: Instant) {
        self.failures = self.failures.saturating_add(1);
        self.failed_at = Some(now);
    }

    /// See [`snapshots::check_retry`].
    pub fn check(&self, missing_bytes: u64, now: Instant) -> Result<()> {
        let Some(failed_at) = self.failed_at else {
            return Ok(());
        };
        snapshots::check_retry(self.failures, now - failed_at, missing_bytes)
    }
}

/// A malformed entry counts as data. It fails when it is applied.
fn stores_data(entry: &LogEntry) -> bool {
    match &entry.payload {
        EntryPayload::Normal(payload) => match EntrySummary::of(&payload.0) {
            Ok(summary) => summary.stores_data,
            Err(_) => true,
        },
        EntryPayload::Blank | EntryPayload::Membership(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_that_is_behind_may_use_the_margin_for_entries_without_data() {
        let entry = |payload| LogEntry {
            log_id: crate::LogId::new(
                crate::LeaderId {
                    term: 1,
                    node_id: kvorum_types::NodeId(1),
                },
                1,
            ),
            payload,
        };
        let budget = DiskBudget::default();
        budget.set_limits(BudgetLimits {
            usable_bytes: Some(1 << 20),
            margin_bytes: 1 << 20,
            ..BudgetLimits::default()
        });
        let data = crate::Payload(vec![0xff; SMALL_APPEND_BYTES as usize].into());
        let refused = budget.admit(&[entry(EntryPayload::Normal(data))], 1);
        refused.expect_err("only the margin is left");

        let blank = entry(EntryPayload::Blank);
        let count = SMALL_APPEND_BYTES.div_ceil(counted_bytes(&blank));
        budget.admit(&vec![blank; count as usize], 1).expect("fits");
    }

    #[test]
    fn a_snapshot_needs_its_space_once_and_that_of_one_range() {
        let budget = DiskBudget::default();
        budget.set_limits(BudgetLimits::without_margins(Some(100)));
        budget.admit_chunk(90).expect("fits");
        let held = budget.hold(6).expect("96 bytes fit");
        budget.admit_chunk(5).expect_err("101 bytes don't fit");
        drop(held);
        budget.admit_chunk(10).expect("10 bytes are left");
    }

    #[test]
    fn the_entries_of_leaders_share_the_space_until_a_measurement_includes_them() {
        const MIB: u64 = 1 << 20;
        let budget = DiskBudget::default();
        let room_bytes = || {
            budget
                .reserve_entry(100 * MIB)
                .err()
                .map(|shortage| shortage.room_bytes)
        };
        assert_eq!(room_bytes(), None, "the space is unknown");

        budget.set_limits(BudgetLimits::without_margins(Some(20 * MIB)));
        budget.set_kept(12 * MIB);
        let first = budget.reserve_entry(3 * MIB).expect("fits twice");
        assert_eq!(room_bytes(), Some(2 * MIB));
        budget.set_limits(BudgetLimits::without_margins(Some(20 * MIB)));
        assert_eq!(room_bytes(), Some(2 * MIB), "the entry is not written yet");
        drop(first);
        assert_eq!(room_bytes(), Some(2 * MIB), "the entry is not measured yet");
        budget.set_limits(BudgetLimits::without_margins(Some(17 * MIB)));
        assert_eq!(room_bytes(), Some(5 * MIB));

        budget.set_limits(BudgetLimits::without_margins(Some(42 * MIB)));
        let shortage = budget.reserve_entry(11 * MIB).err();
        assert_eq!(shortage.map(|short| short.needed_bytes), Some(33 * MIB));

        budget.set_limits(BudgetLimits::without_margins(Some(0)));
        assert!(budget.reserve_entry(SMALL_APPEND_BYTES - 1).is_ok());
        assert!(budget.reserve_entry(SMALL_APPEND_BYTES).is_err());
        assert_eq!(budget.missing_bytes(), 0);
    }

    #[test]
    fn even_the_smallest_entries_leave_some_space_on_an_exhausted_disk() {
        let leader = crate::LeaderId {
            term: 1,
            node_id: kvorum_types::NodeId(1),
        };
        let entries = [LogEntry {
            log_id: crate::LogId::new(leader, 1),
            payload: EntryPayload::Blank,
        }];
        let budget = DiskBudget::default();
        budget.set_limits(BudgetLimits {
            usable_bytes: Some(5000 + 20 * counted_bytes(&entries[0])),
            margin_bytes: 100,
            snapshot_margin_bytes: 0,
            floor_bytes: 5000,
        });
        for _ in 0..10 {
            assert!(budget.admit_deletions(&entries));
        }
        assert!(!budget.admit_deletions(&entries));
        assert_eq!(budget.room_bytes(), 5000);
    }
}
