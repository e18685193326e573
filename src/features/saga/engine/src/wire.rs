//! Conversions of sagas to protobuf messages.

use crate::cached::{CachedSaga, Payloads};
use kvorum_protocol::convert::failure_to_proto;
use kvorum_protocol::v1;
use kvorum_saga_core::{
    Definition, HistoryEntry, HistoryEntryKind, PauseCause, SagaState, Schedule, ScheduleSpec,
    StepKind, StepState, TaskKind, TaskRef, TaskState, TaskStatus, TaskToken, task_definition,
};
use kvorum_types::Timestamp;

/// Builds the message that dispatches a task to its worker. Returns `None` if the task doesn't exist.
pub(super) fn task_to_proto(
    saga: &CachedSaga,
    task_ref: TaskRef,
    now_ms: u64,
    dispatched_ts: Timestamp,
) -> Option<v1::SagaTask> {
    let CachedSaga {
        id,
        definition,
        state,
        payloads,
        ..
    } = saga;
    let step = definition.step(task_ref.step)?;
    let call = task_definition(definition, task_ref)?;
    let task = state.task(task_ref)?;
    let outputs = payloads.outputs.iter().filter_map(|(number, output)| {
        let is_done = state.steps.get(*number)?.action.status == TaskStatus::Done;
        if !is_done {
            return None;
        }
        Some((definition.step(*number)?.name.clone(), output.clone()))
    });
    Some(v1::SagaTask {
        token: TaskToken {
            task: task_ref,
            fence: task.fence,
        }
        .to_text(id),
        saga_id: id.to_owned(),
        saga: state.name.clone(),
        version: state.version,
        step: step.name.clone(),
        kind: task_ref.kind.name().to_owned(),
        handler: call.handler.clone(),
        is_txn: call.is_txn,
        attempt: task.attempts,
        fencing_token: task.fence,
        input: payloads.input.clone(),
        outputs: outputs.collect(),
        lease_ms: task
            .started_ms
            .saturating_add(call.timeouts.start_to_close_ms)
            .saturating_sub(now_ms),
        heartbeat_ms: call.timeouts.heartbeat_ms.unwrap_or_default(),
        idempotency_key: state.idempotency_key(id, task_ref.step, &step.name, task_ref.kind),
        queue: call.queue.clone(),
        lease_ts: dispatched_ts.0,
    })
}

/// Converts a saga with its steps. Includes the saga's input and outputs if `payloads` is given.
pub(super) fn view_to_proto(
    id: &str,
    definition: &Definition,
    state: &SagaState,
    payloads: Option<&Payloads>,
    now_ms: u64,
) -> v1::SagaView {
    let mut steps = Vec::new();
    for (number, (step, tasks)) in definition.steps().iter().zip(&state.steps).enumerate() {
        // After a reset, the row with the step's old output still exists, so check that the step is done.
        let output = match payloads {
            Some(payloads) if tasks.action.status == TaskStatus::Done => {
                payloads.outputs.get(&number).cloned()
            }
            _ => None,
        };
        steps.push(v1::SagaStepView {
            name: step.name.clone(),
            step_type: step_kind_name(&step.kind).to_owned(),
            stage: step.stage as u32,
            is_pivot: step.is_pivot,
            action: Some(task_view(&tasks.action)),
            compensation: step
                .compensation
                .is_some()
                .then(|| task_view(&tasks.compensation)),
            check: step.check.is_some().then(|| task_view(&tasks.check)),
            output,
        });
    }
    v1::SagaView {
        steps,
        input: payloads.map(|payloads| payloads.input.clone()),
        ..summary_to_proto(id, definition, state, now_ms)
    }
}

