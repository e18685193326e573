//! The rules for a disk that fills up. *Spare* space is the free space plus the node's reserve file, less the space
//! that the unapplied entries of its log will need in the store.
//!
//! ```text
//! spare space    on a disk of 100 GiB
//! below 10 GiB   low: a warning
//! below 2 GiB    full: writes that need space are refused, unless the other replicas are a majority
//! below 1 GiB    the node stores new data only for shards that need it; the rest is for deletions and compactions
//! from 2.25 GiB  a full disk accepts writes again
//! ```
//!
//! The *reserve file* holds no data. It occupies space that the node can free when the disk is full. The measures of
//! space differ in what they subtract:
//!
//! ```text
//! free           what the file system reports
//! available      free - unapplied entries
//! spare          free - unapplied entries + reserve file     determines the level of the disk
//! usable         available - room for a flush of the store   limits log entries and snapshots
//! ```

use bytes::Bytes;

use kvorum_types::codec::keyspace;
use kvorum_types::{BatchStep, Operation, TxnWrite};

const MIB: u64 = 1 << 20;
/// The part of the reserve that a running node keeps for its next start.
pub const START_RESERVE_BYTES: u64 = 8 * MIB;
/// The space for one batch of deletions, which copies its small values to the log and to the history. A leader has this
/// much [above the space that it keeps](DiskUsage::kept_bytes) unless its deletions are paused.
pub const DELETION_BATCH_BYTES: u64 = 4 * MIB;

/// How full a disk is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum DiskLevel {
    /// There is enough space, or the space is unknown.
    #[default]
    Normal,
    /// The disk will soon be full.
    Low,
    /// Writes that need space are refused.
    Full,
}

/// A measurement of the file system that contains a data directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskUsage {
    /// The size of the file system.
    pub total_bytes: u64,
    /// The free space of the file system.
    pub free_bytes: u64,
    /// The current size of the reserve file.
    pub reserve_bytes: u64,
    /// The size of the log entries that have yet to be written to the store.
    pub unapplied_bytes: u64,
    /// The size of the files of the Raft log.
    pub log_bytes: u64,
    /// If the node is refusing log entries for lack of space: how much more space they need. Otherwise 0. Any other value
    /// makes the disk count as full.
    pub missing_bytes: u64,
    /// The operator's choice for [`limit_bytes`](Self::limit_bytes).
    pub min_free_bytes: Option<u64>,
}

impl DiskUsage {
    /// The space that the node can use. Resizing the reserve doesn't change it.
    pub fn spare_bytes(self) -> u64 {
        self.free_bytes
            .saturating_add(self.reserve_bytes)
            .saturating_sub(self.unapplied_bytes)
    }

    /// The free space that is left when all entries have been applied.
    pub fn available_bytes(self) -> u64 {
        self.free_bytes.saturating_sub(self.unapplied_bytes)
    }

    /// The space that log entries and snapshots may use. The rest is for a flush.
    pub fn usable_bytes(self) -> u64 {
        // A flush writes the rows in the store's write buffers to table files. Their size is estimated as that of four
        // table files. But all of these rows are still in the log, so they can't exceed its size.
        let unflushed_bytes = self.log_bytes.min(4 * self.table_file_bytes());
        self.available_bytes().saturating_sub(unflushed_bytes)
    }

    /// The part of [`usable_bytes`](Self::usable_bytes) that a follower leaves for compactions when it catches up.
    pub fn margin_bytes(self) -> u64 {
        (self.usable_bytes() / 2).min(self.compaction_bytes())
    }

    /// The space for the largest compaction. The store may begin one after any flush.
    pub fn compaction_bytes(self) -> u64 {
        12 * self.table_file_bytes()
    }

    /// The part of [`usable_bytes`](Self::usable_bytes) that deletions always leave, for the small
    /// compactions that free their space.
    pub fn floor_bytes(self) -> u64 {
        2 * self.table_file_bytes()
    }

    /// Whether a further batch of deletions fits, beside a flush and the floor. The reserve doesn't count, because a
    /// running node never releases all of it.
    fn has_room_for_deletions(self) -> bool {
        self.usable_bytes() >= self.floor_bytes() + DELETION_BATCH_BYTES
    }

