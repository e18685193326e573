//! The state of the cluster, as the placement driver assembles it from the reports of all nodes.

use std::collections::BTreeMap;

use super::calls::{NodeReport, ShardReport};
use super::record::PlacementRecord;
use kvorum_member::cluster_map;
use kvorum_placement::{ClusterView, PlacementNode, PlacementShard, stop_obstacle};
use kvorum_types::{
    ClusterVersion, Error, KeyRange, NodeId, NodeRecord, Result, ShardDescriptor, ShardId,
};

/// The minimum age of the boundary between two shards before they are merged automatically.
const MERGE_AFTER_MS: u64 = 30_000;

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
        cluster_report
            .view
            .nodes
            .iter_mut()
            .for_each(|node| node.state = record.state(node.id));
        cluster_report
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

/// Returns all shards that are in the catalogue or in a leader's report, in key order, and their ranges. If
/// both contain a shard, the report is used, because it is newer.
pub fn shards(
    catalogue: Vec<ShardDescriptor>,
    reports: &BTreeMap<NodeId, NodeReport>,
    record: &PlacementRecord,
) -> (Vec<PlacementShard>, BTreeMap<ShardId, KeyRange>) {
    let mut led: BTreeMap<ShardId, (NodeId, &ShardReport)> = BTreeMap::new();
    for (node, shard) in reports
        .iter()
        .flat_map(|(node, report)| report.led.iter().map(|led| (*node, led)))
    {
        let newest = led.entry(shard.descriptor.id).or_insert((node, shard));
        if newest.1.term < shard.term {
            *newest = (node, shard);
        }
    }
    let mut known: BTreeMap<ShardId, ShardDescriptor> = catalogue
        .into_iter()
        .map(|descriptor| (descriptor.id, descriptor))
        .collect();
    known.extend(
        led.iter()
            .map(|(id, (_, shard))| (*id, shard.descriptor.clone())),
    );
    let known = cluster_map::without_merged(known.into_values().collect(), |descriptor| descriptor);
    // The left neighbour into which a shard may be merged automatically.
    let neighbours: BTreeMap<ShardId, ShardId> = known
        .windows(2)
        .filter(|pair| pair[0].range.end.as_ref() == Some(&pair[1].range.start))
        .filter_map(|pair| {
            let (_, left) = led.get(&pair[0].id)?;
            let (_, right) = led.get(&pair[1].id)?;
            let is_old = left.end_age_ms >= MERGE_AFTER_MS;
            (is_old
                && !right.is_start_fixed
                && !left.load.is_indivisible
                && !right.load.is_indivisible)
                .then_some((pair[1].id, pair[0].id))
        })
        .collect();
    let ranges = known
        .iter()
        .map(|descriptor| (descriptor.id, descriptor.range.clone()))
        .collect();
    let nodes_that_list = |shard: ShardId, list: fn(&NodeReport) -> &Vec<ShardId>| -> Vec<NodeId> {
        reports
            .iter()
            .filter(|(_, report)| list(report).contains(&shard))
            .map(|(node, _)| *node)
            .collect()
    };
    let shard = |descriptor: ShardDescriptor| match led.get(&descriptor.id) {
        Some((leader, shard)) => PlacementShard {
            id: descriptor.id,
            voters: shard.voters.clone(),
            learners: shard.learners.clone(),
            is_joint: shard.is_joint,
            leader: Some(*leader),
            is_stalled: false,
            is_changing: shard.is_changing,
            is_splitting: shard.is_splitting,
            failed: shard.failed,
            last_move: record.moves.get(&descriptor.id).copied(),
            bytes: median_bytes(&descriptor, reports),
            old_bytes: shard.old_bytes,
            can_split: shard.can_split,
            busy_percent: shard.load.busy_percent,
            reads_per_s: shard.load.reads_per_s,
            writes_per_s: shard.load.writes_per_s,
            requests_per_s: shard.load.requests_per_s,
            diverged: nodes_that_list(descriptor.id, |report| &report.diverged),
            crowded: nodes_that_list(descriptor.id, |report| &report.crowded),
            is_automatic: !shard.is_start_fixed,
            merge_into: neighbours.get(&descriptor.id).copied(),
        },
        None => PlacementShard {
            bytes: median_bytes(&descriptor, reports),
            ..PlacementShard::new(descriptor.id, descriptor.replicas)
        },
    };
    (known.into_iter().map(shard).collect(), ranges)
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
