//! Task queues: ready tasks that wait for workers, and workers that wait for tasks.
//!
//! Tasks with a higher priority are dispatched first. Tasks with the same priority are dispatched in the
//! order in which they became ready. A queue may have a rate limit, which is a token bucket.
//!
//! ```text
//!  push(a, 0)  push(b, 5)        poll(worker 1)         poll(worker 2)    poll(worker 3)
//!       |           |                  |                      |                 |
//!       v           v                  v                      v                 v
//!  ready: [b, a]                  takes b                takes a           waits as a poller
//!                                                                                ^
//!  push(c, 0) ------------------------- match_pollers pairs them ----------------+
//! ```

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::hash::Hash;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Duration, Instant};

use crate::pollers::{MAX_BATCH_BYTES, PolledTasks, Poller, Pollers, charge_tasks};
use kvorum_memory::CallMemory;
use kvorum_types::Error;

const MAX_POLLERS: usize = 4_096;
/// After this many polls, or half as many as there are queues, the queues without tasks, workers and rate limit are removed.
const SWEEP_POLLS: usize = 1_024;

/// A task, and the id of the object to which it belongs.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct QueuedTaskId<T> {
    pub id: String,
    pub task: T,
}

/// A task that can be dispatched to a worker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadyTask<T> {
    pub task: T,
    pub queue: String,
    /// Tasks with a higher priority are dispatched first.
    pub priority: u8,
    /// The estimated size of the message that the worker receives.
    pub size_bytes: u64,
}

/// The immediate result of a poll. A poll takes no task if none is ready, or if the rate limit is reached.
pub enum PollResult<T, M> {
    /// Tasks that were taken from the queue. The caller must dispatch them.
    Ready(Vec<QueuedTaskId<T>>),
    /// No task was taken, so the worker waits, and receives tasks through the [`PolledTasks`]. Call
    /// [`TaskQueues::end_poll`] after the first task.
    Wait(PolledTasks<M>),
    /// No task was taken, and the worker doesn't wait.
    Empty,
    /// No task was taken, and the worker can't wait, because too many workers are waiting already.
    Full,
    /// A task is ready, but the caller has no memory for it.
    Refused(Error),
}

/// A task, and the worker that receives it.
type TaskMatch<T, M> = (QueuedTaskId<T>, Poller<M>);

/// The sort key of a ready task: higher priorities come first, then lower serial numbers.
type DispatchOrder = (Reverse<u8>, u64);

struct QueuedTask {
    queue: String,
    order: DispatchOrder,
}

struct TaskQueue<T, M> {
    ready: BTreeMap<DispatchOrder, (QueuedTaskId<T>, u64)>,
    pollers: Pollers<M>,
    /// The callers of [`TaskQueues::watch`] that wait until they can take a task.
    watchers: VecDeque<oneshot::Sender<()>>,
    limit: Option<RateLimit>,
}

/// A token bucket. Each dispatched task takes one token.
struct RateLimit {
    rate_per_s: f64,
    /// The number of available tokens. The maximum is the number of tokens that are added in one second, but
    /// at least 1.
    tokens: f64,
    at: Instant,
}

impl RateLimit {
    fn refill(&mut self, now: Instant) {
        let passed_s = now.saturating_duration_since(self.at).as_secs_f64();
        self.tokens = (self.tokens + passed_s * self.rate_per_s).min(self.rate_per_s.max(1.0));
        self.at = now;
    }
}

impl<T: Copy + Eq + Hash, M> TaskQueue<T, M> {
    /// Whether the rate limit permits another task now.
    fn may_admit(&mut self, now: Instant) -> bool {
        let Some(limit) = &mut self.limit else { return true };
        limit.refill(now);
        limit.tokens >= 1.0
    }

    /// Takes a token for one task. Returns false if the rate limit permits no further task now.
    fn admit(&mut self, now: Instant) -> bool {
        let may = self.may_admit(now);
        if let (true, Some(limit)) = (may, &mut self.limit) {
            limit.tokens -= 1.0;
        }
        may
    }

    /// The time after which the rate limit may permit another task.
    fn refill_delay(&self) -> Duration {
        let rate_per_s = self.limit.as_ref().map_or(1.0, |limit| limit.rate_per_s);
        Duration::from_secs_f64((1.0 / rate_per_s).clamp(0.001, 60.0))
    }

    fn wake_watchers(&mut self) {
        for watcher in self.watchers.drain(..) {
            // The worker may have disconnected.
            let _ = watcher.send(());
        }
    }

