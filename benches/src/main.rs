//! A benchmark that compares kvorum, PostgreSQL and etcd.
//!
//! Three nodes of each system run on this machine. The systems take turns in short rounds, so that
//! disturbances affect all of them. Run the benchmark with `scripts/bench`.

// The futures of the sections are deeply nested.
#![recursion_limit = "256"]

mod clients;
mod costs;
mod data;
mod hot;
mod load;
mod loads;
mod metrics;
mod options;
mod pauses;
mod procfs;
mod replicated_postgres;
mod report;
mod schedule;
mod sections;
mod selection;
mod servers;
mod sockets;
mod stolen_time;
mod system;
mod targets;

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};

use options::{BenchOptions, BenchSection};
use report::Results;
use sections::overview::{grpc_client, sharded_postgres};
use sections::{compare, failover, growth, overview, resize, run, scale, tpcc, transactions, wide};
use stolen_time::CoreTimes;

/// The size of each value, in bytes.
pub const VALUE_BYTES: usize = 256;
/// The number of keys.
pub const KEYS: u64 = 10_000;

/// A result with any type of error.
pub type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

/// Compares kvorum, PostgreSQL and etcd.
///
/// If an option with one value is repeated, the last value is used. `scripts/bench` sets `--out` before the user's options.
#[derive(Parser, Debug)]
#[command(version, about, long_about = None, args_override_self = true)]
struct Args {
    #[command(flatten)]
    options: BenchOptions,
    /// The directory for the results: one JSON file for each section.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Exit with an error if a target is not met. Targets that were not measured count as not met, except
    /// with --only.
    #[arg(long)]
    gate: bool,
}

/// The clients of all systems share the cores with the servers, so they should need little CPU time.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

#[tokio::main]
async fn main() -> ExitCode {
    let command = std::env::args_os().nth(1).unwrap_or_default();
    let result = if command == grpc_client::COMMAND {
        grpc_client::run(Parser::parse_from(std::env::args_os().skip(1))).await
    } else if command == sharded_postgres::COMMAND {
        sharded_postgres::run(Parser::parse_from(std::env::args_os().skip(1))).await
    } else {
        let args = Args::parse();
        tokio::select! {
            result = Box::pin(run(&args)) => result,
            stopped = wait_for_signal() => Err(stopped),
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Measures what the arguments select. The results of each section are printed and stored as soon as it ends.
async fn run(args: &Args) -> Result<()> {
    let options = &args.options;
    std::fs::create_dir_all(&args.out)?;
    // Without etcd, only the sections that compare with it fail.
    let etcd_version = servers::etcd_version(&options.etcd).ok();
    let mut all_targets = Vec::new();
    let mut failures = Vec::new();
    let mut has_results = false;
    for &section in options.sections() {
        let name = section.name();
        let began = Instant::now();
        let mut results = Results::default();
        let core_times = CoreTimes::now()?;
        let error = Box::pin(measure(section, options, &mut results))
            .await
            .err()
            .map(|error| kvorum_types::error_chain::describe(&*error));
        let targets = targets::compare(section, options, &results);
        if !results.is_empty() || error.is_some() {
            has_results = true;
            let stolen_percent = CoreTimes::now()?.stolen_percent_since(core_times);
            println!(
                "\n{name}, in {:.0?}, with {stolen_percent:.0} % stolen time",
                began.elapsed()
            );
            println!("{}", results.text());
            let mut json = results.json(options);
            json["stolen_percent"] = stolen_percent.into();
            json["etcd_version"] = etcd_version.as_deref().into();
            json["targets"] = targets::json(&targets).into();
            json["error"] = error.clone().into();
            write_json(&args.out, &format!("{name}.json"), &json)?;
        }
        if let Some(error) = error {
            eprintln!("error: {error}");
            failures.push(format!("the section {name} has failed: {error}"));
        }
        all_targets.extend(targets);
    }
    if !all_targets.is_empty() {
        println!("\n{}", targets::table(&all_targets));
    }
    if !has_results {
        failures.push("the options select no load: see scripts/bench --help".to_owned());
    }
    if args.gate {
        failures.extend(targets::check(&all_targets).err());
    }
    if failures.is_empty() {
        Ok(())
    } else {
        Err(failures.join("\n").into())
    }
}

async fn measure(
    section: BenchSection,
    options: &BenchOptions,
    results: &mut Results,
) -> Result<()> {
    match section {
        BenchSection::Overview => overview::run(options, results).await,
        BenchSection::Operations => run::all(options, results).await,
        BenchSection::Curve => compare::curve(options, results).await,
        BenchSection::EtcdApi => compare::etcd_api(options, results).await,
        BenchSection::Delay => compare::delay(options, results).await,
        BenchSection::Ycsb => compare::ycsb(options, results).await,
        BenchSection::Tpcc => tpcc::run(options, results).await,
        BenchSection::Transactions => transactions::run(options, results).await,
        BenchSection::FixedRate => compare::fixed_rate(options, results).await,
        BenchSection::Failover => failover::run(options, results).await,
        BenchSection::Wide => wide::run(options, results).await,
        BenchSection::Scale => scale::run(options, results).await,
        BenchSection::Resize => resize::run(options, results).await,
        BenchSection::Growth => growth::many_keys(options, results).await,
    }
}

fn write_json(dir: &Path, name: &str, json: &Value) -> Result<()> {
    let file = dir.join(name);
    std::fs::write(&file, serde_json::to_vec_pretty(json)?)?;
    println!("written: {}", file.display());
    Ok(())
}

/// Waits for SIGINT or SIGTERM, so that the benchmark can resume a paused node and stop the servers.
async fn wait_for_signal() -> Box<dyn Error + Send + Sync> {
    let received = async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        std::io::Result::Ok(())
    };
    match received.await {
        Ok(()) => "stopped by a signal".into(),
        Err(error) => error.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub fn parse(options: &[&str]) -> Result<Args, clap::Error> {
        let always = ["kvorum-bench", "--kvorum", "kvorum", "--out", "default"];
        Args::try_parse_from(always.iter().chain(options))
    }

    #[test]
    fn the_last_output_directory_is_used() {
        assert_eq!(parse(&[]).expect("valid options").out, Path::new("default"));
        assert_eq!(
            parse(&["--out", "other"]).expect("valid options").out,
            Path::new("other")
        );
    }

    #[test]
    fn loads_are_selected_by_name() {
        let selected = |options: &[&str]| -> Vec<usize> {
            let loads = [1, 64, 256].map(|clients| (load::BenchOperation::Put, clients));
            let loads = parse(options).expect("valid options").options.select(
                BenchSection::Operations,
                "",
                loads,
            );
            loads.iter().map(|load| load.clients).collect()
        };
        assert_eq!(selected(&[]), [1, 64, 256]);
        assert_eq!(
            selected(&["--only", "put, 1 client", "--only", "operations: put, 64"]),
            [1, 64]
        );
        assert!(selected(&["--only", "curve: put"]).is_empty());
    }

    #[test]
    fn options_are_validated() {
        for valid in [
            &["--gate", "--quick", "--only", "put"][..],
            &["--section", "curve,etcd-api"],
        ] {
            parse(valid).unwrap_or_else(|error| panic!("{valid:?}: {error}"));
        }
        parse(&["--rounds", "0"]).expect_err("too few rounds");
    }
}
