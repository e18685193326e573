//! The section `overview`, which is the chart of the README: the same loads on kvorum, etcd and PostgreSQL.
//!
//! Each load is measured twice. First, the clients don't wait between operations, which gives the maximum rates. Then all
//! systems get the same fixed rate, a fraction of the lowest maximum, which gives latencies without a backlog.

use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::etcd_store::EtcdStore;
use super::kvorum_store::KvorumStore;
use super::loads::{self, Store, TxnLoad};
use super::postgres_store::PostgresStore;
use crate::Result;
use crate::load::{BenchOperation, Measurement, new_measurement};
use crate::options::{BenchOptions, BenchSection};
use crate::report::{BenchRow, Results, RoundResult, median};
use crate::schedule::{Arrivals, FixedRate};
use crate::servers::own_cpu_time;

const CLIENTS: usize = 64;
/// The loads, and their names in the results.
const LOADS: [(TxnLoad, BenchOperation); 4] = [
    (TxnLoad::ReadOne, BenchOperation::Get),
    (TxnLoad::WriteOne, BenchOperation::Put),
    (TxnLoad::Transfer, BenchOperation::Transfer),
    (TxnLoad::Scan, BenchOperation::Scan),
];
/// The fixed rate, as a share of the slowest system's maximum rate.
const UTILISATION: f64 = 1.0 / 3.0;
/// A system is saturated if its rounds at the fixed rate take longer than planned by more than this share.
const MAX_DELAY_SHARE: f64 = 0.05;
/// Wakes hibernating shards before a measurement.
const WARM_UP: Duration = Duration::from_millis(200);
/// A measurement fails if operations are still running this long after its end.
const MAX_OVERRUN: Duration = Duration::from_secs(60);

struct Contender {
    name: &'static str,
    store: Arc<Store>,
}

impl Contender {
    fn row(&self, setup: &'static str, operation: BenchOperation) -> BenchRow {
        BenchRow {
            setup,
            operation,
            clients: CLIENTS,
            system: self.name,
            reads: None,
        }
    }
}

pub async fn run(options: &BenchOptions, results: &mut Results) -> Result<()> {
    let mut selected = LOADS.to_vec();
    selected.retain(|(_, operation)| options.selects(BenchSection::Overview, operation.name()));
    if selected.is_empty() {
        return Ok(());
    }

    let contenders = start(options, results).await?;
    for (load, operation) in selected {
        let lowest_maximum = measure_rates(&contenders, load, operation, options, results).await?;
        let ops_per_s = (lowest_maximum * UTILISATION).ceil();
        results.add_metric(&format!("{}: due per second", operation.name()), ops_per_s);
        measure_latencies(&contenders, load, operation, ops_per_s, options, results).await?;
    }

    for Contender { name, store } in &contenders {
        let checked = loads::check_invariants(store, 0).await;
        checked.map_err(|error| format!("{name}: {error}"))?;
    }
    Ok(())
}

async fn start(options: &BenchOptions, results: &mut Results) -> Result<Vec<Contender>> {
    let one_shard = KvorumStore::start(&options.kvorum, 1).await?;
    let three_shards = KvorumStore::start(&options.kvorum, 3).await?;
    let etcd = EtcdStore::start(&options.etcd).await?;
    let postgres = PostgresStore::start(CLIENTS).await?;
    results.postgres_version = Some(postgres.version.clone());

    let mut contenders = Vec::new();
    for (name, store) in [
        ("kvorum", Store::Kvorum(Box::new(one_shard))),
        ("kvorum, 3 shards", Store::Kvorum(Box::new(three_shards))),
        ("etcd", Store::Etcd(Box::new(etcd))),
        ("PostgreSQL", Store::Postgres(Box::new(postgres))),
    ] {
        loads::populate(&store).await?;
        let store = Arc::new(store);
        contenders.push(Contender { name, store });
    }
    Ok(contenders)
}

/// Measures the maximum rate of each system, and returns the lowest one.
async fn measure_rates(
    contenders: &[Contender],
    load: TxnLoad,
    operation: BenchOperation,
    options: &BenchOptions,
    results: &mut Results,
) -> Result<f64> {
    // A rate needs fewer operations than a 99th percentile.
    let length = options.length() / 2;
    let mut rates = vec![Vec::new(); contenders.len()];
    for round in 1..=options.rounds() {
        eprintln!("round {round}: maximum rate: {}", operation.name());
        for (contender, rates) in contenders.iter().zip(&mut rates) {
            let result = measure(&contender.store, load, None, length).await?;
            rates.push(result.measured.ops_per_s());
            results.add(contender.row("maximum rate", operation), result)?;
        }
    }

    let medians = rates
        .into_iter()
        .filter_map(|rates| median(rates.into_iter()));
    Ok(medians.reduce(f64::min).ok_or("no rate was measured")?)
}

