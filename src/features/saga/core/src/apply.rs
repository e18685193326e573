//! Starts sagas and applies the events of workers, timers and other sagas.
//!
//! The automatic transitions after an event are in `advance` and `compensate`.
//!
//! Each attempt of a task has a *fencing token* (`fence`), which identifies it in the worker's reports, and a *lease*:
//! the time until which the worker must report or send a heartbeat.
//!
//! The *pivot* is the step after which a saga can only go forward. If it is unknown whether the pivot took effect, its
//! *check* task finds out. A saga *halts* before it compensates: it waits for its running actions, and retries none.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::event::{HistoryEntry, HistoryEntryKind, SagaChange, SagaEvent, TransitionError};
use super::result::check_result;
use super::state::{
    AfterCompensation, ParentSaga, PauseCause, SagaPhase, SagaState, StepState, task_definition,
};
use super::task::backoff_ms;
use super::{
    Definition, Failure, KeyScope, StepKind, TaskDefinition, TaskEvent, TaskKind, TaskRef,
    TaskState, TaskStatus, TaskToken,
};

/// The number of idempotency keys that a saga or a schedule remembers.
pub(super) const MAX_SEEN_REQUESTS: usize = 1_000;

/// The options of a new saga, besides its definition.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StartOptions {
    /// The priority of the saga's tasks in their queues. Higher-priority tasks are dispatched first.
    pub priority: u8,
    /// User-defined attributes. Clients can list the sagas with a given attribute value.
    pub attributes: BTreeMap<String, String>,
    /// The parent; `None` if this is not a child saga.
    pub parent: Option<ParentSaga>,
    pub input_hash: u64,
    pub input_bytes: u64,
    /// All fencing tokens of the saga are larger. It must be at least the last token of any earlier saga with this id.
    pub fence_base: u64,
    pub key_scope: KeyScope,
}

/// Starts a saga. Returns its initial state, and the change to store with it.
pub fn start(
    definition: &Definition,
    options: StartOptions,
    now_ms: u64,
) -> (SagaState, SagaChange) {
    let state = SagaState {
        name: definition.name().to_owned(),
        version: definition.version(),
        created_ms: now_ms,
        priority: options.priority,
        attributes: options.attributes,
        parent: options.parent,
        input_hash: options.input_hash,
        deadline_ms: definition
            .timeout_ms()
            .map(|timeout_ms| now_ms.saturating_add(timeout_ms)),
        steps: vec![StepState::default(); definition.steps().len()],
        input_bytes: options.input_bytes,
        fence: options.fence_base,
        key_scope: options.key_scope,
        ..SagaState::default()
    };
    let mut machine = SagaMachine {
        state,
        definition,
        now_ms,
        change: SagaChange::default(),
    };
    machine.record(None, HistoryEntryKind::Started);
    machine.advance();
    machine.finish()
}

/// Applies an event to a saga. Returns its next state, and the change to store with it.
///
/// `definition` must be the version that the saga was started with. `now_ms` is the current time by the saga
/// engine's clock, in milliseconds since 1970.
///
/// # Errors
///
/// Returns a [`TransitionError`] with the reason if the event changes nothing.
pub fn apply(
    state: &SagaState,
    definition: &Definition,
    now_ms: u64,
    event: SagaEvent,
) -> Result<(SagaState, SagaChange), TransitionError> {
    // A transaction starts a saga at its timestamp, which can be a few seconds ahead of the clock.
    let now_ms = now_ms.max(state.created_ms);
    let mut machine = SagaMachine {
        state: state.clone(),
        definition,
        now_ms,
        change: SagaChange::default(),
    };
    machine.handle(event)?;
    Ok(machine.finish())
}

/// A saga during a transition: its new state, and the change to store with it. Both are dropped after an error.
pub(super) struct SagaMachine<'d> {
    pub(super) state: SagaState,
    pub(super) definition: &'d Definition,
    pub(super) now_ms: u64,
    pub(super) change: SagaChange,
}

impl<'d> SagaMachine<'d> {
    fn finish(mut self) -> (SagaState, SagaChange) {
        self.state.history_len += self.change.history.len() as u64;
        (self.state, self.change)
    }

    pub(super) fn record(&mut self, step: Option<usize>, kind: HistoryEntryKind) {
        self.change.must_store = true;
        self.change.history.push(HistoryEntry {
            at_ms: self.now_ms,
            step,
            kind,
        });
    }

