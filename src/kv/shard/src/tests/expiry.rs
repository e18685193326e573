//! Tests the expiry of keys, and that the expiry queue matches the latest versions.

use super::*;
use kvorum_rows::{expiry_queue, mvcc};
use kvorum_types::Expect;
use kvorum_types::Expiry;

const KEY: Bytes = Bytes::from_static(b"\x01k");
const ONE: Bytes = Bytes::from_static(b"1");

/// Executes commands at the given milliseconds. Commands of transactions share one id. Returns the last outcome, and
/// the millisecond at which the key then expires.
fn run<const N: usize>(commands: [(u64, Operation); N]) -> (Option<Outcome>, Option<u64>) {
    let engine = MemoryEngine::new();
    let view = engine.view();
    let mut overlay = Overlay::new(view.as_ref());
    let mut state = new_state();
    let mut last = (None, None);
    for (ms, operation) in commands {
        let unique = if matches!(operation, Operation::Txn(_)) {
            0
        } else {
            ms.into()
        };
        let command = ShardCommand::new(
            RequestId {
                seen_ts: Timestamp(1),
                unique,
            },
            Timestamp::from_ms(ms),
            operation,
        );
        let outcome = execute_one(&mut state, &mut overlay, command);
        let row = mvcc::current(&overlay, &KEY, Timestamp::ZERO).expect("reads");
        let expires = row.and_then(|row| row.version.expires_unix_ms);
        let queue = expiry_queue::read_page(&overlay, &KeyRange::all())
            .expect("reads")
            .keys;
        assert_eq!(
            queue,
            Vec::from_iter(expires.map(|unix_ms| (unix_ms, KEY))),
            "after {ms} ms"
        );
        last = (
            Some(outcome),
            expires.map(|unix_ms| unix_ms - Timestamp::UNIX_OFFSET_MS),
        );
    }
    last
}

fn put(ttl_ms: u64) -> Operation {
    Operation::Put {
        key: KEY,
        value: ONE,
        expiry: Expiry::After { ttl_ms },
    }
}

fn expire() -> Operation {
    Operation::Expire {
        keys: vec![KEY, KEY],
        now_unix_ms: u64::MAX,
    }
}

fn deleted(deleted_keys: u64) -> Option<Outcome> {
    Some(Outcome::Expired { deleted_keys })
}

fn part(write: TxnWrite) -> TxnPart {
    TxnPart {
        writes: vec![write],
        ..TxnPart::default()
    }
}

#[test]
fn a_key_is_deleted_only_when_its_latest_version_has_expired() {
    assert_eq!(run([(1, put(9)), (9, expire())]), (deleted(0), Some(10)));
    assert_eq!(run([(1, put(9)), (10, expire())]), (deleted(1), None));
    assert_eq!(
        run([(1, put(9)), (11, put(9)), (12, expire())]),
        (deleted(0), Some(20))
    );
}

#[test]
fn additions_keep_the_expiry_and_other_writes_replace_it() {
    let batch = |step| Operation::Batch {
        conditions: Vec::new(),
        then: vec![step],
        otherwise: Vec::new(),
    };
    let commit = |write| {
        Operation::Txn(TxnCommand::Commit {
            primary: KEY,
            part: part(write),
        })
    };
    let swap = |expect| Operation::CompareAndSwap {
        key: KEY,
        expect,
        value: Some(ONE),
        expiry: Expiry::Never,
    };
    let expiry = Expiry::After { ttl_ms: 5 };
    for (write, expected) in [
        (
            Operation::Add {
                key: KEY,
                delta: 1,
                expiry: Expiry::Never,
            },
            Some(10),
        ),
        (
            batch(BatchStep::Add {
                key: KEY,
                delta: 1,
                expiry: Expiry::Never,
            }),
            Some(10),
        ),
        (
            commit(TxnWrite::Add {
                key: KEY,
                delta: 1,
                expiry: Expiry::Never,
            }),
            Some(10),
        ),
        (
            batch(BatchStep::Put {
                key: KEY,
                value: ONE,
                expiry,
            }),
            Some(7),
        ),
        (commit(TxnWrite::expiring_put(KEY, ONE, expiry)), Some(7)),
        (
            commit(TxnWrite::leased_put(
                KEY,
                ONE,
                kvorum_types::PutLease::new(7),
            )),
            None,
        ),
        (
            Operation::Put {
                key: KEY,
                value: ONE,
                expiry: Expiry::Never,
            },
            None,
        ),
        (Operation::Delete { key: KEY }, None),
        (swap(Expect::Value(ONE)), None),
        (swap(Expect::PermanentValue(ONE)), Some(10)),
    ] {
        assert_eq!(
            run([(1, put(9)), (2, write.clone())]).1,
            expected,
            "{write:?}"
        );
    }
}

