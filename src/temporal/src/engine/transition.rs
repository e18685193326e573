//! Applies an operation to a workflow.
//!
//! ```text
//! lock the workflow, and read it unless it is in memory
//! apply the operation, and give the tasks that it makes ready to waiting workers
//! commit one transaction, which reads the head and writes the changed rows
//!     +-- committed: send the tasks, update the queues and the timer, notify waiting calls
//!     +-- conflict:  a user's transaction or another engine has changed the workflow; start over
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use prost::Message;
use tokio::time::Instant;

use super::history::RunSnapshot;
use super::state::{CachedWorkflow, WorkflowEngine, WorkflowMemory, is_head, workflow_id};
use super::waiters::ChangeNotice;
use super::workers::{is_sticky, queue_key};
use crate::calls::{DispatchedTask, QueueKind};
use kvorum_memory::REQUEST_COPIES;
use kvorum_runtime::{Poller, ReadyTask, WorkKind, WorkMemory};
use kvorum_types::{ReadAt, Result, TxnWrite};
use kvorum_workflow::api::history::HistoryEvent;
use kvorum_workflow::machine::{
    Workflow, WorkflowChange, WorkflowHead, WorkflowTaskId, WorkflowTransition, head_keys,
};
use kvorum_workflow::token::{TokenTask, WorkerToken};
use kvorum_workflow::{ApiCode, ApiError, ApiResult, ObjectName, Proto};

/// A cached workflow older than this is revalidated before use, because a transaction with an old start timestamp may
/// be rejected.
pub const MAX_CACHE_AGE: Duration = Duration::from_secs(30);
/// Above this number, workflows are removed from memory after each transition, unless they have many events.
const MAX_CACHED: usize = 4_096;
const MANY_EVENTS: i64 = 200;
/// The maximum size of the recent events of a workflow in memory.
const MAX_RECENT_BYTES: usize = 16 * 1024;
const MAX_ATTEMPTS: usize = 20;

/// An operation may be called several times, and must have no other effects.
type WorkflowOperation<'o> = dyn FnMut(&mut WorkflowTransition<'_>) -> ApiResult<()> + Send + 'o;
type Handovers = Vec<(DispatchedTask, Poller<DispatchedTask>)>;

struct TransitionCount<'e>(&'e AtomicUsize);

impl Drop for TransitionCount<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Gives a task to a worker. Returns `None` if the task isn't ready.
pub fn start(
    transition: &mut WorkflowTransition<'_>,
    task: WorkflowTaskId,
    worker: &str,
    queue: &str,
) -> Option<DispatchedTask> {
    match task {
        WorkflowTaskId::Workflow => {
            // The task may have moved to the normal queue since it was matched with this worker.
            let is_allowed = !is_sticky(queue) || transition.workflow().ready(task)?.sticky_queue.is_some();
            let task = is_allowed.then(|| transition.start_task(worker, is_sticky(queue)))??;
            Some(DispatchedTask::Workflow(Box::new(Proto(task))))
        }
        WorkflowTaskId::Activity(id) => {
            Some(DispatchedTask::Activity(Box::new(Proto(transition.start_activity(id, worker)?))))
        }
        WorkflowTaskId::Query(_) => None,
    }
}

