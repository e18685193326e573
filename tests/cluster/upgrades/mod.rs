//! Tests a rolling upgrade. With `--max-cluster-version 6`, a node with failpoints poses as the next release.

mod fixtures;
mod refusals;

use crate::shards::placement::command;
use crate::support::{Cluster, Process, eventually};
use crate::writers::Writers;

const OLD: &[(&str, &str)] = &[];
const NEW: &[(&str, &str)] = &[("KVORUM_MAX_CLUSTER_VERSION", "6")];
const TOO_OLD: &str =
    "the cluster has version 6, but this node supports only cluster versions up to 5";

/// Waits until a new cluster has the newest version.
pub async fn wait_for_newest_version(client: &kvorum::Client) {
    eventually("the cluster has the newest version", async || match client
        .connection()
        .cluster_version()
        .await
    {
        Ok(kvorum_types::ClusterVersion::NEWEST) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

async fn restart_as(cluster: &mut Cluster, node: usize, release: &[(&str, &str)]) {
    cluster.terminate(node).await;
    cluster.nodes[node].start_with(release);
    cluster.wait_serving().await;
}

async fn assert_old_version(cluster: &Cluster) {
    let placement = eventually("the leader of the system shard replies", async || {
        cluster.placement().await
    })
    .await;
    assert_eq!(placement.cluster_version, 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_version_rises_only_after_all_nodes_were_upgraded() {
    let mut cluster = Cluster::start_with(3, 1, OLD).await;
    let client = cluster.client().await;
    cluster.split(&client, 0, Some("j")).await;
    let writers = Writers::start(&client);
    restart_as(&mut cluster, 0, NEW).await;
    restart_as(&mut cluster, 1, NEW).await;
    assert_old_version(&cluster).await;
    eventually("the nodes that are not upgraded are listed", async || {
        let text = String::from_utf8(command(&cluster.nodes[0], &["cluster", "nodes"]).stdout)
            .expect("text");
        if text.contains("will rise to 6 when these nodes are upgraded and running: 3\n") {
            Ok(())
        } else {
            Err(text)
        }
    })
    .await;

    // A node that is down may return with the old release, and the other nodes can still be downgraded.
    cluster.terminate(2).await;
    assert_old_version(&cluster).await;
    cluster.nodes[2].start_with(OLD);
    cluster.wait_serving().await;
    restart_as(&mut cluster, 1, OLD).await;

    restart_as(&mut cluster, 1, NEW).await;
    restart_as(&mut cluster, 2, NEW).await;
    eventually("the cluster version rises", async || {
        match cluster.placement().await?.cluster_version {
            6 => Ok(()),
            old => Err(format!("it is {old}")),
        }
    })
    .await;
    writers.stop_and_check(&client).await;

    // Now an old release can't create a backup, open a data directory, or join.
    let too_old = "has version 6, but this program supports only cluster versions up to 5";
    let location = cluster.dir.path().join("backups");
    let backup = command(
        &cluster.nodes[0],
        &[
            "backup",
            "create",
            &location.to_string_lossy(),
            "--deadline",
            "60s",
        ],
    );
    assert!(
        String::from_utf8_lossy(&backup.stderr).contains(too_old),
        "{backup:?}"
    );
    cluster.terminate(2).await;
    refusals::assert_refused(&mut cluster.nodes[2], too_old).await;
    cluster.nodes[2].start_with(NEW);
    let mut old = Process::new(cluster.dir.path(), "old");
    old.join = cluster.endpoints();
    old.start_with(OLD);
    eventually("the old node is rejected", async || {
        if old.log().contains(TOO_OLD) {
            Ok(())
        } else {
            Err(old.log())
        }
    })
    .await;
    cluster
        .wait_placement("the old node is not registered", |nodes| nodes.len() == 3)
        .await;
    cluster.assert_equal_replicas().await;
}
