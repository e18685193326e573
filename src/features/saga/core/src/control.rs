//! Client requests: cancel, terminate, pause, resume, retry, resolve and reset.
//!
//! A *stage* is a step, or several steps that run in parallel. The *pivot* is the step after which a saga can only go
//! forward, and its *check* is a task that finds out whether it took effect. A saga that is *halting* waits for its
//! running tasks before it compensates.

use bytes::Bytes;

use super::apply::{SagaMachine, no_such_step};
use super::event::{HistoryEntryKind, TransitionError};
use super::state::{
    AfterCompensation, PauseCause, SagaMessage, SagaOutcome, SagaPhase, task_definition,
};
use super::{
    CompensationOrder, StepKind, TaskEvent, TaskKind, TaskRef, TaskState, TaskStatus, TaskToken,
};

impl SagaMachine<'_> {
    pub(super) fn cancel(&mut self, reason: String) -> Result<(), TransitionError> {
        if self.state.outcome() == Some(SagaOutcome::Cancelled) {
            return Err(TransitionError::NoChange);
        }
        self.check_open()?;
        if self.state.is_past_pivot(self.definition) {
            return Err(TransitionError::invalid_state(
                "the pivot is done, so the saga can't be cancelled any more: let it finish, or terminate it",
            ));
        }
        self.record(
            None,
            HistoryEntryKind::CancelRequested {
                reason: reason.clone(),
            },
        );
        match &mut self.state.phase {
            SagaPhase::Forward => {
                // If it is unknown whether the pivot took effect, the saga stays paused until an operator
                // resolves the pivot.
                if !matches!(self.state.pause, Some(PauseCause::PivotUnknown { .. })) {
                    self.end_pause();
                }
                self.halt(AfterCompensation::Cancel, reason);
            }

            // A reset is already undoing steps. Make it undo all of them, and end the saga.
            SagaPhase::Halting {
                then: then @ AfterCompensation::Reset { .. },
            }
            | SagaPhase::Compensating {
                then: then @ AfterCompensation::Reset { .. },
            } => {
                *then = AfterCompensation::Cancel;
                self.state.reason = reason;
            }
            // The saga is already being compensated or has ended, so the request changes nothing.
            SagaPhase::Halting { .. }
            | SagaPhase::Compensating { .. }
            | SagaPhase::Closed { .. } => {
                return Err(TransitionError::NoChange);
            }
        }
        self.advance();
        Ok(())
    }

    pub(super) fn terminate(&mut self, reason: String) -> Result<(), TransitionError> {
        if self.state.outcome() == Some(SagaOutcome::Terminated) {
            return Err(TransitionError::NoChange);
        }
        self.check_open()?;
        for step in 0..self.state.steps.len() {
            let task_ref = TaskRef {
                step,
                kind: TaskKind::Action,
            };
            let TaskState { status, fence, .. } = self.state.steps[step].action;
            if status == TaskStatus::Running
                && matches!(self.step_kind(step), Some(StepKind::Child { .. }))
            {
                self.send(SagaMessage::TerminateChild {
                    token: TaskToken {
                        task: task_ref,
                        fence,
                    },
                });
            }
        }
        self.state.reason = reason;
        self.close(SagaOutcome::Terminated);
        Ok(())
    }

    pub(super) fn pause(&mut self, reason: String) -> Result<(), TransitionError> {
        self.check_open()?;
        if self.state.pause.is_some() {
            return Err(TransitionError::NoChange);
        }
        self.pause_for(
            PauseCause::Requested {
                reason: reason.clone(),
            },
            reason,
        );
        Ok(())
    }

    pub(super) fn resume(&mut self) -> Result<(), TransitionError> {
        self.check_open()?;
        match &self.state.pause {
            None => Err(TransitionError::NoChange),
            Some(PauseCause::Requested { .. }) => {
                self.end_pause();
                self.record(None, HistoryEntryKind::Resumed);
                self.advance();
                Ok(())
            }
            Some(PauseCause::TaskFailed { step }) => Err(TransitionError::invalid_state(format!(
                "step {} has failed permanently: use `retry` to run it again, or `resolve` if it is done",
                self.step_name(*step)
            ))),
            Some(PauseCause::PivotUnknown { step }) => {
                Err(TransitionError::invalid_state(format!(
                    "it is not known whether the pivot {} took effect: find out and use `resolve`, or use \
                 `retry` to try again",
                    self.step_name(*step)
                )))
            }
        }
    }

    /// Ends a pause. Its duration doesn't count towards the time limits of the saga, its tasks and its signal steps.
    fn end_pause(&mut self) {
        if self.state.pause.take().is_none() {
            return;
        }
        self.change.must_store = true;
        let since_ms = self.state.paused_ms;
        if let Some(deadline_ms) = &mut self.state.deadline_ms {
            *deadline_ms = deadline_ms.saturating_add(self.now_ms.saturating_sub(since_ms));
        }

        let open: Vec<_> = self
            .state
            .all_tasks()
            .filter(|(_, task)| task.is_open())
            .map(|(task_ref, _)| task_ref)
            .collect();
        for task_ref in open {
            let is_signal = matches!(self.step_kind(task_ref.step), Some(StepKind::Signal { .. }));
            let Some(task) = self.state.task_mut(task_ref) else {
                continue;
            };
            let paused_for_ms = task.paused_for_ms(since_ms, self.now_ms);
            task.scheduled_ms += paused_for_ms;
            if is_signal {
                task.due_ms = task.due_ms.saturating_add(paused_for_ms);
            }
        }
    }

    pub(super) fn retry(&mut self, only: Option<usize>) -> Result<(), TransitionError> {
        self.check_open()?;
        if only.is_some_and(|step| step >= self.state.steps.len()) {
            return Err(no_such_step());
        }
        let is_selected = |step: usize| only.is_none_or(|only| only == step);
        let tasks = self.state.all_tasks().map(|(task_ref, _)| task_ref);
        let retried: Vec<_> = tasks
            .filter(|task_ref| is_selected(task_ref.step) && self.can_retry(*task_ref))
            .collect();
        if retried.is_empty() {
            return Err(TransitionError::invalid_state(
                "nothing to retry: no task is backing off, and no failed task blocks the saga",
            ));
        }

        let now_ms = self.now_ms;
        for task_ref in &retried {
            let is_wait = task_definition(self.definition, *task_ref).is_none();
            let task = self.task_mut(*task_ref)?;
            if is_wait {
                // Sleeps, signal steps and child sagas need no worker. Reset and schedule them again, which
                // starts them immediately.
                task.step(TaskEvent::Reset);
                *task = TaskState {
                    outcome_unknown: task.outcome_unknown,
                    ..TaskState::default()
                };
            } else {
                task.attempts_before_retry = task.attempts;
                task.scheduled_ms = now_ms;
                task.step(TaskEvent::Retry);
            }
            self.record(Some(task_ref.step), HistoryEntryKind::RetryRequested);
        }

        if matches!(
            self.state.pause,
            Some(PauseCause::TaskFailed { .. } | PauseCause::PivotUnknown { .. })
        ) {
            self.end_pause();
        }
        self.advance();
        Ok(())
    }

    /// Whether a retry request applies to the task: it is backing off, or its failure blocks the saga.
    fn can_retry(&self, task_ref: TaskRef) -> bool {
        let status = self.status(task_ref);
        if status != TaskStatus::Failed {
            return status == TaskStatus::Backoff;
        }
        match (task_ref.kind, self.state.phase) {
            (TaskKind::Compensation, SagaPhase::Compensating { .. }) => true,
            (TaskKind::Check, SagaPhase::Forward | SagaPhase::Halting { .. }) => {
                self.is_pivot_unknown(task_ref.step)
            }
            // If it is unknown whether the pivot took effect, and the pivot has a check, only the check is
            // retried.
            (TaskKind::Action, SagaPhase::Forward) => {
                let has_check = self
                    .definition
                    .step(task_ref.step)
                    .is_some_and(|step| step.check.is_some());
                self.state.is_past_pivot(self.definition)
                    || (self.is_pivot_unknown(task_ref.step) && !has_check)
            }
            _ => false,
        }
    }

    /// Applies an operator's decision on a pivot with an unknown outcome, or on a failed task that blocks the saga.
    pub(super) fn resolve(&mut self, step: usize, is_done: bool) -> Result<(), TransitionError> {
        self.check_open()?;
        let state = self.state.steps.get(step).ok_or_else(no_such_step)?;
        if self.is_pivot_unknown(step) {
            if state.check.status == TaskStatus::Running {
                return Err(TransitionError::invalid_state(
                    "a worker is checking whether the pivot took effect: wait for the result",
                ));
            }
            self.withdraw(TaskRef {
                step,
                kind: TaskKind::Check,
            });
            self.record(Some(step), HistoryEntryKind::Resolved { is_done });
            self.settle_pivot(step, is_done);
            return self.continue_after(PauseCause::PivotUnknown { step });
        }

        let is_compensating = matches!(self.state.phase, SagaPhase::Compensating { .. });
        let (kind, failed) = if is_compensating {
            (TaskKind::Compensation, &state.compensation)
        } else {
            (TaskKind::Action, &state.action)
        };
        let is_blocking = failed.status == TaskStatus::Failed
            && (is_compensating || self.state.is_past_pivot(self.definition));
        if !is_blocking {
            return Err(TransitionError::invalid_state(
                "nothing to resolve: the step has not failed permanently, or does not block the saga",
            ));
        }
        if !is_done {
            return Err(TransitionError::invalid_state(
                "the saga can't continue until the task is done: use `retry` to run it again",
            ));
        }

        self.task_mut(TaskRef { step, kind })?
            .step(TaskEvent::Resolve);
        if kind == TaskKind::Action {
            self.set_output(step, Bytes::new());
        }
        self.record(Some(step), HistoryEntryKind::Resolved { is_done });
        self.continue_after(PauseCause::TaskFailed { step })
    }

    /// Ends the pause if the saga is paused for `cause`. Then advances the saga.
    fn continue_after(&mut self, cause: PauseCause) -> Result<(), TransitionError> {
        if self.state.pause == Some(cause) {
            self.end_pause();
        }
        self.advance();
        Ok(())
    }

    /// Compensates the stage of `step` and all later ones, and then runs them again.
    pub(super) fn reset(&mut self, step: usize) -> Result<(), TransitionError> {
        self.check_open()?;
        let target = self.definition.step(step).ok_or_else(no_such_step)?;
        let stage = target.stage;
        if stage > self.state.stage {
            return Err(TransitionError::invalid_state(format!(
                "the saga has not reached step {} yet, or has already compensated it",
                target.name
            )));
        }
        let pivot = self.definition.pivot();
        if self.state.is_past_pivot(self.definition) && pivot.is_some_and(|pivot| step <= pivot) {
            return Err(TransitionError::invalid_state(
                "the pivot is done: the saga can only be reset to a step after it",
            ));
        }
        if pivot.is_some_and(|pivot| self.is_pivot_unknown(pivot)) {
            return Err(TransitionError::invalid_state(
                "it is not known whether the pivot took effect: find out and use `resolve` first",
            ));
        }

        let then = AfterCompensation::Reset { stage };
        let reason = format!("reset to step {}", target.name);
        self.record(Some(step), HistoryEntryKind::ResetRequested);
        match self.state.phase {
            SagaPhase::Halting {
                then: AfterCompensation::Cancel,
            }
            | SagaPhase::Compensating {
                then: AfterCompensation::Cancel,
            } => {
                return Err(TransitionError::invalid_state(
                    "the saga is being cancelled: wait until it has ended, and start another one",
                ));
            }
            SagaPhase::Forward => {
                self.end_pause();
                self.halt(then, reason);
            }
            SagaPhase::Halting { .. } => {
                self.state.phase = SagaPhase::Halting { then };
                self.state.reason = reason;
            }
            SagaPhase::Compensating { .. }
                if self.definition.compensation_order() == CompensationOrder::Reverse =>
            {
                self.state.phase = SagaPhase::Compensating { then };
                self.state.reason = reason;
            }
            SagaPhase::Compensating { .. } | SagaPhase::Closed { .. } => {
                return Err(TransitionError::invalid_state(
                    "all steps are being compensated in parallel: wait until the saga has ended, and start \
                     another one",
                ));
            }
        }
        self.advance();
        Ok(())
    }
}
