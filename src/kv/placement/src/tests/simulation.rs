//! A simulated cluster that carries out the decisions of the placement driver.

use std::collections::{BTreeMap, BTreeSet};

use crate::tuning::MAX_TRANSFERS;
use crate::{
    ClusterView, OperatorState, PlacementAction, PlacementDecision, PlacementNode, PlacementPolicy,
    PlacementShard, plan,
};
use kvorum_types::{NodeId, ShardId};

/// The time between two plans in milliseconds.
const ROUND_MS: u64 = 2000;

/// The result of a change of replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ChangeResult {
    Complete,
    /// The new replica remains a learner.
    LeavesLearner,
    /// The shard remains in joint consensus.
    LeavesJoint,
}

#[derive(Debug)]
struct RunningChange {
    add: Option<NodeId>,
    remove: Option<NodeId>,
    result: ChangeResult,
    /// The number of rounds until the change ends.
    rounds: u8,
}

#[derive(Debug)]
pub(super) struct SimulatedCluster {
    pub(super) view: ClusterView,
    pub(super) policy: PlacementPolicy,
    running: BTreeMap<ShardId, RunningChange>,
    /// The old and the new voters of the shards in joint consensus.
    joint: BTreeMap<ShardId, [Vec<NodeId>; 2]>,
    /// The results and durations of the next changes. All further changes succeed immediately.
    results: Vec<(ChangeResult, u8)>,
}

impl SimulatedCluster {
    pub(super) fn new(
        view: ClusterView,
        policy: PlacementPolicy,
        results: Vec<(ChangeResult, u8)>,
    ) -> Self {
        Self {
            view,
            policy,
            running: BTreeMap::new(),
            joint: BTreeMap::new(),
            results,
        }
    }

    pub(super) fn node(&self, id: NodeId) -> Option<&PlacementNode> {
        self.view.nodes.iter().find(|node| node.id == id)
    }

    fn replies(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(|node| node.down_ms.is_none())
    }

    pub(super) fn is_alive(&self, id: NodeId) -> bool {
        self.node(id)
            .is_some_and(|node| node.down_ms.is_none() && node.state != OperatorState::Lost)
    }

    /// Returns whether the shard can elect a leader and complete changes.
    fn has_majority(&self, shard: &PlacementShard) -> bool {
        let sets = self
            .joint
            .get(&shard.id)
            .map_or(vec![&shard.voters], |sets| sets.iter().collect());
        sets.iter().all(|voters| {
            let replying = voters.iter().filter(|id| self.replies(**id)).count();
            replying > voters.len() / 2
        })
    }

    /// Lets time pass, elects leaders, and starts the planned changes. Returns whether anything happened.
    pub(super) fn run_round(&mut self) -> bool {
        for node in &mut self.view.nodes {
            node.down_ms = node.down_ms.map(|down_ms| down_ms + ROUND_MS);
        }
        let was_running = !self.running.is_empty();
        self.end_changes();
        self.elect_leaders();
        let decisions = plan(&self.view, &self.policy);
        self.check(&decisions);
        for decision in &decisions {
            self.begin(decision);
        }
        was_running || !decisions.is_empty()
    }

    fn end_changes(&mut self) {
        for mut shard in std::mem::take(&mut self.view.shards) {
            match self.running.remove(&shard.id) {
                Some(change) if change.rounds > 0 => {
                    self.running.insert(
                        shard.id,
                        RunningChange {
                            rounds: change.rounds - 1,
                            ..change
                        },
                    );
                }
                Some(change) => {
                    shard.is_changing = false;
                    if self.has_majority(&shard) {
                        self.end_change(&mut shard, &change);
                    }
                }
                None => {}
            }
            self.view.shards.push(shard);
        }
    }

    fn end_change(&mut self, shard: &mut PlacementShard, change: &RunningChange) {
        if let Some([_, new]) = self.joint.remove(&shard.id) {
            shard.is_joint = false;
            shard.voters = new;
            return;
        }
        let staying = shard
            .voters
            .iter()
            .copied()
            .filter(|id| Some(*id) != change.remove);
        let new: Vec<NodeId> = staying.chain(change.add).collect();
        match change.result {
            ChangeResult::LeavesLearner => {
                let added = change.add.filter(|id| !shard.learners.contains(id));
                shard.learners.extend(added);
            }
            ChangeResult::LeavesJoint if new != shard.voters => {
                shard.learners.retain(|id| Some(*id) != change.add);
                let old = shard.voters.clone();
                shard.voters.extend(change.add);
                shard.is_joint = true;
                self.joint.insert(shard.id, [old, new]);
            }
            _ => {
                shard
                    .learners
                    .retain(|id| Some(*id) != change.add && Some(*id) != change.remove);
                shard.voters = new;
            }
        }
    }

