//! Shards whose replicas differ without a majority. Such a shard is *disputed*: nothing shows which replica is right.
//!
//! Each replica stores a mark, and from then on refuses reads and writes. It is never replaced or deleted, because it
//! may be the only correct one. `kvorum cluster recover --trust` creates a cluster from the replica that an operator chooses.

use std::collections::HashSet;
use std::sync::{Arc, Weak};

use futures::future::join_all;
use rand::seq::SliceRandom;
use tokio_util::sync::CancellationToken;

use super::calls;
use crate::leadership_transfer::transfer_to_any;
use crate::tuning::{DISPUTE_INTERVAL, DISPUTE_TIMEOUT};
use kvorum_context::leader_tasks::next_tick;
use kvorum_member::Member;
use kvorum_multiraft::{Group, MultiRaft};
use kvorum_platform::AlignedTimer;
use kvorum_platform::task::run_blocking;
use kvorum_types::{NodeId, Result, ShardId};

/// Marks this replica and the other voters as disputed. [`run`] informs those that don't reply.
pub async fn declare(multiraft: &MultiRaft, group: &Group) -> Result<()> {
    mark(group).await?;
    inform(multiraft, group, &mut HashSet::new()).await;
    Ok(())
}

/// Answers [`calls::DISPUTED`].
pub async fn answer_disputed(member: Arc<Member>, shard: ShardId) -> Result<()> {
    mark(&*member.group(shard)?).await
}

async fn mark(group: &Group) -> Result<()> {
    let replica = group.replica();
    if !replica.is_disputed() {
        tracing::error!(shard = %group.id(), "the replicas differ, and no majority has the same data: refusing all requests");
    }
    run_blocking("marking a replica", move || replica.set_disputed()).await?;
    group.mark_active();
    Ok(())
}

/// Until the node stops, ensures that no replica serves or leads a shard with wrong data. Every disputed replica informs
/// the others, so that they all get the mark even if the leader fails.
pub async fn run(member: Weak<Member>, stopping: CancellationToken) {
    let mut informed = HashSet::new();
    let mut timer = AlignedTimer::new(DISPUTE_INTERVAL);
    while let Some(member) = next_tick(&mut timer, &member, &stopping).await {
        for group in member.multiraft().active_groups() {
            let replica = group.replica();
            if replica.is_disputed() {
                inform(member.multiraft(), &group, &mut informed).await;
            } else if replica.has_diverged() && group.id() == ShardId::SYSTEM {
                give_up_leadership(&group).await;
            }
        }
    }
}

/// Sends the mark to the other voters that are not in `informed`, and adds those that have stored it.
async fn inform(multiraft: &MultiRaft, group: &Group, informed: &mut HashSet<(ShardId, NodeId)>) {
    let shard = group.id();
    let mut voters = group.members().voters;
    voters.retain(|node| *node != group.node() && !informed.contains(&(shard, *node)));
    let sends = voters
        .iter()
        .map(|node| calls::DISPUTED.send(multiraft, *node, &shard, DISPUTE_TIMEOUT));
    for (node, sent) in voters.iter().zip(join_all(sends).await) {
        match sent {
            Ok(()) => _ = informed.insert((shard, *node)),
            Err(error) => {
                tracing::debug!(%shard, %node, %error, "can't mark a replica as disputed; retrying");
            }
        }
    }
}

/// The placement driver replaces diverged leaders, but it can't run on a diverged replica itself.
async fn give_up_leadership(group: &Arc<Group>) {
    if group.leadership().token().is_none() {
        return;
    }
    // Another voter may have diverged, too, so don't always choose the same one.
    let mut voters = group.members().voters;
    voters.retain(|voter| *voter != group.node());
    voters.shuffle(&mut rand::rng());
    if let Err(error) = transfer_to_any(group, voters, DISPUTE_TIMEOUT).await {
        tracing::debug!(%error, "a diverged replica can't give up its leadership; retrying");
    }
}
