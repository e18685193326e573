//! The state of a saga, and methods that query it.
//!
//! A saga is a sequence of *steps*. If one fails, the earlier ones are undone by their *compensations*. The *pivot* is the
//! point of no return: once this step is done, nothing is compensated, and the remaining steps must succeed. A *task* is a
//! step's action, its compensation, or the pivot's check. A worker that runs a task has a *lease* on it, which ends at the
//! task's `due_ms`. Each attempt has its own *fencing token*, or `fence`, which tells it apart from earlier attempts.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::older_formats::SagaStateV1;
use super::{Definition, KeyScope, SagaStatus, StepDefinition, StepKind, TaskDefinition};
use super::{TaskKind, TaskRef, TaskState, TaskStatus, TaskToken};

kvorum_types::named_enum! {
    /// How a saga ended.
    #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
    pub enum SagaOutcome {
        /// All steps are done.
        Completed = "completed",
        /// A step failed or the saga timed out, and all steps that took effect (or may have) were compensated.
        Compensated = "compensated",
        /// The saga was cancelled, and all steps that took effect (or may have) were compensated.
        Cancelled = "cancelled",
        /// The saga was terminated without compensation, so completed steps may still be in effect.
        Terminated = "terminated",
    }
}

/// What a saga does once its compensation is complete.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AfterCompensation {
    /// The saga ends as [`Compensated`](SagaOutcome::Compensated).
    Fail,
    /// The saga ends as [`Cancelled`](SagaOutcome::Cancelled).
    Cancel,
    /// The saga runs forward again, starting with the given stage.
    Reset {
        /// The stage's index. A stage is a single step, or several steps that run in parallel.
        stage: usize,
    },
}

/// Whether a saga is running forward, being compensated, or closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum SagaPhase {
    /// The steps run in order.
    #[default]
    Forward,
    /// Compensation starts once no task of the current stage is running. If the pivot is done by then, the
    /// saga runs forward again instead.
    Halting {
        /// What the saga does after the compensation.
        then: AfterCompensation,
    },
    /// Steps are being compensated.
    Compensating {
        /// What the saga does after the compensation.
        then: AfterCompensation,
    },
    /// The saga has ended.
    Closed { outcome: SagaOutcome },
}

/// Why a saga is paused.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PauseCause {
    /// A client paused the saga.
    Requested { reason: String },
    /// A task that must succeed has failed permanently: a compensation, or a step after the pivot.
    TaskFailed {
        /// The step's index.
        step: usize,
    },
    /// It is unknown whether the pivot took effect: the pivot has no check, or its check has failed.
    PivotUnknown {
        /// The pivot's index.
        step: usize,
    },
}

/// The parent of a child saga.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ParentSaga {
    pub id: String,
    /// When the parent was started. Distinguishes the parent from a later saga with the same id.
    pub created_ms: u64,
    /// The attempt of the parent's step that started the child.
    pub token: TaskToken,
}

/// The tasks of a step.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StepState {
    /// The step's own work.
    pub action: TaskState,
    /// The task that undoes the action.
    pub compensation: TaskState,
    /// The task that finds out whether the action took effect. Only used for the pivot.
    pub check: TaskState,
    /// The size of the action's output.
    pub output_bytes: u64,
    /// How often a reset has compensated the step. Each time, its tasks get new idempotency keys.
    pub generation: u32,
}

impl StepState {
    /// Returns one of the step's tasks.
    pub fn task(&self, kind: TaskKind) -> &TaskState {
        match kind {
            TaskKind::Action => &self.action,
            TaskKind::Compensation => &self.compensation,
            TaskKind::Check => &self.check,
        }
    }

    pub(super) fn task_mut(&mut self, kind: TaskKind) -> &mut TaskState {
        match kind {
            TaskKind::Action => &mut self.action,
            TaskKind::Compensation => &mut self.compensation,
            TaskKind::Check => &mut self.check,
        }
    }

    /// Whether the action took effect or may have taken effect.
    pub fn may_have_effect(&self) -> bool {
        self.action.status == TaskStatus::Done || self.action.outcome_unknown
    }
}

/// A message to another saga. It stays in the outbox until it has been delivered.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OutboxEntry {
    /// The message's id, unique within the saga.
    pub id: u64,
    /// The message.
    pub message: SagaMessage,
}

/// A message between a parent saga and its child.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SagaMessage {
    /// Starts the child saga of a step.
    StartChild {
        /// The attempt of the parent's step that runs the child.
        token: TaskToken,
    },
    /// Cancels the child saga of a step.
    CancelChild {
        /// The attempt of the parent's step that runs the child.
        token: TaskToken,
    },
    /// Terminates the child saga of a step.
    TerminateChild {
        /// The attempt of the parent's step that runs the child.
        token: TaskToken,
    },
    /// Notifies the parent that this saga has closed.
    NotifyParent,
}

