//! Reads of keys in several shards through one node: their results, and their rules, each with its injected bug.

use bytes::Bytes;
use futures::future::join_all;
use kvorum_sim_hosts::DiskBehavior;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::codec::keyspace::user_key;
use tokio::time::sleep;

use crate::paused_leader::pause_leader;
use crate::support::{SECOND, Scenario, run};

/// A shard whose first key is `key`.
struct Shard {
    key: String,
    leader: usize,
    followers: Vec<usize>,
}

/// Starts a cluster whose leaders are spread and stay where they are.
async fn start(nodes: usize, keys: std::ops::RangeInclusive<char>) -> (Scenario, Vec<Shard>) {
    kvorum_sim_hosts::tune("cache_miss_percent", 0);
    let split_keys = keys.clone().map(|key| key.to_string().into()).collect();
    let cluster = Scenario::start_with_split_keys(nodes, split_keys).await;
    sleep(10 * SECOND).await;
    cluster.pause_placement().await;
    let describe = |key: char| {
        let start = user_key(key.to_string().as_bytes());
        Shard {
            key: key.to_string(),
            leader: cluster.nodes_with_role(&start, "leader")[0],
            followers: cluster.nodes_with_role(&start, "follower"),
        }
    };
    let shards = keys.map(describe).collect();
    (cluster, shards)
}

#[test]
fn each_node_returns_small_large_absent_and_expired_keys_of_other_leaders() {
    run(|| async {
        let (cluster, shards) = start(3, 'a'..='b').await;
        assert_ne!(shards[0].leader, shards[1].leader);
        let writer = cluster.client().await;
        let large = Bytes::from(vec![7; 100_000]);
        for shard in ["a", "b"] {
            let key = |name| format!("{shard}/{name}");
            writer.put(key("small"), "1").await.expect("written");
            let put = writer.put(key("large"), large.clone());
            put.await.expect("written");
        }

        for node in 0..3 {
            let reader = cluster.client_of(node).await;
            for key in ["a/expired", "b/expired"] {
                let put = writer.put_with_expiry(key, "1", SECOND / 10);
                put.await.expect("written");
            }
            sleep(SECOND / 10).await;
            for (name, count, expected) in [
                ("expired", 1, None),
                ("absent", 1, None),
                ("small", 1, Some(Bytes::from("1"))),
                ("small", 20, Some(Bytes::from("1"))),
                ("large", 1, Some(large.clone())),
            ] {
                let keys = ["a", "b"].map(|shard| vec![format!("{shard}/{name}"); count]);
                let read = reader.get_many(keys.concat()).await.expect("read");
                let values = read.records.into_iter().map(|record| Some(record?.value));
                assert_eq!(Vec::from_iter(values), vec![expected; 2 * count], "{name}");
            }
        }
    });
}

/// Returns whether a read at a new timestamp has ever differed from a later read at that timestamp, in each shard.
async fn snapshots_change_afterwards() -> [bool; 2] {
    let (cluster, shards) = start(3, 'a'..='b').await;
    assert_ne!(shards[0].leader, shards[1].leader);
    // The writes must take longer than the confirmation of a read.
    for machine in &cluster.machines {
        machine.set_disk(DiskBehavior {
            max_latency: SECOND / 20,
            ..DiskBehavior::default()
        });
    }
    let writer = cluster.client().await;
    let reader = cluster.client_of(shards[0].leader).await;
    let keys = ["a", "b"];
    let writes = join_all(keys.repeat(3).into_iter().map(async |key| {
        for _ in 0..50 {
            writer.add(key, 1).await.expect("added");
        }
    }));
    let reads = async {
        let mut reads = Vec::new();
        for _ in 0..40 {
            reads.push(reader.get_many(keys).await.expect("read"));
        }
        reads
    };
    let (_, reads) = tokio::join!(writes, reads);

    let mut has_changed = [false; 2];
    for read in reads {
        let later = writer.get_many_at(keys, read.at_ts).await.expect("read");
        for (shard, has_changed) in has_changed.iter_mut().enumerate() {
            *has_changed |= later.records[shard] != read.records[shard];
        }
    }
    has_changed
}

#[test]
fn a_read_of_keys_waits_for_their_writes_below_its_timestamp() {
    run(|| async { assert_eq!(snapshots_change_afterwards().await, [false, false]) });
}

#[test]
fn a_read_of_keys_that_ignores_their_batches_is_noticed() {
    run(|| async {
        bugs::set(Some(Bug::KeyReadIgnoresBatches));
        assert_eq!(snapshots_change_afterwards().await, [true, true]);
    });
}

/// Overwrites the first key while the leader of the shard at `start` is paused, and then reads both keys through that node.
/// Returns whether the read has missed the write.
async fn misses_a_write(cluster: &Scenario, start: &[u8], keys: [&str; 2]) -> bool {
    let paused = cluster.nodes_with_role(start, "leader")[0];
    let reader = cluster.client_of(paused).await;
    let writer = cluster.client_of((paused + 1) % 4).await;
    writer.put(keys[0], "old").await.expect("written");
    let read = async || {
        let records = reader.get_many(keys).await.expect("read").records;
        records[0].clone().expect("the key exists").value
    };
    assert_eq!(read().await, "old");
    let write = async { writer.put(keys[0], "new").await.expect("written") };
    pause_leader(cluster, start, write, read()).await == "old"
}

/// The old leader of the first shard still gets timestamps, and asks a replica of this shard for the second key.
async fn an_old_leader_misses_a_write() -> bool {
    let (cluster, shards) = start(4, 'a'..='l').await;
    let oracle = cluster.nodes_with_role(b"", "leader")[0];
    let pairs = shards
        .iter()
        .flat_map(|first| shards.iter().map(move |second| (first, second)));
    let (first, second) = { pairs }
        .find(|(first, second)| {
            first.key < second.key
                && first.leader != oracle
                && !first.followers.contains(&oracle)
                && first.followers.contains(&second.leader)
                && second.followers.contains(&first.leader)
        })
        .expect("the replicas are spread");
    let start = user_key(first.key.as_bytes());
    misses_a_write(&cluster, &start, [&first.key, &second.key]).await
}

#[test]
fn a_carried_vote_does_not_confirm_a_replaced_leader() {
    run(|| async { assert!(!an_old_leader_misses_a_write().await) });
}

#[test]
fn a_carried_vote_that_is_not_compared_is_noticed() {
    run(|| async {
        bugs::set(Some(Bug::CarriedVoteNotCompared));
        assert!(an_old_leader_misses_a_write().await);
    });
}

/// The old oracle still reaches the leader of the first shard.
async fn an_old_oracle_misses_a_write() -> bool {
    let (cluster, shards) = start(4, 'a'..='l').await;
    let oracle = cluster.nodes_with_role(b"", "leader")[0];
    let cut_off = cluster.nodes_with_role(b"", "follower");
    let first = shards
        .iter()
        .find(|shard| shard.followers.contains(&oracle) && !cut_off.contains(&shard.leader))
        .expect("the replicas are spread");
    assert_ne!(first.key, "l");
    misses_a_write(&cluster, b"", [&first.key, "l"]).await
}

#[test]
fn a_replaced_oracle_reads_at_a_timestamp_of_its_successor() {
    run(|| async { assert!(!an_old_oracle_misses_a_write().await) });
}

#[test]
fn a_timestamp_that_is_not_confirmed_is_noticed() {
    run(|| async {
        bugs::set(Some(Bug::ReadTimestampNotConfirmed));
        assert!(an_old_oracle_misses_a_write().await);
    });
}
