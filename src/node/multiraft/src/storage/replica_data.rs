//! The applied data of a replica, as readers see it.
//!
//! The state machine writes the rows first, and then *publishes* the new state. So a view that is opened after reading
//! the state is at least as new as that state. Views are refused while the rows can't be trusted: during the
//! installation of a snapshot, after the removal of the replica, after it has *diverged* from the other replicas, and
//! if its shard is *disputed*: the replicas differ, and no majority shows which one is right.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use openraft::storage::Snapshot;
use parking_lot::RwLock;
use tokio::sync::{mpsc, watch};

use super::key_subscribers::{KeyChange, KeySubscribers};
use super::needed_index::NeededIndex;
use super::range_watchers::RangeWatchers;
use super::records::{self, AppliedRecord, SnapshotRecord};
use super::snapshot::{SnapshotData, SnapshotSource};
use super::state_machine::GroupSnapshot;
use super::store_throttle::StoreThrottle;
use super::write_timer::WriteTimer;
use crate::keys::RecordKind;
use kvorum_rows::engine::{Durability, ReadTier, SharedEngine, View, WriteBatch};
use kvorum_rows::mvcc::DeletedSpans;
use kvorum_shard::ShardState;
use kvorum_types::{Error, KeyRange, Moved, Result, ShardId, Timestamp};

/// How far a replica has applied its log: the index of the last applied entry, and the timestamp of the last
/// applied command. Both values only increase.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ApplyProgress {
    pub index: u64,
    pub closed: Timestamp,
}

/// The applied data of a replica: rows, shard state and progress. It remains readable after the group's Raft
/// core has stopped.
pub struct ReplicaData {
    pub(super) group: ShardId,
    pub(super) engine: SharedEngine,
    applied: RwLock<Arc<AppliedRecord>>,
    progress: watch::Sender<ApplyProgress>,
    /// Incremented before and after a snapshot is installed, so it is odd while rows are being replaced.
    pub(super) installs: AtomicU64,
    /// Set when the replica is removed or quarantined.
    is_closed: AtomicBool,
    /// Whether a snapshot was built or installed, so that openraft can be given one.
    pub(super) has_snapshot: AtomicBool,
    pub(super) has_diverged: AtomicBool,
    pub(super) is_disputed: AtomicBool,
    /// The CPU time for evaluating commands and applying log entries since the replica was opened.
    pub write_timer: WriteTimer,
    pub(super) throttle: StoreThrottle,
    pub(super) subscribers: KeySubscribers,
    pub(super) deleted_spans: DeletedSpans,
    pub needed_index: NeededIndex,
    pub range_watchers: Arc<RangeWatchers>,
}

impl ReplicaData {
    pub(super) fn open(engine: SharedEngine, group: ShardId) -> Result<Arc<Self>> {
        let applied = AppliedRecord::read(engine.view().as_ref(), group)?;
        let applied = Arc::new(applied.unwrap_or_else(|| AppliedRecord::empty(group)));
        let snapshot: Option<SnapshotRecord> =
            records::read(engine.as_ref(), group, RecordKind::Snapshot)?;
        let diverged: Option<()> = records::read(engine.as_ref(), group, RecordKind::Diverged)?;
        let disputed: Option<()> = records::read(engine.as_ref(), group, RecordKind::Disputed)?;
        let (progress, _) = watch::channel(progress_of(&applied));
        Ok(Arc::new(Self {
            group,
            engine,
            deleted_spans: DeletedSpans::new(applied.state.descriptor.range.clone()),
            applied: RwLock::new(applied),
            progress,
            installs: AtomicU64::new(0),
            is_closed: AtomicBool::new(false),
            has_snapshot: AtomicBool::new(snapshot.is_some()),
            has_diverged: AtomicBool::new(diverged.is_some()),
            is_disputed: AtomicBool::new(disputed.is_some()),
            write_timer: WriteTimer::default(),
            throttle: StoreThrottle::default(),
            subscribers: KeySubscribers::default(),
            needed_index: NeededIndex::default(),
            range_watchers: Arc::default(),
        }))
    }

