//! The free space of this node's disk, its reserve file, and the other nodes whose disks are full.
//! [`kvorum_health::disk_space`] has the rules.
//!
//! The *reserve* is a file that only occupies space. The node shrinks it when it needs that space, for example to start
//! on a full disk. There are three measures of space:
//!
//! ```text
//! free        what the file system reports
//! available   free, less the space for the log entries that have yet to be applied
//! spare       available, plus the reserve: all that the node can use
//! ```
//!
//! A disk counts as *full* when its spare space is below a limit, so a full disk usually still has some.
//!
//! A write has a *lasting* need for space, and is refused unless a majority of its shard's replicas have space. A deletion
//! has only a *temporary* need, so deletions continue on a full disk. A deletion first writes tombstones, and frees
//! space only later. So deletions pause if they have used a part of the space; see
//! [`DiskUsage::pauses_deletions`].
//!
//! These checks precede the evaluation of a write, so they don't know its size. The leader later
//! [reserves the space](kvorum_multiraft::Group::reserve_disk_space) for its log entry.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bytes::Bytes;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Duration, Instant};

use crate::cluster_map;
use crate::node_context::NodeContext;
use kvorum_health::disk_space::{DiskLevel, DiskUsage, START_RESERVE_BYTES, SpaceNeed};
use kvorum_health::{Problem, ProblemKind};
use kvorum_multiraft::MultiRaft;
use kvorum_platform::fs::{FileHandle, OpenMode, file_system};
use kvorum_types::{Error, NodeId, Result, ShardDescriptor};

const RESERVE_FILE: &str = "reserve";
/// Without `fallocate`, the reserve grows in steps of this size, so that the measurements of the disk continue.
const RESERVE_STEP_BYTES: u64 = 4 << 20;
/// A node starts only if it can write this file.
const PROBE_FILE: &str = "probe";
const PROBE_BYTES: u64 = 1 << 20;
/// A node that has stopped must not block writes, so its last report expires.
const REPORT_TTL: Duration = Duration::from_secs(5);
const DELETION_PAUSE: Duration = Duration::from_millis(250);
const FIX: &str = "free or add disk space, or delete keys with `kvorum delete --prefix PREFIX`";

/// Measures the file system of a data directory. Returns `None` if it doesn't report its size. Blocks.
pub fn measure(data_dir: &Path, min_free_bytes: Option<u64>) -> Option<DiskUsage> {
    let stats = match file_system().space(data_dir) {
        Ok(stats) => stats,
        Err(error) => {
            tracing::debug!(%error, "can't determine the free disk space");
            return None;
        }
    };
    if stats.total_bytes == 0 {
        return None;
    }

    let reserve_bytes = file_system().length(&data_dir.join(RESERVE_FILE));
    Some(DiskUsage {
        total_bytes: stats.total_bytes,
        free_bytes: stats.free_bytes,
        reserve_bytes: reserve_bytes.unwrap_or(0),
        unapplied_bytes: 0,
        log_bytes: 0,
        missing_bytes: 0,
        min_free_bytes,
    })
}

/// Sets the size of the reserve: a file that keeps other programs from taking its space. If the file system can't
/// allocate space in advance, one call adds at most [`RESERVE_STEP_BYTES`]. Blocks.
pub fn resize_reserve(data_dir: &Path, size_bytes: u64) -> std::io::Result<()> {
    let file = file_system().open(&data_dir.join(RESERVE_FILE), OpenMode::Create)?;
    let current_bytes = file.length()?;
    if size_bytes > current_bytes {
        if file.allocate(size_bytes)? {
            return Ok(());
        }
        let step_bytes = (size_bytes - current_bytes).min(RESERVE_STEP_BYTES);
        return occupy(&file, current_bytes, step_bytes);
    }
    file.set_len(size_bytes)?;
    // Some file systems reuse the space only after a sync.
    file.sync_all()
}

/// Writes and syncs bytes that a file system can't compress.
fn occupy(file: &FileHandle, offset: u64, size_bytes: u64) -> std::io::Result<()> {
    let mut contents = vec![0_u8; size_bytes as usize];
    rand::fill(contents.as_mut_slice());
    file.write_all_at(&contents, offset)?;
    file.sync_all()
}

