//! A travel agency that books trips as sagas, over three services that fail.
//!
//! ```text
//! cargo run --package kvorum-examples --example trip -- --endpoints 127.0.0.1:7400
//! cargo run --package kvorum-examples --example trip -- --sagas 200 --fail-percent 50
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
//! - Workers can crash and replies get lost, so requests are repeated. The *idempotency key*, which is the
//!   same for all attempts, lets a service recognise a repetition (`ledger`).
//! - If the outcome of an attempt is unknown, the step may have taken effect. If the saga is undone, it
//!   therefore compensates this step, too. The request of such an attempt may be delayed, and arrive after
//!   the compensation. The service then rejects the request because of its *fencing token* (`ledger`).
//! - The payment is the *pivot*: before it, the saga can be undone; after it, the saga must be completed. If
//!   it is unknown whether the payment took effect, a check determines this (`worker`).
//! - One transaction writes the order and starts its saga (`customers`). Another transaction, which is a step
//!   of the saga, marks the order as sold (`worker`).
//!
//! Each trip is either booked, paid once and confirmed, or completely undone. The exit code is 1 if a trip has
//! not ended before its timeout.
//!
//! ```text
//! trip [OPTIONS]
//!   --endpoints HOST:PORT,...   the cluster [KVORUM_ENDPOINTS, or 127.0.0.1:7400]
//!   --sagas N                   the number of trips [5000]
//!   --concurrency N             the maximum number of trips in progress [256]
//!   --fail-percent N            the percentage of service requests that fail, in one of five ways [20]
//!   --workers N                 the number of worker processes [3]
//!   --python PYTHON             send the confirmations from a Python worker (see examples/python)
//!   --seed N                    the seed for random numbers; the timing of the processes still varies
//!   --timeout SECONDS           the maximum duration of a trip [120]
//! ```

mod args;
mod customers;
mod ledger;
mod process;
mod processes;
mod protocol;
mod service;
mod worker;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum::client::SagaStatus;

use args::Args;
use customers::{Customers, TripCounters, TripResult};
use processes::{Processes, RunConfig};
use worker::RunNames;

type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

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

/// Runs the whole example with the given arguments. Returns whether all trips have ended.
async fn run(mut args: Args) -> Result<bool> {
    let endpoints = args.value("--endpoints")?;
    let sagas = args.number("--sagas", 5_000)?;
    let concurrency = args.number("--concurrency", 256_usize)?.max(1);
    let trip_timeout = Duration::from_secs(args.number("--timeout", 120)?);
    let dir = tempfile::Builder::new().prefix("trip-").tempdir()?;
    let config = RunConfig {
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
        client,
        names,
        run,
        sagas,
        concurrency,
        seed: config.seed,
        trip_timeout,
        counters: TripCounters::default(),
    };

    let (result, keeps_files) = tokio::select! {
        result = run_trips(&config, Arc::new(customers)) => (result, true),
        _ = tokio::signal::ctrl_c() => (Err("interrupted".into()), false),
    };
    if keeps_files && !matches!(result, Ok(true)) {
        println!("ledgers and logs are kept in {}", dir.keep().display());
    }
    result
}

/// Starts the services and the workers, and books all trips. Returns whether all trips have ended.
async fn run_trips(config: &RunConfig, customers: Arc<Customers>) -> Result<bool> {
    let started_at = Instant::now();
    let mut processes = Processes::start(config).await?;
    let trips = tokio::select! {
        trips = customers.clone().book_all() => trips?,
        never = processes.fail_on_exit() => match never? {},
        () = customers.show_progress() => unreachable!("the progress display never returns"),
    };
    let elapsed = started_at.elapsed();
    processes.stop().await?;

    print_statistics(&trips, elapsed);
    let mut have_all_ended = true;
    for trip in &trips {
        if !trip.status.is_closed() {
            println!("{} has not ended: it is {}", trip.id, trip.status);
            have_all_ended = false;
        }
    }
    Ok(have_all_ended)
}

fn print_statistics(trips: &[TripResult], elapsed: Duration) {
    let count = |status: SagaStatus| trips.iter().filter(|trip| trip.status == status).count();
    let attempts: u64 = trips.iter().map(|trip| trip.attempts).sum();
    println!(
        "\n{} trips in {:.1} s: {} completed, {} compensated, {} cancelled",
        trips.len(),
        elapsed.as_secs_f64(),
        count(SagaStatus::Completed),
        count(SagaStatus::Compensated),
        count(SagaStatus::Cancelled)
    );
    println!("{attempts} attempts of tasks");
}
