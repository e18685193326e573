//! The clusters of the section, and the commands of their clients.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::sleep;

use super::processes::{self, ClientTotals};
use super::report::Figures;
use super::sharded_postgres::{self, ShardedPostgres};
use super::{KEYS, OverviewLoad, Workload, grpc_client, pgbench};
use crate::Result;
use crate::options::BenchOptions;
use crate::replicated_postgres::ReplicatedPostgres;
use crate::servers::{ServerSetup, Servers};
use crate::system::etcd_leader;

const PYTHON_CLIENT: &str = include_str!("../../../python/client.py");
/// The servers finish their background work in this time after a load, and it counts as part of the load.
const COOL_DOWN: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Contender {
    Kvorum,
    ThreeShards,
    Baseline,
    Postgres,
    TwoPhasePostgres,
    Grpc,
    Etcd,
    Python,
    Psycopg,
}

impl Contender {
    /// Returns those for which the options name all programs.
    pub fn available(options: &BenchOptions) -> impl Iterator<Item = Self> {
        let mut all = vec![
            Self::Kvorum,
            Self::ThreeShards,
            Self::Postgres,
            Self::TwoPhasePostgres,
            Self::Grpc,
            Self::Etcd,
        ];
        if options.baseline.is_some() {
            all.push(Self::Baseline);
        }
        if options.python.is_some() {
            all.extend([Self::Python, Self::Psycopg]);
        }
        all.into_iter()
    }

    pub fn runs(self, load: OverviewLoad) -> bool {
        self != Self::TwoPhasePostgres || load == OverviewLoad::Rmw
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Kvorum => "kvorum",
            Self::ThreeShards => "kvorum, 3 shards",
            Self::Baseline => "baseline",
            Self::Postgres => "PostgreSQL",
            Self::TwoPhasePostgres => "PostgreSQL, 2 shards",
            Self::Grpc => "kvorum, unary gRPC",
            Self::Etcd => "etcd",
            Self::Python => "kvorum, Python",
            Self::Psycopg => "PostgreSQL, psycopg",
        }
    }

    /// Returns the contenders with which this one is compared.
    pub fn peers(self) -> &'static [Self] {
        match self {
            Self::Kvorum => &[Self::Postgres, Self::Baseline],
            Self::ThreeShards => &[Self::Postgres, Self::TwoPhasePostgres, Self::Kvorum],
            Self::Grpc => &[Self::Etcd],
            Self::Python => &[Self::Psycopg],
            Self::Baseline
            | Self::Postgres
            | Self::TwoPhasePostgres
            | Self::Etcd
            | Self::Psycopg => &[],
        }
    }

    /// Returns the contender whose cluster this one uses.
    fn cluster(self) -> Self {
        match self {
            Self::Grpc | Self::Python => Self::Kvorum,
            Self::Psycopg => Self::Postgres,
            own => own,
        }
    }
}

enum Cluster {
    /// The nodes of kvorum or etcd, and the addresses that their clients get.
    Nodes(Box<Servers>, String),
    Postgres(Box<ReplicatedPostgres>),
    ShardedPostgres(Box<ShardedPostgres>),
}

impl Cluster {
    fn cpu_times(&self) -> Result<Vec<Duration>> {
        match self {
            Self::Nodes(servers, _) => servers.cpu_times(),
            Self::Postgres(servers) => servers.cpu_times(),
            Self::ShardedPostgres(shards) => shards.cpu_times(),
        }
    }

    fn address(&self) -> String {
        match self {
            Self::Nodes(_, endpoints) => endpoints.clone(),
            Self::Postgres(servers) => servers.primary.url(),
            Self::ShardedPostgres(shards) => shards.address(),
        }
    }
}

/// The clusters that have been started, with all keys.
pub struct Clusters<'a> {
    options: &'a BenchOptions,
    running: BTreeMap<Contender, Cluster>,
}

impl<'a> Clusters<'a> {
    pub fn new(options: &'a BenchOptions) -> Self {
        let running = BTreeMap::new();
        Self { options, running }
    }

    pub fn postgres_version(&self) -> Option<String> {
        match self.running.get(&Contender::Postgres)? {
            Cluster::Postgres(servers) => Some(servers.version.clone()),
            Cluster::Nodes(..) | Cluster::ShardedPostgres(_) => None,
        }
    }

