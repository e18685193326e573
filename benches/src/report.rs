//! The results of all rounds, as a table and as JSON.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use comfy_table::{Table, presets};
use hdrhistogram::Histogram;
use serde_json::{Value, json};

use crate::costs::Costs;
use crate::load::{self, BenchOperation, Load, Measurement};
use crate::options::BenchOptions;
use crate::procfs::own_cpu_time;
use crate::sections::overview::OverviewTable;
use crate::sections::wide::WideTable;
use crate::servers::Servers;
use crate::system::{ReadTarget, System};
use crate::{KEYS, Result, VALUE_BYTES, pauses};

/// The results of one section.
#[derive(Default)]
pub struct Results {
    cells: BTreeMap<BenchRow, RowStats>,
    peak_memory_kib: BTreeMap<&'static str, u64>,
    /// The results that don't belong to a load, with one value for each round.
    metrics: BTreeMap<String, Vec<f64>>,
    pub overview: OverviewTable,
    pub wide: WideTable,
    pub postgres_version: Option<String>,
}

/// Identifies a row of the results. Rows are sorted by these fields.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct BenchRow {
    pub setup: &'static str,
    pub operation: BenchOperation,
    pub clients: usize,
    pub system: &'static str,
    /// Which replicas served the reads. `None` if the results don't depend on this.
    pub reads: Option<ReadTarget>,
}

impl BenchRow {
    pub fn new(load: &Load, system: &System) -> Self {
        let reads = if load.operation.routes_reads() {
            system.reads()
        } else {
            None
        };
        Self {
            setup: load.setup,
            operation: load.operation,
            clients: load.clients,
            system: system.name(),
            reads,
        }
    }
}

/// The result of measuring one row in one round.
pub struct RoundResult {
    pub measured: Measurement,
    /// The CPU time of all servers.
    pub cpu: Duration,
    /// The CPU time of this process, which generates the load.
    pub client_cpu: Duration,
    /// The leaders of the [hot shard](crate::hot::HotShard) before and after the measurement. Empty for etcd, and if the
    /// load also uses other shards.
    pub leaders: Vec<u64>,
    /// The node that was slow because it was paused repeatedly. `None` if all nodes were healthy.
    pub slow: Option<u64>,
    /// Only the section `scale` measures these.
    pub costs: Option<Costs>,
}

/// The statistics of one row in one round.
#[derive(Clone, Copy, Debug)]
pub struct RoundStats {
    pub ops_per_s: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    pub cpu_us_per_op: f64,
    pub attempts_per_op: f64,
    /// The share of the slowest client in all operations. Not a number if it is unknown.
    pub slowest_share: f64,
    pub errors: u64,
    pub costs: Option<Costs>,
}

/// The statistics of one row over all rounds.
pub struct RowStats {
    latencies: Histogram<u64>,
    attempts: u64,
    errors: u64,
    cpu: Duration,
    client_cpu: Duration,
    per_round: Vec<RoundStats>,
    /// The number of reads that each node served.
    served: BTreeMap<u64, u64>,
    /// All nodes that led the hot shard.
    leaders: BTreeSet<u64>,
    /// All nodes that were paused repeatedly.
    slow: BTreeSet<u64>,
}

/// A node, and its share of the reads in a single [`BenchRow`].
struct NodeShare {
    node: u64,
    share: f64,
    leads: bool,
    is_slow: bool,
}

impl RowStats {
    fn empty() -> Result<Self> {
        Ok(Self {
            latencies: load::histogram()?,
            attempts: 0,
            errors: 0,
            cpu: Duration::ZERO,
            client_cpu: Duration::ZERO,
            per_round: Vec::new(),
            served: BTreeMap::new(),
            leaders: BTreeSet::new(),
            slow: BTreeSet::new(),
        })
    }

