//! Compensation: undoes all steps that took effect, or may have taken effect.
//!
//! These are the *compensating transactions* of [Sagas] (Garcia-Molina and Salem, SIGMOD 1987). The paper
//! compensates committed steps; we also compensate steps whose outcome is unknown.
//!
//! ```text
//! forward ──> halting ──────────────> compensating ──> closed, or forward again after a reset
//!             (running tasks end)     (stage by stage, from the last to the first)
//! ```
//!
//! A saga halts first, because a task that is still running may take effect and must be compensated too. If
//! the *pivot*, the step after which a saga can only go forward, completes in the meantime, the saga continues forward.
//! A *stage* is a step, or several steps that run in parallel.
//!
//! The *action* of a step is its own work. To *withdraw* a task means to end it without a further attempt, and without a
//! failure. The pivot's *check* is a task that finds out whether the pivot took effect, if its outcome is unknown.
//!
//! `advance` calls `finish_halting` or `compensate` in a loop. Each call makes one transition. It returns true if the
//! loop must continue, and false if the saga must now wait for a worker or an operator.
//!
//! [Sagas]: https://doi.org/10.1145/38713.38742

use super::apply::SagaMachine;
use super::event::HistoryEntryKind;
use super::state::{AfterCompensation, PauseCause, SagaMessage, SagaOutcome, SagaPhase};
use super::{
    CompensationOrder, StepKind, TaskEvent, TaskKind, TaskRef, TaskState, TaskStatus, TaskToken,
};

