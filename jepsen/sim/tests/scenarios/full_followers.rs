//! Deletions free a follower whose disk is full, although its shards have a majority without it.

use kvorum_client::Client;
use kvorum_context::config::NodeConfig;
use kvorum_protocol::v1::CompactRequest;
use kvorum_types::{ErrorKind, Timestamp};
use tokio::time::sleep;

use crate::support::{SECOND, Scenario, run};

const FOLLOWER: usize = 2;
/// The shard with the keys from `m` on.
const SHARD: u64 = 2;
const KEYS: usize = 200;
const VALUE_BYTES: usize = 20_000;

/// Starts a cluster with 4 MB of values in [`SHARD`].
async fn start(configure: fn(&mut NodeConfig)) -> (Scenario, Client) {
    let cluster = Scenario::start_with_config(3, configure).await;
    cluster.pause_placement().await;
    let client = cluster.client().await;
    write_keys(&client).await;
    let shard = client.connection().cached_shard(b"n");
    assert_eq!(shard.expect("a shard").0, SHARD);
    sleep(2 * SECOND).await;
    (cluster, client)
}

async fn write_keys(client: &Client) {
    for number in 0..KEYS {
        client
            .put(format!("n/{number}"), vec![7; VALUE_BYTES])
            .await
            .expect("written");
    }
}

async fn restart_follower(cluster: &Scenario, min_free_bytes: u64) {
    cluster.kill(FOLLOWER);
    sleep(3 * SECOND).await;
    cluster.start_configured_node(FOLLOWER, |config| {
        config.min_free_disk_bytes = Some(min_free_bytes)
    });
    sleep(5 * SECOND).await;
    assert!(is_full(cluster));
}

fn is_full(cluster: &Scenario) -> bool {
    let problems = &cluster.probes()[FOLLOWER].status.problems;
    problems.iter().any(|problem| problem.kind == "disk_full")
}

/// Returns the applied index of a node in the shard that has the values.
fn applied_index(cluster: &Scenario, at: usize) -> u64 {
    let replicas = cluster.probes().remove(at).status.replicas;
    let of_values = replicas.iter().find(|replica| {
        replica
            .shard
            .as_ref()
            .is_some_and(|shard| shard.id == SHARD)
    });
    of_values.expect("a replica").applied_index
}

async fn is_follower_up_to_date(cluster: &Scenario) -> bool {
    sleep(3 * SECOND).await;
    applied_index(cluster, FOLLOWER) == applied_index(cluster, 0)
}

#[test]
fn an_exhausted_follower_accepts_deletions_but_no_data() {
    run(|| async {
        let (cluster, client) = start(|_| {}).await;
        restart_follower(&cluster, 1 << 50).await;
        client
            .put("a", "in the other shard")
            .await
            .expect("written");

        client.delete("n/0").await.expect("deleted");
        let in_two_shards = client.transact(async |txn| txn.delete("a").and(txn.delete("n/1")));
        in_two_shards.await.expect("deleted");
        client.delete_prefix("n/1").await.expect("deleted");
        assert!(is_follower_up_to_date(&cluster).await);

        // The follower refuses already the prepared write.
        let before = applied_index(&cluster, FOLLOWER);
        let in_two_shards = client.transact(async |txn| txn.put("a", "1").and(txn.put("n/0", "1")));
        in_two_shards.await.expect("a majority has space");
        assert!(!is_follower_up_to_date(&cluster).await);
        assert_eq!(applied_index(&cluster, FOLLOWER), before);
    });
}

#[test]
fn a_full_follower_discards_the_history_of_deletions_but_not_that_of_updates() {
    run(|| async {
        let (cluster, client) = start(|_| {}).await;
        let first = client.timestamp().await.expect("a timestamp");
        write_keys(&client).await;
        sleep(2 * SECOND).await;

        // Another program leaves only the reserve, which is half a MiB too little.
        cluster.machines[FOLLOWER].set_disk(kvorum_sim_hosts::DiskBehavior {
            is_full: true,
            ..Default::default()
        });
        // A flush may fail before the node has released its reserve. After a restart, it has certainly purged its log.
        restart_follower(&cluster, 1 << 50).await;
        let spare_bytes = cluster.probes()[FOLLOWER]
            .status
            .disk_free_bytes
            .expect("measured");
        restart_follower(&cluster, spare_bytes + (1 << 19)).await;
        sleep(15 * SECOND).await;
        assert!(client.get_at("n/0", first).await.expect("kept").is_some());

        client.delete_prefix("n/").await.expect("deleted");
        sleep(20 * SECOND).await;
        assert!(!is_full(&cluster));
        let discarded = client.get_at("n/0", first).await.expect_err("discarded");
        assert_eq!(discarded.kind, ErrorKind::TooOld);
    });
}

#[test]
fn deletions_reach_a_full_follower_that_has_missed_writes_in_a_snapshot() {
    run(|| async {
        let (cluster, client) = start(|config| {
            config.timing.log_keep_age = 2 * SECOND;
            config.changelog.time = SECOND;
        })
        .await;
        restart_follower(&cluster, 1 << 50).await;
        client.put("x", "missed").await.expect("written");
        sleep(10 * SECOND).await;
        assert!(!is_follower_up_to_date(&cluster).await);

        client.delete_prefix("n/").await.expect("deleted");
        let now = client.timestamp().await.expect("a timestamp");
        let after_retention = Timestamp::from_ms(now.ms() + 3_600_000);
        client
            .connection()
            .advance_time_past(after_retention)
            .await
            .expect("advanced");
        client.put("x", "later").await.expect("written");
        sleep(5 * SECOND).await;
        for at in [0, 1] {
            let mut service = cluster.service(at).await;
            service
                .compact(CompactRequest { shard: None })
                .await
                .expect("compacted");
        }
        sleep(10 * SECOND).await;
        assert!(is_follower_up_to_date(&cluster).await);
    });
}
