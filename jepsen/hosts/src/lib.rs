//! A test cluster: its network, disks, clocks and processes, and the faults that can be injected into them.
//!
//! Nodes run in network namespaces or on the loopback device. A [`TestCluster`] removes its processes,
//! namespaces and mounts when it is dropped. If the harness itself is killed, the next run removes them.

#![allow(missing_docs, reason = "this crate is a test tool, not a published library")]

mod capabilities;
mod cleanup;
mod clock;
mod compare;
mod disk;
mod incidents;
mod manifest;
mod network;
mod node;
mod placement;
pub mod power;
mod process;
mod status;
mod tools;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{OnceCell, RwLock};

pub use capabilities::{Availability, Capabilities};
pub use cleanup::clean_up_dead_runs;
pub use compare::ReplicaComparison;
pub use disk::DiskKind;
pub use incidents::TableBit;
pub use network::Partition;
pub use node::Crash;
pub use placement::ReplicaMove;
pub use status::shard_contains;
pub use tools::{HarnessError, Result};
pub use tools::{IoContext, run as run_program};

use clock::FakeClock;
use disk::Disk;
use manifest::CleanupManifest;
use network::NodeNetwork;
use node::NodeHarness;
use process::CommandLine;

/// The names of all network namespaces and network links begin with this prefix and the harness's process ID.
const PREFIX: &str = "kvj";
/// How often nodes are checked for unexpected exits.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long nodes may take to stop after SIGTERM.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Debug)]
pub struct ClusterSettings {
    /// The `kvorum` executable.
    pub server: PathBuf,
    /// Additional environment variables of the nodes.
    pub environment: Vec<(String, String)>,
    pub nodes: usize,
    /// The directory for logs (`nodes/`) and data (`data/`).
    pub directory: PathBuf,
    /// Whether nodes run in network namespaces. Otherwise they use the loopback device.
    pub namespaces: bool,
    pub disk: DiskKind,
    /// The path of the libfaketime library. If `None`, nodes use the real clock.
    pub clocks: Option<PathBuf>,
    /// The keys at which the keyspace is split into shards, in order.
    pub split_keys: Vec<String>,
}

/// The nodes of a run, and all faults that can be injected into them.
///
/// Faults can overlap. For example, a node that was killed by two faults is restarted when both faults have
/// ended. The synchronous methods block the thread for a short time.
pub struct TestCluster {
    // Fields are dropped in this order: the nodes must be stopped before their network is removed.
    nodes: Vec<NodeHarness>,
    network: Mutex<NodeNetwork>,
    settings: ClusterSettings,
    observer: OnceCell<kvorum::Client>,
    /// The IDs of the nodes that the cluster may be decommissioning, by their index.
    leaving: Mutex<BTreeMap<usize, u64>>,
    requested_merges: Mutex<usize>,
    /// Clients share this lock during their requests. A restore holds it exclusively.
    requests: RwLock<()>,
    /// Must be the last field, so that it is dropped last. The manifest must not be deleted before all other
    /// resources have been removed.
    _manifest: Arc<CleanupManifest>,
}

impl TestCluster {
    /// Creates the network, disks and clocks, and starts all nodes. The nodes then wait to be bootstrapped.
    ///
    /// # Errors
    ///
    /// Returns an error if any of this fails. Everything created so far is removed.
    pub fn start(settings: ClusterSettings) -> Result<Self> {
        let (logs, data) = (settings.directory.join("nodes"), settings.directory.join("data"));
        for directory in [&logs, &data] {
            fs::create_dir_all(directory).context(|| format!("create {}", directory.display()))?;
        }
        let manifest = Arc::new(CleanupManifest::begin());
        let network = if settings.namespaces {
            NodeNetwork::namespaces(settings.nodes)?
        } else {
            NodeNetwork::loopback(settings.nodes)?
        };
        let addresses: Vec<String> = (0..settings.nodes).map(|node| network.address(node)).collect();
        let mut nodes = Vec::new();
        for (at, address) in addresses.iter().enumerate() {
            let disk = Disk::make(settings.disk, &data, at + 1, &manifest)?;
            let clock =
                settings.clocks.clone().map(|library| FakeClock::new(library, &data, at + 1)).transpose()?;
            let mut command = network.launcher(at);
            command.push(settings.server.to_string_lossy().into_owned());
            command.extend(
                ["serve", "--listen", address, "--advertise", address, "--http", "none"].map(String::from),
            );
            command.extend(["--data".into(), disk.data().to_string_lossy().into_owned()]);
            command.extend(["--join".into(), addresses.join(","), "--stop-on-stdin-eof".into()]);
            command.extend(["--insecure".into(), "--etcd".into(), network.etcd_address(at)]);
            command.extend(["--temporal".into(), network.temporal_address(at)]);
            let mut environment = settings.environment.clone();
            environment.push(("KVORUM_ETCD_PROGRESS_INTERVAL".into(), "1s".into()));
            environment.extend(clock.iter().flat_map(FakeClock::environment));
            let log = logs.join(format!("{}.log", at + 1));
            let line = CommandLine { words: command, environment, log, manifest: Arc::clone(&manifest) };
            nodes.push(NodeHarness::start(at, line, disk, clock)?);
        }
        let network = Mutex::new(network);
        Ok(Self {
            nodes,
            network,
            settings,
            observer: OnceCell::new(),
            leaving: Mutex::default(),
            requested_merges: Mutex::default(),
            requests: RwLock::default(),
            _manifest: manifest,
        })
    }

