//! A sink never skips silently: it continues correctly, or it stops and names the remedy.

use std::time::Duration;

use kvorum::Result;
use kvorum::client::sink::SinkState;
use kvorum::client::{IndexKind, IndexSpec};
use kvorum::types::KeyRange;

use super::{NAME, Replica, caught_up, put_all, reported, second_cluster};
use crate::changes::key;
use crate::incidents::{command, metric, require, runbook};
use crate::support::{Cluster, eventually};

const REMEDY: &str = "kvorum sink run bank --rebuild";

/// Returns a new cluster that was restored from a backup of `cluster`.
async fn restored(cluster: &Cluster) -> Cluster {
    let new = second_cluster().await;
    let location = new.dir.path().join("backup").display().to_string();
    for (cluster, action) in [(cluster, "create"), (&new, "restore")] {
        let (code, output) = command(&cluster.nodes[0], &["backup", action, &location]).await;
        assert_eq!(code, 0, "{output}");
    }
    new
}

async fn assert_needs_rebuild(replica: &Replica, source: &Cluster) {
    let before = replica.rows().await;
    for _ in 0..2 {
        assert!(replica.sink(source, "run --once", 6).await.contains(REMEDY));
    }
    assert!(
        command(&source.nodes[0], &["consumer", "list"])
            .await
            .1
            .contains(REMEDY)
    );
    assert_eq!(replica.rows().await, before);
    replica.sink(source, "run --once --rebuild", 0).await;
    replica.assert_equal(source).await;
}

