//! Transfers the leadership of a node's shards to other nodes before the node stops. Without this, the shards
//! would be unavailable until the lease has expired and a new leader is elected.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use crate::tuning::{HANDOVER_TIMEOUT, TOTAL_HANDOVER_TIMEOUT};
use kvorum_context::candidates::{CallTimeout, Candidates};
use kvorum_multiraft::{Group, MultiRaft};
use kvorum_types::{NodeId, Result};

/// For each shard that this node leads, transfers the leadership to another voter, which must be alive and up
/// to date.
pub async fn transfer_all(multiraft: &MultiRaft) {
    let mut led = multiraft.groups();
    led.retain(|group| group.leadership().token().is_some());
    let all = join_all(led.into_iter().map(transfer));
    match tokio::time::timeout(TOTAL_HANDOVER_TIMEOUT, all).await {
        Ok(results) => {
            let shards = results.iter().filter(|transferred| **transferred).count();
            if shards > 0 {
                tracing::info!(shards, "transferred the leadership of this node's shards");
            }
        }
        Err(_) => tracing::warn!("can't transfer the leadership of all shards in time"),
    }
}

/// Returns whether another voter has taken over. Different shards start with different voters, so that no single node
/// takes over all of them.
async fn transfer(group: Arc<Group>) -> bool {
    let mut voters = group.members().voters;
    voters.retain(|voter| *voter != group.node());
    let first = group.id().0 as usize % voters.len().max(1);
    voters.rotate_left(first);
    transfer_to_any(&group, voters, HANDOVER_TIMEOUT)
        .await
        .is_ok()
}

/// Tries the voters in turn until one accepts the leadership within `timeout`.
pub async fn transfer_to_any(
    group: &Arc<Group>,
    voters: Vec<NodeId>,
    timeout: Duration,
) -> Result<()> {
    let candidates = Candidates {
        nodes: voters,
        limit: CallTimeout::Each(timeout),
        follow_hints: false,
    };
    let transfer_to = |to: NodeId, timeout: Duration| async move {
        let transferred = group.transfer_leader(to, timeout).await;
        if let Err(error) = &transferred {
            tracing::debug!(shard = %group.id(), %to, %error, "can't transfer the leadership");
        }
        transferred
    };
    let no_candidate = "the group has no voter that could take over the leadership";
    candidates.try_each(no_candidate, transfer_to).await
}
