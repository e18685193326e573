//! Saga workers: poll tasks from a queue, execute them, and report their results.
//!
//! A *task* is the action of a step, its compensation, or a *check* of whether the action took effect. An *attempt* is
//! one execution of a task. The cluster accepts its result only during its *lease*, which lasts `lease_ms`. A
//! worker has `concurrency` *slots*, and each attempt occupies one.
//!
//! ```text
//! poll loop       take free slots -> poll for that many tasks -> spawn each task with a slot, and free the others
//! spawned task    run the handler, and send heartbeats -> report the result -> the reply may contain the next task
//! stopping        `stop` ends the polls -> wait up to `grace` -> `abort` drops the handlers, and reports failures
//! ```

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::Sagas;
use super::running::RunningAttempts;
use super::task::Task;
use crate::tuning;
use crate::{Client, Txn};
use kvorum_definitions::saga::limits;
use kvorum_definitions::saga::{Failure, TaskToken};
use kvorum_pacing::Backoff;
use kvorum_protocol::convert::failure_to_proto;
use kvorum_protocol::v1;
use kvorum_protocol::v1::SagaTask;
use kvorum_protocol::v1::saga_reply::What as ReplyKind;
use kvorum_protocol::v1::saga_request::What as RequestKind;
use kvorum_protocol::v1::saga_task_report::What as Report;
use kvorum_routing::calls::task_queue::{is_permanent, new_poll, sendable_output};
use kvorum_routing::request::expect_reply;
use kvorum_routing::tuning::TASK_POLL_WAIT;
use kvorum_types::{Error, ErrorKind, Result};

type ActivityHandler =
    Box<dyn Fn(Task) -> BoxFuture<'static, Result<Bytes, Failure>> + Send + Sync>;
type TxnHandler =
    Box<dyn Fn(Task, Txn) -> BoxFuture<'static, Result<Bytes, Failure>> + Send + Sync>;

enum Handler {
    Activity(ActivityHandler),
    Txn(TxnHandler),
}

/// Executes the tasks of a queue. Created by [`Sagas::worker`]; add handlers, then call
/// [`run`](Self::run).
#[must_use]
pub struct SagaWorker {
    client: Client,
    queue: String,
    name: String,
    concurrency: usize,
    grace: Duration,
    handlers: HashMap<String, Handler>,
    stats: Arc<WorkerStats>,
}

fn unique_name(name: impl Into<String>) -> String {
    format!("{}#{:08x}", name.into(), kvorum_platform::random::<u32>())
}

/// The counters of a worker.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct WorkerStats {
    /// The number of tasks that the worker has received.
    pub taken: AtomicU64,
    /// The number of tasks that were completed.
    pub completed: AtomicU64,
    /// The number of attempts that have failed.
    pub failed: AtomicU64,
    /// The number of results and heartbeats that the cluster rejected, because the attempt was no longer
    /// valid.
    pub rejected: AtomicU64,
}

impl Sagas<'_> {
    /// Creates a worker for the tasks of a queue. Any number of workers and processes can share a queue.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// use kvorum::saga::Failure;
    ///
    /// let stop = tokio_util::sync::CancellationToken::new();
    /// client
    ///     .sagas()
    ///     .worker("trip")
    ///     .activity("book-flight", |task| async move {
    ///         let city = String::from_utf8_lossy(task.input()).into_owned();
    ///         // Call the airline's API with `task.idempotency_key()` as the idempotency key.
    ///         if city == "Atlantis" {
    ///             return Err(Failure::refused("no flights to Atlantis"));
    ///         }
    ///         Ok("LH 1234".into())
    ///     })
    ///     .txn("count-trip", |task, txn| async move {
    ///         txn.add("trips", 1)?;
    ///         txn.put(format!("trip/{}", task.saga_id()), task.input().clone())?;
    ///         Ok("".into())
    ///     })
    ///     .run(stop)
    ///     .await
    /// # }
    /// ```
    pub fn worker(self, queue: impl Into<String>) -> SagaWorker {
        SagaWorker {
            client: self.client.clone(),
            queue: queue.into(),
            name: unique_name(kvorum_platform::process_id().to_string()),
            concurrency: 64,
            grace: Duration::from_secs(10),
            handlers: HashMap::new(),
            stats: Arc::default(),
        }
    }
}

