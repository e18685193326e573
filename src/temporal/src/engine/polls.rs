//! Gives the tasks of a queue to the workers that poll it.

use tokio::time::Instant;

use super::state::WorkflowEngine;
use super::transition::start;
use super::workers::{is_sticky, queue_key};
use crate::calls::{DispatchedTask, PollReply, QueueName, QueueReport, TaskPoll};
use kvorum_durable::{TaskOffer, WaitLimit, stopped};
use kvorum_types::codec::keyspace::SAGA_PARTITIONS;
use kvorum_workflow::machine::WorkflowTaskId;
use kvorum_workflow::{ApiResult, ObjectName};

pub fn key_of(queue: &QueueName) -> String {
    queue_key(&queue.namespace, queue.kind, &queue.name)
}

impl WorkflowEngine {
    fn note_poll(&self, poll: &TaskPoll) -> String {
        let key = key_of(&poll.queue);
        if self.workers.note(&key, poll) {
            self.driver.queues.set_limit(&key, poll.rate_per_s);
        }
        key
    }

    pub(super) async fn poll(&self, poll: &TaskPoll, mut limit: WaitLimit) -> ApiResult<PollReply> {
        let (key, worker) = (self.note_poll(poll), poll.identities.first().map_or("", String::as_str));
        // A poll waits here only if there are no other shards. The sender learns of them from the reply.
        if self.partitions.len() < SAGA_PARTITIONS {
            limit.until = Instant::now();
        }
        self.polls.lock().insert(poll.id, limit.cancelled.clone());
        let tasks = self.driver.poll(&key, worker, 1, &limit).await;
        self.polls.lock().remove(&poll.id);
        let mut task = tasks?.pop();
        if let Some(unwanted) =
            task.take_if(|_| limit.cancelled.is_cancelled() && !self.driver.stopping.is_cancelled())
        {
            self.driver.return_task(unwanted);
        }
        Ok(PollReply { task, backlog: self.driver.queues.known_backlog(&key) })
    }

    /// Starts a task that was taken from its queue, and sends it to a worker. Does nothing if it is no longer ready.
    pub(super) async fn dispatch_queued(
        &self,
        name: &ObjectName,
        task: WorkflowTaskId,
        offer: TaskOffer<DispatchedTask>,
    ) -> ApiResult<()> {
        if let WorkflowTaskId::Query(query) = task {
            if let Some(task) = self.query_task(name, query, is_sticky(offer.queue())).await? {
                self.driver.send_task(task, offer);
            }
            return Ok(());
        }
        let (started, run) = self
            .change(name, |transition| {
                transition.route_tasks();
                Ok(start(transition, task, &offer))
            })
            .await?;
        if let Some(task) = started {
            self.send_task(&run, task, offer).await;
        }
        Ok(())
    }

    /// Waits until a task can be taken from a queue. Returns the number of tasks in memory, or 0 at the time limit.
    pub(super) async fn peek(&self, poll: &TaskPoll, limit: &WaitLimit) -> ApiResult<usize> {
        let key = self.note_poll(poll);
        if self.driver.peek(&key, limit).await? {
            return Ok(self.driver.queues.known_backlog(&key));
        }
        if limit.cancelled.is_cancelled() { Err(stopped().into()) } else { Ok(0) }
    }

    pub(super) async fn describe_queue(&self, queue: &QueueName) -> ApiResult<QueueReport> {
        let backlog = self.driver.queues.backlog(&key_of(queue)).await?.total().count as usize;
        let (key, now_ms) = (key_of(queue), self.clock.now_ms());
        let workers = self
            .workers
            .list(&key)
            .into_iter()
            .map(|(identity, age)| (identity, now_ms.saturating_sub(age.as_millis() as u64)));
        Ok(QueueReport { backlog, workers: workers.collect() })
    }
}
