//! Splits an index while it is written and queried. Compares the results with scans of the rows, without any code of
//! the indexes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use kvorum::client::{ScanOptions, SortOrder};
use kvorum::{Client, ErrorKind};
use kvorum_protocol::v1::change_placement_request::What;
use kvorum_protocol::v1::{IndexSpec, MoveReplica, PlacedShard, PlacementSettings};
use kvorum_test_support::seeded;
use kvorum_types::codec::keyspace;
use kvorum_types::{NodeId, Result};
use serde_json::{Value, json};

use super::{check_equal, wait_ready};
use crate::incidents::metric;
use crate::support::{Cluster, eventually};

const INDEX: &str = "by_score";
const ROWS_PER_TXN: usize = 20;

/// Gives `rows` rows random scores, in concurrent transactions. Deletes about a tenth of the rows.
async fn write(client: &Client, rows: usize) {
    let transactions = (0..rows).step_by(ROWS_PER_TXN).map(|first| {
        client.transact(move |txn| async move {
            for key in (first..first + ROWS_PER_TXN).map(|n| format!("row/{n:05}")) {
                let noise: String = (0..32)
                    .map(|_| seeded::random::<u128>().to_string())
                    .collect();
                match seeded::random_range(0..200) {
                    ..20 => txn.delete(&key)?,
                    score => {
                        txn.put(&key, json!({ "score": score, "noise": noise }).to_string())?
                    }
                }
            }
            Ok(())
        })
    });
    for error in futures::future::join_all(transactions)
        .await
        .into_iter()
        .filter_map(|result| result.err())
    {
        assert!(
            matches!(
                error.kind,
                ErrorKind::Conflict | ErrorKind::Unavailable | ErrorKind::Undetermined
            ),
            "{error}"
        );
    }
}

/// Reads the whole index in pages, and compares it with the rows at its watermark.
async fn compare(client: &Client, is_reversed: bool) -> Result<()> {
    let now = client.timestamp().await?;
    let query = client.query(INDEX).order_by(
        "score",
        if is_reversed {
            SortOrder::Desc
        } else {
            SortOrder::Asc
        },
    );
    let page = query.limit(70).at_least(now).all(usize::MAX).await?;
    assert!(page.watermark >= now);
    let mut by_score = BTreeMap::<_, Vec<_>>::new();
    for row in client
        .scan(ScanOptions::prefix("row/").at(page.watermark))
        .collect_rows()
        .await?
    {
        let value: Value = serde_json::from_slice(&row.record.value).expect("JSON");
        by_score
            .entry(value["score"].as_u64())
            .or_default()
            .push(row.key);
    }
    let mut expected = Vec::new();
    for (score, keys) in by_score {
        match page.items[0].key {
            Some(_) => expected.extend(keys.into_iter().map(|key| (score, Some(key), None))),
            None => expected.push((score, None, Some(keys.len() as u64))),
        }
    }
    if is_reversed {
        expected.reverse();
    }
    let found = page.items.iter().map(|item| {
        (
            item.json["fields"]["score"].as_u64(),
            item.key.clone(),
            item.count(),
        )
    });
    assert_eq!(found.collect::<Vec<_>>(), expected, "at {}", page.watermark);
    Ok(())
}

async fn compare_both_directions(client: &Client) {
    for is_reversed in [false, true] {
        eventually("the index answers", async || {
            match compare(client, is_reversed).await {
                Err(error) if error.kind != ErrorKind::Unavailable => panic!("{error}"),
                result => result.map_err(|error| error.to_string()),
            }
        })
        .await;
    }
}

/// Writes and compares the index until `changes` has ended, and then compares it again.
async fn under_load(client: &Client, changes: impl Future<Output = ()>) {
    let is_done = AtomicBool::new(false);
    tokio::join!(
        async {
            changes.await;
            is_done.store(true, Ordering::Relaxed);
        },
        async {
            while !is_done.load(Ordering::Relaxed) {
                tokio::join!(write(client, 200), compare_both_directions(client));
            }
        }
    );
    compare_both_directions(client).await;
    check_equal(client, INDEX).await;
}

