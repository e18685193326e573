//! Formatting of operations in explanations.

use crate::history::form::print;
use crate::history::saga::SagaValue;
use crate::history::{
    ClientCall, MicroOp, OpType, OpValue, ReadValue, RecordedChange, value_to_form,
};

/// The maximum number of list elements that are shown.
const MAX_SHOWN: usize = 12;

/// Formats an operation on one line: indexes, process, key, arguments or response, and outcome.
pub(crate) fn call(call: &ClientCall<'_>) -> String {
    let end = match call.complete {
        Some(complete) => format!("{}", complete.index),
        None => "never".to_owned(),
    };
    let (value, outcome) = match (call.outcome(), call.response()) {
        (OpType::Ok, Some(OpValue::Nil)) if call.f() == crate::history::Function::Read => {
            ("nil".to_owned(), "ok")
        }
        (OpType::Ok, Some(OpValue::Nil)) => (value(call.argument()), "ok"),
        (OpType::Ok, Some(response)) => (value(response), "ok"),
        (OpType::Fail, _) => (value(call.argument()), "failed"),
        _ => (value(call.argument()), "outcome unknown"),
    };
    let key = call
        .invoke
        .key
        .as_ref()
        .map(|key| format!(" {key:?}"))
        .unwrap_or_default();
    let timestamp = call
        .timestamp()
        .map(|at| format!(" at timestamp {at}"))
        .unwrap_or_default();
    format!(
        "[{}..{end}] process {} {}{key} {value}{timestamp} ({outcome})",
        call.invoke.index,
        call.invoke.process,
        call.f()
    )
}

/// Formats a value. Long lists are shortened.
pub(crate) fn value(value: &OpValue) -> String {
    match value {
        OpValue::List(elements) => list(elements),
        OpValue::Txn(steps) => {
            let steps: Vec<String> = steps.iter().map(step).collect();
            format!("[{}]", steps.join(" "))
        }
        OpValue::Events(events) => format!("({} events)", events.len()),
        OpValue::Results(found) => results(found),
        OpValue::Saga(SagaValue::Read(read)) => {
            format!(
                "({} {}, {} lines of history)",
                read.saga,
                read.status,
                read.lines.len()
            )
        }
        OpValue::Saga(SagaValue::List(sagas)) => format!("({} sagas)", sagas.len()),
        OpValue::Dump(dump) => format!(
            "({} rows; the index has {})",
            dump.rows.len(),
            dump.stored.len()
        ),
        other => {
            let mut text = String::new();
            print(&value_to_form(other), &mut text);
            text
        }
    }
}

fn step(step: &MicroOp) -> String {
    match step {
        MicroOp::Append { key, value } => format!("[append {key} {value}]"),
        MicroOp::Write { key, value } => format!("[w {key} {value}]"),
        MicroOp::Add { key, delta } => format!("[add {key} {delta}]"),
        MicroOp::Delete { key } => format!("[delete {key}]"),
        MicroOp::Read {
            key,
            seen: ReadValue::Nothing,
        } => format!("[r {key} nil]"),
        MicroOp::Read {
            key,
            seen: ReadValue::One(value),
        } => format!("[r {key} {value}]"),
        MicroOp::Read {
            key,
            seen: ReadValue::List(elements),
        } => format!("[r {key} {}]", list(elements)),
    }
}

/// Formats a list. Only the end of a long list is shown.
pub(crate) fn list(elements: &[i64]) -> String {
    let hidden = elements.len().saturating_sub(MAX_SHOWN);
    let mut parts: Vec<String> = elements[hidden..].iter().map(i64::to_string).collect();
    if hidden > 0 {
        parts.insert(0, format!("(… {hidden} more)"));
    }
    format!("[{}]", parts.join(" "))
}

/// Formats query results. Only the beginning of a long list is shown.
pub(crate) fn results(found: &[(String, i64)]) -> String {
    let mut parts: Vec<String> = found
        .iter()
        .take(MAX_SHOWN)
        .map(|(name, number)| format!("{name}: {number}"))
        .collect();
    if found.len() > MAX_SHOWN {
        parts.push(format!("… {} more", found.len() - MAX_SHOWN));
    }
    format!("{{{}}}", parts.join(", "))
}

/// Formats the changes of a transaction. Only the beginning of a long list is shown.
pub(crate) fn changes(at: u64, changes: &[RecordedChange]) -> String {
    let one = |change: &RecordedChange| {
        let before = change
            .before
            .map(|before| format!(" (before: {})", version(before)))
            .unwrap_or_default();
        format!("{} = {}{before}", change.key, version(change.value))
    };
    let mut parts: Vec<String> = changes.iter().take(MAX_SHOWN).map(one).collect();
    if changes.len() > MAX_SHOWN {
        parts.push(format!("… {} more", changes.len() - MAX_SHOWN));
    }
    format!("{{{}}} at timestamp {at}", parts.join(", "))
}

pub(crate) fn version(value: Option<i64>) -> String {
    value.map_or("nothing".to_owned(), |value| value.to_string())
}
