//! Applies one event to a saga.
//!
//! ```text
//!  Complete { step 0 }
//!     |  state in memory, as of timestamp 100: step 0 is running, worker w waits for a task of step 1
//!     v
//!  prepare   step 0 is done, step 1 is ready, and is dispatched to w at once
//!     v
//!  commit    one transaction: reads the state row as of 100, writes the new one, the history and the output
//!     +-- committed at 120: send the reply and w's task
//!     +-- conflict:         read the saga again and start over
//! ```

use tokio::sync::mpsc;

use crate::cached::{CachedSaga, Transition, ready_tasks, task_with_number};
use crate::engine::{SagaEngine, TRANSITION_TIMEOUT};
use crate::reader::{no_saga, read_payloads};
use crate::wire::task_to_proto;
use kvorum_process_driver::{CachedProcess, Freshness, LockedProcess, ProcessChange, TaskOffer};
use kvorum_protocol::v1;
use kvorum_saga_core::{
    Definition, SagaEvent, SagaPhase, TaskKind, TaskRef, TransitionError, apply, expires_ms,
    open_key,
};
use kvorum_types::{Error, ReadAt, Result};

/// The tasks that a transition dispatches, with the workers that receive them.
pub type SyncMatches = Vec<(TaskRef, TaskOffer<v1::SagaTask>)>;
/// A worker that asks for a task together with its report, and the channel for this task.
type NextTask<'r> = Option<(&'r v1::SagaPoll, &'r mpsc::UnboundedSender<v1::SagaTask>)>;

impl SagaEngine {
    /// Applies an event to a saga.
    ///
    /// # Errors
    ///
    /// `Invalid` if the saga doesn't exist, or if the event is not valid in the saga's current state.
    /// `Denied` for an event of an attempt that is no longer valid. Errors from reads and commits are passed
    /// on.
    pub async fn apply_event(&self, id: &str, event: SagaEvent) -> Result<v1::SagaUpdateReply> {
        self.apply_report(id, event, None).await
    }

    /// Like [`apply_event`](Self::apply_event). If a worker can start another task, `next` contains its
    /// queue and name. If the event makes a task of this queue ready, the task is then dispatched in the
    /// same transition, and returned in the reply.
    pub async fn apply_report(
        &self,
        id: &str,
        event: SagaEvent,
        next: Option<v1::SagaPoll>,
    ) -> Result<v1::SagaUpdateReply> {
        self.check_in_shard(id)?;
        let (send, mut tasks) = mpsc::unbounded_channel();
        let next = next.as_ref().map(|poll| (poll, &send));
        let (error, process) = self
            .transition(id, Freshness::Cached, &|_| Some(&event), next)
            .await?;
        let mut reply = self.reply(id, &process, &event, error).await;
        match (&mut reply, tasks.try_recv().ok()) {
            (Err(_), Some(task)) => self.driver.return_task(task),
            (Ok(reply), task) => reply.next_task = task,
            (Err(_), None) => {}
        }
        reply
    }

    /// Applies the event that `event_for` returns. Returns why the event was rejected, if it was.
    pub(crate) async fn transition<'e>(
        &self,
        id: &str,
        freshness: Freshness,
        event_for: &(dyn Fn(&CachedSaga) -> Option<&'e SagaEvent> + Sync),
        next: NextTask<'_>,
    ) -> Result<(Option<TransitionError>, LockedProcess<'_, Self>)> {
        let mut operation = |saga: &mut Option<CachedSaga>| {
            let rejected = |error| (ProcessChange::default(), (Some(error), Vec::new()));
            let (Some(event), Some(saga)) = (saga.as_ref().and_then(event_for), saga) else {
                return rejected(TransitionError::NoChange);
            };
            let now_ms = self.driver.clock.now_ms();
            if saga.state.is_settled() {
                let error = apply(&saga.state, &saga.definition, now_ms, event.clone()).err();
                return rejected(error.unwrap_or(TransitionError::NoChange));
            }

            let (mut transition, error) = saga.prepare(event, now_ms);
            let sync_matches = self.dispatch_ready(&mut transition, &saga.definition, now_ms, next);

            // A caller must not be told of a rejection that is based on an outdated copy.
            let may_be_stale = error.is_none() || !has_caller(event);
            (
                ProcessChange {
                    writes: saga.finish(transition),
                    tasks: None,
                    may_be_stale,
                },
                (error, sync_matches),
            )
        };

        let ((error, sync_matches), mut process) = self
            .driver
            .change(&open_key(id), freshness, &mut operation)
            .await?;
        self.notify(id, &mut process, sync_matches);
        Ok((error, process))
    }