    fn add(&mut self, round: RoundResult) -> Result<()> {
        let RoundResult {
            measured,
            cpu,
            client_cpu,
            leaders,
            slow,
            costs,
        } = round;
        self.per_round.push(RoundStats::new(&measured, cpu, costs));
        self.latencies.add(measured.latencies)?;
        self.attempts += measured.attempts;
        self.errors += measured.errors;
        self.cpu += cpu;
        self.client_cpu += client_cpu;
        for (node, reads) in measured.served {
            *self.served.entry(node).or_default() += reads;
        }
        // Show the leaders and the slow nodes even if they served no reads.
        for node in leaders.iter().chain(&slow) {
            self.served.entry(*node).or_default();
        }
        self.leaders.extend(leaders);
        self.slow.extend(slow);
        Ok(())
    }

    /// Returns each node's share of the reads. Empty if the system doesn't report which nodes served the
    /// reads.
    fn shares(&self) -> impl Iterator<Item = NodeShare> {
        let all = self.served.values().sum::<u64>().max(1) as f64;
        self.served.iter().map(move |(node, reads)| NodeShare {
            node: *node,
            share: *reads as f64 / all,
            leads: self.leaders.contains(node),
            is_slow: self.slow.contains(node),
        })
    }

    /// Returns the median rate of the rounds.
    pub fn ops_per_s(&self) -> f64 {
        median(self.per_round.iter().map(|round| round.ops_per_s)).unwrap_or(f64::NAN)
    }

    pub fn rounds(&self) -> &[RoundStats] {
        &self.per_round
    }

    /// Returns the median of each cost, if the section measures costs.
    fn costs(&self) -> Option<Costs> {
        let rounds: Vec<Costs> = self
            .per_round
            .iter()
            .filter_map(|round| round.costs)
            .collect();
        let of = |cost: fn(&Costs) -> Option<f64>| median(rounds.iter().filter_map(cost));
        (!rounds.is_empty()).then(|| Costs {
            busiest_cpu_us: of(|costs| costs.busiest_cpu_us),
            entries: of(|costs| costs.entries),
            messages: of(|costs| costs.messages),
            syncs: of(|costs| costs.syncs),
        })
    }

    fn us_per_op(&self, time: Duration) -> f64 {
        time.as_secs_f64() * 1e6 / self.latencies.len().max(1) as f64
    }

    fn attempts_per_op(&self) -> f64 {
        self.attempts as f64 / self.latencies.len().max(1) as f64
    }

    pub fn quantile(&self, share: f64) -> u64 {
        self.latencies.value_at_quantile(share)
    }

    /// Returns the lowest and the highest rate of any round. A large difference means that other load on the
    /// machine affected the results.
    fn spread(&self) -> (f64, f64) {
        let rates = || self.per_round.iter().map(|round| round.ops_per_s);
        (
            rates().fold(f64::INFINITY, f64::min),
            rates().fold(0.0, f64::max),
        )
    }
}

impl RoundStats {
    fn new(measured: &Measurement, cpu: Duration, costs: Option<Costs>) -> Self {
        let ops = measured.latencies.len();
        Self {
            ops_per_s: measured.ops_per_s(),
            p50_us: measured.latencies.value_at_quantile(0.5) as f64,
            p99_us: measured.latencies.value_at_quantile(0.99) as f64,
            cpu_us_per_op: cpu.as_secs_f64() * 1e6 / ops.max(1) as f64,
            attempts_per_op: measured.attempts as f64 / ops.max(1) as f64,
            slowest_share: measured
                .fewest_client_ops
                .map_or(f64::NAN, |fewest| fewest as f64 / ops.max(1) as f64),
            errors: measured.errors,
            costs,
        }
    }
}

impl Results {
    pub fn is_empty(&self) -> bool {
        self.cells.is_empty() && self.metrics.is_empty() && self.overview.is_empty()
    }

