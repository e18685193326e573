//! Applies the placement rules in order of urgency, and limits the number of decisions.
//!
//! Each set of shards in this list is a subset of the previous one:
//!
//! - `Planner::shards` can get a decision: they have a working leader, and no change is running or has just failed.
//! - *Free* shards also have no decision in this plan yet, and are not in joint consensus. Their leaders can move.
//! - *Stable* shards also have no learners. They can be split and merged.
//!
//! A *move* replaces a replica. It is *unfinished* if it was interrupted, and a later plan must continue it. A *slice* is a
//! part that is split off a shard so that it can move, when no whole shard can. To *align* two neighbours is to bring
//! their replicas to the same nodes, which their merge requires.
//!
//! The *weight* of a replica is its size, except that all small shards count the same. The *gap* between two nodes is
//! the difference between the total weights of their replicas. A shard is *stalled* if it has had no leader for much
//! longer than an election takes.

use std::cmp::Reverse;

use super::boundaries::{self, Merge};
use super::cluster::{ClusterLoad, majority};
use super::leaders;
use super::moves::{continuation, is_move_unfinished, preempting_repair};
use super::replicas::{RULES, ReplicaChange, even_out, share_load};
use super::{
    ClusterView, OperatorState, PlacementAction, PlacementDecision, PlacementPolicy,
    PlacementReason, PlacementShard,
};
use crate::tuning::{MAX_SPLITS, MAX_TRANSFERS};
use kvorum_types::limits::MAX_SHARDS;
use kvorum_types::{NodeId, ShardId};

/// Decides which replicas and leaders should move, and which shards should be split or merged. The most urgent
/// decisions come first. The result contains at most one decision for each shard, and depends only on the
/// arguments.
///
/// A shard gets no decision while its replicas change, shortly after a change has failed, or while it has no
/// leader or no live majority.
pub fn plan(view: &ClusterView, policy: &PlacementPolicy) -> Vec<PlacementDecision> {
    let mut planner = Planner::new(view, policy);
    planner.change_replicas();
    planner.relieve_leaders();
    planner.split_shards(view);

    // The remaining steps only optimize the cluster, so a pause skips them.
    if planner.is_paused() {
        return planner.decisions;
    }

    let mut merge = None;
    if planner.cluster.knows_sizes {
        merge = boundaries::next_merge(&planner.cluster, view, &planner.stable_shards());
    }

    // An urgent merge precedes balancing, which could otherwise reverse its alignment. Any other merge waits until
    // there is nothing else to do.
    if let Some(merge) = &merge
        && merge.is_urgent
        && planner.is_idle(view)
    {
        planner.merge(merge);
        return planner.decisions;
    }
    planner.balance_replicas();
    planner.gather_leaders();
    planner.split_slice(view);
    if view.is_settled {
        planner.balance_leaders();
        planner.balance_load(view);
        planner.share_load(view);
    }
    if let Some(merge) = merge
        && planner.is_idle(view)
    {
        planner.merge(&merge);
    }
    planner.decisions
}

/// Like [`plan`], for an operator who wants to balance the cluster now. Moves replicas and leaders even if
/// automatic changes are paused, or if the driver has just started. Doesn't split or merge shards.
pub fn plan_rebalance(view: &ClusterView, policy: &PlacementPolicy) -> Vec<PlacementDecision> {
    let policy = PlacementPolicy {
        max_moves: policy.max_moves.max(1),
        ..*policy
    };
    let mut planner = Planner::new(view, &policy);
    planner.change_replicas();
    planner.balance_replicas();
    planner.relieve_leaders();
    planner.gather_leaders();
    planner.balance_leaders();
    planner.balance_load(view);
    planner.decisions
}

struct Planner<'a> {
    cluster: ClusterLoad<'a>,
    /// The shards that can get a decision. Shards that tolerate the fewest failures come first.
    shards: Vec<&'a PlacementShard>,
    /// The shards with an unfinished move. Only a repair can change their replicas in another way.
    moving: Vec<ShardId>,
    /// The number of shards whose replicas are being changed, or will be changed by `decisions`.
    changes: usize,
    max_changes: usize,
    /// The number of leadership transfers in `decisions`.
    transfers: usize,
    decisions: Vec<PlacementDecision>,
}

