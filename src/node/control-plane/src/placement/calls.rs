//! The calls between nodes about the placement of replicas.
//!
//! The *placement driver* runs on the leader of the system shard. It combines a report from each node into a *cluster
//! report*, and sends commands to the leaders of shards.
//!
//! In a merge, the right shard is *frozen*, so that it refuses all requests, and its left neighbour then *absorbs* it.
//! The leader of the right shard takes these steps:
//!
//! ```text
//! 1. PREPARE_FREEZE to each replica    it catches up and syncs its rows, so that the freeze is short
//! 2. freeze the shard
//! 3. CONFIRM_FREEZE to each replica    it has applied the freeze, and serves no request even after a crash
//! 4. ABSORB to the neighbour's leader  if step 3 fails or the neighbour refuses, the shard is unfrozen
//! ```
//!
//! If the merge is interrupted, the shard stays frozen. After the deadline of the merge, the nodes with a frozen
//! replica learn the outcome with `FIND_MERGE`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Duration;

use super::load::ShardLoad;
use crate::tuning::REMOVAL_VOTE_TIMEOUT;
use kvorum_context::candidates::{CallTimeout, Candidates};
use kvorum_member::Member;
use kvorum_multiraft::{CopyProgress, LogId, RemovalVote};
use kvorum_placement::{FailedChange, PlacementAction};
use kvorum_protocol::v1;
use kvorum_replica::peer_call::{CallKind, PeerCall, Protobuf};
use kvorum_shard::RowsChecksum;
use kvorum_types::{
    ClusterVersion, Epoch, KeyRange, NodeId, NodeRecord, Result, ShardDescriptor, ShardId,
    Timestamp,
};

/// Requests a [`NodeReport`]. Every node can answer.
pub const REPORT: PeerCall<ReportRequest, NodeReport> = PeerCall::new(CallKind::Report);
/// Creates an empty replica on the node that receives the call.
pub const CREATE_REPLICA: PeerCall<NewReplica, ()> = PeerCall::new(CallKind::CreateReplica);
/// Sends a [`PlacementCommand`] to the leader of a shard.
pub const COMMAND: PeerCall<PlacementCommand, ()> = PeerCall::new(CallKind::PlacementCommand);
/// Asks the leader of a shard whether a node was removed from the shard's group. If so, the reply has the leader's Raft
/// vote, which the removed node must store. Otherwise, it is `None`.
pub const REMOVAL_VOTE: PeerCall<RemovalQuery, Option<RemovalVote>> =
    PeerCall::new(CallKind::RemovalVote);
/// Tells a node that its replica of a shard was probably removed from the group.
pub const REMOVED: PeerCall<ShardId, ()> = PeerCall::new(CallKind::Removed);
/// Returns the state of the placement. Only the leader of the system shard can answer.
pub const GET_PLACEMENT: PeerCall<(), Protobuf<v1::GetPlacementReply>> =
    PeerCall::new(CallKind::GetPlacement);
/// Changes the state of a node or the settings of the placement driver, moves a replica, or splits or merges
/// shards. Only the leader of the system shard can answer.
pub const CHANGE_PLACEMENT: PeerCall<
    Protobuf<v1::ChangePlacementRequest>,
    Protobuf<v1::ChangePlacementReply>,
> = PeerCall::new(CallKind::ChangePlacement);
/// Asks a node to apply the log of a shard up to a closed timestamp, and to sync its rows.
pub const PREPARE_FREEZE: PeerCall<FreezePoint, ()> = PeerCall::new(CallKind::PrepareFreeze);
/// Asks a node to confirm that its replica of a shard is frozen.
pub const CONFIRM_FREEZE: PeerCall<FreezePoint, ()> = PeerCall::new(CallKind::ConfirmFreeze);
/// Sends the state of a frozen shard to the leader of its left neighbour, which absorbs the shard. The reply is
/// `None` on success. If the shard was certainly not absorbed, the reply is the reason.
pub const ABSORB: PeerCall<AbsorbRequest, Option<String>> = PeerCall::new(CallKind::Absorb);
/// Asks whether a shard was absorbed by another one.
pub const FIND_MERGE: PeerCall<MergeStatusRequest, MergeOutcome> =
    PeerCall::new(CallKind::FindMerge);
