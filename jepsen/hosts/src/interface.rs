//! The interface between a test and the machines on which its nodes run.

use std::time::Instant;

use futures::future::BoxFuture;

use super::network::Partition;
use super::tools::Result;

pub type AnyHosts = dyn ClusterHosts;

/// A command of the fault `restore`. Each full backup uses a new location.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BackupCommand {
    CreateFull,
    CreateIncremental,
    Restore,
}

/// A fault of a disk that doesn't report any error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskFault {
    StoreHangs,
    LogHangs,
    /// Each operation takes seconds.
    Crawls,
}

/// Damage that was done to the stored rows of a node.
pub struct RowDamage {
    pub description: String,
    pub undo: Box<dyn FnOnce() -> Result<()> + Send>,
}

/// An unexpected exit of a node.
#[derive(Clone, Debug)]
pub struct Crash {
    /// The index of the node, starting at 0.
    pub node: usize,
    pub at: Instant,
    pub status: String,
    /// Whether the node shut itself down because its disk was full.
    pub disk_full: bool,
    /// The last lines of the node's log.
    pub last_output: Vec<String>,
}

impl Crash {
    /// Returns the end of the node's log, to be appended to a message.
    pub fn log_excerpt(&self) -> String {
        let lines = self.last_output.iter();
        lines.flat_map(|line| ["\n  ", line]).collect()
    }
}

/// The processes, networks, disks and clocks of a cluster, which are either real or simulated.
///
/// Nodes are identified by their index. Faults can overlap: for example, a node that was killed by two faults is restarted
/// when both have ended. The methods may block the thread for a short time. They return an error if they need a node that
/// is down, or if the operating system refuses the operation.
pub trait ClusterHosts: Send + Sync {
    /// Returns the current gRPC address of a node.
    fn address(&self, node: usize) -> String;

    /// Returns the addresses of the nodes' etcd API.
    fn etcd_addresses(&self) -> Vec<String>;

    /// Returns the addresses of the nodes' Temporal API.
    fn temporal_addresses(&self) -> Vec<String>;

    /// Kills a node with SIGKILL and keeps it down until [`restart`](Self::restart).
    fn kill(&self, node: usize) -> Result<()>;

    /// Sends SIGTERM to a node and keeps it down until [`restart`](Self::restart).
    fn terminate(&self, node: usize) -> Result<()>;

    /// Reverts one call of [`kill`](Self::kill) or [`terminate`](Self::terminate). The node is started if no
    /// other fault keeps it down.
    fn restart(&self, node: usize) -> Result<()>;

    /// Returns whether the process of a node is running.
    fn is_running(&self, node: usize) -> bool;

    /// Cuts a node's power, so that unsynced data is lost. The node stays down until
    /// [`restore_power`](Self::restore_power).
    fn cut_power(&self, node: usize) -> Result<()>;

    /// Restores a node's power, and starts the node unless another fault keeps it down. `seed` determines
    /// which unsynced data is lost.
    fn restore_power(&self, node: usize, seed: u64) -> Result<()>;

    /// Suspends a node with SIGSTOP until [`resume`](Self::resume).
    fn pause(&self, node: usize) -> Result<()>;

    /// Sets the speed of all clocks of a node. The true speed is 100, and 0 stops them.
    fn set_clock_speed(&self, node: usize, percent: u32) -> Result<()>;

    /// Removes the error of a node's wall clock that [`set_clock_speed`](Self::set_clock_speed) has caused.
    fn correct_wall_clock(&self, node: usize) -> Result<()>;

    /// Reverts one call of [`pause`](Self::pause). The node continues if no other fault suspends it.
    fn resume(&self, node: usize) -> Result<()>;

    /// Drops packets between nodes until [`heal_partition`](Self::heal_partition) is called with the same ID.
    fn partition(&self, id: u64, partition: Partition) -> Result<()>;

    /// Ends the [`partition`](Self::partition) with this ID.
    fn heal_partition(&self, id: u64) -> Result<()>;

    /// Sets the offset of a node's wall clock from the real time.
    fn set_clock(&self, node: usize, offset_ms: i64) -> Result<()>;

    /// Fills a node's disk until [`free_disk`](Self::free_disk).
    ///
    /// # Errors
    ///
    /// Returns an error if the disk is a plain directory or cannot be filled. In this case, do not call
    /// [`free_disk`](Self::free_disk), because it could end another fault that fills the same disk.
    fn fill_disk(&self, node: usize) -> Result<()>;

    /// Reverts one call of [`fill_disk`](Self::fill_disk). The space is freed if no other fault keeps the
    /// disk full.
    fn free_disk(&self, node: usize) -> Result<()>;

    /// Blocks a node's writes and syncs until [`thaw_disk`](Self::thaw_disk).
    fn freeze_disk(&self, node: usize) -> Result<()>;

    fn thaw_disk(&self, node: usize);

    /// Starts a fault of a node's disk, or ends it with `None`. On a real disk, each of them blocks all writes.
    fn set_disk_fault(&self, node: usize, fault: Option<DiskFault>) -> Result<()> {
        if fault.is_some() {
            return self.freeze_disk(node);
        }
        self.thaw_disk(node);
        Ok(())
    }

    /// Ends all faults.
    fn heal(&self) -> Result<()>;

    /// Restarts nodes that exited unexpectedly, and records their exits.
    fn restart_crashed(&self) -> Result<()>;

    /// Returns all unexpected exits so far.
    fn crashes(&self) -> Vec<Crash>;

    /// Returns the log lines that report a panic, each with the index of its node.
    fn panics(&self) -> Vec<(usize, String)>;

    /// Copies the data of temporary disks to `data/` in the run's directory. Nodes must not be running.
    fn keep_data(&self) -> Result<()>;

    /// Kills a running node, deletes its data, and starts it again at the same address.
    fn restart_empty(&self, node: usize) -> Result<()>;

    /// Deletes the data of a stopped node.
    fn delete_data(&self, node: usize) -> Result<()>;

    /// Copies the data of a running node, like a snapshot of its volume. Replaces the previous copy.
    fn copy_data(&self, node: usize) -> Result<()>;

    /// Replaces the data of a stopped node with the [copy](Self::copy_data).
    fn restore_copy(&self, node: usize) -> Result<()>;

    /// Damages rows of a stopped node. `choice` determines which ones. Returns `None` if it has no rows on disk.
    fn damage_rows(&self, node: usize, choice: u64) -> Result<Option<RowDamage>>;

    /// Gives all nodes new gRPC ports, which they also use to find each other. The nodes must be stopped.
    fn change_addresses(&self) -> Result<()>;

    /// Ends a node after [`terminate`](Self::terminate): kills it if it is still running, or records a crash if it has
    /// exited with an error.
    fn end(&self, node: usize);

    fn run_backup(&self, command: BackupCommand) -> BoxFuture<'_, Result<()>>;

    /// Runs `program` as if it were a process of its own. Dropping the result kills it, with all tasks that it has spawned.
    fn start_program(&self, program: BoxFuture<'static, ()>) -> Result<Box<dyn Send>>;
}
