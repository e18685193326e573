//! Transfers over several shards, while nodes, sinks and the target fail. The target's total must never change.

use std::time::Duration;

use kvorum::{Client, ErrorKind};
use kvorum_launcher::Signal;
use kvorum_test_support::seeded;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{Replica, caught_up, put_all};
use crate::changes::key;
use crate::support::Cluster;

const ACCOUNTS: u64 = 200;
const TOTAL: i64 = 100 * ACCOUNTS as i64;
const ROUNDS: usize = 3;
const MIN_SUMS_PER_FAULT: usize = 10;

/// Moves money between accounts, and deletes those that become empty. Returns the number of acknowledged transfers.
async fn transfer(client: Client, stop: CancellationToken) -> u64 {
    let mut transfers = 0;
    while !stop.is_cancelled() {
        let [from, to] = [(); 2].map(|()| seeded::random_range(0..ACCOUNTS));
        let wanted = seeded::random_range(1..100);
        let result = client.transact(|txn| async move {
            let balance = txn.counter(key(from)).await?;
            if balance <= wanted {
                txn.delete(key(from))?
            } else {
                txn.add(key(from), -wanted)?
            }
            txn.add(key(to), balance.min(wanted))
        });
        match result.await {
            Ok(_) => transfers += 1,
            Err(error) => assert_ne!(error.kind, ErrorKind::Invalid, "{error}"),
        }
        sleep(Duration::from_millis(20)).await;
    }
    transfers
}

/// Checks the total until a sink has caught up. Returns the number of checks.
async fn check_totals(replica: &Replica, client: &Client) -> usize {
    let done = CancellationToken::new();
    let check = async {
        let mut sums = 0;
        while sums < MIN_SUMS_PER_FAULT || !done.is_cancelled() {
            assert_eq!(replica.sum().await, TOTAL);
            sums += 1;
            sleep(Duration::from_millis(40)).await;
        }
        sums
    };
    let wait = async {
        caught_up(client).await;
        done.cancel();
    };
    tokio::join!(check, wait).0
}

async fn the_total_never_changes(mut replica: Replica) {
    let mut source = Cluster::start(3, 4).await;
    let client = source.client().await;
    let stop = CancellationToken::new();
    put_all(&client, (0..ACCOUNTS).map(key), "100").await;
    let writers: JoinSet<_> = (0..3)
        .map(|_| transfer(client.clone(), stop.clone()))
        .collect();
    let mut active = replica.spawn_sink(&source, "2s");
    caught_up(&client).await;
    let mut sums = 0;
    for round in 0..ROUNDS {
        let mut standby = replica.spawn_sink(&source, "2s");
        active.signal(Signal::STOP).expect("paused");
        sums += check_totals(&replica, &client).await;
        active.signal(Signal::CONT).expect("resumed");
        sums += check_totals(&replica, &client).await;
        standby.check_running().expect("the second process runs");
        standby.kill().expect("killed");
        sums += check_totals(&replica, &client).await;
        source.kill(round);
        sums += check_totals(&replica, &client).await;
        source.restart(round);
        replica.crash_and_restart().await;
        sums += check_totals(&replica, &client).await;
        source.wait_serving().await;
    }
    stop.cancel();
    let transfers: u64 = writers.join_all().await.into_iter().sum();
    sums += check_totals(&replica, &client).await;
    replica.assert_equal(&source).await;
    active.signal(Signal::TERM).expect("stopped");
    assert!(active.wait().await.expect("a status").success());
    println!("{sums} equal sums during {transfers} transfers");
    assert!(transfers > 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn the_total_in_another_cluster_never_changes() {
    the_total_never_changes(Replica::cluster().await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn the_total_in_postgres_never_changes() {
    the_total_never_changes(Replica::postgres().await).await;
}
