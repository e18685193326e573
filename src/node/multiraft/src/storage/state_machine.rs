//! The state machine of a group. Applies log entries to the shard and writes the changed rows together with
//! the applied position, in one batch.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use openraft::OptionalSend;
use openraft::impls::{EmptyNode, EntryPayload};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::absorbed::{AbsorbedReplicas, ReplicaFence};
use super::bootstrap;
use super::records::{self, AppliedRecord, SnapshotMeta, SnapshotRecord, StoredMembership};
use super::replica_data::ReplicaData;
use super::reserved_ranges::ReservedRanges;
use super::row_deletion::delete_unshared_histories;
use super::row_write_lock::RowWriteLock;
use super::snapshot::{self, SnapshotData};
use crate::keys::RecordKind;
use crate::log::reader::Log;
use crate::log::writer::LogWriter;
use crate::{ApplyResponse, LogEntry, TypeConfig};
use kvorum_platform::reached;
use kvorum_platform::{KeyedLocks, task};
use kvorum_raft_log::entry::{LeaderId, LogId, counted_bytes};
use kvorum_rows::engine::{Durability, Family, ReadTier, SharedEngine, WriteBatch, is_not_cached};
use kvorum_shard::ShardState;
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, NodeId, Result, ShardId};

/// The maximum number of entries that are applied in one batch.
const CHUNK_ENTRIES: usize = 256;
/// No more entries are added to a batch once it has this size in bytes.
const CHUNK_BYTES: u64 = 4 * 1024 * 1024;
/// A batch of this size is applied on a thread for blocking work.
const BLOCKING_BYTES: u64 = 512 * 1024;

pub type GroupSnapshot =
    openraft::Snapshot<LeaderId, openraft::Membership<NodeId, EmptyNode>, SnapshotData>;

