//! The rules that make lists, combined reads and locking reads safe, each with its injected bug.

use std::time::Duration;

use futures::future::join_all;
use kvorum_client::{Client, Record};
use kvorum_sim_hosts::LinkBehavior;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::codec::keyspace::user_key;
use tokio::time::{Instant, sleep};

use crate::support::{SECOND, Scenario, run};

async fn write_keys(client: &Client, keys: &[&str]) -> kvorum_client::Result<()> {
    client
        .transact(async |txn| keys.iter().try_for_each(|key| txn.put(key, "value")))
        .await
        .map(drop)
}

async fn duration_of_writes(client: &Client, keys: &[&str]) -> Duration {
    let began = Instant::now();
    write_keys(client, keys).await.expect("committed");
    began.elapsed()
}

/// Starts three shards. Each transaction below has its coordinator in the first one.
async fn start_three_shards() -> (Scenario, Client) {
    let cluster = Scenario::start_with_split_keys(3, vec!["h".into(), "p".into()]).await;
    sleep(10 * SECOND).await;
    cluster.pause_placement().await;
    let client = cluster.client().await;
    write_keys(&client, &["a", "h", "p"])
        .await
        .expect("committed");
    sleep(SECOND).await;
    (cluster, client)
}

#[test]
fn a_slow_shard_and_the_transactions_that_it_blocks_delay_no_others() {
    run(|| async {
        let (cluster, client) = start_three_shards().await;
        let usual = duration_of_writes(&client, &["a/0", "h/0"]).await;
        let leader_of =
            |start: &str| cluster.nodes_with_role(&user_key(start.as_bytes()), "leader")[0];
        let oracle = cluster.nodes_with_role(b"", "leader")[0];
        // The other shards keep a fast majority and a fast oracle without this node.
        let slow_start = ["h", "p"]
            .into_iter()
            .find(|start| ![oracle, leader_of("")].contains(&leader_of(start)));
        let slow_start = slow_start.expect("the leaders are spread");
        let fast_start = if slow_start == "h" { "p" } else { "h" };
        assert_ne!(leader_of(slow_start), leader_of(fast_start));
        let slow = cluster.machines[leader_of(slow_start)];
        for other in cluster.machines.iter().filter(|other| **other != slow) {
            slow.set_link(
                *other,
                LinkBehavior {
                    latency: SECOND / 4,
                    ..LinkBehavior::default()
                },
            );
        }

        // The first transaction keeps its locks in the fast shards while it waits for the slow one. The second one waits
        // for these locks, and is in the same lists as the third one.
        let held_keys = ["a", fast_start, slow_start];
        let holder = duration_of_writes(&client, &held_keys);
        let others = async {
            sleep(2 * usual).await;
            let free_key = format!("{fast_start}/1");
            let free_keys = ["a/1", &free_key];
            tokio::join!(
                duration_of_writes(&client, &held_keys[..2]),
                duration_of_writes(&client, &free_keys)
            )
        };
        let (holder, (blocked, free)) = tokio::join!(holder, others);
        assert!(
            holder > SECOND / 2 && blocked > SECOND / 2,
            "{holder:?}, {blocked:?}"
        );
        assert!(free <= 2 * usual, "{free:?} instead of {usual:?}");
    });
}

/// Returns whether a follower's read at a new timestamp has ever differed from a later read at that timestamp.
async fn a_snapshot_changes_afterwards() -> bool {
    let cluster = Scenario::start_with_split_keys(3, Vec::new()).await;
    let writer = cluster.client().await;
    let reader = cluster
        .client_of(cluster.nodes_with_role(b"", "follower")[0])
        .await;
    let writes = join_all((0..4).map(async |_| {
        for _ in 0..50 {
            writer.add("a", 1).await.expect("added");
        }
    }));
    let reads = async {
        let mut reads = Vec::new();
        for _ in 0..30 {
            reads.push(reader.get_many(["a"]).await.expect("read"));
        }
        reads
    };
    let (_, reads) = tokio::join!(writes, reads);

    let mut has_changed = false;
    for read in reads {
        has_changed |= writer
            .get_many_at(["a"], read.at_ts)
            .await
            .expect("read")
            .records
            != read.records;
    }
    has_changed
}

#[test]
fn a_read_index_includes_all_writes_below_its_new_timestamp() {
    run(|| async { assert!(!a_snapshot_changes_afterwards().await) });
}

#[test]
fn a_read_index_that_ignores_its_timestamp_is_noticed() {
    run(|| async {
        bugs::set(Some(Bug::IndexIgnoresOwnTimestamp));
        assert!(a_snapshot_changes_afterwards().await);
    });
}

fn number(record: Option<Record>) -> i64 {
    record.map_or(0, |record| record.counter().expect("a counter"))
}

/// A transaction reads `a`, and then locks `b` and `x`. In between, another one changes all three. Returns the values in
/// the attempt that has succeeded.
async fn read_across_a_write(locks_first_key: bool) -> Vec<i64> {
    let cluster = Scenario::start(3).await;
    let client = cluster.client().await.with_deadline(30 * SECOND);
    let has_written = std::cell::Cell::new(false);
    let read = client.transact(async |txn| {
        let mut records = vec![if locks_first_key {
            txn.get_for_update("a").await?
        } else {
            txn.get("a").await?
        }];
        if !has_written.replace(true) {
            // A single command overtakes a lock after half of its time.
            let writer = client.with_deadline(SECOND);
            for key in ["a", "b", "x"] {
                writer.add(key, 1).await?;
            }
        }
        records.extend(txn.get_many_for_update(["x", "b", "x"]).await?);
        Ok(records.into_iter().map(number).collect())
    });
    read.await.expect("read").value
}

#[test]
fn further_locks_see_the_same_snapshot_as_earlier_reads() {
    run(|| async {
        for locks_first_key in [false, true] {
            assert_eq!(read_across_a_write(locks_first_key).await, [1; 4]);
        }
    });
}

#[test]
fn a_further_lock_that_keeps_the_timestamp_is_noticed() {
    run(|| async {
        bugs::set(Some(Bug::FurtherLockKeepsTimestamp));
        for locks_first_key in [false, true] {
            assert_eq!(read_across_a_write(locks_first_key).await, [0, 1, 1, 1]);
        }
    });
}

#[test]
fn a_further_lock_on_an_unchanged_key_needs_one_request() {
    run(|| async {
        let cluster = Scenario::start_with_split_keys(3, Vec::new()).await;
        let client = cluster.client().await;
        let messages = client.transact(async |txn| {
            txn.get_for_update("a").await?;
            kvorum_sim_hosts::Machine::CONTROLLER.take_work();
            for number in 0..10 {
                txn.get_for_update(format!("b/{number}")).await?;
            }
            Ok(kvorum_sim_hosts::Machine::CONTROLLER.take_work()["messages"])
        });
        let messages = messages.await.expect("locked").value;
        assert!((10..15).contains(&messages), "{messages} messages");
    });
}