    fn handle(&mut self, event: SagaEvent) -> Result<(), TransitionError> {
        match event {
            SagaEvent::Dispatch { task, worker } => self.dispatch(task, worker),
            SagaEvent::Return { token } => self.return_task(token),
            SagaEvent::Complete {
                token,
                output,
                is_committed,
            } => self.complete(token, output, is_committed),
            SagaEvent::Fail { token, failure } => self.fail(token, failure),
            SagaEvent::Heartbeat { token } => self.heartbeat(token),
            SagaEvent::Tick => self.tick(),
            SagaEvent::Signal(signal) => self.once(signal.id, |machine| machine.signal(signal)),
            SagaEvent::Cancel { reason } => self.cancel(reason),
            SagaEvent::Terminate { reason } => self.terminate(reason),
            SagaEvent::Pause { reason } => self.pause(reason),
            SagaEvent::Resume => self.resume(),
            SagaEvent::Retry { step } => self.retry(step),
            SagaEvent::Resolve { step, is_done } => self.resolve(step, is_done),
            SagaEvent::Reset { step } => self.reset(step),
            SagaEvent::ChildClosed { created_ms, .. } if created_ms != self.state.created_ms => {
                Err(TransitionError::Stale {
                    why: "it belongs to an earlier saga with the same id".to_owned(),
                })
            }
            SagaEvent::ChildClosed {
                token,
                outcome,
                output,
                ..
            } => self.child_closed(token, outcome, output),
            SagaEvent::ChildStartFailed {
                token,
                created_ms,
                why,
            } => self.child_start_failed(token, created_ms, why),
            SagaEvent::MessageDelivered { id } => self.message_delivered(id),
            SagaEvent::TakenOver => self.taken_over(),
            SagaEvent::StartCommitted => self.start_committed(),
            SagaEvent::Once { request_id, event } => {
                self.once(request_id, |machine| machine.handle(*event))
            }
        }
    }

    /// Runs `action` unless it has already succeeded for the same idempotency key.
    fn once(
        &mut self,
        request_id: u128,
        action: impl FnOnce(&mut Self) -> Result<(), TransitionError>,
    ) -> Result<(), TransitionError> {
        if self.state.seen_requests.contains(&request_id) {
            return Err(TransitionError::NoChange);
        }
        action(self)?;
        if self.state.seen_requests.len() >= MAX_SEEN_REQUESTS {
            self.state.seen_requests.remove(0);
        }
        self.state.seen_requests.push(request_id);
        self.change.must_store = true;
        Ok(())
    }

    fn dispatch(&mut self, task_ref: TaskRef, worker: String) -> Result<(), TransitionError> {
        let task_def = self.task_def(task_ref)?;
        if self.state.is_closed() || self.state.pause.is_some() {
            return Err(TransitionError::invalid_state(format!(
                "the saga is {}",
                self.state.status().name()
            )));
        }

        let fence = self.state.fence + 1;
        let now_ms = self.now_ms;
        let task = self.task_mut(task_ref)?;
        if !task.step(TaskEvent::Dispatch) {
            return Err(TransitionError::invalid_state(format!(
                "the task is {}",
                task.status.name()
            )));
        }

        task.attempts = task.attempts.saturating_add(1);
        task.fence = fence;
        task.started_ms = now_ms;
        task.worker = worker.clone();
        task.due_ms = task.lease_end_ms(&task_def.timeouts, now_ms);
        let attempt = task.attempts;
        self.state.fence = fence;
        self.record(
            Some(task_ref.step),
            HistoryEntryKind::Dispatched {
                kind: task_ref.kind,
                attempt,
                worker,
            },
        );
        Ok(())
    }

    fn return_task(&mut self, token: TaskToken) -> Result<(), TransitionError> {
        self.task_def(token.task)?;
        self.check_current(token)?;
        let task = self.task_mut(token.task)?;
        if !task.step(TaskEvent::Return) {
            return Err(TransitionError::NoChange);
        }
        // An attempt that did not reach a worker does not count towards `max_attempts`.
        task.attempts = task.attempts.saturating_sub(1);
        // The history already shows the dispatch, so it must also show that the task was returned.
        self.record(
            Some(token.task.step),
            HistoryEntryKind::Returned {
                kind: token.task.kind,
            },
        );
        if self.is_halted(token.task) {
            self.give_up(token.task);
        }
        self.advance();
        Ok(())
    }

