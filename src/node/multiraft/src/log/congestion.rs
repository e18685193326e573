//! Makes large writes pause while the disk is saturated.
//!
//! A sync waits behind everything else that the disk is writing, including the flushes and compactions that large writes
//! cause. So its duration shows how long the disk's queue is. Each slow write to the log causes a pause that grows with its
//! delay. As in [LEDBAT], a higher rate of large writes thus slows them down, and the queue stays short for small writes.
//!
//! ```text
//! a write to the log takes   up to 15 ms   25 ms   55 ms    140 ms or more
//! the pause                  none          80 ms   320 ms   1 s
//! ```
//!
//! [LEDBAT]: https://www.rfc-editor.org/rfc/rfc6817

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::tuning::{CONGESTION_PAUSE_FACTOR, MAX_CONGESTION_PAUSE, TARGET_WRITE_DURATION};

#[derive(Default, Debug)]
pub(crate) struct DiskCongestion {
    pause_end: Mutex<Option<Instant>>,
}

impl DiskCongestion {
    pub fn record_write(&self, began: Instant, ended: Instant) {
        let Some(delay) = (ended - began).checked_sub(TARGET_WRITE_DURATION) else {
            return;
        };
        let pause = MAX_CONGESTION_PAUSE.min(delay * CONGESTION_PAUSE_FACTOR);
        let mut pause_end = self.pause_end.lock();
        *pause_end = pause_end.max(Some(ended + pause));
    }

    /// Returns the end of the pause, or `None` if there is none at the time `now`.
    pub fn pause_end(&self, now: Instant) -> Option<Instant> {
        self.pause_end.lock().filter(|end| *end > now)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_pause_grows_with_the_delay_up_to_a_limit_and_a_fast_write_does_not_shorten_it() {
        let pause_ms = |write_ms| {
            let congestion = DiskCongestion::default();
            let began = Instant::now();
            let ended = began + Duration::from_millis(write_ms);
            congestion.record_write(began, ended);
            congestion.record_write(ended - TARGET_WRITE_DURATION, ended);
            let end = congestion.pause_end(ended)?;
            assert_eq!(congestion.pause_end(end), None);
            Some((end - ended).as_millis())
        };
        assert_eq!(
            [1, 15, 25, 55, 60_000].map(pause_ms),
            [None, None, Some(80), Some(320), Some(1000)]
        );
    }
}
