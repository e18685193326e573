//! Checker for the `unique` workload: no two rows ever have the same address, and only duplicates are rejected.

use std::collections::HashMap;

use super::result::Findings;
use super::{CheckOptions, CheckResult, Checker, show};
use crate::history::{ClientCall, Function, History, MicroOp, OpType, OpValue};

const DUPLICATE: &str = "duplicate-value";
const WRONG_ROW: &str = "wrong-row";
const FALSE_REJECTION: &str = "false-rejection";

/// The number of addresses that clients use at a time.
pub const ADDRESSES: i64 = 8;
/// The start of the error of a write that the index has rejected.
pub const REJECTED: &str = "duplicate";

/// Returns the address in the row with this number. The addresses change regularly, because a write with an unknown
/// outcome can explain every later rejection of its address.
pub fn address(number: i64) -> i64 {
    number / (400 * ADDRESSES) * ADDRESSES + number % ADDRESSES
}

/// Checks `txn` (writes and deletes rows, each number once) and `read` (returns all rows at a timestamp).
///
/// - `duplicate-value`: a read returns two rows with the same address.
/// - `wrong-row`: a row is neither from the last acknowledged write before the read, nor from a write with an unknown
///   outcome. So a write was lost, was applied twice, or took effect although it was rejected.
/// - `false-rejection`: a write was rejected although no other row can have had its address at that time.
#[derive(Clone, Debug)]
pub struct UniqueChecker(pub CheckOptions);

/// The writes of one key that have not failed. `None` is a deletion.
#[derive(Default)]
struct RowWrites<'a> {
    /// Sorted by commit timestamp.
    acknowledged: Vec<(ClientCall<'a>, Option<i64>)>,
    unknown: Vec<(ClientCall<'a>, Option<i64>)>,
}

impl RowWrites<'_> {
    fn explains(&self, read: &ClientCall<'_>, found: Option<i64>) -> bool {
        let earlier = self.acknowledged.partition_point(|(write, _)| write.timestamp() <= read.timestamp());
        self.acknowledged[..earlier].last().and_then(|(_, number)| *number) == found
            || self.unknown.iter().any(|(write, number)| write.start < read.end && *number == found)
    }

    fn may_have(&self, wanted: i64, during: &ClientCall<'_>) -> bool {
        let first = self.acknowledged.iter().rposition(|(write, _)| write.end < during.start).unwrap_or(0);
        let mut possible = self.acknowledged[first..].iter().chain(&self.unknown);
        possible.any(|(write, number)| write.start < during.end && number.map(address) == Some(wanted))
    }
}

fn writes<'a>(call: &ClientCall<'a>) -> Vec<(&'a str, Option<i64>)> {
    let OpValue::Txn(steps) = call.argument() else { return Vec::new() };
    let number = |step: &MicroOp| if let MicroOp::Write { value, .. } = step { Some(*value) } else { None };
    steps.iter().map(|step| (step.key(), number(step))).collect()
}

impl Checker for UniqueChecker {
    fn name(&self) -> &'static str {
        "unique"
    }

    fn anomalies(&self) -> &'static [&'static str] {
        &[DUPLICATE, WRONG_ROW, FALSE_REJECTION]
    }

    fn check(&self, history: &History) -> CheckResult {
        let mut findings = Findings::new(history, self.anomalies());
        let mut rows: HashMap<&str, RowWrites<'_>> = HashMap::new();
        for call in history.calls() {
            for (key, number) in writes(&call) {
                let row = rows.entry(key).or_default();
                match call.outcome() {
                    OpType::Ok => row.acknowledged.push((call, number)),
                    OpType::Info => row.unknown.push((call, number)),
                    _ => {}
                }
            }
        }
        for row in rows.values_mut() {
            row.acknowledged.sort_by_key(|(write, _)| write.timestamp());
        }
        let mut rejections = 0;
        for call in history.calls() {
            check_read(&call, &rows, &mut findings);
            if call.complete.and_then(|op| op.error.as_ref()).is_some_and(|error| error.starts_with(REJECTED))
            {
                rejections += 1;
                check_rejection(&call, &rows, &mut findings);
            }
        }
        findings.add("rejected duplicates", rejections);
        findings.require_successes(history);
        findings.require("a successful read", findings.count(OpType::Ok, Function::Read), self.0.min_ok);
        findings.require("a successful write", findings.count(OpType::Ok, Function::Txn), self.0.min_ok);
        findings.require("a rejected duplicate", rejections, self.0.min_ok);
        findings.finish()
    }
}

fn check_read(read: &ClientCall<'_>, rows: &HashMap<&str, RowWrites<'_>>, findings: &mut Findings) {
    let Some(OpValue::Map(found)) = read.response() else { return };
    let mut owners = HashMap::new();
    for (key, number) in found {
        if let Some(other) = owners.insert(address(*number), key) {
            findings.anomaly(DUPLICATE, || {
                (
                    read.indexes(),
                    format!("{}\nThe rows {other} and {key} have the same address.", show::call(read)),
                )
            });
        }
    }
    let is_wrong =
        |key: &&str| rows.get(*key).is_none_or(|row| !row.explains(read, found.get(*key).copied()));
    if let Some(key) = rows.keys().copied().chain(found.keys().map(String::as_str)).filter(is_wrong).min() {
        findings.anomaly(WRONG_ROW, || {
            (read.indexes(), format!("{}\nThe row {key} doesn't match its last write.", show::call(read)))
        });
    }
}

fn check_rejection(call: &ClientCall<'_>, rows: &HashMap<&str, RowWrites<'_>>, findings: &mut Findings) {
    let own: HashMap<_, _> = writes(call).into_iter().collect();
    let addresses: Vec<i64> = own.values().flatten().copied().map(address).collect();
    let is_duplicate = addresses.iter().enumerate().any(|(position, wanted)| {
        addresses[..position].contains(wanted)
            || rows.iter().any(|(key, row)| !own.contains_key(*key) && row.may_have(*wanted, call))
    });
    if !is_duplicate {
        findings.anomaly(FALSE_REJECTION, || {
            (call.indexes(), format!("{}\nNo other row had one of these addresses.", show::call(call)))
        });
    }
}
