//! A timeout that tells a slow connection from a stalled one.
//!
//! On a narrow link, a request can wait for a long time behind megabytes of log entries. So when the timer first expires,
//! it takes the end of the queued data as its *goal*. It is extended as long as the delivery advances towards this goal.
//! All positions count the bytes in the bulk lane of the [send queue](super::send_queue):
//!
//! ```text
//! deadline    queued    delivered    result
//! first       900       300          the goal is 900; extended
//! second      1500      950          extended, so that the response can arrive
//! third       2000      1600         expired, because the goal had been reached before
//! ```

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::send_queue::SharedFlow;

pub struct StallTimer {
    flow: Arc<SharedFlow>,
    limit: Duration,
    deadline: Instant,
    /// The delivered position at the last check.
    delivered: u64,
    /// The end of the frames that were queued when the timer first expired.
    goal: Option<u64>,
}

impl StallTimer {
    pub(super) fn new(flow: Arc<SharedFlow>, limit: Duration) -> Self {
        let delivered = flow.window.lock().delivered;
        Self {
            flow,
            limit,
            deadline: Instant::now() + limit,
            delivered,
            goal: None,
        }
    }

    pub fn restart(&mut self) {
        self.deadline = Instant::now() + self.limit;
        self.goal = None;
        self.delivered = self.flow.window.lock().delivered;
    }

    /// Waits until the deadline passes without being extended. Cancel safe.
    pub async fn expired(&mut self) {
        loop {
            tokio::time::sleep_until(self.deadline).await;
            let queued_bytes = self.flow.queued_bytes.load(Ordering::Relaxed);
            let goal = *self.goal.get_or_insert(queued_bytes);
            let delivered_before = self.delivered;
            self.delivered = self.flow.window.lock().delivered;

            // Extend the deadline only while these frames are still on their way.
            let was_delivered = delivered_before >= goal;
            let has_stalled = self.delivered == delivered_before;
            if was_delivered || has_stalled {
                return;
            }
            self.deadline = Instant::now() + self.limit;
        }
    }
}
