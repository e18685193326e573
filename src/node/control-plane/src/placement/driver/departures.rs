//! Finds the nodes that leave the cluster. A node takes these steps:
//!
//! ```text
//! an operator decommissions it, or it is marked as lost ── its replicas move away ── it is removed and unregistered
//! ```
//!
//! The driver itself marks a node as lost if it is down, and a newer node has taken its address.

use super::DriverRound;
use crate::placement::calls;
use crate::placement::cluster_report::ClusterReport;
use crate::placement::record::PlacementRecord;
use crate::tuning::{DRIVER_REPORT_TIMEOUT, REPLACED_AFTER_MS};
use kvorum_context::cluster_map;
use kvorum_placement::{ClusterView, OperatorState};
use kvorum_types::codec::keyspace;
use kvorum_types::{NodeId, NodeRecord, Operation, Result};

/// The nodes that take their next step in this round.
pub(super) struct Departures {
    /// The decommissioned and lost nodes that have no replicas left.
    emptied: Vec<NodeId>,
    /// The nodes that are down, and whose address a newer node now uses.
    replaced: Vec<NodeId>,
}

impl Departures {
    pub(super) fn find(cluster_report: &ClusterReport) -> Self {
        Self {
            emptied: emptied_nodes(&cluster_report.view),
            replaced: replaced_nodes(cluster_report),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.emptied.is_empty() && self.replaced.is_empty()
    }

    /// Marks the replaced nodes as lost, and removes the emptied ones.
    pub(super) fn apply_to(&self, record: &mut PlacementRecord) {
        for node in &self.replaced {
            record.set_state(*node, OperatorState::Lost);
        }
        // Check the states again, because an operator may have activated one of these nodes after the
        // cluster report.
        for node in &self.emptied {
            if is_leaving(record.state(*node)) {
                record.remove(*node);
            }
        }
    }
}

impl DriverRound<'_> {
    /// Tells the nodes that were just removed, so that their status shows this.
    pub(super) async fn notify_removed(&self, departures: &Departures, record: &PlacementRecord) {
        let request = record.report_request(&[]);
        for node in &departures.emptied {
            if record.removed.contains(node) {
                // Ignore errors, because the removal is complete without this call.
                let _ = calls::REPORT
                    .send(
                        self.member.multiraft(),
                        *node,
                        &request,
                        DRIVER_REPORT_TIMEOUT,
                    )
                    .await;
            }
        }
    }

    /// Deletes the registry records of all removed nodes.
    pub(super) async fn unregister_removed(&self, record: &PlacementRecord) -> Result<()> {
        for node in cluster_map::registry(self.system.group())? {
            if record.removed.contains(&node.id) {
                let key = keyspace::node_record(node.id);
                self.member.write_system(Operation::Delete { key }).await?;
            }
        }
        Ok(())
    }
}

/// Returns whether a node in this state is removed when it has no replicas left.
fn is_leaving(state: OperatorState) -> bool {
    matches!(state, OperatorState::Decommissioning | OperatorState::Lost)
}

fn emptied_nodes(view: &ClusterView) -> Vec<NodeId> {
    // The replicas of a shard are only known if its leader has reported them, and if they aren't changing.
    for shard in &view.shards {
        let may_change_replicas = shard.is_changing && !shard.is_splitting;
        if shard.leader.is_none() || may_change_replicas {
            return Vec::new();
        }
    }

    let has_replica = |id: NodeId| {
        view.shards
            .iter()
            .any(|shard| shard.voters.contains(&id) || shard.learners.contains(&id))
    };
    let mut emptied = Vec::new();
    for node in &view.nodes {
        if is_leaving(node.state) && !has_replica(node.id) {
            emptied.push(node.id);
        }
    }
    emptied
}

fn replaced_nodes(cluster_report: &ClusterReport) -> Vec<NodeId> {
    let mut replaced = Vec::new();
    for (record, node) in cluster_report.records_and_nodes() {
        let is_long_down = node
            .down_ms
            .is_some_and(|down_ms| down_ms >= REPLACED_AFTER_MS);
        if is_long_down
            && node.state != OperatorState::Lost
            && is_address_taken(cluster_report, record)
        {
            replaced.push(record.id);
        }
    }
    replaced
}

/// Whether a newer node runs at the address of `old`.
fn is_address_taken(cluster_report: &ClusterReport, old: &NodeRecord) -> bool {
    cluster_report.records_and_nodes().any(|(record, node)| {
        record.id > old.id && record.grpc_addr == old.grpc_addr && node.down_ms.is_none()
    })
}
