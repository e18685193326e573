//! The ratios of each row, their limits, and the printed table.

use std::time::Duration;

use comfy_table::{Table, presets};
use serde::Serialize;
use serde_json::{Value, json};

use super::cpu_clock::TICK_ERROR;
use super::interfaces::Interface;
use super::row::{Reference, Row};
use super::rows;
use super::trial::{MEMORY_MIB, Sample};
use crate::targets::Limit::{self, AtLeast, AtMost};
use crate::targets::short;

type Figure = fn(&Outcome) -> Option<f64>;

/// The limits for every row. The target is the largest figure of any row.
const LIMITS: [(&str, Figure, f64); 3] = [
    (
        "worst row: CPU time at 10 N, ratio to N",
        Outcome::growth,
        13.0,
    ),
    (
        "worst row: peak memory, MiB",
        Outcome::memory_mib,
        MEMORY_MIB as f64,
    ),
    (
        "worst row: small client's p99, ratio to saturating puts",
        Outcome::p99_ratio,
        5.0,
    ),
];
const FAILED_ROWS: &str = "rows that failed or timed out";
const SKIPPED_ROWS: &str = "rows that were not measured";

#[derive(Serialize, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Problem {
    Failed(String),
    NotMeasured(String),
}

/// The results of a row through one interface.
#[derive(Default, Serialize)]
pub struct Outcome {
    pub name: String,
    pub small: Option<Sample>,
    pub large: Option<Sample>,
    pub saturated_p99_us: Option<u64>,
    pub problem: Option<Problem>,
    #[serde(skip)]
    pub postgres_time: Option<Duration>,
    #[serde(skip)]
    comparison: Option<(Reference, Limit)>,
    #[serde(skip)]
    reference_row: Option<String>,
}

impl Outcome {
    pub fn new(row: &Row, interface: Interface) -> Self {
        Self {
            name: interface.label(row.name),
            comparison: row.comparison,
            reference_row: row.reference_row(interface),
            ..Self::default()
        }
    }

    /// Returns the ratio of the nodes' CPU times, or that of the nodes and clients together if it is larger.
    fn growth(&self) -> Option<f64> {
        let (small, large) = self.small.zip(self.large)?;
        let total = |sample: Sample| sample.node_cpu_s + sample.client_cpu_s;
        let with_clients = total(large) / (total(small) + TICK_ERROR.as_secs_f64());
        Some(with_clients.max(large.node_cpu_s / small.node_cpu_s))
    }

    fn memory_mib(&self) -> Option<f64> {
        let samples = self.small.iter().chain(&self.large);
        samples.map(|sample| sample.memory_mib).reduce(f64::max)
    }

    fn p99_ratio(&self) -> Option<f64> {
        Some(self.large?.p99_us as f64 / self.saturated_p99_us? as f64)
    }

    /// Returns the name and the limit of the row's own ratio.
    fn target(&self) -> Option<(String, Limit)> {
        let (reference, limit) = self.comparison?;
        let ratio = match reference {
            Reference::CpuOf(row) | Reference::CpuOfRust(row) => {
                format!("CPU time, ratio to \"{row}\"")
            }
            Reference::RateOf(row) => format!("rate, ratio to \"{row}\""),
            Reference::Postgres(statement) => {
                format!(
                    "rate, ratio to PostgreSQL's {}",
                    format!("{statement:?}").to_uppercase()
                )
            }
            Reference::Own(name) => name.to_owned(),
        };
        Some((format!("{}: {ratio}", self.name), limit))
    }
}

/// Returns the names and the limits of the section's targets.
pub fn targets() -> Vec<(String, Limit)> {
    let mut targets = Vec::from(LIMITS.map(|(name, _, limit)| (name.to_owned(), AtMost(limit))));
    targets.extend([FAILED_ROWS, SKIPPED_ROWS].map(|name| (name.to_owned(), AtMost(0.0))));
    for row in rows::all() {
        let outcomes = row
            .interfaces
            .iter()
            .map(|interface| Outcome::new(&row, *interface));
        targets.extend(outcomes.filter_map(|outcome| outcome.target()));
    }
    targets
}

#[derive(Default)]
pub struct WideTable(Vec<Outcome>);

