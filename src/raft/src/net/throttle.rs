//! Limits the rate at which a node sends snapshots, so that they leave disk and network bandwidth for clients.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Limits the total rate of several transfers.
pub(crate) struct Throttle {
    bytes_per_s: u64,
    /// The earliest time by which the rate limit allows all reserved bytes to be sent.
    busy_until: Mutex<Option<Instant>>,
}

impl Throttle {
    pub fn new(bytes_per_s: u64) -> Self {
        Self { bytes_per_s: bytes_per_s.max(1), busy_until: Mutex::new(None) }
    }

    /// Returns how long the caller must wait before it sends `bytes`.
    pub fn reserve(&self, bytes: usize, now: Instant) -> Duration {
        let mut busy_until = self.busy_until.lock();
        let start = busy_until.map_or(now, |until| until.max(now));
        let end = start + Duration::from_secs_f64(bytes as f64 / self.bytes_per_s as f64);
        *busy_until = Some(end);
        end - now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_share_the_rate_and_idle_time_is_not_saved_up() {
        let (throttle, start) = (Throttle::new(1000), Instant::now());
        let wait_ms =
            |bytes, at_ms| throttle.reserve(bytes, start + Duration::from_millis(at_ms)).as_millis();
        assert_eq!(wait_ms(500, 0), 500);
        assert_eq!(wait_ms(500, 0), 1000);
        assert_eq!(wait_ms(250, 500), 750);
        assert_eq!(wait_ms(2000, 60_000), 2000);
    }
}