    fn refund(&mut self, count: usize) {
        if let Some(limit) = &mut self.limit {
            limit.tokens += count as f64;
        }
    }

    fn is_idle(&mut self) -> bool {
        self.pollers.remove_closed();
        self.watchers.retain(|watcher| !watcher.is_closed());
        self.ready.is_empty() && self.pollers.is_empty() && self.watchers.is_empty() && self.limit.is_none()
    }
}

impl<T, M> Default for TaskQueue<T, M> {
    fn default() -> Self {
        Self { ready: BTreeMap::new(), pollers: Pollers::default(), watchers: VecDeque::new(), limit: None }
    }
}

impl<T, M> Default for TaskQueues<T, M> {
    fn default() -> Self {
        let state = QueuesState {
            queues: HashMap::new(),
            tasks_by_owner: HashMap::new(),
            last_number: 0,
            polls: 0,
            is_closed: false,
        };
        Self { inner: Mutex::new(state), match_possible: Notify::new() }
    }
}

/// All task queues of an engine. `T` identifies a task within its object, and `M` is the message for a worker.
pub struct TaskQueues<T, M> {
    inner: Mutex<QueuesState<T, M>>,
    /// Notified when a waiting worker may be able to get a task. [`next_matches`](Self::next_matches) must
    /// then be called.
    match_possible: Notify,
}

struct QueuesState<T, M> {
    queues: HashMap<String, TaskQueue<T, M>>,
    /// The positions of all ready tasks, by the id of their object. A task is queued at most once.
    tasks_by_owner: HashMap<String, HashMap<T, QueuedTask>>,
    last_number: u64,
    /// The number of polls since the last sweep, including those that only watch.
    polls: usize,
    is_closed: bool,
}

impl<T: Copy + Eq + Hash, M> QueuesState<T, M> {
    fn count_poll(&mut self) {
        self.polls += 1;
        if self.polls >= SWEEP_POLLS.max(self.queues.len() / 2) {
            self.polls = 0;
            self.queues.retain(|_, queue| !queue.is_idle());
        }
    }

    /// Queues a task, or updates its size if it is queued already. Returns true if the task is new and a
    /// worker is waiting for it.
    fn push(&mut self, id: &str, ready: ReadyTask<T>) -> bool {
        let tasks = self.tasks_by_owner.entry(id.to_owned()).or_default();
        if let Some(queued) = tasks.get(&ready.task) {
            // Update the size. The message to the worker also contains the outputs of parallel steps, which
            // may have completed since the task was queued.
            let queue = self.queues.get_mut(&queued.queue);
            if let Some((_, size_bytes)) = queue.and_then(|queue| queue.ready.get_mut(&queued.order)) {
                *size_bytes = ready.size_bytes;
            }
            return false;
        }
        self.last_number += 1;
        let ReadyTask { task, queue: name, priority, size_bytes } = ready;
        let order = (Reverse(priority), self.last_number);
        tasks.insert(task, QueuedTask { queue: name.clone(), order });
        let queue = self.queues.entry(name).or_default();
        queue.ready.insert(order, (QueuedTaskId { id: id.to_owned(), task }, size_bytes));
        if queue.may_admit(Instant::now()) {
            queue.wake_watchers();
        }
        !(queue.pollers.is_empty() && queue.watchers.is_empty())
    }

    /// Removes a task from `tasks_by_owner` after it was taken from its queue.
    fn remove_task(tasks_by_owner: &mut HashMap<String, HashMap<T, QueuedTask>>, task: &QueuedTaskId<T>) {
        if let Some(tasks) = tasks_by_owner.get_mut(&task.id) {
            tasks.remove(&task.task);
            if tasks.is_empty() {
                tasks_by_owner.remove(&task.id);
            }
        }
    }
}

impl<T: Copy + Eq + Hash, M> TaskQueues<T, M> {
    /// Queues a task, unless it is queued already. Waiting workers get it through
    /// [`next_matches`](Self::next_matches).
    pub fn push(&self, id: &str, ready: ReadyTask<T>) {
        if self.inner.lock().push(id, ready) {
            self.match_possible.notify_one();
        }
    }

