//! Tests that unique indexes reject duplicates, for each way of writing.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use kvorum::Client;
use kvorum::client::{Batch, Expect, HaltedRow, IndexKind, IndexSpec, ScanOptions};
use kvorum_protocol::v1::{self, session_request::Request};
use kvorum_test_support::seeded;
use kvorum_types::codec::keyspace;
use kvorum_types::{ErrorKind, RequestId, Result};

use super::{check_equal, wait_ready};
use crate::incidents::{command, metric};
use crate::support::{Cluster, TIMEOUT, eventually};

fn spec() -> IndexSpec {
    IndexSpec::new("numbers", IndexKind::Unique).on("number=$")
}

async fn start(nodes: usize) -> (Cluster, Client) {
    let cluster = Cluster::start(nodes, 4).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    client.indexes().ensure(spec()).await.expect("built");
    (cluster, client)
}

#[track_caller]
fn assert_duplicate<T: std::fmt::Debug>(result: Result<T>, value: &str, other: &str) {
    let error = result.expect_err("a duplicate");
    assert!(
        error.is_duplicate() && error.kind == ErrorKind::Invalid,
        "{error:?}"
    );
    for part in [
        "index numbers".to_owned(),
        format!("number = {value}"),
        format!("{other:?}"),
    ] {
        assert!(error.message.contains(&part), "{error}");
    }
    let duplicate = error.duplicate.expect("details");
    assert_eq!(
        (duplicate.index.as_str(), duplicate.value),
        ("numbers", value.parse().ok())
    );
    assert_eq!(
        error
            .conflict
            .and_then(|conflict| conflict.key)
            .expect("a key"),
        other
    );
}

