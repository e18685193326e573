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
//!
//! A task that is dispatched in the transition that makes it ready is a *sync match*. A saga has *settled* once it has
//! ended and has delivered all its messages.

use tokio::sync::mpsc;

use crate::cached::{CachedSaga, Transition, ready_tasks, task_with_number};
use crate::engine::SagaEngine;
use crate::reader::{no_saga, read_payloads};
use crate::tuning::TRANSITION_TIMEOUT;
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

/// A worker that asks for its next task together with its report about the previous one.
#[derive(Clone, Copy)]
pub struct NextTask<'r> {
    poll: &'r v1::SagaPoll,
    send: &'r mpsc::UnboundedSender<v1::SagaTask>,
}

/// The result of one attempt of a transition.
struct EventOutcome {
    /// Why the event was rejected, if it was.
    rejection: Option<TransitionError>,
    sync_matches: SyncMatches,
}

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

        // The driver sends each dispatched task through a channel. This one receives the task for the worker `next`.
        let (send, mut tasks) = mpsc::unbounded_channel();
        let next = next.as_ref().map(|poll| NextTask { poll, send: &send });
        let (error, process) = self
            .transition(id, Freshness::Cached, &|_| Some(&event), next)
            .await?;
        let mut reply = self.reply(id, &process, &event, error).await;

        // An error can't carry the task to the worker, so the task must then become ready again.
        if let Ok(next_task) = tasks.try_recv() {
            match &mut reply {
                Ok(reply) => reply.next_task = Some(next_task),
                Err(_) => self.driver.return_task(next_task),
            }
        }
        reply
    }

    /// Applies the event that `event_for` chooses for the saga's current state, and commits the change. Returns why the
    /// event was rejected, if it was, and the saga, which is still locked. If the saga doesn't exist, or if `event_for`
    /// returns `None`, the rejection is `NoChange`.
    pub(crate) async fn transition<'e>(
        &self,
        id: &str,
        freshness: Freshness,
        event_for: &(dyn Fn(&CachedSaga) -> Option<&'e SagaEvent> + Sync),
        next: Option<NextTask<'_>>,
    ) -> Result<(Option<TransitionError>, LockedProcess<'_, Self>)> {
        // The driver calls this again after each conflict.
        let mut operation = |saga: &mut Option<CachedSaga>| {
            if let Some(saga) = saga
                && let Some(event) = event_for(saga)
            {
                return self.compute_change(saga, event, next);
            }
            rejected(TransitionError::NoChange)
        };

        let (outcome, mut process) = self
            .driver
            .change(&open_key(id), freshness, &mut operation)
            .await?;
        self.notify(id, &mut process, outcome.sync_matches);
        Ok((outcome.rejection, process))
    }

    /// Applies an event to the copy in memory, and returns the change to commit.
    fn compute_change(
        &self,
        saga: &mut CachedSaga,
        event: &SagaEvent,
        next: Option<NextTask<'_>>,
    ) -> (ProcessChange, EventOutcome) {
        let now_ms = self.driver.clock.now_ms();
        if saga.state.is_settled() {
            // The saga no longer changes. The state machine is only asked for the reason.
            let error = apply(&saga.state, &saga.definition, now_ms, event.clone()).err();
            return rejected(error.unwrap_or(TransitionError::NoChange));
        }

        let (mut transition, rejection) = saga.prepare(event, now_ms);
        let sync_matches = self.dispatch_ready(&mut transition, &saga.definition, now_ms, next);

        // The copy in memory may be outdated. If the change has writes, their commit detects this. A rejected event
        // usually has none, so the driver must compare the copy with the store before a caller is told of the
        // rejection. `may_be_stale` lets the driver skip this read in all other cases.
        let may_be_stale = rejection.is_none() || !has_caller(event);
        let is_unstored = !transition.change.must_store && transition.state != saga.state;
        let change = ProcessChange {
            writes: saga.finish(transition),
            tasks: None,
            may_be_stale,
            is_unstored,
        };
        (
            change,
            EventOutcome {
                rejection,
                sync_matches,
            },
        )
    }

    /// Dispatches ready tasks to the worker `next` and to waiting workers as part of this transition. This
    /// saves a separate commit for each task, and the rows of its queue.
    pub(crate) fn dispatch_ready(
        &self,
        transition: &mut Transition,
        definition: &Definition,
        now_ms: u64,
        mut next: Option<NextTask<'_>>,
    ) -> SyncMatches {
        let queues = &self.driver.queues;
        let mut sync_matches = Vec::new();
        for (number, ready) in ready_tasks(&transition.state, definition) {
            // The reporting worker comes first, but gets at most one task.
            let mut offer = None;
            if let Some(NextTask { poll, send }) = next
                && poll.queue == ready.queue
            {
                next = None;
                offer = queues.direct_offer(&poll.queue, &poll.worker, send);
            }
            let offer = offer.or_else(|| queues.waiting_offer(&ready.queue, ready.size_bytes));
            let Some(offer) = offer else { continue };
            let Some(task) = task_with_number(number) else {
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
            // The saga doesn't exist, so those who wait for its end must read it again.
            self.wake_end_waiters(&open_key(id), ReadAt::Latest);
            return;
        };

        // The state before the transition was only kept in case the commit failed.
        saga.replaced = None;

        let now_ms = self.driver.clock.now_ms();
        for (task_ref, offer) in sync_matches {
            if let Some(task) = task_to_proto(saga, task_ref, now_ms, process.as_of) {
                self.driver.send_task(task, offer);
            }
        }

        if saga.state.is_settled() {
            let key = open_key(id);
            let delete_at_ms = expires_ms(&saga.state, &saga.definition);
            // A saga has no expiry before it settles, so there is no earlier timer to remove.
            self.expiries.move_stored(&key, None, Some(delete_at_ms));
            self.wake_end_waiters(&key, ReadAt::Snapshot(process.as_of));
        }
    }

    /// Tells those who wait for the end of a saga to read it at `read_at`.
    fn wake_end_waiters(&self, key: &[u8], read_at: ReadAt) {
        let is_closing = true;
        self.end_waiters.notify(key, is_closing, &read_at);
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
                // The copy of a settled saga may not have its outputs.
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

fn rejected(error: TransitionError) -> (ProcessChange, EventOutcome) {
    let outcome = EventOutcome {
        rejection: Some(error),
        sync_matches: Vec::new(),
    };
    (ProcessChange::default(), outcome)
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
