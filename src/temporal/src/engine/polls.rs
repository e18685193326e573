//! Gives the tasks of a queue to the workers that poll it.

use tokio::time::{Duration, Instant, sleep};

use super::state::WorkflowEngine;
use super::transition::start;
use super::workers::{is_sticky, queue_key};
use crate::calls::{DispatchedTask, PollReply, QueueKind, QueueName, QueueReport, TaskPoll};
use kvorum_durable::{QueueFigures, TaskFlow, TaskOffer, WaitLimit, stopped};
use kvorum_types::codec::keyspace::SAGA_PARTITIONS;
use kvorum_workflow::deployment::base_queue;
use kvorum_workflow::machine::WorkflowTaskId;
use kvorum_workflow::{ApiResult, ObjectName};

/// A poll that waits for a permit checks this often whether the rate limit has changed.
const RATE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub fn key_of(queue: &QueueName) -> String {
    queue_key(&queue.namespace, queue.kind, &queue.name)
}

/// Returns the name that a queue's rate limit has, unless its kind can't be limited. All versions share the limit.
fn limited_name(queue: &QueueName) -> Option<QueueName> {
    matches!(queue.kind, QueueKind::Activity | QueueKind::Nexus).then(|| QueueName {
        namespace: queue.namespace.clone(),
        kind: queue.kind,
        name: base_queue(&queue.name).to_owned(),
    })
}

impl WorkflowEngine {
    /// Returns the key of the queue, and the name of its rate limit if it has one.
    async fn note_poll(&self, poll: &TaskPoll) -> ApiResult<(String, Option<QueueName>)> {
        let key = key_of(&poll.queue);
        self.workers.note(&key, poll);
        let Some(name) = limited_name(&poll.queue) else { return Ok((key, None)) };
        if let Some(rate_per_s) = poll.rate_per_s {
            self.rate_limits.set_worker_rate(&name, rate_per_s)?;
        }
        let is_limited = self.rate_per_s(&name).await?.is_some();
        Ok((key, is_limited.then_some(name)))
    }

    /// The limit that an operator has set takes precedence over that of the workers.
    async fn rate_per_s(&self, queue: &QueueName) -> ApiResult<Option<f64>> {
        let namespace = self.namespaces.get(&self.router, &queue.namespace).await?;
        Ok(namespace
            .queues
            .rate_per_s(&queue.name, queue.kind.into())
            .or_else(|| self.rate_limits.worker_rate(queue)))
    }

    /// Waits until a queue has a task, and its rate limit permits one. Returns false at the time limit.
    async fn wait_for_permit(
        &self,
        key: &str,
        name: &QueueName,
        limit: &WaitLimit,
        takes: bool,
    ) -> ApiResult<bool> {
        while self.driver.peek(key, limit).await? {
            let Some(rate_per_s) = self.rate_per_s(name).await? else { return Ok(true) };
            let delay = self.rate_limits.delay(&self.router, name, rate_per_s, takes).await?;
            if delay.is_zero() {
                return Ok(true);
            }
            if !matches!(limit.wait(sleep(delay.min(RATE_CHECK_INTERVAL))).await, Ok(Some(()))) {
                break;
            }
        }
        Ok(false)
    }

    /// Such a poll never waits in the queue itself, where it would get tasks without a permit.
    async fn poll_limited(
        &self,
        key: &str,
        name: &QueueName,
        worker: &str,
        limit: &WaitLimit,
    ) -> ApiResult<Vec<DispatchedTask>> {
        while self.wait_for_permit(key, name, limit, true).await? {
            let at_once = WaitLimit { until: Instant::now(), cancelled: limit.cancelled.clone() };
            let tasks = self.driver.poll(key, worker, 1, &at_once).await?;
            if !tasks.is_empty() {
                return Ok(tasks);
            }
            self.rate_limits.refund(name).await?;
            if limit.until <= Instant::now() {
                break;
            }
        }
        Ok(Vec::new())
    }

    pub(super) async fn poll(&self, poll: &TaskPoll, mut limit: WaitLimit) -> ApiResult<PollReply> {
        let (key, limited) = self.note_poll(poll).await?;
        let worker = poll.identities.first().map_or("", String::as_str);
        // A poll waits here only if there are no other shards. The sender learns of them from the reply.
        if self.partitions.len() < SAGA_PARTITIONS {
            limit.until = Instant::now();
        }
        self.polls.lock().insert(poll.id, limit.cancelled.clone());
        let tasks = match &limited {
            Some(name) => Box::pin(self.poll_limited(&key, name, worker, &limit)).await,
            None => self.driver.poll(&key, worker, 1, &limit).await.map_err(Into::into),
        };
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
        if let Some((ready, task)) = started {
            self.driver.queues.note_flow(&ready, TaskFlow::Dispatched, self.clock.now_ms());
            self.send_task(&run, task, offer).await;
        }
        Ok(())
    }

    /// Waits until a task can be taken from a queue. Returns the number of tasks in memory, or 0 at the time limit.
    pub(super) async fn peek(&self, poll: &TaskPoll, limit: &WaitLimit) -> ApiResult<usize> {
        let (key, limited) = self.note_poll(poll).await?;
        let has_task = match &limited {
            Some(name) => Box::pin(self.wait_for_permit(&key, name, limit, false)).await?,
            None => self.driver.peek(&key, limit).await?,
        };
        if has_task {
            return Ok(self.driver.queues.known_backlog(&key));
        }
        if limit.cancelled.is_cancelled() { Err(stopped().into()) } else { Ok(0) }
    }

    pub(super) async fn describe_queue(
        &self,
        queue: &QueueName,
        has_figures: bool,
    ) -> ApiResult<QueueReport> {
        let (key, now_ms, mut figures) = (key_of(queue), self.clock.now_ms(), QueueFigures::default());
        if has_figures {
            figures = self.driver.queues.backlog(&key).await?;
            figures.merge(self.driver.queues.rates(&key, now_ms));
        }
        let workers = self
            .workers
            .list(&key)
            .into_iter()
            .map(|(identity, age)| (identity, now_ms.saturating_sub(age.as_millis() as u64)));
        let limited = limited_name(queue);
        Ok(QueueReport {
            figures,
            now_ms,
            workers: workers.collect(),
            worker_rate_per_s: limited.as_ref().and_then(|name| self.rate_limits.worker_rate(name)),
            is_throttled: limited.is_some_and(|name| self.rate_limits.is_active(&name)),
        })
    }
}
