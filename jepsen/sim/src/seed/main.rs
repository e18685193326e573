//! Simulates one seed. The argument is a `SeedRequest`, and the output is a `SeedSummary`, both in JSON.
//!
//! With the arguments `sizing NODES RATE`, it counts the work of a cluster without faults instead.

mod machines;
mod settings;

mod hosts;

mod addresses;

mod faults;
mod sizing;
mod temporal;

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use kvorum_jepsen::check::Validity;
use kvorum_jepsen::history::History;
use kvorum_jepsen::hosts::Result;
use kvorum_jepsen::report::RunResults;
use kvorum_jepsen::run::{self, RunProgress, RunSetup};
use kvorum_jepsen::workload::WorkloadKind;
use kvorum_sim::plan::SeedPlan;
use kvorum_sim::summary::{SeedRequest, SeedSummary};
use kvorum_sim_hosts::{WorldOptions, cpu_time, simulate, trace};
use kvorum_types::bugs;

/// Longer than all time limits of a run together.
const TIME_LIMIT: Duration = Duration::from_secs(1800);
/// The tick is also the latency of the network. Longer ticks need less CPU time.
const TICKS_MS: [u64; 8] = [1, 2, 5, 5, 5, 10, 10, 10];

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.as_slice() {
        [request] => run_seed(serde_json::from_str(request)?),
        [mode, nodes, rate] if mode == "sizing" => sizing::run(nodes.parse()?, rate.parse()?),
        _ => Err("run scripts/sim instead".into()),
    }
}

fn run_seed(request: SeedRequest) -> Result<(), Box<dyn Error>> {
    let plan = SeedPlan::new(&request)?;
    let writes_history = request.out.is_some();
    request.out.iter().try_for_each(std::fs::create_dir_all)?;
    if let Some(name) = &request.bug {
        bugs::set_for_process(kvorum_server::injected_bug(name)?);
    }
    let log = std::env::var("KVORUM_LOG").ok();
    let tick = Duration::from_millis(TICKS_MS[request.seed as usize % TICKS_MS.len()]);
    let options = WorldOptions {
        seed: request.seed,
        tick,
        time_limit: TIME_LIMIT,
        log,
    };
    let world = simulate(options, move || execute(plan, writes_history));
    let mut summary = SeedSummary {
        reached: world.reached,
        crashed_at: world.crashed_at,
        trace: format!("{:016x}", world.trace_hash),
        simulated_s: world.elapsed.as_secs_f64(),
        cpu_s: cpu_time().as_secs_f64(),
        ..SeedSummary::default()
    };
    for panic in world.panics {
        summary.add_anomaly("panic", panic);
    }
    match world.output {
        None => summary.add_anomaly(
            "run-failed",
            format!("the test has panicked, or has not ended after {TIME_LIMIT:?}"),
        ),
        // Unlike a real machine, the simulation has no trouble of its own that could explain an error.
        Some(Err(error)) => summary.add_anomaly("run-failed", error.to_string()),
        Some(Ok((mut results, history))) => {
            results.findings.extend(
                summary
                    .anomalies
                    .iter()
                    .map(|(name, text)| run::finding(name, text.clone())),
            );
            results.conclude();
            request
                .out
                .iter()
                .try_for_each(|directory| run::write(directory, &results, &history))?;
            add_results(&mut summary, results);
        }
    }
    Ok(serde_json::to_writer(std::io::stdout(), &summary)?)
}

async fn execute(plan: SeedPlan, writes_history: bool) -> Result<(RunResults, Arc<History>)> {
    settings::tune_limits(&plan.settings);
    let hosts = Arc::new(hosts::SimulatedHosts::start(
        plan.run.parameters.nodes,
        plan.settings,
    ));
    let setup = RunSetup {
        hosts: hosts.clone(),
        simulator: Some(hosts),
        upgrade: None,
        workload: match plan.run.parameters.workload {
            WorkloadKind::Temporal => Arc::new(temporal::GrpcWorkflows::new()),
            _ => Arc::from(plan.run.parameters.make_workload()),
        },
        schedule: plan.schedule,
        placement: Some(settings::placement(&plan.settings)),
        monitor_interval: plan.monitor_interval,
        probe_pause: plan.probe_pause,
        writes_history,
    };
    let (results, history) = plan.run.execute_with(setup, &RunProgress::hidden()).await?;
    trace(format!("{:?}", history.ops()).as_bytes());
    Ok((results, history))
}

fn add_results(summary: &mut SeedSummary, results: RunResults) {
    for anomaly in results.anomalies() {
        summary.add_anomaly(&anomaly.name, anomaly.explanation.clone());
    }
    summary.successful_operations = results.total().ok;
    summary.faults = results.faults;
    summary.caveats = results.caveats;
    if results.verdict.valid == Validity::Unknown {
        summary.caveats.push(format!(
            "the checker has no verdict. {}",
            results.verdict.notes.join(" ")
        ));
    }
}
