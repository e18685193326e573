//! The figures of the section, their ratios, and the targets for these.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use comfy_table::{Table, presets};
use serde_json::{Value, json};

use super::contenders::Contender;
use super::processes::ClientTotals;
use super::{Clients, OverviewLoad};
use crate::report::{Results, median};
use crate::targets::Limit::{self, AtLeast, AtMost};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct OverviewRow {
    pub(super) clients: Clients,
    pub(super) load: OverviewLoad,
    pub(super) contender: Contender,
}

impl fmt::Display for OverviewRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}, {}: {}",
            self.load.name(),
            self.clients,
            self.contender.name()
        )
    }
}

/// One measurement. The CPU times are those for one operation.
#[derive(Clone, Copy)]
pub struct Figures {
    ops_per_s: f64,
    p50_us: f64,
    p99_us: f64,
    client_cpu_us: f64,
    server_cpu_us: f64,
    busiest_cpu_us: f64,
}

impl Figures {
    pub fn new(clients: &ClientTotals, servers: &[Duration]) -> Self {
        let per_op = |time: Duration| time.as_secs_f64() * 1e6 / clients.ops as f64;
        Self {
            ops_per_s: clients.ops_per_s,
            p50_us: clients.p50_us,
            p99_us: clients.p99_us,
            client_cpu_us: per_op(clients.cpu),
            server_cpu_us: per_op(servers.iter().sum()),
            busiest_cpu_us: per_op(servers.iter().copied().max().unwrap_or_default()),
        }
    }
}

/// A figure, with its name in JSON and its heading.
struct Column(&'static str, &'static str, fn(&Figures) -> f64);

const RATE: Column = Column("ops_per_s", "ops/s", |figures| figures.ops_per_s);
const P50: Column = Column("p50_us", "p50 us", |figures| figures.p50_us);
const CLIENT: Column = Column("client_cpu_us", "client CPU us/op", |figures| {
    figures.client_cpu_us
});
const BUSIEST: Column = Column("busiest_cpu_us", "busiest server us/op", |figures| {
    figures.busiest_cpu_us
});
const COLUMNS: [Column; 6] = [
    RATE,
    P50,
    Column("p99_us", "p99 us", |figures| figures.p99_us),
    CLIENT,
    Column("server_cpu_us", "all servers us/op", |figures| {
        figures.server_cpu_us
    }),
    BUSIEST,
];

fn ratio_name(row: OverviewRow, column: &Column, peer: Contender) -> String {
    format!("{row}: {}, ratio to {}", column.1, peer.name())
}

/// Records the measurements of one round of a load, and the ratios between them.
pub fn add_round(results: &mut Results, measured: &[(OverviewRow, Figures)]) {
    for (row, figures) in measured {
        results.overview.0.entry(*row).or_default().push(*figures);
        let peers = measured
            .iter()
            .filter(|(other, _)| row.contender.peers().contains(&other.contender));
        for (peer, theirs) in peers {
            for column in [RATE, P50, CLIENT, BUSIEST] {
                let ratio = column.2(figures) / column.2(theirs);
                results.add_metric(&ratio_name(*row, &column, peer.contender), ratio);
            }
        }
    }
}

/// Returns the names and the limits of the ratios to PostgreSQL that are targets.
pub fn targets(processes: usize) -> Vec<(String, Limit)> {
    use OverviewLoad::{Get, Put, Rmw, Scan};
    let target = |processes, load, column: &Column, limit| {
        let row = OverviewRow {
            clients: Clients::independent(processes),
            load,
            contender: Contender::Kvorum,
        };
        (ratio_name(row, column, Contender::Postgres), limit)
    };
    let mut targets = Vec::new();
    for (load, ratio) in [(Put, 1.4), (Rmw, 1.0), (Get, 0.5), (Scan, 0.6)] {
        targets.push(target(processes, load, &RATE, AtLeast(ratio)));
    }
    targets.extend([Get, Scan].map(|load| target(processes, load, &BUSIEST, AtMost(0.65))));
    targets.extend([Get, Put, Rmw, Scan].map(|load| target(processes, load, &CLIENT, AtMost(2.5))));
    targets.extend([
        target(1, Put, &P50, AtMost(0.85)),
        target(1, Rmw, &P50, AtMost(1.0)),
    ]);
    targets
}

/// The rounds of each row.
#[derive(Default)]
pub struct OverviewTable(BTreeMap<OverviewRow, Vec<Figures>>);

impl OverviewTable {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns each row with the medians of its columns.
    fn medians(&self) -> impl Iterator<Item = (&OverviewRow, [f64; COLUMNS.len()])> {
        self.0.iter().map(|(row, rounds)| {
            (
                row,
                COLUMNS.map(|column| median(rounds.iter().map(column.2)).unwrap_or(f64::NAN)),
            )
        })
    }

    pub fn text(&self) -> String {
        let mut table = Table::new();
        let header = ["op", "clients", "system"]
            .into_iter()
            .chain(COLUMNS.map(|column| column.1));
        table.load_style(presets::ASCII_MARKDOWN).set_header(header);
        for (row, medians) in self.medians() {
            let names = [
                row.load.name().to_owned(),
                row.clients.to_string(),
                row.contender.name().to_owned(),
            ];
            table.add_row(
                names
                    .into_iter()
                    .chain(medians.map(|value| format!("{value:.0}"))),
            );
        }
        table.to_string()
    }

    pub fn json(&self) -> impl Iterator<Item = Value> {
        self.medians().map(|(row, medians)| {
            let mut object = json!({
                "operation": row.load.name(),
                "processes": row.clients.processes,
                "callers_each": row.clients.callers_each,
                "system": row.contender.name(),
            });
            for (column, value) in COLUMNS.iter().zip(medians) {
                object[column.0] = ((value * 10.0).round() / 10.0).into();
            }
            object
        })
    }
}
