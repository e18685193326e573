//! A snapshot of a replica's rows: opened on the sender, and checked on the receiver.
//!
//! On the sender, a snapshot is only a handle without data (`SnapshotSource`). When the snapshot is sent, the
//! rows and the applied record are read from the same view, so they match. The applied record contains the id
//! of the last applied entry and the state of the shard. Both the rows and the record can be newer than the
//! metadata that openraft has seen.
//!
//! The receiver *stages* the [ranges](super::snapshot_ranges) of a snapshot next to its store. It *keeps* those in which its
//! outdated replica [already has the same rows](super::kept_ranges). Together, they form a `ReceivedSnapshot`, which is then
//! [installed](super::installation). The receiver calls its methods in this order:
//!
//! ```text
//! assemble      checks that the staged and the kept ranges are exactly those of the sender
//! reserve       reserves the key range
//! check_kept    fails early if the kept rows have changed since the comparison
//!               (openraft queues the snapshot, and the replica may apply more entries)
//! check         compares the snapshot with openraft's metadata
//! check_kept    again, because of those entries
//! into_record   returns the record with which a restart can complete the installation
//! ```
//!
//! A *range* of a snapshot is thus a part of its rows. The *key range* is something else: all keys of the snapshot's shard.
//! The receiver *reserves* the key range before the installation, so that it accepts no snapshot of an overlapping shard.
//! *Spans* are parts of a store: `SnapshotSpans` are those that the sender reads, and `ReplicaSpans` are those in which a
//! replica may have rows.

use std::sync::Arc;

use tokio::sync::OwnedMutexGuard;

use super::kept_ranges::KeptRanges;
use super::records::{self, AppliedRecord, InstallingRecord, SnapshotMeta};
use super::reserved_ranges::{ReservedRange, ReservedRanges};
use super::snapshot_ranges::{RangeHasher, RowPosition, SnapshotRange, SnapshotSpans, list_digest};
use super::staged_ranges::{self, RangeReceiver};
use crate::keys::RecordKind;
use kvorum_platform::reached;
use kvorum_raft_log::entry::LeaderId;
use kvorum_rows::engine::{Engine, GcPause, SharedEngine, StagedName, View};
use kvorum_rows::mvcc::ReplicaSpans;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Error, NodeId, Result, ShardId};

/// The data of a snapshot, as exchanged with openraft.
#[derive(Debug)]
pub enum SnapshotData {
    /// A snapshot to send. Its rows are read when it is sent.
    Source(SnapshotSource),
    /// A received snapshot with staged rows.
    Received(ReceivedSnapshot),
}

/// A handle for sending a snapshot of the live replica.
#[derive(Clone, derive_more::Debug)]
pub struct SnapshotSource {
    pub(super) group: ShardId,
    #[debug(skip)]
    pub(crate) engine: SharedEngine,
}

/// The rows and the applied record of a replica at one point in time.
pub(crate) struct SnapshotView<'e> {
    pub view: Box<dyn View + 'e>,
    pub applied: AppliedRecord,
    pub spans: SnapshotSpans,
    /// Compaction ignores open views, so it could otherwise delete rows that the receiver needs.
    _gc_pause: GcPause,
}

impl SnapshotSource {
    /// Checks that this replica has applied the entry that added `node` to the group. Without this check, the
    /// snapshot could be older than a merge that the new replica would then apply without having the rows.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the entry has not been applied yet.
    pub(crate) fn check_includes(&self, node: NodeId) -> Result<()> {
        let applied = AppliedRecord::read(self.engine.view().as_ref(), self.group)?;
        if let Some(applied) = applied
            && applied
                .membership
                .nodes()
                .any(|(member, _)| *member == node)
        {
            return Ok(());
        }
        Err(Error::unavailable(format!(
            "group {} has not applied the change that adds node {node}: retry",
            self.group
        )))
    }