    /// Dispatches ready tasks to the worker `next` and to waiting workers as part of this transition. This
    /// saves a separate commit for each task, and the rows of its queue.
    pub(crate) fn dispatch_ready(
        &self,
        transition: &mut Transition,
        definition: &Definition,
        now_ms: u64,
        mut next: NextTask<'_>,
    ) -> SyncMatches {
        let queues = &self.driver.queues;
        let mut sync_matches = Vec::new();
        for (number, ready) in ready_tasks(&transition.state, definition) {
            let offer = next
                .take_if(|(poll, _)| poll.queue == ready.queue)
                .and_then(|(poll, send)| queues.direct_offer(&poll.queue, &poll.worker, send))
                .or_else(|| queues.waiting_offer(&ready.queue, ready.size_bytes));
            let Some((task, offer)) = task_with_number(number).zip(offer) else {
                continue;
            };
            let event = SagaEvent::Dispatch {
                task,
                worker: offer.worker().to_owned(),
            };
            if transition.apply(definition, now_ms, event).is_ok() {
                sync_matches.push((task, offer));
            }
        }
        sync_matches
    }

    /// Called after a transition: sends dispatched tasks to their workers, and announces the end of the saga.
    pub(crate) fn notify(
        &self,
        id: &str,
        process: &mut CachedProcess<Option<CachedSaga>>,
        sync_matches: SyncMatches,
    ) {
        let Some(saga) = &mut process.state else {
            return self
                .end_waiters
                .notify(&open_key(id), true, &ReadAt::Latest);
        };
        saga.replaced = None;
        let dispatched_at = (self.driver.clock.now_ms(), process.as_of);
        for (at, offer) in sync_matches {
            if let Some(task) = task_to_proto(saga, at, dispatched_at) {
                self.driver.send_task(task, offer);
            }
        }
        if saga.state.is_settled() {
            let key = open_key(id);
            self.expiries
                .move_stored(&key, None, Some(expires_ms(&saga.state, &saga.definition)));
            self.end_waiters
                .notify(&key, true, &ReadAt::Snapshot(process.as_of));
        }
    }

    /// Returns the reply to an event. `error` is why the event was rejected, if it was.
    async fn reply(
        &self,
        id: &str,
        process: &CachedProcess<Option<CachedSaga>>,
        event: &SagaEvent,
        error: Option<TransitionError>,
    ) -> Result<v1::SagaUpdateReply> {
        let saga = process.state.as_ref().ok_or_else(|| no_saga(id))?;
        let mut reply = v1::SagaUpdateReply {
            no_change: is_repetition(error)?,
            ..Default::default()
        };
        match event {
            SagaEvent::Heartbeat { token } if token.task.kind == TaskKind::Action => {
                reply.cancel_requested = matches!(saga.state.phase, SagaPhase::Halting { .. });
            }
            // Return the output that was recorded the first time.
            SagaEvent::Complete { token, .. }
                if reply.no_change && token.task.kind == TaskKind::Action =>
            {
                let payloads = if saga.state.is_settled() {
                    &read_payloads(
                        &self.rows,
                        id,
                        &saga.state,
                        process.as_of,
                        TRANSITION_TIMEOUT,
                    )
                    .await?
                } else {
                    &saga.payloads
                };
                reply.recorded = payloads
                    .outputs
                    .get(&token.task.step)
                    .cloned()
                    .unwrap_or_default();
            }
            _ => {}
        }
        Ok(reply)
    }
}

/// Returns whether an event had already been applied. Fails if it was rejected for another reason.
fn is_repetition(error: Option<TransitionError>) -> Result<bool> {
    match error {
        None => Ok(false),
        Some(TransitionError::NoChange) => Ok(true),
        Some(TransitionError::Stale { why }) => Err(Error::denied(format!(
            "the attempt is no longer valid, and its result was not recorded: {why}"
        ))),
        Some(TransitionError::InvalidState { why }) => Err(Error::invalid(why)),
        Some(TransitionError::InvalidResult { why }) => Err(Error::invalid(format!(
            "the result was not recorded, and the task has failed: {why}"
        ))),
    }
}

/// Whether a caller outside the engine waits for the reply to an event, and needs an up-to-date reply.
/// Returns false for heartbeats, because an outdated reply to a heartbeat does no harm.
fn has_caller(event: &SagaEvent) -> bool {
    !matches!(
        event,
        SagaEvent::Tick
            | SagaEvent::Dispatch { .. }
            | SagaEvent::Return { .. }
            | SagaEvent::MessageDelivered { .. }
            | SagaEvent::Heartbeat { .. }
    )
}
