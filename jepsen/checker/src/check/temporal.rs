//! The checker of the `temporal` workload.

use std::collections::BTreeMap;

use super::result::Findings;
use super::{CheckOptions, CheckResult, Checker};
use crate::history::{ClientCall, Function, History, OpType, OpValue};

const LOST_START: &str = "lost-start";
const DUPLICATE_START: &str = "duplicate-start";
const HISTORY_SHRANK: &str = "history-shrank";
const WRONG_RESULT: &str = "wrong-result";
const WRONG_CHILD: &str = "wrong-child";
const LOST_SIGNAL: &str = "lost-signal";
const DUPLICATE_SIGNAL: &str = "duplicate-signal";
const UNEXPECTED_SIGNAL: &str = "unexpected-signal";
const REPLAY_FAILED: &str = "replay-failed";
const PINNED_RUN_MOVED: &str = "pinned-run-moved";
const WRONG_VERSION: &str = "wrong-version";

/// Checks that each workflow runs exactly once, to its end.
///
/// - `lost-start`: a read has not found a workflow whose start was acknowledged before.
/// - `duplicate-start`: two requests have both created the same workflow.
/// - `history-shrank`: a read has found fewer events than an earlier read.
/// - `wrong-result`: a workflow has failed, or has returned another value than its activities and its child produce.
/// - `wrong-child`: the child has not run exactly once, or its signal has not reached the parent exactly once.
/// - `lost-signal`: a workflow has completed without an acknowledged signal.
/// - `duplicate-signal`: a workflow has received a signal twice.
/// - `unexpected-signal`: a workflow has received a signal that failed, or that was not sent to it.
/// - `replay-failed`: the SDK's replayer has rejected the history of a workflow or its child.
/// - `pinned-run-moved`: several versions have worked for a pinned run, its activities and its child.
/// - `wrong-version`: a workflow task of a run that was not pinned has gone to a version that was not current.
///
/// If a workflow never closes, its final read fails, and the run reports `final-read-failed`.
#[derive(Clone, Debug)]
pub struct TemporalChecker {
    options: CheckOptions,
}

impl TemporalChecker {
    pub fn new(options: CheckOptions) -> Self {
        Self { options }
    }
}

impl Checker for TemporalChecker {
    fn name(&self) -> &'static str {
        "temporal"
    }

    fn anomalies(&self) -> &'static [&'static str] {
        &[
            LOST_START,
            DUPLICATE_START,
            HISTORY_SHRANK,
            WRONG_RESULT,
            WRONG_CHILD,
            LOST_SIGNAL,
            DUPLICATE_SIGNAL,
            UNEXPECTED_SIGNAL,
            REPLAY_FAILED,
            PINNED_RUN_MOVED,
            WRONG_VERSION,
        ]
    }

    /// Only the final reads show that workflows have closed, so this counts the requests.
    fn needs_more_work(&self, history: &History) -> bool {
        super::successful_keys(history, Function::Start) < self.options.min_ok.div_ceil(4)
            || super::successful_keys(history, Function::Signal) == 0
            || version_changes(history) == Some(0)
    }

    fn check(&self, history: &History) -> CheckResult {
        let mut findings = Findings::new(history, self.anomalies());
        findings.require_successes(history);
        let mut workflows: BTreeMap<&str, Vec<ClientCall<'_>>> = BTreeMap::new();
        history
            .calls()
            .for_each(|call| workflows.entry(call.key()).or_default().push(call));
        let mut completed = 0;
        let mut signals = 0;
        let mut kills = 0;
        for (id, calls) in &workflows {
            check_starts_and_reads(calls, &mut findings);
            match successful(calls, Function::Read).find(|read| *read.argument() == OpValue::Int(1))
            {
                Some(end) if field(end, "events") == 0 => {}
                Some(end) => {
                    check_result(calls, end, &mut findings);
                    signals += check_signals(calls, end, &mut findings);
                    check_versions(calls, end, &mut findings);
                    completed += 1;
                    kills = kills.max(field(end, "worker-kills").unsigned_abs());
                }
                None => findings.caveat(format!("The workflow {id} has no final read.")),
            }
        }
        findings.require(
            "a closed workflow",
            completed,
            self.options.min_ok.div_ceil(4),
        );
        findings.require("a received signal", signals, 1);
        findings.require("a killed worker", kills, 1);
        if let Some(changes) = version_changes(history) {
            findings.require("a change of the current version", changes, 1);
        }
        findings.finish()
    }
}

/// Returns `None` if the workers have no versions.
fn version_changes(history: &History) -> Option<u64> {
    let epochs = history.calls().filter_map(|call| match call.response() {
        Some(OpValue::Map(fields)) => fields
            .get("settled-epoch")
            .map(|epoch| epoch.unsigned_abs()),
        _ => None,
    });
    epochs.max()
}

fn successful<'a, 'b>(
    calls: &'b [ClientCall<'a>],
    f: Function,
) -> impl Iterator<Item = &'b ClientCall<'a>> {
    calls
        .iter()
        .filter(move |call| call.f() == f && call.is_ok())
}

/// Returns a field of a read's response, or 0 if the field is missing.
fn field(read: &ClientCall<'_>, name: &str) -> i64 {
    match read.response() {
        Some(OpValue::Map(fields)) => fields.get(name).copied().unwrap_or_default(),
        _ => 0,
    }
}

