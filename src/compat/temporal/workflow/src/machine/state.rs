//! The stored state of a workflow.
//!
//! The state consists of the *head*, which contains the latest run, and of maps with a row for each pending activity,
//! timer, child and so on. A map with the key `()` has at most one entry.
//!
//! This is a stored format. Add variants only at the end of an enum, and don't change the fields of a struct.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::extras::{ActivityExtras, RunExtras};
use super::table::{StoredMap, TrackedMap};
use crate::api::common::{
    Memo, Payloads, Priority, RetryPolicy, SearchAttributes, WorkflowExecution,
};
use crate::api::enums::WorkflowExecutionStatus;
use crate::api::failure::Failure;
use crate::api::history::{
    HistoryEvent, WorkflowExecutionSignaledEventAttributes,
    WorkflowExecutionStartedEventAttributes, history_event::Attributes as Event,
};
use crate::api::sdk::UserMetadata;
use crate::api::service::StartWorkflowExecutionRequest;
use crate::api::workflow::ResetPoints;
use crate::api::{execution, is_open, update};
use crate::deployment::{InheritedVersions, RunVersions, TaskRoute};
use crate::keys::{ExecutionKind, ObjectName};
use crate::limits::WorkflowLimits;
use crate::namespace::Namespace;
use crate::nexus::operation::{AttachedCallback, NexusMessage, NexusPhase, PendingOperation};
use crate::proto::Proto;

/// The state of a workflow id. The default is the state of an id that is not in use.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Workflow {
    pub name: ObjectName,
    pub head: WorkflowHead,
    /// The limits of the namespace. They are not stored with the workflow.
    pub limits: WorkflowLimits,
    /// The settings of the namespace, which the engine updates before each transition.
    pub settings: Arc<Namespace>,
    /// By the id of the event that has scheduled the activity.
    pub(super) activities: TrackedMap<i64, PendingActivity>,
    pub(super) activity_extras: TrackedMap<i64, ActivityExtras>,
    pub(super) timers: TrackedMap<String, PendingTimer>,
    /// By the id of the event that has initiated the child.
    pub(super) children: TrackedMap<i64, PendingChild>,
    /// By the id of the event that has scheduled the Nexus operation.
    pub(super) operations: TrackedMap<i64, PendingOperation>,
    /// Numbered from 1.
    pub(super) callbacks: TrackedMap<u64, AttachedCallback>,
    /// The type and the id of the event that a request has caused, if links refer to the request.
    pub(super) request_events: TrackedMap<String, (u64, i64)>,
    /// The events that have arrived during the running workflow task, in the order of arrival.
    pub(super) buffered: TrackedMap<u64, BufferedEvent>,
    /// The messages to other workflows that have not been delivered yet.
    pub(super) outbox: TrackedMap<MessageKey, OutboxMessage>,
    pub(super) updates: TrackedMap<String, UpdateProgress>,
    /// The hashed ids of requests that have taken effect, each with the number of its run.
    pub(super) request_ids: TrackedMap<u128, u64>,
    /// Absent if it would be empty.
    pub(super) details: TrackedMap<(), RunDetails>,
    /// Present if the run has a retry policy or a cron schedule, because its successor needs the same input.
    pub(super) restart: TrackedMap<(), RestartAttributes>,
    /// Present until an imported run is released. Contains the id of its last event, or 0 while the run is incomplete.
    pub(super) hold: TrackedMap<(), u64>,
    /// The worker version to which each activity was sent, by the id of the event that has scheduled the activity.
    pub(super) routes: TrackedMap<i64, TaskRoute>,
    /// By the id of the event that has scheduled the activity, or 0 for the workflow task.
    pub(super) finish_tags: TrackedMap<i64, StoredFinishTag>,
}

/// The place of a waiting task in the fair order of its queue.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct StoredFinishTag {
    /// The *finish tag*: a virtual time that orders the task among those with a fairness key.
    pub number: u64,
    /// A hash of the task's queue, priority, fairness key and time. If one of them changes, it needs a new tag.
    pub placement: u64,
}

