//! Runs the benchmark: measures the loads on kvorum and on etcd.

use std::time::Duration;

use kvorum::client::ReadPolicy;
use tokio::time::Instant;

use crate::hot::{HotShard, Leaders};
use crate::indexes::IndexLoad;
use crate::load::{self, BenchOperation, Contention, Load, Measurement};
use crate::report::{BenchRow, Results, RoundResult};
use crate::servers::{Servers, Testbed, own_cpu_time};
use crate::system::System;
use crate::{Result, consumers, import, pauses};

/// The numbers of clients for puts and gets.
const CLIENTS: [usize; 3] = [1, 64, 256];
/// The numbers of clients for transactions with two keys.
const TXN_CLIENTS: [usize; 2] = [1, 64];
/// The number of clients for most other loads.
const MANY_CLIENTS: usize = 64;
/// The number of clients for a second measurement of reads from one shard. `--quick` omits this measurement.
const MAX_CLIENTS: usize = 256;
/// The numbers of clients for transactions with a shared counter.
const COUNTER_CLIENTS: [usize; 2] = [1, 200];
/// The number of shards for users' keys in the cluster that [`measure_shared_counter`] starts.
const COUNTER_SHARDS: u32 = 8;
/// The numbers of clients for the chart of puts.
const CURVE_CLIENTS: [usize; 6] = [1, 4, 16, 64, 256, 1024];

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

#[derive(Clone, Copy, Debug)]
pub struct BenchOptions {
    /// The number of rounds without a slow node. Each round measures every load once.
    pub rounds: u32,
    /// The number of rounds with a slow node.
    pub slow_rounds: u32,
    /// The duration of one measurement.
    pub length: Duration,
    /// Whether reads of one shard are also measured with 256 clients.
    pub with_max_clients: bool,
    /// The number of records to import.
    pub import_records: u64,
}

impl BenchOptions {
    pub fn new(quick: bool) -> Self {
        let (rounds, slow_rounds, seconds) = if quick { (1, 1, 2) } else { (3, 2, 4) };
        Self {
            rounds,
            slow_rounds,
            length: Duration::from_secs(seconds),
            with_max_clients: !quick,
            import_records: if quick { 50_000 } else { 1_000_000 },
        }
    }
}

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
    results: Results,
}

/// Measures all rows of the report. If `only` is set, measures only the rows whose names contain this text,
/// and no rows with a slow node.
pub async fn all(testbed: &Testbed, options: BenchOptions, only: Option<&str>) -> Result<Results> {
    let is_selected = |name: &str| only.is_none_or(|only| name.contains(only));
    let mut loads = loads(options.with_max_clients);
    loads.retain(|(operation, _)| is_selected(operation.name()));
    let slow_rounds = if only.is_some() { 0 } else { options.slow_rounds };
    let with_import = is_selected(BenchOperation::Import.name());
    let with_counter = is_selected(BenchOperation::SharedCounter.name());
    let with_idle = is_selected("idle");
    if loads.is_empty() && !with_import && !with_counter && !with_idle {
        return Err(format!("no row has a name that contains {:?}", only.unwrap_or_default()).into());
    }
    let idle = if with_idle { Some(measure_idle(testbed, options.length * 3).await?) } else { None };
    let mut run = Run::start(testbed, options).await?;
    for (system, share) in idle.into_iter().flatten() {
        run.results.set_idle_cpu(system, share);
    }
    for round in 1..=options.rounds {
        for &(operation, clients) in &loads {
            eprintln!("round {round} of {}: {}, {clients} clients", options.rounds, operation.name());
            run.measure_load(operation, clients).await?;
        }
    }
    // Make a node slow only after the loads above have been measured. The slow node may lose the leadership
    // of its shards, which would change the results of these loads.
    for round in 1..=slow_rounds {
        eprintln!("round {round} of {slow_rounds}: one slow node, {MANY_CLIENTS} clients");
        if round > 1 {
            tokio::time::sleep(RECOVERY_TIME).await;
        }
        run.measure_slow_node().await?;
    }
    if with_import {
        eprintln!("import of {} records", options.import_records);
        if slow_rounds > 0 {
            tokio::time::sleep(RECOVERY_TIME).await;
        }
        run.measure_import(testbed, options.import_records).await?;
    }
    // The peak memory depends on the measured loads. Report it only if all loads were measured, so that it
    // can be compared between runs.
    if only.is_none() {
        run.results.set_peak_memory("kvorum", testbed.kvorum.peak_memory_kib()?);
        run.results.set_peak_memory("etcd", testbed.etcd.peak_memory_kib()?);
    }
    if with_counter {
        measure_shared_counter(testbed, options, &mut run.results).await?;
    }
    Ok(run.results)
}

