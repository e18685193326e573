//! Starts operations at a fixed rate, however long the earlier ones take.
//!
//! A latency begins when the operation is due. If all clients are busy then, it includes the wait for one:
//!
//! ```text
//! due     sent    done    latency
//!  0 ms    0 ms   25 ms   25 ms
//! 10 ms   25 ms   26 ms   16 ms, not 1 ms
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Arrivals {
    /// Equal intervals.
    Even,
    /// Exponentially distributed intervals, as with many clients that are independent of each other.
    Poisson,
}

impl Arrivals {
    /// Returns the time from the start until each operation is due.
    fn offsets(self, ops_per_s: f64, length: Duration) -> Vec<Duration> {
        let interval = || match self {
            Self::Even => 1.0,
            Self::Poisson => -(1.0 - rand::random::<f64>()).ln(),
        };
        std::iter::successors(Some(0.0_f64), |sum| Some(sum + interval()))
            .map(|sum| sum / ops_per_s)
            .take_while(|seconds| *seconds < length.as_secs_f64())
            .map(Duration::from_secs_f64)
            .collect()
    }
}

/// The operations of one measurement, which all clients share.
pub struct FixedRate {
    offsets: Vec<Duration>,
    started: Instant,
    taken: AtomicU64,
    /// One permit for each operation that is due. Closed when all operations are due.
    released: Semaphore,
}

impl FixedRate {
    pub fn start(ops_per_s: f64, arrivals: Arrivals, length: Duration) -> Arc<Self> {
        let schedule = Arc::new(Self {
            offsets: arrivals.offsets(ops_per_s, length),
            started: Instant::now(),
            taken: AtomicU64::new(0),
            released: Semaphore::new(0),
        });
        let releasing = schedule.clone();
        // tokio's timers would add up to a millisecond to each latency.
        thread::spawn(move || {
            for &offset in &releasing.offsets {
                thread::sleep(
                    (releasing.started + offset).saturating_duration_since(Instant::now()),
                );
                releasing.released.add_permits(1);
            }
            releasing.released.close();
        });
        schedule
    }

    /// Waits for the next operation, and returns when it was due. Returns `None` after the last one.
    pub async fn take(&self) -> Option<Instant> {
        if let Ok(permit) = self.released.acquire().await {
            permit.forget();
        }
        let number = self.taken.fetch_add(1, Ordering::Relaxed);
        self.offsets
            .get(number as usize)
            .map(|&offset| self.started + offset)
    }

    /// Returns the number of operations that no client has taken.
    pub fn remaining(&self) -> u64 {
        (self.offsets.len() as u64).saturating_sub(self.taken.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn poisson_arrivals_have_the_rate_and_exponential_intervals() {
        let offsets = Arrivals::Poisson.offsets(1000.0, Duration::from_secs(100));
        assert!(
            (97_000..103_000).contains(&offsets.len()),
            "{}",
            offsets.len()
        );
        // A share of 1/e is longer than the mean.
        let long = offsets
            .windows(2)
            .filter(|pair| pair[1] - pair[0] > Duration::from_millis(1))
            .count();
        assert!((35_000..39_000).contains(&long), "{long}");
    }

    #[tokio::test]
    async fn a_slow_client_neither_skips_nor_postpones_operations() {
        let schedule = FixedRate::start(64.0, Arrivals::Even, Duration::from_micros(62_500));
        assert_eq!(schedule.remaining(), 4);
        let mut due_us = Vec::new();
        while let Some(due) = schedule.take().await {
            due_us.push((due - schedule.started).as_micros());
            tokio::time::sleep(Duration::from_millis(40)).await;
        }
        assert_eq!(due_us, [0, 15_625, 31_250, 46_875]);
        assert_eq!(schedule.remaining(), 0);
    }
}
