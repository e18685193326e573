//! Checks the bounded counters, by summing their additions in the order of the commit timestamps.
//!
//! ```text
//! timestamp   10    20    unknown   30
//! addition    +4    +3    -2        +4      passes the maximum of 10, unless the unknown one came first
//! value       4     7     5 or 7    9
//! ```

use std::collections::{BTreeMap, BTreeSet};

use super::{
    BEYOND_BOUND, BOUNDS, ClientWrite, Effect, FALSE_REFUSAL, Findings, REFUSED, WRONG_SUM, report,
    steps,
};
use crate::history::{ClientCall, Function, History, MicroOp, OpValue, ReadValue};

/// The additions of one write to one counter.
struct Addition<'a> {
    write: ClientWrite<'a>,
    deltas: Vec<i64>,
}

impl Addition<'_> {
    fn total(&self) -> i64 {
        self.deltas.iter().sum()
    }

    /// Returns whether each partial sum is within the bounds, if the counter has this value before.
    fn fits(&self, mut value: i64) -> bool {
        self.deltas.iter().all(|delta| {
            value += delta;
            BOUNDS.contains(&value)
        })
    }
}

#[derive(Default)]
struct Counter<'a> {
    /// Sorted by commit timestamp.
    committed: Vec<Addition<'a>>,
    unknown: Vec<Addition<'a>>,
    refused: Vec<Addition<'a>>,
    /// The values that reads and single additions have returned.
    observed: Vec<(ClientCall<'a>, i64)>,
}

impl Counter<'_> {
    /// Returns the values that are possible after `count` committed additions, before `call` ends, and up to `timestamp`.
    fn values(&self, count: usize, call: &ClientCall<'_>, timestamp: u64) -> BTreeSet<i64> {
        let certain: i64 = self.committed[..count].iter().map(Addition::total).sum();
        let mut values = BTreeSet::from([certain]);
        for addition in &self.unknown {
            let ClientWrite { call: own, effect } = addition.write;
            if own.start < call.end
                && matches!(effect, Effect::Unknown { after } if after < timestamp)
            {
                let sums: Vec<i64> = values
                    .iter()
                    .map(|value| value + addition.total())
                    .collect();
                values.extend(sums);
            }
        }
        values
    }

    /// Returns the number of committed additions up to the last one that was acknowledged before a call began.
    fn count_before(&self, call: &ClientCall<'_>) -> usize {
        let last = self
            .committed
            .iter()
            .rposition(|addition| addition.write.call.end < call.start);
        last.map_or(0, |position| position + 1)
    }

    fn check_commits(&self, key: &str, findings: &mut Findings) {
        for (position, addition) in self.committed.iter().enumerate() {
            let call = addition.write.call;
            let before = self.values(position, &call, addition.write.commit_ts().unwrap_or(0));
            if !before.iter().any(|value| addition.fits(*value)) {
                let why =
                    format!("It has passed a bound of {BOUNDS:?}: {key} was one of {before:?}.");
                report(findings, BEYOND_BOUND, &[call], &why);
            }
        }
    }

    fn check_observations(&self, key: &str, findings: &mut Findings) {
        for (call, value) in &self.observed {
            if !BOUNDS.contains(value) {
                let why = format!("{key} must be within {BOUNDS:?}.");
                report(findings, BEYOND_BOUND, &[*call], &why);
            }
            let count = self
                .committed
                .partition_point(|addition| addition.write.commit_ts() <= call.timestamp())
                .max(self.count_before(call));
            let possible = self.values(count, call, call.timestamp().unwrap_or(0));
            if !possible.contains(value) {
                let why = format!("The additions to {key} result in one of {possible:?}.");
                report(findings, WRONG_SUM, &[*call], &why);
            }
        }
    }

    fn check_refusals(&self, key: &str, findings: &mut Findings) {
        for addition in &self.refused {
            let call = addition.write.call;
            let first = self.count_before(&call);
            let concurrent = self.committed[first..]
                .iter()
                .take_while(|other| other.write.call.start < call.end);
            let possible: BTreeSet<i64> = (first..=first + concurrent.count())
                .flat_map(|count| self.values(count, &call, self.next_commit_ts(count)))
                .filter(|value| BOUNDS.contains(value))
                .collect();
            // Without a possible value, an earlier addition has passed a bound, and is reported instead.
            if !possible.is_empty() && possible.iter().all(|value| addition.fits(*value)) {
                let why = format!(
                    "It would have stayed within {BOUNDS:?}: {key} was one of {possible:?}."
                );
                report(findings, FALSE_REFUSAL, &[call], &why);
            }
        }
    }

    fn next_commit_ts(&self, count: usize) -> u64 {
        let next = self.committed.get(count);
        next.and_then(|addition| addition.write.commit_ts())
            .unwrap_or(u64::MAX)
    }
}

