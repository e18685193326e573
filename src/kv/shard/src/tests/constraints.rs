//! Tests of write constraints.

use super::*;
use kvorum_types::ConstraintStage::{self, Announced, Ended, Enforced};
use kvorum_types::{AbortReason, Expect, Expiry, WriteConstraint};

const KEY: Bytes = Bytes::from_static(b"\x01m/1");

fn constraint(stage: ConstraintStage) -> WriteConstraint {
    WriteConstraint {
        rule: "rule".into(),
        range: KeyRange::prefix("\x01m/"),
        stage,
    }
}

fn set(stage: ConstraintStage) -> Operation {
    Operation::SetConstraint(Box::new(constraint(stage)))
}

fn part() -> TxnPart {
    TxnPart {
        writes: vec![TxnWrite::put(KEY, "1".into())],
        ..TxnPart::default()
    }
}

/// Executes commands at the timestamps 100, 101, ... Each comes with the timestamp in its request id.
fn run<const N: usize>(commands: [(u64, Operation); N]) -> Vec<Outcome> {
    let engine = MemoryEngine::new();
    let view = engine.view();
    let mut overlay = Overlay::new(view.as_ref());
    let mut state = new_state();
    let outcomes = commands
        .into_iter()
        .zip(100..)
        .map(|((seen, operation), at)| {
            let id = RequestId {
                seen_ts: Timestamp(seen),
                unique: 1,
            };
            execute_one(
                &mut state,
                &mut overlay,
                ShardCommand::new(id, Timestamp(at), operation),
            )
        });
    outcomes.collect()
}

#[test]
fn a_command_keeps_its_outcome_when_a_constraint_begins_or_ends() {
    let then = vec![BatchStep::Add {
        key: KEY,
        delta: 1,
        expiry: Expiry::Never,
    }];
    for write in [
        Operation::Put {
            key: KEY,
            value: "1".into(),
            expiry: Expiry::Never,
        },
        Operation::CompareAndSwap {
            key: KEY,
            expect: Expect::Absent,
            value: Some("1".into()),
            expiry: Expiry::Never,
        },
        Operation::Add {
            key: KEY,
            delta: 1,
            expiry: Expiry::Never,
        },
        Operation::Batch {
            conditions: Vec::new(),
            then,
            otherwise: Vec::new(),
        },
    ] {
        let outcomes = run([
            (1, write.clone()),
            (0, set(Announced)),
            (1, write.clone()),
            (2, Operation::Delete { key: KEY }),
            (3, write.clone()),
            (0, set(Ended)),
            (0, set(Enforced)),
            (3, write.clone()),
            (4, write),
        ]);
        let constrained = Outcome::Refused(Refusal::Constrained {
            at: Timestamp(104),
            succeeded: true,
        });
        assert_eq!(
            (&outcomes[2], &outcomes[4], &outcomes[7]),
            (&outcomes[0], &constrained, &constrained)
        );
        assert!(
            matches!(outcomes[3], Outcome::Deleted { existed: true, .. }),
            "{outcomes:?}"
        );
        assert!(!matches!(outcomes[8], Outcome::Refused(_)), "{outcomes:?}");
    }
}

#[test]
fn enforcing_a_constraint_waits_for_earlier_locks_and_aborts_earlier_transactions() {
    let commit = Operation::Txn(TxnCommand::Commit {
        primary: KEY,
        part: part(),
    });
    let outcomes = run([
        (
            1,
            Operation::Txn(TxnCommand::Prepare {
                primary: "\x01a".into(),
                part: part(),
                listed: None,
            }),
        ),
        (0, set(Enforced)),
        (
            1,
            Operation::Txn(TxnCommand::ResolveLocks {
                span: KeyRange::single(KEY),
                decision: Decision::Aborted,
            }),
        ),
        (0, set(Enforced)),
        (100, commit.clone()),
        (102, commit),
    ]);
    let is_set = |has_earlier_locks| Outcome::ConstraintSet {
        range: KeyRange::all(),
        has_earlier_locks,
    };
    assert_eq!(
        (&outcomes[1], &outcomes[3]),
        (&is_set(true), &is_set(false))
    );
    assert_eq!(
        outcomes[4],
        Outcome::Txn(TxnOutcome::Aborted {
            reason: AbortReason::ConstraintChanged
        })
    );
    assert_eq!(
        outcomes[5],
        Outcome::Txn(TxnOutcome::Committed {
            commit_ts: Timestamp(105)
        })
    );
}

#[test]
fn constraints_follow_splits_and_merges_and_expire_after_their_end() {
    let mut left = new_state().constraints;
    let writes = part().writes;
    left.install(&constraint(Announced), Timestamp(10));
    assert!(left.starting_at(&"\x01n".into()).is_empty());
    let right = left.starting_at(&KEY);
    left.install(&constraint(Enforced), Timestamp(20));
    left.absorb(&right, Timestamp(30));
    assert!(right.covers(&KEY) && left.changed_after(Timestamp(25), &writes));
    left.install(&constraint(Ended), Timestamp(40));
    left.expire(Timestamp::from_ms(limits::MAX_COMMAND_AGE_MS));
    assert_eq!(
        [39, 41].map(|start| left.rules_for(Timestamp(start), &writes).len()),
        [1, 0]
    );
    left.expire(Timestamp::from_ms(limits::MAX_COMMAND_AGE_MS + 1));
    assert!(left.is_empty());
}
