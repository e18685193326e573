//! Finds operations on the disk that take too long, without the help of the threads that wait for them.
//!
//! Each operation occupies a slot, which contains the time at which it is due. That time comes from a coarse clock that
//! the observer advances. So an operation reads no real clock, and a pause of the whole process delays none of them.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use crate::tuning::PENDING_OPERATION_SLOTS;

const FREE: u64 = 0;
/// The lowest bits of a slot contain the kind of its operation.
const KIND_BITS: u32 = 8;

kvorum_types::named_enum! {
    /// An operation that can wait for the disk.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub enum DiskOperation {
        LogWrite = "a write to the Raft log",
        LogRead = "a read from the Raft log",
        StoreRead = "a read from the store",
        StoreWrite = "a write to the store",
        StoreSync = "a sync of the store",
        /// All threads for blocking work are occupied.
        ThreadWait = "the wait for a thread that can use the disk",
    }
}

impl DiskOperation {
    /// The time that a healthy disk may need, even under load.
    fn allowance(self) -> Duration {
        match self {
            Self::LogWrite | Self::LogRead | Self::StoreRead | Self::ThreadWait => {
                Duration::from_millis(400)
            }
            // These also wait for flushes and compactions.
            Self::StoreWrite => Duration::from_secs(2),
            Self::StoreSync => Duration::from_secs(30),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OverdueOperation {
    pub kind: DiskOperation,
    /// The time since the end of its allowance.
    pub delay: Duration,
}

/// The operations that are in progress on a node.
pub struct PendingOperations {
    clock_ms: AtomicU64,
    slots: Box<[Slot]>,
}

/// An operation is pending until this value is dropped.
#[must_use]
pub struct PendingOperation<'a>(Option<&'a Slot>);

impl Default for PendingOperations {
    fn default() -> Self {
        Self {
            clock_ms: AtomicU64::new(0),
            slots: (0..PENDING_OPERATION_SLOTS)
                .map(|_| Slot::default())
                .collect(),
        }
    }
}

impl PendingOperations {
    #[inline]
    pub fn begin(&self, kind: DiskOperation) -> PendingOperation<'_> {
        self.begin_large(kind, 0)
    }

    /// Like [`begin`](Self::begin), with an additional allowance for transferring `size_bytes` at 8 MB/s.
    pub fn begin_large(&self, kind: DiskOperation, size_bytes: u64) -> PendingOperation<'_> {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static FIRST_SLOT: usize = THREADS.fetch_add(1, Ordering::Relaxed) % PENDING_OPERATION_SLOTS);

        let allowance_ms = kind.allowance().as_millis() as u64 + size_bytes / 8_000;
        let due_ms = self.clock_ms.load(Ordering::Relaxed) + allowance_ms;

        // Each thread begins its search at another slot, so the first attempt usually succeeds.
        let (before, after) = self.slots.split_at(FIRST_SLOT.with(|first| *first));
        let mut candidates = after.iter().chain(before);
        PendingOperation(candidates.find(|slot| slot.try_occupy(kind, due_ms)))
    }

    pub fn advance_clock(&self, passed: Duration) {
        self.clock_ms
            .fetch_add(passed.as_millis() as u64, Ordering::Relaxed);
    }

    pub fn overdue(&self) -> impl Iterator<Item = OverdueOperation> {
        let now_ms = self.clock_ms.load(Ordering::Relaxed);
        self.slots
            .iter()
            .filter_map(move |slot| slot.overdue(now_ms))
    }
}

impl Drop for PendingOperation<'_> {
    #[inline]
    fn drop(&mut self) {
        if let Some(slot) = self.0 {
            slot.0.store(FREE, Ordering::Relaxed);
        }
    }
}

/// Has its own cache line, so that threads don't slow each other down.
#[derive(Default)]
#[repr(align(64))]
struct Slot(AtomicU64);

impl Slot {
    fn try_occupy(&self, kind: DiskOperation, due_ms: u64) -> bool {
        let value = due_ms << KIND_BITS | kind as u64;
        let exchanged = self
            .0
            .compare_exchange(FREE, value, Ordering::Relaxed, Ordering::Relaxed);
        exchanged.is_ok()
    }

    /// Returns the operation in this slot if it is due at `now_ms`.
    fn overdue(&self, now_ms: u64) -> Option<OverdueOperation> {
        let value = self.0.load(Ordering::Relaxed);
        if value == FREE {
            return None;
        }
        let due_ms = value >> KIND_BITS;
        let kind = DiskOperation::ALL[usize::from(value as u8)];
        let delay = Duration::from_millis(now_ms.checked_sub(due_ms)?);
        Some(OverdueOperation { kind, delay })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operation_is_overdue_from_the_end_of_its_allowance_until_it_ends() {
        let pending = PendingOperations::default();
        let read = pending.begin(DiskOperation::StoreRead);
        let _large = pending.begin_large(DiskOperation::LogWrite, 8_000_000);
        assert_eq!(pending.overdue().count(), 0);

        pending.advance_clock(Duration::from_secs(1));
        let _recent = pending.begin(DiskOperation::LogRead);
        let expected = OverdueOperation {
            kind: DiskOperation::StoreRead,
            delay: Duration::from_millis(600),
        };
        assert_eq!(pending.overdue().collect::<Vec<_>>(), [expected]);

        drop(read);
        assert_eq!(pending.overdue().count(), 0);
    }
}
