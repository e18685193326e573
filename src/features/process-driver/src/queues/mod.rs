//! Task queues: ready tasks that wait for workers, and workers that wait for tasks.
//!
//! Tasks with a higher priority are dispatched first, and then the oldest ones, unless they have fairness keys. A queue
//! may have a rate limit. Its stored tasks are only read when a worker asks for them.
//!
//! ```text
//!  push(a, 0)  push(b, 5)        poll(worker 1)         poll(worker 2)    poll(worker 3)
//!       |           |                  |                      |                 |
//!       v           v                  v                      v                 v
//!  ready: [b, a]                  takes b                takes a           waits as a poller
//!                                                                                ^
//!  push(c, 0) ------------------------- match_pollers pairs them ----------------+
//! ```
//!
//! A task belongs to a *process*, which is a saga or a workflow. It is identified by the key of that process and by a
//! number within it. A task may also have a *preferred* queue, which is used instead of its own while it has a worker.
//! An example is the queue of the worker that has cached a workflow.
//!
//! The stored tasks of a queue form two *subqueues*: those with a fairness key, and those without. A *window* holds the
//! first tasks of a subqueue in memory. A *watcher* waits until a task is available, but doesn't take it.
//!
//! A task with a fairness key gets a *finish tag*, which is its place in the fair order of its queue. A *virtual clock*
//! assigns the tags for one priority, and remembers the last tag of each key: see `fairness`. In a queue with a rate
//! limit, each dispatched task uses up a *permit*: see `rate_limits`.
//!
//! This file holds the queues, fills them, and limits their memory. `matching` takes the tasks out.

mod fairness;
mod matching;
mod rate_limits;
mod ready;
mod scans;
mod stats;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, Notify, oneshot};

use crate::pollers::{Poller, Pollers};
use crate::store::EngineShard;
use crate::task_index::{FinishTag, ProcessRows, ReadyTask, Subqueue, partition};
use crate::tuning::{MAX_FAIRNESS_KEYS, MAX_WINDOW_BYTES, SWEEP_QUEUES};
use crate::waiters::stopped;
use crate::window::{PrefetchWindow, WindowEntry, read_pages};
use fairness::VirtualClock;
use kvorum_types::Result;
use rate_limits::{PermitSource, QueuePermits};
use ready::ReadyQueue;
use scans::BacklogScan;
use stats::RateMeter;

pub use matching::{PollResult, TaskOffer};
pub use rate_limits::{QueueRate, TokenBuckets};
pub use ready::QueuedTask;
pub use stats::{QueueEvent, QueueStats, TaskStats};

struct TaskQueue<M> {
    ready: ReadyQueue,
    /// By priority.
    meters: BTreeMap<u8, Box<RateMeter>>,
    /// Locked while stored tasks are being read, or permits reserved.
    reading: Arc<AsyncMutex<()>>,
    pollers: Pollers<M>,
    /// The callers of [`TaskQueues::watch`] that wait until they can take a task.
    watchers: VecDeque<oneshot::Sender<()>>,
    permits: QueuePermits,
}

impl<M> TaskQueue<M> {
    /// Returns the rate limit if a task waits, and permits must be reserved for it.
    fn missing_permits(&self) -> Option<&QueueRate> {
        let has_waiting_task = self.ready.first().is_some();
        if has_waiting_task {
            self.permits.missing()
        } else {
            None
        }
    }

    /// Whether [`TaskQueues::read_next`] has work to do.
    fn must_read(&self) -> bool {
        self.ready.unread_subqueue().is_some() || self.missing_permits().is_some()
    }

    /// Whether a read is running or about to start. Each reader keeps a clone of `reading` until it has finished.
    fn is_being_read(&self) -> bool {
        Arc::strong_count(&self.reading) > 1
    }

    /// Returns a waiting worker for a task, and uses up a permit. `None` if either is missing.
    fn take_poller(&mut self, name: &str, size_bytes: u64) -> Option<Poller<M>> {
        let poller = self.pollers.take(name, size_bytes)?;
        if self.permits.take() {
            return Some(poller);
        }
        self.pollers.give_back(&poller);
        None
    }

    fn has_waiters(&self) -> bool {
        !self.pollers.is_empty() || !self.watchers.is_empty()
    }

