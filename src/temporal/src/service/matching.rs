//! Finds a task for a worker's poll. The tasks of a queue are spread over all shards, each with its workflow.
//!
//! With one shard, the poll waits at that shard. With several, the polls of a queue wait on this node, and share one *peek*
//! per shard, which returns when the shard has tasks. The polls then take turns among these shards.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::calls::{DispatchedTask, PollReply, QueueName, ShardCall, TaskPoll, WorkflowCall};
use crate::router::EngineRouter;
use kvorum_pacing::Backoff;
use kvorum_types::codec::keyspace::SAGA_PARTITIONS;
use kvorum_workflow::token::WorkerToken;
use kvorum_workflow::{ApiError, ApiResult};

/// The longest wait at a shard. This limits how long a poll can be stuck on a partitioned leader.
const SHARD_WAIT: Duration = Duration::from_secs(10);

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
    last_shard: u8,
    /// The identity of each waiting poll.
    workers: HashMap<u128, String>,
    changed: Arc<Notify>,
}

#[derive(Default)]
pub struct TaskMatcher(Mutex<HashMap<QueueName, WatchedQueue>>);

impl TaskMatcher {
    /// Waits for a task until `until`. If the future is dropped, no task is lost.
    pub async fn poll(
        self: &Arc<Self>,
        router: &EngineRouter,
        poll: TaskPoll,
        until: Instant,
    ) -> ApiResult<Option<DispatchedTask>> {
        let (matcher, router, (mut sender, result)) = (self.clone(), router.clone(), oneshot::channel());
        kvorum_durable::spawn(async move {
            let task = matcher.find_task(&router, &poll, until, &mut sender).await;
            matcher.change(&poll.queue, |queue| queue.workers.remove(&poll.id));
            if let Err(Ok(Some(task))) = sender.send(task) {
                return_task(&router, &task).await;
            }
        });
        result.await.unwrap_or(Ok(None))
    }

    async fn find_task<T>(
        self: &Arc<Self>,
        router: &EngineRouter,
        poll: &TaskPoll,
        until: Instant,
        caller: &mut oneshot::Sender<T>,
    ) -> ApiResult<Option<DispatchedTask>> {
        let mut backoff = Backoff::REQUEST;
        while !caller.is_closed() && Instant::now() < until {
            let task = match router.shards()[..] {
                [shard] => wait_at_shard(router, shard, poll, until, caller).await,
                _ => self.take_turn(router, poll, until, caller).await,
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
    async fn take_turn<T>(
        self: &Arc<Self>,
        router: &EngineRouter,
        poll: &TaskPoll,
        until: Instant,
        caller: &mut oneshot::Sender<T>,
    ) -> ApiResult<Option<DispatchedTask>> {
        let shards = router.shards();
        let poll = TaskPoll { wait_ms: 0, ..poll.clone() };
        let (turn, changed) = self.change(&poll.queue, |queue| {
            queue.workers.entry(poll.id).or_insert_with(|| poll.identities.concat());
            self.start_peeks(router, queue, &shards, &poll);
            (queue.next_turn(), queue.changed.clone().notified_owned())
        });
        let Some(shard) = turn else {
            tokio::select! {
                _ = tokio::time::timeout_at(until, changed) => {}
                () = caller.closed() => {}
            }
            return Ok(None);
        };
        let reply = router.call::<PollReply>(shard, &ShardCall::Poll(poll.clone())).await;
        // A shard that has tasks but returned none is rate-limited. A peek waits until it can dispatch again.
        self.end_call(
            &poll.queue,
            shard,
            reply.as_ref().ok().filter(|it| it.task.is_some()).map_or(0, |it| it.backlog),
        );
        Ok(reply?.task)
    }

    fn start_peeks(
        self: &Arc<Self>,
        router: &EngineRouter,
        queue: &mut WatchedQueue,
        shards: &[u8],
        poll: &TaskPoll,
    ) {
        for (index, &shard) in shards.iter().enumerate() {
            let end = shards.get(index + 1).map_or(SAGA_PARTITIONS as u16, |next| u16::from(*next));
            let tasks = queue.shards.entry(shard).or_default();
            if tasks.backlog > 0 || tasks.calls > 0 {
                continue;
            }
            tasks.calls += 1;
            let mut identities = Vec::from_iter(queue.workers.values().cloned());
            identities.sort_unstable();
            identities.dedup();
            let peek = TaskPoll { identities, wait_ms: SHARD_WAIT.as_millis() as u64, ..poll.clone() };
            let (matcher, router, name) = (self.clone(), router.clone(), poll.queue.clone());
            kvorum_durable::spawn(async move {
                let backlog = router.call(shard, &ShardCall::Peek(peek, end)).await;
                if let Err(error) = &backlog {
                    tracing::debug!(%error, "can't ask a shard for tasks; retrying");
                    tokio::time::sleep(Backoff::REQUEST.steady_delay()).await;
                }
                matcher.end_call(&name, shard, backlog.unwrap_or(0));
            });
        }
    }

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
    fn next_turn(&mut self) -> Option<u8> {
        let ready = self.shards.iter_mut().filter(|(_, tasks)| tasks.backlog > 0);
        let (shard, tasks) =
            ready.min_by_key(|(shard, _)| shard.wrapping_sub(self.last_shard).wrapping_sub(1))?;
        (tasks.backlog, tasks.calls, self.last_shard) = (tasks.backlog - 1, tasks.calls + 1, *shard);
        Some(*shard)
    }
}

async fn wait_at_shard<T>(
    router: &EngineRouter,
    shard: u8,
    poll: &TaskPoll,
    until: Instant,
    caller: &mut oneshot::Sender<T>,
) -> ApiResult<Option<DispatchedTask>> {
    let wait = until.saturating_duration_since(Instant::now()).min(SHARD_WAIT);
    let call = ShardCall::Poll(TaskPoll { wait_ms: wait.as_micros().div_ceil(1000) as u64, ..poll.clone() });
    let cancel = async {
        caller.closed().await;
        if let Err(error) = router.call::<()>(shard, &ShardCall::CancelPoll(poll.id)).await {
            tracing::debug!(%error, "can't cancel a poll");
        }
        std::future::pending().await
    };
    tokio::select! {
        reply = router.call::<PollReply>(shard, &call) => Ok(reply?.task),
        never = cancel => never,
    }
}

async fn return_task(router: &EngineRouter, task: &DispatchedTask) {
    let returned = async {
        let token = WorkerToken::decode(task.token(), "")?;
        router.workflow::<()>(&token.workflow.clone(), WorkflowCall::ReturnTask(token)).await
    };
    // No retry is needed: the task is attempted again after its timeout.
    returned.await.unwrap_or_else(
        |error: ApiError| tracing::debug!(%error, "can't return a task that didn't reach its worker"),
    );
}
