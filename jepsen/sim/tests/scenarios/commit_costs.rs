//! The log entries of transactions over two shards, and the time for which they keep their locks.

use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use kvorum_client::{ChangeEvent, Client, Since, SubscribeOptions, Timestamp};
use kvorum_protocol::v1::GetStatusRequest;
use kvorum_types::codec::keyspace::user_key;
use tokio::time::{Instant, sleep};

use crate::support::{SECOND, Scenario, run};

/// How long a cleanup command waits for another one.
const MAX_DELAY: Duration = Duration::from_millis(250);
/// The interval of a steady load. The shards have time for further entries in between.
const INTERVAL: Duration = Duration::from_millis(45);

async fn start() -> (Scenario, Client) {
    // A command that must read from the disk moves to a later batch.
    kvorum_sim_hosts::tune("cache_miss_percent", 0);
    let cluster = Scenario::start(3).await;
    cluster.pause_placement().await;
    let client = cluster.client().await;
    commit(&client, 0).await;
    sleep(SECOND).await;
    (cluster, client)
}

async fn commit(client: &Client, number: u32) -> Timestamp {
    let keys = [format!("a/{number}"), format!("x/{number}")];
    let done = client
        .transact(async |txn| keys.iter().try_for_each(|key| txn.put(key, "value")))
        .await;
    done.expect("committed").commit_ts
}

/// Commits the transactions 1 to `count`, and returns the timestamp of the last one.
async fn steady_load(client: &Client, count: u32) -> Timestamp {
    let commits = (1..=count).map(|number| async move {
        sleep(number * INTERVAL).await;
        commit(client, number).await
    });
    join_all(commits).await.pop().expect("a transaction")
}

/// Returns the number of log entries in the two shards, and the number of their locks.
async fn entries_and_locks(cluster: &Scenario) -> (u64, u64) {
    let statuses = join_all((0..3).map(async |at| {
        cluster
            .service(at)
            .await
            .get_status(GetStatusRequest::default())
            .await
            .expect("a status")
            .into_inner()
    }));
    let mut leaders = Vec::new();
    let starts = [user_key(b""), user_key(b"m")];
    leaders.extend(
        statuses
            .await
            .into_iter()
            .flat_map(|status| status.replicas),
    );
    leaders.retain(|replica| {
        replica.role == "leader"
            && replica
                .shard
                .as_ref()
                .is_some_and(|shard| starts.contains(&shard.start))
    });
    assert_eq!(leaders.len(), 2);
    (
        leaders.iter().map(|leader| leader.last_log_index).sum(),
        leaders.iter().map(|leader| leader.locks).sum(),
    )
}

async fn receive(client: &Client, prefix: &str, commit_ts: Timestamp) {
    let options = SubscribeOptions::prefix(prefix).since(Since::Timestamp(commit_ts.prev()));
    let mut changes = client.subscribe(options).expect("valid options");
    while !matches!(
        changes.next().await.expect("open").expect("an event").event,
        ChangeEvent::Changes(_)
    ) {}
}

async fn duration_of(work: impl Future) -> Duration {
    let began = Instant::now();
    work.await;
    began.elapsed()
}

#[test]
fn under_steady_load_only_prepares_cause_log_entries() {
    run(|| async {
        let (cluster, client) = start().await;
        let (before, _) = entries_and_locks(&cluster).await;
        commit(&client, 0).await;
        sleep(SECOND).await;
        assert_eq!(
            entries_and_locks(&cluster).await.0 - before,
            5,
            "two prepares, `Decide`, one `ResolveLocks` and `Forget`"
        );
        let (before, after) = tokio::join!(steady_load(&client, 250), async {
            let at = async |transactions| {
                sleep(transactions * INTERVAL).await;
                entries_and_locks(&cluster).await.0
            };
            tokio::join!(at(25_u32), at(225))
        })
        .1;
        // In each shard, one entry can be on either side of a measurement.
        assert!(
            (after - before).abs_diff(2 * 200) <= 2,
            "{} entries for 200 transactions",
            after - before
        );
        sleep(SECOND).await;
        assert_eq!(
            entries_and_locks(&cluster).await.1,
            0,
            "the last transactions need no further prepares"
        );
    });
}

#[test]
fn an_idle_cluster_releases_locks_without_delay() {
    run(|| async {
        let (cluster, client) = start().await;
        let round = duration_of(commit(&client, 1)).await;
        let released = duration_of(async {
            sleep(2 * round).await;
            assert_eq!(entries_and_locks(&cluster).await.1, 0, "after {round:?}");
        });
        assert!(released.await < MAX_DELAY);
    });
}

/// Without these requests, the lock in the second shard would stay for two delays.
#[test]
fn writers_readers_and_subscribers_end_the_delay() {
    run(|| async {
        let (cluster, client) = start().await;
        for waiter in ["nobody", "writer", "transaction", "reader", "subscriber"] {
            let commit_ts = steady_load(&client, 20).await;
            let request = async {
                match waiter {
                    "writer" => _ = client.put("x/20", "").await.expect("written"),
                    "transaction" => {
                        _ = client
                            .transact(async |txn| txn.put("x/20", ""))
                            .await
                            .expect("committed")
                    }
                    "reader" => _ = client.get("x/20").await.expect("read"),
                    "subscriber" => receive(&client, "x/20", commit_ts).await,
                    _ => {}
                }
            };
            let ((), (_, locks)) = tokio::join!(request, async {
                sleep(3 * MAX_DELAY / 4).await;
                entries_and_locks(&cluster).await
            });
            assert_eq!(locks > 0, waiter == "nobody", "{waiter}");
            sleep(SECOND).await;
        }
    });
}