impl SagaWorker {
    /// Sets the worker's name for logs and status output. Defaults to the process id. A random suffix makes
    /// it unique.
    pub fn name(self, name: impl Into<String>) -> Self {
        Self {
            name: unique_name(name),
            ..self
        }
    }

    /// Sets the maximum number of tasks executed concurrently. Defaults to 64.
    pub fn concurrency(self, concurrency: usize) -> Self {
        Self {
            concurrency: concurrency.clamp(1, Semaphore::MAX_PERMITS),
            ..self
        }
    }

    /// Sets how long [`run`](Self::run) waits for running tasks after it was stopped. Defaults to 10 s.
    pub fn grace(self, grace: Duration) -> Self {
        Self { grace, ..self }
    }

    /// Adds a handler for tasks with external effects. A task can be executed more than once, possibly by
    /// different workers: pass [`Task::idempotency_key`] to external services to avoid repeated effects.
    ///
    /// A timeout doesn't interrupt the handler: watch [`Task::cancelled`], and give its requests their own timeouts. Until
    /// it returns, it occupies one of the worker's slots, and this worker doesn't compensate the saga or check the step.
    pub fn activity<F, Fut>(mut self, handler: impl Into<String>, run: F) -> Self
    where
        F: Fn(Task) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Bytes, Failure>> + Send + 'static,
    {
        let run = Box::new(move |task| run(task).boxed());
        self.handlers.insert(handler.into(), Handler::Activity(run));
        self
    }

    /// Adds a handler that runs in a transaction. Its writes, the step's output and the step's completion are
    /// committed atomically, and only while this worker holds the task's lease. The handler is run again
    /// after a conflict.
    pub fn txn<F, Fut>(mut self, handler: impl Into<String>, run: F) -> Self
    where
        F: Fn(Task, Txn) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Bytes, Failure>> + Send + 'static,
    {
        let run = Box::new(move |task, txn| run(task, txn).boxed());
        self.handlers.insert(handler.into(), Handler::Txn(run));
        self
    }

    /// Returns the worker's counters, which are updated while it runs.
    pub fn stats(&self) -> Arc<WorkerStats> {
        Arc::clone(&self.stats)
    }

    /// Executes tasks until `stop` is cancelled, then waits for the running tasks, at most for the time set
    /// with [`grace`](Self::grace). Tasks that are not finished by then are reported as failed with kind
    /// `stopped`, so that another worker can retry them.
    ///
    /// # Errors
    ///
    /// `Invalid` if the name of the queue or the worker is invalid. Failed polls are retried. If they are denied, the
    /// worker also logs a warning, but continues, because the cause may be the certificate of a single node.
    pub async fn run(self, stop: CancellationToken) -> Result<()> {
        kvorum_definitions::saga::check_name("the queue", &self.queue)?;
        if self.name.len() > limits::MAX_SAGA_ID_BYTES {
            return Err(Error::invalid(format!(
                "the worker's name has {} bytes with its random suffix, over the limit of {}: give a shorter \
                 one",
                self.name.len(),
                limits::MAX_SAGA_ID_BYTES
            )));
        }

        let running = Arc::new(RunningWorker {
            slots: Arc::new(Semaphore::new(self.concurrency)),
            slots_per_shard: AtomicUsize::new(1),
            worker: self,
            attempts: RunningAttempts::default(),
            tracker: TaskTracker::new(),
            stop,
            abort: CancellationToken::new(),
        });
        running.poll_all().await;
        running.tracker.close();
        if timeout(running.worker.grace, running.tracker.wait())
            .await
            .is_err()
        {
            running.abort.cancel();
            // Wait until the aborted tasks have reported their failure.
            let _ = timeout(tuning::WORKER_REPORT_TIMEOUT, running.tracker.wait()).await;
        }
        Ok(())
    }
}

