//! Measures the time and the disk space that deleted keys cost. Each round uses a new node.

use std::fs;
use std::ops::Range;
use std::time::Duration;

use kvorum::Client;
use kvorum::client::{Batch, ScanOptions};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::Result;
use crate::data::random_bytes;
use crate::metrics::{QUEUE_RATIO, SPACE_LIMIT_PERCENT, SPACE_PERCENT};
use crate::options::{BenchOptions, BenchSection};
use crate::report::{Results, median};
use crate::servers::{ServerSetup, Servers};

const QUEUE_ITEMS: u64 = 150_000;
const HEAD_READS: usize = 200;
const BATCH_ROWS: u64 = 250;
const BATCHES_IN_FLIGHT: usize = 8;

const PREFIX_BYTES: u64 = 300_000_000;
const PREFIX_VALUE_BYTES: usize = 1000;
const SPACE_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn run(options: &BenchOptions, results: &mut Results) -> Result<()> {
    let rounds = |name| {
        if options.selects(BenchSection::Reclaim, name) {
            options.rounds()
        } else {
            0
        }
    };
    for round in 1..=rounds(QUEUE_RATIO) {
        eprintln!("round {round} of {}: queue", options.rounds());
        results.add_metric(QUEUE_RATIO, queue_ratio(options).await?);
    }
    for round in 1..=rounds(SPACE_PERCENT) {
        eprintln!("round {round} of {}: deleted prefix", options.rounds());
        results.add_metric(SPACE_PERCENT, space_percent(options).await?);
    }
    Ok(())
}

/// Writes keys with random values, which can't be compressed.
async fn fill(
    client: &Client,
    prefix: &str,
    numbers: Range<u64>,
    value_bytes: usize,
) -> Result<()> {
    let mut random = SmallRng::seed_from_u64(numbers.start);
    let mut writing = JoinSet::new();
    for first in numbers.clone().step_by(BATCH_ROWS as usize) {
        let batch =
            (first..numbers.end.min(first + BATCH_ROWS)).fold(Batch::new(), |batch, number| {
                batch.then_put(
                    format!("{prefix}{number:012}"),
                    random_bytes(&mut random, value_bytes),
                )
            });
        let client = client.clone();
        writing.spawn(async move { client.batch(batch).await.map(drop) });
        if writing.len() >= BATCHES_IN_FLIGHT
            && let Some(written) = writing.join_next().await
        {
            written??;
        }
    }
    while let Some(written) = writing.join_next().await {
        written??;
    }
    Ok(())
}

/// Returns the median time to read the head of a used queue, divided by that of a new queue.
async fn queue_ratio(options: &BenchOptions) -> Result<f64> {
    let servers = Servers::kvorum(&options.kvorum, ServerSetup::new(1, 1)).await?;
    let client = Client::connect(servers.endpoints.iter().cloned()).await?;
    let queues = ["old/", "unused/"];
    fill(&client, queues[0], 0..QUEUE_ITEMS, crate::VALUE_BYTES).await?;
    client.delete_prefix(queues[0]).await?;
    for queue in queues {
        fill(
            &client,
            queue,
            QUEUE_ITEMS..QUEUE_ITEMS + 1,
            crate::VALUE_BYTES,
        )
        .await?;
    }
    let mut seconds = [Vec::new(), Vec::new()];
    for _ in 0..HEAD_READS {
        for (queue, seconds) in queues.iter().zip(&mut seconds) {
            let began = Instant::now();
            if client
                .scan(ScanOptions::prefix(queue).limit_rows(1))
                .collect_rows()
                .await?
                .is_empty()
            {
                return Err(
                    format!("the queue {queue} is empty, although an item was written").into(),
                );
            }
            seconds.push(began.elapsed().as_secs_f64());
        }
    }
    let [old, new] = seconds.map(|seconds| median(seconds.into_iter()));
    Ok(old
        .zip(new)
        .map(|(old, new)| old / new)
        .ok_or("no queue was read")?)
}

/// Returns the size of a node's store and log after a prefix was deleted, relative to the size of its values.
///
/// A node keeps old versions for at least ten minutes. Instead of waiting, libfaketime advances its clock.
async fn space_percent(options: &BenchOptions) -> Result<f64> {
    let library = format!(
        "/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1",
        std::env::consts::ARCH
    );
    if !fs::exists(&library)? {
        return Err(format!("{library} is missing: run scripts/setup --bench").into());
    }
    let dir = tempfile::tempdir()?;
    let clock = dir.path().join("clock");
    let later = dir.path().join("later");
    fs::write(&clock, "+0\n")?;
    fs::write(&later, "+900\n")?;
    let mut environment = vec![
        ("KVORUM_CHANGELOG_RETENTION", "4s".to_owned()),
        ("LD_PRELOAD", library),
        ("FAKETIME_TIMESTAMP_FILE", clock.display().to_string()),
    ];
    for name in [
        "FAKETIME_CACHE_DURATION",
        "FAKETIME_DONT_FAKE_MONOTONIC",
        "DONT_FAKE_MONOTONIC",
        "NO_FAKE_STAT",
    ] {
        environment.push((name, "1".to_owned()));
    }
    let servers = Servers::kvorum(
        &options.kvorum,
        ServerSetup {
            environment,
            ..ServerSetup::new(1, 1)
        },
    )
    .await?;
    let client = Client::connect(servers.endpoints.iter().cloned()).await?;
    fill(
        &client,
        "deleted/",
        0..PREFIX_BYTES / PREFIX_VALUE_BYTES as u64,
        PREFIX_VALUE_BYTES,
    )
    .await?;
    client.delete_prefix("deleted/").await?;
    fs::rename(later, clock)?;
    let began = Instant::now();
    loop {
        sleep(Duration::from_secs(1)).await;
        let store = servers.read_directory("store")?;
        let log = servers.read_directory("log")?;
        let percent = 100.0 * (store + log) as f64 / PREFIX_BYTES as f64;
        if percent < SPACE_LIMIT_PERCENT || began.elapsed() >= SPACE_TIMEOUT {
            eprintln!(
                "after {:.0?}: store {} MiB, Raft log {} MiB",
                began.elapsed(),
                store >> 20,
                log >> 20
            );
            return Ok(percent);
        }
    }
}
