//! The calls between nodes about the placement of replicas.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Duration;

use super::capacity::DiskCapacity;
use super::changes::ReplicaChanges;
use kvorum_core::placement::{FailedChange, PlacementAction};
use kvorum_node::candidates::{Candidates, TimeLimit};
use kvorum_node::member::Member;
use kvorum_raft::Vote;
use kvorum_raft::task;
use kvorum_storage::mvcc;
use kvorum_types::codec;
use kvorum_types::{ClusterVersion, Error, KeyRange, NodeId, NodeRecord, Result, ShardDescriptor, ShardId};

/// Requests a [`NodeReport`]. Every node can answer.
pub const REPORT: u32 = 8;
/// Creates an empty replica on the node that receives the call. The body contains the ID and the range of the
/// shard.
pub const CREATE_REPLICA: u32 = 9;
/// Sends a [`PlacementOrder`] to the leader of a shard.
pub const ORDER: u32 = 10;
/// Asks the leader of a shard whether a node was removed from the shard's group.
pub const REMOVAL_VOTE: u32 = 11;
/// Tells a node that its replica of a shard was probably removed from the group.
pub const REMOVED: u32 = 12;
/// Returns the state of the placement. Only the leader of the system shard can answer.
pub const GET_PLACEMENT: u32 = 13;
/// Changes the state of a node or the settings of the placement driver, moves a replica, or splits or merges
/// shards. Only the leader of the system shard can answer.
pub const CHANGE_PLACEMENT: u32 = 14;
/// Asks a node to confirm that its replica of a shard is frozen.
pub const CONFIRM_FREEZE: u32 = 15;
/// Sends the state of a frozen shard to the leader of its left neighbour, which absorbs the shard.
pub const ABSORB: u32 = 16;
/// Asks whether a shard was absorbed by another one.
pub const FIND_MERGE: u32 = 17;
/// Asks a node for a checksum of its replica of a shard.
pub const CHECKSUM: u32 = 18;
/// Tells a node that its replica of a shard differs from the other replicas.
pub const DIVERGED: u32 = 19;
/// Tells a node to store a new cluster version.
pub const STORE_VERSION: u32 = 20;
/// Like [`GET_PLACEMENT`], but returns the driver's last survey instead of making a new one. The body contains the time
/// of the survey that the caller already has.
pub const LAST_SURVEY: u32 = 31;
/// Marks a damaged node as lost. The body contains its record. Only the leader of the system shard can answer.
pub const RETIRE: u32 = 80;

const REMOVAL_VOTE_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether this is the ID of a call about placement.
pub const fn is_call(kind: u32) -> bool {
    matches!(kind, REPORT..=STORE_VERSION | LAST_SURVEY | RETIRE)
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
    /// See [`PlacementNode::capacity_bytes`](kvorum_core::placement::PlacementNode::capacity_bytes).
    pub capacity_bytes: Option<u64>,
    /// The newest cluster version that the node supports.
    pub max_version: ClusterVersion,
    /// The shards with a replica on this node, even if the replica has no data yet.
    pub replicas: Vec<ShardId>,
    /// The shards whose replicas on this node differ from the other replicas.
    pub diverged: Vec<ShardId>,
    /// See [`Host::serving_shards`](kvorum_raft::Host::serving_shards).
    pub serving: BTreeSet<ShardId>,
    pub is_damaged: bool,
    /// The shards that this node leads.
    pub led: Vec<LedShard>,
}

/// The state of a shard, as known to its leader.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct LedShard {
    pub descriptor: ShardDescriptor,
    pub term: u64,
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    pub is_joint: bool,
    /// Whether the leader is carrying out an order, or the shard is frozen.
    pub is_changing: bool,
    /// Whether this order is a split.
    pub is_splitting: bool,
    /// The last failed order, if it failed within the last few minutes.
    pub failed: Option<FailedChange>,
    /// The error message of this failure, unless a later order has begun.
    pub last_error: Option<String>,
    /// The approximate size of the latest versions of all keys in the shard, in bytes.
    pub size_bytes: u64,
    /// See [`PlacementShard::old_bytes`](kvorum_core::placement::PlacementShard::old_bytes).
    pub old_bytes: u64,
    /// See [`PlacementShard::can_split`](kvorum_core::placement::PlacementShard::can_split).
    pub can_split: bool,
    /// See [`ShardState::is_start_fixed`](kvorum_core::shard::ShardState::is_start_fixed).
    pub is_start_fixed: bool,
    /// The age of the boundary at the end of the range.
    pub end_age_ms: u64,
    /// See [`PlacementShard::requests_per_s`](kvorum_core::placement::PlacementShard::requests_per_s).
    pub requests_per_s: Option<u64>,
    /// See [`PlacementShard::reads_per_s`](kvorum_core::placement::PlacementShard::reads_per_s).
    pub reads_per_s: u64,
    /// See [`PlacementShard::writes_per_s`](kvorum_core::placement::PlacementShard::writes_per_s).
    pub writes_per_s: u64,
    /// See [`PlacementShard::busy_percent`](kvorum_core::placement::PlacementShard::busy_percent).
    pub busy_percent: u64,
}

/// An order of the placement driver to the leader of a shard.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct PlacementOrder {
    pub shard: ShardId,
    pub action: PlacementAction,
    /// The first key of the new shard, if the action is a split, and an operator has chosen the key.
    pub split_at: Option<Bytes>,
    /// Whether an operator has requested the action.
    pub by_operator: bool,
}

