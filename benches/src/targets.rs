//! The performance targets, compared with the results of a run.
//!
//! Most metrics are computed for each round, and the median of all rounds is compared with the target. For a
//! ratio, both metrics are from the same round, so that other load on the machine affects both of them. Only
//! the CPU time of idle nodes, the memory, and the rows of the section `wide` are measured once.
//!
//! ```text
//! round   etcd    kvorum   ratio
//! 1       5,000   10,000   2.0
//! 2       2,000    8,000   4.0     the machine was busy
//! 3       5,000   11,000   2.2     median: 2.2
//! ```

use comfy_table::{Table, presets};
use serde_json::{Value, json};

use crate::load::BenchOperation::{
    Consume, EmptyCall, Get, Increment, Put, SharedCounter, TxnOneShard, TxnTwoShards,
};
use crate::load::Load;
use crate::metrics::{
    CLIENTS, CUT_LEADER, EVEN_RATE, FAILED_WRITES, FAR, FAR_SHARDED, GROWN, IDLE_PERCENT,
    IMBALANCE_PERCENT, KILLED_LEADER, LOG_MIB, LOST_ROWS, MEMORY_LIMIT_MIB, MEMORY_MIB, MOST_LED,
    NEAR, NEW, RESENT_PERCENT, RESIZE_MEMORY_MIB, STOPPED_LEADER,
};
use crate::options::{BenchOptions, BenchSection, GROWTH_KEYS};
use crate::report::{Results, RoundStats, median};
use crate::sections::{overview, transactions, wide};
use crate::system::{Locking, ReadTarget};
use Limit::{AtLeast, AtMost};

/// The size of the Raft log that docs/architecture/storage.md promises for a node.
const LOG_LIMIT_MIB: f64 = 384.0;

/// One target limits the attempts that a single client needs for this number of transactions with a shared
/// counter. The limit is the same number: except for rounding, every transaction must succeed at the first
/// attempt.
const TRANSACTIONS: f64 = 150.0;

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Limit {
    AtLeast(f64),
    AtMost(f64),
}

type RoundMetric = fn(&RoundStats) -> f64;

const RATE: RoundMetric = |round| round.ops_per_s;
const CPU: RoundMetric = |round| round.cpu_us_per_op;
const BUSIEST_CPU: RoundMetric = |round| {
    round
        .costs
        .and_then(|costs| costs.busiest_cpu_us)
        .unwrap_or(f64::NAN)
};
const P99_MS: RoundMetric = |round| round.p99_us / 1000.0;

/// How the value of a target is computed in each round.
#[derive(Debug)]
enum TargetSource {
    /// A metric of kvorum under a load.
    Own(RoundMetric, Load),
    /// A metric of kvorum under the first load, divided by that of the named system under the second load.
    Ratio(RoundMetric, Load, &'static str, Load),
    /// The name of a metric in [`Results::metric`].
    Named(String),
}

/// A target and the result that belongs to it.
#[derive(Debug)]
pub struct Target {
    name: String,
    limit: Limit,
    source: TargetSource,
    result: Option<TargetResult>,
}

#[derive(Clone, Copy, PartialEq, Debug)]
struct TargetResult {
    value: f64,
    rounds: usize,
    /// The number of failed operations, on both sides of a ratio.
    errors: u64,
}

impl Target {
    fn new(name: impl Into<String>, limit: Limit, source: TargetSource) -> Self {
        Self {
            name: name.into(),
            limit,
            source,
            result: None,
        }
    }

    fn named(name: &str, limit: Limit) -> Self {
        Self::new(name, limit, TargetSource::Named(name.to_owned()))
    }

    /// Returns a target for the ratio between kvorum and `system` under the same load.
    fn against(
        system: &'static str,
        name: &str,
        metric: RoundMetric,
        load: Load,
        limit: Limit,
    ) -> Self {
        let name = format!("{name}, {}, ratio to {system}", load.clients_text());
        Self::new(
            name,
            limit,
            TargetSource::Ratio(metric, load.clone(), system, load),
        )
    }

