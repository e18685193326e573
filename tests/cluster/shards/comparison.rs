//! Tests that a replica that differs from the others is found and replaced.

use bytes::Bytes;
use kvorum_rocksdb::{RocksEngine, RocksOptions};
use kvorum_rows::engine::{Durability, Engine, Family, WriteBatch};
use kvorum_types::codec::keyspace;

use crate::support::{Cluster, eventually};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_replica_with_wrong_data_is_replaced() {
    let mut cluster = Cluster::start_with(3, 4, &[("KVORUM_COMPARE_INTERVAL", "1s")]).await;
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
async fn replicas_that_differ_without_a_majority_are_reported() {
    let mut cluster = Cluster::start_with(3, 1, &[("KVORUM_COMPARE_INTERVAL", "1s")]).await;
    let client = cluster.client().await;
    for key in ["a", "b"] {
        client.put(key, "value").await.expect("written");
    }
    cluster.assert_equal_replicas().await;
    for (damaged, key) in [(1, b"a"), (2, b"b")] {
        assert!(cluster.terminate(damaged).await.success());
        delete_row(
            &cluster.nodes[damaged].data.join("store"),
            keyspace::user_key(key),
        );
    }
    cluster.restart(1);
    cluster.restart(2);

    eventually("the leader reports the difference", async || {
        let leader = &cluster.nodes[cluster.system_leader().await];
        let problems = leader
            .status()
            .await
            .map_err(|error| error.to_string())?
            .problems;
        let is_reported = problems
            .iter()
            .any(|problem| problem.kind == "replicas_differ");
        is_reported
            .then_some(())
            .ok_or_else(|| format!("{problems:?}"))
    })
    .await;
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
