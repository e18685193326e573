//! The state and load of the nodes, and the best node for a new replica or leader.
//!
//! Four tests of a node are easy to confuse:
//!
//! | Test | The node |
//! | --- | --- |
//! | *replies* | is not down, whatever state an operator has given it |
//! | *alive* | replies, and is not marked as lost |
//! | *available* | replies, and is active: not lost, draining or decommissioning |
//! | *staying* | keeps its replicas: it is active or draining, and has not been down beyond the grace period |

use std::collections::BTreeMap;

use super::disk;
use super::proximity::OracleProximity;
use super::sizes::SizeLimits;
use super::{
    ClusterView, OperatorState, PlacementNode, PlacementPolicy, PlacementReason, PlacementShard,
};
use crate::tuning::{DISK_BALANCE_PERCENT, DISK_FULL_PERCENT};
use kvorum_types::NodeId;

/// A node and its load. Planned changes count as if they were already complete.
struct NodeLoad<'a> {
    node: &'a PlacementNode,
    /// The number of shards with a voter or learner on the node.
    replicas: usize,
    /// The total [weight](SizeLimits::weight) of these shards.
    weight: u64,
    /// The number of these shards that are [loaded](PlacementShard::is_loaded).
    loaded_replicas: usize,
    /// The number of shards that the node leads.
    leaders: usize,
    store_bytes: u64,
    /// The total size of the shards with a replica on the node. Unlike `store_bytes`, it decreases as soon as a
    /// replica is removed.
    shard_bytes: u64,
}

impl NodeLoad<'_> {
    fn add_replica(&mut self, shard: &PlacementShard, sizes: &SizeLimits) {
        self.replicas += 1;
        self.weight += sizes.weight(shard);
        self.loaded_replicas += usize::from(shard.is_loaded());
        self.shard_bytes += shard.replica_bytes();
    }

    /// Returns whether the node can receive replicas and leaderships.
    fn is_available(&self) -> bool {
        self.node.down_ms.is_none() && self.node.state == OperatorState::Active
    }

    /// Returns whether the node can receive a replica of the shard, without filling its disk beyond
    /// `max_percent`. A learner already has the data.
    fn can_receive(&self, shard: &PlacementShard, max_percent: u64) -> bool {
        let has_space = shard.learners.contains(&self.node.id)
            || disk::percent_with(self.node, self.store_bytes, shard) <= max_percent;
        self.is_available() && !shard.voters.contains(&self.node.id) && has_space
    }

    fn is_in_same_zone(&self, other: &Self) -> bool {
        !self.node.zone.is_empty() && self.node.zone == other.node.zone
    }
}

/// The nodes of a [`ClusterView`] by id, and the policy. All methods also accept ids of nodes that are not
/// registered.
pub(super) struct ClusterLoad<'a> {
    nodes: BTreeMap<NodeId, NodeLoad<'a>>,
    pub(super) policy: &'a PlacementPolicy,
    pub(super) proximity: OracleProximity,
    pub(super) sizes: SizeLimits,
    /// The number of nodes that keep their replicas.
    pub(super) staying_nodes: usize,
    /// Whether each shard has reported its size or is stalled, and none is being split.
    pub(super) knows_sizes: bool,
}