    /// Returns whether the target is computed from the load or the metric with this name.
    #[cfg(test)]
    pub fn needs(&self, name: &str) -> bool {
        match &self.source {
            TargetSource::Own(_, load) => load.name() == name,
            TargetSource::Ratio(_, own, _, other) => own.name() == name || other.name() == name,
            TargetSource::Named(metric) => *metric == name,
        }
    }

    /// Returns `None` if the target was not measured. A target is not met if an operation has failed.
    fn is_met(&self) -> Option<bool> {
        let TargetResult { value, errors, .. } = self.result?;
        let within_limit = match self.limit {
            AtLeast(limit) => value >= limit,
            AtMost(limit) => value <= limit,
        };
        Some(within_limit && errors == 0)
    }

    fn limit_text(&self) -> String {
        match self.limit {
            AtLeast(limit) => format!("at least {limit}"),
            AtMost(limit) => format!("at most {limit}"),
        }
    }

    fn result_text(&self) -> String {
        match self.result {
            None => "not measured".to_owned(),
            Some(TargetResult {
                value, errors: 0, ..
            }) => short(value),
            Some(TargetResult { value, errors, .. }) => {
                format!("{}, {errors} failed operations", short(value))
            }
        }
    }
}

/// Formats a number with at most three decimals.
pub fn short(value: f64) -> String {
    match value {
        100.0.. => format!("{value:.0}"),
        10.0.. => format!("{value:.1}"),
        1.0.. => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

/// Returns the targets of a section, without results.
pub fn of(section: BenchSection, options: &BenchOptions) -> Vec<Target> {
    match section {
        BenchSection::Operations => operation_targets(),
        BenchSection::EtcdApi => etcd_api_targets(),
        BenchSection::Overview => {
            let limits = overview::targets(options.processes.into());
            limits
                .iter()
                .map(|(name, limit)| Target::named(name, *limit))
                .collect()
        }
        BenchSection::Scale => scale_targets(options),
        BenchSection::Resize => resize_targets(options.grown_mib),
        BenchSection::Delay => delay_targets(),
        BenchSection::Growth => growth_targets(options.growth_keys()),
        BenchSection::Failover => vec![
            Target::named(KILLED_LEADER.ratio, AtMost(0.25)),
            Target::named(STOPPED_LEADER.ratio, AtMost(1.0)),
            Target::named(CUT_LEADER.ratio, AtMost(1.0)),
        ],
        BenchSection::Transactions => {
            let target =
                |goal: &transactions::Goal| Target::named(&goal.name(), AtMost(goal.limit));
            transactions::GOALS.iter().map(target).collect()
        }
        BenchSection::Wide => {
            let limits = wide::targets().into_iter();
            limits
                .map(|(name, limit)| Target::named(&name, limit))
                .collect()
        }
        BenchSection::Curve | BenchSection::Ycsb | BenchSection::Tpcc | BenchSection::FixedRate => {
            Vec::new()
        }
    }
}

fn operation_targets() -> Vec<Target> {
    let etcd = |name, metric: RoundMetric, operation, clients, limit| {
        Target::against("etcd", name, metric, Load::new(operation, clients), limit)
    };
    let own = |name: &str, metric: RoundMetric, operation, clients, limit| {
        let load = Load::new(operation, clients);
        Target::new(
            format!("{name}, {}", load.clients_text()),
            limit,
            TargetSource::Own(metric, load),
        )
    };
    let attempts: RoundMetric = |round| (round.attempts_per_op * TRANSACTIONS).round();
    let [optimistic, locking] = [Locking::Never, Locking::Explicit].map(Increment);
    vec![
        etcd("puts", RATE, Put, 256, AtLeast(5.0)),
        etcd("server CPU time of a put", CPU, Put, 256, AtMost(0.17)),
        etcd(
            "transactions of two puts",
            RATE,
            TxnTwoShards,
            64,
            AtLeast(4.0),
        ),
        Target::against(
            "empty calls",
            "linearizable gets",
            RATE,
            Load::new(Get, 64),
            AtLeast(0.75),
        ),
        etcd(
            "p50 latency of a put",
            |round: &RoundStats| round.p50_us,
            Put,
            1,
            AtMost(0.7),
        ),
        own(
            "transactions per second with a shared counter",
            RATE,
            SharedCounter,
            200,
            AtLeast(2000.0),
        ),
        own(
            "attempts for 150 transactions with a shared counter",
            attempts,
            SharedCounter,
            1,
            AtMost(TRANSACTIONS),
        ),
        Target::new(
            "locking reads of one key, 64 clients, ratio to optimistic transactions",
            AtLeast(2.0),
            TargetSource::Ratio(
                RATE,
                Load::new(locking, 64),
                "kvorum",
                Load::new(optimistic, 64),
            ),
        ),
        own(
            "locking reads of one key: ratio of p99 to p50",
            |round: &RoundStats| round.p99_us / round.p50_us,
            locking,
            64,
            AtMost(3.0),
        ),
        own(
            "locking reads of one key: ratio of the slowest client to the average",
            |round: &RoundStats| round.slowest_share * 64.0,
            locking,
            64,
            AtLeast(0.8),
        ),
        own(
            "p99 delay of changes to a consumer in ms",
            P99_MS,
            Consume(1),
            64,
            AtMost(5.0),
        ),
        Target::named(IDLE_PERCENT, AtMost(1.0)),
    ]
}

fn etcd_api_targets() -> Vec<Target> {
    let etcd = |name: &str, metric: RoundMetric, operation, clients, limit| {
        Target::against(
            "etcd",
            &format!("etcd's API: {name}"),
            metric,
            Load::new(operation, clients),
            limit,
        )
    };
    let mut targets = vec![etcd(
        "server CPU time of a put",
        CPU,
        Put,
        256,
        AtMost(0.35),
    )];
    for clients in [64, 256] {
        let to_empty = TargetSource::Ratio(
            RATE,
            Load::new(Get, clients),
            "kvorum",
            Load::new(EmptyCall, clients),
        );
        targets.extend([
            etcd("gets", RATE, Get, clients, AtLeast(2.0)),
            Target::new(
                format!("etcd's API: gets, {clients} clients, ratio to empty calls"),
                AtLeast(0.8),
                to_empty,
            ),
            etcd("p99 of puts", P99_MS, Put, clients, AtMost(1.0)),
            etcd("p99 of gets", P99_MS, Get, clients, AtMost(1.0)),
        ]);
    }
    targets
}

fn delay_targets() -> Vec<Target> {
    let etcd = |setup: &'static str, name: &str, metric: RoundMetric, operation, clients, limit| {
        let load = Load {
            setup,
            ..Load::new(operation, clients)
        };
        Target::against(
            "etcd",
            &format!("round trip of {setup}: {name}"),
            metric,
            load,
            limit,
        )
    };
    vec![
        etcd(NEAR, "puts", RATE, Put, 3, AtLeast(1.1)),
        etcd(NEAR, "puts", RATE, Put, 64, AtLeast(2.0)),
        etcd(FAR, "puts", RATE, Put, 64, AtLeast(1.1)),
        etcd(FAR, "p99 of puts", P99_MS, Put, 64, AtMost(0.9)),
        etcd(FAR_SHARDED, "puts", RATE, Put, 64, AtLeast(0.9)),
        etcd(
            FAR_SHARDED,
            "two-key transactions",
            RATE,
            TxnTwoShards,
            3,
            AtLeast(0.6),
        ),
    ]
}

fn scale_targets(options: &BenchOptions) -> Vec<Target> {
    let on = |setup: &'static str, operation, clients| Load {
        setup,
        ..Load::new(operation, clients)
    };
    let ratio = |name: &str, metric: RoundMetric, own: Load, other: Load, limit: f64| {
        let name = format!("{name}, {}, ratio to {}", own.clients_text(), other.setup);
        Target::new(
            name,
            AtMost(limit),
            TargetSource::Ratio(metric, own, "kvorum", other),
        )
    };
    let cpu = |system: &'static str, name: &str, load: Load, limit: f64| {
        let name = format!("{}: CPU time of a {name}", load.setup);
        Target::against(system, &name, CPU, load, AtMost(limit))
    };
    let busiest = |name: &str, operation, clients, limit| {
        let name = format!("9x9: busiest node's CPU time for a {name}");
        ratio(
            &name,
            BUSIEST_CPU,
            on("9x9", operation, clients),
            on("3x3", operation, clients),
            limit,
        )
    };
    let at_rate = format!("put at {} per second", options.rate);
    let two_shards = "3x3: CPU time of a transaction over two shards";
    vec![
        ratio(
            two_shards,
            CPU,
            on("3x3", TxnTwoShards, 64),
            on("3x1", TxnOneShard, 64),
            2.0,
        ),
        busiest("put", Put, 4096, 0.4),
        busiest("transaction", TxnTwoShards, 1024, 0.5),
        cpu("etcd", &at_rate, on(EVEN_RATE, Put, 256), 0.45),
        cpu("etcd", &at_rate, on("3x1, independent", Put, 256), 0.45),
    ]
}