/// Asks a node for a checksum of its replica of a shard.
pub const CHECKSUM: PeerCall<ComparedRecords, RowsChecksum> = PeerCall::new(CallKind::Checksum);
/// Tells a node that its replica of a shard differs from the other replicas.
pub const DIVERGED: PeerCall<ShardId, ()> = PeerCall::new(CallKind::Diverged);
/// Tells a node that the replicas of a shard differ, and that no majority has the same data.
pub const DISPUTED: PeerCall<ShardId, ()> = PeerCall::new(CallKind::Disputed);
/// Asks the leader of a shard for the percentage of its writes whose transactions continue in the next shard, with this range.
pub const CROSSING: PeerCall<(ShardId, KeyRange), u64> = PeerCall::new(CallKind::Crossing);
/// Tells a node to store a new cluster version.
pub const STORE_VERSION: PeerCall<ClusterVersion, ()> = PeerCall::new(CallKind::StoreVersion);
/// Like [`GET_PLACEMENT`], but returns the driver's last cluster report instead of making a new one.
///
/// The request is the time of the report that the caller already has, in Unix milliseconds. The reply is `None` if that
/// is still the last report. Otherwise, it is the time of the last report, and this report.
pub const LAST_REPORT: PeerCall<u64, Option<(u64, Protobuf<v1::GetPlacementReply>)>> =
    PeerCall::new(CallKind::LastReport);
/// Marks a damaged node as lost. Only the leader of the system shard can answer.
pub const RETIRE: PeerCall<NodeRecord, ()> = PeerCall::new(CallKind::Retire);

/// Returns the redundancy as it concerns a node. Only the leader of the system shard can answer.
pub const REDUNDANCY: PeerCall<RedundancyRequest, kvorum_placement::Redundancy> =
    PeerCall::new(CallKind::Redundancy);

kvorum_replica::peer_calls!(
    REPORT,
    CREATE_REPLICA,
    COMMAND,
    REMOVAL_VOTE,
    REMOVED,
    GET_PLACEMENT,
    CHANGE_PLACEMENT,
    PREPARE_FREEZE,
    CONFIRM_FREEZE,
    ABSORB,
    FIND_MERGE,
    CHECKSUM,
    DIVERGED,
    DISPUTED,
    CROSSING,
    STORE_VERSION,
    LAST_REPORT,
    RETIRE,
    REDUNDANCY
);

/// The request of [`CREATE_REPLICA`].
#[derive(Serialize, Deserialize)]
pub struct NewReplica {
    pub shard: ShardId,
    pub range: KeyRange,
}

/// The request of [`REMOVAL_VOTE`].
#[derive(Serialize, Deserialize)]
pub struct RemovalQuery {
    pub shard: ShardId,
    /// The node that may have been removed.
    pub node: NodeId,
    /// The last log entry of its replica.
    pub last_entry: Option<LogId>,
}

/// The request of [`PREPARE_FREEZE`] and [`CONFIRM_FREEZE`].
#[derive(Serialize, Deserialize)]
pub struct FreezePoint {
    pub shard: ShardId,
    /// The replica must have applied all writes up to this timestamp.
    pub at: Timestamp,
}

/// The request of [`ABSORB`].
#[derive(Serialize, Deserialize)]
pub struct AbsorbRequest {
    /// The left neighbour.
    pub into: ShardId,
    /// The encoded state of the frozen shard.
    pub state: Bytes,
}

/// The request of [`REDUNDANCY`].
#[derive(Serialize, Deserialize)]
pub struct RedundancyRequest {
    pub node: NodeId,
    /// The maximum age of the cluster report on which the answer is based.
    pub max_age: Duration,
}

/// The request of [`REPORT`].
#[derive(Serialize, Deserialize)]
pub struct ReportRequest {
    /// All nodes of the cluster.
    pub nodes: Vec<NodeRecord>,
    /// All nodes that were removed from the cluster.
    pub removed: Vec<NodeId>,
}

