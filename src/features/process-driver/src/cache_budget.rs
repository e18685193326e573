//! Limits the memory of the objects that the engines of a node keep between their transitions.
//!
//! An *engine* runs the sagas or the workflows of one shard, and an *object* is the copy of one of them in memory. The
//! node charges all memory to *accounts*. Cached objects are charged to the node's own account, and work in progress to
//! its caller.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::tuning::SMALL_OBJECT_BYTES;
use crate::work_memory::{WorkKind, WorkMemory};
use kvorum_memory::{CallMemory, MemoryAccount, MemoryLimit, Purpose, Reservation};

/// A part of the node's memory. Clones share it.
#[derive(Clone)]
pub struct CacheBudget {
    used: Arc<Mutex<Reservation>>,
    /// The total up to which large objects are admitted, and objects are pinned.
    max_bytes: usize,
    /// Pays for the work that no user of this node has asked for: timers, and the calls of other nodes.
    background: MemoryAccount,
}

impl CacheBudget {
    /// Uses at most a quarter of the largest share of an account for large and for pinned objects. Other objects may use
    /// another eighth, so that those can't displace all of them.
    pub fn new(limit: &MemoryLimit) -> Self {
        let account = limit.node_account();
        // No user can have this name.
        let background = limit.user_account("(engines)");
        let max_bytes = account.max_bytes() / 4;
        background.set_quota(max_bytes);
        Self {
            used: Arc::new(Mutex::new(account.reservation(Purpose::Caches))),
            max_bytes,
            background,
        }
    }

    /// Returns an empty reservation on the account of the current call, or on the engines' own account.
    pub fn work_memory(&self, kind: WorkKind) -> WorkMemory {
        // Avoid the node's accounts, because they have no quota.
        let call = CallMemory::current();
        let account = call.account().filter(|account| !account.belongs_to_node());
        WorkMemory::new(kind, account.unwrap_or(&self.background))
    }

    /// Returns an empty reservation for an object. If the object was just read, `loaded` is the memory that was reserved
    /// for the read. It is kept until the reservation first gets a size.
    pub fn reservation(&self, loaded: Option<WorkMemory>) -> CacheReservation {
        CacheReservation {
            budget: self.clone(),
            size_bytes: 0,
            loaded,
        }
    }
}

/// The memory of one object. It is returned when the reservation is dropped.
pub struct CacheReservation {
    budget: CacheBudget,
    size_bytes: usize,
    loaded: Option<WorkMemory>,
}

impl CacheReservation {
    /// Sets the size of the object. If the budget has no room for it, returns false, and keeps the previous size.
    #[must_use]
    pub fn resize(&mut self, size_bytes: usize) -> bool {
        let max_bytes = self.budget.max_bytes;
        if size_bytes <= SMALL_OBJECT_BYTES {
            self.resize_within(size_bytes, max_bytes + max_bytes / 2)
        } else {
            self.resize_within(size_bytes, max_bytes)
        }
    }

    /// Like [`resize`](Self::resize), for an object that can't be evicted from now on.
    #[must_use]
    pub fn pin(&mut self, size_bytes: usize) -> bool {
        let max_bytes = self.budget.max_bytes;
        let has_room = self.budget.used.lock().size_bytes() <= max_bytes;
        has_room && self.resize_within(size_bytes, max_bytes)
    }

    /// Sets the size even if the budget has no room. This is for an object that was pinned before.
    pub fn force_size(&mut self, size_bytes: usize) {
        self.resize_within(size_bytes, usize::MAX);
    }

    fn resize_within(&mut self, size_bytes: usize, max_total_bytes: usize) -> bool {
        let mut used = self.budget.used.lock();
        let total_bytes = used.size_bytes() - self.size_bytes + size_bytes;
        if size_bytes > self.size_bytes && total_bytes > max_total_bytes {
            return false;
        }
        used.force_size(total_bytes);
        self.size_bytes = size_bytes;
        self.loaded = None;
        true
    }
}

impl Drop for CacheReservation {
    fn drop(&mut self) {
        self.force_size(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_objects_are_kept_only_within_the_budget() {
        let limit = MemoryLimit::new(1 << 28);
        let budget = CacheBudget::new(&limit);
        let mut first = budget.reservation(None);
        let mut second = budget.reservation(None);
        assert!(first.resize(budget.max_bytes) && !second.resize(1 << 20) && second.resize(1000));
        assert_eq!(limit.used_bytes(Purpose::Caches), budget.max_bytes + 1000);
        drop(first);
        assert!(second.resize(1 << 20));
        assert_eq!(limit.used_bytes(Purpose::Caches), 1 << 20);
    }

    #[test]
    fn small_objects_have_a_limit_that_pinned_ones_leave_room_in() {
        let limit = MemoryLimit::new(1 << 20);
        let budget = CacheBudget::new(&limit);
        let fill = |admit: fn(&mut CacheReservation, usize) -> bool| {
            let mut objects = Vec::from_iter((0..1_000).map(|_| budget.reservation(None)));
            objects.retain_mut(|object| admit(object, 1_024));
            objects
        };
        let pinned = fill(CacheReservation::pin);
        let others = fill(CacheReservation::resize);
        assert_eq!(pinned.len(), budget.max_bytes / 1_024);
        assert_eq!(others.len(), pinned.len() / 2);
    }

    #[test]
    fn the_work_for_other_nodes_has_a_limit() {
        let limit = MemoryLimit::new(1 << 28);
        let call = CallMemory::unopened();
        call.open(limit.node_account().reservation(Purpose::Requests));
        let mut memory = call.enter(|| CacheBudget::new(&limit).work_memory(WorkKind::Transition));
        assert!(memory.add(1 << 28).is_err());
    }
}
