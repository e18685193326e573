//! Merges a shard that this node leads into its left neighbour, which absorbs it.
//!
//! ```text
//! prepare all replicas                 each one catches up and syncs its rows, so that the freeze is short
//! freeze the shard                     it refuses all requests from now on
//! wait for all replicas                each one has applied the freeze, and synced its rows
//! send the final state to the leader   this leader executes the merge. No rows are copied, because both
//! of the left neighbour                shards have replicas on the same nodes
//! ```
//!
//! If a step before the last one fails, or if the left neighbour refuses the merge, the shard is unfrozen
//! immediately. If the outcome of the last step is unknown, or if the leader has crashed, [`settle`] finds
//! out whether the shards were merged. Every node regularly calls it for its frozen replicas. It waits for the *deadline* of
//! the merge: a fixed time after the freeze, from which on the neighbour refuses to absorb the shard.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::try_join_all;
use tokio::time::Instant;

use super::calls::{self, AbsorbRequest, FreezePoint, MergeOutcome, MergeStatusRequest};
use crate::membership::own_record::put_shard;
use crate::replica_manager::ReplicaManager;
use crate::store;
use crate::tuning::{
    ABSORB_TIMEOUT, BOUNDARY_TIMEOUT, FREEZE_CONFIRM_TIMEOUT, MERGE_COMMAND_TIMEOUT,
    MERGE_PREPARE_TIMEOUT,
};
use kvorum_context::candidates::{CallTimeout, Candidates};
use kvorum_member::Member;
use kvorum_multiraft::{Group, MultiRaft};
use kvorum_platform::reached;
use kvorum_protocol::convert;
use kvorum_replica::read_index::ReadRequirement;
use kvorum_replica::replica::Replica;
use kvorum_shard::ShardState;
use kvorum_types::codec;
use kvorum_types::{
    Error, ErrorKind, MergeRefusalReason, Operation, Outcome, Refusal, Result, ShardId, Timestamp,
};

/// Merges a shard that this node leads into its left neighbour `into`.
///
/// # Errors
///
/// `Conflict` or `Unavailable` if the shards can't be merged now. `Undetermined` if they may have been merged.
pub async fn merge(member: &Arc<Member>, replica: &Arc<Replica>, into: ShardId) -> Result<()> {
    let group = replica.group();
    check_mergeable(member.multiraft(), group, into)?;
    prepare_freeze(member.multiraft(), group).await?;
    reached("freeze_prepared");

    // The preparation can take long, so check again.
    let neighbour = check_mergeable(member.multiraft(), group, into)?;
    let frozen_at = match execute(member, replica, Operation::Freeze { into }).await? {
        Outcome::Frozen { at } => at,
        other => return Err(unexpected(&other)),
    };
    reached("shard_frozen");

    if let Err(error) = confirm_freeze(member.multiraft(), group, frozen_at).await {
        unfreeze_after_refusal(member, replica, frozen_at).await?;
        return Err(error);
    }

    // This fails if the outcome is unknown. The shard then stays frozen until `settle` finds out.
    match ask_to_absorb(member.multiraft(), group, &neighbour, frozen_at).await? {
        AbsorbAnswer::Absorbed => Ok(()),
        AbsorbAnswer::Refused { reason } => {
            unfreeze_after_refusal(member, replica, frozen_at).await?;
            Err(Error::new(ErrorKind::Conflict, reason))
        }
    }
}

/// The definite answer of the left neighbour.
enum AbsorbAnswer {
    Absorbed,
    Refused { reason: String },
}

/// Lets a shard that was certainly not absorbed serve its keys again.
async fn unfreeze_after_refusal(
    member: &Member,
    replica: &Replica,
    frozen_at: Timestamp,
) -> Result<()> {
    reached("merge_refused");
    execute(member, replica, Operation::Unfreeze { frozen_at }).await?;
    Ok(())
}

