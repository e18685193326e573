//! Tests of the index checker: it finds every mutation of a correct query result.

use crate::support::index::{MUTATIONS, mutate};
use crate::support::{Shape, generate, history};
use kvorum_jepsen::check::{self, CheckResult, Validity};
use kvorum_jepsen::history::{Function, Op, OpValue};

fn check_ops(ops: Vec<Op>) -> CheckResult {
    check::by_name("index")
        .expect("a checker")
        .check(&history(ops))
}

fn names(verdict: &CheckResult) -> Vec<&str> {
    verdict
        .anomalies
        .iter()
        .map(|found| found.name.as_str())
        .collect()
}

#[test]
fn every_mutation_is_found() {
    for seed in 0..10 {
        let good = generate(&Shape::new("index", seed, 1_000));
        assert_eq!(
            check_ops(good.clone()).valid,
            Validity::Valid,
            "seed {seed}"
        );
        for (what, shown_by) in MUTATIONS {
            let verdict = check_ops(
                mutate(&good, what, seed as usize / 2).expect("a result that can be mutated"),
            );
            assert_eq!(verdict.valid, Validity::Invalid, "{what}, seed {seed}");
            assert!(
                names(&verdict).contains(&shown_by),
                "{what}, seed {seed}: {verdict:#?}"
            );
        }
    }
}

#[test]
fn queries_after_the_end_of_the_subscriber_prove_nothing() {
    let mut ops = generate(&Shape::new("index", 5, 1_000));
    assert!(
        ops.iter()
            .any(|op| op.kind == kvorum_jepsen::history::OpType::Info)
    );
    for op in ops
        .iter_mut()
        .filter(|op| op.f == Function::Consume)
        .rev()
        .take(10)
    {
        if let OpValue::Events(events) = &mut op.value {
            events.clear();
        }
    }
    let verdict = check_ops(ops);
    assert_eq!(verdict.valid, Validity::Unknown, "{verdict:#?}");
    assert!(
        verdict.notes[0].contains("the outcome of some transactions is"),
        "{:?}",
        verdict.notes
    );
}

#[test]
fn the_subscriber_reveals_the_outcome_of_unknown_writes() {
    let mut ops = generate(&Shape {
        info_per_mille: 200,
        ..Shape::new("index", 8, 1_000)
    });
    let verdict = check_ops(ops.clone());
    assert_eq!(verdict.valid, Validity::Valid, "{verdict:#?}");
    // Remove the subscriber's events for all writes with an unknown outcome. The checker then assumes that
    // these writes were not committed, and finds reads that contradict this.
    let acknowledged: Vec<u64> = ops
        .iter()
        .filter(|op| op.f == Function::Txn)
        .filter_map(|op| op.timestamp)
        .collect();
    for op in &mut ops {
        if let OpValue::Events(events) = &mut op.value {
            use kvorum_jepsen::history::RecordedEvent;
            events.retain(
                |event| !matches!(event, RecordedEvent::Changes { at, .. } if !acknowledged.contains(at)),
            );
        }
    }
    assert_eq!(check_ops(ops).valid, Validity::Invalid);
}