/// Blocks while the changes are synced.
fn update_peers(member: &Member, nodes: &[NodeRecord], removed: &[NodeId]) -> Result<()> {
    for node in member.host().peers().forget(removed)? {
        tracing::info!(%node, "a node was removed from the cluster");
    }
    for node in nodes.iter().filter(|node| !removed.contains(&node.id)) {
        if let Err(error) = member.host().add_peer(node) {
            tracing::debug!(node = %node.id, %error, "can't update the record of a node");
        }
    }
    if removed.contains(&member.record().id) {
        member.set_removed();
    }
    Ok(())
}

/// Answers a request for a report. Also updates this node's list of the other nodes.
pub async fn report(
    member: &Arc<Member>,
    changes: &ReplicaChanges,
    disk: &DiskCapacity,
    body: &[u8],
) -> Result<Bytes> {
    let ReportRequest { nodes, removed } = codec::decode(body, "a request for a placement report")?;
    let updated = Arc::clone(member);
    task::spawn_blocking(move || update_peers(&updated, &nodes, &removed))
        .await
        .map_err(|error| Error::unavailable(format!("storing the other nodes was interrupted: {error}")))??;
    let table_bytes = member.host().store_bytes();
    // The log counts in whole MiB, so that a few entries don't decide which node receives a replica.
    let store_bytes = table_bytes + (member.host().log_bytes() >> 20 << 20);
    let capacity_bytes = disk.bytes(member.disk().own().usage, store_bytes);
    let groups = member.host().groups().into_iter();
    let led = groups.filter(|group| group.leadership().token().is_some()).map(|group| {
        let (members, state) = (group.members(), group.state());
        let descriptor = ShardDescriptor { range: state.stored_range().clone(), ..state.descriptor.clone() };
        let now = member.timestamps().newest_seen();
        let replica = member.replicas().of(group.id());
        let load = replica.map(|replica| changes.load(&replica)).unwrap_or_default();
        let size_bytes = mvcc::approximate_bytes(&**group.engine(), &descriptor.range);
        LedShard {
            size_bytes,
            old_bytes: disk.old_bytes(&state, table_bytes),
            can_split: changes.can_split(group.id(), size_bytes),
            descriptor,
            term: group.status().term,
            voters: members.voters,
            learners: members.learners,
            is_joint: members.is_joint,
            is_changing: changes.running(group.id()).is_some() || state.frozen.is_some(),
            is_start_fixed: state.is_start_fixed,
            end_age_ms: now.ms().saturating_sub(state.end_since.ms()),
            requests_per_s: load.requests_per_s,
            reads_per_s: load.reads_per_s,
            writes_per_s: load.writes_per_s,
            busy_percent: load.busy_percent,
            is_splitting: changes.running(group.id()) == Some(PlacementAction::Split),
            failed: changes.failed(group.id()),
            last_error: changes.last_error(group.id()),
        }
    });
    let led = led.collect();
    let max_version = member.host().version().max();
    let all = member.host().all_groups();
    let replicas = all.iter().map(|group| group.id()).collect();
    let diverged =
        all.iter().filter(|group| group.replica().has_diverged()).map(|group| group.id()).collect();
    let (serving, is_damaged) = (member.host().serving_shards(), member.host().damage().is_some());
    Ok(codec::encode(&NodeReport {
        store_bytes,
        capacity_bytes,
        max_version,
        replicas,
        diverged,
        serving,
        is_damaged,
        led,
    })
    .into())
}

pub fn decode_shard(body: &[u8]) -> Result<ShardId> {
    codec::decode(body, "the id of a shard")
}

pub fn decode_new_replica(body: &[u8]) -> Result<(ShardId, KeyRange)> {
    codec::decode(body, "a request to create a replica")
}

pub fn decode_order(body: &[u8]) -> Result<PlacementOrder> {
    codec::decode(body, "an order of the placement driver")
}

pub async fn answer_removal_vote(member: &Arc<Member>, body: &[u8]) -> Result<Bytes> {
    let (shard, node): (ShardId, NodeId) = codec::decode(body, "a question about the members of a shard")?;
    let group = member.host().group(shard).ok_or_else(|| {
        Error::unavailable(format!("node {} has no replica of shard {shard}", member.record().id))
    })?;
    Ok(codec::encode(&group.removal_vote(node).await?).into())
}

/// Asks the leader of a shard whether this node was removed from the shard's group. If so, returns the
/// leader's Raft vote; see [`Group::removal_vote`](kvorum_raft::Group::removal_vote). Otherwise, returns
/// `None`.
///
/// # Errors
///
/// `Unavailable` or `Moved` if the leader can't be found.
pub async fn ask_removal_vote(member: &Member, shard: ShardId) -> Result<Option<Vote>> {
    let own = member.record().id;
    let body = Bytes::from(codec::encode(&(shard, own)));
    let nodes = member.host().peers().all().into_iter().map(|peer| peer.id).collect();
    let reply = Candidates { nodes, limit: TimeLimit::Each(REMOVAL_VOTE_TIMEOUT), follow_hints: true }
        .try_each("this node knows no other node", |node, timeout| {
            member.host().call(node, REMOVAL_VOTE, body.clone(), timeout)
        })
        .await?;
    codec::decode(&reply, "a reply about the members of a shard")
}