#[test]
fn a_prepared_write_delays_the_expiry_and_counts_from_its_commit() {
    let part = part(TxnWrite::expiring_put(
        KEY,
        ONE,
        Expiry::After { ttl_ms: 50 },
    ));
    let prepare = Operation::Txn(TxnCommand::Prepare {
        primary: "\x01a".into(),
        part,
        listed: None,
    });
    for (decision, expected) in [
        (
            Decision::Committed {
                commit_ts: Timestamp::from_ms(3),
            },
            (deleted(0), Some(53)),
        ),
        (Decision::Aborted, (deleted(1), None)),
    ] {
        let resolve = Operation::Txn(TxnCommand::ResolveLocks {
            span: KeyRange::single(KEY),
            decision,
        });
        assert_eq!(
            run([
                (1, put(9)),
                (2, prepare.clone()),
                (20, expire()),
                (21, resolve),
                (22, expire())
            ]),
            expected
        );
    }
}

/// Rule R18: from its expiry on, each command treats a key exactly like one that was deleted.
#[test]
fn every_command_treats_an_expired_key_as_absent() {
    let expiry = Expiry::After { ttl_ms: 5 };
    let expects = [
        Expect::Absent,
        Expect::Present,
        Expect::Version(1),
        Expect::Value(ONE),
    ];
    let mut commands = vec![put(5), Operation::Delete { key: KEY }];
    for expiry in [Expiry::Never, expiry] {
        let add = TxnWrite::Add {
            key: KEY,
            delta: 1,
            expiry,
        };
        let then = vec![
            BatchStep::Get { key: KEY },
            BatchStep::Add {
                key: KEY,
                delta: 1,
                expiry,
            },
        ];
        commands.push(Operation::Add {
            key: KEY,
            delta: 1,
            expiry,
        });
        commands.push(Operation::Batch {
            conditions: Vec::new(),
            then,
            otherwise: Vec::new(),
        });
        commands.push(Operation::Txn(TxnCommand::Commit {
            primary: KEY,
            part: part(add),
        }));
    }

    for expect in expects {
        let conditions = vec![kvorum_types::Condition {
            key: KEY,
            expect: expect.clone(),
        }];
        let then = vec![BatchStep::Put {
            key: KEY,
            value: ONE,
            expiry,
        }];
        let part = TxnPart {
            conditions: conditions.clone(),
            ..part(TxnWrite::expiring_put(KEY, ONE, expiry))
        };
        commands.push(Operation::CompareAndSwap {
            key: KEY,
            expect,
            value: Some(ONE),
            expiry,
        });
        commands.push(Operation::Batch {
            conditions,
            then,
            otherwise: Vec::new(),
        });
        commands.push(Operation::Txn(TxnCommand::Commit { primary: KEY, part }));
    }

    for command in commands {
        let (mut expected, expected_ms) = run([(1, put(9)), (10, expire()), (11, command.clone())]);
        // A failed condition names the key's last version, which is not the tombstone before the sweep.
        if let Some(Outcome::Txn(TxnOutcome::Aborted {
            reason: kvorum_types::AbortReason::Changed { commit_ts, .. },
        })) = &mut expected
        {
            *commit_ts = Timestamp::from_ms(1);
        }

        // A command that writes nothing leaves the expired row to the sweep.
        let (outcome, expires_ms) = run([(1, put(9)), (11, command.clone())]);
        assert_eq!(
            (outcome, expires_ms.filter(|ms| *ms != 10)),
            (expected, expected_ms),
            "{command:?}"
        );
    }
}
