//! Tests of the keys that a restore takes offline.

use super::*;
use kvorum_types::RangeAccess::{self, Offline, Online, ReadOnly};
use kvorum_types::{
    AbortReason, ConstraintStage, ErrorKind, Expect, RestoreStage, WriteConstraint,
};

const INSIDE: Bytes = Bytes::from_static(b"\x01m/1");
const OUTSIDE: Bytes = Bytes::from_static(b"\x01z");

fn restored() -> KeyRange {
    KeyRange::prefix("\x01m/")
}

fn set(access: RangeAccess, epoch: u64) -> Operation {
    Operation::SetConstraint(Box::new(WriteConstraint {
        rule: "record".into(),
        range: restored(),
        stage: ConstraintStage::Restore(RestoreStage {
            access,
            epoch: Timestamp(epoch),
            offline_since: Timestamp::ZERO,
        }),
    }))
}

fn put(key: Bytes) -> Operation {
    Operation::Put {
        key,
        value: "1".into(),
        expiry: Expiry::Never,
    }
}

fn writing(key: Bytes) -> TxnPart {
    TxnPart {
        writes: vec![TxnWrite::put(key, "1".into())],
        ..TxnPart::default()
    }
}

fn commit(part: TxnPart) -> Operation {
    let primary = part.writes[0].key().clone();
    Operation::Txn(TxnCommand::Commit { primary, part })
}

fn prepare(part: TxnPart) -> Operation {
    Operation::Txn(TxnCommand::Prepare {
        primary: OUTSIDE,
        part,
        listed: None,
    })
}

/// Executes commands at the timestamps 100, 101, ... Returns the last outcome, and the states of all shards.
fn run(operations: impl IntoIterator<Item = Operation>) -> (Outcome, Vec<ShardState>) {
    let engine = MemoryEngine::new();
    let view = engine.view();
    let mut overlay = Overlay::new(view.as_ref());
    let mut states = vec![new_state()];
    let mut last = None;
    for (operation, at) in operations.into_iter().zip(100..) {
        let id = RequestId {
            seen_ts: Timestamp(at - 1),
            unique: 1,
        };
        let command = ShardCommand::new(id, Timestamp(at), operation);
        let (mut outcomes, applied) =
            execute(&mut states[0], &mut overlay, &[command]).expect("executes");
        states.extend(applied.new_shards);
        last = outcomes.pop();
    }
    (last.expect("an outcome"), states)
}

fn is_offline(outcome: &Outcome) -> bool {
    matches!(
        outcome,
        Outcome::Refused(Refusal::Offline)
            | Outcome::Txn(TxnOutcome::Aborted {
                reason: AbortReason::Offline
            })
    )
}

fn read_error(state: &ShardState, key: &[u8], at: u64) -> Option<ErrorKind> {
    let checked = state
        .constraints
        .check_online(Timestamp(at), |range| range.contains(key));
    checked.err().map(|error| error.kind)
}

#[test]
fn every_command_of_a_client_is_refused_until_the_keys_are_online() {
    let add = BatchStep::Add {
        key: INSIDE,
        delta: 1,
        expiry: Expiry::Never,
    };
    let writes = [
        put(INSIDE),
        Operation::Delete { key: INSIDE },
        Operation::CompareAndSwap {
            key: INSIDE,
            expect: Expect::Absent,
            value: Some("1".into()),
            expiry: Expiry::Never,
        },
        Operation::Add {
            key: INSIDE,
            delta: 1,
            expiry: Expiry::Never,
        },
        Operation::Batch {
            conditions: Vec::new(),
            then: vec![add],
            otherwise: Vec::new(),
        },
        commit(writing(INSIDE)),
        prepare(writing(INSIDE)),
        prepare(TxnPart {
            deletions: vec![KeyRange::prefix("\x01")],
            ..TxnPart::default()
        }),
    ];
    let reads = [
        commit(TxnPart {
            reads: vec![INSIDE],
            ..writing(OUTSIDE)
        }),
        prepare(TxnPart {
            ranges: vec![KeyRange::prefix("\x01")],
            ..TxnPart::default()
        }),
    ];
    let allowed = [
        put(OUTSIDE),
        commit(writing(OUTSIDE)),
        commit(TxnPart {
            includes_offline: true,
            ..writing(INSIDE)
        }),
    ];
    for (operations, expected) in [
        (&writes[..], [true, true, false]),
        (&reads[..], [true, false, false]),
        (&allowed[..], [false, false, false]),
    ] {
        for operation in operations {
            let refused = [Offline, ReadOnly, Online].map(|access| {
                is_offline(&run([set(Offline, 1), set(access, 2), operation.clone()]).0)
            });
            assert_eq!(refused, expected, "{operation:?}");
        }
    }
}

