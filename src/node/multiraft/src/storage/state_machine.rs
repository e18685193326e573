//! The state machine of a group. Applies log entries to the shard and writes the changed rows together with
//! the applied position, in one batch.
//!
//! The committed entries that are available at the same time form a *chunk*, which passes through these steps:
//!
//! ```text
//! evaluate   the shard applies each entry to a copy of its state, and adds the rows to a batch
//! write      the batch goes to the engine, without a sync
//! publish    readers see the new state
//! respond    subscribers and the callers of `propose` are notified
//! ```
//!
//! An entry can also split off new shards, or *absorb* the right neighbour in a merge. The same batch then creates or
//! deletes the records of those replicas.
//!
//! The state machine also installs received snapshots, and gives openraft handles to the snapshots that it sends.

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

/// The effects of a chunk, before any of them is written.
struct EvaluatedChunk {
    /// The position and state after the last entry.
    applied: AppliedRecord,
    batch: WriteBatch,
    /// One for each entry.
    responses: Vec<ApplyResponse>,
    /// The initial states of the shards that are split off.
    new_shards: Vec<ShardState>,
    absorbed: Vec<ShardId>,
    /// Whether an entry has shown that this replica lacks the value of a lock, and so differs from the others.
    has_diverged: bool,
}

/// Whether a batch of `shard` writes a key of the system keyspace.
fn writes_system_keys(shard: ShardId, batch: &WriteBatch) -> bool {
    if shard != ShardId::SYSTEM {
        return false;
    }
    let mut puts = batch.puts(Family::Current);
    puts.any(|(key, _)| key.first() == Some(&keyspace::SYSTEM))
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

    /// Applies a chunk to a copy of `current`. Changes nothing.
    fn evaluate(
        &self,
        current: &AppliedRecord,
        chunk: &[EntryResponder<TypeConfig>],
        tier: ReadTier,
    ) -> Result<EvaluatedChunk> {
        let mut evaluated = EvaluatedChunk {
            applied: current.clone(),
            batch: WriteBatch::new(),
            responses: Vec::with_capacity(chunk.len()),
            new_shards: Vec::new(),
            absorbed: Vec::new(),
            has_diverged: false,
        };
        let mut state = ShardState::clone(&current.state);
        let stored = self.replica.deleted_spans.view(&*self.replica.engine, tier);

        for (entry, _) in chunk {
            let applied = &mut evaluated.applied;
            self.check_follows(applied.last_log_id, entry.log_id)?;
            let result =
                applied.apply(&mut state, &*stored, &mut evaluated.batch, entry.clone())?;

            let response = if result.is_ignored {
                ApplyResponse::Ignored
            } else {
                ApplyResponse::Applied
            };
            evaluated.responses.push(response);
            evaluated.has_diverged |= result.has_diverged;
            evaluated.new_shards.extend(result.new_shards);
            evaluated.absorbed.extend(result.absorbed);
        }

        evaluated.applied.state = Arc::new(state);
        Ok(evaluated)
    }

    /// Applies entries in one batch, then completes their proposals. If a staged value is not in `tier`, fails without
    /// any effect, and leaves the entries in `chunk`.
    fn apply_chunk(
        &self,
        chunk: &mut Vec<EntryResponder<TypeConfig>>,
        tier: ReadTier,
    ) -> Result<()> {
        let replica = &self.replica;
        let current = replica.applied();
        let EvaluatedChunk {
            applied,
            mut batch,
            responses,
            new_shards,
            absorbed,
            has_diverged,
        } = self.evaluate(&current, chunk, tier)?;

        // Add the records of this replica, and those of the replicas that a split or a merge affects.
        if has_diverged {
            tracing::error!(shard = %replica.group, "this replica lacks the value of a lock; it will be replaced");
            self.put_diverged(&mut batch);
        }
        applied.put(&mut batch);
        // Until the smaller range is published, no replica may take over the range that is split off.
        let splitting = if new_shards.is_empty() {
            None
        } else {
            Some(self.rows.write_lock.splitting.lock())
        };
        let new_shards = self.put_new_shards(&mut batch, new_shards)?;
        self.absorb(&mut batch, &absorbed)?;

        // Inspect the batch now, because the write consumes it.
        let descriptor = &applied.state.descriptor;
        let has_system_keys = writes_system_keys(descriptor.id, &batch);
        let notifications = replica.subscribers.notifications(&batch);

        // If the left neighbour has absorbed this replica, drop the entries: the replica will be stopped
        // soon, and a frozen shard refuses all commands anyway.
        let Some(permission) = self.fence.enter() else {
            return Ok(());
        };
        let applying = self.rows.write_lock.applying.read();
        let announced = replica.deleted_spans.begin_write(&batch, &descriptor.range);

        // No sync is needed: if a crash loses these rows, they are restored from the Raft log, which keeps
        // each entry until its rows are on disk.
        if let Err(error) = replica.engine.write(batch, Durability::Buffered) {
            self.writer.fail(&error);
            return Err(error);
        }
        reached("entries_applied");

        // Add the new shards before publishing the smaller range. Otherwise, garbage collection could see the
        // smaller range, but not the new shards, and delete data that they need.
        for new in new_shards {
            self.rows
                .new_shards
                .send_modify(|waiting| waiting.push(new));
        }
        replica
            .needed_index
            .note_applied(&current, &applied, has_system_keys);
        replica.publish(applied);
        drop(announced);
        drop(applying);
        drop(permission);
        drop(splitting);

        // The entries are readable now, so notify everything that waits for them.
        self.rows.absorbed.complete(&absorbed);
        for notification in notifications {
            notification.send();
        }
        for ((_, responder), response) in chunk.drain(..).zip(responses) {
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
            let timer = &self.replica.write_timer;
            let result = timer.measure(|| self.apply_chunk(&mut chunk, ReadTier::Memory));
            let needs_disk = result.as_ref().is_err_and(is_not_cached);
            if !needs_disk {
                return result;
            }
        }

        let machine = self.clone();
        let apply = move || {
            let timer = &machine.replica.write_timer;
            timer.measure(|| machine.apply_chunk(&mut chunk, ReadTier::Disk))
        };
        task::run_blocking("applying entries", apply).await
    }

    /// Marks this replica as diverged: at once in memory, and on disk when `batch` is written.
    fn put_diverged(&self, batch: &mut WriteBatch) {
        self.replica.has_diverged.store(true, Ordering::Release);
        records::put(batch, self.replica.group, RecordKind::Diverged, &());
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
            if bootstrap::exists(&*self.replica.engine, id)? {
                continue;
            }

            let parent = self.replica.group;
            tracing::info!(shard = %parent, new = %id, "split the shard");
            bootstrap::put_group(batch, state);
            // The new replica has the same wrong rows.
            if self.replica.has_diverged() {
                records::put(batch, id, RecordKind::Diverged, &());
            }
            created.push(NewShard { id, parent });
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
            let frozen_into = applied.and_then(|applied| Some(applied.state.frozen.as_ref()?.into));
            if frozen_into != Some(self.replica.group) {
                return Err(Error::corrupt(format!(
                    "shard {0} absorbs shard {shard}, but this node has no frozen replica of shard {shard}: \
                     rebuild this node's replica of shard {0}",
                    self.replica.group
                )));
            }

            tracing::info!(shard = %self.replica.group, absorbed = %shard, "merged two shards");
            if records::has(&*view, *shard, RecordKind::Diverged)? {
                self.put_diverged(batch);
            }
            bootstrap::put_absorbed(batch, *shard);
            reached("merge_applying");
        }
        self.rows.absorbed.begin(shards);
        Ok(())
    }

    /// Returns `Corrupt` unless `next` directly follows `last`.
    fn check_follows(&self, last: Option<LogId>, next: LogId) -> Result<()> {
        if self.without_gaps
            && let Some(last) = last
            && next.index != last.index + 1
        {
            return Err(Error::corrupt(format!(
                "group {} can't apply entry {next} after {last}: entries are missing",
                self.replica.group
            )));
        }
        Ok(())
    }

    /// Replaces the rows and the applied state with those of a snapshot.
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

        // Hold the reservation and the locks until the rows have been replaced.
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

        // The "installing" record lets a restart complete the installation.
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

            // After this write, a restart completes the installation. Reads fail until it is complete.
            rows.absorbed.begin(&absorbed);
            replica.engine.write(batch, Durability::Synced)?;
            // The counter is odd from here until the new state is published. Readers get no view in that time.
            replica.installs.fetch_add(1, Ordering::AcqRel);
            reached("install_recorded");
            if !absorbed.is_empty() {
                reached("install_merges_shards");
            }

            // Replace the rows.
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

            // Let readers see them.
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
            let first = first?;
            let mut size_bytes = applied_bytes(&first.0);
            let mut chunk = vec![first];

            // Add the entries that are already available.
            let mut failed = None;
            while chunk.len() < CHUNK_ENTRIES && size_bytes < CHUNK_BYTES {
                let Some(available) = entries.next().now_or_never().flatten() else {
                    break;
                };
                match available {
                    Ok((entry, responder)) => {
                        size_bytes += applied_bytes(&entry);
                        chunk.push((entry, responder));
                    }
                    Err(error) => {
                        failed = Some(error);
                        break;
                    }
                }
            }

            // Even after an error, apply the entries that came before it.
            self.apply_on_any_thread(chunk, size_bytes)
                .await
                .map_err(io::Error::other)?;
            if let Some(error) = failed {
                return Err(error);
            }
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
        let mut batch = WriteBatch::new();
        let record = SnapshotRecord(snapshot.meta.last_log_id);
        records::put(&mut batch, replica.group, RecordKind::Snapshot, &record);

        // An absorbed replica must not write records any more.
        if let Some(_permission) = self.fence.enter() {
            let written = replica.engine.write(batch, Durability::Buffered);
            written.map_err(io::Error::other)?;
        }
        replica.has_snapshot.store(true, Ordering::Release);
        Ok(snapshot)
    }
}
