//! Tests that the copy of a replica continues after its receiver was killed.

use kvorum_test_support::seeded;

use crate::incidents::{command, metric, require};
use crate::support::{Cluster, eventually};

const VALUE_BYTES: usize = 256 * 1024;
const VALUES: usize = 128;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_copy_that_is_interrupted_halfway_sends_at_most_a_tenth_again() {
    let mut cluster = Cluster::start_with(3, 1, &[("KVORUM_SNAPSHOT_MIB_PER_S", "2")]).await;
    cluster.set_max_moves(0).await;
    let client = cluster.client().await;
    let value = seeded::bytes(VALUE_BYTES);
    for number in 0..VALUES {
        client.put(format!("key/{number}"), value.clone()).await.expect("written");
    }
    // The progress counts only the rows in table files.
    let (code, text) = command(&cluster.nodes[0], &["cluster", "compact"]).await;
    assert_eq!(code, 0, "{text}");
    cluster.add_node_with(&[]).await;
    let shard = cluster.placement().await.expect("the placement").shards.remove(0);
    let follower = shard.voters.iter().find(|id| **id != shard.leader).expect("a follower").to_string();
    let (shard, leader) = (shard.id.to_string(), cluster.leader_of(b"key").await);
    let (code, text) = command(
        &cluster.nodes[0],
        &["cluster", "move", &shard, "--from", &follower, "--to", "4", "--no-wait"],
    )
    .await;
    assert_eq!(code, 0, "{text}");
    let sent_ratio = async |cluster: &Cluster| {
        let sent_bytes = metric(&cluster.nodes[leader], "kvorum_snapshot_sent_bytes_total").await;
        sent_bytes.map(|bytes| bytes / (VALUES * VALUE_BYTES) as f64)
    };
    eventually("the remaining time is shown", async || {
        let (_, text) = command(&cluster.nodes[0], &["cluster", "shards"]).await;
        require(text.contains("copy to node 4: sending") && text.contains(" left"), text)
    })
    .await;
    eventually("half of the rows are sent", async || require(sent_ratio(&cluster).await? >= 0.5, "fewer"))
        .await;

    cluster.kill(3);
    for number in 0..VALUES {
        client.put(format!("key/{number}"), "changed").await.expect("written");
    }
    cluster.restart(3);
    eventually("the new replica votes", async || {
        let shard = cluster.placement().await?.shards.remove(0);
        require(shard.voters.contains(&4), format!("{shard:?}"))
    })
    .await;
    let ratio = sent_ratio(&cluster).await.expect("the metric");
    assert!((1.0..=1.1).contains(&ratio), "the rows were sent {ratio} times");
}
