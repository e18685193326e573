//! A compact notation for sagas and events in tests, and the formatting of their effects.

use std::error::Error;
use std::fmt::Write as _;

use bytes::Bytes;

use super::machine::Machine;
use crate::{
    AfterCompensation, CompensationOrder, Definition, Failure, HistoryEntry, HistoryEntryKind,
    OutboxEntry, PauseCause, Saga, SagaChange, SagaEvent, SagaMessage, SagaOutcome, SagaPhase,
    SagaSpec, SagaState, Signal, Step, TaskKind, TaskRef, TaskSpec, TaskStatus, TaskToken,
};

pub(super) type ParseResult<T> = Result<T, Box<dyn Error>>;

/// Parses a saga definition. Each string is a stage, in which `|` separates parallel steps. The strings
/// `timeout=MS` and `parallel` (for parallel compensation) are not stages, but options of the saga. For
/// example, these strings define a saga with a timeout and two stages:
///
/// ```text
/// "timeout=500" "flight undo tries=3" "hotel | car lease=100"
/// ```
pub(super) fn spec(groups: &[&str]) -> ParseResult<SagaSpec> {
    let mut spec = Saga::define("trip", 1);
    for group in groups {
        if let Some(timeout_ms) = group.strip_prefix("timeout=") {
            spec = spec.timeout_ms(timeout_ms.parse()?);
        } else if *group == "parallel" {
            spec = spec.compensation_order(CompensationOrder::Parallel);
        } else if group.contains('|') {
            let steps: Vec<Step> = group.split('|').map(step).collect::<ParseResult<_>>()?;
            spec = spec.parallel(steps);
        } else {
            spec = spec.step(step(group)?);
        }
    }
    Ok(spec)
}

/// Parses a step: its name, then its kind and options. Retry and timeout options after `undo` apply to the
/// compensation, and those after `check` apply to the check.
fn step(text: &str) -> ParseResult<Step> {
    let mut words = text.split_whitespace();
    let name = words.next().ok_or("a step has a name")?;
    let mut step = Step::activity(name);
    let mut current = "action";
    let mut undo = TaskSpec::default();
    let mut check = TaskSpec::default();
    for word in words {
        let (key, value) = word.split_once('=').unwrap_or((word, ""));
        let (retry, timeouts) = match current {
            "undo" => (&mut undo.retry, &mut undo.timeouts),
            "check" => (&mut check.retry, &mut check.timeouts),
            _ => (&mut step.retry, &mut step.timeouts),
        };
        match key {
            "tries" => retry.get_or_insert_default().max_attempts = value.parse()?,
            "pause" => retry.get_or_insert_default().initial_ms = value.parse()?,
            "factor" => retry.get_or_insert_default().factor_percent = value.parse()?,
            "max" => retry.get_or_insert_default().max_ms = value.parse()?,
            "final" => retry
                .get_or_insert_default()
                .final_kinds
                .push(value.to_owned()),
            "lease" => timeouts.get_or_insert_default().start_to_close_ms = value.parse()?,
            "heartbeat" => timeouts.get_or_insert_default().heartbeat_ms = Some(value.parse()?),
            "within" => {
                timeouts.get_or_insert_default().schedule_to_close_ms = Some(value.parse()?)
            }
            "txn" => {
                step = Step {
                    retry: step.retry,
                    timeouts: step.timeouts,
                    ..Step::txn(name)
                }
            }
            "sleep" => step = Step::sleep_ms(name, value.parse()?),
            "signal" => step = Step::signal(name, value),
            "wait" => step = step.timeout_ms(value.parse()?),
            "child" => step = Step::child(name, value),
            "pivot" => step = step.pivot(),
            "undo" => (current, undo.activity) = ("undo", Some(format!("undo-{name}"))),
            "undo-txn" => (current, undo.txn) = ("undo", Some(format!("undo-{name}"))),
            "check" => (current, check.activity) = ("check", Some(format!("check-{name}"))),
            word => return Err(format!("unknown option {word} of a step").into()),
        }
    }
    step.compensation = (undo != TaskSpec::default()).then_some(undo);
    step.check = (check != TaskSpec::default()).then_some(check);
    Ok(step)
}