impl<'a> ClusterLoad<'a> {
    pub(super) fn new(view: &'a ClusterView, policy: &'a PlacementPolicy) -> Self {
        let mut nodes: BTreeMap<NodeId, NodeLoad<'a>> = BTreeMap::new();
        for node in &view.nodes {
            let load = NodeLoad {
                node,
                replicas: 0,
                weight: 0,
                loaded_replicas: 0,
                leaders: 0,
                store_bytes: node.store_bytes,
                shard_bytes: 0,
            };
            nodes.insert(node.id, load);
        }
        let staying_nodes = view
            .nodes
            .iter()
            .filter(|node| why_replace(node, policy).is_none())
            .count();
        let sizes = SizeLimits::new(view, policy, staying_nodes);

        // Count the replicas and the leaders of each node.
        for shard in &view.shards {
            for id in shard.voters.iter().chain(&shard.learners) {
                if let Some(load) = nodes.get_mut(id) {
                    load.add_replica(shard, &sizes);
                }
            }
            if let Some(load) = shard.leader.and_then(|leader| nodes.get_mut(&leader)) {
                load.leaders += 1;
            }
        }

        let knows_sizes = view
            .shards
            .iter()
            .all(|shard| shard.is_stalled || (shard.leader.is_some() && !shard.is_splitting));
        Self {
            nodes,
            policy,
            proximity: OracleProximity::new(view),
            sizes,
            staying_nodes,
            knows_sizes,
        }
    }

    /// Returns the number of replicas that each shard should have. At least 1, even if the policy is invalid.
    pub(super) fn wanted_replicas(&self) -> usize {
        self.policy.replicas.max(1) as usize
    }

    /// Returns the number of replicas that the shard must keep when a node is decommissioned.
    ///
    /// Normally, the shard must keep all its replicas, except surplus ones. But if it has fewer replicas than
    /// wanted, and their number is even, it can lose one of them. For example, four voters tolerate no more
    /// failures than three.
    pub(super) fn needed_replicas(&self, shard: &PlacementShard) -> usize {
        let actual = shard.voters.len();
        let wanted = self.wanted_replicas();
        if actual < wanted && actual.is_multiple_of(2) {
            actual.saturating_sub(1)
        } else {
            actual.min(wanted)
        }
    }

    /// Returns whether the node replies. A node whose data is marked as lost may still reply, and even lead
    /// shards.
    pub(super) fn replies(&self, id: NodeId) -> bool {
        self.nodes
            .get(&id)
            .is_some_and(|load| load.node.down_ms.is_none())
    }

    /// Returns whether the node replies and is not lost.
    pub(super) fn is_alive(&self, id: NodeId) -> bool {
        self.replies(id) && self.state(id) != Some(OperatorState::Lost)
    }

    /// Returns whether the node can receive replicas and leaderships.
    pub(super) fn is_available(&self, id: NodeId) -> bool {
        self.nodes.get(&id).is_some_and(NodeLoad::is_available)
    }

    /// Returns the nodes that can receive replicas and leaderships.
    pub(super) fn available(&self) -> impl Iterator<Item = NodeId> {
        self.nodes
            .values()
            .filter(|load| load.is_available())
            .map(|load| load.node.id)
    }

    pub(super) fn state(&self, id: NodeId) -> Option<OperatorState> {
        self.nodes.get(&id).map(|load| load.node.state)
    }

    /// Returns why the node's replicas must be replaced, or `None` if the node keeps them.
    pub(super) fn why_replace(&self, id: NodeId) -> Option<PlacementReason> {
        let Some(load) = self.nodes.get(&id) else {
            return Some(PlacementReason::NodeNotRegistered { node: id });
        };
        why_replace(load.node, self.policy)
    }

    pub(super) fn weight(&self, id: NodeId) -> u64 {
        self.nodes.get(&id).map_or(0, |load| load.weight)
    }

    /// Returns the weight of the other shards on a node that could become a voter of this shard. If the node is already
    /// a learner of the shard, its weight includes that replica, which must not count against it as a candidate.
    pub(super) fn other_weight(&self, id: NodeId, shard: &PlacementShard) -> u64 {
        if shard.learners.contains(&id) {
            self.weight(id).saturating_sub(self.sizes.weight(shard))
        } else {
            self.weight(id)
        }
    }

    pub(super) fn loaded_replicas(&self, id: NodeId) -> usize {
        self.nodes.get(&id).map_or(0, |load| load.loaded_replicas)
    }

