//! Applies an operation to a workflow, and gives the tasks that it makes ready to waiting workers.
//!
//! ```text
//! compute   applies the operation in memory, and starts tasks for the workers that are waiting
//! commit    the driver stores the writes
//! publish   notifies the waiting calls; then the started tasks are sent
//! ```
//!
//! A *pin* ties a run to one version of its workers. A version is *drained*, and its workers may be stopped, once a
//! periodic count finds no open run that is pinned to it. A count can miss a run that is just being committed. So if
//! the version is unused, or its next count is due soon, the pin is *recorded* in the version's deployment first, which
//! postpones the count. The transition is undone for this, and repeated afterwards.

use std::sync::Arc;

use futures::future::BoxFuture;
use prost::Message;

use super::history::RunSnapshot;
use super::state::{
    CachedWorkflow, ChangeNotification, WORKFLOW_ROWS, WorkflowEngine, task_number, workflow_key,
};
use super::workers::{is_sticky, queue_key};
use crate::calls::{DispatchedTask, QueueKind};
use crate::tuning::{MAX_RECENT_EVENT_BYTES, MAX_RECENT_EVENTS};
use kvorum_process_driver::{
    CachedProcess, FinishTag, Freshness, ProcessChange, QueueEvent, ReadyTask, TaskOffer,
};
use kvorum_temporal_workflow::api::history::HistoryEvent;
use kvorum_temporal_workflow::deployment::WorkerVersion;
use kvorum_temporal_workflow::machine::{
    Workflow, WorkflowChange, WorkflowTaskId, WorkflowTransition,
};
use kvorum_temporal_workflow::token::{TokenTask, WorkerToken};
use kvorum_temporal_workflow::{ApiError, ApiResult, ObjectName, Proto, require};

/// An operation records another pin only if the routing has changed since its last attempt.
const MAX_RECORDED_PINS: u32 = 8;

/// An operation may be called several times, and must have no other effects.
type WorkflowOperation<'o> = dyn FnMut(&mut WorkflowTransition<'_>) -> ApiResult<()> + Send + 'o;

/// A task that was started for a waiting worker, without passing through its queue.
struct SyncMatch {
    ready: ReadyTask,
    task: DispatchedTask,
    offer: TaskOffer<DispatchedTask>,
}

/// What remains to be done after the commit of a transition.
#[derive(Default)]
struct TransitionEffects {
    /// `None` if nothing has changed.
    change: Option<WorkflowChange>,
    sync_matches: Vec<SyncMatch>,
    /// The error of the operation, or the limit that the workflow has exceeded.
    error: Option<ApiError>,
    /// If this is set, the transition was undone. It must be repeated after the pin has been recorded.
    unrecorded_pin: Option<WorkerVersion>,
}

/// Returns the place of a task in its queue, or `None` if no worker may take it now.
pub fn ready_task(workflow: &Workflow, task: WorkflowTaskId) -> Option<ReadyTask> {
    let ready = workflow.ready(task)?;
    let namespace = ready.namespace;
    let kind = match task {
        WorkflowTaskId::Workflow | WorkflowTaskId::Query(_) => QueueKind::Workflow,
        WorkflowTaskId::Activity(_) => QueueKind::Activity,
        WorkflowTaskId::Nexus(_) => QueueKind::Nexus,
    };
    Some(ReadyTask {
        queue: queue_key(namespace, kind, &workflow.routed_queue(task, ready.queue)?),
        preferred_queue: ready
            .sticky_queue
            .map(|name| queue_key(namespace, QueueKind::Sticky, name)),
        // Temporal dispatches lower keys first, and the driver higher priorities.
        priority: u8::MAX - ready.priority_key,
        ready_ms: ready.ready_ms,
        size_bytes: 0,
        finish_tag: workflow.fairness(task).and_then(|fairness| {
            Some(FinishTag {
                key_hash: fairness.key_hash,
                number: fairness.finish_tag?,
            })
        }),
    })
}

