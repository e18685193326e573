//! The workers that have recently polled each queue, and the keys by which the engine identifies queues.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::calls::{QueueKind, QueueName, TaskPoll};
use crate::queues::OTHER_LABEL;
use crate::tuning;
use kvorum_temporal_workflow::api::enums::TaskQueueType;
use kvorum_temporal_workflow::deployment::base_queue;
use kvorum_temporal_workflow::observation::MetricLabels;

const ENTRY_OVERHEAD_BYTES: usize = 128;

/// Returns the key that identifies a queue in the engine's `TaskQueues`: one digit for the kind, the namespace, a zero byte,
/// and the name.
pub fn queue_key(namespace: &str, kind: QueueKind, name: &str) -> String {
    format!("{}{namespace}\0{name}", kind as u8)
}

pub fn key_of(queue: &QueueName) -> String {
    queue_key(&queue.namespace, queue.kind, &queue.name)
}

fn has_kind(queue_key: &str, kind: QueueKind) -> bool {
    let digit = char::from(b'0' + kind as u8);
    queue_key.starts_with(digit)
}

/// Whether a queue belongs to a single worker, which has the workflow in its cache.
pub fn is_sticky(queue_key: &str) -> bool {
    has_kind(queue_key, QueueKind::Sticky)
}

/// Returns the labels for the backlog of a queue. The driver reports the backlogs of all queues beyond its limit
/// together, under the empty key. This key gets the label for "other" as its namespace and name.
pub fn queue_labels(queue_key: &str) -> MetricLabels {
    let kinds = [QueueKind::Workflow, QueueKind::Activity, QueueKind::Nexus];
    let kind = kinds.into_iter().find(|kind| has_kind(queue_key, *kind));
    let names = queue_key.get(1..).and_then(|names| names.split_once('\0'));
    let (namespace, queue) = names.unwrap_or((OTHER_LABEL, OTHER_LABEL));
    MetricLabels {
        namespace: namespace.to_owned(),
        queue: base_queue(queue).to_owned(),
        kind: kind.map_or(TaskQueueType::Unspecified, TaskQueueType::from),
        type_name: OTHER_LABEL.to_owned(),
    }
}

struct PolledQueue {
    /// Until this time, the queue counts as having a running worker.
    active_until: Instant,
    /// The latest rate limit from a worker, and when it was set.
    rate_per_s: Option<(f64, Instant)>,
    /// The time of each worker's last poll, by identity.
    workers: HashMap<String, Instant>,
}

#[derive(Default)]
pub struct RecentWorkers {
    queues: Mutex<HashMap<String, PolledQueue>>,
    /// The size of `queues` at the last sweep, plus all entries added since. Only changed while `queues` is locked.
    size_bytes: AtomicUsize,
}

impl RecentWorkers {
    /// Remembers a poll of the queue `key`, as far as there is room.
    pub fn record(&self, key: &str, poll: &TaskPoll) {
        let now = Instant::now();
        let mut queues = self.queues.lock();
        if !queues.contains_key(key) {
            if !self.is_below(tuning::MAX_RECENT_WORKER_BYTES) {
                return;
            }
            self.count_entry(key);
        }

        let new = || PolledQueue {
            active_until: now,
            rate_per_s: None,
            workers: HashMap::new(),
        };
        let queue = queues.entry(key.to_owned()).or_insert_with(new);
        let poll_end = now + Duration::from_millis(poll.wait_ms);
        queue.active_until = queue.active_until.max(poll_end + tuning::WORKER_GRACE);
        if let Some(rate_per_s) = poll.rate_per_s {
            queue.rate_per_s = Some((rate_per_s, now));
        }

        for identity in &poll.identities {
            if !queue.workers.contains_key(identity) {
                let has_room = queue.workers.len() < tuning::MAX_WORKERS_PER_QUEUE
                    && self.is_below(tuning::MAX_RECENT_WORKER_BYTES / 2);
                if !has_room {
                    continue;
                }
                self.count_entry(identity);
            }
            queue.workers.insert(identity.clone(), now);
        }
    }

    fn is_below(&self, max_bytes: usize) -> bool {
        self.size_bytes.load(Ordering::Relaxed) < max_bytes
    }

    /// Adds the memory of a new queue or worker to the total.
    fn count_entry(&self, name: &str) {
        self.size_bytes
            .fetch_add(name.len() + ENTRY_OVERHEAD_BYTES, Ordering::Relaxed);
    }

    pub fn is_active(&self, key: &str) -> bool {
        self.queues
            .lock()
            .get(key)
            .is_some_and(|queue| Instant::now() < queue.active_until)
    }

    /// Returns the latest rate limit that a worker has asked for.
    pub fn rate_per_s(&self, key: &str) -> Option<f64> {
        let (rate_per_s, set_at) = self.queues.lock().get(key)?.rate_per_s?;
        if set_at.elapsed() >= tuning::WORKER_RATE_TIME {
            return None;
        }
        Some(rate_per_s)
    }

    /// Returns the queues of one kind in a namespace.
    pub fn queues(&self, namespace: &str, kind: QueueKind) -> Vec<QueueName> {
        let prefix = queue_key(namespace, kind, "");
        let queues = self.queues.lock();
        let names = queues.keys().filter_map(|key| key.strip_prefix(&prefix));
        names
            .map(|name| QueueName {
                namespace: namespace.to_owned(),
                kind,
                name: name.to_owned(),
            })
            .collect()
    }

    pub fn forget(&self, key: &str) {
        self.queues.lock().remove(key);
    }

    /// Returns each worker of a queue with the time of its last poll.
    pub fn list(&self, key: &str, now_ms: u64) -> BTreeMap<String, u64> {
        let queues = self.queues.lock();
        let mut polled_ms = BTreeMap::new();
        if let Some(queue) = queues.get(key) {
            for (identity, polled_at) in &queue.workers {
                let age_ms = polled_at.elapsed().as_millis() as u64;
                polled_ms.insert(identity.clone(), now_ms.saturating_sub(age_ms));
            }
        }
        polled_ms
    }

    /// Forgets workers that have stopped. Returns the queues that have no workers left.
    pub fn sweep(&self) -> Vec<String> {
        let mut queues = self.queues.lock();
        for queue in queues.values_mut() {
            queue
                .workers
                .retain(|_, polled_at| polled_at.elapsed() < tuning::POLLER_LISTED_TIME);
        }

        let unused = queues
            .extract_if(|_, queue| queue.workers.is_empty() && queue.active_until < Instant::now());
        let unused = unused.map(|(key, _)| key).collect();

        // Recompute the size of what remains.
        let mut size_bytes = 0;
        for (key, queue) in queues.iter() {
            size_bytes += key.len() + ENTRY_OVERHEAD_BYTES;
            for identity in queue.workers.keys() {
                size_bytes += identity.len() + ENTRY_OVERHEAD_BYTES;
            }
        }
        self.size_bytes.store(size_bytes, Ordering::Relaxed);
        unused
    }
}
