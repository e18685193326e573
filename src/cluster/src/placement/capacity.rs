//! Estimates how much data this node can store, and how much its replicas contain.

use kvorum_core::disk_space::DiskUsage;
use kvorum_core::shard::ShardState;
use kvorum_node::config::NodeConfig;

pub struct DiskCapacity {
    max_bytes: Option<u64>,
    changelog_bytes: u64,
}

impl DiskCapacity {
    pub fn new(config: &NodeConfig) -> Self {
        Self { max_bytes: config.max_disk_bytes, changelog_bytes: config.changelog.size_bytes }
    }

    /// Returns the size up to which the node's data can grow: its current size `store_bytes` plus the space that
    /// writes may use, but at most the configured limit. Returns `None` if neither is known.
    pub fn bytes(&self, usage: Option<DiskUsage>, store_bytes: u64) -> Option<u64> {
        let usable = usage.map(|usage| usage.spare_bytes().saturating_sub(usage.limit_bytes()));
        usable.map(|usable| usable.saturating_add(store_bytes).max(1)).into_iter().chain(self.max_bytes).min()
    }

    /// Estimates the size of a shard's old versions and changelog. Journals share files, and can contain rows of
    /// other shards, so the exact size is unknown. This returns the lowest of three upper limits.
    pub fn old_bytes(&self, shard: &ShardState, store_bytes: u64) -> u64 {
        shard.changes.size_bytes.min(self.changelog_bytes).min(store_bytes)
    }
}
