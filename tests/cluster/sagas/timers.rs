//! Tests waiting sagas: they cost no reads, and their timers fire even after a restart of all nodes. Prints
//! how late the timers fire, but sets no limit.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use futures::StreamExt;
use kvorum::Client;
use kvorum::client::{SagaFilter, SagaStart, SagaStatus};
use kvorum::saga::{Saga, Step};
use tokio_util::sync::CancellationToken;

use crate::raw;
use crate::support::Cluster;

/// The number of waiting sagas, unless `KVORUM_TEST_SAGA_TIMERS` is set.
const TIMERS: usize = 2_000;
/// How long reads are counted while sagas wait. Waiting sagas must not cause any reads.
const QUIET: Duration = Duration::from_secs(3);
const WINDOWS: usize = 5;
const WRITERS: usize = 64;

fn timers() -> usize {
    std::env::var("KVORUM_TEST_SAGA_TIMERS")
        .map_or(TIMERS, |count| count.parse().expect("a number"))
}

async fn start_many(client: &Client, name: &str, count: usize) {
    let starts = futures::stream::iter(0..count).map(|n| {
        let client = client.clone();
        let start = SagaStart::new(name, format!("{name}-{n}"));
        async move { client.sagas().start(start).await.expect("started") }
    });
    starts.buffer_unordered(128).for_each(|_| async {}).await;
}

async fn write(client: Client, writer: usize, stop: CancellationToken) -> u64 {
    let mut written = 0;
    while !stop.is_cancelled() {
        client
            .put(
                format!("load/{writer}/{}", written % 1_000),
                vec![b'x'; 256],
            )
            .await
            .expect("written");
        written += 1;
    }
    written
}

/// Waits until sagas that sleep for `slept_ms` have ended. Returns the median and the maximum delay of their
/// timers, in milliseconds.
async fn timer_delays_ms(client: &Client, name: &str, count: usize, slept_ms: u64) -> (u64, u64) {
    let mut delays = Vec::new();
    for n in 0..count {
        let saga = client
            .sagas()
            .wait(&format!("{name}-{n}"))
            .await
            .expect("waited");
        assert_eq!(saga.status, SagaStatus::Completed);
        delays.push(saga.closed_unix_ms.expect("ended") - saga.created_unix_ms - slept_ms);
    }
    delays.sort_unstable();
    (delays[count / 2], delays[count - 1])
}

/// Returns how many reads all nodes have made for sagas and indexes.
async fn reads(cluster: &Cluster) -> u64 {
    let mut sum = 0;
    for node in cluster.nodes.iter().filter(|node| node.is_running()) {
        let (_, body) = raw::http_get(&node.http, "/metrics").await;
        let lines = body
            .lines()
            .filter(|line| line.starts_with("kvorum_internal_reads_total"));
        sum += lines
            .filter_map(|line| line.split_whitespace().last()?.parse::<u64>().ok())
            .sum::<u64>();
    }
    sum
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn waiting_sagas_cost_no_reads_and_wake_in_time() {
    let mut cluster = Cluster::start(3, 3).await;
    let client = cluster.client().await;
    let month = Saga::define("month", 1).step(Step::sleep_ms("sleep", 30 * 24 * 3_600_000));
    let soon = Saga::define("soon", 1).step(Step::sleep_ms("sleep", 15_000));
    let busy = Saga::define("busy", 1).step(Step::sleep_ms("sleep", 5_000));
    for saga in [month, soon, busy] {
        client
            .sagas()
            .define(&saga.check().expect("a definition"))
            .await
            .expect("defined");
    }
    let began = Instant::now();
    start_many(&client, "month", timers()).await;
    println!(
        "{} waiting sagas started in {:?}",
        timers(),
        began.elapsed()
    );
    // On a busy machine, a shard may get a new leader, which then reads its next timers. Repeat the
    // measurement until there are no reads.
    let mut counts = Vec::new();
    for _ in 0..WINDOWS {
        let before = reads(&cluster).await;
        assert!(before > 0, "reads are counted");
        tokio::time::sleep(QUIET).await;
        counts.push(reads(&cluster).await - before);
        if counts.last() == Some(&0) {
            break;
        }
    }
    assert!(
        counts.contains(&0),
        "reads while {} sagas wait: {counts:?}",
        timers()
    );

    // Start sagas whose timers fire soon, and restart all nodes while they wait.
    start_many(&client, "soon", 100).await;
    for at in 0..3 {
        cluster.kill(at);
    }
    for at in 0..3 {
        cluster.restart(at);
    }
    cluster.wait_serving().await;
    let (median, maximum) = timer_delays_ms(&client, "soon", 100, 15_000).await;
    println!(
        "after a restart of all nodes: median delay of timers {median} ms, maximum {maximum} ms"
    );
    // Other timers fire while the cluster is fully loaded.
    let stop = CancellationToken::new();
    let load: Vec<_> = (0..WRITERS)
        .map(|writer| tokio::spawn(write(client.clone(), writer, stop.clone())))
        .collect();
    start_many(&client, "busy", 1_000).await;
    let (median, maximum) = timer_delays_ms(&client, "busy", 1_000, 5_000).await;
    stop.cancel();
    let mut written = 0;
    for writer in load {
        written += writer.await.expect("no panic");
    }
    println!("during {written} writes: median delay of timers {median} ms, maximum {maximum} ms");
    let waiting = SagaFilter::all().name("month").active_step("sleep");
    let listed = client.sagas().list(waiting).all().await.expect("listed");
    let ids: HashSet<String> = listed.iter().map(|saga| saga.id.clone()).collect();
    // For each saga that is missing from the list, print its status. A completed saga means that its timer
    // fired too early.
    for id in (0..timers())
        .map(|n| format!("month-{n}"))
        .filter(|id| !ids.contains(id))
    {
        println!(
            "not listed: {id}, which is {:?}",
            client.sagas().get(&id).await.map(|saga| saga.status)
        );
    }
    assert_eq!((listed.len(), ids.len()), (timers(), timers()));
}