impl WorkflowEngine {
    /// Applies an operation, and returns its result together with the latest run. The result is linearizable even if the
    /// operation only reads or fails. Don't drop the future before it has completed.
    pub(super) async fn change<T: Send>(
        &self,
        name: &ObjectName,
        mut operation: impl FnMut(&mut WorkflowTransition<'_>) -> ApiResult<T> + Send,
    ) -> ApiResult<(T, RunSnapshot)> {
        let mut result = None;
        let run = self
            .apply(name, &mut |transition| operation(transition).map(|value| result = Some(value)))
            .await?;
        Ok((result.expect("the operation has succeeded"), run))
    }

    // Boxed, because applying an operation can start background work that applies another.
    fn apply<'a>(
        &'a self,
        name: &'a ObjectName,
        operation: &'a mut WorkflowOperation<'a>,
    ) -> BoxFuture<'a, ApiResult<RunSnapshot>> {
        Box::pin(async move {
            self.transitions.fetch_add(1, Ordering::Relaxed);
            let _count = TransitionCount(&self.transitions);
            let id = workflow_id(name);
            let mut slot = self.workflows.lock(&id).await;
            let mut result = Err(ApiError::new(ApiCode::Aborted, ""));
            for _ in 0..MAX_ATTEMPTS {
                result = self.attempt(&mut slot, (&id, name), operation).await;
                if !result.as_ref().is_err_and(|error| error.code == ApiCode::Aborted) {
                    break;
                }
            }
            if result.as_ref().is_err_and(ApiError::is_temporary) && slot.is_none() {
                // The transaction may have been committed. Read the workflow later, to register its tasks and timers.
                self.retry_later(&id);
            }
            let is_kept = |it: &mut CachedWorkflow| {
                it.workflow.is_open()
                    && it.memory.fits()
                    && (self.workflows.len() <= MAX_CACHED || it.workflow.run().last_event_id > MANY_EVENTS)
            };
            if !slot.as_mut().is_some_and(is_kept) {
                self.workflows.evict(&id);
            }
            result.map_err(|error| match error.code {
                ApiCode::Aborted => ApiError::new(
                    ApiCode::Unavailable,
                    "too many transactions are changing the workflow: retry",
                ),
                _ => error,
            })
        })
    }

    /// Fails with `Aborted` if the workflow in memory was outdated. After any failure of the store, `slot` is empty.
    async fn attempt(
        &self,
        slot: &mut Option<CachedWorkflow>,
        (id, name): (&str, &ObjectName),
        operation: &mut WorkflowOperation<'_>,
    ) -> ApiResult<RunSnapshot> {
        let began = Instant::now();
        let mut cached = match slot.take() {
            Some(cached) if cached.checked_at.elapsed() < MAX_CACHE_AGE => cached,
            Some(cached) => self.check(cached).await?,
            None => self.load_and_register(id, name).await?,
        };
        let (mut handovers, mut exceeded) = (Handovers::new(), None);
        let change = {
            let mut transition = cached.workflow.begin(self.clock.now_ms(), rand::random());
            operation(&mut transition).map(|()| {
                exceeded = transition.enforce_limits();
                self.hand_over(&mut transition, &mut handovers);
                transition.finish()
            })
        };
        let mut change = match change {
            Ok(change) if !change.writes.is_empty() => change,
            unchanged => {
                // Nothing was committed, so the result may be based on stale state.
                let cached =
                    slot.insert(if cached.checked_at < began { self.check(cached).await? } else { cached });
                self.register(id, &cached.workflow, &unchanged?.tasks);
                return Ok(snapshot(cached));
            }
        };
        if let Err(error) = self.commit(id, &mut cached, &mut change).await {
            handovers.into_iter().for_each(|(_, poller)| self.queues.requeue_poller(poller));
            return Err(error);
        }
        let run = self.publish(id, slot.insert(cached), change);
        for (task, poller) in handovers {
            self.send_task(&run, task, poller).await;
        }
        exceeded.map_or(Ok(run), Err)
    }

    /// Gives ready tasks to waiting workers as part of the transition. This saves a commit for each task.
    fn hand_over(&self, transition: &mut WorkflowTransition<'_>, handovers: &mut Handovers) {
        for task in transition.changed_tasks() {
            let ready = self.ready_task(transition.workflow(), task);
            let Some(poller) = ready.and_then(|ready| self.queues.take_poller(&ready.queue, 0)) else {
                continue;
            };
            match start(transition, task, &poller.worker, &poller.queue) {
                Some(task) => handovers.push((task, poller)),
                None => self.queues.requeue_poller(poller),
            }
        }
    }

    async fn commit(
        &self,
        id: &str,
        cached: &mut CachedWorkflow,
        change: &mut WorkflowChange,
    ) -> ApiResult<()> {
        let (name, mut writes) = (&cached.workflow.name, std::mem::take(&mut change.writes));
        self.add_summaries(name, &mut writes).await?;
        let parts = cached.workflow.parts_range();
        for write in writes.iter().filter(|write| is_head(write.key()) || parts.contains(write.key())) {
            let value = if let TxnWrite::Put { value, .. } = write { Some(value) } else { None };
            cached.memory.set_row(write.key(), value);
        }
        let heads = writes.iter().filter(|write| is_head(write.key())).count();
        (0..heads).for_each(|_| self.own_writes.begin(id));
        let checked_at = Instant::now();
        let committed = self.store.commit(cached.as_of, head_keys(name).into(), writes).await;
        let commit_ts = committed.inspect_err(|_| (0..heads).for_each(|_| self.own_writes.failed(id)))?;
        self.note_time(commit_ts);
        (cached.stored_ts, cached.as_of, cached.checked_at) = (Some(commit_ts), commit_ts, checked_at);
        Ok(())
    }

    /// Updates everything in memory after a commit.
    fn publish(&self, id: &str, cached: &mut CachedWorkflow, change: WorkflowChange) -> RunSnapshot {
        if change.events.first().is_some_and(|first| first.event_id == 1) {
            cached.recent.clear();
        }
        cached.recent.extend(change.events.into_iter().map(Arc::new));
        let run = snapshot(cached);
        trim(&mut cached.recent);
        self.register(id, &cached.workflow, &change.tasks);
        let last = run.recent.last().filter(|_| change.has_closed_run && !run.run.is_running());
        let close_event = last.map(|event| (run.run.id.clone(), event.clone()));
        self.waiters.notify(
            id,
            &ChangeNotice {
                is_closing: change.has_closed_run,
                close_event,
                rejections: change.rejections.into(),
            },
        );
        run
    }

    /// Updates the timer of a workflow, and the queues of the given tasks.
    fn register(&self, id: &str, workflow: &Workflow, tasks: &[WorkflowTaskId]) {
        for task in tasks {
            self.queues.set_task(id, *task, self.ready_task(workflow, *task));
        }
        // The timer also starts the delivery of the outbox.
        // A delivery that ends sets the timer, too. The lock keeps this call from overwriting that.
        let delivering = workflow.outbox().next().map(|_| self.delivering.lock());
        let must_deliver = delivering.as_ref().is_some_and(|delivering| !delivering.contains(id));
        self.timers.set(id, if must_deliver { Some(0) } else { workflow.due_ms() });
        drop(delivering);
        match (self.clock.skips(), self.busy.lock()) {
            (true, mut busy) if workflow.is_busy() => _ = busy.insert(id.to_owned()),
            (true, mut busy) => _ = busy.remove(id),
            (false, _) => {}
        }
    }

    fn ready_task(&self, workflow: &Workflow, task: WorkflowTaskId) -> Option<ReadyTask<WorkflowTaskId>> {
        let (ready, namespace) = (workflow.ready(task)?, &workflow.name.namespace);
        let kind = if task == WorkflowTaskId::Workflow { QueueKind::Workflow } else { QueueKind::Activity };
        let queue = self
            .active_sticky_queue(namespace, ready.sticky_queue)
            .unwrap_or_else(|| queue_key(namespace, kind, ready.queue));
        Some(ReadyTask { task, queue, priority: u8::MAX - ready.priority_key, size_bytes: 0 })
    }

    /// Returns the key of a sticky queue if its worker is running.
    pub(super) fn active_sticky_queue(&self, namespace: &str, name: Option<&str>) -> Option<String> {
        Some(queue_key(namespace, QueueKind::Sticky, name?)).filter(|key| self.workers.is_active(key))
    }

    /// Renews a copy in memory. Fails with `Aborted` if the workflow has changed.
    async fn check(&self, cached: CachedWorkflow) -> ApiResult<CachedWorkflow> {
        let checked_at = Instant::now();
        let (as_of, heads) = self.store.read(&head_keys(&cached.workflow.name), ReadAt::Latest).await?;
        match heads.into_iter().flatten().next().map(|head| head.commit_ts) == cached.stored_ts {
            true => Ok(CachedWorkflow { as_of, checked_at, ..cached }),
            false => Err(ApiError::new(ApiCode::Aborted, "the workflow has changed")),
        }
    }

    async fn load_and_register(&self, id: &str, name: &ObjectName) -> Result<CachedWorkflow> {
        let cached = self.load(name, ReadAt::Latest).await?;
        self.note_time(cached.as_of);
        // Queued tasks that are no longer ready are dropped when a worker takes them.
        self.register(id, &cached.workflow, &Vec::from_iter(cached.workflow.task_ids()));
        Ok(cached)
    }

    pub(super) async fn load(&self, name: &ObjectName, at: ReadAt) -> Result<CachedWorkflow> {
        let mut loaded = self.caches.work_memory(WorkKind::Transition);
        loop {
            match self.read_workflow(name, at, &mut loaded).await {
                Ok(mut cached) => {
                    cached.memory.ticket = self.caches.ticket(Some(loaded));
                    return Ok(cached);
                }
                Err(error) => loaded.wait_after(error).await?,
            }
        }
    }

    async fn read_workflow(
        &self,
        name: &ObjectName,
        at: ReadAt,
        loaded: &mut WorkMemory,
    ) -> Result<CachedWorkflow> {
        let checked_at = Instant::now();
        let (as_of, heads) = self.store.read(&head_keys(name), at).await?;
        let (head, mut workflow) = (heads.into_iter().flatten().next(), Workflow::new(name.clone()));
        let (mut memory, mut parts) = (WorkflowMemory::new(self.caches.ticket(None)), None);
        if let Some(head) = &head {
            loaded.add(REQUEST_COPIES * head.value.len())?;
            memory.set_row(&[], Some(&head.value));
            workflow.head = WorkflowHead::decode(&head.value)?;
            parts = Some(workflow.parts_range());
        }
        while let Some(rows) = self.next_page(&mut parts, as_of, 1_000).await? {
            for (key, row) in rows {
                loaded.add(REQUEST_COPIES * (key.len() + row.value.len()))?;
                memory.set_row(&key, Some(&row.value));
                workflow.load_part(&key, &row.value)?;
            }
        }
        let stored_ts = head.map(|head| head.commit_ts);
        Ok(CachedWorkflow { workflow, stored_ts, as_of, checked_at, recent: Vec::new(), memory })
    }

    /// Adds the required events to a started task, and sends it to its worker. If this fails, the task becomes ready
    /// again.
    pub(super) async fn send_task(
        &self,
        run: &RunSnapshot,
        mut task: DispatchedTask,
        poller: Poller<DispatchedTask>,
    ) {
        if let Err(error) = self.add_events(run, &mut task, is_sticky(&poller.queue)).await {
            tracing::debug!(%error, workflow = run.name.id, "can't read the events for a task");
            self.return_task(task.token());
            return self.queues.requeue_poller(poller);
        }
        if let Err(unsent) = poller.send.send(task) {
            self.return_task(unsent.0.token());
        }
    }

    /// Makes a task ready again in the background, because it didn't reach its worker.
    pub(super) fn return_task(&self, token: &[u8]) {
        let Ok(token) = WorkerToken::decode(token, "") else { return };
        self.spawn(|engine| async move {
            if let Err(error) = engine.take_back(&token).await {
                // No retry is needed: the task is attempted again after its timeout.
                tracing::debug!(%error, "can't return a task that didn't reach its worker");
            }
        });
    }

    pub(super) async fn take_back(&self, token: &WorkerToken) -> ApiResult<()> {
        match token.task {
            TokenTask::Query(id) => self.offer_query(&token.workflow, id, None),
            _ => self.change(&token.workflow, |transition| transition.return_task(token)).await?.0,
        }
        Ok(())
    }
}

fn snapshot(cached: &CachedWorkflow) -> RunSnapshot {
    let (name, run) = (cached.workflow.name.clone(), cached.workflow.run().clone());
    RunSnapshot { name, run, at: cached.as_of, recent: cached.recent.clone() }
}

fn trim(recent: &mut Vec<Arc<HistoryEvent>>) {
    const MAX_RECENT_EVENTS: usize = 32;
    let mut size_bytes = 0;
    let fits = |event: &&Arc<HistoryEvent>| {
        size_bytes += event.encoded_len();
        size_bytes <= MAX_RECENT_BYTES
    };
    let kept = recent.iter().rev().take(MAX_RECENT_EVENTS).take_while(fits).count();
    recent.drain(..recent.len() - kept);
    recent.shrink_to(MAX_RECENT_EVENTS);
}