    /// Replaces all queued tasks of an object with `ready`.
    pub fn set_ready(&self, id: &str, ready: Vec<ReadyTask<T>>) {
        let mut inner = self.inner.lock();
        let inner = &mut *inner;
        if let Some(tasks) = inner.tasks_by_owner.get_mut(id) {
            let kept: HashSet<T> = ready.iter().map(|ready| ready.task).collect();
            for (_, queued) in tasks.extract_if(|task, _| !kept.contains(task)) {
                if let Some(queue) = inner.queues.get_mut(&queued.queue) {
                    queue.ready.remove(&queued.order);
                }
            }
            if tasks.is_empty() {
                inner.tasks_by_owner.remove(id);
            }
        }
        let mut has_waiters = false;
        for ready in ready {
            has_waiters |= inner.push(id, ready);
        }
        if has_waiters {
            self.match_possible.notify_one();
        }
    }

    /// Takes up to `max` tasks for a worker. If no task can be taken and `may_wait` is true, the worker is
    /// added to the queue's pollers. The memory for the tasks counts towards the current call.
    pub fn poll(&self, name: &str, worker: &str, max: usize, may_wait: bool) -> PollResult<T, M> {
        let mut inner = self.inner.lock();
        let inner = &mut *inner;
        inner.count_poll();
        let queue = inner.queues.entry(name.to_owned()).or_default();
        let now = Instant::now();
        let (mut taken, mut bytes) = (Vec::new(), 0_u64);
        while let Some(first) = queue.ready.first_entry() {
            let size_bytes = first.get().1;
            bytes += size_bytes;
            let is_too_much = !taken.is_empty() && bytes > MAX_BATCH_BYTES;
            if taken.len() >= max || is_too_much || !queue.admit(now) {
                break;
            }
            if let Err(error) = charge_tasks(&CallMemory::current(), size_bytes) {
                queue.refund(1);
                if taken.is_empty() {
                    return PollResult::Refused(error);
                }
                break;
            }
            taken.extend(queue.ready.pop_first().map(|(_, (task, _))| task));
        }
        taken.iter().for_each(|task| QueuesState::<T, M>::remove_task(&mut inner.tasks_by_owner, task));
        if !taken.is_empty() {
            return PollResult::Ready(taken);
        }
        if !may_wait {
            return PollResult::Empty;
        }
        queue.pollers.remove_closed();
        if queue.pollers.len() >= MAX_POLLERS {
            return PollResult::Full;
        }
        let polled = queue.pollers.wait(worker, max);
        if inner.is_closed {
            queue.pollers.clear();
            return PollResult::Wait(polled);
        }
        if !queue.ready.is_empty() {
            // Tasks are ready, but the rate limit delays them. Wake the loop that calls `match_pollers`,
            // which tries again later.
            self.match_possible.notify_one();
        }
        PollResult::Wait(polled)
    }

    /// Ends a waiting poll. It still receives the tasks that are already being dispatched to it.
    pub fn end_poll(&self, queue: &str, polled: &PolledTasks<M>) {
        if let Some(queue) = self.inner.lock().queues.get_mut(queue) {
            queue.pollers.end(polled);
        }
    }

    /// Returns a receiver that resolves when a task can be taken from a queue. It fails when the engine
    /// stops.
    ///
    /// A queue has at most 4,096 watchers. When this limit is reached, the oldest watcher is
    /// dropped, because its worker may have disconnected unnoticed.
    pub fn watch(&self, queue: &str) -> oneshot::Receiver<()> {
        let (send, receive) = oneshot::channel();
        let mut inner = self.inner.lock();
        if inner.is_closed {
            return receive;
        }
        inner.count_poll();
        let queue = inner.queues.entry(queue.to_owned()).or_default();
        if !queue.ready.is_empty() && queue.may_admit(Instant::now()) {
            // Can't fail: the receiver exists.
            let _ = send.send(());
            return receive;
        }
        queue.watchers.retain(|watcher| !watcher.is_closed());
        if queue.watchers.len() >= MAX_POLLERS {
            queue.watchers.pop_front();
        }
        queue.watchers.push_back(send);
        if !queue.ready.is_empty() {
            // Tasks are ready, but the rate limit delays them. Wake the loop that calls `match_pollers`,
            // which tries again later.
            self.match_possible.notify_one();
        }
        receive
    }

