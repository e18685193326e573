//! A token bucket for rate limits.
//!
//! It uses the generic cell rate algorithm (GCRA). The only state is the time at which the bucket is full again, and
//! taking a token moves this time by one interval. The limiters of the `governor` crate don't fit: they can't change
//! their rate, reserve tokens, or check without taking.

use std::time::{Duration, Instant};

/// An empty bucket fills within this time, however low its rate is. This keeps the times from overflowing.
const MAX_FILL_TIME: Duration = Duration::from_secs(10 * 365 * 86_400);

/// A token bucket that starts full. The interval between tokens is rounded to nanoseconds, so rates above ten
/// million per second are inexact: count KiB instead of bytes.
#[derive(Clone, Debug)]
pub struct RateLimiter {
    /// The time in which the bucket gains one token.
    interval: Duration,
    burst: u32,
    full_at: Option<Instant>,
}

impl RateLimiter {
    /// Returns a bucket that gains `rate_per_s` tokens per second, and holds `burst` tokens, but at least one.
    pub fn new(rate_per_s: f64, burst: u32) -> Self {
        let burst = burst.max(1);
        let interval = Duration::try_from_secs_f64(1.0 / rate_per_s).unwrap_or(Duration::MAX);
        Self {
            interval: interval.clamp(Duration::from_nanos(1), MAX_FILL_TIME / burst),
            burst,
            full_at: None,
        }
    }

    /// Returns a bucket that holds the tokens of one second.
    pub fn per_second(rate_per_s: f64) -> Self {
        Self::new(rate_per_s, rate_per_s as u32)
    }

    /// Changes the rate and the size to those of [`Self::per_second`]. Keeps the tokens that are left.
    pub fn set_rate(&mut self, rate_per_s: f64, now: Instant) {
        let new = Self::per_second(rate_per_s);
        if (new.interval, new.burst) == (self.interval, self.burst) {
            return;
        }

        let saved_time = self.empty_fill_time().saturating_sub(self.fill_time(now));
        let tokens = saved_time.div_duration_f64(self.interval);

        let missing_tokens = (f64::from(new.burst) - tokens).max(0.0);
        *self = new;
        self.full_at = Some(now + self.interval.mul_f64(missing_tokens));
    }

    /// Takes all `tokens`, or returns the time until they are available: ten years if they exceed the bucket's size.
    pub fn take(&mut self, tokens: u32, now: Instant) -> Result<(), Duration> {
        if tokens == 0 {
            return Ok(());
        }
        if tokens > self.burst {
            return Err(MAX_FILL_TIME);
        }

        let fill_time = self.fill_time(now) + self.interval * tokens;
        if fill_time > self.empty_fill_time() {
            return Err(fill_time - self.empty_fill_time());
        }
        self.full_at = Some(now + fill_time);
        Ok(())
    }

    /// Like [`Self::take`], but leaves the tokens in the bucket.
    pub fn check(&self, tokens: u32, now: Instant) -> Result<(), Duration> {
        self.clone().take(tokens, now)
    }

    /// Takes any number of tokens in advance. Returns how long the caller must wait before it uses them.
    pub fn reserve(&mut self, tokens: u32, now: Instant) -> Duration {
        let fill_time = self.fill_time(now) + self.interval * tokens;
        self.full_at = Some(now + fill_time.min(MAX_FILL_TIME));
        fill_time.saturating_sub(self.empty_fill_time())
    }

    /// Returns the time until the bucket is full.
    pub fn fill_time(&self, now: Instant) -> Duration {
        self.full_at
            .map_or(Duration::ZERO, |at| at.saturating_duration_since(now))
    }

    /// Returns the time in which an empty bucket fills.
    fn empty_fill_time(&self) -> Duration {
        self.interval * self.burst
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drain(limiter: &mut RateLimiter, at: Instant) -> usize {
        let attempts = (0..1000).map(|_| limiter.take(1, at));
        attempts.filter(Result::is_ok).count()
    }

    #[test]
    fn the_rate_allows_a_burst_of_one_second_and_says_how_long_to_wait() {
        let mut limiter = RateLimiter::per_second(100.0);
        let start = Instant::now();
        assert_eq!(drain(&mut limiter, start), 100);
        assert_eq!(drain(&mut limiter, start + Duration::from_millis(250)), 25);
        let later = start + Duration::from_secs(60);
        assert_eq!(drain(&mut limiter, later), 100);
        assert_eq!(limiter.take(1, later), Err(Duration::from_millis(10)));
    }

    #[test]
    fn reservations_share_the_rate_and_idle_time_saves_only_the_burst() {
        let mut limiter = RateLimiter::new(1000.0, 1);
        let start = Instant::now();
        let mut wait_ms = |tokens, at_ms| {
            limiter
                .reserve(tokens, start + Duration::from_millis(at_ms))
                .as_millis()
        };
        assert_eq!(wait_ms(501, 0), 500);
        assert_eq!(wait_ms(500, 0), 1000);
        assert_eq!(wait_ms(250, 500), 750);
        assert_eq!(wait_ms(2001, 60_000), 2000);
    }

    #[test]
    fn checks_and_new_rates_keep_the_tokens() {
        let mut limiter = RateLimiter::per_second(10.0);
        let now = Instant::now();
        assert_eq!(
            (limiter.check(10, now), limiter.take(5, now)),
            (Ok(()), Ok(()))
        );
        limiter.set_rate(100.0, now);
        assert_eq!(drain(&mut limiter, now), 5);
        assert_eq!(drain(&mut limiter, now + Duration::from_millis(500)), 50);
    }

    #[test]
    fn extreme_rates_do_not_overflow() {
        let now = Instant::now();
        for rate_per_s in [0.0, -1.0, f64::NAN, f64::MIN_POSITIVE] {
            let mut limiter = RateLimiter::per_second(f64::INFINITY);
            assert_eq!(drain(&mut limiter, now), 1000);
            limiter.set_rate(rate_per_s, now);
            assert_eq!(drain(&mut limiter, now), 1);
            assert!(limiter.take(u32::MAX, now).is_err());
            limiter.set_rate(10.0, now);
            assert_eq!(limiter.check(1, now), Err(Duration::from_millis(100)));
        }
    }
}
