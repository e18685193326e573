//! The calls that any node sends to the engine of a shard. The API has validated them.
//!
//! [`ShardCall`] is the outermost type. It contains the calls for one kind of object, such as a [`WorkflowCall`]. The
//! engine dispatches them in `engine::serve`.
//!
//! Nodes of different versions exchange these types. Add variants only at the end, and don't change their fields.
//!
//! Each object belongs to one of 256 *partitions*, and a shard holds a range of them. Namespaces and Nexus endpoints
//! are in partition 0. A *sticky queue* belongs to a single worker, which has runs in its cache. A *standalone*
//! activity or Nexus operation is started by a client instead of a workflow.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use kvorum_process_driver::{QueueRate, QueueStats};
use kvorum_temporal_scheduler::schedule::ScheduleRecord;
use kvorum_temporal_visibility::RunCounts;
use kvorum_temporal_workflow::api::enums::TaskQueueType;
use kvorum_temporal_workflow::api::history::ActivityTaskScheduledEventAttributes;
use kvorum_temporal_workflow::api::nexus::{self, EndpointSpec};
use kvorum_temporal_workflow::api::service as rpc;
use kvorum_temporal_workflow::api::worker::WorkerHeartbeat;
use kvorum_temporal_workflow::deployment::{DeploymentRequest, WorkerVersion};
use kvorum_temporal_workflow::machine::{
    ActivityControl, ActivityReport, CommandRejection, OutboxMessage, RunImport,
};
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::nexus::answer::NexusOutcome;
use kvorum_temporal_workflow::nexus::operation::CallbackReceiver;
use kvorum_temporal_workflow::token::WorkerToken;
use kvorum_temporal_workflow::{ObjectName, Proto};
use kvorum_types::{Timestamp, TxnWrite};

kvorum_types::messages!(
    shard_call: ShardCall,
    result: kvorum_temporal_workflow::ApiResult<Bytes>,
    poll_reply: PollReply,
    queue_report: QueueReport,
    prepared_writes: PreparedWrites,
    count_progress: CountProgress,
    worker_token: WorkerToken,
);

// These aliases name the fields of the variants below.
type NamespaceName = String;
/// An empty id stands for the latest run.
type RunId = String;
type WorkerIdentity = String;
/// The longest time for which a call waits.
type WaitMs = u64;
type StartDelayMs = u64;
type FirstPartition = u8;
type MaxEntries = usize;
type PollId = u128;
type QueryId = u128;
/// Distinguishes a namespace from an earlier one with the same name.
type RegistrationId = u128;
/// A revision of a namespace's deployments.
type Revision = u64;

/// The comment on each variant names the type of the reply, unless it is `()` or the response to the request.
#[derive(Debug, Serialize, Deserialize)]
pub enum ShardCall {
    Workflow(ObjectName, Box<WorkflowCall>),
    /// Returns a `PollReply`.
    Poll(TaskPoll),
    /// Waits until the queue has tasks, and returns their number as `usize`.
    ///
    /// The `u16` is the partition at which the calling node believes that this shard ends. If the shard ends earlier, it
    /// has been split. It then returns 0 at once, so that the caller learns of the new shard and asks that one too.
    Peek(TaskPoll, u16),
    /// Ends a poll whose worker has disconnected.
    CancelPoll(PollId),
    /// Records that the worker of a sticky queue has stopped.
    CloseQueue(QueueName),
    /// Returns a `QueueReport`. It has statistics only if the flag is set.
    DescribeQueue(QueueName, bool),
    /// Returns `Option<Namespace>`.
    ReadNamespace(NamespaceName),
    ChangeNamespace(NamespaceName, Box<NamespaceChange>),
    /// Returns a `ListPage` of the namespaces whose names follow these bytes.
    ListNamespaces(Bytes, MaxEntries),
    /// Returns a `ListPage`, and the next partition to read as `Option<u8>`.
    List(FirstPartition, Box<ListScan>),
    /// Returns a `CountProgress`.
    CountRuns(FirstPartition, Box<ListScan>, Timestamp),
    Endpoints(EndpointCall),
    Schedule(ObjectName, Box<ScheduleCall>),
    Batch(ObjectName, Box<BatchOperationCall>),
    /// Moves the waiting tasks to the worker versions that this revision of the deployments assigns to them. Returns
    /// whether all of them have moved, as `bool`.
    Reroute(NamespaceName, Revision),
    /// Makes the shard read the settings of a namespace again.
    RefreshNamespace(NamespaceName),
    /// Takes permits to dispatch tasks from a queue's rate limit, which one shard manages for all others. Returns the
    /// `Duration` until the permits may be used.
    ReservePermits(QueueRate),
    Heartbeats((NamespaceName, RegistrationId), HeartbeatCall),
}

