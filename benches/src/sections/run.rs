//! The section `operations`: measures many different loads on the same clusters of kvorum and etcd.

use std::time::Duration;

use kvorum::client::ReadPolicy;
use tokio::time::Instant;

use crate::clients::measure;
use crate::hot::{HotShard, Leaders};
use crate::load::{self, BenchOperation, Contention, Load};
use crate::metrics::IDLE_PERCENT;
use crate::options::{BenchOptions, BenchSection};
use crate::report::{BenchRow, Results, RoundResult, with_cpu_time};
use crate::sections::compare;
use crate::servers::{ServerSetup, Servers};
use crate::system::System;
use crate::{Result, pauses};

/// The numbers of clients for puts and gets.
const CLIENTS: [usize; 3] = [1, 64, 256];
/// The numbers of clients for transactions with two keys.
const TXN_CLIENTS: [usize; 2] = [1, 64];
/// The number of clients for most other loads.
const MANY_CLIENTS: usize = 64;
/// The number of clients for a second measurement of reads from one shard. `--quick` omits this measurement.
const MAX_CLIENTS: usize = 256;
/// The maximum number of rounds with a slow node.
const SLOW_ROUNDS: u32 = 2;

/// How long the clusters run before the CPU time of idle nodes is measured.
const START_UP_TIME: Duration = Duration::from_secs(3);

/// How long clients read from a cluster with a slow node before the measurement begins. In this time, they
/// detect the slow node.
const DETECTION_TIME: Duration = Duration::from_secs(5);
/// How long to wait after a measurement with a slow node. After this time, all nodes consider the slow node
/// healthy again.
const RECOVERY_TIME: Duration = Duration::from_secs(6);
/// How long new clients read before the measurement begins.
const WARM_UP: Duration = Duration::from_millis(500);

struct Run<'a> {
    kvorum_servers: &'a Servers,
    etcd_servers: &'a Servers,
    leader: System,
    balanced: System,
    empty_calls: System,
    etcd: System,
    etcd_round_robin: System,
    /// The client that requests the shard map.
    map_client: kvorum::Client,
    hot: HotShard,
    length: Duration,
    results: &'a mut Results,
}

/// Measures the selected loads of the section.
pub async fn all(options: &BenchOptions, results: &mut Results) -> Result<()> {
    on_shared_clusters(options, results).await?;
    compare::contended_key(options, results).await?;
    compare::shared_counter(options, results).await
}

async fn on_shared_clusters(options: &BenchOptions, results: &mut Results) -> Result<()> {
    let section = BenchSection::Operations;
    let is_selected =
        |operation, clients| options.selects(section, &Load::new(operation, clients).name());
    let loads = options.select(section, "", loads(!options.quick));
    let with_slow_node = is_selected(BenchOperation::GetWithSlowNode, MANY_CLIENTS);
    let with_idle = options.selects(section, IDLE_PERCENT);
    if loads.is_empty() && !with_slow_node && !with_idle {
        return Ok(());
    }
    let kvorum = Servers::kvorum(&options.kvorum, ServerSetup::new(3, options.shards)).await?;
    let etcd = Servers::etcd(&options.etcd, None).await?;
    if with_idle {
        measure_idle(&kvorum, &etcd, options.length() * 3, results).await?;
    }
    let mut run = Run::start(&kvorum, &etcd, options.length(), results).await?;
    for round in 1..=options.rounds() {
        for load in &loads {
            eprintln!("round {round} of {}: {}", options.rounds(), load.name());
            run.measure_load(load.operation, load.clients).await?;
        }
    }
    // Make a node slow only after the loads above have been measured. The slow node may lose the leadership
    // of its shards, which would change the results of these loads.
    let slow_rounds = if with_slow_node {
        options.rounds().min(SLOW_ROUNDS)
    } else {
        0
    };
    for round in 1..=slow_rounds {
        eprintln!("round {round} of {slow_rounds}: one slow node, {MANY_CLIENTS} clients");
        run.measure_slow_node().await?;
        tokio::time::sleep(RECOVERY_TIME).await;
    }
    // The peak memory depends on the measured loads. Report it only if all loads were measured, so that it
    // can be compared between runs.
    if options.only.is_empty() {
        run.results
            .set_peak_memory("kvorum", kvorum.peak_memory_kib()?);
        run.results.set_peak_memory("etcd", etcd.peak_memory_kib()?);
    }
    Ok(())
}

/// Measures the CPU time of each cluster without clients.
async fn measure_idle(
    kvorum: &Servers,
    etcd: &Servers,
    length: Duration,
    results: &mut Results,
) -> Result<()> {
    eprintln!("idle clusters");
    tokio::time::sleep(START_UP_TIME).await;
    let began = Instant::now();
    let kvorum_before = kvorum.cpu_time()?;
    let etcd_before = etcd.cpu_time()?;
    tokio::time::sleep(length).await;
    let percent = |cpu: Duration| 100.0 * cpu.as_secs_f64() / began.elapsed().as_secs_f64();
    results.add_metric(IDLE_PERCENT, percent(kvorum.cpu_time()? - kvorum_before));
    results.add_metric(
        "CPU time of three idle nodes of etcd, % of one core",
        percent(etcd.cpu_time()? - etcd_before),
    );
    Ok(())
}

