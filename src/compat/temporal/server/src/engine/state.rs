//! The fields of an engine, and the copy of a workflow in memory.
//!
//! The *driver* is the generic part that workflows share with sagas: it locks, caches and commits them, and runs their
//! timers and queues. A workflow is stored as one *head* row, and a *part* row for each pending item, such as an activity.
//!
//! Workflows are spread over 256 *partitions* by a hash of their ids, and a shard holds a range of them. The *lists* are the
//! answers to calls such as `ListWorkflowExecutions`. They are computed from one *listing row* for each run. The engine indexes
//! these rows in the background, once a partition has had enough changes.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{Semaphore, oneshot};
use tokio_util::sync::CancellationToken;

use super::workers::RecentWorkers;
use crate::queues::{WorkerRegistry, WorkflowMetrics};
use crate::router::{EngineRouter, Partitions};
use kvorum_memory::{ComputeLimiter, FairSemaphore};
use kvorum_process_driver::{
    ChangeWaiters, Driver, EngineClock, ProcessRows, ReadyTask, ShardStore,
};
use kvorum_temporal_workflow::ObjectName;
use kvorum_temporal_workflow::api::failure::Failure;
use kvorum_temporal_workflow::api::history::HistoryEvent;
use kvorum_temporal_workflow::api::query::WorkflowQuery;
use kvorum_temporal_workflow::api::service::RespondQueryTaskCompletedRequest;
use kvorum_temporal_workflow::keys::{
    WORKFLOW_CLOSED, WORKFLOW_OPEN, WORKFLOW_TASK, WORKFLOW_TIMER,
};
use kvorum_temporal_workflow::machine::{Workflow, WorkflowTaskId};
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_types::codec;

pub const WORKFLOW_ROWS: ProcessRows = ProcessRows {
    open: WORKFLOW_OPEN,
    closed: WORKFLOW_CLOSED,
    timer: WORKFLOW_TIMER,
    task: WORKFLOW_TASK,
};
/// The ids of queries are random numbers from here up to `u64::MAX`.
pub const FIRST_QUERY_ID: u64 = 1 << 63;
/// The number of a Nexus task is this plus the id of its event. Nexus is Temporal's protocol for calls to services.
const FIRST_NEXUS_NUMBER: u64 = 1 << 62;

/// Returns the key under which the driver knows a workflow.
pub fn workflow_key(name: &ObjectName) -> Bytes {
    name.key(WORKFLOW_OPEN)
}

/// Returns the number by which the driver identifies a task of a workflow. Each kind of task has its own range.
pub fn task_number(task: WorkflowTaskId) -> u64 {
    match task {
        WorkflowTaskId::Workflow => 0,
        WorkflowTaskId::Activity(event_id) => event_id.cast_unsigned(),
        WorkflowTaskId::Nexus(event_id) => FIRST_NEXUS_NUMBER + event_id.cast_unsigned(),
        WorkflowTaskId::Query(id) => id as u64,
    }
}

pub fn task_with_number(number: u64) -> WorkflowTaskId {
    match number {
        0 => WorkflowTaskId::Workflow,
        1..FIRST_NEXUS_NUMBER => WorkflowTaskId::Activity(number.cast_signed()),
        FIRST_NEXUS_NUMBER..FIRST_QUERY_ID => {
            WorkflowTaskId::Nexus((number - FIRST_NEXUS_NUMBER).cast_signed())
        }
        FIRST_QUERY_ID.. => WorkflowTaskId::Query(number.into()),
    }
}

pub fn encode(reply: &impl Serialize) -> Bytes {
    codec::encode_message(reply).into()
}

pub struct CachedWorkflow {
    pub workflow: Workflow,
    /// The last events of the latest run.
    pub recent: Vec<Arc<HistoryEvent>>,
    pub memory: WorkflowMemory,
}

/// Estimates the memory of a workflow from the sizes of its rows.
#[derive(Default)]
pub struct WorkflowMemory {
    /// The estimated memory for each row, by its key. The head has the empty key.
    row_bytes: HashMap<Bytes, usize>,
    pub size_bytes: usize,
}

impl WorkflowMemory {
    /// Records the value of the head or of a part. `None` stands for a deleted row.
    pub fn set_row(&mut self, key: &[u8], value: Option<&[u8]>) {
        // The head has two possible keys, depending on whether the workflow is open.
        let key = if WORKFLOW_ROWS.is_head(key) { &[] } else { key };
        self.size_bytes -= self.row_bytes.remove(key).unwrap_or(0);
        if let Some(value) = value {
            let size_bytes = 2 * (key.len() + value.len());
            self.row_bytes
                .insert(Bytes::copy_from_slice(key), size_bytes);
            self.size_bytes += size_bytes;
        }
    }
}

/// A client's query of a workflow's state, which waits for a worker's answer. Its task exists only in memory.
pub struct WaitingQuery {
    pub workflow: ObjectName,
    pub run_id: String,
    pub query: WorkflowQuery,
    pub task: ReadyTask,
    pub answer: oneshot::Sender<RespondQueryTaskCompletedRequest>,
}

/// What the calls that wait for a workflow learn about a committed transition.
#[derive(Clone, Debug, Default)]
pub struct ChangeNotification {
    /// The id of a run that has closed, and its last event. With these, the caller needs no read.
    pub close_event: Option<(String, Arc<HistoryEvent>)>,
    /// The ids of the updates that a worker has rejected, each with its failure.
    pub rejections: Arc<[(String, Failure)]>,
}

