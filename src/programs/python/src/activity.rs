//! Locks, hot keys, sizes and shards. Results are dicts with the fields of Python's classes.

use bytes::Bytes;
use kvorum::client::{HotKey, HotKeys, LockInfo, LockList, ShardInfo};
use kvorum::types::{KeyRange, NodeId};
use pyo3::prelude::*;

/// The fields of Python's `KeyRange`.
#[derive(IntoPyObject)]
struct RangeKeywords {
    start: Bytes,
    end: Option<Bytes>,
}

impl From<KeyRange> for RangeKeywords {
    fn from(KeyRange { start, end }: KeyRange) -> Self {
        Self { start, end }
    }
}

/// The fields of Python's `LockInfo`.
#[derive(IntoPyObject)]
struct LockKeywords {
    state: &'static str,
    key: Bytes,
    range: Option<RangeKeywords>,
    age_s: f64,
    transaction: String,
    user: Option<String>,
    client: Option<String>,
    label: Option<String>,
    blocked_by: Option<String>,
    shard: u64,
}

impl From<LockInfo> for LockKeywords {
    fn from(lock: LockInfo) -> Self {
        Self {
            state: lock.state.name(),
            key: lock.key,
            range: lock.range.map(RangeKeywords::from),
            age_s: lock.age.as_secs_f64(),
            transaction: lock.transaction,
            user: lock.user,
            client: lock.client,
            label: lock.label,
            blocked_by: lock.blocked_by,
            shard: lock.shard.0,
        }
    }
}

/// The fields of Python's `LockList`.
#[derive(IntoPyObject)]
pub struct LockListKeywords {
    locks: Vec<LockKeywords>,
    more: bool,
    unreachable_nodes: Vec<u64>,
}

impl From<LockList> for LockListKeywords {
    fn from(list: LockList) -> Self {
        Self {
            locks: list.locks.into_iter().map(LockKeywords::from).collect(),
            more: list.more,
            unreachable_nodes: node_numbers(&list.unreachable_nodes),
        }
    }
}

/// The fields of Python's `HotKey`.
#[derive(IntoPyObject)]
struct HotKeyKeywords {
    key: Bytes,
    count: u64,
}

/// The fields of Python's `HotKeys`.
#[derive(IntoPyObject)]
pub struct HotKeysKeywords {
    reads: Vec<HotKeyKeywords>,
    writes: Vec<HotKeyKeywords>,
    conflicts: Vec<HotKeyKeywords>,
    unreachable_nodes: Vec<u64>,
}

impl From<HotKeys> for HotKeysKeywords {
    fn from(hot: HotKeys) -> Self {
        let convert = |keys: Vec<HotKey>| {
            let keywords = |HotKey { key, count, .. }| HotKeyKeywords { key, count };
            keys.into_iter().map(keywords).collect()
        };
        Self {
            reads: convert(hot.reads),
            writes: convert(hot.writes),
            conflicts: convert(hot.conflicts),
            unreachable_nodes: node_numbers(&hot.unreachable_nodes),
        }
    }
}

/// The fields of Python's `ShardInfo`.
#[derive(IntoPyObject)]
pub struct ShardKeywords {
    id: u64,
    keyspace: String,
    keys: Option<RangeKeywords>,
    replicas: Vec<u64>,
    leader: Option<u64>,
}

impl From<ShardInfo> for ShardKeywords {
    fn from(shard: ShardInfo) -> Self {
        Self {
            id: shard.id.0,
            keyspace: shard.keyspace,
            keys: shard.keys.map(RangeKeywords::from),
            replicas: node_numbers(&shard.replicas),
            leader: shard.leader.map(|node| node.0),
        }
    }
}

fn node_numbers(nodes: &[NodeId]) -> Vec<u64> {
    nodes.iter().map(|node| node.0).collect()
}