    /// Whether deletions must wait until the node has freed space. `baseline_bytes` is the highest value of
    /// [`usable_bytes`](Self::usable_bytes) since it last did that.
    ///
    /// Deletions may use a quarter of the baseline, but must leave the space for a compaction. If even the baseline lacks
    /// that, only deletions can free the disk. They then proceed in steps of one table file.
    pub fn pauses_deletions(self, baseline_bytes: u64) -> bool {
        let after_quarter_bytes = baseline_bytes / 4 * 3;
        let after_step_bytes = baseline_bytes.saturating_sub(self.table_file_bytes());
        let safe_bytes = self.compaction_bytes() + DELETION_BATCH_BYTES;
        let needed_bytes = safe_bytes.min(after_step_bytes).max(after_quarter_bytes);
        self.usable_bytes() < needed_bytes || !self.has_room_for_deletions()
    }

    /// The part of [`usable_bytes`](Self::usable_bytes) that the entries of this node's leaders must leave.
    /// `baseline_bytes` is as for [`pauses_deletions`](Self::pauses_deletions), or 0 if the disk is not full.
    ///
    /// A pause only stops new requests, whose size is unknown until they are evaluated. This limit also holds for those
    /// that have been accepted. It is the space for a compaction, but always allows one step above the floor.
    pub fn kept_bytes(self, baseline_bytes: u64) -> u64 {
        let baseline_bytes = baseline_bytes.max(self.usable_bytes());
        let step_bytes = self.table_file_bytes() + DELETION_BATCH_BYTES;
        let after_step_bytes = baseline_bytes.saturating_sub(step_bytes);
        after_step_bytes.clamp(self.floor_bytes(), self.compaction_bytes())
    }

    /// Estimates the usage after the log has grown to `log_bytes`. The new entries need their space once in the log, and
    /// once more in the store.
    #[must_use]
    pub fn after_log_growth(self, log_bytes: u64) -> Self {
        let added_bytes = log_bytes.saturating_sub(self.log_bytes);
        Self {
            free_bytes: self.free_bytes.saturating_sub(added_bytes),
            unapplied_bytes: self.unapplied_bytes.saturating_add(added_bytes),
            ..self
        }
    }

    /// The disk is full below this spare space.
    pub fn limit_bytes(self) -> u64 {
        self.min_free_bytes
            .unwrap_or((self.total_bytes / 5).min(2048 * MIB))
    }

    /// Whether the node should leave all writes to the other replicas where possible.
    pub fn is_exhausted(self) -> bool {
        self.spare_bytes() < self.limit_bytes() / 2
    }

    /// A full disk accepts writes again from this spare space.
    pub fn resume_bytes(self) -> u64 {
        // The disk must exceed the limit by an eighth. If the node is refusing entries, they must fit as well.
        let needed_bytes = if self.missing_bytes > 0 {
            self.spare_bytes().saturating_add(self.missing_bytes)
        } else {
            0
        };
        self.limit_bytes()
            .saturating_add(self.limit_bytes() / 8)
            .max(needed_bytes)
    }

    /// Returns the level of a disk that had the level `before`.
    pub fn level(self, before: DiskLevel) -> DiskLevel {
        // A full disk must regain more than the limit, so that the level doesn't change with each write.
        let full_bytes = if before == DiskLevel::Full {
            self.resume_bytes()
        } else {
            self.limit_bytes()
        };

        // The warning begins at a tenth of the disk, but at 1.5 to 5 times the limit.
        let low_bytes = (self.total_bytes / 10).clamp(
            (self.limit_bytes() / 2).saturating_mul(3),
            self.limit_bytes().saturating_mul(5),
        );

        let spare_bytes = self.spare_bytes();
        if spare_bytes < full_bytes || self.missing_bytes > 0 {
            DiskLevel::Full
        } else if spare_bytes < low_bytes {
            DiskLevel::Low
        } else {
            DiskLevel::Normal
        }
    }

    /// Returns the size that the reserve of a running node should have. It grows with the node's data. On a full
    /// disk, all of it is freed except for the part that the next start needs.
    pub fn wanted_reserve_bytes(self, level: DiskLevel, data_bytes: u64) -> u64 {
        let whole = (data_bytes + 1)
            .next_multiple_of(16 * MIB)
            .min(256 * MIB)
            .min(self.limit_bytes() / 2);
        match level {
            DiskLevel::Full => START_RESERVE_BYTES.min(self.reserve_bytes),
            DiskLevel::Normal | DiskLevel::Low => whole,
        }
    }

