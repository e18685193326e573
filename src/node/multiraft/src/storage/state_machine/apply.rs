//! Applies log entries to the shard, and writes the changed rows together with the applied position, in one batch.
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
//! deletes the records of those replicas. A replica has *diverged* if its rows are known to differ from the other replicas'.
//!
//! In a merge, the right replica may still be applying a chunk of its own. Its *fence* keeps it from writing its
//! records again after they were deleted:
//!
//! ```text
//! left    `absorbed.begin`      waits for the right replica's current write, and closes its fence
//! left    writes the batch      deletes the records of the right replica; the rows stay in place
//! left    `absorbed.complete`   lets the node stop the right replica, and delete its log
//! right   `fence.enter`         fails at any time after `begin`, so its chunk is dropped
//! ```

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::{FutureExt, Stream, StreamExt};
use openraft::impls::EntryPayload;
use openraft::storage::EntryResponder;

use super::{NewShard, ReplicaStateMachine};
use crate::keys::RecordKind;
use crate::storage::bootstrap;
use crate::storage::records::{self, AppliedRecord};
use crate::tuning::{APPLY_BLOCKING_BYTES, APPLY_CHUNK_BYTES, APPLY_CHUNK_ENTRIES};
use crate::{ApplyResponse, LogEntry, TypeConfig};
use kvorum_platform::{reached, task};
use kvorum_raft_log::entry::{LogId, counted_bytes};
use kvorum_rows::engine::{Durability, Family, ReadTier, WriteBatch, is_not_cached};
use kvorum_rows::mvcc::DeletedSpans;
use kvorum_shard::ShardState;
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, KeyRange, Result, ShardId};

pub(super) struct Chunk {
    /// Each entry has a responder if it was proposed on this node.
    entries: Vec<EntryResponder<TypeConfig>>,
    size_bytes: u64,
}

impl Chunk {
    pub fn new(first: EntryResponder<TypeConfig>) -> Self {
        let (entry, _) = &first;
        let size_bytes = applied_bytes(entry);
        Self {
            entries: vec![first],
            size_bytes,
        }
    }

