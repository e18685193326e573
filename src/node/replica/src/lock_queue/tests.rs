use super::*;
use kvorum_types::{BatchStep, KeyRange, Timestamp, TxnCommand, TxnPart, TxnWrite};

fn id(seen: u64) -> RequestId {
    RequestId {
        seen_ts: Timestamp(seen),
        unique: 1,
    }
}

fn put(key: &'static str) -> Operation {
    Operation::Put {
        key: key.into(),
        value: "v".into(),
        expiry: Default::default(),
    }
}

fn prepare(part: TxnPart) -> Operation {
    Operation::Txn(TxnCommand::Prepare {
        primary: "primary".into(),
        part,
        listed: None,
    })
}

fn reader(key: &'static str) -> Operation {
    prepare(TxnPart {
        reads: vec![key.into()],
        ..TxnPart::default()
    })
}

fn writer(key: &'static str) -> Operation {
    prepare(TxnPart {
        writes: vec![TxnWrite::Delete { key: key.into() }],
        ..TxnPart::default()
    })
}

fn assert_empty(queue: &LockQueue) {
    let queue = queue.0.lock();
    assert!(queue.places.is_empty() && queue.by_key.is_empty());
    assert!(queue.with_ranges.is_empty() && queue.by_holder.is_empty());
}

#[test]
fn a_command_waits_exactly_behind_those_that_it_could_block_or_be_blocked_by() {
    let batch = |step| Operation::Batch {
        conditions: Vec::new(),
        then: vec![step],
        otherwise: Vec::new(),
    };
    // Each command with whether it writes, and whether it locks.
    let commands = |key: &'static str| {
        [
            (put(key), true, false),
            (batch(BatchStep::Get { key: key.into() }), false, false),
            (batch(BatchStep::Delete { key: key.into() }), true, false),
            (
                Operation::Expire {
                    keys: vec![key.into()],
                    now_unix_ms: 0,
                },
                true,
                false,
            ),
            (reader(key), false, true),
            (writer(key), true, true),
            (
                prepare(TxnPart {
                    ranges: vec![KeyRange::prefix(key)],
                    ..TxnPart::default()
                }),
                false,
                true,
            ),
            (
                prepare(TxnPart {
                    deletions: vec![KeyRange::prefix(key)],
                    ..TxnPart::default()
                }),
                true,
                true,
            ),
        ]
    };
    let queue = LockQueue::default();
    for (first, first_writes, first_locks) in commands("k") {
        let _waiting = queue.join(id(20), &first);
        for (second, writes, locks) in commands("k") {
            let conflicts = (first_writes || writes) && (first_locks || locks);
            assert_eq!(
                queue.join_others(id(30), &second).is_some(),
                conflicts,
                "{second:?} behind {first:?}"
            );
            assert!(queue.join_others(id(10), &second).is_none(), "it is older");
            assert!(
                queue.join_others(id(20), &second).is_none(),
                "it belongs to the same transaction"
            );
        }
        for (elsewhere, ..) in commands("j").into_iter().chain(commands("l")) {
            assert!(
                queue.join_others(id(30), &elsewhere).is_none(),
                "{elsewhere:?} behind {first:?}"
            );
        }
    }
    assert_empty(&queue);
}

#[test]
fn transactions_that_lock_a_key_get_their_turns_in_the_order_of_their_ids() {
    let queue = LockQueue::default();
    let [mut third, mut second] = [30, 20].map(|seen| queue.join(id(seen), &writer("k")));
    let waits = [
        third.wait_for_holder(id(10)),
        second.wait_for_holder(id(10)),
    ];
    queue.release(id(11));
    assert!(!waits.iter().any(CancellationToken::is_cancelled));
    queue.release(id(10));
    assert!(waits.iter().all(CancellationToken::is_cancelled));

    assert!(second.wait_for_predecessor().is_none());
    let behind = third
        .wait_for_predecessor()
        .expect("the second one is first");
    assert!(second.has_successors() && !behind.is_cancelled());
    drop(second);
    assert!(behind.is_cancelled() && third.wait_for_predecessor().is_none());
    drop(third);
    assert_empty(&queue);
}

#[test]
fn a_transaction_does_not_wait_behind_a_command_that_waits_for_a_younger_one() {
    let queue = LockQueue::default();
    let mut waiting = queue.join(id(5), &put("k"));
    waiting.wait_for_holder(id(10));
    let mut older = queue.join_others(id(20), &reader("k")).expect("it waits");
    let behind = older.wait_for_predecessor().expect("it waits");

    // In another shard, transaction 30 may be waiting for transaction 20.
    waiting.wait_for_holder(id(30));
    assert!(behind.is_cancelled() && older.wait_for_predecessor().is_none());
    drop(older);
    assert!(
        queue.join_others(id(30), &reader("k")).is_none(),
        "the holder repeats its prepare"
    );
    assert!(queue.join_others(id(31), &reader("k")).is_some());

    waiting.reset_rank();
    assert!(queue.join_others(id(20), &reader("k")).is_some());
    drop(waiting);
    assert_empty(&queue);
}

#[test]
fn aborts_and_splits_let_commands_skip_the_queue_once() {
    let queue = LockQueue::default();
    let mut waiters = [20, 30, 40].map(|seen| queue.join(id(seen), &writer("k")));
    let waits = waiters
        .each_mut()
        .map(|waiter| waiter.wait_for_holder(id(10)));
    queue.wake_aborted(id(30));
    assert_eq!(
        waits.each_ref().map(CancellationToken::is_cancelled),
        [false, true, false]
    );
    assert_eq!(
        waiters
            .each_mut()
            .map(|waiter| waiter.wait_for_predecessor().is_none()),
        [true, true, false]
    );
    queue.wake_all();
    assert_eq!(
        waiters
            .each_mut()
            .map(|waiter| waiter.wait_for_predecessor().is_none()),
        [true; 3]
    );
    assert_eq!(
        waiters
            .each_mut()
            .map(|waiter| waiter.wait_for_predecessor().is_none()),
        [true, false, false]
    );
}
