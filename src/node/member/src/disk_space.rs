//! The free space of this node's disk, its reserve file, and the other nodes whose disks are full.
//! [`kvorum_health::disk_space`] has the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Duration, Instant};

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
/// Below this free space, even deletions could stop the node.
const MIN_DELETION_BYTES: u64 = 4 << 20;
const FIX: &str = "free or add disk space, or delete keys with `kvorum delete --prefix PREFIX`";

/// Measures the file system of a data directory. Returns `None` if it doesn't report its size. Blocks.
pub fn measure(data_dir: &Path, min_free_bytes: Option<u64>) -> Option<DiskUsage> {
    let stats = file_system()
        .space(data_dir)
        .inspect_err(|error| tracing::debug!(%error, "can't determine the free disk space"));
    let stats = stats.ok().filter(|stats| stats.total_bytes > 0)?;
    Some(DiskUsage {
        total_bytes: stats.total_bytes,
        free_bytes: stats.free_bytes,
        reserve_bytes: file_system()
            .length(&data_dir.join(RESERVE_FILE))
            .unwrap_or(0),
        unapplied_bytes: 0,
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
        return occupy(
            &file,
            current_bytes,
            (size_bytes - current_bytes).min(RESERVE_STEP_BYTES),
        );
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
        let written = occupy(
            &file_system().open(&path, OpenMode::Truncate)?,
            0,
            size_bytes,
        );
        written.and(file_system().remove_file(&path))
    };
    // The free space doesn't show a quota, so the reserve may still exist.
    let probed = probe().or_else(|error| {
        resize_reserve(data_dir, 0)
            .map_err(|_| error)
            .and_then(|()| probe())
    });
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
    if let Some(usage) =
        measure(data_dir, None).filter(|usage| usage.free_bytes < usage.reserve_bytes)
    {
        let kept_bytes = if usage.spare_bytes() >= 4 * START_RESERVE_BYTES {
            START_RESERVE_BYTES
        } else {
            0
        };
        match resize_reserve(data_dir, kept_bytes) {
            Ok(()) => tracing::warn!("the disk is full; starting with the space of the reserve"),
            Err(error) => {
                tracing::warn!(%error, "the disk is full, and the reserve can't be released")
            }
        }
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
    let [spare, total, limit] =
        [usage.spare_bytes(), usage.total_bytes, limit_bytes].map(|bytes| bytes >> 20);
    let message = format!(
        "the disk has {spare} of {total} MiB left; writes that need its space {consequence} {limit} MiB"
    );
    Some(Problem::new(kind, message, FIX))
}

/// What a node with a full disk tells the other nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FullDisk {
    spare_bytes: u64,
    resume_bytes: u64,
    pub pauses_deletions: bool,
}

impl FullDisk {
    /// Checks that a write may go to a replica on `node`, which has this disk.
    pub fn admit(self, node: NodeId, need: SpaceNeed) -> Result<()> {
        match need {
            SpaceNeed::Lasting => {
                Err(Error::disk_full(format!("{}. This attempt wrote nothing: {FIX}", self.describe(node))))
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
    /// The spare space when the disk became full, or when the node last finished freeing space. Deletions may use a
    /// quarter of it.
    pub baseline_bytes: Option<u64>,
}

impl LocalDisk {
    pub fn update(&mut self, usage: Option<DiskUsage>) {
        self.level = usage
            .map(|usage| usage.level(self.level))
            .unwrap_or_default();
        let spare_bytes = usage
            .filter(|_| self.level == DiskLevel::Full)
            .map(DiskUsage::spare_bytes);
        (self.usage, self.baseline_bytes) = (
            usage,
            spare_bytes.map(|spare| self.baseline_bytes.unwrap_or(spare)),
        );
    }

    pub fn if_full(self) -> Option<FullDisk> {
        let usage = self.usage.filter(|_| self.level == DiskLevel::Full)?;
        let pauses_deletions = usage.available_bytes() < MIN_DELETION_BYTES
            || self
                .baseline_bytes
                .is_some_and(|baseline| usage.spare_bytes() < baseline / 4 * 3);
        Some(FullDisk {
            spare_bytes: usage.spare_bytes(),
            resume_bytes: usage.resume_bytes(),
            pauses_deletions,
        })
    }
}

/// What a node knows about disk space. No method waits for a disk.
#[derive(Default)]
pub struct DiskSpace {
    pub own: watch::Sender<LocalDisk>,
    reports: RwLock<BTreeMap<NodeId, (FullDisk, Instant)>>,
}

impl DiskSpace {
    pub fn own(&self) -> LocalDisk {
        *self.own.borrow()
    }

    /// Records the report of a node, which may be this one. `None` means that its disk is not full.
    pub fn record(&self, node: NodeId, disk: Option<FullDisk>) {
        let mut reports = self.reports.write();
        reports.retain(|other, (_, at)| *other != node && at.elapsed() < REPORT_TTL);
        reports.extend(disk.map(|disk| (node, (disk, Instant::now()))));
    }

    /// Returns the running nodes whose disks are full.
    pub fn full_disks(&self) -> Vec<(NodeId, FullDisk)> {
        let reports = self.reports.read();
        reports
            .iter()
            .filter(|(_, (_, at))| at.elapsed() < REPORT_TTL)
            .map(|(node, (disk, _))| (*node, *disk))
            .collect()
    }

    /// Returns the nodes that can store entries, and whose disks are not full.
    pub fn nodes_with_space(&self, multiraft: &MultiRaft) -> BTreeSet<NodeId> {
        let mut nodes = multiraft.storing_nodes();
        for (node, _) in self.full_disks() {
            nodes.remove(&node);
        }
        nodes
    }

    /// Returns the problem of this node's disk, and the other full disks that affect its shards.
    pub fn problems(&self, own_id: NodeId, multiraft: &MultiRaft) -> Vec<Problem> {
        let others = self
            .full_disks()
            .into_iter()
            .filter(|(node, _)| *node != own_id);
        let others = others.filter_map(|(node, disk)| {
            let mut shared = multiraft.groups();
            shared.retain(|group| group.state().descriptor.replicas.contains(&node));
            let with_space = self.nodes_with_space(multiraft);
            if shared
                .iter()
                .any(|group| !is_majority(&with_space, &group.state().descriptor))
            {
                return Some(Problem::new(
                    ProblemKind::DiskFull,
                    disk.describe(node),
                    FIX,
                ));
            }
            let message = format!(
                "{}. Writes continue without this node, but another failure may stop them",
                disk.describe(node)
            );
            (!shared.is_empty()).then(|| Problem::new(ProblemKind::ReducedRedundancy, message, FIX))
        });
        let own = self.own();
        own.usage
            .and_then(|usage| problem(usage, own.level))
            .into_iter()
            .chain(others)
            .collect()
    }
}

/// Whether `nodes` have a majority of a shard's replicas.
pub fn is_majority(nodes: &BTreeSet<NodeId>, shard: &ShardDescriptor) -> bool {
    2 * shard
        .replicas
        .iter()
        .filter(|node| nodes.contains(node))
        .count()
        > shard.replicas.len()
}
