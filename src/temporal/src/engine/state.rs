//! The fields of an engine, and the ids of the objects that it drives.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Weak};
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::waiters::ChangeWaiters;
use super::workers::RecentWorkers;
use crate::calls::DispatchedTask;
use crate::host::ShardStore;
use crate::namespaces::NamespaceCache;
use crate::router::{EngineRouter, Partitions};
use kvorum_client::Client;
use kvorum_runtime::{
    BackgroundWork, CacheBudget, CacheTicket, DueTimes, EngineClock, ObjectLocks, OwnWrites, ReadyTask,
    TaskQueues,
};
use kvorum_types::codec::keyspace::{self, SAGA, WORKFLOW_CLOSED, WORKFLOW_OPEN};
use kvorum_types::{KeyRange, Record, Result, Timestamp};
use kvorum_workflow::ObjectName;
use kvorum_workflow::api::history::HistoryEvent;
use kvorum_workflow::api::query::WorkflowQuery;
use kvorum_workflow::api::service::RespondQueryTaskCompletedRequest;
use kvorum_workflow::machine::{Workflow, WorkflowTaskId};

/// The time after which failed background work is repeated.
const RETRY_DELAY_MS: u64 = 500;

/// Returns the id under which timers, locks and queues know an object. `kind` is the kind of its main row.
pub fn object_id(kind: u8, name: &ObjectName) -> String {
    format!("{}{}\0{}", char::from(kind), name.namespace, name.id)
}

pub fn workflow_id(name: &ObjectName) -> String {
    object_id(WORKFLOW_OPEN, name)
}

/// The inverse of [`object_id`].
pub fn parse_object_id(id: &str) -> Option<(u8, ObjectName)> {
    let (namespace, rest) = id.get(1..)?.split_once('\0')?;
    Some((*id.as_bytes().first()?, ObjectName::new(namespace, rest)))
}

pub fn is_head(key: &[u8]) -> bool {
    matches!(key, [SAGA, _, WORKFLOW_OPEN | WORKFLOW_CLOSED, ..])
}

pub struct CachedWorkflow {
    pub workflow: Workflow,
    /// The commit timestamp of the head, or `None` if the workflow has no rows.
    pub stored_ts: Option<Timestamp>,
    /// The timestamp at which this copy was last known to match the stored rows.
    pub as_of: Timestamp,
    /// When `as_of` was determined.
    pub checked_at: Instant,
    /// The last events of the latest run.
    pub recent: Vec<Arc<HistoryEvent>>,
    pub memory: WorkflowMemory,
}

/// Estimates the memory of a workflow from the sizes of its rows.
pub struct WorkflowMemory {
    /// The sizes of the parts. The head has the empty key.
    row_bytes: HashMap<Bytes, usize>,
    size_bytes: usize,
    pub ticket: CacheTicket,
}

impl WorkflowMemory {
    pub fn new(ticket: CacheTicket) -> Self {
        Self { row_bytes: HashMap::new(), size_bytes: 0, ticket }
    }

    /// Records the value of the head or of a part. `None` stands for a deleted row.
    pub fn set_row(&mut self, key: &[u8], value: Option<&Bytes>) {
        let key = if is_head(key) { &[] } else { key };
        self.size_bytes -= self.row_bytes.remove(key).unwrap_or(0);
        if let Some(value) = value {
            let size_bytes = 2 * (key.len() + value.len());
            self.row_bytes.insert(Bytes::copy_from_slice(key), size_bytes);
            self.size_bytes += size_bytes;
        }
    }

    /// Whether the node's budget for caches has room for the workflow.
    pub fn fits(&mut self) -> bool {
        self.ticket.resize(self.size_bytes)
    }
}

pub struct WaitingQuery {
    pub run_id: String,
    pub query: WorkflowQuery,
    /// The key of the workflow's queue.
    pub normal_queue: String,
    pub answer: oneshot::Sender<RespondQueryTaskCompletedRequest>,
}

/// Drives schedules, batch operations and deleted namespaces. Each is known by its [`object_id`].
#[derive(Default)]
pub struct RecordWork {
    pub timers: DueTimes,
    pub background: BackgroundWork,
    pub locks: ObjectLocks<()>,
    /// The records for which a task already waits. Further timers for them are dropped.
    pub queued: Mutex<HashSet<String>>,
}

/// The workflow engine of one shard.
pub struct WorkflowEngine {
    pub(super) store: Arc<dyn ShardStore>,
    pub(super) router: EngineRouter,
    pub(super) namespaces: Arc<NamespaceCache>,
    pub(super) caches: CacheBudget,
    pub(super) partitions: Partitions,
    pub(super) clock: EngineClock,
    pub(super) timers: DueTimes,
    pub(super) queues: TaskQueues<WorkflowTaskId, DispatchedTask>,
    pub(super) background: BackgroundWork,
    pub(super) own_writes: OwnWrites,
    pub(super) workflows: ObjectLocks<CachedWorkflow>,
    pub(super) records: RecordWork,
    pub(super) waiters: ChangeWaiters,
    pub(super) workers: RecentWorkers,
    pub(super) queries: Mutex<HashMap<u128, WaitingQuery>>,
    /// The waiting polls, by id.
    pub(super) polls: Mutex<HashMap<u128, CancellationToken>>,
    /// The workflows whose outbox is being delivered.
    pub(super) delivering: Mutex<HashSet<String>>,
    /// The workflows that have work to do now. Only tracked when time skipping is enabled.
    pub(super) busy: Mutex<HashSet<String>>,
    /// The number of transitions in progress.
    pub(super) transitions: AtomicUsize,
    /// The changes of all heads. `run` takes the stream.
    pub(super) changes: Mutex<Option<BoxStream<'static, Bytes>>>,
    /// True once the engine knows the time, and that no backup is being restored.
    pub(super) is_ready: watch::Sender<bool>,
    pub(super) stopping: CancellationToken,
    this: Weak<Self>,
}

