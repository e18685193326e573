//! Creation and discovery of replicas.
//!
//! A new group needs no initialization through Raft. Each replica is created as if its log had just been
//! compacted: the members of the group are stored, and the same log id is recorded as applied on every node.
//! When the log is opened, it is purged up to this id. The first replica that campaigns becomes leader.
//!
//! A replica that is added to an existing group starts empty. It must first receive a snapshot, because the
//! logs of the other replicas don't begin with the first entry.
//!
//! When a replica is removed, its records, log and rows are deleted. Until this is complete, a record marks
//! the replica as removed, so that the deletion continues after a crash. This *mark* is a `RemovingRecord`. It lists the
//! replica's *spans*: the parts of the store in which the replica may have rows. A removal has three steps:
//!
//! ```text
//! begin_removal    replaces the replica's records with the mark
//! forget           returns the changes that delete the log, and keep only a vote
//! delete_removed   deletes the rows in the spans, and then the mark
//! ```
//!
//! In a merge, the right shard is first *frozen*, and its left neighbour then *absorbs* it: it takes over the rows.
//!
//! `check_free` ensures that the key range of a new replica doesn't overlap the rows of another one on this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::Membership;

use super::records::{
    self, AppliedRecord, InstallingRecord, RemovingRecord, ReplicaRecord, StoredMembership, Vote,
};
use super::row_deletion::delete_rows;
use super::row_write_lock::RowWriteLock;
use crate::keys::{self, NODE_GROUP, RecordKind};
use kvorum_platform::reached;
use kvorum_raft_log::entry::{LeaderId, LogId};
use kvorum_raft_log::{LogChange, SegmentLog};
use kvorum_rows::engine::{Durability, Engine, Family, WriteBatch};
use kvorum_rows::mvcc::ReplicaSpans;
use kvorum_shard::ShardState;
use kvorum_types::{
    Direction, Error, KeyRange, NodeId, Result, ShardDescriptor, ShardId, Timestamp,
};

/// Creates this node's replicas of new groups with one synced write. Every node must pass the same descriptor for
/// a group. The descriptor's replicas become the members. This node must not have any rows in the group's key range
/// yet. Existing replicas are not changed. Returns whether any replica was created.
///
/// # Errors
///
/// `Invalid` if a descriptor has no replicas or uses [`NODE_GROUP`] as its id. Errors of the engine. After an
/// error, no replica was created.
pub fn create_groups(engine: &dyn Engine, descriptors: &[ShardDescriptor]) -> Result<bool> {
    let mut batch = WriteBatch::new();
    for descriptor in descriptors {
        check_descriptor(descriptor)?;
        if !exists(engine, descriptor.id)? {
            put_group(&mut batch, ShardState::new(descriptor.clone()));
        }
    }
    if batch.is_empty() {
        return Ok(false);
    }
    engine.write(batch, Durability::Synced)?;
    Ok(true)
}

fn check_descriptor(descriptor: &ShardDescriptor) -> Result<()> {
    if descriptor.replicas.is_empty() || descriptor.id == NODE_GROUP {
        return Err(Error::invalid(format!(
            "can't create shard {} with {} replicas: use a shard id below {NODE_GROUP} and at least one node",
            descriptor.id,
            descriptor.replicas.len()
        )));
    }
    Ok(())
}

/// Adds the records of a replica in a new group to `batch`. `state` is its initial state.
pub fn put_group(batch: &mut WriteBatch, state: ShardState) {
    // Use the lowest possible leader id, so that every real leader id is higher. The replica has not voted
    // yet, so no vote is stored.
    let leader = LeaderId {
        term: 0,
        node_id: NodeId(0),
    };
    let seed = LogId::new(leader, 1);
    let voters: BTreeSet<NodeId> = state.descriptor.replicas.iter().copied().collect();
    let group = state.descriptor.id;
    let membership = Membership::new_with_defaults(vec![voters], []);
    let applied = AppliedRecord {
        last_log_id: Some(seed),
        membership: StoredMembership::new(Some(seed), membership),
        state: Arc::new(state),
        lineage: crate::Lineage::default(),
    };

    let replica = ReplicaRecord {
        is_first_on_node: true,
    };
    records::put(batch, group, RecordKind::Replica, &replica);
    applied.put(batch);
}

