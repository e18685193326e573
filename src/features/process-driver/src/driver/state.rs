//! The state of a driver, and how it is created, connected to its engine, and stopped.
//!
//! A *driver* runs the processes of one shard: its sagas or its workflows. Its *engine* computes their transitions.
//!
//! The *head* of a process is the row that each transition reads and writes. An *input* is a row that another writer
//! leaves for a process. A *record* is a single row with background work, such as a schedule.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use futures::FutureExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::cache::{CachedProcess, LockedProcess};
use crate::background::BackgroundWork;
use crate::cache_budget::CacheBudget;
use crate::clock::EngineClock;
use crate::engine::ProcessEngine;
use crate::group_commit::GroupCommit;
use crate::locks::ObjectLocks;
use crate::own_writes::OwnWrites;
use crate::queues::{QueueRate, QueueStats, TaskQueues, TokenBuckets};
use crate::store::{EngineShard, ShardStore};
use crate::timers::Timers;
use crate::tuning::DAMAGED_PAUSE_MS;
use crate::waiters::stopped;
use kvorum_pacing::Backoff;
use kvorum_platform::TaskGroup;
use kvorum_types::codec::keyspace::PARTITIONED;
use kvorum_types::{Error, ErrorKind, Result};

/// Records have their own timers and tasks, because they wait for other shards. If one of those is unavailable, the
/// processes of this shard still continue.
#[derive(Default)]
pub struct RecordWork {
    pub timers: Timers,
    pub background: BackgroundWork,
    pub locks: ObjectLocks<()>,
    /// The records for which a task already waits. Further timers for them are dropped.
    pub queued: Mutex<HashSet<Bytes>>,
}

/// Drives the processes of the engine `E`, which owns it.
pub struct Driver<E: ProcessEngine> {
    pub shard: EngineShard,
    pub clock: EngineClock,
    pub caches: CacheBudget,
    pub queues: Arc<TaskQueues<E::Task>>,
    pub buckets: TokenBuckets,
    pub stopping: CancellationToken,
    /// Runs the work that calls start, so that a burst of them doesn't delay other clients of the node.
    pub tasks: TaskGroup,
    pub(super) timers: Timers,
    pub(super) processes: ObjectLocks<CachedProcess<E::State>>,
    pub(super) records: RecordWork,
    pub(super) background: BackgroundWork,
    pub(super) commits: GroupCommit,
    pub(super) own_writes: OwnWrites,
    /// The processes whose outbox is being delivered.
    pub(super) delivering: Mutex<HashSet<Bytes>>,
    /// The processes that have work to do now. Only tracked for tests in which the clock jumps to the next timer
    /// whenever no process has work.
    pub(super) busy: Mutex<HashSet<Bytes>>,
    /// The changed keys of open heads, inputs and records, each with true if it was deleted. `run` takes the stream.
    pub(super) changes: Mutex<Option<BoxStream<'static, (Bytes, bool)>>>,
    /// Cancelled once the driver knows the time, and that no backup is being restored.
    pub(super) starting: CancellationToken,
    pub(super) takeover_ms: OnceLock<u64>,
    engine: OnceLock<Weak<E>>,
}

/// Whether the driver must learn of changes to this key: that of an open head, an input or a record.
fn is_watched<E: ProcessEngine>(key: &[u8]) -> bool {
    let [PARTITIONED, _, kind, ..] = key else {
        return false;
    };
    *kind == E::ROWS.open || E::INPUT_KINDS.contains(kind) || E::RECORD_KINDS.contains(kind)
}

impl<E: ProcessEngine> Driver<E> {
    /// Creates a driver. It does no background work until [`run`](Self::run) is called.
    pub fn new(shard: EngineShard, clock: EngineClock, caches: CacheBudget) -> Arc<Self> {
        Arc::new(Self {
            // Subscribe before the first write, because `own_writes` expects a notification for each.
            changes: Mutex::new(Some(shard.store.subscribe(is_watched::<E>))),
            queues: TaskQueues::new(shard.clone(), E::ROWS),
            timers: Timers::stored(&shard, E::ROWS.timer, E::ROWS.open),
            shard,
            clock,
            caches,
            buckets: TokenBuckets::default(),
            stopping: CancellationToken::new(),
            tasks: TaskGroup::default(),
            processes: ObjectLocks::default(),
            records: RecordWork::default(),
            background: BackgroundWork::default(),
            commits: GroupCommit::default(),
            own_writes: OwnWrites::default(),
            delivering: Mutex::default(),
            busy: Mutex::default(),
            starting: CancellationToken::new(),
            takeover_ms: OnceLock::new(),
            engine: OnceLock::new(),
        })
    }

    /// Connects a new driver to the engine that owns it.
    pub fn attach(&self, engine: E) -> Arc<E> {
        let engine = Arc::new(engine);
        let weak = self.engine.get_or_init(|| Arc::downgrade(&engine)).clone();

        // The queues ask the engine for the permits of their rate limits.
        let reserve = move |rate: QueueRate| {
            let engine = weak.upgrade();
            async move { engine.ok_or_else(stopped)?.reserve_permits(rate).await }.boxed()
        };
        self.queues.permit_source.get_or_init(|| Box::new(reserve));
        engine
    }

    /// Stops the driver. Waiting calls end, and their senders retry at the new leader. A write in progress either fails,
    /// or the new leader is notified of it.
    pub fn stop(&self) {
        self.stopping.cancel();
        self.queues.close();
    }

    /// Waits until the driver knows the time, and that no backup is being restored.
    pub async fn ready(&self) {
        self.starting.cancelled().await;
    }

    /// Returns the time from which this driver has accepted requests, or the current time until then.
    pub(super) fn takeover_ms(&self) -> u64 {
        let takeover_ms = self.takeover_ms.get().copied();
        takeover_ms.unwrap_or_else(|| self.clock.now_ms())
    }

    /// Returns the numbers of processes, timers and ready tasks in memory.
    pub fn counts(&self) -> [usize; 3] {
        [
            self.processes.count(),
            self.timers.count() + self.records.timers.count(),
            self.queues.counts().iter().sum(),
        ]
    }

    /// Returns the known backlogs by queue. Those that don't fit into memory are counted in the background, so call this
    /// regularly. The empty name stands for the queues beyond a limit.
    pub fn backlogs(&self) -> HashMap<String, QueueStats> {
        if self.starting.is_cancelled() {
            self.queues.backlogs(&self.stopping)
        } else {
            HashMap::new()
        }
    }

    pub fn store(&self) -> &(dyn ShardStore + 'static) {
        &*self.shard.store
    }

    pub fn engine(&self) -> Result<Arc<E>> {
        self.engine
            .get()
            .and_then(Weak::upgrade)
            .ok_or_else(stopped)
    }

    pub(super) async fn lock(&self, key: &Bytes) -> LockedProcess<'_, E> {
        let slot = self.processes.lock(key).await;
        LockedProcess {
            key: key.clone(),
            slot,
            processes: &self.processes,
            clock: &self.clock,
        }
    }

    /// Wakes a process or record again after its work has failed.
    pub(super) fn retry_later(&self, timers: &Timers, key: &Bytes, error: &Error) {
        let delay_ms = if error.kind == ErrorKind::Corrupt {
            tracing::error!(%error, ?key, "a damaged saga, workflow or schedule can't be continued");
            DAMAGED_PAUSE_MS
        } else {
            tracing::debug!(%error, ?key, "can't continue a saga, workflow or schedule; retrying");
            Backoff::BACKGROUND.steady_delay().as_millis() as u64
        };
        timers.set_at_most(key, self.clock.now_ms() + delay_ms);
    }
}