    /// Opens a view of the current rows. This blocks on disk reads. `sender` is the leadership under which this node sends
    /// the snapshot, or `None` for a copy within this process.
    ///
    /// # Errors
    ///
    /// - `Unavailable` if this replica is installing a snapshot itself, has no data yet, or differs from the
    ///   other replicas.
    /// - `Unavailable` if this replica has applied entries of a newer leader than `sender`. The snapshot is
    ///   sent on behalf of `sender`, so it must not contain such entries.
    /// - The errors of the engine.
    pub(crate) fn open(&self, sender: Option<LeaderId>) -> Result<SnapshotView<'_>> {
        let gc_pause = self.engine.gc().pause();
        let view = self.engine.view();
        if records::has(&*view, self.group, RecordKind::Installing)? {
            return Err(Error::unavailable(format!(
                "group {} is installing a snapshot and can't send one",
                self.group
            )));
        }
        if records::has(&*view, self.group, RecordKind::Diverged)?
            || records::has(&*view, self.group, RecordKind::Disputed)?
        {
            return Err(Error::unavailable(format!(
                "this replica of group {} differs from the others and must not send a snapshot",
                self.group
            )));
        }

        let applied = AppliedRecord::read(view.as_ref(), self.group)?.ok_or_else(|| {
            Error::unavailable(format!("group {} has nothing to send yet", self.group))
        })?;
        if let Some(sender) = sender
            && let Some(last) = applied.last_log_id
            && last.leader_id > sender
        {
            return Err(Error::unavailable(format!(
                "can't send a snapshot of group {} under leadership {sender}: entry {last} of a newer \
                 leadership has been applied",
                self.group
            )));
        }

        let spans = SnapshotSpans::new(view.as_ref(), &applied.state)?;
        Ok(SnapshotView {
            view,
            applied,
            spans,
            _gc_pause: gc_pause,
        })
    }

    /// Copies the snapshot to a replica in the same process, in ranges of about `range_bytes`.
    pub(crate) fn copy_to(
        &self,
        engine: &dyn Engine,
        range_bytes: u64,
    ) -> Result<ReceivedSnapshot> {
        let snapshot = self.open(None)?;
        let end = RowPosition::end();
        let mut ranges: Vec<SnapshotRange> = Vec::new();
        while RowPosition::after(&ranges) < end {
            let start = RowPosition::after(&ranges);
            let mut hasher = RangeHasher::default();
            let chunk = snapshot
                .spans
                .read(&*snapshot.view, &start, &end, range_bytes)?;
            hasher.add(&chunk.rows);
            let range = hasher.finish(start, chunk.next);

            let mut receiver = RangeReceiver::begin(engine, &snapshot.applied.state)?;
            receiver.rows(&chunk.rows)?;
            receiver.finish(range.clone())?;
            ranges.push(range);
        }
        ReceivedSnapshot::assemble(
            engine,
            snapshot.applied,
            KeptRanges::default(),
            list_digest(&ranges),
        )
    }
}

/// A received snapshot with staged and verified rows.
#[derive(Debug)]
pub struct ReceivedSnapshot {
    /// The names of the staged ranges. The list is empty if all ranges were kept. It is `None` only for a snapshot
    /// [without rows](Self::without_rows).
    staged: Option<Vec<StagedName>>,
    kept: Box<KeptRanges>,
    /// The size of the largest staged range, for which the installation needs additional space.
    pub(crate) largest_staged_bytes: u64,
    /// Prevents changes of the staged ranges.
    pub(crate) lock: Option<OwnedMutexGuard<()>>,
    applied: AppliedRecord,
    /// Set by [`reserve`](Self::reserve). Snapshots that are copied on the same node need no reservation.
    pub(super) reserved: Option<ReservedRange>,
    /// The shards that were merged into the snapshot's shard, but still have replicas on this node. Each has the *spans*
    /// of its replica: the ranges of the store that contain its rows. Set by [`reserve`](Self::reserve).
    absorbed: Vec<(ShardId, ReplicaSpans)>,
}

impl ReceivedSnapshot {
    /// Returns a snapshot for a replica that has already applied its last entry. It can't be installed.
    pub(crate) fn without_rows(applied: AppliedRecord) -> Self {
        Self {
            staged: None,
            kept: Box::default(),
            largest_staged_bytes: 0,
            lock: None,
            applied,
            reserved: None,
            absorbed: Vec::new(),
        }
    }

