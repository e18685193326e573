//! The periods in which the clocks of some node may have had the wrong speed without its knowledge.
//!
//! A node measures three promises with its own clock: the age of a bounded read, the time to live of a lease, and how
//! soon it reports that it isn't ready. Their checks allow for these periods. No other check does.
//!
//! If most clocks are far ahead, their time is the true one for the cluster, and all its deadlines end early.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

#[derive(Default)]
pub struct ClockFaults {
    stops: Mutex<Vec<Range<Instant>>>,
    fast_periods: Mutex<Vec<FastPeriod>>,
    has_leapt: AtomicBool,
}

struct FastPeriod {
    period: Range<Instant>,
    speed_percent: u32,
}

impl ClockFaults {
    pub(super) fn record_fast(&self, period: Range<Instant>, speed_percent: u32) {
        self.fast_periods.lock().push(FastPeriod {
            period,
            speed_percent,
        });
    }

    pub(super) fn record_leap(&self) {
        self.has_leapt.store(true, Ordering::Relaxed);
    }

    /// Whether most clocks have been far ahead. The cluster can adopt their time at any later moment.
    pub fn has_leapt(&self) -> bool {
        self.has_leapt.load(Ordering::Relaxed)
    }

    /// Returns the most that a clock can have gained within `period`.
    pub fn gain(&self, period: Range<Instant>) -> Duration {
        /// More than any fault adds to a clock.
        const MAX_LEAP: Duration = Duration::from_hours(500 * 24);
        if self.has_leapt() {
            return MAX_LEAP;
        }
        let gain_of = |fast: &FastPeriod| {
            let overlap = fast
                .period
                .end
                .min(period.end)
                .saturating_duration_since(fast.period.start.max(period.start));
            overlap * (fast.speed_percent - 100) / 100
        };
        self.fast_periods.lock().iter().map(gain_of).sum()
    }

    /// Records that clocks were slow, or stood still.
    pub(super) fn record_stop(&self, period: Range<Instant>) {
        let mut periods = self.stops.lock();
        periods.push(period);
        periods.sort_by_key(|period| period.end);
    }

    /// Returns the largest true age at `now` of data whose measured age is `bound`.
    pub fn true_age(&self, bound: Duration, now: Instant) -> Duration {
        // Go back in time until the clocks have run for `bound`.
        let mut position = now;
        let mut remaining = bound;
        for period in self.stops.lock().iter().rev() {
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
        let stops = ClockFaults::default();
        let true_age_s = |now_s| stops.true_age(Duration::from_secs(2), at(now_s)).as_secs();
        assert_eq!(true_age_s(9), 2);

        stops.record_stop(at(10)..at(14));
        assert_eq!([10, 13, 15, 17].map(true_age_s), [2, 5, 6, 2]);

        stops.record_stop(at(12)..at(16));
        stops.record_stop(at(17)..at(20));
        assert_eq!([20, 22, 23].map(true_age_s), [11, 5, 2]);
    }
}
