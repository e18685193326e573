//! The rules for changes of a shard's replicas.
//!
//! Each rule examines one shard, and returns a change if the shard needs one. The planner applies the rules
//! by urgency, and limits the number of changes.
//!
//! The rules compare nodes in two ways:
//!
//! - The *weight* of a node measures its data. It is the total size of its shards, where each small shard counts with
//!   the same minimum size.
//! - A shard is [*loaded*](PlacementShard::is_loaded) if it has a high CPU load or many reads, whatever its size.
//!
//! A node is *available* if it replies and is active, so that it can receive replicas and leaderships.

use std::cmp::Reverse;

use super::cluster::{ClusterLoad, majority};
use super::{PlacementReason, PlacementShard};
use crate::tuning::{DISK_BALANCE_PERCENT, DISK_RELIEVE_PERCENT};
use kvorum_types::NodeId;

/// A change of a shard's replicas. If both `add` and `remove` are `None`, it completes an interrupted change.
#[derive(Clone, Copy)]
pub(super) struct ReplicaChange {
    pub(super) add: Option<NodeId>,
    pub(super) remove: Option<NodeId>,
    pub(super) reason: PlacementReason,
}

/// A move from a node with much data to one with little.
pub(super) struct BalancingMove {
    pub(super) change: ReplicaChange,
    /// The difference between the weights of the two nodes.
    pub(super) gap_bytes: u64,
}

