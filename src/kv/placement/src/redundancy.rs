//! Compares the replicas that serve requests with those that should exist.
//!
//! The result decides whether a node reports that it is ready. An orchestrator such as Kubernetes stops a node for a
//! rolling restart only when all nodes are ready. So while a shard lacks a replica, some node must not be ready:
//!
//! - If a voter is down or behind, its own node is not ready. The node *owes* this replica.
//! - If an empty *new node* has replaced a lost one, the orchestrator no longer sees the lost node. So the new node is not
//!   ready until all shards are complete, even if their new replicas go to other nodes.
//! - If a shard has too few voters, no node owes the missing replica. One node is then chosen as the *awaited* node, and
//!   is not ready.

use serde::{Deserialize, Serialize};

use super::disk::space_obstacle;
use super::policy::PlacementPolicy;
use super::stop::stop_obstacle;
use super::view::{ClusterView, OperatorState, PlacementNode, PlacementShard};
use kvorum_types::{NodeId, ShardId};

/// The redundancy of a cluster, and the part that one node has in it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Redundancy {
    /// How many nodes, whichever they are, can fail before some shard loses its majority.
    pub tolerated_failures: u32,
    /// Why some shard needs the node for its majority, if one does.
    pub stop_obstacle: Option<String>,
    /// The nodes that were counted as running.
    pub running: Vec<NodeId>,
    /// The shards in which the node should vote, but doesn't serve.
    pub owed: Vec<ShardId>,
    /// Whether a shard with too few voters is waiting for a replica on the node.
    pub is_awaited: bool,
    /// A shard that lacks a replica on any node.
    pub under_replicated: Option<UnderReplicatedShard>,
}

/// A shard with too few serving replicas.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UnderReplicatedShard {
    /// The shard and its number of replicas.
    pub message: String,
    /// What prevents or delays the repair, and what to do about it.
    pub obstacle: Option<String>,
}

/// Returns the number of replicas that each shard should have. With too few nodes, this is the largest odd number that is
/// possible.
pub fn wanted_replicas(configured: usize, nodes: usize) -> usize {
    if nodes < configured {
        // Setting the lowest bit rounds `nodes - 1` up to an odd number.
        nodes.saturating_sub(1) | 1
    } else {
        configured
    }
}

/// Returns how many of a shard's serving replicas can fail. This is also 0 if the shard has no majority.
pub fn tolerated_failures(voters: usize, serving: usize) -> u32 {
    serving.saturating_sub(voters / 2 + 1) as u32
}

impl Redundancy {
    /// `serves` must return whether a node has itself confirmed that its replica of a shard is up to date.
    pub fn assess(
        view: &ClusterView,
        policy: &PlacementPolicy,
        node: NodeId,
        serves: impl Fn(NodeId, ShardId) -> bool,
    ) -> Self {
        let is_staying = |node: &&PlacementNode| {
            matches!(node.state, OperatorState::Active | OperatorState::Draining)
        };
        let staying_nodes = view.nodes.iter().filter(is_staying).count();
        let wanted = wanted_replicas(policy.replicas as usize, staying_nodes);

        let mut tolerated = Vec::new();
        let mut under_replicated = None;
        let mut owed = Vec::new();
        for shard in &view.shards {
            let id = shard.id;
            let serving = shard
                .voters
                .iter()
                .filter(|voter| serves(**voter, id))
                .count();
            tolerated.push(tolerated_failures(shard.voters.len(), serving));

            // Report the first shard that lacks a replica.
            let needed = wanted.max(shard.voters.len());
            if serving < needed && under_replicated.is_none() {
                under_replicated = Some(UnderReplicatedShard {
                    message: format!("shard {id} has only {serving} of {needed} replicas"),
                    obstacle: obstacle(view, policy, shard),
                });
            }

            // Without a leader, the voters of a shard may be outdated.
            if shard.leader.is_some() && shard.voters.contains(&node) && !serves(node, id) {
                owed.push(id);
            }
        }

        let running = view.nodes.iter().filter(|known| known.down_ms.is_none());
        Self {
            tolerated_failures: tolerated.into_iter().min().unwrap_or(0),
            stop_obstacle: stop_obstacle(view, node, &serves),
            running: running.map(|known| known.id).collect(),
            owed,
            // If the cluster is meant to have fewer than three replicas, it is normal that shards have fewer.
            is_awaited: wanted >= 3 && awaited_node(view) == Some(node),
            under_replicated,
        }
    }
}

