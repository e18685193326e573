//! The parts of a member that transactions use.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::task::TaskTracker;

use super::constraints::WriteChecks;
use super::driver::TxnDriverHandle;
use crate::tuning::COORDINATOR_DRAIN_TIMEOUT;
use kvorum_context::NodeContext;
use kvorum_context::disk_space::DiskSpace;
use kvorum_memory::MemoryLimit;
use kvorum_types::TxnId;

/// A node as the coordinator of transactions, and as the leader of their shards.
pub struct TxnHost {
    pub(super) context: Arc<NodeContext>,
    pub(super) disk: Arc<DiskSpace>,
    pub(super) memory: Arc<MemoryLimit>,
    pub write_checks: WriteChecks,
    pub(super) driver: TxnDriverHandle,
    /// Each running coordinator holds a token of this tracker.
    pub(super) coordinators: TaskTracker,
    /// The commits that this node coordinates, and whose transfer or validation may take longer than their locks live.
    /// Recovery leaves them alone.
    pub(super) slow_commits: Mutex<BTreeSet<TxnId>>,
}

impl TxnHost {
    pub fn new(context: Arc<NodeContext>, disk: Arc<DiskSpace>, memory: Arc<MemoryLimit>) -> Self {
        Self {
            context,
            disk,
            memory,
            write_checks: WriteChecks::default(),
            driver: TxnDriverHandle::default(),
            coordinators: TaskTracker::new(),
            slow_commits: Mutex::default(),
        }
    }

    /// Gives the running coordinators some time to finish before the node stops. Otherwise, their locks would stay until
    /// they expire.
    pub async fn drain(&self) {
        self.coordinators.close();
        let drained =
            tokio::time::timeout(COORDINATOR_DRAIN_TIMEOUT, self.coordinators.wait()).await;
        if drained.is_err() {
            tracing::info!(
                count = self.coordinators.len(),
                "leaving unfinished transactions to recovery"
            );
        }
    }
}