impl<'a> Planner<'a> {
    fn new(view: &'a ClusterView, policy: &'a PlacementPolicy) -> Self {
        let cluster = ClusterLoad::new(view, policy);
        let mut shards: Vec<&PlacementShard> = view
            .shards
            .iter()
            .filter(|shard| can_get_decision(&cluster, shard))
            .collect();
        shards.sort_by_key(|shard| (tolerated_failures(&cluster, shard), shard.id));

        let moving = view
            .shards
            .iter()
            .filter(|shard| is_move_unfinished(view, policy, shard));
        Self {
            shards,
            moving: moving.map(|shard| shard.id).collect(),
            changes: view
                .shards
                .iter()
                .filter(|shard| shard.is_changing && !shard.is_splitting)
                .count(),
            max_changes: policy.max_moves as usize,
            transfers: 0,
            decisions: Vec::new(),
            cluster,
        }
    }

    /// Returns whether an operator has paused the automatic changes, by setting `max_moves` to 0.
    fn is_paused(&self) -> bool {
        self.max_changes == 0
    }

    /// Continues or preempts the unfinished moves, and then applies the [`RULES`] to the other shards.
    fn change_replicas(&mut self) {
        let (interrupted, others): (Vec<&PlacementShard>, Vec<_>) = self
            .shards
            .iter()
            .partition(|shard| self.moving.contains(&shard.id));
        for shard in interrupted {
            // Pausing the driver doesn't stop the moves that have begun.
            if self.changes < self.max_changes.max(1)
                && let Some(change) = continuation(&self.cluster, shard)
                && self.is_possible(shard, &change)
            {
                self.change(shard, &change);
            }
            if self.changes < self.max_changes
                && let Some(repair) = preempting_repair(&self.cluster, shard)
                && self.is_possible(shard, &repair)
            {
                self.change(shard, &repair);
            }
        }

        for rule in RULES {
            for shard in &others {
                if self.changes >= self.max_changes {
                    return;
                }
                let change =
                    rule(&self.cluster, shard).filter(|change| self.is_possible(shard, change));
                if let Some(change) = change {
                    self.change(shard, &change);
                }
            }
        }
    }

    /// Splits the busiest shards first, and then the largest.
    fn split_shards(&mut self, view: &ClusterView) {
        let mut shards = self.stable_shards();
        let mut splits = boundaries::load_splits(&self.cluster, view, &shards);
        shards.retain(|shard| splits.iter().all(|split| split.shard != shard.id));
        shards.sort_by_key(|shard| (Reverse(shard.bytes), shard.id));
        splits.extend(
            shards
                .iter()
                .filter_map(|shard| boundaries::size_split(&self.cluster, shard)),
        );

        // Limit the number of concurrent splits, and of all shards.
        let running = view
            .shards
            .iter()
            .filter(|shard| shard.is_splitting)
            .count();
        let room = MAX_SHARDS.saturating_sub(view.shards.len());
        let allowed = if self.is_paused() {
            0
        } else {
            MAX_SPLITS.min(room).saturating_sub(running)
        };
        splits.truncate(allowed);

        // The sizes of the new shards are unknown, so the rest of this plan must neither merge nor balance by size.
        if !splits.is_empty() {
            self.cluster.knows_sizes = false;
        }
        self.decisions.extend(splits);
    }

    /// Splits off a slice if nothing else can move.
    ///
    /// This waits until every shard that is not stalled can get a decision. A shard that is left out, for example because
    /// its move has just failed, may be an earlier slice that still has to move. Another slice would then be needless.
    fn split_slice(&mut self, view: &ClusterView) {
        let running = view.shards.iter().filter(|shard| !shard.is_stalled).count();
        let is_none_left_out = self.shards.len() == running;
        if self.is_idle(view) && is_none_left_out && view.shards.len() < MAX_SHARDS {
            self.decisions.extend(boundaries::slice(
                &self.cluster,
                view,
                &self.stable_shards(),
            ));
        }
    }

    /// Plans the next step of a merge, as soon as the load of both shards is known.
    fn merge(&mut self, merge: &Merge<'_>) {
        let Merge {
            left,
            right,
            alignment,
            ..
        } = *merge;
        if left.requests_per_s.is_none() || right.requests_per_s.is_none() {
            return;
        }
        if let Some((shard, change)) = alignment {
            self.change(shard, &change);
        } else {
            let reason = match boundaries::costly_crossing(left, right) {
                Some(percent) => PlacementReason::CrossingTransactions { percent },
                None => PlacementReason::UnneededBoundary {
                    bytes: left.bytes + right.bytes,
                },
            };
            self.decide(right.id, PlacementAction::Merge { into: left.id }, reason);
        }
    }