async fn start(kind: &str, covering: Vec<String>, rows: usize) -> (Cluster, Client) {
    let cluster = Cluster::start(3, 2).await;
    let client = cluster.client().await;
    write(&client, rows).await;
    let name = INDEX.into();
    let on = vec!["$.score".into()];
    let spec = IndexSpec {
        name,
        prefix: "row/".into(),
        kind: kind.into(),
        on,
        covering,
        ..Default::default()
    };
    client
        .connection()
        .create_index(spec)
        .await
        .expect("created");
    wait_ready(&client, INDEX).await;
    (cluster, client)
}

/// Waits until the index has at least `min` shards with leaders, and returns them.
pub(super) async fn index_shards(cluster: &Cluster, min: usize) -> Vec<PlacedShard> {
    eventually("the shards of the index", async || {
        let mut shards = cluster.placement().await?.shards;
        shards.retain(|shard| keyspace::derived_range().contains(&shard.start));
        let is_ready = shards.len() >= min && shards.iter().all(|shard| shard.leader != 0);
        if is_ready {
            Ok(shards)
        } else {
            Err(format!("{shards:?}"))
        }
    })
    .await
}

/// Moves replicas of the last two shards from two different nodes to node 4. Returns the position of the only node that
/// still has all shards.
async fn spread(cluster: &Cluster) -> usize {
    eventually("only one node has all shards", async || {
        let shards = index_shards(cluster, 4).await;
        let has_all = |node: &u64| shards.iter().all(|shard| shard.voters.contains(node));
        let complete: Vec<u64> = (1..=3).filter(has_all).collect();
        let next = match complete[..] {
            [node] => return Ok(node as usize - 1),
            [_, _] => &shards[2],
            _ => &shards[3],
        };
        let from = *complete
            .iter()
            .find(|node| **node != next.leader)
            .expect("a follower");
        let request = What::MoveReplica(MoveReplica {
            shard: next.id,
            from,
            to: 4,
        });
        Err(format!(
            "{next:?}: {:?}",
            cluster.change(request, false).await
        ))
    })
    .await
}

async fn wait_for_helper(cluster: &Cluster) {
    eventually("another node helps the projector", async || {
        for node in cluster.nodes.iter().filter(|node| node.is_running()) {
            if metric(node, "kvorum_index_helper_rows_total")
                .await
                .is_ok_and(|rows| rows > 0.0)
            {
                return Ok(());
            }
        }
        Err("no node has helped".to_owned())
    })
    .await;
}

async fn split_move_kill_and_merge(kind: &str) {
    let (mut cluster, client) = start(kind, Vec::new(), 200).await;
    cluster.add_node_with(&[]).await;
    let first = index_shards(&cluster, 1).await[0].id;
    let changes = async {
        for _ in 0..3 {
            cluster.split(&client, first, None).await;
        }
        let complete = spread(&cluster).await;
        for node in 1..=3 {
            let builder = Client::builder()
                .endpoints(cluster.endpoints())
                .prefer_node(NodeId(node));
            compare_both_directions(&builder.connect().await.expect("connected")).await;
        }
        // Without this node, the projector and all queries need a shard on another node.
        cluster.kill(complete);
        compare_both_directions(&client).await;
        wait_for_helper(&cluster).await;
        cluster.restart(complete);
        cluster.nodes[complete].wait_state("serving").await;
        cluster.merge(&client, first).await;
    };
    Box::pin(under_load(&client, Box::pin(changes))).await;
    client
        .connection()
        .drop_index(INDEX)
        .await
        .expect("dropped");
    eventually("the rows are deleted", async || {
        match client.connection().indexes().await {
            Ok(indexes) if indexes.is_empty() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn entries_match_a_scan_while_their_shards_change() {
    split_move_kill_and_merge("value").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn groups_match_a_scan_while_their_shards_change() {
    split_move_kill_and_merge("count").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_large_index_is_split_automatically() {
    let (mut cluster, client) = start("value", vec!["$.noise".into()], 5_000).await;
    // The size of a shard includes only RocksDB's table files. A restart writes all data to them.
    for node in 0..3 {
        cluster.terminate(node).await;
        cluster.restart(node);
        cluster.wait_serving().await;
    }
    let small = PlacementSettings {
        max_shard_bytes: Some(1 << 20),
        max_moves: Some(2),
        ..Default::default()
    };
    let changes = eventually("the status lists three shards", async || {
        cluster
            .change(What::Settings(small), false)
            .await
            .map_err(|error| error.to_string())?;
        match client.connection().index(INDEX).await {
            Ok(Some(status)) if status.progress[0].shards.len() >= 3 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    Box::pin(under_load(&client, changes)).await;
}