/// Returns the size of an entry, including the rows that it unpacks.
fn applied_bytes(entry: &LogEntry) -> u64 {
    match &entry.payload {
        EntryPayload::Normal(payload) => kvorum_shard::applied_bytes(&payload.0) as u64,
        EntryPayload::Blank | EntryPayload::Membership(_) => counted_bytes(entry),
    }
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

#[derive(Clone)]
pub struct ReplicaStateMachine {
    replica: Arc<ReplicaData>,
    writer: Arc<LogWriter>,
    rows: Arc<RowCoordination>,
    /// Closed when the left neighbour absorbs this replica.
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

impl ReplicaStateMachine {
    /// Opens a group's replica, which is empty if the group has no records on this node. First completes the
    /// installation of a snapshot if a crash interrupted it. Call this before opening the log store, which
    /// compares its log with the applied position.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the records can't be read. Errors of the engine.
    pub fn open(engine: SharedEngine, writer: Arc<LogWriter>, group: ShardId) -> Result<Self> {
        snapshot::finish_install(engine.as_ref(), group)?;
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

    /// Applies entries in one batch, then completes their proposals. If a staged value is not in `tier`, fails without
    /// any effect, and leaves the entries in `chunk`.
    fn apply_chunk(
        &self,
        chunk: &mut Vec<EntryResponder<TypeConfig>>,
        tier: ReadTier,
    ) -> Result<()> {
        let current = self.replica.applied();
        let mut applied = AppliedRecord::clone(&current);
        let mut state = ShardState::clone(&current.state);
        let mut answers = Vec::with_capacity(chunk.len());
        let mut new_shards = Vec::new();
        let mut absorbed = Vec::new();
        let mut batch = WriteBatch::new();
        let mut has_diverged = false;
        let stored = self.replica.deleted_spans.view(&*self.replica.engine, tier);
        for (entry, _) in chunk.iter() {
            self.check_follows(applied.last_log_id, entry.log_id)?;
            let result = applied.apply(&mut state, &*stored, &mut batch, entry.clone())?;
            answers.push(if result.is_ignored {
                ApplyResponse::Ignored
            } else {
                ApplyResponse::Applied
            });
            has_diverged |= result.has_diverged;
            new_shards.extend(result.new_shards);
            absorbed.extend(result.absorbed);
        }
        drop(stored);
        if has_diverged {
            tracing::error!(shard = %self.replica.group, "this replica lacks the value of a lock; it will be replaced");
            self.replica.has_diverged.store(true, Ordering::Release);
            records::put(&mut batch, self.replica.group, RecordKind::Diverged, &());
        }
        applied.state = Arc::new(state);
        applied.put(&mut batch);
        let splitting = (!new_shards.is_empty()).then(|| self.rows.write_lock.splitting.lock());
        let new_shards = self.put_new_shards(&mut batch, new_shards)?;
        self.absorb(&mut batch, &absorbed)?;
        let has_system_keys = applied.state.descriptor.id == ShardId::SYSTEM
            && batch
                .puts(Family::Current)
                .any(|(key, _)| key.first() == Some(&keyspace::SYSTEM));
        let changes = self.replica.subscribers.changes(&batch);
        // If the left neighbour has absorbed this replica, drop the entries: the replica will be stopped
        // soon, and a frozen shard refuses all commands anyway.
        let Some(permission) = self.fence.enter() else {
            return Ok(());
        };
        let applying = self.rows.write_lock.applying.read();
        let announced = self
            .replica
            .deleted_spans
            .begin_write(&batch, &applied.state.descriptor.range);
        // No sync is needed: if a crash loses these rows, they are restored from the Raft log, which keeps
        // each entry until its rows are on disk.
        self.replica
            .engine
            .write(batch, Durability::Buffered)
            .inspect_err(|error| self.writer.fail(error))?;
        reached("entries_applied");
        // Add the new shards before publishing the smaller range. Otherwise, garbage collection could see the
        // smaller range, but not the new shards, and delete data that they need.
        for new in new_shards {
            self.rows
                .new_shards
                .send_modify(|waiting| waiting.push(new));
        }
        self.replica
            .needed_index
            .note_applied(&current, &applied, has_system_keys);
        self.replica.publish(applied);
        drop((announced, applying, permission, splitting));
        self.rows.absorbed.complete(&absorbed);
        for (subscriber, keys) in changes {
            for key in keys {
                // The subscriber may have been dropped.
                let _ = subscriber.try_send(key);
            }
        }
        for ((_, responder), response) in chunk.drain(..).zip(answers) {
            if let Some(responder) = responder {
                responder.send(response);
            }
        }
        Ok(())
    }

    /// Applies a chunk whose rows have the size `size_bytes`. A short one needs no thread for blocking work.
    async fn apply_on_any_thread(
        &self,
        mut chunk: Vec<EntryResponder<TypeConfig>>,
        size_bytes: u64,
    ) -> Result<()> {
        if size_bytes < BLOCKING_BYTES && self.replica.engine.has_capacity() {
            match self
                .replica
                .write_timer
                .measure(|| self.apply_chunk(&mut chunk, ReadTier::Memory))
            {
                Err(error) if is_not_cached(&error) => {}
                result => return result,
            }
        }
        let machine = self.clone();
        let apply = move || {
            machine
                .replica
                .write_timer
                .measure(|| machine.apply_chunk(&mut chunk, ReadTier::Disk))
        };
        task::run_blocking("applying entries", apply).await
    }

    /// Creates this node's replicas of shards that were split off. A replica may already exist if the node
    /// was asked to create an empty one. This replica then receives its data in a snapshot.
    fn put_new_shards(
        &self,
        batch: &mut WriteBatch,
        states: Vec<ShardState>,
    ) -> Result<Vec<NewShard>> {
        let mut created = Vec::new();
        for state in states {
            let id = state.descriptor.id;
            if !bootstrap::exists(&*self.replica.engine, id)? {
                tracing::info!(shard = %self.replica.group, new = %id, "split the shard");
                bootstrap::put_group(batch, state);
                // The new replica has the same wrong rows.
                if self.replica.has_diverged() {
                    records::put(batch, id, RecordKind::Diverged, &());
                }
                created.push(NewShard {
                    id,
                    parent: self.replica.group,
                });
            }
        }
        Ok(created)
    }

    /// Takes over the rows of absorbed shards: prevents this node's replicas of these shards from writing,
    /// and adds the deletion of their records to `batch`.
    fn absorb(&self, batch: &mut WriteBatch, shards: &[ShardId]) -> Result<()> {
        for shard in shards {
            let view = self.replica.engine.view();
            // The merge began only after all replicas of the absorbed shard were frozen. Without this replica,
            // rows would be missing.
            let applied = AppliedRecord::read(view.as_ref(), *shard)?;
            let frozen = applied.and_then(|applied| applied.state.frozen.clone());
            if frozen.is_none_or(|frozen| frozen.into != self.replica.group) {
                return Err(Error::corrupt(format!(
                    "shard {0} absorbs shard {shard}, but this node has no frozen replica of shard {shard}: \
                     rebuild this node's replica of shard {0}",
                    self.replica.group
                )));
            }
            tracing::info!(shard = %self.replica.group, absorbed = %shard, "merged two shards");
            if records::has(&*view, *shard, RecordKind::Diverged)? {
                self.replica.has_diverged.store(true, Ordering::Release);
                records::put(batch, self.replica.group, RecordKind::Diverged, &());
            }
            bootstrap::put_absorbed(batch, *shard);
            reached("merge_applying");
        }
        self.rows.absorbed.begin(shards);
        Ok(())
    }

    fn check_follows(&self, last: Option<LogId>, next: LogId) -> Result<()> {
        match last {
            Some(last) if next.index != last.index + 1 && self.without_gaps => {
                Err(Error::corrupt(format!(
                    "group {} can't apply entry {next} after {last}: entries are missing",
                    self.replica.group
                )))
            }
            _ => Ok(()),
        }
    }

    async fn install(&self, meta: &SnapshotMeta, data: SnapshotData) -> Result<()> {
        let replica = self.replica.clone();
        let mut received = match data {
            SnapshotData::Received(received) => received,
            SnapshotData::Source(source) => {
                let engine = replica.engine.clone();
                task::run_blocking("copying a snapshot", move || {
                    source.copy_to(&*engine, CHUNK_BYTES)
                })
                .await?
            }
        };
        received.check(self.replica.group, meta)?;
        // Entries can be applied while the snapshot is queued. The error then restarts the replica with its old rows.
        received.check_kept(&replica.applied())?;
        let _reserved = received.reserved.take();
        let lock = received.lock.take();
        let _installing = self.rows.write_lock.installing.read().await;
        // After a split, the snapshot may cover only a part of the rows that this replica has. The other rows
        // must be deleted as well.
        let previous = replica.state().spans();
        let absorbed = received.absorbed();
        let record = received
            .into_record(previous)
            .ok_or_else(|| Error::corrupt("can't install a snapshot without its rows"))?;
        let mut batch = WriteBatch::new();
        for shard in &absorbed {
            tracing::info!(shard = %replica.group, absorbed = %shard, "installing a snapshot that merges two shards");
            bootstrap::put_absorbed(&mut batch, *shard);
        }
        records::put(&mut batch, replica.group, RecordKind::Installing, &record);
        // Openraft may have removed log entries that contradict the snapshot. Sync the log before the first
        // row is replaced. Otherwise, a crash could bring these entries back.
        self.writer.sync().await?;
        let writer = self.writer.clone();
        let fence = self.fence.clone();
        let rows = self.rows.clone();
        let install = move || -> Result<()> {
            let _lock = lock;
            rows.write_lock.wait_for_splits();
            // If the left neighbour has absorbed this replica, ignore the snapshot. The replica will be
            // stopped soon.
            let Some(_permission) = fence.enter() else {
                return Ok(());
            };
            rows.absorbed.begin(&absorbed);
            replica.engine.write(batch, Durability::Synced)?;
            replica.installs.fetch_add(1, Ordering::AcqRel);
            reached("install_recorded");
            if !absorbed.is_empty() {
                reached("install_merges_shards");
            }
            let _announced = replica
                .deleted_spans
                .begin_replacement(&record.applied.state.descriptor.range);
            delete_unshared_histories(
                &*replica.engine,
                &rows.write_lock,
                &record.replaced,
                Some(replica.group),
            )?;
            snapshot::finish_install(replica.engine.as_ref(), replica.group)?;
            replica.has_snapshot.store(true, Ordering::Release);
            replica.publish(record.applied);
            replica.has_diverged.store(false, Ordering::Release);
            replica.installs.fetch_add(1, Ordering::AcqRel);
            rows.absorbed.complete(&absorbed);
            Ok(())
        };
        let install = move || install().inspect_err(|error| writer.fail(error));
        task::run_blocking("installing a snapshot", install).await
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
        let mut entries = std::pin::pin!(match &self.log {
            Some(log) => log
                .with_payloads(entries.try_collect().await?)
                .left_stream()
                .fuse(),
            None => entries.right_stream().fuse(),
        });
        while let Some(first) = entries.next().await {
            let first = first?;
            let mut bytes = applied_bytes(&first.0);
            let mut chunk = vec![first];
            let mut failed = None;
            // Add the entries that are already available.
            while chunk.len() < CHUNK_ENTRIES && bytes < CHUNK_BYTES {
                match entries.next().now_or_never() {
                    Some(Some(Ok(next))) => {
                        bytes += applied_bytes(&next.0);
                        chunk.push(next);
                    }
                    Some(Some(Err(error))) => {
                        failed = Some(error);
                        break;
                    }
                    Some(None) | None => break,
                }
            }
            self.apply_on_any_thread(chunk, bytes)
                .await
                .map_err(io::Error::other)?;
            if let Some(error) = failed {
                return Err(error);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder(self.replica.clone(), self.fence.clone())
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
        Ok(self
            .replica
            .has_snapshot
            .load(Ordering::Acquire)
            .then(|| self.replica.snapshot()))
    }
}

/// Builds snapshots for openraft. Nothing is copied, because the replica's applied data on disk serves as the
/// snapshot.
pub struct SnapshotBuilder(Arc<ReplicaData>, Arc<ReplicaFence>);

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<GroupSnapshot, io::Error> {
        let snapshot = self.0.snapshot();
        let mut batch = WriteBatch::new();
        let record = SnapshotRecord(snapshot.meta.last_log_id);
        records::put(&mut batch, self.0.group, RecordKind::Snapshot, &record);
        // An absorbed replica must not write records any more.
        if let Some(_permission) = self.1.enter() {
            self.0
                .engine
                .write(batch, Durability::Buffered)
                .map_err(io::Error::other)?;
        }
        self.0.has_snapshot.store(true, Ordering::Release);
        Ok(snapshot)
    }
}
