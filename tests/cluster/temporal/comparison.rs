//! Runs the Python programs, and compares their observations. `observe.py` describes their output.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use tokio::process::Command;

use super::{DIRECTORY, RealTemporal, addresses, python};
use crate::support::Cluster;

/// On a busy machine, Temporal's server sometimes loses a task until it times out, which changes the history. So
/// scenarios with differences are repeated this many times against Temporal. They are never repeated against kvorum.
const REFERENCE_RETRIES: usize = 2;
/// Temporal orders tasks and limits their rate separately in each partition of a queue.
const FAIR_QUEUES: &[&str] = &[
    "matching.enableFairness=true",
    "matching.numTaskqueueReadPartitions=1",
    "matching.numTaskqueueWritePartitions=1",
];
/// For programs that use many new queues. With Temporal's default matcher, some of their tasks are not dispatched.
const SIMPLE_QUEUES: &[&str] = &[
    "matching.useNewMatcher=false",
    "matching.numTaskqueueReadPartitions=1",
    "matching.numTaskqueueWritePartitions=1",
];

/// The values that Temporal and kvorum have produced, by `scenario: label`.
pub type Differences = BTreeMap<String, [Option<String>; 2]>;

pub struct ScenarioOutput {
    succeeded: bool,
    observations: String,
    messages: String,
}

impl ScenarioOutput {
    /// Runs some scenarios of a program, or all if `scenarios` is empty.
    pub async fn of(program: &str, addresses: &str, scenarios: &[&str]) -> Self {
        let mut command = Command::new(python());
        command
            .arg("-B")
            .arg(Path::new(DIRECTORY).join(program))
            .arg(addresses)
            .args(scenarios);
        let output = command
            .env("no_proxy", "127.0.0.1")
            .kill_on_drop(true)
            .output()
            .await
            .expect("Python starts");
        let [observations, messages] = [output.stdout, output.stderr]
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        Self {
            succeeded: output.status.success(),
            observations,
            messages,
        }
    }

    /// Checks that all scenarios have run to their end, and returns their observations.
    pub fn assert_success(&self) -> &str {
        assert!(
            self.succeeded && !self.observations.is_empty(),
            "{}",
            self.messages
        );
        &self.observations
    }
}

fn parse(observations: &str) -> BTreeMap<&str, &str> {
    observations
        .lines()
        .map(|line| line.split_once(" = ").unwrap_or((line, "")))
        .collect()
}

pub fn differences(temporal: &str, kvorum: &str) -> Differences {
    let sides = [parse(temporal), parse(kvorum)];
    let values = |key: &str| {
        sides
            .each_ref()
            .map(|side| side.get(key).map(|value| (*value).to_owned()))
    };
    let keys = sides.iter().flat_map(BTreeMap::keys);
    keys.map(|key| ((*key).to_owned(), values(key)))
        .filter(|(_, [one, other])| one != other)
        .collect()
}

pub fn describe(differences: &Differences) -> String {
    let describe_one = |(key, values): (&String, &[Option<String>; 2])| {
        let [temporal, kvorum] = values
            .each_ref()
            .map(|value| value.as_deref().unwrap_or("nothing"));
        format!("{key}\n  Temporal: {temporal}\n  kvorum:   {kvorum}\n")
    };
    differences.iter().map(describe_one).collect()
}

fn scenario_of(line: &str) -> &str {
    line.split_once(':').map_or(line, |(scenario, _)| scenario)
}

async fn run_against_temporal(program: &str, scenarios: &[&str]) -> ScenarioOutput {
    let settings = match program {
        "queues.py" => FAIR_QUEUES,
        "fields.py" | "delays.py" => SIMPLE_QUEUES,
        _ => &[],
    };
    let real = RealTemporal::start_with(settings).await;
    ScenarioOutput::of(program, &real.address, scenarios).await
}

/// Checks that a program makes the same observations with both servers, except for exactly the `intended` differences.
pub async fn assert_same_as_temporal(program: &str, cluster: &Cluster, intended: &[&str]) {
    let mut unseen = BTreeSet::from_iter(intended.iter().copied());
    compare(program, cluster, |found| {
        unseen.retain(|key| !found.contains_key(*key));
        found.retain(|key, _| !intended.contains(&key.as_str()));
    })
    .await;
    assert!(
        unseen.is_empty(),
        "{unseen:?} are listed as differences, but both servers agree"
    );
}

/// Runs a program with both servers, and checks that `remove_intended` leaves no differences. Returns kvorum's observations.
pub async fn compare(
    program: &str,
    cluster: &Cluster,
    mut remove_intended: impl FnMut(&mut Differences),
) -> String {
    let addresses = addresses(cluster);
    let (own, mut reference) = tokio::join!(
        ScenarioOutput::of(program, &addresses, &[]),
        run_against_temporal(program, &[])
    );
    let mut found = differences(&reference.observations, own.assert_success());
    remove_intended(&mut found);
    for _ in 0..REFERENCE_RETRIES {
        if found.is_empty() {
            break;
        }
        println!(
            "running these scenarios against Temporal again:\n{}",
            describe(&found)
        );
        let scenarios: BTreeSet<&str> = found.keys().map(|key| scenario_of(key)).collect();
        reference = run_against_temporal(program, &Vec::from_iter(scenarios.iter().copied())).await;
        let mut remaining = differences(&reference.observations, &own.observations);
        remaining.retain(|key, _| scenarios.contains(scenario_of(key)));
        remove_intended(&mut remaining);
        found = remaining;
    }
    let messages = format!(
        "---- with kvorum:\n{}---- with Temporal:\n{}",
        own.messages, reference.messages
    );
    assert!(found.is_empty(), "{}{messages}", describe(&found));
    own.observations
}

#[test]
fn changed_and_missing_observations_are_differences() {
    let found = differences(
        "s: same = 1\ns: changed = 2\ns: lost = 3",
        "s: same = 1\ns: changed = 4\nt: new = 5",
    );
    assert_eq!(
        Vec::from_iter(found.keys()),
        ["s: changed", "s: lost", "t: new"]
    );
}
