//! Marks a node with damaged data as lost at its own request, so that it can be rebuilt.
//!
//! The node *retires*: it gives up its data, and joins again as an empty node. So the placement driver first checks that no shard
//! needs this data.

use std::sync::Arc;

use super::cluster_report::ClusterReport;
use super::driver::PlacementDriver;
use super::record::PlacementRecord;
use crate::tuning::RETIRE_TIMEOUT;
use kvorum_placement::OperatorState;
use kvorum_types::{Error, ErrorKind, NodeId, NodeRecord, Result};

impl PlacementDriver {
    /// Answers [`RETIRE`](super::calls::RETIRE).
    ///
    /// # Errors
    ///
    /// `Conflict` while a shard needs the node. `Denied` if the request needs an operator, or is not from the node.
    pub async fn answer_retire(self: Arc<Self>, node: NodeRecord) -> Result<()> {
        let round = self.begin_round(RETIRE_TIMEOUT)?;
        let cluster_report = round.collect_report(&round.read_record().await?).await?;
        let update = |mut record: PlacementRecord, _| {
            // Use the stored states, so that two damaged nodes never count on each other.
            check(&cluster_report.with_states(&record), &record, &node)?;
            record.set_state(node.id, OperatorState::Lost);
            Ok(record)
        };
        round.change_record(&update).await?;
        tracing::warn!(node = %node.id, "a node has damaged data, and will be rebuilt");
        self.changed.notify_one();
        Ok(())
    }
}

/// Checks that the node is damaged, and that it can give up its data now.
fn check(
    cluster_report: &ClusterReport,
    record: &PlacementRecord,
    node: &NodeRecord,
) -> Result<()> {
    let id = node.id;
    let is_same = |known: &NodeRecord| {
        known.id == id && known.store == node.store && known.grpc_addr == node.grpc_addr
    };
    if is_intact(cluster_report, id) || !cluster_report.nodes.iter().any(is_same) {
        return Err(Error::denied(format!(
            "the cluster has no damaged node {id} at {}. Keep its data directory, and start the node with an empty data directory",
            node.grpc_addr
        )));
    }
    if record.policy.max_moves == 0 {
        return Err(Error::denied(
            "changes of replicas are paused. Run `kvorum cluster settings --max-moves 2`",
        ));
    }
    match obstacle(cluster_report, id) {
        Some(obstacle) => Err(Error::new(ErrorKind::Conflict, obstacle)),
        None => Ok(()),
    }
}

/// Returns why the cluster still needs the data of a node.
fn obstacle(cluster_report: &ClusterReport, node: NodeId) -> Option<String> {
    if let Some(obstacle) = cluster_report.stop_obstacle(node) {
        return Some(obstacle);
    }
    for shard in &cluster_report.view.shards {
        let has_intact_leader = shard
            .leader
            .is_some_and(|leader| is_intact(cluster_report, leader));
        if shard.voters.contains(&node) && !has_intact_leader {
            return Some(format!("shard {} has no leader with intact data", shard.id));
        }
    }

    // If the node still serves shards, their new replicas must fit on some disk. Otherwise, it has nothing to lose.
    let report = cluster_report.reports.get(&node)?;
    if report.serving.is_empty() {
        return None;
    }
    kvorum_placement::rebuild_obstacle(&cluster_report.view, node)
}

/// Whether a node has replied, and has no damaged data.
fn is_intact(cluster_report: &ClusterReport, node: NodeId) -> bool {
    let report = cluster_report.reports.get(&node);
    report.is_some_and(|report| !report.is_damaged)
}
