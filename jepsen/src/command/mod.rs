//! The `kvorum-jepsen` command line.

mod bugs;
mod existing;
mod output;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anstream::{eprintln, println};
use clap::{CommandFactory, FromArgMatches, Parser, ValueEnum};
use kvorum_jepsen::check::Validity;
use kvorum_jepsen::hosts::{self, Capabilities, HarnessError, IoContext, Result};
use kvorum_jepsen::nemesis::{self, Nemesis};
use kvorum_jepsen::report::{Parameters, RunResults};
use kvorum_jepsen::run::{self, RunProgress, TestRun, swarm};
use kvorum_jepsen::workload::{KeySpread, WorkloadKind, WorkloadReadLevel};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use existing::ExistingArgs;
use output::{print, print_list, table};

/// Test the correctness of kvorum under faults
///
/// Clients run a workload against a real cluster while faults are injected. A checker decides whether a
/// strictly serializable store could have returned the same results.
#[derive(Parser, Clone, Debug)]
#[command(name = "kvorum-jepsen", version, after_help = EXAMPLES, max_term_width = 100)]
struct Args {
    /// Workload to run; see --list
    #[arg(long, value_name = "NAME")]
    workload: Option<WorkloadKind>,
    /// Faults and groups of faults to inject, comma-separated; -NAME excludes one; see --list [default: none;
    /// with --all or --swarm: all]
    #[arg(long, value_name = "NAME,...", allow_hyphen_values = true)]
    nemesis: Option<String>,
    /// Require progress during permanent faults outside a healthy majority; short for --nemesis permanent-fault
    #[arg(long, conflicts_with_all = ["nemesis", "bugs"])]
    liveness: bool,
    /// Let the seed choose a heavy load, its keys, the cluster, and up to three of the faults in --nemesis. Without
    /// --workload, it also chooses the workload
    #[arg(long, conflicts_with_all = NOT_WITH_SWARM)]
    swarm: bool,
    /// With --swarm, use 1,024 times the usual keys, so that few transactions conflict. Affects the workloads for which
    /// the seed would choose the keys
    #[arg(long, requires = "swarm", conflicts_with_all = NOT_WITH_SWARM)]
    sparse: bool,
    /// Duration of the workload in seconds
    #[arg(long, value_name = "S", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=9))]
    nodes: u64,
    /// Maximum number of requests per second, over all clients
    #[arg(long, value_name = "R", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// Number of concurrent clients
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    clients: u64,
    /// Seed for requests and faults [default: the current time]
    #[arg(long, value_name = "X")]
    seed: Option<u64>,
    /// Directory for the results; must be new or empty [default: kvorum-jepsen/TIME-WORKLOAD]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Number of shards
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=64))]
    shards: u32,
    /// Deadline of each client request in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 4_000, value_parser = clap::value_parser!(u64).range(100..=60_000))]
    deadline: u64,
    /// Read level: linearizable-leader, linearizable-balanced, snapshot or bounded
    #[arg(long = "reads", value_name = "LEVEL", default_value_t)]
    read_level: WorkloadReadLevel,
    /// The kvorum executable to test
    #[arg(
        long,
        value_name = "FILE",
        env = "KVORUM_BIN",
        default_value = "target/debug/kvorum"
    )]
    server: PathBuf,
    /// Start the nodes with this older executable. Under load, replace them one by one with --server, go back, go
    /// forward again, and finalise the upgrade [default workload: append]
    #[arg(long, value_name = "PROGRAM", conflicts_with_all = ["bugs", "check", "list"])]
    upgrade_from: Option<PathBuf>,
    /// Environment variable for the nodes; can be repeated
    #[arg(long = "env", value_name = "NAME=VALUE", value_parser = pair)]
    environment: Vec<(String, String)>,
    /// Keep the nodes' data even if the run is valid
    #[arg(long)]
    keep_data: bool,
    /// Run every workload in turn and print a table
    #[arg(long, conflicts_with_all = ["workload", "check", "list"])]
    all: bool,
    /// Test the checkers: run a server with each injected bug (or only with the named ones), and once without
    /// bugs as a control
    #[arg(long, value_name = "NAME,...", num_args = 0..=1, default_missing_value = "all",
        conflicts_with_all = ["workload", "nemesis", "all", "check", "list"])]
    bugs: Option<String>,
    /// List workloads, faults and injected bugs, and show what is unavailable on this machine
    #[arg(long)]
    list: bool,
    /// Check the history of an earlier run again
    #[arg(long, value_name = "DIR", conflicts_with_all = ["workload", "list"])]
    check: Option<PathBuf>,
    /// Output format
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    output: ResultFormat,
    #[command(flatten)]
    existing: ExistingArgs,
}

