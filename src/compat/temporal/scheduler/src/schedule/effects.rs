//! The requests that the driver sends for a schedule, and their results.
//!
//! A schedule does no I/O. The driver asks it for the next *effect*, sends this request, and reports the result:
//!
//! ```text
//! next_effect -> Start               -> finish_start
//! next_effect -> Cancel or Terminate -> finish_stop
//! the tracked run closes             -> observe
//! ```
//!
//! An *action* is one start of the workflow. Its *nominal* time is the one in the specification, without jitter. Its
//! *overlap policy* says what happens if an earlier workflow is still running: for example, that workflow is cancelled.
//!
//! For this purpose, a schedule *tracks* at most one workflow, `running`, and follows it from run to run until it
//! closes. If a start is not tracked, its workflow runs independently, and the schedule doesn't learn its outcome.

use super::record::{PlannedStart, ScheduleRecord, TrackedWorkflow};
use kvorum_temporal_workflow::api::common::Payloads;
use kvorum_temporal_workflow::api::enums::{
    IndexedValueType, ScheduleOverlapPolicy, WorkflowExecutionStatus, WorkflowIdReusePolicy,
};
use kvorum_temporal_workflow::api::failure::Failure;
use kvorum_temporal_workflow::api::history::HistoryEvent;
use kvorum_temporal_workflow::api::history::history_event::Attributes;
use kvorum_temporal_workflow::api::schedule::ScheduleActionResult;
use kvorum_temporal_workflow::api::{execution, service};
use kvorum_temporal_workflow::attributes::{
    SCHEDULED_BY_ID, SCHEDULED_START_TIME, attribute_payload, format_second,
};
use kvorum_temporal_workflow::limits::MAX_ID_BYTES;
use kvorum_temporal_workflow::time::timestamp;
use kvorum_temporal_workflow::{Proto, unwrapped};

pub(super) const MAX_RECENT_ACTIONS: usize = 10;

const MAX_NOTE_CHARS: usize = 1000;

#[derive(Clone, PartialEq, Debug)]
pub enum ScheduleEffect {
    /// Report the result to [`ScheduleRecord::finish_start`].
    Start(Box<service::StartWorkflowExecutionRequest>),
    /// Afterwards, call [`ScheduleRecord::finish_stop`].
    Cancel(Box<service::RequestCancelWorkflowExecutionRequest>),
    /// Afterwards, call [`ScheduleRecord::finish_stop`].
    Terminate(Box<service::TerminateWorkflowExecutionRequest>),
}

/// What has become of a run that is no longer open.
#[derive(Clone, PartialEq, Debug)]
pub enum ScheduledRunProgress {
    /// The workflow goes on in the run with this id.
    Continued(String),
    Completed(Option<Payloads>),
    Failed(Option<Box<Failure>>),
    TimedOut,
    Canceled,
    Terminated,
    Deleted,
}

impl ScheduledRunProgress {
    /// Returns `None` if the event doesn't close a run.
    pub fn from_event(event: HistoryEvent) -> Option<Self> {
        let (next_run_id, progress) = match event.attributes? {
            Attributes::WorkflowExecutionCompletedEventAttributes(end) => {
                (end.new_execution_run_id, Self::Completed(end.result))
            }
            Attributes::WorkflowExecutionFailedEventAttributes(end) => (
                end.new_execution_run_id,
                Self::Failed(end.failure.map(Box::new)),
            ),
            Attributes::WorkflowExecutionTimedOutEventAttributes(end) => {
                (end.new_execution_run_id, Self::TimedOut)
            }
            Attributes::WorkflowExecutionContinuedAsNewEventAttributes(end) => {
                return Some(Self::Continued(end.new_execution_run_id));
            }
            Attributes::WorkflowExecutionCanceledEventAttributes(_) => return Some(Self::Canceled),
            Attributes::WorkflowExecutionTerminatedEventAttributes(_) => {
                return Some(Self::Terminated);
            }
            _ => return None,
        };
        Some(if next_run_id.is_empty() {
            progress
        } else {
            Self::Continued(next_run_id)
        })
    }
}

