//! Rate limits that hold for a queue as a whole, although its tasks are in many shards.
//!
//! One shard, chosen by the queue's name, has the token bucket. A shard that has a task and a worker reserves the next
//! *permits* there, and learns when it may use them. It has one reservation at a time, so busy shards take turns, and a
//! single busy shard gets the whole rate.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::{Duration, Instant};

use crate::calls::{QueueName, ShardCall};
use crate::router::EngineRouter;
use kvorum_pacing::RateLimiter;
use kvorum_types::codec::keyspace::saga_partition;
use kvorum_workflow::{ApiCode, ApiError, ApiResult};

/// For this time after a worker's last poll, its limit applies to all workers of the queue.
const WORKER_RATE_TIME: Duration = Duration::from_secs(60);
/// For this time after a task was delayed, the limit is reported as active.
const ACTIVE_TIME: Duration = Duration::from_secs(30);
/// A bucket that is not full yet is forgotten if it has been unused for this time.
const MAX_BUCKET_AGE: Duration = Duration::from_secs(3_600);
const MAX_RESERVATIONS_PER_S: f64 = 20.0;
const MAX_LIMITED_QUEUES: usize = 10_000;

#[derive(Default)]
struct ReservedPermits {
    count: u32,
    rate_per_s: f64,
    valid_from: Option<Instant>,
}

struct LimitedQueue {
    used_at: Instant,
    delayed_at: Option<Instant>,
    worker_rate: Option<(f64, Instant)>,
    permits: Arc<AsyncMutex<ReservedPermits>>,
    /// Only in the shard that the queue's name selects.
    bucket: Option<RateLimiter>,
}

/// The names of the queues have no version.
#[derive(Default)]
pub struct RateLimits(Mutex<HashMap<QueueName, LimitedQueue>>);

fn permits_per_reservation(rate_per_s: f64) -> u32 {
    ((rate_per_s / MAX_RESERVATIONS_PER_S) as u32).max(1)
}

impl RateLimits {
    fn change<T>(&self, name: &QueueName, change: impl FnOnce(&mut LimitedQueue) -> T) -> ApiResult<T> {
        let (used_at, mut queues) = (Instant::now(), self.0.lock());
        if queues.len() >= MAX_LIMITED_QUEUES && !queues.contains_key(name) {
            let message = format!(
                "{MAX_LIMITED_QUEUES} task queues have a rate limit, which is the maximum; try again later"
            );
            return Err(ApiError::new(ApiCode::ResourceExhausted, message));
        }
        let new = || LimitedQueue {
            used_at,
            delayed_at: None,
            worker_rate: None,
            permits: Arc::default(),
            bucket: None,
        };
        let queue = queues.entry(name.clone()).or_insert_with(new);
        queue.used_at = used_at;
        Ok(change(queue))
    }

    pub fn set_worker_rate(&self, name: &QueueName, rate_per_s: f64) -> ApiResult<()> {
        self.change(name, |queue| queue.worker_rate = Some((rate_per_s, queue.used_at)))
    }

    pub fn worker_rate(&self, name: &QueueName) -> Option<f64> {
        let (rate_per_s, set_at) = self.0.lock().get(name)?.worker_rate?;
        (set_at.elapsed() < WORKER_RATE_TIME).then_some(rate_per_s)
    }

    /// Whether the limit has recently delayed a task.
    pub fn is_active(&self, name: &QueueName) -> bool {
        self.0
            .lock()
            .get(name)
            .and_then(|queue| queue.delayed_at)
            .is_some_and(|at| at.elapsed() < ACTIVE_TIME)
    }

    /// Returns the time until this shard may dispatch a task. If it is zero and `takes` is true, uses up a permit.
    pub async fn delay(
        &self,
        router: &EngineRouter,
        name: &QueueName,
        rate_per_s: f64,
        takes: bool,
    ) -> ApiResult<Duration> {
        let mut delay = Duration::MAX;
        if rate_per_s > 0.0 {
            let mut permits = self.change(name, |queue| queue.permits.clone())?.lock_owned().await;
            let count = permits_per_reservation(rate_per_s);
            // A reservation at a lower rate may lie far in the future.
            if permits.count == 0 || rate_per_s > permits.rate_per_s {
                let call = ShardCall::ReservePermits(name.clone(), rate_per_s);
                let wait: Duration = router.call(saga_partition(&name.name), &call).await?;
                *permits =
                    ReservedPermits { count, rate_per_s, valid_from: Instant::now().checked_add(wait) };
            }
            delay = permits.valid_from.map_or(delay, |at| at.saturating_duration_since(Instant::now()));
            permits.count = permits.count.min(count) - u32::from(takes && delay.is_zero());
        }
        if !delay.is_zero() {
            self.change(name, |queue| queue.delayed_at = Some(queue.used_at))?;
        }
        Ok(delay)
    }

    /// Returns a permit for which there was no task after all.
    pub async fn refund(&self, name: &QueueName) -> ApiResult<()> {
        let mut permits = self.change(name, |queue| queue.permits.clone())?.lock_owned().await;
        permits.count = permits.count.saturating_add(1);
        Ok(())
    }

    /// Takes the permits of one reservation from the bucket. Returns the time until they may be used.
    pub fn reserve(&self, name: &QueueName, rate_per_s: f64) -> ApiResult<Duration> {
        self.change(name, |queue| {
            let now = queue.used_at.into_std();
            let bucket = queue.bucket.get_or_insert_with(|| RateLimiter::per_second(rate_per_s));
            bucket.set_rate(rate_per_s, now);
            bucket.reserve(permits_per_reservation(rate_per_s), now)
        })
    }

    pub fn sweep(&self) {
        let now = Instant::now().into_std();
        self.0.lock().retain(|_, queue| {
            let is_filling = queue.bucket.as_ref().is_some_and(|bucket| !bucket.fill_time(now).is_zero());
            queue.used_at.elapsed() < if is_filling { MAX_BUCKET_AGE } else { WORKER_RATE_TIME }
        });
    }
}
