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
//! The stored tasks of a queue form two *subqueues*: those with a fairness key, and those without. A *window* holds the
//! first tasks of a subqueue in memory. `fairness` explains finish tags and virtual clocks, and `rate_limits` explains
//! permits. A *watcher* waits until a task is available, but doesn't take it.

mod fairness;
mod rate_limits;
mod ready;
mod scans;
mod stats;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, Notify, mpsc, oneshot};
use tokio::time::{Duration, timeout};

use crate::pollers::{MAX_BATCH_BYTES, PolledTasks, Poller, Pollers, charge_tasks};
use crate::store::EngineShard;
use crate::task_index::{FinishTag, ProcessRows, ReadyTask, Subqueue, partition};
use crate::waiters::stopped;
use crate::window::{MAX_WINDOW_BYTES, PrefetchWindow, WindowEntry, read_pages};
use fairness::VirtualClock;
use kvorum_memory::CallMemory;
use kvorum_pacing::Backoff;
use kvorum_platform::task::spawn;
use kvorum_types::{Error, Result};
use rate_limits::{PermitSource, QueuePermits};
use ready::ReadyQueue;
use scans::BacklogScan;
use stats::RateMeter;

pub use rate_limits::{QueueRate, TokenBuckets};
pub use ready::QueuedTask;
pub use stats::{QueueEvent, QueueStats, TaskStats};

pub const MAX_POLLERS: usize = 4_096;
/// Unused queues are removed when there are this many queues, and twice as many as after the last time.
pub const SWEEP_QUEUES: usize = 1_024;
/// With more fairness keys, those with the smallest backlogs are forgotten. Their next tasks may overtake earlier ones.
const MAX_FAIRNESS_KEYS: usize = 65_536;

/// The immediate result of a poll. A poll takes no task if none is ready, or if the rate limit is reached.
pub enum PollResult<M> {
    /// The tasks that were taken from the queue, if any. The caller must dispatch them.
    Ready(Vec<QueuedTask>),
    /// No task was taken, so the worker waits. Call [`TaskQueues::end_poll`] after the first task.
    Wait(PolledTasks<M>),
}

/// A worker's offer to run one task. If it is dropped unused, the worker can get another task, and the offer doesn't
/// count towards the rate limit.
pub struct TaskOffer<M> {
    queues: Arc<TaskQueues<M>>,
    poller: Poller<M>,
    is_used: bool,
}

impl<M> TaskOffer<M> {
    pub fn queue(&self) -> &str {
        &self.poller.queue
    }

    /// The worker's name, for display.
    pub fn worker(&self) -> &str {
        &self.poller.worker
    }

    /// Returns the task if the worker has disconnected.
    pub(crate) fn send(mut self, task: M) -> Option<M> {
        let unsent = self.poller.send.send(task).err();
        self.is_used = unsent.is_none();
        unsent.map(|unsent| unsent.0)
    }
}

impl<M> Drop for TaskOffer<M> {
    fn drop(&mut self) {
        if !self.is_used {
            self.queues.change(&self.poller.queue, |queue| {
                queue.permits.refund();
                queue.pollers.give_back(&self.poller);
            });
        }
    }
}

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

    fn take_poller(&mut self, name: &str, size_bytes: u64) -> Option<Poller<M>> {
        let poller = self.pollers.take(name, size_bytes)?;
        if self.permits.take() {
            return Some(poller);
        }
        self.pollers.give_back(&poller);
        None
    }

    fn has_waiters(&self) -> bool {
        !(self.pollers.is_empty() && self.watchers.is_empty())
    }

    fn is_used(&mut self) -> bool {
        self.pollers.remove_closed();
        self.watchers.retain(|watcher| !watcher.is_closed());
        self.ready.is_used()
            || self.has_waiters()
            || self.permits.rate().is_some()
            || Arc::strong_count(&self.reading) > 1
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
    /// The windows with which a queue begins when it enters memory.
    initial: ReadyQueue,
    /// For each subqueue, whether tasks have ever been dropped from memory. Its rows must then be read again.
    has_dropped_tasks: [bool; 2],
    /// Whether the virtual clocks include the finish tags of all stored tasks.
    knows_finish_tags: bool,
    /// At least the number of keys in all virtual clocks.
    fairness_keys: usize,
    backlog_scan: BacklogScan,
    /// The total size of all windows.
    size_bytes: usize,
    /// The number of queues at which the unused ones are removed.
    sweep_count: usize,
    is_closed: bool,
}

