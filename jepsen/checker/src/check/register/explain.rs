//! Explanations of why a register is not linearizable.

use super::model::{RegisterAction, RegisterModel, RegisterOp, ValueId};
use super::search::DeadEnd;
use super::show;
use crate::check::result::{Culprit, Evidence};
use crate::history::ClientCall;

/// The maximum number of concurrent operations that an explanation shows.
const OPEN_SHOWN: usize = 8;

/// Explains why a key is not linearizable.
pub(super) fn stuck(
    key: &str,
    calls: &[ClientCall<'_>],
    register: &RegisterModel,
    stuck: &DeadEnd,
) -> Evidence {
    let call = |position: &usize| &calls[register.steps[*position].call];
    let certain = register
        .steps
        .iter()
        .filter(|step| step.is_certain())
        .count();
    let mut lines = vec![format!(
        "Key {key:?}: {} of {certain} successful operations can be ordered. The order ends with:",
        stuck.certain
    )];
    lines.extend(
        stuck
            .last
            .iter()
            .map(|position| format!("  {}", show::call(call(position)))),
    );
    let Some(blocked) = stuck.blocked else {
        return Evidence {
            explanation: lines.join("\n"),
            ..Evidence::default()
        };
    };
    lines.push(format!(
        "Then the register holds {}. This operation cannot take effect before it completes:",
        value(register, stuck.state)
    ));
    lines.push(format!("  {}", show::call(call(&blocked))));
    let others: Vec<&usize> = stuck
        .open
        .iter()
        .filter(|position| **position != blocked)
        .take(OPEN_SHOWN)
        .collect();
    if !others.is_empty() {
        lines.push("Ordering one of these concurrent operations first does not help:".to_owned());
        lines.extend(
            others
                .iter()
                .map(|position| format!("  {}", show::call(call(position)))),
        );
    }
    let mut ops: Vec<u64> = stuck
        .last
        .iter()
        .chain(others)
        .chain([&blocked])
        .flat_map(|position| call(position).indexes())
        .collect();
    let mut why = format!(
        "Before it completed, the register held {}.",
        value(register, stuck.state)
    );
    if let Some((first, second)) = overwritten(register, &register.steps[blocked]) {
        lines.push(format!(
            "The value was overwritten before the operation started:\n  {}\n  {}",
            show::call(&calls[first.call]),
            show::call(&calls[second.call])
        ));
        why = format!(
            "Its value is from #{}, which #{} had overwritten before it began.",
            calls[first.call].invoke.index, calls[second.call].invoke.index
        );
        ops.extend(
            calls[first.call]
                .indexes()
                .into_iter()
                .chain(calls[second.call].indexes()),
        );
    }
    Evidence {
        ops,
        explanation: lines.join("\n"),
        culprit: Some(Culprit {
            op: call(&blocked).invoke.index,
            why,
        }),
        cycle: Vec::new(),
    }
}

fn value(register: &RegisterModel, id: ValueId) -> String {
    register.values[id as usize].map_or("nothing".to_owned(), |value| value.to_string())
}

/// Checks whether the value that `step` needs was overwritten before `step` started. Returns the write of
/// this value, and a later write that replaced it. Returns `None` if this is not certain, for example because
/// the value was written more than once.
fn overwritten<'a>(
    register: &'a RegisterModel,
    step: &RegisterOp,
) -> Option<(&'a RegisterOp, &'a RegisterOp)> {
    let (RegisterAction::Read(needed) | RegisterAction::Cas(needed, _)) = step.action else {
        return None;
    };
    let sets = |step: &RegisterOp| match step.action {
        RegisterAction::Read(_) => None,
        RegisterAction::Write(new) | RegisterAction::Cas(_, new) => Some(new),
    };
    let mut writes = register
        .steps
        .iter()
        .filter(|other| sets(other) == Some(needed));
    let write = writes.next().filter(|write| write.is_certain())?;
    if writes.next().is_some() {
        return None;
    }
    let later = |other: &&RegisterOp| {
        sets(other).is_some() && other.start > write.end && other.end < step.start
    };
    register
        .steps
        .iter()
        .find(later)
        .map(|later| (write, later))
}
