//! Tests reads at each level, from each replica: their results, which node serves them, and whether they work
//! without a majority.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kvorum::client::{ReadAt, ReadInfo, ReadLevel, ReadPolicy, ReplicaRole, ScanOptions};
use kvorum::{Client, ErrorKind};
use kvorum_protocol::{convert, v1};
use rustix::process::Signal;
use tokio::time::Instant;

use crate::raw;
use crate::security::success;
use crate::support::{Cluster, Process, TIMEOUT, eventually, kvorum, share_machine};

/// Returns one key in each shard of a cluster with four shards.
fn key_per_shard() -> Vec<Vec<u8>> {
    ["1", "a", "j", "s"]
        .map(|key| key.as_bytes().to_vec())
        .to_vec()
}

/// Reads a key with a unary call to the node at `addr`, which tries its own replica first.
async fn get_at_node(addr: &str, request: v1::GetRequest) -> (Option<String>, ReadInfo) {
    let reply = raw::kv(addr)
        .await
        .get(request)
        .await
        .expect("read")
        .into_inner();
    let read_info =
        convert::read_info_from_proto(&reply.read_info.expect("information about the read"))
            .expect("valid information");
    let value = reply
        .record
        .map(|record| String::from_utf8(record.value.to_vec()).expect("text"));
    (value, read_info)
}

fn request(key: &[u8]) -> v1::GetRequest {
    v1::GetRequest {
        key: key.to_vec().into(),
        ..Default::default()
    }
}

/// A read on any node sees every acknowledged write. Followers request a read index from the leader first.
#[tokio::test(flavor = "multi_thread")]
async fn every_node_answers_linearizable_reads_of_every_shard() {
    let cluster = Cluster::start(3, 4).await;
    let client = cluster.client().await;
    let mut roles: BTreeMap<ReplicaRole, u64> = BTreeMap::new();
    let mut local_reads = [[0; 3]; 4];
    for round in 0..50 {
        for (shard, key) in key_per_shard().into_iter().enumerate() {
            let value = format!("{round}");
            client.put(&key, value.clone()).await.expect("written");
            for (at, node) in cluster.nodes.iter().enumerate() {
                let (read, read_info) = get_at_node(&node.grpc, request(&key)).await;
                assert_eq!(
                    read.as_ref(),
                    Some(&value),
                    "node {} returned an old value",
                    at + 1
                );
                local_reads[shard][at] += u32::from(read_info.node.0 == at as u64 + 1);
                assert_eq!(read_info.level, ReadLevel::Linearizable);
                assert_eq!(
                    read_info.asked_leader,
                    read_info.role == ReplicaRole::Follower
                );
                *roles.entry(read_info.role).or_default() += 1;
            }
        }
    }
    // A node uses another replica if its own one fails or takes more than a second.
    assert!(
        local_reads.as_flattened().iter().all(|reads| *reads >= 45),
        "of 50 reads: {local_reads:?}"
    );
    let by_leader = roles[&ReplicaRole::Leader];
    let by_follower = roles[&ReplicaRole::Follower];
    assert!(
        by_leader >= 150 && by_follower >= 350,
        "one of three nodes leads each shard: {roles:?}"
    );
}

