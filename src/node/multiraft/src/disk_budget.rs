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
//! - The *floor* matters on an [exhausted](DiskPressure::Exhausted) disk, where the node stores only entries that add no
//!   data, such as deletions. Even these must leave the floor.
//! - The *kept* space is for compactions. The entries of this node's own leaders must leave it. Those of other leaders
//!   wait when they reach it, until the node has freed what it can; see [`BudgetState::check_kept`].
//!
//! Space is claimed in two ways. Entries and the chunks of snapshots *take* it: it is subtracted from the budget, until the
//! next measurement replaces the budget. The installation of a snapshot, and a leader's entry, *hold* it: it is counted
//! separately, so it stays claimed across measurements, until the reservation is dropped.
//!
//! For example, with a budget of 100 MB, a margin of 30 MB and 10 MB held, an append may take 90 MB if its entries are
//! uncommitted, but only 60 MB if they are committed.

use std::sync::Arc;

use openraft::EntryPayload;
use parking_lot::Mutex;
use tokio::time::{Duration, Instant};

use kvorum_raft_log::entry::{LogEntry, counted_bytes};
use kvorum_shard::EntrySummary;
use kvorum_types::{Error, Result};

/// Smaller appends are always accepted, so that elections, leases and administration work on a full disk.
pub(crate) const SMALL_APPEND_BYTES: u64 = 64 * 1024;
/// A refusal is reported for this long. The leader repeats its request sooner.
const REFUSAL_TTL: Duration = Duration::from_secs(3);
/// The room above the kept space that a node always has after it has freed what it can.
const MIN_ROOM_BYTES: u64 = 4 << 20;

/// Larger entries cause more flushes at once than the space for an ordinary compaction allows for.
const LARGE_ENTRY_BYTES: u64 = 4 << 20;

/// How short of space a node is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum DiskPressure {
    #[default]
    Normal,
    /// The node leads only the shards for which no other majority has space.
    Full,
    /// For the other shards, the node also stores only entries that add no data, such as deletions.
    Exhausted,
}

/// The disk space that entries and snapshots may use.
#[derive(Default)]
pub(super) struct DiskBudget(Arc<Mutex<BudgetState>>);

#[derive(Default)]
struct BudgetState {
    pressure: DiskPressure,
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
    kept_bytes: u64,
    last_refusal: Option<SpaceRefusal>,
    /// The number of installations of snapshots that have ended.
    installations: u64,
}

#[derive(Clone, Copy)]
struct SpaceRefusal {
    refused_at: Instant,
    missing_bytes: u64,
}

impl BudgetState {
    /// Like [`check`](Self::check), but also takes the space if it fits.
    fn take(&mut self, size_bytes: u64, backlog_bytes: u64) -> std::result::Result<(), u64> {
        self.check(size_bytes, backlog_bytes)?;
        if let Some(left_bytes) = &mut self.left_bytes {
            *left_bytes -= size_bytes;
        }
        Ok(())
    }

    /// The space above the kept and the held space. Unlimited if the space is unknown.
    fn room_bytes(&self) -> u64 {
        self.left_bytes.map_or(u64::MAX, |left_bytes| {
            left_bytes.saturating_sub(self.kept_bytes + self.held_bytes)
        })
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

        // Each entry is written twice: to the log, and to the store.
        let take = |backlog_bytes: u64| {
            let mut state = self.0.lock();
            state.check_kept(2 * size_bytes)?;
            state.take(2 * size_bytes, peak_bytes(backlog_bytes))
        };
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

        // Each entry is written twice: to the log, and to the store.
        let size_bytes = 2 * entries.iter().map(counted_bytes).sum::<u64>();
        let mut state = self.0.lock();
        if let Some(left_bytes) = state.left_bytes
            && size_bytes + state.floor_bytes > left_bytes
        {
            return false;
        }

        // Deletions may use the margin, so none of them count as backlog, even if they are committed.
        let backlog_bytes = 0;
        state.check_kept(size_bytes).is_ok() && state.take(size_bytes, backlog_bytes).is_ok()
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

        let needed_bytes = peak_bytes(size_bytes);
        let mut state = self.0.lock();
        let room_bytes = state.room_bytes();
        if needed_bytes > room_bytes {
            return Err(DiskShortage {
                needed_bytes,
                room_bytes,
            });
        }
        state.held_bytes += needed_bytes;
        Ok(EntryReservation(Some(HeldSpace {
            state: self.0.clone(),
            size_bytes: needed_bytes,
        })))
    }

    pub fn room_bytes(&self) -> u64 {
        self.0.lock().room_bytes()
    }

    pub fn set_kept(&self, kept_bytes: u64) {
        self.0.lock().kept_bytes = kept_bytes;
    }