/// The state of a saga.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SagaState {
    /// The name of the saga's definition.
    pub name: String,
    /// The version of the definition.
    pub version: u32,
    /// When the saga was started, in milliseconds since 1970.
    pub created_ms: u64,
    /// When the saga ended; 0 if it has not.
    pub closed_ms: u64,
    /// The priority of the saga's tasks in their queues. Higher-priority tasks are dispatched first.
    pub priority: u8,
    /// User-defined attributes. Clients can list the sagas with a given attribute value.
    pub attributes: BTreeMap<String, String>,
    /// The parent; `None` if this is not a child saga.
    pub parent: Option<ParentSaga>,
    /// A hash of the input. Distinguishes a repeated start request from a different request with the same id.
    pub input_hash: u64,
    /// Whether the saga is running forward, being compensated, or closed.
    pub phase: SagaPhase,
    /// The index of the current stage: a single step, or several steps that run in parallel.
    pub stage: usize,
    /// Why the saga is paused; `None` if it is not.
    pub pause: Option<PauseCause>,
    /// When the saga was last paused.
    pub paused_ms: u64,
    /// Why the saga was terminated or compensated, or is being compensated. Empty for all other sagas.
    pub reason: String,
    /// When the saga times out, unless its pivot is done by then.
    pub deadline_ms: Option<u64>,
    /// The states of the steps, in the order of the definition.
    pub steps: Vec<StepState>,
    /// The last fencing token that was issued.
    pub fence: u64,
    pub history_len: u64,
    pub input_bytes: u64,
    /// Signals that no step has consumed yet, in the order of arrival.
    pub signals: Vec<Signal>,
    /// The idempotency keys of the most recent signals and other requests.
    pub seen_requests: Vec<u128>,
    /// Messages to other sagas that have not been delivered yet.
    pub outbox: Vec<OutboxEntry>,
    /// The id of the last message that was added to the outbox.
    pub last_message_id: u64,
    /// What makes the idempotency keys of the saga's tasks unique.
    pub key_scope: KeyScope,
    /// How many child sagas a step has started, by the step's index.
    pub started_children: BTreeMap<usize, u32>,
}

kvorum_types::stored!(SagaState from SagaStateV1);

impl SagaState {
    pub fn is_closed(&self) -> bool {
        matches!(self.phase, SagaPhase::Closed { .. })
    }

    /// Returns how the saga ended; `None` if it has not.
    pub fn outcome(&self) -> Option<SagaOutcome> {
        match self.phase {
            SagaPhase::Closed { outcome } => Some(outcome),
            SagaPhase::Forward | SagaPhase::Halting { .. } | SagaPhase::Compensating { .. } => None,
        }
    }

    /// Returns the saga's status for lists and filters.
    pub fn status(&self) -> SagaStatus {
        match self.phase {
            SagaPhase::Closed { outcome } => match outcome {
                SagaOutcome::Completed => SagaStatus::Completed,
                SagaOutcome::Compensated => SagaStatus::Compensated,
                SagaOutcome::Cancelled => SagaStatus::Cancelled,
                SagaOutcome::Terminated => SagaStatus::Terminated,
            },
            _ if self.pause.is_some() => SagaStatus::Paused,
            SagaPhase::Forward => SagaStatus::Running,
            SagaPhase::Halting { .. } | SagaPhase::Compensating { .. } => SagaStatus::Compensating,
        }
    }

    /// Returns a task; `None` if the saga has no such step.
    pub fn task(&self, task: TaskRef) -> Option<&TaskState> {
        self.steps.get(task.step).map(|step| step.task(task.kind))
    }

    /// Copies lease extensions from `before`, the previous state in memory. Call this on a state that was
    /// read from the store, because heartbeats extend leases only in memory.
    pub fn copy_leases_from(&mut self, before: &Self) {
        for (step, known) in self.steps.iter_mut().zip(&before.steps) {
            for kind in TaskKind::ALL {
                let known = known.task(kind);
                let task = step.task_mut(kind);
                if task.status == TaskStatus::Running && task.fence == known.fence {
                    task.due_ms = task.due_ms.max(known.due_ms);
                }
            }
        }
    }

    pub(super) fn task_mut(&mut self, task: TaskRef) -> Option<&mut TaskState> {
        self.steps
            .get_mut(task.step)
            .map(|step| step.task_mut(task.kind))
    }

    /// Returns the total size of the input and the step outputs.
    pub fn payload_bytes(&self) -> u64 {
        self.steps
            .iter()
            .map(|step| step.output_bytes)
            .fold(self.input_bytes, u64::saturating_add)
    }

    /// Returns the total size of the input, the step outputs and the signals that no step has consumed yet.
    pub fn carried_bytes(&self) -> u64 {
        let signal_bytes: usize = self.signals.iter().map(|signal| signal.payload.len()).sum();
        self.payload_bytes() + signal_bytes as u64
    }

