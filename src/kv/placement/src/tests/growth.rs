//! A model of a cluster with data and load, which counts the bytes that the planner moves.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use super::notation::cluster;
use crate::{
    ClusterView, OperatorState, PlacementAction, PlacementDecision, PlacementNode, PlacementPolicy,
    PlacementShard, plan,
};
use kvorum_types::{NodeId, ShardId};

const GIB: u64 = 1 << 30;
/// The number of rounds until a leader has measured its load.
const MEASURE_ROUNDS: u64 = 5;
/// The number of rounds until a new boundary can be removed.
const MERGE_ROUNDS: u64 = 15;
const SEEDS: u64 = 8;

#[derive(Default)]
struct Model {
    /// The true state. The shards are in key order.
    view: ClusterView,
    /// Determines the errors of the estimates. With 0, they are exact.
    seed: u64,
    zones: u64,
    round: u64,
    created: BTreeMap<ShardId, u64>,
    elected: BTreeMap<ShardId, u64>,
    /// The running moves, and the rounds in which they end.
    moves: BTreeMap<ShardId, (Option<NodeId>, u64)>,
    moved_bytes: u64,
}

impl Model {
    fn new(seed: u64, zones: u64, bytes: u64) -> Self {
        let mut model = Self {
            view: cluster("1", &["1* 2 3 busy=15"]),
            seed,
            zones,
            ..Self::default()
        };
        model.view.shards[0].bytes = bytes;
        model.view.nodes.clear();
        model.grow_to(3);
        model
    }

    fn grow_to(&mut self, nodes: u64) {
        for id in self.view.nodes.len() as u64 + 1..=nodes {
            let zone = id
                .checked_rem(self.zones)
                .map(|zone| zone.to_string())
                .unwrap_or_default();
            self.view.nodes.push(PlacementNode {
                id: NodeId(id),
                zone,
                ..PlacementNode::default()
            });
        }
    }

    fn shrink_to(&mut self, nodes: usize) {
        for node in self.view.nodes[nodes..]
            .iter_mut()
            .filter(|node| node.accepts_replicas())
        {
            node.state = OperatorState::Decommissioning;
        }
    }

