//! Data directories that were rolled back, and damaged files.

mod forks;

use std::path::PathBuf;

use kvorum::{Client, ErrorKind};
use kvorum_health::ProblemKind;
use kvorum_rocksdb::{RocksEngine, RocksOptions};
use kvorum_rows::engine::Engine;
use kvorum_test_support::seeded;

use super::{command, require, runbook, wait_for_problem, wait_until_healthy};
use crate::support::{Cluster, Process, eventually};

/// Writes 20 values of 1,000 random characters.
async fn write_keys(client: &Client, prefix: &str) {
    for number in 0..20 {
        let value: Vec<u8> = seeded::bytes(1000)
            .iter()
            .map(|byte| b'a' + byte % 26)
            .collect();
        client
            .put(format!("{prefix}/{number:02}"), value)
            .await
            .expect("written");
    }
}

/// Stops a node, copies its data, and starts it again.
async fn copy_of(cluster: &mut Cluster, at: usize) -> PathBuf {
    let copy = cluster.dir.path().join("copy");
    assert!(cluster.terminate(at).await.success());
    cluster.nodes[at].copy_data(&copy);
    cluster.restart(at);
    cluster.wait_serving().await;
    copy
}

/// Waits until the node has a new id and all `rows`, and has deleted its old data.
async fn assert_rebuilt(cluster: &Cluster, at: usize, rows: usize) {
    let node = &cluster.nodes[at];
    eventually("the node has a new id", async || {
        let status = node.status().await.map_err(|error| error.to_string())?;
        require(
            status.node.as_ref().is_some_and(|node| node.id > 3),
            format!("{:?}", status.problems),
        )
    })
    .await;
    wait_until_healthy(&cluster.nodes).await;
    cluster.assert_equal_replicas().await;
    assert_eq!(cluster.replica_rows(at).await.len(), rows);
    assert!(!node.data.join("damaged").exists() && !node.data.join("rebuild.json").exists());
}