    fn complete(
        &mut self,
        token: TaskToken,
        output: Bytes,
        is_committed: bool,
    ) -> Result<(), TransitionError> {
        let task_ref = token.task;
        let task_def = self.task_def(task_ref)?;
        self.check_current(token)?;
        // An output that the step's own transaction has committed can no longer be rejected, so it is not
        // checked.
        if !is_committed {
            check_result(task_ref.kind, task_def, &output, self.state.carried_bytes())
                .map_err(|why| TransitionError::InvalidResult { why })?;
        }

        // The output of a check is `true` if the pivot took effect. For other tasks, this flag is not used.
        let took_effect = &*output == b"true";
        self.complete_task(task_ref, output);
        if task_ref.kind == TaskKind::Check {
            self.settle_pivot(task_ref.step, took_effect);
        }
        self.advance();
        Ok(())
    }

    pub(super) fn complete_task(&mut self, task_ref: TaskRef, output: Bytes) {
        let Some(task) = self.state.task_mut(task_ref) else {
            return;
        };
        if !task.step(TaskEvent::Complete) {
            return;
        }
        let attempt = task.attempts;
        task.failure = None;
        if task_ref.kind == TaskKind::Action {
            self.set_output(task_ref.step, output);
        }
        self.record(
            Some(task_ref.step),
            HistoryEntryKind::Completed {
                kind: task_ref.kind,
                attempt,
            },
        );
    }

    pub(super) fn set_output(&mut self, step: usize, output: Bytes) {
        if let Some(state) = self.state.steps.get_mut(step) {
            state.output_bytes = output.len() as u64;
        }
        self.change.outputs.push((step, output));
    }

    fn fail(&mut self, token: TaskToken, failure: Failure) -> Result<(), TransitionError> {
        self.task_def(token.task)?;
        if self.is_repeated_failure(token, &failure) {
            return Err(TransitionError::NoChange);
        }
        self.check_current(token)?;
        self.end_attempt(token.task, failure);
        self.advance();
        Ok(())
    }

    /// Whether the worker has sent the same report before.
    fn is_repeated_failure(&self, token: TaskToken, failure: &Failure) -> bool {
        let Some(task) = self.state.task(token.task) else {
            return false;
        };
        let Some(recorded) = &task.failure else {
            return false;
        };
        let has_failed = matches!(
            task.status,
            TaskStatus::Backoff | TaskStatus::Ready | TaskStatus::Failed
        );
        if task.fence != token.fence || !has_failed {
            return false;
        }
        recorded == failure || *recorded == exceeded_schedule_to_close(failure.clone())
    }

    /// Ends a failed attempt. The task backs off before the next one, or fails permanently.
    fn end_attempt(&mut self, task_ref: TaskRef, failure: Failure) {
        let Some(task_def) = task_definition(self.definition, task_ref) else {
            return;
        };
        let is_halted = self.is_halted(task_ref);
        let salt = self.state.created_ms.rotate_left(32) ^ self.state.fence;
        let now_ms = self.now_ms;
        let paused_since_ms = self.state.pause.as_ref().map(|_| self.state.paused_ms);
        let Some(task) = self.state.task_mut(task_ref) else {
            return;
        };
        // A transaction that was not committed had no effect, whatever its worker reports.
        if task_ref.kind == TaskKind::Action && !failure.did_nothing && !task_def.is_txn {
            task.outcome_unknown = true;
        }

        // The next attempt is too late if it would begin after `schedule_to_close_ms`, not counting a current pause.
        let attempt_since_retry = task
            .attempts
            .saturating_sub(task.attempts_before_retry)
            .max(1);
        let backoff_ms = backoff_ms(&task_def.retry, attempt_since_retry, salt);
        let due_ms = now_ms.saturating_add(backoff_ms);
        let paused_for_ms =
            paused_since_ms.map_or(0, |since_ms| task.paused_for_ms(since_ms, now_ms));
        let close_by_ms = task
            .close_by_ms(&task_def.timeouts)
            .map(|at_ms| at_ms.saturating_add(paused_for_ms));
        let is_late = close_by_ms.is_some_and(|close_by_ms| close_by_ms <= due_ms);

        let is_final = failure.is_final
            || task_def.retry.final_kinds.contains(&failure.kind)
            || task.is_exhausted(&task_def.retry)
            || is_halted;
        if is_final {
            return self.fail_task(task_ref, failure);
        }
        if is_late {
            return self.fail_task(task_ref, exceeded_schedule_to_close(failure));
        }

        task.step(TaskEvent::FailAttempt);
        task.failure = Some(failure.clone());
        task.due_ms = due_ms;
        let kind = task_ref.kind;
        let attempt = task.attempts;
        self.record(
            Some(task_ref.step),
            HistoryEntryKind::AttemptFailed {
                kind,
                attempt,
                failure,
                backoff_ms,
            },
        );
    }

