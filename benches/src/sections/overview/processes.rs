//! Runs client processes that print the JSON of `kvorum bench`.

use std::process::Stdio;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

use crate::Result;
use crate::load::histogram;
use crate::procfs::own_cpu_time;
use crate::report::median;

/// What one process has measured.
#[derive(Serialize, Deserialize)]
pub struct ClientReport {
    pub ops: u64,
    pub ops_per_s: f64,
    pub p50_us: u64,
    pub p99_us: u64,
    pub errors: u64,
    /// The CPU time of the load, if the process needs much more for its start.
    pub cpu_us: Option<u64>,
}

impl ClientReport {
    /// Describes a run without errors that has taken `took`.
    pub fn of(latencies: &Histogram<u64>, took: Duration) -> Self {
        Self {
            ops: latencies.len(),
            ops_per_s: latencies.len() as f64 / took.as_secs_f64(),
            p50_us: latencies.value_at_quantile(0.5),
            p99_us: latencies.value_at_quantile(0.99),
            errors: 0,
            cpu_us: None,
        }
    }
}

/// What all processes have measured.
pub struct ClientTotals {
    pub ops: u64,
    pub ops_per_s: f64,
    /// The medians of the processes' percentiles.
    pub p50_us: f64,
    pub p99_us: f64,
    pub cpu: Duration,
}

impl ClientTotals {
    /// `cpu` is the time of the whole processes. Fails if an operation has failed.
    pub fn of(reports: &[ClientReport], cpu: Duration) -> Result<Self> {
        let errors: u64 = reports.iter().map(|report| report.errors).sum();
        let ops = reports.iter().map(|report| report.ops).sum();
        if errors > 0 || ops == 0 {
            return Err(
                format!("{errors} operations have failed, and {ops} have succeeded").into(),
            );
        }
        let median_of = |field: fn(&ClientReport) -> u64| {
            median(reports.iter().map(|report| field(report) as f64)).unwrap_or(f64::NAN)
        };
        let reported_us: Option<u64> = reports.iter().map(|report| report.cpu_us).sum();
        Ok(Self {
            ops,
            ops_per_s: reports.iter().map(|report| report.ops_per_s).sum(),
            p50_us: median_of(|report| report.p50_us),
            p99_us: median_of(|report| report.p99_us),
            cpu: reported_us.map_or(cpu, Duration::from_micros),
        })
    }
}

pub async fn run(commands: Vec<Command>, starts_slowly: bool) -> Result<ClientTotals> {
    let (outputs, cpu) = outputs(commands, starts_slowly).await?;
    let reports = outputs.iter().map(|output| serde_json::from_slice(output));
    ClientTotals::of(&reports.collect::<Result<Vec<_>, _>>()?, cpu)
}

/// Runs commands at the same time, and returns their outputs and their CPU time. A process that `starts_slowly` prints one byte
/// when it is ready, and then waits for the end of its input.
pub async fn outputs(
    commands: Vec<Command>,
    starts_slowly: bool,
) -> Result<(Vec<Vec<u8>>, Duration)> {
    let cpu_before = own_cpu_time()?;
    let mut children: Vec<Child> = Vec::new();
    for mut command in commands {
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        children.push(command.kill_on_drop(true).spawn()?);
    }
    if starts_slowly {
        for output in children
            .iter_mut()
            .filter_map(|child| child.stdout.as_mut())
        {
            // A process that has failed prints nothing, and is reported below.
            let _printed_bytes = output.read(&mut [0]).await?;
        }
    }
    for child in &mut children {
        child.stdin = None;
    }

    let mut outputs = Vec::new();
    for child in children {
        let output = child.wait_with_output().await?;
        if !output.status.success() {
            let errors = String::from_utf8_lossy(&output.stderr);
            return Err(format!("a client has failed ({}): {errors}", output.status).into());
        }
        outputs.push(output.stdout);
    }
    Ok((outputs, own_cpu_time()?.saturating_sub(cpu_before)))
}

/// Waits for the callers of a client process, which return their latencies in microseconds, and prints its report.
pub async fn print_report(callers: JoinSet<Result<Vec<u64>>>, began: Instant) -> Result<()> {
    let finished = callers.join_all().await;
    let took = began.elapsed();

    let mut latencies = histogram()?;
    for latencies_us in finished {
        for latency_us in latencies_us? {
            latencies.saturating_record(latency_us);
        }
    }
    let report = ClientReport::of(&latencies, took);
    println!("{}", serde_json::to_string(&report)?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn printing(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    fn report(ops: u64, errors: u64) -> String {
        format!(
            r#"echo '{{"ops":{ops},"ops_per_s":{ops},"p50_us":{ops},"p99_us":9,"errors":{errors},"cpu_us":5}}'"#
        )
    }

    #[tokio::test]
    async fn the_rates_of_processes_add_up_and_any_failure_fails_the_measurement() {
        let commands = [1, 2, 9].map(|ops| printing(&format!("echo; cat; {}", report(ops, 0))));
        let totals = run(commands.into(), true).await.expect("measured");
        assert_eq!(
            (totals.ops, totals.ops_per_s, totals.p50_us),
            (12, 12.0, 2.0)
        );
        assert_eq!(totals.cpu, Duration::from_micros(15));

        for script in [report(1, 1), report(0, 0), "exit 1".to_owned()] {
            assert!(
                run(vec![printing(&script)], false).await.is_err(),
                "{script}"
            );
        }
    }
}
