//! Locks, hot keys, and the size of a prefix.

use serde::Deserialize;
use serde_json::{Value, json};

use kvorum_access::{GrantScope, Permissions};
use kvorum_client::{HotKey, LockInfo, LockList, LockState, ScanOptions};
use kvorum_member::tuning::SAMPLED_KEY_BYTES;
use kvorum_registration::console::ApiRequest;
use kvorum_registration::console::text::key_text;
use kvorum_types::{KeyRange, NodeId, PublicTxnId, Result};

/// An escaped byte has four characters in a `Value`, and five in the reply.
const COPIES_OF_KEY: usize = 9;
/// The memory for a lock in a `Value` and in the reply, without its keys.
const LOCK_BYTES: usize = 4096;

fn node_ids(nodes: &[NodeId]) -> Vec<u64> {
    nodes.iter().map(|node| node.0).collect()
}

fn locked_keys(lock: &LockInfo) -> KeyRange {
    let single = || KeyRange::single(lock.key.clone());
    lock.range.clone().unwrap_or_else(single)
}

fn lock_json(lock: &LockInfo, permissions: &Permissions) -> Value {
    let range = lock.range.as_ref().map(
        |range| json!({ "start": key_text(&range.start), "end": range.end.as_deref().map(key_text) }),
    );
    json!({
        "state": lock.state.name(),
        "key": key_text(&lock.key),
        "range": range,
        "age_ms": lock.age.as_millis() as u64,
        "transaction": lock.transaction,
        "user": lock.user,
        "client": lock.client,
        "label": lock.label,
        "blocked_by": lock.blocked_by,
        "shard": lock.shard.0,
        "can_cancel": lock.state == LockState::Held && permissions.allows_change(&locked_keys(lock)),
    })
}

pub async fn locks(request: &ApiRequest) -> Result<Value> {
    let range = request.prefix("prefix")?.range();
    let client = request.caller.client().await?;
    let LockList {
        locks,
        more,
        unreachable_nodes,
        ..
    } = client.activity().locks(range).await?;

    let memory_bytes = |lock| LOCK_BYTES + COPIES_OF_KEY * locked_keys(lock).size_bytes();
    kvorum_memory::charge(locks.iter().map(memory_bytes).sum())?;
    let permissions = &request.caller.user.permissions;
    Ok(json!({
        "locks": Vec::from_iter(locks.iter().map(|lock| lock_json(lock, permissions))),
        "has_more": more,
        "unreachable_nodes": node_ids(&unreachable_nodes),
    }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CancelBody {
    transaction: String,
}

pub async fn cancel(request: &ApiRequest) -> Result<Value> {
    let CancelBody { transaction } = request.json()?;
    // Only a valid ID becomes the target in the audit log.
    let id = transaction.parse::<PublicTxnId>()?.to_string();
    let client = request.caller.client().await?;
    let cancel = async {
        let released = client.activity().cancel(&id).await?;
        Ok(json!({
            "released_locks": released.locks.len(),
            "unreachable_nodes": node_ids(&released.unreachable_nodes),
        }))
    };
    request
        .audited(GrantScope::Keys, ("console.cancel", &id), Box::pin(cancel))
        .await
}

fn hot_key_json(HotKey { key, count, .. }: &HotKey) -> Value {
    json!({ "key": key_text(key), "is_prefix": key.len() >= SAMPLED_KEY_BYTES, "count": count })
}

pub async fn hot_keys(request: &ApiRequest) -> Result<Value> {
    let range = request.prefix("prefix")?.range();
    let limit = request.number("limit", 1..=200, 10)? as u32;
    let client = request.caller.client().await?;
    let hot = client.activity().hot_keys(range, limit).await?;
    let list = |keys: &[HotKey]| Vec::from_iter(keys.iter().map(hot_key_json));
    Ok(json!({
        "reads": list(&hot.reads),
        "writes": list(&hot.writes),
        "conflicts": list(&hot.conflicts),
        "unreachable_nodes": node_ids(&hot.unreachable_nodes),
    }))
}

pub async fn estimate_size(request: &ApiRequest) -> Result<Value> {
    let range = request.prefix("prefix")?.range();
    let client = request.caller.client().await?;
    let size = client.activity().estimate_size(range).await?;
    Ok(json!({ "keys": size.keys, "size_bytes": size.size_bytes }))
}

pub async fn count(request: &ApiRequest) -> Result<Value> {
    let range = request.prefix("prefix")?.range();
    let client = request.caller.client().await?;
    let keys = client.count(ScanOptions::within(range)).await?;
    Ok(json!({ "keys": keys }))
}
