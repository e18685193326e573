//! The loads of the section on PostgreSQL, with pgbench as the client.
//!
//! All statements are prepared. `BEGIN` and `COMMIT` are pipelined, so a transaction needs two round trips, as in kvorum.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tokio::process::Command;

use super::processes::{self, ClientReport, ClientTotals};
use super::{KEYS, OverviewLoad, SCANNED_ROWS, Workload};
use crate::Result;
use crate::load::histogram;
use crate::replicated_postgres::ReplicatedPostgres;

/// Returns the SQL for the key with a number.
fn key(number: &str) -> String {
    format!("'bench/' || lpad({number}::int::text, 12, '0')")
}

/// Starts the servers, and writes this number of keys.
pub async fn start(keys: u64, value_bytes: usize) -> Result<ReplicatedPostgres> {
    let settings = [
        "shared_buffers = '256MB'",
        "max_connections = 300",
        "max_prepared_transactions = 300",
    ];
    let servers = ReplicatedPostgres::start(&settings).await?;
    let rows = format!(
        "SELECT {}, repeat('x', {value_bytes}) FROM generate_series(0, {keys} - 1) number",
        key("number")
    );
    for statement in [
        "CREATE TABLE kv (key text PRIMARY KEY, value text)",
        &format!("INSERT INTO kv {rows}"),
        "VACUUM ANALYZE",
    ] {
        servers.primary.sql(statement).await?;
    }
    Ok(servers)
}

fn script(load: OverviewLoad, value_bytes: usize) -> String {
    let [first, second] = [":first", ":second"].map(key);
    let update = format!("UPDATE kv SET value = rpad(:second::int::text, {value_bytes}, 'x')");
    let statements = match load {
        OverviewLoad::Get => format!("SELECT value FROM kv WHERE key = {first};"),
        OverviewLoad::Put => format!("{update} WHERE key = {first};"),
        OverviewLoad::Scan => {
            format!(
                "SELECT key, value FROM kv WHERE key >= {first} ORDER BY key LIMIT {SCANNED_ROWS};"
            )
        }
        OverviewLoad::Rmw => [
            r"\startpipeline",
            "BEGIN ISOLATION LEVEL SERIALIZABLE;",
            &format!("SELECT value FROM kv WHERE key IN ({first}, {second});"),
            r"\endpipeline",
            r"\startpipeline",
            &format!("{update} WHERE key IN ({first}, {second});"),
            "COMMIT;",
            r"\endpipeline",
        ]
        .join("\n"),
    };
    let choices = if load == OverviewLoad::Rmw {
        KEYS / 2
    } else {
        KEYS
    };
    format!(
        "\\set first random(0, {choices} - 1)\n\\set second :first + {KEYS} / 2\n{statements}\n"
    )
}

pub(super) async fn run(servers: &ReplicatedPostgres, workload: Workload) -> Result<ClientTotals> {
    let scripts = tempfile::NamedTempFile::new()?;
    fs::write(&scripts, script(workload.load, workload.value_bytes))?;
    let logs = tempfile::tempdir()?;

    let command = |_| {
        let mut command = Command::new(servers.primary.programs().join("pgbench"));
        command.args([
            "--no-vacuum",
            "--protocol=prepared",
            "--max-tries=0",
            "--random-seed=rand",
            "--log",
        ]);
        command.arg(format!("--client={}", workload.clients.callers_each));
        command.arg(format!("--time={}", workload.length.as_secs()));
        command.arg("--file").arg(scripts.path());
        command.arg(servers.primary.url()).current_dir(&logs);
        command
    };
    let (outputs, cpu) = processes::outputs(
        (0..workload.clients.processes).map(command).collect(),
        false,
    )
    .await?;

    let mut reports = Vec::new();
    for log in fs::read_dir(&logs)? {
        reports.push(read_log(&log?.path(), workload.length)?);
    }
    let mut totals = ClientTotals::of(&reports, cpu)?;
    // pgbench's own rate doesn't include the time for connecting.
    totals.ops_per_s = outputs
        .iter()
        .map(|output| rate_in(&String::from_utf8_lossy(output)))
        .sum::<Result<_>>()?;
    Ok(totals)
}

fn rate_in(summary: &str) -> Result<f64> {
    let rate = summary
        .lines()
        .find_map(|line| line.strip_prefix("tps = ")?.split(' ').next());
    Ok(rate.ok_or("pgbench has printed no rate")?.parse()?)
}

/// Reads the log of one process. The third field of a line is a latency, or `failed` if the time was up during its retries.
fn read_log(path: &Path, took: Duration) -> Result<ClientReport> {
    let mut latencies = histogram()?;
    for line in fs::read_to_string(path)?.lines() {
        match line
            .split(' ')
            .nth(2)
            .ok_or("a line of pgbench's log is incomplete")?
        {
            "failed" => {}
            latency_us => latencies.saturating_record(latency_us.parse()?),
        }
    }
    Ok(ClientReport::of(&latencies, took))
}
