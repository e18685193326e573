//! A travel agency that books thousands of trips as sagas, while services, workers and nodes fail.
//!
//! ```text
//! cargo run --package kvorum-examples --example trip -- --endpoints 127.0.0.1:7400
//! cargo run --package kvorum-examples --example trip -- --sagas 5000 --fail-percent 20 --kill
//! ```
//!
//! A trip consists of a flight, a hotel and a payment. Each of them is booked at a different service, which
//! is a separate process with its own ledger and doesn't know kvorum. A transaction over these services is
//! therefore impossible, and each trip is a saga. kvorum stores the progress of the saga, and workers, which
//! are also processes, execute its steps:
//!
//! ```text
//! flight ──► hotel ──► payment (pivot) ──► settle (transaction) ──► confirmation
//!    │          │         │
//!    └──────────┴─────────┴─► on a failure or cancellation: cancel the hotel, then the flight
//! ```
//!
//! - Workers are killed and replies get lost, so requests are repeated. The *idempotency key*, which is the
//!   same for all attempts, lets a service recognise a repetition (`ledger`).
//! - If the outcome of an attempt is unknown, the step may have taken effect. If the saga is undone, it
//!   therefore compensates this step, too. The request of such an attempt may be delayed, and arrive after
//!   the compensation. The service then rejects the request because of its *fencing token* (`ledger`).
//! - The payment is the *pivot*: before it, the saga can be undone; after it, the saga must be completed. If
//!   it is unknown whether the payment took effect, a check determines this (`worker`).
//! - One transaction writes the order and starts its saga (`customers`). Another transaction, which is a step
//!   of the saga, marks the order as sold (`worker`).
//!
//! With `--kill`, the program starts three nodes. While the trips are booked, it repeatedly kills workers,
//! services and nodes with SIGKILL, and restarts them. At the end, an audit compares the ledgers with the
//! states of the sagas (`audit`): each trip is either booked, paid once and confirmed, or completely undone.
//! The exit code is 1 if the audit fails.
//!
//! ```text
//! trip [OPTIONS]
//!   --endpoints HOST:PORT,...   the cluster [KVORUM_ENDPOINTS, or 127.0.0.1:7400]; not with --kill
//!   --kill                      start three nodes; kill workers, services and nodes
//!   --kvorum PATH               the command for the nodes [beside this program, or in PATH]
//!   --sagas N                   the number of trips [5000]
//!   --concurrency N             the maximum number of trips in progress [256]
//!   --fail-percent N            the percentage of service requests that fail, in one of five ways [20]
//!   --workers N                 the number of worker processes [3]
//!   --python PYTHON             send the confirmations from a Python worker (see examples/python)
//!   --seed N                    the seed for random numbers; the timing of the processes still varies
//!   --timeout SECONDS           the maximum duration of a trip [120]
//! ```
//!
//! To see that the audit finds errors, set `TRIP_BREAK` to the name of a bug: `double-pay`, `no-fence` or
//! `no-cancel`. The services then have this bug.

mod args;
mod audit;
mod chaos;
mod cluster;
mod customers;
mod ledger;
mod process;
mod protocol;
mod service;
mod worker;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum::Client;
use kvorum::client::{SagaFilter, SagaStatus};
use tokio_util::sync::CancellationToken;

use args::Args;
use audit::Audit;
use chaos::{KillCounts, Processes, RunConfig};
use cluster::LocalCluster;
use customers::{Customers, TripCounters, TripResult};
use worker::RunNames;

type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

/// The maximum number of mismatches to print.
const MAX_MISMATCHES: usize = 50;
/// The maximum number of saga histories to print.
const MAX_HISTORIES: usize = 5;

#[tokio::main]
async fn main() -> ExitCode {
    let mut args = Args::new(std::env::args().skip(1));
    let result = match args.positional().as_deref() {
        Some("service") => service::run(args).await.map(|()| true),
        Some("worker") => worker::run(args).await.map(|()| true),
        Some(other) => {
            Err(format!("unknown argument {other:?}; see the top of examples/trip/main.rs").into())
        }
        None => run(args).await,
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::from(2)
        }
    }
}

fn split(endpoints: &str) -> Vec<String> {
    endpoints.split(',').map(str::to_owned).collect()
}

