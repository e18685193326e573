//! Tests additions with a minimum or a maximum.

use futures::future::join_all;
use kvorum::client::{Batch, Expect, ScanOptions, Table};
use kvorum::types::ConflictReason;
use kvorum::{Error, ErrorKind};

use crate::support::Cluster;

#[track_caller]
fn assert_out_of_bounds<T: std::fmt::Debug>(result: Result<T, Error>, key: &str) -> Error {
    let error = result.expect_err("the sum is out of bounds");
    assert!(error.is_out_of_bounds(), "{error:?}");
    assert_eq!(error.kind, ErrorKind::Invalid);
    let named = error.conflict.as_ref().and_then(|it| it.key.as_deref());
    assert_eq!(named, Some(key.as_bytes()));
    error
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_uploads_fill_their_quotas_exactly_without_a_retry() {
    let cluster = Cluster::start(3, 4).await;
    let client = cluster.client().await;
    // The counters are in different shards, so the second one is locked.
    let upload = async |number: u32| {
        let body = |txn: kvorum::client::Txn| async move {
            txn.put(format!("m/file/{number}"), "data")?;
            txn.add_within("1/used", 3, ..=100)?;
            txn.add_within("z/left", -1, -50..)
        };
        client.transact(body).await
    };
    let mut accepted = 0;
    for result in join_all((0..60).map(upload)).await {
        match result {
            Ok(_) => accepted += 1,
            refused => drop(assert_out_of_bounds(refused, "1/used")),
        }
    }
    assert_eq!(accepted, 33);
    assert_eq!(client.counter("1/used").await, Ok(99));
    assert_eq!(client.counter("z/left").await, Ok(-33));
    assert_eq!(client.count(ScanOptions::prefix("m/file/")).await, Ok(33));

    let upload_with_one_counter = async |number: u32| {
        let body = |txn: kvorum::client::Txn| async move {
            txn.put(format!("m/other/{number}"), "data")?;
            txn.add_within("z/used", 1, ..=100)
        };
        client.transact(body).await.expect("fits").attempts
    };
    assert_eq!(
        join_all((0..40).map(upload_with_one_counter)).await,
        [1; 40]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn each_addition_of_a_transaction_is_checked_in_order() {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    client.put("n", "8").await.expect("written");

    // The total of -1 would be allowed, but the first sum is not.
    let up_and_down = client.transact(async |txn| {
        txn.add_within("n", 3, ..=10)?;
        txn.add_within("n", -4, 0..)
    });
    assert_out_of_bounds(up_and_down.await, "n");
    let down_and_up = client.transact(async |txn| {
        txn.add("n", -4)?;
        txn.add_within("n", 6, ..=10)
    });
    down_and_up.await.expect("10 is allowed");

    let after_put = client.transact(async |txn| {
        txn.put("n", "1")?;
        txn.add_within("n", -2, 0..)
    });
    assert_out_of_bounds(after_put.await, "n");
    let after_lock = async |max: i64| {
        let body = |txn: kvorum::client::Txn| async move {
            txn.get_for_update("n").await?;
            txn.add_within("n", 1, ..=max)
        };
        client.transact(body).await
    };
    assert_out_of_bounds(after_lock(10).await, "n");
    after_lock(11).await.expect("11 is allowed");
    assert_eq!(client.counter("n").await, Ok(11));

    let replace = async |delta: i64| {
        let body = |txn: kvorum::client::Txn| async move {
            txn.add_within("n", delta, ..=12)?;
            txn.delete_prefix("n")?;
            txn.put("n", "5")
        };
        client.transact(body).await
    };
    let error = assert_out_of_bounds(replace(2).await, "n");
    assert!(
        error.message.contains("is 11, but must be at most 10"),
        "{error}"
    );
    replace(1).await.expect("12 is allowed");
    assert_eq!(client.counter("n").await, Ok(5));

    let overflow = client.transact(async |txn| {
        txn.add("n", i64::MAX)?;
        txn.delete("n")
    });
    let error = overflow.await.expect_err("the sum overflows");
    let reason = error.conflict.as_ref().map(|conflict| conflict.reason);
    assert_eq!(reason, Some(ConflictReason::Counter), "{error}");
    assert_eq!(client.counter("n").await, Ok(5));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bound_from_an_outdated_read_in_another_shard_is_not_final() -> Result<(), Error> {
    let cluster = Cluster::start(1, 4).await;
    let client = cluster.client().await;
    let ttl = std::time::Duration::from_secs(600);
    client.put_with_expiry("1/quota", "10", ttl).await?;
    let upload = async |size: i64| {
        let client = &client;
        let body = |txn: kvorum::client::Txn| async move {
            let quota = txn.counter("1/quota").await?;
            if quota == 10 {
                client.add("1/quota", 90).await?;
                client.add("z/used", 50).await?;
            }
            txn.add("1/files", 1)?;
            txn.add_within("z/used", size, ..=quota)
        };
        client.transact(body).await
    };
    assert_eq!(upload(4).await?.attempts, 2);
    assert_out_of_bounds(upload(47).await, "z/used");
    assert_eq!(client.counter("1/files").await, Ok(1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_addition_names_its_bound_and_writes_nothing() {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    let error = assert_out_of_bounds(client.add_within("n", -1, 0..).await, "n");
    assert!(
        error
            .message
            .contains("is 0, would leave it beyond its bound of 0"),
        "{error}"
    );
    assert_eq!(client.get("n").await, Ok(None));
    assert_eq!(
        client.add_within("n", 7, 0..8).await.expect("fits").value,
        7
    );
    assert_out_of_bounds(client.add_within("n", 1, 0..8).await, "n");

    const USED: Table<String, i64> = Table::new("used");
    let first = client.table(USED).add_within("acme", 2, ..=3).await;
    assert_eq!(first.expect("fits").value, 2);
    let second = client.transact(async |txn| txn.table(USED).add_within("acme", 2, ..=3));
    assert!(second.await.is_err_and(|error| error.is_out_of_bounds()));

    let batch = Batch::new()
        .when("n", Expect::Counter { min: 7, max: 7 })
        .then_delete("n");
    assert!(client.batch(batch).await.expect("runs").succeeded);

    for value in ["text".to_owned(), "1".repeat(10_000)] {
        client.put("text", value).await.expect("written");
        let in_txn = client.transact(async |txn| txn.add_within("text", 1, 0..));
        let alone = client.add_within("text", 1, 0..);
        for error in [in_txn.await.map(drop), alone.await.map(drop)] {
            let error = error.expect_err("not a counter");
            assert!(
                error.message.contains("does not contain a counter"),
                "{error}"
            );
            assert!(!error.is_out_of_bounds());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_an_older_version_refuses_bounds_and_commit_order() {
    let cluster = Cluster::start_with(1, 1, &[("KVORUM_MAX_CLUSTER_VERSION", "3")]).await;
    let client = cluster.client().await;
    let hasty = client.with_deadline(std::time::Duration::from_secs(2));
    let bounded = hasty.transact(async |txn| txn.add_within("n", 1, ..=0));
    let spec = kvorum::client::IndexSpec::new("trail", kvorum::client::IndexKind::Value);
    let (bounded, index) = tokio::join!(bounded, hasty.indexes().create(spec.on("commit-ts")));
    for error in [bounded.map(drop), index.map(drop)] {
        let error = error.expect_err("the version is too old");
        assert!(error.message.contains("needs cluster version 4"), "{error}");
    }
    assert_eq!(client.get("n").await, Ok(None));
}
