//! A benchmark that compares kvorum, etcd, and empty calls over kvorum's transport.
//!
//! Three nodes of each system run on this machine. The systems take turns in short rounds, so that
//! disturbances affect all of them. Run the benchmark with `scripts/bench`.

mod chart;
mod consumers;
mod curve;
mod etcd_api;
mod hot;
mod import;
mod indexes;
mod load;
mod pauses;
mod report;
mod run;
mod sagas;
mod servers;
mod soak;
mod system;
mod targets;

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};

use run::BenchOptions;
use servers::Testbed;

/// The size of each value, in bytes.
pub const VALUE_BYTES: usize = 256;
/// The number of keys.
pub const KEYS: u64 = 10_000;

/// A result with any type of error.
pub type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

/// Compares kvorum, etcd, and empty calls over kvorum's transport.
///
/// If an option is repeated, the last value is used. `scripts/bench` sets `--out` before the user's options.
#[derive(Parser, Debug)]
#[command(version, about, long_about = None, args_override_self = true)]
struct Args {
    /// The kvorum binary.
    #[arg(long, env = "KVORUM", value_name = "FILE")]
    kvorum: PathBuf,
    /// The etcd binary. Debian's package etcd-server installs it as `etcd`.
    #[arg(long, env = "ETCD", default_value = "etcd", value_name = "FILE")]
    etcd: PathBuf,
    /// The directory for all results, such as results.json and chart.svg.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Measure one round of two seconds instead of three rounds of four seconds, and import fewer records.
    #[arg(long)]
    quick: bool,
    /// Measure only rows whose names contain this text, such as `saga`. Omits the measurements with a slow
    /// node.
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
    /// Exit with an error if a target is not met. Targets that were not measured count as not met, except
    /// with --only.
    #[arg(long)]
    gate: bool,
    /// Measure only puts, with 1 to 1,024 clients, and draw a chart of the throughput and the p99 latency.
    #[arg(long, conflicts_with_all = ["only", "gate", "soak"])]
    curve: bool,
    /// Measure only puts and gets through etcd's API, with the same client for both systems.
    #[arg(long, conflicts_with_all = ["only", "curve", "soak"])]
    etcd_api: bool,
    /// Instead of comparing the systems, run gets, puts and transactions at 80 % of kvorum's maximum rate for
    /// this number of minutes, and show whether memory, open files, threads, tasks and latency
    /// level off.
    #[arg(long, value_name = "MINUTES", conflicts_with_all = ["only", "gate", "quick"],
        value_parser = clap::value_parser!(u32).range(1..=1440))]
    soak: Option<u32>,
    /// The number of shards of kvorum's cluster.
    #[arg(long, value_name = "N", default_value_t = 1)]
    shards: u32,
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(&Args::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(args: &Args) -> Result<()> {
    std::fs::create_dir_all(&args.out)?;
    let testbed = Testbed::start(&args.kvorum, &args.etcd, args.shards).await?;
    let measured = tokio::select! {
        measured = measure(args, &testbed) => measured,
        stopped = wait_for_signal() => Err(stopped),
    };
    // Stop the servers even if the measurement has failed. If stopping fails too, return the error of the
    // measurement.
    let stopped = testbed.stop().await;
    measured.and(stopped)
}

/// Measures what the arguments select, prints the results, and writes them to files.
async fn measure(args: &Args, testbed: &Testbed) -> Result<()> {
    let options = BenchOptions::new(args.quick);
    if let Some(minutes) = args.soak {
        let report = soak::run(testbed, minutes).await?;
        println!("{}", report.table());
        return write_json(&args.out, "soak.json", &report.json());
    }
    if args.etcd_api {
        let (table, rows, targets) = etcd_api::run(testbed, options).await?;
        println!("{table}\n\n{}", targets::table(&targets));
        let json = serde_json::json!({ "results": rows, "targets": targets::json(&targets) });
        write_json(&args.out, "etcd-api.json", &json)?;
        return if args.gate { Ok(targets::check(&targets, true)?) } else { Ok(()) };
    }
    if args.curve {
        let results = run::curve(testbed, options).await?;
        println!("{}", results.table());
        write(&args.out, "curve.svg", curve::svg(&results).as_bytes())?;
        return write_json(&args.out, "curve.json", &results.json());
    }
    let results = run::all(testbed, options, args.only.as_deref()).await?;
    let targets = targets::compare(&results);
    println!("{}\n{}\n\n{}", results.table(), results.notes(), targets::table(&targets));
    write(&args.out, "chart.svg", chart::svg(&results).as_bytes())?;
    let mut json = results.json();
    json["targets"] = targets::json(&targets).into();
    write_json(&args.out, "results.json", &json)?;
    if args.gate {
        targets::check(&targets, args.only.is_none())?;
    }
    Ok(())
}

fn write_json(dir: &Path, name: &str, json: &Value) -> Result<()> {
    write(dir, name, &serde_json::to_vec_pretty(json)?)
}

fn write(dir: &Path, name: &str, contents: &[u8]) -> Result<()> {
    let file = dir.join(name);
    std::fs::write(&file, contents)?;
    println!("written: {}", file.display());
    Ok(())
}

/// Waits for SIGINT or SIGTERM, so that the benchmark can resume a paused node and stop the servers.
async fn wait_for_signal() -> Box<dyn Error + Send + Sync> {
    let received = async {
        let (mut interrupt, mut terminate) =
            (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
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

    fn parse(options: &[&str]) -> Result<Args, clap::Error> {
        let always = ["kvorum-bench", "--kvorum", "kvorum", "--out", "default"];
        Args::try_parse_from(always.iter().chain(options))
    }

    #[test]
    fn the_last_output_directory_is_used() {
        assert_eq!(parse(&[]).expect("valid options").out, Path::new("default"));
        assert_eq!(parse(&["--out", "other"]).expect("valid options").out, Path::new("other"));
    }

    #[test]
    fn options_of_different_modes_are_rejected() {
        for valid in [&["--gate", "--quick", "--only", "put"][..], &["--curve", "--quick"], &["--soak", "10"]]
        {
            parse(valid).unwrap_or_else(|error| panic!("{valid:?}: {error}"));
        }
        for invalid in [&["--curve", "--gate"][..], &["--soak", "10", "--curve"], &["--soak", "0"]] {
            parse(invalid).expect_err("options that don't belong together");
        }
    }
}
