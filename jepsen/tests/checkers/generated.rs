//! Tests the checkers with generated histories of a correct store. Each history must be valid. If the result
//! of one read is changed, the history must be invalid.

use std::collections::HashMap;
use std::time::Instant;

use crate::support::{Shape, generate, history, read_register};
use kvorum_jepsen::check::{self, CheckOptions, Validity, WORKLOADS};
use kvorum_jepsen::history::{
    ClientCall, Function, History, MicroOp, Op, OpValue, ReadValue, edn, jsonl,
};

/// Returns the workloads whose histories are generated here. Saga histories are generated in `saga.rs`. The
/// other checkers are tested with the files in `histories/`.
fn generated() -> impl Iterator<Item = &'static str> {
    WORKLOADS
        .into_iter()
        .filter(|workload| !["saga", "unique", "tenants", "etcd", "temporal"].contains(workload))
}

fn checker(workload: &str) -> Box<dyn check::Checker> {
    check::by_name(workload.trim_end_matches("-one-key")).expect("a checker for each workload")
}

#[test]
fn histories_of_a_correct_store_are_valid() {
    for workload in generated().chain(["register-one-key"]) {
        for seed in 0..20 {
            let shape = Shape {
                clients: 2 + seed as usize,
                ..Shape::new(workload, seed, 1_500)
            };
            let verdict = checker(workload).check(&history(generate(&shape)));
            assert_eq!(
                verdict.valid,
                Validity::Valid,
                "{workload} of seed {seed}: {verdict:#?}"
            );
        }
    }
}

#[test]
fn one_changed_read_is_found() {
    for workload in generated() {
        for seed in 0..20 {
            let shape = Shape {
                clients: 2 + seed as usize,
                ..Shape::new(workload, seed, 1_500)
            };
            let good = history(generate(&shape));
            let bad = corrupt(workload, &good, seed).expect("some read can be changed");
            let verdict = checker(workload).check(&history(bad));
            assert_eq!(
                verdict.valid,
                Validity::Invalid,
                "{workload} of seed {seed}: {verdict:#?}"
            );
        }
    }
}

#[test]
fn histories_with_few_successes_prove_nothing() {
    for workload in generated() {
        let empty = checker(workload).check(&History::default());
        assert_eq!(empty.valid, Validity::Unknown, "{workload}");
        assert!(
            empty.notes[0].contains("empty"),
            "{workload}: {:?}",
            empty.notes
        );
        let shape = Shape {
            fail_per_mille: 1_000,
            ..Shape::new(workload, 1, 500)
        };
        let failed = checker(workload).check(&history(generate(&shape)));
        assert_eq!(failed.valid, Validity::Unknown, "{workload}: {failed:#?}");
    }
}

#[test]
fn a_search_reports_that_it_reached_its_limit() {
    let shape = Shape::new("register-one-key", 7, 1_500);
    let options = CheckOptions {
        max_states: 100,
        ..CheckOptions::default()
    };
    let verdict = check::with_options("register", options)
        .expect("a checker")
        .check(&history(generate(&shape)));
    assert_eq!(verdict.valid, Validity::Unknown);
    assert!(
        verdict.notes[0].contains("100 states"),
        "{:?}",
        verdict.notes
    );
}

#[test]
fn both_file_formats_give_the_same_result() {
    for workload in generated() {
        let ops = generate(&Shape::new(workload, 3, 300));
        let mut json = Vec::new();
        let mut text = Vec::new();
        for op in &ops {
            jsonl::write_op(&mut json, op).expect("writing to memory succeeds");
            edn::write_op(&mut text, op).expect("writing to memory succeeds");
        }
        let json = jsonl::read(json.as_slice()).expect("a history");
        let text = edn::read(text.as_slice()).expect("a history");
        assert_eq!(json.ops(), ops, "{workload}");
        assert_eq!(text.ops(), ops, "{workload}");
        assert_eq!(
            checker(workload).check(&json),
            checker(workload).check(&history(ops)),
            "{workload}"
        );
    }
}

