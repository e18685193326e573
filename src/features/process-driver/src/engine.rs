//! The interface between the driver and one type of *process*: sagas or workflows.
//!
//! | Term | Meaning |
//! | --- | --- |
//! | transition | One change of a process, which is committed as one transaction. |
//! | head | The row that each transition reads and writes. `key` is always the key that it has while the process is open. |
//! | input | A row that another writer leaves for a process, until a transition consumes it. |
//! | task | Work for a worker. It is *ready* while it waits in a queue. |
//! | outbox | The messages to other processes that have not been delivered yet. |
//! | record | A single row with background work, such as a schedule. |
//! | pinned | A process that must stay in memory until its next commit, because its copy there has *unstored* changes. |
//! | preferred queue | A queue that a task uses instead of its normal one while it has a worker, such as a sticky queue. |
//! | skipping time | For tests, the clock can jump to the next timer whenever no process has work to do. |
//!
//! An engine changes a process by passing an operation to `Driver::change`, for example from `tick` or `dispatch`. For
//! an operation that has writes, the driver then calls the engine in this order:
//!
//! ```text
//! load -> resume         unless the copy in memory can be used
//! refresh -> guards
//! the operation          changes the state, and returns a ProcessChange
//! timer, ready_tasks     the driver adds the writes for their rows
//! extend_writes
//! commit                 if a guard has changed, the driver starts over
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::queues::{QueueRate, TaskOffer};
use crate::store::StoredRows;
use crate::task_index::{ProcessRows, ProcessTimer, ReadyTask};
use crate::work_memory::WorkMemory;
use kvorum_types::{Result, Timestamp, TxnWrite};

/// The state with which the first attempt of a transition begins. If it is outdated, the commit fails with a conflict.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// The copy in memory is used as it is.
    Cached,
    /// The copy in memory is compared with the rows first.
    Checked,
    /// The process is not expected to exist, so a slightly old read is enough.
    New,
}

/// The result of a transition.
#[derive(Default)]
pub struct ProcessChange {
    /// Empty if nothing has to be stored. Otherwise, one of the writes must change the head.
    pub writes: Vec<TxnWrite>,
    /// The numbers of the tasks that may have changed. `None` stands for all tasks.
    pub tasks: Option<Vec<u64>>,
    /// Whether the result may be based on an outdated state if there are no writes. This saves a read.
    pub may_be_stale: bool,
    /// Whether the state has changed although there are no writes, as after a heartbeat of a saga's task. This saves a
    /// commit, but pins the process. If the budget for caches has no room, [`ProcessEngine::unstored_writes`] are committed.
    pub is_unstored: bool,
}

/// Whether a process stays in memory after a transition. Unless it is pinned, it stays for about 30 s, and only within
/// the node's budget for caches.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CachePolicy {
    /// The process is evicted even if it is pinned: its unstored changes no longer matter.
    Evict,
    /// The process stays unless there are many others.
    KeepUnlessFull,
    Keep,
}