const EXAMPLES: &str = "Examples:
  kvorum-jepsen --endpoints 127.0.0.1:7400 --seconds 20
  kvorum-jepsen --endpoints db1:7400,db2:7400 --tls-ca ca.crt --user tester --faults faults.toml --all
  kvorum-jepsen --endpoints etcd1:2379,etcd2:2379,etcd3:2379 --etcd
  kvorum-jepsen --list
  kvorum-jepsen --workload register --nemesis kill --seconds 20
  kvorum-jepsen --workload append --nemesis partition,kill --nodes 5 --seed 7 --out run-7
  kvorum-jepsen --workload bank --liveness
  kvorum-jepsen --all --seconds 60
  kvorum-jepsen --swarm --seed 7
  kvorum-jepsen --upgrade-from old/kvorum --workload bank --nemesis kill
  kvorum-jepsen --bugs
  kvorum-jepsen --check run-7

The results include report.html (open this first), results.json, the log of each node in nodes/, and
the history as history.edn and history.jsonl. Elle can read history.edn, and Knossos registers.edn.

Exit code: 0 valid, 1 invalid, 2 unknown (the run failed, or the history proves too little).";

/// How long a run may take to remove its nodes after a signal.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The options whose values the seed of a swarm test chooses, and those that start no such test.
const NOT_WITH_SWARM: [&str; 7] = [
    "nodes", "rate", "clients", "shards", "bugs", "check", "list",
];
/// The environment variable that selects an injected bug.
const BUG_VARIABLE: &str = "KVORUM_BUG";

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum ResultFormat {
    /// Human-readable text
    Text,
    /// One JSON object per run
    Json,
}

pub fn main() -> ExitCode {
    // An empty variable counts as not set.
    let command =
        Args::command().mut_args(|argument| match argument.get_env().map(std::env::var) {
            Some(Ok(value)) if value.trim().is_empty() => argument.env(None),
            _ => argument,
        });
    let args = Args::from_arg_matches(&command.get_matches()).unwrap_or_else(|error| error.exit());
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => return failed(&format!("cannot start the async runtime: {error}")),
    };
    let done = runtime.block_on(until_signal(&args));
    // If a run was interrupted, this drops the tasks of the run. Dropping them removes the processes,
    // networks and mounts of the run.
    runtime.shutdown_timeout(Duration::from_secs(30));
    match done {
        Ok(code) => ExitCode::from(code),
        Err(error) => failed(&error.to_string()),
    }
}

fn failed(why: &str) -> ExitCode {
    eprintln!("error: {why}");
    ExitCode::from(2)
}

/// Runs the command until it ends, or until a signal arrives.
async fn until_signal(args: &Args) -> Result<u8> {
    let signals = |kind| signal(kind).context(|| "watch for signals".into());
    let mut terminate = signals(SignalKind::terminate())?;
    let mut interrupt = signals(SignalKind::interrupt())?;
    let signalled = async move {
        tokio::select! {
            _ = terminate.recv() => 143,
            _ = interrupt.recv() => 130,
        }
    };

    if args.existing.is_selected() {
        // The run must undo its fault and delete its keys, so it is not dropped, even if the terminal is closed.
        let mut hangup = signals(SignalKind::hangup())?;
        let stop = CancellationToken::new();
        let stopper = stop.clone();
        tokio::spawn(async move {
            tokio::select! {
                _ = signalled => {}
                _ = hangup.recv() => {}
            }
            stopper.cancel();
            eprintln!("interrupted: undoing the active fault, and deleting the keys of the run");
        });
        return test_existing(args, &stop).await;
    }

    // A separate task receives the signal even while the run blocks its thread in a system call.
    let signalled = tokio::spawn(async move {
        let code = signalled.await;
        std::thread::spawn(move || {
            std::thread::sleep(EXIT_TIMEOUT);
            eprintln!("error: the cleanup hangs; the next run removes what is left");
            std::process::exit(code.into());
        });
        code
    });
    tokio::select! {
        done = dispatch(args) => done,
        Ok(code) = signalled => Ok(code),
    }
}