/// Asks the leader of `neighbour` to absorb a shard that was frozen at `at`.
///
/// # Errors
///
/// `Undetermined` if the shard may have been absorbed. `Unavailable` if its leader has changed.
async fn ask_to_absorb(
    multiraft: &MultiRaft,
    group: &Group,
    neighbour: &Group,
    at: Timestamp,
) -> Result<AbsorbAnswer> {
    reached("freeze_confirmed");
    // If this node has lost the leadership, the next leader may have unfrozen the shard, and frozen
    // it again. The replicas have not confirmed the second freeze.
    let state = group.state();
    if !is_frozen_at(&state, at) {
        return Err(Error::unavailable(
            "the leader of the shard has changed during the merge: retry",
        ));
    }

    let request = AbsorbRequest {
        into: neighbour.id(),
        state: Bytes::from(codec::encode_message(&*state)),
    };
    // Unless another node is known to lead the neighbour, send the request to this node.
    let leader = neighbour
        .leadership()
        .other_leader()
        .unwrap_or(group.node());
    let reply = calls::ABSORB
        .send(multiraft, leader, &request, ABSORB_TIMEOUT)
        .await;
    match reply {
        Ok(None) => Ok(AbsorbAnswer::Absorbed),
        Ok(Some(reason)) => Ok(AbsorbAnswer::Refused { reason }),
        Err(error) => Err(Error::undetermined(format!(
            "the left neighbour may have absorbed the shard: {error}"
        ))),
    }
}

fn is_frozen_at(state: &ShardState, at: Timestamp) -> bool {
    state.frozen.as_ref().is_some_and(|frozen| frozen.at == at)
}

/// Checks whether the shard of `group` can be merged into the shard `into`. Returns this node's replica of
/// `into`.
fn check_mergeable(multiraft: &MultiRaft, group: &Group, into: ShardId) -> Result<Arc<Group>> {
    let refuse = |reason| Err(convert::refusal_to_error(&Refusal::CannotAbsorb(reason)));
    let Some(neighbour) = multiraft.group(into) else {
        return refuse(MergeRefusalReason::DifferentReplicas);
    };
    let ours = group.state();
    let theirs = neighbour.state();
    if theirs.descriptor.range.end.as_ref() != Some(&ours.descriptor.range.start) {
        return refuse(MergeRefusalReason::NotAdjacent);
    }

    let members = group.members();
    if members != neighbour.members() {
        return refuse(MergeRefusalReason::DifferentReplicas);
    }
    if members.is_joint || !members.learners.is_empty() {
        return Err(convert::refusal_to_error(&Refusal::ReplicasChanging));
    }

    for &node in &members.voters {
        if node != group.node() && !multiraft.is_connected(node) {
            return Err(Error::unavailable(format!(
                "node {node} has a replica of shard {}, but is not connected. All replicas must be available for a merge",
                group.id()
            )));
        }
    }
    Ok(neighbour)
}

async fn execute(member: &Member, replica: &Replica, operation: Operation) -> Result<Outcome> {
    let id = member.new_request_id().await?;
    match replica
        .execute(id, &operation, Instant::now() + MERGE_COMMAND_TIMEOUT)
        .await?
    {
        Outcome::Refused(refusal) => Err(convert::refusal_to_error(&refusal)),
        outcome => Ok(outcome),
    }
}

fn unexpected(outcome: &Outcome) -> Error {
    Error::corrupt(format!("unexpected outcome of a merge: {outcome:?}"))
}

/// Does most of the work of [`confirm_freeze`] while the shard still serves requests. Under load, a sync has to
/// flush all write buffers of the store.
async fn prepare_freeze(multiraft: &MultiRaft, group: &Group) -> Result<()> {
    let state = group.state();
    let request = FreezePoint {
        shard: group.id(),
        at: state.closed,
    };
    let prepare =
        |node| calls::PREPARE_FREEZE.send(multiraft, node, &request, MERGE_PREPARE_TIMEOUT);
    try_join_all(state.descriptor.replicas.iter().copied().map(prepare))
        .await
        .map(drop)
}

/// Answers [`calls::PREPARE_FREEZE`].
pub async fn answer_prepare_freeze(member: Arc<Member>, point: FreezePoint) -> Result<()> {
    let FreezePoint { shard, at } = point;
    let group = member.group(shard)?;
    if !applies_in_time(&group, at).await {
        return Err(Error::unavailable(format!(
            "the replica of shard {shard} on node {} has not caught up within {FREEZE_CONFIRM_TIMEOUT:?}: retry later",
            member.record.id
        )));
    }
    store::sync(group.engine()).await
}

/// Waits until the replica has applied all commands up to `at`. Returns `false` after `FREEZE_CONFIRM_TIMEOUT`.
async fn applies_in_time(group: &Group, at: Timestamp) -> bool {
    let mut applied = group.watch_applied();
    let is_applied = applied.wait_for(|progress| progress.closed >= at);
    matches!(
        tokio::time::timeout(FREEZE_CONFIRM_TIMEOUT, is_applied).await,
        Ok(Ok(_))
    )
}

