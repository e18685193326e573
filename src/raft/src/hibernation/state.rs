//! The state of hibernation that a node's groups share.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::silence::SilentNodes;
use super::table::{HibernatingRole, HibernationTable};
use kvorum_types::{NodeId, ShardId};

/// One lock for each other node. It is held while a message is sent to the node and its reply is processed.
/// Otherwise, a summary could be compared with groups that have changed in the meantime.
#[derive(Default)]
pub struct NodeLocks(Mutex<HashMap<NodeId, Arc<tokio::sync::Mutex<()>>>>);

impl NodeLocks {
    pub(super) fn of(&self, node: NodeId) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(self.0.lock().entry(node).or_default())
    }
}

/// If more replicas than this are awake on a node, they hibernate sooner.
const MANY_AWAKE: usize = 50;

/// The hibernating replicas of a node, and the nodes from which it expects heartbeats.
#[derive(Default)]
pub(crate) struct Hibernation {
    table: Mutex<HibernationTable>,
    pub(super) silent: Mutex<SilentNodes>,
    pub(super) node_locks: NodeLocks,
    /// The number of replicas that are awake.
    pub(super) awake: AtomicUsize,
}

impl Hibernation {
    pub(super) fn table(&self) -> MutexGuard<'_, HibernationTable> {
        self.table.lock()
    }

    /// Returns the time after which an unused group hibernates. This is `usual` if few replicas are awake,
    /// and less if many are awake, for example after a client has scanned all shards. This limits the CPU
    /// time for heartbeats.
    pub(super) fn hibernate_after(&self, usual: Duration) -> Duration {
        let awake = self.awake.load(Ordering::Relaxed).max(MANY_AWAKE);
        usual.mul_f64(MANY_AWAKE as f64 / awake as f64)
    }

    pub(super) fn role(&self, shard: ShardId) -> Option<HibernatingRole> {
        self.table().role(shard)
    }
}
