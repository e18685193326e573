//! The copies of processes in memory. A process's *head* is the row that each of its transitions reads and writes.

use std::ops::{Deref, DerefMut};

use bytes::Bytes;
use tokio::time::{Duration, Instant};

use crate::cache_budget::CacheReservation;
use crate::clock::EngineClock;
use crate::engine::{CachePolicy, ProcessEngine};
use crate::locks::{LockedObject, ObjectLocks};
use crate::task_index::IndexEntries;
use kvorum_types::Timestamp;

/// An older copy is checked before its use, because a transaction with an old start timestamp may be rejected.
pub const MAX_CACHE_AGE: Duration = Duration::from_secs(30);
/// With more processes in memory, those with [`CachePolicy::KeepUnlessFull`] are evicted.
const MAX_CACHED: usize = 4_096;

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
    /// The memory that this copy has reserved in the node's budget for caches.
    ///
    /// Only a copy with a reservation may be used. So `None` also marks the copy as *outdated*, and the process must then
    /// be read again. This happens after a transaction with an unknown outcome, for example, or if the copy has exceeded
    /// the budget.
    pub(super) memory: Option<CacheReservation>,
}

impl<S> CachedProcess<S> {
    pub(super) fn is_outdated(&self) -> bool {
        self.memory.is_none()
    }

    pub(super) fn mark_outdated(&mut self) {
        self.memory = None;
    }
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
    /// memory. A pinned copy always stays, but is shrunk and marked as outdated if it has no reservation.
    fn apply_cache_policy(&mut self) -> bool {
        let Some(process) = self.slot.as_mut() else {
            return false;
        };
        let policy = E::cache_policy(&process.state, self.clock.now_ms());
        if policy == CachePolicy::Evict
            || (policy == CachePolicy::KeepUnlessFull && self.processes.count() > MAX_CACHED)
        {
            return false;
        }

        let fits_budget = match &mut process.memory {
            Some(memory) => memory.resize(E::size_bytes(&process.state)),
            None => false,
        };
        if fits_budget {
            return true;
        }

        // The copy is outdated, or exceeds the budget. A pinned copy has information that is not stored, and would be
        // lost with it. `shrink` keeps this information.
        process.mark_outdated();
        E::shrink(&mut process.state);
        policy == CachePolicy::Pin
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