fn report(findings: &mut Findings, name: &'static str, calls: &[&ClientCall<'_>], what: &str) {
    let indexes = calls.iter().flat_map(|call| call.indexes()).collect();
    findings.anomaly(name, || {
        (indexes, format!("The workflow {} {what}.", calls[0].key()))
    });
}

fn check_starts_and_reads(calls: &[ClientCall<'_>], findings: &mut Findings) {
    let has_created = |start: &&ClientCall<'_>| start.response() == Some(&OpValue::Int(1));
    let creations: Vec<_> = successful(calls, Function::Start)
        .filter(has_created)
        .collect();
    if creations.len() > 1 {
        report(
            findings,
            DUPLICATE_START,
            &creations,
            "was created more than once",
        );
    }
    for read in successful(calls, Function::Read) {
        let before = |f| successful(calls, f).filter(|earlier| earlier.end < read.start);
        let events = field(read, "events");
        if events == 0
            && let Some(start) = before(Function::Start).next()
        {
            report(
                findings,
                LOST_START,
                &[start, read],
                "was not found after its start",
            );
        }
        if let Some(earlier) =
            before(Function::Read).find(|earlier| field(earlier, "events") > events)
        {
            let what = format!(
                "had {} events, and later only {events}",
                field(earlier, "events")
            );
            report(findings, HISTORY_SHRANK, &[earlier, read], &what);
        }
    }
}

/// `end` is the final read.
fn check_result(calls: &[ClientCall<'_>], end: &ClientCall<'_>, findings: &mut Findings) {
    let input = calls
        .iter()
        .find_map(|call| match (call.f(), call.argument()) {
            (Function::Start, OpValue::Int(input)) => Some(*input),
            _ => None,
        });
    let value = field(end, "value");
    let expected = input.map(|input| 8 * input + 4);
    if Some(value) != expected {
        report(
            findings,
            WRONG_RESULT,
            &[end],
            &format!("has returned {value}, but should return {expected:?}"),
        );
    }
    let runs = field(end, "child-runs");
    let reports = field(end, "reports");
    if (runs, reports) != (1, 1) {
        let what = format!("has had {runs} runs of its child, and {reports} signals from them");
        report(findings, WRONG_CHILD, &[end], &what);
    }
    if field(end, "replay-failures") > 0 {
        report(
            findings,
            REPLAY_FAILED,
            &[end],
            "or its child can't be replayed: see temporal.log",
        );
    }
}

/// In the epoch `n`, the version `n % versions` is current. A read that lacks the start of a task shows that the task
/// has started in the read's settled epoch or later. A read that contains it gives an upper bound.
fn check_versions(calls: &[ClientCall<'_>], end: &ClientCall<'_>, findings: &mut Findings) {
    let (Some(OpValue::Map(fields)), versions @ 1..) = (end.response(), field(end, "versions"))
    else {
        return;
    };
    if field(end, "pinned-versions") > 1 {
        report(
            findings,
            PINNED_RUN_MOVED,
            &[end],
            "or its child is pinned, but has used several versions",
        );
    }
    for (name, version) in fields {
        let Some(Ok(event_id)) = name.strip_prefix("task-").map(str::parse::<i64>) else {
            continue;
        };
        let (before, after): (Vec<_>, Vec<_>) =
            successful(calls, Function::Read).partition(|read| field(read, "events") < event_id);
        let first = before
            .iter()
            .map(|read| field(read, "settled-epoch"))
            .max()
            .unwrap_or(0);
        let last = after
            .iter()
            .map(|read| field(read, "requested-epoch"))
            .min()
            .unwrap_or(first + versions);
        if !(first..=last).any(|epoch| epoch % versions == *version) {
            let what = format!(
                "has sent the task of event {event_id} to version {version} in the epochs {first} to {last}"
            );
            report(findings, WRONG_VERSION, &[end], &what);
        }
    }
}

/// Returns the number of signals that the workflow has received from clients. `end` is the final read.
fn check_signals(calls: &[ClientCall<'_>], end: &ClientCall<'_>, findings: &mut Findings) -> u64 {
    let Some(OpValue::Map(fields)) = end.response() else {
        return 0;
    };
    let mut received: BTreeMap<&str, i64> = fields
        .iter()
        .filter_map(|(name, count)| Some((name.strip_prefix("signal-")?, *count)))
        .collect();
    let total = received.len() as u64;
    for signal in calls {
        let (Function::Signal, OpValue::Int(number)) = (signal.f(), signal.argument()) else {
            continue;
        };
        let count = received
            .remove(number.to_string().as_str())
            .unwrap_or_default();
        let anomaly = match (signal.outcome(), count) {
            (OpType::Ok, 0) => LOST_SIGNAL,
            (OpType::Fail, 1..) => UNEXPECTED_SIGNAL,
            (_, 2..) => DUPLICATE_SIGNAL,
            _ => continue,
        };
        report(
            findings,
            anomaly,
            &[signal, end],
            &format!("has received the signal {number} {count} times"),
        );
    }
    for number in received.keys() {
        report(
            findings,
            UNEXPECTED_SIGNAL,
            &[end],
            &format!("has received the signal {number}, which was not sent"),
        );
    }
    total
}
