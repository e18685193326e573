//! Formats sagas, their steps and their history as text and as JSON.

use itertools::Itertools;
use serde_json::Value;

use kvorum_command::objects::{ObjectExt, fields};
use kvorum_command::output::{self, Text, time};
use kvorum_definitions::saga::{Definition, StepDefinition, StepKind};
use kvorum_protocol::v1::{SagaDefinition, SagaHistoryEntry, SagaStepView, SagaTaskView, SagaView};

/// The header for the lines of [`list_line`].
pub const LIST_HEADER: &str = "STATUS        STARTED                   SAGA                      ID                        AT";

pub fn list_line(saga: &SagaView) -> String {
    let name = format!("{} v{}", saga.name, saga.version);
    let at = if saga.active_steps.is_empty() {
        saga.reason.clone()
    } else {
        saga.active_steps.join(", ")
    };
    format!(
        "{:<13} {:<25} {name:<25} {:<25} {at}",
        saga.status,
        time(saga.created_unix_ms),
        saga.id
    )
}

/// Formats a saga with its steps. Lines on the left connect parallel steps:
///
/// ```text
///   ✓ flight     done
/// ┌ ✓ hotel      done
/// └ ▸ car        running, attempt 2, by worker-1
///   · payment    idle
/// ```
pub fn diagram(saga: &SagaView) -> Text {
    let mut lines = vec![format!(
        "{}  {} v{}  {}",
        saga.id, saga.name, saga.version, saga.status
    )];
    if !saga.reason.is_empty() {
        lines.push(format!("  {}", saga.reason));
    }
    let ended = match saga.closed_unix_ms {
        0 => String::new(),
        closed => format!(", ended {}", time(closed)),
    };
    lines.push(format!("  started {}{ended}", time(saga.created_unix_ms)));
    if !saga.attributes.is_empty() {
        let attributes = saga
            .attributes
            .iter()
            .map(|(name, value)| format!("{name}={value}"));
        lines.push(format!("  {}", attributes.sorted().join("  ")));
    }
    if !saga.parent.is_empty() {
        lines.push(format!("  child of {}", saga.parent));
    }
    if !saga.signals.is_empty() {
        lines.push(format!("  pending signals: {}", saga.signals.join(", ")));
    }

    let width = saga
        .steps
        .iter()
        .map(|step| step.name.chars().count())
        .max()
        .unwrap_or_default();
    for stage in saga.steps.chunk_by(|one, next| one.stage == next.stage) {
        for (position, step) in stage.iter().enumerate() {
            let bracket = match position {
                _ if stage.len() == 1 => ' ',
                0 => '┌',
                _ if position + 1 == stage.len() => '└',
                _ => '│',
            };
            let line = step_line(step, width, saga.now_unix_ms);
            lines.push(format!("{bracket} {line}"));
        }
    }
    Text::from_iter(lines)
}

fn step_line(step: &SagaStepView, width: usize, now_ms: u64) -> String {
    let action = step.action.clone().unwrap_or_default();
    let undone = step
        .compensation
        .as_ref()
        .filter(|task| task.status != "idle");

    // Once a compensation has started, the mark shows its state instead of that of the action.
    let mark = match undone {
        Some(compensation) => match compensation.status.as_str() {
            "done" => '↶',
            "failed" => '✗',
            _ => '▸',
        },
        None => match action.status.as_str() {
            "done" => '✓',
            "failed" => '✗',
            "running" | "ready" | "backoff" => '▸',
            _ => '·',
        },
    };

    let pivot = if step.is_pivot { " (pivot)" } else { "" };
    let name = format!("{}{pivot}", step.name);
    let mut line = format!(
        "{mark} {name:<width$}  {}",
        task_text(&action, &step.step_type, now_ms),
        width = width + 8
    );
    if let Some(task) = undone {
        line += &format!(" · undo {}", task_text(task, "activity", now_ms));
    }
    if let Some(check) = step.check.as_ref().filter(|task| task.status != "idle") {
        line += &format!(" · check {}", task_text(check, "activity", now_ms));
    }
    line
}

