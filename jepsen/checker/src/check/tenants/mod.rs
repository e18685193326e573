//! Checker for the `tenants` workload: counters stay within their bounds, and readers receive rows in commit order.
//!
//! The index and the final scan report the commit timestamp of each row. This resolves most transactions with an unknown
//! outcome, so `quota` can compute the counters almost exactly. `trail` checks the rows.

mod quota;
mod trail;

use std::collections::HashMap;
use std::ops::RangeInclusive;

use super::result::Findings;
use super::{CheckOptions, CheckResult, Checker, show};
use crate::history::{ClientCall, Function, History, MicroOp, OpType, OpValue};

const BEYOND_BOUND: &str = "beyond-bound";
const WRONG_SUM: &str = "wrong-sum";
const FALSE_REFUSAL: &str = "false-refusal";
const UNEXPECTED_ROW: &str = "unexpected-row";
const WRONG_TIMESTAMP: &str = "wrong-timestamp";
const DUPLICATE_ROW: &str = "duplicate-row";
const OUT_OF_ORDER: &str = "out-of-order";
const MISSED_ROW: &str = "missed-row";

/// The bounds of every addition.
pub const BOUNDS: RangeInclusive<i64> = 0..=10;
/// The start of the error of a refused addition. The key of the counter follows it.
pub const REFUSED: &str = "out of bounds: ";
/// The name of the first result of a query. Its number counts the earlier successful queries of the same reader.
pub const SEQUENCE: &str = "sequence";

/// Checks four operations:
///
/// - `add` adds to a counter within [`BOUNDS`], and returns the sum.
/// - `txn` either reads counters, or adds to them and inserts rows. The value of a row is its tenant.
/// - `query` returns the next rows of a reader, with their commit timestamps. Its own timestamp is the watermark, and is set
///   only if no further rows were available. With `at-least`, it must include all acknowledged writes.
/// - `read` returns the commit timestamps of all rows.
///
/// The anomalies are:
///
/// - `beyond-bound`: a counter was read out of bounds, or a committed addition must have passed a bound.
/// - `wrong-sum`: a counter is not the sum of the committed additions, and of some with an unknown outcome.
/// - `false-refusal`: an addition was refused, although it fits each value that the counter can have had at that time.
/// - `unexpected-row`: a row belongs to another tenant, to a failed transaction, or to none.
/// - `wrong-timestamp`: a row doesn't have the commit timestamp of its transaction.
/// - `duplicate-row`: a reader received a row twice.
/// - `out-of-order`: a reader received a row after one with a higher timestamp.
/// - `missed-row`: a reader or a scan has passed the timestamp of a committed row without returning it.
#[derive(Clone, Debug)]
pub struct TenantsChecker(pub CheckOptions);

impl Checker for TenantsChecker {
    fn name(&self) -> &'static str {
        "tenants"
    }

    fn anomalies(&self) -> &'static [&'static str] {
        &[
            BEYOND_BOUND,
            WRONG_SUM,
            FALSE_REFUSAL,
            UNEXPECTED_ROW,
            WRONG_TIMESTAMP,
            DUPLICATE_ROW,
            OUT_OF_ORDER,
            MISSED_ROW,
        ]
    }

    fn check(&self, history: &History) -> CheckResult {
        let mut findings = Findings::new(history, self.anomalies());
        findings.require_successes(history);
        let writes = resolve_writes(history);
        quota::check(history, &writes, self.0.min_ok, &mut findings);
        trail::check(history, &writes, self.0.min_ok, &mut findings);
        findings.finish()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Committed {
        at: u64,
    },
    /// The write may have been committed, but only above this timestamp.
    Unknown {
        after: u64,
    },
    Failed,
}

/// An addition or a transaction, and what the whole history reveals about its outcome.
#[derive(Clone, Copy)]
struct ClientWrite<'a> {
    call: ClientCall<'a>,
    effect: Effect,
}

impl ClientWrite<'_> {
    fn commit_ts(&self) -> Option<u64> {
        match self.effect {
            Effect::Committed { at } => Some(at),
            Effect::Unknown { .. } | Effect::Failed => None,
        }
    }
}

fn resolve_writes(history: &History) -> Vec<ClientWrite<'_>> {
    let row_timestamps: HashMap<&str, u64> = history
        .calls()
        .flat_map(|call| returned_rows(&call))
        .collect();
    let scans = history.calls().filter(|call| call.f() == Function::Read);
    let scanned_at = scans.filter_map(|scan| scan.timestamp()).max();

    let effect = |call: &ClientCall<'_>| {
        if call.outcome() == OpType::Fail {
            return Effect::Failed;
        }
        let seen_at = inserted_rows(call).find_map(|(key, _)| row_timestamps.get(key).copied());
        if let Some(at) = call.timestamp().or(seen_at) {
            return Effect::Committed { at };
        }
        let missing_at = inserted_rows(call).next().and(scanned_at);
        Effect::Unknown {
            after: missing_at.unwrap_or(0),
        }
    };
    history
        .calls()
        .filter(|call| matches!(call.f(), Function::Add | Function::Txn))
        .map(|call| ClientWrite {
            call,
            effect: effect(&call),
        })
        .collect()
}

fn steps(value: &OpValue) -> &[MicroOp] {
    match value {
        OpValue::Txn(steps) => steps,
        _ => &[],
    }
}

/// Returns the key and the tenant of each row that a call inserts.
fn inserted_rows<'a>(call: &ClientCall<'a>) -> impl Iterator<Item = (&'a str, i64)> + use<'a> {
    steps(call.argument()).iter().filter_map(|step| match step {
        MicroOp::Write { key, value } => Some((key.as_str(), *value)),
        _ => None,
    })
}

/// Returns the key and the commit timestamp of each row that a query or a scan has returned.
fn returned_rows<'a>(call: &ClientCall<'a>) -> Vec<(&'a str, u64)> {
    let row = |(key, at): (&'a String, &i64)| (key.as_str(), at.cast_unsigned());
    match call.response() {
        Some(OpValue::Results(rows)) => rows
            .iter()
            .filter(|(name, _)| name != SEQUENCE)
            .map(|(key, at)| row((key, at)))
            .collect(),
        Some(OpValue::Map(rows)) => rows.iter().map(row).collect(),
        _ => Vec::new(),
    }
}

fn report(findings: &mut Findings, anomaly: &'static str, calls: &[ClientCall<'_>], why: &str) {
    findings.anomaly(anomaly, || {
        let lines: Vec<String> = calls.iter().map(show::call).collect();
        let indexes: Vec<u64> = calls.iter().flat_map(ClientCall::indexes).collect();
        (indexes, format!("{}\n{why}", lines.join("\n")))
    });
}
