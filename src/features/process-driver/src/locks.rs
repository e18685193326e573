//! The objects that a driver has in memory. Each has a lock, so that its changes are applied one at a time.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

/// Contains `None` if the object must be read from the store first.
pub type LockedObject<T> = OwnedMutexGuard<Option<T>>;

pub struct ObjectLocks<T>(Mutex<HashMap<Bytes, Arc<AsyncMutex<Option<T>>>>>);

impl<T> Default for ObjectLocks<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> ObjectLocks<T> {
    /// Locks an object until the returned guard is dropped.
    pub async fn lock(&self, key: &Bytes) -> LockedObject<T> {
        loop {
            let slot = self.0.lock().entry(key.clone()).or_default().clone();
            let guard = slot.clone().lock_owned().await;

            // The object may have been evicted, and replaced, while this call waited for its lock.
            let is_current = self
                .0
                .lock()
                .get(key)
                .is_some_and(|current| Arc::ptr_eq(current, &slot));
            if is_current {
                return guard;
            }
        }
    }

    /// Removes an object from memory. The caller must hold its lock.
    pub fn evict(&self, key: &Bytes) {
        self.0.lock().remove(key);
    }

    /// Removes the objects that are not locked, unless `keep` returns true.
    pub fn retain(&self, keep: impl Fn(&T) -> bool) {
        let is_kept = |slot: &AsyncMutex<Option<T>>| {
            slot.try_lock()
                .is_ok_and(|object| object.as_ref().is_some_and(&keep))
        };
        // Each task that holds or awaits a lock also has a reference to it.
        self.0
            .lock()
            .retain(|_, slot| Arc::strong_count(slot) > 1 || is_kept(slot));
    }

    pub fn count(&self) -> usize {
        self.0.lock().len()
    }

    pub fn is_any_locked(&self) -> bool {
        self.0
            .lock()
            .values()
            .any(|slot| Arc::strong_count(slot) > 1)
    }
}