/// Creates an empty replica of an existing group and syncs it to disk. The replica later receives its data in
/// a snapshot. `is_first_on_node` is stored; see `ReplicaRecord`. Returns `false` and changes nothing if
/// the replica exists.
///
/// # Errors
///
/// `Unavailable` if this node has rows in `range`, the range of the shard; see `check_free`.
pub fn create_empty_replica(
    engine: &dyn Engine,
    group: ShardId,
    range: &KeyRange,
    is_first_on_node: bool,
) -> Result<bool> {
    // Check the range first, and then whether the replica exists. A split frees the range and creates the
    // replica in one step. In the other order, a split between the two checks would remain unnoticed, and the
    // replica would be created twice.
    //
    // An empty replica has no rows that could replace those of a frozen one. The timestamp zero rules that exception out.
    check_free(engine, group, range, Timestamp::ZERO)?;
    if exists(engine, group)? {
        return Ok(false);
    }

    let mut batch = WriteBatch::new();
    let replica = ReplicaRecord { is_first_on_node };
    records::put(&mut batch, group, RecordKind::Replica, &replica);
    engine.write(batch, Durability::Synced)?;
    Ok(true)
}

/// Marks a replica as removed, and syncs the mark to disk. The log must then be deleted with [`forget`], and
/// the rows with [`delete_removed`]. After a crash, the next start of the node has to do this.
pub(crate) fn begin_removal(engine: &dyn Engine, group: ShardId, vote: Option<Vote>) -> Result<()> {
    let applied = AppliedRecord::read(engine.view().as_ref(), group)?;
    let applied = applied.unwrap_or_else(|| AppliedRecord::empty(group));
    // If the installation of a snapshot was interrupted, there may be rows anywhere in the range that it
    // replaces.
    let installing: Option<InstallingRecord> =
        records::read(engine, group, RecordKind::Installing)?;
    let spans = match installing {
        Some(record) => record.replaced,
        None => applied.state.spans(),
    };

    let mut batch = WriteBatch::new();
    put_removal(&mut batch, group, RemovingRecord { spans, vote });
    engine.write(batch, Durability::Synced)
}

/// Adds the deletion of an absorbed replica's records to `batch`. The replica that has absorbed it keeps the
/// rows. After `batch` is synced, the caller must delete the log with [`forget`].
pub(crate) fn put_absorbed(batch: &mut WriteBatch, group: ShardId) {
    // The mark lists the rows to delete. None may be deleted here, so it gets the spans of an empty replica.
    let spans = AppliedRecord::empty(group).state.spans();
    put_removal(batch, group, RemovingRecord { spans, vote: None });
}

fn put_removal(batch: &mut WriteBatch, group: ShardId, record: RemovingRecord) {
    records::put(batch, group, RecordKind::Removing, &record);
    for kind in [
        RecordKind::Replica,
        RecordKind::Applied,
        RecordKind::Snapshot,
        RecordKind::Installing,
        RecordKind::Diverged,
        RecordKind::Disputed,
    ] {
        batch.delete(Family::Group, keys::record(group, kind));
    }
}