/// To see how long the checks take, run `cargo test --package kvorum-jepsen --test checkers -- --nocapture
/// large hundred`.
#[test]
#[ignore = "large data: run scripts/test --full"]
fn a_hundred_thousand_operations_are_checked() {
    for workload in generated().chain(["register-one-key"]) {
        for clients in [10, 50] {
            let shape = Shape {
                clients,
                ..Shape::new(workload, 42, 100_000)
            };
            let good = history(generate(&shape));
            let began = Instant::now();
            let verdict = checker(workload).check(&good);
            let good_time = began.elapsed();
            assert_eq!(
                verdict.valid,
                Validity::Valid,
                "{workload}: {:?} {:?}",
                verdict.notes,
                verdict.anomalies
            );
            let name = workload.trim_end_matches("-one-key");
            let bad = history(corrupt(name, &good, 42).expect("some read can be changed"));
            let began = Instant::now();
            let refused = checker(workload).check(&bad);
            println!(
                "{workload:18} {clients:3} clients {:7} entries: valid in {:.2} s, {:?} in {:.2} s; {:?}",
                good.ops().len(),
                good_time.as_secs_f64(),
                refused.valid,
                began.elapsed().as_secs_f64(),
                verdict.stats.get("states")
            );
            assert_eq!(
                refused.valid,
                Validity::Invalid,
                "{workload}: {:?}",
                refused.notes
            );
        }
    }
}

/// Checks large histories of two kinds that are difficult to check. In the first kind, some reads return
/// lists without their last element. In the second kind, many register operations have an unknown outcome.
#[test]
#[ignore = "large data: run scripts/test --full"]
fn large_difficult_histories_are_checked() {
    let mut ops = generate(&Shape {
        clients: 50,
        ..Shape::new("append", 42, 100_000)
    });
    for op in ops.iter_mut().filter(|op| op.index % 10 == 0) {
        let OpValue::Txn(steps) = &mut op.value else {
            continue;
        };
        for step in steps {
            if let MicroOp::Read {
                seen: ReadValue::List(list),
                ..
            } = step
            {
                list.pop();
            }
        }
    }
    let began = Instant::now();
    let verdict = checker("append").check(&history(ops));
    println!(
        "append, forgetful: {:?} in {:.2} s; {:?}",
        verdict.valid,
        began.elapsed().as_secs_f64(),
        verdict.stats
    );
    assert_eq!(verdict.valid, Validity::Invalid);
    for clients in [10, 50, 200] {
        let shape = Shape {
            clients,
            info_per_mille: 300,
            ..Shape::new("register-one-key", 42, 100_000)
        };
        let good = history(generate(&shape));
        let bad = history(corrupt("register", &good, 42).expect("some read can be changed"));
        let [good, bad] = [good, bad].map(|history| {
            let began = Instant::now();
            let verdict = checker("register").check(&history);
            let time = began.elapsed().as_secs_f64();
            println!(
                "register, {clients} clients: {:?} in {time:.2} s; {:?}",
                verdict.valid, verdict.stats
            );
            verdict.valid
        });
        // The checker must find the result of these histories before it reaches the limit of its search.
        assert_eq!(good, Validity::Valid, "{clients} clients");
        assert_eq!(
            bad,
            Validity::Invalid,
            "{clients} clients, one read changed"
        );
    }
}

/// Returns a copy of the history in which one read returns a value that a correct store could not have
/// returned. `seed` determines which read is changed.
fn corrupt(workload: &str, history: &History, seed: u64) -> Option<Vec<Op>> {
    let calls: Vec<ClientCall<'_>> = history.calls().collect();
    let times = WriteTimes::new(&calls);
    let reads: Vec<&ClientCall<'_>> = calls[calls.len() / 2..]
        .iter()
        .filter(|call| call.is_ok())
        .collect();
    let skip = seed as usize * 7 % reads.len();
    let (call, value) = reads
        .iter()
        .cycle()
        .skip(skip)
        .take(reads.len())
        .find_map(|call| {
            let value = match (workload, call.response()?) {
                ("register", OpValue::Int(_) | OpValue::Nil) if call.f() == Function::Read => {
                    OpValue::Int(times.overwritten(call.key(), call.start)?)
                }
                ("set", OpValue::List(list)) => {
                    let known = list
                        .iter()
                        .position(|value| times.ended(call.key(), *value) < call.start)?;
                    OpValue::List(
                        list[..known]
                            .iter()
                            .chain(&list[known + 1..])
                            .copied()
                            .collect(),
                    )
                }
                ("counter", OpValue::Int(value)) if call.f() == Function::Read => {
                    OpValue::Int(value + 1_000_000)
                }
                ("bank" | "changelog", OpValue::Map(balances)) if call.f() == Function::Read => {
                    let mut balances = balances.clone();
                    *balances.values_mut().next()? += 1;
                    OpValue::Map(balances)
                }
                ("index", OpValue::Results(found)) => {
                    let mut found = found.clone();
                    found.first_mut()?.1 += 1_000_000_000;
                    OpValue::Results(found)
                }
                ("monotonic", OpValue::Int(value)) if call.f() == Function::Read => {
                    (times.ended(call.key(), *value) < call.start)
                        .then_some(OpValue::Int(value - 1))?
                }
                (_, OpValue::Txn(steps)) => OpValue::Txn(corrupt_txn(steps, call, &times)?),
                _ => return None,
            };
            Some((call, value))
        })?;
    let index = call.complete?.index as usize;
    let mut ops = history.ops().to_vec();
    ops[index].value = value;
    Some(ops)
}

