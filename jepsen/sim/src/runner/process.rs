//! Runs a seed in a process of its own.

use std::process::Stdio;
use std::time::Duration;

use kvorum_sim::plan::SeedPlan;
use kvorum_sim::summary::{LoadKind, SeedRequest, SeedSummary};
use tokio::process::Command;

/// A light load takes seconds. If it takes this long, its only thread is blocked, or runs an endless loop.
const LIGHT_TIMEOUT: Duration = Duration::from_secs(300);
/// A heavy load takes minutes.
const HEAVY_TIMEOUT: Duration = Duration::from_secs(3600);
/// A seed is short and has one thread, so its allocator uses huge pages, and never returns memory.
const JEMALLOC_OPTIONS: &str = "thp:always,metadata_thp:always,dirty_decay_ms:-1,narenas:1";

/// Returns an error if the process can't be started. If it crashes or hangs, the run is invalid.
pub async fn run(request: &SeedRequest) -> Result<SeedSummary, String> {
    let runner =
        std::env::current_exe().map_err(|error| format!("can't find this program: {error}"))?;
    let program = runner.with_file_name("kvorum-sim-seed");
    let mut command = Command::new(&program);
    command.arg(serde_json::to_string(request).map_err(|error| error.to_string())?);
    // The user's settings for real nodes must not affect the run.
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("KVORUM_") && name != "KVORUM_LOG" {
            command.env_remove(name);
        }
    }
    let plan = SeedPlan::new(request)?;
    let timeout = match plan.load {
        LoadKind::Light => LIGHT_TIMEOUT,
        LoadKind::Heavy => HEAVY_TIMEOUT,
    };
    command
        .envs(plan.run.parameters.environment)
        .env("_RJEM_MALLOC_CONF", JEMALLOC_OPTIONS)
        .stdout(Stdio::piped())
        .kill_on_drop(true);
    let failed = |error| {
        format!(
            "can't run {}: {error}; scripts/sim builds it",
            program.display()
        )
    };
    let child = command.spawn().map_err(failed)?;
    let mut summary = SeedSummary::default();
    match tokio::time::timeout(timeout, child.wait_with_output()).await {
        Err(_) => summary.add_anomaly(
            "simulation-hung",
            format!("the process has not ended after {timeout:?}"),
        ),
        Ok(output) => {
            let output = output.map_err(failed)?;
            match serde_json::from_slice(&output.stdout) {
                Ok(reported) if output.status.success() => summary = reported,
                _ => summary.add_anomaly(
                    "simulation-crashed",
                    format!("the process has no result: {}", output.status),
                ),
            }
        }
    }
    Ok(summary)
}

/// Like [`run`], but the run is also invalid if a second process has another trace.
pub async fn run_twice(request: &SeedRequest) -> Result<SeedSummary, String> {
    let mut first = run(request).await?;
    let second = run(request).await?;
    if first.trace != second.trace {
        let text = format!(
            "two runs have the traces {} and {}; compare their logs",
            first.trace, second.trace
        );
        first.add_anomaly("not-deterministic", text);
    }
    Ok(first)
}