/// The shards that one loop polls.
#[derive(Clone, PartialEq, Eq, Hash)]
enum PollScope {
    /// The shard that starts at this key.
    Shard(Bytes),
    AllShards,
}

/// Why a worker has stopped waiting for a handler.
enum AttemptEnd {
    /// There is a result to report: the handler has returned or panicked, or the worker has aborted it.
    Finished(Result<Bytes, Failure>),
    /// The cluster has ended the attempt, or its lease has expired. The handler has not returned.
    Revoked,
}

struct RunningWorker {
    worker: SagaWorker,
    /// Limits the number of concurrent tasks.
    slots: Arc<Semaphore>,
    /// The maximum number of slots that the poll of one shard can occupy.
    slots_per_shard: AtomicUsize,
    attempts: RunningAttempts,
    tracker: TaskTracker,
    /// Stops the worker from accepting more tasks.
    stop: CancellationToken,
    /// Aborts the running tasks, which are then reported as failed.
    abort: CancellationToken,
}

impl RunningWorker {
    /// Starts a loop for each shard that can contain sagas. The loop polls this shard for tasks. Each task
    /// that the worker executes needs a slot. If there are fewer than two slots per shard, starts a single
    /// loop for all shards instead. The reason is that a waiting poll reserves slots for the tasks that it
    /// may return. With a loop for each shard, the polls of shards without tasks would then reserve almost
    /// all slots.
    async fn poll_all(self: &Arc<Self>) {
        let mut loops: HashMap<PollScope, AbortOnDropHandle<()>> = HashMap::new();
        while let Some(shard_keys) = self
            .stop
            .run_until_cancelled(self.worker.client.connection.saga_shard_starts())
            .await
        {
            match shard_keys {
                Ok(shard_keys) => self.update_loops(&mut loops, shard_keys),
                Err(error) => self.pause(&error).await,
            }

            if self
                .stop
                .run_until_cancelled(sleep(tuning::SHARD_REFRESH_INTERVAL))
                .await
                .is_none()
            {
                break;
            }
        }

        // Polls in flight can still return tasks. The worker executes these tasks before it stops.
        futures::future::join_all(loops.into_values()).await;
    }

    /// Starts the missing poll loops, and aborts those that are no longer needed.
    fn update_loops(
        self: &Arc<Self>,
        loops: &mut HashMap<PollScope, AbortOnDropHandle<()>>,
        shard_keys: Vec<Bytes>,
    ) {
        let slots_per_shard = self.worker.concurrency / shard_keys.len().max(1);
        self.slots_per_shard
            .store(slots_per_shard, Ordering::Relaxed);
        let scopes: Vec<PollScope> = if slots_per_shard < 2 {
            vec![PollScope::AllShards]
        } else {
            shard_keys.into_iter().map(PollScope::Shard).collect()
        };

        loops.retain(|scope, handle| scopes.contains(scope) && !handle.is_finished());
        for scope in scopes {
            if loops.contains_key(&scope) {
                continue;
            }
            let task = match &scope {
                PollScope::Shard(start) => {
                    tokio::spawn(self.clone().poll_shard_loop(start.clone()))
                }
                PollScope::AllShards => tokio::spawn(self.clone().poll_all_shards_loop()),
            };
            loops.insert(scope, AbortOnDropHandle::new(task));
        }
    }

