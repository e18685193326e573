//! The calls that any node sends to the engine of a shard. The API has validated them.
//!
//! Nodes of different versions exchange these types. Add variants only at the end, and don't change their fields.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use kvorum_types::{Timestamp, TxnWrite};
use kvorum_workflow::api::service as rpc;
use kvorum_workflow::machine::{ActivityReport, CommandRejection, OutboxMessage};
use kvorum_workflow::token::WorkerToken;
use kvorum_workflow::{ObjectName, Proto};

/// The comment on each variant names the type of the reply, unless it is `()` or the response to the request.
#[derive(Debug, Serialize, Deserialize)]
pub enum ShardCall {
    Workflow(ObjectName, Box<WorkflowCall>),
    /// Returns a [`PollReply`].
    Poll(TaskPoll),
    /// Waits until the queue has tasks, and returns their number as `usize`.
    Peek(TaskPoll),
    /// Ends the poll with this id, because its worker has disconnected.
    CancelPoll(u128),
    /// Notes that the worker of a sticky queue has stopped.
    CloseQueue(QueueName),
    /// Returns a [`QueueReport`].
    DescribeQueue(QueueName),
    /// Returns `Option<Namespace>`.
    ReadNamespace(String),
}

/// Calls that wait contain their time limit in milliseconds.
#[derive(Debug, Serialize, Deserialize)]
pub enum WorkflowCall {
    /// Returns `Proto<StartWorkflowExecutionResponse>`.
    Start(Proto<rpc::StartWorkflowExecutionRequest>, Option<Proto<rpc::SignalWorkflowExecutionRequest>>),
    Signal(Proto<rpc::SignalWorkflowExecutionRequest>),
    Cancel(Proto<rpc::RequestCancelWorkflowExecutionRequest>),
    Terminate(Proto<rpc::TerminateWorkflowExecutionRequest>),
    /// Returns the id of the new run.
    Reset(Proto<rpc::ResetWorkflowExecutionRequest>),
    /// Terminates and deletes the run with this id. In all calls, an empty id stands for the latest run.
    Delete(String),
    /// Contains the run id, and returns `Proto<DescribeWorkflowExecutionResponse>`.
    Describe(String),
    History(Proto<rpc::GetWorkflowExecutionHistoryRequest>, u64),
    ReverseHistory(Proto<rpc::GetWorkflowExecutionHistoryReverseRequest>),
    Query(Proto<rpc::QueryWorkflowRequest>, u64),
    /// Without `request.input`, only waits for an update that was sent earlier.
    Update(Proto<rpc::UpdateWorkflowExecutionRequest>, u64),
    UpdateWithStart(
        Proto<rpc::StartWorkflowExecutionRequest>,
        Proto<rpc::UpdateWorkflowExecutionRequest>,
        u64,
    ),
    CompleteTask(WorkerToken, Proto<rpc::RespondWorkflowTaskCompletedRequest>, Option<CommandRejection>),
    FailTask(WorkerToken, Proto<rpc::RespondWorkflowTaskFailedRequest>),
    AnswerQuery(u128, Proto<rpc::RespondQueryTaskCompletedRequest>),
    /// Contains the worker's identity, and returns whether the worker should stop the activity.
    ReportActivity(WorkerToken, String, ActivityReport),
    /// Makes a task ready again that didn't reach its worker.
    ReturnTask(WorkerToken),
    /// Contains the run id.
    ForgetStickyQueue(String),
    /// Returns the id of the run if the message starts a child.
    Receive(OutboxMessage),
    /// Returns a [`PreparedWrites`].
    Prepare(TxnOperations),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum QueueKind {
    Workflow,
    Sticky,
    Activity,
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
    /// A poll has one worker. A peek has all workers that wait at the sending node.
    pub identities: Vec<String>,
    pub wait_ms: u64,
    /// The maximum number of tasks per second that this shard may dispatch from the queue.
    pub rate_per_s: Option<f64>,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum DispatchedTask {
    Workflow(Box<Proto<rpc::PollWorkflowTaskQueueResponse>>),
    Activity(Box<Proto<rpc::PollActivityTaskQueueResponse>>),
}

impl DispatchedTask {
    pub fn token(&self) -> &[u8] {
        match self {
            Self::Workflow(task) => &task.task_token,
            Self::Activity(task) => &task.task_token,
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct PollReply {
    pub task: Option<DispatchedTask>,
    /// The number of tasks that are still waiting in this shard.
    pub backlog: usize,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct QueueReport {
    pub backlog: usize,
    /// The identity of each recent worker, and the time of its last poll in milliseconds since 1970.
    pub workers: Vec<(String, u64)>,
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
