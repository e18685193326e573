//! Records that a group stores in addition to its log and rows.
//!
//! Each record is one row of the family `Group`, under the id of its group and its `RecordKind`:
//!
//! ```text
//! record             exists
//! ReplicaRecord      from the creation of a replica until its removal begins
//! AppliedRecord      once the replica has data, until its removal begins
//! SnapshotRecord     once the replica has built or installed a snapshot
//! InstallingRecord   while a snapshot replaces the replica's rows
//! RemovingRecord     from the beginning of the removal until all rows are deleted
//! ```

use std::sync::Arc;

use openraft::impls::{EmptyNode, EntryPayload};
use serde::{Deserialize, Serialize};

use super::kept_ranges::KeptKeys;
use super::snapshot_ranges::SnapshotRange;
use crate::Lineage;
use crate::keys::{self, RecordKind};
use kvorum_raft_log::entry::{LeaderId, LogEntry, LogId};
use kvorum_rows::engine::{Engine, Family, StagedName, View, WriteBatch};
use kvorum_rows::mvcc::ReplicaSpans;
use kvorum_shard::{self as shard, AppliedEntry, ShardState};
use kvorum_types::codec;
use kvorum_types::{Epoch, Error, ErrorKind, KeyRange, NodeId, Result, ShardDescriptor, ShardId};

pub use kvorum_raft_log::entry::Vote;

/// A group's members, with the id of the entry that set them.
pub type StoredMembership =
    openraft::StoredMembership<LeaderId, openraft::Membership<NodeId, EmptyNode>>;
pub type SnapshotMeta = openraft::SnapshotMeta<LeaderId, openraft::Membership<NodeId, EmptyNode>>;

/// The applied position and state of a replica. Written in the same batch as the rows of each entry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AppliedRecord {
    /// The id of the last applied entry.
    pub last_log_id: Option<LogId>,
    pub membership: StoredMembership,
    pub state: Arc<ShardState>,
    /// The first applied entry of each recent leader. It shows which leader wrote an index, even after the log is purged.
    pub lineage: Lineage,
}

/// The last entry in the newest snapshot.
#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotRecord(pub Option<LogId>);

kvorum_types::stored!(
    SnapshotRecord,
    RemovingRecord,
    InstallingRecord,
    ReplicaRecord,
    AppliedRecord,
    RangeLabel
);

impl AppliedRecord {
    /// The record of an empty replica. The key range is empty until a snapshot is installed.
    pub fn empty(group: ShardId) -> Self {
        let range = KeyRange::new("", Some("".into()));
        let descriptor = ShardDescriptor {
            id: group,
            range,
            epoch: Epoch(0),
            replicas: Vec::new(),
        };
        Self {
            last_log_id: None,
            membership: StoredMembership::default(),
            state: Arc::new(ShardState::new(descriptor)),
            lineage: Lineage::default(),
        }
    }

    /// The index of the last applied entry, or 0 if there is none.
    pub fn index(&self) -> u64 {
        self.last_log_id.map_or(0, |id| id.index)
    }

