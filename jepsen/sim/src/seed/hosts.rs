//! The simulated machines of the nodes, and their active faults.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use kvorum_backup_tool::{
    BackupKind, BackupLocation, BackupOptions, BackupSource, DEFAULT_PARALLELISM, RestoreOptions,
};
use kvorum_client::Client;
use kvorum_jepsen::hosts::{
    BackupCommand, ClusterHosts, Crash, DiskFault, HarnessError, Partition, Result, RowDamage,
};
use kvorum_sim::plan::ExtremeSettings;
use kvorum_sim_hosts::{CrashKind, DiskBehavior, DiskImage, LinkBehavior, Machine};
use parking_lot::Mutex;

use crate::machines::SimulatedProgram;
use crate::settings;

const ETCD_PORT: u16 = 2379;
const TEMPORAL_PORT: u16 = 7233;
/// If a node exits with an error within this time after its disk was repaired, the disk still counts as the cause.
const DISK_GRACE: Duration = Duration::from_secs(5);
/// The delays before a crashed node is restarted: before an election, after an election, and after its locks have expired.
const RESTART_DELAYS_MS: [u64; 4] = [0, 500, 2500, 6000];
const CRAWL_LATENCY: Duration = Duration::from_secs(4);

/// The direction from one machine to another.
pub type MachineLink = (Machine, Machine);

pub struct SimulatedHosts {
    /// The machines of the nodes.
    pub machines: Vec<Machine>,
    nodes: Vec<Mutex<SimulatedNode>>,
    settings: ExtremeSettings,
    port: Mutex<u16>,
    /// The active faults of the network, by their IDs.
    links: Mutex<BTreeMap<u64, (Vec<MachineLink>, LinkBehavior)>>,
    copy: Mutex<Option<DiskImage>>,
    backups: Mutex<Arc<BackupLocation>>,
    crashes: Mutex<Vec<Crash>>,
}

/// The faults of a node. The counters contain the number of active faults of each kind.
#[derive(Default)]
pub struct SimulatedNode {
    down: u32,
    pub paused: u32,
    full: u32,
    pub failing: u32,
    is_frozen: bool,
    disk_fault: Option<DiskFault>,
    clock_offset_ms: i64,
    /// The sum of all permanent changes of the wall clock.
    pub leap_ms: i64,
    disk_repaired_at: Option<Instant>,
    restart_at: Option<Instant>,
}

impl SimulatedNode {
    fn has_bad_disk(&self) -> bool {
        self.full > 0 || self.failing > 0
    }
}

impl SimulatedHosts {
    pub fn start(nodes: usize, settings: ExtremeSettings) -> Self {
        let hosts = Self {
            machines: (0..nodes).map(|_| Machine::add()).collect(),
            nodes: (0..nodes).map(|_| Mutex::default()).collect(),
            settings,
            port: Mutex::new(7400),
            links: Mutex::default(),
            copy: Mutex::default(),
            backups: Mutex::new(Arc::new(BackupLocation::in_memory())),
            crashes: Mutex::default(),
        };
        for node in 0..nodes {
            hosts.update(node, |_| {});
            hosts.start_unless_down(node);
        }
        hosts
    }

    /// Changes the faults of a node, and applies them to its disk and its clock.
    pub fn update(&self, node: usize, change: impl FnOnce(&mut SimulatedNode)) {
        let mut state = self.nodes[node].lock();
        let machine = self.machines[node];
        if state.has_bad_disk() {
            state.disk_repaired_at = Some(Instant::now());
        }
        change(&mut state);
        machine.set_clock_offset_ms(state.clock_offset_ms + state.leap_ms);
        let healthy = settings::disk(&self.settings);
        machine.set_disk(DiskBehavior {
            is_store_stalled: state.is_frozen || state.disk_fault == Some(DiskFault::StoreHangs),
            is_log_stalled: state.is_frozen || state.disk_fault == Some(DiskFault::LogHangs),
            max_latency: if state.disk_fault == Some(DiskFault::Crawls) {
                CRAWL_LATENCY
            } else {
                healthy.max_latency
            },
            is_full: state.full > 0,
            error_ratio: if state.failing > 0 { 0.05 } else { 0.0 },
            ..healthy
        });
    }

