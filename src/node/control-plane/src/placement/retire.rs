//! Marks a node with damaged data as lost at its own request, so that it can be rebuilt.

use std::sync::Arc;

use tokio::time::Duration;

use super::cluster_report::ClusterReport;
use super::driver::PlacementDriver;
use super::record::PlacementRecord;
use kvorum_placement::OperatorState;
use kvorum_types::{Error, ErrorKind, NodeId, NodeRecord, Result};

const TIMEOUT: Duration = Duration::from_secs(4);

impl PlacementDriver {
    /// Answers [`RETIRE`](super::calls::RETIRE).
    ///
    /// # Errors
    ///
    /// `Conflict` while a shard needs the node. `Denied` if the request needs an operator, or is not from the node.
    pub async fn answer_retire(self: Arc<Self>, node: NodeRecord) -> Result<()> {
        let round = self.begin_round(TIMEOUT)?;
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

fn check(
    cluster_report: &ClusterReport,
    record: &PlacementRecord,
    node: &NodeRecord,
) -> Result<()> {
    let id = node.id;
    let is_intact = |node: NodeId| {
        cluster_report
            .reports
            .get(&node)
            .is_some_and(|report| !report.is_damaged)
    };
    let is_same = |known: &NodeRecord| {
        (known.id, known.store, &known.grpc_addr) == (id, node.store, &node.grpc_addr)
    };
    if is_intact(id) || !cluster_report.nodes.iter().any(is_same) {
        return Err(Error::denied(format!(
            "the cluster has no damaged node {id} at {}. Start the node with an empty data directory",
            node.grpc_addr
        )));
    }
    if record.policy.max_moves == 0 {
        return Err(Error::denied(
            "changes of replicas are paused. Run `kvorum cluster settings --max-moves 2`",
        ));
    }
    let mut shards = cluster_report
        .view
        .shards
        .iter()
        .filter(|shard| shard.voters.contains(&id));
    let obstacle = cluster_report.stop_obstacle(id).or_else(|| {
        let shard = shards.find(|shard| !shard.leader.is_some_and(is_intact))?;
        Some(format!("shard {} has no leader with intact data", shard.id))
    });
    // A quarantined node has nothing to lose.
    let serves = cluster_report
        .reports
        .get(&id)
        .is_some_and(|report| !report.serving.is_empty());
    let obstacle = obstacle.or_else(|| {
        kvorum_placement::rebuild_obstacle(&cluster_report.view, id).filter(|_| serves)
    });
    obstacle.map_or(Ok(()), |obstacle| {
        Err(Error::new(ErrorKind::Conflict, obstacle))
    })
}
