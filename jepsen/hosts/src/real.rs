//! Hosts that consist of real processes, networks and disks.
//!
//! Nodes run in network namespaces or on the loopback device. Their processes, namespaces and mounts are removed when
//! [`RealHosts`] is dropped. If the harness itself is killed, the next run removes them.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::future::{BoxFuture, select};
use kvorum_launcher::NodeOptions;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::sync::oneshot;

use super::clock::FakeClock;
use super::data_files::{TableBit, copy_directory, largest_table};
use super::disk::{Disk, DiskKind};
use super::interface::{BackupCommand, ClusterHosts, Crash, RowDamage};
use super::manifest::CleanupManifest;
use super::network::{NodeNetwork, Partition};
use super::node::NodeHarness;
use super::process::{self, CommandLine};
use super::tools::{HarnessError, IoContext, Result, run};

/// The API of another system. A server can be built without it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CompatibleApi {
    Etcd,
    Temporal,
}

#[derive(Clone, Debug)]
pub struct ClusterSettings {
    /// The `kvorum` executable.
    pub server: PathBuf,
    /// Additional environment variables of the nodes.
    pub environment: Vec<(String, String)>,
    /// The API that the nodes serve in addition to kvorum's own.
    pub api: Option<CompatibleApi>,
    pub nodes: usize,
    /// The directory for logs (`nodes/`) and data (`data/`).
    pub directory: PathBuf,
    /// Whether nodes run in network namespaces. Otherwise they use the loopback device.
    pub namespaces: bool,
    pub disk: DiskKind,
    /// The path of the libfaketime library. If `None`, nodes use the real clock.
    pub clocks: Option<PathBuf>,
}

pub struct RealHosts {
    // Fields are dropped in this order: the nodes must be stopped before their network is removed.
    nodes: Vec<NodeHarness>,
    network: Mutex<NodeNetwork>,
    settings: ClusterSettings,
    /// The latest copy of a node's data, or the latest backups.
    scratch: Mutex<Option<TempDir>>,
    /// Must be the last field, so that it is dropped last. The manifest must not be deleted before all other
    /// resources have been removed.
    _manifest: Arc<CleanupManifest>,
}

impl RealHosts {
    /// Creates the network, disks and clocks, and starts all nodes. The nodes then wait to be bootstrapped.
    ///
    /// # Errors
    ///
    /// Returns an error if any of this fails. Everything created so far is removed.
    pub fn start(settings: ClusterSettings) -> Result<Self> {
        let logs = settings.directory.join("nodes");
        let data = settings.directory.join("data");
        for directory in [&logs, &data] {
            fs::create_dir_all(directory).context(|| format!("create {}", directory.display()))?;
        }
        let manifest = Arc::new(CleanupManifest::begin());
        let network = if settings.namespaces {
            NodeNetwork::namespaces(settings.nodes)?
        } else {
            NodeNetwork::loopback(settings.nodes)?
        };
        let addresses: Vec<String> = (0..settings.nodes)
            .map(|node| network.address(node))
            .collect();
        let serves = |api| settings.api == Some(api);
        let mut nodes = Vec::new();
        for (at, address) in addresses.iter().enumerate() {
            let disk = Disk::make(settings.disk, &data, at + 1, &manifest)?;
            let clock = settings
                .clocks
                .clone()
                .map(|library| FakeClock::new(library, &data, at + 1))
                .transpose()?;
            let options = NodeOptions {
                data: disk.data().to_owned(),
                listen: address.clone(),
                advertise: Some(address.clone()),
                http: None,
                etcd: serves(CompatibleApi::Etcd).then(|| network.etcd_address(at)),
                temporal: serves(CompatibleApi::Temporal).then(|| network.temporal_address(at)),
                join: addresses.clone(),
            };
            let mut command = network.command_prefix(at);
            command.push(settings.server.to_string_lossy().into_owned());
            command.extend(
                options
                    .args()
                    .iter()
                    .map(|word| word.to_string_lossy().into_owned()),
            );
            command.push("--insecure".into());
            let mut environment = settings.environment.clone();
            if serves(CompatibleApi::Etcd) {
                environment.push(("KVORUM_ETCD_PROGRESS_INTERVAL".into(), "1s".into()));
            }
            environment.extend(clock.iter().flat_map(FakeClock::environment));
            let log = logs.join(format!("{}.log", at + 1));
            let line = CommandLine {
                words: command,
                environment,
                log,
                manifest: Arc::clone(&manifest),
            };
            nodes.push(NodeHarness::start(at, line, disk, clock)?);
        }
        let network = Mutex::new(network);
        Ok(Self {
            nodes,
            network,
            settings,
            scratch: Mutex::default(),
            _manifest: manifest,
        })
    }

