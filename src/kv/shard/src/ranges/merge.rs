//! Merging two neighbouring shards: the left one absorbs the right one.
//!
//! As in CockroachDB's [range merges], the replicas must be on the same nodes, and all replicas of the right
//! shard are frozen first. There, the left range coordinates the merge in a transaction. Here, the right
//! shard coordinates it, with two commands and a deadline.
//!
//! ```text
//! shard 1, keys a to m     shard 2, keys m to z
//!                          Freeze       refuses all reads and commands from now on
//!                                       all its replicas apply this command, and sync their rows
//! Absorb                                contains the final state of shard 2
//! shard 1, keys a to z
//! ```
//!
//! No rows are copied, because both shards have replicas on the same nodes, and each row belongs to the shard
//! that contains its key.
//!
//! If shard 1 refuses `Absorb`, shard 2 is unfrozen. If the outcome is unknown, shard 2 stays frozen until it
//! is certain that shard 1 has not absorbed it, and never will:
//!
//! - `Absorb` has an effect only until a deadline ([`FrozenShard::deadline`]), and only if the range of shard
//!   1 has not changed since the freeze.
//! - After the deadline, the leader of shard 2 asks its left neighbour how old the boundary between them is
//!   ([`ShardState::end_since`]). The neighbour answers only after it has applied all commands up to the
//!   deadline. If the boundary is older than the freeze, the shards were not merged: a merge removes the
//!   boundary, and a later split creates a new one.
//!
//! [range merges]: https://github.com/cockroachdb/cockroach/blob/master/docs/tech-notes/range-merges.md

use bytes::Bytes;
use itertools::Itertools;

use crate::context::CommandContext;
use crate::{FrozenShard, ShardState, TxnCounts, changes};
use kvorum_rows::shard_history::InheritedHistory;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::codec;
use kvorum_types::{
    Epoch, KeyRange, MergeRefusalReason, Outcome, Refusal, Result, ShardDescriptor, ShardId,
    Timestamp,
};

/// The maximum of [`TxnCounts::committed`] after a merge, which is far above any real number of records.
/// Without this limit, the count could overflow, because a split and a subsequent merge can double it.
const MAX_COMMITTED: u64 = 1 << 48;

/// Freezes the shard, so that its left neighbour `into` can absorb it. `timestamp` is the timestamp of the command.
///
/// The range in the descriptor becomes empty, so the shard no longer serves any key. [`FrozenShard::range`] keeps the
/// real range, for [`absorb`] or [`unfreeze`].
pub fn freeze(state: &mut ShardState, timestamp: Timestamp, into: ShardId) -> Outcome {
    if state.replicas_changing {
        return Outcome::Refused(Refusal::ReplicasChanging);
    }
    let range = state.descriptor.range.clone();
    state.frozen = Some(FrozenShard {
        into,
        range: range.clone(),
        at: timestamp,
    });
    if !bugs::on(Bug::MergeWithoutFreeze) {
        state.descriptor.range = KeyRange::new(range.start.clone(), Some(range.start));
    }
    state.descriptor.epoch = Epoch(state.descriptor.epoch.0 + 1);
    Outcome::Frozen { at: timestamp }
}

/// Lets the shard serve its keys again if it is still frozen by the command with the timestamp `frozen_at`.
pub fn unfreeze(state: &mut ShardState, frozen_at: Timestamp) -> Outcome {
    if let Some(frozen) = state.frozen.take_if(|frozen| frozen.at == frozen_at) {
        state.descriptor.range = frozen.range;
        state.descriptor.epoch = Epoch(state.descriptor.epoch.0 + 1);
    }
    Outcome::Unfrozen
}

