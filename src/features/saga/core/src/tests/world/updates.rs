//! Updates the model from accepted events, history entries and outbox messages.

use super::*;

impl World {
    pub(super) fn accepted(&mut self, event: &SagaEvent, before: &SagaState, change: &SagaChange) {
        let now_ms = self.machine.now_ms;
        match event {
            SagaEvent::Dispatch { task, .. } => {
                let task_def = self.task_definition(*task).expect("a worker's task");
                assert!(
                    before.pause.is_none() && !before.is_closed(),
                    "nothing is dispatched while the saga is paused"
                );
                let token = self.machine.token(*task);
                assert!(
                    token.fence > self.model.last_fence,
                    "fencing tokens increase"
                );
                let attempt_end_ms = now_ms + task_def.timeouts.start_to_close_ms;
                let lease_end_ms = task_def
                    .timeouts
                    .heartbeat_ms
                    .map_or(attempt_end_ms, |heartbeat_ms| {
                        attempt_end_ms.min(now_ms + heartbeat_ms)
                    });
                let attempt = Attempt {
                    token,
                    started_ms: now_ms,
                    lease_end_ms,
                };
                *self.model.steps[task.step].attempt(task.kind) = Some(attempt);
                self.model.has_compensated |= task.kind == TaskKind::Compensation;
                self.tokens.push(token);
            }
            SagaEvent::Return { token } => *self.attempt(*token) = None,
            SagaEvent::Complete {
                token,
                output,
                is_committed,
            } => {
                let is_txn = self
                    .task_definition(token.task)
                    .is_some_and(|task_def| task_def.is_txn);
                assert!(
                    !is_txn || *is_committed,
                    "a transaction is only completed by its commit"
                );
                *self.attempt(*token) = None;
                let known = &mut self.model.steps[token.task.step];
                match (token.task.kind, &**output) {
                    (TaskKind::Action, _) => known.is_done = true,
                    (TaskKind::Compensation, _) => known.is_compensated = true,
                    (TaskKind::Check, b"true") => known.is_done = true,
                    (TaskKind::Check, _) => known.is_unknown = false,
                }
                self.completed.push(event.clone());
            }
            SagaEvent::Fail { token, failure } => self.attempt_failed(*token, failure.did_nothing),
            SagaEvent::Heartbeat { token } => self.extend_lease(*token),
            SagaEvent::Tick => {
                for task in self.machine.tasks() {
                    if let Some(attempt) = *self.model.steps[task.step].attempt(task.kind)
                        && attempt.lease_end_ms <= now_ms
                    {
                        self.attempt_failed(attempt.token, false);
                    }
                }
            }
            SagaEvent::TakenOver => {
                for task in self.machine.tasks() {
                    if let Some(attempt) = *self.model.steps[task.step].attempt(task.kind) {
                        self.extend_lease(attempt.token);
                    }
                }
            }
            SagaEvent::Cancel { .. } => {
                assert!(!self.is_past_pivot(), "the saga can be cancelled");
                self.model.is_cancelled = true;
                self.model.is_stopping = true;
            }
            SagaEvent::Terminate { .. } => self.model.is_terminated = true,
            SagaEvent::Reset { step } => {
                let pivot = self.machine.definition.pivot();
                assert!(
                    !self.is_past_pivot() || pivot.is_none_or(|pivot| *step > pivot),
                    "the saga can be reset to this step"
                );
                self.model.is_reset = true;
                self.model.is_stopping = true;
            }
            SagaEvent::Resolve { step, is_done } => {
                let known = &mut self.model.steps[*step];
                let is_pivot = self.machine.definition.pivot() == Some(*step) && !known.is_done;
                match (is_pivot, before.phase) {
                    (true, _) if *is_done => known.is_done = true,
                    (true, _) => known.is_unknown = false,
                    (false, SagaPhase::Compensating { .. }) => known.is_compensated = true,
                    (false, _) => known.is_done = true,
                }
                assert!(
                    is_pivot || *is_done,
                    "a step that must succeed is not skipped"
                );
            }
            SagaEvent::ChildStartFailed { token, .. } => *self.attempt(*token) = None,
            SagaEvent::ChildClosed { token, outcome, .. } => {
                *self.attempt(*token) = None;
                let known = &mut self.model.steps[token.task.step];
                match outcome {
                    SagaOutcome::Completed => known.is_done = true,
                    SagaOutcome::Compensated | SagaOutcome::Cancelled => {}
                    SagaOutcome::Terminated => known.is_unknown = true,
                }
            }
            SagaEvent::Signal(_)
            | SagaEvent::Pause { .. }
            | SagaEvent::Resume
            | SagaEvent::Retry { .. }
            | SagaEvent::MessageDelivered { .. } => {}
            SagaEvent::StartCommitted => {}
            SagaEvent::Once { .. } => unreachable!("`send` has unwrapped the event"),
        }
        self.model.last_fence = self.machine.state.fence;
        let has_output = |step: usize| change.outputs.iter().any(|(index, _)| *index == step);
        if let SagaEvent::Complete { token, .. } = event
            && token.task.kind == TaskKind::Action
        {
            assert!(has_output(token.task.step), "the output is stored");
        }
    }

