//! Detection of suspended machines.
//!
//! Linux stops `CLOCK_MONOTONIC` while a machine is suspended, so a node that resumes would underestimate the age of
//! its data in bounded-staleness reads. If the wall clock has advanced much further than the monotonic clock, then the
//! machine was suspended or the wall clock was set. In both cases, the age of all earlier data is unknown.
//!
//! ```text
//!                    monotonic    wall
//! first observation       10 s   10:00:10
//! second observation      11 s   10:05:00    4:49 min are missing
//! ```
//!
//! A pause that stops both clocks can't be detected. No guarantee of consistency depends on this module.

use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio::time::Instant;

pub(crate) struct SuspendDetector {
    /// How far the wall clock may get ahead of the monotonic clock between two observations.
    tolerance: Duration,
    last: Mutex<Observation>,
}

struct Observation {
    monotonic: Instant,
    wall: SystemTime,
    /// The time at which the last suspension was detected. Before the first suspension, this is the time of
    /// the first observation.
    woke: Instant,
}

impl SuspendDetector {
    pub fn new(tolerance: Duration, monotonic: Instant, wall: SystemTime) -> Self {
        Self {
            tolerance,
            last: Mutex::new(Observation {
                monotonic,
                wall,
                woke: monotonic,
            }),
        }
    }

    /// Compares the clocks with the last observation. Returns the time between the last detected suspension
    /// and `monotonic`. Ages that began before that suspension are unknown.
    pub fn observe(&self, monotonic: Instant, wall: SystemTime) -> Duration {
        let mut last = self.last.lock();
        // Another thread may already have recorded a later observation. `awake` is then zero.
        let awake = monotonic.saturating_duration_since(last.monotonic);
        // A wall clock that was set back gives no information.
        let passed = wall.duration_since(last.wall).unwrap_or_default();
        if passed > awake + self.tolerance {
            tracing::warn!(
                ?passed,
                ?awake,
                "the machine was suspended or its clock was changed"
            );
            last.woke = last.woke.max(monotonic);
        }

        if monotonic >= last.monotonic {
            last.monotonic = monotonic;
            last.wall = wall;
        }
        monotonic.saturating_duration_since(last.woke)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspension_is_detected_and_restarts_the_awake_time() {
        let ms = Duration::from_millis;
        let start = Instant::now();
        let wall = SystemTime::now();
        let detector = SuspendDetector::new(ms(50), start, wall);
        assert_eq!(detector.observe(start + ms(100), wall + ms(100)), ms(100));
        // Clocks that run at slightly different speeds are not taken for a suspension, however long they run.
        for second in 1..100 {
            let awake = detector.observe(start + ms(1000 * second), wall + ms(1010 * second));
            assert_eq!(awake, ms(1000 * second));
        }
        let woke = start + ms(100_100);
        let wall = wall + ms(105_000);
        assert_eq!(detector.observe(woke, wall), ms(0));
        // Setting the wall clock back does not count as a suspension.
        assert_eq!(detector.observe(woke + ms(10), wall + ms(10)), ms(10));
        assert_eq!(detector.observe(woke + ms(20), wall - ms(9000)), ms(20));
        assert_eq!(detector.observe(woke + ms(30), wall - ms(8990)), ms(30));
        // Observations by other threads can arrive late. They may even be from before the suspension.
        assert_eq!(detector.observe(woke + ms(25), wall - ms(8995)), ms(25));
        assert_eq!(detector.observe(woke - ms(5), wall - ms(9025)), ms(0));
        // Setting the wall clock forward counts as a suspension.
        assert_eq!(detector.observe(woke + ms(40), wall), ms(0));
    }
}