    /// Adds the entries that `source` has ready, until the chunk is full. Never waits.
    pub fn add_available<S>(&mut self, source: &mut S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin,
    {
        while self.entries.len() < APPLY_CHUNK_ENTRIES && self.size_bytes < APPLY_CHUNK_BYTES {
            let Some(Some(next)) = source.next().now_or_never() else {
                break;
            };
            let (entry, responder) = next?;
            self.size_bytes += applied_bytes(&entry);
            self.entries.push((entry, responder));
        }
        Ok(())
    }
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

impl ReplicaStateMachine {
    /// Applies a chunk on this thread if that can't block, and otherwise on a thread for blocking work.
    pub(super) async fn apply_on_any_thread(&self, chunk: Chunk) -> Result<()> {
        let Chunk {
            mut entries,
            size_bytes,
        } = chunk;
        if size_bytes < APPLY_BLOCKING_BYTES && self.replica.engine.has_capacity() {
            let timer = &self.replica.write_timer;
            let result = timer.measure(ReadTier::Memory, || {
                self.apply_chunk(&mut entries, ReadTier::Memory)
            });
            let needs_disk = result.as_ref().is_err_and(is_not_cached);
            if !needs_disk {
                return result;
            }
        }

        let machine = self.clone();
        let apply = move || {
            let timer = &machine.replica.write_timer;
            timer.measure(ReadTier::Disk, || {
                machine.apply_chunk(&mut entries, ReadTier::Disk)
            })
        };
        task::run_blocking("applying entries", apply).await
    }

    /// Applies entries in one batch, then completes their proposals. With `ReadTier::Memory`, an entry may need a row that
    /// is only on disk. The call then fails without any effect, and leaves the entries in `chunk` for another attempt.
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

        // Add the records of this replica.
        if has_diverged {
            tracing::error!(shard = %replica.group, "this replica lacks the value of a lock; it will be replaced");
            self.put_diverged(&mut batch);
        }
        applied.put(&mut batch);

        // Add the records of the replicas that a split or a merge affects. After a split, readers still see this replica's
        // old, larger range until the new state is published. If another replica took over the split-off keys before that,
        // these readers could see its writes. Such a replica therefore first waits for the lock `splitting`.
        let splitting = if new_shards.is_empty() {
            None
        } else {
            Some(self.rows.write_lock.splitting.lock())
        };
        let new_shards = self.put_new_shards(&mut batch, new_shards)?;
        self.absorb(&mut batch, &absorbed)?;

        // Collect the changed keys now, because the write consumes the batch.
        let notifications = replica.subscribers.notifications(&batch);
        let deleted_runs = DeletedSpans::runs_of(&batch);
        let is_written = self.write_and_publish(batch, &current, applied, new_shards)?;
        drop(splitting);
        if !is_written {
            // This replica was absorbed, and will be stopped soon. Its shard is frozen, and refuses all commands anyway.
            return Ok(());
        }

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
        self.learn_spans(deleted_runs);
        Ok(())
    }

    /// Lets scans skip the keys that a chunk has deleted. This reads their range, so it runs on another thread.
    fn learn_spans(&self, runs: Vec<KeyRange>) {
        if runs.is_empty() {
            return;
        }
        let replica = self.replica.clone();
        task::spawn_blocking(move || {
            for run in &runs {
                if let Err(error) = replica.deleted_spans.learn_written(&*replica.engine, run) {
                    tracing::warn!(shard = %replica.group, %error, "can't read a range of deleted keys");
                }
            }
        });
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

    /// Writes the rows of a chunk, and lets readers see the state `applied`. Returns `false` without any effect if the
    /// left neighbour has absorbed this replica.
    fn write_and_publish(
        &self,
        batch: WriteBatch,
        previous: &AppliedRecord,
        applied: AppliedRecord,
        new_shards: Vec<NewShard>,
    ) -> Result<bool> {
        let replica = &self.replica;
        let descriptor = &applied.state.descriptor;
        let has_system_keys = writes_system_keys(descriptor.id, &batch);

        replica.throttle.wait(&*replica.engine, batch.size_bytes());

        // Three guards are held until the state is published:
        // - `_permission` keeps the left neighbour from absorbing this replica.
        // - `_applying` holds off the steps of garbage collection during which no rows may change.
        // - `_writing` keeps scans from skipping the written keys as a part of a range that had only tombstones.
        let Some(_permission) = self.fence.enter() else {
            return Ok(false);
        };
        let _applying = self.rows.write_lock.applying.read();
        let _writing = replica.deleted_spans.begin_write(&batch, &descriptor.range);
        replica.range_watchers.report(&batch, previous, &applied);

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
            .note_applied(previous, &applied, has_system_keys);
        replica.publish(applied);
        Ok(true)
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
            if self.replica.is_disputed() {
                records::put(batch, id, RecordKind::Disputed, &());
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
            let frozen = applied
                .as_ref()
                .and_then(|applied| applied.state.frozen.as_ref());
            let is_ready = frozen.is_some_and(|frozen| frozen.into == self.replica.group);
            if !is_ready {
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
            if records::has(&*view, *shard, RecordKind::Disputed)? {
                self.replica.is_disputed.store(true, Ordering::Release);
                records::put(batch, self.replica.group, RecordKind::Disputed, &());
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
}

/// Returns the size of an entry, including the rows that it unpacks.
fn applied_bytes(entry: &LogEntry) -> u64 {
    match &entry.payload {
        EntryPayload::Normal(payload) => kvorum_shard::applied_bytes(&payload.0) as u64,
        EntryPayload::Blank | EntryPayload::Membership(_) => counted_bytes(entry),
    }
}

/// Whether a batch of `shard` writes a key of the system keyspace.
fn writes_system_keys(shard: ShardId, batch: &WriteBatch) -> bool {
    if shard != ShardId::SYSTEM {
        return false;
    }
    let mut puts = batch.puts(Family::Current);
    puts.any(|(key, _)| key.first() == Some(&keyspace::SYSTEM))
}
