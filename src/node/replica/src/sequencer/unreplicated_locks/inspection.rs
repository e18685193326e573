//! Lists the locks, names the holder that is in the way, and cancels an owner.

use std::ops::Range;
use std::time::Duration;

use super::UnreplicatedLocks;
use super::admission::blocked_ranges;
use super::table::{LockState, LockTable, UnreplicatedLock};
use crate::lock_report::{ListedLock, LockOwner, LockStatus, Obstacle};
use crate::tuning::MAX_CANCELLED_OWNERS;
use kvorum_types::{KeyRange, Operation, PublicTxnId, RequestId};

impl UnreplicatedLock {
    fn describe_owner(&self) -> LockOwner {
        LockOwner {
            id: PublicTxnId::of(self.owner),
            requester: self.requester.clone(),
        }
    }
}

impl LockTable {
    /// Returns the first lock of another owner on any of `ranges`.
    fn first_other(&self, owner: u128, ranges: &[KeyRange]) -> Option<&UnreplicatedLock> {
        self.locks
            .iter()
            .find(|lock| lock.is_lock() && lock.owner != owner && lock.overlaps(ranges))
    }

    fn status_of(&self, lock: &UnreplicatedLock) -> LockStatus {
        if lock.state == LockState::Unconfirmed
            && let Some(holder) = self.first_other(lock.owner, &lock.ranges)
            && holder.ticket < lock.ticket
        {
            return LockStatus::WaitingFor(PublicTxnId::of(holder.owner));
        }
        LockStatus::Held
    }
}

impl UnreplicatedLocks {
    /// Returns one item for each range of each lock.
    pub(crate) fn list(&self) -> Vec<ListedLock> {
        if !self.is_used() {
            return Vec::new();
        }
        self.update(|table| {
            let mut listed = Vec::new();
            for lock in table.locks.iter().filter(|lock| lock.is_lock()) {
                let status = table.status_of(lock);
                listed.extend(lock.ranges.iter().map(|range| ListedLock {
                    range: range.clone(),
                    owner: lock.describe_owner(),
                    status,
                    age: lock.requested_at.elapsed(),
                }));
            }
            listed
        })
    }

    /// Returns the first lock that another owner has on `ranges`, which must be sorted and without overlaps.
    pub fn obstacle(&self, owner: u128, ranges: &[KeyRange]) -> Option<Obstacle> {
        let table = self.table.lock();
        let holder = table.first_other(owner, ranges)?;
        let needed = ranges.iter().find_map(|range| {
            let locked = range.overlapping(&holder.ranges).first()?;
            range.intersect(locked)
        })?;
        Some(Obstacle {
            key: needed.start,
            holder: holder.describe_owner(),
        })
    }

    pub(crate) fn obstacle_of_command(
        &self,
        id: RequestId,
        operation: &Operation,
    ) -> Option<Obstacle> {
        self.obstacle(id.unique, &blocked_ranges(operation))
    }

    /// Returns how long the owner had waited for its lock at the previous call, and how long it has waited now.
    pub fn report_wait(&self, owner: u128, range: &KeyRange) -> Option<Range<Duration>> {
        let mut table = self.table.lock();
        let lock = table.find(owner, std::slice::from_ref(range))?;
        let waited = lock.requested_at.elapsed();
        Some(std::mem::replace(&mut lock.reported_wait, waited)..waited)
    }

    /// Removes the locks of a transaction, and remembers that it was cancelled. Returns the removed locks.
    pub fn cancel(&self, id: PublicTxnId) -> Vec<ListedLock> {
        let mut cancelled = self.list();
        cancelled.retain(|lock| lock.owner.id == id);
        self.update(|table| {
            let is_selected =
                |lock: &&UnreplicatedLock| lock.is_lock() && PublicTxnId::of(lock.owner) == id;
            let Some(owner) = table.locks.iter().find(is_selected).map(|lock| lock.owner) else {
                return Vec::new();
            };
            table.release(owner);
            if table.cancelled.len() == MAX_CANCELLED_OWNERS {
                table.cancelled.pop_front();
            }
            table.cancelled.push_back(owner);
            cancelled
        })
    }

    pub fn is_cancelled(&self, owner: u128) -> bool {
        self.table.lock().cancelled.contains(&owner)
    }
}
