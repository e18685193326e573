//! The clock of an engine. It follows this node's monotonic clock, and jumps ahead when the timestamp
//! oracle returns a later time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::{Duration, Instant};

use kvorum_types::Timestamp;

/// A clock that never runs backwards and can be advanced. Clones share the same time.
#[derive(Clone)]
pub struct EngineClock {
    started: Instant,
    /// The time that the clock showed at `started`, in milliseconds since 1970. Increasing this value
    /// advances the clock.
    base_ms: Arc<AtomicU64>,
    /// Whether the clock jumps to the next timer when the engine is idle. Used by tests.
    skips: bool,
    reached_unix_ms: Arc<dyn Fn(Timestamp) -> u64 + Send + Sync>,
}

impl EngineClock {
    /// Creates a clock. The clock shows a wrong time until [`observe`](Self::observe) is called.
    /// `reached_unix_ms` converts an issued timestamp to a time, in milliseconds since 1970, that has already been
    /// reached.
    pub fn new(
        skips: bool,
        reached_unix_ms: impl Fn(Timestamp) -> u64 + Send + Sync + 'static,
    ) -> Self {
        Self {
            started: Instant::now(),
            base_ms: Arc::default(),
            skips,
            reached_unix_ms: Arc::new(reached_unix_ms),
        }
    }

    /// The time in milliseconds since 1970.
    pub fn now_ms(&self) -> u64 {
        self.base_ms.load(Ordering::Relaxed) + self.elapsed_ms()
    }

    fn elapsed_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Advances the clock after the timestamp oracle has issued `ts`.
    pub fn observe(&self, ts: Timestamp) {
        self.advance_to((self.reached_unix_ms)(ts));
    }

    /// Advances the clock to a time in milliseconds since 1970. Does nothing if the clock is already past
    /// that time.
    pub fn advance_to(&self, at_ms: u64) {
        self.base_ms
            .fetch_max(at_ms.saturating_sub(self.elapsed_ms()), Ordering::Relaxed);
    }

    /// Whether the clock jumps to the next timer when the engine is idle.
    pub fn skips(&self) -> bool {
        self.skips
    }

    /// Returns the time that is left until `at_ms`, or zero if `at_ms` has passed.
    pub fn until(&self, at_ms: u64) -> Duration {
        Duration::from_millis(at_ms.saturating_sub(self.now_ms()))
    }
}