/// The part of the state that every transition reads and writes.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct WorkflowHead {
    pub run: WorkflowRun,
    /// The number of runs so far.
    pub(super) runs: u64,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct WorkflowRun {
    /// Empty if there is no run.
    pub id: String,
    /// The first run of the chain of retries, cron runs and continuations.
    pub first_id: String,
    /// The request that has started the chain.
    pub(super) request_id: String,
    /// The request that has created this run by a reset.
    pub(super) reset_request_id: String,
    pub type_name: String,
    pub queue: String,
    pub(super) status: i32,
    pub(super) parent: Option<ParentRun>,
    pub(super) root: Option<Proto<WorkflowExecution>>,
    pub(super) priority: Option<Proto<Priority>>,

    /// When this run began. For a run that a reset has created, this is the time of the reset.
    pub(super) started_ms: u64,
    /// The time of the run's first event. It is earlier than `started_ms` if a reset has copied this event.
    pub(super) original_started_ms: u64,
    /// The start time plus the start delay.
    pub execution_ms: u64,
    pub closed_ms: u64,
    /// `None` and 0 both mean no timeout. They are kept apart because SDKs expose the difference.
    pub(super) execution_timeout_ms: Option<u64>,
    pub(super) run_timeout_ms: Option<u64>,
    pub(super) task_timeout_ms: u64,
    /// When the whole chain of runs times out.
    pub(super) expires_ms: Option<u64>,

    pub last_event_id: i64,
    pub(super) history_bytes: u64,
    pub(super) buffered_bytes: usize,
    /// The number of stored changes of this run.
    pub transitions: u64,
    pub(super) signals: u32,
    pub(super) is_cancel_requested: bool,

    /// Whether the first workflow task still waits for `execution_ms`.
    pub is_delayed: bool,
    pub(super) task: Option<PendingWorkflowTask>,
    /// The number of consecutive workflow tasks that have failed.
    pub failed_tasks: i32,
    pub completed_tasks: u64,
    /// The id of the `WorkflowTaskStarted` event of the last completed workflow task.
    pub previous_started_id: i64,
    /// The queue of the worker that has the workflow in its cache.
    pub sticky: Option<StickyQueue>,
    /// Why the latest workflow task suggests continue-as-new. The reasons depend on the namespace's limits. They are
    /// stored so that the task's started event stays the same if these limits change.
    pub(super) continuation_reasons: Vec<i32>,
    pub versions: RunVersions,
    /// The points in this run have an empty run id.
    pub(super) reset_points: Proto<ResetPoints>,
    pub(super) extras: RunExtras,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ParentRun {
    pub workflow_id: String,
    pub run_id: String,
    pub initiated_id: i64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StickyQueue {
    pub name: String,
    /// After this time, a task moves to the normal queue.
    pub timeout_ms: u64,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct RunDetails {
    pub memo: Proto<Memo>,
    pub search_attributes: Proto<SearchAttributes>,
    pub metadata: Option<Proto<UserMetadata>>,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct PendingWorkflowTask {
    pub kind: WorkflowTaskKind,
    pub scheduled_id: i64,
    pub scheduled_ms: u64,
    pub attempt: i32,
    pub sticky: Option<StickyQueue>,
    pub started: Option<WorkflowTaskStart>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum WorkflowTaskKind {
    /// The events of the task are in the history.
    Recorded,
    /// Follows a failed task. Its events are recorded only if it succeeds, so that failures don't fill the history.
    Transient,
    /// Only delivers updates. Its events are dropped if the worker rejects all of them.
    Speculative,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct WorkflowTaskStart {
    pub event_id: i64,
    pub at_ms: u64,
    pub identity: String,
    /// Identifies the task in its token.
    pub number: u64,
    pub history_bytes: u64,
    /// The updates that the worker has received with the task.
    pub update_ids: Vec<String>,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct PendingActivity {
    pub id: String,
    pub type_name: String,
    pub queue: String,
    pub priority: Option<Proto<Priority>>,
    pub retry_policy: Proto<RetryPolicy>,
    pub schedule_to_close_ms: u64,
    pub schedule_to_start_ms: u64,
    pub start_to_close_ms: u64,
    pub heartbeat_timeout_ms: u64,

    pub scheduled_ms: u64,
    /// How often the activity has been given to a worker.
    pub starts: u64,
    pub attempt: i32,
    /// When the current attempt became ready, or will become ready.
    pub ready_ms: u64,
    pub phase: ActivityPhase,
    /// The worker of the latest attempt.
    pub identity: String,
    pub heartbeat_ms: u64,
    pub heartbeat_details: Option<Proto<Payloads>>,
    pub failed_ms: u64,
    pub last_failure: Option<Proto<Failure>>,
    /// The event that has requested the cancellation, or 0.
    pub cancel_event_id: i64,
    /// A paused activity stays in the phase `BackingOff` once its running attempt has ended.
    pub is_paused: bool,
    /// Whether an operator has reset the activity during the running attempt.
    pub is_reset: bool,
}

type BufferedEvent = Proto<HistoryEvent>;
type RestartAttributes = Proto<WorkflowExecutionStartedEventAttributes>;

kvorum_types::stored!(
    WorkflowHead,
    BufferedEvent,
    RestartAttributes,
    RunDetails,
    StoredFinishTag,
    UpdateProgress,
    OutboxMessage,
    PendingChild,
    PendingTimer,
    PendingActivity
);

/// The phase of an activity's current attempt.
///
/// ```text
/// Ready ── a worker takes it ──> Running ── fails, may be retried ──> BackingOff
///   ^                                                                     │
///   └─────────────────────── `ready_ms` is reached ───────────────────────┘
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum ActivityPhase {
    #[default]
    Ready,
    /// Contains the start time.
    Running(u64),
    BackingOff,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct PendingTimer {
    pub started_id: i64,
    pub due_ms: u64,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct PendingChild {
    pub workflow_id: String,
    pub type_name: String,
    pub close_policy: i32,
    /// The child's first run. Empty until the child has started.
    pub run_id: String,
    /// The id of the child's started event, or 0 until that event has an id.
    pub started_id: i64,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum UpdateProgress {
    /// Waits for a worker. `order` increases with each update. After a reset, the worker finds the request in the
    /// history, and `request` is `None`.
    Admitted {
        order: u64,
        request: Option<Box<Proto<update::Request>>>,
    },
    /// Contains the id of the event.
    Accepted(i64),
    /// Contains the id of the event with the outcome.
    Completed(i64),
}

/// A run number and an event id. Messages to the same workflow are delivered in this order.
pub type MessageKey = (u64, i64);

/// A message to another workflow of the namespace. It is delivered at least once, and takes effect at most once.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct OutboxMessage {
    pub to: String,
    /// The sender. `initiated_id` is the event that has caused the message, or the event that has initiated the child.
    pub(super) from: ParentRun,
    pub(super) body: MessageBody,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum MessageBody {
    StartChild {
        request: Box<Proto<StartWorkflowExecutionRequest>>,
        root: Proto<WorkflowExecution>,
    },
    Signal {
        run_id: String,
        child_only: bool,
        signal: Box<Proto<WorkflowExecutionSignaledEventAttributes>>,
    },
    Cancel {
        run_id: String,
        child_only: bool,
        reason: String,
    },
    /// `first_run_id` is empty if the parent doesn't know yet that the child has started.
    ParentClosed {
        first_run_id: String,
        terminates: bool,
    },
    ChildClosed {
        parent_run_id: String,
        first_run_id: String,
        event: Box<Proto<HistoryEvent>>,
    },
    /// Sent by a parent that a reset or an import has rebuilt, and that may therefore have missed its child's result.
    /// If the child has closed at `since_ms` or later, it answers with `ChildClosed`.
    AskChild { first_run_id: String, since_ms: u64 },
    /// The engine finds the receivers, which may be in other namespaces.
    Nexus(Box<NexusMessage>),
    StartVersionedChild {
        request: Box<Proto<StartWorkflowExecutionRequest>>,
        root: Proto<WorkflowExecution>,
        versions: Box<InheritedVersions>,
    },
}

/// Identifies a task among those of a workflow.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum WorkflowTaskId {
    Workflow,
    /// Contains the id of the event that has scheduled the activity.
    Activity(i64),
    /// Contains the id of the event that has scheduled the operation.
    Nexus(i64),
    /// Queries are not stored, so only the engine knows them.
    Query(u128),
}

impl ParentRun {
    pub fn execution(&self) -> Option<WorkflowExecution> {
        execution(&self.workflow_id, &self.run_id)
    }
}

impl WorkflowRun {
    pub fn status(&self) -> WorkflowExecutionStatus {
        self.status.try_into().unwrap_or_default()
    }

    /// Whether the run has started and has not closed. It may be paused.
    pub fn is_running(&self) -> bool {
        is_open(self.status())
    }

    pub fn is_paused(&self) -> bool {
        self.status() == WorkflowExecutionStatus::Paused
    }

    pub fn has_task(&self) -> bool {
        self.task.is_some()
    }

    pub fn has_buffered_events(&self) -> bool {
        self.buffered_bytes > 0
    }

    /// Whether a worker is executing a workflow task.
    pub fn is_task_running(&self) -> bool {
        self.task
            .as_ref()
            .is_some_and(|task| task.started.is_some())
    }
}

impl PendingActivity {
    /// Returns when the running attempt has started, if there is one.
    pub fn started_ms(&self) -> Option<u64> {
        if let ActivityPhase::Running(started_ms) = self.phase {
            Some(started_ms)
        } else {
            None
        }
    }
}

impl Workflow {
    pub fn new(name: ObjectName) -> Self {
        Self {
            name,
            ..Self::default()
        }
    }

    pub fn run(&self) -> &WorkflowRun {
        &self.head.run
    }

    pub(super) fn is_standalone_activity(&self) -> bool {
        self.name.kind() == ExecutionKind::Activity
    }

    /// The position of a map in this list is part of the keys of its rows.
    pub(super) fn maps(&mut self) -> [&mut dyn StoredMap; 16] {
        [
            &mut self.activities,
            &mut self.timers,
            &mut self.children,
            &mut self.buffered,
            &mut self.outbox,
            &mut self.updates,
            &mut self.request_ids,
            &mut self.details,
            &mut self.restart,
            &mut self.hold,
            &mut self.routes,
            &mut self.operations,
            &mut self.callbacks,
            &mut self.request_events,
            &mut self.activity_extras,
            &mut self.finish_tags,
        ]
    }

    /// Whether the latest run is being imported, and must not act yet.
    pub fn is_held(&self) -> bool {
        !self.hold.is_empty()
    }

    /// Whether the workflow is running, or still has messages to deliver.
    pub fn is_open(&self) -> bool {
        self.run().is_running() || !self.outbox.is_empty()
    }

    pub(super) fn has_buffered_events(&self) -> bool {
        !self.buffered.is_empty()
    }

    pub(super) fn buffered_events(&self) -> impl Iterator<Item = &Event> {
        self.buffered
            .values()
            .filter_map(|event| event.attributes.as_ref())
    }

    /// Whether a worker has a task of the workflow, or should take one.
    pub fn is_busy(&self) -> bool {
        let is_requested = |operation: &PendingOperation| {
            matches!(operation.phase, NexusPhase::Ready | NexusPhase::Running)
        };
        let needs_worker = |activity: &PendingActivity| match activity.phase {
            ActivityPhase::Ready => !self.run().is_paused(),
            ActivityPhase::Running(_) => true,
            ActivityPhase::BackingOff => false,
        };
        self.run().has_task()
            || !self.outbox.is_empty()
            || self.operations.values().any(is_requested)
            || self.activities.values().any(needs_worker)
    }

    /// Whether a worker is running a task of the workflow.
    pub fn has_running_task(&self) -> bool {
        self.run().is_task_running()
            || self
                .operations
                .values()
                .any(|operation| operation.phase == NexusPhase::Running)
            || self
                .activities
                .values()
                .any(|activity| matches!(activity.phase, ActivityPhase::Running(_)))
    }

    /// Returns the messages to deliver. A run that is being imported sends none.
    pub fn outbox(&self) -> impl Iterator<Item = (&MessageKey, &OutboxMessage)> {
        let sendable = if self.is_held() {
            None
        } else {
            Some(self.outbox.iter())
        };
        sendable.into_iter().flatten()
    }

    pub fn update(&self, id: &str) -> Option<&UpdateProgress> {
        self.updates.get(id)
    }
}
