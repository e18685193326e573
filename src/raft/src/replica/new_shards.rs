//! Shards that this node's replicas have split off, and whose Raft groups have not been started yet.

use tokio::sync::watch;

use kvorum_types::ShardId;

/// A shard that was split off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NewShard {
    pub id: ShardId,
    /// The shard that was split.
    pub parent: ShardId,
}

pub(crate) type NewShards = watch::Sender<Vec<NewShard>>;