    /// Returns a waiting worker for a task that has just become ready, so that the task can be dispatched
    /// without being queued. Returns `None` if no worker is waiting, if the rate limit is reached, or if
    /// other tasks are queued, because they come first.
    pub fn take_poller(&self, name: &str, size_bytes: u64) -> Option<Poller<M>> {
        let mut inner = self.inner.lock();
        let queue = inner.queues.get_mut(name)?;
        if !queue.ready.is_empty() {
            return None;
        }
        let poller = queue.pollers.take(name, size_bytes)?;
        if queue.admit(Instant::now()) {
            return Some(poller);
        }
        queue.pollers.give_back(&poller);
        None
    }

    /// A worker can report a result and ask for its next task in the same request. Returns whether such a
    /// worker, which doesn't wait in the queue, can get a task that has just become ready. If so, the task
    /// counts towards the rate limit. Returns false if the rate limit is reached, or if other tasks are
    /// queued, because they come first.
    pub fn admit_directly(&self, queue: &str) -> bool {
        let mut inner = self.inner.lock();
        inner.queues.get_mut(queue).is_none_or(|queue| queue.ready.is_empty() && queue.admit(Instant::now()))
    }

    /// Lets a worker that received no task wait again, unless its poll has ended.
    pub fn requeue_poller(&self, poller: Poller<M>) {
        let mut inner = self.inner.lock();
        if inner.is_closed {
            return;
        }
        let queue = inner.queues.entry(poller.queue.clone()).or_default();
        queue.refund(1);
        queue.pollers.give_back(&poller);
        if !queue.ready.is_empty() {
            self.match_possible.notify_one();
        }
    }

    /// Gives back the tokens of `count` tasks that were taken from a queue but not dispatched, so that they
    /// don't count towards the rate limit.
    pub fn refund(&self, queue: &str, count: usize) {
        if let Some(queue) = self.inner.lock().queues.get_mut(queue) {
            queue.refund(count);
        }
    }

    /// Pairs ready tasks with waiting workers. If a rate limit delays further tasks, also returns the time
    /// after which this method must be called again.
    fn match_pollers(&self) -> (Vec<TaskMatch<T, M>>, Option<Duration>) {
        let mut inner = self.inner.lock();
        let inner = &mut *inner;
        let now = Instant::now();
        let (mut pairs, mut next_refill) = (Vec::new(), None);
        for (name, queue) in &mut inner.queues {
            while let Some((_, (_, size_bytes))) = queue.ready.first_key_value() {
                let Some(poller) = queue.pollers.take(name, *size_bytes) else { break };
                if !queue.admit(now) {
                    queue.pollers.give_back(&poller);
                    break;
                }
                if let Some((_, (task, _))) = queue.ready.pop_first() {
                    QueuesState::<T, M>::remove_task(&mut inner.tasks_by_owner, &task);
                    pairs.push((task, poller));
                }
            }
            if queue.ready.is_empty() || (queue.pollers.is_empty() && queue.watchers.is_empty()) {
                continue;
            }
            if queue.may_admit(now) {
                queue.wake_watchers();
            } else {
                let refill_delay = queue.refill_delay();
                next_refill =
                    Some(next_refill.map_or(refill_delay, |least: Duration| least.min(refill_delay)));
            }
        }
        (pairs, next_refill)
    }

    /// Waits until ready tasks can be paired with waiting workers, and returns the pairs.
    pub async fn next_matches(&self) -> Vec<TaskMatch<T, M>> {
        loop {
            match self.match_pollers() {
                (pairs, _) if !pairs.is_empty() => return pairs,
                (_, Some(again)) => _ = tokio::time::timeout(again, self.match_possible.notified()).await,
                (_, None) => self.match_possible.notified().await,
            }
        }
    }

    /// Queues one task of an object, moves it to another queue, or, if `ready` is `None`, removes it.
    pub fn set_task(&self, id: &str, task: T, ready: Option<ReadyTask<T>>) {
        let mut inner = self.inner.lock();
        let inner = &mut *inner;
        let queued = inner.tasks_by_owner.get(id).and_then(|tasks| tasks.get(&task));
        if let Some(queued) =
            queued.filter(|queued| ready.as_ref().is_none_or(|ready| ready.queue != queued.queue))
            && let Some((removed, _)) =
                inner.queues.get_mut(&queued.queue).and_then(|queue| queue.ready.remove(&queued.order))
        {
            QueuesState::<T, M>::remove_task(&mut inner.tasks_by_owner, &removed);
        }
        if ready.is_some_and(|ready| inner.push(id, ready)) {
            self.match_possible.notify_one();
        }
    }

    /// Returns the number of ready tasks in a queue.
    pub fn backlog(&self, queue: &str) -> usize {
        self.inner.lock().queues.get(queue).map_or(0, |queue| queue.ready.len())
    }