    pub fn add(&mut self, row: BenchRow, round: RoundResult) -> Result<()> {
        let cell = match self.cells.entry(row) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(free) => free.insert(RowStats::empty()?),
        };
        cell.add(round)
    }

    pub fn set_peak_memory(&mut self, system: &'static str, kib: u64) {
        self.peak_memory_kib.insert(system, kib);
    }

    pub fn add_metric(&mut self, name: &str, value: f64) {
        self.metrics.entry(name.to_owned()).or_default().push(value);
    }

    pub fn metric(&self, name: &str) -> &[f64] {
        self.metrics.get(name).map_or(&[], Vec::as_slice)
    }

    pub fn cells(&self) -> impl Iterator<Item = (&BenchRow, &RowStats)> {
        self.cells.iter()
    }

    fn table(&self) -> String {
        let mut table = Table::new();
        table.load_style(presets::ASCII_MARKDOWN).set_header([
            "op",
            "clients",
            "system",
            "reads",
            "ops/s",
            "rounds",
            "p50 us",
            "p95 us",
            "p99 us",
            "CPU us/op",
            "client CPU us/op",
            "attempts/op",
            "errors",
            "served by node",
        ]);
        for (row, cell) in self.cells() {
            let (min, max) = cell.spread();
            let served: Vec<String> = cell.shares().map(|share| share.to_string()).collect();
            table.add_row([
                row.operation.name_in(row.setup),
                row.clients.to_string(),
                row.system.to_owned(),
                row.reads.map(|reads| reads.to_string()).unwrap_or_default(),
                format!("{:.0}", cell.ops_per_s()),
                format!("{min:.0}-{max:.0}"),
                cell.quantile(0.5).to_string(),
                cell.quantile(0.95).to_string(),
                cell.quantile(0.99).to_string(),
                format!("{:.1}", cell.us_per_op(cell.cpu)),
                format!("{:.1}", cell.us_per_op(cell.client_cpu)),
                format!("{:.2}", cell.attempts_per_op()),
                cell.errors.to_string(),
                served.join(", "),
            ]);
        }
        table.to_string()
    }

    fn costs_table(&self) -> Option<String> {
        let mut table = Table::new();
        table.load_style(presets::ASCII_MARKDOWN).set_header([
            "op",
            "clients",
            "system",
            "CPU us/op",
            "busiest node us/op",
            "entries/op",
            "messages/op",
            "syncs/op",
        ]);
        let text = |cost: Option<f64>, decimals: usize| {
            cost.map_or_else(|| "unknown".to_owned(), |cost| format!("{cost:.decimals$}"))
        };
        for (row, cell) in self.cells() {
            let costs = cell.costs()?;
            table.add_row([
                row.operation.name_in(row.setup),
                row.clients.to_string(),
                row.system.to_owned(),
                format!("{:.1}", cell.us_per_op(cell.cpu)),
                text(costs.busiest_cpu_us, 1),
                text(costs.entries, 3),
                text(costs.messages, 3),
                text(costs.syncs, 3),
            ]);
        }
        Some(format!("\n{table}"))
    }

    /// Returns the table of the loads, its explanations, and the other metrics.
    pub fn text(&self) -> String {
        let mut lines = Vec::new();
        if !self.cells.is_empty() {
            lines.push(self.table());
            lines.extend(self.costs_table());
        }
        if !self.overview.is_empty() {
            lines.push(self.overview.text());
        }
        if !self.wide.is_empty() {
            // The table of the targets shows the metrics.
            return self.wide.text();
        }
        if self.cells.keys().any(|row| row.operation.reads_one_shard()) {
            lines.push(format!(
                "one shard: the shard with the most keys; L is its leader. in turn: each read uses the next \
                 node, even if it is slow.\netcd's bounded gets are serializable reads, whose age is not \
                 limited.\none slow node: S is paused for {} ms of every {} ms. The measurement begins some \
                 seconds after the first pause.",
                pauses::PAUSE.as_millis(),
                2 * pauses::PAUSE.as_millis(),
            ));
        }
        for (system, kib) in &self.peak_memory_kib {
            lines.push(format!(
                "peak memory of the largest node of {system}: {} MiB",
                kib.div_ceil(1024)
            ));
        }
        lines.extend(
            self.metrics
                .iter()
                .map(|(name, rounds)| format!("{name}: {rounds:.2?}")),
        );
        lines.join("\n")
    }

    pub fn json(&self, options: &BenchOptions) -> Value {
        let cells: Vec<Value> = self
            .cells()
            .map(|(row, cell)| cell_json(row, cell))
            .chain(self.overview.json())
            .chain(self.wide.json())
            .collect();
        json!({
            "rounds": options.rounds(),
            "round_seconds": options.length().as_secs(),
            "value_bytes": VALUE_BYTES,
            "keys": KEYS,
            "growth_keys": options.growth_keys(),
            "shards": options.shards,
            "fixed_ops_per_s": options.rate,
            "cores": std::thread::available_parallelism().map_or(0, std::num::NonZero::get),
            "peak_memory_kib": self.peak_memory_kib,
            "postgres_version": self.postgres_version,
            "metrics": self.metrics,
            "results": cells,
        })
    }
}

