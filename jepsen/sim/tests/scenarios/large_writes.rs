//! Large writes leave a saturated disk to small ones.

use futures::future::try_join_all;
use kvorum_sim_hosts::DiskBehavior;

use crate::support::{SECOND, Scenario, run_with_tick};

/// Lets each writer make three puts. Returns how often these have paused.
async fn count_pauses(cluster: &Scenario, writers: usize, value_bytes: usize) -> u64 {
    let client = cluster.client().await;
    let value = vec![b'x'; value_bytes];
    cluster.machines[0].take_work();
    for _ in 0..3 {
        let puts = (0..writers).map(|writer| client.put(format!("key/{writer}"), value.clone()));
        try_join_all(puts).await.expect("written");
    }
    let work = cluster.machines[0].take_work();
    work.get("congestion_pauses").copied().unwrap_or(0)
}

#[test]
fn only_large_writes_that_queue_for_a_slow_disk_pause() {
    const LARGE_BYTES: usize = 1024 * 1024;
    run_with_tick(SECOND / 1000, || async {
        let cluster = Scenario::start_with_config(1, |config| config.memory_mib = 512).await;
        assert_eq!(count_pauses(&cluster, 8, LARGE_BYTES).await, 0);

        cluster.machines[0].set_disk(DiskBehavior {
            max_latency: SECOND / 10,
            ..DiskBehavior::default()
        });
        assert_eq!(count_pauses(&cluster, 8, 1).await, 0);
        assert_eq!(count_pauses(&cluster, 1, LARGE_BYTES).await, 0);
        assert!(count_pauses(&cluster, 8, LARGE_BYTES).await > 0);
    });
}
