//! The rows of the section `resize`. Each key and value follows from a number, so all rows can be checked later.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kvorum::Client;
use kvorum::client::Txn;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::data::{key, random_bytes};
use crate::{KEYS, Result, VALUE_BYTES};

const LARGE_BYTES: usize = 64 << 10;
const BULK_CLIENTS: usize = 64;
/// Loading saturates the disk, so a request may wait for compactions.
const BULK_DEADLINE: Duration = Duration::from_secs(120);
const WRITERS: usize = 16;
const WRITER_PAUSE: Duration = Duration::from_millis(80);

#[derive(Clone)]
pub struct ExpectedRow {
    key: String,
    seed: u64,
    size_bytes: usize,
}

impl ExpectedRow {
    /// Returns a row whose key follows the key of the other loads with the number `position`.
    fn new(position: u64, seed: u64, size_bytes: usize) -> Self {
        Self {
            key: format!("{}/{size_bytes}/{seed:016x}", key(position % KEYS)),
            seed,
            size_bytes,
        }
    }

    fn value(&self) -> Bytes {
        random_bytes(&mut SmallRng::seed_from_u64(self.seed), self.size_bytes)
    }
}

/// Writes equal amounts of incompressible data after each key of the other loads.
pub async fn load(client: &Client, mib: u64) -> Result<Vec<ExpectedRow>> {
    let count = (mib << 20) / LARGE_BYTES as u64;
    let rows: Vec<ExpectedRow> = (0..count)
        .map(|number| ExpectedRow::new(number * KEYS / count, number, LARGE_BYTES))
        .collect();
    let client = client.with_deadline(BULK_DEADLINE);
    for_each("loading", &rows, |row| put(client.clone(), row)).await?;
    Ok(rows)
}

async fn put(client: Client, row: ExpectedRow) -> Result<()> {
    client.put(row.key.clone(), row.value()).await?;
    Ok(())
}

/// Returns the number of rows that are missing, or have another value.
pub async fn count_lost(client: &Client, rows: &[ExpectedRow]) -> Result<usize> {
    let client = client.with_deadline(BULK_DEADLINE);
    let checks = for_each("checking", rows, |row| is_intact(client.clone(), row)).await?;
    Ok(checks.into_iter().filter(|is_intact| !is_intact).count())
}

async fn is_intact(client: Client, row: ExpectedRow) -> Result<bool> {
    Ok(client
        .get(row.key.clone())
        .await?
        .is_some_and(|record| record.value == row.value()))
}

/// Makes a request for each row, several at a time, and shows the progress.
async fn for_each<T: Send + 'static, F: Future<Output = Result<T>> + Send + 'static>(
    activity: &str,
    rows: &[ExpectedRow],
    request: impl Fn(ExpectedRow) -> F,
) -> Result<Vec<T>> {
    let began = Instant::now();
    let mut replies = Vec::new();
    let mut requests = rows.iter().cloned().map(request);
    let mut running: JoinSet<Result<T>> = requests.by_ref().take(BULK_CLIENTS).collect();
    while let Some(reply) = running.join_next().await {
        replies.push(reply??);
        if let Some(next) = requests.next() {
            running.spawn(next);
        }
        let done = replies.len();
        let all = rows.len();
        if done.is_multiple_of(all.div_ceil(20)) {
            let left = began.elapsed().mul_f64((all - done) as f64 / done as f64);
            eprintln!(
                "{activity}: {done} of {all} rows, about {} s left",
                left.as_secs()
            );
        }
    }
    Ok(replies)
}

/// Clients that keep writing new rows all over the keys, with the default deadline.
pub struct SteadyWriters {
    tasks: JoinSet<Vec<ExpectedRow>>,
    failures: Arc<AtomicU64>,
    stopping: CancellationToken,
}

impl SteadyWriters {
    pub fn start(client: &Client) -> Self {
        let failures = Arc::new(AtomicU64::new(0));
        let stopping = CancellationToken::new();
        let tasks = (0..WRITERS)
            .map(|_| keep_writing(client.clone(), failures.clone(), stopping.clone()))
            .collect();
        Self {
            tasks,
            failures,
            stopping,
        }
    }

    /// Returns the acknowledged rows, and the number of failed requests.
    pub async fn stop(self) -> (Vec<ExpectedRow>, u64) {
        self.stopping.cancel();
        let rows = self.tasks.join_all().await.concat();
        (rows, self.failures.load(Ordering::Relaxed))
    }
}

async fn keep_writing(
    client: Client,
    failures: Arc<AtomicU64>,
    stopping: CancellationToken,
) -> Vec<ExpectedRow> {
    let mut acknowledged = Vec::new();
    while !stopping.is_cancelled() {
        match write_new_rows(&client).await {
            Ok(rows) => acknowledged.extend(rows),
            Err(error) => {
                eprintln!("a write has failed: {error}");
                failures.fetch_add(1, Ordering::Relaxed);
            }
        }
        sleep(WRITER_PAUSE).await;
    }
    acknowledged
}

/// Executes a put, or in a quarter of the calls a transaction with two distant keys.
async fn write_new_rows(client: &Client) -> Result<Vec<ExpectedRow>> {
    let position: u64 = rand::random_range(0..KEYS);
    let mut rows = vec![ExpectedRow::new(position, rand::random(), VALUE_BYTES)];
    if position.is_multiple_of(4) {
        rows.push(ExpectedRow::new(
            position + KEYS / 2,
            rand::random(),
            VALUE_BYTES,
        ));
        let write = |txn: Txn| {
            std::future::ready(
                rows.iter()
                    .try_for_each(|row| txn.put(&row.key, row.value())),
            )
        };
        client.transact(write).await?;
    } else {
        put(client.clone(), rows[0].clone()).await?;
    }
    Ok(rows)
}
