//! The section `transactions`: the servers' CPU time for transactions, in kvorum and in a replicated PostgreSQL.

mod kvorum_store;
mod loads;
mod postgres_store;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::Result;
use crate::options::{BenchOptions, BenchSection};
use crate::report::Results;
use kvorum_store::KvorumStore;
use loads::{SQL_CLIENTS, Store, TxnLoad};
use postgres_store::PostgresStore;

const WARM_UP: Duration = Duration::from_millis(500);
/// The servers finish their background work in this time after a load, and it counts as part of the load.
const COOL_DOWN: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Cluster {
    Kvorum { shards: u32 },
    Baseline { shards: u32 },
    Postgres,
}

const ONE_SHARD: Cluster = Cluster::Kvorum { shards: 1 };
const THREE_SHARDS: Cluster = Cluster::Kvorum { shards: 3 };

impl Cluster {
    fn name(self) -> String {
        match self {
            Self::Kvorum { shards } => format!("3x{shards}"),
            Self::Baseline { shards } => format!("baseline 3x{shards}"),
            Self::Postgres => "PostgreSQL".to_owned(),
        }
    }
}

/// A limit for the ratio of two clusters' CPU times under the same load.
pub struct Goal {
    load: TxnLoad,
    own: Cluster,
    other: Cluster,
    pub limit: f64,
}

const fn goal(load: TxnLoad, own: Cluster, other: Cluster, limit: f64) -> Goal {
    Goal {
        load,
        own,
        other,
        limit,
    }
}

pub const GOALS: [Goal; 8] = [
    goal(TxnLoad::TwoPuts, THREE_SHARDS, ONE_SHARD, 2.0),
    goal(TxnLoad::Transfer, ONE_SHARD, Cluster::Postgres, 0.5),
    goal(TxnLoad::Order, ONE_SHARD, Cluster::Postgres, 0.5),
    goal(TxnLoad::Transfer, THREE_SHARDS, Cluster::Postgres, 1.0),
    goal(TxnLoad::HotTransfer, THREE_SHARDS, Cluster::Postgres, 1.5),
    goal(TxnLoad::Order, THREE_SHARDS, Cluster::Postgres, 1.5),
    goal(TxnLoad::ReadTen, ONE_SHARD, Cluster::Postgres, 1.0),
    goal(TxnLoad::Scan, ONE_SHARD, Cluster::Postgres, 1.0),
];

impl Goal {
    pub fn name(&self) -> String {
        ratio_name(self.load, self.own, self.other)
    }
}

fn ratio_name(load: TxnLoad, own: Cluster, other: Cluster) -> String {
    format!(
        "{}: CPU time of {}, ratio to {}",
        load.name(),
        own.name(),
        other.name()
    )
}

/// Returns the pairs of clusters that are compared under a load.
fn comparisons(load: TxnLoad) -> Vec<[Cluster; 2]> {
    if load.runs_on_postgres() {
        return vec![
            [ONE_SHARD, Cluster::Postgres],
            [THREE_SHARDS, Cluster::Postgres],
        ];
    }
    match load {
        TxnLoad::TwoPuts => vec![
            [THREE_SHARDS, Cluster::Baseline { shards: 3 }],
            [THREE_SHARDS, ONE_SHARD],
        ],
        _ => vec![[ONE_SHARD, Cluster::Baseline { shards: 1 }]],
    }
}

/// A cluster, and the number of orders that it has acknowledged.
struct RunningCluster {
    store: Arc<Store>,
    orders: u64,
}

pub async fn run(options: &BenchOptions, results: &mut Results) -> Result<()> {
    // Each group gets new clusters, so that the clusters of a comparison have had the same loads before.
    run_loads(&TxnLoad::WITH_POSTGRES, options, results).await?;
    run_loads(&[TxnLoad::Get, TxnLoad::Put], options, results).await?;
    run_loads(&[TxnLoad::TwoPuts], options, results).await
}

