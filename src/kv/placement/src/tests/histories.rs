//! Random histories: nodes crash, return and are decommissioned, and changes of replicas are interrupted.
//! After that, the placement driver must reach a good placement, and then stop.

use proptest::prelude::*;

use super::simulation::{ChangeResult, SimulatedCluster};
use crate::{
    ClusterView, OperatorState, PlacementNode, PlacementPolicy, PlacementShard, check_decommission,
};
use kvorum_types::{NodeId, ShardId};

/// After the last event, the placement must become stable within this number of rounds.
const MAX_ROUNDS: usize = 500;

#[derive(Clone, Debug)]
enum ClusterEvent {
    Crash(NodeId),
    Restart(NodeId),
    SetState(NodeId, OperatorState),
    SetReplicas(u32),
    Wait,
}

fn event() -> impl Strategy<Value = ClusterEvent> {
    let node = || (1..=9u64).prop_map(NodeId);
    let state = prop_oneof![
        3 => Just(OperatorState::Active),
        1 => Just(OperatorState::Draining),
        1 => Just(OperatorState::Decommissioning),
        1 => Just(OperatorState::Lost),
    ];
    prop_oneof![
        2 => node().prop_map(ClusterEvent::Crash),
        3 => node().prop_map(ClusterEvent::Restart),
        3 => (node(), state).prop_map(|(node, state)| ClusterEvent::SetState(node, state)),
        1 => (1..=5u32).prop_map(ClusterEvent::SetReplicas),
        4 => Just(ClusterEvent::Wait),
    ]
}

fn view() -> impl Strategy<Value = ClusterView> {
    (0..=3usize).prop_flat_map(|zones| {
        // An empty name means that the node has no zone. If `zones` is 0, this applies to all nodes.
        let zone = (0..=zones).prop_map(|zone| ["", "a", "b", "c"][zone].to_owned());
        let nodes = proptest::collection::vec((zone, 0..100u64), 1..=9);
        let shards = proptest::collection::vec((0..9usize, 1..=5usize, 0..100u64), 1..=40);
        (nodes, shards).prop_map(|(nodes, shards)| {
            let nodes: Vec<PlacementNode> = (1..)
                .zip(nodes)
                .map(|(id, (zone, store_bytes))| PlacementNode {
                    zone,
                    store_bytes,
                    id: NodeId(id),
                    ..PlacementNode::default()
                })
                .collect();
            let ids = nodes.iter().map(|node| node.id).cycle();
            let voters =
                |first, replicas: usize| ids.clone().skip(first).take(replicas.min(nodes.len()));
            let shards = (0..)
                .zip(shards)
                .map(|(id, (first, replicas, bytes))| PlacementShard {
                    bytes,
                    ..PlacementShard::new(ShardId(id), voters(first, replicas).collect())
                })
                .collect();
            ClusterView {
                nodes,
                shards,
                is_settled: true,
                ..ClusterView::default()
            }
        })
    })
}

fn cluster() -> impl Strategy<Value = SimulatedCluster> {
    let result = prop_oneof![
        3 => Just(ChangeResult::Complete),
        1 => Just(ChangeResult::LeavesLearner),
        1 => Just(ChangeResult::LeavesJoint),
    ];
    let results = proptest::collection::vec((result, 0..4u8), 0..60);
    (view(), 1..=5u32, 1..=4u32, results).prop_map(|(view, replicas, max_moves, results)| {
        let policy = PlacementPolicy {
            replicas,
            grace_ms: 10_000,
            max_moves,
            ..PlacementPolicy::default()
        };
        SimulatedCluster::new(view, policy, results)
    })
}

impl SimulatedCluster {
    fn apply(&mut self, event: &ClusterEvent) {
        let mut change = |id: &NodeId, change: &dyn Fn(&mut PlacementNode)| {
            self.view
                .nodes
                .iter_mut()
                .filter(|node| node.id == *id)
                .for_each(change);
        };
        match event {
            ClusterEvent::Crash(id) => change(id, &|node| node.down_ms = node.down_ms.or(Some(0))),
            ClusterEvent::Restart(id) => change(id, &|node| node.down_ms = None),
            ClusterEvent::SetState(id, state) => change(id, &|node| node.state = *state),
            ClusterEvent::SetReplicas(replicas) => self.policy.replicas = *replicas,
            ClusterEvent::Wait => {}
        }
    }

    /// Runs rounds until the driver makes no more decisions.
    fn settle(&mut self) {
        let mut rounds = 0;
        loop {
            let is_grace_over = self
                .view
                .nodes
                .iter()
                .all(|node| node.down_ms.is_none_or(|ms| ms > self.policy.grace_ms));
            if !self.run_round() && is_grace_over {
                return;
            }
            rounds += 1;
            assert!(
                rounds <= MAX_ROUNDS,
                "the placement is not stable: {self:?}"
            );
        }
    }

    /// Returns whether the node can receive replicas.
    fn is_available(&self, id: NodeId) -> bool {
        self.is_alive(id)
            && self
                .node(id)
                .is_some_and(|node| node.state == OperatorState::Active)
    }

    fn available(&self) -> Vec<NodeId> {
        let ids = self.view.nodes.iter().map(|node| node.id);
        ids.filter(|id| self.is_available(*id)).collect()
    }

    /// Returns whether the driver keeps replicas on the node.
    fn keeps_replicas(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(|node| {
            let is_up = node
                .down_ms
                .is_none_or(|down_ms| down_ms <= self.policy.grace_ms);
            is_up && matches!(node.state, OperatorState::Active | OperatorState::Draining)
        })
    }

