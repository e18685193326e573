//! The automatic transitions after an event: from stage to stage, and to the saga's end. A stage is a step,
//! or several steps that run in parallel.
//!
//! After each event, [`advance`](SagaMachine::advance) makes transitions until the saga has to wait for a
//! worker, a client, another saga or a timer. For example, the completion of the last task of a stage leads
//! to the next stage, whose tasks become ready.
//!
//! The *pivot* is the step after which a saga can only go forward. Its *check* is a task that finds out whether it took
//! effect.
//!
//! The functions that choose a transition return whether to continue: `true` if they have changed the state so that another
//! transition may follow, and `false` if the saga now waits, is paused, or has ended. They are `go_forward`, `step_failed`
//! and `check_pivot` here, as well as `finish_halting` and `compensate`.
//!
//! A saga is *halting* while it waits for the running tasks of its stage, before it begins to compensate. A *fence* is a
//! fencing token: a number that grows with each attempt of the saga, so that the result of an older one can be rejected.

use bytes::Bytes;

use super::apply::SagaMachine;
use super::event::HistoryEntryKind;
use super::state::{
    AfterCompensation, OutboxEntry, PauseCause, SagaMessage, SagaOutcome, SagaPhase, Signal,
};
use super::{StepKind, TaskEvent, TaskKind, TaskRef, TaskStatus, TaskToken};

