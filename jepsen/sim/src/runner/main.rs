//! The command line of the simulation. It starts one process for each seed.

mod process;

mod bugs;

use std::cell::Cell;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anstream::{eprintln, println};
use clap::Parser;
use futures::StreamExt;
use indicatif::{ProgressBar, ProgressStyle};
use kvorum_jepsen::check::Validity;
use kvorum_jepsen::run::bugs::BUG_CASES;
use kvorum_jepsen::run::exit_code;
use kvorum_sim::plan::{SeedPlan, bug_case};
use kvorum_sim::reduce::reduce;
use kvorum_sim::report::CampaignReport;
use kvorum_sim::steps::COMMIT_STEPS;
use kvorum_sim::summary::{SeedOverrides, SeedRequest, SeedSummary};
use serde_json::json;

/// Test kvorum in a deterministic simulation
///
/// Real nodes and clients run in one thread, with simulated time, networks and disks. Each seed determines a workload,
/// faults and settings, and always produces the same run.
#[derive(Parser, Debug)]
#[command(name = "scripts/sim", bin_name = "scripts/sim", after_help = EXAMPLES, max_term_width = 100)]
struct Args {
    /// Start new seeds for this many minutes
    #[arg(long, value_name = "N", default_value_t = 1, group = "amount", value_parser = clap::value_parser!(u32).range(1..))]
    minutes: u32,
    /// Start no more seeds when the valid ones have this many successful operations, even if --minutes have not passed
    #[arg(long, value_name = "N", conflicts_with_all = ["seed", "bugs"])]
    operations: Option<u64>,
    /// Run this many seeds
    #[arg(long, value_name = "N", group = "amount")]
    seeds: Option<u32>,
    /// The first seed [default: a random one]
    #[arg(long, value_name = "SEED", conflicts_with = "seed")]
    start: Option<u64>,
    /// Run only this seed, and show its settings and faults
    #[arg(long, group = "amount")]
    seed: Option<u64>,
    /// First run the seeds in jepsen/sim/seeds.txt
    #[arg(long, conflicts_with = "seed")]
    regressions: bool,
    /// Run each seed in two processes, and compare their traces
    #[arg(long)]
    twice: bool,
    #[command(flatten)]
    overrides: SeedOverrides,
    /// Inject only the faults at these positions of the schedule, or none without a list
    #[arg(long, value_name = "N,...", num_args = 0..=1, value_delimiter = ',', requires = "seed")]
    faults: Option<Vec<usize>>,
    /// Inject a bug, and use the workload and the faults that reveal it
    #[arg(long, value_name = "NAME", conflicts_with_all = ["workload", "load"])]
    bug: Option<String>,
    /// Measure how long it takes to find each injected bug, or only the named ones
    #[arg(long, value_name = "NAME,...", num_args = 0..=1, value_delimiter = ',', group = "amount",
        conflicts_with_all = ["workload", "load", "nemesis", "nodes", "seconds", "rate", "bug", "twice", "regressions"])]
    bugs: Option<Vec<String>>,
    /// Write the history and report.html of the seed to this directory
    #[arg(long, value_name = "DIR", requires = "seed")]
    out: Option<PathBuf>,
    /// Don't reduce the schedule of the first invalid seed
    #[arg(long)]
    no_reduce: bool,
    /// The number of seeds that run at the same time [default: the number of cores]
    #[arg(long, value_name = "N")]
    jobs: Option<NonZeroUsize>,
    /// Output format. `brief` omits the tables. `json` prints one object for each seed, and one with the totals
    #[arg(long, value_name = "FORMAT", default_value = "text", value_parser = ["text", "brief", "json"])]
    output: String,
}

const EXAMPLES: &str = "Examples:
  scripts/sim --minutes 10
  scripts/sim --seeds 200 --twice
  scripts/sim --load heavy --minutes 60 --operations 100000
  scripts/sim --seed 7 --out run-7
  KVORUM_LOG=info scripts/sim --seed 7 --faults 0,2
  scripts/sim --bugs