/// Waits until all replicas of the shard have applied the freeze, and have synced their rows. After that, none
/// of them serves a request, even after a crash.
async fn confirm_freeze(multiraft: &MultiRaft, group: &Group, at: Timestamp) -> Result<()> {
    let state = group.state();
    let request = FreezePoint {
        shard: group.id(),
        at,
    };
    let confirm =
        |node| calls::CONFIRM_FREEZE.send(multiraft, node, &request, FREEZE_CONFIRM_TIMEOUT);
    try_join_all(state.descriptor.replicas.iter().copied().map(confirm))
        .await
        .map(drop)
}

/// Answers [`calls::CONFIRM_FREEZE`].
pub async fn answer_confirm_freeze(member: Arc<Member>, point: FreezePoint) -> Result<()> {
    let FreezePoint { shard, at } = point;
    let group = member.group(shard)?;
    let is_applied = applies_in_time(&group, at).await;
    if !is_applied || !is_frozen_at(&group.state(), at) {
        return Err(Error::unavailable(format!(
            "the replica of shard {shard} on node {} is not frozen",
            member.record.id
        )));
    }
    store::sync(group.engine()).await?;
    reached("freeze_synced");
    Ok(())
}

/// Answers [`calls::ABSORB`]. The reply is `None` if the shard was absorbed, and the reason if it certainly was not.
///
/// # Errors
///
/// `Undetermined` if the shard may have been absorbed.
pub async fn answer_absorb(member: Arc<Member>, request: AbsorbRequest) -> Result<Option<String>> {
    let AbsorbRequest { into: shard, state } = request;
    let absorbed = match member.replicas().of(shard) {
        Some(replica) => execute(&member, &replica, Operation::Absorb { state }).await,
        None => Err(Error::unavailable(format!(
            "this node has no replica of shard {shard}"
        ))),
    };
    match absorbed {
        Ok(Outcome::Absorbed { shard }) => {
            reached("shard_absorbed");
            // If this fails, the leader of the shard does it within a second.
            if let Err(error) = put_shard(&member, &shard).await {
                tracing::debug!(shard = %shard.id, %error, "can't update the shard catalogue after a merge; retrying");
            }
            Ok(None)
        }
        Ok(other) => Err(unexpected(&other)),
        Err(error) if error.kind == ErrorKind::Undetermined => Err(error),
        Err(error) => Ok(Some(error.message)),
    }
}

/// Finds out what happened to a frozen shard. If it was not absorbed, unfreezes it. If it was absorbed, but
/// this node has missed the merge, removes this node's replica. Does nothing before the deadline of the
/// merge.
///
/// # Errors
///
/// `Unavailable` if no node can tell yet what has happened to the shard.
pub async fn settle(
    member: &Arc<Member>,
    manager: &ReplicaManager,
    replica: &Arc<Replica>,
) -> Result<()> {
    let group = replica.group();
    let Some(frozen) = group.state().frozen.clone() else {
        return Ok(());
    };
    let leads = group.leadership().token().is_some();

    // Until the deadline, the neighbour may still absorb the shard.
    if member.timestamps.take(1).await? <= frozen.deadline() {
        return Ok(());
    }

    let question = MergeStatusRequest {
        shard: group.id(),
        start: frozen.range.start.clone(),
        existed_at: frozen.at,
        deadline: frozen.deadline(),
    };
    match find_outcome(member, &question).await? {
        MergeOutcome::Separate if leads => {
            tracing::info!(shard = %group.id(), "the shard was not merged, so it serves its keys again");
            reached("merge_abandoned");
            let unfreeze = Operation::Unfreeze {
                frozen_at: frozen.at,
            };
            execute(member, replica, unfreeze).await.map(drop)
        }
        MergeOutcome::Separate => Ok(()),
        MergeOutcome::Absorbed => remove_if_missed(member, manager, group, frozen.into).await,
    }
}

/// Removes this node's replica of a shard that `into` has absorbed, if the node has missed the merge.
async fn remove_if_missed(
    member: &Member,
    manager: &ReplicaManager,
    group: &Arc<Group>,
    into: ShardId,
) -> Result<()> {
    // Let this node's replica of `into` catch up first. It may still have to apply the merge, for which it needs the rows.
    if let Some(neighbour) = member.replicas().of(into) {
        let deadline = Instant::now() + BOUNDARY_TIMEOUT;
        neighbour
            .ready(ReadRequirement::Latest(Vec::new()), deadline)
            .await?;
    }

    // A replica that is still running now has missed the merge.
    let running = member.multiraft().group(group.id());
    let is_still_running = running.is_some_and(|running| Arc::ptr_eq(&running, group));
    if is_still_running && !member.multiraft().is_absorbed(group.id()) {
        manager.remove_leftover(group.id()).await?;
    }
    Ok(())
}