    fn attempt(&mut self, token: TaskToken) -> &mut Option<Attempt> {
        self.model.steps[token.task.step].attempt(token.task.kind)
    }

    fn attempt_failed(&mut self, token: TaskToken, did_nothing: bool) {
        *self.attempt(token) = None;
        let is_unknown =
            token.task.kind == TaskKind::Action && !did_nothing && !self.is_txn(token.task.step);
        self.model.steps[token.task.step].is_unknown |= is_unknown;
    }

    fn extend_lease(&mut self, token: TaskToken) {
        let now_ms = self.machine.now_ms;
        let Some(task_def) = self.task_definition(token.task) else {
            return;
        };
        let attempt_ms = task_def.timeouts.start_to_close_ms;
        let heartbeat_ms = task_def.timeouts.heartbeat_ms;
        if let (Some(attempt), Some(heartbeat_ms)) = (self.attempt(token), heartbeat_ms) {
            let end_ms = (attempt.started_ms + attempt_ms).min(now_ms + heartbeat_ms);
            attempt.lease_end_ms = attempt.lease_end_ms.max(end_ms);
        }
    }

    /// Updates the model with the transitions that the saga made automatically after an event. `records`
    /// contains the history entries that the event has added.
    pub(super) fn observe(&mut self, records: &[HistoryEntry]) {
        for record in records {
            match &record.kind {
                HistoryEntryKind::Completed {
                    kind: TaskKind::Action,
                    ..
                } => {
                    let step = record.step.expect("a step");
                    if matches!(
                        self.step(step).kind,
                        StepKind::Sleep { .. } | StepKind::Signal { .. }
                    ) {
                        self.model.steps[step].is_done = true;
                    }
                }
                HistoryEntryKind::Compensating { .. } => self.model.is_stopping = true,
                HistoryEntryKind::TooLateToCompensate => {
                    assert!(
                        self.is_past_pivot(),
                        "only a pivot that is done stops the compensation"
                    );
                    self.model.is_stopping = false;
                }
                HistoryEntryKind::ResetCompleted => {
                    self.reset_completed(record.step.expect("a step"))
                }
                HistoryEntryKind::Closed {
                    outcome,
                    not_compensated,
                } => self.closed(*outcome, not_compensated),
                _ => {}
            }
        }
        for entry in self.machine.state.outbox.clone() {
            if entry.id <= self.model.last_message_id {
                continue;
            }
            self.model.last_message_id = entry.id;
            if let SagaMessage::StartChild { token } = entry.message {
                let started_ms = self.machine.now_ms;
                *self.attempt(token) = Some(Attempt {
                    token,
                    started_ms,
                    lease_end_ms: u64::MAX,
                });
                self.tokens.push(token);
            }
        }
    }

    fn reset_completed(&mut self, first: usize) {
        assert!(self.model.is_reset, "a client requested the reset");
        self.check_all_compensated(first);
        for known in self.model.steps.iter_mut().skip(first) {
            *known = StepModel::default();
        }
        let is_reset =
            |event: &SagaEvent| token_of(event).is_some_and(|token| token.task.step >= first);
        self.completed.retain(|event| !is_reset(event));
        (
            self.model.is_reset,
            self.model.is_stopping,
            self.model.has_compensated,
        ) = (false, false, false);
    }
}
