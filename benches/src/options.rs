//! The options of a run.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ValueEnum, value_parser};

/// The number of keys to which the targets of the section `growth` apply.
pub const GROWTH_KEYS: u64 = 8_000_000;

/// A part of the benchmark, with its own clusters and its own file of results.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum, Debug)]
pub enum BenchSection {
    Operations,
    Curve,
    EtcdApi,
    Sagas,
    Delay,
    Ycsb,
    FixedRate,
    Reclaim,
    Snapshot,
    Growth,
}

impl BenchSection {
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}

#[derive(Clone, clap::Args, Debug)]
pub struct BenchOptions {
    /// The kvorum binary.
    #[arg(long, env = "KVORUM", value_name = "FILE")]
    pub kvorum: PathBuf,
    /// The etcd binary. Debian's package etcd-server installs it as `etcd`.
    #[arg(long, env = "ETCD", default_value = "etcd", value_name = "FILE")]
    pub etcd: PathBuf,
    /// A kvorum binary of commit f72745e8, for the ratios to the baseline.
    #[arg(long, value_name = "FILE")]
    pub baseline: Option<PathBuf>,
    /// Run only these sections.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub section: Vec<BenchSection>,
    /// Measure only loads whose names contain this text, such as "put, 256 clients". Can be repeated.
    #[arg(long, value_name = "TEXT")]
    pub only: Vec<String>,
    /// Measure only the loads of the targets that have an earlier value.
    #[arg(long)]
    pub targets: bool,
    /// Measure one round of two seconds, and import fewer records.
    #[arg(long)]
    pub quick: bool,
    /// The number of rounds. The default is 3.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=100))]
    rounds: Option<u32>,
    /// The duration of one measurement. The default is 4.
    #[arg(long, value_name = "S", value_parser = value_parser!(u64).range(1..=3600))]
    seconds: Option<u64>,
    /// The number of keys in the section `growth`. The default is 8000000.
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1000..))]
    growth_keys: Option<u64>,
    /// The operations per second in the section `fixed-rate`.
    #[arg(long, value_name = "N", default_value_t = 2000, value_parser = value_parser!(u32).range(1..=1_000_000))]
    pub rate: u32,
    /// The number of kvorum's shards, except for loads that need a certain number.
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub shards: u32,
}

impl BenchOptions {
    pub fn rounds(&self) -> u32 {
        self.rounds.unwrap_or(if self.quick { 1 } else { 3 })
    }

    pub fn length(&self) -> Duration {
        Duration::from_secs(self.seconds.unwrap_or(if self.quick { 2 } else { 4 }))
    }

    pub fn growth_keys(&self) -> u64 {
        self.growth_keys.unwrap_or(if self.quick { 200_000 } else { GROWTH_KEYS })
    }

    pub fn sections(&self) -> &[BenchSection] {
        if self.section.is_empty() { BenchSection::value_variants() } else { &self.section }
    }
}
