//! Calls about the system shard.

use serde::{Deserialize, Serialize};

use kvorum_multiraft::LeaderReply;
use kvorum_protocol::v1::GetMapReply;
use kvorum_replica::peer_call::{CallKind, PeerCall, Protobuf};
use kvorum_replica::timestamps::Allocation;
use kvorum_types::{NodeId, Operation, Outcome, RequestId};

#[derive(Serialize, Deserialize)]
pub struct TimestampRequest {
    pub count: u64,
    /// The requesting node, if it has a replica of the system shard, and can therefore confirm the leader.
    pub witness: Option<NodeId>,
}

/// Allocates a number of timestamps at the leader of the system shard.
pub const ALLOCATE_TIMESTAMPS: PeerCall<TimestampRequest, LeaderReply<Allocation>> =
    PeerCall::new(CallKind::AllocateTimestamps);
/// Returns the cluster map. Every replica of the system shard can answer.
pub const GET_MAP: PeerCall<(), Protobuf<GetMapReply>> = PeerCall::new(CallKind::GetMap);
/// Executes an operation at the leader of the system shard. Retries use the same ID.
pub const SYSTEM_OPERATION: PeerCall<(RequestId, Operation), Outcome> =
    PeerCall::new(CallKind::SystemOperation);

kvorum_replica::peer_calls!(ALLOCATE_TIMESTAMPS, GET_MAP, SYSTEM_OPERATION);
