//! A test cluster: its network, disks, clocks and processes, and the faults that can be injected into them.
//!
//! A [`TestCluster`] observes and changes the cluster through its API. Its [`ClusterHosts`] are either [`RealHosts`] or
//! the machines of the simulation.

#![allow(
    missing_docs,
    reason = "this crate is a test tool, not a published library"
)]

mod capabilities;
mod cleanup;
mod clock;
mod clock_lag;
mod compare;
mod data_files;
mod disk;
mod interface;
mod manifest;
mod network;
mod node;
mod placement;
pub mod power;
mod process;
mod real;
mod status;
mod tools;

use std::collections::BTreeMap;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{OnceCell, RwLock, RwLockReadGuard, RwLockWriteGuard};

pub use capabilities::{Availability, Capabilities};
pub use cleanup::clean_up_dead_runs;
pub use compare::ReplicaComparison;
pub use disk::DiskKind;
pub use interface::{AnyHosts, BackupCommand, ClusterHosts, Crash, DiskFault, RowDamage};
pub use network::Partition;
pub use placement::ReplicaMove;
pub use real::{ClusterSettings, CompatibleApi, RealHosts};
pub use status::shard_contains;
pub use tools::{HarnessError, Result};
pub use tools::{IoContext, run as run_program};

/// The names of all network namespaces and network links begin with this prefix and the harness's process ID.
const PREFIX: &str = "kvj";
/// How often nodes are checked for unexpected exits.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long nodes may take to stop after SIGTERM.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// The nodes of a run, and all faults that can be injected into them.
pub struct TestCluster {
    hosts: Arc<AnyHosts>,
    nodes: usize,
    split_keys: Vec<String>,
    directory: PathBuf,
    observer: OnceCell<kvorum::Client>,
    /// The IDs of the nodes that the cluster may be decommissioning, by their index.
    leaving: Mutex<BTreeMap<usize, u64>>,
    requested_merges: Mutex<usize>,
    /// Clients share this lock during their requests. A restore holds it exclusively.
    requests: RwLock<()>,
}

impl Deref for TestCluster {
    type Target = AnyHosts;

    fn deref(&self) -> &AnyHosts {
        &*self.hosts
    }
}

impl TestCluster {
    /// `hosts` has started `nodes` nodes, which wait to be bootstrapped.
    pub fn new(
        hosts: Arc<AnyHosts>,
        nodes: usize,
        split_keys: Vec<String>,
        directory: PathBuf,
    ) -> Self {
        Self {
            hosts,
            nodes,
            split_keys,
            directory,
            observer: OnceCell::new(),
            leaving: Mutex::default(),
            requested_merges: Mutex::default(),
            requests: RwLock::default(),
        }
    }

    /// Returns the number of nodes. Methods identify a node by its index, which starts at 0. Logs, messages
    /// and file names use the index + 1.
    pub fn len(&self) -> usize {
        self.nodes
    }

    /// Returns the keys at which the cluster was split when it was bootstrapped.
    pub fn split_keys(&self) -> &[String] {
        &self.split_keys
    }

    /// Returns the directory for the results of the run.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    pub fn is_empty(&self) -> bool {
        self.nodes == 0
    }

    /// Returns the gRPC addresses of all nodes.
    pub fn addresses(&self) -> Vec<String> {
        (0..self.len()).map(|node| self.address(node)).collect()
    }

    /// Kills a node with SIGKILL, deletes its data, and starts it again at the same address. It then joins
    /// the cluster as a new node with another ID.
    ///
    /// # Errors
    ///
    /// Returns an error if the node is down, if its data cannot be deleted, or if it cannot be started.
    pub fn wipe(&self, node: usize) -> Result<()> {
        let mut leaving = self.leaving.lock();
        self.restart_empty(node)?;
        leaving.remove(&node);
        Ok(())
    }

    /// Kills the nodes one after the other, and restarts each of them immediately. Does not wait until a node
    /// is ready before it kills the next one.
    ///
    /// # Errors
    ///
    /// If some nodes cannot be restarted, restarts the others and returns the first error.
    pub fn restart_all(&self) -> Result<()> {
        let restarted: Vec<_> = (0..self.len())
            .map(|node| self.kill(node).and(self.restart(node)))
            .collect();
        restarted.into_iter().collect()
    }

    /// Repeatedly restarts nodes that exited unexpectedly, and records their exits. Returns only if a node
    /// cannot be started.
    ///
    /// # Errors
    ///
    /// Returns an error if a node cannot be started.
    pub async fn supervise(&self) -> Result<!> {
        loop {
            self.restart_crashed()?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until a node exits unexpectedly, and returns an error with the end of its log.
    pub async fn fail_on_exit(&self) -> Result<!> {
        loop {
            self.restart_crashed()?;
            if let Some(crash) = self.crashes().first() {
                return Err(HarnessError::Other(format!(
                    "node {} exited unexpectedly ({}){}",
                    crash.node + 1,
                    crash.status,
                    crash.log_excerpt()
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops all nodes. Returns the indexes of the nodes that did not stop in time and were killed.
    pub async fn stop(&self) -> Vec<usize> {
        for node in 0..self.len() {
            // An error means that the node is not running.
            let _ = self.terminate(node);
        }
        let until = Instant::now() + STOP_TIMEOUT;
        let running = || {
            (0..self.len())
                .filter(|node| self.is_running(*node))
                .collect::<Vec<_>>()
        };
        while Instant::now() < until && !running().is_empty() {
            tokio::time::sleep(POLL_INTERVAL / 4).await;
        }
        let late = running();
        for node in 0..self.len() {
            self.end(node);
        }
        late
    }

    /// Kills all nodes, deletes their data, and starts them again. They then wait to be bootstrapped.
    pub fn wipe_all(&self) -> Result<()> {
        self.leaving.lock().clear();
        self.while_all_are_down(|| (0..self.len()).try_for_each(|node| self.delete_data(node)))
    }

    /// Kills all nodes, calls `act`, and starts them again.
    pub fn while_all_are_down(&self, act: impl FnOnce() -> Result<()>) -> Result<()> {
        let done = (0..self.len())
            .try_for_each(|node| self.kill(node))
            .and_then(|()| act());
        done.and((0..self.len()).try_for_each(|node| self.restart(node)))
    }

    /// Calls `act` on a thread that may block.
    pub async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        act: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let cluster = Arc::clone(self);
        let done = kvorum_platform::spawn_blocking(move || act(&cluster)).await;
        done.map_err(|error| {
            HarnessError::Other(format!(
                "an operation on the cluster was cancelled: {error}"
            ))
        })?
    }

    /// Waits until clients may send requests. A client keeps the guard until its request has ended.
    pub async fn admit_request(&self) -> RwLockReadGuard<'_, ()> {
        self.requests.read().await
    }

    /// Waits until all requests have ended, and admits no others until the guard is dropped.
    pub async fn hold_requests(&self) -> RwLockWriteGuard<'_, ()> {
        self.requests.write().await
    }
}