fn resize_targets(mib: Option<u64>) -> Vec<Target> {
    let [grown, new] = [GROWN, NEW].map(|setup| Load {
        setup,
        ..Load::new(Put, CLIENTS)
    });
    let name = format!(
        "CPU time of a put, {}, ratio to a new cluster",
        grown.clients_text()
    );
    let mut targets = vec![
        Target::new(
            name,
            AtMost(1.3),
            TargetSource::Ratio(CPU, grown, "kvorum", new),
        ),
        Target::named(FAILED_WRITES, AtMost(0.0)),
        Target::named(LOST_ROWS, AtMost(0.0)),
        Target::named(MEMORY_MIB, AtMost(f64::from(RESIZE_MEMORY_MIB))),
        Target::named(RESENT_PERCENT, AtMost(10.0)),
    ];
    targets.extend(IMBALANCE_PERCENT.map(|name| Target::named(name, AtMost(20.0))));
    targets.extend(MOST_LED.map(|name| Target::named(name, AtMost(4.0))));
    let size = match mib {
        None | Some(6144) => "6 GiB".to_owned(),
        Some(mib) => format!("{mib} MiB, not 6 GiB"),
    };
    targets
        .into_iter()
        .map(|target| Target {
            name: format!("{size}: {}", target.name),
            ..target
        })
        .collect()
}