    /// Returns whether an optional move can add a replica of the shard to the node.
    pub(super) fn accepts(&self, id: NodeId, shard: &PlacementShard) -> bool {
        shard.failed.is_none_or(|failed| failed.add != Some(id))
            && self
                .nodes
                .get(&id)
                .is_some_and(|load| load.can_receive(shard, DISK_BALANCE_PERCENT))
    }

    pub(super) fn replicas(&self, id: NodeId) -> usize {
        self.nodes.get(&id).map_or(0, |load| load.replicas)
    }

    /// Returns the number of replicas on the node that belong to other shards.
    pub(super) fn other_replicas(&self, id: NodeId, shard: &PlacementShard) -> usize {
        let has_replica = shard.voters.contains(&id) || shard.learners.contains(&id);
        self.replicas(id).saturating_sub(usize::from(has_replica))
    }

    pub(super) fn leaders(&self, id: NodeId) -> usize {
        self.nodes.get(&id).map_or(0, |load| load.leaders)
    }

    pub(super) fn store_bytes(&self, id: NodeId) -> u64 {
        self.nodes.get(&id).map_or(0, |load| load.store_bytes)
    }

    /// Returns how full the node's disk is, as a percentage of its capacity.
    pub(super) fn disk_percent(&self, id: NodeId) -> u64 {
        self.nodes
            .get(&id)
            .map_or(0, |load| disk::percent(load.node, load.store_bytes))
    }

    /// Returns whether `from` would still be at least as full as `to` after the move, counting only shard data.
    pub(super) fn stays_fuller(&self, from: NodeId, to: NodeId, shard: &PlacementShard) -> bool {
        let (Some(from), Some(to)) = (self.nodes.get(&from), self.nodes.get(&to)) else {
            return false;
        };
        let added_bytes = if shard.learners.contains(&to.node.id) {
            0
        } else {
            shard.replica_bytes()
        };
        let from_bytes = from.shard_bytes.saturating_sub(shard.replica_bytes());
        let to_bytes = to.shard_bytes + added_bytes;
        disk::percent(from.node, from_bytes) >= disk::percent(to.node, to_bytes)
    }

    /// Returns a voter of the shard, other than `id` and `leaving`, that is in the same zone as `id`.
    pub(super) fn voter_in_same_zone(
        &self,
        id: NodeId,
        shard: &PlacementShard,
        leaving: Option<NodeId>,
    ) -> Option<NodeId> {
        let node = self.nodes.get(&id)?;
        let others = shard
            .voters
            .iter()
            .filter(|voter| **voter != id && Some(**voter) != leaving);
        let mut others = others.filter_map(|voter| self.nodes.get(voter));
        others
            .find(|other| other.is_in_same_zone(node))
            .map(|other| other.node.id)
    }

    /// Returns the nodes that keep their replica of the shard, or that could receive a new one.
    pub(super) fn usable_nodes(&self, shard: &PlacementShard) -> impl Iterator<Item = NodeId> {
        let staying = shard
            .voters
            .iter()
            .copied()
            .filter(|id| self.why_replace(*id).is_none());
        let others = self
            .nodes
            .values()
            .filter(|load| load.can_receive(shard, DISK_FULL_PERCENT));
        staying.chain(others.map(|load| load.node.id))
    }

    /// Returns the best node for a new replica of the shard. `leaving` is the voter that it replaces, if any.
    ///
    /// Full nodes are ignored. These criteria decide, the most important one first:
    ///
    /// 1. Adding a replica of the shard to this node has not failed recently.
    /// 2. The zone of the node has no other replica of the shard.
    /// 3. The node is the learner of an interrupted change, so it already has some of the data.
    /// 4. The node has the least data.
    pub(super) fn best_candidate(
        &self,
        shard: &PlacementShard,
        leaving: Option<NodeId>,
    ) -> Option<NodeId> {
        self.best_candidate_below(DISK_FULL_PERCENT, shard, leaving)
    }

