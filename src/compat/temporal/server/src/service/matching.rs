//! Finds a task for a worker's poll. The tasks of a queue are spread over all shards, each with its workflow.
//!
//! With one shard, the poll waits at that shard. With several, the polls of a queue wait on this node, and share one *peek*
//! per shard, which returns when the shard has tasks. The polls then take turns among these shards.
//!
//! ```text
//! 1. start_peeks    asks each shard without known tasks how many it has; the peek takes no task
//! 2. end_call       stores the answer as the shard's backlog, and wakes the waiting polls
//! 3. claim_task     a poll subtracts one from a backlog, so that other polls don't go for the same task
//! 4. the poll takes a task at that shard, without waiting; `end_call` stores the backlog in the reply
//! ```
//!
//! A backlog is only an estimate, because other nodes take tasks too. A poll that gets no task begins again.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::calls::{DispatchedTask, PollReply, QueueName, ShardCall, TaskPoll, WorkflowCall};
use crate::router::EngineRouter;
use crate::tuning::SHARD_WAIT;
use kvorum_pacing::Backoff;
use kvorum_temporal_workflow::ApiResult;
use kvorum_temporal_workflow::token::WorkerToken;
use kvorum_types::codec::keyspace::PARTITIONS;

/// What this node knows about one shard's part of a queue.
#[derive(Default)]
struct ShardTasks {
    /// The number of tasks that the shard is believed to have.
    backlog: usize,
    /// The number of peeks and polls in progress.
    calls: usize,
}

#[derive(Default)]
struct WatchedQueue {
    /// By the first partition of the shard.
    shards: BTreeMap<u8, ShardTasks>,
    /// The shard that was polled last. The next poll goes to a later one, in a circle.
    last_shard: u8,
    /// The worker's identity for each waiting poll, by the id of the poll.
    workers: HashMap<u128, String>,
    /// Wakes the waiting polls when a call to a shard has ended.
    changed: Arc<Notify>,
}

#[derive(Default)]
pub struct TaskMatcher(Mutex<HashMap<QueueName, WatchedQueue>>);

/// A worker's poll that waits for a task.
struct PendingPoll {
    matcher: Arc<TaskMatcher>,
    router: EngineRouter,
    poll: TaskPoll,
    until: Instant,
    caller: oneshot::Sender<ApiResult<Option<DispatchedTask>>>,
}

impl TaskMatcher {
    /// Waits for a task until `until`. If the future is dropped, no task is lost.
    pub async fn poll(
        self: &Arc<Self>,
        router: &EngineRouter,
        poll: TaskPoll,
        until: Instant,
    ) -> ApiResult<Option<DispatchedTask>> {
        // The search runs in a task of its own, so that it can return a task that arrives after the worker has gone.
        let (caller, result) = oneshot::channel();
        let search = PendingPoll {
            matcher: self.clone(),
            router: router.clone(),
            poll,
            until,
            caller,
        };
        kvorum_process_driver::spawn(search.run());
        result.await.unwrap_or(Ok(None))
    }

    /// Records the backlog that a shard has reported. Each call that is still in progress will take one of these tasks.
    fn end_call(&self, name: &QueueName, shard: u8, backlog: usize) {
        self.change(name, |queue| {
            let tasks = queue.shards.entry(shard).or_default();
            tasks.calls = tasks.calls.saturating_sub(1);
            tasks.backlog = backlog.saturating_sub(tasks.calls);
            queue.changed.notify_waiters();
        });
    }

    /// Changes the state of a queue, and forgets the queue if it is no longer in use.
    fn change<T>(&self, name: &QueueName, change: impl FnOnce(&mut WatchedQueue) -> T) -> T {
        let mut queues = self.0.lock();
        let queue = queues.entry(name.clone()).or_default();
        let result = change(queue);
        if queue.workers.is_empty() && queue.shards.values().all(|tasks| tasks.calls == 0) {
            queues.remove(name);
        }
        result
    }
}

impl WatchedQueue {
    /// Claims a task, and returns its shard. The shards with tasks take turns, beginning after `last_shard`.
    fn claim_task(&mut self) -> Option<u8> {
        let ready = self
            .shards
            .iter_mut()
            .filter(|(_, tasks)| tasks.backlog > 0);
        // With wrapping arithmetic, the difference is the distance from `first_choice` in the circle of partitions.
        let first_choice = self.last_shard.wrapping_add(1);
        let (shard, tasks) = ready.min_by_key(|(shard, _)| shard.wrapping_sub(first_choice))?;
        tasks.backlog -= 1;
        tasks.calls += 1;
        self.last_shard = *shard;
        Some(*shard)
    }
}

