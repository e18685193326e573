//! Tests of shards that hibernate.

use std::time::Duration;

use rustix::process::Signal;

use crate::support::{Cluster, eventually};

/// Lets shards hibernate soon after the last request.
const ENVIRONMENT: [(&str, &str); 1] = [("KVORUM_HIBERNATE_AFTER", "500ms")];

/// Waits until all replicas of the running nodes hibernate.
pub async fn wait_for_hibernation(cluster: &Cluster) {
    eventually("all shards hibernate", async || {
        for status in cluster.statuses().await.into_iter().flatten() {
            let awake: Vec<u64> = status
                .replicas
                .iter()
                .filter(|replica| !replica.hibernating)
                .map(|replica| replica.shard.as_ref().map_or(0, |shard| shard.id))
                .collect();
            if !awake.is_empty() {
                return Err(format!("shards {awake:?} are awake"));
            }
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn requests_wake_hibernating_shards_even_if_their_leader_was_killed_or_paused() {
    let mut cluster = Cluster::start_with(3, 4, &ENVIRONMENT).await;
    let client = cluster.client().await;
    client.put("key", "1").await.expect("written");
    wait_for_hibernation(&cluster).await;
    assert_eq!(
        client
            .get("key")
            .await
            .expect("read")
            .expect("the key exists")
            .value,
        "1"
    );
    wait_for_hibernation(&cluster).await;
    let bounded = client.bounded(Duration::from_secs(1));
    assert_eq!(
        bounded
            .get("key")
            .await
            .expect("read")
            .expect("the key exists")
            .value,
        "1"
    );

    wait_for_hibernation(&cluster).await;
    let leader = cluster.leader_of(b"key").await;
    cluster.kill(leader);
    client
        .put("key", "2")
        .await
        .expect("written after the crash of the leader");
    cluster.nodes[leader].start_with(&ENVIRONMENT);
    cluster.wait_serving().await;

    wait_for_hibernation(&cluster).await;
    let leader = cluster.leader_of(b"key").await;
    cluster.nodes[leader].signal(Signal::STOP);
    client
        .put("key", "3")
        .await
        .expect("written while the old leader is paused");
    cluster.nodes[leader].signal(Signal::CONT);
    assert_eq!(
        client
            .get("key")
            .await
            .expect("read")
            .expect("the key exists")
            .value,
        "3"
    );

    wait_for_hibernation(&cluster).await;
    cluster.assert_equal_replicas().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn shards_hibernate_again_after_all_nodes_were_restarted() {
    let mut cluster = Cluster::start_with(3, 4, &ENVIRONMENT).await;
    let client = cluster.client().await;
    client.put("key", "1").await.expect("written");
    wait_for_hibernation(&cluster).await;
    (0..3).for_each(|at| cluster.kill(at));
    for node in &mut cluster.nodes {
        node.start_with(&ENVIRONMENT);
    }
    cluster.wait_serving().await;
    wait_for_hibernation(&cluster).await;
    client.put("key", "2").await.expect("written");
    cluster.assert_equal_replicas().await;
}
