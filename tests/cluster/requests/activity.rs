//! Tests the answers during an incident: locks, slow transactions, hot keys and sizes.

use std::time::Duration;

use futures::future::try_join_all;
use kvorum::client::{Batch, LockInfo, LockState, Txn};
use kvorum::types::KeyRange;
use kvorum::{Client, ErrorKind, Result};
use kvorum_test_support::seeded;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::support::{Cluster, eventually};

/// Starts a transaction that locks a key, and writes its label to it when `finish` is cancelled.
pub fn hold(
    client: &Client,
    key: &'static str,
    label: &'static str,
    finish: &CancellationToken,
) -> JoinHandle<Result<()>> {
    let (transaction, finish) = (client.transaction().label(label), finish.clone());
    tokio::spawn(async move {
        let body = |txn: Txn| {
            let finish = finish.clone();
            async move {
                txn.get_for_update(key).await?;
                finish.cancelled().await;
                txn.put(key, label)
            }
        };
        transaction.run(body).await.map(drop)
    })
}

pub async fn wait_for_locks(client: &Client, count: usize) -> Vec<LockInfo> {
    eventually("the locks are listed", async || {
        let listed = client.activity().locks(KeyRange::all()).await;
        match listed.map_err(|error| error.message)?.locks {
            locks if locks.len() == count => Ok(locks),
            locks => Err(format!("{locks:?}")),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_holder_of_a_lock_is_listed_logged_and_cancelled() {
    let cluster = Cluster::start_with(3, 2, &[("KVORUM_SLOW_REQUEST", "700ms")]).await;
    let client = cluster.client().await;
    let finish = CancellationToken::new();
    let holder = hold(&client, "quota/acme", "nightly report", &finish);
    let held = wait_for_locks(&client, 1).await.remove(0);
    assert_eq!(
        (held.state, &held.key[..]),
        (LockState::Held, &b"quota/acme"[..])
    );
    assert_eq!(held.label.as_deref(), Some("nightly report"));
    assert!(held.client.is_some_and(|addr| addr.starts_with("127.")));

    let hasty = client
        .transaction()
        .label("upload")
        .deadline(Duration::from_secs(3));
    let waited = hasty.run(async |txn| txn.get_for_update("quota/acme").await);
    let error = waited.await.expect_err("the lock is held");
    let log = cluster.nodes[cluster.leader_of(b"quota/acme").await].log();
    let slow = Vec::from_iter(
        log.lines()
            .filter(|line| line.contains("slow request") && line.contains("upload")),
    );
    assert_eq!(slow.len(), 1, "{log}");
    for text in [&*error.message, slow[0]] {
        for part in ["lock", "quota/acme", "nightly report", &held.transaction] {
            assert!(text.contains(part), "{part} is missing in {text}");
        }
    }

    // A commit without reads is rolled back first, and then waits in its next attempt.
    let hasty = client.with_deadline(Duration::from_secs(5));
    let blind = hasty.transact(async |txn| txn.put("quota/acme", "blind"));
    let error = blind.await.expect_err("the lock is held");
    for part in ["quota/acme", "nightly report"] {
        assert!(error.message.contains(part), "{error}");
    }

    // A locking read and a put both wait.
    wait_for_locks(&client, 1).await;
    let waiter = hold(&client, "quota/acme", "waiter", &finish);
    wait_for_locks(&client, 2).await;
    let writer = client.clone();
    let put = tokio::spawn(async move { writer.put("quota/acme", "put").await });
    let locks = wait_for_locks(&client, 3).await;
    assert!(locks[0].age >= Duration::from_secs(2));
    for lock in &locks[1..] {
        assert_eq!(lock.state, LockState::Waiting);
        assert_eq!(lock.blocked_by.as_ref(), Some(&held.transaction));
    }
    let elsewhere = client.activity().locks(KeyRange::prefix("other/")).await;
    assert_eq!(elsewhere.expect("listed").locks, []);
    let statuses = cluster.statuses().await.into_iter().flatten();
    let replicas = statuses.flat_map(|status| status.replicas);
    let counts = replicas.map(|replica| (replica.held_locks, replica.lock_waiters));
    assert_eq!(counts.max(), Some((1, 2)));

    let cancelled = client.activity().cancel(&held.transaction).await;
    assert_eq!(cancelled.expect("cancelled").locks.len(), 1);
    finish.cancel();
    let error = holder.await.expect("ends").expect_err("was cancelled");
    assert!(
        error.kind == ErrorKind::Denied && error.message.contains("cancelled"),
        "{error:?}"
    );
    waiter.await.expect("ends").expect("gets the lock");
    put.await.expect("ends").expect("is written");
    assert_eq!(
        client
            .get("quota/acme")
            .await
            .expect("read")
            .expect("exists")
            .version,
        2
    );

    let again = client.activity().cancel(&held.transaction).await;
    assert_eq!(again.expect("is harmless").locks, []);
    let reversed = client
        .activity()
        .locks(KeyRange::new("b", Some("a".into())))
        .await;
    assert_eq!(reversed.expect_err("reversed").kind, ErrorKind::Invalid);
    let malformed = client.activity().cancel("report").await;
    assert_eq!(malformed.expect_err("not an id").kind, ErrorKind::Invalid);
    let hot = client
        .activity()
        .hot_keys(KeyRange::all(), 1)
        .await
        .expect("listed");
    assert_eq!(hot.conflicts[0].key, "quota/acme");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hottest_keys_of_a_skewed_load_are_named_and_missing_nodes_reported() {
    let mut cluster = Cluster::start(3, 4).await;
    let client = cluster.client().await;
    let load = async |_| {
        for step in 0..100 {
            let cold = format!("{}", seeded::random_range(0..100_000));
            let (written, read) = if step % 5 == 0 {
                ("z/hot", "m/hot")
            } else {
                (&*cold, &*cold)
            };
            client.put(written, "value").await?;
            client.get(read).await?;
        }
        Result::<()>::Ok(())
    };
    try_join_all((0..16).map(load))
        .await
        .expect("the load runs");

    let hot = client
        .activity()
        .hot_keys(KeyRange::all(), 3)
        .await
        .expect("listed");
    assert_eq!(
        (&hot.reads[0].key[..], &hot.writes[0].key[..]),
        (&b"m/hot"[..], &b"z/hot"[..])
    );
    assert!((160..640).contains(&hot.writes[0].count), "{hot:?}");
    assert_eq!((hot.writes.len(), hot.unreachable_nodes.len()), (3, 0));
    let of_prefix = client
        .activity()
        .hot_keys(KeyRange::prefix("m/"), 3)
        .await
        .expect("listed");
    assert_eq!((of_prefix.reads.len(), of_prefix.writes.len()), (1, 0));

    cluster.kill(cluster.leader_of(b"z/hot").await);
    let hot = client
        .activity()
        .hot_keys(KeyRange::all(), 3)
        .await
        .expect("listed");
    assert_eq!(hot.unreachable_nodes.len(), 1);
    let size = client
        .activity()
        .estimate_size(KeyRange::prefix("z/"))
        .await;
    assert_eq!(size.expect("another replica answers").keys, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_size_of_a_prefix_is_exact_for_few_keys_and_estimated_for_many() {
    const KEYS: u64 = 40_000;
    let cluster = Cluster::start(1, 4).await;
    let client = cluster.client().await;
    for (key, value) in [("1/a", "12345"), ("z/a", "1"), ("z/gone", "1")] {
        client.put(key, value).await.expect("written");
    }
    client.delete("z/gone").await.expect("deleted");
    let few = client
        .activity()
        .estimate_size(KeyRange::all())
        .await
        .expect("estimated");
    assert_eq!((few.keys, few.size_bytes), (2, 12));

    // Half of each value can be compressed.
    for first in (0..KEYS).step_by(2000) {
        let mut batch = Batch::new().without_results();
        for number in first..first + 2000 {
            let random = (0..3).map(|_| format!("{:016x}", seeded::random_range(0..u64::MAX)));
            let value = format!("{}{}", String::from_iter(random), "x".repeat(44));
            batch = batch.then_put(format!("m/{number:06}"), value);
        }
        client.batch(batch).await.expect("written");
    }
    let many = client
        .activity()
        .estimate_size(KeyRange::prefix("m/"))
        .await
        .expect("estimated");
    assert!(many.keys.abs_diff(KEYS) < KEYS / 5, "{many:?}");
    assert!(many.size_bytes.abs_diff(100 * KEYS) < 20 * KEYS, "{many:?}");
}