/// The state of a node, as far as it matters for placement.
///
/// Nodes exchange this report before they agree on a cluster version, so its fields must not change. Send new
/// information in a new call.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct NodeReport {
    pub store_bytes: u64,
    /// See [`PlacementNode::capacity_bytes`](kvorum_placement::PlacementNode::capacity_bytes).
    pub capacity_bytes: Option<u64>,
    /// The newest cluster version that the node supports.
    pub max_version: ClusterVersion,
    /// The shards with a replica on this node, even if the replica has no data yet.
    pub replicas: Vec<ShardId>,
    /// The shards whose replicas on this node differ from the other replicas.
    pub diverged: Vec<ShardId>,
    /// See [`Group::is_crowded`](kvorum_multiraft::Group::is_crowded).
    pub crowded: Vec<ShardId>,
    /// See [`MultiRaft::serving_shards`](kvorum_multiraft::MultiRaft::serving_shards).
    pub serving: BTreeSet<ShardId>,
    pub is_damaged: bool,
    /// The approximate size of each replica in bytes, by its shard and epoch.
    pub sizes: BTreeMap<(ShardId, Epoch), u64>,
    /// The shards that this node leads.
    pub led: Vec<ShardReport>,
}

/// The state of a shard, as known to its leader.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct ShardReport {
    pub descriptor: ShardDescriptor,
    pub term: u64,
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    pub is_joint: bool,
    /// Whether the leader is carrying out a command, or the shard is frozen.
    pub is_changing: bool,
    /// Whether this command is a split.
    pub is_splitting: bool,
    /// The last failed command, if it failed within the last few minutes.
    pub failed: Option<FailedChange>,
    /// The error message of this failure, unless a later command has begun.
    pub last_error: Option<String>,
    /// See [`PlacementShard::old_bytes`](kvorum_placement::PlacementShard::old_bytes).
    pub old_bytes: u64,
    /// See [`PlacementShard::can_split`](kvorum_placement::PlacementShard::can_split).
    pub can_split: bool,
    /// See [`ShardState::is_start_fixed`](kvorum_shard::ShardState::is_start_fixed).
    pub is_start_fixed: bool,
    /// The age of the boundary at the end of the range.
    pub end_age_ms: u64,
    pub load: ShardLoad,
    /// The snapshots that the leader is sending.
    pub copies: Vec<CopyProgress>,
}

/// A command from the placement driver to the leader of a shard.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct PlacementCommand {
    pub shard: ShardId,
    pub action: PlacementAction,
    /// The first key of the new shard, if the action is a split, and an operator has chosen the key.
    pub split_at: Option<Bytes>,
    /// Whether an operator has requested the action.
    pub by_operator: bool,
}

/// What happened to a frozen shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MergeOutcome {
    /// Another shard has absorbed it.
    Absorbed,
    /// No shard has absorbed it, and none will.
    Separate,
}

/// Asks whether a shard was absorbed.
#[derive(Serialize, Deserialize)]
pub struct MergeStatusRequest {
    pub shard: ShardId,
    /// The first key of the shard.
    pub start: Bytes,
    /// A time at which the shard existed. If the boundary at `start` was created after this time, the shard was
    /// absorbed in between.
    pub existed_at: Timestamp,
    /// After this time, the shard can't be absorbed any more.
    pub deadline: Timestamp,
}

/// Determines which records are compared.
#[derive(Serialize, Deserialize)]
pub struct ComparedRecords {
    pub shard: ShardId,
    pub range: KeyRange,
    pub at: Timestamp,
    /// A replica that has applied the log up to this index has all records up to `at`.
    pub index: u64,
}

/// Asks the leader of a shard whether this node was removed from the shard's group. If so, returns the
/// leader's Raft vote; see [`Group::removal_vote`](kvorum_multiraft::Group::removal_vote). Otherwise, returns
/// `None`.
///
/// # Errors
///
/// `Unavailable` or `Moved` if the leader can't be found.
pub async fn ask_removal_vote(member: &Member, shard: ShardId) -> Result<Option<RemovalVote>> {
    let own = member.multiraft().group(shard);
    let query = RemovalQuery {
        shard,
        node: member.record.id,
        last_entry: own.and_then(|group| group.last_entry()),
    };
    let candidates = Candidates {
        nodes: member.multiraft().peers().ids(),
        limit: CallTimeout::Each(REMOVAL_VOTE_TIMEOUT),
        follow_hints: true,
    };
    let ask = |node, timeout| REMOVAL_VOTE.send(member.multiraft(), node, &query, timeout);
    candidates
        .try_each("this node knows no other node", ask)
        .await
}
