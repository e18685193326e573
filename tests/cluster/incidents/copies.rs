//! Processes that are started on copies of data directories.

use kvorum::ErrorKind;
use kvorum_health::ProblemKind;

use super::addresses::assert_formed;
use super::{runbook, wait_for_problem, wait_until_healthy};
use crate::support::{Cluster, Process, connect_client};

/// Returns a stopped cluster whose counter is 1, and copies of its nodes that have each other in `--join`.
async fn copied_cluster() -> (Cluster, Vec<Process>) {
    let mut cluster = Cluster::start(3, 1).await;
    assert_formed(&cluster, 1).await;
    cluster.assert_equal_replicas().await;
    let mut copies: Vec<_> = (1..=3)
        .map(|id| Process::new(cluster.dir.path(), &format!("copy-{id}")))
        .collect();
    let join: Vec<String> = copies.iter().map(|copy| copy.grpc.clone()).collect();
    for (node, copy) in cluster.nodes.iter_mut().zip(&mut copies) {
        node.kill();
        node.copy_data(&copy.data);
        copy.join.clone_from(&join);
    }
    (cluster, copies)
}

async fn assert_refused(copy: &mut Process, reason: &str) {
    assert_eq!(
        copy.exit().await.code(),
        Some(ErrorKind::Denied.exit_code().into())
    );
    assert!(copy.log().contains(reason), "{}", copy.log());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn copies_of_running_nodes_are_refused() {
    let (mut cluster, mut copies) = copied_cluster().await;
    cluster.nodes.iter_mut().for_each(Process::start);
    cluster.wait_serving().await;
    copies[1].join = vec![copies[1].grpc.clone()];
    copies[2].join = cluster.endpoints();
    for (node, copy) in cluster.nodes.iter().zip(&mut copies) {
        copy.start();
        assert_refused(copy, "with a copy of its data directory").await;
        assert!(
            wait_for_problem(node, ProblemKind::DuplicateNode)
                .await
                .contains(&copy.grpc)
        );
    }
    assert_formed(&cluster, 2).await;

    // A supervisor starts a copy again while its original is restarting.
    cluster.kill(2);
    copies[2].start();
    assert_refused(&mut copies[2], "copy.json shows").await;
    cluster.restart(2);
    assert_formed(&cluster, 3).await;

    let mut separate = Process::new(cluster.dir.path(), "separate");
    runbook::run(
        &cluster,
        "duplicate-node",
        &[("COPY", "copy-1"), ("NEW_DATA", "separate")],
    )
    .await;
    separate.start();
    let client = connect_client([&separate.grpc]).await;
    assert_eq!(client.add("count", 100).await.expect("added").value, 101);
    assert_formed(&cluster, 4).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_copy_that_advertises_the_address_of_its_original_is_refused() {
    let (mut cluster, mut copies) = copied_cluster().await;
    cluster.nodes.iter_mut().for_each(Process::start);
    wait_until_healthy(&cluster.nodes).await;
    copies[0].start_with(&[("KVORUM_ADVERTISE", &cluster.nodes[0].grpc)]);
    assert_refused(&mut copies[0], "with a copy of its data directory").await;
    cluster.kill(0);
    copies[0].start_with(&[("KVORUM_ADVERTISE", &cluster.nodes[0].grpc)]);
    assert_refused(&mut copies[0], "copy.json shows").await;
    cluster.restart(0);
    assert_formed(&cluster, 2).await;
    cluster.assert_equal_replicas().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn copies_of_stopped_nodes_never_reach_the_originals() {
    let (mut cluster, mut copies) = copied_cluster().await;
    cluster.restart(0);
    copies[1..].iter_mut().for_each(Process::start);
    let client = connect_client([&copies[1].grpc]).await;
    assert_eq!(
        client
            .add("count", 100)
            .await
            .expect("two copies are a majority")
            .value,
        101
    );
    wait_for_problem(&cluster.nodes[0], ProblemKind::NoQuorum).await;

    (1..3).for_each(|at| cluster.restart(at));
    assert_formed(&cluster, 2).await;
    assert_eq!(client.add("count", 100).await.expect("added").value, 201);
    let known = client.connection().map().await.expect("a map").nodes;
    assert!(
        known
            .iter()
            .all(|node| !cluster.endpoints().contains(&node.grpc_addr)),
        "{known:?}"
    );
    drop(copies);
    wait_until_healthy(&cluster.nodes).await;
    cluster.assert_equal_replicas().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn copies_that_list_only_themselves_do_not_wait_for_the_originals() {
    let (mut cluster, mut copies) = copied_cluster().await;
    for copy in &mut copies {
        copy.join = vec![copy.grpc.clone()];
        copy.start();
        copy.wait_state("not_ready").await;
    }
    cluster.restart(0);
    wait_for_problem(&cluster.nodes[0], ProblemKind::NoQuorum).await;
    (1..3).for_each(|at| cluster.restart(at));
    assert_formed(&cluster, 2).await;
    wait_until_healthy(&cluster.nodes).await;
}