fn cell_json(row: &BenchRow, cell: &RowStats) -> Value {
    let by_round: Vec<f64> = cell.per_round.iter().map(|round| round.ops_per_s).collect();
    let served_by: Vec<Value> = cell
        .shares()
        .map(
            |NodeShare {
                 node,
                 share,
                 leads,
                 is_slow,
             }| {
                json!({ "node": node, "share": share, "leads_the_shard": leads, "slow": is_slow })
            },
        )
        .collect();
    json!({
        "operation": row.operation.name_in(row.setup),
        "clients": row.clients,
        "system": row.system,
        "reads": row.reads.map(|reads| reads.to_string()),
        "ops": cell.latencies.len(),
        "ops_per_s": cell.ops_per_s(),
        "ops_per_s_by_round": by_round,
        "p50_us": cell.quantile(0.5),
        "p95_us": cell.quantile(0.95),
        "p99_us": cell.quantile(0.99),
        "server_cpu_us_per_op": cell.us_per_op(cell.cpu),
        "client_cpu_us_per_op": cell.us_per_op(cell.client_cpu),
        "attempts_per_op": cell.attempts_per_op(),
        "costs_per_op": cell.costs(),
        "errors": cell.errors,
        "served_by": served_by,
    })
}

impl fmt::Display for NodeShare {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let leads = if self.leads { " L" } else { "" };
        let slow = if self.is_slow { " S" } else { "" };
        write!(f, "{}{leads}{slow} {:.1}%", self.node, self.share * 100.0)
    }
}

/// Returns the median. Ignores infinite values and NaN, which result from a division by zero if a system
/// completed no operation in a round.
pub fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut sorted: Vec<f64> = values.filter(|value| value.is_finite()).collect();
    sorted.sort_by(f64::total_cmp);
    let upper = sorted.get(sorted.len() / 2)?;
    let lower = sorted.get((sorted.len() - 1) / 2)?;
    Some(f64::midpoint(*lower, *upper))
}

/// Executes a measurement, and measures the CPU time of the servers and of this process during it.
pub async fn with_cpu_time(
    servers: &Servers,
    measurement: impl Future<Output = Result<Measurement>>,
) -> Result<RoundResult> {
    let servers_before = servers.cpu_time()?;
    let own_before = own_cpu_time()?;
    let measured = measurement.await?;
    let cpu = servers.cpu_time()?.saturating_sub(servers_before);
    let client_cpu = own_cpu_time()?.saturating_sub(own_before);
    Ok(RoundResult {
        measured,
        cpu,
        client_cpu,
        leaders: Vec::new(),
        slow: None,
        costs: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_node_is_shown_even_if_it_served_no_reads() {
        let mut cell = RowStats::empty().expect("valid bounds");
        let latencies = load::histogram().expect("valid bounds");
        let served = [(1, 75), (2, 25)].into();
        let measured = Measurement {
            latencies,
            attempts: 0,
            served,
            fewest_client_ops: None,
            errors: 0,
            took: Duration::from_secs(1),
        };
        let cpu = Duration::ZERO;
        let client_cpu = Duration::ZERO;
        let round = RoundResult {
            measured,
            cpu,
            client_cpu,
            leaders: vec![2, 2],
            slow: Some(3),
            costs: None,
        };
        cell.add(round).expect("same bounds");
        let shares: Vec<String> = cell.shares().map(|share| share.to_string()).collect();
        assert_eq!(shares, ["1 75.0%", "2 L 25.0%", "3 S 0.0%"]);
    }
}