/// Changes the result of one read to a value that a correct store could not have returned. Skips keys that
/// the transaction accesses more than once.
fn corrupt_txn(
    steps: &[MicroOp],
    call: &ClientCall<'_>,
    times: &WriteTimes,
) -> Option<Vec<MicroOp>> {
    let alone = |key: &str| steps.iter().filter(|step| step.key() == key).count() == 1;
    let mut steps_now = steps.to_vec();
    let (position, seen) = steps
        .iter()
        .enumerate()
        .filter(|(_, step)| alone(step.key()))
        .find_map(|(position, step)| {
            if let MicroOp::Read {
                key,
                seen: ReadValue::List(list),
            } = step
            {
                let last = *list.last()?;
                let known = times.ended(key, last) < call.start;
                return known.then(|| (position, ReadValue::List(list[..list.len() - 1].to_vec())));
            }
            let (key, value) = read_register(step)?;
            match times.overwritten(key, call.start) {
                Some(old) => Some((position, ReadValue::One(old))),
                None => (times.ended(key, value?) < call.start)
                    .then_some((position, ReadValue::Nothing)),
            }
        })?;
    if let MicroOp::Read { seen: now, .. } = &mut steps_now[position] {
        *now = seen;
    }
    Some(steps_now)
}

struct WriteTimes {
    /// The value, start and end of each acknowledged write, by key.
    writes: HashMap<String, Vec<(i64, usize, usize)>>,
}

impl WriteTimes {
    fn new(calls: &[ClientCall<'_>]) -> Self {
        let mut writes: HashMap<String, Vec<(i64, usize, usize)>> = HashMap::new();
        let mut add = |key: &str, value: i64, call: &ClientCall<'_>| {
            writes
                .entry(key.to_owned())
                .or_default()
                .push((value, call.start, call.end));
        };
        for call in calls.iter().filter(|call| call.is_ok()) {
            match (call.f(), call.response()) {
                (Function::Write | Function::Add, Some(OpValue::Int(value))) => {
                    add(call.key(), *value, call)
                }
                (_, Some(OpValue::Cas { new, .. })) => add(call.key(), *new, call),
                (_, Some(OpValue::Txn(steps))) => {
                    for step in steps {
                        if let MicroOp::Append { key, value } | MicroOp::Write { key, value } = step
                        {
                            add(key, *value, call);
                        }
                    }
                }
                _ => {}
            }
        }
        WriteTimes { writes }
    }

    /// Returns the position at which the write of a value finished, or `usize::MAX` if it was not
    /// acknowledged.
    fn ended(&self, key: &str, value: i64) -> usize {
        let of_key = self.writes.get(key).into_iter().flatten();
        of_key
            .filter(|(other, ..)| *other == value)
            .map(|(.., end)| *end)
            .next()
            .unwrap_or(usize::MAX)
    }

    /// Returns a value that had already been overwritten at position `before` of the history.
    fn overwritten(&self, key: &str, before: usize) -> Option<i64> {
        let writes = self.writes.get(key)?;
        let (_, begin, _) = writes
            .iter()
            .filter(|(.., end)| *end < before)
            .max_by_key(|(_, begin, _)| *begin)?;
        writes
            .iter()
            .find(|(.., end)| end < begin)
            .map(|(value, ..)| *value)
    }
}
