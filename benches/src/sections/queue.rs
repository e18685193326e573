//! Measures workers that take jobs with locking scans, and the deletion of many keys that expire at the same time.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kvorum::Client;
use kvorum::client::{Batch, Expiry, ScanOptions, Txn};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::Result;
use crate::metrics::{EXPIRY_RATE, REPEATED_JOBS, WORKER_RATIO};
use crate::options::{BenchOptions, BenchSection};
use crate::report::Results;
use crate::servers::{ServerSetup, Servers};

const JOB_TIME: Duration = Duration::from_millis(10);
const JOBS_PER_WORKER: u64 = 200;
const BATCH_ROWS: u64 = 1000;
/// The time that writing the expiring keys may take, for each batch.
const BATCH_TIME_MS: u64 = 30;
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(300);

pub async fn run(options: &BenchOptions, results: &mut Results) -> Result<()> {
    let selects = |name| options.selects(BenchSection::Queue, name);
    if selects(WORKER_RATIO) || selects(REPEATED_JOBS) {
        let servers = Servers::kvorum(&options.kvorum, ServerSetup::new(3, 1)).await?;
        let client = Client::connect(servers.endpoints.iter().cloned()).await?;
        let mut repeated = 0;
        for round in 1..=options.rounds() {
            let one = drain(&client, 1, &mut repeated).await?;
            let eight = drain(&client, 8, &mut repeated).await?;
            eprintln!("round {round}: {one:.0} jobs/s with one worker, {eight:.0} with eight");
            results.add_metric(WORKER_RATIO, eight / one);
        }
        results.add_metric(REPEATED_JOBS, repeated as f64);
    }
    if selects(EXPIRY_RATE) {
        results.add_metric(EXPIRY_RATE, expiry_rate(options).await?);
    }
    Ok(())
}

async fn fill(client: &Client, keys: u64, expiry: Expiry) -> Result<()> {
    for first in (0..keys).step_by(BATCH_ROWS as usize) {
        let put = |batch: Batch, number| {
            batch.then_put_with_expiry(format!("job/{number:09}"), "job", expiry)
        };
        client
            .batch(
                (first..keys.min(first + BATCH_ROWS))
                    .fold(Batch::new(), put)
                    .without_results(),
            )
            .await?;
    }
    Ok(())
}

/// Fills and empties a queue, and returns the jobs per second. Adds the jobs that were started again to `repeated`.
async fn drain(client: &Client, workers: u64, repeated: &mut u64) -> Result<f64> {
    let jobs = workers * JOBS_PER_WORKER;
    fill(client, jobs, Expiry::Never).await?;
    let began = Instant::now();
    let running: JoinSet<_> = (0..workers).map(|_| work(client.clone())).collect();
    let started = running.join_all().await.into_iter().sum::<Result<u64>>()?;
    let rate = jobs as f64 / began.elapsed().as_secs_f64();
    if client.count(ScanOptions::all()).await? > 0 {
        return Err("the workers have stopped although jobs were left".into());
    }
    *repeated += started
        .checked_sub(jobs)
        .ok_or("jobs have disappeared without being started")?;
    Ok(rate)
}

/// Takes jobs until none is free. Returns how many it has started, including those of failed attempts.
async fn work(client: Client) -> Result<u64> {
    let started = &AtomicU64::new(0);
    let take = |txn: Txn| async move {
        let Some(job) = txn
            .scan_skip_locked(ScanOptions::all().limit_rows(1))
            .await?
            .pop()
        else {
            return Ok(false);
        };
        started.fetch_add(1, Ordering::Relaxed);
        sleep(JOB_TIME).await;
        txn.delete(job.key).map(|()| true)
    };
    while client.transact(take).await?.value {}
    Ok(started.load(Ordering::Relaxed))
}

/// Lets all keys of one node expire at the same time, and returns how many are deleted per second.
async fn expiry_rate(options: &BenchOptions) -> Result<f64> {
    let keys = if options.quick { 100_000 } else { 1_000_000 };
    let servers = Servers::kvorum(&options.kvorum, ServerSetup::new(1, 1)).await?;
    let client = Client::connect(servers.endpoints.iter().cloned()).await?;
    let unix_ms = client.timestamp().await?.unix_ms() + keys / BATCH_ROWS * BATCH_TIME_MS;
    fill(&client, keys, Expiry::At { unix_ms }).await?;
    let left_ms = unix_ms.checked_sub(client.timestamp().await?.unix_ms());
    sleep(Duration::from_millis(
        left_ms.ok_or("the keys have expired before all were written")?,
    ))
    .await;
    let began = Instant::now();
    while !client
        .scan(ScanOptions::all().reverse().limit_rows(1))
        .collect_rows()
        .await?
        .is_empty()
    {
        if began.elapsed() > EXPIRY_TIMEOUT {
            return Err(format!("keys are left {EXPIRY_TIMEOUT:?} after their expiry").into());
        }
        sleep(Duration::from_millis(100)).await;
    }
    Ok(keys as f64 / began.elapsed().as_secs_f64())
}