    /// The size of table files. They are small on a small disk, so that compactions fit into the spare space.
    pub fn table_file_bytes(self) -> u64 {
        (self.total_bytes / 256).clamp(MIB, 64 * MIB)
    }

    /// The maximum size of the old versions that are kept only because a timestamp is protected from garbage collection.
    ///
    /// This is half of the spare space. These versions already reduce the spare space, so they take at most a third of the
    /// space that would be spare without them. On a disk that is low on space, the limit is 0.
    pub fn protected_bytes(self) -> u64 {
        if self.level(DiskLevel::Normal) == DiskLevel::Normal {
            self.spare_bytes() / 2
        } else {
            0
        }
    }

    /// Whether deleting old versions of this size helps enough to justify the loss of the changelog.
    pub fn is_worth_discarding(self, old_bytes: u64) -> bool {
        // Paused deletions create no further old versions, so there is no point in waiting for more.
        if !self.has_room_for_deletions() {
            return old_bytes > MIB;
        }

        // Between two pauses, deletions use up to a quarter of the space, and half of that becomes history. If this were not
        // enough, the next deletions would begin with less space. If the disk lacks space to accept writes again, freeing
        // half of the shortfall is enough, too.
        let mut useful_bytes = self.usable_bytes() / 8;
        if let Some(shortfall_bytes) = self.resume_bytes().checked_sub(self.spare_bytes()) {
            useful_bytes = useful_bytes.min(shortfall_bytes / 2);
        }
        old_bytes > useful_bytes.max(MIB)
    }
}

/// What a write means for a full disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SpaceNeed {
    /// The write stores data.
    Lasting,
    /// A deletion: it needs space until the old version has been discarded.
    Temporary,
}

/// Returns the need of a write, or `None` if a full disk must accept it anyway.
///
/// Only [data](keyspace::is_data) has a need. Administration must remain possible, and derived rows must follow the
/// deletions that free space.
fn need(key: &Bytes, deletes: bool) -> Option<(&Bytes, SpaceNeed)> {
    if !keyspace::is_data(key) {
        None
    } else if deletes || keyspace::is_cleanup(key) {
        Some((key, SpaceNeed::Temporary))
    } else {
        Some((key, SpaceNeed::Lasting))
    }
}

/// Returns the keys at which a transaction needs space.
pub fn needs_of_writes(writes: &[TxnWrite]) -> Vec<(&Bytes, SpaceNeed)> {
    writes
        .iter()
        .filter_map(|write| need(write.key(), write.is_delete()))
        .collect()
}

