//! Locks keys in any number of shards: see [`UnreplicatedLocks`](kvorum_replica::sequencer::UnreplicatedLocks).
//!
//! These locks exist only in the memory of leaders. They make conflicts less likely, but correctness never depends on
//! them, so a transaction continues without a lock that it can't get. The leader of the system shard finds deadlocks.
//!
//! A transaction keeps its locks when it is retried. The ids of its attempts differ in their timestamp, but have the same
//! unique part. So only this number identifies the *owner* of a lock, and the ids in this file have the timestamp zero.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::router::TxnRouter;
use super::wire::{TxnReply, TxnRequest};
use kvorum_pacing::Backoff;
use kvorum_platform::task;
use kvorum_types::codec::keyspace;
use kvorum_types::{KeyRange, Result, Timestamp, TxnId};

/// Reports a wait to the leader of the system shard, and returns whether `waiter` must give up. A report can be lost, so
/// repeat it while the wait lasts.
pub async fn is_deadlock(router: &TxnRouter, waiter: u128, holder: u128) -> bool {
    let waiter = TxnId {
        seen_ts: Timestamp::ZERO,
        unique: waiter,
    };
    // Requests are routed by key, and this key is in the system shard.
    let to = Bytes::from_static(&[keyspace::SYSTEM]);
    let result = router
        .attempt(waiter, &to, TxnRequest::WaitFor(holder))
        .await;
    matches!(result, Ok(TxnReply::Deadlock))
}

/// The unreplicated locks of one transaction. They are released when this value is dropped.
pub struct TxnLocks {
    router: TxnRouter,
    owner: TxnId,
    ranges: Vec<KeyRange>,
    /// A key in each shard that may have a lock.
    locked: BTreeSet<Bytes>,
}

impl TxnLocks {
    /// `unique` must be the unique part of the id of each attempt. `ranges` contains internal keys.
    pub fn new(router: TxnRouter, unique: u128, ranges: Vec<KeyRange>) -> Self {
        let owner = TxnId {
            seen_ts: Timestamp::ZERO,
            unique,
        };
        Self {
            router,
            owner,
            ranges: KeyRange::merge(ranges),
            locked: BTreeSet::new(),
        }
    }

    /// Acquires or renews the locks, in the order of the keys, so that transactions don't wait for each other in a
    /// cycle. The caller must limit the time.
    pub async fn acquire(&mut self) -> Result<()> {
        for shard in self.router.shard_ranges(&self.ranges).await? {
            let overlapping = shard.overlapping(&self.ranges).iter();
            let in_shard: Vec<_> = overlapping
                .filter_map(|range| range.intersect(&shard))
                .collect();
            let Some(first) = in_shard.first() else {
                continue;
            };

            // Record the shard before the request, so that a cancelled request is released too.
            self.locked.insert(first.start.clone());
            self.acquire_in_shard(&first.start, &in_shard).await;
        }
        Ok(())
    }

    /// Waits for the locks in the shard of the key `to`. Continues without them after a failure or a deadlock, or if the
    /// shard has no room.
    async fn acquire_in_shard(&self, to: &Bytes, ranges: &[KeyRange]) {
        loop {
            let request = TxnRequest::Lock(ranges.to_vec());
            let reply = self.router.attempt(self.owner, to, request).await;

            // Only a reply that names a holder is a reason to wait. Otherwise, the locks were acquired (`Done`), the
            // shard has too many locks (`LockedByOther(None)`), or the request has failed.
            let Ok(TxnReply::LockedByOther(Some(holder))) = reply else {
                return;
            };
            if is_deadlock(&self.router, self.owner.unique, holder).await {
                return;
            }
            tokio::time::sleep(Backoff::URGENT.steady_delay()).await;
        }
    }
}

impl Drop for TxnLocks {
    fn drop(&mut self) {
        for to in std::mem::take(&mut self.locked) {
            let router = self.router.clone();
            let owner = self.owner;
            // If this fails, the lock expires.
            task::spawn(async move { drop(router.attempt(owner, &to, TxnRequest::Unlock).await) });
        }
    }
}
