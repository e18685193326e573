//! Checker for the `long-fork` workload: all readers see writes in the same order.
//!
//! The workload follows Jepsen's [long-fork test].
//!
//! [long-fork test]: https://github.com/jepsen-io/jepsen/blob/HEAD/jepsen/src/jepsen/tests/long_fork.clj

use std::collections::{BTreeMap, HashMap};

use super::result::Findings;
use super::{CheckOptions, CheckResult, Checker, show};
use crate::history::{ClientCall, Function, History, MicroOp, OpType, OpValue, ReadValue};

const LONG_FORK: &str = "long-fork";
const STALE: &str = "stale-read";
const UNWRITTEN: &str = "unwritten-value";
const ABORTED: &str = "aborted-read";

/// Checks transactions that write a single key, and transactions that read a group of keys. Each key is
/// written only once.
///
/// Any two reads of the same group must be ordered: one of them sees every write that the other sees.
///
/// - `long-fork`: one read sees write A but not B, and another sees B but not A.
/// - `stale-read`: a read misses a write that was already visible when the read took its snapshot. A write
///   becomes visible when it is acknowledged, or when a read that returned its value finishes. The exact time
///   of a snapshot is unknown, but it is after the start of the read, and after the start of each write whose
///   value the read returned.
/// - `unwritten-value`: a read returns a value that was never written, or whose write started only after the
///   read.
/// - `aborted-read`: a read returns the value of a failed write.
#[derive(Clone, Debug)]
pub struct LongForkChecker {
    options: CheckOptions,
}

impl LongForkChecker {
    pub fn new(options: CheckOptions) -> Self {
        LongForkChecker { options }
    }
}

struct SingleWrite<'a> {
    call: ClientCall<'a>,
    value: i64,
    visible_at: usize,
}

/// A read of a group. `seen` contains one value for each key of the group.
struct GroupRead<'a> {
    call: ClientCall<'a>,
    seen: Vec<Option<i64>>,
}

impl Checker for LongForkChecker {
    fn name(&self) -> &'static str {
        "long-fork"
    }

    fn anomalies(&self) -> &'static [&'static str] {
        &[LONG_FORK, STALE, UNWRITTEN, ABORTED]
    }

    fn check(&self, history: &History) -> CheckResult {
        let mut findings = Findings::new(history, self.anomalies());
        let mut writes = writes(history, &mut findings);
        let groups = groups(history);
        for (keys, reads) in &groups {
            for read in reads {
                check_values(keys, read, &mut writes, &mut findings);
            }
        }
        for (keys, reads) in &groups {
            for read in reads {
                check_stale(keys, read, &writes, &mut findings);
            }
            check_fork(keys, reads, &mut findings);
        }
        let written = writes
            .values()
            .filter(|written| written.call.is_ok())
            .count();
        let partial = groups
            .values()
            .flatten()
            .filter(|read| read.seen.iter().any(Option::is_none));
        let conclusive = partial
            .filter(|read| read.seen.iter().any(Option::is_some))
            .count();
        findings.require_successes(history);
        findings.require("a successful write", written as u64, self.options.min_ok);
        findings.require(
            "a read that sees some keys of its group and not others",
            conclusive as u64,
            self.options.min_ok,
        );
        findings.finish()
    }
}

fn writes<'a>(history: &'a History, findings: &mut Findings) -> HashMap<&'a str, SingleWrite<'a>> {
    let mut writes: HashMap<&str, SingleWrite<'_>> = HashMap::new();
    for call in history.calls().filter(|call| call.f() == Function::Txn) {
        let OpValue::Txn(steps) = call.argument() else {
            continue;
        };
        for step in steps {
            let MicroOp::Write { key, value } = step else {
                continue;
            };
            let visible_at = if call.is_ok() { call.end } else { usize::MAX };
            if let Some(other) = writes.insert(
                key,
                SingleWrite {
                    call,
                    value: *value,
                    visible_at,
                },
            ) {
                findings.caveat(format!(
                    "Key {key} is written more than once, so its reads cannot be ordered: {} and {}.",
                    show::call(&other.call),
                    show::call(&call)
                ));
            }
        }
    }
    writes
}

/// Returns the reads, grouped by the set of keys that they read.
fn groups(history: &History) -> BTreeMap<Vec<&str>, Vec<GroupRead<'_>>> {
    let mut groups: BTreeMap<Vec<&str>, Vec<GroupRead<'_>>> = BTreeMap::new();
    for call in history.calls().filter(|call| call.f() == Function::Txn) {
        let Some(OpValue::Txn(steps)) = call.response() else {
            continue;
        };
        let seen: BTreeMap<&str, Option<i64>> = steps
            .iter()
            .filter_map(|step| match step {
                MicroOp::Read {
                    key,
                    seen: ReadValue::One(value),
                } => Some((key.as_str(), Some(*value))),
                MicroOp::Read {
                    key,
                    seen: ReadValue::Nothing,
                } => Some((key.as_str(), None)),
                _ => None,
            })
            .collect();
        if !seen.is_empty() {
            let read = GroupRead {
                call,
                seen: seen.values().copied().collect(),
            };
            groups
                .entry(seen.into_keys().collect())
                .or_default()
                .push(read);
        }
    }
    groups
}