/// Runs one workload, or all that are possible, on an existing cluster.
async fn test_existing(args: &Args, stop: &CancellationToken) -> Result<u8> {
    let mut workloads = args.existing.workloads();
    if args.all {
        workloads.retain(|workload| supports(*workload, args.read_level));
    } else {
        workloads = vec![args.workload.unwrap_or(workloads[0])];
        check_read_level(workloads[0], args.read_level)?;
    }
    let home = directory(args, if args.all { "all" } else { workloads[0].name() })?;
    let seed = args.seed.unwrap_or_else(seed_of_now);

    let mut done = Vec::new();
    for (workload, more) in workloads.into_iter().zip(0..) {
        let directory = if args.all {
            home.join(workload.name())
        } else {
            home.clone()
        };
        let run = args.existing.plan(
            parameters(args, workload, seed.wrapping_add(more)),
            directory,
        )?;
        let progress = RunProgress::new(workload.name());
        let outcome = run.execute(&progress, stop).await;
        progress.done();

        let results = outcome?;
        print(&results, &run.directory, args.output);
        // After an anomaly or a caveat, the cluster may be damaged, or a fault may still be active.
        let must_stop = results.valid != Validity::Valid;
        done.push(results);
        if must_stop {
            break;
        }
    }
    if args.all && args.output == ResultFormat::Text {
        println!(
            "\n{}\nseed {seed}; results are in {}",
            table(&done),
            home.display()
        );
    }
    let codes: Vec<u8> = done
        .iter()
        .map(|results| run::exit_code(results.valid))
        .collect();
    Ok(worst(&codes))
}

async fn dispatch(args: &Args) -> Result<u8> {
    if args.list {
        print_list(&Capabilities::detect(), args.nodes as usize);
        return Ok(0);
    }
    if let Some(directory) = &args.check {
        let results = run::check_again(directory)?;
        print(&results, directory, args.output);
        return Ok(run::exit_code(results.valid));
    }
    for what in hosts::clean_up_dead_runs() {
        eprintln!("cleaned up after a killed run: {what}");
    }
    let capabilities = Capabilities::detect();
    let seed = args.seed.unwrap_or_else(seed_of_now);
    if let Some(names) = &args.bugs {
        return bugs::test_bugs(args, &capabilities, names, seed).await;
    }
    if args.all {
        return run_all(args, &capabilities, seed).await;
    }
    let default = if args.swarm {
        Some(swarm::workload(seed))
    } else {
        args.upgrade_from.as_ref().map(|_| WorkloadKind::Append)
    };
    let workload = args.workload.or(default).ok_or_else(|| {
        HarnessError::Other(format!(
            "specify a workload (--workload {}), --all or --list",
            WorkloadKind::ALL.map(WorkloadKind::name).join("|")
        ))
    })?;
    check_read_level(workload, args.read_level)?;
    let run = plan(
        args,
        &capabilities,
        workload,
        seed,
        directory(args, workload.name())?,
    )?;
    let results = execute(&run).await?;
    print(&results, &run.directory, args.output);
    Ok(run::exit_code(results.valid))
}

fn check_read_level(workload: WorkloadKind, level: WorkloadReadLevel) -> Result<()> {
    if supports(workload, level) {
        return Ok(());
    }
    Err(HarnessError::Other(format!(
        "the workload {workload} reads at its own timestamps; use a linearizable level with --reads"
    )))
}

fn supports(workload: WorkloadKind, level: WorkloadReadLevel) -> bool {
    level.is_linearizable() || workload.reads_outside_txns()
}

async fn run_all(args: &Args, capabilities: &Capabilities, seed: u64) -> Result<u8> {
    let home = directory(args, "all")?;
    let mut done = Vec::new();
    let mut codes = Vec::new();
    let workloads = WorkloadKind::ALL
        .into_iter()
        .filter(|workload| supports(*workload, args.read_level));
    for (workload, more) in workloads.zip(0..) {
        // Use another seed for each workload, so that the runs cover different faults.
        let run = plan(
            args,
            capabilities,
            workload,
            seed.wrapping_add(more),
            home.join(workload.name()),
        )?;
        match execute(&run).await {
            Ok(results) => {
                print(&results, &run.directory, args.output);
                codes.push(run::exit_code(results.valid));
                done.push(results);
            }
            // If one run fails, the other workloads are still tested.
            Err(error) => {
                eprintln!("{workload}: the run failed: {error}");
                codes.push(run::exit_code(Validity::Unknown));
            }
        }
    }
    if args.output == ResultFormat::Text {
        println!(
            "\n{}\nseed {seed}; results are in {}",
            table(&done),
            home.display()
        );
    }
    Ok(worst(&codes))
}