type ReplicaRule = fn(&ClusterLoad<'_>, &PlacementShard) -> Option<ReplicaChange>;

/// The rules, most urgent first. The planner applies each of them to all shards. [`even_out`] is not
/// included, because the planner applies it only when there are no other changes.
pub(super) const RULES: [ReplicaRule; 10] = [
    complete_interrupted,
    replace_lost,
    replace_diverged,
    replace_crowded,
    replace_down,
    replace_decommissioning,
    add_missing,
    remove_surplus,
    spread_over_zones,
    relieve_disks,
];

/// Those of the [`RULES`] that give a shard back a working replica.
pub(super) const REDUNDANCY_RULES: [ReplicaRule; 5] = [
    replace_lost,
    replace_diverged,
    replace_crowded,
    replace_down,
    add_missing,
];

/// Returns the change that a shard needs apart from an interrupted one.
pub(super) fn next_repair(
    cluster: &ClusterLoad<'_>,
    shard: &PlacementShard,
) -> Option<ReplicaChange> {
    RULES[1..].iter().find_map(|rule| rule(cluster, shard))
}

/// Completes an interrupted change that [`moves`](super::moves) doesn't continue.
///
/// The interrupted change may have left a learner. If the shard needs a new replica on the learner's node,
/// the learner becomes a voter. Otherwise, it is removed.
fn complete_interrupted(
    cluster: &ClusterLoad<'_>,
    shard: &PlacementShard,
) -> Option<ReplicaChange> {
    if shard.is_joint {
        return Some(ReplicaChange {
            add: None,
            remove: None,
            reason: PlacementReason::InterruptedChange,
        });
    }
    let learner = *shard.learners.first()?;
    let next = next_repair(cluster, shard)
        .or_else(|| even_out(cluster, shard).map(|balancing| balancing.change));
    if let Some(change) = next
        && let Some(add) = change.add
        && shard.learners.contains(&add)
    {
        return Some(change);
    }
    Some(ReplicaChange {
        add: None,
        remove: Some(learner),
        reason: PlacementReason::UnneededLearner { node: learner },
    })
}

fn replace_lost(cluster: &ClusterLoad<'_>, shard: &PlacementShard) -> Option<ReplicaChange> {
    replace(cluster, shard, |reason| {
        matches!(
            reason,
            PlacementReason::NodeLost { .. } | PlacementReason::NodeNotRegistered { .. }
        )
    })
}

/// Replaces a replica that differs from the others. If there is no other node for the new replica, only
/// removes the old one. [`add_missing`] then adds a new replica on the same node.
fn replace_diverged(cluster: &ClusterLoad<'_>, shard: &PlacementShard) -> Option<ReplicaChange> {
    let diverged = shard
        .voters
        .iter()
        .copied()
        .filter(|id| shard.diverged.contains(id));
    // Replace the leader's replica last, because this requires a transfer of the leadership.
    let node = diverged.min_by_key(|id| (shard.leader == Some(*id), *id))?;
    let reason = PlacementReason::ReplicaDiverged { node };
    let add = cluster.best_candidate(shard, Some(node));
    if shard.voters.len() <= 1 {
        return None;
    }
    Some(ReplicaChange {
        add,
        remove: Some(node),
        reason,
    })
}

/// Like [`replace_diverged`], for a *crowded* replica: one that needs a snapshot, but whose node has space for the
/// snapshot only after the outdated replica has been removed.
fn replace_crowded(cluster: &ClusterLoad<'_>, shard: &PlacementShard) -> Option<ReplicaChange> {
    let node = shard
        .voters
        .iter()
        .copied()
        .find(|id| shard.crowded.contains(id) && shard.leader != Some(*id))?;
    let add = cluster.best_candidate(shard, Some(node));
    Some(ReplicaChange {
        add,
        remove: Some(node),
        reason: PlacementReason::ReplicaCrowded { node },
    })
}

fn replace_down(cluster: &ClusterLoad<'_>, shard: &PlacementShard) -> Option<ReplicaChange> {
    replace(cluster, shard, |reason| {
        matches!(reason, PlacementReason::NodeDown { .. })
    })
}

fn replace_decommissioning(
    cluster: &ClusterLoad<'_>,
    shard: &PlacementShard,
) -> Option<ReplicaChange> {
    replace(cluster, shard, is_decommissioning)
}

fn is_decommissioning(reason: &PlacementReason) -> bool {
    matches!(reason, PlacementReason::NodeDecommissioning { .. })
}

/// Replaces a voter whose node can't keep it, if `is_due` accepts the reason.
fn replace(
    cluster: &ClusterLoad<'_>,
    shard: &PlacementShard,
    is_due: fn(&PlacementReason) -> bool,
) -> Option<ReplicaChange> {
    let due = shard
        .voters
        .iter()
        .filter_map(|id| Some((*id, cluster.why_replace(*id).filter(is_due)?)));
    // Replace the leader's replica last, because this requires a transfer of the leadership.
    let (node, reason) = due.min_by_key(|(id, _)| (shard.leader == Some(*id), *id))?;
    let removal = ReplicaChange {
        add: None,
        remove: Some(node),
        reason,
    };
    if shard.voters.len() > cluster.wanted_replicas() {
        return Some(removal);
    }
    if let Some(add) = cluster.best_candidate(shard, Some(node)) {
        return Some(ReplicaChange {
            add: Some(add),
            ..removal
        });
    }

    // No node can take the replica over. Remove it anyway if the shard is no worse off without it.
    let is_better = if is_decommissioning(&reason) {
        cluster.needed_replicas(shard) < shard.voters.len()
    } else {
        is_better_without_dead(cluster, shard)
    };
    is_better.then_some(removal)
}

/// Returns whether the shard would need fewer live nodes if its dead voters were removed without
/// replacements.
///
/// For example, a shard with five voters needs three live nodes. If two of the voters are dead and removed,
/// the shard needs only two of the other three. A shard with three voters needs two live nodes. If one of the
/// voters is dead and removed, the shard still needs two. The dead voter therefore stays: if the node
/// returns, the shard has three replicas again.
fn is_better_without_dead(cluster: &ClusterLoad<'_>, shard: &PlacementShard) -> bool {
    let is_dead = |id: &&NodeId| {
        cluster
            .why_replace(**id)
            .is_some_and(|reason| !is_decommissioning(&reason))
    };
    let dead = shard.voters.iter().filter(is_dead).count();
    majority(shard.voters.len() - dead) < majority(shard.voters.len())
}

/// Adds a replica if there are too few.
///
/// If there are not enough nodes for all replicas, the shard gets the largest odd number that is possible.
/// One more replica would not help. For example, four voters tolerate no more failures than three.
fn add_missing(cluster: &ClusterLoad<'_>, shard: &PlacementShard) -> Option<ReplicaChange> {
    let actual = shard.voters.len();
    if actual >= cluster.wanted_replicas() {
        return None;
    }
    let wanted = super::redundancy::wanted_replicas(
        cluster.wanted_replicas(),
        cluster.usable_nodes(shard).count(),
    );
    if actual >= wanted {
        return None;
    }
    let add = cluster.best_candidate(shard, None)?;
    let reason = PlacementReason::ReplicaCount { actual, wanted };
    Some(ReplicaChange {
        add: Some(add),
        remove: None,
        reason,
    })
}

/// How much a voter is worth keeping. The fields are compared in their order, and `false` is less than `true`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct KeepPriority {
    is_alive: bool,
    is_leader: bool,
    is_alone_in_zone: bool,
    /// A node with more data is the better one to lose a replica.
    weight: Reverse<u64>,
    store_bytes: Reverse<u64>,
    node: NodeId,
}