    /// Gives an idle node a replica of the smallest loaded shard. Waits until all loads are known.
    fn share_load(&mut self, view: &ClusterView) {
        if !self.is_idle(view) || view.shards.iter().any(PlacementShard::awaits_load) {
            return;
        }
        let mut loaded = self.stable_shards();
        loaded.retain(|shard| shard.is_loaded());
        loaded.sort_by_key(|shard| shard.bytes);
        for shard in &loaded {
            if let Some(change) = share_load(&self.cluster, shard, &loaded) {
                self.change(shard, &change);
                return;
            }
        }
    }

    /// Moves replicas from nodes with much data to nodes with little. Waits until all other changes are
    /// complete, because the data on each node is only then known. Otherwise, replicas could move back and forth.
    fn balance_replicas(&mut self) {
        if self.changes > 0 || !self.moving.is_empty() || !self.cluster.knows_sizes {
            return;
        }
        while self.changes < self.max_changes
            && let Some((shard, change)) = self.best_balancing_move()
        {
            self.change(shard, &change);
        }
    }

    /// Returns the move for the largest gap between two nodes. Prefers one that needs no transfer of the leadership, then
    /// one that leaves the smallest gap, and then the smallest shard.
    fn best_balancing_move(&self) -> Option<(&'a PlacementShard, ReplicaChange)> {
        let cluster = &self.cluster;
        let least_weight = cluster
            .available()
            .map(|id| cluster.weight(id))
            .min()
            .unwrap_or(0);

        let mut moves = Vec::new();
        for &shard in &self.shards {
            // This check is much cheaper than the search for a target.
            let may_leave = |id: &NodeId| {
                let gap_bytes = cluster.weight(*id).saturating_sub(least_weight);
                cluster.sizes.is_worth_moving(shard, gap_bytes)
            };
            if shard.voters.iter().any(may_leave)
                && let Some(balancing) = even_out(cluster, shard)
                && self.is_possible(shard, &balancing.change)
            {
                moves.push((shard, balancing));
            }
        }

        let (shard, best) = moves.into_iter().min_by_key(|(shard, balancing)| {
            let moves_leader = balancing.change.remove == shard.leader;
            // One node loses the shard's weight and the other gains it, so the gap changes by twice that weight.
            let gap_after = balancing
                .gap_bytes
                .abs_diff(2 * cluster.sizes.weight(shard));
            (
                Reverse(balancing.gap_bytes),
                moves_leader,
                gap_after,
                shard.bytes,
                shard.id,
            )
        })?;
        Some((shard, best.change))
    }

    /// Transfers leaderships away from nodes that are not active, and from replicas with wrong data.
    fn relieve_leaders(&mut self) {
        for shard in self.free_shards() {
            let Some(leader) = shard.leader else { continue };
            let reason = match self.cluster.state(leader) {
                _ if shard.diverged.contains(&leader) => {
                    Some(PlacementReason::ReplicaDiverged { node: leader })
                }
                Some(OperatorState::Draining) => {
                    Some(PlacementReason::NodeDraining { node: leader })
                }
                _ => self.cluster.why_replace(leader),
            };
            if let Some(reason) = reason
                && let Some(to) = self
                    .cluster
                    .best_leader(shard)
                    .filter(|to| self.cluster.is_available(*to))
            {
                self.transfer(shard, to, reason);
            }
        }
    }

    /// Moves leaders close to the timestamp oracle. Waits while replicas change, because a change may need its leader
    /// elsewhere.
    fn gather_leaders(&mut self) {
        if self.changes > 0 || !self.cluster.proximity.attracts_leaders {
            return;
        }
        for shard in self.free_shards() {
            if let Some((to, reason)) = leaders::near_oracle(&self.cluster, shard) {
                self.transfer(shard, to, reason);
            }
        }
    }

    fn balance_leaders(&mut self) {
        while let Some(chain) = leaders::balance(&self.cluster, &self.free_shards()) {
            if self.transfers + chain.transfers.len() > MAX_TRANSFERS {
                return;
            }
            for (shard, to) in chain.transfers {
                self.transfer(shard, to, chain.reason);
            }
        }
    }

    /// Balances the requests that the leaders receive. Waits until all other changes are complete.
    fn balance_load(&mut self, view: &ClusterView) {
        if !self.is_idle(view) {
            return;
        }
        let shards = self.free_shards();
        let Some(chain) = leaders::balance_load(&self.cluster, &view.shards, &shards) else {
            return;
        };
        for (shard, to) in chain.transfers {
            self.transfer(shard, to, chain.reason);
        }
    }