/// Returns the exit code for several runs. Invalid takes precedence over unknown.
fn worst(codes: &[u8]) -> u8 {
    if codes.contains(&1) {
        1
    } else {
        codes.iter().copied().max().unwrap_or(0)
    }
}

async fn execute(run: &TestRun) -> Result<RunResults> {
    let progress = RunProgress::new(run.parameters.workload.name());
    let outcome = run.execute(&progress).await;
    progress.done();
    outcome
}

/// Returns the parameters of a run, without its faults and its program.
fn parameters(args: &Args, workload: WorkloadKind, seed: u64) -> Parameters {
    Parameters {
        workload,
        nemeses: Vec::new(),
        named: Vec::new(),
        seconds: args.seconds,
        nodes: args.nodes as usize,
        rate: args.rate,
        clients: args.clients as usize,
        key_spread: KeySpread::Usual,
        shares_connections: false,
        seed,
        shards: args.shards,
        deadline_ms: args.deadline,
        read_level: args.read_level,
        server: PathBuf::new(),
        upgrade_from: None,
        environment: args.environment.clone(),
        existing: None,
    }
}

fn plan(
    args: &Args,
    capabilities: &Capabilities,
    workload: WorkloadKind,
    seed: u64,
    directory: PathBuf,
) -> Result<TestRun> {
    let names = match &args.nemesis {
        Some(names) => names,
        None if args.liveness => Nemesis::PermanentFault.name(),
        None if args.all || args.swarm => "all",
        None => "none",
    };
    let find = |program: &Path, option: &str| {
        std::fs::canonicalize(program).map_err(|source| HarnessError::Io {
            what: format!(
                "server {} (build it, or specify another one with {option})",
                program.display()
            ),
            source,
        })
    };
    let mut run = TestRun {
        parameters: Parameters {
            nemeses: nemesis::parse(names).map_err(HarnessError::Other)?,
            named: nemesis::named(names).map_err(HarnessError::Other)?,
            server: find(&args.server, "--server")?,
            upgrade_from: args
                .upgrade_from
                .as_deref()
                .map(|old| find(old, "--upgrade-from"))
                .transpose()?,
            ..parameters(args, workload, seed)
        },
        directory,
        capabilities: capabilities.clone(),
        keep_data: args.keep_data,
        recovery_timeout: run::RECOVERY_TIMEOUT,
    };
    if args.swarm {
        swarm::vary(&mut run);
    }
    if args.sparse {
        swarm::use_sparse_keys(&mut run.parameters);
    }

    let missing = run.missing();
    for (kind, why) in &missing {
        eprintln!("{kind} is unavailable: {why}");
    }
    if !missing.is_empty() && missing.len() == run.parameters.nemeses.len() {
        return Err(HarnessError::Other(
            "none of the requested faults is available on this machine".into(),
        ));
    }
    if let Err(why) = &capabilities.namespaces {
        eprintln!("nodes use the loopback device, without partitions: {why}");
    }
    Ok(run)
}

/// Creates the directory for the results. Fails if it exists and is not empty.
fn directory(args: &Args, name: &str) -> Result<PathBuf> {
    let directory = args
        .out
        .clone()
        .unwrap_or_else(|| PathBuf::from(format!("kvorum-jepsen/{}-{name}", seed_of_now())));
    let io = |source| HarnessError::Io {
        what: format!("directory {}", directory.display()),
        source,
    };
    std::fs::create_dir_all(&directory).map_err(io)?;
    if std::fs::read_dir(&directory).map_err(io)?.next().is_some() {
        return Err(HarnessError::Other(format!(
            "{} is not empty; specify a new directory",
            directory.display()
        )));
    }
    std::fs::canonicalize(&directory).map_err(io)
}

fn seed_of_now() -> u64 {
    SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_or(0, |since| since.as_secs())
}

fn pair(text: &str) -> std::result::Result<(String, String), String> {
    let pair = text.split_once('=').filter(|(name, _)| !name.is_empty());
    pair.map(|(name, value)| (name.to_owned(), value.to_owned()))
        .ok_or_else(|| format!("expected NAME=VALUE, got {text:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_run_determines_the_exit_code() {
        assert_eq!(worst(&[0, 0]), 0);
        assert_eq!(worst(&[0, 2, 0]), 2);
        assert_eq!(worst(&[1, 2, 0]), 1);
    }
}