impl ScheduleRecord {
    /// Returns the same effect until its result is reported.
    pub fn next_effect(&self) -> Option<ScheduleEffect> {
        if let Some(start) = self.starting.front() {
            return Some(ScheduleEffect::Start(Box::new(self.start_request(start))));
        }

        let running = self.running.as_ref()?;
        let policy = self.stopping_policy()?;
        let namespace = self.name.namespace.clone();
        let identity = self.identity();

        // Without a run id, the request reaches the latest run, even after a continue-as-new.
        let workflow_execution = execution(&running.workflow_id, "");
        let first_execution_run_id = running.first_run_id.clone();
        Some(if policy == ScheduleOverlapPolicy::TerminateOther {
            ScheduleEffect::Terminate(Box::new(service::TerminateWorkflowExecutionRequest {
                namespace,
                workflow_execution,
                reason: "terminated by schedule overlap policy".to_owned(),
                identity,
                first_execution_run_id,
                ..Default::default()
            }))
        } else {
            ScheduleEffect::Cancel(Box::new(service::RequestCancelWorkflowExecutionRequest {
                namespace,
                workflow_execution,
                reason: "cancelled by schedule overlap policy".to_owned(),
                identity,
                request_id: running.first_run_id.clone(),
                first_execution_run_id,
                ..Default::default()
            }))
        })
    }

    /// Returns the overlap policy of a waiting action that requires the running workflow to be stopped. Terminating takes
    /// precedence over cancelling. `None` if there is no such action or workflow, or if the request has already been
    /// sent.
    fn stopping_policy(&self) -> Option<ScheduleOverlapPolicy> {
        let is_wanted = |policy: ScheduleOverlapPolicy| {
            self.eligible_actions()
                .any(|action| self.overlap_policy(action) == policy)
        };
        let policy = if is_wanted(ScheduleOverlapPolicy::TerminateOther) {
            ScheduleOverlapPolicy::TerminateOther
        } else if is_wanted(ScheduleOverlapPolicy::CancelOther) {
            ScheduleOverlapPolicy::CancelOther
        } else {
            return None;
        };

        let is_done = self.running.as_ref()?.stopped_for == Some(policy.into());
        if is_done { None } else { Some(policy) }
    }

    fn identity(&self) -> String {
        let mut identity = format!(
            "temporal-scheduler-{}-{}",
            self.name.namespace, self.name.id
        );
        while identity.len() > MAX_ID_BYTES {
            identity.pop();
        }
        identity
    }

    fn start_request(&self, start: &PlannedStart) -> service::StartWorkflowExecutionRequest {
        let workflow = self.definition.workflow.0.clone();
        let mut attributes = workflow.search_attributes.unwrap_or_default();
        let nominal_time = attribute_payload(
            IndexedValueType::Datetime,
            format_second(start.action.nominal_ms),
        );
        attributes.indexed_fields.extend([
            (
                SCHEDULED_BY_ID.to_owned(),
                attribute_payload(IndexedValueType::Keyword, &*self.name.id),
            ),
            (SCHEDULED_START_TIME.to_owned(), nominal_time),
        ]);

        // The workflow id contains the nominal time. Only a trigger or a backfill may use such an id again.
        let reuse_policy = if start.action.is_manual {
            WorkflowIdReusePolicy::AllowDuplicate
        } else {
            WorkflowIdReusePolicy::RejectDuplicate
        };
        let mut request = service::StartWorkflowExecutionRequest {
            namespace: self.name.namespace.clone(),
            workflow_id: start.workflow_id.clone(),
            workflow_type: workflow.workflow_type,
            task_queue: workflow.task_queue,
            input: workflow.input,
            workflow_execution_timeout: workflow.workflow_execution_timeout,
            workflow_run_timeout: workflow.workflow_run_timeout,
            workflow_task_timeout: workflow.workflow_task_timeout,
            identity: self.identity(),
            request_id: start.request_id.clone(),
            workflow_id_reuse_policy: reuse_policy.into(),
            retry_policy: workflow.retry_policy,
            memo: workflow.memo,
            search_attributes: Some(attributes),
            header: workflow.header,
            user_metadata: workflow.user_metadata,
            priority: workflow.priority,
            versioning_override: workflow.versioning_override,
            ..Default::default()
        };
        if start.is_tracked {
            request.continued_failure = unwrapped(&self.last_failure);
            request.last_completion_result = unwrapped(&self.last_result);
        }
        request
    }