/// Runs the whole example with the given arguments. Returns whether the audit passed.
async fn run(mut args: Args) -> Result<bool> {
    let endpoints = args.value("--endpoints")?;
    let kill = args.flag("--kill");
    let kvorum = args.value("--kvorum")?;
    if kill && endpoints.is_some() {
        return Err("--kill starts its own nodes: remove --endpoints".into());
    }
    let sagas = args.number("--sagas", 5_000)?;
    let concurrency = args.number("--concurrency", 256_usize)?.max(1);
    let trip_timeout = Duration::from_secs(args.number("--timeout", 120)?);
    let dir = tempfile::Builder::new().prefix("trip-").tempdir()?;
    let mut config = RunConfig {
        dir: dir.path().to_owned(),
        endpoints: split(
            &endpoints
                .or(std::env::var("KVORUM_ENDPOINTS").ok())
                .unwrap_or("127.0.0.1:7400".to_owned()),
        ),
        run: format!("{:08x}", rand::random::<u32>()),
        workers: args.number("--workers", 3_usize)?.max(1),
        fail_percent: args.number("--fail-percent", 20)?,
        seed: args.number("--seed", rand::random())?,
        python: args.value("--python")?,
    };
    args.finish()?;

    let mut cluster = None;
    if kill {
        let started = LocalCluster::start(&cluster::find_kvorum(kvorum).await?, dir.path()).await?;
        config.endpoints = started.endpoints();
        cluster = Some(started);
    }
    let client = worker::connect(&config.endpoints).await?;
    let names = RunNames::new(&config.run);
    client
        .with_deadline(trip_timeout)
        .sagas()
        .define(&worker::definition(&names)?)
        .await?;
    let run = config.run.clone();
    println!(
        "run {run}, seed {}, on {}; ledgers and logs are in {}",
        config.seed,
        config.endpoints.join(", "),
        config.dir.display()
    );
    let customers = Customers {
        client: client.clone(),
        names,
        run,
        sagas,
        concurrency,
        seed: config.seed,
        trip_timeout,
        counters: TripCounters::default(),
    };

    let trips = run_trips(&config, Arc::new(customers), cluster.as_mut());
    let (passed, keep) = tokio::select! {
        passed = trips => (passed, true),
        _ = tokio::signal::ctrl_c() => (Err("interrupted".into()), false),
    };
    if keep && !matches!(passed, Ok(true)) {
        println!("ledgers and logs are kept in {}", dir.keep().display());
    }
    if let Some(mut cluster) = cluster {
        cluster.stop().await?;
    }
    passed
}

/// Books all trips while faults are injected. Returns whether the audit passed.
async fn run_trips(
    config: &RunConfig,
    customers: Arc<Customers>,
    cluster: Option<&mut LocalCluster>,
) -> Result<bool> {
    let client = customers.client.clone();
    let started_at = Instant::now();
    let mut processes = Processes::start(config).await?;
    let stop = CancellationToken::new();
    let booking = async {
        let trips = tokio::select! {
            trips = customers.clone().book_all() => trips,
            () = customers.show_progress() => unreachable!("the progress display never returns"),
        };
        stop.cancel();
        trips
    };
    let (trips, kills) =
        tokio::try_join!(booking, processes.inject_faults(cluster, &client, &stop))?;
    let elapsed = started_at.elapsed();
    // The services may still execute requests that were delayed on purpose. Wait until all delays are over,
    // so that the audit notices a request that takes effect after its trip has ended.
    tokio::time::sleep(service::DELAYS.end + Duration::from_millis(500)).await;
    processes.stop().await?;

    let audit = Audit::read(&client, config).await?;
    let mut mismatches = audit.mismatches(&trips);
    let open = SagaFilter::all()
        .name(RunNames::new(&config.run).saga())
        .open();
    for saga in client.sagas().list(open).all().await? {
        mismatches.push(format!(
            "{} has not ended: it is {} at {:?} {}",
            saga.id, saga.status, saga.active_steps, saga.reason
        ));
    }
    print_statistics(&trips, kills, elapsed, &audit);
    if mismatches.is_empty() {
        println!("the audit passed");
        return Ok(true);
    }
    println!("THE AUDIT FAILED with {} mismatches:", mismatches.len());
    mismatches
        .iter()
        .take(MAX_MISMATCHES)
        .for_each(|mismatch| println!("  {mismatch}"));
    let affected = trips.iter().filter(|trip| {
        mismatches
            .iter()
            .any(|mismatch| mismatch.starts_with(&trip.id))
    });
    for trip in affected.take(MAX_HISTORIES) {
        print_history(&client, &trip.id).await?;
    }
    Ok(false)
}

fn print_statistics(trips: &[TripResult], kills: KillCounts, elapsed: Duration, audit: &Audit) {
    let count = |status: SagaStatus| {
        trips
            .iter()
            .filter(|trip| trip.view.status == status)
            .count()
    };
    let attempts: u64 = trips.iter().map(|trip| trip.attempts).sum();
    println!(
        "\n{} trips in {:.1} s: {} completed, {} compensated, {} cancelled",
        trips.len(),
        elapsed.as_secs_f64(),
        count(SagaStatus::Completed),
        count(SagaStatus::Compensated),
        count(SagaStatus::Cancelled)
    );
    println!(
        "{attempts} attempts of tasks; killed: {} workers, {} services, {} nodes",
        kills.workers, kills.services, kills.nodes
    );
    println!("{}", audit.summary());
}

async fn print_history(client: &Client, id: &str) -> Result<()> {
    println!("the history of {id}:");
    let mut history = client.sagas().history(id);
    while let Some(entry) = history.next().await {
        println!("  {:?}", entry?);
    }
    Ok(())
}