    /// Replaces the network fault with this ID. `None` ends it. If faults overlap on a link, their effects add up.
    pub fn set_links(&self, id: u64, fault: Option<(Vec<MachineLink>, LinkBehavior)>) {
        let mut active = self.links.lock();
        let old = active.remove(&id);
        active.extend(fault.clone().map(|fault| (id, fault)));
        for link in old.into_iter().chain(fault).flat_map(|(links, _)| links) {
            let mut sum = LinkBehavior::default();
            for (_, one) in active.values().filter(|(links, _)| links.contains(&link)) {
                sum.is_cut |= one.is_cut;
                sum.bytes_per_s = sum.bytes_per_s.or(one.bytes_per_s);
                sum.latency += one.latency;
                sum.jitter += one.jitter;
                sum.loss_ratio = sum.loss_ratio.max(one.loss_ratio);
            }
            link.0.set_link(link.1, sum);
        }
    }

    /// Returns the machine of a node, or an error if the node is down.
    pub fn running(&self, node: usize) -> Result<Machine> {
        Some(self.machines[node])
            .filter(|machine| machine.is_running())
            .ok_or_else(|| HarnessError::was_down(node))
    }

    fn addresses_with(&self, port: u16) -> Vec<String> {
        self.machines
            .iter()
            .map(|machine| machine.addr(port))
            .collect()
    }

    fn start_unless_down(&self, node: usize) {
        self.record_exit(node);
        let mut state = self.nodes[node].lock();
        let machine = self.machines[node];
        if state.down > 0 || machine.is_running() {
            return;
        }
        state.restart_at = None;
        let mut config = machine.node_config();
        config.listen = self.address(node);
        config.advertise = Some(self.address(node));
        config.join = self.addresses_with(*self.port.lock());
        config.ports.insert("etcd", machine.addr(ETCD_PORT));
        config.ports.insert("temporal", machine.addr(TEMPORAL_PORT));
        config.feature_settings.insert(kvorum_server::EtcdSettings {
            progress_interval: Duration::from_secs(1),
            ..Default::default()
        });
        settings::configure(&self.settings, &mut config);
        machine.start_node(config);
    }

    /// Records a crash if the node has exited with an error.
    fn record_exit(&self, node: usize) {
        let state = self.nodes[node].lock();
        let Some(Err(status)) = self.machines[node].take_exit() else {
            return;
        };
        let disk_full = state.has_bad_disk()
            || state
                .disk_repaired_at
                .is_some_and(|at| at.elapsed() < DISK_GRACE);
        self.crashes.lock().push(Crash {
            node,
            at: Instant::now(),
            status,
            disk_full,
            last_output: Vec::new(),
        });
    }

    fn crash(&self, node: usize, kind: CrashKind) -> Result<()> {
        self.record_exit(node);
        self.machines[node].crash(kind);
        self.change(node, |state| state.down += 1)
    }

    fn change(&self, node: usize, change: impl FnOnce(&mut SimulatedNode)) -> Result<()> {
        self.update(node, change);
        Ok(())
    }
}

impl ClusterHosts for SimulatedHosts {
    fn address(&self, node: usize) -> String {
        self.machines[node].addr(*self.port.lock())
    }

    fn etcd_addresses(&self) -> Vec<String> {
        self.addresses_with(ETCD_PORT)
    }

    fn temporal_addresses(&self) -> Vec<String> {
        self.addresses_with(TEMPORAL_PORT)
    }

    fn kill(&self, node: usize) -> Result<()> {
        self.crash(node, CrashKind::Kill)
    }

    fn terminate(&self, node: usize) -> Result<()> {
        self.running(node)?.terminate();
        self.change(node, |state| state.down += 1)
    }

