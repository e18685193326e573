//! Exponential backoff with jitter.
//!
//! This is the *equal jitter* of [Exponential Backoff and Jitter] (Brooker, 2015): half of each delay is
//! fixed, and half is random.
//!
//! [Exponential Backoff and Jitter]: https://aws.amazon.com/blogs/architecture/exponential-backoff-and-jitter/

use std::fmt::Display;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use tokio::time::sleep;

/// Returns a random number from 0 to 1.
pub fn jitter() -> f64 {
    kvorum_platform::random()
}

/// The delays between the attempts of an operation. Each failure doubles the delay, up to a maximum. Jitter
/// shortens it by up to a half, so that operations that failed together are not retried together.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    failures: u32,
}

impl Backoff {
    /// For cheap operations that block many requests, such as allocating timestamps.
    pub const URGENT: Self = Self::from_millis(8, 25);
    /// For operations that a caller is waiting for.
    pub const REQUEST: Self = Self::from_millis(8, 250);
    /// For background tasks.
    pub const BACKGROUND: Self = Self::from_millis(100, 1000);

    /// Returns a backoff with custom delays. Prefer one of the constants.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self {
            first,
            max,
            failures: 0,
        }
    }

    /// Like [`Self::new`], in milliseconds.
    pub const fn from_millis(first_ms: u64, max_ms: u64) -> Self {
        Self::new(
            Duration::from_millis(first_ms),
            Duration::from_millis(max_ms),
        )
    }

    /// Returns the first delay after it was doubled `doublings` times, without jitter, in whole milliseconds.
    pub fn ceiling(&self, doublings: u32) -> Duration {
        let delays = ExponentialBuilder::new()
            .with_min_delay(self.first)
            .with_max_delay(self.max);
        let delay = delays
            .with_max_times(64)
            .build()
            .nth(doublings as usize)
            .unwrap_or(self.max);
        // backon multiplies in `f32`: twice 20 ms is 39.999999 ms.
        Duration::from_millis((delay.as_secs_f64() * 1000.0).round() as u64)
    }

    /// Counts a failure, and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        self.next_delay_with(jitter())
    }

    /// Like [`Self::next_delay`], for state machines. `jitter` is a random number from 0 to 1.
    pub fn next_delay_with(&mut self, jitter: f64) -> Duration {
        let ceiling = self.ceiling(self.failures);
        self.failures = self.failures.saturating_add(1);
        // backon's own jitter would exceed the maximum.
        ceiling.mul_f64(0.5 + 0.5 * jitter.clamp(0.0, 1.0))
    }

    /// Returns the maximum delay, with jitter. For callers that don't count their failures.
    pub fn steady_delay(&self) -> Duration {
        Self::new(self.max, self.max).next_delay()
    }

    /// Starts again at the first delay.
    pub fn reset(&mut self) {
        self.failures = 0;
    }

    /// Counts a failure, and sleeps until the next attempt is due.
    pub async fn wait(&mut self) {
        sleep(self.next_delay()).await;
    }

    /// Repeats `attempt` until it succeeds, or until `may_retry` rejects its error.
    pub async fn retry<T, E, F: Future<Output = Result<T, E>>>(
        mut self,
        mut attempt: impl FnMut() -> F,
        mut may_retry: impl FnMut(&E) -> bool,
    ) -> Result<T, E> {
        loop {
            match attempt().await {
                Err(error) if may_retry(&error) => {}
                result => return result,
            }
            self.wait().await;
        }
    }

    /// Repeats `attempt` until it succeeds. Logs each failure at the debug level, as "can't `action`; retrying".
    pub async fn until_ok<T, E: Display, F: Future<Output = Result<T, E>>>(
        mut self,
        action: &str,
        mut attempt: impl FnMut() -> F,
    ) -> T {
        loop {
            match attempt().await {
                Ok(value) => return value,
                Err(error) => tracing::debug!(%error, "can't {action}; retrying"),
            }
            self.wait().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum_and_jitter_only_shortens_them() {
        let mut backoff = Backoff::from_millis(20, 100);
        let delays = [1.0, 1.0, 0.0, 1.0, 0.0].map(|jitter| backoff.next_delay_with(jitter));
        assert_eq!(delays, [20, 40, 40, 100, 50].map(Duration::from_millis));
        assert_eq!(backoff.ceiling(u32::MAX), Duration::from_millis(100));
        backoff.reset();
        assert_eq!(backoff.next_delay_with(1.0), Duration::from_millis(20));
    }

    #[tokio::test]
    async fn retries_end_at_a_success_or_a_permanent_error() {
        let mut results = [
            Err("busy"),
            Err("invalid"),
            Err("busy"),
            Ok(1),
            Err("invalid"),
            Ok(2),
        ]
        .into_iter();
        let mut attempt = || ready(results.next().expect("no further attempt"));
        assert_eq!(
            Backoff::URGENT
                .retry(&mut attempt, |error| *error == "busy")
                .await,
            Err("invalid")
        );
        assert_eq!(
            Backoff::URGENT
                .retry(&mut attempt, |error| *error == "busy")
                .await,
            Ok(1)
        );
        assert_eq!(Backoff::URGENT.until_ok("count", attempt).await, 2);
    }
}
