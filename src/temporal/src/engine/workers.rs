//! The workers that have recently polled each queue.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::calls::{QueueKind, TaskPoll};

/// A worker counts as running for this time after its poll would have ended.
const GRACE: Duration = Duration::from_secs(5);
/// For this time, a worker is listed in the description of its queue.
const LISTED: Duration = Duration::from_secs(5 * 60);
const MAX_WORKERS_PER_QUEUE: usize = 1_000;

/// Returns the key that identifies a queue in the engine's `TaskQueues`.
pub fn queue_key(namespace: &str, kind: QueueKind, name: &str) -> String {
    format!("{}{namespace}\0{name}", kind as u8)
}

pub fn is_sticky(queue_key: &str) -> bool {
    queue_key.as_bytes().first() == Some(&(b'0' + QueueKind::Sticky as u8))
}

struct PolledQueue {
    active_until: Instant,
    rate_per_s: Option<f64>,
    workers: HashMap<String, Instant>,
}

#[derive(Default)]
pub struct RecentWorkers(Mutex<HashMap<String, PolledQueue>>);

impl RecentWorkers {
    /// Returns whether the poll changes the rate limit of its queue.
    pub fn note(&self, key: &str, poll: &TaskPoll) -> bool {
        let (now, mut queues) = (Instant::now(), self.0.lock());
        let new = || PolledQueue { active_until: now, rate_per_s: None, workers: HashMap::new() };
        let queue = queues.entry(key.to_owned()).or_insert_with(new);
        queue.active_until = queue.active_until.max(now + Duration::from_millis(poll.wait_ms) + GRACE);
        for identity in &poll.identities {
            if queue.workers.len() < MAX_WORKERS_PER_QUEUE || queue.workers.contains_key(identity) {
                queue.workers.insert(identity.clone(), now);
            }
        }
        std::mem::replace(&mut queue.rate_per_s, poll.rate_per_s) != poll.rate_per_s
    }

    pub fn is_active(&self, key: &str) -> bool {
        self.0.lock().get(key).is_some_and(|queue| Instant::now() < queue.active_until)
    }

    pub fn forget(&self, key: &str) {
        self.0.lock().remove(key);
    }

    /// Returns each worker of a queue with the time since its last poll.
    pub fn list(&self, key: &str) -> Vec<(String, Duration)> {
        let queues = self.0.lock();
        let workers = queues.get(key).into_iter().flat_map(|queue| &queue.workers);
        workers.map(|(identity, polled_at)| (identity.clone(), polled_at.elapsed())).collect()
    }

    /// Forgets workers that have stopped. Returns the queues whose rate limit ends because they have no workers left.
    pub fn sweep(&self) -> Vec<String> {
        let mut queues = self.0.lock();
        queues
            .values_mut()
            .for_each(|queue| queue.workers.retain(|_, polled_at| polled_at.elapsed() < LISTED));
        let unused =
            queues.extract_if(|_, queue| queue.workers.is_empty() && queue.active_until < Instant::now());
        unused.filter(|(_, queue)| queue.rate_per_s.is_some()).map(|(key, _)| key).collect()
    }
}
