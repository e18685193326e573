//! Splits the time of a call into long polls, so that the last reply still arrives before the deadline.
//!
//! Example: a call has a deadline of 10 s, and each poll waits for up to 4 s. 250 ms are reserved for the
//! last reply.
//!
//! ```text
//! 0 s          4 s          8 s     9.75 s  10 s
//! |-- wait 4 --|-- wait 4 --|- 1.75 -| reply |
//! ```
//!
//! This module doesn't read the clock: callers pass the current time.

use std::time::Duration;

use tokio::time::Instant;

use crate::tuning::{MAX_REPLY_RESERVE, MIN_REPLY_RESERVE};

/// The shortest possible wait. Requests specify the wait in whole milliseconds.
const MIN_WAIT: Duration = Duration::from_millis(1);

/// The deadline of a call that consists of several long polls.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PollDeadline {
    until: Instant,
    reserve: Duration,
}

impl PollDeadline {
    /// Creates the deadline of a call that begins now and must return by `until`.
    pub(crate) fn new(now: Instant, until: Instant) -> Self {
        let whole = until.saturating_duration_since(now);
        let reserve = (whole / 10)
            .clamp(MIN_REPLY_RESERVE, MAX_REPLY_RESERVE)
            .min(whole / 2);
        Self { until, reserve }
    }

    /// Returns how long the next poll may wait, at most `longest`. Returns `None` if there is no time for
    /// another poll.
    pub(crate) fn next_wait(&self, now: Instant, longest: Duration) -> Option<Duration> {
        let left = self
            .until
            .saturating_duration_since(now)
            .saturating_sub(self.reserve);
        (left >= MIN_WAIT).then(|| left.min(longest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn every_wait_leaves_time_for_the_reply() {
        let began = Instant::now();
        for (whole, reserve) in [
            (1, 0),
            (30, 15),
            (100, 20),
            (400, 40),
            (10_000, 250),
            (300_000, 250),
        ] {
            let polling = PollDeadline::new(began, began + ms(whole));
            let mut now = began;
            while let Some(wait) = polling.next_wait(now, ms(4_000)) {
                assert!(wait >= ms(1) && wait <= ms(4_000), "{whole} ms: {wait:?}");
                now += wait;
                assert!(
                    began + ms(whole) - now >= ms(reserve),
                    "{whole} ms: too little time left for the reply"
                );
            }
            assert!(
                began + ms(whole) - now <= ms(reserve + 1),
                "{whole} ms: gave up too early"
            );
        }

        assert_eq!(
            PollDeadline::new(began, began).next_wait(began, ms(9)),
            None
        );
        assert_eq!(
            PollDeadline::new(began, began + ms(5)).next_wait(began + ms(9), ms(9)),
            None
        );
    }
}
