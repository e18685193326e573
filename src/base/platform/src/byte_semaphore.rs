//! A semaphore whose permits are amounts of memory.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Limits the total size of the work in progress. Callers are served in order. Clones share the capacity.
#[derive(Clone)]
pub struct ByteSemaphore {
    free_kib: Arc<Semaphore>,
    capacity_kib: u32,
}

/// Returns its bytes to the [`ByteSemaphore`] when it is dropped.
pub type BytePermit = OwnedSemaphorePermit;

impl ByteSemaphore {
    pub fn new(capacity_bytes: u64) -> Self {
        let capacity_kib = kib(capacity_bytes).max(1);
        Self {
            free_kib: Arc::new(Semaphore::new(capacity_kib as usize)),
            capacity_kib,
        }
    }

    pub fn capacity_bytes(&self) -> u64 {
        u64::from(self.capacity_kib) * 1024
    }

    /// Waits until `size_bytes` are free. A size above the capacity waits until all bytes are free.
    pub async fn acquire(&self, size_bytes: u64) -> BytePermit {
        let wanted_kib = kib(size_bytes).min(self.capacity_kib);
        Arc::clone(&self.free_kib)
            .acquire_many_owned(wanted_kib)
            .await
            .expect("the semaphore is never closed")
    }

    /// Like [`acquire`](Self::acquire), but returns `None` instead of waiting.
    pub fn try_acquire(&self, size_bytes: u64) -> Option<BytePermit> {
        let wanted_kib = kib(size_bytes).min(self.capacity_kib);
        Arc::clone(&self.free_kib)
            .try_acquire_many_owned(wanted_kib)
            .ok()
    }
}

fn kib(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(1024)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_size_above_the_capacity_runs_alone() {
        let semaphore = ByteSemaphore::new(4096);
        let small = semaphore.acquire(1).now_or_never().expect("free");
        assert!(semaphore.acquire(3072).now_or_never().is_some());
        assert!(semaphore.acquire(u64::MAX).now_or_never().is_none());
        drop(small);
        let _large = semaphore.acquire(u64::MAX).now_or_never().expect("free");
        assert!(semaphore.acquire(1).now_or_never().is_none());
    }
}