impl SagaMachine<'_> {
    pub(super) fn advance(&mut self) {
        while self.advance_once() {}
    }

    /// Makes one transition if possible. Returns true if more transitions may follow: the caller must then
    /// call this function again.
    fn advance_once(&mut self) -> bool {
        match self.state.phase {
            SagaPhase::Closed { .. } => false,
            SagaPhase::Forward if self.state.pause.is_some() => false,
            SagaPhase::Forward => self.go_forward(),
            SagaPhase::Halting { then } => self.finish_halting(then),
            SagaPhase::Compensating { .. } if self.state.pause.is_some() => false,
            SagaPhase::Compensating { then } => self.compensate(then),
        }
    }

    fn go_forward(&mut self) -> bool {
        let stage = self.definition.stage(self.state.stage);
        let mut all_done = true;
        for step in stage {
            let action = TaskRef {
                step,
                kind: TaskKind::Action,
            };
            let status = self.status(action);
            if status != TaskStatus::Done {
                all_done = false;
            }
            match status {
                TaskStatus::Idle => {
                    self.schedule(action);
                    return true;
                }
                TaskStatus::Failed => return self.step_failed(step),
                TaskStatus::Running => {
                    let is_completed = self.consume_signal(action);
                    if is_completed {
                        return true;
                    }
                }
                _ => {}
            }
        }

        if !all_done {
            return false;
        }
        if self.state.stage + 1 < self.definition.stage_count() {
            self.state.stage += 1
        } else {
            self.close(SagaOutcome::Completed)
        }
        true
    }

    pub(super) fn status(&self, task_ref: TaskRef) -> TaskStatus {
        self.state
            .task(task_ref)
            .map(|task| task.status)
            .unwrap_or_default()
    }

    /// Schedules a task. Sleeps, signal steps and child sagas start immediately; other tasks wait for a
    /// worker.
    pub(super) fn schedule(&mut self, task_ref: TaskRef) {
        let now_ms = self.now_ms;
        let fence = self.state.fence + 1;
        let step_kind = if task_ref.kind == TaskKind::Action {
            self.step_kind(task_ref.step)
        } else {
            None
        };
        let Some(task) = self.state.task_mut(task_ref) else {
            return;
        };
        task.step(TaskEvent::Schedule);
        task.scheduled_ms = now_ms;
        self.change.must_store = true;

        // A task for a worker is now ready, and needs nothing more. That includes compensations and checks, for which
        // `step_kind` is `None`. The other steps wait, where `u64::MAX` means without a limit.
        let wait_ms = match step_kind {
            None | Some(StepKind::Task(_)) => return,
            Some(StepKind::Sleep { sleep_ms }) => *sleep_ms,
            Some(StepKind::Signal { timeout_ms, .. }) => timeout_ms.unwrap_or(u64::MAX),
            Some(StepKind::Child { .. }) => u64::MAX,
        };

        // The step needs no worker, so its wait starts now, as an attempt with its own fencing token.
        task.step(TaskEvent::Dispatch);
        task.fence = fence;
        task.attempts = 1;
        task.started_ms = now_ms;
        task.due_ms = now_ms.saturating_add(wait_ms);
        self.state.fence = fence;
        self.record(Some(task_ref.step), HistoryEntryKind::Waiting);
        if let Some(StepKind::Child { .. }) = step_kind {
            let started = self
                .state
                .started_children
                .entry(task_ref.step)
                .or_default();
            *started = started.saturating_add(1);
            self.send(SagaMessage::StartChild {
                token: TaskToken {
                    task: task_ref,
                    fence,
                },
            });
        }
    }

    pub(super) fn send(&mut self, message: SagaMessage) {
        self.state.last_message_id += 1;
        self.state.outbox.push(OutboxEntry {
            id: self.state.last_message_id,
            message,
        });
        self.change.must_store = true;
    }

    /// Completes a signal step if its signal has arrived. Returns whether the signal has arrived.
    fn consume_signal(&mut self, task_ref: TaskRef) -> bool {
        let Some(StepKind::Signal { signal, .. }) = self.step_kind(task_ref.step) else {
            return false;
        };
        let Some(index) = self
            .state
            .signals
            .iter()
            .position(|sent| sent.name == *signal)
        else {
            return false;
        };
        let Signal { payload, .. } = self.state.signals.remove(index);
        self.complete_task(task_ref, payload);
        true
    }

    /// Handles the permanent failure of a step. If the step comes after the pivot, the saga is paused. If the
    /// step is the pivot and may have taken effect, its check runs, or the saga is paused if there isn't one.
    /// In all other cases, the saga is compensated.
    fn step_failed(&mut self, step: usize) -> bool {
        let name = self.step_name(step).to_owned();
        let why = self.failure_message(TaskRef {
            step,
            kind: TaskKind::Action,
        });
        if self.state.is_past_pivot(self.definition) {
            let reason = format!(
                "step {name} failed, but must succeed since it comes after the pivot: {why}"
            );
            self.pause_for(PauseCause::TaskFailed { step }, reason);
            return false;
        }
        if self.is_pivot_unknown(step) {
            return self.check_pivot(step);
        }
        self.halt(
            AfterCompensation::Fail,
            format!("step {name} failed: {why}"),
        );
        true
    }

    pub(super) fn failure_message(&self, task_ref: TaskRef) -> String {
        let failure = self
            .state
            .task(task_ref)
            .and_then(|task| task.failure.as_ref());
        failure.map_or_else(String::new, |failure| failure.message.clone())
    }

    /// Whether the step is a failed pivot that may have taken effect.
    pub(super) fn is_pivot_unknown(&self, step: usize) -> bool {
        self.definition.pivot() == Some(step)
            && self.state.steps.get(step).is_some_and(|state| {
                state.action.status == TaskStatus::Failed && state.action.outcome_unknown
            })
    }

    /// Schedules the check that finds out whether the pivot took effect. If there is no check, or if the
    /// check has failed, pauses the saga.
    pub(super) fn check_pivot(&mut self, step: usize) -> bool {
        let check = TaskRef {
            step,
            kind: TaskKind::Check,
        };
        let has_check = self
            .definition
            .step(step)
            .is_some_and(|step| step.check.is_some());
        match self.status(check) {
            TaskStatus::Idle if has_check => {
                self.schedule(check);
                true
            }
            TaskStatus::Ready | TaskStatus::Running | TaskStatus::Backoff => false,
            _ => {
                let name = self.step_name(step).to_owned();
                // `retry` runs the check again, or the pivot itself if there is no check. The pivot can only
                // run again while the saga runs forward.
                let or_retry = match (self.state.phase, has_check) {
                    (SagaPhase::Forward, _) | (_, true) => ", or use `retry` to try again",
                    _ => "",
                };
                let reason = format!(
                    "it is not known whether the pivot {name} took effect: find out and use \
                     `resolve`{or_retry}"
                );
                self.pause_for(PauseCause::PivotUnknown { step }, reason);
                false
            }
        }
    }

    /// Records whether a pivot with an unknown outcome took effect. If so, it counts as done, with an empty output.
    pub(super) fn settle_pivot(&mut self, step: usize, took_effect: bool) {
        let task_ref = TaskRef {
            step,
            kind: TaskKind::Action,
        };
        let Some(task) = self.state.task_mut(task_ref) else {
            return;
        };
        task.outcome_unknown = false;
        if took_effect && task.step(TaskEvent::Resolve) {
            let attempt = task.attempts;
            self.set_output(step, Bytes::new());
            self.record(
                Some(step),
                HistoryEntryKind::Completed {
                    kind: TaskKind::Action,
                    attempt,
                },
            );
        }
    }

    pub(super) fn close(&mut self, outcome: SagaOutcome) {
        let not_compensated = match outcome {
            SagaOutcome::Terminated => self.not_compensated(),
            SagaOutcome::Completed | SagaOutcome::Compensated | SagaOutcome::Cancelled => {
                Vec::new()
            }
        };
        self.state.phase = SagaPhase::Closed { outcome };
        self.state.closed_ms = self.now_ms;
        self.state.pause = None;
        self.state.signals.clear();
        if self.state.parent.is_some() {
            self.send(SagaMessage::NotifyParent);
        }
        self.record(
            None,
            HistoryEntryKind::Closed {
                outcome,
                not_compensated,
            },
        );
    }

    /// Returns the names of the steps whose effects may remain, because they were not compensated. This
    /// includes running steps, which may still take effect.
    fn not_compensated(&self) -> Vec<String> {
        let mut names = Vec::new();
        for (step, state) in self.definition.steps().iter().zip(&self.state.steps) {
            let may_still_take_effect = match &step.kind {
                StepKind::Sleep { .. } | StepKind::Signal { .. } => continue,
                // Once the saga has closed, a running transaction can no longer commit.
                StepKind::Task(task) if task.is_txn => false,
                StepKind::Task(_) | StepKind::Child { .. } => {
                    state.action.status == TaskStatus::Running
                }
            };
            let is_compensated = state.compensation.status == TaskStatus::Done;
            if (state.may_have_effect() || may_still_take_effect) && !is_compensated {
                names.push(step.name.clone());
            }
        }
        names
    }
}
