//! Reads the newest values of keys in several shards, through the replicas of one node.
//!
//! The node gets one timestamp, and then asks all leaders at the same time. A client would need two more round trips.

use bytes::Bytes;
use tokio::time::Instant;

use super::{ReadPlan, ReadResponse, ReplicaReader, value_bytes};
use crate::tuning::MAX_READ_SHARDS;
use kvorum_replica::local_replicas::LocalReplicas;
use kvorum_replica::replica::Replica;
use kvorum_replica::shard_reads::{self, ReadableKeys, ReadableShards, ShardKeys};
use kvorum_transactions::TxnRouter;
use kvorum_types::{Record, Result, limits};

/// Divides the first keys by shard. Stops before a key of which this node has no replica.
pub fn divide<'k>(replicas: &LocalReplicas, mut keys: &'k [Bytes]) -> Vec<ShardKeys<'k>> {
    let mut shards = Vec::new();
    while shards.len() < MAX_READ_SHARDS
        && let Some(replica) = keys.first().and_then(|key| replicas.containing(key))
    {
        let in_shard = first_keys_in_shard(&replica, keys);
        keys = &keys[in_shard.len()..];
        shards.push(ShardKeys {
            replica,
            keys: in_shard,
        });
    }
    shards
}

/// Returns the first key, and the keys after it until one is outside the replica's shard. `keys` must not be empty.
pub fn first_keys_in_shard<'k>(replica: &Replica, keys: &'k [Bytes]) -> &'k [Bytes] {
    let state = replica.group().state();
    // If a split has just moved the first key, its read fails.
    let further = keys[1..]
        .iter()
        .take_while(|key| state.descriptor.range.contains(key));
    &keys[..1 + further.count()]
}

/// Reads the first keys at one new timestamp, and returns a response for each shard that was read. The result ends
/// after a page, or before a later shard that can't be read here. It has at least one record if there is a key.
///
/// # Errors
///
/// The errors of [`ReplicaReader::get_many`] for the first shard.
pub async fn get_latest(
    shards: &[ShardKeys<'_>],
    router: &TxnRouter,
    deadline: Instant,
) -> Result<Vec<ReadResponse<Vec<Option<Record>>>>> {
    if shards.is_empty() {
        return Ok(Vec::new());
    }
    let ReadableShards {
        at,
        shards: readiness,
    } = shard_reads::wait_readable_now(shards, deadline).await?;

    let mut responses = Vec::new();
    let mut size_bytes = 0;
    for (ShardKeys { replica, keys }, ready) in shards.iter().zip(readiness) {
        let reader = ReplicaReader {
            replica,
            router,
            deadline,
            includes_offline: false,
        };
        let read = async {
            let ReadableKeys { source, records } = ready?;
            let plan = ReadPlan::linearizable(at, source);
            match records {
                Some(records) => reader.without_expired(plan.response(records, source)).await,
                None => reader.get_as_planned(plan, keys).await,
            }
        };
        let response = match read.await {
            Ok(response) => response,
            Err(error) if responses.is_empty() => return Err(error),
            // The client asks for the remaining keys again, and then gets the error or another replica.
            Err(_) => break,
        };

        let is_complete = response.value.len() == keys.len();
        size_bytes += value_bytes(&response.value);
        responses.push(response);
        if !is_complete || size_bytes >= limits::MAX_PAGE_BYTES {
            break;
        }
    }
    Ok(responses)
}