    pub fn set_floor(&self, floor_bytes: u64) {
        self.0.lock().floor_bytes = floor_bytes;
    }

    pub fn set_snapshot_margin(&self, margin_bytes: u64) {
        self.0.lock().snapshot_margin_bytes = margin_bytes;
    }

    /// The number of installations of snapshots that have ended since the node started.
    pub fn installations(&self) -> u64 {
        self.0.lock().installations
    }

    /// Replaces the budget with a new measurement. `None` removes the limit.
    pub fn set(&self, available_bytes: Option<u64>, margin_bytes: u64) {
        let mut state = self.0.lock();
        state.left_bytes = available_bytes;
        state.margin_bytes = margin_bytes;
    }

    /// Returns `None` if the space is unknown.
    pub fn left_bytes(&self) -> Option<u64> {
        self.0.lock().left_bytes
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

    /// Returns by how much `size_bytes` exceeds the space that snapshots may use.
    pub fn excess_bytes(&self, size_bytes: u64) -> u64 {
        let state = self.0.lock();
        let needed_bytes = size_bytes.saturating_add(state.snapshot_margin_bytes);
        match state.left_bytes {
            Some(left_bytes) => needed_bytes.saturating_sub(left_bytes),
            None => 0,
        }
    }

    /// Takes the space for a chunk of a snapshot, or for a temporary copy of its staged rows.
    ///
    /// # Errors
    ///
    /// `Unavailable` if it doesn't fit.
    pub fn admit_chunk(&self, size_bytes: u64) -> Result<()> {
        let mut state = self.0.lock();
        let needed_bytes = size_bytes.saturating_add(state.snapshot_margin_bytes);
        state.check(needed_bytes, 0).map_err(out_of_space)?;
        state.take(size_bytes, 0).map_err(out_of_space)
    }

    /// Holds the space for copying a range of a snapshot into the store.
    ///
    /// # Errors
    ///
    /// `Unavailable` if it doesn't fit.
    pub fn hold(&self, size_bytes: u64) -> Result<SnapshotReservation<'_>> {
        let mut state = self.0.lock();
        // Each measurement overwrites `left_bytes`, and doesn't include space that has yet to be written. So this space
        // is not taken from `left_bytes`, but counted separately. All of it is backlog.
        state.check(size_bytes, size_bytes).map_err(out_of_space)?;
        state.held_bytes += size_bytes;
        Ok(SnapshotReservation {
            budget: self,
            size_bytes,
        })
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

/// Holds the space for a leader's entry until it is dropped. A small entry holds none.
#[must_use = "the space is held only until this is dropped"]
pub struct EntryReservation(Option<HeldSpace>);

struct HeldSpace {
    state: Arc<Mutex<BudgetState>>,
    size_bytes: u64,
}

impl Drop for EntryReservation {
    fn drop(&mut self) {
        let Some(held) = &self.0 else {
            return;
        };
        // The last measurement may be older than the entry, so its space stays taken until the next one.
        let mut state = held.state.lock();
        state.held_bytes -= held.size_bytes;
        if let Some(left_bytes) = &mut state.left_bytes {
            *left_bytes = left_bytes.saturating_sub(held.size_bytes);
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
        state.held_bytes -= self.size_bytes;
        state.installations += 1;
    }
}

/// Keeps a snapshot that has run out of space from filling the disk again at once.
///
/// The sender's estimate of the size can be too high or too low, so it only selects the pause before the next attempt.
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

    /// Returns `Unavailable` during the pause. `missing_bytes` is the space that is missing according to the estimate.
    pub fn check(&self, missing_bytes: u64, now: Instant) -> Result<()> {
        let Some(failed_at) = self.failed_at else {
            return Ok(());
        };
        let wait_s = self
            .pause_s(missing_bytes)
            .saturating_sub((now - failed_at).as_secs());
        if wait_s == 0 {
            return Ok(());
        }
        if missing_bytes > 0 {
            return Err(out_of_space(missing_bytes));
        }
        Err(Error::unavailable(format!(
            "the last snapshot didn't fit on the receiver's disk, and the next attempt is in {wait_s} s: free or add \
             disk space"
        )))
    }

    /// The pause doubles with each failure. It is longer if the estimate says that the snapshot still won't fit.
    fn pause_s(&self, missing_bytes: u64) -> u64 {
        let factor = 2_u64.saturating_pow(self.failures - 1);
        if missing_bytes > 0 {
            // From a minute up to an hour.
            factor.saturating_mul(60).min(3600)
        } else {
            // From a second up to ten minutes.
            factor.min(600)
        }
    }
}

/// The space that entries need: in the log, in the store, and if they are large, for the compaction of their rows.
fn peak_bytes(size_bytes: u64) -> u64 {
    let copies = if size_bytes > LARGE_ENTRY_BYTES { 3 } else { 2 };
    copies * size_bytes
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

fn out_of_space(missing_bytes: u64) -> Error {
    Error::unavailable(format!(
        "replication needs {missing_bytes} more bytes on the receiver's disk: free or add disk space"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_that_never_fits_is_tried_rarely_whatever_its_estimate() {
        let attempts_in_an_hour = |missing_bytes| {
            let mut backoff = SpaceBackoff::default();
            let start = Instant::now();
            for now in (0..3600).map(|second| start + Duration::from_secs(second)) {
                if backoff.check(missing_bytes, now).is_ok() {
                    backoff.record_failure(now);
                }
            }
            backoff.failures
        };
        assert_eq!([1, 0].map(attempts_in_an_hour), [6, 15]);
    }

    #[test]
    fn only_uncommitted_entries_may_use_the_margin() {
        let mut state = BudgetState {
            left_bytes: Some(30),
            margin_bytes: 12,
            ..BudgetState::default()
        };
        assert_eq!(
            [state.take(20, 20), state.take(20, 0), state.take(20, 0)],
            [Err(2), Ok(()), Err(10)]
        );
    }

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
        budget.set(Some(1 << 20), 1 << 20);
        let data = crate::Payload(vec![0xff; SMALL_APPEND_BYTES as usize].into());
        let refused = budget.admit(&[entry(EntryPayload::Normal(data))], 1);
        refused.expect_err("only the margin is left");

        let blank = entry(EntryPayload::Blank);
        let count = SMALL_APPEND_BYTES.div_ceil(counted_bytes(&blank));
        budget.admit(&vec![blank; count as usize], 1).expect("fits");
    }

    #[test]
    fn a_follower_leaves_room_for_compactions_but_refuses_no_append_forever() {
        const MIB: u64 = 1 << 20;
        let check = |left_mib: u64, kept_mib: u64, size_mib: u64| {
            let state = BudgetState {
                left_bytes: Some(left_mib * MIB),
                kept_bytes: kept_mib * MIB,
                floor_bytes: 2 * MIB,
                ..BudgetState::default()
            };
            state.check_kept(size_mib * MIB)
        };
        assert_eq!([check(14, 12, 2), check(13, 12, 2)], [Ok(()), Err(MIB)]);
        assert_eq!([check(16, 12, 10), check(15, 12, 10)], [Ok(()), Err(MIB)]);
        assert_eq!(check(3, 2, 2), Ok(()), "only the floor is kept");
    }

    #[test]
    fn a_snapshot_that_needs_the_margin_exceeds_the_space() {
        let budget = DiskBudget::default();
        budget.set(Some(100), 0);
        budget.set_snapshot_margin(20);
        assert_eq!(
            [80, 90].map(|size_bytes| budget.excess_bytes(size_bytes)),
            [0, 10]
        );
        budget.admit_chunk(90).expect_err("only 80 bytes fit");
    }

    #[test]
    fn a_snapshot_leaves_its_margin_however_often_the_disk_is_measured() {
        let budget = DiskBudget::default();
        budget.set_snapshot_margin(20);
        let mut free_bytes = 100;
        for _ in 0..100 {
            budget.set(Some(free_bytes), free_bytes / 2);
            if budget.admit_chunk(1).is_ok() {
                free_bytes -= 1;
            }
        }
        assert_eq!(free_bytes, 20);
    }

    #[test]
    fn a_snapshot_needs_its_space_once_and_that_of_one_range() {
        let budget = DiskBudget::default();
        budget.set(Some(100), 0);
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

        budget.set(Some(20 * MIB), 0);
        budget.set_kept(12 * MIB);
        let first = budget.reserve_entry(3 * MIB).expect("fits twice");
        assert_eq!(room_bytes(), Some(2 * MIB));
        budget.set(Some(20 * MIB), 0);
        assert_eq!(room_bytes(), Some(2 * MIB), "the entry is not written yet");
        drop(first);
        assert_eq!(room_bytes(), Some(2 * MIB), "the entry is not measured yet");
        budget.set(Some(17 * MIB), 0);
        assert_eq!(room_bytes(), Some(5 * MIB));

        budget.set(Some(42 * MIB), 0);
        let shortage = budget.reserve_entry(11 * MIB).err();
        assert_eq!(shortage.map(|short| short.needed_bytes), Some(33 * MIB));

        budget.set(Some(0), 0);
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
        budget.set(Some(5000 + 20 * counted_bytes(&entries[0])), 100);
        budget.set_floor(5000);
        for _ in 0..10 {
            assert!(budget.admit_deletions(&entries));
        }
        assert!(!budget.admit_deletions(&entries));
        assert_eq!(budget.left_bytes(), Some(5000));
    }
}
