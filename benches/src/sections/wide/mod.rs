//! The section `wide`: times each feature through each interface that offers it, at a size N and at 10 N.
//!
//! ```text
//! rows.rs        the table: a name, the interfaces, N, and a job
//! jobs/          prepares the data, measures an action, and counts the result
//! interfaces/    executes an action through one interface
//! trial.rs       one job at one size on a new cluster, beside the client of small_client.rs
//! report.rs      the ratios, their limits, and the printed table
//! ```

mod cpu_clock;
mod data;
mod interfaces;
mod jobs;
mod postgres;
mod report;
mod row;
mod rows;
mod small_client;
mod trial;

use std::collections::BTreeMap;

use kvorum_types::error_chain::describe;
use tokio::time::{Instant, sleep, timeout};

pub use report::{WideTable, targets};

use crate::Result;
use crate::options::{BenchOptions, BenchSection};
use crate::report::{Results, median};
use interfaces::Interface;
use report::{Outcome, Problem};
use row::{Reference, Row};
use small_client::SmallLoad;
use trial::{Sample, Trial};

/// `--quick` divides each N by this number.
const QUICK_DIVISOR: u64 = 20;
/// The ratio between the two sizes of a row.
const SCALE: u64 = 10;

pub async fn run(options: &BenchOptions, results: &mut Results) -> Result<()> {
    let rows = rows::all();
    let selected = select(&rows, options);
    let mut run = Run {
        options,
        obstacles: BTreeMap::new(),
        saturated_p99_us: BTreeMap::new(),
    };
    for (position, &(row, interface)) in selected.iter().enumerate() {
        let mut outcome = Outcome::new(row, interface);
        eprintln!("{} of {}: {}", position + 1, selected.len(), outcome.name);
        let began = Instant::now();
        if let Err(error) = run.measure(row, interface, &mut outcome).await {
            let message = describe(&*error);
            eprintln!("error: {message}");
            outcome.problem = Some(Problem::Failed(message));
        }
        eprintln!("  in {:.1?}", began.elapsed());
        results.wide.add(outcome);
    }
    for (name, value) in results.wide.metrics() {
        results.add_metric(&name, value);
    }
    Ok(())
}

/// Returns the rows that the options select, and those with which they are compared.
fn select<'r>(rows: &'r [Row], options: &BenchOptions) -> Vec<(&'r Row, Interface)> {
    let all = rows.iter().flat_map(|row| {
        let interfaces = row.interfaces.iter();
        interfaces.map(move |interface| (row, *interface))
    });
    let is_requested = |&(row, interface): &(&Row, Interface)| {
        options.selects(BenchSection::Wide, &interface.label(row.name))
            && (!row.is_optional || options.only.iter().any(|text| text.contains(row.name)))
    };
    let mut names = Vec::new();
    for (row, interface) in all.clone().filter(is_requested) {
        names.push(interface.label(row.name));
        names.extend(row.reference_row(interface));
    }
    all.filter(|(row, interface)| names.contains(&interface.label(row.name)))
        .collect()
}

/// The facts that several rows share. Each is determined when the first row needs it.
struct Run<'o> {
    options: &'o BenchOptions,
    /// Why an interface can't be measured.
    obstacles: BTreeMap<Interface, Option<String>>,
    /// The small client's latency beside saturating puts, by the number of nodes.
    saturated_p99_us: BTreeMap<(usize, SmallLoad), u64>,
}

