//! A model of a saga's environment: which tasks were dispatched, what workers reported, and which steps may
//! have taken effect. After each event, the model is updated from the event, the new history entries and the
//! new outbox messages. It is then compared with the state machine.

use super::machine::Machine;
use crate::{
    CompensationOrder, Definition, HistoryEntry, HistoryEntryKind, PauseCause, SagaChange,
    SagaEvent, SagaMessage, SagaOutcome, SagaPhase, SagaState, StartOptions, StepDefinition,
    StepKind, TaskDefinition, TaskKind, TaskRef, TaskStatus, TaskToken, TransitionError,
    task_definition,
};

#[derive(Clone, Copy, PartialEq, Debug)]
struct Attempt {
    token: TaskToken,
    started_ms: u64,
    lease_end_ms: u64,
}

#[derive(Clone, Default, Debug)]
struct StepModel {
    is_done: bool,
    /// Whether a failed attempt may have taken effect.
    is_unknown: bool,
    is_compensated: bool,
    action: Option<Attempt>,
    compensation: Option<Attempt>,
    check: Option<Attempt>,
}

impl StepModel {
    fn attempt(&mut self, kind: TaskKind) -> &mut Option<Attempt> {
        match kind {
            TaskKind::Action => &mut self.action,
            TaskKind::Compensation => &mut self.compensation,
            TaskKind::Check => &mut self.check,
        }
    }
}

#[derive(Clone, Default, Debug)]
struct SagaModel {
    steps: Vec<StepModel>,
    last_fence: u64,
    last_message_id: u64,
    is_cancelled: bool,
    is_reset: bool,
    is_terminated: bool,
    /// Whether the saga must not start new steps, because it halts or compensates.
    is_stopping: bool,
    has_compensated: bool,
    requests: Vec<u128>,
}

pub(super) struct World {
    pub(super) machine: Machine,
    model: SagaModel,
    /// The state that survives a crash: the last stored state of the saga, and the model at that time.
    stored: (SagaState, SagaModel),
    /// The tokens of all attempts, including stale ones.
    pub(super) tokens: Vec<TaskToken>,
    /// The accepted completions, except those of steps that were reset later.
    pub(super) completed: Vec<SagaEvent>,
    pub(super) resolves: u32,
}

fn token_of(event: &SagaEvent) -> Option<TaskToken> {
    match event {
        SagaEvent::Return { token }
        | SagaEvent::Complete { token, .. }
        | SagaEvent::Fail { token, .. }
        | SagaEvent::Heartbeat { token }
        | SagaEvent::ChildClosed { token, .. }
        | SagaEvent::ChildStartFailed { token, .. } => Some(*token),
        _ => None,
    }
}

impl World {
    pub(super) fn new(definition: Definition) -> Self {
        let (machine, change) = Machine::new(definition, StartOptions::default(), 0);
        let steps = vec![StepModel::default(); machine.state.steps.len()];
        let model = SagaModel {
            steps,
            ..SagaModel::default()
        };
        let stored = (machine.state.clone(), model.clone());
        let mut world = Self {
            machine,
            model,
            stored,
            tokens: Vec::new(),
            completed: Vec::new(),
            resolves: 0,
        };
        world.observe(&change.history);
        world.check();
        world.stored = (world.machine.state.clone(), world.model.clone());
        world
    }

    fn step(&self, step: usize) -> &StepDefinition {
        self.machine.definition.step(step).expect("a step")
    }

    fn task_definition(&self, task: TaskRef) -> Option<TaskDefinition> {
        task_definition(&self.machine.definition, task).cloned()
    }

    fn is_txn(&self, step: usize) -> bool {
        matches!(&self.step(step).kind, StepKind::Task(task_def) if task_def.is_txn)
    }

    fn may_have_effect(&self, step: usize) -> bool {
        self.model.steps[step].is_done || self.model.steps[step].is_unknown
    }

    fn needs_compensation(&self, step: usize) -> bool {
        self.step(step).compensation.is_some() && self.may_have_effect(step)
    }

    fn is_past_pivot(&self) -> bool {
        self.machine
            .definition
            .pivot()
            .is_some_and(|pivot| self.model.steps[pivot].is_done)
    }

    fn is_current(&self, token: TaskToken) -> bool {
        let mut step = self.model.steps[token.task.step].clone();
        step.attempt(token.task.kind)
            .is_some_and(|attempt| attempt.token == token)
            && !self.machine.state.is_closed()
    }

    /// Applies an event and discards the new state. This simulates an engine that crashes before it stores
    /// the state.
    pub(super) fn lose(&self, event: SagaEvent) {
        let _ = self.machine.attempt(self.machine.now_ms, event);
    }