/// Deletes the rows of the replicas that [`begin_removal`] has marked, and then their marks. This can take minutes,
/// because the parts of shard histories that are shared with other replicas must be read.
///
/// Skips the replicas for which `has_log` returns true: their marks are still needed to delete their logs after a crash.
/// Returns the number of replicas that were deleted. If `is_cancelled` stops the work, all marks remain, and the result
/// is 0.
pub(crate) fn delete_removed(
    engine: &dyn Engine,
    lock: &RowWriteLock,
    has_log: &dyn Fn(ShardId) -> bool,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<usize> {
    let mut removed = removed_replicas(engine)?;
    removed.retain(|group, _| !has_log(*group));
    if removed.is_empty() {
        return Ok(0);
    }

    for record in removed.values() {
        let is_finished = delete_rows(engine, lock, &record.spans, is_cancelled)?;
        if !is_finished {
            return Ok(0);
        }
    }
    reached("removed_rows_deleted");

    // Delete the marks last. The sync also makes the deletion of the rows durable.
    let mut batch = WriteBatch::new();
    for group in removed.keys() {
        tracing::info!(%group, "deleted the data of a removed replica");
        batch.delete(Family::Group, keys::record(*group, RecordKind::Removing));
    }
    engine.write(batch, Durability::Synced)?;
    Ok(removed.len())
}

/// Returns the removed replicas whose rows have not been deleted completely.
fn removed_replicas(engine: &dyn Engine) -> Result<BTreeMap<ShardId, RemovingRecord>> {
    let mut removed = BTreeMap::new();
    for group in groups_with(engine, RecordKind::Removing)? {
        if let Some(record) = records::read(engine, group, RecordKind::Removing)? {
            removed.insert(group, record);
        }
    }
    Ok(removed)
}

/// Checks that a replica of `group` on this node can receive the rows in `range`. `closed` is the closed
/// timestamp of these rows.
///
/// No other replica on this node may have rows in the range, with one exception: `group` may have absorbed
/// the shard of the other replica, while this node has not applied the merge yet. This is the case if the
/// other replica is frozen, and the received rows are newer than the freeze. They then replace the rows of
/// the other replica. Returns the shards and spans of these replicas.
///
/// # Errors
///
/// `Unavailable` if another replica on this node has rows in the range, or if such rows are being deleted.
/// For example, the other replica may not have applied a split yet. Applying the split creates the replica of
/// `group`.
pub(crate) fn check_free(
    engine: &dyn Engine,
    group: ShardId,
    range: &KeyRange,
    closed: Timestamp,
) -> Result<Vec<(ShardId, ReplicaSpans)>> {
    let refuse = |why: String| Err(Error::unavailable(format!("{why}: retry later")));
    for (other, record) in removed_replicas(engine)? {
        if record.spans.range.intersect(range).is_some() {
            return refuse(format!(
                "this node is still deleting the data of an earlier replica of shard {other}"
            ));
        }
    }

    // Any other replica that overlaps the range must be one that `group` has absorbed.
    let view = engine.view();
    let mut absorbed = Vec::new();
    for other in list_groups(engine)? {
        if other == group {
            continue;
        }
        let Some(AppliedRecord { state, .. }) = AppliedRecord::read(view.as_ref(), other)? else {
            continue;
        };
        if state.stored_range().intersect(range).is_none() {
            continue;
        }

        let frozen = state.frozen.as_ref();
        let is_absorbed = frozen.is_some_and(|frozen| frozen.into == group && closed > frozen.at);
        if !is_absorbed {
            return refuse(format!(
                "the replica of shard {other} on this node still has keys of shard {group}"
            ));
        }
        absorbed.push((other, state.spans()));
    }
    Ok(absorbed)
}

/// Deletes the logs of removed replicas, in case a crash has interrupted the removal. Must run before any
/// group is opened.
pub(crate) fn forget_removed(engine: &dyn Engine, log: &SegmentLog) -> Result<()> {
    let mut changes = Vec::new();
    for (group, record) in removed_replicas(engine)? {
        let vote = newer_vote(record.vote, log.summary(group).vote);
        changes.extend(forget(group, vote));
    }
    if !changes.is_empty() {
        log.write(&changes, true)?;
    }
    Ok(())
}

/// Returns the changes that delete the log of a removed replica, and store `vote`. The node may later receive
/// a new replica of the same group. Because of the vote, the new replica neither follows nor elects leaders
/// from before the removal. These leaders may still count the old replica as a voter.
pub(crate) fn forget(group: ShardId, vote: Option<Vote>) -> Vec<LogChange> {
    let mut changes = vec![LogChange::Forget { group }];
    if let Some(mut vote) = vote {
        // A committed vote means that its candidate was elected. If the candidate was this node, the new replica
        // could consider itself the leader. So store the vote as uncommitted.
        vote.committed = false;
        changes.push(LogChange::Vote { group, vote });
    }
    changes
}

/// Returns the vote with the higher leader id.
pub(crate) fn newer_vote(a: Option<Vote>, b: Option<Vote>) -> Option<Vote> {
    match (a, b) {
        (Some(a), Some(b)) if b.leader_id > a.leader_id => Some(b),
        (Some(a), _) => Some(a),
        (None, b) => b,
    }
}

pub(super) fn exists(engine: &dyn Engine, group: ShardId) -> Result<bool> {
    let record = engine.get(Family::Group, &keys::record(group, RecordKind::Replica))?;
    Ok(record.is_some())
}

pub fn list_groups(engine: &dyn Engine) -> Result<Vec<ShardId>> {
    groups_with(engine, RecordKind::Replica)
}

/// Returns the groups that have a record of the given kind.
pub(super) fn groups_with(engine: &dyn Engine, wanted: RecordKind) -> Result<Vec<ShardId>> {
    let view = engine.view();
    let mut groups = Vec::new();
    for row in view.scan(Family::Group, &KeyRange::all(), Direction::Forward) {
        let (key, _) = row?;
        let Some((group, kind)) = keys::parse_record(&key) else {
            return Err(Error::corrupt(format!(
                "family {} has a key that does not belong to a group: {}",
                Family::Group.name(),
                hex::encode(&key)
            )));
        };
        if group != NODE_GROUP && kind == wanted as u8 {
            groups.push(group);
        }
    }
    Ok(groups)
}
