//! Tests that the copy of a replica reuses the rows that its receiver already has.

use kvorum_test_support::seeded;

use crate::incidents::{command, metric, require};
use crate::support::{Cluster, Process, eventually};

const VALUE_BYTES: usize = 256 * 1024;
const VALUES: usize = 128;

struct HalfwayMove {
    cluster: Cluster,
    sender: usize,
    from: u64,
}

/// Returns how many times a node has sent the values since it was started.
async fn sent_ratio(node: &Process) -> Result<f64, String> {
    let sent_bytes = metric(node, "kvorum_snapshot_sent_bytes_total").await?;
    Ok(sent_bytes / (VALUES * VALUE_BYTES) as f64)
}

async fn move_halfway() -> HalfwayMove {
    let mut cluster = Cluster::start_with(3, 1, &[("KVORUM_SNAPSHOT_MIB_PER_S", "2")]).await;
    cluster.set_max_moves(0).await;
    let client = cluster.client().await;
    let value = seeded::bytes(VALUE_BYTES);
    for number in 0..VALUES {
        client
            .put(format!("key/{number}"), value.clone())
            .await
            .expect("written");
    }
    // The progress counts only the rows in table files.
    let (code, text) = command(&cluster.nodes[0], &["cluster", "compact"]).await;
    assert_eq!(code, 0, "{text}");
    cluster.add_node_with(&[]).await;
    let shard = cluster
        .placement()
        .await
        .expect("the placement")
        .shards
        .remove(0);
    let from = *shard
        .voters
        .iter()
        .find(|id| **id != shard.leader)
        .expect("a follower");
    let shard = shard.id.to_string();
    let sender = cluster.leader_of(b"key").await;
    let (code, text) = command(
        &cluster.nodes[0],
        &[
            "cluster",
            "move",
            &shard,
            "--from",
            &from.to_string(),
            "--to",
            "4",
            "--no-wait",
        ],
    )
    .await;
    assert_eq!(code, 0, "{text}");
    eventually("the remaining time is shown", async || {
        let (_, text) = command(&cluster.nodes[0], &["cluster", "shards"]).await;
        require(
            text.contains("copy to node 4: sending") && text.contains(" left"),
            text,
        )
    })
    .await;
    eventually("half of the rows are sent", async || {
        require(sent_ratio(&cluster.nodes[sender]).await? >= 0.5, "fewer")
    })
    .await;
    HalfwayMove {
        cluster,
        sender,
        from,
    }
}

async fn wait_until_moved(cluster: &Cluster, from: u64) {
    eventually("the new replica has replaced the old one", async || {
        let shard = cluster.placement().await?.shards.remove(0);
        require(
            shard.voters.contains(&4) && !shard.voters.contains(&from),
            format!("{shard:?}"),
        )
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_copy_that_is_interrupted_halfway_sends_at_most_a_tenth_again() {
    let HalfwayMove {
        mut cluster,
        sender,
        from,
    } = move_halfway().await;
    let client = cluster.client().await;
    cluster.kill(3);
    for number in 0..VALUES {
        client
            .put(format!("key/{number}"), "changed")
            .await
            .expect("written");
    }
    cluster.restart(3);
    wait_until_moved(&cluster, from).await;
    let ratio = sent_ratio(&cluster.nodes[sender])
        .await
        .expect("the metric");
    assert!(
        (1.0..=1.1).contains(&ratio),
        "the rows were sent {ratio} times"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn another_sender_reuses_the_staged_files_although_all_ranges_have_changed() {
    let HalfwayMove {
        mut cluster,
        sender,
        from,
    } = move_halfway().await;
    let client = cluster.client().await;
    let keys: Vec<String> = (0..VALUES).map(|number| format!("key/{number}+")).collect();
    let written = client.transact(async |txn| {
        keys.iter()
            .try_for_each(|key| txn.put(key.clone(), vec![7; 2100]))
    });
    written.await.expect("written");
    let mut ratio = sent_ratio(&cluster.nodes[sender])
        .await
        .expect("the metric");
    cluster.kill(sender);
    cluster.restart(sender);
    wait_until_moved(&cluster, from).await;
    cluster.wait_serving().await;
    for node in &cluster.nodes {
        ratio += sent_ratio(node).await.expect("the metric");
    }
    println!("the rows were sent {ratio} times");
    assert!(ratio <= 1.1);
    cluster.assert_equal_replicas().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_follower_whose_log_is_gone_receives_at_most_a_tenth_of_the_shard() {
    let mut cluster = Cluster::start(3, 1).await;
    let client = cluster.client().await;
    let value = seeded::bytes(VALUE_BYTES);
    for number in 0..VALUES {
        client
            .put(format!("key/{number}"), value.clone())
            .await
            .expect("written");
    }
    cluster.assert_equal_replicas().await;
    let leader = cluster.leader_of(b"key").await;
    let follower = (leader + 1) % 3;
    let others = [leader, (leader + 2) % 3];
    cluster.nodes[follower].terminate().await;
    client.put("key/50", value).await.expect("written");
    for at in others {
        let (code, text) = command(
            &cluster.nodes[at],
            &["cluster", "compact", "--node", &(at + 1).to_string()],
        )
        .await;
        assert_eq!(code, 0, "{text}");
    }
    cluster.restart(follower);
    cluster.wait_serving().await;
    cluster.assert_equal_replicas().await;
    assert_eq!(cluster.replica_rows(follower).await.len(), VALUES);
    let mut ratio = 0.0;
    for at in others {
        ratio += sent_ratio(&cluster.nodes[at]).await.expect("the metric");
    }
    println!("the rows were sent {ratio} times");
    assert!(ratio > 0.0 && ratio <= 0.1);
}