/// Parses a task: `STEP`, `STEP.undo` or `STEP.check`.
fn task(definition: &Definition, text: &str) -> ParseResult<TaskRef> {
    let (name, kind) = match text.split_once('.') {
        None => (text, TaskKind::Action),
        Some((name, "undo")) => (name, TaskKind::Compensation),
        Some((name, "check")) => (name, TaskKind::Check),
        Some(_) => return Err(format!("{text} is not a task").into()),
    };
    Ok(TaskRef {
        step: step_of(definition, name)?,
        kind,
    })
}

/// Returns the index of the step with the given name. The name `nowhere` stands for a step that does not
/// exist.
fn step_of(definition: &Definition, name: &str) -> ParseResult<usize> {
    match name {
        "nowhere" => Ok(99),
        _ => Ok(definition
            .find(name)
            .ok_or_else(|| format!("no step {name}"))?),
    }
}

/// Parses a token: `TASK` for the task's last attempt, or `TASK@FENCE`.
fn token(machine: &Machine, text: &str) -> ParseResult<TaskToken> {
    let (name, fence) = text
        .split_once('@')
        .map_or((text, None), |(name, fence)| (name, Some(fence)));
    let task = task(&machine.definition, name)?;
    let last = machine.state.task(task).map_or(0, |task| task.fence);
    Ok(TaskToken {
        task,
        fence: fence.map_or(Ok(last), str::parse)?,
    })
}

pub(super) fn outcome(name: &str) -> ParseResult<SagaOutcome> {
    let found = SagaOutcome::ALL
        .into_iter()
        .find(|outcome| outcome.name() == name);
    Ok(found.ok_or_else(|| format!("no outcome {name}"))?)
}

/// Parses an event: its name, its subject, and `key=value` options.
pub(super) fn event(machine: &Machine, words: &[&str]) -> ParseResult<SagaEvent> {
    let definition = &machine.definition;
    let key = |key: &str| {
        words.iter().find_map(|word| {
            word.strip_prefix(key)
                .and_then(|word| word.strip_prefix('='))
        })
    };
    let has = |flag: &str| words.contains(&flag);
    let name = *words.first().ok_or("no event")?;
    let subject = || {
        words
            .get(1)
            .copied()
            .ok_or_else(|| format!("{name} needs an argument"))
    };
    let text = |word: &str| key(word).unwrap_or_default();
    let reason = words.get(1).copied().unwrap_or("why-not").to_owned();
    Ok(match name {
        "dispatch" => SagaEvent::Dispatch {
            task: task(definition, subject()?)?,
            worker: words.get(2).copied().unwrap_or("w").to_owned(),
        },
        "return" => SagaEvent::Return {
            token: token(machine, subject()?)?,
        },
        "complete" | "commit" => SagaEvent::Complete {
            token: token(machine, subject()?)?,
            output: Bytes::copy_from_slice(text("output").as_bytes()),
            is_committed: name == "commit",
        },
        "fail" => {
            let failure = Failure {
                message: key("why").unwrap_or("broken").to_owned(),
                kind: text("kind").to_owned(),
                is_final: has("final"),
                did_nothing: has("nothing"),
            };
            SagaEvent::Fail {
                token: token(machine, subject()?)?,
                failure,
            }
        }
        "heartbeat" => SagaEvent::Heartbeat {
            token: token(machine, subject()?)?,
        },
        "tick" => SagaEvent::Tick,
        "signal" => SagaEvent::Signal(Signal {
            id: key("id").unwrap_or("1").parse()?,
            name: subject()?.to_owned(),
            payload: Bytes::copy_from_slice(text("payload").as_bytes()),
        }),
        "cancel" => SagaEvent::Cancel { reason },
        "terminate" => SagaEvent::Terminate { reason },
        "pause" => SagaEvent::Pause { reason },
        "resume" => SagaEvent::Resume,
        "retry" => SagaEvent::Retry {
            step: words
                .get(1)
                .map(|name| step_of(definition, name))
                .transpose()?,
        },
        "resolve" => SagaEvent::Resolve {
            step: step_of(definition, subject()?)?,
            is_done: !has("undone"),
        },
        "reset" => SagaEvent::Reset {
            step: step_of(definition, subject()?)?,
        },
        "once" => SagaEvent::Once {
            request_id: subject()?.parse()?,
            event: Box::new(event(machine, words.get(2..).unwrap_or_default())?),
        },
        "child" => SagaEvent::ChildClosed {
            token: token(machine, subject()?)?,
            created_ms: key("of").map_or(Ok(machine.state.created_ms), str::parse)?,
            outcome: outcome(words.get(2).copied().unwrap_or("completed"))?,
            output: Bytes::copy_from_slice(text("output").as_bytes()),
        },
        "delivered" => SagaEvent::MessageDelivered {
            id: subject()?.parse()?,
        },
        "takeover" => SagaEvent::TakenOver,
        "committed" => SagaEvent::StartCommitted,
        name => return Err(format!("no event {name}").into()),
    })
}

