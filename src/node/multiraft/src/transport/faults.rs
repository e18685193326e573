//! Network faults that tests can inject.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;

use kvorum_types::NodeId;

/// The nodes with which this node can't communicate. Empty unless a test adds some.
#[derive(Default)]
pub struct Faults {
    /// Whether `blocked` has any node. Saves its lock in the usual case.
    any: AtomicBool,
    blocked: RwLock<HashSet<NodeId>>,
}

impl Faults {
    /// Silently drops all frames to and from a node, and prevents new connections in both directions.
    pub fn block(&self, node: NodeId) {
        let mut blocked = self.blocked.write();
        blocked.insert(node);
        self.any.store(true, Ordering::Release);
    }

    pub fn heal(&self) {
        let mut blocked = self.blocked.write();
        blocked.clear();
        self.any.store(false, Ordering::Release);
    }

    pub(crate) fn is_blocked(&self, node: NodeId) -> bool {
        self.any.load(Ordering::Acquire) && self.blocked.read().contains(&node)
    }
}
