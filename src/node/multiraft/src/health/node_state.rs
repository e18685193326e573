//! Questions about a node as a whole: whether its data is damaged, and whether its disk works.
//!
//! A damaged node can be *quarantined*, which stops all its replicas. The state of other nodes comes from their heartbeats.
//!
//! Each operation on the disk is allowed some time. After that, it is *overdue*. There are two measures of a bad disk:
//!
//! - An operation *hangs* if it has been overdue for most of the [health limit](crate::Timing::health_limit).
//! - The *stall time* grows while any operation is overdue, and shrinks otherwise (see `failover::disk_stall`). So it
//!   also reveals a disk on which many operations are slow, although none hangs.

use std::sync::Arc;

use super::{DamageKind, NodeDamage, RecentHeartbeats, RollbackDetector};
use crate::core::Env;
use kvorum_disk_policy::DiskPressure;
use kvorum_rows::pending_operations::{DiskOperation, OverdueOperation};
use kvorum_types::{Error, NodeId, Result};

impl Env {
    pub fn rollback_detector(&self) -> &Arc<RollbackDetector> {
        &self.transport.identity.rollback_detector
    }

    /// Returns the last heartbeats of the nodes that have replied within [`Timing::health_limit`](crate::Timing::health_limit).
    pub fn recent_heartbeats(&self) -> RecentHeartbeats {
        self.node_heartbeats.recent(self.timing.health_limit())
    }

    /// Returns `Unavailable` if this node must not take part in its cluster.
    pub fn check_quarantine(&self) -> Result<()> {
        if !self.rollback_detector().damage.is_quarantined() {
            return Ok(());
        }
        Err(Error::unavailable(format!(
            "node {} has stopped its replicas, because its data is damaged: use another node, and run `kvorum doctor`",
            self.node_id
        )))
    }

    /// Whether another node has recently reported that its data is damaged.
    pub fn is_damaged(&self, node: NodeId) -> bool {
        let heartbeats = self.recent_heartbeats();
        heartbeats
            .get(&node)
            .is_some_and(|heartbeat| heartbeat.is_damaged)
    }

    pub(super) fn report_corruption(&self, error: &Error) {
        let damage = NodeDamage {
            kind: DamageKind::Corrupt,
            evidence: error.message.clone(),
            is_quarantined: false,
        };
        self.rollback_detector().damage.raise(&damage);
    }

    /// Whether `node` would return a leadership that this node transfers to it.
    ///
    /// A node is *impaired* if its disk is full or stalled, and then hands its groups to healthier nodes. So a transfer
    /// is pointless if `node` is impaired, and this node is not.
    pub fn would_give_way(&self, node: NodeId) -> bool {
        let heartbeats = self.recent_heartbeats();
        let is_this_node_impaired = self.disk_budget.pressure() != DiskPressure::Normal
            || self.disk_stall.lock().time >= self.timing.election_max;
        if is_this_node_impaired {
            return false;
        }
        heartbeats
            .get(&node)
            .is_some_and(|heartbeat| !heartbeat.can_lead(&self.timing))
    }

    /// Returns the operations on the disk that have been running for about the health limit, or longer.
    fn hanging_operations(&self) -> impl Iterator<Item = OverdueOperation> {
        // The delay doesn't include the time that the operation was allowed to take.
        let min_delay = self.timing.health_limit() * 3 / 4;
        let overdue = self.writer.segments.pending.overdue();
        overdue.filter(move |operation| operation.delay >= min_delay)
    }

    /// Returns the operation that shows this node's disk to be too slow, for the health report:
    ///
    /// - If operations hang, the one that is most overdue.
    /// - Otherwise, the last overdue operation, if the stall time has reached the health limit, and most other nodes have
    ///   a much shorter one. So a load that slows all disks alike is not reported.
    pub(super) fn slow_operation(&self) -> Option<OverdueOperation> {
        let stall = *self.disk_stall.lock();
        let is_stalled = stall.time >= self.timing.health_limit();
        let is_slower_than_others = is_stalled && self.are_most_peers_healthier();

        let hanging = self
            .hanging_operations()
            .max_by_key(|operation| operation.delay);
        match hanging {
            Some(operation) => Some(operation),
            None if is_slower_than_others => stall.cause,
            None => None,
        }
    }

    fn are_most_peers_healthier(&self) -> bool {
        2 * self.healthier_nodes().len() > self.transport.peers.ids().len()
    }

    /// Whether this node can store new log entries.
    pub(super) fn stores_entries(&self) -> bool {
        let log_write_hangs = self
            .hanging_operations()
            .any(|operation| operation.kind == DiskOperation::LogWrite);
        !log_write_hangs
            && !self.writer.has_failed()
            && !self.rollback_detector().damage.is_quarantined()
    }

    /// Stores the *marks*: the longest known length of each other node's log; see [`RollbackDetector`]. Can block.
    pub fn save_marks(&self) {
        let peers = self.transport.peers.ids();
        if let Err(error) = self.rollback_detector().save_marks(&peers) {
            self.writer.fail(&error);
        }
    }
}