    /// Returns the number of nodes. Methods identify a node by its index, which starts at 0. Logs, messages
    /// and file names use the index + 1.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the keys at which the cluster was split when it was bootstrapped.
    pub fn split_keys(&self) -> &[String] {
        &self.settings.split_keys
    }

    /// Returns the addresses of the nodes' etcd API.
    pub fn etcd_addresses(&self) -> Vec<String> {
        (0..self.len()).map(|node| self.network.lock().etcd_address(node)).collect()
    }

    /// Returns the addresses of the nodes' Temporal API.
    pub fn temporal_addresses(&self) -> Vec<String> {
        (0..self.len()).map(|node| self.network.lock().temporal_address(node)).collect()
    }

    /// Returns the directory for the results of the run.
    pub fn directory(&self) -> &Path {
        &self.settings.directory
    }

    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Returns the gRPC addresses of all nodes.
    pub fn addresses(&self) -> Vec<String> {
        (0..self.len()).map(|node| self.address(node)).collect()
    }

    /// Returns the current gRPC address of a node.
    pub fn address(&self, node: usize) -> String {
        self.nodes[node].option("--advertise")
    }

    /// Kills a node with SIGKILL and keeps it down until [`restart`](Self::restart).
    ///
    /// # Errors
    ///
    /// Returns an error if the system call fails.
    pub fn kill(&self, node: usize) -> Result<()> {
        self.nodes[node].kill()
    }

    /// Sends SIGTERM to a node and keeps it down until [`restart`](Self::restart).
    ///
    /// # Errors
    ///
    /// Returns an error if the node is down or the system call fails.
    pub fn terminate(&self, node: usize) -> Result<()> {
        self.nodes[node].terminate()
    }

    /// Reverts one call of [`kill`](Self::kill) or [`terminate`](Self::terminate). The node is started if no
    /// other fault keeps it down.
    ///
    /// # Errors
    ///
    /// Returns an error if the node cannot be started.
    pub fn restart(&self, node: usize) -> Result<()> {
        self.nodes[node].restart()
    }

    /// Returns whether the process of a node is running.
    pub fn is_running(&self, node: usize) -> bool {
        self.nodes[node].is_running()
    }

    /// Kills a node with SIGKILL, deletes its data, and starts it again at the same address. It then joins
    /// the cluster as a new node with another ID.
    ///
    /// # Errors
    ///
    /// Returns an error if the node is down, if its data cannot be deleted, or if it cannot be started.
    pub fn wipe(&self, node: usize) -> Result<()> {
        let mut leaving = self.leaving.lock();
        self.nodes[node].wipe()?;
        leaving.remove(&node);
        Ok(())
    }

    /// Cuts a node's power, so that unsynced data is lost. The node stays down until
    /// [`restore_power`](Self::restore_power).
    ///
    /// # Errors
    ///
    /// Returns an error if the power of the node's disk cannot be cut, or if the node cannot be killed.
    pub fn cut_power(&self, node: usize) -> Result<()> {
        self.nodes[node].cut_power()
    }

    /// Restores a node's power, and starts the node unless another fault keeps it down. `seed` determines
    /// which unsynced data is lost.
    ///
    /// # Errors
    ///
    /// Returns an error if the node's disk cannot be mounted, or if the node cannot be started.
    pub fn restore_power(&self, node: usize, seed: u64) -> Result<()> {
        self.nodes[node].restore_power(seed)
    }

    /// Suspends a node with SIGSTOP until [`resume`](Self::resume).
    ///
    /// # Errors
    ///
    /// Returns an error if the node is down or the system call fails.
    pub fn pause(&self, node: usize) -> Result<()> {
        self.nodes[node].pause()
    }

    /// Reverts one call of [`pause`](Self::pause). The node continues if no other fault suspends it.
    ///
    /// # Errors
    ///
    /// Returns an error if the system call fails.
    pub fn resume(&self, node: usize) -> Result<()> {
        self.nodes[node].resume()
    }

    /// Drops packets between nodes until [`heal_partition`](Self::heal_partition) is called with the same ID.
    ///
    /// # Errors
    ///
    /// Returns an error if the packet filters cannot be set.
    pub fn partition(&self, id: u64, partition: Partition) -> Result<()> {
        self.network.lock().partition(id, partition)
    }

    /// Ends the [`partition`](Self::partition) with this ID.
    ///
    /// # Errors
    ///
    /// Returns an error if the packet filters cannot be set.
    pub fn heal_partition(&self, id: u64) -> Result<()> {
        self.network.lock().heal_partition(id)
    }

    /// Sets the offset of a node's wall clock from the real time.
    ///
    /// # Errors
    ///
    /// Returns an error if clocks cannot be changed in this run.
    pub fn set_clock(&self, node: usize, offset_ms: i64) -> Result<()> {
        self.nodes[node].set_clock(offset_ms)
    }

