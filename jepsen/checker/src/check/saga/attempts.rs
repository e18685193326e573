//! Checks that each task attempt is recorded in the saga's history, was executed by only one worker, and
//! finished only once. Also checks that no read of a saga contradicts the final read.

use std::collections::BTreeMap;

use super::collect::{FinalSaga, SagaOps, is_closed};
use super::templates::StepWork;
use super::{
    CHANGED, CONFLICTING_COMPLETION, DUPLICATE_DISPATCH, Findings, STALE_COMPLETION, UNRECORDED,
};
use crate::check::show;
use crate::history::saga::{SagaHistoryLine, SagaValue};
use crate::history::{ClientCall, OpValue};

/// Checks that each attempt that a worker received is in the saga's history, and that no other worker
/// received it.
pub(super) fn check_attempts(ended: &FinalSaga<'_>, saga: &SagaOps<'_>, findings: &mut Findings) {
    let mut by_fence: BTreeMap<u64, &ClientCall<'_>> = BTreeMap::new();
    for (call, task) in &saga.attempts {
        let is_line = |line: &&SagaHistoryLine| {
            line.event() == "dispatched"
                && (line.step(), line.kind(), line.attempt())
                    == (&task.step, &task.kind, task.attempt)
        };
        if !ended.read.lines.iter().any(|line| is_line(&line)) {
            findings.anomaly(UNRECORDED, || {
                let text = format!(
                    "{}\nA worker received an attempt that is missing from the history of saga {}.",
                    show::call(call),
                    ended.id
                );
                ([call.indexes(), ended.call.indexes()].concat(), text)
            });
        }
        // If the transaction of a step conflicts, the worker executes the transaction again. `saga.attempts`
        // then contains the same attempt twice, although it was dispatched only once.
        let is_txn = ended
            .template
            .step(&task.step)
            .is_some_and(|step| step.work == StepWork::Txn);
        if let Some(other) = by_fence.insert(task.fence, call)
            && !is_txn
        {
            findings.anomaly(DUPLICATE_DISPATCH, || {
                let text = format!(
                    "{}\n{}\nTwo workers received the same attempt.",
                    show::call(other),
                    show::call(call)
                );
                ([other.indexes(), call.indexes()].concat(), text)
            });
        }
    }
}

pub(super) fn check_reports(ended: &FinalSaga<'_>, saga: &SagaOps<'_>, findings: &mut Findings) {
    let mut accepted: BTreeMap<(&str, &str, u64), &ClientCall<'_>> = BTreeMap::new();
    let mut successful: BTreeMap<(&str, &str), &ClientCall<'_>> = BTreeMap::new();
    for (call, report) in &saga.reports {
        let Some(OpValue::Saga(SagaValue::Reported { already, recorded })) = call.response() else {
            continue;
        };
        let task = &report.task;
        let later = saga.attempts.iter().find(|(work, other)| {
            (&other.step, &other.kind) == (&task.step, &task.kind)
                && other.fence > task.fence
                && work.start < call.start
        });
        let closed = saga.reads.iter().find(|(read, found)| {
            !already && read.end < call.start && found.is_some_and(|found| is_closed(&found.status))
        });
        if let Some(before) = later.map(|(work, _)| work).or(closed.map(|(read, _)| read)) {
            findings.anomaly(STALE_COMPLETION, || {
                let text = format!(
                    "{}\n{}\nThe result of an outdated attempt of saga {} was accepted.",
                    show::call(before),
                    show::call(call),
                    ended.id
                );
                ([before.indexes(), call.indexes()].concat(), text)
            });
        }
        let mut wrong = |other: Option<&ClientCall<'_>>, why: String| {
            findings.anomaly(CONFLICTING_COMPLETION, || {
                let text = format!("{}\nSaga {}: {why}.", show::call(call), ended.id);
                let other = other.map(ClientCall::indexes).unwrap_or_default();
                ([other, call.indexes(), ended.call.indexes()].concat(), text)
            });
        };
        if !already {
            if let Some(other) = accepted.insert((&task.step, &task.kind, task.fence), call) {
                wrong(
                    Some(other),
                    format!(
                        "two results of the same attempt at step {} were accepted",
                        task.step
                    ),
                );
            } else if report.output.is_some()
                && let Some(other) = successful.insert((&task.step, &task.kind), call)
            {
                wrong(
                    Some(other),
                    format!(
                        "two attempts at step {} were accepted as successful",
                        task.step
                    ),
                );
            }
        }
        let output = match (&report.output, already) {
            (Some(_), true) => recorded,
            (Some(output), false) => output,
            (None, _) => continue,
        };
        let kept = ended.read.outputs.get(&task.step);
        if task.kind == "action" && kept != Some(output) {
            let kept = kept.map_or("nothing", String::as_str);
            wrong(
                None,
                format!(
                    "step {} returned {output:?}, but its final output is {kept:?}",
                    task.step
                ),
            );
        }
    }
}

/// Checks that the history of a saga only grows, and that its final status does not change.
pub(super) fn check_reads(ended: &FinalSaga<'_>, saga: &SagaOps<'_>, findings: &mut Findings) {
    let mut changed = |call: &ClientCall<'_>, why: String| {
        findings.anomaly(CHANGED, || {
            let text = format!("{}\nSaga {}: {why}.", show::call(call), ended.id);
            ([call.indexes(), ended.call.indexes()].concat(), text)
        });
    };
    let mut before: Option<(&ClientCall<'_>, &[SagaHistoryLine])> = None;
    for (call, read) in &saga.reads {
        if call.start >= ended.call.start {
            continue;
        }
        let Some(read) = read else { continue };
        if !ended.read.lines.starts_with(&read.lines) {
            changed(
                call,
                "the final history does not start with this one".to_owned(),
            );
        }
        if let Some((_, lines)) = before.filter(|(earlier, _)| earlier.end < call.start)
            && read.lines.len() < lines.len()
        {
            changed(call, "an earlier read returned a longer history".to_owned());
        }
        if is_closed(&read.status) && read.status != ended.read.status {
            changed(
                call,
                format!(
                    "the final status changed from {} to {}",
                    read.status, ended.read.status
                ),
            );
        }
        before = Some((call, &read.lines));
    }
    for (call, status) in saga.awaited.iter().filter(|(_, status)| is_closed(status)) {
        if *status != ended.read.status {
            changed(
                call,
                format!(
                    "the final status changed from {status} to {}",
                    ended.read.status
                ),
            );
        }
    }
    let closed = ended
        .read
        .lines
        .iter()
        .rfind(|line| line.event() == "closed");
    if is_closed(&ended.read.status) && closed.is_none_or(|line| line.detail() != ended.read.status)
    {
        changed(
            &ended.call,
            format!(
                "the status is {}, but the history does not end with this status",
                ended.read.status
            ),
        );
    }
}