impl ShardCall {
    /// Returns the partition that the receiving shard must contain, if there is one.
    pub fn partition(&self) -> Option<u8> {
        match self {
            Self::Workflow(name, _) | Self::Schedule(name, _) | Self::Batch(name, _) => {
                Some(name.partition())
            }
            Self::ReadNamespace(_) | Self::ChangeNamespace(..) | Self::ListNamespaces(..) => {
                Some(0)
            }
            Self::Endpoints(_) => Some(0),
            Self::List(partition, _) | Self::CountRuns(partition, ..) => Some(*partition),
            _ => None,
        }
    }
}

/// A call about one workflow, standalone activity or standalone Nexus operation.
#[derive(Debug, Serialize, Deserialize)]
pub enum WorkflowCall {
    /// Returns `Proto<StartWorkflowExecutionResponse>`.
    Start(
        Proto<rpc::StartWorkflowExecutionRequest>,
        Option<Proto<rpc::SignalWorkflowExecutionRequest>>,
    ),
    /// Returns the id of the run.
    Signal(Proto<rpc::SignalWorkflowExecutionRequest>),
    Cancel(Proto<rpc::RequestCancelWorkflowExecutionRequest>),
    Terminate(Proto<rpc::TerminateWorkflowExecutionRequest>),
    /// Returns the id of the new run.
    Reset(Proto<rpc::ResetWorkflowExecutionRequest>),
    /// Terminates and deletes a run.
    Delete(RunId),
    /// Returns `Proto<DescribeWorkflowExecutionResponse>`.
    Describe(RunId),
    History(Proto<rpc::GetWorkflowExecutionHistoryRequest>, WaitMs),
    ReverseHistory(Proto<rpc::GetWorkflowExecutionHistoryReverseRequest>),
    Query(Proto<rpc::QueryWorkflowRequest>, WaitMs),
    /// Without `request.input`, only waits for an update that was sent earlier.
    Update(Proto<rpc::UpdateWorkflowExecutionRequest>, WaitMs),
    UpdateWithStart(
        Proto<rpc::StartWorkflowExecutionRequest>,
        Proto<rpc::UpdateWorkflowExecutionRequest>,
        WaitMs,
    ),
    CompleteTask(
        WorkerToken,
        Proto<rpc::RespondWorkflowTaskCompletedRequest>,
        Option<CommandRejection>,
    ),
    FailTask(WorkerToken, Proto<rpc::RespondWorkflowTaskFailedRequest>),
    AnswerQuery(QueryId, Proto<rpc::RespondQueryTaskCompletedRequest>),
    /// Returns an `ActivityStatus`.
    ReportActivity(WorkerToken, WorkerIdentity, ActivityReport),
    /// Makes a task ready again that didn't reach its worker.
    ReturnTask(WorkerToken),
    ForgetStickyQueue(RunId),
    /// Delivers a message from the outbox of another workflow. If the message starts a child, returns the id of its run.
    Receive(OutboxMessage),
    Nexus(NexusCall),
    /// Returns `Option<Proto<DescribeNexusOperationExecutionResponse>>`.
    DescribeOperation(RunId, OperationWait, WaitMs),
    /// Stores a part of a run that is being imported. The run doesn't continue until `Release`. Returns an
    /// `ImportProgress`.
    Import(RunImport),
    ImportProgress,
    /// Lets an imported run continue.
    Release,
    /// Computes the rows that a user's transaction must read and write for these operations. Returns a `PreparedWrites`.
    Prepare(TxnOperations),
    /// Returns `Proto<ActivityOptions>`.
    ControlActivities(ActivityControl),
    /// Starts a standalone activity. Returns `Proto<StartActivityExecutionResponse>`.
    StartActivity(
        Proto<rpc::StartWorkflowExecutionRequest>,
        Box<Proto<ActivityTaskScheduledEventAttributes>>,
        StartDelayMs,
    ),
    DescribeActivity(Proto<rpc::DescribeActivityExecutionRequest>, WaitMs),
    /// Returns `Proto<PollActivityExecutionResponse>`.
    ActivityOutcome(RunId, WaitMs),
    /// Pauses the run if the flag is true, and otherwise unpauses it.
    SetPaused(bool, Proto<rpc::PauseWorkflowExecutionRequest>),
    UpdateOptions(Proto<rpc::UpdateWorkflowExecutionOptionsRequest>),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum QueueKind {
    Workflow,
    Sticky,
    Activity,
    Nexus,
}

impl From<QueueKind> for TaskQueueType {
    fn from(kind: QueueKind) -> Self {
        match kind {
            QueueKind::Workflow | QueueKind::Sticky => Self::Workflow,
            QueueKind::Activity => Self::Activity,
            QueueKind::Nexus => Self::Nexus,
        }
    }
}

impl From<TaskQueueType> for QueueKind {
    fn from(kind: TaskQueueType) -> Self {
        match kind {
            TaskQueueType::Unspecified | TaskQueueType::Workflow => Self::Workflow,
            TaskQueueType::Activity => Self::Activity,
            TaskQueueType::Nexus => Self::Nexus,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct QueueName {
    pub namespace: String,
    pub kind: QueueKind,
    pub name: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TaskPoll {
    pub id: u128,
    pub queue: QueueName,
    /// For a poll, the polling worker. For a peek (a wait that takes no task), all workers waiting on the sending
    /// node.
    pub identities: Vec<String>,
    pub wait_ms: u64,
    /// The worker's limit for the whole queue, in tasks per second.
    pub rate_per_s: Option<f64>,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum DispatchedTask {
    Workflow(Box<Proto<rpc::PollWorkflowTaskQueueResponse>>),
    Activity(Box<Proto<rpc::PollActivityTaskQueueResponse>>),
    Nexus(Box<Proto<rpc::PollNexusTaskQueueResponse>>),
}

impl DispatchedTask {
    pub fn token(&self) -> &[u8] {
        match self {
            Self::Workflow(task) => &task.task_token,
            Self::Activity(task) => &task.task_token,
            Self::Nexus(task) => &task.task_token,
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct PollReply {
    pub task: Option<DispatchedTask>,
    /// The number of tasks that are still waiting in the memory of this shard.
    pub backlog: usize,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct QueueReport {
    pub stats: QueueStats,
    pub now_ms: u64,
    pub worker_rate_per_s: Option<f64>,
    /// Whether a rate limit has recently delayed a task.
    pub is_throttled: bool,
    /// The identity of each recent worker, and the time of its last poll in milliseconds since 1970.
    pub workers: BTreeMap<String, u64>,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum HeartbeatCall {
    Record(Vec<Proto<WorkerHeartbeat>>),
    /// Returns a `ListPage` of heartbeats, and the number of all matching workers as `i64`.
    List(WorkerScan),
    /// Contains the key of a worker, and returns `Proto<WorkerHeartbeat>`.
    Describe(String),
}

#[derive(Debug, Serialize, Deserialize)]
pub struct WorkerScan {
    pub query: String,
    pub includes_system: bool,
    pub after: Bytes,
    pub max_entries: usize,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum NexusCall {
    /// Contains the namespace for which the worker is authorized.
    Complete(WorkerToken, NamespaceName, Box<Proto<nexus::Response>>),
    Fail(WorkerToken, Box<Proto<rpc::RespondNexusTaskFailedRequest>>),
    /// Contains the namespace of the run that sends the outcome.
    Callback(NamespaceName, Box<CallbackReceiver>, NexusOutcome),
    Start(Box<Proto<rpc::StartNexusOperationExecutionRequest>>),
    Cancel(Proto<rpc::RequestCancelNexusOperationExecutionRequest>),
    Terminate(Proto<rpc::TerminateNexusOperationExecutionRequest>),
}

/// What a call about a standalone operation waits for.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum OperationWait {
    /// Contains the number of transitions that the client has seen.
    Change(i64),
    Start,
    Close,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum EndpointCall {
    /// Returns the endpoint with this id, or else the one with this name, as `Option<Proto<Endpoint>>`.
    Find { id: String, name: String },
    /// Returns `Proto<ListNexusEndpointsResponse>`.
    List { from_id: String, max_entries: usize },
    /// Contains the id, and returns `Option<Proto<Endpoint>>`.
    Change(String, Box<EndpointChange>),
}

#[derive(Debug, Serialize, Deserialize)]
pub enum EndpointChange {
    Create(Proto<EndpointSpec>),
    /// Contains the expected version.
    Update(i64, Proto<EndpointSpec>),
    Delete,
}

/// The operations of a user's transaction on one workflow.
#[derive(Debug, Serialize, Deserialize)]
pub struct TxnOperations {
    pub start_ts: Timestamp,
    /// The same for all attempts to commit the transaction.
    pub seed: u128,
    pub operations: Vec<TxnOperation>,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum TxnOperation {
    Start(Box<Proto<rpc::StartWorkflowExecutionRequest>>),
    Signal(Box<Proto<rpc::SignalWorkflowExecutionRequest>>),
    CompleteActivity(WorkerToken, ActivityReport),
}

/// The reads and writes that a user's transaction must include.
#[derive(Debug, Serialize, Deserialize)]
pub struct PreparedWrites {
    pub reads: Vec<Bytes>,
    pub writes: Vec<TxnWrite>,
}

/// A change of a namespace. It returns the resulting `Namespace`.
#[derive(Debug, Serialize, Deserialize)]
pub enum NamespaceChange {
    Register(Namespace),
    Update(Box<Proto<rpc::UpdateNamespaceRequest>>),
    AddAttributes(HashMap<String, i32>),
    RemoveAttributes(Vec<String>),
    Delete,
    Deployment(DeploymentRequest),
    /// Records that all shards have answered `ShardCall::Reroute` for this revision with true.
    Propagated(Revision),
    ConfigureQueue(Box<Proto<rpc::UpdateTaskQueueConfigRequest>>),
    /// Like `Deployment`, but atomically deletes this unused version if the request needs room for a new one.
    ReplaceVersion(WorkerVersion, DeploymentRequest),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum ListKind {
    /// The entries are `WorkflowExecutionInfo` messages.
    Runs,
    /// The entries are `ScheduleListEntry` messages.
    Schedules,
    /// The entries are `BatchOperationInfo` messages.
    Batches,
    /// The entries are `WorkflowExecutionInfo` messages with stored ids.
    Standalone(kvorum_temporal_workflow::ExecutionKind),
}

/// The request for one page of a list.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ListScan {
    pub kind: ListKind,
    /// With these settings, all shards interpret the query in the same way.
    pub namespace: Namespace,
    pub query: String,
    /// The page begins after this position. It is empty for the first page.
    pub after: Bytes,
    pub max_entries: usize,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct CountProgress {
    pub counts: RunCounts,
    /// The partition in which counting continues, and the position after which it continues there.
    pub next: Option<(u8, Bytes)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum ScheduleCall {
    /// Returns the conflict token as `Vec<u8>`.
    Create(Proto<rpc::CreateScheduleRequest>, Namespace),
    Update(Proto<rpc::UpdateScheduleRequest>, Namespace),
    Patch(Proto<rpc::PatchScheduleRequest>),
    Describe,
    MatchingTimes(Proto<rpc::ListScheduleMatchingTimesRequest>),
    Delete,
    /// Stores or replaces an imported schedule. It is *held*: it starts no workflows until `Release`.
    Import(Box<ScheduleRecord>),
    /// Returns whether an imported schedule still waits for `Release`, as `bool`.
    IsHeld,
    /// Lets an imported schedule start workflows.
    Release,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum BatchOperationCall {
    /// The random number distinguishes a retry of this call from a new request with the same job id.
    Start(
        Box<Proto<rpc::StartBatchOperationRequest>>,
        Box<Namespace>,
        u128,
    ),
    Stop,
    Describe,
    Delete,
}
