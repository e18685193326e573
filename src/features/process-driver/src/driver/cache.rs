//! The copies of processes in memory. A process's *head* is the row that each of its transitions reads and writes.

use std::ops::{Deref, DerefMut};

use bytes::Bytes;
use tokio::time::Instant;

use crate::cache_budget::CacheReservation;
use crate::clock::EngineClock;
use crate::engine::{CachePolicy, ProcessEngine};
use crate::locks::{LockedObject, ObjectLocks};
use crate::task_index::IndexEntries;
use crate::tuning::MAX_CACHED_PROCESSES;
use kvorum_types::Timestamp;

/// The memory of a copy's lock, of its place in the table, and of its index entries.
const ENTRY_OVERHEAD_BYTES: usize = 512;

pub struct CachedProcess<S> {
    pub state: S,
    /// The commit timestamp of the head, or `None` if the process doesn't exist.
    pub stored_ts: Option<Timestamp>,
    /// The timestamp at which this copy was last known to match the stored rows.
    pub as_of: Timestamp,
    /// The stored timer and the ready tasks.
    pub index_entries: IndexEntries,
    /// When `as_of` was determined.
    pub(super) checked_at: Instant,
    /// Whether the timers and queues in memory have received the `index_entries`.
    pub(super) is_published: bool,
    /// Whether the process must be read again, for example after a transaction with an unknown outcome.
    pub(super) is_outdated: bool,
    /// Whether the copy has changes that are not stored. It then stays in memory until its next commit.
    pub(super) is_pinned: bool,
    /// The memory that this copy has reserved in the node's budget for caches.
    pub(super) memory: CacheReservation,
}

/// Estimates the memory of a process in the cache.
pub(super) fn cached_bytes<E: ProcessEngine>(key: &[u8], state: &E::State) -> usize {
    size_of::<CachedProcess<E::State>>() + ENTRY_OVERHEAD_BYTES + key.len() + E::size_bytes(state)
}

/// The lock of a process. Releasing it applies the cache policy.
pub struct LockedProcess<'d, E: ProcessEngine> {
    pub(super) key: Bytes,
    pub(super) slot: LockedObject<CachedProcess<E::State>>,
    pub(super) processes: &'d ObjectLocks<CachedProcess<E::State>>,
    pub(super) clock: &'d EngineClock,
}

impl<E: ProcessEngine> LockedProcess<'_, E> {
    /// Applies the cache policy, and adjusts the copy's reservation to its new size. Returns whether the copy stays in
    /// memory.
    fn apply_cache_policy(&mut self) -> bool {
        let Some(process) = self.slot.as_mut() else {
            return false;
        };
        let is_wanted = match E::cache_policy(&process.state, self.clock.now_ms()) {
            // The state of an outdated copy may be that of a failed commit, so it can't end the pin.
            CachePolicy::Evict if process.is_outdated => false,
            CachePolicy::Evict => return false,
            CachePolicy::KeepUnlessFull => self.processes.count() <= MAX_CACHED_PROCESSES,
            CachePolicy::Keep => true,
        };
        let size_bytes = cached_bytes::<E>(&self.key, &process.state);
        if is_wanted && !process.is_outdated && process.memory.resize(size_bytes) {
            return true;
        }
        if !process.is_pinned {
            return false;
        }

        // The budget had room for the copy when it was pinned, and the shrunken one is not larger.
        process.is_outdated = true;
        E::shrink(&mut process.state);
        let shrunken_bytes = cached_bytes::<E>(&self.key, &process.state);
        process.memory.force_size(shrunken_bytes);
        true
    }
}

impl<E: ProcessEngine> Drop for LockedProcess<'_, E> {
    fn drop(&mut self) {
        let stays = self.apply_cache_policy();
        if !stays {
            *self.slot = None;
            self.processes.evict(&self.key);
        }
    }
}

impl<E: ProcessEngine> Deref for LockedProcess<'_, E> {
    type Target = CachedProcess<E::State>;

    fn deref(&self) -> &Self::Target {
        self.slot
            .as_ref()
            .expect("the lock is only returned after a transition")
    }
}

impl<E: ProcessEngine> DerefMut for LockedProcess<'_, E> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.slot
            .as_mut()
            .expect("the lock is only returned after a transition")
    }
}