    /// Sets the program and its `--max-cluster-version` for the next start of a node.
    pub fn install(&self, node: usize, program: &Path, max_cluster_version: Option<u32>) {
        const VARIABLE: &str = "KVORUM_MAX_CLUSTER_VERSION";
        let position = self.network.lock().command_prefix(node).len();
        let mut line = self.nodes[node].line.lock();
        line.note(&format!("the harness is installing {}", program.display()));
        line.words[position] = program.to_string_lossy().into_owned();
        line.environment.retain(|(name, _)| name != VARIABLE);
        line.environment
            .extend(max_cluster_version.map(|version| (VARIABLE.to_owned(), version.to_string())));
    }

    fn data_directory(&self) -> PathBuf {
        self.settings.directory.join("data")
    }

    /// Returns the scratch directory. With `is_new`, first replaces it with an empty one.
    fn scratch(&self, is_new: bool) -> Result<PathBuf> {
        let mut scratch = self.scratch.lock();
        if is_new {
            *scratch = None;
        }
        if let Some(directory) = &*scratch {
            return Ok(directory.path().to_owned());
        }

        let directory = tempfile::tempdir_in(self.data_directory())
            .context(|| "create a temporary directory".into())?;
        Ok(scratch.insert(directory).path().to_owned())
    }
}

impl ClusterHosts for RealHosts {
    fn address(&self, node: usize) -> String {
        self.nodes[node].option("--advertise")
    }

    fn etcd_addresses(&self) -> Vec<String> {
        (0..self.nodes.len())
            .map(|node| self.network.lock().etcd_address(node))
            .collect()
    }

    fn temporal_addresses(&self) -> Vec<String> {
        (0..self.nodes.len())
            .map(|node| self.network.lock().temporal_address(node))
            .collect()
    }

    fn kill(&self, node: usize) -> Result<()> {
        self.nodes[node].kill()
    }

    fn terminate(&self, node: usize) -> Result<()> {
        self.nodes[node].terminate()
    }

    fn restart(&self, node: usize) -> Result<()> {
        self.nodes[node].restart()
    }

    fn is_running(&self, node: usize) -> bool {
        self.nodes[node].is_running()
    }

    fn cut_power(&self, node: usize) -> Result<()> {
        self.nodes[node].cut_power()
    }

    fn restore_power(&self, node: usize, seed: u64) -> Result<()> {
        self.nodes[node].restore_power(seed)
    }

    fn pause(&self, node: usize) -> Result<()> {
        self.nodes[node].pause()
    }

    fn set_clock_speed(&self, node: usize, percent: u32) -> Result<()> {
        self.nodes[node].clock()?.lag.set_speed(percent)
    }

    fn correct_wall_clock(&self, node: usize) -> Result<()> {
        self.nodes[node].clock()?.lag.correct_wall_clock()
    }

    fn resume(&self, node: usize) -> Result<()> {
        self.nodes[node].resume()
    }

    fn partition(&self, id: u64, partition: Partition) -> Result<()> {
        self.network.lock().partition(id, partition)
    }

    fn heal_partition(&self, id: u64) -> Result<()> {
        self.network.lock().heal_partition(id)
    }

    fn set_clock(&self, node: usize, offset_ms: i64) -> Result<()> {
        self.nodes[node].clock()?.set(offset_ms)
    }

    fn fill_disk(&self, node: usize) -> Result<()> {
        self.nodes[node].fill_disk()
    }

    fn free_disk(&self, node: usize) -> Result<()> {
        self.nodes[node].free_disk()
    }

    fn freeze_disk(&self, node: usize) -> Result<()> {
        self.nodes[node].disk.freeze()
    }

    fn thaw_disk(&self, node: usize) {
        self.nodes[node].disk.thaw();
    }

    fn heal(&self) -> Result<()> {
        let network = self.network.lock().heal_partitions();
        let healed: Vec<_> = self.nodes.iter().map(NodeHarness::heal).collect();
        healed.into_iter().chain([network]).collect()
    }

    fn restart_crashed(&self) -> Result<()> {
        self.nodes.iter().try_for_each(NodeHarness::restart_crashed)
    }

    fn crashes(&self) -> Vec<Crash> {
        let mut crashes: Vec<Crash> = self.nodes.iter().flat_map(NodeHarness::crashes).collect();
        crashes.sort_by_key(|crash| crash.at);
        crashes
    }

