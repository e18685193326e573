//! Gives the tasks of a queue to the workers that poll it.

use super::state::{WorkflowEngine, parse_object_id};
use super::transition::start;
use super::waiters::WaitLimit;
use super::workers::{is_sticky, queue_key};
use crate::calls::{DispatchedTask, PollReply, QueueName, QueueReport, TaskPoll};
use kvorum_runtime::{PollResult, Poller, QueuedTaskId};
use kvorum_types::codec::keyspace::SAGA_PARTITIONS;
use kvorum_workflow::machine::WorkflowTaskId;
use kvorum_workflow::{ApiCode, ApiError, ApiResult};

pub fn key_of(queue: &QueueName) -> String {
    queue_key(&queue.namespace, queue.kind, &queue.name)
}

impl WorkflowEngine {
    fn note_poll(&self, poll: &TaskPoll) -> String {
        let key = key_of(&poll.queue);
        if self.workers.note(&key, poll) {
            self.queues.set_limit(&key, poll.rate_per_s);
        }
        key
    }

    pub(super) async fn poll(&self, poll: &TaskPoll, limit: &WaitLimit) -> ApiResult<PollReply> {
        let key = self.note_poll(poll);
        self.polls.lock().insert(poll.id, limit.cancelled.clone());
        let task = self.next_task(&key, poll, limit).await;
        self.polls.lock().remove(&poll.id);
        let mut task = task?;
        if let Some(unwanted) =
            task.take_if(|_| limit.cancelled.is_cancelled() && !self.stopping.is_cancelled())
        {
            self.return_task(unwanted.token());
        }
        Ok(PollReply { task, backlog: self.queues.backlog(&key) })
    }

    async fn next_task(
        &self,
        key: &str,
        poll: &TaskPoll,
        limit: &WaitLimit,
    ) -> ApiResult<Option<DispatchedTask>> {
        let worker = poll.identities.first().map_or("", String::as_str);
        // A poll waits here only if there are no other shards. The sender learns of them from the reply.
        let may_wait = poll.wait_ms > 0 && self.partitions.len() == SAGA_PARTITIONS;
        loop {
            match self.queues.poll(key, worker, 1, may_wait) {
                PollResult::Ready(tasks) => {
                    let (poller, mut received) = Poller::direct(key.to_owned(), worker.to_owned());
                    let Some(task) = tasks.into_iter().next() else { return Ok(None) };
                    self.dispatch(task, poller).await;
                    match received.try_recv() {
                        Ok(task) => return Ok(Some(task)),
                        Err(_) if limit.cancelled.is_cancelled() => return Ok(None),
                        Err(_) => {}
                    }
                }
                PollResult::Wait(mut polled) => {
                    // A cancelled poll ends like one that has timed out.
                    let first = limit.wait(polled.tasks.recv()).await.ok().flatten().flatten();
                    self.queues.end_poll(key, &polled);
                    // A task may be on its way to this poll.
                    return Ok(if first.is_some() { first } else { polled.tasks.recv().await });
                }
                PollResult::Empty => return Ok(None),
                PollResult::Refused(error) => return Err(error.into()),
                PollResult::Full => {
                    let message = format!("too many polls are waiting on the queue {:?}", poll.queue.name);
                    return Err(ApiError::new(ApiCode::ResourceExhausted, message));
                }
            }
        }
    }

    /// Starts a task that was taken from its queue, and sends it to a worker. If the task is no longer ready, the worker
    /// waits for another one.
    pub(super) async fn dispatch(
        &self,
        QueuedTaskId { id, task }: QueuedTaskId<WorkflowTaskId>,
        poller: Poller<DispatchedTask>,
    ) {
        let Some((_, name)) = parse_object_id(&id) else { return };
        let dispatched = match task {
            WorkflowTaskId::Query(query) => {
                match self.query_task(&name, query, is_sticky(&poller.queue)).await {
                    // If the worker has gone, the query is offered again after some seconds.
                    Ok(Some(task)) => return drop(poller.send.send(task)),
                    other => other.map(drop),
                }
            }
            _ => match self
                .change(&name, |transition| Ok(start(transition, task, &poller.worker, &poller.queue)))
                .await
            {
                Ok((Some(task), run)) => return self.send_task(&run, task, poller).await,
                other => other.map(drop),
            },
        };
        if let Err(error) = dispatched {
            // The workflow is read again soon, and its tasks are then queued again.
            tracing::debug!(%error, workflow = name.id, "can't dispatch a task now");
        }
        self.queues.requeue_poller(poller);
    }

    /// Waits until a task can be taken from a queue. Returns the number of ready tasks, or 0 at the time limit.
    pub(super) async fn peek(&self, poll: &TaskPoll, limit: &WaitLimit) -> ApiResult<usize> {
        let key = self.note_poll(poll);
        let has_tasks = limit.wait(self.queues.watch(&key)).await?.is_some_and(|watched| watched.is_ok());
        Ok(if has_tasks { self.queues.backlog(&key) } else { 0 })
    }

    pub(super) fn describe_queue(&self, queue: &QueueName) -> QueueReport {
        let (key, now_ms) = (key_of(queue), self.clock.now_ms());
        let workers = self
            .workers
            .list(&key)
            .into_iter()
            .map(|(identity, age)| (identity, now_ms.saturating_sub(age.as_millis() as u64)));
        QueueReport { backlog: self.queues.backlog(&key), workers: workers.collect() }
    }
}
