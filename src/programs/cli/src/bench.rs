//! `kvorum bench`: measure the throughput and latency of a running cluster from the client's side.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::ValueEnum;
use futures::{StreamExt, TryStreamExt};
use hdrhistogram::Histogram;
use itertools::Itertools;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::reads::{self, ReadArgs};
use crate::tuning::{BENCH_LOAD_IN_FLIGHT, MAX_SEEN_VERSIONS};
use kvorum_client::{CasResult, Client, ScanOptions, Txn};
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::output::{self, cells};
use kvorum_types::limits::{MAX_TXN_KEYS, MAX_VALUE_BYTES};
use kvorum_types::{Error, Expect, ReadAt, ReadInfo, Result};

/// The largest latency that the histogram can record, in microseconds. The smallest is 1 us. The histogram
/// keeps three significant digits of each latency.
const MAX_LATENCY_US: u64 = 10 * 60 * 1_000_000;

/// The key with this name after the prefix shows that the numbered keys belong to benchmarks.
const MARKER: &str = "~bench";
const ZEROS: &str = "000000000000";
const KEY_DIGITS: usize = ZEROS.len();

const EXAMPLES: &str = "\
Examples:
  kvorum bench put --clients 64 --value-bytes 256 --seconds 10
  kvorum bench add --keys 1 --clients 2048 --prefix hot/
  kvorum bench txn --txn-keys 2 --clients 64
  kvorum bench rmw --keys 100                     transactions that often conflict
  kvorum --output json bench get --clients 256 --keys 100000
  kvorum bench get --level bounded --policy nearest --zone eu-1
  kvorum bench empty --clients 64                 the transport alone, without storage or consensus

A transaction spans shards only if a shard begins between its keys. For the default keys, split their shard \
with `kvorum cluster split SHARD --at bench/000000005000`.

The keys are PREFIX and twelve digits, and they remain afterwards. If such keys exist that no benchmark has written, \
nothing is written. The key PREFIX~bench marks those of benchmarks.

The workloads `get`, `scan`, `mixed` and `rmw` write all keys before the measurement. Each client runs one \
operation at a time. Latencies include only successful operations. The JSON output has ops, ops_per_s, \
p50_us, p95_us, p99_us, errors, and served_by, which maps the ID of each node to the number of reads that it \
served.";

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum BenchLoad {
    /// Write values.
    Put,
    /// Add 1 to counters. Their keys must not have other values.
    Add,
    /// Write values if the key still has the version that this client has seen last. An operation counts whether or
    /// not its condition holds.
    Cas,
    /// Read single keys.
    Get,
    /// Read ranges of rows in key order. --rows sets their size.
    Scan,
    /// Write values and read single keys, equally often.
    Mixed,
    /// Write several keys in a transaction. --txn-keys sets their number.
    Txn,
    /// Read several keys and write them in a transaction. The latency includes retries after conflicts.
    Rmw,
    /// Send requests that do nothing, to measure the highest throughput that the network and the client
    /// allow.
    Empty,
}

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The workload.
    load: BenchLoad,
    /// The number of concurrent clients.
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    clients: u32,
    /// The size of each value, in bytes.
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u32).range(0..=MAX_VALUE_BYTES as i64))]
    value_bytes: u32,
    /// The number of distinct keys.
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// The duration of the measurement, in seconds.
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// The number of rows per scan.
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    rows: u64,
    /// The number of keys per transaction. They are evenly spaced among all keys.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=MAX_TXN_KEYS as u64 / 2))]
    txn_keys: u64,
    /// The prefix of all keys.
    #[arg(long, value_name = "PREFIX", default_value = "bench/")]
    prefix: String,
    /// Don't write the keys before the measurement. Use this if an earlier run has already written them.
    #[arg(long)]
    no_load: bool,
    /// The seed for choosing keys and values. The default is random, so that several processes choose different ones.
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    #[command(flatten)]
    reads: ReadArgs,
}