    /// Records the result of [`ScheduleEffect::Start`]. `run_id` is `None` if the start was rejected for good.
    pub fn finish_start(&mut self, run_id: Option<&str>, now_ms: u64) {
        let Some(start) = self.starting.pop_front() else {
            return;
        };
        let Some(run_id) = run_id else { return };

        self.counters.started += 1;
        if self.recent_actions.len() == MAX_RECENT_ACTIONS {
            self.recent_actions.pop_front();
        }
        self.recent_actions.push_back(Proto(ScheduleActionResult {
            schedule_time: timestamp(start.action.due_ms),
            actual_time: timestamp(now_ms),
            start_workflow_result: execution(&start.workflow_id, run_id),
            start_workflow_status: WorkflowExecutionStatus::Running.into(),
        }));
        if start.is_tracked {
            self.running = Some(TrackedWorkflow::new(start.workflow_id, run_id.to_owned()));
        }
    }

    /// Records that the running workflow has received the request to cancel or terminate it.
    pub fn finish_stop(&mut self) {
        if let Some(policy) = self.stopping_policy()
            && let Some(running) = &mut self.running
        {
            running.stopped_for = Some(policy.into());
        }
    }

    /// Records what has become of [`tracked_run`](Self::tracked_run).
    pub fn observe(&mut self, progress: ScheduledRunProgress) {
        let Some(running) = self.running.take() else {
            return;
        };

        let workflow_id = &running.workflow_id;
        let status = match progress {
            ScheduledRunProgress::Continued(run_id) => {
                // A request to cancel doesn't carry over to the next run.
                self.running = Some(TrackedWorkflow {
                    run_id,
                    stopped_for: None,
                    ..running
                });
                return;
            }
            ScheduledRunProgress::Completed(result) => {
                self.last_result = result.map(Proto);
                self.last_failure = None;
                WorkflowExecutionStatus::Completed
            }
            ScheduledRunProgress::Failed(failure) => {
                let failure = *failure.unwrap_or_default();
                let message: String = failure.message.chars().take(MAX_NOTE_CHARS).collect();
                self.pause_after_failure(format!(
                    "paused due to workflow failure: {workflow_id}: {message}"
                ));
                self.last_failure = Some(Proto(failure));
                WorkflowExecutionStatus::Failed
            }
            ScheduledRunProgress::TimedOut => {
                self.pause_after_failure(format!("paused due to workflow timeout: {workflow_id}"));
                WorkflowExecutionStatus::TimedOut
            }
            ScheduledRunProgress::Canceled => WorkflowExecutionStatus::Canceled,
            ScheduledRunProgress::Terminated | ScheduledRunProgress::Deleted => {
                WorkflowExecutionStatus::Terminated
            }
        };

        // Show the outcome in the list of recent actions.
        let first_run = execution(workflow_id, &running.first_run_id);
        if let Some(action) = self
            .recent_actions
            .iter_mut()
            .find(|action| action.start_workflow_result == first_run)
        {
            action.start_workflow_status = status.into();
        }
    }

    fn pause_after_failure(&mut self, notes: String) {
        let state = &mut self.definition.state;
        if self.definition.policies.pause_on_failure && !state.paused {
            state.paused = true;
            state.notes = notes;
            self.revision += 1;
        }
    }
}