impl SagaMachine<'_> {
    /// Stops the forward run of the saga. Compensation starts once no task of the current stage is running. `then` says
    /// what follows the compensation: the saga closes, or a reset runs it forward again.
    pub(super) fn halt(&mut self, then: AfterCompensation, reason: String) {
        self.state.phase = SagaPhase::Halting { then };
        self.state.reason = reason;
        self.change.must_store = true;
        for step in self.definition.stage(self.state.stage) {
            let task_ref = TaskRef {
                step,
                kind: TaskKind::Action,
            };
            match self.status(task_ref) {
                TaskStatus::Idle | TaskStatus::Ready | TaskStatus::Backoff => {
                    self.give_up(task_ref)
                }
                TaskStatus::Running => self.stop_waiting(task_ref),
                TaskStatus::Done | TaskStatus::Failed | TaskStatus::Withdrawn => {}
            }
        }
    }

    /// Ends a task that no worker is running, usually by withdrawing it. The exception is a pivot that may have taken
    /// effect. The saga must not be compensated until that is known, so the task is marked as failed, which makes its
    /// check run.
    pub(super) fn give_up(&mut self, task_ref: TaskRef) {
        match self.state.task_mut(task_ref) {
            Some(task)
                if task.outcome_unknown && self.definition.pivot() == Some(task_ref.step) =>
            {
                task.step(TaskEvent::Fail);
                self.change.must_store = true;
            }
            _ => self.withdraw(task_ref),
        }
    }

    pub(super) fn withdraw(&mut self, task_ref: TaskRef) {
        let Some(task) = self.state.task_mut(task_ref) else {
            return;
        };
        let was_idle = task.status == TaskStatus::Idle;
        if task.step(TaskEvent::Withdraw) && !was_idle {
            self.record(
                Some(task_ref.step),
                HistoryEntryKind::Withdrawn {
                    kind: task_ref.kind,
                },
            );
        }
    }

    /// Ends a running sleep or signal step, or cancels a running child saga. A worker's task runs on until it ends.
    fn stop_waiting(&mut self, task_ref: TaskRef) {
        match self.step_kind(task_ref.step) {
            Some(StepKind::Sleep { .. } | StepKind::Signal { .. }) => self.withdraw(task_ref),
            Some(StepKind::Child { .. }) => {
                let fence = self.state.task(task_ref).map_or(0, |task| task.fence);
                self.send(SagaMessage::CancelChild {
                    token: TaskToken {
                        task: task_ref,
                        fence,
                    },
                });
            }
            Some(StepKind::Task(_)) | None => {}
        }
    }

    /// Starts the compensation once no task of the stage is running. If the pivot has completed, continues
    /// forward instead. Returns whether the phase changed or a check was scheduled.
    pub(super) fn finish_halting(&mut self, then: AfterCompensation) -> bool {
        let stage = self.definition.stage(self.state.stage);
        let is_running = |task: &TaskState| task.status == TaskStatus::Running;
        let steps = self.state.steps.get(stage.clone()).unwrap_or_default();
        if steps
            .iter()
            .any(|step| is_running(&step.action) || step.check.is_open())
        {
            return false;
        }

        if let Some(pivot) = self.definition.pivot()
            && stage.contains(&pivot)
        {
            if self.state.is_past_pivot(self.definition) {
                self.record(Some(pivot), HistoryEntryKind::TooLateToCompensate);
                self.state.phase = SagaPhase::Forward;
                self.state.reason.clear();
                return true;
            }
            if self.is_pivot_unknown(pivot) {
                return self.check_pivot(pivot);
            }
        }

        self.state.phase = SagaPhase::Compensating { then };
        let reason = self.state.reason.clone();
        self.record(None, HistoryEntryKind::Compensating { reason });
        true
    }

    /// Schedules the next compensation, moves on to the previous stage, or ends the compensation. If a
    /// compensation has failed, pauses the saga. Returns whether more transitions may follow.
    pub(super) fn compensate(&mut self, then: AfterCompensation) -> bool {
        // Steps are compensated backwards to `last_stage`: all at once, or one stage at a time.
        let last_stage = match then {
            AfterCompensation::Fail | AfterCompensation::Cancel => 0,
            AfterCompensation::Reset { stage } => stage,
        };
        let current = self.definition.stage(self.state.stage);
        let is_parallel = self.definition.compensation_order() == CompensationOrder::Parallel;
        let steps = if is_parallel {
            self.definition.stage(last_stage).start..current.end
        } else {
            current
        };

        // A compensation is open while it is ready, running or backing off. Wait until none of these steps has an open
        // one.
        let mut is_any_open = false;
        for step in steps {
            let task_ref = TaskRef {
                step,
                kind: TaskKind::Compensation,
            };
            match self.status(task_ref) {
                TaskStatus::Idle if self.needs_compensation(step) => {
                    self.schedule(task_ref);
                    return true;
                }
                TaskStatus::Failed => {
                    let name = self.step_name(step).to_owned();
                    let why = self.failure_message(task_ref);
                    let reason = format!("the compensation of step {name} failed: {why}");
                    self.pause_for(PauseCause::TaskFailed { step }, reason);
                    return false;
                }
                TaskStatus::Ready | TaskStatus::Running | TaskStatus::Backoff => is_any_open = true,
                TaskStatus::Idle | TaskStatus::Done | TaskStatus::Withdrawn => {}
            }
        }

        if is_any_open {
            return false;
        }
        if self.state.stage > last_stage && !is_parallel {
            self.state.stage -= 1;
            return true;
        }

        match then {
            AfterCompensation::Fail => self.close(SagaOutcome::Compensated),
            AfterCompensation::Cancel => self.close(SagaOutcome::Cancelled),
            AfterCompensation::Reset { stage } => self.restart_from(stage),
        }
        true
    }

    fn needs_compensation(&self, step: usize) -> bool {
        let has_compensation = self
            .definition
            .step(step)
            .is_some_and(|step| step.compensation.is_some());
        has_compensation
            && self
                .state
                .steps
                .get(step)
                .is_some_and(|state| state.may_have_effect())
    }

    /// Ends a reset: clears the steps from `stage` on, and runs forward again.
    fn restart_from(&mut self, stage: usize) {
        let first = self.definition.stage(stage).start;
        for step in self.state.steps.iter_mut().skip(first) {
            step.output_bytes = 0;
            // The step was undone, so its next run must not look like a retry. A new generation changes its idempotency
            // keys.
            if step.compensation.status == TaskStatus::Done {
                step.generation = step.generation.saturating_add(1);
            }
            for kind in TaskKind::ALL {
                let task = step.task_mut(kind);
                if task.step(TaskEvent::Reset) {
                    *task = TaskState::default();
                }
            }
        }
        self.state.stage = stage;
        self.state.phase = SagaPhase::Forward;
        self.state.reason.clear();
        self.state.deadline_ms = self
            .definition
            .timeout_ms()
            .map(|timeout_ms| self.now_ms.saturating_add(timeout_ms));
        self.record(Some(first), HistoryEntryKind::ResetCompleted);
    }
}
