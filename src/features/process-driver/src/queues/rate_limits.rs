//! Rate limits that hold for a queue as a whole, although its tasks are in many shards.
//!
//! One shard, chosen by the limit's name, has the token bucket. A shard that has a task and a worker reserves the next
//! *permits* there, and learns when it may use them. It has one reservation at a time, so busy shards take turns, and a
//! single busy shard gets the whole rate.

use std::collections::HashMap;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Duration, Instant};

use crate::tuning::{
    MAX_BUCKET_AGE, MAX_RATE_BUCKETS, PERMIT_RECHECK_DELAY, RESERVATIONS_PER_S, THROTTLED_TIME,
};
use kvorum_pacing::RateLimiter;
use kvorum_types::{Error, Result};

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct QueueRate {
    /// Queues share a limit if it has the same name.
    pub name: String,
    /// With 0, no task is dispatched.
    pub tasks_per_s: f64,
}

impl QueueRate {
    fn permits_per_reservation(&self) -> u32 {
        ((self.tasks_per_s / RESERVATIONS_PER_S) as u32).max(1)
    }
}

/// Calls [`TokenBuckets::reserve`] at the shard that has the bucket.
pub type PermitSource =
    Box<dyn Fn(QueueRate) -> BoxFuture<'static, Result<Duration>> + Send + Sync>;

/// The permits of a queue in one shard. Each permit allows one task to be dispatched.
///
/// | State | Dispatching a task |
/// | --- | --- |
/// | no `rate` | is always allowed, and needs no permit |
/// | the rate is 0 | is never allowed |
/// | `count` is 0 | must wait for a reservation: see [`missing`](Self::missing) and [`grant`](Self::grant) |
/// | `delayed_until` is in the future | must wait until then |
/// | otherwise | uses one permit |
#[derive(Default)]
pub struct QueuePermits {
    /// The queue's limit, or `None` if it is unlimited.
    rate: Option<QueueRate>,
    /// The number of permits that are left.
    count: u32,
    /// The rate of the limit when the permits were reserved.
    reserved_per_s: f64,
    /// When the permits may be used, or when the last delay ended.
    delayed_until: Option<Instant>,
}

impl QueuePermits {
    pub fn rate(&self) -> Option<&QueueRate> {
        self.rate.as_ref()
    }

    pub fn set_rate(&mut self, rate: Option<QueueRate>) {
        match &rate {
            // The limit is unchanged or lower. Keep the reservation, but no more permits than a new one would have.
            Some(rate) if rate.tasks_per_s <= self.reserved_per_s => {
                self.count = self.count.min(rate.permits_per_reservation());
            }
            // The limit was raised or removed. Give up the reservation, which may lie far in the future.
            _ => *self = Self::default(),
        }
        self.rate = rate;
    }

    /// Returns the limit if further permits must be reserved.
    pub fn missing(&self) -> Option<&QueueRate> {
        self.rate()
            .filter(|rate| self.count == 0 && rate.tasks_per_s > 0.0)
    }

    /// Records a reservation at the rate `reserved`, whose permits may be used after `wait`.
    pub fn grant(&mut self, reserved: &QueueRate, wait: Duration) {
        self.count = reserved.permits_per_reservation();
        self.reserved_per_s = reserved.tasks_per_s;
        if !wait.is_zero() {
            self.delayed_until = Some(Instant::now() + wait);
        }
        // The limit may have changed in the meantime.
        let rate = self.rate.take();
        self.set_rate(rate);
    }

    /// Returns the time until another task is permitted, or `None` if it is now. Without permits, this time is unknown,
    /// and the result only says when to check again.
    pub fn delay(&self) -> Option<Duration> {
        if self.rate()?.tasks_per_s <= 0.0 || self.count == 0 {
            return Some(PERMIT_RECHECK_DELAY);
        }
        self.delayed_until?
            .checked_duration_since(Instant::now())
            .filter(|delay| !delay.is_zero())
    }

    /// Counts one task. Returns false if no further task is permitted now.
    pub fn take(&mut self) -> bool {
        if self.delay().is_some() {
            return false;
        }
        self.count = self.count.saturating_sub(1);
        true
    }

    /// Returns the permit of a task that was counted by [`take`](Self::take), but not dispatched.
    pub fn refund(&mut self) {
        if self.rate.is_some() {
            self.count = self.count.saturating_add(1);
        }
    }

    pub fn is_throttled(&self) -> bool {
        self.rate().is_some_and(|rate| rate.tasks_per_s <= 0.0)
            || self
                .delayed_until
                .is_some_and(|until| until.elapsed() < THROTTLED_TIME)
    }
}

/// The buckets that belong to a shard, each with the time of its last use. Those of a new leader are full.
#[derive(Default)]
pub struct TokenBuckets(Mutex<HashMap<String, (RateLimiter, Instant)>>);

impl TokenBuckets {
    /// Takes the permits of one reservation. Returns the time until they may be used.
    pub fn reserve(&self, rate: &QueueRate) -> Result<Duration> {
        let now = Instant::now();
        let mut buckets = self.0.lock();
        if buckets.len() >= MAX_RATE_BUCKETS && !buckets.contains_key(&rate.name) {
            return Err(Error::overloaded(format!(
                "{MAX_RATE_BUCKETS} rate limits of task queues are in use; try again later"
            )));
        }
        let new = || (RateLimiter::per_second(rate.tasks_per_s), now);
        let (bucket, used_at) = buckets.entry(rate.name.clone()).or_insert_with(new);
        *used_at = now;
        bucket.set_rate(rate.tasks_per_s, now.into_std());
        Ok(bucket.reserve(rate.permits_per_reservation(), now.into_std()))
    }

    pub(crate) fn sweep(&self) {
        let now = Instant::now().into_std();
        self.0.lock().retain(|_, (bucket, used_at)| {
            !bucket.fill_time(now).is_zero() && used_at.elapsed() < MAX_BUCKET_AGE
        });
    }
}