/// Describes the state of a task, such as `running, attempt 2, by worker-1`.
fn task_text(task: &SagaTaskView, step_type: &str, now_ms: u64) -> String {
    // The other types of steps wait for a time, a signal or a child saga.
    let has_worker = matches!(step_type, "activity" | "txn");
    let is_running = task.status == "running";
    let is_done = task.status == "done";

    let mut parts = Vec::new();
    if is_running && !has_worker {
        parts.push(format!("waiting ({step_type})"));
    } else {
        parts.push(task.status.clone());
    }

    let succeeded_at_once = is_done && task.attempts == 1;
    if has_worker && task.attempts > 0 && !succeeded_at_once {
        parts.push(format!("attempt {}", task.attempts));
    }
    if has_worker && is_running {
        parts.push(format!("by {}", task.worker));
    } else if task.due_unix_ms > 0 {
        let left_ms = task.due_unix_ms.saturating_sub(now_ms);
        parts.push(format!("in {}", output::duration(left_ms - left_ms % 100)));
    }

    if !is_done && let Some(failure) = &task.failure {
        parts.push(failure.message.clone());
    }
    if !is_done && task.outcome_unknown {
        parts.push("may have taken effect".to_owned());
    }
    parts.join(", ")
}

fn task_json(task: &SagaTaskView) -> Value {
    let failure = task
        .failure
        .as_ref()
        .map(|failure| fields!(failure => message, kind, is_final, did_nothing));
    fields!(task => status, attempts, worker, due_unix_ms, started_unix_ms, outcome_unknown)
        .with("failure", failure)
}

pub fn saga_json(saga: &SagaView, hex: bool) -> Value {
    let steps = saga.steps.iter().map(|step| {
        fields!(step => name, step_type, stage, is_pivot)
            .with("action", step.action.as_ref().map(task_json))
            .with("compensation", step.compensation.as_ref().map(task_json))
            .with("check", step.check.as_ref().map(task_json))
            .with_some_bytes("output", &step.output, hex)
    });
    fields!(saga => id, name, version, priority, attributes, parent, created_unix_ms)
        .and(fields!(saga => status, reason, active_steps, signals, closed_unix_ms))
        .with_some_bytes("input", &saga.input, hex)
        .with_some(
            "steps",
            (!saga.steps.is_empty()).then(|| steps.collect::<Value>()),
        )
}

pub fn record_line(record: &SagaHistoryEntry) -> String {
    let mut parts = vec![time(record.at_unix_ms)];
    if !record.step.is_empty() {
        parts.push(record.step.clone());
    }
    if !record.kind.is_empty() && record.kind != "action" {
        parts.push(record.kind.clone());
    }
    parts.push(record.event.replace('_', " "));
    if record.attempt > 0 {
        parts.push(format!("(attempt {})", record.attempt));
    }
    if !record.detail.is_empty() {
        parts.push(format!("- {}", record.detail));
    }
    parts.join(" ")
}

pub fn record_json(record: &SagaHistoryEntry) -> Value {
    fields!(record => number, at_unix_ms, step, event, kind, attempt, detail)
}

pub fn definition_json(definition: &SagaDefinition) -> Value {
    let document: Value = serde_json::from_str(&definition.json).unwrap_or_default();
    fields!(definition => name, version, created_ts).with("definition", document)
}

pub fn definitions_table(definitions: &[SagaDefinition]) -> Text {
    let mut table = output::table(&["SAGA", "VERSION", "CREATED_TS"]);
    for definition in definitions {
        table.add_row([
            definition.name.clone(),
            definition.version.to_string(),
            definition.created_ts.to_string(),
        ]);
    }
    table.into()
}

/// Returns one line for each step of a definition.
pub fn outline(definition: &Definition) -> Text {
    definition.steps().iter().map(outline_line).collect()
}

fn outline_line(step: &StepDefinition) -> String {
    let work = match &step.kind {
        StepKind::Task(call) => {
            let kind = if call.is_txn { "txn" } else { "activity" };
            format!("{kind} {} (queue {})", call.handler, call.queue)
        }
        StepKind::Sleep { sleep_ms } => format!("sleep {}", output::duration(*sleep_ms)),
        StepKind::Signal { signal, .. } => format!("signal {signal}"),
        StepKind::Child { saga, .. } => format!("child saga {saga}"),
    };

    let mut line = format!("  {} {}: {work}", step.stage + 1, step.name);
    if step.is_pivot {
        line += ", the pivot";
    }
    if let Some(call) = &step.compensation {
        line += &format!(", compensated by {}", call.handler);
    }
    line
}