/// Removes a replica if there are too many: the one with the lowest [`KeepPriority`].
fn remove_surplus(cluster: &ClusterLoad<'_>, shard: &PlacementShard) -> Option<ReplicaChange> {
    let actual = shard.voters.len();
    let wanted = cluster.wanted_replicas();
    if actual <= wanted {
        return None;
    }
    let priority = |&node: &NodeId| KeepPriority {
        is_alive: cluster.is_alive(node),
        is_leader: shard.leader == Some(node),
        is_alone_in_zone: cluster.voter_in_same_zone(node, shard, None).is_none(),
        weight: Reverse(cluster.weight(node)),
        store_bytes: Reverse(cluster.store_bytes(node)),
        node,
    };
    let remove = shard.voters.iter().copied().min_by_key(priority);
    Some(ReplicaChange {
        add: None,
        remove,
        reason: PlacementReason::ReplicaCount { actual, wanted },
    })
}

/// Moves one of two replicas in the same zone to a zone without a replica.
fn spread_over_zones(cluster: &ClusterLoad<'_>, shard: &PlacementShard) -> Option<ReplicaChange> {
    let pairs = movable_voters(cluster, shard)
        .filter_map(|id| Some((id, cluster.voter_in_same_zone(id, shard, None)?)));
    // Prefer a follower, and then the node with the most data.
    let (node, other) = pairs
        .min_by_key(|(id, _)| (shard.leader == Some(*id), Reverse(cluster.weight(*id)), *id))?;
    let add = cluster.best_candidate(shard, Some(node))?;
    let is_new_zone = cluster.voter_in_same_zone(add, shard, Some(node)).is_none();
    if !is_new_zone {
        return None;
    }
    let reason = PlacementReason::SharedZone { node, other };
    Some(ReplicaChange {
        add: Some(add),
        remove: Some(node),
        reason,
    })
}

/// Moves a replica away from a node whose disk is almost full.
fn relieve_disks(cluster: &ClusterLoad<'_>, shard: &PlacementShard) -> Option<ReplicaChange> {
    let is_almost_full =
        |id: &NodeId| shard.replica_bytes() > 0 && cluster.disk_percent(*id) > DISK_RELIEVE_PERCENT;
    for node in movable_voters(cluster, shard).filter(is_almost_full) {
        // A node frees the space of a removed replica only after some time. Without `stays_fuller`, the node would
        // lose all of its replicas in the meantime.
        if let Some(to) = balancing_target(cluster, shard, node)
            && cluster.stays_fuller(node, to, shard)
        {
            let percent = cluster.disk_percent(node);
            return Some(ReplicaChange {
                add: Some(to),
                remove: Some(node),
                reason: PlacementReason::DiskAlmostFull { node, percent },
            });
        }
    }
    None
}

/// Returns the best target for an optional move of the replica on `from`. Skips nodes that would exceed
/// [`DISK_BALANCE_PERCENT`].
///
/// The move never increases the number of replicas that share a zone, so [`spread_over_zones`] never reverses
/// it.
fn balancing_target(
    cluster: &ClusterLoad<'_>,
    shard: &PlacementShard,
    from: NodeId,
) -> Option<NodeId> {
    let to = cluster.best_candidate_below(DISK_BALANCE_PERCENT, shard, Some(from))?;
    keeps_zones(cluster, shard, from, to).then_some(to)
}

/// Returns whether a move doesn't reduce the number of zones that have a voter. This is so if the replica moves to a
/// zone without another voter, or if another voter stays in the zone that it leaves.
fn keeps_zones(
    cluster: &ClusterLoad<'_>,
    shard: &PlacementShard,
    from: NodeId,
    to: NodeId,
) -> bool {
    cluster.voter_in_same_zone(to, shard, Some(from)).is_none()
        || cluster.voter_in_same_zone(from, shard, None).is_some()
}

/// Moves a replica to a node with much less data.
/// A small shard moves only to a node that has at least two replicas fewer.
pub(super) fn even_out(cluster: &ClusterLoad<'_>, shard: &PlacementShard) -> Option<BalancingMove> {
    let moves =
        movable_voters(cluster, shard).filter_map(|from| balancing_move(cluster, shard, from));
    // Prefer the largest gap, and then a follower.
    moves.min_by_key(|balancing| {
        let moves_leader = balancing.change.remove == shard.leader;
        (Reverse(balancing.gap_bytes), moves_leader)
    })
}

/// Returns the move of the replica on `from`, if it would improve the balance enough.
fn balancing_move(
    cluster: &ClusterLoad<'_>,
    shard: &PlacementShard,
    from: NodeId,
) -> Option<BalancingMove> {
    let to = balancing_target(cluster, shard, from)?;
    let from_bytes = cluster.weight(from);
    let to_bytes = cluster.other_weight(to, shard);
    let gap_bytes = from_bytes.saturating_sub(to_bytes);

    // Don't move a node's only loaded replica to a node that already has one. The first node would then be idle, and
    // `share_load` would move a loaded replica back to it.
    let gathers_load =
        shard.is_loaded() && cluster.loaded_replicas(from) == 1 && cluster.loaded_replicas(to) > 0;
    if gathers_load || !cluster.sizes.is_worth_moving(shard, gap_bytes) {
        return None;
    }

    let from_replicas = cluster.replicas(from);
    let to_replicas = cluster.other_replicas(to, shard);
    let reason = if shard.bytes > cluster.sizes.resolution_bytes {
        PlacementReason::UnevenData {
            from,
            from_bytes,
            to,
            to_bytes,
        }
    } else if from_replicas >= to_replicas + 2 {
        PlacementReason::UnevenReplicas {
            from,
            from_replicas,
            to,
            to_replicas,
        }
    } else {
        return None;
    };
    let change = ReplicaChange {
        add: Some(to),
        remove: Some(from),
        reason,
    };
    Some(BalancingMove { change, gap_bytes })
}

