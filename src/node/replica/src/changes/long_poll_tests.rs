//! Compares long polls, which skip reading the changelog, with plain reads of it.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{join, join_all};
use rand::RngExt;
use rand::seq::IndexedRandom;
use tokio::sync::SetOnce;
use tokio::time::{Instant, sleep};

use super::{ChangesWait, WaitContent};
use crate::single_replica::SingleReplica;
use kvorum_test_support::seeded;
use kvorum_types::codec::keyspace::{user_key, user_range};
use kvorum_types::{
    Decision, KeyRange, Operation, Outcome, RequestId, Timestamp, TxnCommand, TxnId, TxnOutcome,
    TxnPart, TxnWrite,
};

const TENANTS: [&str; 3] = ["a/", "b/", "c/"];

fn prefix(text: &str) -> KeyRange {
    user_range(&KeyRange::prefix(text.to_owned()))
}

fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

async fn new_id(store: &SingleReplica) -> TxnId {
    RequestId {
        seen_ts: store.timestamp().await,
        unique: seeded::random(),
    }
}

async fn prepare(store: &SingleReplica, id: TxnId, part: TxnPart) {
    let prepare = Operation::Txn(TxnCommand::Prepare {
        primary: user_key(b"primary"),
        part,
        listed: None,
    });
    let outcome = store.replica.execute(id, &prepare, deadline()).await;
    assert!(
        matches!(outcome, Ok(Outcome::Txn(TxnOutcome::Prepared(_)))),
        "{outcome:?}"
    );
}

async fn resolve(store: &SingleReplica, id: TxnId, span: KeyRange, decision: Decision) {
    let resolve = Operation::Txn(TxnCommand::ResolveLocks { span, decision });
    let resolved = store.replica.execute(id, &resolve, deadline()).await;
    resolved.expect("resolved");
}

fn deletion(text: &str) -> TxnPart {
    TxnPart {
        deletions: vec![prefix(text)],
        ..TxnPart::default()
    }
}

/// Writes a key of a tenant, and changes it again in a transaction that commits below the closed timestamp.
async fn change_a_key(store: &SingleReplica) {
    let mut rng = seeded::rng();
    let tenant = TENANTS.choose(&mut rng).expect("a tenant");
    let rest = ["m/1", "m/2", "z"].choose(&mut rng).expect("a key");
    let key = format!("{tenant}{rest}");
    let part = match rng.random_range(0..5) {
        0 => TxnPart {
            writes: vec![TxnWrite::put(user_key(key.as_bytes()), Bytes::from("2"))],
            ..TxnPart::default()
        },
        1 => deletion(&format!("{tenant}m/")),
        _ => deletion(tenant),
    };

    let unrelated = new_id(store).await;
    prepare(store, unrelated, deletion("unrelated/")).await;
    // The first put ends the polls of its key. The second makes the next polls read the changelog, and become quiet.
    for written in [&key, "other"] {
        store.put(written).await;
        sleep(Duration::from_millis(20)).await;
    }

    // In one log entry, these two leave the number of locks unchanged.
    let id = new_id(store).await;
    let release = resolve(store, unrelated, prefix("unrelated/"), Decision::Aborted);
    join(release, prepare(store, id, part)).await;

    let commit_ts = store.timestamp().await;
    store.put("other").await;
    let decision = if rng.random_bool(0.9) {
        Decision::Committed { commit_ts }
    } else {
        Decision::Aborted
    };
    resolve(store, id, prefix(tenant), decision).await;
}

/// Returns the commit timestamps that long polls report for a range, until they have reached `end`.
async fn follow(
    store: &SingleReplica,
    range: &KeyRange,
    mut after: Timestamp,
    end: &SetOnce<Timestamp>,
) -> Vec<Timestamp> {
    let content = WaitContent::Changes {
        before_images: false,
    };
    let ranges = std::slice::from_ref(range);
    let mut commits = Vec::new();
    while end.get().is_none_or(|end| after < *end) {
        let timeout = Duration::from_millis(500);
        let waited = store
            .replica
            .wait_for_changes(ranges, after, content, timeout);
        match waited.await.expect("a result") {
            ChangesWait::Unchanged { through } => after = through,
            ChangesWait::Changes(page) => {
                commits.extend(page.transactions.iter().map(|changes| changes.commit_ts));
                after = page.through;
            }
            omitted @ ChangesWait::Omitted { .. } => panic!("the pages are small: {omitted:?}"),
        }
    }
    commits
}

async fn read(
    store: &SingleReplica,
    range: &KeyRange,
    mut after: Timestamp,
    end: Timestamp,
) -> Vec<Timestamp> {
    let ranges = std::slice::from_ref(range);
    let mut commits = Vec::new();
    while after < end {
        let read = store.replica.changes(ranges, after, end, false, deadline());
        let (page, _) = read.await.expect("a page");
        commits.extend(page.transactions.iter().map(|changes| changes.commit_ts));
        after = page.through;
    }
    commits
}

#[tokio::test]
async fn long_polls_report_every_commit_beside_concurrent_range_deletions() {
    let store = SingleReplica::start().await;
    let start = store.timestamp().await;
    // Ranges that are narrower than the deletions, equal to them, and wider.
    let mut ranges = vec![user_range(&KeyRange::all())];
    for tenant in TENANTS {
        ranges.extend(["", "m/", "m/2", "z"].map(|rest| prefix(&format!("{tenant}{rest}"))));
    }

    let end = SetOnce::new();
    let write = async {
        for _ in 0..100 {
            change_a_key(&store).await;
        }
        end.set(store.put("other").await).expect("the only end");
    };
    let polls = ranges
        .iter()
        .map(|range| follow(&store, range, start, &end));
    let ((), followed) = join(write, join_all(polls)).await;

    let end = *end.wait().await;
    for (range, followed) in ranges.iter().zip(followed) {
        let expected = read(&store, range, start, end).await;
        assert!(expected.len() > 3, "{range:?} has few changes");
        assert_eq!(followed, expected, "the commits in {range:?}");
    }
    store.stop().await;
}
