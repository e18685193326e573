//! Tests of the changelog checker. They change the events that a correct subscriber received, and test that
//! the checker reports each kind of change.

use crate::support::subscribers::{MUTATIONS, mutate};
use crate::support::{Shape, generate, history};
use kvorum_jepsen::check::{self, CheckResult, Validity};
use kvorum_jepsen::history::{Op, OpValue, RecordedEvent};

fn check_ops(ops: Vec<Op>) -> CheckResult {
    check::by_name("changelog")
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
        let good = generate(&Shape::new("changelog", seed, 1_000));
        assert_eq!(
            check_ops(good.clone()).valid,
            Validity::Valid,
            "seed {seed}"
        );
        for subscriber in ["all", "part", "scan"] {
            for (what, shown_by) in MUTATIONS {
                // Skip this mutation for `scan`, which does not request previous values.
                if subscriber == "scan" && what == "wrong previous value" {
                    continue;
                }
                let bad = mutate(&good, subscriber, what, 3 * seed as usize)
                    .expect("an event that can be mutated");
                let verdict = check_ops(bad);
                let found = names(&verdict);
                assert_eq!(
                    verdict.valid,
                    Validity::Invalid,
                    "{subscriber}, {what}, seed {seed}"
                );
                assert!(
                    found.iter().any(|name| shown_by.contains(name)),
                    "{subscriber}, {what}: {found:?}"
                );
            }
        }
    }
}

#[test]
fn wrong_rows_of_a_scan_are_found() {
    for change in [0, 1] {
        let mut ops = generate(&Shape::new("changelog", 3, 1_000));
        let rows = ops.iter_mut().find_map(|op| match &mut op.value {
            OpValue::Events(events)
                if matches!(events.first(), Some(RecordedEvent::Row { .. })) =>
            {
                Some(events)
            }
            _ => None,
        });
        let rows = rows.expect("a subscriber with an initial scan");
        match (change, &mut rows[0]) {
            (0, RecordedEvent::Row { value, .. }) => *value += 1,
            _ => drop(rows.remove(0)),
        }
        let verdict = check_ops(ops);
        assert_eq!(names(&verdict), ["wrong-rows"]);
    }
}

#[test]
fn transactions_after_the_end_of_a_subscriber_prove_nothing() {
    let mut ops = generate(&Shape::new("changelog", 5, 1_000));
    let last = ops
        .iter()
        .rposition(|op| op.key.as_deref() == Some("all"))
        .expect("a subscriber of all keys");
    // Remove the events from the subscriber's last two operations. Each operation has two entries in the
    // history.
    for op in ops
        .iter_mut()
        .take(last + 1)
        .filter(|op| op.key.as_deref() == Some("all"))
        .rev()
        .take(4)
    {
        if let OpValue::Events(events) = &mut op.value {
            events.clear();
        }
    }
    let verdict = check_ops(ops);
    assert_eq!(verdict.valid, Validity::Unknown, "{verdict:#?}");
    assert!(
        verdict.notes[0].contains("transactions have later timestamps"),
        "{:?}",
        verdict.notes
    );
}