impl Run<'_> {
    async fn measure(
        &mut self,
        row: &Row,
        interface: Interface,
        outcome: &mut Outcome,
    ) -> Result<()> {
        if let Some(obstacle) = self.obstacle(row, interface).await {
            outcome.problem = Some(Problem::NotMeasured(obstacle));
            return Ok(());
        }
        outcome.saturated_p99_us = Some(self.saturated_p99_us(row).await?);
        outcome.small = Some(self.sample(row, interface, 1).await?);
        let large = outcome
            .large
            .insert(self.sample(row, interface, SCALE).await?);
        if let Some((Reference::Postgres(statement), _)) = row.comparison {
            match postgres::obstacle().await {
                Some(obstacle) => eprintln!("not compared: {obstacle}"),
                None => outcome.postgres_time = Some(postgres::time(statement, large.items).await?),
            }
        }
        Ok(())
    }

    async fn obstacle(&mut self, row: &Row, interface: Interface) -> Option<String> {
        if !self.obstacles.contains_key(&interface) {
            let obstacle = interface.obstacle(self.options).await;
            self.obstacles.insert(interface, obstacle);
        }
        match &self.obstacles[&interface] {
            None if row.needs_postgres => postgres::obstacle().await,
            obstacle => obstacle.clone(),
        }
    }

    async fn sample(&self, row: &Row, interface: Interface, scale: u64) -> Result<Sample> {
        let divisor = if self.options.quick { QUICK_DIVISOR } else { 1 };
        let items = row.size.div_ceil(divisor) * scale;
        let sampling = async {
            let mut trial = Trial::start(self.options, row, interface, items, scale).await?;
            let sample = row.job.run(&mut trial).await?;
            trial.servers.check_running()?;
            Result::<_>::Ok(sample)
        };
        let limit = row.time_limit();
        let sample = timeout(limit, sampling)
            .await
            .map_err(|_| format!("timed out after {limit:?} with {items} items"))?
            .map_err(|error| format!("with {items} items: {}", describe(&*error)))?;
        if sample.items != items {
            return Err(format!("the result has {} items instead of {items}", sample.items).into());
        }
        Ok(sample)
    }

    async fn saturated_p99_us(&mut self, row: &Row) -> Result<u64> {
        let small_load = row.small_load.with_own_index();
        if let Some(p99_us) = self.saturated_p99_us.get(&(row.nodes, small_load)) {
            return Ok(*p99_us);
        }
        let length = self.options.length() / 2;
        let saturated = Row::new("saturating puts", &[], 0, async move |trial| {
            let puts = data::saturate(&trial.client);
            let waiting = async {
                sleep(length).await;
                Ok(0)
            };
            let sample = trial.measure_at_once(waiting).await?;
            puts.stop().map(|()| sample)
        });
        let saturated = saturated.nodes(row.nodes).beside(small_load);
        // A single stall would distort the ratios of all rows.
        let mut rounds = Vec::new();
        for _ in 0..self.options.rounds() {
            rounds.push(self.sample(&saturated, Interface::Rust, 1).await?.p99_us as f64);
        }
        let p99_us = median(rounds.into_iter()).ok_or("there are no rounds")? as u64;
        self.saturated_p99_us
            .insert((row.nodes, small_load), p99_us);
        Ok(p99_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(arguments: &[&str]) -> Vec<String> {
        let options = crate::tests::parse(arguments)
            .expect("valid options")
            .options;
        let rows = rows::all();
        let selected = select(&rows, &options).into_iter();
        selected
            .map(|(row, interface)| interface.label(row.name))
            .collect()
    }

    #[test]
    fn a_row_is_selected_with_its_reference() {
        assert_eq!(
            selected(&["--only", "changes of overwritten keys (etcd)"]),
            [
                "changes of distinct keys (etcd)",
                "changes of overwritten keys (etcd)"
            ]
        );
    }

    #[test]
    fn an_optional_row_needs_its_whole_name() {
        let name = "ten million changes behind";
        let has_row = |arguments| selected(arguments).iter().any(|row| row.contains(name));
        assert!(!has_row(&[]));
        assert!(!has_row(&["--only", "changes"]));
        assert_eq!(selected(&["--only", name]).len(), 1);
    }

    #[test]
    fn names_are_unique_and_references_exist() {
        let names = selected(&[]);
        assert_eq!(
            std::collections::BTreeSet::from_iter(&names).len(),
            names.len()
        );
        for row in rows::all() {
            for reference in row
                .interfaces
                .iter()
                .filter_map(|one| row.reference_row(*one))
            {
                assert!(names.contains(&reference), "{reference}");
            }
        }
    }
}
