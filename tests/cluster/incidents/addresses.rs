//! Nodes that are started at new addresses.

use kvorum_health::ProblemKind;

use super::{require, runbook, wait_for_problem, wait_until_healthy};
use crate::support::{Cluster, connect_client, eventually};

/// Waits until every node knows the addresses of all nodes, and increments a counter to `count`.
pub async fn assert_formed(cluster: &Cluster, count: i64) {
    for node in &cluster.nodes {
        eventually(
            &format!("the node at {} knows all addresses", node.grpc),
            async || {
                let mut service = node.service().await.map_err(|error| error.to_string())?;
                let map = service
                    .get_map(kvorum_protocol::v1::GetMapRequest {})
                    .await
                    .map_err(|error| error.to_string())?;
                let known: Vec<String> = map
                    .into_inner()
                    .nodes
                    .into_iter()
                    .map(|node| node.grpc_addr)
                    .collect();
                require(known == cluster.endpoints(), format!("it knows {known:?}"))
            },
        )
        .await;
    }
    assert_eq!(
        cluster
            .client()
            .await
            .add("count", 1)
            .await
            .expect("added")
            .value,
        count
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn all_nodes_move() {
    let mut cluster = Cluster::start(3, 1).await;
    assert_formed(&cluster, 1).await;
    for node in &mut cluster.nodes {
        node.kill();
        node.change_addresses();
        node.start();
    }
    // `--join` still contains the old addresses.
    wait_for_problem(&cluster.nodes[0], ProblemKind::NoQuorum).await;

    let config = cluster.dir.path().join("kvorum.toml");
    let nodes = cluster.endpoints().join(",");
    std::fs::write(&config, "join = [\"127.0.0.1:1\"]\n").expect("written");
    let config = config.to_str().expect("UTF-8");
    runbook::run(
        &cluster,
        "new-addresses#Set the new addresses",
        &[("CONFIG", config), ("NODES", &nodes)],
    )
    .await;
    for node in &mut cluster.nodes {
        node.kill();
        node.join.clear();
        node.start_with(&[("KVORUM_CONFIG", config)]);
    }
    assert_formed(&cluster, 2).await;
    runbook::run(
        &cluster,
        "new-addresses#Check the result",
        &[("NODES", &nodes)],
    )
    .await;

    cluster.restart_at_new_addresses();
    assert_formed(&cluster, 3).await;
    wait_until_healthy(&cluster.nodes).await;
    cluster.assert_equal_replicas().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn nodes_swap_their_addresses() {
    let mut cluster = Cluster::start(3, 1).await;
    let client = cluster.client().await;
    assert_formed(&cluster, 1).await;
    let mut addresses = cluster.endpoints();
    addresses.rotate_left(1);
    (0..3).for_each(|at| cluster.kill(at));
    for (node, address) in cluster.nodes.iter_mut().zip(addresses) {
        node.join = vec![address.clone()];
        node.grpc = address;
        node.start();
    }
    assert_formed(&cluster, 2).await;
    assert_eq!(
        client
            .add("count", 1)
            .await
            .expect("the old client still works")
            .value,
        3
    );
    wait_until_healthy(&cluster.nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn two_moved_nodes_find_each_other_through_the_third() {
    let mut cluster = Cluster::start(3, 1).await;
    assert_formed(&cluster, 1).await;
    (1..3).for_each(|at| cluster.kill(at));
    for node in &mut cluster.nodes[1..] {
        node.change_addresses();
        node.start();
    }
    assert_formed(&cluster, 2).await;
    cluster.kill(0);
    let client = connect_client([&cluster.nodes[1].grpc]).await;
    assert_eq!(
        client
            .add("count", 1)
            .await
            .expect("the moved nodes are a majority")
            .value,
        3
    );
}
