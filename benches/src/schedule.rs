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

/// The operations of one measurement, which all clients share.
pub struct FixedRate {
    started: Instant,
    ops_per_s: f64,
    total: u64,
    taken: AtomicU64,
    /// One permit for each operation that is due. Closed when all operations are due.
    released: Semaphore,
}

impl FixedRate {
    pub fn start(ops_per_s: f64, length: Duration) -> Arc<Self> {
        let schedule = Arc::new(Self {
            started: Instant::now(),
            ops_per_s,
            total: (ops_per_s * length.as_secs_f64()) as u64,
            taken: AtomicU64::new(0),
            released: Semaphore::new(0),
        });
        let releasing = schedule.clone();
        // tokio's timers would add up to a millisecond to each latency.
        thread::spawn(move || {
            for number in 0..releasing.total {
                thread::sleep(releasing.due(number).saturating_duration_since(Instant::now()));
                releasing.released.add_permits(1);
            }
            releasing.released.close();
        });
        schedule
    }

    fn due(&self, number: u64) -> Instant {
        self.started + Duration::from_secs_f64(number as f64 / self.ops_per_s)
    }

    /// Waits for the next operation, and returns when it was due. Returns `None` after the last one.
    pub async fn take(&self) -> Option<Instant> {
        if let Ok(permit) = self.released.acquire().await {
            permit.forget();
        }
        let number = self.taken.fetch_add(1, Ordering::Relaxed);
        (number < self.total).then(|| self.due(number))
    }

    /// Returns the number of operations that no client has taken.
    pub fn remaining(&self) -> u64 {
        self.total.saturating_sub(self.taken.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_slow_client_neither_skips_nor_postpones_operations() {
        let schedule = FixedRate::start(64.0, Duration::from_micros(62_500));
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
