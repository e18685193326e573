//! Checker for the `unique` workload: no two rows ever have the same address, only duplicates are rejected, and lookups
//! find the row with an address.

use std::collections::HashMap;

use super::result::Findings;
use super::{CheckOptions, CheckResult, Checker, show};
use crate::history::{ClientCall, Function, History, MicroOp, OpType, OpValue, ReadValue};

const DUPLICATE: &str = "duplicate-value";
const WRONG_ROW: &str = "wrong-row";
const FALSE_REJECTION: &str = "false-rejection";
const WRONG_LOOKUP: &str = "wrong-lookup";
const STALE_LOOKUP: &str = "stale-lookup";

/// A timestamp without these bits is in milliseconds.
const LOGICAL_BITS: u32 = 12;

/// The number of addresses that clients use at a time.
pub const ADDRESSES: i64 = 8;
/// The start of the error of a write that the index has rejected.
pub const REJECTED: &str = "duplicate";

/// Returns the first address in the row with this number. The addresses change regularly, because a write with an unknown
/// outcome can explain every later rejection of its address.
pub fn address(number: i64) -> i64 {
    number / (400 * ADDRESSES) * ADDRESSES + number % ADDRESSES
}

/// Returns all addresses in a row. Every fifth row has two.
pub fn addresses(number: i64) -> Vec<i64> {
    if number / ADDRESSES % 5 == 4 {
        vec![address(number), address(number ^ 1)]
    } else {
        vec![address(number)]
    }
}

/// Whether a row matches the filter of the index. Other rows may have any addresses.
pub fn is_active(number: i64) -> bool {
    number / ADDRESSES % 7 != 6
}

/// Returns the time to live of a row. Every third row has one, which is about as long as a commit takes.
pub fn ttl_ms(number: i64) -> Option<u64> {
    (number / ADDRESSES % 3 == 2).then_some(5 + number.unsigned_abs() % 60)
}

