//! The totals of many runs, including the faults and steps that no run has reached.

use std::collections::BTreeMap;
use std::fmt;

use comfy_table::{Table, presets};
use kvorum_jepsen::check::Validity;
use kvorum_jepsen::workload::WorkloadKind;
use serde::Serialize;

use crate::plan::{fault_kinds, workloads};
use crate::steps::PROCEDURES;
use crate::summary::SeedSummary;

/// `{}` prints the totals, and `{:#}` also prints the tables.
#[derive(Default, Serialize)]
pub struct CampaignReport {
    pub valid: usize,
    pub invalid_seeds: Vec<u64>,
    pub unknown_seeds: Vec<u64>,
    pub simulated_s: f64,
    cpu_s: f64,
    successful_operations: u64,
    workloads: BTreeMap<String, u64>,
    faults: BTreeMap<String, u64>,
    reached: BTreeMap<String, u64>,
    crashed_at: BTreeMap<String, u64>,
}

fn zeros<'a>(names: impl Iterator<Item = &'a str>) -> BTreeMap<String, u64> {
    names.map(|name| (name.to_owned(), 0)).collect()
}

pub fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table
        .load_style(presets::ASCII_MARKDOWN)
        .set_header(header.to_vec());
    table
}

impl CampaignReport {
    /// Returns a report in which all workloads, faults and steps have the count 0.
    pub fn new() -> Self {
        let steps = zeros(
            PROCEDURES
                .iter()
                .flat_map(|procedure| procedure.steps)
                .copied(),
        );
        Self {
            workloads: zeros(workloads().iter().map(|kind| kind.name())),
            faults: zeros(fault_kinds().iter().map(|kind| kind.name())),
            reached: steps.clone(),
            crashed_at: steps,
            ..Self::default()
        }
    }

    pub fn add(&mut self, seed: u64, workload: WorkloadKind, summary: &SeedSummary) {
        match summary.validity() {
            Validity::Valid => self.valid += 1,
            Validity::Invalid => self.invalid_seeds.push(seed),
            Validity::Unknown => self.unknown_seeds.push(seed),
        }
        self.simulated_s += summary.simulated_s;
        self.cpu_s += summary.cpu_s;
        self.successful_operations += summary.successful_operations;
        *self.workloads.entry(workload.to_string()).or_default() += 1;
        for fault in summary.faults.iter().filter(|fault| fault.error.is_none()) {
            *self.faults.entry(fault.nemesis.to_string()).or_default() += 1;
        }
        for (totals, counts) in [
            (&mut self.reached, &summary.reached),
            (&mut self.crashed_at, &summary.crashed_at),
        ] {
            for (step, total) in totals {
                *total += counts.get(step).unwrap_or(&0);
            }
        }
    }

    pub fn seeds(&self) -> usize {
        self.valid + self.invalid_seeds.len() + self.unknown_seeds.len()
    }

    /// Random faults sometimes find no target, so up to a quarter of the seeds may have an unknown result.
    pub fn validity(&self) -> Validity {
        if !self.invalid_seeds.is_empty() {
            Validity::Invalid
        } else if self.valid == 0 || 4 * self.unknown_seeds.len() > self.seeds() {
            Validity::Unknown
        } else {
            Validity::Valid
        }
    }

    fn write_tables(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (header, counts) in [
            (["Workload", "Seeds"], &self.workloads),
            (["Fault", "Injected"], &self.faults),
        ] {
            let rows = counts
                .iter()
                .map(|(name, count)| [name.clone(), count.to_string()]);
            writeln!(out, "{}\n", table(&header).add_rows(rows))?;
        }
        let mut steps = table(&["Procedure", "Step", "Reached", "Crashes"]);
        for procedure in PROCEDURES {
            for step in procedure.steps {
                let count =
                    |counts: &BTreeMap<String, u64>| counts.get(*step).unwrap_or(&0).to_string();
                steps.add_row([
                    procedure.name,
                    *step,
                    &count(&self.reached),
                    &count(&self.crashed_at),
                ]);
            }
        }
        writeln!(out, "{steps}\n")?;
        for (title, counts) in [
            ("Faults never injected", &self.faults),
            ("Steps never reached", &self.reached),
            ("Steps without a crash", &self.crashed_at),
        ] {
            let names: Vec<&str> = counts
                .iter()
                .filter(|(_, count)| **count == 0)
                .map(|(name, _)| &**name)
                .collect();
            writeln!(
                out,
                "{title}: {}",
                if names.is_empty() {
                    "none".into()
                } else {
                    names.join(", ")
                }
            )?;
        }
        Ok(())
    }
}

impl fmt::Display for CampaignReport {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if out.alternate() {
            self.write_tables(out)?;
        }
        let invalid = self.invalid_seeds.len();
        let unknown = self.unknown_seeds.len();
        writeln!(
            out,
            "Seeds: {} valid, {invalid} invalid, {unknown} unknown",
            self.valid
        )?;
        write!(
            out,
            "Simulated {:.2} h in {:.0} s of CPU time ({:.1} times real time), with {} faults and {} successful operations",
            self.simulated_s / 3600.0,
            self.cpu_s,
            self.simulated_s / self.cpu_s.max(f64::EPSILON),
            self.faults.values().sum::<u64>(),
            self.successful_operations
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_names_missed_steps_and_fails_with_one_invalid_seed() {
        let mut report = CampaignReport::new();
        assert_eq!(report.validity(), Validity::Unknown);
        let mut summary = SeedSummary {
            reached: [("shard_split".into(), 2)].into(),
            ..SeedSummary::default()
        };
        report.add(1, WorkloadKind::Set, &summary);
        assert_eq!(report.validity(), Validity::Valid);
        let text = format!("{report:#}");
        let missed = text
            .lines()
            .find(|line| line.starts_with("Steps never reached"))
            .unwrap();
        assert!(
            missed.contains("shard_frozen") && !missed.contains("shard_split"),
            "{missed}"
        );
        summary.add_anomaly("panic", String::new());
        report.add(2, WorkloadKind::Set, &summary);
        assert_eq!(
            (report.validity(), report.invalid_seeds),
            (Validity::Invalid, vec![2])
        );
    }
}
