//! Checks the state machine against the model.

use super::*;

impl World {
    pub(super) fn check_rejection(
        &self,
        event: &SagaEvent,
        is_current: Option<bool>,
        error: &TransitionError,
    ) {
        let Some(token) = token_of(event) else { return };
        let known = &self.model.steps[token.task.step];
        match event {
            // Reports about the current attempt are never rejected.
            SagaEvent::Return { .. } | SagaEvent::Heartbeat { .. } | SagaEvent::Fail { .. } => {
                assert!(
                    is_current == Some(false) || self.task_definition(token.task).is_none(),
                    "{event:?}: {error:?}"
                );
            }
            SagaEvent::Complete { is_committed, .. } => {
                let is_invalid = token.task.kind == TaskKind::Check
                    || self
                        .task_definition(token.task)
                        .is_none_or(|task_def| task_def.is_txn && !is_committed);
                assert!(
                    is_current == Some(false) || is_invalid,
                    "{event:?}: {error:?}"
                );
            }
            SagaEvent::ChildClosed { .. } | SagaEvent::ChildStartFailed { .. } => {
                assert_eq!(is_current, Some(false), "{event:?}: {error:?} {known:?}");
            }
            _ => {}
        }
        assert!(
            is_current == Some(true)
                || !matches!(error, TransitionError::InvalidState { .. })
                || self.task_definition(token.task).is_none(),
            "{event:?}: {error:?}"
        );
    }

    pub(super) fn check_dispatch(&self, task: TaskRef) {
        let definition = &self.machine.definition;
        let own = self.step(task.step);
        let known = &self.model.steps[task.step];
        let all = || self.model.steps.iter().enumerate();
        match task.kind {
            TaskKind::Action => {
                assert!(
                    !self.model.is_stopping,
                    "no step starts while the saga is halting or compensating: {task:?}"
                );
                assert!(
                    !known.is_done && known.action.is_none(),
                    "no step runs twice: {task:?}"
                );
                let mut earlier = all().filter(|(step, _)| self.step(*step).stage < own.stage);
                assert!(
                    earlier.all(|(_, known)| known.is_done && !known.is_compensated),
                    "all earlier stages are done: {task:?}"
                );
                assert!(
                    all().all(|(_, known)| known.compensation.is_none()),
                    "no compensation is running"
                );
            }
            TaskKind::Compensation => {
                assert!(
                    self.needs_compensation(task.step),
                    "the step may have had an effect: {task:?} {known:?}"
                );
                assert!(
                    !known.is_compensated && known.compensation.is_none(),
                    "no step is compensated twice: {task:?}"
                );
                assert!(
                    !self.is_past_pivot(),
                    "nothing is compensated after the pivot: {task:?}"
                );
                assert!(
                    all().all(|(_, known)| known.action.is_none()),
                    "no step is running: {task:?}"
                );
                if definition.compensation_order() == CompensationOrder::Reverse {
                    let mut later = all().filter(|(step, _)| self.step(*step).stage > own.stage);
                    let is_compensated = |(step, known): (usize, &StepModel)| {
                        known.is_compensated || !self.needs_compensation(step)
                    };
                    assert!(
                        later.all(is_compensated),
                        "later stages are compensated first: {task:?}"
                    );
                }
            }
            TaskKind::Check => {
                assert!(
                    known.is_unknown && !known.is_done,
                    "the outcome is unknown: {known:?}"
                );
                assert!(
                    known.action.is_none() && known.check.is_none(),
                    "the attempt has ended: {known:?}"
                );
            }
        }
    }

    pub(super) fn check_all_compensated(&self, from: usize) {
        for (step, known) in self.model.steps.iter().enumerate().skip(from) {
            assert!(
                known.action.is_none() && known.compensation.is_none(),
                "no task is running: {known:?}"
            );
            assert!(
                !self.needs_compensation(step) || known.is_compensated,
                "step {step} was not compensated: {known:?}"
            );
        }
    }

