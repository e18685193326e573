//! The state of the cluster, as the placement driver assembles it from the reports of all nodes.
//!
//! ```text
//! ShardReport     what the leader of a shard knows about it
//! NodeReport      the reply of one node: the state of its replicas, and a ShardReport for each shard that it leads
//! ClusterReport   all NodeReports, and the ClusterView that is derived from them
//! ClusterView     the nodes and shards, in the form in which `kvorum_placement` needs them for its decisions
//! ```
//!
//! The *catalogue* is the stored list of the shards' descriptors. It can lag behind a split, a merge or a move, but also
//! has the shards whose leaders have not replied.

use std::collections::BTreeMap;

use itertools::Itertools;

use super::calls::{NodeReport, ShardReport};
use super::record::PlacementRecord;
use crate::tuning::MERGE_AFTER_MS;
use kvorum_context::cluster_map;
use kvorum_placement::{ClusterView, PlacementNode, PlacementShard, stop_obstacle};
use kvorum_types::{
    ClusterVersion, Error, KeyRange, NodeId, NodeRecord, Result, ShardDescriptor, ShardId,
};

/// The state of the cluster, as collected from all nodes.
#[derive(Clone)]
pub struct ClusterReport {
    pub view: ClusterView,
    /// The records of all nodes, in order of their IDs.
    pub nodes: Vec<NodeRecord>,
    /// The reports of the nodes that have replied.
    pub reports: BTreeMap<NodeId, NodeReport>,
    /// The range of each shard in `view`. If its leader has not replied, the range may be outdated.
    pub ranges: BTreeMap<ShardId, KeyRange>,
}

impl ClusterReport {
    /// Returns a copy of the cluster report in which the nodes have the states from `record`.
    pub fn with_states(&self, record: &PlacementRecord) -> Self {
        let mut cluster_report = self.clone();
        for node in &mut cluster_report.view.nodes {
            node.state = record.state(node.id);
        }
        cluster_report
    }

    /// Returns the record of each node, together with its description in the view.
    pub fn records_and_nodes(&self) -> impl Iterator<Item = (&NodeRecord, &PlacementNode)> {
        self.nodes.iter().zip(&self.view.nodes)
    }

    pub fn node(&self, id: NodeId) -> Option<&PlacementNode> {
        self.view.nodes.iter().find(|node| node.id == id)
    }

    /// Returns the leader of a shard, or `Unavailable` if it is unknown.
    pub fn leader(&self, id: ShardId) -> Result<NodeId> {
        let leader = self
            .view
            .shards
            .iter()
            .find(|shard| shard.id == id)
            .and_then(|shard| shard.leader);
        leader.ok_or_else(|| {
            Error::unavailable(format!("shard {id} has no known leader: retry later"))
        })
    }

    /// Returns why a shard would become unavailable if `node` stopped now.
    pub fn stop_obstacle(&self, node: NodeId) -> Option<String> {
        stop_obstacle(&self.view, node, |voter, shard| self.serves(voter, shard))
    }

    /// Whether a node has confirmed that its replica of a shard is up to date.
    pub fn serves(&self, node: NodeId, shard: ShardId) -> bool {
        self.reports
            .get(&node)
            .is_some_and(|report| report.serving.contains(&shard))
    }

    /// Returns the newest cluster version that a node supports, or `None` if the node has not replied.
    pub fn max_version(&self, node: NodeId) -> Option<ClusterVersion> {
        self.reports.get(&node).map(|report| report.max_version)
    }
}

/// All shards that are in the catalogue or in a leader's report.
pub struct KnownShards {
    /// In key order.
    pub shards: Vec<PlacementShard>,
    pub ranges: BTreeMap<ShardId, KeyRange>,
}

/// The report of a shard's leader.
struct LeaderReport<'a> {
    leader: NodeId,
    shard: &'a ShardReport,
}

type LeaderReports<'a> = BTreeMap<ShardId, LeaderReport<'a>>;

