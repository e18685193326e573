//! Transactions that are larger than a batch.

use kvorum::Client;
use kvorum::client::{ChangeEvent, Since, SubscribeOptions};
use kvorum::types::limits::MAX_TXN_KEYS;
use kvorum_protocol::v1::{self, session_request::Request};

use super::{Replica, caught_up_within, put_all};
use crate::changes::read_until;
use crate::support::{Cluster, TIMEOUT};

fn key(number: usize) -> String {
    format!("row/{number:07}")
}

/// Deletes ranges of numbered keys and writes the key `written`, in one transaction.
async fn delete(client: &Client, ranges: &[(usize, usize)], written: &str) {
    let put = v1::PutStep {
        key: written.to_owned().into(),
        value: "7".into(),
        ..Default::default()
    };
    let range = |&(start, end): &(usize, usize)| v1::KeyRange {
        start: key(start).into(),
        end: Some(key(end).into()),
    };
    let commit = v1::CommitRequest {
        start_ts: client.timestamp().await.expect("a timestamp").0,
        writes: vec![v1::Write {
            write: Some(v1::write::Write::Put(put)),
        }],
        delete_ranges: ranges.iter().map(range).collect(),
        ..Default::default()
    };
    client
        .with_deadline(TIMEOUT)
        .connection()
        .forward(Request::Commit(commit), None)
        .await
        .expect("deleted");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn the_largest_transactions_stay_whole_in_another_cluster() {
    let source = Cluster::start(1, 2).await;
    let replica = Replica::cluster().await;
    let Replica::Cluster(_, target) = &replica else {
        unreachable!()
    };
    let client = source.client().await;
    put_all(&client, (0..100).map(key), "1").await;
    replica.sink(&source, "run --once", 0).await;
    let since = Since::Timestamp(target.timestamp().await.expect("a timestamp"));
    put_all(&client, (100..100 + MAX_TXN_KEYS).map(key), "1").await;
    // Runs of deleted keys end at surviving keys, and at a written key.
    delete(
        &client,
        &[(1, 4), (5, 40), (41, 60), (61, 10_099)],
        &key(60),
    )
    .await;
    replica.sink(&source, "run --once --deadline 2m", 0).await;
    replica.assert_equal(&source).await;
    let mut changes = target
        .subscribe(SubscribeOptions::prefix("row/").since(since))
        .expect("subscribed");
    let events = read_until(&mut changes, target.timestamp().await.expect("a timestamp")).await;
    let sizes = events.iter().filter_map(|delivery| match &delivery.event {
        ChangeEvent::Changes(transaction) => Some(transaction.changes.len()),
        _ => None,
    });
    assert_eq!(sizes.collect::<Vec<_>>(), [MAX_TXN_KEYS, 10_096]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL: run scripts/test"]
async fn a_unique_value_can_move_between_the_parts_of_a_transaction() {
    let source = Cluster::start_single().await;
    let client = source.client().await;
    let replica = Replica::postgres().await;
    let Replica::Postgres(server) = &replica else {
        unreachable!()
    };
    put_all(&client, (0..MAX_TXN_KEYS).map(key), "1").await;
    put_all(&client, [key(MAX_TXN_KEYS)].iter(), "7").await;
    replica.sink(&source, "run --once", 0).await;
    let index = "CREATE UNIQUE INDEX ON bank (value) WHERE value = '7'";
    server.sql(index).await.expect("created");
    delete(&client, &[(0, MAX_TXN_KEYS + 1)], "first").await;
    replica.sink(&source, "run --once", 0).await;
    replica.assert_equal(&source).await;
}

async fn a_million_deletions_need_little_memory(replica: Replica) {
    const KEYS: usize = 1_000_000;
    const STEP: usize = 5000;
    let source = Cluster::start(1, 2).await;
    let client = source.client().await;
    let sink = replica.spawn_sink(&source, "1m");
    for first in (0..KEYS).step_by(STEP) {
        put_all(&client, (first..first + STEP).map(key), "1").await;
    }
    caught_up_within(5 * TIMEOUT, &client).await;
    delete(&client, &[(0, KEYS)], "after").await;
    caught_up_within(5 * TIMEOUT, &client).await;
    replica.assert_equal(&source).await;
    let status =
        std::fs::read_to_string(format!("/proc/{}/status", sink.id())).expect("the sink runs");
    let peak = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
    let peak_mib = peak.expect("a peak").parse::<u64>().expect("a number") / 1024;
    println!("the sink used at most {peak_mib} MiB");
    assert!(peak_mib < 256);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_million_deletions_reach_another_cluster_with_little_memory() {
    a_million_deletions_need_little_memory(Replica::cluster().await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_million_deletions_reach_postgres_with_little_memory() {
    a_million_deletions_need_little_memory(Replica::postgres().await).await;
}