async fn run_loads(loads: &[TxnLoad], options: &BenchOptions, results: &mut Results) -> Result<()> {
    let is_selected = |load, [own, other]: [Cluster; 2]| {
        let has_program = options.baseline.is_some() || !matches!(other, Cluster::Baseline { .. });
        has_program && options.selects(BenchSection::Transactions, &ratio_name(load, own, other))
    };
    let mut running: BTreeMap<Cluster, RunningCluster> = BTreeMap::new();
    for &load in loads {
        for round in 1..=options.rounds() {
            let mut cpu_us = BTreeMap::new();
            for pair @ [own, other] in comparisons(load)
                .into_iter()
                .filter(|pair| is_selected(load, *pair))
            {
                for cluster in pair {
                    let Entry::Vacant(result) = cpu_us.entry(cluster) else {
                        continue;
                    };
                    if let Entry::Vacant(place) = running.entry(cluster) {
                        place.insert(start(cluster, options).await?);
                    }
                    let name = format!("{}: {}", load.name(), cluster.name());
                    eprintln!("round {round} of {}: {name}", options.rounds());
                    let cluster = running.get_mut(&cluster).ok_or("a cluster is missing")?;
                    let measured = measure(cluster, load, options.length()).await?;
                    results.add_metric(&format!("{name}, CPU time in us"), measured.cpu_us);
                    results.add_metric(&format!("{name}, per second"), measured.per_s);
                    result.insert(measured.cpu_us);
                }
                results.add_metric(&ratio_name(load, own, other), cpu_us[&own] / cpu_us[&other]);
            }
        }
    }

    for (cluster, RunningCluster { store, orders }) in &running {
        let checked = loads::check_invariants(store, *orders).await;
        checked.map_err(|error| format!("{}: {error}", cluster.name()))?;
    }
    Ok(())
}

async fn start(cluster: Cluster, options: &BenchOptions) -> Result<RunningCluster> {
    let store = match cluster {
        Cluster::Kvorum { shards } => {
            Store::Kvorum(Box::new(KvorumStore::start(&options.kvorum, shards).await?))
        }
        Cluster::Baseline { shards } => {
            let program = options.baseline.as_ref().ok_or("there is no baseline")?;
            Store::Kvorum(Box::new(KvorumStore::start(program, shards).await?))
        }
        Cluster::Postgres => Store::Postgres(Box::new(PostgresStore::start(SQL_CLIENTS).await?)),
    };
    loads::populate(&store).await?;
    Ok(RunningCluster {
        store: Arc::new(store),
        orders: 0,
    })
}

struct Measured {
    cpu_us: f64,
    per_s: f64,
}

async fn measure(
    cluster: &mut RunningCluster,
    load: TxnLoad,
    length: Duration,
) -> Result<Measured> {
    run_clients(cluster, load, WARM_UP).await?;
    sleep(COOL_DOWN).await;
    let cpu_before = cluster.store.cpu_time()?;
    let began = Instant::now();
    let operations = run_clients(cluster, load, length).await? as f64;
    let per_s = operations / began.elapsed().as_secs_f64();
    sleep(COOL_DOWN).await;
    let cpu = cluster.store.cpu_time()?.saturating_sub(cpu_before);
    Ok(Measured {
        cpu_us: cpu.as_secs_f64() * 1e6 / operations,
        per_s,
    })
}

/// Returns the number of completed operations. Any error fails the run, because the invariants need exact counts.
async fn run_clients(cluster: &mut RunningCluster, load: TxnLoad, length: Duration) -> Result<u64> {
    let end = Instant::now() + length;
    let mut clients: JoinSet<Result<u64>> = JoinSet::new();
    for client in 0..load.clients() {
        let store = cluster.store.clone();
        let mut random = SmallRng::seed_from_u64(rand::random());
        clients.spawn(async move {
            let mut operations = 0;
            while Instant::now() < end {
                load.execute(&store, client, &mut random).await?;
                operations += 1;
            }
            Ok(operations)
        });
    }
    let operations = clients.join_all().await.into_iter().sum::<Result<u64>>()?;
    if load == TxnLoad::Order {
        cluster.orders += operations;
    }
    Ok(operations)
}
