//! Decides when to refresh the [`ShardTable`] with the shards of which this node has no replica. Without this cache, each
//! request for such a shard would read the whole catalogue, usually from another node.

use parking_lot::Mutex;
use tokio::time::Instant;

use super::router::ShardLeader;
use crate::tuning::MAX_SHARD_CACHE_AGE;
use kvorum_context::NodeContext;
use kvorum_context::cluster_map;
use kvorum_routing::shard_table::{ShardRoute, ShardTable};
use kvorum_types::{KeyRange, NodeId, Result};

#[derive(Default)]
pub struct ShardCache(Mutex<CachedShards>);

#[derive(Default)]
struct CachedShards {
    table: ShardTable,
    /// When the next refresh is due. `None` if it is due now: at the start, and after a request has failed.
    expires: Option<Instant>,
}

impl CachedShards {
    /// Returns whether the caller must refresh the cache, because it has expired or has no shard for `key`.
    ///
    /// If so, the expiry is postponed right away, before the refresh has succeeded. So concurrent callers keep using the old
    /// entries, instead of all reading the catalogue.
    fn begin_refresh(&mut self, key: &[u8], now: Instant) -> bool {
        let has_expired = self.expires.is_none_or(|expires| expires <= now);
        let is_due = has_expired || self.table.containing(key).is_none();
        if is_due {
            self.expires = Some(now + MAX_SHARD_CACHE_AGE);
        }
        is_due
    }
}

impl ShardCache {
    /// Returns the shard of a key and its leader, if they are known. Both may be outdated.
    pub async fn get(&self, context: &NodeContext, key: &[u8]) -> Result<Option<ShardRoute>> {
        let must_refresh = self.0.lock().begin_refresh(key, Instant::now());
        if must_refresh {
            self.refresh(context).await?;
        }
        Ok(self.0.lock().table.containing(key).cloned())
    }

    /// Like [`get`](Self::get), but never reads the catalogue.
    pub fn known_route(&self, key: &[u8]) -> Option<ShardLeader> {
        let cache = self.0.lock();
        let cached = cache.table.containing(key)?;
        Some(ShardLeader {
            shard: cached.shard.id,
            leader: cached.leader,
        })
    }

    /// Reads the catalogue, and returns the ranges of all shards.
    pub async fn refresh(&self, context: &NodeContext) -> Result<Vec<KeyRange>> {
        let placements = cluster_map::placements(context).await?;

        let mut cache = self.0.lock();
        cache.table = ShardTable::new(placements, &cache.table);
        let routes = cache.table.routes().iter();
        Ok(routes.map(|route| route.shard.range.clone()).collect())
    }

    /// Records the node that has answered a request for a key, or `None` if no node has.
    pub fn record_leader(&self, key: &[u8], node: Option<NodeId>) {
        let mut cache = self.0.lock();
        cache.table.set_leader_at(key, node);

        // The shard may have moved, so the next request reads the catalogue.
        if node.is_none() {
            cache.expires = None;
        }
    }
}
