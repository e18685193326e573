//! The check before a node is decommissioned.

use super::cluster::ClusterLoad;
use super::{ClusterView, PlacementPolicy};
use kvorum_types::{Error, NodeId, Result};

/// Checks that the other nodes can take over all replicas of a node. Without enough other nodes,
/// decommissioning the node would never finish.
///
/// # Errors
///
/// `Invalid` if there are not enough other nodes, or if the node is not registered.
pub fn check_decommission(
    view: &ClusterView,
    policy: &PlacementPolicy,
    node: NodeId,
) -> Result<()> {
    let cluster = ClusterLoad::new(view, policy);
    if cluster.state(node).is_none() {
        return Err(Error::invalid(format!(
            "node {node} is not registered in the cluster: check the id"
        )));
    }
    for shard in view
        .shards
        .iter()
        .filter(|shard| shard.voters.contains(&node))
    {
        let remaining = cluster.usable_nodes(shard).filter(|id| *id != node).count();
        let needed = cluster.needed_replicas(shard);
        if remaining < needed {
            return Err(Error::invalid(format!(
                "node {node} can't be decommissioned: {remaining} usable nodes would remain, but shard {} \
                 needs {needed} for its replicas. Nodes that are down, full or not active don't count. Add a node \
                 first, or reduce the number of replicas",
                shard.id
            )));
        }
    }
    Ok(())
}
