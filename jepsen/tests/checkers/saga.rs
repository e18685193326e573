//! Tests of the saga checker. The store's own saga state machine generates histories, which the checker must
//! accept. The tests then change these histories, and the checker must find the anomaly that each change
//! causes.

use crate::support::sagas::generate;
use kvorum_jepsen::check::saga::COMPENSATED;
use kvorum_jepsen::check::{self, CheckResult, Validity};
use kvorum_jepsen::history::saga::{SagaSnapshot, SagaValue};
use kvorum_jepsen::history::{Function, History, Op, OpType, OpValue, edn, jsonl};

fn check_ops(ops: Vec<Op>) -> CheckResult {
    let history = History::new(ops).expect("the generator makes well-formed histories");
    check::by_name("saga").expect("a checker").check(&history)
}

/// Returns the final reads of all sagas.
fn ends(ops: &mut [Op]) -> impl Iterator<Item = &mut SagaSnapshot> {
    let mut is_last = false;
    ops.iter_mut().filter_map(move |op| {
        if op.f == Function::Inspect && op.kind == OpType::Invoke {
            is_last = op.value == OpValue::Int(1);
        }
        match &mut op.value {
            OpValue::Saga(SagaValue::Read(read)) if is_last => Some(&mut **read),
            _ => None,
        }
    })
}

fn rows(ops: &mut [Op]) -> &mut std::collections::BTreeMap<String, i64> {
    let rows = ops.iter_mut().rev().find_map(|op| match &mut op.value {
        OpValue::Map(rows) => Some(rows),
        _ => None,
    });
    rows.expect("rows")
}

/// An anomaly, and a mutation that causes it. The mutation returns `None` if it cannot be applied to the
/// history.
type Mutation = (&'static str, fn(&mut Vec<Op>) -> Option<()>);

const MUTATIONS: [Mutation; 11] = [
    ("lost-start", |ops| {
        let last = ops
            .iter_mut()
            .rev()
            .find(|op| matches!(op.value, OpValue::Saga(SagaValue::Read(_))))?;
        last.value = OpValue::Nil;
        Some(())
    }),
    ("aborted-start", |ops| {
        let start = ops
            .iter_mut()
            .find(|op| op.f == Function::Start && op.kind == OpType::Ok)?;
        start.kind = OpType::Fail;
        Some(())
    }),
    ("torn-start", |ops| {
        let key = rows(ops)
            .keys()
            .find(|key| key.starts_with("row/"))?
            .clone();
        rows(ops).remove(&key).map(drop)
    }),
    ("wrong-list", |ops| {
        let list = ops.iter_mut().rev().find_map(|op| match &mut op.value {
            OpValue::Saga(SagaValue::List(list)) => Some(list),
            _ => None,
        })?;
        list.pop_first().map(drop)
    }),
    ("duplicate-effect", |ops| {
        let count = rows(ops)
            .iter_mut()
            .find(|(key, _)| key.starts_with("count/"))?;
        *count.1 += 1;
        Some(())
    }),
    ("leftover-effect", |ops| {
        let count = rows(ops)
            .values_mut()
            .find(|count| **count == 1 + COMPENSATED)?;
        *count = 1;
        Some(())
    }),
    ("missing-effect", |ops| {
        let read = ends(ops).find(|read| read.status == "completed")?;
        let step = read
            .lines
            .iter()
            .rposition(|line| line.event() == "completed")?;
        read.lines.remove(step);
        Some(())
    }),
    ("missing-compensation", |ops| {
        let undone = |line: &kvorum_jepsen::history::saga::SagaHistoryLine| {
            (line.event(), line.kind()) == ("completed", "compensation")
        };
        let read = ends(ops).find(|read| read.lines.iter().any(undone))?;
        read.lines.retain(|line| !undone(line));
        Some(())
    }),
    ("out-of-order", |ops| {
        let read = ends(ops).find(|read| read.status == "completed")?;
        let last = read
            .lines
            .iter()
            .rposition(|line| line.event() == "dispatched")?;
        let line = read.lines.remove(last);
        read.lines.insert(1, line);
        Some(())
    }),
    ("history-changed", |ops| {
        let read = ends(ops).find(|read| read.status == "completed")?;
        read.status = "compensated".to_owned();
        Some(())
    }),
    ("unrecorded-attempt", |ops| {
        let task = ops.iter_mut().find_map(|op| match &mut op.value {
            OpValue::Saga(SagaValue::Task(task)) => Some(task),
            _ => None,
        })?;
        task.attempt += 50;
        Some(())
    }),
];

#[test]
fn histories_of_the_state_machine_are_valid() {
    for seed in 0..30 {
        let verdict = check_ops(generate(seed, 60));
        assert_eq!(verdict.valid, Validity::Valid, "seed {seed}: {verdict:#?}");
    }
}

#[test]
fn every_mutation_is_found() {
    for seed in 0..10 {
        let good = generate(seed, 60);
        for (name, mutate) in MUTATIONS {
            let mut ops = good.clone();
            mutate(&mut ops).expect("an operation that can be mutated");
            let verdict = check_ops(ops);
            let names: Vec<&str> = verdict
                .anomalies
                .iter()
                .map(|found| found.name.as_str())
                .collect();
            assert!(names.contains(&name), "{name}, seed {seed}: {verdict:#?}");
        }
    }
}

#[test]
fn accepted_results_of_outdated_attempts_are_found() {
    let mut found = 0;
    for seed in 0..10 {
        let mut ops = generate(seed, 60);
        let Some(refused) = ops
            .iter_mut()
            .rev()
            .find(|op| op.f == Function::Report && op.kind == OpType::Fail)
        else {
            continue;
        };
        refused.kind = OpType::Ok;
        refused.value = OpValue::Saga(SagaValue::Reported {
            already: false,
            recorded: String::new(),
        });
        let verdict = check_ops(ops);
        let shown = ["stale-completion", "conflicting-completion"];
        found += usize::from(
            verdict
                .anomalies
                .iter()
                .any(|found| shown.contains(&found.name.as_str())),
        );
    }
    // The checker cannot find every late result. If the task was not dispatched again, its result looks as if
    // it had arrived in time.
    assert!(found >= 7, "{found} of 10");
}

#[test]
fn short_histories_prove_nothing() {
    assert_eq!(check_ops(Vec::new()).valid, Validity::Unknown);
    let mut ops = generate(1, 30);
    ops.pop();
    ops.pop();
    let verdict = check_ops(ops);
    assert_eq!(verdict.valid, Validity::Unknown, "{verdict:#?}");
}

#[test]
fn both_file_formats_are_supported_and_large_histories_are_checked() {
    let ops = generate(3, 30);
    let mut json = Vec::new();
    let mut text = Vec::new();
    for op in &ops {
        jsonl::write_op(&mut json, op).expect("writing to memory succeeds");
        edn::write_op(&mut text, op).expect("writing to memory succeeds");
    }
    assert_eq!(jsonl::read(json.as_slice()).expect("a history").ops(), ops);
    assert_eq!(edn::read(text.as_slice()).expect("a history").ops(), ops);
    let large = generate(4, 250);
    let entries = large.len();
    let began = std::time::Instant::now();
    assert_eq!(check_ops(large).valid, Validity::Valid);
    println!(
        "{entries} entries in {:.2} s",
        began.elapsed().as_secs_f64()
    );
}