    /// Sets the maximum number of tasks that are dispatched per second. `None` removes the limit.
    pub fn set_limit(&self, queue: &str, rate_per_s: Option<f64>) {
        let mut inner = self.inner.lock();
        let queue = inner.queues.entry(queue.to_owned()).or_default();
        match (&mut queue.limit, rate_per_s) {
            (Some(limit), Some(rate_per_s)) => {
                limit.refill(Instant::now());
                limit.rate_per_s = rate_per_s;
            }
            (limit, rate_per_s) => {
                *limit =
                    rate_per_s.map(|rate_per_s| RateLimit { rate_per_s, tokens: 1.0, at: Instant::now() });
            }
        }
        self.match_possible.notify_one();
    }

    pub fn remove_poller(&self, queue: &str, worker: &str) {
        let mut inner = self.inner.lock();
        if let Some(queue) = inner.queues.get_mut(queue) {
            queue.pollers.remove_worker(worker);
        }
    }

    /// Disconnects all waiting workers. After this call, a worker that would have to wait for a task is
    /// disconnected immediately.
    pub fn close(&self) {
        let mut inner = self.inner.lock();
        inner.is_closed = true;
        for queue in inner.queues.values_mut() {
            queue.pollers.clear();
            queue.watchers.clear();
        }
    }

