//! The locations of the shards of which this node has no replica. Without this cache, each request for such a shard
//! would read the whole catalogue, usually from another node.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::router::ShardRoute;
use crate::cluster_map;
use crate::member::Member;
use kvorum_types::{KeyRange, NodeId, Result, ShardDescriptor};

/// Requests still succeed after a merge, so only this limit makes the cache notice one.
const MAX_AGE: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct ShardCache(Mutex<CachedShards>);

#[derive(Default)]
struct CachedShards {
    /// In key order, each with its leader, or with the id 0 if the leader is unknown.
    shards: Vec<(ShardDescriptor, NodeId)>,
    expires: Option<Instant>,
}

impl CachedShards {
    fn find(&mut self, key: &[u8]) -> Option<&mut (ShardDescriptor, NodeId)> {
        let after = self
            .shards
            .partition_point(|(shard, _)| shard.range.start <= *key);
        self.shards[..after]
            .last_mut()
            .filter(|(shard, _)| shard.range.contains(key))
    }

    /// Returns whether the caller must refresh the cache. Meanwhile, other callers use the old entries.
    fn begin_refresh(&mut self, key: &[u8], now: Instant) -> bool {
        let is_due = self.expires.is_none_or(|expires| expires <= now) || self.find(key).is_none();
        if is_due {
            self.expires = Some(now + MAX_AGE);
        }
        is_due
    }
}

impl ShardCache {
    /// Returns the shard of a key and its leader, if they are known. Both may be outdated.
    pub async fn get(
        &self,
        member: &Member,
        key: &[u8],
    ) -> Result<Option<(ShardDescriptor, Option<NodeId>)>> {
        if self.0.lock().begin_refresh(key, Instant::now()) {
            self.refresh(member).await?;
        }
        let found = self.0.lock().find(key).cloned();
        Ok(found.map(|(shard, leader)| (shard, (leader != NodeId(0)).then_some(leader))))
    }

    /// Like [`get`](Self::get), but never reads the catalogue.
    pub fn known_route(&self, key: &[u8]) -> Option<ShardRoute> {
        let mut cached = self.0.lock();
        let (shard, leader) = cached.find(key)?;
        Some(ShardRoute {
            shard: shard.id,
            leader: (*leader != NodeId(0)).then_some(*leader),
        })
    }

    /// Reads the catalogue, and returns the ranges of all shards.
    pub async fn refresh(&self, member: &Member) -> Result<Vec<KeyRange>> {
        let mut shards = cluster_map::placements(member).await?;
        let ranges = shards
            .iter()
            .map(|(shard, _)| shard.range.clone())
            .collect();
        let mut cached = self.0.lock();
        let leaders: BTreeMap<_, _> = cached
            .shards
            .iter()
            .map(|(shard, leader)| (shard.id, *leader))
            .collect();
        for (shard, leader) in shards.iter_mut().filter(|(_, leader)| *leader == NodeId(0)) {
            *leader = leaders.get(&shard.id).copied().unwrap_or_default();
        }
        cached.shards = shards;
        Ok(ranges)
    }

    /// Records the node that has answered a request for a key, or `None` if no node has.
    pub fn record_leader(&self, key: &[u8], node: Option<NodeId>) {
        let mut cached = self.0.lock();
        if let Some((_, leader)) = cached.find(key) {
            *leader = node.unwrap_or_default();
        }
        cached.expires = cached.expires.filter(|_| node.is_some());
    }
}