    /// Waits until a task slot is free, and takes up to `max` free slots. Returns `None` if the worker is
    /// stopping.
    async fn free_slots(&self, max: usize) -> Option<OwnedSemaphorePermit> {
        let mut slot = tokio::select! {
            biased;
            () = self.stop.cancelled() => return None,
            slot = self.slots.clone().acquire_owned() => slot.ok()?,
        };
        while slot.num_permits() < max.min(limits::MAX_SAGA_TASKS)
            && let Ok(one) = self.slots.clone().try_acquire_owned()
        {
            slot.merge(one);
        }
        Some(slot)
    }

    async fn poll_shard_loop(self: Arc<Self>, shard_key: Bytes) {
        while let Some(slot) = self
            .free_slots(self.slots_per_shard.load(Ordering::Relaxed))
            .await
        {
            match self.poll_shard(&shard_key, slot.num_permits()).await {
                Ok(tasks) => self.spawn_tasks(tasks, slot),
                Err(error) => self.pause(&error).await,
            }
        }
    }

    async fn poll_all_shards_loop(self: Arc<Self>) {
        let SagaWorker {
            client,
            queue,
            name,
            concurrency,
            ..
        } = &self.worker;
        let client = client.with_deadline(TASK_POLL_WAIT + Duration::from_secs(5));
        while let Some(slot) = self.free_slots(*concurrency).await {
            // Don't cancel this poll when the worker stops, because the reply may contain tasks.
            match client
                .connection
                .poll_ready_tasks(queue, name, slot.num_permits())
                .await
            {
                Ok(tasks) if tasks.is_empty() => {
                    let wait = client
                        .connection
                        .wait_for_saga_tasks(queue, name, TASK_POLL_WAIT);
                    if let Some(Err(error)) = self.stop.run_until_cancelled(wait).await {
                        self.pause(&error).await;
                    }
                }
                Ok(tasks) => self.spawn_tasks(tasks, slot),
                Err(error) => self.pause(&error).await,
            }
        }
    }

    async fn pause(&self, error: &Error) {
        if is_permanent(error) {
            tracing::warn!(queue = self.worker.queue, %error, "a poll for saga tasks was refused; retrying");
            self.stop
                .run_until_cancelled(sleep(tuning::REFUSAL_PAUSE))
                .await;
        } else {
            tracing::debug!(queue = self.worker.queue, %error, "cannot poll saga tasks; retrying");
            sleep(Backoff::REQUEST.steady_delay()).await;
        }
    }

    async fn poll_shard(&self, shard_key: &Bytes, max: usize) -> Result<Vec<SagaTask>> {
        let poll = new_poll(&self.worker.queue, &self.worker.name, max, TASK_POLL_WAIT);
        let client = self
            .worker
            .client
            .with_deadline(TASK_POLL_WAIT + Duration::from_secs(5));
        let mut reply = std::pin::pin!(
            client
                .connection
                .saga_request_at(shard_key, RequestKind::Poll(poll.clone()))
        );
        let reply = tokio::select! {
            // With `biased`, `reply` runs first and sends the poll. Otherwise, the disconnect could be sent
            // before the poll.
            biased;
            reply = &mut reply => reply?,
            () = self.stop.cancelled() => {
                // Tell the shard that the worker no longer waits. Otherwise, the shard could still dispatch a
                // task to this poll, and the task would be blocked until its lease expires.
                let disconnect = v1::SagaPoll { disconnect: true, ..poll };
                let disconnected = client.connection.saga_request_at(shard_key, RequestKind::Poll(disconnect));
                let (_, reply) = tokio::join!(disconnected, reply);
                reply?
            }
        };
        Ok(expect_reply!(reply, ReplyKind::Tasks)?.tasks)
    }

    fn spawn_tasks(self: &Arc<Self>, tasks: Vec<SagaTask>, mut slots: OwnedSemaphorePermit) {
        for task in tasks {
            let slot = slots.split(1);
            let running = self.clone();
            self.tracker.spawn(async move {
                let mut next = Some(task);
                while let Some(task) = next {
                    running.worker.stats.taken.fetch_add(1, Ordering::Relaxed);
                    next = running.execute(task).await;
                }
                drop(slot);
            });
        }
    }

