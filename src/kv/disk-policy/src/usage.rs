//! One measurement of a disk, and the thresholds that follow from it.

use crate::tuning::{DELETION_BATCH_BYTES, START_RESERVE_BYTES};
use crate::{FIX, MIB};
use kvorum_health::{Problem, ProblemKind};

/// Limits the store's write buffers, which must fit on a disk that has just become full.
pub fn max_write_buffer_bytes(table_file_bytes: u64) -> u64 {
    4 * table_file_bytes
}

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
        // A flush writes the rows in the store's write buffers to table files. All of these rows are still in the log, so
        // they can't exceed its size.
        let buffer_bytes = max_write_buffer_bytes(self.table_file_bytes());
        let unflushed_bytes = self.log_bytes.min(buffer_bytes);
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

    /// The space that writes can use before the disk is full.
    pub fn writable_bytes(self) -> u64 {
        self.spare_bytes().saturating_sub(self.limit_bytes())
    }

    /// Whether a node that rebuilds its replicas has the space to keep its damaged data meanwhile.
    pub fn can_keep_damaged_data(self, size_bytes: u64) -> bool {
        self.writable_bytes() >= 3 * size_bytes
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

    /// Describes a disk that is low on space, or full.
    pub fn problem(self, level: DiskLevel) -> Option<Problem> {
        let (kind, consequence, limit_bytes) = match level {
            DiskLevel::Normal => return None,
            DiskLevel::Low => (
                ProblemKind::DiskLow,
                "will be refused below",
                self.limit_bytes(),
            ),
            DiskLevel::Full => (
                ProblemKind::DiskFull,
                "are refused until it has",
                self.resume_bytes(),
            ),
        };
        let spare = self.spare_bytes() >> 20;
        let total = self.total_bytes >> 20;
        let limit = limit_bytes >> 20;
        let message = format!(
            "the disk has {spare} of {total} MiB left; writes that need its space {consequence} {limit} MiB"
        );
        Some(Problem::new(kind, message, FIX))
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

    /// Returns the size to which a starting node must shrink its reserve, or `None` if it can start without that space.
    pub fn reserve_bytes_at_start(self) -> Option<u64> {
        // The disk counts as too full for a start if it has less free space than the reserve occupies.
        if self.free_bytes >= self.reserve_bytes {
            return None;
        }

        // Keep a part for another start, unless this one needs all of it.
        let can_keep_part = self.spare_bytes() >= 4 * START_RESERVE_BYTES;
        Some(if can_keep_part {
            START_RESERVE_BYTES
        } else {
            0
        })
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

    /// Whether the old versions of deleted keys make up for the missing space. A version frees up to twice its size,
    /// because its earlier row may not have been compacted yet.
    pub fn can_deletions_free_disk(self, deleted_bytes: u64) -> bool {
        let missing_bytes = self.resume_bytes().saturating_sub(self.spare_bytes());
        2 * deleted_bytes > missing_bytes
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
