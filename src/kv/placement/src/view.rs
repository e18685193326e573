//! The state of a cluster, as the placement driver sees it.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::moves::PlannedMove;
use crate::tuning::{MAX_BUSY_PERCENT, MAX_READS_PER_S};
use kvorum_types::{ClusterVersion, NodeId, ShardId};

/// The state of a cluster at one moment.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClusterView {
    /// All registered nodes. If a shard has a replica on an unregistered node, this replica is replaced.
    pub nodes: Vec<PlacementNode>,
    /// All shards.
    pub shards: Vec<PlacementShard>,
    /// False shortly after the driver has started. Some shards may then still be electing their leaders, so
    /// the planner doesn't balance leaderships.
    pub is_settled: bool,
    /// The cluster version. The planner uses only features of this version.
    pub version: ClusterVersion,
}

/// A node that can hold replicas.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PlacementNode {
    pub id: NodeId,
    /// The node's failure domain. Empty if none is configured: the node then counts as a zone of its own.
    pub zone: String,
    /// What the operator has decided about the node.
    pub state: OperatorState,
    /// The time since the node last replied, in milliseconds. `None` if the node replies.
    pub down_ms: Option<u64>,
    /// The size of the node's data in bytes.
    pub store_bytes: u64,
    /// The size up to which the node's data can grow, in bytes. If this is unknown, there is no limit.
    pub capacity_bytes: Option<u64>,
    /// The shortest recent round trip between the node and the timestamp oracle, if it is known.
    pub oracle_round_trip_ms: Option<u64>,
}

impl PlacementNode {
    pub(super) fn accepts_replicas(&self) -> bool {
        self.down_ms.is_none() && self.state == OperatorState::Active
    }
}

kvorum_types::named_enum! {
    /// What an operator has decided about a node.
    ///
    /// This type is stored. Add new variants only at the end, and don't reorder or remove any.
    #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum OperatorState {
        /// The node holds replicas and leads shards.
        #[default]
        Active = "active",
        /// Other nodes take over the node's leaderships, for example before a restart. The node keeps its
        /// replicas, but receives no new ones.
        Draining = "draining",
        /// The node's replicas move to other nodes, so that it can be removed from the cluster.
        Decommissioning = "decommissioning",
        /// The node's data is permanently lost. Its replicas are replaced immediately.
        Lost = "lost",
    }
}

impl fmt::Display for OperatorState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A change of a shard's replicas that has failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FailedChange {
    /// The node that should have received a replica. Other nodes are preferred for new replicas of the shard.
    pub add: Option<NodeId>,
    /// Whether the change failed only a few seconds ago. The planner then skips this shard, so that other
    /// shards can change instead.
    pub is_recent: bool,
}

/// The replicas of a shard.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PlacementShard {
    pub id: ShardId,
    /// The nodes with voting replicas. If `is_joint` is true, this includes both the old and the new voters.
    pub voters: Vec<NodeId>,
    /// The nodes with replicas that don't vote.
    pub learners: Vec<NodeId>,
    /// Whether the shard is in joint consensus: a change of its voters has begun, but is not complete.
    pub is_joint: bool,
    pub leader: Option<NodeId>,
    /// Whether the shard has had no leader for much longer than an election takes. The planner then no longer waits for
    /// its report.
    pub is_stalled: bool,
    /// Whether a change of the shard's replicas is in progress. Must be true as soon as the shard's leader
    /// has accepted a change, so that the same change isn't planned twice.
    pub is_changing: bool,
    /// Whether the change in progress is a split.
    pub is_splitting: bool,
    /// The last failed change, if it failed within the last few minutes.
    pub failed: Option<FailedChange>,
    /// The last move that was planned. It may have ended long ago.
    pub last_move: Option<PlannedMove>,
    /// The size of the shard's current values in bytes.
    pub bytes: u64,
    /// An estimate of the size of its old versions and its changelog, in bytes.
    pub old_bytes: u64,
    /// Whether the shard can be split. False if its leader has found no key at which this is possible.
    pub can_split: bool,
    /// The CPU time that the leader needs to evaluate and apply writes, as a percentage of one core. 0 if a split
    /// would not divide the load.
    pub busy_percent: u64,
    /// The number of reads per second that reach the leader. 0 if a split would not divide the load.
    pub reads_per_s: u64,
    /// The part of `requests_per_s` that consists of writes.
    pub writes_per_s: u64,
    /// The number of reads and writes per second that reach the leader. `None` until the leader has measured it.
    pub requests_per_s: Option<u64>,
    /// The nodes whose replicas differ from the majority.
    pub diverged: Vec<NodeId>,
    /// The nodes that need a snapshot, and have space for it only without their outdated replica.
    pub crowded: Vec<NodeId>,
    /// Whether an automatic split has created the shard.
    pub is_automatic: bool,
    /// The left neighbour, if the shard may be merged into it automatically. `None` if the boundary between
    /// the shards is new or was chosen by an operator.
    pub merge_into: Option<ShardId>,
    /// The transactions per second that use both this shard and `merge_into`. Measured only if their load would
    /// otherwise [prevent the merge](Self::is_too_busy_with).
    pub crossing_per_s: u64,
    /// Whether the load is high, but no split would divide it.
    pub is_indivisible: bool,
}

impl PlacementShard {
    /// Returns the disk space that a replica uses, in bytes.
    pub(super) fn replica_bytes(&self) -> u64 {
        self.bytes.saturating_add(self.old_bytes)
    }

    /// Returns whether the load is more than a third of that at which a shard is split.
    pub(super) fn is_loaded(&self) -> bool {
        self.busy_percent > MAX_BUSY_PERCENT / 3 || self.reads_per_s > MAX_READS_PER_S / 3
    }

    /// Returns whether the load of both shards together would be close to that at which a shard is split.
    pub fn is_too_busy_with(&self, other: &Self) -> bool {
        self.is_indivisible
            || other.is_indivisible
            || self.busy_percent + other.busy_percent > MAX_BUSY_PERCENT * 2 / 3
            || self.reads_per_s + other.reads_per_s > MAX_READS_PER_S * 2 / 3
    }

    /// Returns whether the load is unknown, but will soon be measured.
    pub(super) fn awaits_load(&self) -> bool {
        self.requests_per_s.is_none() && !self.is_stalled
    }

    /// Returns the shard as it would be with a percentage of its data.
    pub(super) fn part(&self, percent: u64) -> Self {
        Self {
            bytes: self.bytes * percent / 100,
            old_bytes: self.old_bytes * percent / 100,
            ..self.clone()
        }
    }

    /// Creates a shard whose leader has not reported anything.
    pub fn new(id: ShardId, voters: Vec<NodeId>) -> Self {
        Self {
            id,
            voters,
            ..Self::default()
        }
    }
}