    /// Executes a task and reports its result. Returns the next task, if the reply to the report contains
    /// one.
    async fn execute(&self, task: SagaTask) -> Option<SagaTask> {
        let lease_end = Instant::now() + Duration::from_millis(task.lease_ms);
        // While this guard exists, later tasks that must not overtake the attempt wait in `run_handler`.
        let running = self.attempts.begin(&task);
        let cancelled = CancellationToken::new();

        // A panic counts as a failed attempt.
        let attempt = std::panic::AssertUnwindSafe(self.run_handler(&task, &cancelled, lease_end))
            .catch_unwind();
        let mut attempt = Box::pin(attempt);
        let end = tokio::select! {
            result = &mut attempt => {
                let result = result.unwrap_or_else(|_| Err(Failure::new("the handler panicked").kind("panic")));
                AttemptEnd::Finished(result)
            }
            () = self.abort.cancelled() => {
                let failure = Failure::new("the worker stopped before the task was finished").kind("stopped");
                AttemptEnd::Finished(Err(failure))
            }
            () = self.heartbeat(&task, &cancelled) => AttemptEnd::Revoked,
            () = tokio::time::sleep_until(lease_end) => AttemptEnd::Revoked,
        };
        if let AttemptEnd::Finished(result) = end {
            // Release the tasks that wait for this attempt first, because the report can take long.
            drop(attempt);
            drop(running);
            let wants_next = !self.stop.is_cancelled();
            return self.report(&task, result, wants_next).await;
        }

        // The cluster no longer accepts a result of this attempt, but the handler has not returned. Two things remain:
        //
        // - If the lease has expired, report the timeout. Otherwise, the cluster has ended the attempt itself.
        // - If the handler is an activity, let it run until it returns, and keep its slot. Dropping it wouldn't stop a
        //   request that it has sent, or a thread that it has started. A transaction's handler is simply dropped,
        //   because it can no longer commit.
        cancelled.cancel();
        let report = async {
            if Instant::now() >= lease_end {
                let failure = Failure::new("the task took longer than its lease").kind("timeout");
                let wants_next = false;
                self.report(&task, Err(failure), wants_next).await;
            }
        };
        let is_activity = !task.is_txn;
        let finish = async move {
            if is_activity {
                self.abort.run_until_cancelled(attempt).await;
            }
        };
        tokio::join!(report, finish);
        None
    }

    async fn run_handler(
        &self,
        task: &SagaTask,
        cancelled: &CancellationToken,
        lease_end: Instant,
    ) -> Result<Bytes, Failure> {
        // The handler of a timed-out attempt may still be running in this worker. A compensation or a check must not
        // overtake it, or the action could take effect afterwards. Each `earlier` is a token that is cancelled when such
        // a handler has ended, whereas `cancelled` is the cancellation of this attempt.
        for earlier in self.attempts.preceding(task) {
            tracing::warn!(
                saga = task.saga_id,
                step = task.step,
                "waiting for the handler of an earlier attempt"
            );
            if cancelled
                .run_until_cancelled(earlier.cancelled())
                .await
                .is_none()
            {
                return Err(
                    Failure::new("an earlier handler of this saga is still running").did_nothing(),
                );
            }
        }

        let new_task = || Task::new(task.clone(), cancelled.clone());
        match self.worker.handlers.get(&task.handler) {
            Some(Handler::Activity(run)) if !task.is_txn => run(new_task()?).await,
            Some(Handler::Txn(run)) if task.is_txn => {
                self.commit(run, &new_task()?, lease_end).await
            }
            _ => {
                let what = if task.is_txn {
                    "transaction"
                } else {
                    "activity"
                };
                tracing::error!(
                    handler = task.handler,
                    queue = task.queue,
                    "received a task without a handler for it"
                );
                let message = format!(
                    "worker {} has no {what} handler {:?}",
                    self.worker.name, task.handler
                );
                Err(Failure::new(message).kind("no_handler").did_nothing())
            }
        }
    }

