//! Faults that wait for a node must also end if another fault has removed this node from the cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum_jepsen::hosts::{ClusterSettings, DiskKind, RealHosts, Result, TestCluster};
use kvorum_test_support::build_dir;

/// With three replicas for each shard, one of four nodes can leave.
const NODES: usize = 4;
const LEAVING: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(120);

async fn wait_until_removed(cluster: &TestCluster, id: u64) -> Result<()> {
    let give_up_at = Instant::now() + TIMEOUT;
    loop {
        let placement = cluster.placement().await?;
        let mut members = placement.nodes.into_iter().filter_map(|placed| placed.node);
        if members.all(|node| node.id != id) {
            return Ok(());
        }
        assert!(Instant::now() < give_up_at, "node {id} is still a member");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_restarted_node_that_the_cluster_has_removed_joins_as_a_new_node() -> Result<()> {
    let directory = tempfile::tempdir().expect("a directory");
    let hosts = RealHosts::start(ClusterSettings {
        server: build_dir().join("kvorum"),
        environment: Vec::new(),
        api: None,
        nodes: NODES,
        directory: directory.path().to_owned(),
        namespaces: false,
        disk: DiskKind::Directory,
        clocks: None,
    })?;
    let cluster = TestCluster::new(
        Arc::new(hosts),
        NODES,
        Vec::new(),
        directory.path().to_owned(),
    );
    cluster.bootstrap(TIMEOUT).await?;

    let old_id = cluster.id_of(LEAVING).await?;
    cluster.decommission(LEAVING).await?;
    wait_until_removed(&cluster, old_id).await?;

    cluster.kill(LEAVING)?;
    cluster.restart(LEAVING)?;
    cluster.wait_serving(LEAVING, TIMEOUT).await?;
    assert_ne!(cluster.id_of(LEAVING).await?, old_id);
    Ok(())
}
