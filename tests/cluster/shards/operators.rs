//! Tests the commands with which operators change shards, and their mistakes.

use kvorum::ErrorKind;
use kvorum_protocol::v1::change_placement_request::What;
use kvorum_protocol::v1::{MoveReplica, NodeState, SetNodeState, SplitShard};
use kvorum_test_support::seeded;
use serde_json::Value;

use crate::shards::placement::{command, follower};
use crate::support::{Cluster, Process, connect_client, eventually};

/// Runs `kvorum cluster` with these arguments, and returns its output. The command must succeed.
fn run(cluster: &Cluster, arguments: &str) -> String {
    let arguments: Vec<&str> = ["cluster"]
        .into_iter()
        .chain(arguments.split(' '))
        .collect();
    let output = command(&cluster.nodes[0], &arguments);
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).expect("text")
}

fn shards(cluster: &Cluster) -> Vec<Value> {
    run(cluster, "shards --output json")
        .lines()
        .map(|line| serde_json::from_str(line).expect("JSON"))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn commands_return_when_the_shards_have_changed() {
    let mut cluster = Cluster::start(3, 1).await;
    let client = cluster.client().await;
    client.put("key", "value").await.expect("written");
    assert_eq!(
        run(&cluster, "split 0 --at m"),
        "done: shard 0: split the shard in two\n"
    );
    assert_eq!(shards(&cluster)[0]["end_hex"], "016d");
    let output = command(
        &cluster.nodes[0],
        &["cluster", "split", "10001", "--at", "m"],
    );
    assert_eq!(
        output.status.code(),
        Some(2),
        "m is a boundary already: {output:?}"
    );
    assert_eq!(
        run(&cluster, "merge 0"),
        "done: shard 10001: merge the shard into shard 0\n"
    );
    assert_eq!(shards(&cluster)[0]["end_hex"], Value::Null);

    // Automatic changes are paused, so the new node stays empty until the operator balances the cluster.
    run(&cluster, "split 0 --at m");
    cluster.add_node_with(&[]).await;
    let has_replica = |cluster: &Cluster| {
        shards(cluster)
            .iter()
            .any(|shard| shard["replicas"].to_string().contains('4'))
    };
    assert!(run(&cluster, "rebalance --dry-run").contains("to node 4"));
    assert!(!has_replica(&cluster));
    assert!(run(&cluster, "rebalance").ends_with("done: nothing is left to move\n"));
    assert!(has_replica(&cluster));
    assert_eq!(
        client
            .get("key")
            .await
            .expect("read")
            .expect("exists")
            .value,
        "value"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn moves_to_unknown_full_or_dead_nodes_and_contradictory_commands_are_rejected() {
    let mut cluster = Cluster::start_with(3, 1, &[("KVORUM_SNAPSHOT_MIB_PER_S", "1")]).await;
    let client = cluster.client().await;
    for key in 0..20 {
        client
            .put(format!("key{key}"), seeded::bytes(100_000))
            .await
            .expect("written");
    }
    run(&cluster, "compact");
    cluster.add_node_with(&[("KVORUM_MAX_DISK_MIB", "1")]).await;
    cluster.add_node_with(&[]).await;
    cluster.add_node_with(&[]).await;
    cluster.kill(5);
    let from = follower(&cluster.placement().await.expect("a reply"));
    let moving = |to| What::MoveReplica(MoveReplica { shard: 0, from, to });
    for (to, expected) in [
        (9, "node 9 does not exist"),
        (4, "node 4 is too full"),
        (6, "node 6 has not replied"),
    ] {
        let error = cluster
            .change(moving(to), false)
            .await
            .expect_err("impossible");
        assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
        assert!(error.message.contains(expected), "{error}");
    }

    // The snapshot is throttled, so the new replica remains a learner for some time. The test stops its node
    // during this time, so that the move is certainly still running when the second operator's request arrives.
    cluster.change(moving(5), false).await.expect("possible");
    cluster.nodes[4].signal(rustix::process::Signal::STOP);
    let split = What::SplitShard(SplitShard {
        shard: 0,
        at: Some("m".into()),
    });
    let error = cluster
        .change(split, false)
        .await
        .expect_err("the replica is moving");
    assert_eq!(error.kind, ErrorKind::Conflict, "{error}");
    cluster.nodes[4].signal(rustix::process::Signal::CONT);
    cluster
        .wait_placement("the replica has moved", |nodes| nodes[4].replicas == 1)
        .await;
    assert_eq!(cluster.replica_rows(4).await.len(), 20);

    let state = |state: NodeState| {
        What::NodeState(SetNodeState {
            node: 5,
            state: state.into(),
        })
    };
    cluster
        .change(state(NodeState::Decommissioning), false)
        .await
        .expect("possible");
    let error = cluster
        .change(state(NodeState::Draining), false)
        .await
        .expect_err("contradictory");
    assert_eq!(error.kind, ErrorKind::Conflict, "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_the_data_of_another_cluster_does_not_join() {
    let cluster = Cluster::start_single().await;
    let mut other = Process::new(cluster.dir.path(), "other");
    other.start();
    other.wait_state("serving").await;
    connect_client([other.grpc.clone()])
        .await
        .put("key", "other")
        .await
        .expect("written");
    other.terminate().await;

    other.join = [cluster.endpoints(), vec![other.grpc.clone()]].concat();
    other.start();
    assert!(!other.exit().await.success());
    assert!(
        other.log().contains("but --join lists nodes of cluster"),
        "{}",
        other.log()
    );
    let nodes = eventually("the placement", async || cluster.placement().await)
        .await
        .nodes;
    assert_eq!(nodes.len(), 1);
    assert_eq!(cluster.client().await.get("key").await.expect("read"), None);

    other.join.clear();
    other.start();
    other.wait_state("serving").await;
    let record = connect_client([other.grpc.clone()])
        .await
        .get("key")
        .await
        .expect("read");
    assert_eq!(record.expect("exists").value, "other");
}
