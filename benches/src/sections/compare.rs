//! The sections in which clusters take turns under the same loads.

use std::path::Path;
use std::time::Duration;

use kvorum::client::ReadPolicy;

use crate::Result;
use crate::clients::measure;
use crate::load::BenchOperation::{
    EmptyCall, Get, Increment, Put, SharedCounter, TxnTwoShards, Ycsb,
};
use crate::load::{self, Load};
use crate::loads::ycsb::YcsbWorkload;
use crate::metrics::{FAR, FAR_SHARDED, NEAR};
use crate::options::{BenchOptions, BenchSection};
use crate::report::{BenchRow, Results, with_cpu_time};
use crate::servers::{ServerSetup, Servers};
use crate::system::{Locking, System};

const PLACEMENT_CHECKS: u32 = 10;
const PLACEMENT_INTERVAL: Duration = Duration::from_secs(3);

/// A cluster, its client, and its name in the results.
pub struct ComparedCluster {
    pub name: &'static str,
    pub system: System,
    pub servers: Servers,
}

impl ComparedCluster {
    /// Starts a build of kvorum, and connects kvorum's own client.
    pub async fn kvorum(name: &'static str, program: &Path, setup: ServerSetup) -> Result<Self> {
        let servers = Servers::kvorum(program, setup).await?;
        Ok(Self {
            name,
            system: System::kvorum(&servers.endpoints, ReadPolicy::Leader).await?,
            servers,
        })
    }

    /// Connects etcd's client to the leader.
    pub async fn etcd_api(name: &'static str, servers: Servers) -> Result<Self> {
        Ok(Self {
            name,
            system: System::etcd(&servers.etcd_endpoints).await?,
            servers,
        })
    }

    pub fn row(&self, load: &Load) -> BenchRow {
        BenchRow {
            system: self.name,
            ..BenchRow::new(load, &self.system)
        }
    }
}

/// Writes all keys, and then measures each load on each cluster in every round.
async fn run_interleaved(
    options: &BenchOptions,
    clusters: &[ComparedCluster],
    loads: &[Load],
    results: &mut Results,
) -> Result<()> {
    for cluster in clusters {
        load::write_all_keys(&cluster.system).await?;
    }
    for round in 1..=options.rounds() {
        for load in loads {
            eprintln!("round {round} of {}: {}", options.rounds(), load.name());
            for cluster in clusters {
                // For etcd, this call is not empty.
                if load.operation == EmptyCall && cluster.name == "etcd" {
                    continue;
                }
                let measurement = measure(&cluster.system, load, options.length());
                results.add(
                    cluster.row(load),
                    with_cpu_time(&cluster.servers, measurement).await?,
                )?;
            }
        }
    }
    Ok(())
}

/// Compares kvorum and etcd, each through its own client.
async fn with_own_clients(
    options: &BenchOptions,
    loads: &[Load],
    results: &mut Results,
) -> Result<()> {
    if loads.is_empty() {
        return Ok(());
    }
    let clusters = [
        ComparedCluster::kvorum(
            "kvorum",
            &options.kvorum,
            ServerSetup::new(3, options.shards),
        )
        .await?,
        ComparedCluster::etcd_api("etcd", Servers::etcd(&options.etcd, None).await?).await?,
    ];
    run_interleaved(options, &clusters, loads, results).await
}

pub async fn curve(options: &BenchOptions, results: &mut Results) -> Result<()> {
    let loads = [1, 4, 16, 64, 256, 1024].map(|clients| (Put, clients));
    with_own_clients(
        options,
        &options.select(BenchSection::Curve, "", loads),
        results,
    )
    .await
}

pub async fn ycsb(options: &BenchOptions, results: &mut Results) -> Result<()> {
    let loads = YcsbWorkload::ALL.map(|workload| (Ycsb(workload), 64));
    with_own_clients(
        options,
        &options.select(BenchSection::Ycsb, "", loads),
        results,
    )
    .await
}

pub async fn fixed_rate(options: &BenchOptions, results: &mut Results) -> Result<()> {
    let mut loads = options.select(BenchSection::FixedRate, "", [(Put, 256), (Get, 256)]);
    for load in &mut loads {
        load.ops_per_s = Some(f64::from(options.rate));
    }
    with_own_clients(options, &loads, results).await
}

