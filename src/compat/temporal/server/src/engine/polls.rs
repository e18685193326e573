//! Gives the tasks of a queue to the workers that poll it.
//!
//! A task is stored with its workflow, so each shard has only a part of a queue. The *frontend* is the node that has
//! received a worker's poll (see `service/matching.rs`). It makes two kinds of calls to the engines of the shards:
//!
//! - A *poll* takes one task. If the workflows have only one shard, it also waits for the task there.
//! - A *peek* waits until the shard has a task, but doesn't take it. With several shards, the frontend peeks at all of
//!   them, and then polls one that has tasks. Waiting polls at all shards could take several tasks for one worker.
//!
//! The process driver owns the queues. It pairs a poll with a task, and calls back into the engine to start the task:
//!
//! ```text
//! poll ──> the driver takes a task from the queue ──> dispatch_queued commits its start ──> poll returns the task
//! ```

use tokio::time::Instant;

use super::state::WorkflowEngine;
use super::transition::start;
use super::workers::{is_sticky, key_of, queue_key};
use crate::calls::{DispatchedTask, PollReply, QueueKind, QueueName, QueueReport, TaskPoll};
use kvorum_process_driver::{QueueEvent, QueueRate, QueueStats, TaskOffer, WaitDeadline, stopped};
use kvorum_temporal_workflow::deployment::base_queue;
use kvorum_temporal_workflow::machine::WorkflowTaskId;
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::{ApiResult, ObjectName};
use kvorum_types::codec::keyspace::PARTITIONS;

/// The kinds of queues that can have a rate limit.
const LIMITED_KINDS: [QueueKind; 2] = [QueueKind::Activity, QueueKind::Nexus];

impl WorkflowEngine {
    /// Remembers the worker of a poll, and updates the queue's rate limit. Returns the key of the queue.
    async fn record_poll(&self, poll: &TaskPoll) -> ApiResult<String> {
        let key = key_of(&poll.queue);
        self.workers.record(&key, poll);
        if LIMITED_KINDS.contains(&poll.queue.kind) {
            let namespace = self.router.namespace(&poll.queue.namespace).await?;
            self.update_limit(&key, &poll.queue, &namespace);
        }
        Ok(key)
    }

    /// The limit that an operator has set takes precedence over that of the workers. All versions of a queue share it.
    fn update_limit(&self, key: &str, queue: &QueueName, namespace: &Namespace) {
        let name = base_queue(&queue.name);
        let rate_per_s = namespace
            .queues
            .rate_per_s(name, queue.kind.into())
            .or_else(|| self.workers.rate_per_s(key));
        let rate = |tasks_per_s| QueueRate {
            name: queue_key(&queue.namespace, queue.kind, name),
            tasks_per_s,
        };
        self.driver.queues.set_limit(key, rate_per_s.map(rate));
    }

    /// Reads the settings of a namespace, and applies its rate limits to the polls that are already waiting.
    pub(super) async fn refresh_namespace(&self, name: &str) -> ApiResult<()> {
        let namespace = self.router.current_namespace(name).await?;
        for kind in LIMITED_KINDS {
            for queue in self.workers.queues(name, kind) {
                self.update_limit(&key_of(&queue), &queue, &namespace);
            }
        }
        Ok(())
    }

    /// Takes at most one task for a worker. The reply also tells the frontend how many tasks are left in memory.
    pub(super) async fn poll(
        &self,
        poll: &TaskPoll,
        mut limit: WaitDeadline,
    ) -> ApiResult<PollReply> {
        let key = self.record_poll(poll).await?;
        let worker = poll.identities.first().map_or("", String::as_str);

        // The frontend asks a poll to wait only if it believes that there is a single shard. After a split, this is
        // no longer true, and a wait here would miss the tasks of the other shards. So reply at once. The frontend
        // learns of the split from the reply, and changes to peeks.
        let has_all_partitions = self.partitions.len() >= PARTITIONS;
        if !has_all_partitions {
            limit.until = Instant::now();
        }

        // While the poll waits, `CancelPoll` can find it by its id.
        self.polls.lock().insert(poll.id, limit.cancelled.clone());
        let tasks = self.driver.poll(&key, worker, 1, &limit).await;
        self.polls.lock().remove(&poll.id);
        let mut task = tasks?.pop();

        // The token is cancelled when the worker has gone, and also when the driver stops. Only in the first case does
        // a task go back to its queue. In the second, the worker still waits for it.
        let is_cancelled = limit.cancelled.is_cancelled() && !self.driver.stopping.is_cancelled();
        if is_cancelled && let Some(unwanted) = task.take() {
            self.driver.return_task(unwanted);
        }
        Ok(PollReply {
            task,
            backlog: self.driver.queues.known_backlog(&key),
        })
    }

    /// Starts a task that the driver has taken from its queue, and sends it to the poll that `offer` stands for. Does
    /// nothing if the task is no longer ready.
    pub(super) async fn dispatch_queued(
        &self,
        name: &ObjectName,
        task: WorkflowTaskId,
        offer: TaskOffer<DispatchedTask>,
    ) -> ApiResult<()> {
        // A query doesn't change its workflow, so there is no start to commit.
        if let WorkflowTaskId::Query(query) = task {
            let query_task = self
                .query_task(name, query, is_sticky(offer.queue()))
                .await?;
            if let Some(task) = query_task {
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
        if let Some((queue_entry, worker_task)) = started {
            self.driver.queues.record_event(
                &queue_entry,
                QueueEvent::Dispatched,
                self.clock.now_ms(),
            );
            self.send_task(&run, worker_task, offer).await;
        }
        Ok(())
    }

    /// Waits until a task can be taken from a queue. Returns the number of tasks in memory, or 0 at the time limit.
    pub(super) async fn peek(&self, poll: &TaskPoll, limit: &WaitDeadline) -> ApiResult<usize> {
        let key = self.record_poll(poll).await?;
        if self.driver.peek(&key, limit).await? {
            return Ok(self.driver.queues.known_backlog(&key));
        }
        if limit.cancelled.is_cancelled() {
            Err(stopped().into())
        } else {
            Ok(0)
        }
    }

    pub(super) async fn describe_queue(
        &self,
        queue: &QueueName,
        has_stats: bool,
    ) -> ApiResult<QueueReport> {
        let key = key_of(queue);
        let now_ms = self.clock.now_ms();
        let mut stats = QueueStats::default();
        if has_stats {
            stats = self.driver.queues.backlog(&key).await?;
            stats.merge(self.driver.queues.rates(&key, now_ms));
        }
        Ok(QueueReport {
            stats,
            now_ms,
            workers: self.workers.list(&key, now_ms),
            worker_rate_per_s: self.workers.rate_per_s(&key),
            is_throttled: self.driver.queues.is_throttled(&key),
        })
    }
}