/// Adds the keys of the frozen right neighbour to the shard. `neighbour` is its encoded state.
///
/// # Errors
///
/// `Corrupt` if `neighbour` can't be decoded.
pub fn absorb(context: &mut CommandContext<'_, '_>, neighbour: &Bytes) -> Result<Outcome> {
    let state = &mut *context.state;
    let timestamp = context.timestamp;
    let neighbour: ShardState =
        codec::decode_message(neighbour, "the state of a shard that is being merged")?;
    if state.replicas_changing {
        return Ok(Outcome::Refused(Refusal::ReplicasChanging));
    }

    let range = match check(state, timestamp, &neighbour) {
        Ok(range) => range,
        Err(reason) => return Ok(Outcome::Refused(Refusal::CannotAbsorb(reason))),
    };

    // Combine the states of both shards. Counts add up. `safe_point`, `history_start` and `truncated` each say from when on
    // a shard can serve reads or changes. They must hold for all keys of the merged shard, so the later one applies.
    context.shards.absorbed.push(neighbour.descriptor.id);
    state.inherited = inherited(state, &neighbour);
    let ours = state.counts;
    let theirs = neighbour.counts;
    state.counts = TxnCounts {
        locks: ours.locks + theirs.locks,
        read_locks: ours.read_locks + theirs.read_locks,
        range_locks: ours.range_locks + theirs.range_locks,
        deletion_locks: ours.deletion_locks + theirs.deletion_locks,
        committed: (ours.committed + theirs.committed).min(MAX_COMMITTED),
    };
    state.safe_point = state.safe_point.max(neighbour.safe_point);
    state.history_start = state.history_start.max(neighbour.history_start);
    state.truncated = state.truncated.max(neighbour.truncated);
    state
        .inherited
        .retain(|history| history.through > state.safe_point);
    state.garbage = state.garbage.plus(neighbour.garbage);
    state.constraints.absorb(&neighbour.constraints, timestamp);

    // Extend the range. The neighbour's right boundary becomes this shard's, and keeps its age.
    state.end_since = neighbour.end_since;
    state.range_since = timestamp;
    let ShardDescriptor {
        range: own, epoch, ..
    } = &mut state.descriptor;
    own.end = range.end;
    *epoch = Epoch(epoch.0.max(neighbour.descriptor.epoch.0) + 1);
    Ok(Outcome::Absorbed {
        shard: state.descriptor.clone(),
    })
}

/// Returns the range of the neighbour if the shard can absorb it.
fn check(
    state: &ShardState,
    timestamp: Timestamp,
    neighbour: &ShardState,
) -> Result<KeyRange, MergeRefusalReason> {
    let frozen = neighbour
        .frozen
        .as_ref()
        .filter(|frozen| frozen.into == state.descriptor.id);
    let frozen = frozen.ok_or(MergeRefusalReason::NotAdjacent)?;

    // The range of this shard must not have changed since the freeze. Otherwise, this shard may already have
    // absorbed the neighbour, or the neighbour may have been unfrozen because another shard confirmed the
    // boundary.
    let is_adjacent = state.descriptor.range.end.as_ref() == Some(&frozen.range.start);
    if !is_adjacent || state.range_since > frozen.at {
        return Err(MergeRefusalReason::NotAdjacent);
    }
    if state
        .descriptor
        .replicas
        .iter()
        .sorted()
        .ne(neighbour.descriptor.replicas.iter().sorted())
    {
        return Err(MergeRefusalReason::DifferentReplicas);
    }
    if timestamp > frozen.deadline() {
        return Err(MergeRefusalReason::TooLate);
    }
    Ok(frozen.range.clone())
}

/// Returns the histories of other shards that contain earlier rows of the merged shard. Each shard occurs
/// only once. The history of the absorbing shard itself is not inherited.
///
/// A shard writes old versions and changes under its own id, and they stay there after a split or merge. So the merged
/// shard inherits the neighbour's own history, and all that the neighbour has inherited. If both shards refer to the same
/// history, the reference that reaches further in time is kept.
fn inherited(state: &ShardState, neighbour: &ShardState) -> Vec<InheritedHistory> {
    let mut inherited: Vec<InheritedHistory> = state.inherited.clone();
    for history in changes::changelogs(neighbour, neighbour.closed) {
        if history.shard == state.descriptor.id {
            continue;
        }
        match inherited
            .iter_mut()
            .find(|known| known.shard == history.shard)
        {
            Some(known) if known.through < history.through => *known = history,
            Some(_) => {}
            None => inherited.push(history),
        }
    }
    inherited
}