    pub fn snapshot_meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.last_log_id,
            last_membership: self.membership.clone(),
        }
    }

    /// Advances the position to `entry`, adds the entry's rows to `batch`, and updates `state`. The caller stores `state` in
    /// this record after the last entry.
    pub(crate) fn apply(
        &mut self,
        state: &mut ShardState,
        stored: &dyn View,
        batch: &mut WriteBatch,
        entry: LogEntry,
    ) -> Result<AppliedEntry> {
        self.last_log_id = Some(entry.log_id);
        self.lineage.push(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => Ok(AppliedEntry::default()),
            EntryPayload::Normal(payload) => {
                // An entry that can't be decoded must stop the replica. Skipping it would make the replicas
                // diverge.
                shard::apply(state, stored, batch, &payload.0).map_err(|error| {
                    if error.kind != ErrorKind::Corrupt {
                        return error;
                    }
                    let id = entry.log_id;
                    let group = state.descriptor.id;
                    Error::corrupt(format!("can't apply entry {id} of group {group}: {error}"))
                })
            }
            EntryPayload::Membership(membership) => {
                apply_membership(state, &membership);
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                Ok(AppliedEntry::default())
            }
        }
    }

    pub(crate) fn put(&self, batch: &mut WriteBatch) {
        put(batch, self.state.descriptor.id, RecordKind::Applied, self);
    }

    /// Reads the record of a group. Returns `None` if the group has not applied anything.
    pub fn read(view: &dyn View, group: ShardId) -> Result<Option<Self>> {
        let Some(bytes) = view.get(Family::Group, &keys::record(group, RecordKind::Applied))?
        else {
            return Ok(None);
        };
        let record: Self = codec::decode(&bytes, "the applied record of a group")?;
        if record.state.descriptor.id != group {
            return Err(Error::corrupt(format!(
                "the applied record of group {group} belongs to group {}",
                record.state.descriptor.id
            )));
        }
        Ok(Some(record))
    }

    /// Whether a group's record ends where its lineage should begin, as those of builds before the first release do.
    pub fn any_lacks_lineage(engine: &dyn Engine) -> Result<bool> {
        const EMPTY_LIST: &[u8] = &[0];
        for group in super::bootstrap::groups_with(engine, RecordKind::Applied)? {
            let stored = engine.get(Family::Group, &keys::record(group, RecordKind::Applied))?;
            let completed = [&stored.unwrap_or_default()[..], EMPTY_LIST].concat();
            if codec::decode::<Self>(&completed, "the applied record of a group").is_ok() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Copies a new Raft membership to the state of the shard.
fn apply_membership(state: &mut ShardState, membership: &openraft::Membership<NodeId, EmptyNode>) {
    // The descriptor lists only the voters. Each change of them begins a new epoch.
    let voters: Vec<NodeId> = membership.voter_ids().collect();
    if state.descriptor.replicas != voters {
        state.descriptor.replicas = voters;
        state.descriptor.epoch = Epoch(state.descriptor.epoch.0 + 1);
    }

    // In joint consensus, the group has two sets of voters: the old one and the new one.
    let is_joint = membership.get_joint_config().len() > 1;
    if is_joint {
        kvorum_platform::reached("joint_voters_applied");
    }

    // The shard can't be split or merged during joint consensus, or while the group has learners.
    state.replicas_changing = is_joint || membership.non_write_voter_ids().next().is_some();
}

/// Shows that this node has a replica of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ReplicaRecord {
    /// Whether this is the first replica of the group on this node. If so, it may vote before it has data: no
    /// earlier replica can have acknowledged entries that this one lacks.
    pub(crate) is_first_on_node: bool,
}

/// A received snapshot that is being installed. While this record exists, the replica may contain a mix of
/// old and new rows.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct InstallingRecord {
    pub(crate) staged: Vec<StagedName>,
    /// The replica's applied record after the installation.
    pub(crate) applied: AppliedRecord,
    /// The existing rows, which are deleted, except for those in `kept`.
    pub(crate) replaced: ReplicaSpans,
    pub(crate) kept: KeptKeys,
    /// Whether the existing rows have been deleted.
    pub(crate) is_cleared: bool,
}

/// The label of a staged range of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct RangeLabel {
    pub(crate) group: ShardId,
    pub(crate) range: SnapshotRange,
}

/// A removed replica whose rows have not been deleted completely.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct RemovingRecord {
    pub(crate) spans: ReplicaSpans,
    /// The vote that is stored when the log is deleted. It prevents a later replica of the group on this node
    /// from following an old leader; see [`forget`](super::bootstrap::forget).
    pub(crate) vote: Option<Vote>,
}

pub(crate) fn read<T: codec::Stored>(
    engine: &dyn Engine,
    group: ShardId,
    kind: RecordKind,
) -> Result<Option<T>> {
    let Some(bytes) = engine.get(Family::Group, &keys::record(group, kind))? else {
        return Ok(None);
    };
    let record = codec::decode(&bytes, &format!("record {kind:?} of group {group}"))?;
    Ok(Some(record))
}

pub(crate) fn has(view: &dyn View, group: ShardId, kind: RecordKind) -> Result<bool> {
    let record = view.get(Family::Group, &keys::record(group, kind))?;
    Ok(record.is_some())
}

pub(crate) fn put(
    batch: &mut WriteBatch,
    group: ShardId,
    kind: RecordKind,
    record: &impl codec::Stored,
) {
    batch.put(
        Family::Group,
        keys::record(group, kind),
        codec::encode(record),
    );
}
