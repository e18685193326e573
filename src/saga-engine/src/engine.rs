//! The saga engine of one shard. It runs on the node that leads the shard.
//!
//! The engine applies the events of a saga one at a time. The caller receives a reply after the new state of
//! the saga is committed.
//!
//! Everything in an engine's memory can be rebuilt from stored rows, so the next leader of the shard
//! continues where the previous leader stopped. For a short time, two nodes may both believe that they lead
//! the shard. This is safe: a transition reads the state that it changes, so it fails if another engine has
//! changed the saga in the meantime. Changes that a previous leader commits after the takeover arrive through
//! [`receive_changes`](SagaEngine::receive_changes).

use std::collections::{HashMap, HashSet};
use std::future::Future;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::cached::{CachedSaga, LockedSaga};
use crate::definition_cache::DefinitionCache;
use crate::queues::{SagaPoller, SagaTaskId, ready_tasks};
use crate::schedules;
use kvorum_client::Client;
use kvorum_node::internal_rows::InternalRows;
use kvorum_node::requests::restore;
use kvorum_raft::{KeyChange, task};
use kvorum_replica::replica::Replica;
use kvorum_rpc::v1;
use kvorum_runtime::{
    BackgroundWork, CacheBudget, DueTimes, EngineClock, ObjectLocks, OwnWrites, PollResult, PolledTasks,
    TaskQueues,
};
use kvorum_saga_core::{
    Definition, SagaEvent, SagaState, TaskRef, id_from_key, is_open_key, is_schedule_key,
};
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, ErrorKind, KeyRange, ReadAt, Result, limits};

/// The time limit for changing the state of a saga.
pub(super) const TRANSITION_TIMEOUT: Duration = Duration::from_secs(10);
/// When a poll stops accepting new tasks, other tasks may already be on their way to it. This is how long the
/// poll waits for them. A task that arrives later becomes ready again.
const DISPATCH_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY_MS: u64 = 500;
/// A saga without running or ready tasks stays in memory only if its next timer fires within this time.
const CACHE_WINDOW_MS: u64 = 10_000;
/// If at least this number of sagas are in memory, sagas that only wait for a worker are removed from memory.
const MAX_CACHED_READY: usize = 1_024;
/// When `end_waiters` has this number of entries, the entries of disconnected callers are removed.
const END_WAITERS_SWEEP_SIZE: usize = 1_000;
const TAKEOVER_RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A waiting poll, and the dispatched tasks that it will return. If the worker disconnects first, the poll ends, and the
/// tasks become ready again.
struct ReceivedTasks<'e> {
    engine: &'e SagaEngine,
    queue: &'e str,
    polled: PolledTasks<v1::SagaTask>,
    tasks: Vec<v1::SagaTask>,
}

impl Drop for ReceivedTasks<'_> {
    fn drop(&mut self) {
        self.engine.queues.end_poll(self.queue, &self.polled);
        self.polled.tasks.close();
        let unread = std::iter::from_fn(|| self.polled.tasks.try_recv().ok());
        self.tasks.drain(..).chain(unread).for_each(|task| self.engine.spawn_return(task));
    }
}

/// The saga engine of one shard.
pub struct SagaEngine {
    pub(super) rows: InternalRows,
    pub(super) client: Client,
    pub(super) definitions: Arc<DefinitionCache>,
    pub(super) caches: CacheBudget,
    pub(super) clock: EngineClock,
    pub(super) queues: TaskQueues<TaskRef, v1::SagaTask>,
    pub(super) timers: DueTimes,
    sagas: ObjectLocks<CachedSaga>,
    /// Callers that wait for the end of a saga, by saga id.
    end_waiters: Mutex<HashMap<String, Vec<oneshot::Sender<ReadAt>>>>,
    pub(super) delivering: Mutex<HashSet<String>>,
    pub(super) busy_schedules: Mutex<HashSet<String>>,
    background: BackgroundWork,
    /// The writes of this engine that `receive_changes` has not seen yet.
    pub(super) own_writes: OwnWrites,
    /// The earliest time at which a closed saga may have to be deleted.
    first_expiry_ms: AtomicU64,
    replica: Arc<Replica>,
    this: Weak<SagaEngine>,
    stopping: CancellationToken,
}