impl WideTable {
    pub fn add(&mut self, outcome: Outcome) {
        self.0.push(outcome);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn own_ratio(&self, outcome: &Outcome) -> Option<f64> {
        let own = outcome.large?;
        let ratio_of = |figure: fn(Sample) -> f64| {
            let name = outcome.reference_row.as_ref()?;
            let other = self.0.iter().find(|other| other.name == *name)?.large?;
            Some(figure(own) / figure(other))
        };
        match outcome.comparison?.0 {
            Reference::CpuOf(_) | Reference::CpuOfRust(_) => ratio_of(node_us),
            Reference::RateOf(_) => ratio_of(rate),
            Reference::Postgres(_) => Some(outcome.postgres_time?.as_secs_f64() / own.seconds),
            Reference::Own(_) => own.own_ratio,
        }
    }

    /// Returns the largest factor by which a figure of the row exceeds its limit. Below 1, the row meets all limits.
    fn excess(&self, outcome: &Outcome) -> f64 {
        if let Some(Problem::Failed(_)) = outcome.problem {
            return f64::INFINITY;
        }
        let common = LIMITS
            .iter()
            .filter_map(|(_, figure, limit)| Some(figure(outcome)? / limit));
        let own = self.own_ratio(outcome).zip(outcome.comparison);
        let own = own.map(|(ratio, (_, limit))| match limit {
            AtMost(limit) => ratio / limit,
            AtLeast(limit) => limit / ratio,
        });
        common.chain(own).fold(0.0, f64::max)
    }

    fn worst_first(&self) -> Vec<&Outcome> {
        let mut outcomes = Vec::from_iter(&self.0);
        outcomes.sort_by(|left, right| self.excess(right).total_cmp(&self.excess(left)));
        outcomes
    }

    /// Returns the measured values of [`targets`].
    pub fn metrics(&self) -> Vec<(String, f64)> {
        let mut metrics = Vec::new();
        for (name, figure, _) in LIMITS {
            let worst = self.0.iter().filter_map(figure).reduce(f64::max);
            metrics.extend(worst.map(|worst| (name.to_owned(), worst)));
        }
        if !self.is_empty() {
            let problems = self.0.iter().filter_map(|outcome| outcome.problem.as_ref());
            let (failed, skipped): (Vec<_>, Vec<_>) =
                problems.partition(|problem| matches!(problem, Problem::Failed(_)));
            metrics.push((FAILED_ROWS.to_owned(), failed.len() as f64));
            metrics.push((SKIPPED_ROWS.to_owned(), skipped.len() as f64));
        }
        let own = |outcome: &Outcome| Some((outcome.target()?.0, self.own_ratio(outcome)?));
        metrics.extend(self.0.iter().filter_map(own));
        metrics
    }

    pub fn text(&self) -> String {
        let mut table = Table::new();
        table.load_style(presets::ASCII_MARKDOWN).set_header([
            "row",
            "excess",
            "N",
            "us/item, N",
            "us/item, 10 N",
            "growth",
            "client us/item",
            "items/s",
            "MiB",
            "p99 ms",
            "p99 ratio",
            "own ratio",
        ]);
        let mut notes = String::new();
        for outcome in self.worst_first() {
            let Outcome {
                name, small, large, ..
            } = outcome;
            let verdict = match &outcome.problem {
                None => short(self.excess(outcome)),
                Some(Problem::Failed(reason)) => {
                    notes += &format!("\n{name} has failed: {reason}");
                    "FAILED".to_owned()
                }
                Some(Problem::NotMeasured(reason)) => {
                    notes += &format!("\n{name} was not measured: {reason}");
                    "not measured".to_owned()
                }
            };
            let size = small
                .map(|sample| sample.items.to_string())
                .unwrap_or_default();
            let figures = [
                small.map(node_us),
                large.map(node_us),
                outcome.growth(),
                large.map(|sample| sample.client_cpu_s * 1e6 / sample.items as f64),
                large.map(rate),
                outcome.memory_mib(),
                large.map(|sample| sample.p99_us as f64 / 1000.0),
                outcome.p99_ratio(),
                self.own_ratio(outcome),
            ];
            let figures = figures.map(|figure| figure.map(short).unwrap_or_default());
            table.add_row([name.clone(), verdict, size].into_iter().chain(figures));
        }
        format!("{table}{notes}")
    }

    pub fn json(&self) -> impl Iterator<Item = Value> {
        self.worst_first().into_iter().map(|outcome| {
            let mut json = json!(outcome);
            json["excess"] = self.excess(outcome).into();
            json["growth"] = outcome.growth().into();
            json["own_ratio"] = self.own_ratio(outcome).into();
            json
        })
    }
}

/// Returns the nodes' CPU time for one item, in microseconds.
fn node_us(sample: Sample) -> f64 {
    sample.node_cpu_s * 1e6 / sample.items as f64
}

fn rate(sample: Sample) -> f64 {
    sample.items as f64 / sample.seconds
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(name: &str, cpu_s: [f64; 2]) -> Outcome {
        let [small, large] = cpu_s.map(|node_cpu_s| {
            Some(Sample {
                items: 1,
                node_cpu_s,
                ..Sample::default()
            })
        });
        Outcome {
            name: name.to_owned(),
            small,
            large,
            ..Outcome::default()
        }
    }

    #[test]
    fn rows_are_sorted_by_the_limit_that_they_exceed_most() {
        let table = WideTable(vec![
            Outcome {
                problem: Some(Problem::NotMeasured(String::new())),
                name: "skipped".to_owned(),
                ..Outcome::default()
            },
            outcome("linear", [1.0, 10.0]),
            outcome("quadratic", [1.0, 100.0]),
            Outcome {
                comparison: Some((Reference::CpuOf("linear"), AtMost(2.0))),
                reference_row: Some("linear".to_owned()),
                ..outcome("costly", [6.0, 60.0])
            },
            Outcome {
                problem: Some(Problem::Failed(String::new())),
                ..outcome("failed", [1.0, 1.0])
            },
        ]);
        let names = Vec::from_iter(
            table
                .worst_first()
                .into_iter()
                .map(|outcome| outcome.name.as_str()),
        );
        assert_eq!(
            names,
            ["failed", "quadratic", "costly", "linear", "skipped"]
        );
        let values = Vec::from_iter(table.metrics().into_iter().map(|(_, value)| value));
        assert_eq!(values, [100.0, 0.0, 1.0, 1.0, 6.0]);
    }
}
