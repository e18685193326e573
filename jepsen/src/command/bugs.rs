//! The option `--bugs`, which tests the checkers: they must find each injected bug, and nothing in a server without bugs.

use std::path::{Path, PathBuf};
use std::time::Instant;

use anstream::{eprintln, println};
use comfy_table::{Table, presets};
use kvorum_jepsen::check::Validity;
use kvorum_jepsen::hosts::{Capabilities, HarnessError, Result};
use kvorum_jepsen::run::TestRun;
use kvorum_jepsen::run::bugs::{ATTEMPTS, BUG_CASES, BugCase, CONTROLS, NO_BUG};

use super::output::{label, names_of_anomalies, print};
use super::{Args, BUG_VARIABLE, ResultFormat, directory, execute, plan};

/// Performs the control runs, then searches for each bug. Returns exit code 0 if all control runs are valid
/// and all bugs are found, and 1 otherwise.
pub(super) async fn test_bugs(
    args: &Args,
    capabilities: &Capabilities,
    names: &str,
    seed: u64,
) -> Result<u8> {
    let cases = parse_bugs(names)?;
    let home = directory(args, "bugs")?;
    let mut table = Table::new();
    table.load_style(presets::UTF8_HORIZONTAL_ONLY);
    table.set_header([
        "bug",
        "workload",
        "nemesis",
        "found",
        "after",
        "seed",
        "anomalies",
    ]);
    let mut controls_are_valid = true;
    for case in CONTROLS {
        controls_are_valid &= control(args, capabilities, case, seed, &home, &mut table).await?;
    }
    let mut missed = 0;
    for case in cases {
        let began = Instant::now();
        let row = search_for(args, capabilities, case, seed, &home).await?;
        missed += usize::from(row.is_none());
        let (found, seed, anomalies) = match row {
            Some((seed, anomalies)) => ("yes", seed.to_string(), anomalies),
            None => ("NO", String::new(), String::new()),
        };
        let after = format!("{} s", began.elapsed().as_secs());
        table.add_row([
            case.bug,
            case.workload.name(),
            case.nemeses,
            found,
            &after,
            &seed,
            &anomalies,
        ]);
    }
    println!("\n{table}\nseed {seed}; results are in {}", home.display());
    Ok(u8::from(missed > 0 || !controls_are_valid))
}

/// Performs a control run: starts the same server executable as the other runs, but activates no bug. If this
/// run is not valid, the anomalies in the other runs do not prove that the injected bugs were found.
async fn control(
    args: &Args,
    capabilities: &Capabilities,
    case: BugCase,
    seed: u64,
    home: &Path,
    table: &mut Table,
) -> Result<bool> {
    let workload = case.workload.name();
    let run = buggy_run(
        args,
        capabilities,
        case,
        seed,
        home.join(format!("control-{workload}")),
    )?;
    let began = Instant::now();
    let results = execute(&run).await?;
    print(&results, &run.directory, ResultFormat::Text);
    let after = format!("{} s", began.elapsed().as_secs());
    let verdict = label(results.valid);
    let anomalies = names_of_anomalies(&results);
    table.add_row([
        case.bug,
        workload,
        case.nemeses,
        verdict,
        &after,
        &seed.to_string(),
        &anomalies,
    ]);
    Ok(results.valid == Validity::Valid)
}

/// Runs the workload with several seeds until a run finds the bug. Returns the seed of this run and the
/// anomalies.
async fn search_for(
    args: &Args,
    capabilities: &Capabilities,
    case: BugCase,
    seed: u64,
    home: &Path,
) -> Result<Option<(u64, String)>> {
    for attempt in 0..ATTEMPTS {
        let seed = seed.wrapping_add(u64::from(attempt));
        let run = buggy_run(
            args,
            capabilities,
            case,
            seed,
            home.join(format!("{}-{seed}", case.bug)),
        )?;
        let results = match execute(&run).await {
            Ok(results) => results,
            Err(error) => {
                eprintln!("{}: the run failed: {error}", case.bug);
                continue;
            }
        };
        print(&results, &run.directory, ResultFormat::Text);
        let found = case.found(&results);
        if !found.is_empty() {
            return Ok(Some((
                seed,
                found.into_iter().collect::<Vec<_>>().join(", "),
            )));
        }
    }
    Ok(None)
}

fn parse_bugs(names: &str) -> Result<Vec<BugCase>> {
    if names == "all" {
        let cases = BUG_CASES.into_iter();
        return Ok(cases.filter(|case| !case.needs_simulation).collect());
    }
    let known = BUG_CASES.map(|case| case.bug).join(", ");
    let find = |name: &str| {
        let found = BUG_CASES.into_iter().find(|case| case.bug == name);
        found.ok_or_else(|| {
            HarnessError::Other(format!("unknown bug {name:?}; expected one of: {known}"))
        })
    };
    names.split(',').map(find).collect()
}

fn buggy_run(
    args: &Args,
    capabilities: &Capabilities,
    case: BugCase,
    seed: u64,
    directory: PathBuf,
) -> Result<TestRun> {
    let mut args = args.clone();
    args.nemesis = Some(case.nemeses.to_owned());
    // Remove the variable that selects a bug, because the user may have set it. A control run must not have
    // any bug.
    args.environment.retain(|(name, _)| name != BUG_VARIABLE);
    if case.bug != NO_BUG {
        args.environment
            .push((BUG_VARIABLE.into(), case.bug.into()));
    }
    args.environment.extend(
        case.environment
            .map(|(name, value)| (name.to_owned(), value.to_owned())),
    );
    args.seconds = case.seconds;
    args.rate = case.rate;
    args.clients = case.clients;
    args.nodes = case.nodes;
    args.shards = case.shards;
    args.deadline = case.deadline_ms;
    plan(&args, capabilities, case.workload, seed, directory)
}
