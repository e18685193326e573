//! The state of a node's own disk, which also depends on earlier measurements.

use std::time::Duration;

use crate::tuning::{MEASUREMENT_INTERVAL, NEAR_BYTES, NEAR_INTERVAL};
use crate::writes::FullDisk;
use crate::{DiskLevel, DiskUsage};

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

/// The last measurement of this node's disk.
#[derive(Clone, Copy, Default)]
pub struct LocalDisk {
    pub usage: Option<DiskUsage>,
    pub level: DiskLevel,
    /// The highest [`DiskUsage::usable_bytes`] since the disk became full, or since the node last finished freeing
    /// space. It limits the deletions.
    baseline_bytes: u64,
    /// Whether a shard commits without this node, whose replica is too far behind to discard its old versions. Further
    /// deletions would then only use up the space for compactions.
    pub is_left_behind: bool,
}

impl LocalDisk {
    /// Stores a new measurement.
    pub fn update(&mut self, usage: Option<DiskUsage>) {
        self.usage = usage;
        self.level = usage
            .map(|usage| usage.level(self.level))
            .unwrap_or_default();

        self.baseline_bytes = match usage {
            Some(usage) if self.level == DiskLevel::Full => {
                self.baseline_bytes.max(usage.usable_bytes())
            }
            _ => 0,
        };
    }

    /// Lets paused deletions continue, after the node has freed what it can.
    pub fn reset_baseline(&mut self) {
        self.baseline_bytes = 0;
        self.update(self.usage);
    }

    /// See [`DiskUsage::kept_bytes`]. Returns 0 if the space is unknown.
    pub fn kept_bytes(self) -> u64 {
        match self.usage {
            // An exhausted disk lacks this space anyway, and only deletions can free it.
            Some(usage) if self.is_left_behind && !usage.is_exhausted() => usage.compaction_bytes(),
            Some(usage) => usage.kept_bytes(self.baseline_bytes),
            None => 0,
        }
    }

    pub fn pressure(self) -> DiskPressure {
        if self.level != DiskLevel::Full {
            DiskPressure::Normal
        } else if self.usage.is_some_and(DiskUsage::is_exhausted) {
            DiskPressure::Exhausted
        } else {
            DiskPressure::Full
        }
    }

    /// Returns the time until the next measurement.
    pub fn measurement_interval(self) -> Duration {
        let is_nearly_full = self.usage.is_some_and(|usage| {
            usage.spare_bytes().saturating_sub(NEAR_BYTES) < usage.limit_bytes()
        });
        if is_nearly_full {
            NEAR_INTERVAL
        } else {
            MEASUREMENT_INTERVAL
        }
    }

    /// Whether a compaction that keeps `kept_bytes` fits on the disk. The engine compacts a few files at a time, so it
    /// never needs space for all of a large range.
    pub fn fits_compaction(self, kept_bytes: u64) -> bool {
        let Some(usage) = self.usage else {
            return true;
        };
        let needed_bytes = kept_bytes.min(16 * usage.table_file_bytes());
        needed_bytes <= usage.available_bytes()
    }

    /// Returns the report for the other nodes, or `None` if the disk is not full.
    pub fn if_full(self) -> Option<FullDisk> {
        if self.level != DiskLevel::Full {
            return None;
        }
        let usage = self.usage?;
        Some(FullDisk {
            spare_bytes: usage.spare_bytes(),
            resume_bytes: usage.resume_bytes(),
            pauses_deletions: usage.pauses_deletions(self.baseline_bytes),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tuning::START_RESERVE_BYTES;

    #[test]
    fn a_node_that_is_left_behind_keeps_the_space_for_a_compaction() {
        let kept_mib = |free_mib: u64, is_left_behind| {
            let mut disk = LocalDisk {
                is_left_behind,
                ..LocalDisk::default()
            };
            disk.update(Some(DiskUsage {
                total_bytes: 200 << 20,
                free_bytes: free_mib << 20,
                reserve_bytes: START_RESERVE_BYTES,
                unapplied_bytes: 0,
                log_bytes: 0,
                missing_bytes: 0,
                min_free_bytes: None,
            }));
            disk.kept_bytes() >> 20
        };
        assert_eq!([kept_mib(14, false), kept_mib(14, true)], [9, 12]);
        assert_eq!(kept_mib(8, true), 3, "the disk is exhausted");
    }
}