/// Each replica can serve snapshots of the recent past and bounded reads without asking the leader, even if
/// nothing is written to the shard.
#[tokio::test(flavor = "multi_thread")]
async fn closed_timestamps_advance_in_idle_shards() {
    let cluster = Cluster::start(3, 4).await;
    let client = cluster.client().await;
    for key in key_per_shard() {
        client.put(&key, "1").await.expect("written");
    }
    let at = client.timestamp().await.expect("a timestamp");
    client.put(&key_per_shard()[0], "2").await.expect("written");
    for key in key_per_shard() {
        for node in &cluster.nodes {
            // Nothing is written to most of these shards. Only the regular updates from their leaders can
            // close the timestamp.
            eventually("the timestamp is closed", async || {
                let snapshot = v1::GetRequest {
                    at_ts: at.0,
                    ..request(&key)
                };
                let (value, read_info) = get_at_node(&node.grpc, snapshot).await;
                assert_eq!(
                    value.as_deref(),
                    Some("1"),
                    "the snapshot is before the last write"
                );
                assert_eq!(
                    (read_info.level, read_info.at_ts),
                    (ReadLevel::Snapshot, at)
                );
                if read_info.asked_leader {
                    Err("the leader was asked".to_owned())
                } else {
                    Ok(())
                }
            })
            .await;
            // A bounded read may use a timestamp that is up to a minute old. At first, this may be before the
            // key was written. Until a new node has received its first update, it doesn't know the age of its
            // data, and asks the leader.
            eventually("a bounded read sees the key", async || {
                let bounded = v1::GetRequest {
                    max_staleness_ms: Some(60_000),
                    ..request(&key)
                };
                let (value, read_info) = get_at_node(&node.grpc, bounded).await;
                assert_eq!(read_info.level, ReadLevel::Bounded);
                assert!(read_info.staleness_ms <= 60_000);
                if read_info.asked_leader {
                    return Err("the leader was asked".to_owned());
                }
                value
                    .map(drop)
                    .ok_or_else(|| format!("the key is missing at {}", read_info.at_ts))
            })
            .await;
        }
    }
    // No closed timestamp is less than 1 ms old, so these reads need the leader and return the latest value.
    let fresh = v1::GetRequest {
        max_staleness_ms: Some(1),
        ..request(&key_per_shard()[0])
    };
    for node in &cluster.nodes {
        let (value, _) = get_at_node(&node.grpc, fresh.clone()).await;
        assert_eq!(value.as_deref(), Some("2"));
    }
    invalid_read_levels_are_rejected(&cluster).await;
}

async fn invalid_read_levels_are_rejected(cluster: &Cluster) {
    let mut kv = raw::kv(&cluster.nodes[0].grpc).await;
    for (request, expected) in [
        (
            v1::GetRequest {
                max_staleness_ms: Some(0),
                ..request(b"k")
            },
            "max_staleness_ms is 0",
        ),
        (
            v1::GetRequest {
                max_staleness_ms: Some(600_001),
                ..request(b"k")
            },
            "600001",
        ),
        (
            v1::GetRequest {
                max_staleness_ms: Some(5),
                at_ts: 7,
                ..request(b"k")
            },
            "only one of them",
        ),
    ] {
        let status = kv.get(request).await.expect_err("rejected");
        let error = convert::error_from_status(&status);
        assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
        assert!(error.message.contains(expected), "{error}");
    }
}

/// Transfers amounts between accounts in all shards. The sum of the accounts is then correct only if all of
/// them are read at the same timestamp.
async fn transfer_repeatedly(
    client: Client,
    accounts: Vec<Vec<u8>>,
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
) {
    let short_deadline = client.with_deadline(Duration::from_secs(3));
    let mut round = 0_usize;
    while !stop.load(Ordering::SeqCst) {
        round += 1;
        let from = accounts[round % 4].clone();
        let to = accounts[(round + 1 + round / 4 % 3) % 4].clone();
        let moved = short_deadline.transact(|txn| {
            let from = from.clone();
            let to = to.clone();
            async move {
                txn.add(from, -1)?;
                txn.add(to, 1)
            }
        });
        if moved.await.is_ok() {
            done.fetch_add(1, Ordering::SeqCst);
        }
    }
}

const TOTAL: i64 = 4_000;

async fn sum_of(
    client: &Client,
    accounts: &[Vec<u8>],
    max_staleness: Duration,
) -> kvorum::Result<i64> {
    Ok(sum(client
        .bounded(max_staleness)
        .get_many(accounts)
        .await?))
}

fn sum(values: kvorum::client::GetManyResult) -> i64 {
    let amount = |record: Option<kvorum::client::Record>| {
        // At the timestamp of the read, the accounts may not exist yet.
        let Some(record) = record else { return 0 };
        std::str::from_utf8(&record.value)
            .expect("text")
            .parse::<i64>()
            .expect("a number")
    };
    values.records.into_iter().map(amount).sum()
}