Exit code: 0 valid, 1 invalid, 2 unknown (the simulation can't start, or proves too little).";

impl Args {
    fn request(&self, seed: u64) -> SeedRequest {
        SeedRequest {
            seed,
            overrides: self.overrides.clone(),
            bug: self.bug.clone(),
            faults: self.faults.clone(),
            out: self.out.clone(),
        }
    }

    fn fixed_seeds(&self) -> Result<Vec<u64>, String> {
        let lines = kvorum_sim::plan::FIXED_SEEDS
            .lines()
            .filter(|line| self.regressions && !line.starts_with(['#', '+']));
        let words = lines.filter_map(|line| line.split_whitespace().next());
        words
            .map(|word| {
                word.parse()
                    .map_err(|_| format!("{word:?} in seeds.txt is not a seed"))
            })
            .collect()
    }

    fn is_json(&self) -> bool {
        self.output == "json"
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let validity = dispatch(&Args::parse()).await.unwrap_or_else(|error| {
        eprintln!("error: {error}");
        Validity::Unknown
    });
    exit_code(validity).into()
}

async fn dispatch(args: &Args) -> Result<Validity, String> {
    let start = args
        .seed
        .or(args.start)
        .unwrap_or_else(|| rand::random::<u32>().into());
    let style = ProgressStyle::with_template("{bar:30} {percent}%  {msg}")
        .map_err(|error| error.to_string())?;
    let bar = if args.seed.is_some() {
        ProgressBar::hidden()
    } else {
        ProgressBar::new(1).with_style(style)
    };
    if let Some(names) = &args.bugs {
        let named: Vec<_> = names
            .iter()
            .map(|name| bug_case(name))
            .collect::<Result<_, _>>()?;
        let cases = if named.is_empty() {
            BUG_CASES.to_vec()
        } else {
            named
        };
        return bugs::search_all(&cases, start, args.is_json(), &bar).await;
    }
    if args.seed.is_none() {
        eprintln!("The new seeds begin at {start}.");
    }
    let (report, first_failure) = run_seeds(args, start, &bar).await?;
    bar.finish_and_clear();
    match args.output.as_str() {
        "json" => println!(
            "{}",
            json!({ "totals": report, "commit_steps": COMMIT_STEPS })
        ),
        _ if args.seed.is_some() => {}
        "brief" => println!("{report}"),
        _ => println!("{report:#}"),
    }
    // With logs, the output of further runs would bury that of the failed one.
    let reduces =
        !args.no_reduce && args.faults.is_none() && std::env::var_os("KVORUM_LOG").is_none();
    if reduces && let Some((request, summary)) = first_failure {
        print_reduced(args, request, summary).await?;
    }
    Ok(report.validity())
}

/// Returns the totals, and the first invalid run.
async fn run_seeds(
    args: &Args,
    start: u64,
    bar: &ProgressBar,
) -> Result<(CampaignReport, Option<(SeedRequest, SeedSummary)>), String> {
    let began = Instant::now();
    let length = Duration::from_secs(60) * args.minutes;
    let fixed = args.fixed_seeds()?;
    let count = args.seed.map(|_| 1).or(args.seeds.map(u64::from));
    bar.set_length(count.map_or(length.as_secs(), |count| count + fixed.len() as u64));

    let operations = Cell::new(0);
    let needs_more = || {
        let has_time = count.is_some() || began.elapsed() < length;
        has_time && args.operations.is_none_or(|goal| operations.get() < goal)
    };
    let new_requests = (0..count.unwrap_or(u64::MAX))
        .take_while(|_| needs_more())
        .map(|number| args.request(start.wrapping_add(number)));
    let fixed_requests = fixed.into_iter().map(|seed| {
        let mut request = args.request(seed);
        request.overrides.load = None;
        request
    });
    let runs =
        futures::stream::iter(fixed_requests.chain(new_requests)).map(|request| async move {
            let summary = if args.twice {
                process::run_twice(&request).await
            } else {
                process::run(&request).await
            };
            (request, summary)
        });
    let jobs = args
        .jobs
        .or_else(|| std::thread::available_parallelism().ok())
        .map_or(1, NonZeroUsize::get);
    let mut runs = runs.buffer_unordered(jobs);
    let mut report = CampaignReport::new();
    let mut first_failure = None;
    while let Some((request, summary)) = runs.next().await {
        let plan = SeedPlan::new(&request)?;
        let summary = summary?;
        report.add(request.seed, plan.run.parameters.workload, &summary);
        if summary.validity() == Validity::Valid {
            operations.set(operations.get() + summary.successful_operations);
        }
        if args.is_json() || args.seed.is_some() || summary.validity() != Validity::Valid {
            bar.suspend(|| print_run(args, &request, &plan, &summary));
        }
        bar.set_position(if count.is_some() {
            report.seeds() as u64
        } else {
            began.elapsed().as_secs()
        });
        let hours = report.simulated_s / 3600.0;
        let invalid = report.invalid_seeds.len();
        bar.set_message(format!(
            "{} seeds, {hours:.2} h simulated, {invalid} invalid",
            report.seeds()
        ));
        if summary.validity() == Validity::Invalid {
            first_failure.get_or_insert((request, summary));
        }
    }
    Ok((report, first_failure))
}

/// Prints a run with fewer faults that has one of the same anomalies.
async fn print_reduced(
    args: &Args,
    request: SeedRequest,
    mut failure: SeedSummary,
) -> Result<(), String> {
    let count = SeedPlan::new(&request)?.schedule.len();
    eprintln!("Reducing the {count} faults of seed {}.", request.seed);
    let with = |faults: &[usize]| SeedRequest {
        faults: Some(faults.to_vec()),
        out: None,
        ..request.clone()
    };
    let anomalies = failure.anomalies.clone();
    let fails = async |faults: &[usize]| match process::run(&with(faults)).await {
        Ok(summary)
            if summary
                .anomalies
                .keys()
                .any(|name| anomalies.contains_key(name)) =>
        {
            failure = summary;
            true
        }
        _ => false,
    };
    let reduced = with(&reduce((0..count).collect(), fails).await);
    print_run(args, &reduced, &SeedPlan::new(&reduced)?, &failure);
    Ok(())
}

fn print_run(args: &Args, request: &SeedRequest, plan: &SeedPlan, summary: &SeedSummary) {
    let parameters = &plan.run.parameters;
    let validity = summary.validity();
    let command = request.to_string();
    if args.is_json() {
        let settings = plan.settings;
        println!(
            "{}",
            json!({ "command": command, "valid": validity, "load": plan.load, "parameters": parameters, "settings": settings, "result": summary })
        );
        return;
    }
    println!(
        "seed {}: {} ({}, {} load, {} nodes): {} operations ok in {:.0} simulated s, {:.1} s of CPU time, trace {}",
        request.seed,
        format!("{validity:?}").to_lowercase(),
        parameters.workload,
        plan.load,
        parameters.nodes,
        summary.successful_operations,
        summary.simulated_s,
        summary.cpu_s,
        summary.trace
    );
    if args.seed.is_some() || request.faults.is_some() {
        for (name, value) in json!(plan.settings)
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(_, value)| !value.is_null())
        {
            println!("  {name} = {value}");
        }
        for fault in &summary.faults {
            let what = fault
                .error
                .as_ref()
                .map_or_else(|| fault.what.clone(), |why| format!("not injected: {why}"));
            println!(
                "  {:4.1} s to {:4.1} s  {}: {what}",
                fault.begin_ns as f64 / 1e9,
                fault.end_ns as f64 / 1e9,
                fault.nemesis
            );
        }
    }
    for (name, explanation) in &summary.anomalies {
        println!("  {name}: {}", explanation.replace('\n', "\n    "));
    }
    for caveat in &summary.caveats {
        println!("  note: {caveat}");
    }
    if validity == Validity::Invalid {
        println!("  repeat with: {command}");
    }
}