    /// Adds an error of up to `percent`, which is the same for the same `cause`.
    fn distort(&self, bytes: u64, percent: u64, cause: impl Hash) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.seed, cause).hash(&mut hasher);
        if self.seed == 0 {
            bytes
        } else {
            bytes * (100 - percent + hasher.finish() % (2 * percent + 1)) / 100
        }
    }

    /// Returns what the driver sees.
    fn estimate(&self) -> ClusterView {
        let mut view = self.view.clone();
        let mut left = None;
        for shard in &mut view.shards {
            let id = shard.id;
            let age = |since: &BTreeMap<ShardId, u64>| {
                since.get(&id).map_or(u64::MAX, |at| self.round - at)
            };
            let on_disk = self.distort(self.distort(shard.bytes, 5, id), 3, (id, self.round / 4));
            let in_memory = self.distort(8 << 20, 100, (id, self.round / 10));
            shard.bytes = on_disk.saturating_sub(in_memory);
            let may_merge = shard.is_automatic && age(&self.created) > MERGE_ROUNDS;
            shard.merge_into = if may_merge { left } else { None };
            left = Some(id);
            if age(&self.elected) > MEASURE_ROUNDS {
                shard.requests_per_s = Some(shard.busy_percent * 100);
            } else {
                shard.busy_percent = 0;
            }
            if age(&self.created) <= 1 {
                *shard = PlacementShard::new(id, shard.voters.clone());
            }
        }
        view
    }

    /// Returns whether anything is changing.
    fn run_round(&mut self) -> bool {
        self.round += 1;
        for shard in &mut self.view.shards {
            if let Some(&(remove, _)) = self
                .moves
                .get(&shard.id)
                .filter(|(_, end)| *end == self.round)
            {
                shard.voters.retain(|id| Some(*id) != remove);
                shard.voters.append(&mut shard.learners);
                shard.is_changing = false;
                self.moves.remove(&shard.id);
            }
        }
        let decisions = plan(&self.estimate(), &PlacementPolicy::default());
        for decision in &decisions {
            self.carry_out(decision);
        }
        !decisions.is_empty() || !self.moves.is_empty()
    }

    fn carry_out(&mut self, decision: &PlacementDecision) {
        let at = self
            .view
            .shards
            .iter()
            .position(|shard| shard.id == decision.shard)
            .expect("a shard");
        let shard = &mut self.view.shards[at];
        match decision.action {
            PlacementAction::TransferLeader { to } => {
                shard.leader = Some(to);
                self.elected.insert(shard.id, self.round);
            }
            PlacementAction::ChangeReplicas { add, remove } => {
                shard.learners.extend(add);
                shard.is_changing = true;
                self.moved_bytes += add.map_or(0, |_| shard.bytes);
                self.moves.insert(shard.id, (remove, self.round + 2));
            }
            PlacementAction::Split => self.split(at, 50),
            PlacementAction::SplitData { percent } => self.split(at, percent),
            PlacementAction::Merge { into } => {
                let right = self.view.shards.remove(at);
                let left = &mut self.view.shards[at - 1];
                assert!(left.id == into && left.voters.iter().all(|id| right.voters.contains(id)));
                left.bytes += right.bytes;
                left.busy_percent += right.busy_percent;
            }
        }
    }

    fn split(&mut self, at: usize, percent: u64) {
        let id = ShardId(100 + self.created.len() as u64);
        // With some seeds, large groups of keys stay together.
        let bytes = self.view.shards[at].bytes;
        let error = if self.seed % 4 == 2 { 60 } else { 5 };
        let smaller_bytes = self.distort(bytes * percent.min(100 - percent) / 100, error, id);
        let left_bytes = if percent <= 50 {
            smaller_bytes
        } else {
            bytes - smaller_bytes
        };
        let left = &mut self.view.shards[at];
        let bytes = left.bytes - left_bytes;
        let busy_percent = left.busy_percent * (100 - percent) / 100;
        let right = PlacementShard {
            id,
            bytes,
            busy_percent,
            is_automatic: true,
            ..left.clone()
        };
        left.bytes = left_bytes;
        left.busy_percent -= busy_percent;
        self.created.insert(id, self.round);
        self.elected
            .extend([(id, self.round), (left.id, self.round)]);
        self.view.shards.insert(at + 1, right);
    }

    fn node_bytes(&self, id: u64) -> u64 {
        self.view
            .shards
            .iter()
            .filter(|shard| shard.voters.contains(&NodeId(id)))
            .map(|shard| shard.bytes)
            .sum()
    }

    /// Runs until nothing has changed for 100 rounds. Checks the result, and the bytes moved since the last call.
    #[track_caller]
    fn settle(&mut self, max_moved_bytes: u64) {
        let start = self.round;
        let mut last_change = self.round;
        let mut busy_rounds = 0;
        while self.round < last_change + 100 {
            if self.run_round() {
                last_change = self.round;
                busy_rounds += 1;
            }
            assert!(
                busy_rounds <= 8 * self.view.nodes.len(),
                "seed {}: no rest since round {start}",
                self.seed
            );
        }
        let context = format!("seed {}, {} zones", self.seed, self.zones);
        let moved_bytes = std::mem::take(&mut self.moved_bytes);
        let nodes = || {
            self.view
                .nodes
                .iter()
                .filter(|node| node.accepts_replicas())
        };
        assert!(
            moved_bytes <= max_moved_bytes,
            "{context}: moved {moved_bytes} bytes"
        );
        for node in nodes() {
            let peers = || nodes().filter(|other| other.zone == node.zone);
            let mean = peers().map(|peer| self.node_bytes(peer.id.0)).sum::<u64>()
                / peers().count() as u64;
            let bytes = self.node_bytes(node.id.0);
            assert!(
                mean < GIB || bytes.abs_diff(mean) <= mean / 5,
                "{context}: {bytes} instead of {mean} bytes"
            );
            let led = self
                .view
                .shards
                .iter()
                .filter(|shard| shard.leader == Some(node.id))
                .count();
            assert!(led <= 4, "{context}: node {} leads {led} shards", node.id);
        }
    }
}

