//! The section `overview`, which is the chart of the README: the same loads on kvorum, PostgreSQL and etcd.
//!
//! The clients are separate processes, as the workers of an application are. A *contender* is a cluster together with a
//! kind of client. The contenders take turns in each round, so a ratio compares two measurements of the same minute.

mod contenders;
pub mod grpc_client;
mod pgbench;
mod processes;
mod report;
pub mod sharded_postgres;

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;

use crate::Result;
use crate::options::{BenchOptions, BenchSection};
use crate::report::Results;
use contenders::{Clusters, Contender};
use report::Figures;
pub use report::{OverviewRow, OverviewTable, targets};

const KEYS: u64 = 100_000;
const SCANNED_ROWS: u64 = 100;
/// The number of callers that share one process.
const SHARING_CALLERS: usize = 256;

/// The names are those of `kvorum bench`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum)]
pub enum OverviewLoad {
    Get,
    Put,
    /// A serializable transaction that reads two keys, and writes both. They are half of all keys apart.
    Rmw,
    Scan,
}

impl OverviewLoad {
    fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
            Self::Rmw => "rmw",
            Self::Scan => "scan",
        }
    }
}

/// How the callers are divided among processes. Each caller runs one operation at a time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Clients {
    processes: usize,
    callers_each: usize,
}

impl Clients {
    const fn independent(processes: usize) -> Self {
        Self {
            processes,
            callers_each: 1,
        }
    }
}

impl fmt::Display for Clients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.processes, self.callers_each) {
            (1, 1) => write!(f, "1 client"),
            (1, callers) => write!(f, "{callers} callers in 1 process"),
            (processes, _) => write!(f, "{processes} processes"),
        }
    }
}

/// What the client processes of one measurement do.
#[derive(Clone, Copy)]
struct Workload {
    load: OverviewLoad,
    clients: Clients,
    length: Duration,
    value_bytes: usize,
}

pub async fn run(options: &BenchOptions, results: &mut Results) -> Result<()> {
    let sharing = Clients {
        processes: 1,
        callers_each: SHARING_CALLERS,
    };
    let all_clients = [
        Clients::independent(options.processes.into()),
        Clients::independent(1),
        sharing,
    ];

    let mut clusters = Clusters::new(options);
    for clients in all_clients {
        // PostgreSQL needs about a second to start a process for each of the sharing callers.
        let seconds = options.length().as_secs();
        let seconds = if clients == sharing {
            seconds
        } else {
            seconds.div_ceil(2)
        };
        for &load in OverviewLoad::value_variants() {
            let mut rows = Contender::available(options)
                .filter(|contender| contender.runs(load))
                .map(|contender| OverviewRow {
                    clients,
                    load,
                    contender,
                })
                .collect::<Vec<_>>();
            rows.retain(|row| options.selects(BenchSection::Overview, &row.to_string()));
            let workload = Workload {
                load,
                clients,
                length: Duration::from_secs(seconds),
                value_bytes: options.value_bytes as usize,
            };
            measure_rounds(&mut clusters, &rows, workload, options, results).await?;
        }
    }
    results.postgres_version = clusters.postgres_version();
    Ok(())
}

async fn measure_rounds(
    clusters: &mut Clusters<'_>,
    rows: &[OverviewRow],
    workload: Workload,
    options: &BenchOptions,
    results: &mut Results,
) -> Result<()> {
    for row in rows {
        clusters.start(row.contender).await?;
    }
    for round in 1..=options.rounds() {
        let mut measured: Vec<(OverviewRow, Figures)> = Vec::new();
        for row in rows {
            eprintln!("round {round} of {}: {row}", options.rounds());
            let figures = clusters.measure(row.contender, workload).await;
            measured.push((*row, figures.map_err(|error| format!("{row}: {error}"))?));
        }
        report::add_round(results, &measured);
    }
    Ok(())
}
