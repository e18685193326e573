//! A second opinion on each key, from the library `porcupine-rs`. It shares only the [`ClusterClock`] with our
//! model and search.

use std::cell::Cell;
use std::collections::HashSet;

use porcupine_rs::{Model, Operation};

use super::expiry::ClusterClock;
use crate::check::result::Findings;
use crate::history::{ClientCall, Function, OpType, OpValue};

/// A search may take this many steps for each operation of its key.
const STEPS_PER_OPERATION: usize = 2_000;
/// The memory for one search. Each step can store a state.
const MAX_BYTES: usize = 512 << 20;
/// The size of a state, without its bit for each operation.
const STATE_BYTES: usize = 160;

thread_local! {
    /// The library can only limit the time of a search. Counting steps gives the same verdict on every machine.
    /// Without a time limit, the library searches in the caller's thread.
    static STEPS_LEFT: Cell<usize> = const { Cell::new(0) };
}

#[derive(Clone, Copy, Debug)]
enum PorcupineStep {
    Read(Option<i64>),
    Write(i64),
    Cas(Option<i64>, i64),
    /// A compare-and-swap with an unknown outcome, whose comparison may have failed.
    UnknownCas(Option<i64>, i64),
}

#[derive(Clone, Copy, Debug)]
struct PorcupineOp {
    step: PorcupineStep,
    /// The position of the completion in the history.
    end: usize,
    /// The position after which the written value may expire.
    expires_after: Option<usize>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct PorcupineState {
    value: Option<i64>,
    /// The position after which the value may expire.
    expires_after: Option<usize>,
    /// A position that the order has passed, because it contains an expiry.
    passed: usize,
}

impl PorcupineState {
    /// Returns the state in which `op` finds `expected`, after an expiry if necessary.
    fn holding(self, expected: Option<i64>, op: &PorcupineOp) -> Option<Self> {
        if self.value == expected {
            return Some(self);
        }
        let expires_after = self.expires_after?;
        if expected.is_some() || op.end < expires_after {
            return None;
        }
        Some(Self {
            passed: self.passed.max(expires_after),
            ..Self::default()
        })
    }

    /// Returns the next state, or `None` if `op` can't take effect in this one.
    fn after(self, op: &PorcupineOp) -> Option<Self> {
        if op.end < self.passed {
            return None;
        }
        let write = |state: Self, new| Self {
            value: Some(new),
            expires_after: op.expires_after,
            ..state
        };
        match op.step {
            PorcupineStep::Read(seen) => self.holding(seen, op),
            PorcupineStep::Write(new) => Some(write(self, new)),
            PorcupineStep::Cas(old, new) => Some(write(self.holding(old, op)?, new)),
            // If the comparison has failed although it could succeed here, this step can come last.
            PorcupineStep::UnknownCas(old, new) => match self.holding(old, op) {
                Some(state) => Some(write(state, new)),
                None => Some(self),
            },
        }
    }
}

#[derive(Clone)]
struct PorcupineRegister;

impl Model for PorcupineRegister {
    type State = PorcupineState;
    type Op = PorcupineOp;
    type Metadata = ();

    fn init() -> PorcupineState {
        PorcupineState::default()
    }

