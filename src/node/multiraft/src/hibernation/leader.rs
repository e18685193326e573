//! The messages that a node sends to the followers of its hibernating groups.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;

use super::messages::{HibernationReply, HibernationRequest, IdleGroup};
use crate::Group;
use crate::core::Env;
use crate::registry::GroupRegistry;
use crate::transport::FrameKind;
use kvorum_platform::task;
use kvorum_types::codec;
use kvorum_types::{Error, NodeId, Result, ShardId};

/// The maximum number of groups that start to hibernate with one message.
pub const MAX_GROUPS_PER_MESSAGE: usize = 512;

/// A group whose leader has turned off its timers, and whose followers have yet to agree.
pub struct PreparingGroup {
    pub group: Arc<Group>,
    pub idle: IdleGroup,
    /// The voters on other nodes.
    pub others: Vec<NodeId>,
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

/// Asks the followers of the groups to hibernate. Wakes the groups whose followers don't all agree.
pub async fn ask_followers(env: Arc<Env>, groups: Vec<PreparingGroup>) {
    let mut by_node: BTreeMap<NodeId, Vec<IdleGroup>> = BTreeMap::new();
    for preparing in &groups {
        for node in &preparing.others {
            by_node
                .entry(*node)
                .or_default()
                .push(preparing.idle.clone());
        }
    }
    let ask_node = async |(node, idle): (NodeId, Vec<IdleGroup>)| {
        let _guard = env.hibernation.node_locks.of(node).lock_owned().await;
        // The followers wait for at least `election_max` before they campaign.
        let agreed = ask(&env, node, idle, env.timing.election_max / 2)
            .await
            .unwrap_or_else(|error| {
                tracing::debug!(%node, %error, "can't ask a node to let its replicas hibernate");
                HashSet::new()
            });
        let mut table = env.hibernation.table.lock();
        for shard in &agreed {
            table.add_follower(*shard, node);
        }
        (node, agreed)
    };
    let agreed: HashMap<NodeId, HashSet<ShardId>> = join_all(by_node.into_iter().map(ask_node))
        .await
        .into_iter()
        .collect();
    for PreparingGroup {
        group,
        idle,
        others,
    } in groups
    {
        let agrees = |node: &NodeId| {
            agreed
                .get(node)
                .is_some_and(|shards| shards.contains(&idle.shard))
        };
        if !others.iter().all(agrees) {
            group.wake();
        }
    }
}

/// Sends a heartbeat to each node with hibernating followers, without waiting for the replies.
pub fn send_heartbeats(registry: &Arc<GroupRegistry>) {
    let nodes = registry.env.hibernation.table.lock().led.nodes();
    for node in nodes {
        // A message that is still being sent also shows that this node is running.
        let Some(guard) = registry.env.hibernation.node_locks.try_lock(node) else {
            continue;
        };
        let registry = Arc::clone(registry);
        task::spawn(async move {
            if let Err(error) = send_heartbeat(&registry, node).await {
                tracing::debug!(%node, %error, "a node has not replied to a heartbeat for hibernating groups");
            }
            drop(guard);
        });
    }
}

async fn send_heartbeat(registry: &GroupRegistry, node: NodeId) -> Result<()> {
    let env = &registry.env;
    let digest = env.hibernation.table.lock().led.digest(node);
    let followed = match call(
        env,
        node,
        &HibernationRequest::Heartbeat(digest),
        env.timing.heartbeat,
    )
    .await?
    {
        HibernationReply::Ok => return Ok(()),
        HibernationReply::Different(followed) => followed,
        HibernationReply::Hibernating(_) => {
            return Err(Error::corrupt("unexpected reply to a heartbeat"));
        }
    };
    let differences = env.hibernation.table.lock().compare(node, &followed);
    ask_again(registry, node, &differences.only_here).await?;
    if !differences.only_there.is_empty() {
        call(
            env,
            node,
            &HibernationRequest::Wake(differences.only_there),
            env.timing.heartbeat,
        )
        .await?;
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
        let idle = groups
            .iter()
            .filter_map(|group| Some(group.idle_state()?.0))
            .collect();
        let agreed = ask(&registry.env, node, idle, registry.env.timing.heartbeat).await?;
        groups
            .iter()
            .filter(|group| !agreed.contains(&group.id()))
            .for_each(|group| group.wake());
    }
    Ok(())
}