    fn restart(&self, node: usize) -> Result<()> {
        self.update(node, |state| state.down = state.down.saturating_sub(1));
        self.start_unless_down(node);
        Ok(())
    }

    fn is_running(&self, node: usize) -> bool {
        self.machines[node].is_running()
    }

    fn cut_power(&self, node: usize) -> Result<()> {
        self.crash(node, CrashKind::PowerCut)
    }

    fn restore_power(&self, node: usize, _: u64) -> Result<()> {
        self.restart(node)
    }

    fn pause(&self, node: usize) -> Result<()> {
        self.running(node)?.pause();
        self.change(node, |state| state.paused += 1)
    }

    fn set_clock_speed(&self, node: usize, percent: u32) -> Result<()> {
        self.machines[node].set_clock_speed(percent);
        Ok(())
    }

    fn correct_wall_clock(&self, node: usize) -> Result<()> {
        self.machines[node].correct_wall_clock();
        Ok(())
    }

    fn resume(&self, node: usize) -> Result<()> {
        self.change(node, |state| {
            state.paused = state.paused.saturating_sub(1);
            if state.paused == 0 {
                self.machines[node].resume();
            }
        })
    }

    fn partition(&self, id: u64, partition: Partition) -> Result<()> {
        let links = partition
            .into_iter()
            .map(|(from, to)| (self.machines[from], self.machines[to]))
            .collect();
        self.set_links(
            id,
            Some((
                links,
                LinkBehavior {
                    is_cut: true,
                    ..LinkBehavior::default()
                },
            )),
        );
        Ok(())
    }

    fn heal_partition(&self, id: u64) -> Result<()> {
        self.set_links(id, None);
        Ok(())
    }

    fn set_clock(&self, node: usize, offset_ms: i64) -> Result<()> {
        self.change(node, |state| state.clock_offset_ms = offset_ms)
    }

    fn fill_disk(&self, node: usize) -> Result<()> {
        self.change(node, |state| state.full += 1)
    }

    fn free_disk(&self, node: usize) -> Result<()> {
        self.change(node, |state| state.full = state.full.saturating_sub(1))
    }

    fn freeze_disk(&self, node: usize) -> Result<()> {
        self.change(node, |state| state.is_frozen = true)
    }

    fn thaw_disk(&self, node: usize) {
        self.update(node, |state| state.is_frozen = false);
    }

    fn set_disk_fault(&self, node: usize, fault: Option<DiskFault>) -> Result<()> {
        self.change(node, |state| state.disk_fault = fault)
    }

    /// No simulated fault can fail to end, so this only has to start the nodes that have crashed.
    fn heal(&self) -> Result<()> {
        for node in 0..self.nodes.len() {
            // All other faults end on their own.
            self.machines[node].set_clock_rate(1.0);
            self.machines[node].correct_wall_clock();
            self.set_clock(node, -self.machines[node].wall_drift_ms())?;
            self.start_unless_down(node);
        }
        Ok(())
    }

    fn restart_crashed(&self) -> Result<()> {
        for node in (0..self.nodes.len()).filter(|node| !self.is_running(*node)) {
            self.record_exit(node);
            let delay = || {
                Duration::from_millis(
                    RESTART_DELAYS_MS[rand::random_range(0..RESTART_DELAYS_MS.len())],
                )
            };
            let restart_at = *self.nodes[node]
                .lock()
                .restart_at
                .get_or_insert_with(|| Instant::now() + delay());
            if restart_at <= Instant::now() {
                self.start_unless_down(node);
            }
        }
        Ok(())
    }

    fn crashes(&self) -> Vec<Crash> {
        self.crashes.lock().clone()
    }

    /// The simulation reports the panics of all machines when it ends.
    fn panics(&self) -> Vec<(usize, String)> {
        Vec::new()
    }

    /// No data has to be kept, because the run can be repeated.
    fn keep_data(&self) -> Result<()> {
        Ok(())
    }

    fn restart_empty(&self, node: usize) -> Result<()> {
        self.running(node)?;
        self.kill(node)?;
        self.delete_data(node)?;
        self.restart(node)
    }