    fn step(state: &PorcupineState, op: &PorcupineOp) -> (bool, PorcupineState) {
        let Some(left) = STEPS_LEFT.get().checked_sub(1) else {
            return (false, *state);
        };
        STEPS_LEFT.set(left);
        match state.after(op) {
            Some(next) => (true, next),
            None => (false, *state),
        }
    }
}

/// Checks a key again, and reports an anomaly if the verdict isn't `linearizable`, which is our checker's.
pub(super) fn confirm(
    key: &str,
    calls: &[ClientCall<'_>],
    clock: &ClusterClock,
    linearizable: bool,
    findings: &mut Findings,
) {
    let max_steps =
        (calls.len() * STEPS_PER_OPERATION).min(MAX_BYTES / (STATE_BYTES + calls.len() / 8));
    match is_linearizable(calls, clock, max_steps) {
        None => findings.add("keys that porcupine could not decide", 1),
        Some(theirs) if theirs == linearizable => findings.add("keys that porcupine confirmed", 1),
        Some(theirs) => {
            let (yes, no) = if theirs {
                ("porcupine", "our checker")
            } else {
                ("our checker", "porcupine")
            };
            findings.disagreement(format!(
                "Key {key:?} is linearizable for {yes}, but not for {no}. One of them has a bug: please report \
                 this history."
            ));
        }
    }
}

/// Returns `None` if the search needs more than `max_steps`.
fn is_linearizable(
    calls: &[ClientCall<'_>],
    clock: &ClusterClock,
    max_steps: usize,
) -> Option<bool> {
    STEPS_LEFT.set(max_steps);
    let linearizable = porcupine_rs::check_operations(&operations(calls, clock));
    (linearizable || STEPS_LEFT.get() > 0).then_some(linearizable)
}

fn operations(calls: &[ClientCall<'_>], clock: &ClusterClock) -> Vec<Operation<PorcupineRegister>> {
    let steps = || calls.iter().filter_map(|call| Some((call, step(call)?)));
    let observed: HashSet<i64> = steps()
        .filter_map(|(_, step)| match step {
            PorcupineStep::Read(old)
            | PorcupineStep::Cas(old, _)
            | PorcupineStep::UnknownCas(old, _) => old,
            PorcupineStep::Write(_) => None,
        })
        .collect();
    // Each write with an unknown outcome doubles the search. If nobody observed its value, it can always come last,
    // unless its expiry explains an empty register.
    let matters = |(call, step): &(&ClientCall<'_>, PorcupineStep)| match step {
        PorcupineStep::Write(new) | PorcupineStep::UnknownCas(_, new) => {
            call.is_ok() || observed.contains(new) || clock.expires_after(call).is_some()
        }
        PorcupineStep::Read(_) | PorcupineStep::Cas(..) => true,
    };
    let time = |position| i64::try_from(position).unwrap_or(i64::MAX);
    steps()
        .filter(matters)
        .map(|(call, step)| Operation {
            client_id: None,
            call_time: time(call.start),
            return_time: time(call.end),
            op: PorcupineOp {
                step,
                end: call.end,
                expires_after: clock.expires_after(call),
            },
            metadata: None,
        })
        .collect()
}

fn step(call: &ClientCall<'_>) -> Option<PorcupineStep> {
    match (call.f(), call.argument(), call.response()) {
        _ if call.outcome() == OpType::Fail => None,
        (Function::Read, _, Some(OpValue::Int(value))) => Some(PorcupineStep::Read(Some(*value))),
        (Function::Read, _, Some(OpValue::Nil)) => Some(PorcupineStep::Read(None)),
        (Function::Write, OpValue::Int(value), _) => Some(PorcupineStep::Write(*value)),
        (Function::Cas, OpValue::Cas { old, new }, Some(_)) => Some(PorcupineStep::Cas(*old, *new)),
        (Function::Cas, OpValue::Cas { old, new }, None) => {
            Some(PorcupineStep::UnknownCas(*old, *new))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::Validity;
    use crate::history::{History, edn};

    fn read_after_write(seen: &str) -> History {
        let text = format!(
            "{{:process 0, :type :invoke, :f :write, :value 1}}
             {{:process 0, :type :ok, :f :write, :value 1}}
             {{:process 0, :type :invoke, :f :read, :value nil}}
             {{:process 0, :type :ok, :f :read, :value {seen}}}"
        );
        edn::read(text.as_bytes()).unwrap()
    }

    #[test]
    fn a_disagreement_in_either_direction_fails_the_run() {
        for (seen, ours, expected) in [
            ("1", true, Validity::Valid),
            ("1", false, Validity::Invalid),
            ("nil", true, Validity::Invalid),
            ("nil", false, Validity::Valid),
        ] {
            let history = read_after_write(seen);
            let mut findings = Findings::new(&history, &[]);
            let calls: Vec<_> = history.calls().collect();
            let clock = ClusterClock::new(calls.iter());
            confirm("k", &calls, &clock, ours, &mut findings);
            assert_eq!(findings.finish().valid, expected, "{seen} {ours}");
        }
    }

    #[test]
    fn a_search_that_reaches_its_limit_has_no_verdict() {
        let history = read_after_write("1");
        let calls: Vec<_> = history.calls().collect();
        let clock = ClusterClock::new(calls.iter());
        assert_eq!(is_linearizable(&calls, &clock, 1), None);
        assert_eq!(is_linearizable(&calls, &clock, 2), Some(true));
    }
}