/// Returns the awaited node, if a shard with a leader has fewer than three voters that have not diverged.
///
/// Each such shard proposes a node, and the one with the highest id is chosen. One node is enough to delay the
/// orchestrator, and all others stay ready to serve clients.
fn awaited_node(view: &ClusterView) -> Option<NodeId> {
    let mut awaited = None;
    for shard in &view.shards {
        let has_too_few_voters = shard.voters.len().saturating_sub(shard.diverged.len()) < 3;
        if shard.leader.is_none() || !has_too_few_voters {
            continue;
        }

        // Choose the node with a diverged replica, or else the newest node that could receive one.
        let node = match shard.diverged.first() {
            Some(diverged) => Some(*diverged),
            None => candidates(view, shard).map(|candidate| candidate.id).max(),
        };
        awaited = awaited.max(node);
    }
    awaited
}

/// Returns the nodes that could receive a replica of the shard, regardless of their disks.
fn candidates<'p>(
    view: &'p ClusterView,
    shard: &PlacementShard,
) -> impl Iterator<Item = &'p PlacementNode> {
    view.nodes
        .iter()
        .filter(|node| node.accepts_replicas() && !shard.voters.contains(&node.id))
}

/// If there are candidates for a replica of the shard, and none has enough space, returns the reason for the last one.
fn all_candidates_too_full(view: &ClusterView, shard: &PlacementShard) -> Option<String> {
    let mut last_reason = None;
    for node in candidates(view, shard) {
        last_reason = space_obstacle(node, shard);
        let has_space = last_reason.is_none();
        if has_space {
            return None;
        }
    }
    last_reason
}

/// Returns what prevents or delays the repair of a shard, and what to do about it.
fn obstacle(
    view: &ClusterView,
    policy: &PlacementPolicy,
    shard: &PlacementShard,
) -> Option<String> {
    if shard.is_changing || shard.leader.is_none() {
        return None;
    }
    if policy.max_moves == 0 {
        return Some(
            "changes of replicas are paused: run `kvorum cluster settings --max-moves 2`".into(),
        );
    }

    if let Some(reason) = all_candidates_too_full(view, shard) {
        return Some(format!("{reason}: enlarge its disk, or add a node"));
    }

    // Otherwise, name a node that is down, preferably a voter of the shard.
    let down = view
        .nodes
        .iter()
        .filter(|node| node.down_ms.is_some() && node.state != OperatorState::Lost);
    let id = down.max_by_key(|node| shard.voters.contains(&node.id))?.id;
    Some(format!(
        "start node {id}. If it is gone for good, run `kvorum cluster mark-lost {id}`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Enumerates the voters and the serving replicas of a shard. Nodes 1 to 4 are running, and node 4 may be a new node
    /// that has replaced node 5.
    #[test]
    fn if_no_node_lacks_anything_any_node_can_be_stopped() {
        let ids =
            |bits: u64| Vec::from_iter((1..=5).filter(|id| bits >> (id - 1) & 1 == 1).map(NodeId));
        let node = |id| PlacementNode {
            id: NodeId(id),
            down_ms: (id == 5).then_some(0),
            ..PlacementNode::default()
        };
        let mut complete = 0;
        for (voters, serving) in
            (1..32).flat_map(|voters| (0..16).map(move |it| (ids(voters), ids(voters & it))))
        {
            let shard = PlacementShard {
                leader: Some(voters[0]),
                ..PlacementShard::new(ShardId(1), voters.clone())
            };
            let view = ClusterView {
                nodes: (1..=5).map(node).collect(),
                shards: vec![shard],
                ..Default::default()
            };
            let assess = |id| {
                Redundancy::assess(&view, &PlacementPolicy::default(), id, |it, _| {
                    serving.contains(&it)
                })
            };
            let is_new_node = |id| id == NodeId(4) && voters.contains(&NodeId(5));
            let is_ready = |id| {
                assess(id).owed.is_empty()
                    && !((is_new_node(id) || assess(id).is_awaited)
                        && assess(id).under_replicated.is_some())
            };
            let survives = 2 * serving.len().saturating_sub(1) > voters.len();
            assert_eq!(assess(NodeId(1)).tolerated_failures > 0, survives);
            assert!(
                serving.iter().all(|id| is_ready(*id) || is_new_node(*id)),
                "{serving:?} of {voters:?}"
            );
            if ids(15).into_iter().all(is_ready) {
                assert!(survives, "{serving:?} of {voters:?}");
                complete += 1;
            }
        }
        assert!(complete > 0);
    }
}