pub(super) fn check(
    history: &History,
    writes: &[ClientWrite<'_>],
    min_ok: u64,
    findings: &mut Findings,
) {
    let mut counters = BTreeMap::<&str, Counter<'_>>::new();
    for write in writes {
        let error = write.call.complete.and_then(|op| op.error.as_deref());
        let refused_key = error.and_then(|error| error.strip_prefix(REFUSED));
        let deltas = deltas_by_key(&write.call);
        if refused_key.is_some_and(|key| !deltas.contains_key(key)) {
            let why = "The refusal names a counter to which it adds nothing.";
            report(findings, FALSE_REFUSAL, &[write.call], why);
        }
        for (key, deltas) in deltas {
            let counter = counters.entry(key).or_default();
            let addition = Addition {
                write: *write,
                deltas,
            };
            match write.effect {
                Effect::Committed { .. } => counter.committed.push(addition),
                Effect::Unknown { .. } => counter.unknown.push(addition),
                Effect::Failed if refused_key == Some(key) => counter.refused.push(addition),
                Effect::Failed => {}
            }
        }
    }
    for call in history.calls() {
        for (key, value) in observed_values(&call) {
            counters
                .entry(key)
                .or_default()
                .observed
                .push((call, value));
        }
    }

    for (key, counter) in &mut counters {
        counter
            .committed
            .sort_by_key(|addition| addition.write.commit_ts());
        counter.check_commits(key, findings);
        counter.check_observations(key, findings);
        counter.check_refusals(key, findings);
    }
    let total =
        |count: fn(&Counter<'_>) -> usize| counters.values().map(count).sum::<usize>() as u64;
    findings.require(
        "a committed addition",
        total(|counter| counter.committed.len()),
        min_ok,
    );
    findings.require(
        "a refused addition",
        total(|counter| counter.refused.len()),
        min_ok,
    );
    findings.require(
        "a value of a counter",
        total(|counter| counter.observed.len()),
        min_ok,
    );
}

fn deltas_by_key<'a>(call: &ClientCall<'a>) -> BTreeMap<&'a str, Vec<i64>> {
    if let OpValue::Int(delta) = call.argument() {
        return [(call.key(), vec![*delta])].into();
    }
    let mut deltas = BTreeMap::<&str, Vec<i64>>::new();
    for step in steps(call.argument()) {
        if let MicroOp::Add { key, delta } = step {
            deltas.entry(key).or_default().push(*delta);
        }
    }
    deltas
}

fn observed_values<'a>(call: &ClientCall<'a>) -> Vec<(&'a str, i64)> {
    let read = |step: &'a MicroOp| match step {
        MicroOp::Read {
            key,
            seen: ReadValue::One(value),
        } => Some((key.as_str(), *value)),
        MicroOp::Read { key, .. } => Some((key.as_str(), 0)),
        _ => None,
    };
    match (call.f(), call.response()) {
        (Function::Add, Some(OpValue::Int(sum))) => vec![(call.key(), *sum)],
        (_, Some(OpValue::Txn(steps))) => steps.iter().filter_map(read).collect(),
        _ => Vec::new(),
    }
}
