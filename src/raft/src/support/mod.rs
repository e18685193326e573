//! Helpers that are independent of Raft.

pub(super) mod aligned_timer;
pub(super) mod byte_semaphore;
pub(super) mod keyed_locks;
pub(super) mod opaque;
pub(super) mod suspend_detector;