fn models(bytes: u64) -> impl Iterator<Item = Model> {
    (0..SEEDS).flat_map(move |seed| [0, 3].map(|zones| Model::new(seed, zones, bytes)))
}

#[test]
fn a_cluster_grows_loses_a_node_and_shrinks() {
    for mut model in models(6 * GIB) {
        model.settle(0);
        assert_eq!(model.view.shards.len(), 1);
        // The new nodes need 9 GiB.
        model.grow_to(6);
        model.settle(21 * GIB / 2);
        let lost_bytes = model.node_bytes(6);
        model.view.nodes[5].state = OperatorState::Lost;
        model.settle(lost_bytes * 2);
        let leaving_bytes = model.node_bytes(4) + model.node_bytes(5);
        model.shrink_to(3);
        model.settle(leaving_bytes);
        assert_eq!(model.view.shards.len(), 1);
    }
}

#[test]
fn several_nodes_rebuild_a_lost_one() {
    let mut model = Model::new(0, 0, 6 * GIB);
    model.grow_to(6);
    model.settle(10 * GIB);
    model.view.nodes[5].state = OperatorState::Lost;
    let is_parallel = (0..3).any(|_| {
        model.run_round();
        model
            .view
            .shards
            .iter()
            .flat_map(|shard| &shard.learners)
            .collect::<BTreeSet<_>>()
            .len()
            > 1
    });
    assert!(is_parallel);
}

#[test]
fn large_clusters_move_little_more_than_necessary() {
    for mut model in models(90 * GIB).take(6) {
        // Each step must move 180 GiB.
        for nodes in [9, 27] {
            model.grow_to(nodes);
            model.settle(200 * GIB);
        }
        model.shrink_to(9);
        model.settle(270 * GIB);
    }
}

#[test]
fn nodes_can_be_added_one_by_one() {
    for mut model in models(60 * GIB) {
        for nodes in 4..=9 {
            model.grow_to(nodes);
            model.settle(3 * 180 * GIB / nodes);
        }
    }
}

#[test]
fn appended_data_is_distributed() {
    for mut model in models(0) {
        model.grow_to(6);
        for _ in 0..1024 {
            model.view.shards.last_mut().expect("a shard").bytes += 32 << 20;
            model.run_round();
        }
        // The replicas have 96 GiB in the end.
        model.settle(60 * GIB);
    }
}

#[test]
fn load_adds_one_shard_for_each_node_until_it_ends() {
    for nodes in [3, 9] {
        let mut model = Model::new(1, 0, 1 << 20);
        model.grow_to(nodes);
        model.view.shards[0].busy_percent = 5_000;
        model.settle(4 << 20);
        let leaders: BTreeSet<_> = model.view.shards.iter().map(|shard| shard.leader).collect();
        assert_eq!(
            [model.view.shards.len(), leaders.len()],
            [nodes as usize; 2]
        );
        model
            .view
            .shards
            .iter_mut()
            .for_each(|shard| shard.busy_percent = 2);
        model.settle(6 << 20);
        assert_eq!(model.view.shards.len(), 1);
    }
}

#[test]
fn shards_that_users_have_created_stay() {
    let mut model = Model::new(1, 0, 0);
    model.view = cluster("1, 2, 3", &["1* 2 3", "1* 2 3 mib=6000", "1* 2 3 mib=100"]);
    model.grow_to(6);
    model.settle(21 * GIB / 2);
    model.shrink_to(3);
    model.settle(10 * GIB);
    assert!(model.view.shards.iter().map(|shard| shard.id.0).eq(1..=3));
}
