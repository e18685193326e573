//! The rules for disk space. All percentages refer to the capacity of a node.
//!
//! ```text
//!  0 %   the node receives replicas for any reason
//! 70 %   the node receives only replicas that are necessary, for example because another node has failed
//! 80 %   replicas move to other nodes
//! 90 %   the node is full, and receives no replicas
//! ```
//!
//! Because of the gap between 70 % and 80 %, replicas don't move back and forth.

use super::{PlacementNode, PlacementShard};
use crate::tuning::{
    DISK_FULL_PERCENT, INSTALL_DIVISOR, MAX_INSTALL_BYTES, MIN_INSTALL_BYTES, NEW_LOG_BYTES,
};
use kvorum_types::{Error, Result};

/// Returns the space that a node needs to receive a replica.
fn needed_bytes(node: &PlacementNode, shard: &PlacementShard) -> u64 {
    let log_bytes = node
        .capacity_bytes
        .map_or(NEW_LOG_BYTES, |capacity| NEW_LOG_BYTES.min(capacity / 10));
    let replica_bytes = shard.replica_bytes();
    let install_bytes = (replica_bytes / INSTALL_DIVISOR)
        .clamp(MIN_INSTALL_BYTES, MAX_INSTALL_BYTES)
        .min(replica_bytes);
    replica_bytes.saturating_add(install_bytes + log_bytes)
}

/// Returns `bytes` as a percentage of the node's capacity, rounded up. 0 if the capacity is unknown.
pub(super) fn percent(node: &PlacementNode, bytes: u64) -> u64 {
    node.capacity_bytes.map_or(0, |capacity| {
        bytes.saturating_mul(100).div_ceil(capacity.max(1))
    })
}

/// Returns how full a node with `store_bytes` of data would be while it receives a replica, as a percentage.
pub(super) fn percent_with(node: &PlacementNode, store_bytes: u64, shard: &PlacementShard) -> u64 {
    percent(node, store_bytes.saturating_add(needed_bytes(node, shard)))
}

/// Checks that a node has enough disk space for a new replica of the shard.
///
/// # Errors
///
/// `Invalid` if the node is too full.
pub fn check_space(node: &PlacementNode, shard: &PlacementShard) -> Result<()> {
    match space_obstacle(node, shard) {
        Some(obstacle) => Err(Error::invalid(format!(
            "{obstacle}. Nothing was changed: choose another node, or free some disk space"
        ))),
        None => Ok(()),
    }
}

/// Returns why the node is too full for a new replica of the shard, or `None` if the replica fits.
pub(super) fn space_obstacle(node: &PlacementNode, shard: &PlacementShard) -> Option<String> {
    if percent_with(node, node.store_bytes, shard) <= DISK_FULL_PERCENT {
        return None;
    }
    let mib = |bytes: u64| bytes.div_ceil(1 << 20);
    Some(format!(
        "node {} is too full for a replica of shard {}: it uses {} MiB, and the replica needs {} MiB, but the \
         limit is {DISK_FULL_PERCENT} % of {} MiB",
        node.id,
        shard.id,
        mib(node.store_bytes),
        mib(needed_bytes(node, shard)),
        mib(node.capacity_bytes.unwrap_or_default())
    ))
}

/// Returns why a replica on `node` would fit nowhere if this node started again without data.
pub fn rebuild_obstacle(
    view: &super::view::ClusterView,
    node: kvorum_types::NodeId,
) -> Option<String> {
    let rebuilt = view.nodes.iter().find(|known| known.id == node)?;
    let mut emptied = PlacementNode {
        store_bytes: 0,
        ..rebuilt.clone()
    };
    let mut others: Vec<_> = view
        .nodes
        .iter()
        .filter(|other| other.accepts_replicas())
        .cloned()
        .collect();
    let mut shards: Vec<_> = view
        .shards
        .iter()
        .filter(|shard| shard.voters.contains(&node))
        .collect();

    // Place the replicas one by one: on the emptied node if they fit, and otherwise on another one. In the worst order,
    // the largest replica arrives last.
    shards.sort_by_key(|shard| shard.replica_bytes());
    for shard in shards {
        let Some(obstacle) = space_obstacle(&emptied, shard) else {
            emptied.store_bytes += shard.replica_bytes();
            continue;
        };

        // The emptied node is too full, so look for a node that has space, and no replica of this shard yet.
        let fits = |other: &&mut PlacementNode| {
            !shard.voters.contains(&other.id) && space_obstacle(other, shard).is_none()
        };
        let Some(other) = others.iter_mut().find(fits) else {
            return Some(format!(
                "even without its old data, {obstacle}. Enlarge its disk, or add a node"
            ));
        };
        other.store_bytes += shard.replica_bytes();
    }
    None
}