    fn heartbeat(&mut self, token: TaskToken) -> Result<(), TransitionError> {
        let task_def = self.task_def(token.task)?;
        self.check_current(token)?;
        let now_ms = self.now_ms;
        let task = self.task_mut(token.task)?;
        task.due_ms = task.lease_end_ms(&task_def.timeouts, now_ms);
        Ok(())
    }

    fn tick(&mut self) -> Result<(), TransitionError> {
        if self.state.is_closed() {
            return Err(TransitionError::NoChange);
        }
        let tasks: Vec<TaskRef> = self
            .state
            .all_tasks()
            .map(|(task_ref, _)| task_ref)
            .collect();
        for task_ref in tasks {
            self.tick_task(task_ref);
        }
        if self
            .state
            .active_deadline_ms(self.definition)
            .is_some_and(|at_ms| at_ms <= self.now_ms)
        {
            self.record(None, HistoryEntryKind::TimedOut);
            self.halt(
                AfterCompensation::Fail,
                "the saga took longer than its timeout_ms".to_owned(),
            );
        }
        self.advance();
        if self.change.must_store {
            Ok(())
        } else {
            Err(TransitionError::NoChange)
        }
    }

    fn tick_task(&mut self, task_ref: TaskRef) {
        let is_paused = self.state.pause.is_some();
        let Some(task) = self.state.task_mut(task_ref) else {
            return;
        };
        let task_def = task_definition(self.definition, task_ref);
        let is_due = task.due_ms <= self.now_ms;
        let is_late = task_def
            .and_then(|task_def| task.close_by_ms(&task_def.timeouts))
            .is_some_and(|close_by| close_by <= self.now_ms);

        // A task without a definition is a wait: a sleep, a signal step or a child saga.
        match (task.status, task_def) {
            (TaskStatus::Running, Some(task_def)) if is_due => {
                let failure = lease_expired(task, task_def, self.now_ms);
                self.end_attempt(task_ref, failure);
            }
            (TaskStatus::Running, None) if is_due && !is_paused => self.end_wait(task_ref),
            (TaskStatus::Ready | TaskStatus::Backoff, Some(_)) if is_late && !is_paused => {
                let failure = exceeded_schedule_to_close(task.failure.clone().unwrap_or_default());
                self.fail_task(task_ref, failure);
            }
            (TaskStatus::Backoff, _) if is_due && !is_paused => {
                task.step(TaskEvent::EndBackoff);
                self.change.must_store = true;
            }
            _ => {}
        }
    }

    /// Completes a sleep. Fails a signal step whose signal has not arrived in time.
    fn end_wait(&mut self, task_ref: TaskRef) {
        match self.step_kind(task_ref.step) {
            Some(StepKind::Sleep { .. }) => self.complete_task(task_ref, Bytes::new()),
            Some(StepKind::Signal { signal, .. }) => {
                let message = format!("timed out waiting for signal {signal}");
                let failure = Failure {
                    message,
                    did_nothing: true,
                    is_final: true,
                    ..Failure::default()
                };
                self.fail_task(task_ref, failure);
            }
            Some(StepKind::Task(_) | StepKind::Child { .. }) | None => {}
        }
    }

    /// Fails a task permanently.
    pub(super) fn fail_task(&mut self, task_ref: TaskRef, failure: Failure) {
        let Some(task) = self.state.task_mut(task_ref) else {
            return;
        };
        if task.step(TaskEvent::Fail) {
            task.failure = Some(failure.clone());
            let attempts = task.attempts;
            self.record(
                Some(task_ref.step),
                HistoryEntryKind::Failed {
                    kind: task_ref.kind,
                    attempts,
                    failure,
                },
            );
        }
    }

    /// Gives running attempts another heartbeat interval, because the previous engine's heartbeats were not stored.
    fn taken_over(&mut self) -> Result<(), TransitionError> {
        let now_ms = self.now_ms;
        let running: Vec<_> = self.state.running(self.definition).collect();
        for (token, task_def) in running {
            if task_def.timeouts.heartbeat_ms.is_none() {
                continue;
            }
            let task = self.task_mut(token.task)?;
            task.due_ms = task
                .due_ms
                .max(task.lease_end_ms(&task_def.timeouts, now_ms));
        }
        Ok(())
    }

    /// Restarts all timeouts after the transaction that started the saga has been committed.
    ///
    /// The saga's times were computed from `created_ms`, but it could not run before the commit. So they are all
    /// postponed by the time since its creation.
    fn start_committed(&mut self) -> Result<(), TransitionError> {
        let delay_ms = self.now_ms.saturating_sub(self.state.created_ms);
        let postpone = |at_ms: &mut u64| *at_ms = at_ms.saturating_add(delay_ms);
        if let Some(deadline_ms) = &mut self.state.deadline_ms {
            postpone(deadline_ms);
        }
        let actions = self.state.steps.iter_mut().map(|step| &mut step.action);
        for task in actions.filter(|task| task.status != TaskStatus::Idle) {
            postpone(&mut task.scheduled_ms);
            postpone(&mut task.started_ms);
            postpone(&mut task.due_ms);
        }
        self.change.must_store = true;
        Ok(())
    }

