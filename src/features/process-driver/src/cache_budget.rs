//! Limits the memory of the objects that the engines of a node keep between their transitions.
//!
//! An *engine* runs the sagas or the workflows of one shard, and an *object* is the copy of one of them in memory. The
//! node charges all memory to *accounts*. Cached objects are charged to the node's own account, and work in progress to
//! its caller.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::work_memory::{SMALL_OBJECT_BYTES, WorkKind, WorkMemory};
use kvorum_memory::{CallMemory, MemoryAccount, MemoryLimit, Purpose, Reservation};

/// A part of the node's memory. Clones share it.
#[derive(Clone)]
pub struct CacheBudget {
    used: Arc<Mutex<Reservation>>,
    max_bytes: usize,
    /// Pays for the work that no user of this node has asked for: timers, and the calls of other nodes.
    background: MemoryAccount,
    node_account_id: usize,
}

impl CacheBudget {
    /// Uses at most a quarter of the largest share of an account for large objects. Small objects always stay in memory.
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
            node_account_id: account.id(),
        }
    }

    /// Returns an empty reservation on the account of the current call, or on the engines' own account.
    pub fn work_memory(&self, kind: WorkKind) -> WorkMemory {
        // Avoid the node's own account, because it has no limit.
        let call = CallMemory::current();
        let account = call
            .account()
            .filter(|account| account.id() != self.node_account_id);
        WorkMemory::new(kind, account.unwrap_or(&self.background))
    }

    /// Returns an empty reservation for an object. If the object was just read, `loaded` is the memory that was reserved
    /// for the read. It is kept until the first `CacheReservation::resize`.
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
    /// Sets the size of the object. If the budget has no room for it, returns false, and the object counts as empty.
    /// The caller must then release the object's memory.
    #[must_use]
    pub fn resize(&mut self, size_bytes: usize) -> bool {
        self.loaded = None;
        let mut used = self.budget.used.lock();
        let others_bytes = used.size_bytes() - self.size_bytes;
        let fits =
            size_bytes <= SMALL_OBJECT_BYTES || others_bytes + size_bytes <= self.budget.max_bytes;
        self.size_bytes = if fits { size_bytes } else { 0 };
        used.force_size(others_bytes + self.size_bytes);
        fits
    }
}

impl Drop for CacheReservation {
    fn drop(&mut self) {
        let _always_fits = self.resize(0);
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
    fn the_work_for_other_nodes_has_a_limit() {
        let limit = MemoryLimit::new(1 << 28);
        let call = CallMemory::unopened();
        call.open(limit.node_account().reservation(Purpose::Requests));
        let mut memory = call.enter(|| CacheBudget::new(&limit).work_memory(WorkKind::Transition));
        assert!(memory.add(1 << 28).is_err());
    }
}
