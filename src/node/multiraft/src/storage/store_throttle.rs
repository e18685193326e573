//! Slows down the writes of a replica while the compactions of the store lag behind.
//!
//! Entries are applied in order, so a pause before one of them also delays the later small writes of the shard. A leader
//! therefore pauses *before* it proposes a large command. This gives it a *credit*, with which it applies the entry at once.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use crate::tuning::MAX_CREDIT_BYTES;
use kvorum_rows::engine::Engine;

#[derive(Default)]
pub struct StoreThrottle {
    credit_bytes: AtomicUsize,
}

impl StoreThrottle {
    /// Records that the pause for rows of this size is over.
    pub fn add_credit(&self, size_bytes: usize) {
        let add = |credit: usize| MAX_CREDIT_BYTES.min(credit + size_bytes);
        self.credit_bytes.update(Relaxed, Relaxed, add);
    }

    /// Blocks until rows of this size may be applied.
    pub fn wait(&self, engine: &dyn Engine, size_bytes: usize) {
        engine.throttle(self.take_credit(size_bytes));
    }

    /// Returns the part of `size_bytes` that the credit doesn't cover.
    fn take_credit(&self, size_bytes: usize) -> usize {
        let subtract = |credit: usize| credit.saturating_sub(size_bytes);
        size_bytes.saturating_sub(self.credit_bytes.update(Relaxed, Relaxed, subtract))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_byte_is_throttled_once_and_unused_credit_is_limited() {
        let throttle = StoreThrottle::default();
        throttle.add_credit(100);
        assert_eq!(
            [60, 60, 60].map(|bytes| throttle.take_credit(bytes)),
            [0, 20, 60]
        );
        throttle.add_credit(MAX_CREDIT_BYTES);
        throttle.add_credit(MAX_CREDIT_BYTES);
        assert_eq!(throttle.take_credit(MAX_CREDIT_BYTES + 1), 1);
    }
}
