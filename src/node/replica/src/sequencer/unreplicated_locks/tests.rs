use std::time::Duration;

use futures::FutureExt;

use super::AcquireResult::{BlockedBy, Granted, Provisional};
use super::*;
use kvorum_types::{
    Condition, Expect, Expiry, Operation, Outcome, RequestId, Timestamp, TxnCommand, TxnOutcome,
    TxnPart, TxnWrite,
};

fn id(unique: u128) -> RequestId {
    RequestId {
        seen_ts: Timestamp(1),
        unique,
    }
}

async fn lock(locks: &UnreplicatedLocks, owner: u128, takes_provisional: bool) -> AcquireResult {
    locks
        .lock_for_read(
            owner,
            KeyRange::single(Bytes::from("a1")),
            LockOptions {
                takes_provisional,
                ..LockOptions::default()
            },
            Instant::now(),
        )
        .await
}

fn increment(from: &'static str) -> Operation {
    let part = TxnPart {
        writes: vec![TxnWrite::Add {
            key: "a1".into(),
            delta: 1,
            expiry: Expiry::Never,
        }],
        conditions: vec![Condition {
            key: "a1".into(),
            expect: Expect::PermanentValue(from.into()),
        }],
        ..TxnPart::default()
    };
    Operation::Txn(TxnCommand::Commit {
        primary: "a1".into(),
        part,
    })
}

#[tokio::test]
async fn locks_and_writes_are_served_in_order_and_abandoned_locks_expire() {
    let locks = UnreplicatedLocks::default();
    let deadline = Instant::now() + Duration::from_secs(3600);
    let [inside, outside] = ["a1", "b"].map(|key| Operation::Delete { key: key.into() });
    let lock_range = |owner| locks.lock_ranges(owner, vec![KeyRange::prefix("a")], Instant::now());
    assert_eq!(lock_range(1).await, Granted);
    let mut write = Box::pin(locks.admit(id(9), &inside, deadline));
    assert!(write.as_mut().now_or_never().is_none());
    assert_eq!(
        (lock_range(2).await, lock(&locks, 3, true).await),
        (BlockedBy(1), BlockedBy(1))
    );
    assert_eq!(lock_range(1).await, Granted, "a renewal keeps its place");
    assert!(locks.admit(id(1), &inside, Instant::now()).await.is_some());
    assert!(locks.admit(id(8), &outside, Instant::now()).await.is_some());
    locks.release(1);
    let permit = write.now_or_never().flatten().expect("the write is next");
    assert_eq!(lock_range(2).await, BlockedBy(9));
    drop(permit);
    assert_eq!(
        (lock(&locks, 3, true).await, lock_range(2).await),
        (BlockedBy(2), Granted)
    );
    assert!(locks.admit(id(9), &inside, Instant::now()).await.is_none());
    for lock in &mut locks.table.lock().locks {
        lock.expires = Instant::now() + Duration::from_millis(10);
    }
    assert!(locks.admit(id(9), &inside, deadline).await.is_some());
}

#[tokio::test]
async fn values_are_handed_on_until_a_commit_fails() {
    let locks = UnreplicatedLocks::default();
    let now = Instant::now();
    assert_eq!(
        (lock(&locks, 1, true).await, lock(&locks, 2, true).await),
        (Granted, BlockedBy(1))
    );
    let first = locks
        .admit(id(1), &increment("7"), now)
        .await
        .expect("the owner");
    assert_eq!(lock(&locks, 2, false).await, BlockedBy(1));
    assert_eq!(lock(&locks, 2, true).await, Provisional(Some("8".into())));
    let second = locks
        .admit(id(2), &increment("8"), now)
        .await
        .expect("the owner");
    first.end(
        &increment("7"),
        &Outcome::Txn(TxnOutcome::Committed {
            commit_ts: Timestamp(2),
        }),
    );
    assert_eq!(lock(&locks, 3, true).await, Provisional(Some("9".into())));
    drop(second);
    locks.release(2);
    let _third = locks
        .admit(id(3), &increment("9"), now)
        .await
        .expect("the owner");
    assert_eq!(lock(&locks, 4, true).await, BlockedBy(3));
    locks.release(3);
    assert_eq!(lock(&locks, 4, true).await, Granted);
    locks.release(4);
    assert!(!locks.is_used());
}

#[tokio::test]
async fn the_owner_of_a_range_does_not_queue_for_a_key_in_it() {
    let locks = UnreplicatedLocks::default();
    assert_eq!(
        locks
            .lock_for_read(
                1,
                KeyRange::prefix("a"),
                LockOptions::default(),
                Instant::now()
            )
            .await,
        Granted
    );
    assert_eq!(lock(&locks, 2, false).await, BlockedBy(1));
    assert_eq!(lock(&locks, 1, false).await, Granted);
}
