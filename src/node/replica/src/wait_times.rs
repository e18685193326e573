//! Measures what a request waits for, so that the log of slow requests can give the reason.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::lock_report::{LockOwner, Obstacle, Requester};

kvorum_types::named_enum! {
    /// The names appear in the log of slow requests.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub enum WaitCause {
        Lock = "waiting for the locks of another transaction",
        Replication = "waiting until a majority of the replicas had written the command to disk",
        ReadBarrier = "waiting until the replica was up to date",
        Timestamp = "waiting for a timestamp from the leader of the system shard",
        OtherNode = "waiting for a shard of the transaction on another node",
        AccessRules = "waiting for the users and roles from the leader of the system shard",
    }
}

/// The time that a request has waited for each cause, in microseconds. Concurrent waits are added up.
#[derive(Clone, Default)]
pub struct WaitTimes(Arc<RequestWaits>);

#[derive(Default)]
struct RequestWaits {
    times: [AtomicU64; WaitCause::ALL.len()],
    requester: Requester,
    lock_wait: Mutex<Option<Box<LockWait>>>,
}

/// The last lock for which a request has waited.
pub struct LockWait {
    pub obstacle: Obstacle,
    /// A locking read waits in a series of requests. These are its total waits before and after this request.
    pub series: Option<Range<Duration>>,
}

tokio::task_local! {
    static CURRENT: WaitTimes;
}

impl WaitTimes {
    pub fn new(requester: Requester) -> Self {
        Self(Arc::new(RequestWaits {
            requester,
            ..RequestWaits::default()
        }))
    }

    pub fn requester(&self) -> &Requester {
        &self.0.requester
    }

    pub fn note_obstacle(&self, obstacle: Obstacle, series: Option<Range<Duration>>) {
        *self.0.lock_wait.lock() = Some(Box::new(LockWait { obstacle, series }));
    }

    /// Returns the holder of the last lock for which the request has waited.
    pub fn lock_holder(&self) -> Option<LockOwner> {
        let wait = self.0.lock_wait.lock();
        wait.as_ref().map(|wait| wait.obstacle.holder.clone())
    }

    pub fn take_lock_wait(&self) -> Option<Box<LockWait>> {
        self.0.lock_wait.lock().take()
    }

    /// Returns the times of the current request, for work that continues in another task.
    pub fn current() -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_default()
    }

    pub fn add(&self, cause: WaitCause, time: Duration) {
        self.0.times[cause as usize].fetch_add(time.as_micros() as u64, Ordering::Relaxed);
    }

    /// Runs `work`, and adds its waits to these times.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    /// Explains why a request took as long as `total`. Returns the main reason, and the time spent on it.
    pub fn main_reason(&self, total: Duration) -> (&'static str, Duration) {
        let waited = |cause: WaitCause| {
            Duration::from_micros(self.0.times[cause as usize].load(Ordering::Relaxed))
        };
        let waits = WaitCause::ALL.map(|cause| (cause.name(), waited(cause).min(total)));
        let measured: Duration = waits.iter().map(|(_, time)| *time).sum();

        let mut main_reason = "reading from disk, computing, or waiting for the CPU";
        let mut main_time = total.saturating_sub(measured);
        for (reason, time) in waits {
            if time > main_time {
                main_reason = reason;
                main_time = time;
            }
        }
        (main_reason, main_time)
    }
}

/// Adds the time until it is dropped to the waits of the current request.
pub struct WaitTimer {
    cause: WaitCause,
    began: Instant,
}

impl WaitTimer {
    pub fn start(cause: WaitCause) -> Self {
        Self {
            cause,
            began: Instant::now(),
        }
    }
}

impl Drop for WaitTimer {
    fn drop(&mut self) {
        // This fails in background tasks, which don't belong to a request.
        let _ = CURRENT.try_with(|times| times.add(self.cause, self.began.elapsed()));
    }
}