/// Compares kvorum and etcd through etcd's client.
pub async fn etcd_api(options: &BenchOptions, results: &mut Results) -> Result<()> {
    let loads = [64, 256]
        .map(|clients| [(Put, clients), (Get, clients), (EmptyCall, clients)])
        .concat();
    let loads = options.select(BenchSection::EtcdApi, "", loads);
    if loads.is_empty() {
        return Ok(());
    }
    let kvorum = Servers::kvorum(&options.kvorum, ServerSetup::new(3, options.shards)).await?;
    let clusters = [
        ComparedCluster::etcd_api("kvorum", kvorum).await?,
        ComparedCluster::etcd_api("etcd", Servers::etcd(&options.etcd, None).await?).await?,
    ];
    run_interleaved(options, &clusters, &loads, results).await
}

/// Compares kvorum and etcd with a delay between the nodes. Each node has a third of the clients.
///
/// Both systems are used through etcd's API. kvorum's own client would connect to the advertised addresses, and
/// would therefore be delayed too.
pub async fn delay(options: &BenchOptions, results: &mut Results) -> Result<()> {
    for (name, round_trip_ms, shards, loads) in [
        (NEAR, 2, 1, vec![(Put, 3), (Put, 64)]),
        (FAR, 20, 1, vec![(Put, 64)]),
        (FAR_SHARDED, 20, 6, vec![(Put, 64), (TxnTwoShards, 3)]),
    ] {
        let loads = options.select(BenchSection::Delay, name, loads);
        if loads.is_empty() {
            continue;
        }
        let round_trip = Some(Duration::from_millis(round_trip_ms));
        let setup = ServerSetup {
            round_trip,
            ..ServerSetup::new(3, shards)
        };
        let mut clusters = Vec::new();
        for (name, servers) in [
            ("kvorum", Servers::kvorum(&options.kvorum, setup).await?),
            ("etcd", Servers::etcd(&options.etcd, round_trip).await?),
        ] {
            let system = System::etcd_round_robin(&servers.etcd_endpoints).await?;
            clusters.push(ComparedCluster {
                name,
                system,
                servers,
            });
        }
        wait_for_placement(&clusters[0].servers).await?;
        run_interleaved(options, &clusters, &loads, results).await?;
    }
    Ok(())
}

/// Gives a new cluster time to measure its round trips, and to move all leaders to one node.
async fn wait_for_placement(servers: &Servers) -> Result<()> {
    let client = kvorum::Client::connect(servers.endpoints.iter().cloned()).await?;
    for _ in 0..PLACEMENT_CHECKS {
        tokio::time::sleep(PLACEMENT_INTERVAL).await;
        if client
            .connection()
            .map()
            .await?
            .shards
            .windows(2)
            .all(|pair| pair[0].leader == pair[1].leader)
        {
            return Ok(());
        }
    }
    eprintln!("kvorum's leaders are still on different nodes");
    Ok(())
}

/// Measures transactions that write to two of eight shards, and all add to the same counter.
pub async fn shared_counter(options: &BenchOptions, results: &mut Results) -> Result<()> {
    let loads = options.select(
        BenchSection::Operations,
        "",
        [(SharedCounter, 1), (SharedCounter, 200)],
    );
    if loads.is_empty() {
        return Ok(());
    }
    let cluster =
        ComparedCluster::kvorum("kvorum", &options.kvorum, ServerSetup::new(3, 8)).await?;
    run_interleaved(options, &[cluster], &loads, results).await
}

/// Measures transactions that read and write one key, with and without locks.
pub async fn contended_key(options: &BenchOptions, results: &mut Results) -> Result<()> {
    let loads = [Locking::Never, Locking::Automatic, Locking::Explicit]
        .map(|locking| (Increment(locking), 64));
    let loads = options.select(BenchSection::Operations, "", loads);
    if loads.is_empty() {
        return Ok(());
    }
    let mut clusters = vec![
        ComparedCluster::kvorum(
            "kvorum",
            &options.kvorum,
            ServerSetup::new(3, options.shards),
        )
        .await?,
    ];
    if let Some(baseline) = &options.baseline {
        clusters.push(
            ComparedCluster::kvorum("baseline", baseline, ServerSetup::new(3, options.shards))
                .await?,
        );
    }
    run_interleaved(options, &clusters, &loads, results).await
}