    pub fn ready_count(&self) -> usize {
        self.inner.lock().tasks_by_owner.values().map(HashMap::len).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ready(priority: u8, size_bytes: u64) -> ReadyTask<u8> {
        ReadyTask { task: 0, queue: "q".to_owned(), priority, size_bytes }
    }

    fn ids(poll: PollResult<u8, ()>) -> Vec<String> {
        match poll {
            PollResult::Ready(tasks) => tasks.into_iter().map(|task| task.id).collect(),
            PollResult::Wait(_) | PollResult::Empty | PollResult::Full | PollResult::Refused(_) => Vec::new(),
        }
    }

    #[test]
    fn tasks_are_ordered_by_priority_then_by_age() {
        let queues = TaskQueues::<u8, ()>::default();
        for (id, priority) in [("a", 0), ("b", 5), ("c", 0), ("d", 5), ("a", 9)] {
            queues.push(id, ready(priority, 1));
        }
        assert_eq!(ids(queues.poll("q", "w", 3, true)), ["b", "d", "a"]);
        assert_eq!(ids(queues.poll("other", "w", 3, true)), [""; 0]);
        assert_eq!(queues.ready_count(), 1);
    }

    #[tokio::test]
    async fn waiting_workers_are_served_in_order_and_disconnected_ones_skipped() {
        let queues = TaskQueues::<u8, ()>::default();
        let (PollResult::Wait(first), PollResult::Wait(second)) =
            (queues.poll("q", "1", 1, true), queues.poll("q", "2", 1, true))
        else {
            panic!("the queue should be empty")
        };
        let watch = queues.watch("q");
        drop(first);
        queues.push("a", ready(0, 1));
        watch.await.expect("a task is ready");
        let (pairs, next_refill) = queues.match_pollers();
        assert_eq!((pairs.len(), next_refill), (1, None));
        assert_eq!((pairs[0].0.id.as_str(), pairs[0].1.worker.as_str()), ("a", "2"));
        drop(second);
        assert!(queues.take_poller("q", 1).is_none());
    }

    #[test]
    fn a_task_can_be_moved_and_removed() {
        let queues = TaskQueues::<u8, ()>::default();
        queues.set_task("a", 0, Some(ready(0, 1)));
        queues.set_task("a", 0, Some(ReadyTask { queue: "other".to_owned(), ..ready(0, 1) }));
        assert_eq!((queues.backlog("q"), queues.backlog("other")), (0, 1));
        queues.set_task("a", 0, None);
        assert_eq!((queues.backlog("other"), queues.ready_count()), (0, 0));
    }

    #[test]
    fn one_poll_takes_a_bounded_size_but_at_least_one_task() {
        let queues = TaskQueues::<u8, ()>::default();
        for (id, size_bytes) in
            [("a", MAX_BATCH_BYTES * 3), ("b", MAX_BATCH_BYTES / 2), ("c", MAX_BATCH_BYTES / 2), ("d", 1)]
        {
            queues.push(id, ready(0, size_bytes));
        }
        assert_eq!(ids(queues.poll("q", "w", 9, true)), ["a"]);
        assert_eq!(ids(queues.poll("q", "w", 9, true)), ["b", "c"]);
        assert_eq!(ids(queues.poll("q", "w", 9, true)), ["d"]);
        // The size of a queued task can grow.
        queues.set_ready("e", vec![ready(0, 1)]);
        queues.set_ready("f", vec![ready(0, 1)]);
        queues.set_ready("f", vec![ready(0, MAX_BATCH_BYTES)]);
        assert_eq!(ids(queues.poll("q", "w", 9, true)), ["e"]);
    }

    #[tokio::test]
    async fn set_ready_removes_other_tasks_and_close_ends_all_waits() {
        let queues = TaskQueues::<u8, ()>::default();
        queues.set_ready("a", vec![ready(0, 1)]);
        queues.set_ready("b", vec![ready(0, 1)]);
        queues.set_ready("a", Vec::new());
        queues.set_ready("a", Vec::new());
        assert_eq!(queues.ready_count(), 1);
        assert_eq!(ids(queues.poll("q", "w", 9, true)), ["b"]);
        assert_eq!(queues.ready_count(), 0);
        let PollResult::Wait(mut before) = queues.poll("q", "w", 1, true) else {
            panic!("the queue should be empty")
        };
        queues.close();
        let PollResult::Wait(mut after) = queues.poll("q", "w", 1, true) else {
            panic!("the queue should be empty")
        };
        assert!(before.tasks.recv().await.is_none() && after.tasks.recv().await.is_none());
        assert!(queues.watch("q").await.is_err());
    }

    #[tokio::test]
    async fn a_rate_limit_delays_tasks() {
        let queues = TaskQueues::<u8, ()>::default();
        queues.set_limit("q", Some(0.001));
        queues.push("a", ready(0, 1));
        queues.push("b", ready(0, 1));
        assert_eq!(ids(queues.poll("q", "w", 2, true)), ["a"]);
        // Task a was not dispatched after all, so it doesn't count towards the rate limit.
        queues.refund("q", 1);
        queues.set_ready("a", vec![ready(9, 1)]);
        assert_eq!(ids(queues.poll("q", "w", 2, true)), ["a"]);
        let PollResult::Wait(_kept) = queues.poll("q", "w", 2, true) else {
            panic!("the rate limit should delay task b")
        };
        let (pairs, next_refill) = queues.match_pollers();
        assert!(pairs.is_empty() && next_refill.is_some());
        // The limit also applies to watchers and to polls that don't wait.
        let mut watch = queues.watch("q");
        assert!(watch.try_recv().is_err());
        assert!(matches!(queues.poll("q", "w", 2, false), PollResult::Empty));
        queues.set_limit("q", None);
        assert_eq!(queues.match_pollers().0.len(), 1);
        assert!(watch.try_recv().is_err(), "the waiting worker took the task");
    }

    #[test]
    fn watchers_are_notified_once_the_rate_limit_permits_a_task() {
        let queues = TaskQueues::<u8, ()>::default();
        queues.set_limit("q", Some(0.001));
        queues.push("a", ready(0, 1));
        queues.push("b", ready(0, 1));
        assert_eq!(ids(queues.poll("q", "w", 1, false)), ["a"]);
        let mut watch = queues.watch("q");
        let (_, next_refill) = queues.match_pollers();
        assert!(watch.try_recv().is_err() && next_refill.is_some());
        queues.set_limit("q", None);
        assert!(queues.match_pollers().0.is_empty());
        watch.try_recv().expect("a task may be taken");
        assert_eq!(ids(queues.poll("q", "w", 1, false)), ["b"]);
    }

    #[test]
    fn the_oldest_watcher_is_dropped_when_there_are_too_many() {
        let queues = TaskQueues::<u8, ()>::default();
        let mut watches: Vec<_> = (0..=MAX_POLLERS).map(|_| queues.watch("q")).collect();
        queues.push("a", ready(0, 1));
        let notified = watches.iter_mut().filter_map(|watch| watch.try_recv().ok()).count();
        assert_eq!(notified, MAX_POLLERS);
    }

    #[test]
    fn queues_that_were_only_watched_are_removed() {
        let queues = TaskQueues::<u8, ()>::default();
        (0..10 * SWEEP_POLLS).for_each(|number| drop(queues.watch(&number.to_string())));
        assert!(queues.inner.lock().queues.len() <= SWEEP_POLLS);
    }
}