/// Measures the latencies of each system at a fixed rate. Fails if a system can't keep this rate.
async fn measure_latencies(
    contenders: &[Contender],
    load: TxnLoad,
    operation: BenchOperation,
    ops_per_s: f64,
    options: &BenchOptions,
    results: &mut Results,
) -> Result<()> {
    let mut durations = vec![Duration::ZERO; contenders.len()];
    for round in 1..=options.rounds() {
        eprintln!(
            "round {round}: {ops_per_s} per second: {}",
            operation.name()
        );
        for (contender, took) in contenders.iter().zip(&mut durations) {
            let result = measure(&contender.store, load, Some(ops_per_s), options.length()).await?;
            *took += result.measured.took;
            results.add(contender.row("fixed rate", operation), result)?;
        }
    }

    let planned = options.length() * options.rounds();
    for (contender, took) in contenders.iter().zip(durations) {
        check_not_saturated(planned, took).map_err(|error| {
            let system = contender.name;
            let operation = operation.name();
            format!(
                "{system} has not kept the rate of {ops_per_s} per second ({operation}): {error}"
            )
        })?;
    }
    Ok(())
}

/// No operation of a fixed rate is skipped, so a backlog makes the rounds longer.
fn check_not_saturated(planned: Duration, took: Duration) -> Result<()> {
    let limit = planned.mul_f64(1.0 + MAX_DELAY_SHARE);
    if took > limit {
        return Err(format!(
            "its rounds took {took:.2?}, and the limit is {limit:.2?}. Repeat the run on an idle machine"
        )
        .into());
    }
    Ok(())
}

/// Measures one round. Without `ops_per_s`, the clients don't wait between operations.
async fn measure(
    store: &Arc<Store>,
    load: TxnLoad,
    ops_per_s: Option<f64>,
    length: Duration,
) -> Result<RoundResult> {
    run_clients(store, load, ops_per_s, WARM_UP).await?;

    let servers_before = store.cpu_time()?;
    let own_before = own_cpu_time()?;
    let measured = run_clients(store, load, ops_per_s, length).await?;
    Ok(RoundResult {
        measured,
        cpu: store.cpu_time()?.saturating_sub(servers_before),
        client_cpu: own_cpu_time()?.saturating_sub(own_before),
        leaders: Vec::new(),
        slow: None,
        costs: None,
    })
}

/// Any error of an operation fails the run.
async fn run_clients(
    store: &Arc<Store>,
    load: TxnLoad,
    ops_per_s: Option<f64>,
    length: Duration,
) -> Result<Measurement> {
    let schedule = ops_per_s.map(|rate| FixedRate::start(rate, Arrivals::Poisson, length));
    let started = Instant::now();
    let mut clients: JoinSet<Result<Vec<Duration>>> = JoinSet::new();
    for client in 0..CLIENTS {
        let store = store.clone();
        let schedule = schedule.clone();
        let mut random = SmallRng::seed_from_u64(rand::random());
        clients.spawn(async move {
            let mut latencies = Vec::new();
            while let Some(due) = next_due(schedule.as_deref(), started + length).await {
                load.execute(&store, client, &mut random).await?;
                latencies.push(due.elapsed());
            }
            Ok(latencies)
        });
    }
    let finished = timeout(length + MAX_OVERRUN, clients.join_all())
        .await
        .map_err(|_| {
            format!(
                "{}: not finished {MAX_OVERRUN:?} after the round",
                load.name()
            )
        })?;
    let took = started.elapsed();

    let mut measured = new_measurement()?;
    measured.took = took;
    for latencies in finished {
        for latency in latencies? {
            let latency_us = latency.as_micros() as u64;
            measured.latencies.saturating_record(latency_us);
        }
    }
    Ok(measured)
}

/// Waits for a client's next operation, and returns when it was due. Returns `None` after the last one.
async fn next_due(schedule: Option<&FixedRate>, end: Instant) -> Option<Instant> {
    if let Some(schedule) = schedule {
        return schedule.take().await;
    }
    let now = Instant::now();
    (now < end).then_some(now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backlog_fails_the_run() {
        let planned = Duration::from_secs(12);
        check_not_saturated(planned, Duration::from_millis(12_500)).expect("a short stall");
        check_not_saturated(planned, Duration::from_millis(12_700)).expect_err("a backlog");
    }
}