/// While two of three nodes are down, the third node serves bounded reads. Each read covers all shards at a
/// single timestamp, which is within the staleness bound. Linearizable reads fail at their deadline.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn bounded_reads_work_without_a_majority() {
    let mut cluster = Cluster::start(3, 4).await;
    let client = cluster.client().await;
    let accounts = key_per_shard();
    client
        .transact(|txn| {
            let accounts = accounts.clone();
            async move {
                accounts
                    .iter()
                    .try_for_each(|account| txn.put(account, (TOTAL / 4).to_string()))
            }
        })
        .await
        .expect("committed");
    let stop = Arc::new(AtomicBool::new(false));
    let done = Arc::new(AtomicU64::new(0));
    let writer = tokio::spawn(transfer_repeatedly(
        client.clone(),
        accounts.clone(),
        stop.clone(),
        done.clone(),
    ));
    let mut sums = Vec::new();
    let mut timestamps = std::collections::BTreeSet::new();
    let give_up_at = Instant::now() + TIMEOUT;
    // Read until the results have 20 different timestamps, and 100 transfers have been made.
    while (timestamps.len() < 20 || done.load(Ordering::SeqCst) < 100)
        && Instant::now() < give_up_at
    {
        let max_staleness = Duration::from_millis(if sums.len() % 2 == 0 { 300 } else { 60_000 });
        let values = client
            .bounded(max_staleness)
            .get_many(&accounts)
            .await
            .expect("read");
        timestamps.insert(values.at_ts);
        sums.push(sum(values));
    }
    assert!(
        timestamps.len() >= 20,
        "the reads used only {} different timestamps",
        timestamps.len()
    );
    let is_total = |sum: &i64| *sum == TOTAL;
    assert!(
        sums.iter().all(|sum| *sum == 0 || is_total(sum)),
        "a bounded read mixed two timestamps: {sums:?}"
    );
    assert!(
        sums.iter().any(is_total),
        "no bounded read saw the opened accounts"
    );
    cluster.kill(0);
    cluster.kill(1);
    let majority_lost = Instant::now();
    stop.store(true, Ordering::SeqCst);
    let survivor_addr = cluster.nodes[2].grpc.clone();
    let survivor = kvorum::Client::builder()
        .endpoints([&survivor_addr])
        .deadline(TIMEOUT)
        .connect()
        .await;
    let survivor = survivor.expect("connected");
    for _ in 0..50 {
        assert_eq!(
            sum_of(&survivor, &accounts, Duration::from_secs(120))
                .await
                .expect("read"),
            TOTAL
        );
        let rows = survivor
            .bounded(Duration::from_secs(120))
            .scan(ScanOptions::all())
            .collect_rows()
            .await;
        assert_eq!(rows.expect("scanned").len(), 4);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // Nothing was written after the majority was lost. The reported age of the data must therefore include
    // the time since then.
    let lost_ms = majority_lost.elapsed().as_millis() as u64;
    let result = survivor
        .read(
            &accounts[0],
            ReadAt::Bounded {
                max_staleness_ms: 120_000,
            },
        )
        .await
        .expect("read");
    let read_info = result.read_info.expect("information about the read");
    assert!(
        read_info.staleness_ms >= lost_ms,
        "{read_info:?} after {lost_ms} ms without a majority"
    );
    let short_deadline = survivor.with_deadline(Duration::from_secs(3));
    let error = short_deadline
        .get(&accounts[0])
        .await
        .expect_err("no majority");
    assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
    let error = short_deadline
        .bounded(Duration::from_millis(500))
        .get(&accounts[0])
        .await
        .expect_err("no data within the bound");
    assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
    writer.await.expect("no panic");

    cluster.restart(0);
    cluster.restart(1);
    cluster.wait_serving().await;
    eventually(
        "bounded reads with a short bound succeed again",
        async || {
            let sum = sum_of(&survivor, &accounts, Duration::from_secs(1))
                .await
                .map_err(|error| error.to_string())?;
            assert_eq!(sum, TOTAL);
            Ok(())
        },
    )
    .await;
}