    /// Combines the staged and the kept ranges. `digest` is the [`list_digest`] of the sender's ranges.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the ranges leave a gap, or differ from those of the sender. Errors of the engine.
    pub(crate) fn assemble(
        engine: &dyn Engine,
        applied: AppliedRecord,
        kept: KeptRanges,
        digest: u128,
    ) -> Result<Self> {
        let group = applied.state.descriptor.id;
        let staged = staged_ranges::of_group(engine, group)?;
        let mut ranges: Vec<SnapshotRange> = staged.keys().chain(kept.ranges()).cloned().collect();
        ranges.sort();
        let is_complete = cover_all_rows(&ranges) && list_digest(&ranges) == digest;
        if !is_complete && !bugs::on(Bug::MissingSnapshotRangeIgnored) {
            return Err(Error::unavailable(format!(
                "the {} ranges on this node don't form the snapshot of group {group}. Nothing was installed: compare \
                 them again",
                ranges.len()
            )));
        }
        reached("snapshot_staged");

        let staged_sizes = staged.keys().map(|range| range.size_bytes);
        let largest_staged_bytes = staged_sizes.max().unwrap_or(0);
        Ok(Self {
            largest_staged_bytes,
            staged: Some(staged.into_values().collect()),
            kept: Box::new(kept),
            ..Self::without_rows(applied)
        })
    }

    /// Checks that the kept rows are still those that were compared.
    pub(crate) fn check_kept(&self, replica: &AppliedRecord) -> Result<()> {
        if self.kept.is_valid_for(replica, &self.applied) {
            return Ok(());
        }
        Err(Error::unavailable(format!(
            "the replica of group {} has changed since it was compared with the snapshot. Nothing was installed: \
             compare it again",
            self.applied.state.descriptor.id
        )))
    }

    pub fn meta(&self) -> SnapshotMeta {
        self.applied.snapshot_meta()
    }

    /// Reserves the key range of the snapshot until the snapshot is installed or dropped. Until then, this
    /// node accepts no snapshot of another shard that overlaps this range.
    ///
    /// # Errors
    ///
    /// The errors of [`ReservedRanges::reserve`].
    pub(crate) fn reserve(
        mut self,
        engine: &dyn Engine,
        ranges: &Arc<ReservedRanges>,
    ) -> Result<Self> {
        let state = &self.applied.state;
        let (reserved, absorbed) = ranges.reserve(
            engine,
            state.descriptor.id,
            state.stored_range(),
            state.closed,
        )?;
        self.reserved = Some(reserved);
        self.absorbed = absorbed;
        Ok(self)
    }

    /// Returns the shards whose replicas on this node are replaced by the snapshot, because the shard of the
    /// snapshot has absorbed them.
    pub(crate) fn absorbed(&self) -> Vec<ShardId> {
        self.absorbed.iter().map(|(shard, _)| *shard).collect()
    }

    /// Converts the snapshot into the record that must be written before the installation.
    /// `previous` contains the spans of the replica before the installation. Returns `None` for a snapshot without
    /// rows.
    pub(crate) fn into_record(self, previous: ReplicaSpans) -> Option<InstallingRecord> {
        // The installation replaces the rows of the new state, of the absorbed replicas, and of the outdated replica.
        let absorbed = self.absorbed.into_iter().map(|(_, spans)| spans);
        let old_spans = absorbed.chain([previous]);
        let replaced = self.applied.state.spans().union(old_spans);
        let kept = self.kept.keys(&self.applied);
        Some(InstallingRecord {
            staged: self.staged?,
            applied: self.applied,
            replaced,
            kept,
            is_cleared: false,
        })
    }

    /// Verifies that the snapshot belongs to the group and matches openraft's metadata.
    pub(crate) fn check(&self, group: ShardId, meta: &SnapshotMeta) -> Result<()> {
        check_group(group, &self.applied)?;
        if self.meta() != *meta {
            return Err(Error::corrupt(format!(
                "the snapshot of group {group} is {}, but {meta} was announced",
                self.meta()
            )));
        }
        Ok(())
    }
}

/// Whether the sorted ranges follow each other without a gap or an overlap, from the first row to the last.
fn cover_all_rows(ranges: &[SnapshotRange]) -> bool {
    let mut position = RowPosition::start();
    for range in ranges {
        if range.start != position {
            return false;
        }
        position = range.end.clone();
    }
    position == RowPosition::end()
}

/// Checks that a received snapshot is one of `group`.
pub(crate) fn check_group(group: ShardId, received: &AppliedRecord) -> Result<()> {
    let id = received.state.descriptor.id;
    if id != group {
        return Err(Error::corrupt(format!(
            "group {group} received a snapshot of group {id}"
        )));
    }
    Ok(())
}
