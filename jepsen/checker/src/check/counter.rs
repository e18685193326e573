//! Checker for the `counter` workload: each read lies within the bounds that the additions allow.

use std::collections::BTreeMap;

use super::bounds::{Addition, SumBounds};
use super::result::Findings;
use super::{CheckOptions, CheckResult, Checker, show};
use crate::history::{ClientCall, Function, History, OpValue};

const OUT_OF_BOUNDS: &str = "out-of-bounds";
const NON_MONOTONIC: &str = "non-monotonic";

/// Checks `add` (adds a number to a counter) and `read` (returns the counter), for each key separately.
///
/// - `out-of-bounds`: a read returns a value that no possible set of additions explains.
/// - `non-monotonic`: a read returns a lower value than an earlier read, although nothing was subtracted.
#[derive(Clone, Debug)]
pub struct CounterChecker {
    options: CheckOptions,
}

impl CounterChecker {
    pub fn new(options: CheckOptions) -> Self {
        CounterChecker { options }
    }
}

impl Checker for CounterChecker {
    fn name(&self) -> &'static str {
        "counter"
    }

    fn anomalies(&self) -> &'static [&'static str] {
        &[OUT_OF_BOUNDS, NON_MONOTONIC]
    }

    fn check(&self, history: &History) -> CheckResult {
        let mut findings = Findings::new(history, self.anomalies());
        let mut keys: BTreeMap<&str, Vec<ClientCall<'_>>> = BTreeMap::new();
        for call in history.calls() {
            keys.entry(call.key()).or_default().push(call);
        }
        for calls in keys.values() {
            check_counter(calls, &mut findings);
        }
        findings.require_successes(history);
        findings.require_ok("a successful read", Function::Read, self.options.min_ok);
        findings.require_ok("a successful add", Function::Add, self.options.min_ok);
        findings.finish()
    }
}

fn check_counter(calls: &[ClientCall<'_>], findings: &mut Findings) {
    let additions: Vec<Addition> = calls
        .iter()
        .filter_map(|call| match (call.f(), call.argument()) {
            (Function::Add, OpValue::Int(delta)) => Addition::of(call, *delta),
            _ => None,
        })
        .collect();
    let only_up = additions.iter().all(|addition| addition.delta >= 0);
    let bounds = SumBounds::new(&additions);
    let reads: Vec<(&ClientCall<'_>, i64)> = calls
        .iter()
        .filter(|call| call.f() == Function::Read)
        .filter_map(|call| match call.response()? {
            OpValue::Int(seen) => Some((call, *seen)),
            OpValue::Nil => Some((call, 0)),
            _ => None,
        })
        .collect();
    for (read, seen) in &reads {
        let (low, high) = bounds.range(read.start, read.end);
        if *seen < low || *seen > high {
            findings.anomaly(OUT_OF_BOUNDS, || {
                let text = format!(
                    "{}\nThe value must be between {low} and {high}: additions that finished before the read \
                     started are included, and additions that started after it finished are not.",
                    show::call(read)
                );
                (read.indexes(), text)
            });
        }
    }
    if only_up {
        check_order(&reads, findings);
    }
}

/// Checks that no read returns a lower value than an earlier read.
fn check_order(reads: &[(&ClientCall<'_>, i64)], findings: &mut Findings) {
    let mut by_end = reads.to_vec();
    by_end.sort_by_key(|(read, _)| read.end);
    let mut ended = by_end.into_iter().peekable();
    let mut largest: Option<(&ClientCall<'_>, i64)> = None;
    for (read, seen) in reads {
        while let Some(before) = ended.next_if(|(before, _)| before.end < read.start) {
            if largest.is_none_or(|(_, value)| value < before.1) {
                largest = Some(before);
            }
        }
        if let Some((before, value)) = largest.filter(|(_, value)| value > seen) {
            findings.anomaly(NON_MONOTONIC, || {
                let text = format!(
                    "{}\n{}\nThe second read started after the first finished, and nothing was subtracted, \
                     but {seen} is lower than {value}.",
                    show::call(before),
                    show::call(read)
                );
                (before.indexes().into_iter().chain(read.indexes()).collect(), text)
            });
        }
    }
}
