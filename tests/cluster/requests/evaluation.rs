//! Tests of the evaluation of commands on the leader: bugs in one command, and commands that need much work.

use futures::{StreamExt, TryStreamExt};
use kvorum::client::{Batch, ScanOptions};
use kvorum::{Client, ErrorKind};

use crate::support::Cluster;

async fn counter(client: &Client, key: &str) -> Option<i64> {
    client
        .get(key)
        .await
        .expect("read")
        .map(|record| record.counter().expect("a counter"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_panic_fails_only_its_command() {
    const ROUNDS: i64 = 200;
    let mut cluster = Cluster::start_with(3, 1, &[("KVORUM_PANIC_KEY", "/panic")]).await;
    let client = cluster.client().await;
    // Concurrent commands share their batches with the ones that panic.
    let rounds = (0..ROUNDS).map(|_| async {
        let (before, failed, after) = tokio::join!(
            client.add("n", 1),
            client.add("n/panic", 1),
            client.add("n", 1)
        );
        before.and(after).expect("added");
        let error = failed.expect_err("the evaluation panics");
        // On a busy machine, the leader can change. The client then doesn't know the outcome of its first attempt.
        let has_lost_reply = error.message.contains("one attempt got no reply");
        let expected = if has_lost_reply {
            ErrorKind::Undetermined
        } else {
            ErrorKind::Corrupt
        };
        assert_eq!(error.kind, expected, "{error}");
        assert!(
            error.message.contains("bug in kvorum. Nothing was done"),
            "{error}"
        );
    });
    futures::future::join_all(rounds).await;
    assert!(
        cluster
            .nodes
            .iter()
            .any(|node| node.log().contains("KVORUM_PANIC_KEY"))
    );
    assert!(!cluster.nodes.iter_mut().any(|node| node.has_exited()));
    for at in 0..3 {
        cluster.kill(at);
    }
    for node in &mut cluster.nodes {
        node.start_with(&[("KVORUM_PANIC_KEY", "/panic")]);
    }
    cluster.wait_serving().await;
    client.add("n", 1).await.expect("added");
    assert_eq!(
        (
            counter(&client, "n").await,
            counter(&client, "n/panic").await
        ),
        (Some(2 * ROUNDS + 1), None)
    );
    cluster.assert_equal_replicas().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_has_read_a_long_range_notices_changes_in_it() {
    const KEYS: usize = 20_000;
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    let fill = |part: usize| {
        let batch = (0..KEYS / 4).fold(Batch::new(), |batch, n| {
            batch.then_put(format!("row/{part}/{n}"), "")
        });
        client.batch(batch)
    };
    futures::stream::iter(0..4)
        .then(fill)
        .try_collect::<Vec<_>>()
        .await
        .expect("written");
    let attempts = std::sync::atomic::AtomicUsize::new(0);
    let client = &client;
    let attempts = &attempts;
    let counted = client.transact(|txn| async move {
        let rows = txn
            .scan(ScanOptions::prefix("row/"))
            .collect_rows()
            .await?
            .len();
        if attempts.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == 0 {
            client.put("row/last", "").await?;
        }
        txn.put("count", rows.to_string())
    });
    assert_eq!(counted.await.expect("committed").attempts, 2);
    assert_eq!(counter(client, "count").await, Some(KEYS as i64 + 1));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_batch_over_the_budget_is_refused_and_says_why() {
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    let overwrite = |keys: std::ops::Range<usize>| {
        client.batch(keys.fold(Batch::new(), |batch, n| {
            batch.then_put(format!("{n:04000}"), "1")
        }))
    };
    overwrite(0..4000)
        .await
        .expect("new keys need two rows each");
    let error = overwrite(0..4000)
        .await
        .expect_err("overwritten keys need four rows each");
    assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
    for part in [
        "budget for bytes written",
        "limit is 50331648",
        "Nothing was done",
        "fewer keys",
    ] {
        assert!(error.message.contains(part), "{error}");
    }
    let first = client
        .get(format!("{:04000}", 0))
        .await
        .expect("read")
        .expect("exists");
    assert_eq!(first.version, 1);
    overwrite(0..1000).await.expect("a part of the batch fits");
}
