//! Estimates how much data this node can store, and how much its replicas contain.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::node::config::NodeConfig;
use kvorum_core::shard::ShardState;
use kvorum_raft::task;

/// How long a report waits for the file system. A slow disk must not make the node seem to be down.
const TIMEOUT: Duration = Duration::from_millis(200);

pub struct DiskCapacity {
    data_dir: PathBuf,
    max_bytes: Option<u64>,
    changelog_bytes: u64,
    /// The last known free space of the file system.
    free_bytes: Mutex<Option<u64>>,
    /// Allows only one call of the file system at a time.
    refreshing: Arc<Semaphore>,
}

impl DiskCapacity {
    pub fn new(config: &NodeConfig) -> Arc<Self> {
        Arc::new(Self {
            data_dir: config.data_dir.clone(),
            max_bytes: config.max_disk_bytes,
            changelog_bytes: config.changelog.size_bytes,
            free_bytes: Mutex::new(None),
            refreshing: Arc::new(Semaphore::new(1)),
        })
    }

    /// Returns the size up to which the node's data can grow: its current size `store_bytes` plus the free space
    /// of the file system, but at most the configured limit. Returns `None` if neither is known.
    pub async fn bytes(self: &Arc<Self>, store_bytes: u64) -> Option<u64> {
        if let Ok(permit) = self.refreshing.clone().try_acquire_owned() {
            let disk = self.clone();
            let refresh = task::spawn_blocking(move || {
                disk.refresh();
                drop(permit);
            });
            if tokio::time::timeout(TIMEOUT, refresh).await.is_err() {
                tracing::debug!("the file system is slow; reporting the free space that it had before");
            }
        }
        let possible = self.free_bytes.lock().map(|free_bytes| free_bytes.saturating_add(store_bytes));
        possible.into_iter().chain(self.max_bytes).min()
    }

    fn refresh(&self) {
        let stats = rustix::fs::statvfs(&self.data_dir)
            .inspect_err(|error| tracing::debug!(%error, "can't determine the free disk space"));
        // A file system that doesn't know its size reports no blocks at all.
        let stats = stats.ok().filter(|stats| stats.f_blocks > 0);
        *self.free_bytes.lock() = stats.map(|stats| stats.f_bavail.saturating_mul(stats.f_frsize));
    }

    /// Estimates the size of a shard's old versions and changelog. The old versions of all shards share the same
    /// files, so their exact size is unknown. This returns the lowest of three upper limits.
    pub fn old_bytes(&self, shard: &ShardState, store_bytes: u64) -> u64 {
        shard.changes.size_bytes.min(self.changelog_bytes).min(store_bytes)
    }
}