    /// Simulates a crash: a new engine continues from the last stored state.
    pub(super) fn crash(&mut self) {
        (self.machine.state, self.model) = self.stored.clone();
        self.send(SagaEvent::TakenOver)
            .expect("a takeover always succeeds");
    }

    pub(super) fn send(&mut self, event: SagaEvent) -> Result<(), TransitionError> {
        let (request_id, event) = match event {
            SagaEvent::Once { request_id, event } => (Some(request_id), *event),
            event => (None, event),
        };
        let is_repeated =
            request_id.is_some_and(|request_id| self.model.requests.contains(&request_id));
        let before = self.machine.state.clone();
        let is_current = token_of(&event).map(|token| self.is_current(token));
        if let SagaEvent::Dispatch { task, .. } = &event
            && self.machine.status(*task) == TaskStatus::Ready
            && self.machine.state.pause.is_none()
            && !self.machine.state.is_closed()
        {
            self.check_dispatch(*task);
        }
        let sent = self.machine.send(match request_id {
            Some(request_id) => SagaEvent::Once {
                request_id,
                event: Box::new(event.clone()),
            },
            None => event.clone(),
        });
        match &sent {
            Err(error) if is_repeated => assert_eq!(*error, TransitionError::NoChange, "{event:?}"),
            Err(error) => {
                assert_eq!(
                    self.machine.state, before,
                    "a rejected event changes nothing"
                );
                self.check_rejection(&event, is_current, error);
            }
            Ok(change) => {
                assert!(!is_repeated, "a request was applied twice: {event:?}");
                assert!(
                    request_id.is_none() || change.must_store,
                    "idempotency keys are stored"
                );
                self.model.requests.extend(request_id);
                assert_ne!(
                    is_current,
                    Some(false),
                    "a stale token changed something: {event:?}"
                );
                self.accepted(&event, &before, change);
                self.observe(&change.history);
                if change.must_store {
                    self.stored = (self.machine.state.clone(), self.model.clone());
                }
            }
        }
        self.check();
        sent.map(|_| ())
    }

    fn check_rejection(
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

    fn check_dispatch(&self, task: TaskRef) {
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

    fn accepted(&mut self, event: &SagaEvent, before: &SagaState, change: &SagaChange) {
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
    fn observe(&mut self, records: &[HistoryEntry]) {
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

    fn check_all_compensated(&self, from: usize) {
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

    fn closed(&mut self, outcome: SagaOutcome, not_compensated: &[String]) {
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

    fn check(&self) {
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

    /// Repeats the accepted completions, and checks that they change nothing.
    pub(super) fn repeat(&mut self) {
        for event in self.completed.clone() {
            assert_eq!(
                self.send(event.clone()),
                Err(TransitionError::NoChange),
                "{event:?}"
            );
        }
    }

    /// Drives the saga to its end. All tasks succeed, and an operator resolves or retries the steps that
    /// block the saga.
    pub(super) fn settle(&mut self, choices: u32) {
        for round in 0..1_000 {
            if self.machine.state.is_closed() {
                return self.repeat();
            }
            self.resolves += 1;
            let is_odd = (choices >> (self.resolves % 32)) & 1 == 1;
            let pause = self.machine.state.pause.clone();
            let unblocked = match pause {
                Some(PauseCause::Requested { .. }) => self.send(SagaEvent::Resume),
                Some(PauseCause::TaskFailed { .. }) if is_odd => {
                    self.send(SagaEvent::Retry { step: None })
                }
                Some(PauseCause::TaskFailed { step }) => self.send(SagaEvent::Resolve {
                    step,
                    is_done: true,
                }),
                Some(PauseCause::PivotUnknown { .. }) if round % 3 == 0 => {
                    let _ = self.send(SagaEvent::Retry { step: None });
                    Ok(())
                }
                Some(PauseCause::PivotUnknown { step }) => self.send(SagaEvent::Resolve {
                    step,
                    is_done: is_odd,
                }),
                None => Ok(()),
            };
            assert_eq!(
                unblocked,
                Ok(()),
                "the request that unblocks the saga succeeds"
            );
            let (now_ms, event) = match self.machine.next_success() {
                Some(next) => next,
                None if self.machine.state.pause.is_some() => continue,
                None if self.machine.state.is_closed() => continue,
                None => panic!("the saga is stuck: {:?}", self.machine.state),
            };
            self.machine.now_ms = now_ms;
            let event = match event {
                SagaEvent::Complete { token, .. }
                    if token.task.kind == TaskKind::Check && !is_odd =>
                {
                    SagaEvent::Complete {
                        token,
                        output: "false".into(),
                        is_committed: false,
                    }
                }
                event => event,
            };
            assert_eq!(
                self.send(event.clone()),
                Ok(()),
                "{event:?} {:?}",
                self.machine.state
            );
        }
        panic!("the saga does not end: {:?}", self.machine.state);
    }
}