/// The configuration that the clients share.
struct BenchRun {
    client: Client,
    args: Args,
    at: ReadAt,
}

/// The version that one client has seen in its last compare-and-swap of each key, by the key's number. The version 0
/// means that the key was absent.
type SeenVersions = BTreeMap<u64, u64>;

/// Returns the entry of the key with this number. If a new entry would exceed the limit, another one is removed first.
fn seen_version(versions: &mut SeenVersions, number: u64) -> &mut u64 {
    if versions.len() >= MAX_SEEN_VERSIONS && !versions.contains_key(&number) {
        versions.pop_first();
    }
    versions.entry(number).or_default()
}

/// The measurements of one client, or the merged measurements of all clients.
struct BenchStats {
    latencies: Histogram<u64>,
    /// The number of reads that each node served.
    served_by: BTreeMap<u64, u64>,
    errors: u64,
}

impl BenchStats {
    fn new() -> Self {
        let latencies =
            Histogram::new_with_bounds(1, MAX_LATENCY_US, 3).expect("the bounds are valid");
        Self {
            latencies,
            served_by: BTreeMap::new(),
            errors: 0,
        }
    }

    fn add(&mut self, other: Self) {
        self.latencies += other.latencies;
        self.errors += other.errors;
        for (node, reads) in other.served_by {
            *self.served_by.entry(node).or_default() += reads;
        }
    }
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    crate::input::check_plain_prefix("--prefix", args.prefix.as_bytes())?;
    if matches!(args.load, BenchLoad::Txn | BenchLoad::Rmw) && args.txn_keys > args.keys {
        let message = format!(
            "--txn-keys ({}) must not exceed --keys ({})",
            args.txn_keys, args.keys
        );
        return Err(Error::invalid(message).into());
    }
    let client = args.reads.client(context).await?;
    let at = args.reads.read_at(None)?;
    let run = Arc::new(BenchRun { client, args, at });
    let args = &run.args;
    let needs_keys = matches!(
        args.load,
        BenchLoad::Get | BenchLoad::Scan | BenchLoad::Mixed | BenchLoad::Rmw
    );
    let loads_keys = needs_keys && !args.no_load;
    let only_reads = matches!(
        args.load,
        BenchLoad::Get | BenchLoad::Scan | BenchLoad::Empty
    );
    if loads_keys || !only_reads {
        run.claim_prefix(context).await?;
    }
    if loads_keys {
        run.write_all_keys().await?;
    }
    let mut seeds = SmallRng::seed_from_u64(args.seed.unwrap_or_else(kvorum_platform::random));
    let started = Instant::now();
    let end = started + Duration::from_secs(args.seconds);
    let mut clients: JoinSet<_> = (0..args.clients)
        .map(|_| run.clone().run_client(seeds.random(), end))
        .collect();
    let mut total = BenchStats::new();
    while let Some(joined) = clients.join_next().await {
        let stats = joined
            .map_err(|error| Error::unavailable(format!("a client's task failed: {error}")))?;
        total.add(stats);
    }
    report(context, &total, started.elapsed())
}

impl BenchRun {
    fn key(&self, number: u64) -> String {
        // `format!` would pad digit by digit, and allocate several times. That takes 4% of a client's time for a get.
        let digits = number.to_string();
        let zeros = ZEROS.get(digits.len()..).unwrap_or_default();
        [&self.args.prefix, zeros, &digits].concat()
    }

    /// Marks the prefix as that of benchmarks. Fails if a workload could overwrite a key that no benchmark has written.
    async fn claim_prefix(&self, context: &CliContext) -> Result<()> {
        let prefix = &self.args.prefix;
        let marker = format!("{prefix}{MARKER}");
        let existing = self.first_numbered_key().await?;

        // A concurrent benchmark writes the marker before its keys, so read them in the opposite order.
        if self.client.get(&marker).await?.is_some() {
            return Ok(());
        }
        if let Some(key) = existing {
            return Err(Error::invalid(format!(
                "the benchmark could overwrite the key {}, which is not marked as that of a benchmark. Nothing was \
                 written: choose another --prefix",
                output::key(&key, context.hex)
            )));
        }
        self.client.put(marker, "").await.map(drop)
    }