    /// Like [`best_candidate`](Self::best_candidate), but ignores nodes whose disks would be filled beyond
    /// `max_percent`.
    pub(super) fn best_candidate_below(
        &self,
        max_percent: u64,
        shard: &PlacementShard,
        leaving: Option<NodeId>,
    ) -> Option<NodeId> {
        let is_candidate = |load: &&NodeLoad<'_>| load.can_receive(shard, max_percent);
        let best = self.nodes.values().filter(is_candidate).min_by_key(|load| {
            let shares_zone = self
                .voter_in_same_zone(load.node.id, shard, leaving)
                .is_some();
            let is_learner = shard.learners.contains(&load.node.id);
            let weight = self.other_weight(load.node.id, shard);
            let has_failed = shard
                .failed
                .is_some_and(|failed| failed.add == Some(load.node.id));
            (
                has_failed,
                shares_zone,
                !is_learner,
                weight,
                load.store_bytes,
                load.node.id,
            )
        });
        best.map(|load| load.node.id)
    }

    /// Returns the best new leader among the other voters that are alive. These criteria decide, in this order:
    ///
    /// 1. The replica has not diverged from the majority.
    /// 2. The node is available.
    /// 3. The node leads the fewest shards.
    pub(super) fn best_leader(&self, shard: &PlacementShard) -> Option<NodeId> {
        let others = shard
            .voters
            .iter()
            .copied()
            .filter(|id| shard.leader != Some(*id));
        others.filter(|id| self.is_alive(*id)).min_by_key(|id| {
            (
                shard.diverged.contains(id),
                !self.is_available(*id),
                self.leaders(*id),
                *id,
            )
        })
    }

    /// Updates the loads after a change of replicas was planned.
    pub(super) fn change_replicas(
        &mut self,
        shard: &PlacementShard,
        add: Option<NodeId>,
        remove: Option<NodeId>,
    ) {
        if let Some(load) = add.and_then(|id| self.nodes.get_mut(&id)) {
            if !shard.learners.contains(&load.node.id) {
                load.add_replica(shard, &self.sizes);
            }
            load.store_bytes = load.store_bytes.saturating_add(shard.replica_bytes());
        }
        if let Some(load) = remove.and_then(|id| self.nodes.get_mut(&id)) {
            load.replicas = load.replicas.saturating_sub(1);
            load.weight = load.weight.saturating_sub(self.sizes.weight(shard));
            load.loaded_replicas = load
                .loaded_replicas
                .saturating_sub(usize::from(shard.is_loaded()));
            load.shard_bytes = load.shard_bytes.saturating_sub(shard.replica_bytes());
            load.store_bytes = load.store_bytes.saturating_sub(shard.replica_bytes());
        }
    }

    /// Updates the loads after a transfer of the shard's leadership was planned.
    pub(super) fn transfer_leader(&mut self, shard: &PlacementShard, to: NodeId) {
        if let Some(load) = shard.leader.and_then(|id| self.nodes.get_mut(&id)) {
            load.leaders = load.leaders.saturating_sub(1);
        }
        if let Some(load) = self.nodes.get_mut(&to) {
            load.leaders += 1;
        }
    }
}

pub(super) fn why_replace(
    node: &PlacementNode,
    policy: &PlacementPolicy,
) -> Option<PlacementReason> {
    let id = node.id;
    match (node.state, node.down_ms) {
        (OperatorState::Lost, _) => Some(PlacementReason::NodeLost { node: id }),
        (_, Some(down_ms)) if down_ms > policy.grace_ms => {
            Some(PlacementReason::NodeDown { node: id, down_ms })
        }
        (OperatorState::Decommissioning, _) => {
            Some(PlacementReason::NodeDecommissioning { node: id })
        }
        (OperatorState::Active | OperatorState::Draining, _) => None,
    }
}

/// Returns the size of a majority of the voters.
pub(super) fn majority(voters: usize) -> usize {
    voters / 2 + 1
}
