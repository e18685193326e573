//! Adds, removes and moves the replicas of a shard that this node leads. A replica moves in these steps:
//!
//! ```text
//! create an empty replica on the new node
//! add it as a learner          it receives a snapshot and the log, but doesn't vote
//! change the voters            through joint consensus, in which the old and the new voters each need a majority
//! tell the old node            it deletes its replica
//! ```

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use tokio::time::Instant;

use super::calls::{self, NewReplica};
use crate::leadership_transfer::transfer_to_any;
use crate::tuning::{
    DISCONNECTED_TIMEOUT, LAG_CHECK_INTERVAL, MAX_FAILED_SNAPSHOTS, MOVE_CALL_TIMEOUT,
    MOVE_COMMIT_TIMEOUT, MOVE_TRANSFER_TIMEOUT, REPLICA_CREATE_INTERVAL, VOTER_LAG_ENTRIES,
};
use kvorum_context::leader_tasks::upgrade;
use kvorum_member::Member;
use kvorum_multiraft::Group;
use kvorum_platform::reached;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Error, NodeId, Result};

/// The lag that [`Group::lag_of`] reports for a replica that has confirmed no entry, and so may have no data at all.
const NOTHING_CONFIRMED: u64 = u64::MAX;

/// Adds and removes replicas. If this is interrupted, the group keeps a learner or a joint membership. The
/// placement driver notices that, and sends another command.
pub async fn change_replicas(
    member: &Weak<Member>,
    group: &Arc<Group>,
    add: Option<NodeId>,
    remove: Option<NodeId>,
) -> Result<()> {
    let members = group.members();
    if members.is_joint {
        reached("joint_voters_resumed");
        // An earlier change was interrupted in joint consensus, and `next_voters` is its goal. If it removes this node's
        // replica, one of the remaining voters must complete it. Try the one with the smallest lag first.
        if !members.next_voters.contains(&group.node()) {
            let mut voters = members.next_voters;
            voters.sort_by_key(|node| group.lag_of(*node).unwrap_or(u64::MAX));
            return transfer_to_any(group, voters, MOVE_TRANSFER_TIMEOUT).await;
        }
    }

    // A new replica catches up as a learner before it votes.
    let mut voters: BTreeSet<NodeId> = members.next_voters.iter().copied().collect();
    if let Some(node) = add {
        if !members.contains(node) {
            add_empty_learner(member, group, node).await?;
        }
        reached("learner_added");
        if !bugs::on(Bug::LearnerPromotedEarly) {
            wait_until_caught_up(member, group, node).await?;
        }
        voters.insert(node);
    }

    // The leader can't remove its own replica, so it stays a voter.
    if let Some(node) = remove
        && node != group.node()
    {
        voters.remove(&node);
    }

    // Complete an interrupted change, or begin a new one. Only a new one first checks for a connected majority.
    let voters_differ = !voters.iter().eq(&members.next_voters);
    if members.is_joint {
        change_voters(group, voters).await?;
    } else if voters_differ {
        check_majority(member, group, &voters)?;
        change_voters(group, voters).await?;
    }

    let Some(old_node) = remove else {
        return Ok(());
    };
    if old_node != group.node() {
        return finish_removal(member, group, old_node).await;
    }

    // The replica to remove is the leader's own. The placement driver requests this only if the shard had no other
    // replica. Transfer the leadership to the new replica. The driver then asks the new leader for the removal.
    if let Some(new_node) = add {
        group
            .transfer_leader(new_node, MOVE_TRANSFER_TIMEOUT)
            .await?;
    }
    Ok(())
}

/// Creates an empty replica on `node`, and adds it to the group as a learner.
async fn add_empty_learner(member: &Weak<Member>, group: &Arc<Group>, node: NodeId) -> Result<()> {
    create_replica(member, node, group).await?;
    reached("replica_created");
    check_unfrozen(group)?;
    group.add_learner(node).await?;
    Ok(())
}

async fn change_voters(group: &Arc<Group>, voters: BTreeSet<NodeId>) -> Result<()> {
    reached("voters_changing");
    check_unfrozen(group)?;
    let Ok(changed) = tokio::time::timeout(MOVE_COMMIT_TIMEOUT, group.change_voters(voters)).await
    else {
        return Err(Error::unavailable(format!(
            "a majority of the replicas has not confirmed the change within {MOVE_COMMIT_TIMEOUT:?}"
        )));
    };
    changed?;
    Ok(())
}

/// Removes a replica that doesn't vote.
async fn finish_removal(member: &Weak<Member>, group: &Group, node: NodeId) -> Result<()> {
    if group.members().learners.contains(&node) {
        check_unfrozen(group)?;
        group.remove_learner(node).await?;
    }
    reached("replica_removed");

    // Tell the node that its replica was removed from the group, so that the node deletes the replica. If the
    // node can't be reached, the placement driver tells it later.
    let member = upgrade(member)?;
    let told = calls::REMOVED
        .send(member.multiraft(), node, &group.id(), MOVE_CALL_TIMEOUT)
        .await;
    if let Err(error) = told {
        tracing::debug!(%node, %error, "can't tell a node that its replica was removed");
    }
    Ok(())
}