pub trait ProcessEngine: Send + Sync + Sized + 'static {
    /// The state of a process. It can also represent one that doesn't exist.
    type State: Send + Sync;
    /// The message that gives a task to a worker.
    type Task: Send;

    const ROWS: ProcessRows;
    /// The kinds of rows in which other writers leave input for a process, until a transition consumes it.
    const INPUT_KINDS: &[u8] = &[];
    /// The kinds of *records*: single rows with background work, such as schedules. A new leader reads all of them.
    const RECORD_KINDS: &[u8] = &[];
    /// Whether a clock that skips waiting times also jumps to the timers of records.
    const SKIPS_TO_RECORDS: bool = false;
    /// Whether tasks can have *finish tags*: numbers that give their order in a fair queue. A new leader then reads the
    /// rows of all such tasks in the background.
    const HAS_FAIRNESS: bool = false;
    /// How long a commit may wait for others on a busy shard. This saves CPU time, but adds latency.
    const MAX_COMMIT_DELAY: Duration = Duration::ZERO;
    const RETENTION_INTERVAL: Duration;

    // Pure functions of the state.

    /// Returns the next timer. Its row depends on the result, so a change of this function changes the stored format.
    fn timer(state: &Self::State) -> Option<ProcessTimer>;

    /// Returns the ready tasks among `numbers`, or all of them. The stored rows depend on the result, too.
    fn ready_tasks(state: &Self::State, numbers: Option<&[u64]>) -> Vec<(u64, ReadyTask)>;

    /// Whether the process has work to do now, so that time must not be skipped.
    fn is_busy(state: &Self::State) -> bool;

    fn cache_policy(state: &Self::State, now_ms: u64) -> CachePolicy;

    fn size_bytes(state: &Self::State) -> usize;

    /// Returns the writes that store a state with [unstored](ProcessChange::is_unstored) changes.
    fn unstored_writes(_key: &Bytes, _state: &Self::State) -> Vec<TxnWrite> {
        Vec::new()
    }

    /// Shrinks a pinned process that exceeds the budget for caches. Keep only the information that is not stored: the
    /// rows are read again before the next transition, and [`resume`](Self::resume) then receives the shrunken copy.
    fn shrink(_state: &mut Self::State) {}

    /// Completes a state that was just read from the rows with the information that is not stored. `before` is the
    /// previous copy in memory, or `None` if this driver has none. In that case, the rows lack only the unstored changes of
    /// previous drivers, which were made before `takeover_ms`.
    fn resume(_state: &mut Self::State, _before: Option<&Self::State>, _takeover_ms: u64) {}

    /// Returns the keys that a transition must read: the head, and the possible inputs. If another writer changes one of
    /// them, the transition's commit fails with a conflict.
    fn guards(key: &Bytes, _state: &Self::State) -> Vec<Bytes> {
        Self::ROWS.head_keys(key)
    }

    /// Replaces the inputs that the next transition consumes.
    fn set_inputs(_state: &mut Self::State, _inputs: StoredRows) -> Result<()> {
        Ok(())
    }

    /// Returns the key of the process for which a row has input.
    fn receiver(input_key: &Bytes) -> Bytes {
        input_key.clone()
    }

    // Effects.

    /// Decodes a head, and reads the other rows of the process at `at`. Adds their sizes to `memory`.
    fn load<'a>(
        &'a self,
        key: &'a Bytes,
        head: Option<&'a [u8]>,
        at: Timestamp,
        memory: &'a mut WorkMemory,
    ) -> BoxFuture<'a, Result<Self::State>>;

    /// Updates the settings on which the next transition depends. After a failure, the process is woken again later.
    fn refresh<'a>(&'a self, _state: &'a mut Self::State) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { Ok(()) })
    }

    /// Adds the writes that the state machine can't compute by itself.
    fn extend_writes<'a>(
        &'a self,
        _state: &'a Self::State,
        _writes: &'a mut Vec<TxnWrite>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { Ok(()) })
    }

    /// Applies everything that is due, and consumes all inputs.
    fn tick<'a>(&'a self, key: &'a Bytes, freshness: Freshness) -> BoxFuture<'a, Result<()>>;

    /// Starts a task, and sends it to a worker. Does nothing unless the task is ready in the worker's queue.
    fn dispatch<'a>(
        &'a self,
        key: &'a Bytes,
        number: u64,
        offer: TaskOffer<Self::Task>,
    ) -> BoxFuture<'a, Result<()>>;

    /// Makes a dispatched task ready again, because it didn't reach its worker.
    fn take_back(&self, task: Self::Task) -> BoxFuture<'_, Result<()>>;

    /// Calls [`TokenBuckets::reserve`](crate::TokenBuckets::reserve) at the shard that the limit's name selects.
    fn reserve_permits(&self, rate: QueueRate) -> BoxFuture<'_, Result<Duration>>;

    /// Whether `queue`, the preferred queue of a task, has a worker. If not, the task waits in its normal queue.
    fn has_worker(&self, _queue: &str) -> bool {
        false
    }

    /// Returns the work that delivers the next messages of a process, and removes them from its outbox. `None` if
    /// the outbox is empty.
    fn delivery(self: Arc<Self>, state: &Self::State) -> Option<BoxFuture<'static, Result<()>>>;

    /// Continues the work on a locked record, because it has changed or its timer has fired.
    fn tick_record<'a>(&'a self, _key: &'a Bytes) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { Ok(()) })
    }

    /// Deletes the closed processes whose retention time is over.
    fn delete_expired(&self) -> BoxFuture<'_, Result<()>>;

    /// Frees the engine's own unused memory. Called every few seconds.
    fn sweep(&self) {}

    /// Whether a clock that skips waiting times may jump now, provided that no process is busy.
    fn may_skip_time(&self) -> bool {
        true
    }
}