    fn remove_disconnected_waiters(&mut self) {
        self.pollers.remove_closed();
        self.watchers.retain(|watcher| !watcher.is_closed());
    }

    /// Whether the queue must stay in memory.
    fn is_used(&self) -> bool {
        self.ready.is_used()
            || self.has_waiters()
            || self.permits.rate().is_some()
            || self.is_being_read()
    }
}

/// All task queues of a driver. `M` is the message for a worker.
pub struct TaskQueues<M> {
    shard: EngineShard,
    rows: ProcessRows,
    inner: Mutex<QueuesState<M>>,
    /// Notified when a waiting worker may be able to get a task.
    match_possible: Notify,
    pub(crate) permit_source: OnceLock<PermitSource>,
}

struct QueuesState<M> {
    queues: HashMap<String, TaskQueue<M>>,
    /// The windows with which a queue begins when it enters memory. Normally they are *unread*: the queue may have stored
    /// tasks, and must read its rows to find out. But suppose that a subqueue had no rows in any queue when the driver
    /// started, and that none of its tasks was dropped from memory since. Then all its tasks are in memory, so a new queue
    /// has none, and skips this read.
    initial: ReadyQueue,
    /// For each subqueue, whether tasks have ever been dropped from memory. Its rows must then be read again.
    has_dropped_tasks: [bool; 2],
    /// Whether the virtual clocks include the finish tags of all stored tasks.
    knows_finish_tags: bool,
    /// An upper bound for the number of keys in all virtual clocks.
    fairness_keys: usize,
    backlog_scan: BacklogScan,
    /// The total size of all windows.
    size_bytes: usize,
    /// The number of queues at which the unused ones are removed.
    sweep_count: usize,
    is_closed: bool,
}

impl<M> TaskQueues<M> {
    pub(crate) fn new(shard: EngineShard, rows: ProcessRows) -> Arc<Self> {
        let state = QueuesState {
            queues: HashMap::new(),
            initial: ReadyQueue::new(PrefetchWindow::unread(shard.partitions())),
            has_dropped_tasks: [false; 2],
            knows_finish_tags: false,
            fairness_keys: 0,
            backlog_scan: BacklogScan::default(),
            size_bytes: 0,
            sweep_count: SWEEP_QUEUES,
            is_closed: false,
        };
        Arc::new(Self {
            shard,
            rows,
            inner: Mutex::new(state),
            match_possible: Notify::new(),
            permit_source: OnceLock::new(),
        })
    }

    /// Changes a queue, which is created if necessary.
    fn change<T>(&self, name: &str, change: impl FnOnce(&mut TaskQueue<M>) -> T) -> T {
        let inner = &mut *self.inner.lock();
        let queue = match inner.queues.get_mut(name) {
            Some(queue) => queue,
            None => inner.queues.entry(name.to_owned()).or_insert(TaskQueue {
                meters: BTreeMap::new(),
                ready: inner.initial.clone(),
                reading: Arc::default(),
                pollers: Pollers::default(),
                watchers: VecDeque::new(),
                permits: QueuePermits::default(),
            }),
        };

        inner.size_bytes -= queue.ready.size_bytes();
        let result = change(queue);
        inner.size_bytes += queue.ready.size_bytes();

        if inner.is_closed {
            queue.pollers.clear();
            queue.watchers.clear();
        }
        if queue.has_waiters() && queue.ready.may_have_tasks() {
            self.match_possible.notify_one();
        }
        self.limit_memory(inner);
        result
    }

    /// Limits the tasks, the fairness keys and the queues in memory.
    fn limit_memory(&self, inner: &mut QueuesState<M>) {
        if inner.size_bytes > MAX_WINDOW_BYTES {
            self.halve_windows(inner);
        }
        if inner.fairness_keys > MAX_FAIRNESS_KEYS {
            Self::forget_fairness_keys(inner);
        }
        if inner.queues.len() >= inner.sweep_count {
            inner.queues.retain(|_, queue| {
                queue.remove_disconnected_waiters();
                queue.is_used()
            });
            inner.sweep_count = SWEEP_QUEUES.max(2 * inner.queues.len());
            inner.backlog_scan.is_current = false;
        }
    }