    /// Fills a node's disk until [`free_disk`](Self::free_disk).
    ///
    /// # Errors
    ///
    /// Returns an error if the disk is a plain directory or cannot be filled. In this case, do not call
    /// [`free_disk`](Self::free_disk), because it could end another fault that fills the same disk.
    pub fn fill_disk(&self, node: usize) -> Result<()> {
        self.nodes[node].fill_disk()
    }

    /// Reverts one call of [`fill_disk`](Self::fill_disk). The space is freed if no other fault keeps the
    /// disk full.
    ///
    /// # Errors
    ///
    /// Returns an error if the disk is a plain directory.
    pub fn free_disk(&self, node: usize) -> Result<()> {
        self.nodes[node].free_disk()
    }

    /// Blocks a node's writes and syncs until [`thaw_disk`](Self::thaw_disk).
    ///
    /// # Errors
    ///
    /// Returns an error if the disk is a plain directory.
    pub fn freeze_disk(&self, node: usize) -> Result<()> {
        self.nodes[node].disk.freeze()
    }

    pub fn thaw_disk(&self, node: usize) {
        self.nodes[node].disk.thaw();
    }

    /// Ends all faults.
    ///
    /// # Errors
    ///
    /// If some faults cannot be ended, ends the others and returns the first error.
    pub fn heal(&self) -> Result<()> {
        let network = self.network.lock().heal_partitions();
        let healed: Vec<_> = self.nodes.iter().map(NodeHarness::heal).collect();
        healed.into_iter().chain([network]).collect()
    }

    /// Kills the nodes one after the other, and restarts each of them immediately. Does not wait until a node
    /// is ready before it kills the next one.
    ///
    /// # Errors
    ///
    /// If some nodes cannot be restarted, restarts the others and returns the first error.
    pub fn restart_all(&self) -> Result<()> {
        let restarted: Vec<_> = self.nodes.iter().map(|node| node.kill().and(node.restart())).collect();
        restarted.into_iter().collect()
    }

    /// Repeatedly restarts nodes that exited unexpectedly, and records their exits. Returns only if a node
    /// cannot be started.
    ///
    /// # Errors
    ///
    /// Returns an error if a node cannot be started.
    pub async fn supervise(&self) -> Result<std::convert::Infallible> {
        loop {
            self.restart_crashed()?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Restarts nodes that exited unexpectedly, and records their exits.
    ///
    /// # Errors
    ///
    /// Returns an error if a node cannot be started.
    pub fn restart_crashed(&self) -> Result<()> {
        self.nodes.iter().try_for_each(NodeHarness::restart_crashed)
    }

    /// Returns all unexpected exits so far.
    pub fn crashes(&self) -> Vec<Crash> {
        let mut crashes: Vec<Crash> = self.nodes.iter().flat_map(NodeHarness::crashes).collect();
        crashes.sort_by_key(|crash| crash.at);
        crashes
    }

    /// Returns the log lines that report a panic, each with the index of its node.
    pub fn panics(&self) -> Vec<(usize, String)> {
        let of = |(at, node): (usize, &NodeHarness)| {
            process::panics(&node.line.lock().log).into_iter().map(move |line| (at, line)).collect::<Vec<_>>()
        };
        self.nodes.iter().enumerate().flat_map(of).collect()
    }

    /// Stops all nodes. Returns the indexes of the nodes that did not stop in time and were killed.
    pub async fn stop(&self) -> Vec<usize> {
        for node in &self.nodes {
            // An error means that the node is not running.
            let _ = node.terminate();
        }
        let until = Instant::now() + STOP_TIMEOUT;
        while Instant::now() < until && self.nodes.iter().any(NodeHarness::is_running) {
            tokio::time::sleep(POLL_INTERVAL / 4).await;
        }
        let late =
            self.nodes.iter().enumerate().filter(|(_, node)| node.is_running()).map(|(at, _)| at).collect();
        for node in &self.nodes {
            node.end();
        }
        late
    }

    /// Copies the data of temporary disks to `data/` in the run's directory. Nodes must not be running.
    ///
    /// # Errors
    ///
    /// Returns an error if the data cannot be copied.
    pub fn keep_data(&self) -> Result<()> {
        for (at, node) in self.nodes.iter().enumerate() {
            node.disk.keep(&self.data_directory().join((at + 1).to_string()))?;
        }
        Ok(())
    }

    pub fn data_directory(&self) -> PathBuf {
        self.settings.directory.join("data")
    }

    pub fn server(&self) -> &Path {
        &self.settings.server
    }
}

/// Reports that a test is skipped because it cannot run on this machine. Panics on CI (`CI=true`) if the user
/// is root: root can run all tests, and CI must not skip any.
#[cfg(test)]
pub(crate) fn skip_test(reason: &str) {
    let is_required =
        rustix::process::geteuid().is_root() && std::env::var("CI").is_ok_and(|value| value == "true");
    assert!(!is_required, "this test must not be skipped here: {reason}");
    eprintln!("skipped: {reason}");
}