    /// Returns the first existing key that has the form of a benchmark's key.
    async fn first_numbered_key(&self) -> Result<Option<Bytes>> {
        let prefix = &self.args.prefix;
        // The colon follows the digits in ASCII.
        let options = ScanOptions::range(format!("{prefix}0"), format!("{prefix}:"));
        let mut rows = self.client.scan(options.keys_only());
        while let Some(row) = rows.next().await {
            let key = row?.key;
            let number = key.strip_prefix(prefix.as_bytes()).unwrap_or_default();
            if number.len() >= KEY_DIGITS && number.iter().all(u8::is_ascii_digit) {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    fn value(&self, random: &mut SmallRng) -> Bytes {
        let mut value = vec![0; self.args.value_bytes as usize];
        random.fill_bytes(&mut value);
        value.into()
    }

    async fn write_all_keys(&self) -> Result<()> {
        let puts = (0..self.args.keys).map(|number| async move {
            let value = self.value(&mut SmallRng::seed_from_u64(number));
            self.client.put(self.key(number), value).await.map(|_| ())
        });
        futures::stream::iter(puts)
            .buffer_unordered(BENCH_LOAD_IN_FLIGHT)
            .try_collect()
            .await
    }

    async fn run_client(self: Arc<Self>, seed: u64, end: Instant) -> BenchStats {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut stats = BenchStats::new();
        let mut versions = SeenVersions::new();
        loop {
            let started = Instant::now();
            if started >= end {
                return stats;
            }
            match self.run_operation(&mut random, &mut versions).await {
                Ok(served) => {
                    let us = u64::try_from(started.elapsed().as_micros()).unwrap_or(MAX_LATENCY_US);
                    stats.latencies.saturating_record(us);
                    if let Some(served) = served {
                        *stats.served_by.entry(served.node.0).or_default() += 1;
                    }
                }
                Err(error) => {
                    stats.errors += 1;
                    tracing::debug!(%error, kind = %error.kind, "an operation failed");
                    // Errors may be returned immediately. Pause, so that the client doesn't retry in a tight
                    // loop.
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
        }
    }

    /// Runs one operation. Returns the [`ReadInfo`] of a read, and `None` for all other operations.
    async fn run_operation(
        &self,
        random: &mut SmallRng,
        versions: &mut SeenVersions,
    ) -> Result<Option<ReadInfo>> {
        let number = random.random_range(0..self.args.keys);
        let key = self.key(number);
        match self.args.load {
            BenchLoad::Empty => self
                .client
                .connection()
                .empty(self.value(random))
                .await
                .map(|()| None),
            BenchLoad::Add => self.client.add(key, 1).await.map(|_| None),
            BenchLoad::Cas => {
                let version = seen_version(versions, number);
                self.swap(key, self.value(random), version).await?;
                Ok(None)
            }
            BenchLoad::Txn | BenchLoad::Rmw => self.transact(random).await.map(|()| None),
            BenchLoad::Scan => self.scan(key).await,
            BenchLoad::Mixed if random.random() => {
                self.client.put(key, self.value(random)).await.map(|_| None)
            }
            BenchLoad::Put => self.client.put(key, self.value(random)).await.map(|_| None),
            BenchLoad::Get | BenchLoad::Mixed => {
                Ok(self.client.read(key, self.at).await?.read_info)
            }
        }
    }

    /// Divides the keys into `--txn-keys` equal parts, and writes the key at the same random offset in each part.
    async fn transact(&self, random: &mut SmallRng) -> Result<()> {
        let spacing = self.args.keys / self.args.txn_keys;
        let offset = random.random_range(0..spacing);
        let keys: Vec<String> = (0..self.args.txn_keys)
            .map(|part| self.key(part * spacing + offset))
            .collect();
        let value = self.value(random);
        self.client
            .transact(|txn| self.attempt(txn, &keys, &value))
            .await
            .map(|_| ())
    }

    async fn attempt(&self, txn: Txn, keys: &[String], value: &Bytes) -> Result<()> {
        if self.args.load == BenchLoad::Rmw {
            txn.get_many(keys).await?;
        }
        keys.iter().try_for_each(|key| txn.put(key, value.clone()))
    }

    async fn swap(&self, key: String, value: Bytes, version: &mut u64) -> Result<()> {
        let expect = if *version == 0 {
            Expect::Absent
        } else {
            Expect::Version(*version)
        };
        *version = match self
            .client
            .compare_and_swap(key, expect, Some(value))
            .await?
        {
            CasResult::Written(written) => written.version,
            CasResult::Mismatch {
                current: Some(current),
                ..
            } => current.version,
            CasResult::Mismatch { current: None, .. } | CasResult::Deleted { .. } => 0,
        };
        Ok(())
    }

    async fn scan(&self, start: String) -> Result<Option<ReadInfo>> {
        let mut options = ScanOptions::from(start);
        options.prefix = self.args.prefix.clone().into();
        let mut rows = reads::scan(&self.client, options.limit_rows(self.args.rows), self.at);
        while let Some(row) = rows.next().await {
            row?;
        }
        Ok(rows.read_info())
    }
}

fn report(context: &CliContext, stats: &BenchStats, elapsed: Duration) -> Result<Exit, CliError> {
    let BenchStats {
        latencies,
        served_by,
        errors,
    } = stats;
    let ops = latencies.len();
    #[allow(clippy::cast_precision_loss, reason = "a rate")]
    let ops_per_s = ops as f64 / elapsed.as_secs_f64();
    let quantile = |share| latencies.value_at_quantile(share);
    let p50 = quantile(0.5);
    let p95 = quantile(0.95);
    let p99 = quantile(0.99);
    let mut table = output::table(&["OPS", "OPS/S", "P50 US", "P95 US", "P99 US", "ERRORS"]);
    table.add_row(cells![
        ops,
        format!("{ops_per_s:.0}"),
        p50,
        p95,
        p99,
        errors
    ]);
    let mut text = output::Text::from(table);
    if !served_by.is_empty() {
        let reads = served_by
            .iter()
            .map(|(node, reads)| format!("node {node}: {reads}"));
        text.push(format!("reads served by {}", reads.format(", ")));
    }
    let json = json!({
        "ops": ops, "ops_per_s": ops_per_s, "p50_us": p50, "p95_us": p95, "p99_us": p99, "errors": errors,
        "served_by": served_by,
    });
    context.finish(text, json)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_outside_the_bounds_can_be_merged() {
        let mut total = BenchStats::new();
        let mut client = BenchStats::new();
        client.latencies.saturating_record(0);
        client.latencies.saturating_record(u64::MAX);
        total.add(client);
        assert_eq!(total.latencies.len(), 2);
    }

    #[test]
    fn a_client_remembers_a_limited_number_of_versions() {
        let limit = MAX_SEEN_VERSIONS as u64;
        let mut versions: SeenVersions = (0..limit).map(|number| (number, 7)).collect();
        assert_eq!(*seen_version(&mut versions, 0), 7);
        assert_eq!(versions.len(), MAX_SEEN_VERSIONS);

        // A new key replaces the first one, which then counts as absent.
        assert_eq!(*seen_version(&mut versions, limit), 0);
        assert_eq!(*seen_version(&mut versions, 0), 0);
        assert_eq!(versions.len(), MAX_SEEN_VERSIONS);
    }
}