/// Marks a task as started by the worker of `offer`. Returns the entry that the task had in its queue, and the message
/// for the worker. Returns `None` if the task is not ready in the queue that this worker polls.
pub fn start(
    transition: &mut WorkflowTransition<'_>,
    task: WorkflowTaskId,
    offer: &TaskOffer<DispatchedTask>,
) -> Option<(ReadyTask, DispatchedTask)> {
    // The task may have moved to another queue since it was matched with this worker.
    let ready = ready_task(transition.workflow(), task)?;
    if !ready.queues().any(|queue| queue == offer.queue()) {
        return None;
    }

    let started = match task {
        WorkflowTaskId::Workflow => {
            let task = transition.start_task(offer.worker(), is_sticky(offer.queue()))?;
            DispatchedTask::Workflow(Box::new(Proto(task)))
        }
        WorkflowTaskId::Activity(id) => {
            let task = transition.start_activity(id, offer.worker())?;
            DispatchedTask::Activity(Box::new(Proto(task)))
        }
        WorkflowTaskId::Nexus(id) => {
            let task = transition.start_nexus_task(id)?;
            DispatchedTask::Nexus(Box::new(Proto(task)))
        }
        WorkflowTaskId::Query(_) => return None,
    };
    Some((ready, started))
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
            .apply(name, &mut |transition| {
                result = Some(operation(transition)?);
                Ok(())
            })
            .await?;
        Ok((result.expect("the operation has succeeded"), run))
    }

    /// Like [`change`](Self::change), for an operation that can't fail and has no result.
    pub(super) async fn advance(
        &self,
        name: &ObjectName,
        mut operation: impl FnMut(&mut WorkflowTransition<'_>) + Send,
    ) -> ApiResult<()> {
        let mut operation = |transition: &mut WorkflowTransition<'_>| {
            operation(transition);
            Ok(())
        };
        self.apply(name, &mut operation).await.map(drop)
    }

    // Boxed, so that the futures of the many callers stay small.
    fn apply<'a>(
        &'a self,
        name: &'a ObjectName,
        operation: &'a mut WorkflowOperation<'a>,
    ) -> BoxFuture<'a, ApiResult<RunSnapshot>> {
        Box::pin(async move {
            let key = workflow_key(name);
            // Commit the transition. If it pins the run to a version, the deployment may have to record that first.
            let mut recorded = None::<WorkerVersion>;
            let mut pins = 0;
            let (effects, mut process) = loop {
                let mut compute = |cached: &mut CachedWorkflow| {
                    self.compute(cached, operation, recorded.as_ref())
                };
                let (mut effects, process) = self
                    .driver
                    .change(&key, Freshness::Cached, &mut compute)
                    .await?;
                let Some(version) = effects.unrecorded_pin.take() else {
                    break (effects, process);
                };
                drop(process);
                require!(
                    pins < MAX_RECORDED_PINS,
                    unavailable,
                    "the version of the workflow has changed {pins} times during this request. The workflow is unchanged: retry"
                )?;
                pins += 1;
                Box::pin(self.record_pin(&name.namespace, &version)).await?;
                recorded = Some(version);
            };

            // The transition is committed.
            // If the deployments have changed meanwhile, its new tasks may be in the queue of the wrong version.
            self.recheck_routes(&process.state.workflow);

            // Callers and workers may now see its effects.
            let run = match effects.change {
                Some(change) => self.publish(&mut process, change),
                None => snapshot(&process),
            };
            for SyncMatch { ready, task, offer } in effects.sync_matches {
                self.driver.queues.record_event(
                    &ready,
                    QueueEvent::SyncMatched,
                    self.clock.now_ms(),
                );
                self.send_task(&run, task, offer).await;
            }
            match effects.error {
                Some(error) => Err(error),
                None => Ok(run),
            }
        })
    }

    /// Applies an operation in memory. Returns the writes for the driver to commit, and what must follow the commit.
    /// `recorded_pin` is the version whose pin was recorded after the previous attempt, so it needs no second record.
    fn compute(
        &self,
        cached: &mut CachedWorkflow,
        operation: &mut WorkflowOperation<'_>,
        recorded_pin: Option<&WorkerVersion>,
    ) -> (ProcessChange, TransitionEffects) {
        let pinned = cached.workflow.pinned_version();
        let now_ms = self.clock.now_ms();
        let mut transition = cached.workflow.begin(now_ms, kvorum_platform::random());
        let mut effects = TransitionEffects::default();

        // After an error, or if a pin must be recorded first, the transition is dropped, which undoes it.
        // The empty list tells the driver that no task has changed. `None` would stand for all tasks.
        let unchanged = || ProcessChange {
            tasks: Some(Vec::new()),
            ..ProcessChange::default()
        };

        // `check_hold` rejects changes of a run that is still being imported from Temporal.
        if let Err(error) = operation(&mut transition).and_then(|()| transition.check_hold()) {
            effects.error = Some(error);
            return (unchanged(), effects);
        }
        if let Some(version) = transition
            .workflow()
            .unrecorded_pin(pinned.as_ref(), now_ms)
            && recorded_pin != Some(&version)
        {
            effects.unrecorded_pin = Some(version);
            return (unchanged(), effects);
        }

        // Exceeding a limit is an error for the caller, but its consequences are committed.
        effects.error = transition.enforce_limits();

        // Choose the version of the workers for each waiting task, because it determines the task's queue.
        transition.route_tasks();
        for task in transition.changed_tasks() {
            if let Some(sync_match) = self.match_or_tag(&mut transition, task) {
                effects.sync_matches.push(sync_match);
            }
        }

        let mut change = transition.finish();
        let writes = std::mem::take(&mut change.writes);

        // Account for the memory of the rows that the cached workflow holds.
        let parts = cached.workflow.parts_range();
        for write in &writes {
            let key = write.key();
            if WORKFLOW_ROWS.is_head(key) || parts.contains(key) {
                cached
                    .memory
                    .set_row(key, write.value().map(|value| &value[..]));
            }
        }

        let tasks = Some(change.tasks.iter().copied().map(task_number).collect());
        if !writes.is_empty() {
            effects.change = Some(change);
        }
        let commit = ProcessChange {
            writes,
            tasks,
            ..ProcessChange::default()
        };
        (commit, effects)
    }

    /// Hands a ready task to a waiting worker, which saves a commit and the rows of its queue. If there is none, a task
    /// with a fairness key gets its finish tag, which is its place in the queue's fair order.
    fn match_or_tag(
        &self,
        transition: &mut WorkflowTransition<'_>,
        task: WorkflowTaskId,
    ) -> Option<SyncMatch> {
        let ready = ready_task(transition.workflow(), task)?;
        let queue = self.driver.queue_of(&ready);
        if let Some(offer) = self.driver.queues.waiting_offer(queue, ready.size_bytes) {
            let (ready, task) = start(transition, task, &offer)?;
            return Some(SyncMatch { ready, task, offer });
        }

        let fairness = transition.workflow().fairness(task)?;
        let needs_tag = fairness.finish_tag.is_none() && !is_sticky(queue);
        if needs_tag {
            let queues = &self.driver.queues;
            let finish_tag =
                queues.assign_finish_tag(&ready, fairness.key_hash, fairness.weight)?;
            transition.set_finish_tag(task, finish_tag.number);
        }
        None
    }

    /// Remembers the new events, and notifies the waiting calls.
    fn publish(
        &self,
        process: &mut CachedProcess<CachedWorkflow>,
        change: WorkflowChange,
    ) -> RunSnapshot {
        // The first event of a new run replaces the events of the previous one.
        if change
            .events
            .first()
            .is_some_and(|first| first.event_id == 1)
        {
            process.state.recent.clear();
        }

        process
            .state
            .recent
            .extend(change.events.into_iter().map(Arc::new));
        self.metrics.record(change.observations);
        // Take the snapshot before trimming, so that it has all new events.
        let run = snapshot(process);
        trim(&mut process.state.recent);

        let mut close_event = None;
        if change.has_closed_run
            && !run.run.is_running()
            && let Some(last) = run.recent.last()
        {
            close_event = Some((run.run.id.clone(), last.clone()));
        }

        let notice = ChangeNotification {
            close_event,
            rejections: change.rejections.into(),
        };
        self.waiters
            .notify(&workflow_key(&run.name), change.has_closed_run, &notice);
        run
    }

    /// Adds the required events to a started task, and sends it to its worker. If this fails, the task becomes ready
    /// again.
    pub(super) async fn send_task(
        &self,
        run: &RunSnapshot,
        mut task: DispatchedTask,
        offer: TaskOffer<DispatchedTask>,
    ) {
        let added = match &mut task {
            DispatchedTask::Workflow(task) => {
                self.add_history(run, task, is_sticky(offer.queue())).await
            }
            DispatchedTask::Activity(task) => self.add_input(run, task).await,
            DispatchedTask::Nexus(task) => self.add_nexus_input(run, task).await,
        };
        if let Err(error) = added {
            tracing::debug!(%error, workflow = run.name.id, "can't read the events for a task");
            return self.driver.return_task(task);
        }
        self.driver.send_task(task, offer);
    }

    /// Makes a task ready again, because it didn't reach its worker.
    pub(super) async fn return_task(&self, token: &WorkerToken) -> ApiResult<()> {
        match token.task {
            TokenTask::Query(id) => {
                let may_be_sticky = false;
                self.offer_query(&token.workflow, id, may_be_sticky);
            }
            _ => {
                self.change(&token.workflow, |transition| transition.return_task(token))
                    .await?;
            }
        }
        Ok(())
    }
}

fn snapshot(process: &CachedProcess<CachedWorkflow>) -> RunSnapshot {
    let CachedWorkflow {
        workflow, recent, ..
    } = &process.state;
    RunSnapshot {
        name: workflow.name.clone(),
        run: workflow.run().clone(),
        at: process.as_of,
        recent: recent.clone(),
    }
}

/// Keeps only as many of the latest events as the limits allow.
fn trim(recent: &mut Vec<Arc<HistoryEvent>>) {
    let mut size_bytes = 0;
    let mut kept = 0;
    for event in recent.iter().rev().take(MAX_RECENT_EVENTS) {
        size_bytes += event.encoded_len();
        if size_bytes > MAX_RECENT_EVENT_BYTES {
            break;
        }
        kept += 1;
    }
    recent.drain(..recent.len() - kept);
    recent.shrink_to(MAX_RECENT_EVENTS);
}