/// Returns what is left of an acknowledged write at a timestamp.
fn unexpired((write, number): &(ClientCall<'_>, Option<i64>), at: Option<u64>) -> Option<i64> {
    let ms = |timestamp: Option<u64>| timestamp.unwrap_or(0) >> LOGICAL_BITS;
    number.filter(|number| {
        ttl_ms(*number).is_none_or(|ttl_ms| ms(at) < ms(write.timestamp()) + ttl_ms)
    })
}

fn owned_addresses(number: Option<i64>) -> Vec<i64> {
    number
        .filter(|number| is_active(*number))
        .map(addresses)
        .unwrap_or_default()
}

/// Checks `txn` (writes and deletes rows, each number once) and `read` (returns all rows at a timestamp). A read within a
/// `txn` is a lookup: its key is an address, and its result is the number of the row.
///
/// - `duplicate-value`: a read returns two rows with the same address.
/// - `wrong-row`: a row is neither from the last acknowledged write before the read, nor from a write with an unknown
///   outcome. So a write was lost, was applied twice, or took effect although it was rejected. A row
///   must disappear exactly at its expiry.
/// - `false-rejection`: a write was rejected although no other row can have had its address at that time.
/// - `wrong-lookup`: a lookup doesn't match the rows at its transaction's commit, with the transaction's earlier writes.
/// - `stale-lookup`: a lookup has a lower timestamp than a write that was acknowledged before it began.
#[derive(Clone, Debug)]
pub struct UniqueChecker(pub CheckOptions);

/// The writes of one key that have not failed. `None` is a deletion.
#[derive(Default)]
struct RowWrites<'a> {
    /// Sorted by commit timestamp.
    acknowledged: Vec<(ClientCall<'a>, Option<i64>)>,
    unknown: Vec<(ClientCall<'a>, Option<i64>)>,
    /// The highest timestamp at which a read has returned each number.
    last_seen: HashMap<i64, Option<u64>>,
}

impl RowWrites<'_> {
    /// Returns the numbers that the row can have had at the timestamp of a call, without the call's own write.
    fn possible_at(&self, call: &ClientCall<'_>) -> Vec<Option<i64>> {
        let earlier = self
            .acknowledged
            .partition_point(|(write, _)| write.timestamp() <= call.timestamp());
        let last = self.acknowledged[..earlier]
            .iter()
            .rfind(|(write, _)| write.invoke.index != call.invoke.index);
        let last = last.and_then(|write| unexpired(write, call.timestamp()));
        // If a later read still returns this number, no write with an unknown outcome has replaced it.
        if last
            .and_then(|number| self.last_seen.get(&number))
            .is_some_and(|at| *at >= call.timestamp())
        {
            return vec![last];
        }
        self.left_by_unknown(call).chain([last]).collect()
    }

    /// Returns the numbers that writes with an unknown outcome may have left by the end of a call.
    fn left_by_unknown(&self, call: &ClientCall<'_>) -> impl Iterator<Item = Option<i64>> {
        let end = call.end;
        let numbers = self
            .unknown
            .iter()
            .filter(move |(write, _)| write.start < end)
            .map(|(_, number)| *number);
        let may_have_expired = numbers
            .clone()
            .flatten()
            .any(|number| ttl_ms(number).is_some());
        numbers.chain(may_have_expired.then_some(None))
    }

    /// Whether a write was acknowledged before a call began, but has a higher timestamp.
    fn is_missed_by(&self, call: &ClientCall<'_>) -> bool {
        let last = self
            .acknowledged
            .iter()
            .rfind(|(write, _)| write.end < call.start);
        last.is_some_and(|(write, _)| write.timestamp() > call.timestamp())
    }

    fn explains(&self, read: &ClientCall<'_>, found: Option<i64>) -> bool {
        let earlier = self
            .acknowledged
            .partition_point(|(write, _)| write.timestamp() <= read.timestamp());
        self.acknowledged[..earlier]
            .last()
            .and_then(|write| unexpired(write, read.timestamp()))
            == found
            || self.left_by_unknown(read).any(|number| number == found)
    }

    /// `reached` is a timestamp from before the call.
    fn may_have(&self, wanted: i64, during: &ClientCall<'_>, reached: Option<u64>) -> bool {
        let first = self
            .acknowledged
            .iter()
            .rposition(|(write, _)| write.end < during.start)
            .unwrap_or(0);
        let acknowledged = self.acknowledged[first..]
            .iter()
            .filter(|write| unexpired(write, reached).is_some());
        let mut possible = acknowledged.chain(&self.unknown);
        possible.any(|(write, number)| {
            write.start < during.end && owned_addresses(*number).contains(&wanted)
        })
    }
}

fn writes<'a>(call: &ClientCall<'a>) -> Vec<(&'a str, Option<i64>)> {
    let OpValue::Txn(steps) = call.argument() else {
        return Vec::new();
    };
    steps.iter().filter_map(written).collect()
}

fn written(step: &MicroOp) -> Option<(&str, Option<i64>)> {
    match step {
        MicroOp::Write { key, value } => Some((key, Some(*value))),
        MicroOp::Delete { key } => Some((key, None)),
        _ => None,
    }
}

impl Checker for UniqueChecker {
    fn name(&self) -> &'static str {
        "unique"
    }

    fn anomalies(&self) -> &'static [&'static str] {
        &[
            DUPLICATE,
            WRONG_ROW,
            FALSE_REJECTION,
            WRONG_LOOKUP,
            STALE_LOOKUP,
        ]
    }

    fn check(&self, history: &History) -> CheckResult {
        let mut findings = Findings::new(history, self.anomalies());
        let mut rows: HashMap<&str, RowWrites<'_>> = HashMap::new();
        for call in history.calls() {
            if let Some(OpValue::Map(found)) = call.response() {
                for (key, number) in found {
                    let seen = rows
                        .entry(key.as_str())
                        .or_default()
                        .last_seen
                        .entry(*number)
                        .or_default();
                    *seen = call.timestamp().max(*seen);
                }
            }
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
        let acknowledged: usize = rows.values().map(|row| row.acknowledged.len()).sum();
        let mut rejections = 0;
        let mut lookups = 0;
        for call in history.calls() {
            check_read(&call, &rows, &mut findings);
            lookups += check_lookups(&call, &rows, &mut findings);
            if call
                .complete
                .and_then(|op| op.error.as_ref())
                .is_some_and(|error| error.starts_with(REJECTED))
            {
                rejections += 1;
                check_rejection(&call, &rows, &mut findings);
            }
        }
        findings.add("rejected duplicates", rejections);
        findings.add("lookups", lookups);
        findings.require_successes(history);
        findings.require_ok("a successful read", Function::Read, self.0.min_ok);
        findings.require("a successful write", acknowledged as u64, self.0.min_ok);
        findings.require("a rejected duplicate", rejections, self.0.min_ok);
        findings.require("a successful lookup", lookups, self.0.min_ok);
        findings.finish()
    }
}