fn growth_targets(keys: u64) -> Vec<Target> {
    let size = if keys == GROWTH_KEYS {
        "8 million keys".to_owned()
    } else {
        format!("{keys} keys, not 8 million")
    };
    let targets = [
        Target::named(LOG_MIB, AtMost(LOG_LIMIT_MIB)),
        Target::named(MEMORY_MIB, AtMost(f64::from(MEMORY_LIMIT_MIB))),
    ];
    targets
        .into_iter()
        .map(|target| Target {
            name: format!("{size}: {}", target.name),
            ..target
        })
        .collect()
}

/// Returns the targets of a section with their results. With `--only`, omits those that were not measured.
pub fn compare(section: BenchSection, options: &BenchOptions, results: &Results) -> Vec<Target> {
    let targets = of(section, options).into_iter();
    let compared = targets.map(|target| Target {
        result: target.source.result(results),
        ..target
    });
    compared
        .filter(|target| options.only.is_empty() || target.result.is_some())
        .collect()
}

impl TargetSource {
    fn result(&self, results: &Results) -> Option<TargetResult> {
        let values: Vec<(f64, u64)> = match self {
            Self::Own(metric, load) => rounds(results, "kvorum", load)
                .iter()
                .map(|round| (metric(round), round.errors))
                .collect(),
            Self::Ratio(metric, own, system, other) => {
                let pairs = rounds(results, "kvorum", own)
                    .iter()
                    .zip(rounds(results, system, other));
                pairs
                    .map(|(own, other)| (metric(own) / metric(other), own.errors + other.errors))
                    .collect()
            }
            Self::Named(name) => results
                .metric(name)
                .iter()
                .map(|value| (*value, 0))
                .collect(),
        };
        Some(TargetResult {
            value: median(values.iter().map(|(value, _)| *value))?,
            rounds: values.len(),
            errors: values.iter().map(|(_, errors)| errors).sum(),
        })
    }
}

