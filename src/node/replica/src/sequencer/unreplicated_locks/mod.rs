//! Unreplicated locks make transactions on a busy key take turns, instead of conflicting. Clients take them with locking
//! reads, and a node can take them when it retries a transaction.
//!
//! They correspond to CockroachDB's [unreplicated locks]. We add the early handover described in [`admission`].
//!
//! A transaction locks keys at their leaders before it reads them. New writes to these keys, and later locks, wait
//! until the lock has ended:
//!
//! ```text
//! T      lock a..m    read   commit   release
//! put b          wait ....................... execute
//! ```
//!
//! A lock leaves the [`table`] when it is released or expires. Its *owner* is the unique part of its transaction's id. A
//! *round* numbers an owner's locks between two releases, so that a delayed request can't take a released lock again.
//!
//! This module takes and releases locks. Commands pass them in [`admission`], and operators see and cancel them in [`inspection`].
//!
//! These locks exist only in memory. Commits are validated as usual, so losing a lock can cause a conflict, but no wrong
//! result.
//!
//! [unreplicated locks]: https://www.cockroachlabs.com/docs/v23.2/architecture/transaction-layer

mod admission;
mod inspection;
mod table;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

pub use admission::WritePermit;
use kvorum_types::KeyRange;
use table::{LockState, LockTable, WaitStep, Waiter, WaiterKind};

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AcquireResult {
    Granted,
    /// The previous owner is committing this value. `None` is a deletion.
    Provisional(Option<Bytes>),
    /// The deadline has passed, and this owner is the first one in the way. The lock keeps its place in the queue.
    BlockedBy(u128),
    /// The shard has too many locks.
    TableFull,
    /// The owner has released its locks since it asked for this one.
    Released,
}

/// How a locking read waits.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct LockOptions {
    /// Whether the wait may end with the value that the previous owner is still committing.
    pub takes_provisional: bool,
    /// See [`UnreplicatedLocks::release_round`]. Round 0 is never released.
    pub round: u32,
    /// Whether the same request has already queued. If its lock is gone, it doesn't queue again.
    pub has_queued: bool,
}

/// The unreplicated locks of a shard.
#[derive(Default)]
pub struct UnreplicatedLocks {
    table: Mutex<LockTable>,
    /// Whether the table has entries. While it has none, commands needn't lock the mutex.
    is_used: AtomicBool,
}

impl UnreplicatedLocks {
    pub fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }

    /// Removes what has expired, and then runs `change`.
    fn update<T>(&self, change: impl FnOnce(&mut LockTable) -> T) -> T {
        let mut table = self.table.lock();
        table.remove_expired();
        let result = change(&mut table);
        self.is_used
            .store(!table.locks.is_empty(), Ordering::Relaxed);
        result
    }

    /// Adds or renews a lock, and waits for the earlier locks on its keys.
    pub async fn lock_ranges(
        &self,
        owner: u128,
        ranges: Vec<KeyRange>,
        deadline: Instant,
    ) -> AcquireResult {
        self.acquire(owner, ranges, WaiterKind::Ranges, deadline)
            .await
    }

    /// Like [`lock_ranges`](Self::lock_ranges), for a locking read.
    pub async fn lock_for_read(
        &self,
        owner: u128,
        range: KeyRange,
        options: LockOptions,
        deadline: Instant,
    ) -> AcquireResult {
        let kind = WaiterKind::LockingRead(options);
        self.acquire(owner, vec![range], kind, deadline).await
    }

    /// Enters the queue, or keeps the place of an earlier call, and waits until the lock is granted or `deadline`.
    async fn acquire(
        &self,
        owner: u128,
        ranges: Vec<KeyRange>,
        kind: WaiterKind,
        deadline: Instant,
    ) -> AcquireResult {
        let ranges = KeyRange::merge(ranges);

        // The owner may already hold a larger lock that covers these keys. It must not queue again: it would wait behind
        // others that are waiting for its own larger lock.
        let is_covered = self.update(|table| table.has_larger_lock(owner, &ranges));
        if is_covered {
            return AcquireResult::Granted;
        }

        // The ticket is the lock's place in the queue.
        let ticket = match self.update(|table| table.enter(owner, &ranges, kind)) {
            Ok(ticket) => ticket,
            Err(refusal) => return refusal,
        };
        let waiter = Waiter {
            owner,
            ticket,
            ranges: &ranges,
            kind,
        };
        let result = self.wait(waiter, deadline).await;

        // The deadline has passed. The entry stays in the queue, so that the owner's next call keeps its place.
        if let AcquireResult::BlockedBy(_) = result {
            return result;
        }

        // If the entry still exists, the owner now holds the lock. This includes the result `Provisional`, for which the
        // previous owner is still committing.
        if let Some(own) = self.table.lock().find(owner, &ranges) {
            own.state = LockState::Granted;
            own.is_locking_read = matches!(kind, WaiterKind::LockingRead(_));
        }
        result
    }

    /// Waits until no earlier entry blocks `waiter`, or until `deadline`.
    async fn wait(&self, waiter: Waiter<'_>, deadline: Instant) -> AcquireResult {
        loop {
            match self.update(|table| table.next_step(waiter, deadline)) {
                WaitStep::Done(result) => return result,
                WaitStep::Wait { changed, expires } => {
                    // The next step finds out why the wait has ended.
                    let _ = timeout_at(expires.min(deadline), changed.cancelled()).await;
                }
            }
        }
    }

    /// Returns the number of locks, including those that wait.
    pub fn count(&self) -> usize {
        self.update(|table| table.locks.len())
    }

    /// Locks up to `max_keys` of the keys for a locking scan, without waiting. Skips the keys that others have locked.
    ///
    /// Returns one flag for each key that was examined, in order: whether the owner now has its lock. There are fewer flags
    /// than keys if `max_keys` was reached, or if the shard has too many locks.
    pub fn lock_free_keys<'k>(
        &self,
        owner: u128,
        keys: impl Iterator<Item = &'k Bytes>,
        max_keys: usize,
    ) -> Vec<bool> {
        self.update(|table| {
            let granted_to_owner = table.keys_of(|lock| lock.is_granted_to(owner));
            let locked_by_anyone = table.keys_of(|_| true);

            let mut results = Vec::new();
            let mut owned_keys = 0;
            for key in keys.cloned().map(KeyRange::single) {
                if owned_keys == max_keys {
                    break;
                }

                let is_free = key.overlapping(&locked_by_anyone).is_empty();
                if is_free {
                    let has_room = table.grant_for_scan(owner, key);
                    if !has_room {
                        break;
                    }
                } else if key.overlapping(&granted_to_owner).is_empty() {
                    // The key has a lock that is not granted to this owner, so the scan skips it.
                    results.push(false);
                    continue;
                }

                // The owner has just got the lock, or had it before.
                owned_keys += 1;
                results.push(true);
            }
            results
        })
    }

    /// Postpones the expiry of all locks of an owner.
    pub fn renew(&self, owner: u128) {
        self.update(|table| table.renew(owner));
    }

    pub fn release(&self, owner: u128) {
        self.update(|table| table.release(owner));
    }

    /// Like [`release`](Self::release), and remembers that the owner has ended this round of locks.
    pub fn release_round(&self, owner: u128, round: u32) {
        self.update(|table| {
            table.record_release(owner, round);
            table.release(owner);
        });
    }
}
