//! Checker for the `monotonic` workload: timestamps agree with real time, and values agree with timestamps.

use std::collections::{BTreeMap, HashMap};

use super::result::Findings;
use super::{CheckOptions, CheckResult, Checker, show};
use crate::history::{ClientCall, Function, History, OpType, OpValue};

const REAL_TIME: &str = "timestamp-order";
const SHARED: &str = "shared-timestamp";
const VALUES: &str = "value-order";
const SNAPSHOT: &str = "wrong-snapshot";
const UNEXPLAINED: &str = "unexplained-value";

/// Checks operations that return a timestamp.
///
/// `add` and `write` return the commit timestamp and the key's new value, which must be larger than all
/// earlier values. `read` returns the key's value, or nil, and the timestamp of its snapshot. Operations
/// without a timestamp are ignored.
///
/// - `timestamp-order`: an operation started after another one finished, but has a smaller timestamp. If the
///   operation is a write, an equal timestamp is wrong too.
/// - `shared-timestamp`: two writes have the same timestamp.
/// - `value-order`: a write has a larger timestamp than another write to the same key, but not a larger
///   value.
/// - `unexplained-value`: an operation returned a value that does not match the number of increments up to
///   the operation's timestamp. This is checked only for keys that are always incremented by one.
/// - `wrong-snapshot`: a read misses a write at or before its timestamp, or includes a later write.
#[derive(Clone, Debug)]
pub struct MonotonicChecker {
    options: CheckOptions,
}

impl MonotonicChecker {
    pub fn new(options: CheckOptions) -> Self {
        MonotonicChecker { options }
    }
}

#[derive(Clone, Copy)]
struct TimestampedOp<'a> {
    call: ClientCall<'a>,
    at: u64,
    value: Option<i64>,
    writes: bool,
}

impl Checker for MonotonicChecker {
    fn name(&self) -> &'static str {
        "monotonic"
    }

    fn anomalies(&self) -> &'static [&'static str] {
        &[REAL_TIME, SHARED, VALUES, SNAPSHOT, UNEXPLAINED]
    }

    fn check(&self, history: &History) -> CheckResult {
        let mut findings = Findings::new(history, self.anomalies());
        let stamped: Vec<TimestampedOp<'_>> = history.calls().filter_map(stamped).collect();
        check_real_time(&stamped, &mut findings);
        check_shared(&stamped, &mut findings);
        let mut keys: BTreeMap<&str, (Vec<TimestampedOp<'_>>, Vec<TimestampedOp<'_>>)> =
            BTreeMap::new();
        for op in &stamped {
            let (writes, reads) = keys.entry(op.call.key()).or_default();
            if op.writes {
                writes.push(*op)
            } else {
                reads.push(*op)
            }
        }
        let mut increments = increments(history);
        for (key, (writes, reads)) in &mut keys {
            writes.sort_by_key(|write| write.at);
            if let Some(open) = increments.get_mut(key) {
                open.sort_unstable();
                let all = writes.iter().chain(reads.iter());
                all.for_each(|op| check_count(writes, open, op, &mut findings));
            }
            check_values(writes, &mut findings);
            for read in reads.iter() {
                check_snapshot(writes, read, &mut findings);
            }
        }
        let writes = stamped.iter().filter(|op| op.writes).count();
        findings.require_successes(history);
        findings.require(
            "a write with a timestamp",
            writes as u64,
            self.options.min_ok,
        );
        findings.require(
            "a read with a timestamp",
            (stamped.len() - writes) as u64,
            self.options.min_ok,
        );
        findings.finish()
    }
}

