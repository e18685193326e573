//! Calls about the system shard.

use kvorum_protocol::v1::GetMapReply;
use kvorum_replica::peer_call::{CallKind, PeerCall, Protobuf};
use kvorum_types::{Operation, Outcome, RequestId, Timestamp};

/// Allocates a number of timestamps at the leader of the system shard, and returns the first one. If the flag is set,
/// any node answers, by relaying the call to the leader.
pub const ALLOCATE_TIMESTAMPS: PeerCall<(u64, bool), Timestamp> = PeerCall::new(CallKind::AllocateTimestamps);
/// Returns the cluster map. Every replica of the system shard can answer.
pub const GET_MAP: PeerCall<(), Protobuf<GetMapReply>> = PeerCall::new(CallKind::GetMap);
/// Executes an operation at the leader of the system shard. Retries use the same ID.
pub const SYSTEM_OPERATION: PeerCall<(RequestId, Operation), Outcome> =
    PeerCall::new(CallKind::SystemOperation);

kvorum_replica::peer_calls!(ALLOCATE_TIMESTAMPS, GET_MAP, SYSTEM_OPERATION);