    /// Checks that a token belongs to the task's current attempt, and that this attempt is still running.
    pub(super) fn check_current(&self, token: TaskToken) -> Result<(), TransitionError> {
        let task = self.state.task(token.task).ok_or_else(no_such_step)?;
        if token.fence == 0 || token.fence > self.state.fence {
            return Err(TransitionError::invalid_state("unknown task token"));
        }
        if task.fence != token.fence {
            let why = match task.worker.as_str() {
                "" => "the saga has been reset since".to_owned(),
                worker => {
                    format!("its lease expired, and the task was dispatched again to {worker:?}")
                }
            };
            return Err(TransitionError::Stale { why });
        }
        match task.status {
            TaskStatus::Running if !self.state.is_closed() => Ok(()),
            TaskStatus::Done => Err(TransitionError::NoChange),
            TaskStatus::Backoff | TaskStatus::Failed | TaskStatus::Ready => {
                Err(TransitionError::Stale {
                    why: "it has already failed, or its lease expired".to_owned(),
                })
            }
            TaskStatus::Running | TaskStatus::Withdrawn | TaskStatus::Idle => {
                Err(TransitionError::Stale {
                    why: format!("the saga is {}", self.state.status().name()),
                })
            }
        }
    }

    fn task_def(&self, task_ref: TaskRef) -> Result<&'d TaskDefinition, TransitionError> {
        task_definition(self.definition, task_ref)
            .ok_or_else(|| TransitionError::invalid_state("no worker executes this task"))
    }

    pub(super) fn task_mut(
        &mut self,
        task_ref: TaskRef,
    ) -> Result<&mut TaskState, TransitionError> {
        self.state.task_mut(task_ref).ok_or_else(no_such_step)
    }

    pub(super) fn check_open(&self) -> Result<(), TransitionError> {
        let Some(outcome) = self.state.outcome() else {
            return Ok(());
        };
        Err(TransitionError::invalid_state(format!(
            "the saga has already ended: it is {}",
            outcome.name()
        )))
    }

    /// Whether the task is an action that gets no further attempt, because the saga is halting.
    fn is_halted(&self, task_ref: TaskRef) -> bool {
        task_ref.kind == TaskKind::Action && matches!(self.state.phase, SagaPhase::Halting { .. })
    }

    pub(super) fn step_kind(&self, step: usize) -> Option<&'d StepKind> {
        self.definition.step(step).map(|step| &step.kind)
    }

    pub(super) fn step_name(&self, step: usize) -> &str {
        self.definition.step(step).map_or("?", |step| &step.name)
    }

    pub(super) fn pause_for(&mut self, cause: PauseCause, reason: String) {
        if self.state.pause.is_none() {
            self.state.pause = Some(cause);
            self.state.paused_ms = self.now_ms;
            self.record(None, HistoryEntryKind::Paused { reason });
        }
    }
}

pub(super) fn no_such_step() -> TransitionError {
    TransitionError::invalid_state("the saga has no such step")
}

/// Returns the failure of a task that exceeded `schedule_to_close_ms`. The message also contains the message
/// of the last failed attempt.
fn exceeded_schedule_to_close(last: Failure) -> Failure {
    const WHY: &str = "all attempts together took longer than schedule_to_close_ms";
    if last.message.starts_with(WHY) {
        return last;
    }
    let mut message = WHY.to_owned();
    if !last.message.is_empty() {
        message = format!("{message}; the last failure: {}", last.message);
    }
    Failure { message, ..last }
}

fn lease_expired(task: &TaskState, task_def: &TaskDefinition, now_ms: u64) -> Failure {
    let attempt_end_ms = task
        .started_ms
        .saturating_add(task_def.timeouts.start_to_close_ms);
    let message = if attempt_end_ms <= now_ms {
        format!(
            "the attempt took longer than start_to_close_ms, {} ms",
            task_def.timeouts.start_to_close_ms
        )
    } else {
        format!(
            "the worker sent no heartbeat for heartbeat_ms, {} ms",
            task_def.timeouts.heartbeat_ms.unwrap_or_default()
        )
    };
    Failure {
        message,
        kind: "timeout".to_owned(),
        ..Failure::default()
    }
}