    /// Drops half of the tasks of each window from memory.
    fn halve_windows(&self, inner: &mut QueuesState<M>) {
        inner.size_bytes = 0;
        inner.backlog_scan.is_current = false;
        for subqueue in Subqueue::ALL {
            for queue in inner.queues.values_mut() {
                let window = queue.ready.subqueue(subqueue);
                if window.size_bytes() > 0 {
                    inner.has_dropped_tasks[subqueue as usize] = true;
                }
                window.halve();
                inner.size_bytes += window.size_bytes();
            }

            // The dropped tasks are still stored, so new queues can't be assumed to be empty.
            if inner.has_dropped_tasks[subqueue as usize] {
                *inner.initial.subqueue(subqueue) = PrefetchWindow::unread(self.shard.partitions());
            }
        }
    }

    /// Keeps at most half of the allowed fairness keys: those whose finish tags are furthest ahead.
    fn forget_fairness_keys(inner: &mut QueuesState<M>) {
        let mut clocks: Vec<&mut VirtualClock> = Vec::new();
        for queue in inner.queues.values_mut() {
            clocks.extend(queue.ready.virtual_clocks.values_mut());
        }

        // A key's *lead* is how far its last finish tag is ahead of its clock. Find the largest lead that is not kept.
        let mut leads: Vec<u64> = clocks.iter().flat_map(|clock| clock.leads()).collect();
        leads.sort_unstable();
        let first_forgotten = leads.iter().nth_back(MAX_FAIRNESS_KEYS / 2);
        let max_lead = first_forgotten.copied().unwrap_or(0);

        for clock in &mut clocks {
            clock.forget(max_lead);
        }
        inner.fairness_keys = clocks.iter().map(|clock| clock.key_count()).sum();
    }

    /// Records that a subqueue had no rows when the driver started.
    pub(crate) fn skip_initial_read(&self, subqueue: Subqueue) {
        let mut inner = self.inner.lock();
        if subqueue == Subqueue::Keyed {
            inner.knows_finish_tags = true;
        }
        if !inner.has_dropped_tasks[subqueue as usize] {
            inner.initial.subqueue(subqueue).skip_initial_read();
            for queue in inner.queues.values_mut() {
                queue.ready.subqueue(subqueue).skip_initial_read();
            }
        }
    }

    /// Adds or removes tasks. Returns whether the number of tasks in memory has changed.
    ///
    /// `is_stored` says whether these tasks have rows in this queue. A task has a row only in `task.queue`, even while
    /// it waits in its preferred queue.
    fn change_tasks(
        &self,
        name: &str,
        is_stored: bool,
        change: impl FnOnce(&mut ReadyQueue),
    ) -> bool {
        let (has_changed, is_complete) = self.change(name, |queue| {
            let count = queue.ready.count();
            change(&mut queue.ready);
            (count != queue.ready.count(), queue.ready.is_complete())
        });

        // If a queue's tasks are not all in memory, its backlog is counted by a scan of its rows. These rows have just
        // changed, so the last scan is out of date.
        if is_stored && !is_complete {
            self.inner.lock().backlog_scan.is_current = false;
        }
        has_changed
    }

    /// Adds a task to one of its queues, and returns false if it was in memory already. `is_stored` says whether it has
    /// a row in this queue.
    pub fn push(
        &self,
        queue: &str,
        process: &[u8],
        number: u64,
        task: &ReadyTask,
        is_stored: bool,
    ) -> bool {
        let entry = WindowEntry {
            partition: partition(process),
            size_bytes: task.size_bytes,
            is_stored,
        };
        self.change_tasks(queue, is_stored, |ready| {
            ready
                .subqueue(task.subqueue())
                .insert(task.position(process, number), entry)
        })
    }

    pub fn remove(&self, process: &[u8], number: u64, task: &ReadyTask) {
        let position = task.position(process, number);
        for queue in task.queues() {
            self.change_tasks(queue, queue == task.queue, |ready| {
                ready.remove(task.subqueue(), &position)
            });
        }
    }

    fn change_virtual_clock<T>(
        &self,
        name: &str,
        priority: u8,
        change: impl FnOnce(&mut VirtualClock) -> T,
    ) -> T {
        let (result, new_keys) = self.change(name, |queue| {
            let clock = queue.ready.virtual_clocks.entry(priority).or_default();
            let keys_before = clock.key_count();
            let result = change(clock);
            (result, clock.key_count() - keys_before)
        });
        self.inner.lock().fairness_keys += new_keys;
        result
    }

