//! Continues moves that an election or a restart has interrupted.
//!
//! A *move* adds a replica of a shard as a learner, copies the data to it, and then makes it a voter, usually in place of
//! another one. During that last step, Raft's membership is *joint*: it contains both the old and the new voters.
//!
//! The rules that begin a move can't be relied on to choose the same move again: most of them wait while a node is down,
//! and none knows which move an operator has chosen. A copy that is almost complete would then be discarded. So the driver
//! stores each move before it begins, and this module continues the stored move.
//!
//! The *receiver* is the node that gets the new replica. While it is down, the move waits, and only a *repair* of the shard
//! can begin: a change that restores its redundancy.

use serde::{Deserialize, Serialize};

use super::cluster::{ClusterLoad, why_replace};
use super::replicas::{REDUNDANCY_RULES, ReplicaChange, next_repair};
use super::{ClusterView, PlacementPolicy, PlacementReason, PlacementShard};
use crate::tuning::{MIN_MOVE_WAIT_MS, MOVE_WAIT_MS_PER_MIB};
use kvorum_types::NodeId;

/// A change that adds a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlannedMove {
    pub add: NodeId,
    pub remove: Option<NodeId>,
}

/// Returns whether the last move of a shard has begun, and has been neither completed nor given up.
pub fn is_move_unfinished(
    view: &ClusterView,
    policy: &PlacementPolicy,
    shard: &PlacementShard,
) -> bool {
    let Some(PlannedMove { add, .. }) = shard.last_move else {
        return false;
    };
    if shard.is_joint {
        return true;
    }
    let Some(receiver) = view.nodes.iter().find(|node| node.id == add) else {
        return false;
    };
    let wait_ms = MIN_MOVE_WAIT_MS + MOVE_WAIT_MS_PER_MIB * (shard.replica_bytes() >> 20);
    shard.learners.contains(&add)
        && shard.failed.is_none_or(|failed| failed.add != Some(add))
        && why_replace(receiver, policy).is_none()
        && receiver.down_ms.is_none_or(|down_ms| down_ms <= wait_ms)
}

/// Returns the repair that goes ahead of an unfinished move, because the move waits for its receiver. A repair of the
/// replica that the move itself replaces doesn't count: it would only repeat the copy on another node.
pub(super) fn preempting_repair(
    cluster: &ClusterLoad<'_>,
    shard: &PlacementShard,
) -> Option<ReplicaChange> {
    let waiting = shard.last_move?;
    if shard.is_joint || cluster.is_alive(waiting.add) {
        return None;
    }
    REDUNDANCY_RULES
        .iter()
        .filter_map(|rule| rule(cluster, shard))
        .find(|repair| repair.remove != waiting.remove)
}

/// Returns the rest of an unfinished move, or `None` while its receiver is down.
pub(super) fn continuation(
    cluster: &ClusterLoad<'_>,
    shard: &PlacementShard,
) -> Option<ReplicaChange> {
    let PlannedMove { add, remove } = shard.last_move?;
    let reason = PlacementReason::InterruptedChange;

    // The voters are already being exchanged. A change that adds and removes nothing only leaves the joint membership.
    if shard.is_joint {
        return Some(ReplicaChange {
            add: None,
            remove: None,
            reason,
        });
    }
    if !cluster.is_alive(add) {
        return None;
    }

    // Another replica may have failed since the move began. If its repair would choose the same receiver, let the copy
    // replace the failed replica instead of the planned one.
    if cluster.policy.max_moves > 0
        && let Some(repair) = next_repair(cluster, shard)
        && repair.add == Some(add)
    {
        return Some(repair);
    }
    Some(ReplicaChange {
        add: Some(add),
        remove: remove.filter(|node| shard.voters.contains(node)),
        reason,
    })
}