    /// Whether the pivot is done, so that the saga can only go forward.
    pub fn is_past_pivot(&self, definition: &Definition) -> bool {
        definition
            .pivot()
            .and_then(|pivot| self.steps.get(pivot))
            .is_some_and(|step| step.action.status == TaskStatus::Done)
    }

    /// Returns the tasks that can be dispatched now. A paused saga has none.
    pub fn ready<'s>(
        &'s self,
        definition: &'s Definition,
    ) -> impl Iterator<Item = (TaskRef, &'s TaskDefinition)> + 's {
        let is_stopped = self.pause.is_some() || self.is_closed();
        let tasks = self
            .all_tasks()
            .filter(move |(_, task)| !is_stopped && task.status == TaskStatus::Ready);
        tasks.filter_map(move |(task_ref, _)| {
            task_definition(definition, task_ref).map(|task| (task_ref, task))
        })
    }

    /// Whether any worker is running a task of the saga.
    pub fn has_running_task(&self, definition: &Definition) -> bool {
        !self.is_closed() && self.running(definition).next().is_some()
    }

    /// Returns the attempts that were dispatched to workers and have not ended, even if the saga has closed.
    pub fn running<'d>(
        &self,
        definition: &'d Definition,
    ) -> impl Iterator<Item = (TaskToken, &'d TaskDefinition)> {
        let running = self
            .all_tasks()
            .filter(|(_, task)| task.status == TaskStatus::Running);
        let tokens = running.map(|(task, state)| TaskToken {
            task,
            fence: state.fence,
        });
        tokens.filter_map(move |token| Some((token, task_definition(definition, token.task)?)))
    }

    pub fn all_tasks(&self) -> impl Iterator<Item = (TaskRef, &TaskState)> {
        self.steps.iter().enumerate().flat_map(|(step, state)| {
            TaskKind::ALL
                .into_iter()
                .map(move |kind| (TaskRef { step, kind }, state.task(kind)))
        })
    }

    /// Returns the next time at which a [`Tick`](super::SagaEvent::Tick) has an effect; `None` if the saga
    /// has no pending timer.
    pub fn next_due_ms(&self, definition: &Definition) -> Option<u64> {
        if self.is_closed() {
            return None;
        }

        // A wait without a timeout has the due time `u64::MAX` and needs no timer.
        let dues = self
            .all_tasks()
            .filter_map(|(task_ref, task)| {
                self.task_due_ms(task, task_definition(definition, task_ref))
            })
            .filter(|due_ms| *due_ms < u64::MAX);
        dues.chain(self.active_deadline_ms(definition)).min()
    }

    /// Returns when a task's timer fires. `worker_task` is the task's definition if workers execute it, and `None` for
    /// a sleep, a signal step or a child saga.
    fn task_due_ms(&self, task: &TaskState, worker_task: Option<&TaskDefinition>) -> Option<u64> {
        // A pause stops all timers, except for the leases of workers.
        let has_lease = task.status == TaskStatus::Running && worker_task.is_some();
        if self.pause.is_some() && !has_lease {
            return None;
        }

        let close_by_ms =
            worker_task.and_then(|worker_task| task.close_by_ms(&worker_task.timeouts));
        match task.status {
            TaskStatus::Running => Some(task.due_ms),
            TaskStatus::Backoff => Some(close_by_ms.unwrap_or(u64::MAX).min(task.due_ms)),
            TaskStatus::Ready => close_by_ms,
            _ => None,
        }
    }

    /// Returns the deadline, provided that the saga can time out in its current state.
    pub(super) fn active_deadline_ms(&self, definition: &Definition) -> Option<u64> {
        let deadline_ms = self.deadline_ms?;
        let can_time_out = self.status() == SagaStatus::Running && !self.is_past_pivot(definition);
        can_time_out.then_some(deadline_ms)
    }
}

/// Returns the definition of a task that workers execute. `None` for sleeps, signals and child sagas, which
/// are not sent to workers, and for tasks that are not in the saga's definition.
pub fn task_definition(definition: &Definition, task: TaskRef) -> Option<&TaskDefinition> {
    let step: &StepDefinition = definition.step(task.step)?;
    match task.kind {
        TaskKind::Action => match &step.kind {
            StepKind::Task(action) => Some(action),
            StepKind::Sleep { .. } | StepKind::Signal { .. } | StepKind::Child { .. } => None,
        },
        TaskKind::Compensation => step.compensation.as_ref(),
        TaskKind::Check => step.check.as_ref(),
    }
}

/// A signal sent to a saga.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Signal {
    /// The idempotency key: a signal that arrives again under the same id is ignored.
    pub id: u128,
    /// The name that a signal step waits for.
    pub name: String,
    /// The data, which becomes the output of the signal step.
    pub payload: Bytes,
}