    fn delete_data(&self, node: usize) -> Result<()> {
        self.machines[node].wipe_disk();
        Ok(())
    }

    fn copy_data(&self, node: usize) -> Result<()> {
        *self.copy.lock() = Some(self.running(node)?.copy_disk());
        Ok(())
    }

    fn restore_copy(&self, node: usize) -> Result<()> {
        let copy = self
            .copy
            .lock()
            .take()
            .ok_or_else(|| HarnessError::Other("no disk was copied".into()))?;
        self.machines[node].restore_disk(&copy);
        Ok(())
    }

    fn damage_rows(&self, node: usize, _: u64) -> Result<Option<RowDamage>> {
        let unnoticed = || {
            Err(HarnessError::NotRecovered(
                "the node has not noticed its damaged rows".into(),
            ))
        };
        let damage = RowDamage {
            description: "rows damaged".into(),
            undo: Box::new(unnoticed),
        };
        Ok(self.machines[node].corrupt_rows().then_some(damage))
    }

    fn change_addresses(&self) -> Result<()> {
        *self.port.lock() += 1;
        Ok(())
    }

    fn end(&self, node: usize) {
        self.record_exit(node);
        self.machines[node].crash(CrashKind::Kill);
    }

    fn run_backup(&self, command: BackupCommand) -> BoxFuture<'_, Result<()>> {
        if command == BackupCommand::CreateFull {
            *self.backups.lock() = Arc::new(BackupLocation::in_memory());
        }
        let location = self.backups.lock().clone();
        let nodes = self.addresses_with(*self.port.lock());
        let (done, result) = tokio::sync::oneshot::channel();
        let program = SimulatedProgram::start(async move {
            drop(done.send(backup(command, nodes, &location).await))
        });
        Box::pin(async move {
            let _running = program;
            result
                .await
                .map_err(|_| HarnessError::Other("a backup command has panicked".into()))?
        })
    }

    fn start_program(&self, program: BoxFuture<'static, ()>) -> Result<Box<dyn Send>> {
        Ok(Box::new(SimulatedProgram::start(program)))
    }
}

impl SimulatedHosts {
    /// Creates backups until the result is dropped, and holds the history like a backup that takes all this time.
    pub fn start_backups(&self) -> SimulatedProgram {
        let nodes = self.addresses_with(*self.port.lock());
        SimulatedProgram::start(async move {
            let location = BackupLocation::in_memory();
            loop {
                let round = async {
                    let client = Client::builder().endpoints(nodes.clone()).connect().await?;
                    client
                        .connection()
                        .protection("backup/slow".into())
                        .begin()
                        .await?;
                    backup(BackupCommand::CreateFull, nodes.clone(), &location).await
                };
                // The nodes are being crashed, so a round may fail.
                drop(round.await);
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        })
    }
}

async fn backup(
    command: BackupCommand,
    nodes: Vec<String>,
    location: &BackupLocation,
) -> Result<()> {
    let client = Client::builder()
        .endpoints(nodes)
        .deadline(Duration::from_secs(60))
        .connect()
        .await?;
    let kind = match command {
        BackupCommand::CreateFull => BackupKind::Full,
        BackupCommand::CreateIncremental => BackupKind::Incremental,
        BackupCommand::Restore => {
            kvorum_backup_tool::restore(
                &client,
                location,
                RestoreOptions::default(),
                DEFAULT_PARALLELISM,
                &|_, _, _| {},
            )
            .await?;
            return Ok(());
        }
    };
    let create = |kind| {
        let options = BackupOptions {
            file_bytes: 4096,
            ..BackupOptions::new(kind)
        };
        kvorum_backup_tool::create(
            BackupSource::Cluster(&client),
            location,
            options,
            &|_, _, _| {},
        )
    };
    match create(kind).await {
        // Some seeds keep almost no changes.
        Err(error) if error.kind == kvorum_types::ErrorKind::TooOld => {
            create(BackupKind::Full).await?
        }
        created => created?,
    };
    Ok(())
}
