//! Formats operations and values for the report.

use crate::history::saga::{SagaValue, TaskAttempt};
use crate::history::{ClientCall, MicroOp, OpType, OpValue, ReadValue, RecordedEvent};

/// The number of characters after which values are truncated.
const VALUE_CHARS: usize = 160;

pub(super) fn escaped(text: &str) -> String {
    let mut escaped_text = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            '&' => escaped_text.push_str("&amp;"),
            '<' => escaped_text.push_str("&lt;"),
            '>' => escaped_text.push_str("&gt;"),
            '"' => escaped_text.push_str("&quot;"),
            other => escaped_text.push(other),
        }
    }
    escaped_text
}

pub(super) fn shortened(text: &str, max_chars: usize) -> String {
    match text.char_indices().nth(max_chars) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Adds a line of text to an SVG image. `y` is its baseline.
pub(super) fn label(svg: &mut String, class: &str, x: f64, y: f64, text: &str) {
    super::put(
        svg,
        format_args!(
            "<text class=\"{class}\" x=\"{x}\" y=\"{y}\">{}</text>",
            escaped(text)
        ),
    );
}

/// Converts a time from nanoseconds to seconds, with three decimal places.
pub(super) fn seconds(ns: u64) -> String {
    format!("{:.3}", ns as f64 / 1e9)
}

/// Returns the CSS class of an outcome: `o`, `f` or `i`.
pub(super) fn class(outcome: OpType) -> &'static str {
    match outcome {
        OpType::Ok => "o",
        OpType::Fail => "f",
        OpType::Info | OpType::Invoke => "i",
    }
}

/// Describes an operation on one line. The text is not escaped.
pub(super) fn describe(call: &ClientCall<'_>) -> String {
    let value = match call.response() {
        Some(response) => shown(response),
        None => format!("{} ({})", shown(call.argument()), call.outcome().name()),
    };
    let value = shortened(&value, VALUE_CHARS);
    let key = if call.key().is_empty() {
        String::new()
    } else {
        format!("{} ", call.key())
    };
    format!(
        "#{} process {}: {} {key}{value}",
        call.invoke.index,
        call.invoke.process,
        call.f()
    )
}

fn shown(value: &OpValue) -> String {
    match value {
        OpValue::Nil => "nil".into(),
        OpValue::Int(number) => number.to_string(),
        OpValue::Cas { old, new } => format!(
            "{} → {new}",
            old.map_or("nil".into(), |old| old.to_string())
        ),
        OpValue::List(elements) => list(elements),
        OpValue::Map(balances) => {
            let each: Vec<String> = balances
                .iter()
                .map(|(account, balance)| format!("{account} {balance}"))
                .collect();
            each.join(", ")
        }
        OpValue::Transfer { from, to, amount } => format!("{amount} from {from} to {to}"),
        OpValue::Txn(steps) => steps.iter().map(step).collect::<Vec<_>>().join("; "),
        OpValue::Subscription(subscription) if subscription.initial_scan => {
            "scan, then changes".into()
        }
        OpValue::Subscription(_) => "changes from the start".into(),
        OpValue::Query(query) => {
            let of = query
                .group
                .map_or("all".to_owned(), |group| format!("group {group}"));
            let at_least = query
                .at_least
                .map(|at| format!(" at or after {at}"))
                .unwrap_or_default();
            of + &at_least
        }
        OpValue::Results(found) => {
            let each: Vec<String> = found
                .iter()
                .map(|(name, number)| format!("{name} {number}"))
                .collect();
            each.join(", ")
        }
        OpValue::Dump(dump) => format!("{} rows, {} stored", dump.rows.len(), dump.stored.len()),
        OpValue::Saga(saga) => of_saga(saga),
        OpValue::Events(events) => events.iter().map(event).collect::<Vec<_>>().join("; "),
    }
}

fn of_saga(saga: &SagaValue) -> String {
    let task = |task: &TaskAttempt| {
        format!(
            "{} {} {}, fence {}",
            task.step, task.kind, task.attempt, task.fence
        )
    };
    match saga {
        SagaValue::Start(start) => format!("{} {}", start.saga, start.input),
        SagaValue::Started { already } => (if *already {
            "already started"
        } else {
            "started"
        })
        .to_owned(),
        SagaValue::Task(at) => task(at),
        SagaValue::Outcome(outcome) => format!("{outcome:?}"),
        SagaValue::Effect(effect) => {
            let refused = if effect.refused { ": refused" } else { "" };
            format!(
                "{} {}, fence {}{refused}",
                effect.step, effect.kind, effect.fence
            )
        }
        SagaValue::Report(report) => {
            format!(
                "{}: {}",
                task(&report.task),
                report.output.as_deref().unwrap_or("failed")
            )
        }
        SagaValue::Reported { already: false, .. } => "recorded".to_owned(),
        SagaValue::Reported { recorded, .. } => format!("already recorded: {recorded}"),
        SagaValue::Intervene { action, step } => format!("{action} {step}"),
        SagaValue::Status(status) => status.clone(),
        SagaValue::Read(read) => {
            format!("{} {}, {} lines", read.saga, read.status, read.lines.len())
        }
        SagaValue::List(sagas) => format!("{} sagas", sagas.len()),
    }
}

fn event(event: &RecordedEvent) -> String {
    match event {
        RecordedEvent::Row { key, value } => format!("row {key} {value}"),
        RecordedEvent::Changes { at, changes } => format!("{} changes at {at}", changes.len()),
        RecordedEvent::Progress { at } => format!("progress {at}"),
    }
}

fn step(step: &MicroOp) -> String {
    match step {
        MicroOp::Append { key, value } => format!("append {key} {value}"),
        MicroOp::Write { key, value } => format!("write {key} {value}"),
        MicroOp::Add { key, delta } => format!("add {key} {delta}"),
        MicroOp::Delete { key } => format!("delete {key}"),
        MicroOp::Read { key, seen } => match seen {
            ReadValue::Nothing => format!("read {key}: nil"),
            ReadValue::One(value) => format!("read {key}: {value}"),
            ReadValue::List(elements) => format!("read {key}: {}", list(elements)),
        },
    }
}

fn list(elements: &[i64]) -> String {
    let each: Vec<String> = elements.iter().map(i64::to_string).collect();
    format!("[{}]", each.join(" "))
}