/// Returns the loads that run while all nodes are healthy, with their numbers of clients.
fn loads(with_max_clients: bool) -> Vec<(BenchOperation, usize)> {
    let mut loads = Vec::new();
    for operation in [BenchOperation::Put, BenchOperation::Get] {
        loads.extend(CLIENTS.map(|clients| (operation, clients)));
    }
    for operation in [BenchOperation::TxnOneShard, BenchOperation::TxnTwoShards] {
        loads.extend(TXN_CLIENTS.map(|clients| (operation, clients)));
    }
    for contention in [Contention::Low, Contention::Medium, Contention::High] {
        loads.push((BenchOperation::ReadModifyWrite(contention), MANY_CLIENTS));
    }
    loads.push((BenchOperation::Consume(1), 1));
    for consumers in [1, 10] {
        loads.push((BenchOperation::Consume(consumers), MANY_CLIENTS));
    }
    loads.push((BenchOperation::GetOneShard, MANY_CLIENTS));
    if with_max_clients {
        loads.push((BenchOperation::GetOneShard, MAX_CLIENTS));
    }
    loads.push((BenchOperation::BoundedGetOneShard, MANY_CLIENTS));
    loads
}

impl<'a> Run<'a> {
    /// Connects to both systems, and writes all keys.
    async fn start(
        kvorum: &'a Servers,
        etcd: &'a Servers,
        length: Duration,
        results: &'a mut Results,
    ) -> Result<Self> {
        let leader = System::kvorum(&kvorum.endpoints, ReadPolicy::Leader).await?;
        let map_client = kvorum::Client::connect(kvorum.endpoints.iter().cloned()).await?;
        let hot = HotShard::choose(&map_client).await?;
        let run = Self {
            kvorum_servers: kvorum,
            etcd_servers: etcd,
            empty_calls: leader.empty_calls(),
            leader,
            balanced: System::kvorum(&kvorum.endpoints, ReadPolicy::Balanced).await?,
            etcd: System::etcd(&etcd.etcd_endpoints).await?,
            etcd_round_robin: System::etcd_round_robin(&etcd.etcd_endpoints).await?,
            map_client,
            results,
            hot,
            length,
        };
        for system in [&run.leader, &run.etcd] {
            load::write_all_keys(system).await?;
        }
        Ok(run)
    }

    async fn measure_load(&mut self, operation: BenchOperation, clients: usize) -> Result<()> {
        let systems = match operation {
            BenchOperation::GetOneShard => {
                vec![
                    &self.leader,
                    &self.balanced,
                    &self.etcd,
                    &self.etcd_round_robin,
                ]
            }
            BenchOperation::BoundedGetOneShard => vec![&self.balanced, &self.etcd_round_robin],
            _ if operation.compares_with_empty_calls() => {
                vec![&self.leader, &self.etcd, &self.empty_calls]
            }
            _ => vec![&self.leader, &self.etcd],
        };
        let systems: Vec<System> = systems.into_iter().cloned().collect();
        for system in systems {
            self.measure(&system, self.load(operation, clients), None)
                .await?;
        }
        Ok(())
    }

    /// Measures reads of the hot shard, first with healthy nodes, and then with a follower that is paused
    /// repeatedly.
    async fn measure_slow_node(&mut self) -> Result<()> {
        // Use new clients, because the existing ones may remember the slow node of the previous round.
        let servers = self.kvorum_servers;
        let balanced = System::kvorum(&servers.endpoints, ReadPolicy::Balanced).await?;
        let round_robin = System::kvorum_round_robin(&servers.endpoints, &servers.ids).await?;
        let healthy = BenchOperation::GetAllHealthy;
        let slow = BenchOperation::GetWithSlowNode;
        for system in [&balanced, &round_robin] {
            measure(system, &self.load(healthy, MANY_CLIENTS), WARM_UP).await?;
            self.measure(system, self.load(healthy, MANY_CLIENTS), None)
                .await?;
        }
        let node = self.leaders().await?.idle_follower(&servers.ids)?;
        let pid = servers
            .pid_of(node)
            .ok_or("a node of the shard map has no process")?;
        let measured = async {
            measure(&balanced, &self.load(slow, MANY_CLIENTS), DETECTION_TIME).await?;
            for system in [&balanced, &round_robin] {
                self.measure(system, self.load(slow, MANY_CLIENTS), Some(node))
                    .await?;
            }
            Ok(())
        };
        tokio::select! {
            measured = measured => measured,
            failed = pauses::pause_repeatedly(pid) => {
                Err(format!("pausing node {node} failed: {failed:?}").into())
            }
        }
    }

    /// Measures a load on one system. `slow` is the node that is paused repeatedly during the measurement.
    async fn measure(&mut self, system: &System, load: Load, slow: Option<u64>) -> Result<()> {
        let servers = match system {
            System::Kvorum(..) | System::EmptyCalls(_) => self.kvorum_servers,
            System::Etcd(..) => self.etcd_servers,
        };
        let has_leader = load.operation.reads_one_shard() && matches!(system, System::Kvorum(..));
        let mut leaders = Vec::new();
        if has_leader {
            leaders.push(self.leaders().await?.hot);
        }
        let measured = with_cpu_time(servers, measure(system, &load, self.length)).await?;
        // The leader may have changed during the measurement. The results then contain the old and the new
        // leader.
        if has_leader {
            leaders.push(self.leaders().await?.hot);
        }
        self.results.add(
            BenchRow::new(&load, system),
            RoundResult {
                leaders,
                slow,
                ..measured
            },
        )
    }

    async fn leaders(&self) -> Result<Leaders> {
        self.hot.leaders(&self.map_client).await
    }

    fn load(&self, operation: BenchOperation, clients: usize) -> Load {
        let mut load = Load::new(operation, clients);
        if operation.reads_one_shard() {
            load.keys = self.hot.keys.clone();
        }
        load
    }
}
