//! Transfers the leadership of a node's shards to other nodes before the node stops. Without this, the shards
//! would be unavailable until the lease has expired and a new leader is elected.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use kvorum_raft::{Group, Host};
use kvorum_types::NodeId;

/// The time limit for transferring the leadership to one voter. After this time, the next voter is tried.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(500);
/// The time limit for all transfers together. Shards that are not transferred in time elect new leaders, as
/// after a crash.
const TOTAL_TIMEOUT: Duration = Duration::from_millis(1500);

/// For each shard that this node leads, transfers the leadership to another voter, which must be alive and up
/// to date.
pub async fn transfer_all(host: &Arc<Host>, own: NodeId) {
    let led = host.groups().into_iter().filter(|group| group.leadership().token().is_some());
    let all = join_all(led.map(|group| transfer(group, own)));
    match tokio::time::timeout(TOTAL_TIMEOUT, all).await {
        Ok(results) => {
            let shards = results.iter().filter(|transferred| **transferred).count();
            if shards > 0 {
                tracing::info!(shards, "transferred the leadership of this node's shards");
            }
        }
        Err(_) => tracing::warn!("can't transfer the leadership of all shards in time"),
    }
}

/// Tries the voters in turn until one accepts the leadership. Different shards start with different voters,
/// so that no single node takes over all of them.
async fn transfer(group: Arc<Group>, own: NodeId) -> bool {
    let mut voters: Vec<NodeId> = group.status().voters.into_iter().filter(|voter| *voter != own).collect();
    if voters.is_empty() {
        return false;
    }
    let first = group.id().0 as usize % voters.len();
    voters.rotate_left(first);
    for voter in voters {
        match group.transfer_leader(voter, TRANSFER_TIMEOUT).await {
            Ok(()) => return true,
            Err(error) => {
                tracing::debug!(shard = %group.id(), to = %voter, %error, "can't transfer the leadership")
            }
        }
    }
    false
}