async fn put_all(client: &Client, rows: &[(&str, &'static str)]) -> Result<()> {
    client
        .transact(async |txn| {
            rows.iter()
                .try_for_each(|(key, value)| txn.put(key, *value))
        })
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_way_of_writing_rejects_a_duplicate_and_writes_nothing() -> Result<()> {
    let (_cluster, client) = start(1).await;
    assert_eq!(
        [
            client.put("a", "7").await?.version,
            client.put("a", "7").await?.version
        ],
        [1, 2]
    );
    let lease = client.leases().grant(Duration::from_secs(600)).await?.id;
    let restored = [v1::BackupRow {
        key: keyspace::user_key(b"z"),
        value: Some("7".into()),
        ..Default::default()
    }];
    for result in [
        client.put("z", "7.0").await.map(drop),
        client
            .compare_and_swap("z", Expect::Absent, Some("7".into()))
            .await
            .map(drop),
        client.add("z", 7).await.map(drop),
        client
            .batch(
                Batch::new()
                    .then_put("zz", "1")
                    .then_put("z", "3")
                    .then_add("z", 4),
            )
            .await
            .map(drop),
        client
            .batch(
                Batch::new()
                    .when("z", Expect::Present)
                    .otherwise_put("z", "7"),
            )
            .await
            .map(drop),
        client
            .batch(Batch::new().then_put("0", "1").then_put("z", "7"))
            .await
            .map(drop),
        put_all(&client, &[("0", "7"), ("a", "7")]).await,
        client.transact(async |txn| txn.add("z", 7)).await.map(drop),
        client.put_with_lease("z", "7", lease).await.map(drop),
        client
            .connection()
            .write_for_restore(&restored, client.timestamp().await?, None)
            .await,
    ] {
        assert_duplicate(result, "7", "a");
    }
    assert_duplicate(put_all(&client, &[("b", "8"), ("z", "8")]).await, "8", "b");
    let error = client
        .put("z", r#"{"n": NaN}"#)
        .await
        .expect_err("an object that can't be checked");
    assert!(
        error.kind == ErrorKind::Invalid && error.message.contains("can't check"),
        "{error}"
    );
    assert_eq!(client.count(ScanOptions::all()).await?, 1);
    put_all(
        &client,
        &[
            ("b", "null"),
            ("c", "null"),
            ("d", "no JSON"),
            ("e", "no JSON"),
        ],
    )
    .await?;
    client.indexes().delete("numbers").await?;
    eventually("duplicates are accepted", async || {
        client.put("z", "7").await.map_err(|error| error.message)
    })
    .await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_way_of_deleting_frees_a_value_at_once() -> Result<()> {
    let (cluster, client) = start(1).await;
    put_all(&client, &[("a", "1"), ("z", "2")]).await?;
    put_all(&client, &[("a", "2"), ("z", "1")]).await?;
    assert_duplicate(client.put("b", "1").await, "1", "z");
    // This client has not seen the timestamp of the deletion.
    cluster.client().await.delete("z").await?;
    put_all(&client, &[("b", "1")]).await?;
    let commit = v1::CommitRequest {
        start_ts: client.timestamp().await?.0,
        writes: vec![v1::Write {
            write: Some(v1::write::Write::Put(v1::PutStep {
                key: "y".into(),
                value: "1".into(),
                expiry: None,
            })),
        }],
        delete_ranges: vec![v1::KeyRange {
            start: "a".into(),
            end: Some("c".into()),
        }],
        ..Default::default()
    };
    client
        .connection()
        .forward(Request::Commit(commit), None)
        .await?;
    let lease = client.leases().grant(Duration::from_secs(600)).await?.id;
    client.put_with_lease("c", "2", lease).await?;
    assert_duplicate(client.put("d", "2").await, "2", "c");
    client.leases().revoke(lease).await?;
    client.put("d", "2").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_and_repeated_writes_take_effect_once() -> Result<()> {
    let (mut cluster, client) = start(3).await;
    let results = join_all(('a'..='z').map(|key| client.put(key.to_string(), "-1"))).await;
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    assert!(
        errors.len() == 25 && errors.iter().all(kvorum::Error::is_duplicate),
        "{errors:?}"
    );
    let seen_ts = client.timestamp().await?;
    let add = |unique: u128| {
        let request = Request::Add(v1::AddRequest {
            header: None,
            key: "sum".into(),
            delta: 1,
            expiry: None,
        });
        client
            .connection()
            .forward(request, Some(RequestId { seen_ts, unique }))
    };
    let first = join_all((1..=10).map(add)).await;
    cluster.kill(cluster.leader_of(b"sum").await);
    assert_eq!(join_all((1..=10).map(add)).await, first);
    assert_eq!(client.counter("sum").await?, 10);
    assert_duplicate(client.put("other", "10").await, "10", "sum");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_build_names_duplicates_and_continues_when_they_are_corrected() -> Result<()> {
    let cluster = Cluster::start(1, 4).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    put_all(&client, &[("a", "1"), ("b", "2"), ("y", "2"), ("z", "1")]).await?;
    let error = client
        .indexes()
        .ensure(spec())
        .await
        .expect_err("there are duplicates");
    for part in [
        r#""a" and "z" have number = 1"#,
        r#""b" and "y" have number = 2"#,
    ] {
        assert!(
            error.kind == ErrorKind::Invalid && error.message.contains(part),
            "{error}"
        );
    }
    // Unlike `ensure`, this leaves a halted build in place.
    eventually("the cancelled build is deleted", async || {
        client
            .indexes()
            .create(spec())
            .await
            .map_err(|error| error.message)
    })
    .await;
    eventually("doctor reports the index", async || {
        let (code, text) = command(&cluster.nodes[0], &["doctor"]).await;
        if code == 1 && text.contains("its rows have duplicates") {
            Ok(())
        } else {
            Err(text)
        }
    })
    .await;
    let error = client
        .indexes()
        .resume("numbers", HaltedRow::Skip)
        .await
        .expect_err("duplicates can't be skipped");
    assert!(error.message.contains("have duplicates"), "{error}");
    client.put("z", "1").await?;
    assert_duplicate(client.put("c", "1").await, "1", "a");
    client.delete("a").await?;
    client.put("y", "3").await?;
    client.indexes().ensure(spec()).await?;
    assert_duplicate(client.put("c", "1").await, "1", "z");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn an_index_that_is_built_under_writers_has_no_duplicates() -> Result<()> {
    let cluster = Cluster::start(3, 4).await;
    let client = &cluster.client().await;
    let is_done = &AtomicBool::new(false);
    let was_rejected = &AtomicBool::new(false);
    let writers = ["0", "a", "m", "z"].map(|key| async move {
        while !is_done.load(Ordering::Relaxed) {
            let value = ["1", "2", "3", "4", "5", "6"][seeded::random_range(0..6)];
            let result = if seeded::random() {
                client.put(key, value).await.map(drop)
            } else {
                put_all(client, &[(key, value)]).await
            };
            match result {
                Err(error) if error.is_duplicate() => was_rejected.store(true, Ordering::Relaxed),
                Err(error) => assert_ne!(error.kind, ErrorKind::Invalid, "{error}"),
                Ok(()) => {}
            }
        }
    });
    let check = async {
        client.indexes().create(spec()).await.expect("created");
        wait_ready(client, "numbers").await;
        for _ in 0..100 {
            let rows = client
                .scan(ScanOptions::all())
                .collect_rows()
                .await
                .expect("scanned");
            assert_eq!(
                rows.iter()
                    .map(|row| &row.record.value)
                    .collect::<HashSet<_>>()
                    .len(),
                rows.len(),
                "{rows:?}"
            );
        }
        eventually("a duplicate is rejected", async || {
            if was_rejected.load(Ordering::Relaxed) {
                Ok(())
            } else {
                Err("none so far".to_owned())
            }
        })
        .await;
        is_done.store(true, Ordering::Relaxed);
    };
    tokio::join!(join_all(writers), check);
    check_equal(client, "numbers").await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for a sweep: run scripts/test --full"]
async fn only_the_owner_rows_of_unused_values_are_deleted() -> Result<()> {
    let (cluster, client) = start(1).await;
    for first in [0, 300] {
        client
            .batch((0..600).fold(Batch::new(), |batch, n| {
                batch.then_put(format!("k{n}"), (first + n).to_string())
            }))
            .await?;
    }
    eventually("300 owner rows are deleted", async || {
        let swept = metric(&cluster.nodes[0], "kvorum_index_swept_values_total").await? as u64;
        if swept == 300 {
            Ok(())
        } else {
            Err(swept.to_string())
        }
    })
    .await;
    client.put("z", "299").await?;
    assert_duplicate(client.put("z", "300").await, "300", "k0");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn long_lists_are_checked_by_builds_and_by_writes() -> Result<()> {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let list = |first: u32| format!("{:?}", (first..first + 1_000).collect::<Vec<_>>());
    let spec = IndexSpec::new("numbers", IndexKind::Unique).on("number=$[*]");
    for (key, first) in [("a", 0), ("b", 1_000), ("c", 1_999)] {
        client.put(key, list(first)).await?;
    }
    let error = client
        .indexes()
        .ensure(spec.clone())
        .await
        .expect_err("a duplicate");
    assert!(error.message.contains("number = 1999"), "{error}");
    client.put("c", "[2000, 2000]").await?;
    client.indexes().ensure(spec).await?;
    assert_duplicate(client.put("d", "[-1, 2000]").await, "2000", "c");
    let error = client
        .put("d", format!("{:?}", [7; 1_001]))
        .await
        .expect_err("too long to be checked");
    assert!(error.message.contains("at most 1000"), "{error}");
    let many = (3..14).fold(Batch::new(), |batch, n| {
        batch.then_put(n.to_string(), list(n * 1_000))
    });
    let error = client.batch(many).await.expect_err("too many values");
    assert!(error.message.contains("limit of 10000"), "{error}");
    Ok(())
}
