//! The state of hibernation that a node's groups share.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::table::{HibernatingRole, HibernationTable};
use crate::KeyedLocks;
use kvorum_types::{NodeId, ShardId};

/// If more replicas than this are awake on a node, they hibernate sooner.
const MANY_AWAKE: usize = 50;

/// The hibernating replicas of a node, and the nodes from which it expects heartbeats.
#[derive(Default)]
pub(crate) struct Hibernation {
    pub(super) table: Mutex<HibernationTable>,
    /// For each node from which heartbeats are expected, the time since its last message.
    pub(super) silences: Mutex<HashMap<NodeId, Duration>>,
    /// Held while a message is sent to a node and its reply is processed. Otherwise, a summary could be compared with
    /// groups that have changed in the meantime.
    pub(super) node_locks: KeyedLocks<NodeId>,
    /// The number of replicas that are awake.
    pub(super) awake: AtomicUsize,
}

impl Hibernation {
    /// Returns the time after which an unused group hibernates. This is `usual` if few replicas are awake,
    /// and less if many are awake, for example after a client has scanned all shards. This limits the CPU
    /// time for heartbeats.
    pub(super) fn hibernate_after(&self, usual: Duration) -> Duration {
        let awake = self.awake.load(Ordering::Relaxed).max(MANY_AWAKE);
        usual.mul_f64(MANY_AWAKE as f64 / awake as f64)
    }

    pub(super) fn role(&self, shard: ShardId) -> Option<HibernatingRole> {
        self.table.lock().role(shard)
    }
}