/// Checks that the node can write to its directory. Call this before opening the store: some builds of RocksDB abort
/// the process if they can't. Blocks.
///
/// # Errors
///
/// `Unavailable` if a write fails even without the reserve.
pub fn check_writable(data_dir: &Path) -> Result<()> {
    let path = data_dir.join(PROBE_FILE);
    let probe = || {
        let size_bytes = kvorum_platform::tunable("disk_probe_bytes", PROBE_BYTES);
        let file = file_system().open(&path, OpenMode::Truncate)?;
        let written = occupy(&file, 0, size_bytes);
        drop(file);
        written.and(file_system().remove_file(&path))
    };

    // A quota can be used up although the disk has free space. The reserve then still exists, so release it and try again.
    let mut probed = probe();
    if probed.is_err() && resize_reserve(data_dir, 0).is_ok() {
        probed = probe();
    }
    probed.map_err(|error| {
        Error::unavailable(format!(
            "can't write {} MiB to the data directory {}: {error}. The node has not started, and its data is \
             unchanged. Check that the disk is writable and has free space, and start the node again",
            PROBE_BYTES >> 20,
            data_dir.display()
        ))
    })
}

/// Releases the reserve if the node can't start without it. Call this before the first write to the directory.
pub fn free_space_for_start(data_dir: &Path) {
    let Some(usage) = measure(data_dir, None) else {
        return;
    };
    // The disk counts as too full for a start if it has less free space than the reserve occupies.
    if usage.free_bytes >= usage.reserve_bytes {
        return;
    }

    // Keep a part for another start, unless this one needs all of it.
    let can_keep_part = usage.spare_bytes() >= 4 * START_RESERVE_BYTES;
    let kept_bytes = if can_keep_part {
        START_RESERVE_BYTES
    } else {
        0
    };
    match resize_reserve(data_dir, kept_bytes) {
        Ok(()) => tracing::warn!("the disk is full; starting with the space of the reserve"),
        Err(error) => tracing::warn!(%error, "the disk is full, and the reserve can't be released"),
    }
}

/// Describes a disk that is low on space, or full.
pub fn problem(usage: DiskUsage, level: DiskLevel) -> Option<Problem> {
    let (kind, consequence, limit_bytes) = match level {
        DiskLevel::Normal => return None,
        DiskLevel::Low => (
            ProblemKind::DiskLow,
            "will be refused below",
            usage.limit_bytes(),
        ),
        DiskLevel::Full => (
            ProblemKind::DiskFull,
            "are refused until it has",
            usage.resume_bytes(),
        ),
    };
    let spare = usage.spare_bytes() >> 20;
    let total = usage.total_bytes >> 20;
    let limit = limit_bytes >> 20;
    let message = format!(
        "the disk has {spare} of {total} MiB left; writes that need its space {consequence} {limit} MiB"
    );
    Some(Problem::new(kind, message, FIX))
}

/// What a node with a full disk tells the other nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FullDisk {
    spare_bytes: u64,
    /// The spare space at which the node accepts writes again.
    resume_bytes: u64,
    /// Whether even deletions must wait until the node has freed space.
    pub pauses_deletions: bool,
}

impl FullDisk {
    /// Checks that a write may go to a replica on `node`, which has this disk.
    pub fn admit(self, node: NodeId, need: SpaceNeed) -> Result<()> {
        match need {
            SpaceNeed::Lasting => {
                let description = self.describe(node);
                Err(Error::disk_full(format!("{description}. This attempt wrote nothing: {FIX}")))
            }
            SpaceNeed::Temporary if self.pauses_deletions => Err(Error::overloaded(format!(
                "the disk of node {node} is full, and deletions must wait until the node has freed space. \
                 This attempt wrote nothing: retry. If this continues, free or add disk space"
            ))
            .retry_after(DELETION_PAUSE)),
            SpaceNeed::Temporary => Ok(()),
        }
    }

    fn describe(self, node: NodeId) -> String {
        let spare = self.spare_bytes >> 20;
        let resume = self.resume_bytes >> 20;
        format!(
            "the disk of node {node} is full: it has {spare} MiB left, and writes need {resume} MiB"
        )
    }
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

struct DiskReport {
    disk: FullDisk,
    received: Instant,
}

impl DiskReport {
    fn is_fresh(&self) -> bool {
        self.received.elapsed() < REPORT_TTL
    }
}

/// What a node knows about disk space. No method waits for a disk.
#[derive(Default)]
pub struct DiskSpace {
    pub own: watch::Sender<LocalDisk>,
    reports: RwLock<BTreeMap<NodeId, DiskReport>>,
}

impl DiskSpace {
    pub fn own(&self) -> LocalDisk {
        *self.own.borrow()
    }