/// Returns the measured rounds of a load. If it has a row for each [`ReadTarget`], they are those of
/// [`ReadTarget::Leader`].
fn rounds<'a>(results: &'a Results, system: &str, load: &Load) -> &'a [RoundStats] {
    let found = results.cells().find(|(row, _)| {
        (row.system, row.setup, row.operation, row.clients)
            == (system, load.setup, load.operation, load.clients)
            && row.reads.is_none_or(|reads| reads == ReadTarget::Leader)
    });
    found.map_or(&[], |(_, cell)| cell.rounds())
}

pub fn table(targets: &[Target]) -> String {
    let mut table = Table::new();
    table
        .load_style(presets::ASCII_MARKDOWN)
        .set_header(["", "target", "measured", "rounds", "met"]);
    for target in targets {
        let met = match target.is_met() {
            Some(true) => "yes",
            Some(false) => "no",
            None => "",
        };
        let rounds = target
            .result
            .map(|result| result.rounds.to_string())
            .unwrap_or_default();
        table.add_row([
            target.name.as_str(),
            &target.limit_text(),
            &target.result_text(),
            &rounds,
            met,
        ]);
    }
    table.to_string()
}

pub fn json(targets: &[Target]) -> Vec<Value> {
    let json = |target: &Target| {
        json!({
            "name": target.name,
            "target": target.limit_text(),
            "measured": target.result.map(|result| result.value),
            "errors": target.result.map(|result| result.errors),
            "met": target.is_met(),
        })
    };
    targets.iter().map(json).collect()
}