fn stamped(call: ClientCall<'_>) -> Option<TimestampedOp<'_>> {
    let at = call.timestamp()?;
    let value = match call.response()? {
        OpValue::Int(value) => Some(*value),
        OpValue::Nil => None,
        _ => return None,
    };
    Some(TimestampedOp {
        call,
        at,
        value,
        writes: matches!(call.f(), Function::Add | Function::Write),
    })
}

/// For each key, returns the positions in the history at which increments with an unknown timestamp started.
/// Leaves out keys that were not always incremented by one.
fn increments(history: &History) -> HashMap<&str, Vec<usize>> {
    let mut by_key: HashMap<&str, Option<Vec<usize>>> = HashMap::new();
    for call in history.calls().filter(|call| call.f() != Function::Read) {
        let by_one =
            call.f() == Function::Add && matches!(call.argument(), OpValue::Nil | OpValue::Int(1));
        let open = by_key.entry(call.key()).or_insert_with(|| Some(Vec::new()));
        if !by_one {
            *open = None;
        } else if let Some(open) = open
            && call.outcome() != OpType::Fail
            && !(call.is_ok() && call.timestamp().is_some())
        {
            open.push(call.start);
        }
    }
    by_key
        .into_iter()
        .filter_map(|(key, open)| Some((key, open?)))
        .collect()
}

/// Checks that the value of an operation matches the number of increments up to its timestamp. Increments
/// with an unknown timestamp may be included or not. `open` contains the positions in the history at which
/// these increments started.
fn check_count(
    writes: &[TimestampedOp<'_>],
    open: &[usize],
    op: &TimestampedOp<'_>,
    findings: &mut Findings,
) {
    let certain = writes.partition_point(|write| write.at <= op.at) as i64;
    let possible = open.partition_point(|start| *start < op.call.end) as i64;
    let value = op.value.unwrap_or(0);
    if value < certain || value > certain + possible {
        findings.anomaly(UNEXPLAINED, || {
            let text = format!(
                "{}\nUp to this timestamp, the key was incremented between {certain} and {} times, but its \
                 value is {value}.",
                show::call(&op.call),
                certain + possible
            );
            (op.call.indexes(), text)
        });
    }
}

/// Checks that each operation has a larger timestamp than all operations that finished before it started. For
/// reads, the timestamps may also be equal.
fn check_real_time(stamped: &[TimestampedOp<'_>], findings: &mut Findings) {
    let mut by_end: Vec<&TimestampedOp<'_>> = stamped.iter().collect();
    by_end.sort_by_key(|op| op.call.end);
    let mut ended = by_end.into_iter().peekable();
    let mut largest: Option<&TimestampedOp<'_>> = None;
    for op in stamped {
        while let Some(before) = ended.next_if(|before| before.call.end < op.call.start) {
            if largest.is_none_or(|largest| largest.at < before.at) {
                largest = Some(before);
            }
        }
        let Some(before) = largest else { continue };
        if op.at < before.at || (op.writes && op.at == before.at) {
            let rule = if op.writes {
                "must be larger"
            } else {
                "must not be smaller"
            };
            report(
                REAL_TIME,
                before,
                op,
                &format!(
                    "The second operation started after the first finished, so its timestamp {rule}."
                ),
                findings,
            );
        }
    }
}

fn check_shared(stamped: &[TimestampedOp<'_>], findings: &mut Findings) {
    let mut owners: HashMap<u64, &TimestampedOp<'_>> = HashMap::new();
    for op in stamped.iter().filter(|op| op.writes) {
        if let Some(other) = owners.insert(op.at, op) {
            report(
                SHARED,
                other,
                op,
                "Both writes have the same timestamp.",
                findings,
            );
        }
    }
}

fn check_values(writes: &[TimestampedOp<'_>], findings: &mut Findings) {
    for pair in writes.windows(2) {
        let [earlier, later] = pair else { continue };
        if later.value <= earlier.value {
            report(
                VALUES,
                earlier,
                later,
                "The timestamps increase but the values do not.",
                findings,
            );
        }
    }
}

/// Checks the value of a read. It must be at least the value of the last write up to the read's timestamp,
/// and less than the value of the next write. Values in between are possible, because a write with an unknown
/// outcome may have taken effect.
fn check_snapshot(writes: &[TimestampedOp<'_>], read: &TimestampedOp<'_>, findings: &mut Findings) {
    let next = writes.partition_point(|write| write.at <= read.at);
    if let Some(last) = writes[..next].last()
        && read.value < last.value
    {
        report(
            SNAPSHOT,
            last,
            read,
            "The read's timestamp is not before that of the write, but the read misses the write.",
            findings,
        );
    }
    if let Some(write) = writes.get(next)
        && read.value >= write.value
    {
        report(
            SNAPSHOT,
            write,
            read,
            "The read's timestamp is before that of the write, but the read returned the written value or a \
             later one.",
            findings,
        );
    }
}

fn report(
    name: &'static str,
    a: &TimestampedOp<'_>,
    b: &TimestampedOp<'_>,
    why: &str,
    findings: &mut Findings,
) {
    findings.anomaly(name, || {
        let text = format!("{}\n{}\n{why}", show::call(&a.call), show::call(&b.call));
        (
            a.call
                .indexes()
                .into_iter()
                .chain(b.call.indexes())
                .collect(),
            text,
        )
    });
}
