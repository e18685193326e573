//! The state and the history of a saga.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::decode::{each, if_set, variant};
use kvorum_definitions::saga::{Failure, SagaStatus, TaskKind, TaskStatus};
use kvorum_protocol::{convert, v1};
use kvorum_types::Result;

/// The state of a saga.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct SagaView {
    /// The saga's id.
    pub id: String,
    /// The name of the definition.
    pub name: String,
    /// The version of the definition.
    pub version: u32,
    /// The saga's status.
    pub status: SagaStatus,
    /// Why the saga is compensating, paused or ended. May be empty.
    pub reason: String,
    /// When the saga was started.
    pub created_unix_ms: u64,
    /// When the saga ended.
    pub closed_unix_ms: Option<u64>,
    /// When this state was read. Compare the other times with this one, not with a local clock.
    pub now_unix_ms: u64,
    /// The priority from 0 to 9.
    pub priority: u32,
    /// The attributes for searching.
    pub attributes: BTreeMap<String, String>,
    /// The id of the saga that started this one as a step.
    pub parent: Option<String>,
    /// The input. `None` in lists.
    pub input: Option<Bytes>,
    /// The steps. Empty in lists.
    pub steps: Vec<SagaStepView>,
    /// The names of the steps that are ready, running or waiting.
    pub active_steps: Vec<String>,
    /// The names of the received signals that no step has consumed yet.
    pub signals: Vec<String>,
}

/// The state of a step.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct SagaStepView {
    /// The step's name.
    pub name: String,
    /// The stage, starting at 0. Steps of the same stage run in parallel.
    pub stage: u32,
    /// Whether the saga can no longer be compensated once this step is done.
    pub is_pivot: bool,
    /// The step's own work.
    pub action: SagaTaskView,
    /// The compensation, if the step has one.
    pub compensation: Option<SagaTaskView>,
    /// The check, if the step has one.
    pub check: Option<SagaTaskView>,
    /// The output, once there is one.
    pub output: Option<Bytes>,
}

/// The state of a step's action, compensation or check.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct SagaTaskView {
    /// The task's status.
    pub status: TaskStatus,
    /// The number of attempts, including the running one.
    pub attempts: u32,
    /// The worker of the latest attempt.
    pub worker: Option<String>,
    /// The failure of the last unsuccessful attempt.
    pub failure: Option<Failure>,
    /// When the task was last dispatched.
    pub started_unix_ms: Option<u64>,
    /// When the running attempt times out, or when the next attempt is due.
    pub due_unix_ms: Option<u64>,
    /// Whether an attempt ended with an unknown outcome, so that it may have taken effect.
    pub outcome_unknown: bool,
}

/// An entry in the history of a saga.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct SagaHistoryEntry {
    /// The position in the history, starting at 0.
    pub number: u64,
    /// When the event happened.
    pub at_unix_ms: u64,
    /// The name of the event, such as `started`, `dispatched` or `attempt_failed`.
    pub event: String,
    /// The step. `None` for events of the whole saga.
    pub step: Option<String>,
    /// The step's task, for events of a task.
    pub kind: Option<TaskKind>,
    /// The number of the attempt, for events of an attempt.
    pub attempt: Option<u32>,
    /// More information, such as the worker or the reason.
    pub detail: String,
}

impl SagaView {
    pub(super) fn decode(saga: v1::SagaView) -> Result<Self> {
        Ok(Self {
            status: variant(&saga.status, SagaStatus::from_name)?,
            attributes: saga.attributes.into_iter().collect(),
            steps: each(saga.steps, step)?,
            id: saga.id,
            name: saga.name,
            version: saga.version,
            reason: saga.reason,
            created_unix_ms: saga.created_unix_ms,
            closed_unix_ms: if_set(saga.closed_unix_ms),
            now_unix_ms: saga.now_unix_ms,
            priority: saga.priority,
            parent: if_set(saga.parent),
            input: saga.input,
            active_steps: saga.active_steps,
            signals: saga.signals,
        })
    }
}

fn step(step: v1::SagaStepView) -> Result<SagaStepView> {
    Ok(SagaStepView {
        name: step.name,
        stage: step.stage,
        is_pivot: step.is_pivot,
        action: task(step.action.unwrap_or_default())?,
        compensation: step.compensation.map(task).transpose()?,
        check: step.check.map(task).transpose()?,
        output: step.output,
    })
}

fn task(task: v1::SagaTaskView) -> Result<SagaTaskView> {
    Ok(SagaTaskView {
        status: variant(&task.status, TaskStatus::from_name)?,
        failure: task.failure.map(convert::failure_from_proto),
        attempts: task.attempts,
        worker: if_set(task.worker),
        started_unix_ms: if_set(task.started_unix_ms),
        due_unix_ms: if_set(task.due_unix_ms),
        outcome_unknown: task.outcome_unknown,
    })
}

impl SagaHistoryEntry {
    pub(super) fn decode(entry: v1::SagaHistoryEntry) -> Result<Self> {
        Ok(Self {
            kind: if_set(entry.kind)
                .map(|kind| variant(&kind, TaskKind::from_name))
                .transpose()?,
            number: entry.number,
            at_unix_ms: entry.at_unix_ms,
            event: entry.event,
            step: if_set(entry.step),
            attempt: if_set(entry.attempt),
            detail: entry.detail,
        })
    }
}