impl KnownShards {
    pub fn new(
        catalogue: Vec<ShardDescriptor>,
        reports: &BTreeMap<NodeId, NodeReport>,
        record: &PlacementRecord,
    ) -> Self {
        let leader_reports = newest_leader_reports(reports);

        // The descriptor in a report is newer than that in the catalogue, so it replaces it.
        let reported = leader_reports
            .values()
            .map(|report| report.shard.descriptor.clone());
        let mut by_id = BTreeMap::new();
        for descriptor in catalogue.into_iter().chain(reported) {
            by_id.insert(descriptor.id, descriptor);
        }
        let descriptors =
            cluster_map::without_merged(by_id.into_values().collect(), |descriptor| descriptor);
        let merge_targets = merge_targets(&descriptors, &leader_reports);

        let mut shards = Vec::new();
        let mut ranges = BTreeMap::new();
        for descriptor in descriptors {
            let id = descriptor.id;
            let mut shard = match leader_reports.get(&id) {
                Some(report) => PlacementShard {
                    last_move: record.moves.get(&id).copied(),
                    merge_into: merge_targets.get(&id).copied(),
                    ..reported_shard(report, reports)
                },
                None => PlacementShard::new(id, descriptor.replicas.clone()),
            };
            shard.bytes = median_bytes(&descriptor, reports);
            shards.push(shard);
            ranges.insert(id, descriptor.range);
        }
        Self { shards, ranges }
    }
}

/// Returns the report with the highest term for each shard. A former leader may not know yet that it was replaced.
fn newest_leader_reports(reports: &BTreeMap<NodeId, NodeReport>) -> LeaderReports<'_> {
    let mut leader_reports = LeaderReports::new();
    for (&leader, report) in reports {
        for shard in &report.led {
            let id = shard.descriptor.id;
            if leader_reports
                .get(&id)
                .is_none_or(|other| other.shard.term < shard.term)
            {
                leader_reports.insert(id, LeaderReport { leader, shard });
            }
        }
    }
    leader_reports
}

/// Returns the left neighbour of each shard that may be merged into it automatically. `descriptors` are in key order.
fn merge_targets(
    descriptors: &[ShardDescriptor],
    leader_reports: &LeaderReports<'_>,
) -> BTreeMap<ShardId, ShardId> {
    let mut targets = BTreeMap::new();
    for (left, right) in descriptors.iter().tuple_windows() {
        let Some(left_report) = leader_reports.get(&left.id) else {
            continue;
        };
        let Some(right_report) = leader_reports.get(&right.id) else {
            continue;
        };
        let are_adjacent = left.range.end.as_ref() == Some(&right.range.start);

        // The boundary between the shards must not be recent, and must not have been chosen by an operator.
        let is_boundary_free =
            left_report.shard.end_age_ms >= MERGE_AFTER_MS && !right_report.shard.is_start_fixed;
        if are_adjacent && is_boundary_free {
            targets.insert(right.id, left.id);
        }
    }
    targets
}

/// Describes a shard with the report of its leader, and with what the nodes say about their replicas of it.
///
/// A replica has *diverged* if its rows differ from those of the majority. It is *crowded* if it needs a snapshot that
/// fits on its disk only after the replica's outdated rows have been deleted.
fn reported_shard(
    report: &LeaderReport<'_>,
    reports: &BTreeMap<NodeId, NodeReport>,
) -> PlacementShard {
    let shard = report.shard;
    let id = shard.descriptor.id;
    let mut diverged = Vec::new();
    let mut crowded = Vec::new();
    for (node, node_report) in reports {
        if node_report.diverged.contains(&id) {
            diverged.push(*node);
        }
        if node_report.crowded.contains(&id) {
            crowded.push(*node);
        }
    }

    PlacementShard {
        learners: shard.learners.clone(),
        is_joint: shard.is_joint,
        leader: Some(report.leader),
        is_changing: shard.is_changing,
        is_splitting: shard.is_splitting,
        failed: shard.failed,
        old_bytes: shard.old_bytes,
        can_split: shard.can_split,
        busy_percent: shard.load.busy_percent,
        reads_per_s: shard.load.reads_per_s,
        writes_per_s: shard.load.writes_per_s,
        requests_per_s: shard.load.requests_per_s,
        is_indivisible: shard.load.is_indivisible,
        diverged,
        crowded,
        // Unless an operator has chosen the start of the shard, an automatic split has created it.
        is_automatic: !shard.is_start_fixed,
        ..PlacementShard::new(id, shard.voters.clone())
    }
}

/// Returns the median of the replicas' sizes. These differ, because each node flushes and compacts at its own times.
fn median_bytes(shard: &ShardDescriptor, reports: &BTreeMap<NodeId, NodeReport>) -> u64 {
    let sizes = shard
        .replicas
        .iter()
        .filter_map(|node| reports.get(node)?.sizes.get(&(shard.id, shard.epoch)));
    let mut sizes: Vec<u64> = sizes.copied().collect();
    sizes.sort_unstable();
    sizes.get(sizes.len() / 2).copied().unwrap_or(0)
}
