//! The options of a run.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ValueEnum, value_parser};

/// The number of keys to which the targets of the section `growth` apply.
pub const GROWTH_KEYS: u64 = 8_000_000;

/// A part of the benchmark, with its own clusters and its own file of results.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum, Debug)]
pub enum BenchSection {
    Overview,
    Operations,
    Curve,
    EtcdApi,
    Delay,
    Ycsb,
    Tpcc,
    Transactions,
    FixedRate,
    Failover,
    Wide,
    Growth,
    Scale,
    Resize,
}

impl BenchSection {
    pub fn name(self) -> String {
        self.to_possible_value()
            .map(|value| value.get_name().to_owned())
            .unwrap_or_default()
    }
}

/// The numbers of nodes and shards of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Shape {
    pub nodes: usize,
    pub shards: u32,
}

fn parse_shape(text: &str) -> Result<Shape, &'static str> {
    text.split_once('x')
        .and_then(|(nodes, shards)| {
            Some(Shape {
                nodes: nodes.parse().ok()?,
                shards: shards.parse().ok()?,
            })
        })
        .filter(|shape| shape.nodes > 0 && (1..=1000).contains(&shape.shards))
        .ok_or("expected NODESxSHARDS with 1 to 1000 shards, such as 3x64")
}

#[derive(Clone, clap::Args, Debug)]
pub struct BenchOptions {
    /// The kvorum binary.
    #[arg(long, env = "KVORUM", value_name = "FILE")]
    pub kvorum: PathBuf,
    /// The etcd binary. Debian's package etcd-server installs it as `etcd`.
    #[arg(long, env = "ETCD", default_value = "etcd", value_name = "FILE")]
    pub etcd: PathBuf,
    /// Another kvorum binary, which the sections that compare kvorum with itself also measure.
    #[arg(long, value_name = "FILE")]
    pub baseline: Option<PathBuf>,
    /// A Python interpreter that has the packages kvorum, psycopg and temporalio, for the sections `overview` and `wide`.
    #[arg(long, value_name = "FILE")]
    pub python: Option<PathBuf>,
    /// The number of independent client processes in the section `overview`.
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = value_parser!(u16).range(2..=256))]
    pub processes: u16,
    /// The size of the values in the section `overview`.
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u32).range(16..=10_000))]
    pub value_bytes: u32,
    /// Run only these sections.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub section: Vec<BenchSection>,
    /// Measure only loads whose names contain this text, such as "put, 256 clients". Can be repeated.
    #[arg(long, value_name = "TEXT")]
    pub only: Vec<String>,
    /// Measure one round of two seconds, and use less data.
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
    /// The number of warehouses in the section `tpcc`.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(i64).range(1..=64))]
    pub warehouses: i64,
    /// The operations per second of the loads with a fixed rate.
    #[arg(long, value_name = "N", default_value_t = 2000, value_parser = value_parser!(u32).range(1..=1_000_000))]
    pub rate: u32,
    /// The nodes and shards of the clusters in the section `scale`.
    #[arg(long, value_name = "NxS,...", value_delimiter = ',', default_value = "3x1,3x3,3x64,9x9", value_parser = parse_shape)]
    pub shapes: Vec<Shape>,
    /// In the section `scale`, delay each round trip to a node by this time. This also applies to kvorum's clients.
    #[arg(long, value_name = "MS", conflicts_with = "gate",
        value_parser = value_parser!(u64).range(1..=100))]
    round_trip_ms: Option<u64>,
    /// The number of connections from independent clients to a node.
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = value_parser!(u16).range(1..=256))]
    pub connections: u16,
    /// The size of the data in the section `resize`, which runs only with this option.
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(64..=1_000_000))]
    pub grown_mib: Option<u64>,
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

    pub fn round_trip(&self) -> Option<Duration> {
        self.round_trip_ms.map(Duration::from_millis)
    }

    pub fn growth_keys(&self) -> u64 {
        self.growth_keys
            .unwrap_or(if self.quick { 200_000 } else { GROWTH_KEYS })
    }

    pub fn sections(&self) -> &[BenchSection] {
        if self.section.is_empty() {
            BenchSection::value_variants()
        } else {
            &self.section
        }
    }
}
