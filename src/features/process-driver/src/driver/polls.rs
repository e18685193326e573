//! Gives the tasks of a queue to the workers that poll it.
//!
//! A *process* is a saga or a workflow. To *dispatch* one of its tasks is to start the task for a worker, which is a
//! transition of the process. The task reaches the poll through a channel:
//!
//! ```text
//! poll        takes ready tasks from the queue, and spawns `dispatch` for each; or, if there are none, waits
//!             in the queue until the driver's `run_matching` spawns `dispatch` for a new task
//! dispatch    passes the task to the engine, with an offer: the worker's name and the channel to its poll
//! the engine  starts the task if it is still ready, and calls `send_task`
//! poll        receives from the channel until its dispatches have ended, and returns the tasks
//! ```
//!
//! If the worker disconnects in between, `return_task` makes its dispatched tasks ready again.

use std::sync::Arc;

use tokio::time::{Instant, timeout};

use super::state::Driver;
use crate::engine::ProcessEngine;
use crate::pollers::{PolledTasks, Poller};
use crate::queues::{PollResult, QueuedTask, TaskOffer};
use crate::tuning::{DISPATCH_TIMEOUT, DRIVER_START_TIMEOUT, MAX_POLL_ATTEMPTS};
use crate::waiters::WaitDeadline;
use kvorum_types::Result;

/// A poll, and the dispatched tasks that it will return. If the worker disconnects first, they become ready again.
struct ReceivedTasks<'d, E: ProcessEngine> {
    driver: &'d Driver<E>,
    queue: &'d str,
    polled: PolledTasks<E::Task>,
    tasks: Vec<E::Task>,
}

impl<E: ProcessEngine> ReceivedTasks<'_, E> {
    /// Waits for the first task of a poll that has joined the queue's waiting workers, and then ends the poll.
    async fn wait_for_tasks(&mut self, limit: &WaitDeadline) {
        // The wait can also be cancelled or time out, and the channel can close. All of these mean that there is no task.
        if let Ok(Some(Some(first))) = limit.wait(self.polled.tasks.recv()).await {
            self.tasks.push(first);
        }

        // Accept no further tasks, but collect those that are already being dispatched.
        self.driver.queues.end_poll(self.queue, &self.polled);
        let _is_late = timeout(DISPATCH_TIMEOUT, self.receive_all()).await;
    }

    /// Receives tasks until the channel closes, which it does when no dispatch can send one any more.
    async fn receive_all(&mut self) {
        while let Some(task) = self.polled.tasks.recv().await {
            self.tasks.push(task);
        }
    }
}

impl<E: ProcessEngine> Drop for ReceivedTasks<'_, E> {
    fn drop(&mut self) {
        self.driver.queues.end_poll(self.queue, &self.polled);
        self.polled.tasks.close();
        let unread = std::iter::from_fn(|| self.polled.tasks.try_recv().ok());
        for task in self.tasks.drain(..).chain(unread) {
            self.driver.return_task(task);
        }
    }
}

impl<E: ProcessEngine> Driver<E> {
    /// Dispatches up to `max` tasks to a worker. If none is ready, waits for one within `limit`. If the future is dropped,
    /// no task is lost.
    ///
    /// # Errors
    ///
    /// `Unavailable` if too many workers wait on the queue, or if the caller has no memory for a task.
    pub async fn poll(
        self: &Arc<Self>,
        queue: &str,
        worker: &str,
        max: usize,
        limit: &WaitDeadline,
    ) -> Result<Vec<E::Task>> {
        let receive = |polled| ReceivedTasks {
            driver: self,
            queue,
            polled,
            tasks: Vec::new(),
        };
        for _ in 0..MAX_POLL_ATTEMPTS {
            self.read_next_tasks(queue).await?;
            let may_wait = Instant::now() < limit.until;
            match self.queues.poll(queue, worker, max, may_wait)? {
                // No task is ready, and the poll may not wait.
                PollResult::Ready(tasks) if tasks.is_empty() => break,
                PollResult::Ready(tasks) => {
                    let mut received = receive(self.dispatch_all(tasks, queue, worker));
                    received.receive_all().await;
                    // If none of the tasks could be dispatched, the next attempt takes others.
                    if !received.tasks.is_empty() || limit.cancelled.is_cancelled() {
                        return Ok(std::mem::take(&mut received.tasks));
                    }
                }
                PollResult::Wait(polled) => {
                    let mut received = receive(polled);
                    received.wait_for_tasks(limit).await;
                    return Ok(std::mem::take(&mut received.tasks));
                }
            }
        }
        Ok(Vec::new())
    }

    /// Waits until a task can be taken from a queue. Returns false at the time limit, and when the driver stops.
    pub async fn peek(&self, queue: &str, limit: &WaitDeadline) -> Result<bool> {
        self.read_next_tasks(queue).await?;
        Ok(matches!(
            limit.wait(self.queues.watch(queue)).await,
            Ok(Some(Ok(())))
        ))
    }

    /// Reads the first stored tasks of a queue into memory, unless they are there already.
    ///
    /// The driver must be ready for this: it must know the time, and that no backup is being restored. If it isn't ready
    /// within `DRIVER_START_TIMEOUT`, nothing is read.
    async fn read_next_tasks(&self, queue: &str) -> Result<()> {
        // The token `starting` is cancelled when the start is over.
        let mut is_ready = self.starting.is_cancelled();
        if !is_ready {
            is_ready = timeout(DRIVER_START_TIMEOUT, self.ready()).await.is_ok();
        }
        if is_ready {
            self.queues.read_next(queue).await?;
        }
        Ok(())
    }

    /// Dispatches tasks to a worker, and returns the channel on which they arrive. Each dispatch is a transition of the
    /// task's process. It is spawned, so that it completes even if the worker disconnects and the poll is dropped.
    fn dispatch_all(
        self: &Arc<Self>,
        tasks: Vec<QueuedTask>,
        queue: &str,
        worker: &str,
    ) -> PolledTasks<E::Task> {
        let (send, polled) = PolledTasks::direct();
        for task in tasks {
            let poller = Poller::direct(queue, worker, &send);
            self.tasks
                .spawn(kvorum_memory::inherit(self.clone().dispatch(task, poller)));
        }
        polled
    }

    pub(super) async fn dispatch(
        self: Arc<Self>,
        (key, number): QueuedTask,
        poller: Poller<E::Task>,
    ) {
        let Ok(engine) = self.engine() else { return };
        if let Err(error) = engine
            .dispatch(&key, number, self.queues.offer(poller))
            .await
        {
            // After a failed transition, the process is read again soon, and its tasks are then queued again.
            tracing::debug!(%error, ?key, "can't dispatch a task now");
        }
    }

    /// Sends a dispatched task to its worker. If the worker has disconnected, the task becomes ready again.
    pub fn send_task(&self, task: E::Task, offer: TaskOffer<E::Task>) {
        if let Some(unsent) = offer.send(task) {
            self.return_task(unsent);
        }
    }

    /// Makes a task ready again in the background, because it didn't reach its worker.
    pub fn return_task(&self, task: E::Task) {
        let Ok(engine) = self.engine() else { return };
        self.tasks.spawn(async move {
            if let Err(error) = engine.take_back(task).await {
                // No retry is needed: the task is attempted again after its timeout.
                tracing::debug!(%error, "can't return a task that didn't reach its worker");
            }
        });
    }
}
