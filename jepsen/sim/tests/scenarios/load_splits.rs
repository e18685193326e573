//! A split for load lasts only while it pays.

use std::time::Duration;

use kvorum_client::Client;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{interval, sleep, timeout};

use crate::support::{SECOND, Scenario, run};

/// With 40 writes per second, a shard is busy for 80 % of the time.
const WRITE_COST_US: u64 = 20_000;

/// Commits transactions at a steady rate, for ever. Each writes a key in one half of the keys, or in both halves.
async fn write(client: &Client, per_s: u32, uses_both_halves: bool) {
    let mut random = SmallRng::seed_from_u64(1);
    let mut ticks = interval(SECOND / per_s);
    loop {
        ticks.tick().await;
        let mut numbers = vec![random.random_range(0..1000)];
        if uses_both_halves {
            numbers.push((numbers[0] + 500) % 1000);
        }
        let keys = Vec::from_iter(numbers.iter().map(|number| format!("{number:03}")));
        let client = client.clone();
        tokio::task::spawn_local(async move {
            let commit =
                client.transact(async |txn| keys.iter().try_for_each(|key| txn.put(key, "")));
            commit.await.expect("committed");
        });
    }
}

/// Runs `load` until the cluster has `count` shards. Returns false if it doesn't within `limit`.
async fn reaches_shards(
    cluster: &Scenario,
    count: usize,
    limit: Duration,
    load: impl Future,
) -> bool {
    let has_count = async {
        while cluster.probes()[0].status.replicas.len() != count {
            sleep(SECOND).await;
        }
    };
    tokio::select! {
        reached = timeout(limit, has_count) => reached.is_ok(),
        _ = load => unreachable!("the load has no end"),
    }
}

#[test]
#[ignore = "slow: run scripts/test --all"]
fn a_split_is_undone_and_not_repeated_when_transactions_use_both_parts() {
    run(|| async {
        kvorum_sim_hosts::tune("write_cost_us", WRITE_COST_US);
        let cluster = Scenario::start_with_split_keys(3, Vec::new()).await;
        let client = cluster.client().await;
        let limit = 200 * SECOND;
        assert!(reaches_shards(&cluster, 2, limit, write(&client, 40, false)).await);

        // Together, the parts are too busy for an ordinary merge.
        assert!(!reaches_shards(&cluster, 1, 45 * SECOND, write(&client, 30, false)).await);
        assert!(reaches_shards(&cluster, 1, limit, write(&client, 25, true)).await);
        assert!(!reaches_shards(&cluster, 2, 30 * SECOND, write(&client, 40, true)).await);
    });
}
