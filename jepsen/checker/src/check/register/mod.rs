//! Checker for the `register` workload: each key is linearizable.
//!
//! [Linearizability] is defined by Herlihy and Wing (TOPLAS 1990).
//!
//! [Linearizability]: https://doi.org/10.1145/78969.78972

mod expiry;
mod explain;
mod model;
mod porcupine;
mod search;

use std::collections::BTreeMap;

use super::result::Findings;
use super::{CheckOptions, CheckResult, Checker, show};
use crate::history::{ClientCall, Function, History, OpType, OpValue};
use expiry::{ClusterClock, EARLY_EXPIRY, LATE_EXPIRY};
use model::RegisterModel;
use search::SearchOutcome;

pub use expiry::ttl_ms;

pub(super) const NONLINEARIZABLE: &str = "nonlinearizable";
pub(super) const UNWRITTEN: &str = "unwritten-value";
pub(super) const ABORTED: &str = "aborted-read";

/// The number of states that the search may always explore for a key, even if the total has already reached
/// [`CheckOptions::max_states`].
const MIN_STATES_PER_KEY: usize = 20_000;

/// If a key is not linearizable, a second search looks for a good explanation. It explores at most this many
/// states.
const EXPLAIN_STATES: usize = 200_000;

/// Checks `read`, `write` and `cas` (compare-and-swap) of registers, for each key separately.
///
/// A key is linearizable if every operation appears to take effect at a single moment between its invocation
/// and its completion. Failed operations are ignored. An operation with an unknown outcome takes effect at
/// any time after its invocation, or never. The checker uses the algorithm by Wing and Gong, with Lowe's
/// memoization of visited states.
///
/// - `nonlinearizable`: no order of the operations explains their results. The explanation shows the longest
///   sequence of operations that the search could put into a valid order.
/// - `unwritten-value`: a read returns a value that was never written.
/// - `aborted-read`: a read returns a value that only failed operations tried to write.
/// - `early-expiry`: an operation finds nothing at a timestamp before the expiry of the last value. If the operation has
///   no timestamp, the anomaly is `nonlinearizable`.
/// - `late-expiry`: an operation finds a value after its expiry.
/// - `checkers-disagree`: `porcupine-rs`, which checks each key again, has the opposite verdict.
///
/// The result is unknown if the search reached the limit [`CheckOptions::max_states`] and found no anomaly.
#[derive(Clone, Debug)]
pub struct RegisterChecker {
    options: CheckOptions,
}

impl RegisterChecker {
    pub fn new(options: CheckOptions) -> Self {
        RegisterChecker { options }
    }
}

impl Checker for RegisterChecker {
    fn name(&self) -> &'static str {
        "register"
    }

    fn anomalies(&self) -> &'static [&'static str] {
        &[
            NONLINEARIZABLE,
            UNWRITTEN,
            ABORTED,
            EARLY_EXPIRY,
            LATE_EXPIRY,
        ]
    }

    fn check(&self, history: &History) -> CheckResult {
        let mut findings = Findings::new(history, self.anomalies());
        findings.require_successes(history);
        check_calls(history.calls(), &self.options, &mut findings);
        findings.finish()
    }
}

/// Checks the operations on registers.
pub(super) fn check_calls<'a>(
    calls: impl Iterator<Item = ClientCall<'a>>,
    options: &CheckOptions,
    findings: &mut Findings,
) {
    let mut keys: BTreeMap<&str, Vec<ClientCall<'_>>> = BTreeMap::new();
    for call in calls {
        keys.entry(call.key()).or_default().push(call);
    }
    let clock = ClusterClock::new(keys.values().flatten());
    let mut states = 0;
    for (key, calls) in &keys {
        let remaining = options.max_states.saturating_sub(states);
        expiry::check(calls, &clock, findings);
        states += check_key(
            key,
            calls,
            &clock,
            remaining.max(MIN_STATES_PER_KEY.min(options.max_states)),
            findings,
        );
    }
    findings.stat("keys", keys.len());
    findings.stat("states", states);
    findings.require_ok("a successful read", Function::Read, options.min_ok);
    findings.require_ok("a successful write", Function::Write, options.min_ok);
    if keys
        .values()
        .flatten()
        .any(|call| call.f() == Function::Cas)
    {
        findings.require_ok("a successful compare-and-swap", Function::Cas, 1);
    }
}

/// Checks one key, exploring at most `max_states` states. Returns the number of explored states.
fn check_key(
    key: &str,
    calls: &[ClientCall<'_>],
    clock: &ClusterClock,
    max_states: usize,
    findings: &mut Findings,
) -> usize {
    if check_sources(key, calls, findings) {
        porcupine::confirm(key, calls, clock, false, findings);
        return 0;
    }
    let register = RegisterModel::new(calls, clock);
    let result = search::search(&register, max_states, true);
    if !matches!(result.outcome, SearchOutcome::LimitReached) {
        porcupine::confirm(
            key,
            calls,
            clock,
            matches!(result.outcome, SearchOutcome::Linearizable),
            findings,
        );
    }
    match result.outcome {
        SearchOutcome::Linearizable => {}
        SearchOutcome::Impossible => findings.anomaly(NONLINEARIZABLE, || {
            let detailed = search::search(&register, max_states.min(EXPLAIN_STATES), false).stuck;
            let stuck = if detailed.certain > result.stuck.certain {
                detailed
            } else {
                result.stuck
            };
            explain::stuck(key, calls, &register, &stuck)
        }),
        SearchOutcome::LimitReached => findings.caveat(format!(
            "Key {key:?}: the search found no order within {} states, but there may be one.",
            result.states
        )),
    }
    result.states
}

/// Reports reads that return a value that was never written, or that only failed operations tried to write.
/// Returns true if it reported a read.
fn check_sources(key: &str, calls: &[ClientCall<'_>], findings: &mut Findings) -> bool {
    let mut writers: BTreeMap<i64, &ClientCall<'_>> = BTreeMap::new();
    for call in calls {
        let value = match call.argument() {
            OpValue::Int(value) if call.f() == Function::Write => *value,
            OpValue::Cas { new, .. } => *new,
            _ => continue,
        };
        if call.outcome() != OpType::Fail {
            writers.insert(value, call);
        } else {
            writers.entry(value).or_insert(call);
        }
    }
    let mut found = false;
    for read in calls.iter().filter(|call| call.f() == Function::Read) {
        let Some(OpValue::Int(value)) = read.response() else {
            continue;
        };
        match writers.get(value) {
            Some(writer) if writer.outcome() != OpType::Fail => continue,
            Some(writer) => findings.anomaly(ABORTED, || {
                let text = format!(
                    "{}\n{}\nOnly this failed operation wrote {value} to key {key:?}.",
                    show::call(writer),
                    show::call(read)
                );
                (
                    writer.indexes().into_iter().chain(read.indexes()).collect(),
                    text,
                )
            }),
            None => findings.anomaly(UNWRITTEN, || {
                (
                    read.indexes(),
                    format!(
                        "{}\nThe value {value} was never written to key {key:?}.",
                        show::call(read)
                    ),
                )
            }),
        }
        found = true;
    }
    found
}
