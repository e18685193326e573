//! Tests shards that are merged while clients use them.

use kvorum::client::ScanOptions;
use kvorum::{Client, ErrorKind};
use kvorum_protocol::v1::change_placement_request::What;
use kvorum_protocol::v1::{MergeShard, MoveReplica};

use crate::shards::splits::AccountLoad;
use crate::support::{Cluster, Process, eventually};

fn merge(shard: u64) -> What {
    What::MergeShard(MergeShard { shard })
}

impl Cluster {
    /// Merges a shard with its right neighbour, and waits until the neighbour has disappeared from the shard
    /// map.
    pub async fn merge(&self, client: &Client, shard: u64) {
        let shards = self.shards(client).await;
        let position = shards
            .iter()
            .position(|id| *id == shard)
            .expect("the shard exists");
        let neighbour = shards[position + 1];
        self.wait_for_replicas([shard, neighbour]).await;
        eventually("the merge is accepted", async || {
            self.change(merge(shard), false)
                .await
                .map_err(|error| error.to_string())
        })
        .await;
        eventually("the shards are merged", async || {
            if self.shards(client).await.contains(&neighbour) {
                Err(format!("shard {neighbour} still exists"))
            } else {
                Ok(())
            }
        })
        .await;
    }

    /// Waits until all voters have started their replicas of the shards. After a split, this needs a sync of each store. A
    /// merge that begins earlier is abandoned.
    async fn wait_for_replicas(&self, shards: [u64; 2]) {
        eventually("all replicas have started", async || {
            for shard in self
                .placement()
                .await?
                .shards
                .iter()
                .filter(|shard| shards.contains(&shard.id))
            {
                for voter in &shard.voters {
                    let status = self.nodes[*voter as usize - 1]
                        .status()
                        .await
                        .map_err(|error| error.to_string())?;
                    if !status
                        .replicas
                        .iter()
                        .flat_map(|replica| &replica.shard)
                        .any(|it| it.id == shard.id)
                    {
                        return Err(format!("node {voter} has no replica of shard {}", shard.id));
                    }
                }
            }
            Ok(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_are_merged_while_clients_write_scan_and_consume() {
    let cluster = Cluster::start(3, 1).await;
    let client = cluster.client().await;
    let load = AccountLoad::start(&client).await;

    for _ in 0..3 {
        cluster.split(&client, 0, Some("account/20")).await;
        let new = cluster.shards(&client).await[1];
        cluster.split(&client, new, Some("account/30")).await;
        cluster.merge(&client, new).await;
        cluster.split(&client, 0, Some("account/10")).await;
        cluster.merge(&client, 0).await;
        cluster.merge(&client, 0).await;
        assert_eq!(cluster.shards(&client).await, [0]);
    }

    load.stop_and_check(&client).await;
    cluster.assert_equal_replicas().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn impossible_merges_are_rejected() {
    let cluster = Cluster::start(4, 2).await;
    let client = cluster.client().await;
    let before = cluster.shards(&client).await;
    let last = *before.last().expect("a shard");
    let status = eventually("all shards have leaders", async || {
        let status = cluster.placement().await?;
        let led = status
            .shards
            .iter()
            .filter(|shard| shard.leader != 0)
            .map(|shard| shard.id);
        if led.eq(before.iter().copied()) {
            Ok(status)
        } else {
            Err(format!("{:?}", status.shards))
        }
    })
    .await;
    assert_eq!(status.next, [], "nothing is moved");
    for (shard, expected) in [
        (99, "shard 99 does not exist"),
        (last, "no next shard to merge it with"),
    ] {
        let error = cluster
            .change(merge(shard), false)
            .await
            .expect_err("impossible");
        assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
        assert!(error.message.contains(expected), "{error}");
    }
    let differ = status
        .shards
        .windows(2)
        .find(|pair| pair[1].voters.iter().any(|n| !pair[0].voters.contains(n)));
    let pair = differ.expect("with four nodes, not all shards have the same replicas");
    let error = cluster
        .change(merge(pair[0].id), false)
        .await
        .expect_err("impossible");
    assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
    // The message contains the command that makes the merge possible.
    let (_, command) = error
        .message
        .split_once("kvorum cluster move ")
        .expect("a command");
    let numbers: Vec<u64> = command
        .split(|c: char| !c.is_ascii_digit())
        .filter_map(|number| number.parse().ok())
        .take(3)
        .collect();
    assert_eq!(numbers[0], pair[1].id, "{error}");
    let moved = MoveReplica {
        shard: numbers[0],
        from: numbers[1],
        to: numbers[2],
    };
    cluster
        .change(What::MoveReplica(moved), true)
        .await
        .map(drop)
        .unwrap_or_else(|error| {
            assert!(error.message.contains("drain the node first"), "{error}");
        });
    assert_eq!(cluster.shards(&client).await, before);
}

/// Moves the replica of shard 0 from the node `from`, or from any follower, to the node `to`. Returns the node
/// that has lost its replica.
async fn move_replica(cluster: &Cluster, from: Option<u64>, to: u64) -> u64 {
    eventually(&format!("a replica has moved to node {to}"), async || {
        let placement = cluster.placement().await?;
        let shard = placement
            .shards
            .iter()
            .find(|shard| shard.id == 0)
            .ok_or("shard 0 is unknown")?;
        if shard.voters.contains(&to) {
            return (1..=4)
                .find(|node| !shard.voters.contains(node))
                .ok_or_else(|| "four voters".to_owned());
        }
        let follower = shard
            .voters
            .iter()
            .copied()
            .find(|node| *node != shard.leader);
        let request = MoveReplica {
            shard: 0,
            from: from.or(follower).ok_or("no follower")?,
            to,
        };
        Err(format!(
            "{shard:?}: {:?}",
            cluster.change(What::MoveReplica(request), false).await
        ))
    })
    .await
}

/// With its old replica, the node would apply the merge without having the rows of the absorbed shard.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_removed_replica_does_not_rejoin_with_its_old_rows() {
    let mut cluster = Cluster::start(3, 1).await;
    let client = cluster.client().await;
    cluster.split(&client, 0, Some("m")).await;
    client.put("a", "left").await.expect("written");
    client.put("z", "right").await.expect("written");
    cluster.add_node_with(&[]).await;
    let replaced = move_replica(&cluster, None, 4).await;
    cluster.terminate(3).await;
    move_replica(&cluster, Some(4), replaced).await;
    cluster.merge(&client, 0).await;

    cluster.nodes[3].start_with(&[("KVORUM_IGNORE_REMOVALS", "1")]);
    // The node doesn't become ready, because its old replica has no leader.
    eventually("the old replica has started", async || {
        let status = cluster.nodes[3]
            .status()
            .await
            .map_err(|error| error.to_string())?;
        if status.replicas.is_empty() {
            Err(status.state)
        } else {
            Ok(())
        }
    })
    .await;
    assert_eq!(
        cluster.replica_rows(3).await.len(),
        1,
        "the old replica still exists"
    );
    move_replica(&cluster, None, 4).await;
    assert!(cluster.nodes[3].log().contains("removed the replica"));
    assert_eq!(
        cluster
            .replica_rows(3)
            .await
            .into_values()
            .collect::<Vec<_>>(),
        ["left", "right"]
    );
}

/// In each run, a node crashes at a different step of a merge. Without any help from an operator, the shards
/// must then be either merged or separate, and no data must be lost.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_crash_at_each_step_of_a_merge_loses_nothing() {
    for step in ["shard_frozen", "freeze_confirmed", "shard_absorbed"] {
        let mut cluster = Cluster::start_with(3, 1, &[("KVORUM_FAILPOINT", step)]).await;
        let client = cluster.client().await;
        for key in 0..100 {
            client
                .put(format!("key{key:02}"), "value")
                .await
                .expect("written");
        }
        cluster.split(&client, 0, Some("key50")).await;
        eventually(&format!("a crash at {step}"), async || {
            if let Some(crashed) = cluster.nodes.iter_mut().position(Process::has_exited) {
                cluster.restart(crashed);
                return Ok(());
            }
            // Repeat the request, because it is rejected until the new shard has a known leader. The node that
            // crashes may also be the one that answers.
            let accepted = cluster.change(merge(0), false).await;
            Err(format!(
                "no node has crashed after the last request: {accepted:?}"
            ))
        })
        .await;
        cluster.wait_serving().await;
        for key in 0..100 {
            client
                .put(format!("key{key:02}"), "new")
                .await
                .expect("written");
        }
        let shards = cluster.shards(&client).await;
        assert_eq!(
            shards.len(),
            if step == "shard_absorbed" { 1 } else { 2 },
            "after a crash at {step}"
        );
        let rows = client
            .scan(ScanOptions::prefix("key"))
            .collect_rows()
            .await
            .expect("scanned");
        assert!(rows.len() == 100 && rows.iter().all(|row| row.record.value == "new"));
        cluster.assert_equal_replicas().await;
    }
}