/// Converts a saga without its steps, for lists of sagas.
pub(super) fn summary_to_proto(
    id: &str,
    definition: &Definition,
    state: &SagaState,
    now_ms: u64,
) -> v1::SagaView {
    v1::SagaView {
        id: id.to_owned(),
        name: state.name.clone(),
        version: state.version,
        status: state.status().name().to_owned(),
        created_unix_ms: state.created_ms,
        closed_unix_ms: state.closed_ms,
        reason: reason(definition, state),
        priority: u32::from(state.priority),
        attributes: state.attributes.clone().into_iter().collect(),
        parent: state
            .parent
            .as_ref()
            .map(|parent| parent.id.clone())
            .unwrap_or_default(),
        active_steps: open_steps(definition, state),
        signals: state
            .signals
            .iter()
            .map(|signal| signal.name.clone())
            .collect(),
        now_unix_ms: now_ms,
        ..v1::SagaView::default()
    }
}

/// Returns why a saga is paused. If it isn't paused, returns why it was compensated or terminated, or an
/// empty string.
fn reason(definition: &Definition, state: &SagaState) -> String {
    let name = |step: usize| definition.step(step).map_or("?", |step| step.name.as_str());
    let failure = |step: usize| {
        let tasks = state.steps.get(step)?;
        for task in [&tasks.compensation, &tasks.action] {
            if task.status == TaskStatus::Failed
                && let Some(failure) = &task.failure
            {
                return Some(failure.message.clone());
            }
        }
        None
    };
    match &state.pause {
        None => state.reason.clone(),
        Some(PauseCause::Requested { reason }) => reason.clone(),
        Some(PauseCause::TaskFailed { step }) => format!(
            "step {} has failed permanently: {}; fix the cause and `retry` it, or `resolve` it",
            name(*step),
            failure(*step).unwrap_or_default()
        ),
        Some(PauseCause::PivotUnknown { step }) => {
            format!(
                "it is unknown whether the pivot {} took effect: find out, then `resolve` it",
                name(*step)
            )
        }
    }
}

/// Returns the names of the steps that are ready, running, or waiting for a retry.
pub(super) fn open_steps(definition: &Definition, state: &SagaState) -> Vec<String> {
    if state.is_closed() {
        return Vec::new();
    }
    let is_open = |tasks: &StepState| TaskKind::ALL.iter().any(|kind| tasks.task(*kind).is_open());
    let steps = definition.steps().iter().zip(&state.steps);
    let open = steps.filter(|(_, tasks)| is_open(tasks));
    open.map(|(step, _)| step.name.clone()).collect()
}

fn step_kind_name(work: &StepKind) -> &'static str {
    match work {
        StepKind::Task(call) if call.is_txn => "txn",
        StepKind::Task(_) => "activity",
        StepKind::Sleep { .. } => "sleep",
        StepKind::Signal { .. } => "signal",
        StepKind::Child { .. } => "child",
    }
}

fn task_view(task: &TaskState) -> v1::SagaTaskView {
    let has_due =
        matches!(task.status, TaskStatus::Running | TaskStatus::Backoff) && task.due_ms < u64::MAX;
    v1::SagaTaskView {
        status: task.status.name().to_owned(),
        attempts: task.attempts,
        worker: task.worker.clone(),
        failure: task.failure.clone().map(failure_to_proto),
        due_unix_ms: if has_due { task.due_ms } else { 0 },
        started_unix_ms: task.started_ms,
        outcome_unknown: task.outcome_unknown,
    }
}

pub(super) fn record_to_proto(
    number: u64,
    definition: &Definition,
    record: HistoryEntry,
) -> v1::SagaHistoryEntry {
    let step = record.step.and_then(|step| definition.step(step));
    let text = history_text(record.kind);
    v1::SagaHistoryEntry {
        number,
        at_unix_ms: record.at_ms,
        step: step.map(|step| step.name.clone()).unwrap_or_default(),
        event: text.event.to_owned(),
        kind: text.task.map(TaskKind::name).unwrap_or_default().to_owned(),
        attempt: text.attempt,
        detail: text.detail,
    }
}

/// How the history shows an event.
struct HistoryText {
    event: &'static str,
    /// `None` if the event is not about a task.
    task: Option<TaskKind>,
    /// 0 if the event is not about one attempt.
    attempt: u32,
    detail: String,
}