/// Measures puts of kvorum and etcd with 1 to 1,024 clients.
pub async fn curve(testbed: &Testbed, options: BenchOptions) -> Result<Results> {
    let mut run = Run::start(testbed, options).await?;
    for round in 1..=options.rounds {
        for clients in CURVE_CLIENTS {
            eprintln!("round {round} of {}: put, {clients} clients", options.rounds);
            for system in [run.leader.clone(), run.etcd.clone()] {
                run.measure(&system, run.load(BenchOperation::Put, clients), None).await?;
            }
        }
    }
    Ok(run.results)
}

/// Measures the CPU time of each cluster before any client connects. Returns the share of one core that each
/// cluster uses.
async fn measure_idle(testbed: &Testbed, length: Duration) -> Result<[(&'static str, f64); 2]> {
    eprintln!("idle clusters");
    tokio::time::sleep(START_UP_TIME).await;
    let (began, kvorum, etcd) = (Instant::now(), testbed.kvorum.cpu_time()?, testbed.etcd.cpu_time()?);
    tokio::time::sleep(length).await;
    let (kvorum, etcd) = (testbed.kvorum.cpu_time()? - kvorum, testbed.etcd.cpu_time()? - etcd);
    let share = |cpu: Duration| cpu.as_secs_f64() / began.elapsed().as_secs_f64();
    Ok([("kvorum", share(kvorum)), ("etcd", share(etcd))])
}

/// Measures transactions that write to two shards and all add to the same counter. They need a cluster with
/// several shards, which runs only during this measurement.
async fn measure_shared_counter(
    testbed: &Testbed,
    options: BenchOptions,
    results: &mut Results,
) -> Result<()> {
    let dir = testbed.dir.path().join("kvorum-shards");
    let servers = Servers::kvorum(&testbed.program, &dir, COUNTER_SHARDS).await?;
    let measured = async {
        let system = System::kvorum(&servers.endpoints, ReadPolicy::Leader).await?;
        let operation = BenchOperation::SharedCounter;
        for round in 1..=options.rounds {
            for clients in COUNTER_CLIENTS {
                eprintln!("round {round} of {}: {}, {clients} clients", options.rounds, operation.name());
                let load = Load::new(operation, clients);
                let measured = with_cpu_time(&servers, load::measure(&system, &load, options.length)).await?;
                results.add(BenchRow::new(&load, &system), measured)?;
            }
        }
        Ok(())
    };
    let measured = measured.await;
    // Stop the servers even if the measurement has failed.
    let stopped = servers.stop().await;
    measured.and(stopped)
}

/// Executes a measurement, and measures the CPU time of the servers and of this process during it.
pub async fn with_cpu_time(
    servers: &Servers,
    measurement: impl Future<Output = Result<Measurement>>,
) -> Result<RoundResult> {
    let (servers_before, own_before) = (servers.cpu_time()?, own_cpu_time()?);
    let measured = measurement.await?;
    let cpu = servers.cpu_time()?.saturating_sub(servers_before);
    let client_cpu = own_cpu_time()?.saturating_sub(own_before);
    Ok(RoundResult { measured, cpu, client_cpu, leaders: Vec::new(), slow: None })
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
        loads.push((BenchOperation::CatchUp(consumers), MANY_CLIENTS));
    }
    loads.extend([0, 1, 5].map(|indexes| (BenchOperation::Indexes(IndexLoad::Puts(indexes)), MANY_CLIENTS)));
    loads
        .extend([1, 5].map(|indexes| (BenchOperation::Indexes(IndexLoad::OwnWrites(indexes)), MANY_CLIENTS)));
    loads.push((BenchOperation::Indexes(IndexLoad::CatchUp), MANY_CLIENTS));
    for steps in [1, 10] {
        loads.extend([1, MANY_CLIENTS].map(|clients| (BenchOperation::Sagas(steps), clients)));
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
    async fn start(testbed: &'a Testbed, options: BenchOptions) -> Result<Self> {
        let (kvorum, etcd) = (&testbed.kvorum, &testbed.etcd);
        let leader = System::kvorum(&kvorum.endpoints, ReadPolicy::Leader).await?;
        let map_client = kvorum::Client::connect(kvorum.endpoints.iter().cloned()).await?;
        let hot = HotShard::choose(&map_client).await?;
        let run = Self {
            kvorum_servers: kvorum,
            etcd_servers: etcd,
            empty_calls: leader.empty_calls(),
            leader,
            balanced: System::kvorum(&kvorum.endpoints, ReadPolicy::Balanced).await?,
            etcd: System::etcd(&etcd.endpoints).await?,
            etcd_round_robin: System::etcd_round_robin(&etcd.endpoints).await?,
            map_client,
            results: Results::new(&etcd.version, options, &hot),
            hot,
            length: options.length,
        };
        for system in [&run.leader, &run.etcd] {
            load::write_all_keys(system).await?;
        }
        Ok(run)
    }

    async fn measure_load(&mut self, operation: BenchOperation, clients: usize) -> Result<()> {
        let systems = match operation {
            BenchOperation::GetOneShard => {
                vec![&self.leader, &self.balanced, &self.etcd, &self.etcd_round_robin]
            }
            BenchOperation::BoundedGetOneShard => vec![&self.balanced, &self.etcd_round_robin],
            BenchOperation::Indexes(_) | BenchOperation::Sagas(_) => vec![&self.leader],
            _ if operation.compares_with_empty_calls() => vec![&self.leader, &self.etcd, &self.empty_calls],
            _ => vec![&self.leader, &self.etcd],
        };
        let systems: Vec<System> = systems.into_iter().cloned().collect();
        for system in systems {
            self.measure(&system, self.load(operation, clients), None).await?;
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
        let (healthy, slow) = (BenchOperation::GetAllHealthy, BenchOperation::GetWithSlowNode);
        for system in [&balanced, &round_robin] {
            load::measure(system, &self.load(healthy, MANY_CLIENTS), WARM_UP).await?;
            self.measure(system, self.load(healthy, MANY_CLIENTS), None).await?;
        }
        let node = self.leaders().await?.idle_follower(&servers.ids)?;
        let pid = servers.pid_of(node).ok_or("a node of the shard map has no process")?;
        let measured = async {
            load::measure(&balanced, &self.load(slow, MANY_CLIENTS), DETECTION_TIME).await?;
            for system in [&balanced, &round_robin] {
                self.measure(system, self.load(slow, MANY_CLIENTS), Some(node)).await?;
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
    async fn measure(&mut self, system: &System, mut load: Load, slow: Option<u64>) -> Result<()> {
        if let BenchOperation::CatchUp(_) = load.operation {
            load.from = Some(consumers::write_backlog(system, load.clients).await?);
        }
        let servers = match system {
            System::Kvorum(..) | System::EmptyCalls(_) => self.kvorum_servers,
            System::Etcd(..) => self.etcd_servers,
        };
        let has_leader = load.operation.reads_one_shard() && matches!(system, System::Kvorum(..));
        let mut leaders = Vec::new();
        if has_leader {
            leaders.push(self.leaders().await?.hot);
        }
        let measured = with_cpu_time(servers, load::measure(system, &load, self.length)).await?;
        // The leader may have changed during the measurement. The results then contain the old and the new
        // leader.
        if has_leader {
            leaders.push(self.leaders().await?.hot);
        }
        self.results.add(BenchRow::new(&load, system), RoundResult { leaders, slow, ..measured })
    }

    async fn measure_import(&mut self, testbed: &Testbed, records: u64) -> Result<()> {
        let file = testbed.dir.path().join("import.ndjson");
        import::write_file(&file, records)?;
        let import = import::measure(&testbed.program, &testbed.kvorum.endpoints, &file, records);
        let measured = with_cpu_time(&testbed.kvorum, import).await?;
        let load = self.load(BenchOperation::Import, 1);
        self.results.add(BenchRow::new(&load, &self.leader), measured)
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