async fn reads_per_node(client: &Client, key: &[u8], reads: usize) -> BTreeMap<u64, usize> {
    let mut by_node = BTreeMap::new();
    for batch in 0..reads / 16 {
        let pending = (0..16).map(|_| client.read(key, ReadAt::Latest));
        for result in futures::future::join_all(pending).await {
            let result = result.unwrap_or_else(|error| panic!("batch {batch}: {error}"));
            *by_node
                .entry(result.read_info.expect("information about the read").node.0)
                .or_default() += 1;
        }
    }
    by_node
}

/// The reads of one key are balanced over all replicas. A stalled replica receives almost no reads. After it
/// has recovered, it receives its normal share again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn balanced_reads_avoid_a_stalled_replica() {
    let cluster = Cluster::start(3, 1).await;
    let client = cluster.client().await;
    client.put("hot", "1").await.expect("written");
    // Nodes that have just started to connect to each other may reject some of the first reads.
    eventually("all replicas answer", async || {
        let by_node = reads_per_node(&client, b"hot", 3000).await;
        let is_even = by_node.len() == 3 && by_node.values().all(|share| *share > 300);
        if is_even {
            Ok(())
        } else {
            Err(format!("{by_node:?}"))
        }
    })
    .await;
    let leader = cluster.leader_of(b"hot").await;
    let led = reads_per_node(&client.with_read_policy(ReadPolicy::Leader), b"hot", 320).await;
    assert!(
        led[&(leader as u64 + 1)] >= 300,
        "node {}: {led:?}",
        leader + 1
    );

    let system = cluster.system_leader().await;
    let slow = (0..3)
        .find(|node| *node != leader && *node != system)
        .expect("one of three");
    cluster.nodes[slow].signal(Signal::STOP);
    let by_node = reads_per_node(&client, b"hot", 3000).await;
    cluster.nodes[slow].signal(Signal::CONT);
    let stalled_reads = by_node.get(&(slow as u64 + 1)).copied().unwrap_or(0);
    assert!(
        stalled_reads < 300,
        "node {} was stalled, but served reads: {by_node:?}",
        slow + 1
    );
    eventually("the node serves its normal share again", async || {
        let by_node = reads_per_node(&client, b"hot", 960).await;
        match by_node.get(&(slow as u64 + 1)) {
            Some(share) if *share > 150 => Ok(()),
            _ => Err(format!("{by_node:?}")),
        }
    })
    .await;
}

/// The module `zones` also measures the traffic and the latency between zones.
#[tokio::test(flavor = "multi_thread")]
async fn nearest_reads_are_served_in_the_zone_of_the_client() {
    const ZONES: [&str; 3] = ["east", "north", "west"];
    let machine = share_machine().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut nodes = ZONES.map(|zone| Process::new(dir.path(), zone));
    let join: Vec<String> = nodes.iter().map(|node| node.grpc.clone()).collect();
    for (node, zone) in nodes.iter_mut().zip(ZONES) {
        node.join.clone_from(&join);
        node.start_with(&[("KVORUM_ZONE", zone)]);
    }
    let cluster = Cluster::bootstrap(nodes.into(), dir, machine, 1).await;
    cluster
        .client()
        .await
        .put("key", "value")
        .await
        .expect("written");
    let endpoints = join.join(",");
    for (zone, node) in ZONES.into_iter().zip(1_u64..) {
        // Another zone serves the read if the node is slow.
        eventually(
            &format!("node {node} serves a read in zone {zone}"),
            async || {
                let mut get = kvorum();
                get.args([
                    "--endpoints",
                    &endpoints,
                    "--deadline",
                    "2m",
                    "--output",
                    "json",
                ]);
                get.args([
                    "get",
                    "key",
                    "--explain",
                    "--policy",
                    "nearest",
                    "--zone",
                    zone,
                ]);
                let reply: serde_json::Value = success(get.output()).parse().expect("JSON");
                (reply["served"]["node"].as_u64() == Some(node))
                    .then_some(())
                    .ok_or_else(|| reply.to_string())
            },
        )
        .await;
    }
}
