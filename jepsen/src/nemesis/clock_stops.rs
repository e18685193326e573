//! The periods in which the clocks of some node may have stood still without its knowledge.
//!
//! A node measures the age of a bounded read with its own clock, so such a period doesn't count towards the bound.
//! All other reads are checked without any allowance.

use std::ops::Range;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

#[derive(Default)]
pub struct ClockStops(Mutex<Vec<Range<Instant>>>);

impl ClockStops {
    pub(super) fn record(&self, period: Range<Instant>) {
        let mut periods = self.0.lock();
        periods.push(period);
        periods.sort_by_key(|period| period.end);
    }

    /// Returns the largest true age at `now` of data whose measured age is `bound`.
    pub fn true_age(&self, bound: Duration, now: Instant) -> Duration {
        // Go back in time until the clocks have run for `bound`.
        let mut position = now;
        let mut remaining = bound;
        for period in self.0.lock().iter().rev() {
            let running = position.saturating_duration_since(period.end);
            if running > remaining {
                break;
            }
            remaining -= running;
            position = position.min(period.start);
        }
        now - position + remaining
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_stops_within_the_bound_extend_it() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let stops = ClockStops::default();
        let true_age_s = |now_s| stops.true_age(Duration::from_secs(2), at(now_s)).as_secs();
        assert_eq!(true_age_s(9), 2);

        stops.record(at(10)..at(14));
        assert_eq!([10, 13, 15, 17].map(true_age_s), [2, 5, 6, 2]);

        stops.record(at(12)..at(16));
        stops.record(at(17)..at(20));
        assert_eq!([20, 22, 23].map(true_age_s), [11, 5, 2]);
    }
}
