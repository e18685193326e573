//! Compares the checkers with a simple search that tries every order of the operations. The histories are
//! small and random, and most of them are invalid.

use std::collections::BTreeMap;

use crate::support::{Shape, generate, history};
use kvorum_jepsen::check::{self, CheckOptions, CheckResult, Validity};
use kvorum_jepsen::history::{
    ClientCall, Function, History, MicroOp, Op, OpType, OpValue, ReadValue,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// The state of a store: lists and registers by key.
type StoreState = BTreeMap<String, Vec<i64>>;

/// Returns whether the calls have an order that explains all responses. The order must agree with real time.
/// Failed calls are ignored, and calls with an unknown outcome may be left out.
fn has_order(calls: &[ClientCall<'_>]) -> bool {
    let calls: Vec<&ClientCall<'_>> = calls
        .iter()
        .filter(|call| call.outcome() != OpType::Fail)
        .collect();
    extend_order(&calls, &mut vec![false; calls.len()], &StoreState::new())
}

fn extend_order(calls: &[&ClientCall<'_>], placed: &mut Vec<bool>, state: &StoreState) -> bool {
    if calls
        .iter()
        .zip(&*placed)
        .all(|(call, placed)| *placed || !call.is_ok())
    {
        return true;
    }
    let waiting = |placed: &[bool]| -> Vec<usize> {
        (0..calls.len())
            .filter(|position| !placed[*position])
            .collect()
    };
    let first_end = waiting(placed)
        .into_iter()
        .map(|position| calls[position].end)
        .min()
        .unwrap_or(usize::MAX);
    for position in waiting(placed) {
        if calls[position].start > first_end {
            continue;
        }
        if let Some(after) = apply(calls[position], state) {
            placed[position] = true;
            if extend_order(calls, placed, &after) {
                return true;
            }
            placed[position] = false;
        }
    }
    false
}

/// Returns the state after a call, or `None` if the state does not explain the response.
fn apply(call: &ClientCall<'_>, state: &StoreState) -> Option<StoreState> {
    let mut after = state.clone();
    let holds = |state: &StoreState, key: &str| state.get(key).cloned().unwrap_or_default();
    match (call.f(), call.argument()) {
        (Function::Read, _) => {
            let expected: Vec<i64> = match call.response() {
                Some(OpValue::Int(value)) => vec![*value],
                Some(OpValue::List(list)) => list.clone(),
                _ => vec![],
            };
            return (!call.is_ok() || holds(state, call.key()) == expected).then_some(after);
        }
        (Function::Add, OpValue::Int(value)) => {
            let set = after.entry(call.key().to_owned()).or_default();
            set.push(*value);
            set.sort_unstable();
        }
        (Function::Write, OpValue::Int(value)) => {
            drop(after.insert(call.key().to_owned(), vec![*value]))
        }
        (Function::Cas, OpValue::Cas { old, new }) => {
            if holds(state, call.key()) == old.iter().copied().collect::<Vec<_>>() {
                after.insert(call.key().to_owned(), vec![*new]);
            } else if call.is_ok() {
                return None;
            }
        }
        (Function::Txn, argument) => {
            let OpValue::Txn(steps) = call.response().unwrap_or(argument) else {
                panic!("{argument:?}")
            };
            for step in steps {
                match step {
                    MicroOp::Append { key, value } => {
                        after.entry(key.clone()).or_default().push(*value)
                    }
                    MicroOp::Write { key, value } => drop(after.insert(key.clone(), vec![*value])),
                    MicroOp::Read { key, seen } if call.is_ok() => {
                        let expected = match seen {
                            ReadValue::Nothing => vec![],
                            ReadValue::One(value) => vec![*value],
                            ReadValue::List(list) => list.clone(),
                        };
                        if holds(&after, key) != expected {
                            return None;
                        }
                    }
                    MicroOp::Add { .. } | MicroOp::Delete { .. } | MicroOp::Read { .. } => {}
                }
            }
        }
        (f, value) => panic!("{f} {value:?}"),
    }
    Some(after)
}

fn check_history(workload: &str, history: &History) -> CheckResult {
    let options = CheckOptions {
        min_ok: 0,
        ..CheckOptions::default()
    };
    check::with_options(workload, options)
        .expect("a checker")
        .check(history)
}

/// Checks that the checker and the simple search agree on each history. If `exact` is false, the checker may
/// accept invalid histories. The checker must accept more than 100 histories, and reject more than 100.
fn compare(workload: &str, histories: impl Iterator<Item = History>, exact: bool) {
    let mut verdicts = BTreeMap::new();
    for (number, history) in histories.enumerate() {
        let calls: Vec<ClientCall<'_>> = history.calls().collect();
        let is_valid = has_order(&calls);
        let verdict = check_history(workload, &history);
        let refused = verdict.valid == Validity::Invalid;
        let agrees = if exact {
            refused != is_valid
        } else {
            !(refused && is_valid)
        };
        let entries: Vec<String> = history
            .ops()
            .iter()
            .map(|op| format!("{:?} {} {:?}", op.kind, op.process, op.value))
            .collect();
        assert!(
            agrees,
            "{workload} {number}: an order exists: {is_valid}\n{verdict:#?}\n{}",
            entries.join("\n")
        );
        *verdicts.entry(refused).or_insert(0) += 1;
    }
    assert!(
        verdicts.values().all(|count| *count > 100) && verdicts.len() == 2,
        "{workload}: {verdicts:?}"
    );
}

/// Returns random operations of three clients on one register, with random responses.
fn random_registers(seed: u64) -> History {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut ops: Vec<Op> = Vec::new();
    let mut open: Vec<Option<Op>> = vec![None; 3];
    let mut processes = [0, 1, 2];
    let unique = rng.random_ratio(1, 2);
    for step in 0..rng.random_range(8..18) {
        let client = rng.random_range(0..3);
        let value = rng.random_range(1..4);
        let seen = (value < 3).then_some(value);
        let Some(call) = open[client].take() else {
            let new = if unique { step / 2 + 1 } else { value };
            let (f, argument) = match rng.random_range(0..4) {
                0 | 1 => (Function::Read, OpValue::Nil),
                2 => (Function::Write, OpValue::Int(new)),
                _ => (Function::Cas, OpValue::Cas { old: seen, new }),
            };
            let call = Op::invoke(processes[client], f, argument).with_key("k");
            ops.push(call.clone());
            open[client] = Some(call);
            continue;
        };
        ops.push(match rng.random_range(0..8) {
            0 => {
                processes[client] += 3;
                call.info("lost")
            }
            1 => call.fail("refused"),
            _ if call.f == Function::Read => call.ok(OpValue::register(
                rng.random_ratio(3, 4).then(|| rng.random_range(1..7)),
            )),
            _ => call.ok(call.value.clone()),
        });
    }
    number(&mut ops);
    history(ops)
}

fn number(ops: &mut [Op]) {
    (0..).zip(ops).for_each(|(index, op)| op.index = index);
}

#[test]
fn register_checker_agrees_with_the_search() {
    compare("register", (0..30_000).map(random_registers), true);
}

#[test]
fn register_checker_agrees_on_generated_histories_with_a_random_response() {
    let histories = (0..5_000).map(|seed| {
        let shape = Shape {
            clients: 4,
            info_per_mille: 150,
            ..Shape::new("register-one-key", seed, 10)
        };
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut ops = generate(&shape);
        let reads: Vec<usize> = (0..ops.len())
            .filter(|at| ops[*at].f == Function::Read && ops[*at].kind == OpType::Ok)
            .collect();
        let position = reads[rng.random_range(0..reads.len())];
        ops[position].value =
            OpValue::register(rng.random_ratio(4, 5).then(|| rng.random_range(1..11)));
        history(ops)
    });
    compare("register", histories, true);
}

/// Returns a small generated history in which the results of some reads were changed. For the workload
/// `append`, the final reads of all lists show the order of all appends, so the checker must find every
/// violation.
fn random_txns(workload: &'static str, seed: u64) -> History {
    let info_per_mille = if workload == "write-skew" { 250 } else { 100 };
    let shape = Shape {
        clients: 3,
        info_per_mille,
        fail_per_mille: 100,
        ..Shape::new(workload, seed, 6)
    };
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut ops = generate(&shape);
    for op in ops.iter_mut().filter(|op| op.kind == OpType::Ok) {
        let OpValue::Txn(steps) = &mut op.value else {
            continue;
        };
        for step in steps {
            let MicroOp::Read { seen, .. } = step else {
                continue;
            };
            if !rng.random_ratio(1, 8) {
                continue;
            }
            match seen {
                ReadValue::List(list) if rng.random_ratio(1, 2) => {
                    list.pop();
                }
                ReadValue::List(list) if list.len() > 1 => list.swap(0, 1),
                ReadValue::List(list) => list.push(rng.random_range(1..7) * 10),
                ReadValue::One(_) => *seen = ReadValue::Nothing,
                ReadValue::Nothing if workload == "append" => {
                    *seen = ReadValue::List(vec![rng.random_range(1..7) * 10])
                }
                ReadValue::Nothing => *seen = ReadValue::One(rng.random_range(1..7)),
            }
        }
    }
    history(ops)
}

/// Returns a random history of three clients. They write up to four values, each once, and read all of them
/// together. Each read returns a random subset of the values whose writes have started. `invoke` creates a
/// write of the given value, or a read if the value is `None`. `complete` creates the completion of an
/// operation. For a read, it receives the values to return.
fn random_group(
    seed: u64,
    invoke: impl Fn(Option<i64>) -> Op,
    complete: impl Fn(&Op, Option<Vec<i64>>) -> Op,
) -> History {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut ops: Vec<Op> = Vec::new();
    let mut begun: Vec<i64> = Vec::new();
    let mut open: Vec<Option<(Op, bool)>> = vec![None; 3];
    let mut processes = [0, 1, 2];
    for _ in 0..rng.random_range(6..16) {
        let client = rng.random_range(0..3);
        let Some((call, reads)) = open[client].take() else {
            let reads = begun.len() == 4 || rng.random_ratio(1, 2);
            let written = (!reads).then_some(begun.len() as i64 + 1);
            begun.extend(written);
            let call = Op {
                process: processes[client],
                ..invoke(written)
            };
            ops.push(call.clone());
            open[client] = Some((call, reads));
            continue;
        };
        ops.push(match rng.random_range(0..12) {
            0 => {
                processes[client] += 3;
                call.info("lost")
            }
            1 => call.fail("refused"),
            _ if reads => {
                let lacks = rng.random_range(0..4);
                let mut seen = Vec::new();
                for element in &begun {
                    if rng.random_range(0..4) >= lacks {
                        seen.push(*element);
                    }
                }
                complete(&call, Some(seen))
            }
            _ => complete(&call, None),
        });
    }
    number(&mut ops);
    history(ops)
}

#[test]
fn set_checker_agrees_with_the_search() {
    let invoke = |written: Option<i64>| match written {
        Some(value) => Op::invoke(0, Function::Add, OpValue::Int(value)).with_key("s"),
        None => Op::invoke(0, Function::Read, OpValue::Nil).with_key("s"),
    };
    let complete =
        |call: &Op, seen: Option<Vec<i64>>| call.ok(seen.map_or(call.value.clone(), OpValue::List));
    compare(
        "set",
        (0..30_000).map(|seed| random_group(seed, invoke, complete)),
        true,
    );
}

#[test]
fn long_fork_checker_agrees_with_the_search() {
    let key = |value: i64| format!("k{value}");
    let invoke = |written: Option<i64>| {
        let steps = match written {
            Some(value) => vec![MicroOp::write(key(value), value)],
            None => (1..=4).map(|value| MicroOp::read(key(value))).collect(),
        };
        Op::invoke(0, Function::Txn, OpValue::Txn(steps))
    };
    let complete = |call: &Op, seen: Option<Vec<i64>>| {
        let Some(seen) = seen else {
            return call.ok(call.value.clone());
        };
        let read =
            |value: i64| MicroOp::read_one(key(value), seen.contains(&value).then_some(value));
        call.ok(OpValue::Txn((1..=4).map(read).collect()))
    };
    compare(
        "long-fork",
        (0..30_000).map(|seed| random_group(seed, invoke, complete)),
        true,
    );
}

#[test]
fn append_checker_agrees_with_the_search() {
    compare(
        "append",
        (0..20_000).map(|seed| random_txns("append", seed)),
        true,
    );
}

/// Returns whether the checker can find out the order of all versions. A successful transaction has read each
/// key before writing it, which shows the version that the write replaced. So the order is known if at most
/// one write of each key has an unknown outcome.
fn has_known_versions(history: &History) -> bool {
    let mut unknown: BTreeMap<String, u32> = BTreeMap::new();
    for call in history
        .calls()
        .filter(|call| call.outcome() == OpType::Info)
    {
        let OpValue::Txn(steps) = call.argument() else {
            continue;
        };
        for step in steps {
            if let MicroOp::Write { key, .. } = step {
                *unknown.entry(key.clone()).or_default() += 1;
            }
        }
    }
    unknown.values().all(|count| *count < 2)
}

#[test]
fn write_skew_checker_agrees_with_the_search_if_versions_are_known() {
    let histories = (0..30_000)
        .map(|seed| random_txns("write-skew", seed))
        .filter(has_known_versions);
    compare("write-skew", histories, true);
}

#[test]
fn write_skew_checker_reports_only_histories_without_an_order() {
    compare(
        "write-skew",
        (30_000..40_000).map(|seed| random_txns("write-skew", seed)),
        false,
    );
}
