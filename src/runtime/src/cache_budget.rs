//! Limits the memory of the objects that the engines of a node keep between their transitions.

use std::sync::Arc;

use parking_lot::Mutex;

use kvorum_memory::{MemoryAccount, Purpose, Reservation};

/// Objects of up to this size always stay in memory, so that the large objects of one user don't slow down the others.
const SMALL_OBJECT_BYTES: usize = 16 * 1024;

/// A part of the node's memory. Clones share it.
#[derive(Clone)]
pub struct CacheBudget {
    used: Arc<Mutex<Reservation>>,
    max_bytes: usize,
}

impl CacheBudget {
    /// Uses at most a quarter of the largest share of an account for large objects.
    pub fn new(account: &MemoryAccount) -> Self {
        Self {
            used: Arc::new(Mutex::new(account.reservation(Purpose::Caches))),
            max_bytes: account.max_bytes() / 4,
        }
    }

    /// Returns a ticket for an object that counts as empty so far.
    pub fn ticket(&self) -> CacheTicket {
        CacheTicket { budget: self.clone(), size_bytes: 0 }
    }
}

/// The memory of one object. It is returned when the ticket is dropped.
pub struct CacheTicket {
    budget: CacheBudget,
    size_bytes: usize,
}

impl CacheTicket {
    /// Sets the size of the object. If the budget has no room for it, returns false, and the object counts as empty.
    /// The caller must then release the object's memory.
    #[must_use]
    pub fn resize(&mut self, size_bytes: usize) -> bool {
        let mut used = self.budget.used.lock();
        let others_bytes = used.size_bytes() - self.size_bytes;
        let fits = size_bytes <= SMALL_OBJECT_BYTES || others_bytes + size_bytes <= self.budget.max_bytes;
        self.size_bytes = if fits { size_bytes } else { 0 };
        used.force_size(others_bytes + self.size_bytes);
        fits
    }
}

impl Drop for CacheTicket {
    fn drop(&mut self) {
        let _always_fits = self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_memory::MemoryLimit;

    #[test]
    fn large_objects_are_kept_only_within_the_budget() {
        let limit = MemoryLimit::new(1 << 28);
        let budget = CacheBudget::new(limit.node_account());
        let (mut first, mut second) = (budget.ticket(), budget.ticket());
        assert!(first.resize(budget.max_bytes) && !second.resize(1 << 20) && second.resize(1000));
        assert_eq!(limit.used_bytes(Purpose::Caches), budget.max_bytes + 1000);
        drop(first);
        assert!(second.resize(1 << 20));
        assert_eq!(limit.used_bytes(Purpose::Caches), 1 << 20);
    }
}
