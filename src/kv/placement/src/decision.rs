//! Decisions of the placement driver, and their reasons.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::tuning::{DISK_RELIEVE_PERCENT, MAX_BUSY_PERCENT, MAX_READS_PER_S};
use kvorum_types::{NodeId, ShardId};

/// What the driver should do with a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PlacementDecision {
    pub shard: ShardId,
    pub action: PlacementAction,
    /// Why, for operators.
    pub reason: PlacementReason,
}

/// A step that a shard's leader carries out. `{}` prints it for operators, such as "add a replica on node 4".
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PlacementAction {
    /// Adds a replica, removes one, or replaces one with another in a single change. If both fields are
    /// `None`, the leader completes an earlier change that was interrupted.
    ChangeReplicas {
        /// The node that becomes a voter. It may already be a learner.
        add: Option<NodeId>,
        /// The node whose replica is removed: a voter or a learner. This is the leader only if the shard has
        /// no other voter. In this case, the leader transfers the leadership to `add`, and a later decision
        /// removes the old replica.
        remove: Option<NodeId>,
    },
    TransferLeader {
        /// The new leader, which is a voter.
        to: NodeId,
    },
    /// Divides the requests of a busy shard, or splits a shard for an operator.
    Split,
    /// Divides the data of the shard.
    SplitData {
        /// The part of the data before the split key.
        percent: u64,
    },
    /// Merges the shard into its left neighbour.
    Merge {
        /// The left neighbour.
        into: ShardId,
    },
}

impl fmt::Display for PlacementAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ChangeReplicas {
                add: Some(add),
                remove: Some(remove),
            } => {
                write!(f, "move a replica from node {remove} to node {add}")
            }
            Self::ChangeReplicas {
                add: Some(add),
                remove: None,
            } => write!(f, "add a replica on node {add}"),
            Self::ChangeReplicas {
                add: None,
                remove: Some(remove),
            } => {
                write!(f, "remove the replica on node {remove}")
            }
            Self::ChangeReplicas {
                add: None,
                remove: None,
            } => f.write_str("complete the interrupted change of replicas"),
            Self::TransferLeader { to } => write!(f, "transfer the leadership to node {to}"),
            Self::Split | Self::SplitData { percent: 50 } => f.write_str("split the shard in two"),
            Self::SplitData { percent } => {
                write!(f, "split the shard after {percent} % of its data")
            }
            Self::Merge { into } => write!(f, "merge the shard into shard {into}"),
        }
    }
}