fn step_name(definition: &Definition, step: usize) -> &str {
    definition.step(step).map_or("?", |step| &step.name)
}

pub(super) fn show_task(definition: &Definition, at: TaskRef) -> String {
    let kind = match at.kind {
        TaskKind::Action => "",
        TaskKind::Compensation => ".undo",
        TaskKind::Check => ".check",
    };
    format!("{}{kind}", step_name(definition, at.step))
}

fn show_failure(failure: &Failure) -> String {
    let mut out = format!("{:?}", failure.message);
    if !failure.kind.is_empty() {
        write!(out, " kind {}", failure.kind).expect("writes to a string");
    }
    if failure.is_final {
        out.push_str(" final");
    }
    if failure.did_nothing {
        out.push_str(" did nothing");
    }
    out
}

pub(super) fn show_record(definition: &Definition, record: &HistoryEntry) -> String {
    let of = |kind: &TaskKind| {
        show_task(
            definition,
            TaskRef {
                step: record.step.unwrap_or(99),
                kind: *kind,
            },
        )
    };
    let step = record.step.map_or(String::new(), |step| {
        format!("{} ", step_name(definition, step))
    });
    match &record.kind {
        HistoryEntryKind::Started => "started".to_owned(),
        HistoryEntryKind::Waiting => format!("{step}waits"),
        HistoryEntryKind::Dispatched {
            kind,
            attempt,
            worker,
        } => {
            format!("{} dispatched to {worker}, attempt {attempt}", of(kind))
        }
        HistoryEntryKind::Returned { kind } => format!("{} returned", of(kind)),
        HistoryEntryKind::Completed { kind, attempt } => {
            format!("{} completed by attempt {attempt}", of(kind))
        }
        HistoryEntryKind::AttemptFailed {
            kind,
            attempt,
            failure,
            backoff_ms,
        } => {
            format!(
                "{} attempt {attempt} failed: {}; backoff {backoff_ms} ms",
                of(kind),
                show_failure(failure)
            )
        }
        HistoryEntryKind::Failed {
            kind,
            attempts,
            failure,
        } => {
            format!(
                "{} failed permanently after {attempts} attempts: {}",
                of(kind),
                show_failure(failure)
            )
        }
        HistoryEntryKind::Withdrawn { kind } => format!("{} withdrawn", of(kind)),
        HistoryEntryKind::Signalled { name } => format!("signal {name} received"),
        HistoryEntryKind::Compensating { reason } => format!("compensating: {reason}"),
        HistoryEntryKind::CancelRequested { reason } => format!("cancel requested: {reason}"),
        HistoryEntryKind::TooLateToCompensate => format!("{step}completed, too late to compensate"),
        HistoryEntryKind::TimedOut => "timed out".to_owned(),
        HistoryEntryKind::Paused { reason } => format!("paused: {reason}"),
        HistoryEntryKind::Resumed => "resumed".to_owned(),
        HistoryEntryKind::RetryRequested => format!("{step}retry requested"),
        HistoryEntryKind::Resolved { is_done } => format!("{step}resolved, done: {is_done}"),
        HistoryEntryKind::ResetRequested => format!("{step}reset requested"),
        HistoryEntryKind::ResetCompleted => format!("reset to {step}completed"),
        HistoryEntryKind::OutputOmitted { size_bytes } => format!("{step}omitted {size_bytes}"),
        HistoryEntryKind::ChildClosed { outcome } => format!("{step}child {}", outcome.name()),
        HistoryEntryKind::Closed {
            outcome,
            not_compensated,
        } => {
            format!(
                "closed {}, not compensated {not_compensated:?}",
                outcome.name()
            )
        }
    }
}