    /// Returns the finish tag for a task with a fairness key. `None` while a new driver still reads the stored tags.
    pub fn assign_finish_tag(
        &self,
        task: &ReadyTask,
        key_hash: u64,
        weight: f32,
    ) -> Option<FinishTag> {
        let knows_finish_tags = self.inner.lock().knows_finish_tags;
        if !knows_finish_tags {
            return None;
        }
        let assign = |clock: &mut VirtualClock| clock.assign(key_hash, weight);
        Some(self.change_virtual_clock(&task.queue, task.priority, assign))
    }

    /// Reads stored tasks until the first task of a queue is known, and reserves the permits of its rate limit.
    pub(crate) async fn read_next(&self, name: &str) -> Result<()> {
        let reading = self.change(name, |queue| {
            queue.must_read().then(|| queue.reading.clone())
        });
        let Some(reading) = reading else {
            return Ok(());
        };
        let _guard = reading.lock().await;

        let begin_read = |queue: &mut TaskQueue<M>| {
            let subqueue = queue.ready.unread_subqueue()?;
            let cursors = queue.ready.subqueue(subqueue).begin_read(|_| true);
            Some((subqueue, cursors))
        };
        while let Some((subqueue, cursors)) = self.change(name, begin_read) {
            let list = self.rows.queue_list(name, subqueue);
            let pages = read_pages(&*self.shard.store, &list, cursors, None).await?;
            self.change(name, |queue| {
                queue.ready.subqueue(subqueue).finish_read(pages)
            });
        }

        if let Some(rate) = self.change(name, |queue| queue.missing_permits().cloned()) {
            let reserve = self.permit_source.get().ok_or_else(stopped)?;
            let wait = reserve(rate.clone()).await?;
            self.change(name, |queue| queue.permits.grant(&rate, wait));
        }
        Ok(())
    }

    /// Returns the number of a queue's tasks that are in memory.
    pub fn known_backlog(&self, queue: &str) -> usize {
        self.inner
            .lock()
            .queues
            .get(queue)
            .map_or(0, |queue| queue.ready.count())
    }

    /// Counts a task for the [`rates`](Self::rates) of its queue. The driver reports only [`QueueEvent::Added`].
    pub fn record_event(&self, task: &ReadyTask, event: QueueEvent, now_ms: u64) {
        self.change(&task.queue, |queue| {
            queue
                .meters
                .entry(task.priority)
                .or_default()
                .record(event, now_ms)
        });
    }

    /// Returns the rates of a queue, without its backlog.
    pub fn rates(&self, queue: &str, now_ms: u64) -> QueueStats {
        let inner = self.inner.lock();
        let mut stats = QueueStats::default();
        if let Some(queue) = inner.queues.get(queue) {
            for (priority, meter) in &queue.meters {
                stats.0.insert(*priority, meter.rates(now_ms));
            }
        }
        stats
    }

    /// Sets or removes the rate limit of a queue.
    pub fn set_limit(&self, name: &str, rate: Option<QueueRate>) {
        let is_same = {
            let inner = self.inner.lock();
            let queue = inner.queues.get(name);
            queue.and_then(|queue| queue.permits.rate()) == rate.as_ref()
        };
        if !is_same {
            self.change(name, |queue| queue.permits.set_rate(rate));
        }
    }

    /// Whether the rate limit stops the queue, or has recently delayed a task.
    pub fn is_throttled(&self, name: &str) -> bool {
        self.inner
            .lock()
            .queues
            .get(name)
            .is_some_and(|queue| queue.permits.is_throttled())
    }

    pub fn remove_poller(&self, queue: &str, worker: &str) {
        self.change(queue, |queue| queue.pollers.remove_worker(worker));
    }

    /// Disconnects all waiting workers, and those that would have to wait from now on.
    pub(crate) fn close(&self) {
        let mut inner = self.inner.lock();
        inner.is_closed = true;
        for queue in inner.queues.values_mut() {
            queue.pollers.clear();
            queue.watchers.clear();
        }
    }

    /// Returns the number of tasks in memory for each queue.
    pub(crate) fn counts(&self) -> Vec<usize> {
        self.inner
            .lock()
            .queues
            .values()
            .map(|queue| queue.ready.count())
            .collect()
    }
}
