//! What a node knows about its own disk, and about the full disks of other nodes. [`kvorum_disk_policy`] has the rules, and
//! `kvorum_control_plane::disk` takes the measurements.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::NodeContext;
use crate::cluster_map;
use kvorum_disk_policy::LocalDisk;
use kvorum_disk_policy::tuning::REPORT_TTL;
use kvorum_disk_policy::writes::{self, FullDisk, SpaceNeed, is_majority};
use kvorum_health::Problem;
use kvorum_multiraft::MultiRaft;
use kvorum_replica::peer_call::{CallKind, PeerCall};
use kvorum_types::{NodeId, Result};

/// Reports whether the disk of a node is full. The request has the id of the sending node, and `None` if its disk is
/// not full.
pub const CALL: PeerCall<(NodeId, Option<FullDisk>), ()> = PeerCall::new(CallKind::DiskState);

kvorum_replica::peer_calls!(CALL);

/// Handles [`CALL`].
pub async fn answer(space: Arc<DiskSpace>, (node, disk): (NodeId, Option<FullDisk>)) -> Result<()> {
    space.record(node, disk);
    Ok(())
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
    /// The errors of [`writes::admit`].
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

        let needs = needs();
        let shards = cluster_map::placements(context).await?;
        let shard_of = |key: &Bytes| {
            // The key's shard is the last one that starts at or before it.
            let after = shards.partition_point(|(shard, _)| shard.range.start <= *key);
            shards[..after].last().map(|(shard, _)| shard)
        };
        let with_space = self.nodes_with_space(context.multiraft());
        writes::admit(needs, shard_of, &with_space, &full_disks)
    }

    /// Returns the problem of this node's disk, and the other full disks that affect its shards.
    pub fn problems(&self, own_id: NodeId, multiraft: &MultiRaft) -> Vec<Problem> {
        let mut problems = Vec::new();
        let own = self.own();
        if let Some(usage) = own.usage {
            problems.extend(usage.problem(own.level));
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

        let with_space = self.nodes_with_space(multiraft);
        let writes_continue = shared
            .iter()
            .all(|group| is_majority(&with_space, &group.state().descriptor));
        Some(disk.problem(node, writes_continue))
    }
}
