//! The state machine of a group, as openraft sees it. It changes the rows of a replica in two ways:
//!
//! - `apply` applies committed log entries to the shard.
//! - `install` replaces all rows with those of a received snapshot.
//!
//! It also gives openraft handles to the snapshots that it sends. Readers don't use the state machine, but the
//! [`ReplicaData`] in which it publishes each new state.

mod apply;
mod install;

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::{Stream, StreamExt, TryStreamExt};
use openraft::OptionalSend;
use openraft::impls::EmptyNode;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::absorbed::{AbsorbedReplicas, ReplicaFence};
use super::installation::finish_install;
use super::records::{self, SnapshotMeta, SnapshotRecord, StoredMembership};
use super::replica_data::ReplicaData;
use super::reserved_ranges::ReservedRanges;
use super::row_write_lock::RowWriteLock;
use super::snapshot::SnapshotData;
use crate::TypeConfig;
use crate::keys::RecordKind;
use crate::log::reader::Log;
use crate::log::writer::LogWriter;
use apply::Chunk;
use kvorum_platform::KeyedLocks;
use kvorum_raft_log::entry::{LeaderId, LogId};
use kvorum_rows::engine::{Durability, SharedEngine, WriteBatch};
use kvorum_types::{NodeId, Result, ShardId};

pub type GroupSnapshot =
    openraft::Snapshot<LeaderId, openraft::Membership<NodeId, EmptyNode>, SnapshotData>;

#[derive(Clone)]
pub struct ReplicaStateMachine {
    replica: Arc<ReplicaData>,
    writer: Arc<LogWriter>,
    rows: Arc<RowCoordination>,
    /// Stops all writes when a merge has made this replica a part of its left neighbour.
    fence: Arc<ReplicaFence>,
    /// The source of the payloads while Raft runs. Without it, the caller of `apply` provides complete entries.
    log: Option<Arc<Log>>,
    /// Whether to reject entries that don't directly follow the last applied one.
    without_gaps: bool,
    /// Cancelled when the state machine and its clones are dropped. After that, nothing writes the replica's rows.
    /// This can be later than the shutdown of Raft, so wait for it before reopening the replica.
    pub(crate) dropped: CancellationToken,
    _dropped_guard: Arc<DropGuard>,
}

/// A shard that was split off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NewShard {
    pub id: ShardId,
    /// The shard that was split.
    pub parent: ShardId,
}

/// Coordinates the replicas of a node, whose rows are in the same engine.
#[derive(Default)]
pub(crate) struct RowCoordination {
    /// The shards that were split off, and whose Raft groups have not been started yet.
    pub new_shards: watch::Sender<Vec<NewShard>>,
    pub absorbed: AbsorbedReplicas,
    pub write_lock: RowWriteLock,
    pub reserved_ranges: Arc<ReservedRanges>,
    /// Held while the staged ranges of a shard are listed, changed or installed.
    pub receiving: KeyedLocks<ShardId>,
}

impl ReplicaStateMachine {
    /// Opens a group's replica, which is empty if the group has no records on this node. First completes the
    /// installation of a snapshot if a crash interrupted it. Call this before opening the log store, which
    /// compares its log with the applied position.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the records can't be read. Errors of the engine.
    pub fn open(engine: SharedEngine, writer: Arc<LogWriter>, group: ShardId) -> Result<Self> {
        finish_install(engine.as_ref(), group)?;
        let dropped = CancellationToken::new();
        Ok(Self {
            replica: ReplicaData::open(engine, group)?,
            writer,
            rows: Arc::default(),
            fence: Arc::default(),
            log: None,
            without_gaps: true,
            _dropped_guard: Arc::new(dropped.clone().drop_guard()),
            dropped,
        })
    }

    /// Connects the replica to its log, and to the other replicas of its node.
    pub(crate) fn connect(self, log: Arc<Log>, rows: &Arc<RowCoordination>) -> Self {
        Self {
            log: Some(log),
            rows: Arc::clone(rows),
            fence: rows.absorbed.fence(self.replica.group),
            ..self
        }
    }

    /// Accepts gaps between entries, which openraft's test suite produces.
    #[cfg(test)]
    pub(crate) fn allow_gaps(mut self) -> Self {
        self.without_gaps = false;
        self
    }

    pub fn replica(&self) -> Arc<ReplicaData> {
        self.replica.clone()
    }
}

impl RaftStateMachine<TypeConfig> for ReplicaStateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied = self.replica.applied();
        Ok((applied.last_log_id, applied.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        // While Raft runs, its entries lack their payloads, which the log adds.
        let entries = match &self.log {
            Some(log) => {
                let entries = entries.try_collect().await?;
                log.with_payloads(entries).left_stream()
            }
            None => entries.right_stream(),
        };
        let mut entries = std::pin::pin!(entries.fuse());

        while let Some(first) = entries.next().await {
            let mut chunk = Chunk::new(first?);
            let read_result = chunk.add_available(&mut entries);
            // Even after an error, apply the entries that came before it.
            self.apply_on_any_thread(chunk)
                .await
                .map_err(io::Error::other)?;
            read_result?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            replica: self.replica.clone(),
            fence: self.fence.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        self.install(meta, snapshot).await.map_err(io::Error::other)
    }

    /// Returns a handle to the live replica. The rows are read when the snapshot is sent, so they may be
    /// newer than the returned metadata.
    async fn get_current_snapshot(&mut self) -> Result<Option<GroupSnapshot>, io::Error> {
        if !self.replica.has_snapshot.load(Ordering::Acquire) {
            return Ok(None);
        }
        Ok(Some(self.replica.snapshot()))
    }
}

/// Builds snapshots for openraft. Nothing is copied, because the replica's applied data on disk serves as the
/// snapshot.
pub struct SnapshotBuilder {
    replica: Arc<ReplicaData>,
    fence: Arc<ReplicaFence>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<GroupSnapshot, io::Error> {
        let replica = &self.replica;
        let snapshot = replica.snapshot();

        // The record restores `has_snapshot` after a restart. Without this flag, openraft is given no snapshot.
        let mut batch = WriteBatch::new();
        let record = SnapshotRecord(snapshot.meta.last_log_id);
        records::put(&mut batch, replica.group, RecordKind::Snapshot, &record);

        // Skip the record if a merge has made this replica a part of its neighbour, because it must write nothing more.
        if let Some(_permission) = self.fence.enter() {
            let written = replica.engine.write(batch, Durability::Buffered);
            written.map_err(io::Error::other)?;
        }
        replica.has_snapshot.store(true, Ordering::Release);
        Ok(snapshot)
    }
}
