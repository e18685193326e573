//! Tests a rolling upgrade. With `--max-cluster-version 1`, a node behaves like a release that has neither merges nor
//! leases.

use std::time::Duration;

use kvorum::ErrorKind;

use crate::shards::merges::merge;
use crate::shards::placement::command;
use crate::support::{Cluster, Process, eventually};
use crate::writers::Writers;

const OLD: &[(&str, &str)] = &[("KVORUM_MAX_CLUSTER_VERSION", "1")];
const NEW: &[(&str, &str)] = &[];
const TOO_OLD: &str = "the cluster has version 4, but this node supports only cluster versions up to 1";

async fn restart_as(cluster: &mut Cluster, node: usize, release: &[(&str, &str)]) {
    cluster.terminate(node).await;
    cluster.nodes[node].start_with(release);
    cluster.wait_serving().await;
}

/// Checks that a merge is rejected because of the cluster version.
async fn assert_no_merge(cluster: &Cluster) {
    let error = eventually("the leader of the system shard replies", async || {
        match cluster.change(merge(0), false).await.expect_err("a node lacks the version") {
            error if error.kind == ErrorKind::Invalid => Ok(error),
            error => Err(error.to_string()),
        }
    });
    let error = error.await;
    assert!(error.message.contains("requires cluster version 2, but the cluster has version 1"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn new_formats_are_used_only_after_all_nodes_were_upgraded() {
    let mut cluster = Cluster::start_with(3, 1, OLD).await;
    let client = cluster.client().await;
    cluster.split(&client, 0, Some("j")).await;
    let writers = Writers::start(&client);
    restart_as(&mut cluster, 0, NEW).await;
    restart_as(&mut cluster, 1, NEW).await;
    assert_no_merge(&cluster).await;
    eventually("leases are rejected", async || {
        let grant = client.with_deadline(Duration::from_secs(1)).leases().grant(Duration::from_secs(5)).await;
        let error = grant.expect_err("a node lacks the version").message;
        if error.contains("leases require cluster version 3") { Ok(()) } else { Err(error) }
    })
    .await;
    eventually("the nodes that are not upgraded are listed", async || {
        let text = String::from_utf8(command(&cluster.nodes[0], &["cluster", "nodes"]).stdout).expect("text");
        if text.contains("will rise to 4 when these nodes are upgraded and running: 3\n") {
            Ok(())
        } else {
            Err(text)
        }
    })
    .await;

    // A node that is down may return with the old release, and the other nodes can still be downgraded.
    cluster.terminate(2).await;
    assert_no_merge(&cluster).await;
    cluster.nodes[2].start_with(OLD);
    cluster.wait_serving().await;
    restart_as(&mut cluster, 1, OLD).await;

    restart_as(&mut cluster, 1, NEW).await;
    restart_as(&mut cluster, 2, NEW).await;
    eventually("the cluster version rises", async || match cluster.placement().await?.cluster_version {
        4 => Ok(()),
        old => Err(format!("it is {old}")),
    })
    .await;
    cluster.merge(&client, 0).await;
    client.leases().grant(Duration::from_secs(5)).await.expect("granted");
    writers.stop_and_check(&client).await;

    // Now an old release can neither open a data directory nor join.
    cluster.terminate(2).await;
    cluster.nodes[2].start_with(OLD);
    assert!(!cluster.nodes[2].exit().await.success());
    assert!(cluster.nodes[2].log().contains(TOO_OLD), "{}", cluster.nodes[2].log());
    cluster.restart(2);
    let mut old = Process::new(cluster.dir.path(), "old");
    old.join = cluster.endpoints();
    old.start_with(OLD);
    eventually(
        "the old node is rejected",
        async || if old.log().contains(TOO_OLD) { Ok(()) } else { Err(old.log()) },
    )
    .await;
    cluster.wait_placement("the old node is not registered", |nodes| nodes.len() == 3).await;
    cluster.assert_equal_replicas().await;
}