    pub fn group(&self) -> ShardId {
        self.group
    }

    /// The applied position and state. The rows may already include the effects of later entries.
    pub fn applied(&self) -> Arc<AppliedRecord> {
        self.applied.read().clone()
    }

    /// The applied shard state. The rows may already include the effects of later entries.
    pub fn state(&self) -> Arc<ShardState> {
        self.applied.read().state.clone()
    }

    /// Returns a consistent view of the rows. It includes at least the state that an earlier call of
    /// [`applied`](Self::applied) returned.
    ///
    /// # Errors
    ///
    /// `Unavailable` while a snapshot is being installed, after the replica was removed, and if the replica
    /// [has diverged](Self::has_diverged). `Corrupt` if the shard [is disputed](Self::is_disputed).
    pub fn view(&self) -> Result<Box<dyn View + '_>> {
        self.view_of(ReadTier::Disk)
    }

    /// Like [`view`](Self::view), with the same errors, but can be limited to the rows in memory.
    pub fn view_of(&self, tier: ReadTier) -> Result<Box<dyn View + '_>> {
        self.check_undisputed()?;
        self.open_view(tier)
    }

    /// Like [`view`](Self::view), but also succeeds if the shard is disputed. Only for the reads with which operators
    /// find and examine the replicas.
    pub fn diagnostic_view(&self) -> Result<Box<dyn View + '_>> {
        self.open_view(ReadTier::Disk)
    }

    fn open_view(&self, tier: ReadTier) -> Result<Box<dyn View + '_>> {
        if self.has_diverged() {
            return Err(Error::unavailable(format!(
                "this replica of shard {} differs from the others, and will be replaced: read from another replica",
                self.group
            )));
        }

        let before = self.installs.load(Ordering::Acquire);
        let view = self.deleted_spans.view(&*self.engine, tier);
        // As with a sequence lock, the view is complete if no installation was running, and none has begun meanwhile.
        let was_installing = !before.is_multiple_of(2);
        let is_complete = !was_installing && self.installs.load(Ordering::Acquire) == before;
        if is_complete && !self.is_closed.load(Ordering::Acquire) {
            return Ok(view);
        }

        Err(Error::unavailable(format!(
            "this replica of shard {} is installing a snapshot, or was removed: read from another replica, or retry",
            self.group
        )))
    }

    /// Returns the shard's state, and a view of its rows that is at least as new as the state.
    /// `contains_keys` gets the key range of the shard, and must return whether it contains everything that
    /// will be read.
    ///
    /// # Errors
    ///
    /// `Moved` if the shard no longer contains the keys, for example after a split. Their rows on this node
    /// can't be used then, because recent writes of the new shard may be missing. Also returns the errors of
    /// [`view`](Self::view).
    pub fn state_and_view(
        &self,
        contains_keys: impl Fn(&KeyRange) -> bool,
    ) -> Result<(Arc<ShardState>, Box<dyn View + '_>)> {
        self.state_and_view_of(ReadTier::Disk, contains_keys)
    }

    /// Like [`state_and_view`](Self::state_and_view), with the same errors, but can be limited to the rows in memory.
    pub fn state_and_view_of(
        &self,
        tier: ReadTier,
        contains_keys: impl Fn(&KeyRange) -> bool,
    ) -> Result<(Arc<ShardState>, Box<dyn View + '_>)> {
        let state = self.state();
        let view = self.view_of(tier)?;
        // Check the range again after creating the view. If it still contains the keys, the view has no
        // writes of a new shard: a new shard writes only after the smaller range was published; see
        // `RowWriteLock::wait_for_splits`.
        let current = self.state();
        if contains_keys(&state.descriptor.range) && contains_keys(&current.descriptor.range) {
            return Ok((state, view));
        }

        let message = format!(
            "shard {} does not contain the requested keys: refresh the cluster map",
            self.group
        );
        Err(Error::moved(
            message,
            Moved {
                shard: Some(current.descriptor.clone()),
                leader: None,
            },
        ))
    }

    /// Marks this replica as diverged: it differs from the other replicas. [`view`](Self::view) then fails,
    /// even after a restart, until a snapshot from another replica has replaced the data.
    ///
    /// # Errors
    ///
    /// Errors of the engine.
    pub fn set_diverged(&self) -> Result<()> {
        self.has_diverged.store(true, Ordering::Release);
        let mut batch = WriteBatch::new();
        records::put(&mut batch, self.group, RecordKind::Diverged, &());
        self.engine.write(batch, Durability::Synced)
    }

    /// Waits until the store can take a large command of this size, which the leader is about to propose.
    pub async fn pause_before_proposal(&self, size_bytes: usize) -> Result<()> {
        if !self.engine.has_capacity() {
            let engine = self.engine.clone();
            let pause = move || {
                engine.throttle(size_bytes);
                Ok(())
            };
            kvorum_platform::task::run_blocking("waiting for compactions", pause).await?;
        }
        self.throttle.add_credit(size_bytes);
        Ok(())
    }

    /// Whether this replica was found to differ from the other replicas.
    pub fn has_diverged(&self) -> bool {
        self.has_diverged.load(Ordering::Acquire)
    }

    /// Marks this replica as disputed. [`view`](Self::view) then fails, even after a restart, and the replica is neither
    /// replaced nor deleted.
    ///
    /// # Errors
    ///
    /// Errors of the engine.
    pub fn set_disputed(&self) -> Result<()> {
        self.is_disputed.store(true, Ordering::Release);
        let mut batch = WriteBatch::new();
        records::put(&mut batch, self.group, RecordKind::Disputed, &());
        self.engine.write(batch, Durability::Synced)
    }

    /// Whether the replicas of the shard were found to differ, without a majority.
    pub fn is_disputed(&self) -> bool {
        self.is_disputed.load(Ordering::Acquire)
    }

    /// Returns `Corrupt` if the shard is disputed.
    pub fn check_undisputed(&self) -> Result<()> {
        if !self.is_disputed() {
            return Ok(());
        }
        Err(Error::corrupt(format!(
            "the replicas of shard {} differ, and no majority has the same data, so the shard refuses reads and writes. \
             Stop the nodes, and choose a replica with `kvorum cluster recover --trust NODE`: see \
             docs/runbooks/corrupt-data.md",
            self.group
        )))
    }

    /// Makes [`view`](Self::view) fail from now on. Call this before deleting the replica's rows: otherwise,
    /// a read could conclude that they never existed.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
    }

    pub fn watch(&self) -> watch::Receiver<ApplyProgress> {
        self.progress.subscribe()
    }

    pub fn progress(&self) -> ApplyProgress {
        *self.progress.borrow()
    }

    /// Waits until the entry at `index` has been applied. Use a timeout: if the group has stopped, this never
    /// returns.
    pub async fn wait_applied(&self, index: u64) {
        let mut progress = self.progress.subscribe();
        // `wait_for` can't fail, because the sender lives as long as `self`.
        let _ = progress.wait_for(|progress| progress.index >= index).await;
    }

    /// Subscribes to keys accepted by `filter`. Each write is reported after it has become readable. Rows
    /// that a snapshot replaces are not reported. The subscription ends if its receiver falls too far behind.
    pub fn subscribe_to_keys(&self, filter: fn(&[u8]) -> bool) -> mpsc::Receiver<KeyChange> {
        self.subscribers.add(filter)
    }

    /// Makes an applied state visible to readers. Its rows must already be in the engine.
    pub(super) fn publish(&self, applied: AppliedRecord) {
        let progress = progress_of(&applied);
        *self.applied.write() = Arc::new(applied);
        self.progress.send_replace(progress);
    }

    pub(super) fn snapshot(self: &Arc<Self>) -> GroupSnapshot {
        let source = SnapshotSource {
            group: self.group,
            engine: self.engine.clone(),
        };
        Snapshot {
            meta: self.applied().snapshot_meta(),
            snapshot: SnapshotData::Source(source),
        }
    }
}

fn progress_of(applied: &AppliedRecord) -> ApplyProgress {
    ApplyProgress {
        index: applied.index(),
        closed: applied.state.closed,
    }
}