/// The result of an attempt to pair ready tasks with waiting workers.
pub struct TaskMatches<M> {
    pub pairs: Vec<(QueuedTask, Poller<M>)>,
    /// The queues whose next tasks must be read first. A queue counts as being read while its lock is shared.
    unread: Vec<(String, Arc<AsyncMutex<()>>)>,
    /// The time after which a rate limit permits further tasks, or a read may have to be repeated.
    pub delay: Option<Duration>,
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
        // Drop half of each window. The dropped tasks are still stored, so new queues can't be assumed to be empty.
        if inner.size_bytes > MAX_WINDOW_BYTES {
            inner.size_bytes = 0;
            inner.backlog_scan.is_current = false;
            for subqueue in Subqueue::ALL {
                for window in inner
                    .queues
                    .values_mut()
                    .map(|queue| queue.ready.subqueue(subqueue))
                {
                    inner.has_dropped_tasks[subqueue as usize] |= window.size_bytes() > 0;
                    window.halve();
                    inner.size_bytes += window.size_bytes();
                }
                if inner.has_dropped_tasks[subqueue as usize] {
                    *inner.initial.subqueue(subqueue) =
                        PrefetchWindow::unread(self.shard.partitions());
                }
            }
        }

        // Keep at most half of the allowed keys: those whose finish tags are furthest ahead.
        if inner.fairness_keys > MAX_FAIRNESS_KEYS {
            let mut virtual_clocks: Vec<_> = inner
                .queues
                .values_mut()
                .flat_map(|queue| queue.ready.virtual_clocks.values_mut())
                .collect();
            let mut leads: Vec<_> = virtual_clocks
                .iter()
                .flat_map(|clock| clock.leads())
                .collect();
            leads.sort_unstable();
            let max_lead = leads
                .iter()
                .nth_back(MAX_FAIRNESS_KEYS / 2)
                .copied()
                .unwrap_or(0);
            for clock in &mut virtual_clocks {
                clock.forget(max_lead);
            }
            inner.fairness_keys = virtual_clocks.iter().map(|clock| clock.key_count()).sum();
        }