/// Moves a replica of a loaded shard to a node that has no loaded replicas. Does so only if the shard's leader also leads
/// another shard in `loaded`. This rule is needed because [`even_out`] compares only data, and loaded shards can be small.
pub(super) fn share_load(
    cluster: &ClusterLoad<'_>,
    shard: &PlacementShard,
    loaded: &[&PlacementShard],
) -> Option<ReplicaChange> {
    let leader = shard.leader?;
    let leads_another = loaded
        .iter()
        .any(|other| other.id != shard.id && other.leader == shard.leader);
    if !leads_another {
        return None;
    }

    let is_idle = |id: &NodeId| cluster.loaded_replicas(*id) == 0 && cluster.accepts(*id, shard);
    let targets: Vec<NodeId> = cluster.available().filter(is_idle).collect();
    // A new leader would have to measure the load again, so the leader's replica stays.
    let can_leave =
        |id| (id != leader || shard.voters.len() == 1) && cluster.loaded_replicas(id) > 1;
    let (from, to) = best_move(cluster, shard, can_leave, &targets)?;
    Some(ReplicaChange {
        add: Some(to),
        remove: Some(from),
        reason: PlacementReason::IdleNode { leader, to },
    })
}

/// Prepares a merge, which needs the replicas of both shards on the same nodes. Moves one replica of `shard` to a node
/// that has only `neighbour`. Does nothing unless all such nodes accept the shard, and all its voters are available.
pub(super) fn align(
    cluster: &ClusterLoad<'_>,
    shard: &PlacementShard,
    neighbour: &PlacementShard,
) -> Option<ReplicaChange> {
    let targets: Vec<NodeId> = neighbour
        .voters
        .iter()
        .copied()
        .filter(|id| !shard.voters.contains(id))
        .collect();
    let is_possible = targets.iter().all(|id| cluster.accepts(*id, shard))
        && shard.voters.iter().all(|id| cluster.is_available(*id));
    if !is_possible {
        return None;
    }

    let (from, to) = best_move(
        cluster,
        shard,
        |id| !neighbour.voters.contains(&id),
        &targets,
    )?;
    let reason = PlacementReason::Alignment {
        neighbour: neighbour.id,
    };
    Some(ReplicaChange {
        add: Some(to),
        remove: Some(from),
        reason,
    })
}

/// Returns a voter that can leave, and the target that replaces it. Prefers to move a follower, then the voter whose node
/// has the most data, and then chooses the target with the least data.
fn best_move(
    cluster: &ClusterLoad<'_>,
    shard: &PlacementShard,
    can_leave: impl Fn(NodeId) -> bool,
    targets: &[NodeId],
) -> Option<(NodeId, NodeId)> {
    movable_voters(cluster, shard)
        .filter(|from| can_leave(*from))
        .flat_map(|from| targets.iter().map(move |to| (from, *to)))
        .filter(|&(from, to)| keeps_zones(cluster, shard, from, to))
        .min_by_key(|&(from, to)| {
            (
                shard.leader == Some(from),
                Reverse(cluster.weight(from)),
                cluster.weight(to),
            )
        })
}

/// Returns the voters that can move to a better node. Only voters on active nodes can move. If any voter is
/// down, none can move, because the shard already tolerates fewer failures.
///
/// Before the leader's replica moves, another voter must become the leader. This voter must be on an active
/// node, because draining nodes receive no leaderships. If there is no such voter, the leader's replica can't
/// move, unless it is the shard's only voter.
fn movable_voters(
    cluster: &ClusterLoad<'_>,
    shard: &PlacementShard,
) -> impl Iterator<Item = NodeId> {
    let all_alive = shard.voters.iter().all(|id| cluster.is_alive(*id));
    let has_successor = cluster
        .best_leader(shard)
        .is_none_or(|id| cluster.is_available(id));
    let can_move = move |id: &NodeId| all_alive && (has_successor || shard.leader != Some(*id));
    shard
        .voters
        .iter()
        .copied()
        .filter(|id| cluster.is_available(*id))
        .filter(can_move)
}
