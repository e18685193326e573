//! Decides whether a node can be stopped now without making a shard unavailable.

use super::cluster::majority;
use super::{ClusterView, OperatorState, PlacementShard};
use kvorum_types::{NodeId, ShardId};

/// Returns why some shard needs `node` for its majority, or `None` if no shard does. `serves` must return whether a
/// node has itself confirmed that its replica of a shard is up to date.
///
/// Draining and lost nodes don't count towards a majority, because they may stop at any moment.
pub fn stop_obstacle(
    view: &ClusterView,
    node: NodeId,
    serves: impl Fn(NodeId, ShardId) -> bool,
) -> Option<String> {
    view.shards
        .iter()
        .filter(|shard| shard.voters.contains(&node))
        .find_map(|shard| shard_obstacle(view, shard, node, &serves))
}

/// Like [`stop_obstacle`], for one shard in which `node` votes.
fn shard_obstacle(
    view: &ClusterView,
    shard: &PlacementShard,
    node: NodeId,
    serves: impl Fn(NodeId, ShardId) -> bool,
) -> Option<String> {
    let id = shard.id;
    if shard.leader.is_none() {
        return Some(format!("shard {id} has no leader"));
    }
    if shard.is_joint {
        return Some(format!("the replicas of shard {id} are being changed"));
    }

    let mut reasons = Vec::new();
    for &voter in &shard.voters {
        if voter != node {
            reasons.extend(why_not_counted(view, voter, serves(voter, id)));
        }
    }

    let voters = shard.voters.len();
    let left = voters - 1 - reasons.len();
    let needed = majority(voters);
    if left >= needed {
        return None;
    }
    let summary =
        format!("shard {id} needs {needed} of its {voters} replicas, but would have {left}");
    reasons.insert(0, summary);
    Some(reasons.join("; "))
}

/// Returns why a voter doesn't count towards the majority of its shard.
fn why_not_counted(view: &ClusterView, voter: NodeId, is_up_to_date: bool) -> Option<String> {
    let running = view
        .nodes
        .iter()
        .find(|known| known.id == voter && known.down_ms.is_none());
    let Some(running) = running else {
        return Some(format!("node {voter} is down"));
    };
    match running.state {
        OperatorState::Lost => Some(format!("node {voter} is lost")),
        _ if !is_up_to_date => Some(format!("the replica on node {voter} is not up to date")),
        OperatorState::Draining => Some(format!(
            "node {voter} is draining (`kvorum cluster activate {voter}` ends this)"
        )),
        OperatorState::Active | OperatorState::Decommissioning => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PlacementNode;

    fn view(nodes: u64) -> ClusterView {
        let ids: Vec<NodeId> = (1..=nodes).map(NodeId).collect();
        ClusterView {
            nodes: ids
                .iter()
                .map(|&id| PlacementNode {
                    id,
                    ..PlacementNode::default()
                })
                .collect(),
            shards: vec![PlacementShard {
                leader: Some(NodeId(1)),
                ..PlacementShard::new(ShardId(7), ids)
            }],
            ..ClusterView::default()
        }
    }

    #[test]
    fn a_replica_that_is_behind_does_not_count() {
        let obstacle =
            |nodes, node| stop_obstacle(&view(nodes), NodeId(node), |voter, _| voter != NodeId(3));
        let expected = "shard 7 needs 2 of its 3 replicas, but would have 1; the replica on node 3 is not up to date";
        assert_eq!(obstacle(3, 2).as_deref(), Some(expected));
        assert_eq!(obstacle(3, 3), None);
        assert_eq!(obstacle(5, 2), None);
        assert!(obstacle(1, 1).is_some() && obstacle(2, 2).is_some());
    }

    #[test]
    fn nodes_that_are_down_or_may_stop_do_not_count() {
        let changes: [fn(&mut PlacementNode); 3] = [
            |node| node.down_ms = Some(1),
            |node| node.state = OperatorState::Draining,
            |node| node.state = OperatorState::Lost,
        ];
        for change in changes {
            let mut view = view(3);
            assert_eq!(stop_obstacle(&view, NodeId(2), |_, _| true), None);
            change(&mut view.nodes[2]);
            assert!(stop_obstacle(&view, NodeId(2), |_, _| true).is_some());
        }
    }
}
