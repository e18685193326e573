//! A model of a saga's environment: which tasks were dispatched, what workers reported, and which steps may
//! have taken effect. After each event, the model is updated from the event, the new history entries and the
//! new outbox messages. It is then compared with the state machine.

mod checks;
mod updates;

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