/// Returns the keys at which a command outside of a transaction may need space.
pub fn needs_of_command(operation: &Operation) -> Vec<(&Bytes, SpaceNeed)> {
    match operation {
        Operation::Delete { key }
        | Operation::CompareAndSwap {
            key, value: None, ..
        } => need(key, true).into_iter().collect(),
        Operation::Batch {
            then, otherwise, ..
        } => {
            let writes = then.iter().chain(otherwise).filter(|step| !step.is_get());
            writes
                .filter_map(|step| need(step.key(), matches!(step, BatchStep::Delete { .. })))
                .collect()
        }
        other => other
            .written_keys()
            .into_iter()
            .filter_map(|key| need(key, false))
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::DiskLevel::{Full, Low, Normal};
    use super::*;

    #[test]
    fn unapplied_entries_count_as_used_space() {
        let [idle, behind] = [0, 30].map(|unapplied_mib| DiskUsage {
            total_bytes: 175 * MIB,
            free_bytes: 44 * MIB,
            reserve_bytes: 16 * MIB,
            unapplied_bytes: unapplied_mib * MIB,
            log_bytes: 2 * unapplied_mib * MIB,
            missing_bytes: 0,
            min_free_bytes: None,
        });
        assert_eq!(
            (idle.level(Normal), idle.usable_bytes()),
            (Normal, 44 * MIB)
        );
        assert_eq!(
            (behind.level(Normal), behind.usable_bytes()),
            (Full, 10 * MIB)
        );
        assert_eq!(
            (idle.margin_bytes(), behind.margin_bytes()),
            (12 * MIB, 5 * MIB)
        );
        let refusing = DiskUsage {
            missing_bytes: MIB,
            ..idle
        };
        assert_eq!(
            (refusing.level(Normal), refusing.resume_bytes()),
            (Full, 61 * MIB)
        );
    }

    /// Disks of all sizes, with little space left, and with or without a log.
    fn nearly_full_disks() -> Vec<DiskUsage> {
        let mut disks = Vec::new();
        for total_mib in [175, 1024, 10 * 1024, 1024 * 1024] {
            for free_mib in 0..1500 {
                for log_mib in [0, 1, 3, 50, 300] {
                    disks.push(DiskUsage {
                        total_bytes: total_mib * MIB,
                        free_bytes: free_mib * MIB,
                        reserve_bytes: START_RESERVE_BYTES,
                        unapplied_bytes: 0,
                        log_bytes: log_mib * MIB,
                        missing_bytes: 0,
                        min_free_bytes: None,
                    });
                }
            }
        }
        disks
    }

    /// Returns how many batches of deletions a disk accepts without a new measurement.
    fn accepted_batches(measured: DiskUsage) -> u64 {
        let pauses_after = |batches: &u64| {
            let log_bytes = measured.log_bytes + batches * DELETION_BATCH_BYTES / 2;
            let usage = measured.after_log_growth(log_bytes);
            usage.pauses_deletions(measured.usable_bytes())
        };
        (0..1000).find(pauses_after).expect("deletions pause")
    }

    #[test]
    fn deletions_leave_room_for_a_flush_and_a_compaction_or_take_a_single_step() {
        for disk in nearly_full_disks() {
            let batches = accepted_batches(disk);
            assert_eq!(batches > 0, disk.has_room_for_deletions(), "{disk:?}");
            if batches == 0 {
                continue;
            }

            let file_bytes = disk.table_file_bytes();
            let buffered_bytes = disk.log_bytes.min(4 * file_bytes);
            let used_bytes = batches * DELETION_BATCH_BYTES;
            let left_bytes = disk.free_bytes - buffered_bytes - used_bytes;
            let is_single_step = used_bytes <= file_bytes + DELETION_BATCH_BYTES;
            let needed_files = if is_single_step { 2 } else { 12 };
            assert!(left_bytes >= needed_files * file_bytes, "{disk:?}");
        }
    }

    #[test]
    fn a_leader_keeps_room_for_a_compaction_or_takes_a_single_step_and_has_room_for_an_accepted_batch()
     {
        for disk in nearly_full_disks() {
            let file_bytes = disk.table_file_bytes();
            for used_mib in [0, 1, 3, 10, 100] {
                let baseline_bytes = disk.usable_bytes() + used_mib * MIB;
                let kept_bytes = disk.kept_bytes(baseline_bytes);
                let is_single_step =
                    baseline_bytes <= kept_bytes + file_bytes + DELETION_BATCH_BYTES;
                let needed_files = if is_single_step { 2 } else { 12 };
                assert!(kept_bytes >= needed_files * file_bytes, "{disk:?}");

                let has_room = disk.usable_bytes() >= kept_bytes + DELETION_BATCH_BYTES;
                assert!(
                    has_room || disk.pauses_deletions(baseline_bytes),
                    "{disk:?}"
                );
            }
        }
    }

    #[test]
    fn a_disk_without_room_for_deletions_discards_the_history_of_a_single_batch() {
        let mut disks = nearly_full_disks();
        disks.retain(|disk| !disk.has_room_for_deletions());
        assert!(!disks.is_empty());
        for disk in disks {
            assert!(
                disk.is_worth_discarding(DELETION_BATCH_BYTES / 2),
                "{disk:?}"
            );
            assert!(!disk.is_worth_discarding(MIB), "{disk:?}");
        }
    }

    #[test]
    fn a_full_disk_needs_more_than_the_limit_to_accept_writes_again() {
        let mut level = Normal;
        for (spare_mib, expected) in [
            (10_240, Normal),
            (2048, Low),
            (2047, Full),
            (2303, Full),
            (2304, Low),
        ] {
            let free_bytes = (spare_mib - 256) * MIB;
            level = DiskUsage {
                total_bytes: 100 << 30,
                free_bytes,
                reserve_bytes: 256 * MIB,
                unapplied_bytes: 0,
                log_bytes: 0,
                missing_bytes: 0,
                min_free_bytes: None,
            }
            .level(level);
            assert_eq!(level, expected, "with {spare_mib} MiB");
        }
    }
}
