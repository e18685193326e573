//! The settings of the placement driver.

use serde::{Deserialize, Serialize};

use kvorum_types::{Error, Result};

/// The maximum number of replicas of a shard.
pub const MAX_REPLICAS: u32 = 7;

/// The settings of the placement driver.
///
/// This type is stored. Don't add, reorder or remove fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlacementPolicy {
    /// The number of replicas of each shard, from 1 to [`MAX_REPLICAS`].
    pub replicas: u32,
    /// How long a node must be down before its replicas are replaced, in milliseconds.
    pub grace_ms: u64,
    /// The maximum number of shards whose replicas change at the same time. Zero pauses these changes,
    /// automatic splits and merges, and the balancing of leaderships. The driver still transfers leaderships
    /// away from drained nodes.
    pub max_moves: u32,
    /// A shard is split when its current data takes up more than this on disk, in bytes. This is only an upper
    /// limit: below it, the number of shards follows the nodes and the load.
    pub max_shard_bytes: u64,
}

impl Default for PlacementPolicy {
    fn default() -> Self {
        Self {
            replicas: 3,
            grace_ms: 300_000,
            max_moves: 2,
            max_shard_bytes: 256 << 30,
        }
    }
}

impl PlacementPolicy {
    /// Checks the number of replicas.
    ///
    /// # Errors
    ///
    /// `Invalid` if the number is not between 1 and [`MAX_REPLICAS`].
    pub fn check(&self) -> Result<()> {
        if (1..=MAX_REPLICAS).contains(&self.replicas) {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "a shard can't have {} replicas: choose a number from 1 to {MAX_REPLICAS}",
            self.replicas
        )))
    }
}