    async fn commit(
        &self,
        run: &TxnHandler,
        task: &Task,
        lease_end: Instant,
    ) -> Result<Bytes, Failure> {
        let client = self.worker.client.with_deadline_at(lease_end.into_std());
        let committed =
            client
                .transaction()
                .label(task.idempotency_key())
                .try_run(|txn| async move {
                    let output = run(task.clone(), txn.clone()).await?;
                    let token = task.info().token.clone();
                    let (_, parsed) = TaskToken::from_text(&token)?;
                    let output = sendable_output(parsed.task.kind, output)?;
                    txn.set_step(v1::SagaStepDone { token, output });
                    Ok::<_, Failure>(())
                });

        // The commit has already recorded the output.
        committed.await.map(|_| Bytes::new())
    }

    /// Sends heartbeats until the attempt is no longer valid. Even if the task needs none, their replies say whether it is
    /// cancelled.
    async fn heartbeat(&self, task: &SagaTask, cancelled: &CancellationToken) {
        let timeout = match task.heartbeat_ms {
            0 => tuning::WORKER_REPORT_TIMEOUT,
            heartbeat_ms => Duration::from_millis(heartbeat_ms),
        };
        let interval =
            (timeout / 3).clamp(Duration::from_millis(1), tuning::MAX_HEARTBEAT_INTERVAL);
        loop {
            sleep(interval).await;
            let client = self.worker.client.with_deadline(timeout);
            match client
                .connection
                .report_saga_task(&task.token, Report::Heartbeat(true))
                .await
            {
                Ok(reply) if reply.cancel_requested => cancelled.cancel(),
                Ok(_) => {}
                Err(error) if error.kind == ErrorKind::Denied => {
                    self.worker.stats.rejected.fetch_add(1, Ordering::Relaxed);
                    cancelled.cancel();
                    return;
                }
                Err(error) => tracing::debug!(%error, "cannot send a heartbeat"),
            }
        }
    }

    /// Reports the result of an attempt, and counts it. With `wants_next`, the same request asks for another task, which
    /// is returned if one is ready.
    async fn report(
        &self,
        task: &SagaTask,
        result: Result<Bytes, Failure>,
        wants_next: bool,
    ) -> Option<SagaTask> {
        let stats = &self.worker.stats;
        if task.is_txn && result.is_ok() {
            // The commit has already completed the step.
            stats.completed.fetch_add(1, Ordering::Relaxed);
            return None;
        }

        let report = match result {
            Ok(output) => Report::Output(output),
            Err(failure) => Report::Failure(failure_to_proto(failure)),
        };
        let is_done = matches!(report, Report::Output(_));
        let client = self
            .worker
            .client
            .with_deadline(tuning::WORKER_REPORT_TIMEOUT);
        let SagaWorker { queue, name, .. } = &self.worker;
        let next = wants_next.then(|| new_poll(queue, name, 1, Duration::ZERO));
        match client
            .connection
            .report_and_continue(&task.token, report, next)
            .await
        {
            Ok(reply) => {
                let ended = if is_done {
                    &stats.completed
                } else {
                    &stats.failed
                };
                ended.fetch_add(1, Ordering::Relaxed);
                reply.next_task
            }
            Err(error) if error.kind == ErrorKind::Denied => {
                tracing::debug!(
                    saga = task.saga_id,
                    step = task.step,
                    %error,
                    "an expired attempt's result was rejected"
                );
                stats.rejected.fetch_add(1, Ordering::Relaxed);
                None
            }
            Err(error) => {
                tracing::warn!(
                    saga = task.saga_id,
                    step = task.step,
                    %error,
                    "cannot report a task's result"
                );
                stats.failed.fetch_add(1, Ordering::Relaxed);
                None
            }
        }
    }
}