/// Why a decision was made. `{}` prints a sentence for operators, such as "node 3 has not replied for 312 s".
///
/// Before a leader's replica can be removed, another node must become the leader. The transfer has the same
/// reason as the removal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, derive_more::Display)]
#[expect(
    missing_docs,
    reason = "the names and the printed sentences describe the fields"
)]
pub enum PlacementReason {
    /// A change of replicas was interrupted, and continues.
    #[display("an earlier change of the replicas was interrupted")]
    InterruptedChange,
    /// A change of replicas was interrupted, and the learner that it had added is not needed.
    #[display("an interrupted change has left a replica on node {node} that is not needed")]
    UnneededLearner { node: NodeId },
    /// The node's data is permanently lost.
    #[display("the data of node {node} is lost")]
    NodeLost { node: NodeId },
    /// The node's replica differs from the other replicas.
    #[display("the replica on node {node} differs from the other replicas")]
    ReplicaDiverged { node: NodeId },
    /// The node's replica must be deleted before the node can receive a snapshot.
    #[display("node {node} has no space for a snapshot next to its outdated replica")]
    ReplicaCrowded { node: NodeId },
    /// The node has a replica, but is not registered.
    #[display("node {node} is not registered in the cluster")]
    NodeNotRegistered { node: NodeId },
    /// The node has not replied for longer than the grace period.
    #[display("node {node} has not replied for {} s", down_ms / 1000)]
    NodeDown { node: NodeId, down_ms: u64 },
    #[display("node {node} is being decommissioned")]
    NodeDecommissioning { node: NodeId },
    /// The node is being drained, so it should not lead any shard.
    #[display("node {node} is being drained")]
    NodeDraining { node: NodeId },
    /// The shard has too few or too many replicas.
    #[display("the number of replicas is {actual} instead of {wanted}")]
    ReplicaCount { actual: usize, wanted: usize },
    /// Two replicas are in one zone, although another zone has none.
    #[display("nodes {node} and {other} are in the same zone, and another zone has no replica")]
    SharedZone { node: NodeId, other: NodeId },
    #[display(
        "the disk of node {node} is {percent} % full, but the limit is {DISK_RELIEVE_PERCENT} %"
    )]
    DiskAlmostFull { node: NodeId, percent: u64 },
    /// A node has at least two replicas more than another one.
    #[display("node {from} has {from_replicas} replicas, but node {to} has {to_replicas}")]
    UnevenReplicas {
        from: NodeId,
        from_replicas: usize,
        to: NodeId,
        to_replicas: usize,
    },
    /// A node stores much more than another one.
    #[display("node {from} stores {} MiB, but node {to} stores {} MiB", from_bytes >> 20, to_bytes >> 20)]
    UnevenData {
        from: NodeId,
        from_bytes: u64,
        to: NodeId,
        to_bytes: u64,
    },
    #[display(
        "node {leader} leads several busy shards, but node {to} has no replica of any busy shard"
    )]
    IdleNode { leader: NodeId, to: NodeId },
    /// A node leads many more shards than another one.
    #[display("node {from} leads {from_leaders} shards, but node {to} leads {to_leaders}")]
    UnevenLeaders {
        from: NodeId,
        from_leaders: usize,
        to: NodeId,
        to_leaders: usize,
    },
    /// The leaders on one node receive many more requests than those on another node.
    #[display(
        "the leaders on node {from} receive {from_per_s} requests/s, but those on node {to} receive {to_per_s}"
    )]
    UnevenLoad {
        from: NodeId,
        from_per_s: u64,
        to: NodeId,
        to_per_s: u64,
    },
    /// The shard is larger than the policy allows.
    #[display("its size is {} MiB, but the limit is {} MiB", bytes.div_ceil(1 << 20), max_bytes >> 20)]
    ShardSize { bytes: u64, max_bytes: u64 },
    /// The shard is too large to distribute the data over all nodes.
    #[display("its size is {} MiB, but each node should lead about {} MiB", bytes >> 20, share_bytes >> 20)]
    ShardShare { bytes: u64, share_bytes: u64 },
    /// Applying the writes of the shard needs most of one core.
    #[display("its writes need {busy_percent} % of a core, but the limit is {MAX_BUSY_PERCENT} %")]
    ShardLoad { busy_percent: u64 },
    /// The shard receives so many reads that more nodes should serve them.
    #[display("it receives {reads_per_s} reads/s, but the limit is {MAX_READS_PER_S}")]
    ShardReads { reads_per_s: u64 },
    /// Neither the load nor the distribution of the data needs the boundary between two shards.
    #[display("one shard is enough for the load and the {} MiB of both", bytes.div_ceil(1 << 20))]
    UnneededBoundary { bytes: u64 },
    #[display("a merge with shard {neighbour} needs the replicas of both on the same nodes")]
    Alignment { neighbour: ShardId },
    /// The leader is far from the timestamp oracle, which delays each write.
    #[display("a round trip from node {node} to the timestamp oracle takes {round_trip_ms} ms")]
    FarFromOracle { node: NodeId, round_trip_ms: u64 },
    /// Two-phase commit costs more than the boundary between two shards saves.
    #[display("{percent} % of the requests are transactions that use both shards")]
    CrossingTransactions { percent: u64 },
}
