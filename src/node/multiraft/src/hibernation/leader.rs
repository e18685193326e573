//! The messages that a node sends to the followers of its hibernating groups.
//!
//! A *hibernating* group is idle: it runs no timers, and sends no Raft heartbeats. Instead, each node with followers
//! regularly gets one heartbeat for all groups. Its *digest* summarizes the groups that should hibernate on that node.
//!
//! ```text
//! this node                             the followers' node
//! Hibernate(4, 7)       ──▶
//!                       ◀──             Hibernating(4, 7)   a group that is missing here would be woken
//! Heartbeat(digest)     ──▶
//!                       ◀──             Ok
//!                                       restarts
//! Heartbeat(digest)     ──▶
//!                       ◀──             Different(the groups that hibernate there)
//! Hibernate(4, 7)       ──▶             for the groups that hibernate only here
//! Wake(...)             ──▶             for the groups that hibernate only there, if any
//! ```
//!
//! Each exchange holds the lock of its node in `node_locks` until the reply has been processed. Otherwise, a heartbeat
//! could overlap with a request to hibernate, and its digest would be compared with groups that have changed since.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;

use super::group::IdleState;
use super::messages::{HibernationReply, HibernationRequest, IdleGroup};
use crate::Group;
use crate::core::Env;
use crate::registry::GroupRegistry;
use crate::transport::FrameKind;
use crate::tuning::MAX_GROUPS_PER_MESSAGE;
use kvorum_platform::task;
use kvorum_types::codec;
use kvorum_types::{Error, NodeId, Result, ShardId};

/// A group whose leader has turned off its timers, and whose followers have yet to agree.
pub struct PreparingGroup {
    pub group: Arc<Group>,
    pub state: IdleState,
}

/// Asks the followers of the groups to hibernate. Wakes the groups whose followers don't all agree.
pub async fn ask_followers(env: Arc<Env>, groups: Vec<PreparingGroup>) {
    // Send one message to each node, about all of its groups.
    let mut by_node: BTreeMap<NodeId, Vec<IdleGroup>> = BTreeMap::new();
    for PreparingGroup { state, .. } in &groups {
        for node in &state.followers {
            by_node.entry(*node).or_default().push(state.idle.clone());
        }
    }
    let nodes: Vec<NodeId> = by_node.keys().copied().collect();
    let requests = by_node
        .into_iter()
        .map(|(node, idle)| ask_and_record(&env, node, idle));
    let replies = join_all(requests).await;

    // `join_all` keeps the order, so each reply belongs to the node at the same position.
    let agreed: BTreeMap<NodeId, HashSet<ShardId>> = nodes.into_iter().zip(replies).collect();

    for PreparingGroup { group, state } in groups {
        let agrees = |node: &NodeId| agreed[node].contains(&state.idle.shard);
        if !state.followers.iter().all(agrees) {
            group.wake();
        }
    }
}

/// Like [`ask`], but also records the followers that hibernate. A node that doesn't reply agrees to nothing.
async fn ask_and_record(env: &Env, node: NodeId, groups: Vec<IdleGroup>) -> HashSet<ShardId> {
    let _guard = env.hibernation.node_locks.of(node).lock_owned().await;
    // The followers wait for at least `election_max` before they campaign.
    let timeout = env.timing.election_max / 2;
    let agreed = match ask(env, node, groups, timeout).await {
        Ok(agreed) => agreed,
        Err(error) => {
            tracing::debug!(%node, %error, "can't ask a node to let its replicas hibernate");
            HashSet::new()
        }
    };

    let mut table = env.hibernation.table.lock();
    for shard in &agreed {
        table.add_follower(*shard, node);
    }
    agreed
}

/// Sends a heartbeat to each node with hibernating followers, without waiting for the replies.
pub fn send_heartbeats(registry: &Arc<GroupRegistry>, calls: &task::SharedTask) {
    let nodes = registry.env.hibernation.table.lock().led.nodes();
    for node in nodes {
        // Skip a node whose lock is held: the message in progress already shows it that this node is running.
        let Some(guard) = registry.env.hibernation.node_locks.try_lock(node) else {
            continue;
        };
        let registry = Arc::clone(registry);
        calls.run(async move {
            if let Err(error) = send_heartbeat(&registry, node).await {
                tracing::debug!(%node, %error, "a node has not replied to a heartbeat for hibernating groups");
            }
            drop(guard);
        });
    }
}

/// Sends a heartbeat to one node. If the nodes disagree about which groups hibernate, repairs this.
async fn send_heartbeat(registry: &GroupRegistry, node: NodeId) -> Result<()> {
    let env = &registry.env;
    let digest = env.hibernation.table.lock().led.digest(node);
    let timeout = env.timing.heartbeat;
    let heartbeat = HibernationRequest::Heartbeat(digest);
    let followed = match call(env, node, &heartbeat, timeout).await? {
        HibernationReply::Ok => return Ok(()),
        HibernationReply::Different(followed) => followed,
        HibernationReply::Hibernating(_) => {
            return Err(Error::corrupt("unexpected reply to a heartbeat"));
        }
    };

    // The digests differ, so the reply lists all groups that hibernate on the other node.
    let differences = env.hibernation.table.lock().compare(node, &followed);
    ask_again(registry, node, &differences.only_here).await?;
    if !differences.only_there.is_empty() {
        let wake = HibernationRequest::Wake(differences.only_there);
        call(env, node, &wake, timeout).await?;
    }
    Ok(())
}

/// Asks a node again to let its replicas of these groups hibernate, for example after the node was restarted.
/// Wakes the groups for which the node doesn't agree. If it doesn't reply, it is asked again after the next
/// heartbeat.
async fn ask_again(registry: &GroupRegistry, node: NodeId, shards: &[ShardId]) -> Result<()> {
    for shards in shards.chunks(MAX_GROUPS_PER_MESSAGE) {
        let groups: Vec<Arc<Group>> = shards
            .iter()
            .filter_map(|shard| registry.group(*shard))
            .collect();
        let states = groups.iter().filter_map(|group| group.idle_state());
        let idle = states.map(|state| state.idle).collect();

        let agreed = ask(&registry.env, node, idle, registry.env.timing.heartbeat).await?;
        for group in &groups {
            if !agreed.contains(&group.id()) {
                group.wake();
            }
        }
    }
    Ok(())
}

async fn call(
    env: &Env,
    to: NodeId,
    request: &HibernationRequest,
    timeout: Duration,
) -> Result<HibernationReply> {
    let body = Bytes::from(codec::encode_message(request));
    // Hibernation concerns all groups, so the frame contains no group.
    let reply = env
        .transport
        .call(to, FrameKind::Hibernation, 0, body, timeout)
        .await?;
    codec::decode_message(&reply, "a reply about hibernation")
}

/// Asks a node to let its replicas of these groups hibernate. Returns the groups for which it agrees.
async fn ask(
    env: &Env,
    to: NodeId,
    groups: Vec<IdleGroup>,
    timeout: Duration,
) -> Result<HashSet<ShardId>> {
    match call(env, to, &HibernationRequest::Hibernate(groups), timeout).await? {
        HibernationReply::Hibernating(agreed) => Ok(agreed.into_iter().collect()),
        _ => Err(Error::corrupt("unexpected reply to a request to hibernate")),
    }
}