    /// Returns whether the driver can change the shard.
    fn can_change(&self, shard: &PlacementShard) -> bool {
        let alive = shard.voters.iter().filter(|id| self.is_alive(**id)).count();
        shard.leader.is_some() && alive > shard.voters.len() / 2
    }

    /// Returns the node's zone. A node without a configured zone is a zone of its own.
    fn zone(&self, id: NodeId) -> String {
        let zone = self.node(id).map(|node| node.zone.clone());
        zone.filter(|zone| !zone.is_empty())
            .unwrap_or_else(|| id.to_string())
    }

    /// Checks the replicas of a shard that has a majority, after the cluster has settled.
    fn assert_good_replicas(&self, shard: &PlacementShard) {
        let context = format!("{shard:?} with {:?} in {:?}", self.policy, self.view.nodes);
        assert!(!shard.is_joint && shard.learners.is_empty(), "{context}");

        let mut free = self.available();
        free.retain(|id| !shard.voters.contains(id));
        let staying = shard
            .voters
            .iter()
            .filter(|id| self.keeps_replicas(**id))
            .count();
        assert!(
            staying == shard.voters.len() || free.is_empty(),
            "a replica can be replaced: {context}"
        );

        let wanted = self.policy.replicas as usize;
        let usable = staying + free.len();
        let target = if usable >= wanted {
            wanted
        } else {
            usable.saturating_sub(1) | 1
        };
        assert!(
            staying >= target.min(usable) && shard.voters.len() <= wanted,
            "{context}"
        );

        let zones: Vec<String> = shard.voters.iter().map(|id| self.zone(*id)).collect();
        let is_shared =
            |id: &NodeId| zones.iter().filter(|zone| **zone == self.zone(*id)).count() > 1;
        let available = shard
            .voters
            .iter()
            .filter(|id| self.is_available(**id))
            .count();
        // A leader's replica can only move if another node can become the leader.
        let can_move =
            |id: &NodeId| self.is_available(*id) && (shard.leader != Some(*id) || available > 1);
        let can_spread = shard.voters.iter().any(|id| can_move(id) && is_shared(id));
        let has_free_zone = free.iter().any(|id| !zones.contains(&self.zone(*id)));
        let all_alive = shard.voters.iter().all(|id| self.is_alive(*id));
        assert!(
            !(can_spread && has_free_zone && all_alive),
            "a replica can move to another zone: {context}"
        );

        assert!(
            available == 0 || shard.leader.is_some_and(|id| self.is_available(id)),
            "{context}"
        );
    }

    /// Checks the balance of replicas and leaders, after the cluster has settled.
    fn assert_balanced(&self) {
        let shards = &self.view.shards;
        if !shards
            .iter()
            .all(|shard| shard.voters.iter().all(|id| self.is_available(*id)))
        {
            return;
        }
        let nodes = self.available();
        let count = |id: &NodeId| {
            shards
                .iter()
                .filter(|shard| shard.voters.contains(id))
                .count()
        };
        let has_zones = self.view.nodes.iter().any(|node| !node.zone.is_empty());
        for (a, b) in nodes.iter().flat_map(|a| nodes.iter().map(move |b| (a, b))) {
            let is_comparable = !has_zones || self.zone(*a) == self.zone(*b);
            assert!(
                !is_comparable || count(a) <= count(b) + 1,
                "the replicas are not balanced: {self:?}"
            );
        }
        let is_even =
            nodes.iter().map(count).max() <= nodes.iter().map(count).min().map(|min| min + 1);
        if !is_even {
            return;
        }
        for node in &nodes {
            let leaders = shards
                .iter()
                .filter(|shard| shard.leader == Some(*node))
                .count();
            // The difference from the average, multiplied by the number of nodes.
            let difference = (leaders * nodes.len()).abs_diff(shards.len());
            assert!(
                difference <= nodes.len().max(shards.len() / 5),
                "the leaders are not balanced: {self:?}"
            );
        }
    }
}

proptest! {
    #[test]
    fn the_placement_becomes_stable_and_good(
        mut cluster in cluster(),
        events in proptest::collection::vec(event(), 0..60),
        // Whether all nodes are healthy in the end.
        heals in any::<bool>(),
    ) {
        for event in &events {
            cluster.apply(event);
            cluster.run_round();
        }
        if heals {
            for node in &mut cluster.view.nodes {
                node.state = OperatorState::Active;
                node.down_ms = None;
            }
        }
        cluster.settle();
        for shard in cluster.view.shards.iter().filter(|shard| cluster.can_change(shard)) {
            cluster.assert_good_replicas(shard);
        }
        cluster.assert_balanced();
    }

    #[test]
    fn a_node_can_be_decommissioned_if_the_check_succeeds(
        mut cluster in cluster(),
        events in proptest::collection::vec(event(), 0..10),
        node in 0..9usize,
    ) {
        for event in &events {
            cluster.apply(event);
            cluster.run_round();
        }
        cluster.settle();
        let node = cluster.view.nodes[node % cluster.view.nodes.len()].id;
        let shards = &cluster.view.shards;
        if !cluster.keeps_replicas(node) || !shards.iter().all(|shard| cluster.can_change(shard)) {
            return Ok(());
        }
        let is_possible = check_decommission(&cluster.view, &cluster.policy, node).is_ok();
        cluster.apply(&ClusterEvent::SetState(node, OperatorState::Decommissioning));
        cluster.settle();
        let is_empty = cluster.view.shards.iter().all(|shard| !shard.voters.contains(&node));
        prop_assert_eq!(is_possible, is_empty, "{:?}", cluster);
    }
}
