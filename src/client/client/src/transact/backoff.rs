//! The wait between the attempts of a transaction: exponential backoff with full jitter. Callers pass the
//! duration of the last attempt and the jitter.
//!
//! *Full jitter* is from [Exponential Backoff and Jitter] (Brooker, 2015). Here, the base is the duration of
//! the failed attempt instead of a constant, and repeated conflicts on one key raise the limit faster.
//!
//! If each attempt takes 20 ms, the upper limits of the waits are:
//!
//! ```text
//! conflicts on different keys:  20  40   80  160  320  640 ms ...
//! conflicts on the same key:    20  40  160  640 1280 1280 ms ...
//! ```
//!
//! [Exponential Backoff and Jitter]: https://aws.amazon.com/blogs/architecture/exponential-backoff-and-jitter/

use std::time::Duration;

use bytes::Bytes;

use super::Priority;
use crate::tuning;
use kvorum_pacing::Backoff;
use kvorum_types::Error;

#[derive(Debug)]
pub(super) struct ConflictBackoff {
    priority: Priority,
    /// How many times the upper limit was doubled.
    doublings: u32,
    /// The key of the previous conflict.
    last_key: Option<Bytes>,
}

impl ConflictBackoff {
    pub(super) fn new(priority: Priority) -> Self {
        Self {
            priority,
            doublings: 0,
            last_key: None,
        }
    }

    /// Returns the wait after a conflict in an attempt that took `attempt_time`.
    ///
    /// The wait is random between zero and an upper limit. Each conflict doubles the limit of the next wait.
    /// A conflict on the same key as the previous conflict doubles it twice, because other transactions are
    /// probably waiting for that key too. `jitter` is a random number from 0 to 1 that selects the wait in
    /// this range. It prevents transactions that conflicted with each other from restarting at the same time.
    pub(super) fn next_wait(
        &mut self,
        error: &Error,
        attempt_time: Duration,
        jitter: f64,
    ) -> Duration {
        let attempt_ms = u64::try_from(attempt_time.as_millis()).unwrap_or(u64::MAX);
        let base = attempt_ms.clamp(tuning::MIN_BACKOFF_BASE_MS, tuning::MAX_BACKOFF_BASE_MS);
        let ceiling = Backoff::from_millis(
            base,
            (base * tuning::MAX_BACKOFF_FACTOR).min(tuning::MAX_BACKOFF_CEILING_MS),
        )
        .ceiling(self.doublings);

        // Raise the limit for the next wait.
        let key = error
            .conflict
            .as_ref()
            .and_then(|conflict| conflict.key.clone());
        let same_key = key.is_some() && key == self.last_key;
        self.doublings += if same_key { 2 } else { 1 };
        self.last_key = key;

        let ceiling = match self.priority {
            Priority::Low => ceiling * tuning::PRIORITY_FACTOR,
            Priority::Normal => ceiling,
            Priority::High => ceiling / tuning::PRIORITY_FACTOR,
        };
        ceiling.mul_f64(jitter.clamp(0.0, 1.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::{Conflict, ConflictReason, Timestamp};

    fn on(key: &'static str) -> Error {
        let conflict = Conflict {
            reason: ConflictReason::Changed,
            key: Some(key.into()),
            ts: Some(Timestamp(1)),
            is_final: true,
        };
        Error::conflict("changed", conflict)
    }

    fn ceilings(priority: Priority, attempt_ms: u64, conflicts: &[&'static str]) -> Vec<u128> {
        let mut backoff = ConflictBackoff::new(priority);
        let attempt_time = Duration::from_millis(attempt_ms);
        conflicts
            .iter()
            .map(|key| backoff.next_wait(&on(key), attempt_time, 1.0).as_millis())
            .collect()
    }

    #[test]
    fn waits_grow_faster_for_conflicts_on_the_same_key() {
        let low = Priority::Low;
        let normal = Priority::Normal;
        let high = Priority::High;
        assert_eq!(ceilings(normal, 0, &["a", "b", "c", "d"]), [4, 8, 16, 32]);
        assert_eq!(
            ceilings(normal, 0, &["a", "a", "a", "a", "a", "a"]),
            [4, 8, 32, 128, 256, 256]
        );
        assert_eq!(ceilings(low, 0, &["a", "b"]), [16, 32]);
        assert_eq!(ceilings(high, 0, &["a", "b"]), [1, 2]);
    }

    #[test]
    fn waits_depend_on_the_duration_of_the_attempt() {
        let same = ["a", "a", "a", "a"];
        assert_eq!(ceilings(Priority::Normal, 20, &same), [20, 40, 160, 640]);
        assert_eq!(
            ceilings(Priority::Normal, 60_000, &same),
            [100, 200, 800, 2000]
        );
    }

    #[test]
    fn jitter_covers_the_whole_range() {
        let mut backoff = ConflictBackoff::new(Priority::Normal);
        assert_eq!(
            backoff.next_wait(&on("a"), Duration::ZERO, 0.0),
            Duration::ZERO
        );
        assert_eq!(
            backoff.next_wait(&on("b"), Duration::ZERO, 0.5),
            Duration::from_millis(4)
        );
    }
}