        if inner.queues.len() >= inner.sweep_count {
            inner.queues.retain(|_, queue| queue.is_used());
            inner.sweep_count = SWEEP_QUEUES.max(2 * inner.queues.len());
            inner.backlog_scan.is_current = false;
        }
    }

    /// Records that a subqueue had no rows when the driver started.
    pub(crate) fn skip_initial_read(&self, subqueue: Subqueue) {
        let mut inner = self.inner.lock();
        inner.knows_finish_tags |= subqueue == Subqueue::Keyed;
        if !inner.has_dropped_tasks[subqueue as usize] {
            inner.initial.subqueue(subqueue).skip_initial_read();
            for queue in inner.queues.values_mut() {
                queue.ready.subqueue(subqueue).skip_initial_read();
            }
        }
    }

    /// Adds or removes tasks. Returns whether the number of tasks in memory has changed.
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
            let keys = clock.key_count();
            (change(clock), clock.key_count() - keys)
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
        knows_finish_tags.then(|| {
            self.change_virtual_clock(&task.queue, task.priority, |clock| {
                clock.assign(key_hash, weight)
            })
        })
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

        while let Some((subqueue, cursors)) = self.change(name, |queue| {
            queue.ready.unread_subqueue().map(|subqueue| {
                (
                    subqueue,
                    queue.ready.subqueue(subqueue).begin_read(|_| true),
                )
            })
        }) {
            let pages = read_pages(
                &*self.shard.store,
                &self.rows.queue_list(name, subqueue),
                cursors,
                None,
            )
            .await?;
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

    /// Takes up to `max` tasks for a worker. If no task can be taken and `may_wait` is true, the worker is
    /// added to the queue's pollers. The memory for the tasks counts towards the current call.
    pub(crate) fn poll(
        &self,
        name: &str,
        worker: &str,
        max: usize,
        may_wait: bool,
    ) -> Result<PollResult<M>> {
        self.change(name, |queue| {
            let mut taken = Vec::new();
            let mut total_bytes = 0_u64;
            while let Some((_, WindowEntry { size_bytes, .. })) = queue.ready.first() {
                total_bytes += size_bytes;
                let is_too_much = !taken.is_empty() && total_bytes > MAX_BATCH_BYTES;
                if taken.len() >= max || is_too_much || !queue.permits.take() {
                    break;
                }
                match charge_tasks(&CallMemory::current(), size_bytes).inspect_err(|_| queue.permits.refund())
                {
                    Ok(()) => taken.extend(queue.ready.pop(self.rows)),
                    Err(error) if taken.is_empty() => return Err(error),
                    Err(_) => break,
                }
            }

            if !taken.is_empty() || !may_wait {
                return Ok(PollResult::Ready(taken));
            }
            queue.pollers.remove_closed();
            if queue.pollers.len() >= MAX_POLLERS {
                return Err(Error::overloaded(format!(
                    "too many workers are waiting on queue {}; let each worker request more tasks at once",
                    name.escape_debug()
                )));
            }
            Ok(PollResult::Wait(queue.pollers.wait(worker, max)))
        })
    }

    /// Ends a waiting poll. It still receives the tasks that are already being dispatched to it.
    pub(crate) fn end_poll(&self, queue: &str, polled: &PolledTasks<M>) {
        self.change(queue, |queue| queue.pollers.end(polled));
    }

    /// Returns a receiver that resolves when a task can be taken from a queue. It fails when the driver stops.
    ///
    /// A queue has at most 4,096 watchers. When this limit is reached, the oldest watcher is
    /// dropped, because its worker may have disconnected unnoticed.
    pub(crate) fn watch(&self, queue: &str) -> oneshot::Receiver<()> {
        let (send, receive) = oneshot::channel();
        self.change(queue, |queue| {
            if queue.ready.first().is_some() && queue.permits.delay().is_none() {
                // Can't fail: the receiver exists.
                let _ = send.send(());
                return;
            }
            queue.watchers.retain(|watcher| !watcher.is_closed());
            if queue.watchers.len() >= MAX_POLLERS {
                queue.watchers.pop_front();
            }
            queue.watchers.push_back(send);
        });
        receive
    }

    pub(crate) fn offer(self: &Arc<Self>, poller: Poller<M>) -> TaskOffer<M> {
        TaskOffer {
            queues: self.clone(),
            poller,
            is_used: false,
        }
    }

    /// Returns a waiting worker for a task that has just become ready, so that the task can be dispatched
    /// without being queued. Returns `None` if no worker is waiting, if the rate limit is reached, or if
    /// other tasks are queued, because they come first.
    pub fn waiting_offer(self: &Arc<Self>, name: &str, size_bytes: u64) -> Option<TaskOffer<M>> {
        let poller = self.change(name, |queue| {
            if queue.ready.may_have_tasks() {
                None
            } else {
                queue.take_poller(name, size_bytes)
            }
        });
        Some(self.offer(poller?))
    }

    /// Like [`waiting_offer`](Self::waiting_offer), for a worker that asks for a task together with its report about
    /// the previous one.
    pub fn direct_offer(
        self: &Arc<Self>,
        name: &str,
        worker: &str,
        send: &mpsc::UnboundedSender<M>,
    ) -> Option<TaskOffer<M>> {
        let is_admitted = self.change(name, |queue| {
            !queue.ready.may_have_tasks() && queue.permits.take()
        });
        is_admitted.then(|| self.offer(Poller::direct(name, worker, send)))
    }

    /// Pairs ready tasks with waiting workers, and notifies the watchers of queues that still have a task to take.
    pub(crate) fn match_pollers(&self) -> TaskMatches<M> {
        let inner = &mut *self.inner.lock();
        let mut matches = TaskMatches {
            pairs: Vec::new(),
            unread: Vec::new(),
            delay: None,
        };
        for (name, queue) in inner
            .queues
            .iter_mut()
            .filter(|(_, queue)| queue.has_waiters())
        {
            inner.size_bytes -= queue.ready.size_bytes();
            let mut delay = queue.permits.delay();
            while delay.is_none()
                && let Some((_, first)) = queue.ready.first()
                && let Some(poller) = queue.take_poller(name, first.size_bytes)
            {
                matches
                    .pairs
                    .extend(queue.ready.pop(self.rows).map(|task| (task, poller)));
                delay = queue.permits.delay();
            }
            inner.size_bytes += queue.ready.size_bytes();

            // Tasks may be left. They wait for a read, for the rate limit, or for a worker.
            if !queue.ready.may_have_tasks() {
                continue;
            }
            if queue.must_read() {
                if Arc::strong_count(&queue.reading) == 1 {
                    matches.unread.push((name.clone(), queue.reading.clone()));
                }
                delay = Some(Backoff::REQUEST.steady_delay());
            }
            if let Some(delay) = delay {
                matches.delay = Some(delay.min(matches.delay.unwrap_or(delay)));
            } else {
                for watcher in queue.watchers.drain(..) {
                    // The worker may have disconnected.
                    let _ = watcher.send(());
                }
            }
        }
        matches
    }

    /// Waits until ready tasks can be paired with waiting workers, and returns the pairs.
    pub(crate) async fn next_matches(self: &Arc<Self>) -> Vec<(QueuedTask, Poller<M>)>
    where
        M: Send + 'static,
    {
        loop {
            let TaskMatches {
                pairs,
                unread,
                delay,
            } = self.match_pollers();
            // A slow read must not delay the other queues.
            for (name, reading) in unread {
                let queues = self.clone();
                spawn(async move {
                    if let Err(error) = queues.read_next(&name).await {
                        tracing::debug!(%error, "can't read the next tasks; retrying");
                        tokio::time::sleep(Backoff::BACKGROUND.steady_delay()).await;
                    }
                    drop(reading);
                    queues.match_possible.notify_one();
                });
            }
            match delay {
                _ if !pairs.is_empty() => return pairs,
                Some(delay) => _ = timeout(delay, self.match_possible.notified()).await,
                None => self.match_possible.notified().await,
            }
        }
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
        let meters = inner
            .queues
            .get(queue)
            .into_iter()
            .flat_map(|queue| &queue.meters);
        QueueStats(
            meters
                .map(|(priority, meter)| (*priority, meter.rates(now_ms)))
                .collect(),
        )
    }

    /// Sets or removes the rate limit of a queue.
    pub fn set_limit(&self, name: &str, rate: Option<QueueRate>) {
        let is_same = self
            .inner
            .lock()
            .queues
            .get(name)
            .and_then(|queue| queue.permits.rate())
            == rate.as_ref();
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