/// Checks that the values that a read returned were written. Also records when these writes became visible.
fn check_values<'a>(
    keys: &[&'a str],
    read: &GroupRead<'_>,
    writes: &mut HashMap<&'a str, SingleWrite<'_>>,
    findings: &mut Findings,
) {
    for (key, value) in keys.iter().zip(&read.seen) {
        let Some(value) = value else { continue };
        match writes.get_mut(key) {
            Some(written) if written.value == *value && written.call.start < read.call.end => {
                if written.call.outcome() == OpType::Fail {
                    findings.anomaly(ABORTED, || {
                        let text = format!(
                            "{}\n{}\nThe write of key {key} failed, but the read returned its value.",
                            show::call(&written.call),
                            show::call(&read.call)
                        );
                        (both(&written.call, &read.call), text)
                    });
                } else {
                    written.visible_at = written.visible_at.min(read.call.end);
                }
            }
            _ => findings.anomaly(UNWRITTEN, || {
                let text = format!(
                    "{}\nThe write of {value} to key {key} had not started.",
                    show::call(&read.call)
                );
                (read.call.indexes(), text)
            }),
        }
    }
}

fn check_stale(
    keys: &[&str],
    read: &GroupRead<'_>,
    writes: &HashMap<&str, SingleWrite<'_>>,
    findings: &mut Findings,
) {
    // Determine the earliest possible time of the snapshot: it was taken after the start of the read, and
    // after the start of each write whose value the read returned.
    let of_seen = keys
        .iter()
        .zip(&read.seen)
        .filter(|(_, value)| value.is_some());
    let latest = of_seen
        .filter_map(|(key, _)| Some(&writes.get(key)?.call))
        .max_by_key(|call| call.start);
    let latest = latest.filter(|call| call.start > read.call.start && call.start < read.call.end);
    let time = latest.map_or(read.call.start, |call| call.start);
    for (key, value) in keys.iter().zip(&read.seen) {
        let Some(written) = writes.get(key).filter(|written| written.visible_at < time) else {
            continue;
        };
        if value.is_none() {
            findings.anomaly(STALE, || {
                explain_stale(key, &written.call, latest, &read.call)
            });
        }
    }
}

fn explain_stale(
    key: &str,
    written: &ClientCall<'_>,
    latest: Option<&ClientCall<'_>>,
    read: &ClientCall<'_>,
) -> (Vec<u64>, String) {
    let calls: Vec<&ClientCall<'_>> = [written].into_iter().chain(latest).chain([read]).collect();
    let mut lines: Vec<String> = calls.iter().map(|call| show::call(call)).collect();
    lines.push(match latest {
        Some(_) => format!(
            "The write of key {key} was visible before the second write started. The read returned the \
             second write, but not the write of key {key}."
        ),
        None => {
            format!("The write of key {key} was visible before the read started, but the read misses it.")
        }
    });
    (
        calls.iter().flat_map(|call| call.indexes()).collect(),
        lines.join("\n"),
    )
}

/// Checks that all reads of a group agree on the order of the writes. The reads are sorted by the number of
/// writes that they see. Each read must then see every write that the previous read sees.
fn check_fork(keys: &[&str], reads: &[GroupRead<'_>], findings: &mut Findings) {
    let mut order: Vec<&GroupRead<'_>> = reads.iter().collect();
    order.sort_by_key(|read| read.seen.iter().flatten().count());
    for pair in order.windows(2) {
        let [less, more] = pair else { continue };
        let lacks = |of: &GroupRead<'_>, than: &GroupRead<'_>| {
            (0..keys.len())
                .find(|position| of.seen[*position].is_none() && than.seen[*position].is_some())
        };
        if let (Some(second), Some(first)) = (lacks(less, more), lacks(more, less)) {
            findings.anomaly(LONG_FORK, || {
                let text = format!(
                    "{}\n{}\nThe first read sees key {} but not key {}, and the second sees key {} but not \
                     key {}. No order of the two writes allows both.",
                    show::call(&less.call),
                    show::call(&more.call),
                    keys[first],
                    keys[second],
                    keys[second],
                    keys[first]
                );
                (both(&less.call, &more.call), text)
            });
        }
    }
}

fn both(a: &ClientCall<'_>, b: &ClientCall<'_>) -> Vec<u64> {
    a.indexes().into_iter().chain(b.indexes()).collect()
}