fn check_read(read: &ClientCall<'_>, rows: &HashMap<&str, RowWrites<'_>>, findings: &mut Findings) {
    let Some(OpValue::Map(found)) = read.response() else {
        return;
    };
    let mut owners = HashMap::new();
    for (key, number) in found {
        for other in owned_addresses(Some(*number))
            .into_iter()
            .filter_map(|address| owners.insert(address, key))
        {
            findings.anomaly(DUPLICATE, || {
                (
                    read.indexes(),
                    format!(
                        "{}\nThe rows {other} and {key} have the same address.",
                        show::call(read)
                    ),
                )
            });
        }
    }
    let is_wrong = |key: &&str| {
        rows.get(*key)
            .is_none_or(|row| !row.explains(read, found.get(*key).copied()))
    };
    if let Some(key) = rows
        .keys()
        .copied()
        .chain(found.keys().map(String::as_str))
        .filter(is_wrong)
        .min()
    {
        findings.anomaly(WRONG_ROW, || {
            (
                read.indexes(),
                format!(
                    "{}\nThe row {key} doesn't match its last write.",
                    show::call(read)
                ),
            )
        });
    }
}

fn check_rejection(
    call: &ClientCall<'_>,
    rows: &HashMap<&str, RowWrites<'_>>,
    findings: &mut Findings,
) {
    let own: HashMap<_, _> = writes(call).into_iter().collect();
    let addresses: Vec<i64> = own.values().copied().flat_map(owned_addresses).collect();
    let acknowledged = rows.values().filter_map(|row| {
        row.acknowledged
            .iter()
            .rfind(|(write, _)| write.end < call.start)
    });
    let reached = acknowledged
        .filter_map(|(write, _)| write.timestamp())
        .max();
    let is_duplicate = addresses.iter().enumerate().any(|(position, wanted)| {
        addresses[..position].contains(wanted)
            || rows
                .iter()
                .any(|(key, row)| !own.contains_key(*key) && row.may_have(*wanted, call, reached))
    });
    if !is_duplicate {
        findings.anomaly(FALSE_REJECTION, || {
            (
                call.indexes(),
                format!(
                    "{}\nNo other row had one of these addresses.",
                    show::call(call)
                ),
            )
        });
    }
}

/// Returns the number of lookups in a call.
fn check_lookups(
    call: &ClientCall<'_>,
    rows: &HashMap<&str, RowWrites<'_>>,
    findings: &mut Findings,
) -> u64 {
    let Some(OpValue::Txn(steps)) = call.response() else {
        return 0;
    };
    let mut own = HashMap::<&str, Option<i64>>::new();
    let mut lookups = 0;
    for step in steps {
        own.extend(written(step));
        let MicroOp::Read { key: address, seen } = step else {
            continue;
        };
        let has_address = |number| {
            address
                .parse::<i64>()
                .is_ok_and(|it| owned_addresses(number).contains(&it))
        };
        let mut possible = rows.iter().map(|(key, row)| {
            own.get(*key)
                .map_or_else(|| row.possible_at(call), |own| vec![*own])
        });
        let is_right = match *seen {
            ReadValue::One(number) => {
                has_address(Some(number)) && possible.any(|row| row.contains(&Some(number)))
            }
            _ => possible.all(|row| !row.into_iter().all(has_address)),
        };
        let explain = |text: &str| {
            (
                call.indexes(),
                format!("{}\nThe lookup of {address} {text}.", show::call(call)),
            )
        };
        if !is_right {
            findings.anomaly(WRONG_LOOKUP, || {
                explain("doesn't match the rows at this timestamp")
            });
        }
        if rows.values().any(|row| row.is_missed_by(call)) {
            findings.anomaly(STALE_LOOKUP, || {
                explain("is older than an acknowledged write")
            });
        }
        lookups += 1;
    }
    lookups
}