/// The newest deployments of a namespace that an engine has seen. They determine which version of the workers receives a
/// task, so after each new revision, the waiting tasks may have to *move* to the queue of another version.
pub struct ShardRouting {
    pub namespace: Arc<Namespace>,
    /// The revision up to which the waiting tasks have moved.
    pub applied_revision: u64,
    pub is_moving: bool,
}

/// The limits on concurrent work that all workflow engines of a node share.
pub struct EngineLimits {
    /// Limits the running lists and counts, because each holds a page of rows and a page of entries in memory.
    pub(super) scans: FairSemaphore,
    /// Limits the CPU work on the rows of lists. A query can have thousands of conditions, and the entry of a schedule
    /// needs a search for its next times.
    pub(super) evaluations: ComputeLimiter,
    /// Limits the CPU work for clients' requests about schedules. A search for the next times can take 100,000 steps.
    pub(super) request_searches: ComputeLimiter,
    /// Limits the same searches when a schedule runs in the background. The limit is separate, so that clients' requests
    /// can't delay the workflows that are due.
    pub(super) action_searches: ComputeLimiter,
    /// Limits the batch operations that work on a page of runs. They run in the background, so their memory is not
    /// charged to any caller's account, and needs this limit instead.
    pub(super) batch_pages: Semaphore,
}

impl Default for EngineLimits {
    fn default() -> Self {
        Self {
            scans: FairSemaphore::new(4),
            evaluations: ComputeLimiter::default(),
            request_searches: ComputeLimiter::default(),
            action_searches: ComputeLimiter::default(),
            batch_pages: Semaphore::new(2),
        }
    }
}

/// The workflow engine of one shard.
pub struct WorkflowEngine {
    pub(super) driver: Arc<Driver<Self>>,
    pub(super) store: Arc<dyn ShardStore>,
    pub(super) clock: EngineClock,
    pub(super) partitions: Partitions,
    /// For each partition, the changes of listing rows since it was last indexed.
    pub(super) unindexed_changes: [AtomicU32; codec::keyspace::PARTITIONS],
    /// Held while the lists are being indexed, so that only one pass runs at a time.
    pub(super) indexer: tokio::sync::Mutex<()>,
    /// Held while a Nexus endpoint changes, so that concurrent calls can't exceed the limit for endpoints.
    pub(super) endpoint_changes: tokio::sync::Mutex<()>,
    /// Whether the node checks users and their permissions.
    pub(super) has_users: bool,
    pub(super) router: EngineRouter,
    /// By namespace.
    pub(super) routings: Mutex<HashMap<String, ShardRouting>>,
    pub(super) waiters: ChangeWaiters<ChangeNotification>,
    /// The workers that have recently polled each queue of this shard.
    pub(super) workers: RecentWorkers,
    /// The heartbeats that workers have sent about themselves, by namespace.
    pub(super) heartbeats: WorkerRegistry,
    pub(super) metrics: Arc<WorkflowMetrics>,
    pub(super) limits: Arc<EngineLimits>,
    /// The queries that wait for a worker's answer, by id.
    pub(super) queries: Mutex<HashMap<u128, WaitingQuery>>,
    /// The waiting polls by id, so that `CancelPoll` can end them.
    pub(super) polls: Mutex<HashMap<u128, CancellationToken>>,
}

impl WorkflowEngine {
    pub(crate) fn new(
        driver: Arc<Driver<Self>>,
        router: EngineRouter,
        metrics: Arc<WorkflowMetrics>,
        limits: Arc<EngineLimits>,
        has_users: bool,
    ) -> Self {
        Self {
            store: driver.shard.store.clone(),
            clock: driver.clock.clone(),
            partitions: driver.shard.partitions(),
            unindexed_changes: std::array::from_fn(|_| AtomicU32::new(0)),
            indexer: tokio::sync::Mutex::default(),
            driver,
            has_users,
            router,
            routings: Mutex::default(),
            waiters: ChangeWaiters::default(),
            workers: RecentWorkers::default(),
            heartbeats: WorkerRegistry::default(),
            metrics,
            limits,
            queries: Mutex::default(),
            endpoint_changes: tokio::sync::Mutex::default(),
            polls: Mutex::default(),
        }
    }

    /// Returns the partitions of this shard, beginning with `first`.
    pub(super) fn partitions_from(&self, first: u8) -> impl Iterator<Item = u8> + use<> {
        let Range { start, end } = self.partitions;
        let start = start.max(first.into());
        (start..end).filter_map(|partition| u8::try_from(partition).ok())
    }

    /// Offers a query to the workers of a queue. Does nothing if its caller no longer waits. With `may_be_sticky`, the
    /// query may go to the run's sticky queue, which only the worker that has cached the run polls.
    pub(super) fn offer_query(&self, name: &ObjectName, id: u128, may_be_sticky: bool) {
        if let Some(WaitingQuery { task, .. }) = self.queries.lock().get(&id) {
            let queue = if may_be_sticky {
                self.driver.queue_of(task)
            } else {
                &task.queue
            };

            // A query that is offered again must not wait twice.
            self.driver
                .queues
                .remove(&workflow_key(name), id as u64, task);
            let is_stored = false;
            self.driver
                .queues
                .push(queue, &workflow_key(name), id as u64, task, is_stored);
        }
    }
}