impl SagaEngine {
    /// Creates the engine for a replica's shard. It does nothing until [`run`](Self::run) is called.
    pub fn new(
        rows: InternalRows,
        client: Client,
        definitions: Arc<DefinitionCache>,
        caches: CacheBudget,
        clock: EngineClock,
        replica: Arc<Replica>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            rows,
            client,
            definitions,
            caches,
            clock,
            queues: TaskQueues::default(),
            timers: DueTimes::default(),
            sagas: ObjectLocks::default(),
            end_waiters: Mutex::default(),
            delivering: Mutex::default(),
            busy_schedules: Mutex::default(),
            background: BackgroundWork::default(),
            own_writes: OwnWrites::default(),
            first_expiry_ms: AtomicU64::new(0),
            replica,
            this: this.clone(),
            stopping: CancellationToken::new(),
        })
    }

    /// Stops the engine. A write in progress either fails, or the next leader reads its result.
    pub fn stop(&self) {
        self.stopping.cancel();
        // End all requests that are waiting on this engine. Their clients retry, and are redirected to the
        // new leader.
        self.queues.close();
        self.end_waiters.lock().clear();
    }

    /// Takes over the shard's sagas and processes them until the engine is stopped. Also returns if the engine
    /// has fallen too far behind the changes of its shard. A new engine must then take over.
    pub async fn run(self: Arc<Self>) {
        let stopping = self.stopping.clone();
        let all = async {
            // Subscribe before reading, so that no change is missed.
            let subscribe =
                || self.replica.group().replica().subscribe_to_keys(kvorum_saga_core::is_engine_input);
            let changes = restore::subscribe_when_finished(&self.client, subscribe).await;
            let work = async {
                while let Err(error) = self.take_over().await {
                    let shard = self.replica.group().id();
                    tracing::warn!(%shard, %error, "can't take over the shard's sagas yet; retrying");
                    sleep(TAKEOVER_RETRY_PAUSE).await;
                }
                tokio::join!(self.run_timers(), self.run_matching());
            };
            tokio::select! {
                () = self.receive_changes(changes) => {}
                () = work => {}
            }
        };
        tokio::select! {
            () = stopping.cancelled() => {}
            () = all => {}
        }
    }

    /// Reads all open sagas of the shard, and registers their ready tasks and timers.
    async fn take_over(&self) -> Result<()> {
        self.clock.note(self.rows.now().await?);
        let began = Instant::now();
        let shard = self.replica.group().state().descriptor.range.clone();
        let mut sagas = 0_usize;
        let part =
            |partition, rows| shard.intersect(&KeyRange::prefix(keyspace::saga_prefix(partition, rows)));
        for partition in 0..=u8::MAX {
            let latest = ReadAt::Latest;
            if let Some(open) = part(partition, keyspace::SAGA_OPEN) {
                let mut from = Some(open.start.clone());
                while let Some(rows) = self.rows.next(&open, &mut from, latest, TRANSITION_TIMEOUT).await? {
                    sagas += rows.len();
                    for (key, record) in rows {
                        match self.take_over_one(&key, &record.value).await {
                            // Don't let one damaged saga block the others.
                            Err(error) if error.kind == ErrorKind::Corrupt => {
                                tracing::error!(%error, "a damaged saga can't be continued");
                            }
                            taken => taken?,
                        }
                    }
                }
            }
            for kind in [keyspace::SAGA_COMMITTED_STEP, keyspace::SAGA_SCHEDULE] {
                let Some(range) = part(partition, kind) else { continue };
                let mut from = Some(range.start.clone());
                while let Some(rows) = self.rows.next(&range, &mut from, latest, TRANSITION_TIMEOUT).await? {
                    for (key, _) in rows {
                        match is_schedule_key(&key) {
                            true => self.wake_schedule(&id_from_key(&key)?),
                            false => self.timers.set(&id_from_key(&key)?, Some(0)),
                        }
                    }
                }
            }
        }
        let (shard, took) = (self.replica.group().id(), began.elapsed());
        tracing::info!(%shard, sagas, ?took, "took over the shard's sagas");
        Ok(())
    }

    async fn take_over_one(&self, key: &[u8], value: &[u8]) -> Result<()> {
        let (id, state) = (id_from_key(key)?, SagaState::decode(value)?);
        let definition = self.definition_of(&state).await?;
        self.register(&id, &definition, &state);
        Ok(())
    }

    /// Queues the ready tasks of a saga, and sets the saga's timer. If the saga has messages in its outbox,
    /// the timer fires immediately.
    fn register(&self, id: &str, definition: &Definition, state: &SagaState) {
        let known = kvorum_saga_core::apply(state, definition, self.clock.now_ms(), SagaEvent::TakenOver);
        let state = known.as_ref().map_or(state, |(state, _)| state);
        // The saga may have changed since `state` was read, so only add entries, and never remove any.
        for ready in ready_tasks(state, definition) {
            self.queues.push(id, ready);
        }
        let outbox_due_ms = (!state.outbox.is_empty()).then_some(0);
        if let Some(due_ms) = outbox_due_ms.or(state.next_due_ms(definition)) {
            self.timers.set_at_most(id, due_ms);
        }
    }

    /// Processes changes that this engine did not make. They come from users' transactions, and from the
    /// engine on the previous leader, whose last transitions may be committed after the takeover.
    async fn receive_changes(&self, mut changes: mpsc::Receiver<KeyChange>) {
        while let Some(KeyChange { key, is_deleted }) = changes.recv().await {
            match id_from_key(&key) {
                Ok(id) if is_open_key(&key) && self.own_writes.arrived(&id) => {}
                // Ignore deletions of committed-step records and schedules. An engine deletes a
                // committed-step record when it marks the step as done in the saga's state row. If another
                // engine did this, a notification about the state row arrives too. A deleted schedule needs
                // no further processing.
                Ok(_) if is_deleted && !is_open_key(&key) => {}
                Ok(name) if is_schedule_key(&key) => self.wake_schedule(&name),
                Ok(id) => {
                    self.spawn_bounded(
                        |engine| async move { engine.record_commit_or_retry(&id, &key).await },
                    )
                    .await;
                }
                Err(error) => tracing::error!(%error, "a saga row has a malformed key"),
            }
        }
    }

    async fn run_timers(&self) {
        loop {
            let id = self.timers.next_due(&self.clock, || self.is_idle()).await;
            self.spawn_bounded(|engine| async move { engine.tick(&id).await }).await;
        }
    }

    /// Whether the engine has nothing to do before the next timer fires.
    fn is_idle(&self) -> bool {
        self.sagas.is_empty()
            && self.queues.ready_count() == 0
            && self.background.is_idle()
            && self.delivering.lock().is_empty()
    }

    /// Runs `work` in the background. Waits if too much other work is running.
    async fn spawn_bounded<Fut>(&self, work: impl FnOnce(Arc<Self>) -> Fut)
    where
        Fut: Future<Output = ()> + Send + 'static,
    {
        if let Some(engine) = self.shared() {
            self.background.spawn(work(engine)).await;
        }
    }

    pub(super) fn spawn_return(&self, task: v1::SagaTask) {
        let Some(engine) = self.shared() else { return };
        task::spawn(async move { engine.return_task(&task).await });
    }

    async fn record_commit_or_retry(&self, id: &str, key: &Bytes) {
        if let Err(error) = self.record_commit(id, key, Instant::now() + TRANSITION_TIMEOUT).await {
            tracing::debug!(id, %error, "can't record a committed step in its saga; retrying");
            self.invalidate(id).await;
            self.retry_later(id);
        }
    }

    async fn tick(&self, id: &str) {
        let deadline = Instant::now() + TRANSITION_TIMEOUT;
        let ticked = match schedules::schedule_name(id) {
            Some(schedule) => self.run_schedule(schedule, deadline).await,
            None => self.apply_event(id, SagaEvent::Tick, deadline).await.map(drop),
        };
        if let Err(error) = ticked {
            tracing::debug!(id, %error, "can't process a due saga or schedule; retrying");
            self.retry_later(id);
        }
    }

    /// Processes a saga or a schedule again after [`RETRY_DELAY_MS`].
    pub(super) fn retry_later(&self, id: &str) {
        self.timers.set_at_most(id, self.clock.now_ms().saturating_add(RETRY_DELAY_MS));
    }

    async fn run_matching(&self) {
        loop {
            for (waiting, poller) in self.queues.next_matches().await {
                self.spawn_bounded(|engine| async move { engine.dispatch_to(waiting, poller).await }).await;
            }
        }
    }

    async fn dispatch_to(&self, waiting: SagaTaskId, poller: SagaPoller) {
        let deadline = Instant::now() + TRANSITION_TIMEOUT;
        match self.dispatch(&waiting, &poller.worker, deadline).await {
            Ok(Some(task)) => self.send_task(task, poller),
            // The task no longer has to run, so let the worker wait for another task.
            Ok(None) => self.queues.requeue_poller(poller),
            Err(error) => {
                tracing::debug!(id = waiting.id, %error, "can't dispatch a task now");
                self.retry_later(&waiting.id);
                self.queues.requeue_poller(poller);
            }
        }
    }

    /// Sends a dispatched task to its worker. If the worker has disconnected, the task becomes ready again.
    pub(super) fn send_task(&self, task: v1::SagaTask, poller: SagaPoller) {
        if let Err(mpsc::error::SendError(task)) = poller.send.send(task) {
            self.queues.refund(&poller.queue, 1);
            self.spawn_return(task);
        }
    }

    /// Makes a dispatched task ready again, because it didn't reach its worker.
    async fn return_task(&self, task: &v1::SagaTask) {
        let Ok((id, token)) = kvorum_saga_core::TaskToken::from_text(&task.token) else { return };
        let deadline = Instant::now() + TRANSITION_TIMEOUT;
        if let Err(error) = self.apply_event(&id, SagaEvent::Return { token }, deadline).await {
            // No retry is needed: when the lease expires, the task is attempted again.
            tracing::debug!(id, %error, "can't return a task that didn't reach its worker");
        }
    }

    /// Returns ready tasks to a worker. If there are none, waits until a task becomes ready or the request's
    /// wait time is over.
    ///
    /// # Errors
    ///
    /// `Unavailable` if too many workers wait on the queue, or if the caller has no memory for a task. `Invalid` if the worker's name is too long.
    pub async fn poll_tasks(&self, request: &v1::SagaPoll, deadline: Instant) -> Result<v1::SagaTasks> {
        let until = deadline.min(Instant::now() + Duration::from_millis(request.wait_ms));
        crate::check_worker(&request.worker)?;
        if request.peek_only {
            let there = tokio::time::timeout_at(until, self.queues.watch(&request.queue)).await;
            return Ok(v1::SagaTasks { tasks: Vec::new(), has_tasks: matches!(there, Ok(Ok(()))) });
        }
        if request.disconnect {
            self.queues.remove_poller(&request.queue, &request.worker);
            return Ok(v1::SagaTasks::default());
        }
        let max = (request.max as usize).clamp(1, limits::MAX_SAGA_TASKS);
        loop {
            match self.queues.poll(&request.queue, &request.worker, max, request.wait_ms > 0) {
                PollResult::Ready(waiting) => {
                    let wanted = waiting.len();
                    let tasks = self.dispatch_all(waiting, request.worker.clone(), deadline).await;
                    self.queues.refund(&request.queue, wanted - tasks.len());
                    if !tasks.is_empty() {
                        return Ok(v1::SagaTasks { tasks, has_tasks: false });
                    }
                }
                PollResult::Wait(polled) => {
                    let mut received =
                        ReceivedTasks { engine: self, queue: &request.queue, polled, tasks: Vec::new() };
                    let first = tokio::time::timeout_at(until, received.polled.tasks.recv()).await;
                    received.tasks.extend(first.ok().flatten());
                    self.queues.end_poll(&request.queue, &received.polled);
                    // Also wait for the tasks that are already being dispatched to this poll.
                    let until = deadline.min(Instant::now() + DISPATCH_TIMEOUT);
                    while let Ok(Some(next)) =
                        tokio::time::timeout_at(until, received.polled.tasks.recv()).await
                    {
                        received.tasks.push(next);
                    }
                    let tasks = std::mem::take(&mut received.tasks);
                    return Ok(v1::SagaTasks { tasks, has_tasks: false });
                }
                PollResult::Empty => return Ok(v1::SagaTasks::default()),
                PollResult::Refused(error) => return Err(error),
                PollResult::Full => {
                    return Err(Error::overloaded(format!(
                        "too many workers are waiting on queue {}; let each worker request more tasks at \
                         once",
                        request.queue
                    )));
                }
            }
            if Instant::now() >= until {
                return Ok(v1::SagaTasks::default());
            }
        }
    }

    /// Dispatches tasks to a worker. If the worker disconnects in the meantime, the tasks become ready again.
    async fn dispatch_all(
        &self,
        waiting: Vec<SagaTaskId>,
        worker: String,
        deadline: Instant,
    ) -> Vec<v1::SagaTask> {
        let (Some(engine), (send, handed)) = (self.shared(), oneshot::channel()) else { return Vec::new() };
        task::spawn(kvorum_memory::inherit(async move {
            let tasks = engine.dispatch_each(&waiting, &worker, deadline).await;
            if let Err(tasks) = send.send(tasks) {
                for task in tasks {
                    engine.return_task(&task).await;
                }
            }
        }));
        handed.await.unwrap_or_default()
    }

    async fn dispatch_each(
        &self,
        waiting: &[SagaTaskId],
        worker: &str,
        deadline: Instant,
    ) -> Vec<v1::SagaTask> {
        let handed = waiting.iter().map(|waiting| self.dispatch(waiting, worker, deadline));
        let mut tasks = Vec::new();
        for (waiting, handed) in waiting.iter().zip(futures::future::join_all(handed).await) {
            match handed {
                Ok(task) => tasks.extend(task),
                Err(error) => {
                    tracing::debug!(id = waiting.id, %error, "can't dispatch a task now");
                    self.retry_later(&waiting.id);
                }
            }
        }
        tasks
    }

    /// Waits until a saga has ended. Also returns `Ok` at the time `until` and when the engine stops, so the
    /// caller must check the saga's state. Returns the timestamp for this read.
    pub async fn wait_for_end(&self, id: &str, until: Instant) -> Result<ReadAt> {
        let (sender, ended) = oneshot::channel();
        {
            let mut end_waiters = self.end_waiters.lock();
            if end_waiters.len() >= END_WAITERS_SWEEP_SIZE {
                end_waiters.retain(|_, waiting| waiting.iter().any(|one| !one.is_closed()));
            }
            let waiting = end_waiters.entry(id.to_owned()).or_default();
            waiting.retain(|one| !one.is_closed());
            waiting.push(sender);
        }
        // A stopped engine sends no notifications, so don't wait for one.
        if self.stopping.is_cancelled() || self.has_ended(id, until).await? {
            return Ok(ReadAt::Latest);
        }
        // A timeout or a stopped engine is not an error here.
        Ok(tokio::time::timeout_at(until, ended).await.ok().and_then(|at| at.ok()).unwrap_or(ReadAt::Latest))
    }

    /// Wakes the callers that wait for a saga. If they read it at its last commit, they don't wait for other writes.
    pub(super) fn notify_end(&self, id: &str, at: ReadAt) {
        for waiting in self.end_waiters.lock().remove(id).into_iter().flatten() {
            // The caller may have disconnected.
            let _ = waiting.send(at);
        }
    }

    /// Locks a saga until the returned guard is dropped. Until then, this engine applies no other events to
    /// the saga. The guard contains `None` if the saga isn't in memory.
    pub(super) async fn lock(&self, id: &str) -> LockedSaga {
        LockedSaga(self.sagas.lock(id).await)
    }

    /// Removes a saga from memory if it has ended, or if it has no running task, no ready task, and no timer
    /// that fires soon. Ready tasks are ignored if there are [`MAX_CACHED_READY`] sagas in memory. The caller
    /// must hold the lock of the saga.
    pub(super) fn evict_if_idle(&self, id: &str, definition: &Definition, state: &SagaState) {
        let soon_ms =
            self.clock.now_ms().saturating_add(if self.clock.skips() { 0 } else { CACHE_WINDOW_MS });
        let has_running_task = state.has_running_task(definition);
        let is_soon = state.next_due_ms(definition).is_some_and(|due_ms| due_ms <= soon_ms);
        // Keep a saga with a ready task, because a worker will probably request the task soon.
        let has_ready_task =
            || state.ready(definition).next().is_some() && self.sagas.len() < MAX_CACHED_READY;
        if state.is_settled() || !(has_running_task || is_soon || has_ready_task()) {
            self.evict(id);
        }
    }

    /// Removes a saga from memory. The saga is read from the store again when it is next needed. The caller
    /// must hold the lock of the saga.
    pub(super) fn evict(&self, id: &str) {
        self.sagas.evict(id);
    }

    /// Checks that a saga or a schedule belongs to this shard.
    ///
    /// # Errors
    ///
    /// `Invalid` if the saga or schedule belongs to another shard.
    pub fn check_in_shard(&self, name: &str) -> Result<()> {
        if self.range().contains(&kvorum_saga_core::open_key(name)) {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "{name:?} doesn't belong to the shard that received the request; route requests by the saga's id \
             or the schedule's name"
        )))
    }

    pub(super) fn range(&self) -> KeyRange {
        self.replica.group().state().descriptor.range.clone()
    }

    pub(super) fn first_expiry_ms(&self) -> u64 {
        self.first_expiry_ms.load(Ordering::Relaxed)
    }

    pub(super) fn set_first_expiry_ms(&self, at_ms: u64) {
        self.first_expiry_ms.store(at_ms, Ordering::Relaxed);
    }

    /// Records that a closed saga must be deleted at the time `at_ms`.
    pub(super) fn note_expiry(&self, at_ms: u64) {
        self.first_expiry_ms.fetch_min(at_ms, Ordering::Relaxed);
    }

    /// Returns the numbers of sagas in memory, pending timers, and tasks that wait for a worker.
    pub fn counts(&self) -> (usize, usize, usize) {
        (self.sagas.len(), self.timers.len(), self.queues.ready_count())
    }

    pub(super) async fn definition_of(&self, state: &SagaState) -> Result<Arc<Definition>> {
        self.definitions.get(&self.client, &state.name, state.version).await
    }

    /// Returns a reference to this engine for background work, or `None` if the engine has been dropped.
    pub(super) fn shared(&self) -> Option<Arc<Self>> {
        self.this.upgrade()
    }
}
