//! Shards that this node's replicas have split off, and whose Raft groups have not been started yet.

use parking_lot::Mutex;
use tokio::sync::Notify;

use kvorum_types::ShardId;

/// A shard that was split off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NewShard {
    pub id: ShardId,
    /// The shard that was split.
    pub parent: ShardId,
}

#[derive(Default)]
pub(crate) struct NewShards {
    waiting: Mutex<Vec<NewShard>>,
    added: Notify,
}

impl NewShards {
    pub fn add(&self, new: NewShard) {
        self.waiting.lock().push(new);
        self.added.notify_one();
    }

    /// Returns the first new shard whose Raft group has not been started yet. Waits if there is none.
    pub async fn first(&self) -> NewShard {
        loop {
            if let Some(first) = self.waiting.lock().first() {
                return *first;
            }
            self.added.notified().await;
        }
    }

    pub fn remove(&self, new: NewShard) {
        self.waiting.lock().retain(|waiting| *waiting != new);
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.lock().is_empty()
    }
}