async fn restores_and_truncation_lose_nothing(mut replica: Replica) -> Result<()> {
    let source = Cluster::start(1, 2).await;
    let client = source.client().await;
    put_all(&client, (0..10).map(key), "1").await;
    replica.sink(&source, "run --once", 0).await;
    let mut old_source = restored(&source).await;
    let change = async |replica: &Replica| {
        client.delete(key(1)).await.expect("deleted");
        client.put("new", "2").await.expect("written");
        replica.sink(&source, "run --once", 0).await;
    };
    // A restored target continues at its own checkpoint.
    match &replica {
        Replica::Cluster(cluster, _) => {
            let old = restored(cluster).await;
            change(&replica).await;
            let client = old.client().await;
            replica = Replica::Cluster(Box::new(old), client);
        }
        Replica::Postgres(server) => {
            server
                .sql("CREATE TABLE a AS TABLE bank; CREATE TABLE b AS TABLE kvorum_sinks")
                .await
                .expect("saved");
            change(&replica).await;
            let restore = "DELETE FROM bank; DELETE FROM kvorum_sinks; INSERT INTO bank TABLE a; INSERT INTO kvorum_sinks TABLE b";
            server.sql(restore).await.expect("restored");
        }
    }
    assert_eq!(replica.sum().await, 10);
    replica.sink(&source, "run --once", 0).await;
    replica.assert_equal(&source).await;

    assert_needs_rebuild(&replica, &old_source).await;

    old_source.kill(0);
    old_source.nodes[0].start_with(&[("KVORUM_CHANGELOG_RETENTION", "4s")]);
    old_source.wait_serving().await;
    let client = old_source.client().await;
    // The rebuild may have stopped before it had caught up. Its protection would expire only after a day.
    client
        .connection()
        .protection(format!("sink/{NAME}"))
        .release(kvorum_types::Timestamp::MAX)
        .await?;
    let before = client.timestamp().await?;
    client.delete(key(2)).await?;
    eventually("the deletion is truncated", async || {
        // The retention is counted back from the shard's last write.
        client
            .add([&key(2)[..], b"-neighbour"].concat(), 1)
            .await
            .expect("written");
        let count = client
            .connection()
            .count_changes_after(&[KeyRange::single(key(2))], before)
            .await;
        require(
            count.is_err_and(|error| error.oldest.is_some()),
            "it is still there",
        )
    })
    .await;
    assert_needs_rebuild(&replica, &old_source).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn another_cluster_survives_restores_and_truncation() -> Result<()> {
    restores_and_truncation_lose_nothing(Replica::cluster().await).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn postgres_survives_restores_and_truncation() -> Result<()> {
    restores_and_truncation_lose_nothing(Replica::postgres().await).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn foreign_rows_are_reported_and_the_runbook_switches_over() -> Result<()> {
    let source = Cluster::start(1, 2).await;
    let replica = Replica::cluster().await;
    let Replica::Cluster(copy, target) = &replica else {
        unreachable!()
    };
    let client = source.client().await;
    put_all(&client, ["a", "b", "z"].iter(), "1").await;
    target.put("a", "1").await?;
    assert_needs_rebuild(&replica, &source).await;
    assert!(
        replica
            .sink(&source, "run --prefix a", 2)
            .await
            .contains("--rebuild")
    );
    assert!(
        replica
            .sink(&source, "run --dead-letters x", 2)
            .await
            .contains("its own dead letters")
    );
    assert!(replica.sink(copy, "run", 2).await.contains("itself"));
    let stolen = client
        .consumers()
        .reset(NAME, Default::default())
        .await
        .expect_err("a sink's name");
    assert!(stolen.message.contains("belongs to a sink"), "{stolen}");

    put_all(target, ["b", "c"].iter(), "2").await;
    target.delete("a").await?;
    target.delete("z").await?;
    let output = replica.sink(&source, "verify", 1).await;
    assert!(
        output.starts_with("missing\ta\nchanged\tb\nextra\tc\nmissing\tz\n"),
        "{output}"
    );
    let variables = [
        ("NAME", NAME),
        ("TARGET", &replica.url()),
        ("COPY", &copy.nodes[0].grpc),
    ];
    replica.sink(&source, "run --once --rebuild", 2).await;
    for foreign in ["b", "c"] {
        target.delete(foreign).await?;
    }
    runbook::run(&source, "sink-fails#Rebuild the target", &variables).await;

    client
        .put_with_expiry("session", "3", Duration::from_secs(3600))
        .await?;
    runbook::run(&source, "switch-over", &variables).await;
    assert_eq!(replica.rows().await, super::rows(&client).await);
    assert_eq!(
        target.get("session").await?.unwrap().expiry,
        client.get("session").await?.unwrap().expiry
    );
    replica.sink(&source, "run", 6).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn operators_see_refused_rows_and_lost_processes() -> Result<()> {
    let source = Cluster::start(1, 2).await;
    let replica = Replica::cluster().await;
    let Replica::Cluster(_, target) = &replica else {
        unreachable!()
    };
    let client = source.client().await;
    let expect_metric = async |name: &str, expected: f64| {
        let series = format!("kvorum_sink_{name}{{consumer=\"bank\"}}");
        eventually(&series, async || {
            require(
                metric(&source.nodes[0], &series).await? == expected,
                "another value",
            )
        })
        .await;
    };
    let mut sink = replica.spawn_sink(&source, "2s");
    caught_up(&client).await;
    expect_metric("up", 1.0).await;
    sink.kill().expect("killed");
    reported(&client, SinkState::Unreachable).await;

    target
        .indexes()
        .ensure(
            IndexSpec::new("numbers", IndexKind::Unique)
                .prefix("a/")
                .on("number=$"),
        )
        .await?;
    for (key, value) in [("a/1", "1"), ("a/2", "1"), ("a/3", "3")] {
        client.put(key, value).await?;
    }
    let output = replica.sink(&source, "run --prefix a/ --rebuild", 2).await;
    assert!(
        output.contains("refuses the key \"a/2\"") && !output.contains("number = 1"),
        "{output}"
    );
    expect_metric("error_code", 2.0).await;
    expect_metric("up", 0.0).await;
    assert!(
        runbook::run(&source, "sink-fails#Find the cause", &[])
            .await
            .contains("a/2")
    );
    replica
        .sink(&source, "run --prefix a/ --once --dead-letters refused/", 0)
        .await;
    assert_eq!(
        replica.rows().await.keys().collect::<Vec<_>>(),
        ["a/1", "a/3"]
    );
    expect_metric("dead_letters", 1.0).await;
    let letters = runbook::run(
        &source,
        "sink-fails#Process dead letters",
        &[("NAME", NAME)],
    )
    .await;
    assert!(letters.contains(r#""key":"a/2""#), "{letters}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nearly_empty_source_replaces_another_cluster_only_on_request() {
    let source = Cluster::start_single().await;
    let replica = Replica::cluster().await;
    let client = source.client().await;
    put_all(&client, ["a", "b", "z"].iter(), "1").await;
    replica.sink(&source, "run --once", 0).await;
    for key in ["a", "b", "z"] {
        client.delete(key).await.expect("deleted");
    }
    put_all(&client, ["new"].iter(), "1").await;
    assert!(
        replica
            .sink(&source, "run --once --rebuild", 2)
            .await
            .contains("last copy")
    );
    assert_eq!(replica.sum().await, 3);
    replica
        .sink(&source, "run --once --rebuild --allow-empty-source", 0)
        .await;
    replica.assert_equal(&source).await;
}