    /// Keeps the current leaders if possible.
    fn elect_leaders(&mut self) {
        let leader = |shard: &PlacementShard| {
            if !self.has_majority(shard) {
                return None;
            }
            let can_lead = |id: &NodeId| shard.voters.contains(id) && self.replies(*id);
            let new = shard.voters.iter().copied().find(can_lead);
            shard.leader.filter(can_lead).or(new)
        };
        let leaders: Vec<Option<NodeId>> = self.view.shards.iter().map(leader).collect();
        for (shard, leader) in self.view.shards.iter_mut().zip(leaders) {
            shard.leader = leader;
        }
    }

    fn begin(&mut self, decision: &PlacementDecision) {
        let shards = &mut self.view.shards;
        let shard = shards
            .iter_mut()
            .find(|shard| shard.id == decision.shard)
            .expect("a shard");
        match decision.action {
            PlacementAction::TransferLeader { to } => shard.leader = Some(to),
            PlacementAction::Split
            | PlacementAction::SplitData { .. }
            | PlacementAction::Merge { .. } => {
                unreachable!("the sizes are unknown")
            }
            PlacementAction::ChangeReplicas { add, remove } => {
                shard.is_changing = true;
                let (result, rounds) = self.results.pop().unwrap_or((ChangeResult::Complete, 0));
                self.running.insert(
                    shard.id,
                    RunningChange {
                        add,
                        remove,
                        result,
                        rounds,
                    },
                );
            }
        }
    }

    /// Checks that the decisions are safe and within the limits.
    fn check(&self, decisions: &[PlacementDecision]) {
        let shards: BTreeSet<ShardId> = decisions.iter().map(|decision| decision.shard).collect();
        assert_eq!(
            shards.len(),
            decisions.len(),
            "a shard has two decisions: {decisions:?}"
        );
        let is_transfer = |decision: &&PlacementDecision| {
            matches!(decision.action, PlacementAction::TransferLeader { .. })
        };
        let transfers = decisions.iter().filter(is_transfer).count();
        assert!(transfers <= MAX_TRANSFERS, "{decisions:?}");
        let changes = decisions.len() - transfers;
        let limit = self.policy.max_moves as usize;
        assert!(
            changes == 0 || self.running.len() + changes <= limit,
            "{decisions:?}"
        );
        for decision in decisions {
            let shard = self
                .view
                .shards
                .iter()
                .find(|shard| shard.id == decision.shard);
            self.check_decision(shard.expect("a shard"), decision);
        }
    }

    fn check_decision(&self, shard: &PlacementShard, decision: &PlacementDecision) {
        let context = format!("{decision:?} for {shard:?} in {:?}", self.view.nodes);
        assert!(shard.leader.is_some() && !shard.is_changing, "{context}");
        let is_available = |id| {
            self.node(id)
                .is_some_and(|node| node.down_ms.is_none() && node.state == OperatorState::Active)
        };
        match decision.action {
            PlacementAction::TransferLeader { to } => {
                assert!(shard.voters.contains(&to) && self.is_alive(to), "{context}");
                assert!(shard.leader != Some(to) && !shard.is_joint, "{context}");
            }
            PlacementAction::Split
            | PlacementAction::SplitData { .. }
            | PlacementAction::Merge { .. } => {
                panic!("the sizes are unknown: {context}")
            }
            PlacementAction::ChangeReplicas {
                add: None,
                remove: None,
            } => {
                assert!(shard.is_joint, "{context}")
            }
            PlacementAction::ChangeReplicas { add, remove } => {
                assert!(!shard.is_joint, "{context}");
                assert!(
                    add.is_none_or(|id| !shard.voters.contains(&id) && is_available(id)),
                    "{context}"
                );
                let replicas = [&shard.voters[..], &shard.learners].concat();
                assert!(remove.is_none_or(|id| replicas.contains(&id)), "{context}");
                assert!(
                    remove.is_none() || remove != shard.leader || shard.voters.len() == 1,
                    "{context}"
                );
                let staying = shard
                    .voters
                    .iter()
                    .copied()
                    .filter(|id| Some(*id) != remove);
                for voters in [shard.voters.clone(), staying.chain(add).collect()] {
                    let alive = voters.iter().filter(|id| self.is_alive(**id)).count();
                    assert!(alive > voters.len() / 2, "{context}");
                }
            }
        }
    }
}
