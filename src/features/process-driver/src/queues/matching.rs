//! Brings ready tasks and workers together.
//!
//! | Who comes first | What happens |
//! | --- | --- |
//! | the task | `poll` takes it from the queue. |
//! | the worker | It waits as a *poller*, until `match_pollers` pairs it with a queued task. |
//! | the worker, at an empty queue | `waiting_offer` lets a new task skip the queue. |
//!
//! If the queue has a rate limit, each task also needs a *permit*. A *watcher* waits until a task is available, but
//! doesn't take it. `M` is the message that delivers a task to a worker.
//!
//! Only the first tasks of a queue are in memory. So a queue may need a *read* before it can continue: `read_next`
//! loads further stored tasks, and reserves permits. Until then, `ready.first()` can be `None` although
//! `ready.may_have_tasks()` is true. The driver calls `next_matches` in a loop, and dispatches the pairs:
//!
//! ```text
//! loop:
//!     match_pollers: pair the tasks in memory with pollers, and list the queues that need a read
//!     start these reads in the background; each notifies match_possible when it ends
//!     if there are pairs, return them
//!     wait for match_possible, or until a permit or the retry of a read is due
//! ```

use std::sync::Arc;

use tokio::sync::{Mutex as AsyncMutex, mpsc, oneshot};
use tokio::time::{Duration, timeout};

use super::{QueuedTask, TaskQueue, TaskQueues};
use crate::pollers::{MAX_BATCH_BYTES, PolledTasks, Poller, charge_tasks};
use crate::tuning::MAX_POLLERS;
use kvorum_memory::CallMemory;
use kvorum_pacing::Backoff;
use kvorum_platform::task::spawn;
use kvorum_types::{Error, Result};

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

    /// Sends a task to the worker. Gives the task back if the worker has disconnected.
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

/// The result of an attempt to pair ready tasks with waiting workers.
pub struct TaskMatches<M> {
    pub pairs: Vec<(QueuedTask, Poller<M>)>,
    unread: Vec<PendingRead>,
    /// The time after which a rate limit permits further tasks, or a read may have to be repeated.
    pub delay: Option<Duration>,
}

impl<M> TaskMatches<M> {
    /// Requests another attempt after `delay` at the latest.
    fn retry_within(&mut self, delay: Duration) {
        if self.delay.is_none_or(|shortest| delay < shortest) {
            self.delay = Some(delay);
        }
    }
}

/// A queue that must read stored tasks or reserve permits before it can continue.
struct PendingRead {
    name: String,
    /// A clone of the queue's lock. `is_being_read` is true while such a clone exists. So the caller keeps the clone until
    /// its read has ended, and no second read is started meanwhile.
    reading: Arc<AsyncMutex<()>>,
}

impl<M> TaskQueues<M> {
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
            let taken = self.take_batch(queue, max)?;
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

    /// Takes the first tasks of a queue, as far as `max`, the size of a reply, the rate limit and the memory allow.
    fn take_batch(&self, queue: &mut TaskQueue<M>, max: usize) -> Result<Vec<QueuedTask>> {
        let mut taken = Vec::new();
        let mut total_bytes = 0_u64;
        while let Some((_, first)) = queue.ready.first() {
            total_bytes += first.size_bytes;
            let exceeds_reply = !taken.is_empty() && total_bytes > MAX_BATCH_BYTES;
            if taken.len() >= max || exceeds_reply {
                break;
            }
            if !queue.permits.take() {
                break;
            }
            if let Err(error) = charge_tasks(&CallMemory::current(), first.size_bytes) {
                queue.permits.refund();
                if taken.is_empty() {
                    return Err(error);
                }
                break;
            }
            taken.extend(queue.ready.pop(self.rows));
        }
        Ok(taken)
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
        if !is_admitted {
            return None;
        }
        Some(self.offer(Poller::direct(name, worker, send)))
    }

    /// Pairs ready tasks with waiting workers, and notifies the watchers of queues that still have a task to take.
    pub(crate) fn match_pollers(&self) -> TaskMatches<M> {
        let inner = &mut *self.inner.lock();
        let mut matches = TaskMatches {
            pairs: Vec::new(),
            unread: Vec::new(),
            delay: None,
        };
        for (name, queue) in &mut inner.queues {
            if !queue.has_waiters() {
                continue;
            }

            // Pairing shrinks the queue. So subtract its old size from the total, and add its new size afterwards.
            inner.size_bytes -= queue.ready.size_bytes();
            let permit_delay = self.pair_tasks(name, queue, &mut matches.pairs);
            inner.size_bytes += queue.ready.size_bytes();

            // Tasks may be left. They wait for a read, for the rate limit, or for a worker.
            if !queue.ready.may_have_tasks() {
                continue;
            }
            if queue.must_read() {
                if !queue.is_being_read() {
                    matches.unread.push(PendingRead {
                        name: name.clone(),
                        reading: queue.reading.clone(),
                    });
                }
                // Look at this queue again later, in case the read has to be repeated.
                matches.retry_within(Backoff::REQUEST.steady_delay());
            } else if let Some(delay) = permit_delay {
                matches.retry_within(delay);
            } else {
                // A task can be taken right now, but no poller has taken it.
                for watcher in queue.watchers.drain(..) {
                    // The worker may have disconnected.
                    let _ = watcher.send(());
                }
            }
        }
        matches
    }

    /// Adds pairs from one queue until its tasks in memory, its pollers or its permits run out. If the permits have run
    /// out, returns how long to wait for the next one.
    fn pair_tasks(
        &self,
        name: &str,
        queue: &mut TaskQueue<M>,
        pairs: &mut Vec<(QueuedTask, Poller<M>)>,
    ) -> Option<Duration> {
        loop {
            if let Some(delay) = queue.permits.delay() {
                return Some(delay);
            }
            let (_, first) = queue.ready.first()?;
            let size_bytes = first.size_bytes;
            let poller = queue.take_poller(name, size_bytes)?;
            if let Some(task) = queue.ready.pop(self.rows) {
                pairs.push((task, poller));
            }
        }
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
            for PendingRead { name, reading } in unread {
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
            if !pairs.is_empty() {
                return pairs;
            }

            match delay {
                Some(delay) => _ = timeout(delay, self.match_possible.notified()).await,
                None => self.match_possible.notified().await,
            }
        }
    }
}