/// Checks that the shard is not frozen. The left neighbour absorbs a frozen shard only if both have the same
/// replicas, so these must not change. Only a leader that has applied all earlier entries can check this.
fn check_unfrozen(group: &Group) -> Result<()> {
    if group.leadership().token().is_some() && group.state().frozen.is_none() {
        Ok(())
    } else {
        Err(Error::unavailable(format!(
            "can't change the replicas of shard {} now: it is being merged, or another node leads it",
            group.id()
        )))
    }
}

/// Checks that this node is connected to a majority of the new voters. Otherwise, the change might neither be
/// committed nor reverted.
fn check_majority(member: &Weak<Member>, group: &Group, voters: &BTreeSet<NodeId>) -> Result<()> {
    let member = upgrade(member)?;
    let is_connected =
        |node: &&NodeId| **node == group.node() || member.multiraft().is_connected(**node);
    let connected = voters.iter().filter(is_connected).count();
    if connected > voters.len() / 2 {
        return Ok(());
    }
    Err(Error::unavailable(format!(
        "this node is connected to only {connected} of the {} new voters of shard {}",
        voters.len(),
        group.id()
    )))
}

async fn create_replica(member: &Weak<Member>, node: NodeId, group: &Group) -> Result<()> {
    let member = upgrade(member)?;
    let new = NewReplica {
        shard: group.id(),
        range: group.state().descriptor.range.clone(),
    };
    calls::CREATE_REPLICA
        .send(member.multiraft(), node, &new, MOVE_CALL_TIMEOUT)
        .await
}

/// Waits until the learner on `node` lacks only a few entries. Fails if the node is disconnected, or refuses its snapshot.
async fn wait_until_caught_up(member: &Weak<Member>, group: &Group, node: NodeId) -> Result<()> {
    // The count of failed snapshots only grows. The failures up to this value don't count against the move.
    let mut earlier_failures = group.failed_snapshots(node);
    let mut most_copied_bytes = 0;
    let mut connected_at = Instant::now();
    // The last time at which the replica had data, or was created.
    let mut existed_at = Instant::now();
    loop {
        let Some(lag_entries) = group.lag_of(node) else {
            return Err(Error::unavailable(format!(
                "this node no longer sends the log of shard {} to node {node}",
                group.id()
            )));
        };
        if lag_entries <= VOTER_LAG_ENTRIES {
            return Ok(());
        }

        // Give up on a node that stays disconnected.
        let is_connected = upgrade(member)?.multiraft().is_connected(node);
        if is_connected {
            connected_at = Instant::now();
        }
        if connected_at.elapsed() >= DISCONNECTED_TIMEOUT {
            return Err(Error::unavailable(format!(
                "node {node} has been disconnected for {DISCONNECTED_TIMEOUT:?}, so it can't receive a replica"
            )));
        }

        // Give up on a node whose snapshots keep failing. The count begins again while the node is disconnected, because
        // the timeout above covers that case, and whenever the copy gets further than it has been before.
        let copy = group.copies().into_iter().find(|copy| copy.to == node);
        let copied_bytes = copy.map_or(0, |copy| copy.copied_bytes);
        if !is_connected || copied_bytes > most_copied_bytes {
            earlier_failures = group.failed_snapshots(node);
        }
        most_copied_bytes = most_copied_bytes.max(copied_bytes);
        let failures = group.failed_snapshots(node) - earlier_failures;
        if failures > MAX_FAILED_SNAPSHOTS {
            return Err(Error::unavailable(format!(
                "node {node} has not received its replica in {failures} attempts; its log and the log of this \
                 node show why"
            )));
        }

        // The node may have lost its replica in the meantime. Creating it again has no effect if it exists.
        let has_data = lag_entries != NOTHING_CONFIRMED;
        if has_data {
            existed_at = Instant::now();
        } else if existed_at.elapsed() >= REPLICA_CREATE_INTERVAL {
            existed_at = Instant::now();
            if let Err(error) = create_replica(member, node, group).await {
                tracing::debug!(%node, %error, "can't check whether a node still has its new replica");
            }
        }
        tokio::time::sleep(LAG_CHECK_INTERVAL).await;
    }
}

/// Returns whether a failed move to `node` can continue. The node must still be a member of the group. If it is
/// connected but still far behind, it is assumed to have refused its snapshot.
pub fn can_continue(member: &Weak<Member>, group: &Group, node: NodeId) -> bool {
    let is_connected = member
        .upgrade()
        .is_some_and(|member| member.multiraft().is_connected(node));
    let is_far_behind = group
        .lag_of(node)
        .is_some_and(|entries| entries > VOTER_LAG_ENTRIES);
    let has_refused = is_connected && is_far_behind;
    group.members().contains(node) && !has_refused
}
