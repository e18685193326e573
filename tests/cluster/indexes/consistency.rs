//! Compares each kind of index with a scan after many transactions. During the transactions, the nodes that
//! update the indexes are killed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kvorum::{Client, ErrorKind};
use kvorum_definitions::index::keys::index_version_range;
use kvorum_test_support::seeded;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{check_equal, create, one_of_each_kind, wait_ready};
use crate::support::{Cluster, TIMEOUT};

/// The number of transactions in the long test, unless KVORUM_TEST_INDEX_TRANSACTIONS is set.
const TRANSACTIONS: u64 = 8_000;
const KEYS: u64 = 3_000;
const WRITERS: usize = 24;
const KILL_EVERY: Duration = Duration::from_secs(4);

/// Returns a row with a name, a mail address, a team and a score. Some rows have no team or no score, so that
/// some indexes don't contain them.
fn row(number: u64) -> Bytes {
    let mut row =
        json!({ "name": format!("name {}", number % 97), "mail": format!("{number}@example.org") });
    if !number.is_multiple_of(11) {
        row["team"] = format!("team {}", number % 17).into();
    }
    if !number.is_multiple_of(5) {
        row["score"] = (((number * 37) % 1000) as f64 / 8.0 - 20.0).into();
    }
    row.to_string().into()
}

/// Returns the key with the number `n`. The keys are distributed over the eight shards.
fn key(n: u64) -> String {
    const FIRST: &[u8] = b"0123456789abcdefghijklmnopqrstuvwxyz";
    format!("{}/{n:05}", FIRST[(n as usize * 7) % FIRST.len()] as char)
}

/// Commits transactions that write or delete one to four rows each, until `stop` is set.
async fn write(client: Client, committed: Arc<AtomicU64>, stop: Arc<AtomicBool>) {
    while !stop.load(Ordering::Relaxed) {
        let changes: Vec<(String, Option<Bytes>)> = (0..seeded::random_range(1..=4))
            .map(|_| {
                let value =
                    (seeded::random_range(0..5) > 0).then(|| row(seeded::random_range(0..100_000)));
                (key(seeded::random_range(0..KEYS)), value)
            })
            .collect();
        let written = client.transact(|txn| {
            let changes = changes.clone();
            async move {
                for (key, value) in changes {
                    match value {
                        Some(value) => txn.put(&key, value)?,
                        None => txn.delete(&key)?,
                    }
                }
                Ok(())
            }
        });
        match written.await {
            Ok(_) => {
                committed.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) => assert!(
                matches!(
                    error.kind,
                    ErrorKind::Conflict | ErrorKind::Unavailable | ErrorKind::Undetermined
                ),
                "{error}"
            ),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn each_kind_of_index_matches_a_scan_after_a_kill() {
    write_and_kill(300).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn each_kind_of_index_matches_a_scan_while_nodes_are_killed() {
    let target = std::env::var("KVORUM_TEST_INDEX_TRANSACTIONS")
        .map_or(TRANSACTIONS, |text| text.parse().expect("a number"));
    write_and_kill(target).await;
}

/// Kills nodes until at least `target` transactions have been committed, and compares the indexes with scans.
async fn write_and_kill(target: u64) {
    let mut cluster = Cluster::start(3, 8).await;
    let client = cluster.client().await;
    // Create the indexes after some rows have been written. More rows are written while the indexes are
    // built.
    let committed = Arc::new(AtomicU64::new(0));
    let stop = Arc::new(AtomicBool::new(false));
    let began = Instant::now();
    let mut writers = JoinSet::new();
    for _ in 0..WRITERS {
        writers.spawn(write(client.clone(), committed.clone(), stop.clone()));
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    create(&client, one_of_each_kind()).await;
    let mut kills = 0;
    let mut checks = 0;
    // On a fast machine, the transactions may be committed before any index is ready for a check.
    while committed.load(Ordering::Relaxed) < target || (checks == 0 && began.elapsed() < TIMEOUT) {
        tokio::time::sleep(KILL_EVERY).await;
        // Kill the leader of the shard that contains the indexes.
        let id = client
            .indexes()
            .list()
            .all()
            .await
            .expect("listed")
            .first()
            .map_or(0, |record| record.id);
        let index_start = index_version_range(id, 1).start;
        let leader = cluster.leader_of_internal(&index_start).await;
        cluster.kill(leader);
        kills += 1;
        tokio::time::sleep(Duration::from_millis(500)).await;
        cluster.restart(leader);
        cluster.wait_serving().await;
        // Also compare one index with a scan while transactions continue.
        let spec = &one_of_each_kind()[kills % 6];
        let is_active = client
            .indexes()
            .status(&spec.name)
            .await
            .expect("read")
            .and_then(|status| status.record.active);
        if is_active.is_some() {
            check_equal(&client, &spec.name).await;
            checks += 1;
        }
    }
    stop.store(true, Ordering::Relaxed);
    writers.join_all().await;
    let write_time = began.elapsed();
    let end = client.timestamp().await.expect("a timestamp");
    for spec in one_of_each_kind() {
        wait_ready(&client, &spec.name).await;
        let page = client
            .query(&spec.name)
            .limit(1)
            .at_least(end)
            .page()
            .await
            .expect("queried");
        assert!(page.watermark >= end);
        let (watermark, rows) = check_equal(&client, &spec.name).await;
        println!("{}: {rows} rows at {watermark} match a scan", spec.name);
        assert!(rows > 0);
    }
    let catch_up_time = began.elapsed() - write_time;
    println!(
        "{} transactions in {write_time:.1?}, {kills} nodes killed, {checks} checks meanwhile; all indexes \
         matched {catch_up_time:.1?} later",
        committed.load(Ordering::Relaxed)
    );
    assert!(kills > 0 && checks > 0);
    // Repeat the comparison for each node, with a client that reads from this node.
    for node in 1..=3 {
        let builder = Client::builder()
            .endpoints(cluster.endpoints())
            .prefer_node(kvorum::types::NodeId(node));
        let client = builder.connect().await.expect("connected");
        for spec in one_of_each_kind() {
            check_equal(&client, &spec.name).await;
        }
    }
}