impl PendingPoll {
    async fn run(mut self) {
        let task = self.find_task().await;
        self.matcher.change(&self.poll.queue, |queue| {
            queue.workers.remove(&self.poll.id)
        });

        // If the worker has gone, its task returns to the queue.
        let Err(undelivered) = self.caller.send(task) else {
            return;
        };
        let Ok(Some(task)) = undelivered else { return };
        if let Err(error) = return_task(&self.router, &task).await {
            // No retry is needed: the task is attempted again after its timeout.
            tracing::debug!(%error, "can't return a task that didn't reach its worker");
        }
    }

    async fn find_task(&mut self) -> ApiResult<Option<DispatchedTask>> {
        let mut backoff = Backoff::REQUEST;
        while !self.caller.is_closed() && Instant::now() < self.until {
            let task = match self.router.shards()[..] {
                [shard] => self.wait_at_shard(shard).await,
                _ => self.poll_next_shard().await,
            };
            match task {
                Ok(None) => {}
                // Workers pause for seconds after an error, so retry here.
                Err(error) if error.is_temporary() => backoff.wait().await,
                task => return task,
            }
        }
        Ok(None)
    }

    /// Takes a task from the next shard that has one. If there is no such shard, waits for a change.
    async fn poll_next_shard(&mut self) -> ApiResult<Option<DispatchedTask>> {
        let shards = self.router.shards();
        let poll = TaskPoll {
            wait_ms: 0,
            ..self.poll.clone()
        };
        let (next_shard, changed) = self.matcher.change(&poll.queue, |queue| {
            queue
                .workers
                .entry(poll.id)
                .or_insert_with(|| poll.identities.concat());
            self.start_peeks(queue, &shards);
            (queue.claim_task(), queue.changed.clone().notified_owned())
        });
        let Some(shard) = next_shard else {
            tokio::select! {
                _ = tokio::time::timeout_at(self.until, changed) => {}
                () = self.caller.closed() => {}
            }
            return Ok(None);
        };

        let reply = self
            .router
            .call::<PollReply>(shard, &ShardCall::Poll(poll.clone()))
            .await;

        // If the shard reports a backlog but has returned no task, it is rate-limited. Polling it again would be a busy
        // loop. So record no backlog: this causes a new peek, which waits until the shard can dispatch again.
        let backlog = match &reply {
            Ok(reply) if reply.task.is_some() => reply.backlog,
            _ => 0,
        };
        self.matcher.end_call(&poll.queue, shard, backlog);
        Ok(reply?.task)
    }

    /// Starts a peek at each shard that has no known tasks and no call in progress.
    fn start_peeks(&self, queue: &mut WatchedQueue, shards: &[u8]) {
        for (index, &shard) in shards.iter().enumerate() {
            // The partition at which the next shard begins.
            let end = match shards.get(index + 1) {
                Some(next) => u16::from(*next),
                None => PARTITIONS as u16,
            };
            let tasks = queue.shards.entry(shard).or_default();
            if tasks.backlog > 0 || tasks.calls > 0 {
                continue;
            }

            // The peek stands for all workers that wait on this node.
            tasks.calls += 1;
            let mut identities: Vec<String> = queue.workers.values().cloned().collect();
            identities.sort_unstable();
            identities.dedup();
            let peek = TaskPoll {
                identities,
                wait_ms: SHARD_WAIT.as_millis() as u64,
                ..self.poll.clone()
            };
            let matcher = self.matcher.clone();
            let router = self.router.clone();
            let name = self.poll.queue.clone();
            kvorum_process_driver::spawn(async move {
                let backlog = router.call(shard, &ShardCall::Peek(peek, end)).await;
                if let Err(error) = &backlog {
                    tracing::debug!(%error, "can't ask a shard for tasks; retrying");
                    tokio::time::sleep(Backoff::REQUEST.steady_delay()).await;
                }
                matcher.end_call(&name, shard, backlog.unwrap_or(0));
            });
        }
    }

    /// Waits at the only shard, for at most `SHARD_WAIT`.
    async fn wait_at_shard(&mut self, shard: u8) -> ApiResult<Option<DispatchedTask>> {
        let wait = self
            .until
            .saturating_duration_since(Instant::now())
            .min(SHARD_WAIT);
        let wait_ms = wait.as_micros().div_ceil(1000) as u64;
        let call = ShardCall::Poll(TaskPoll {
            wait_ms,
            ..self.poll.clone()
        });

        // If the worker goes, cancel the poll, but still wait for its reply: it may already contain a task.
        let cancel = async {
            self.caller.closed().await;
            if let Err(error) = self
                .router
                .call::<()>(shard, &ShardCall::CancelPoll(self.poll.id))
                .await
            {
                tracing::debug!(%error, "can't cancel a poll");
            }
            std::future::pending().await
        };
        tokio::select! {
            reply = self.router.call::<PollReply>(shard, &call) => Ok(reply?.task),
            never = cancel => never,
        }
    }
}

async fn return_task(router: &EngineRouter, task: &DispatchedTask) -> ApiResult<()> {
    let token = WorkerToken::decode(task.token(), "")?;
    router
        .workflow(&token.workflow.clone(), WorkflowCall::ReturnTask(token))
        .await
}