    /// Records the report of a node, which may be this one. `None` means that its disk is not full.
    pub fn record(&self, node: NodeId, disk: Option<FullDisk>) {
        let mut reports = self.reports.write();
        reports.retain(|other, report| *other != node && report.is_fresh());
        if let Some(disk) = disk {
            let received = Instant::now();
            reports.insert(node, DiskReport { disk, received });
        }
    }

    /// Returns the running nodes whose disks are full.
    pub fn full_disks(&self) -> Vec<(NodeId, FullDisk)> {
        let reports = self.reports.read();
        let fresh = reports.iter().filter(|(_, report)| report.is_fresh());
        fresh.map(|(node, report)| (*node, report.disk)).collect()
    }

    /// Returns the nodes that can store entries, and whose disks are not full.
    pub fn nodes_with_space(&self, multiraft: &MultiRaft) -> BTreeSet<NodeId> {
        let mut nodes = multiraft.storing_nodes();
        for (node, _) in self.full_disks() {
            nodes.remove(&node);
        }
        nodes
    }

    /// Checks that each shard of a write has a majority with enough space. `needs` is called only if a disk is full.
    ///
    /// # Errors
    ///
    /// The errors of [`FullDisk::admit`].
    pub async fn admit<'k>(
        &self,
        context: &NodeContext,
        needs: impl FnOnce() -> Vec<(&'k Bytes, SpaceNeed)>,
    ) -> Result<()> {
        let mut full_disks = self.full_disks();
        if full_disks.is_empty() {
            return Ok(());
        }

        // Deletions can use up the space between two measurements. So count what this node has logged since the last one.
        let mut own = self.own();
        let log_bytes = context.multiraft().log_bytes();
        own.usage = own.usage.map(|usage| usage.after_log_growth(log_bytes));
        if let Some(disk) = own.if_full() {
            full_disks.retain(|(node, _)| *node != context.record.id);
            full_disks.push((context.record.id, disk));
        }

        // Check the lasting needs first, so that a write doesn't wait for its deletions if it will be refused anyway.
        let mut needs = needs();
        needs.sort_by_key(|(_, need)| *need == SpaceNeed::Temporary);

        let shards = cluster_map::placements(context).await?;
        let with_space = self.nodes_with_space(context.multiraft());
        for (key, need) in needs {
            // The key's shard is the last one that starts at or before it.
            let after = shards.partition_point(|(shard, _)| shard.range.start <= *key);
            let Some((shard, _)) = shards[..after].last() else {
                continue;
            };
            if is_majority(&with_space, shard) {
                continue;
            }

            // The write depends on full disks, so each of them must accept it.
            for (node, disk) in &full_disks {
                if shard.replicas.contains(node) {
                    disk.admit(*node, need)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the problem of this node's disk, and the other full disks that affect its shards.
    pub fn problems(&self, own_id: NodeId, multiraft: &MultiRaft) -> Vec<Problem> {
        let mut problems = Vec::new();
        let own = self.own();
        if let Some(usage) = own.usage {
            problems.extend(problem(usage, own.level));
        }

        for (node, disk) in self.full_disks() {
            if node != own_id {
                problems.extend(self.problem_of_peer(node, disk, multiraft));
            }
        }
        problems
    }

    /// Describes the full disk of another node. Returns `None` if that node shares no shard with this one.
    fn problem_of_peer(
        &self,
        node: NodeId,
        disk: FullDisk,
        multiraft: &MultiRaft,
    ) -> Option<Problem> {
        let mut shared = multiraft.groups();
        shared.retain(|group| group.state().descriptor.replicas.contains(&node));
        if shared.is_empty() {
            return None;
        }

        let description = disk.describe(node);
        let with_space = self.nodes_with_space(multiraft);
        let writes_continue = shared
            .iter()
            .all(|group| is_majority(&with_space, &group.state().descriptor));
        if !writes_continue {
            return Some(Problem::new(ProblemKind::DiskFull, description, FIX));
        }

        let message = format!(
            "{description}. Writes continue without this node, but another failure may stop them"
        );
        Some(Problem::new(ProblemKind::ReducedRedundancy, message, FIX))
    }
}

/// Whether `nodes` have a majority of a shard's replicas.
pub fn is_majority(nodes: &BTreeSet<NodeId>, shard: &ShardDescriptor) -> bool {
    let included = shard.replicas.iter().filter(|node| nodes.contains(node));
    2 * included.count() > shard.replicas.len()
}

#[cfg(test)]
mod tests {
    use super::*;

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
