//! Calls between the members of a cluster: timestamps, the cluster map, and operations on the system
//! keyspace.

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};

use kvorum_rpc::v1::GetMapReply;
use kvorum_types::codec;
use kvorum_types::{Error, Operation, Outcome, RequestId, Result, Timestamp};

/// The ID of the call that allocates timestamps. The leader of the system shard handles this call.
pub const ALLOCATE_TIMESTAMPS: u32 = 1;
/// The ID of the call that returns the cluster map. Every node can handle this call.
pub const GET_MAP: u32 = 2;
/// The ID of the call that executes an operation on the system keyspace. The leader of the system shard
/// handles this call.
pub const SYSTEM_OPERATION: u32 = 3;

/// The request of [`SYSTEM_OPERATION`].
#[derive(Serialize, Deserialize)]
pub struct SystemOperation {
    /// The ID of the request. Retries use the same ID.
    pub id: RequestId,
    pub operation: Operation,
}

/// Encodes the request of [`ALLOCATE_TIMESTAMPS`].
pub fn encode_count(count: u64) -> Bytes {
    Bytes::from(codec::encode(&count))
}

/// Decodes the request of [`ALLOCATE_TIMESTAMPS`].
pub fn decode_count(body: &[u8]) -> Result<u64> {
    codec::decode(body, "a request for timestamps")
}

/// Encodes the reply of [`ALLOCATE_TIMESTAMPS`].
pub fn encode_timestamp(first: Timestamp) -> Bytes {
    Bytes::from(codec::encode(&first))
}

/// Decodes the reply of [`ALLOCATE_TIMESTAMPS`].
pub fn decode_timestamp(body: &[u8]) -> Result<Timestamp> {
    codec::decode(body, "a reply of the timestamp oracle")
}

/// Decodes the reply of [`GET_MAP`].
pub fn decode_map(body: Bytes) -> Result<GetMapReply> {
    GetMapReply::decode(body)
        .map_err(|error| Error::corrupt(format!("can't decode the cluster map of another node: {error}")))
}

/// Encodes the reply of [`SYSTEM_OPERATION`].
pub fn encode_outcome(outcome: &Outcome) -> Bytes {
    Bytes::from(codec::encode(outcome))
}

/// Decodes the reply of [`SYSTEM_OPERATION`].
pub fn decode_outcome(body: &[u8]) -> Result<Outcome> {
    codec::decode(body, "the outcome of a system operation")
}
