//! Tests that replicas with wrong data are found, and serve no reads.

use bytes::Bytes;
use kvorum_health::ProblemKind;
use kvorum_rocksdb::{RocksEngine, RocksOptions};
use kvorum_rows::engine::{Durability, Engine, Family, WriteBatch};
use kvorum_types::codec::keyspace;

use crate::incidents::{command, require, runbook, wait_for_problem};
use crate::support::{Cluster, Process, eventually};

const OFTEN: (&str, &str) = ("KVORUM_COMPARE_INTERVAL", "1s");

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_replica_with_wrong_data_is_replaced() {
    let mut cluster = Cluster::start_with(3, 4, &[OFTEN]).await;
    cluster.set_max_moves(2).await;
    let client = cluster.client().await;
    for key in ["1", "a", "b", "z"] {
        client.put(key, "value").await.expect("written");
    }
    let leader = cluster.leader_of(b"a").await;
    let damaged = (leader + 1) % 3;
    cluster.assert_equal_replicas().await;
    // After `kill -9`, the node would restore the row from its Raft log.
    assert!(cluster.terminate(damaged).await.success());
    let store = cluster.nodes[damaged].data.join("store");
    delete_row(&store, keyspace::user_key(b"a"));
    cluster.restart(damaged);

    eventually(
        "the placement driver reports the wrong replica",
        async || {
            let events = cluster.placement().await?.events;
            let reason = format!(
                "the replica on node {} differs from the other replicas",
                damaged + 1
            );
            let is_reported = events.iter().any(|event| {
                event
                    .step
                    .as_ref()
                    .is_some_and(|step| step.reason == reason)
            });
            is_reported
                .then_some(())
                .ok_or_else(|| format!("{events:?}"))
        },
    )
    .await;
    eventually("all replicas are equal again", async || {
        let shards = cluster
            .checksums()
            .await
            .map_err(|error| error.to_string())?;
        let is_equal = shards.values().all(|replicas| {
            let content = |at: usize| (replicas[at].1.rows_checksum, replicas[at].1.rows);
            replicas.len() == 3 && (1..3).all(|at| content(at) == content(0))
        });
        is_equal.then_some(()).ok_or_else(|| format!("{shards:?}"))
    })
    .await;
    let rows = cluster.replica_rows(damaged).await;
    assert_eq!(rows.len(), 4, "{rows:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_leader_of_the_system_shard_with_wrong_data_is_replaced() {
    let mut cluster = Cluster::start(3, 1).await;
    cluster.set_max_moves(2).await;
    let client = cluster.client().await;
    client.put("a", "value").await.expect("written");
    cluster.assert_equal_replicas().await;

    // The damaged node has the longest log, so it wins the next election.
    assert!(cluster.terminate(2).await.success());
    client.put("b", "value").await.expect("written");
    cluster.kill(1);
    assert!(cluster.terminate(0).await.success());
    let store = cluster.nodes[0].data.join("store");
    delete_row(&store, keyspace::user_key(b"a"));
    cluster.nodes[0].start_with(&[OFTEN]);
    cluster.restart(2);
    assert_eq!(cluster.system_leader().await, 0);
    cluster.restart(1);

    eventually("the node has all rows again", async || {
        let rows = cluster.nodes[0].replica_rows().await;
        let rows = rows.map_err(|error| error.to_string())?;
        require(rows.len() == 2, format!("{rows:?}"))
    })
    .await;
}

/// Returns a cluster whose three replicas are known to differ. Only node 2 has both keys. The nodes find this themselves if
/// they have an `environment`, and otherwise `kvorum checksum` does.
async fn disputed_cluster(environment: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::start(3, 1).await;
    cluster.set_max_moves(2).await;
    let client = cluster.client().await;
    for key in ["a", "b"] {
        client.put(key, "value").await.expect("written");
    }
    cluster.assert_equal_replicas().await;
    for at in 0..3 {
        assert!(cluster.terminate(at).await.success());
    }
    for (damaged, key) in [(0, b"a"), (2, b"b")] {
        let store = cluster.nodes[damaged].data.join("store");
        delete_row(&store, keyspace::user_key(key));
    }

    for node in &mut cluster.nodes {
        node.start_with(environment);
    }
    if environment.is_empty() {
        cluster.wait_serving().await;
        let (code, text) = command(&cluster.nodes[0], &["checksum", "--wait"]).await;
        assert!(code == 1 && text.contains("DIFFER"), "{code}: {text}");
    }
    for node in &cluster.nodes {
        wait_for_problem(node, ProblemKind::ReplicasDiffer).await;
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn replicas_refuse_requests_once_an_operator_has_found_that_they_differ() {
    assert_refuses_requests(&disputed_cluster(&[]).await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn replicas_that_differ_without_a_majority_refuse_requests_until_one_is_chosen() {
    let mut cluster = disputed_cluster(&[OFTEN]).await;
    assert_refuses_requests(&cluster).await;

    // After the restart, the next comparison is a day away.
    cluster.nodes.iter_mut().for_each(Process::kill);
    cluster.nodes.iter_mut().for_each(Process::start);
    for node in &cluster.nodes {
        wait_for_problem(node, ProblemKind::ReplicasDiffer).await;
    }
    assert_refuses_requests(&cluster).await;
    let table = runbook::run(&cluster, "corrupt-data#Compare the replicas", &[]).await;
    assert!(table.contains("DIFFER"), "{table}");

    cluster.nodes.iter_mut().for_each(Process::kill);
    let path = |name: &str| cluster.dir.path().join(name).display().to_string();
    let (data, new) = (path("node-2"), path("new"));
    let recover = ["cluster", "recover", "--data", &data, "--into", &new];
    for options in [["--yes", "--allow-missing"], ["--yes", "--trust=1"]] {
        let (code, text) = command(&cluster.nodes[0], &[&recover[..], &options].concat()).await;
        assert!(code == 2 && text.contains("--trust"), "{code}: {text}");
    }
    let (_, text) = command(&cluster.nodes[0], &["doctor", "--data", &data]).await;
    assert!(text.contains("replicas_differ"), "{text}");

    let variables = [("NODE", "2"), ("NEW_DATA", "new")];
    runbook::run(&cluster, "corrupt-data#Choose a replica", &variables).await;
    let mut recovered = Process::new(cluster.dir.path(), "new");
    recovered.start();
    recovered.wait_state("serving").await;
    assert_eq!(command(&recovered, &["put", "c", "value"]).await.0, 0);
    assert_eq!(recovered.replica_rows().await.expect("read").len(), 3);
}

async fn assert_refuses_requests(cluster: &Cluster) {
    let path = |name: &str| cluster.dir.path().join(name).display().to_string();
    std::fs::write(path("script"), "get a\nput c value\n").expect("written");
    let requests: [&[&str]; 9] = [
        &["get", "a", "--policy=leader"],
        &["get", "a", "--policy=balanced"],
        &["get", "a", "--level=bounded"],
        &["scan"],
        &["scan", "--level=bounded"],
        &["txn", &path("script")],
        &["add", "a", "1"],
        &["watch", "--since=scan", "--limit=1"],
        &["backup", "create", &path("backup")],
    ];
    for (node, request) in cluster.nodes.iter().cycle().zip(requests) {
        let (code, text) = command(node, request).await;
        assert!(
            code == 8 && text.contains("kvorum cluster recover --trust"),
            "{request:?} ends with {code}: {text}"
        );
    }
    for node in &cluster.nodes {
        let error = node.replica_rows().await.expect_err("refused");
        assert_eq!(error.kind, kvorum::ErrorKind::Corrupt, "{error}");
    }
}

/// Deletes the newest version of a key from the store of a node that isn't running.
fn delete_row(store: &std::path::Path, key: Bytes) {
    let engine =
        RocksEngine::open(store, &RocksOptions::default()).expect("no other process uses it");
    assert!(engine.get(Family::Current, &key).expect("read").is_some());
    let mut batch = WriteBatch::new();
    batch.delete(Family::Current, key);
    engine.write(batch, Durability::Synced).expect("written");
}
