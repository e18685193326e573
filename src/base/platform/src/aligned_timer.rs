//! Timers for background tasks. They fire together, because an idle node spends most of its CPU time on
//! waking threads.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::Instant;

static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns the next time after `now` that is a multiple of `period` after `start`.
fn next_multiple(start: Instant, now: Instant, period: Duration) -> Instant {
    let period_ns = period.as_nanos().max(1);
    let passed_ns = now.saturating_duration_since(start).as_nanos() % period_ns;
    now + Duration::from_nanos(u64::try_from(period_ns - passed_ns).unwrap_or(u64::MAX))
}

/// A timer that fires immediately, and then at multiples of its period. Timers whose periods are multiples of
/// each other fire together. If the caller is late, the timer skips the missed ticks.
pub struct AlignedTimer {
    period: Duration,
    has_fired: bool,
}

impl AlignedTimer {
    pub fn new(period: Duration) -> Self {
        Self {
            period,
            has_fired: false,
        }
    }

    pub fn set_period(&mut self, period: Duration) {
        self.period = period;
    }

    /// Waits until the timer fires. Cancel safe.
    pub async fn tick(&mut self) {
        if self.has_fired {
            tokio::time::sleep_until(next_multiple(*START, Instant::now(), self.period)).await;
        }
        self.has_fired = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_fire_at_the_multiples_of_their_period() {
        let ms = Duration::from_millis;
        let start = Instant::now();
        let next =
            |now_ms, period_ms| next_multiple(start, start + ms(now_ms), ms(period_ms)) - start;
        assert_eq!(next(0, 250), ms(250));
        assert_eq!(next(249, 250), ms(250));
        assert_eq!(next(250, 250), ms(500));
        assert_eq!(next(999, 250), next(999, 500));
    }
}