pub(super) fn show_tasks(
    definition: &Definition,
    state: &SagaState,
    old: Option<&SagaState>,
) -> String {
    let mut out = Vec::new();
    for step in 0..state.steps.len() {
        for kind in TaskKind::ALL {
            let at = TaskRef { step, kind };
            let task = state.task(at);
            let before = old.and_then(|old| old.task(at));
            let Some(task) = task.filter(|task| {
                Some(*task) != before && (task.status != TaskStatus::Idle || before.is_some())
            }) else {
                continue;
            };
            let mut shown = format!("{}={}", show_task(definition, at), task.status.name());
            if task.fence > 0 && task.status == TaskStatus::Running {
                write!(shown, "@{}", task.fence).expect("writes to a string");
            }
            if task.outcome_unknown {
                shown.push('?');
            }
            out.push(shown);
        }
    }
    out.join(" ")
}

fn show_then(then: AfterCompensation) -> String {
    match then {
        AfterCompensation::Fail => "to fail".to_owned(),
        AfterCompensation::Cancel => "to cancel".to_owned(),
        AfterCompensation::Reset { stage } => format!("to reset to stage {stage}"),
    }
}

pub(super) fn show_phase(definition: &Definition, state: &SagaState) -> String {
    let phase = match state.phase {
        SagaPhase::Forward => "forward".to_owned(),
        SagaPhase::Halting { then } => format!("halting {}", show_then(then)),
        SagaPhase::Compensating { then } => format!("compensating {}", show_then(then)),
        SagaPhase::Closed { outcome } => return format!("closed {}", outcome.name()),
    };
    let pause = match &state.pause {
        None => String::new(),
        Some(PauseCause::Requested { reason }) => format!(", paused by {reason}"),
        Some(PauseCause::TaskFailed { step }) => {
            format!(", task failed {}", step_name(definition, *step))
        }
        Some(PauseCause::PivotUnknown { step }) => {
            format!(", pivot unknown {}", step_name(definition, *step))
        }
    };
    format!("{phase}, stage {}{pause}", state.stage)
}

fn show_message(definition: &Definition, entry: &OutboxEntry) -> String {
    let (name, token) = match &entry.message {
        SagaMessage::StartChild { token } => ("start", Some(token)),
        SagaMessage::CancelChild { token } => ("cancel", Some(token)),
        SagaMessage::TerminateChild { token } => ("terminate", Some(token)),
        SagaMessage::NotifyParent => ("notify parent", None),
    };
    let child = token.map_or(String::new(), |token| {
        format!(" {}@{}", show_task(definition, token.task), token.fence)
    });
    format!("{}:{name}{child}", entry.id)
}

pub(super) fn show(definition: &Definition, state: &SagaState, change: &SagaChange) -> String {
    let mut out = String::new();
    for record in &change.history {
        writeln!(out, "{}", show_record(definition, record)).expect("writes to a string");
    }
    for (step, output) in &change.outputs {
        writeln!(
            out,
            "{} output \"{}\"",
            step_name(definition, *step),
            output.escape_ascii()
        )
        .expect("writes to a string");
    }
    write!(
        out,
        "= {}: {}",
        show_phase(definition, state),
        show_tasks(definition, state, None)
    )
    .expect("writes to a string");
    let ready: Vec<_> = state
        .ready(definition)
        .map(|(at, _)| show_task(definition, at))
        .collect();
    let outbox: Vec<_> = state
        .outbox
        .iter()
        .map(|entry| show_message(definition, entry))
        .collect();
    for (name, list) in [("ready", ready), ("outbox", outbox)] {
        if !list.is_empty() {
            write!(out, "; {name} {}", list.join(" ")).expect("writes to a string");
        }
    }
    if let Some(due_ms) = state.next_due_ms(definition) {
        write!(out, "; due {due_ms}").expect("writes to a string");
    }
    if !change.must_store {
        out.push_str("; not stored");
    }
    out
}
