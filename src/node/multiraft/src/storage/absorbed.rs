//! Replicas on this node that were absorbed by the replica of the left neighbour.
//!
//! In a merge of two shards, the left one *absorbs* the right one: its replica takes over the rows, and deletes the records
//! of the other replica. The Raft core of that replica may still be running, so a *fence* prevents it from writing.
//! The other replica is then stopped, and its log is deleted.
//!
//! ```text
//! begin       closes the fence, and adds the replica to the waiting list
//! complete    the rows have been taken over, so `first` may now return the replica for its cleanup
//! remove      the replica is stopped and its log is deleted; it leaves the list, but its fence stays closed
//! ```

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::sync::Notify;

use kvorum_types::ShardId;

/// Controls whether a replica may write its rows and records.
#[derive(Default)]
pub(crate) struct ReplicaFence {
    is_closed: RwLock<bool>,
}

impl ReplicaFence {
    /// Returns a guard that must be held during a write, or `None` if the replica must not write any more.
    pub fn enter(&self) -> Option<RwLockReadGuard<'_, bool>> {
        let is_closed = self.is_closed.read();
        if *is_closed {
            return None;
        }
        Some(is_closed)
    }

    /// Waits for writes in progress, and prevents all later ones.
    fn close(&self) {
        *self.is_closed.write() = true;
    }
}

#[derive(Clone, Copy)]
struct AbsorbedReplica {
    shard: ShardId,
    /// Whether the absorbing replica has taken over the rows.
    is_complete: bool,
}

#[derive(Default)]
pub(crate) struct AbsorbedReplicas {
    fences: Mutex<HashMap<ShardId, Arc<ReplicaFence>>>,
    /// The absorbed replicas whose Raft cores and logs still exist.
    waiting: Mutex<Vec<AbsorbedReplica>>,
    added: Notify,
}

impl AbsorbedReplicas {
    pub fn fence(&self, shard: ShardId) -> Arc<ReplicaFence> {
        Arc::clone(self.fences.lock().entry(shard).or_default())
    }

    /// Prevents the replicas of these shards from writing. Call this before taking over their rows.
    pub fn begin(&self, shards: &[ShardId]) {
        for shard in shards {
            self.fence(*shard).close();
            self.waiting.lock().push(AbsorbedReplica {
                shard: *shard,
                is_complete: false,
            });
        }
    }

    /// Lets [`first`](Self::first) return these shards. Call this after taking over their rows.
    pub fn complete(&self, shards: &[ShardId]) {
        if shards.is_empty() {
            return;
        }
        let mut waiting = self.waiting.lock();
        for replica in waiting.iter_mut() {
            if shards.contains(&replica.shard) {
                replica.is_complete = true;
            }
        }
        self.added.notify_one();
    }

    /// Whether this node's replica of a shard has been absorbed since the node was started.
    pub fn contains(&self, shard: ShardId) -> bool {
        // Only `begin` closes a fence, and no fence is ever opened again.
        self.fence(shard).enter().is_none()
    }

    /// Returns the next replica to clean up: its rows have been taken over, but its Raft core or log still exists. Waits
    /// if there is none. The replica stays in the list until [`remove`](Self::remove) is called.
    pub async fn first(&self) -> ShardId {
        loop {
            if let Some(shard) = self.first_complete() {
                return shard;
            }
            self.added.notified().await;
        }
    }

    fn first_complete(&self) -> Option<ShardId> {
        let waiting = self.waiting.lock();
        let replica = waiting.iter().find(|replica| replica.is_complete)?;
        Some(replica.shard)
    }

    /// Whether the log of an absorbed replica may still exist.
    pub fn is_waiting(&self, shard: ShardId) -> bool {
        let waiting = self.waiting.lock();
        waiting.iter().any(|replica| replica.shard == shard)
    }

    /// Call this after the replica has been stopped and its log has been deleted.
    pub fn remove(&self, shard: ShardId) {
        self.waiting.lock().retain(|replica| replica.shard != shard);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_absorbed_replica_can_not_write() {
        let absorbed = AbsorbedReplicas::default();
        let fence = absorbed.fence(ShardId(1));
        assert!(fence.enter().is_some() && !absorbed.contains(ShardId(1)));
        absorbed.begin(&[ShardId(1)]);
        assert!(fence.enter().is_none() && absorbed.contains(ShardId(1)));
        assert!(
            absorbed.fence(ShardId(1)).enter().is_none(),
            "also after a restart of the replica"
        );
        assert!(absorbed.fence(ShardId(2)).enter().is_some());
    }
}