async fn wait_for_fix(node: &Process, expected: &str) {
    eventually("doctor says what the rebuild waits for", async || {
        let (_, text) = command(node, &["doctor"]).await;
        require(
            text.contains("can't be rebuilt yet") && text.contains(expected),
            text,
        )
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_rolled_back_node_does_not_vote_and_is_rebuilt() {
    let mut cluster = Cluster::start(3, 1).await;
    let client = cluster.client().await;
    let [current, victim, behind] = [0, 1, 2];
    let copy = copy_of(&mut cluster, victim).await;
    wait_until_healthy(&cluster.nodes).await;
    assert!(cluster.terminate(behind).await.success());
    write_keys(&client, "key").await;
    cluster.kill(current);
    cluster.kill(victim);

    // If these two nodes elected a leader, all writes would be lost.
    cluster.nodes[victim].roll_back(&copy);
    cluster.restart(victim);
    cluster.restart(behind);
    let message = wait_for_problem(&cluster.nodes[victim], ProblemKind::LostState).await;
    assert!(
        message.contains("node 2 has lost data") && message.contains("node 3 has seen"),
        "{message}"
    );
    let (code, text) = command(
        &cluster.nodes[behind],
        &["--deadline", "4s", "get", "key/00"],
    )
    .await;
    assert_eq!(
        code,
        i32::from(ErrorKind::Unavailable.exit_code()),
        "{text}"
    );

    cluster.restart(current);
    wait_for_fix(&cluster.nodes[victim], "changes of replicas are paused").await;
    runbook::run(&cluster, "lost-state#Let the cluster rebuild the node", &[]).await;
    assert_rebuilt(&cluster, victim, 20).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_follower_from_a_disk_snapshot_is_rebuilt_without_an_operator() {
    let mut cluster = Cluster::start(3, 2).await;
    cluster.set_max_moves(8).await;
    let client = cluster.client().await;
    let copy = cluster.dir.path().join("copy");
    let victim = (cluster.leader_of(b"key").await + 1) % 3;
    cluster.nodes[victim].snapshot_data(&copy);
    write_keys(&client, "key").await;
    cluster.assert_equal_replicas().await;
    cluster.kill(victim);
    cluster.nodes[victim].roll_back(&copy);
    cluster.nodes[victim].join = vec![cluster.nodes[victim].grpc.clone()];
    cluster.restart(victim);
    write_keys(&client, "later").await;
    assert_rebuilt(&cluster, victim, 40).await;
    let rebuilt = r#"kvorum_rebuild_timestamp_seconds{kind="lost_state"}"#;
    super::metric(&cluster.nodes[victim], rebuilt)
        .await
        .expect("the alert still fires");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_rolled_back_node_at_a_new_address_stops_its_replicas() {
    let mut cluster = Cluster::start(3, 1).await;
    let copy = copy_of(&mut cluster, 2).await;
    wait_until_healthy(&cluster.nodes).await;
    cluster.kill(2);
    cluster.nodes[2].roll_back(&copy);
    cluster.nodes[2].change_addresses();
    cluster.restart(2);
    wait_for_problem(&cluster.nodes[2], ProblemKind::LostState).await;
    wait_for_fix(&cluster.nodes[2], "with an empty data directory").await;
    assert_eq!(
        cluster.nodes[2].status().await.expect("a status").replicas[0].role,
        "stopped"
    );
}

/// Starts a cluster with 100 rows, and stops its first node.
async fn with_table_file(nodes: usize) -> Cluster {
    let mut cluster = Cluster::start(nodes, 1).await;
    let client = cluster.client().await;
    for prefix in ["a", "b", "c", "d", "e"] {
        write_keys(&client, prefix).await;
    }
    cluster.assert_equal_replicas().await;
    assert!(cluster.terminate(0).await.success());
    // Otherwise, a compaction at the next start could find the damage before a read does.
    let store = RocksEngine::open(
        &cluster.nodes[0].data.join("store"),
        &RocksOptions::default(),
    );
    store
        .and_then(|store| store.compact_all())
        .expect("the store is compacted");
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_compaction_is_reported() {
    let cluster = with_table_file(1).await;
    cluster.nodes[0].flip_bit();
    let store = RocksEngine::open(
        &cluster.nodes[0].data.join("store"),
        &RocksOptions::default(),
    );
    let error = store
        .expect("the store opens")
        .compact_all()
        .expect_err("the file is damaged");
    assert!(error.message.contains("a compaction has failed"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_flipped_bit_fails_no_scan_and_the_node_is_rebuilt() {
    let mut cluster = with_table_file(3).await;
    let file = cluster.nodes[0].flip_bit();
    let name = file.file_name().expect("a name").to_string_lossy();
    cluster.restart(0);
    let scan = async || {
        let (code, text) = command(&cluster.nodes[1], &["scan"]).await;
        assert_eq!((code, text.lines().count()), (0, 100), "{text}");
    };
    eventually("a scan meets the damage", async || {
        scan().await;
        require(
            cluster.nodes[0]
                .log()
                .contains("the data of this node is damaged"),
            "it has not",
        )
    })
    .await;
    for _ in 0..12 {
        scan().await;
    }
    let message = wait_for_problem(&cluster.nodes[0], ProblemKind::CorruptData).await;
    assert!(
        message.starts_with("node 1 has a damaged file") && message.contains(&*name),
        "{message}"
    );
    runbook::run(
        &cluster,
        "corrupt-data#Let the cluster rebuild the node",
        &[],
    )
    .await;
    assert_rebuilt(&cluster, 0, 100).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_node_that_cannot_open_its_store_is_rebuilt_only_when_no_shard_needs_it() {
    let mut cluster = with_table_file(3).await;
    cluster.restart(0);
    cluster.set_max_moves(2).await;
    wait_until_healthy(&cluster.nodes).await;
    assert_eq!(
        command(&cluster.nodes[0], &["cluster", "drain", "2"])
            .await
            .0,
        0
    );
    assert!(cluster.terminate(0).await.success());
    std::fs::remove_file(cluster.nodes[0].flip_bit()).expect("the table is deleted");
    let data = cluster.nodes[0].data.to_string_lossy().into_owned();
    let found = runbook::run(
        &cluster,
        "corrupt-data#If the node doesn't start",
        &[("DATA", &data)],
    )
    .await;
    assert!(found.contains("corrupt_data"), "{found}");
    cluster.restart(0);
    assert_eq!(
        cluster.nodes[0].exit().await.code(),
        Some(ErrorKind::Corrupt.exit_code().into())
    );
    assert!(cluster.nodes[0].log().contains("node 2 is draining"));
    assert!(cluster.nodes[0].data.join("log").exists());

    assert_eq!(
        command(&cluster.nodes[1], &["cluster", "activate", "2"])
            .await
            .0,
        0
    );
    cluster.restart(0);
    assert_rebuilt(&cluster, 0, 100).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_names_itself_and_keeps_its_damaged_data() {
    let mut cluster = with_table_file(1).await;
    let file = cluster.nodes[0].flip_bit();
    cluster.restart(0);
    let node = &cluster.nodes[0];
    eventually("a scan fails", async || {
        let (code, text) = command(node, &["scan"]).await;
        require(
            code == 8 && text.contains(&format!("node 1 at {} has a damaged file", node.grpc)),
            text,
        )
    })
    .await;
    wait_for_problem(node, ProblemKind::CorruptData).await;
    wait_for_fix(node, "kvorum backup restore").await;
    assert!(file.exists());
}
