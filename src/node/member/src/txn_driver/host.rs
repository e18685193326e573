//! The parts of a member that transactions use.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

use super::driver::TxnDriverHandle;
use crate::disk_space::DiskSpace;
use crate::node_context::NodeContext;
use kvorum_memory::MemoryLimit;
use kvorum_types::TxnId;

/// A node as the coordinator of transactions, and as the leader of their shards.
pub struct TxnHost {
    pub(super) context: Arc<NodeContext>,
    pub(super) disk: Arc<DiskSpace>,
    pub(super) memory: Arc<MemoryLimit>,
    pub(super) driver: TxnDriverHandle,
    /// The commits that this node coordinates, and whose transfer may take longer than their locks live. Recovery leaves
    /// them alone.
    pub(super) large_commits: Mutex<BTreeSet<TxnId>>,
}

impl TxnHost {
    pub fn new(context: Arc<NodeContext>, disk: Arc<DiskSpace>, memory: Arc<MemoryLimit>) -> Self {
        Self {
            context,
            disk,
            memory,
            driver: TxnDriverHandle::default(),
            large_commits: Mutex::default(),
        }
    }
}