    /// Returns whether no shard is being changed, and nothing has been planned.
    fn is_idle(&self, view: &ClusterView) -> bool {
        self.decisions.is_empty()
            && self.moving.is_empty()
            && view.shards.iter().all(|shard| !shard.is_changing)
    }

    fn decide(&mut self, shard: ShardId, action: PlacementAction, reason: PlacementReason) {
        self.decisions.push(PlacementDecision {
            shard,
            action,
            reason,
        });
    }

    /// Returns the shards that have no decision yet, and are not in joint consensus.
    fn free_shards(&self) -> Vec<&'a PlacementShard> {
        self.shards
            .iter()
            .copied()
            .filter(|shard| self.is_undecided(shard) && !shard.is_joint)
            .collect()
    }

    /// Returns the free shards without learners. Only these can be split and merged.
    fn stable_shards(&self) -> Vec<&'a PlacementShard> {
        self.free_shards()
            .into_iter()
            .filter(|shard| shard.learners.is_empty())
            .collect()
    }

    fn is_undecided(&self, shard: &PlacementShard) -> bool {
        self.decisions
            .iter()
            .all(|decision| decision.shard != shard.id)
    }

    /// Returns whether the change can begin now: the shard has no other decision, a majority of the new
    /// voters is alive, and the limit of leadership transfers is not exceeded. As in `can_get_decision`, the majority
    /// is not checked in joint consensus, where the old and the new voters each have their own.
    fn is_possible(&self, shard: &PlacementShard, change: &ReplicaChange) -> bool {
        let staying = shard
            .voters
            .iter()
            .copied()
            .filter(|id| Some(*id) != change.remove);
        let voters: Vec<NodeId> = staying.chain(change.add).collect();
        let alive = count_alive(&self.cluster, &voters);
        self.is_undecided(shard)
            && (shard.is_joint || alive >= majority(voters.len()))
            && (self.transfers < MAX_TRANSFERS || !needs_transfer(shard, change))
    }

    /// Plans a change of replicas. If the change removes the leader, only plans the transfer of the
    /// leadership. The next plan then contains the change.
    fn change(&mut self, shard: &PlacementShard, change: &ReplicaChange) {
        let ReplicaChange {
            add,
            remove,
            reason,
        } = *change;
        self.changes += 1;
        self.cluster.change_replicas(shard, add, remove);
        if !needs_transfer(shard, change) {
            self.decide(
                shard.id,
                PlacementAction::ChangeReplicas { add, remove },
                reason,
            );
        } else if let Some(to) = self.cluster.best_leader(shard) {
            self.transfer(shard, to, reason);
        }
    }

    fn transfer(&mut self, shard: &PlacementShard, to: NodeId, reason: PlacementReason) {
        if self.transfers < MAX_TRANSFERS {
            self.transfers += 1;
            self.cluster.transfer_leader(shard, to);
            self.decide(shard.id, PlacementAction::TransferLeader { to }, reason);
        }
    }
}

/// Returns whether a shard belongs in `Planner::shards`.
fn can_get_decision(cluster: &ClusterLoad<'_>, shard: &PlacementShard) -> bool {
    let has_just_failed = shard.failed.is_some_and(|failed| failed.is_recent);
    if shard.is_changing || has_just_failed {
        return false;
    }
    let has_working_leader = shard.leader.is_some_and(|leader| cluster.replies(leader));
    if !has_working_leader {
        return false;
    }

    // In joint consensus, the leader needs a majority of the old voters and a majority of the new voters. Together,
    // these can be fewer nodes than a majority of all voters, so don't require that.
    shard.is_joint || count_alive(cluster, &shard.voters) >= majority(shard.voters.len())
}

/// Returns how many more voters can fail before a shard loses its majority.
fn tolerated_failures(cluster: &ClusterLoad<'_>, shard: &PlacementShard) -> usize {
    count_alive(cluster, &shard.voters).saturating_sub(majority(shard.voters.len()))
}

fn count_alive<'n>(
    cluster: &ClusterLoad<'_>,
    nodes: impl IntoIterator<Item = &'n NodeId>,
) -> usize {
    nodes
        .into_iter()
        .filter(|id| cluster.is_alive(**id))
        .count()
}

/// Returns whether the leadership must be transferred before the change. If the leader is the only voter,
/// this is impossible: the change must first add the new replica.
fn needs_transfer(shard: &PlacementShard, change: &ReplicaChange) -> bool {
    change.remove.is_some() && change.remove == shard.leader && shard.voters.len() > 1
}