#[test]
fn no_snapshot_shows_the_time_of_a_restore() {
    let errors = |state| [99, 100, 101, 102].map(|at| read_error(state, &INSIDE, at));
    let (_, during) = run([set(Offline, 1)]);
    let unavailable = Some(ErrorKind::Unavailable);
    assert_eq!(
        errors(&during[0]),
        [None, unavailable, unavailable, unavailable]
    );
    assert_eq!(read_error(&during[0], &OUTSIDE, 101), None);

    // Another command continues the restore.
    let (_, after) = run([set(Offline, 1), set(Offline, 2), set(Online, 3)]);
    let too_old = Some(ErrorKind::TooOld);
    assert_eq!(errors(&after[0]), [None, too_old, too_old, None]);

    let mut constraints = after[0].constraints.clone();
    constraints.forget_periods(Timestamp(101));
    assert!(constraints.check_online(Timestamp(101), |_| true).is_err());
    constraints.forget_periods(Timestamp(102));
    assert_eq!(constraints, Default::default());
}

#[test]
fn a_delayed_request_changes_nothing() {
    let after = |requests: &[Operation]| {
        let all = requests.iter().cloned().chain([put(INSIDE)]);
        is_offline(&run(all).0)
    };
    assert!(after(&[set(Offline, 1), set(Offline, 3), set(Online, 2)]));
    assert!(after(&[set(Offline, 3), set(ReadOnly, 2), set(Online, 1)]));
    assert!(!after(&[set(Offline, 1), set(Online, 2), set(Offline, 1)]));
    assert!(!after(&[set(Online, 2), set(Offline, 1)]));
    assert!(after(&[set(Online, 2), set(Offline, 3), set(Online, 2)]));
}

#[test]
fn going_offline_reports_the_locks_of_earlier_transactions() {
    for (key, expected) in [(INSIDE, true), (OUTSIDE, false)] {
        let (outcome, _) = run([prepare(writing(key)), set(Offline, 1), set(Offline, 1)]);
        let range = KeyRange::all();
        assert_eq!(
            outcome,
            Outcome::ConstraintSet {
                range,
                has_earlier_locks: expected
            }
        );
    }
}

#[test]
fn splits_and_merges_keep_the_access_of_each_key() {
    let split = Operation::Split {
        at: "\x01m/5".into(),
        child: ShardId(7),
        by_operator: true,
    };
    let (_, states) = run([set(Offline, 1), split, set(Online, 2)]);
    let [mut left, right] = states.try_into().expect("two shards");
    assert_eq!(
        read_error(&right, b"\x01m/9", 200),
        Some(ErrorKind::Unavailable)
    );

    left.constraints.absorb(&right.constraints, Timestamp(150));
    assert_eq!(read_error(&left, &INSIDE, 101), Some(ErrorKind::TooOld));
    assert_eq!(read_error(&left, &INSIDE, 200), None);
    assert_eq!(
        read_error(&left, b"\x01m/9", 200),
        Some(ErrorKind::Unavailable)
    );
}

#[test]
fn many_restores_leave_a_small_state_that_still_hides_each_period() {
    let restores = (0..200).flat_map(|nth| [set(Offline, 2 * nth), set(Online, 2 * nth + 1)]);
    let (_, states) = run(restores);
    assert!(kvorum_types::codec::encode_message(&states[0].constraints).len() < 1024);
    for at in (100..500).step_by(2) {
        assert_eq!(read_error(&states[0], &INSIDE, at), Some(ErrorKind::TooOld));
    }
    assert_eq!(read_error(&states[0], &INSIDE, 499), None);
}