impl WorkflowEngine {
    /// Creates the engine for the shard with the keys `shard`. It does nothing until [`run`](Self::run) is called.
    pub fn new(
        store: Arc<dyn ShardStore>,
        shard: &KeyRange,
        client: Client,
        namespaces: Arc<NamespaceCache>,
        caches: CacheBudget,
        clock: EngineClock,
    ) -> Arc<Self> {
        let mut own = (0..=u8::MAX).filter(|partition| shard.contains(&keyspace::saga_prefix(*partition, 0)));
        let first = own.next().map(u16::from);
        let partitions = first.map_or(0..0, |first| first..own.next_back().map_or(first, u16::from) + 1);
        Arc::new_cyclic(|this| Self {
            // Subscribe before the first write, because `own_writes` expects a notification for each.
            changes: Mutex::new(Some(store.subscribe(is_head))),
            store,
            router: EngineRouter::new(client),
            namespaces,
            caches,
            partitions,
            clock,
            timers: DueTimes::default(),
            queues: TaskQueues::default(),
            background: BackgroundWork::default(),
            own_writes: OwnWrites::default(),
            workflows: ObjectLocks::default(),
            records: RecordWork::default(),
            waiters: ChangeWaiters::default(),
            workers: RecentWorkers::default(),
            queries: Mutex::default(),
            polls: Mutex::default(),
            delivering: Mutex::default(),
            busy: Mutex::default(),
            transitions: AtomicUsize::new(0),
            is_ready: watch::Sender::new(false),
            stopping: CancellationToken::new(),
            this: this.clone(),
        })
    }

    /// Stops the engine. Waiting calls end, and their senders retry at the new leader.
    pub fn stop(&self) {
        self.stopping.cancel();
        self.queues.close();
    }

    /// Returns the numbers of workflows in memory, pending timers, and tasks that wait for a worker.
    pub fn counts(&self) -> [usize; 3] {
        [self.workflows.len(), self.timers.len(), self.queues.ready_count()]
    }

    /// Returns the partitions of this shard, beginning with `first`.
    pub(super) fn partitions_from(&self, first: u8) -> impl Iterator<Item = u8> + use<> {
        let Range { start, end } = self.partitions;
        (start.max(first.into())..end).filter_map(|partition| u8::try_from(partition).ok())
    }

    /// Runs `work` in a task of its own.
    pub(super) fn spawn<F: Future<Output = ()> + Send + 'static>(&self, work: impl FnOnce(Arc<Self>) -> F) {
        if let Some(engine) = self.this.upgrade() {
            kvorum_runtime::spawn(work(engine));
        }
    }

    /// Advances the clock towards the time of a new timestamp.
    ///
    /// After the timestamp oracle changes leader, timestamps are a few seconds ahead of real time. The clock never
    /// goes back, so it would stay ahead forever, and workers would see times in the future. It therefore prefers this
    /// node's time, as long as this is only slightly earlier.
    pub(super) fn note_time(&self, ts: Timestamp) {
        const MAX_LEAD_MS: u64 = 10_000;
        let local_ms = UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64);
        self.clock.advance_to(local_ms.clamp(ts.unix_ms().saturating_sub(MAX_LEAD_MS), ts.unix_ms()));
    }

    /// Offers a query to the workers of a queue. Does nothing if its caller no longer waits.
    pub(super) fn offer_query(&self, name: &ObjectName, id: u128, sticky_queue: Option<String>) {
        let (task, queries) = (WorkflowTaskId::Query(id), self.queries.lock());
        if let Some(query) = queries.get(&id) {
            let queue = sticky_queue.unwrap_or_else(|| query.normal_queue.clone());
            self.queues.set_task(
                &workflow_id(name),
                task,
                Some(ReadyTask { task, queue, priority: u8::MAX, size_bytes: 0 }),
            );
        }
    }

    /// Lets the timer of an object fire again soon.
    pub(super) fn retry_later(&self, id: &str) {
        self.timers.set_at_most(id, self.clock.now_ms() + RETRY_DELAY_MS);
    }

    /// Reads the page that begins `range`, and removes it from `range`. Returns `None` after the last page.
    pub(super) async fn next_page(
        &self,
        range: &mut Option<KeyRange>,
        at: Timestamp,
        max_rows: usize,
    ) -> Result<Option<Vec<(Bytes, Record)>>> {
        let Some(rest) = range.take() else { return Ok(None) };
        let page = self.store.page(rest.clone(), at, max_rows).await?;
        *range = page.next.filter(|next| rest.contains(next)).map(|next| KeyRange::new(next, rest.end));
        Ok(Some(page.rows))
    }
}