/// Asks all nodes, until one knows what has happened to a shard.
async fn find_outcome(member: &Member, question: &MergeStatusRequest) -> Result<MergeOutcome> {
    let mut nodes = member.multiraft().peers().ids();
    nodes.push(member.record.id);
    let candidates = Candidates {
        nodes,
        limit: CallTimeout::Each(BOUNDARY_TIMEOUT),
        follow_hints: false,
    };
    let ask = |node, timeout| calls::FIND_MERGE.send(member.multiraft(), node, question, timeout);
    candidates
        .try_each("this node knows no other node", ask)
        .await
}

/// Removes a replica that is not frozen, but whose shard was merged. This happens if the replica was removed from
/// its group while this node was down, and the shard was merged before the node returned. No replica on this node
/// needs the rows: a merge requires that all members of the group are frozen.
///
/// # Errors
///
/// `Unavailable` if no node can tell what has happened to the shard.
pub async fn remove_if_merged(
    member: &Member,
    manager: &ReplicaManager,
    shard: ShardId,
) -> Result<()> {
    let Some(replica) = member.replicas().of(shard) else {
        return Ok(());
    };
    let state = replica.group().state();
    if state.frozen.is_some() {
        return Ok(());
    }
    let start = state.descriptor.range.start.clone();
    let question = MergeStatusRequest {
        shard,
        start,
        // The shard existed when this replica applied its last command. The replica knows of no freeze, so there is no
        // later deadline to wait for.
        existed_at: state.closed,
        deadline: state.closed,
    };
    match find_outcome(member, &question).await? {
        MergeOutcome::Absorbed => manager.remove_leftover(shard).await,
        MergeOutcome::Separate => Ok(()),
    }
}

/// Answers [`calls::FIND_MERGE`]: finds out whether a shard was absorbed.
///
/// A merge removes the boundary at the first key of the absorbed shard, and only a split can create it again. So the
/// answer follows from the range of the shard that is now to the left of that boundary. Only the leader of that shard
/// can answer. For a shard that began at "m", and existed at time 50:
///
/// ```text
/// another shard has the range        the shard in question
/// [a, m), with this end since 20     is separate
/// [a, z)                             was absorbed
/// [a, m), with this end since 70     was absorbed, and a later split has chosen the same key
/// ```
///
/// # Errors
///
/// `Unavailable` if this node can't answer.
pub async fn answer_find_merge(
    member: Arc<Member>,
    request: MergeStatusRequest,
) -> Result<MergeOutcome> {
    let MergeStatusRequest {
        shard,
        start,
        existed_at,
        deadline,
    } = request;
    let can_answer = |state: &ShardState| {
        let range = &state.descriptor.range;
        // A frozen shard can't answer, because its range may be outdated: it may have been absorbed itself, even before
        // `shard` existed.
        state.descriptor.id != shard
            && state.frozen.is_none()
            && (range.contains(&start) || range.end.as_ref() == Some(&start))
    };
    for replica in member.replicas().all() {
        let group = replica.group();
        if !can_answer(&group.state()) || group.leadership().token().is_none() {
            continue;
        }

        // Until the deadline, a merge is still possible, so no shard can give a final answer. After it, wait until this
        // replica has applied all commands with earlier timestamps, because one of them may be the merge.
        let now = member.timestamps.take(1).await?;
        if now <= deadline {
            break;
        }
        let batches = replica.barrier().before_snapshot(now);
        replica
            .confirm_leadership(batches, Instant::now() + BOUNDARY_TIMEOUT)
            .await?;

        // The range may have changed during the wait, so read it again.
        let state = group.state();
        if can_answer(&state) {
            let is_boundary = state.descriptor.range.end.as_ref() == Some(&start);
            if is_boundary && state.end_since <= existed_at {
                return Ok(MergeOutcome::Separate);
            }
            return Ok(MergeOutcome::Absorbed);
        }
    }
    Err(Error::unavailable(format!(
        "node {} doesn't know what happened to shard {shard}",
        member.record.id
    )))
}