    fn panics(&self) -> Vec<(usize, String)> {
        let of = |(at, node): (usize, &NodeHarness)| {
            process::panics(&node.line.lock().log)
                .into_iter()
                .map(move |line| (at, line))
                .collect::<Vec<_>>()
        };
        self.nodes.iter().enumerate().flat_map(of).collect()
    }

    fn keep_data(&self) -> Result<()> {
        for (at, node) in self.nodes.iter().enumerate() {
            node.disk
                .keep(&self.data_directory().join((at + 1).to_string()))?;
        }
        Ok(())
    }

    fn restart_empty(&self, node: usize) -> Result<()> {
        self.nodes[node].wipe()
    }

    fn delete_data(&self, node: usize) -> Result<()> {
        self.nodes[node].note("the harness is deleting the node's data");
        self.nodes[node].disk.wipe()
    }

    fn copy_data(&self, node: usize) -> Result<()> {
        let data = self.nodes[node].disk.data();
        let target = self.scratch(true)?;
        self.pause(node)?;
        let copy =
            |()| copy_directory(data, &target).context(|| format!("copy {}", data.display()));
        self.nodes[node]
            .wait_suspended()
            .and_then(copy)
            .and(self.resume(node))
    }

    fn restore_copy(&self, node: usize) -> Result<()> {
        let disk = &self.nodes[node].disk;
        let copy = self.scratch(false)?;
        self.nodes[node].note("the harness is replacing the node's data with an older copy");
        disk.wipe()?;
        copy_directory(&copy, disk.data()).context(|| format!("copy {}", copy.display()))
    }

    /// Flips a bit in the largest table file.
    fn damage_rows(&self, node: usize, choice: u64) -> Result<Option<RowDamage>> {
        let store = self.nodes[node].disk.data().join("store");
        let largest = largest_table(&store).context(|| format!("list {}", store.display()))?;
        let Some((size_bytes, file)) = largest else {
            return Ok(None);
        };
        // The rows are at the beginning of the file. The index and the metadata follow them.
        let bit = TableBit {
            file,
            position: choice % (8 * size_bytes / 4).max(1),
        };
        self.nodes[node].note(&format!(
            "the harness is flipping bit {} of {}",
            bit.position,
            bit.file.display()
        ));
        bit.flip()?;
        Ok(Some(RowDamage {
            description: format!("bit {} of a table file flipped", bit.position),
            undo: Box::new(move || {
                if bit.file.exists() {
                    bit.flip()
                } else {
                    Ok(())
                }
            }),
        }))
    }

    fn change_addresses(&self) -> Result<()> {
        let addresses = self.network.lock().change_ports()?;
        for (node, address) in self.nodes.iter().zip(&addresses) {
            node.set_option("--listen", address);
            node.set_option("--advertise", address);
            node.set_option("--join", &addresses.join(","));
        }
        Ok(())
    }

    fn end(&self, node: usize) {
        self.nodes[node].end();
    }

    fn run_backup(&self, command: BackupCommand) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let location = self
                .scratch(command == BackupCommand::CreateFull)?
                .to_string_lossy()
                .into_owned();
            let server = self.settings.server.clone();
            let nodes = self.nodes[0].option("--join");
            let done = tokio::task::spawn_blocking(move || {
                let mut words = match command {
                    BackupCommand::CreateFull => vec!["backup", "create"],
                    BackupCommand::CreateIncremental => vec!["backup", "create", "--incremental"],
                    BackupCommand::Restore => vec!["backup", "restore"],
                };
                words.extend([
                    location.as_str(),
                    "--endpoints",
                    &nodes,
                    "--deadline",
                    "60s",
                ]);
                run(&server.to_string_lossy(), &words).map(drop)
            });
            done.await
                .map_err(|error| HarnessError::Other(format!("a command was cancelled: {error}")))?
        })
    }

    /// Uses a thread with its own async runtime. Dropping the runtime stops all its tasks at once.
    fn start_program(&self, program: BoxFuture<'static, ()>) -> Result<Box<dyn Send>> {
        let (kill, killed) = oneshot::channel::<()>();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let runtime = runtime.context(|| "start an async runtime".into())?;
        let thread = std::thread::Builder::new().spawn(move || {
            runtime.block_on(async { drop(select(killed, program).await) });
            runtime.shutdown_background();
        });
        thread.context(|| "start a thread".into())?;
        Ok(Box::new(kill))
    }
}