    pub(super) fn closed(&mut self, outcome: SagaOutcome, not_compensated: &[String]) {
        let all = || self.model.steps.iter().enumerate();
        match outcome {
            SagaOutcome::Completed => {
                assert!(
                    all().all(|(_, known)| known.is_done && !known.is_compensated),
                    "all steps are done: {:?}",
                    self.model
                );
                assert!(!self.model.has_compensated && not_compensated.is_empty());
            }
            SagaOutcome::Compensated | SagaOutcome::Cancelled => {
                self.check_all_compensated(0);
                assert!(
                    outcome != SagaOutcome::Cancelled || self.model.is_cancelled,
                    "a client cancelled the saga"
                );
                let pivot = self.machine.definition.pivot();
                assert!(
                    pivot.is_none_or(|pivot| !self.may_have_effect(pivot)),
                    "the pivot had no effect"
                );
                assert!(not_compensated.is_empty());
            }
            SagaOutcome::Terminated => {
                assert!(self.model.is_terminated, "a client terminated the saga");
                let has_effect = |(step, known): &(usize, &StepModel)| {
                    let is_wait = matches!(
                        self.step(*step).kind,
                        StepKind::Sleep { .. } | StepKind::Signal { .. }
                    );
                    // The saga has ended, so a running transaction can no longer commit.
                    let is_txn = matches!(&self.step(*step).kind, StepKind::Task(task_def) if task_def.is_txn);
                    let may_take_effect = known.action.is_some() && !is_txn;
                    (self.may_have_effect(*step) || may_take_effect)
                        && !known.is_compensated
                        && !is_wait
                };
                let expected: Vec<_> = all()
                    .filter(has_effect)
                    .map(|(step, _)| self.step(step).name.clone())
                    .collect();
                assert_eq!(not_compensated, expected);
            }
        }
    }

    pub(super) fn check(&self) {
        let state = &self.machine.state;
        for (step, known) in self.model.steps.iter().enumerate() {
            let status = |kind| self.machine.status(TaskRef { step, kind });
            let action = status(TaskKind::Action);
            let is_wait = matches!(
                self.step(step).kind,
                StepKind::Sleep { .. } | StepKind::Signal { .. }
            );
            let shown = || format!("step {step}: {known:?} {:?}", state.steps[step]);
            assert_eq!(action == TaskStatus::Done, known.is_done, "{}", shown());
            let has_output = state.steps[step].output_bytes > 0;
            assert!(
                known.is_done || !has_output,
                "a step that was reset has no output: {}",
                shown()
            );
            assert!(
                is_wait || (action == TaskStatus::Running) == known.action.is_some(),
                "{}",
                shown()
            );
            assert_eq!(
                status(TaskKind::Compensation) == TaskStatus::Done,
                known.is_compensated,
                "{}",
                shown()
            );
            let runs = |kind| status(kind) == TaskStatus::Running;
            assert_eq!(
                runs(TaskKind::Compensation),
                known.compensation.is_some(),
                "{}",
                shown()
            );
            assert_eq!(runs(TaskKind::Check), known.check.is_some(), "{}", shown());
            assert_eq!(
                state.steps[step].may_have_effect(),
                self.may_have_effect(step),
                "{}",
                shown()
            );
            for attempt in [known.action, known.compensation, known.check]
                .into_iter()
                .flatten()
            {
                let task = state.task(attempt.token.task).expect("a task");
                assert_eq!(
                    (task.fence, task.due_ms),
                    (attempt.token.fence, attempt.lease_end_ms),
                    "{}",
                    shown()
                );
            }
        }
        let is_compensated = matches!(
            state.outcome(),
            Some(SagaOutcome::Compensated | SagaOutcome::Cancelled)
        );
        assert!(
            !self.is_past_pivot() || !is_compensated,
            "the saga was not compensated after the pivot"
        );
        let ready: Vec<TaskRef> = state
            .ready(&self.machine.definition)
            .map(|(task, _)| task)
            .collect();
        assert!(ready.is_empty() || (state.pause.is_none() && !state.is_closed()));
        // An open saga that is not paused must be waiting for something: a worker, another saga, a signal or
        // a time.
        let waits = |task: TaskRef| {
            task_definition(&self.machine.definition, task).is_none()
                && self.machine.status(task) == TaskStatus::Running
        };
        assert!(
            state.is_closed()
                || state.pause.is_some()
                || !ready.is_empty()
                || state.next_due_ms(&self.machine.definition).is_some()
                || self.machine.tasks().any(waits),
            "the saga is stuck: {state:?}"
        );
    }
}