    /// Starts the cluster of a contender, unless it is running.
    pub async fn start(&mut self, contender: Contender) -> Result<()> {
        let contender = contender.cluster();
        if self.running.contains_key(&contender) {
            return Ok(());
        }
        let value_bytes = self.options.value_bytes as usize;
        let cluster = match contender {
            Contender::Postgres => {
                Cluster::Postgres(Box::new(pgbench::start(KEYS, value_bytes).await?))
            }
            Contender::TwoPhasePostgres => {
                Cluster::ShardedPostgres(Box::new(ShardedPostgres::start(value_bytes).await?))
            }
            Contender::Etcd => {
                let servers = Servers::etcd(&self.options.etcd, None).await?;
                // Requests are cheapest at the leader.
                let leader =
                    servers.etcd_endpoints[etcd_leader(&servers.etcd_endpoints).await?].clone();
                grpc_client::fill_etcd(&leader, value_bytes).await?;
                Cluster::Nodes(Box::new(servers), leader)
            }
            Contender::ThreeShards => start_kvorum(self.program(contender), 3, value_bytes).await?,
            _ => start_kvorum(self.program(contender), 1, value_bytes).await?,
        };
        self.running.insert(contender, cluster);
        Ok(())
    }

    /// Returns the program for the nodes and the clients of one of kvorum's contenders.
    fn program(&self, contender: Contender) -> &Path {
        match &self.options.baseline {
            Some(baseline) if contender == Contender::Baseline => baseline,
            _ => &self.options.kvorum,
        }
    }

    pub(super) async fn measure(
        &self,
        contender: Contender,
        workload: Workload,
    ) -> Result<Figures> {
        let cluster = self.running.get(&contender.cluster());
        let cluster = cluster.ok_or("the cluster is not running")?;
        let before = cluster.cpu_times()?;
        let totals = self.run_clients(contender, cluster, workload).await?;
        sleep(COOL_DOWN).await;

        let after = cluster.cpu_times()?;
        if let Cluster::ShardedPostgres(shards) = cluster {
            shards.check().await?;
        }
        let used = after
            .iter()
            .zip(before)
            .map(|(after, before)| after.saturating_sub(before));
        Ok(Figures::new(&totals, &Vec::from_iter(used)))
    }

    async fn run_clients(
        &self,
        contender: Contender,
        cluster: &Cluster,
        workload: Workload,
    ) -> Result<ClientTotals> {
        if let (Contender::Postgres, Cluster::Postgres(servers)) = (contender, cluster) {
            return pgbench::run(servers, workload).await;
        }

        let address = cluster.address();
        let mut commands = Vec::new();
        for _ in 0..workload.clients.processes {
            let mut command = self.client(contender)?;
            command.args([workload.load.name(), "--endpoints", &address]);
            command.args(["--clients", &workload.clients.callers_each.to_string()]);
            command.args(["--keys", &KEYS.to_string()]);
            command.args(["--value-bytes", &workload.value_bytes.to_string()]);
            command.args(["--seconds", &workload.length.as_secs().to_string()]);
            commands.push(command);
        }
        let starts_slowly = matches!(contender, Contender::Python | Contender::Psycopg);
        processes::run(commands, starts_slowly).await
    }

    /// Returns the beginning of a command that takes the arguments of `kvorum bench`.
    fn client(&self, contender: Contender) -> Result<Command> {
        let own = std::env::current_exe()?;
        let python = || self.options.python.as_deref().ok_or("--python is missing");
        let (program, arguments): (&Path, &[&str]) = match contender {
            Contender::Grpc => (&own, &[grpc_client::COMMAND, "kvorum"]),
            Contender::Etcd => (&own, &[grpc_client::COMMAND, "etcd"]),
            Contender::TwoPhasePostgres => (&own, &[sharded_postgres::COMMAND]),
            Contender::Python => (python()?, &["-c", PYTHON_CLIENT, "kvorum"]),
            Contender::Psycopg => (python()?, &["-c", PYTHON_CLIENT, "psycopg"]),
            _ => (
                self.program(contender),
                &["--output", "json", "bench", "--no-load"],
            ),
        };
        let mut command = Command::new(program);
        command.args(arguments);
        Ok(command)
    }
}

async fn start_kvorum(program: &Path, shards: u32, value_bytes: usize) -> Result<Cluster> {
    let setup = ServerSetup {
        keys: KEYS,
        serves_etcd: false,
        ..ServerSetup::new(3, shards)
    };
    let servers = Servers::kvorum(program, setup).await?;
    let fill = format!("bench get --keys {KEYS} --value-bytes {value_bytes} --seconds 1");
    servers.command(&Vec::from_iter(fill.split(' '))).await?;
    servers.pause_placement().await?;
    let endpoints = servers.endpoints.join(",");
    Ok(Cluster::Nodes(Box::new(servers), endpoints))
}
