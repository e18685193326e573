//! The messages between the runner and the process of a seed.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use kvorum_jepsen::check::Validity;
use kvorum_jepsen::nemesis::InjectedFault;
use kvorum_jepsen::workload::WorkloadKind;
use serde::{Deserialize, Serialize};

#[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LoadKind {
    /// A few clients, and up to 15 requests per second
    Light,
    /// Many clients or hot keys, and up to three kinds of faults
    Heavy,
}

impl fmt::Display for LoadKind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Light => "light",
            Self::Heavy => "heavy",
        })
    }
}

// Options that replace the choices of a seed.
#[derive(clap::Args, Clone, Default, Debug, Serialize, Deserialize)]
pub struct SeedOverrides {
    /// Use this workload instead of the seed's
    #[arg(long, value_name = "NAME")]
    pub workload: Option<WorkloadKind>,
    /// Use this kind of load instead of the seed's. The seeds of --regressions keep theirs
    #[arg(long, value_name = "KIND")]
    pub load: Option<LoadKind>,
    /// Use these kinds of faults instead of the seed's
    #[arg(long, value_name = "NAME,...")]
    pub nemesis: Option<String>,
    /// Require progress during permanent faults outside a healthy majority; short for --nemesis permanent-fault
    #[arg(long, conflicts_with = "nemesis")]
    #[serde(default)]
    pub liveness: bool,
    /// Use this number of nodes instead of the seed's
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(3..=9))]
    pub nodes: Option<u8>,
    /// Use this duration of the workload instead of the seed's
    #[arg(long, value_name = "S", value_parser = clap::value_parser!(u64).range(1..=600))]
    pub seconds: Option<u64>,
    /// Use this number of requests per second instead of the seed's
    #[arg(long, value_name = "R", value_parser = clap::value_parser!(u32).range(1..=500))]
    pub rate: Option<u32>,
}

/// Everything that determines a run. `{}` prints the command that repeats it.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct SeedRequest {
    pub seed: u64,
    #[serde(default)]
    pub overrides: SeedOverrides,
    pub bug: Option<String>,
    /// The positions of the faults to keep in the schedule. `None` keeps all.
    pub faults: Option<Vec<usize>>,
    /// The directory for the history and the report. It doesn't affect the run.
    pub out: Option<PathBuf>,
}

impl fmt::Display for SeedRequest {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |faults: &Vec<usize>| {
            faults
                .iter()
                .map(usize::to_string)
                .collect::<Vec<_>>()
                .join(",")
        };
        let options = [
            self.overrides
                .workload
                .map(|workload| format!(" --workload {workload}")),
            self.overrides.load.map(|load| format!(" --load {load}")),
            self.overrides
                .nemesis
                .as_ref()
                .map(|names| format!(" --nemesis {names}")),
            self.overrides.liveness.then(|| " --liveness".to_owned()),
            self.overrides
                .seconds
                .map(|seconds| format!(" --seconds {seconds}")),
            self.overrides.rate.map(|rate| format!(" --rate {rate}")),
            self.overrides
                .nodes
                .map(|nodes| format!(" --nodes {nodes}")),
            self.bug.as_ref().map(|bug| format!(" --bug {bug}")),
            self.faults
                .as_ref()
                .map(|faults| format!(" --faults {}", list(faults))),
        ];
        write!(
            out,
            "scripts/sim --seed {}{}",
            self.seed,
            String::from_iter(options.into_iter().flatten()).trim_end()
        )
    }
}

/// The result of a run.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct SeedSummary {
    /// The first explanation of each anomaly, by its name.
    pub anomalies: BTreeMap<String, String>,
    /// The reasons why the run proves less than intended.
    pub caveats: Vec<String>,
    pub successful_operations: u64,
    pub faults: Vec<InjectedFault>,
    /// How often each step was reached.
    pub reached: BTreeMap<String, u64>,
    /// How often a node crashed at each step.
    pub crashed_at: BTreeMap<String, u64>,
    /// A hash of all packets, disk writes, steps and operations, with their times.
    pub trace: String,
    pub simulated_s: f64,
    pub cpu_s: f64,
}

impl SeedSummary {
    pub fn add_anomaly(&mut self, name: &str, explanation: String) {
        self.anomalies.entry(name.to_owned()).or_insert(explanation);
    }

    pub fn validity(&self) -> Validity {
        match (self.anomalies.is_empty(), self.caveats.is_empty()) {
            (false, _) => Validity::Invalid,
            (true, false) => Validity::Unknown,
            (true, true) => Validity::Valid,
        }
    }
}