fn history_text(what: HistoryEntryKind) -> HistoryText {
    let with_detail = |event: &'static str, detail: String| HistoryText {
        event,
        task: None,
        attempt: 0,
        detail,
    };
    let plain = |event: &'static str| with_detail(event, String::new());
    let of_task = |event: &'static str, kind: TaskKind, attempt: u32, detail: String| HistoryText {
        event,
        task: Some(kind),
        attempt,
        detail,
    };
    match what {
        HistoryEntryKind::Started => plain("started"),
        HistoryEntryKind::Waiting => plain("waiting"),
        HistoryEntryKind::Dispatched {
            kind,
            attempt,
            worker,
        } => of_task("dispatched", kind, attempt, worker),
        HistoryEntryKind::Returned { kind } => of_task("returned", kind, 0, String::new()),
        HistoryEntryKind::Completed { kind, attempt } => {
            of_task("completed", kind, attempt, String::new())
        }
        HistoryEntryKind::AttemptFailed {
            kind,
            attempt,
            failure,
            backoff_ms,
        } => {
            let detail = format!("{}; next attempt in {backoff_ms} ms", failure.message);
            of_task("attempt_failed", kind, attempt, detail)
        }
        HistoryEntryKind::Failed {
            kind,
            attempts,
            failure,
        } => of_task("failed", kind, attempts, failure.message),
        HistoryEntryKind::Withdrawn { kind } => of_task("withdrawn", kind, 0, String::new()),
        HistoryEntryKind::Signalled { name } => with_detail("signalled", name),
        HistoryEntryKind::Compensating { reason } => with_detail("compensating", reason),
        HistoryEntryKind::CancelRequested { reason } => with_detail("cancel_requested", reason),
        HistoryEntryKind::TooLateToCompensate => plain("too_late_to_compensate"),
        HistoryEntryKind::TimedOut => plain("timed_out"),
        HistoryEntryKind::Paused { reason } => with_detail("paused", reason),
        HistoryEntryKind::Resumed => plain("resumed"),
        HistoryEntryKind::RetryRequested => plain("retry_requested"),
        HistoryEntryKind::Resolved { is_done } => with_detail(
            "resolved",
            if is_done { "done" } else { "not done" }.to_owned(),
        ),
        HistoryEntryKind::ResetRequested => plain("reset_requested"),
        HistoryEntryKind::ResetCompleted => plain("reset_completed"),
        HistoryEntryKind::OutputOmitted { size_bytes } => {
            with_detail("output_omitted", format!("{size_bytes} bytes"))
        }
        HistoryEntryKind::ChildClosed { outcome } => {
            with_detail("child_closed", outcome.name().to_owned())
        }
        HistoryEntryKind::Closed {
            outcome,
            not_compensated,
        } => {
            let detail = if not_compensated.is_empty() {
                outcome.name().to_owned()
            } else {
                format!(
                    "{}; not compensated: {}",
                    outcome.name(),
                    not_compensated.join(", ")
                )
            };
            with_detail("closed", detail)
        }
    }
}

/// Returns the request that starts a run of a schedule, without the id.
pub(super) fn scheduled_start(spec: &ScheduleSpec) -> v1::SagaStart {
    v1::SagaStart {
        id: String::new(),
        name: spec.saga.clone(),
        version: spec.version,
        input: spec.input.clone(),
        attributes: spec.attributes.clone().into_iter().collect(),
        priority: u32::from(spec.priority),
    }
}

pub(super) fn schedule_to_proto(name: &str, schedule: &Schedule) -> v1::SagaSchedule {
    let spec = &schedule.spec;
    v1::SagaSchedule {
        name: name.to_owned(),
        cron: spec.cron.clone(),
        time_zone: spec.time_zone.clone(),
        start: Some(scheduled_start(spec)),
        overlap: spec.overlap.name().to_owned(),
        paused: spec.is_paused,
        next_unix_ms: if spec.is_paused {
            0
        } else {
            schedule.next_ms.unwrap_or_default()
        },
        last_id: schedule.last_id.clone().unwrap_or_default(),
        runs: schedule.runs,
        skipped: schedule.skipped,
    }
}