/// Returns an error that lists all targets that are not met, or were not measured.
pub fn check(targets: &[Target]) -> Result<(), String> {
    let missed: Vec<String> = targets
        .iter()
        .filter(|target| target.is_met() != Some(true))
        .map(|target| {
            format!(
                "\n  {}: {}, target: {}",
                target.name,
                target.result_text(),
                target.limit_text()
            )
        })
        .collect();
    if missed.is_empty() {
        return Ok(());
    }
    Err(format!(
        "{} of {} targets are not met:{}",
        missed.len(),
        targets.len(),
        missed.concat()
    ))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::load::{self, BenchOperation};
    use crate::report::{BenchRow, RoundResult};

    fn all(options: &[&str], results: &Results) -> Vec<Target> {
        let options = crate::tests::parse(options).expect("valid options").options;
        options
            .sections()
            .iter()
            .flat_map(|section| compare(*section, &options, results))
            .collect()
    }

    /// Adds one round for each element of `ops_per_s`. Each operation takes 1 ms, and 10 us of CPU time.
    fn add(
        results: &mut Results,
        system: &'static str,
        (operation, clients): (BenchOperation, usize),
        ops_per_s: &[u64],
        errors: u64,
    ) {
        for ops in ops_per_s {
            let mut measured = load::new_measurement().expect("valid bounds");
            measured
                .latencies
                .record_n(1000, *ops)
                .expect("within bounds");
            measured.attempts = *ops;
            measured.errors = errors;
            measured.took = Duration::from_secs(1);
            let cpu = Duration::from_micros(10 * ops);
            let round = RoundResult {
                measured,
                cpu,
                client_cpu: Duration::ZERO,
                leaders: Vec::new(),
                slow: None,
                costs: None,
            };
            let reads = (operation == BenchOperation::Get).then_some(ReadTarget::Leader);
            results
                .add(
                    BenchRow {
                        setup: "",
                        operation,
                        clients,
                        system,
                        reads,
                    },
                    round,
                )
                .expect("same bounds");
        }
    }

    fn find(results: &Results, name: &str) -> Target {
        let found = all(&[], results)
            .into_iter()
            .find(|target| target.name == name);
        found.unwrap_or_else(|| panic!("no target {name:?}"))
    }

    #[test]
    fn a_ratio_is_the_median_of_the_ratios_within_each_round() {
        let mut results = Results::default();
        let puts = (Put, 256);
        add(&mut results, "etcd", puts, &[5000, 2000, 5000], 0);
        add(&mut results, "kvorum", puts, &[10_000, 8000, 11_000], 0);
        let target = find(&results, "puts, 256 clients, ratio to etcd");
        assert_eq!(
            target.result,
            Some(TargetResult {
                value: 2.2,
                rounds: 3,
                errors: 0
            })
        );
        assert_eq!(target.is_met(), Some(false));
    }

    #[test]
    fn a_ratio_needs_both_systems() {
        let mut results = Results::default();
        let gets = (BenchOperation::Get, 64);
        add(&mut results, "kvorum", gets, &[100], 0);
        assert_eq!(
            find(
                &results,
                "linearizable gets, 64 clients, ratio to empty calls"
            )
            .result,
            None
        );
        add(&mut results, "empty calls", gets, &[10], 0);
        assert_eq!(
            find(
                &results,
                "linearizable gets, 64 clients, ratio to empty calls"
            )
            .is_met(),
            Some(true)
        );
    }

    #[test]
    fn a_target_is_not_met_if_operations_have_failed() {
        let name = "transactions per second with a shared counter, 200 clients";
        for (errors, met) in [(0, true), (1, false)] {
            let mut results = Results::default();
            add(
                &mut results,
                "kvorum",
                (BenchOperation::SharedCounter, 200),
                &[2500],
                errors,
            );
            let target = find(&results, name);
            assert_eq!(target.is_met(), Some(met), "{target:?}");
        }
    }

    #[test]
    fn metrics_are_converted_to_the_unit_of_their_target() {
        let mut results = Results::default();
        add(
            &mut results,
            "kvorum",
            (BenchOperation::SharedCounter, 1),
            &[300],
            0,
        );
        add(
            &mut results,
            "kvorum",
            (BenchOperation::Consume(1), 64),
            &[300],
            0,
        );
        results.add_metric(MEMORY_MIB, 340.0);
        for (name, measured) in [
            (
                "attempts for 150 transactions with a shared counter, 1 client",
                "150",
            ),
            (
                "p99 delay of changes to a consumer in ms, 64 clients",
                "1.00",
            ),
            ("8 million keys: peak memory, MiB", "340"),
        ] {
            assert_eq!(find(&results, name).result_text(), measured, "{name}");
        }
    }

    #[test]
    fn the_check_lists_missed_targets() {
        let target = |name, measured: Option<f64>| {
            let result = measured.map(|value| TargetResult {
                value,
                rounds: 1,
                errors: 0,
            });
            Target {
                result,
                ..Target::named(name, AtLeast(5.0))
            }
        };
        let targets = [
            target("fast", Some(5.0)),
            target("slow", Some(2.5)),
            target("unknown", None),
        ];
        assert_eq!(
            check(&targets),
            Err("2 of 3 targets are not met:\n  slow: 2.50, target: at least 5\n  unknown: not measured, \
                 target: at least 5"
                .to_owned())
        );
        assert_eq!(check(&targets[..1]), Ok(()));
    }

    #[test]
    fn unmeasured_targets_are_listed_unless_loads_are_selected_by_name() {
        assert!(all(&[], &Results::default()).len() > 40);
        assert!(all(&["--only", "put"], &Results::default()).is_empty());
    }

    #[test]
    fn the_median_of_an_even_number_of_values_is_their_middle() {
        assert_eq!(median([4.0, 1.0, 3.0, 2.0].into_iter()), Some(2.5));
        assert_eq!(median([3.0, f64::INFINITY].into_iter()), Some(3.0));
        assert_eq!(median(std::iter::empty()), None);
    }
}
