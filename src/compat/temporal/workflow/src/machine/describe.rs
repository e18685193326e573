//! Describes runs in the messages of Temporal's API.

use super::state::{ActivityPhase, PendingActivity, RunDetails, Workflow, WorkflowRun};
use crate::api::activity::ActivityOptions;
use crate::api::common::{ActivityType, Link, WorkflowType};
use crate::api::enums::{EventType, PendingActivityState, PendingWorkflowTaskState};
use crate::api::queue::TaskQueue;
use crate::api::service::DescribeWorkflowExecutionResponse;
use crate::api::workflow::{
    PendingActivityInfo, PendingChildExecutionInfo, PendingWorkflowTaskInfo, RequestIdInfo,
    WorkflowExecutionConfig, WorkflowExecutionExtendedInfo, WorkflowExecutionInfo,
};
use crate::api::{Timestamp, execution, normal_queue};
use crate::keys::ObjectName;
use crate::namespace::namespace_id;
use crate::nexus::links::event_link;
use crate::proto::unwrapped;
use crate::time::{duration, timestamp};

/// The time that Temporal reports for a run without a timeout: the beginning of the year 1, which is Go's zero time.
const NO_EXPIRATION: Timestamp = Timestamp {
    seconds: -62_135_596_800,
    nanos: 0,
};

impl WorkflowRun {
    pub fn workflow_type(&self) -> Option<WorkflowType> {
        Some(WorkflowType {
            name: self.type_name.clone(),
        })
    }

    /// Returns a link to the first event.
    pub(super) fn link(&self, name: &ObjectName) -> Link {
        event_link(name, &self.id, 1, EventType::WorkflowExecutionStarted)
    }

    pub(super) fn info(
        &self,
        name: &ObjectName,
        details: Option<&RunDetails>,
    ) -> WorkflowExecutionInfo {
        let mut info = WorkflowExecutionInfo {
            execution: execution(&name.id, &self.id),
            r#type: self.workflow_type(),
            start_time: timestamp(self.started_ms),
            execution_time: timestamp(self.execution_ms),
            status: self.status,
            external_payload_count: self.extras.external_payloads,
            external_payload_size_bytes: self.extras.external_bytes,
            history_length: self.last_event_id,
            history_size_bytes: self.history_bytes.cast_signed(),
            state_transition_count: self.transitions.cast_signed(),
            root_execution: unwrapped(&self.root).or_else(|| execution(&name.id, &self.id)),
            memo: Some(Default::default()),
            search_attributes: Some(Default::default()),
            task_queue: self.queue.clone(),
            first_run_id: self.first_id.clone(),
            // `false` omits a move to another worker version that a running task has begun. `describe` reports it.
            versioning_info: self.versions.describe(false),
            priority: unwrapped(&self.priority),
            ..Default::default()
        };

        if !self.is_running() {
            info.close_time = timestamp(self.closed_ms);
            info.execution_duration = duration(self.closed_ms.saturating_sub(self.execution_ms));
        }
        if let Some(parent) = &self.parent {
            info.parent_namespace_id = namespace_id(&name.namespace);
            info.parent_execution = parent.execution();
        }
        if let Some(details) = details {
            info.memo = Some(details.memo.0.clone());
            info.search_attributes = Some(details.search_attributes.0.clone());
        }
        if let Some(version) = self.versions.effective() {
            info.worker_deployment_name = version.deployment;
        }
        info
    }

    pub(super) fn describe(
        &self,
        name: &ObjectName,
        details: Option<&RunDetails>,
    ) -> DescribeWorkflowExecutionResponse {
        let config = WorkflowExecutionConfig {
            task_queue: normal_queue(&self.queue),
            workflow_execution_timeout: self.execution_timeout_ms.and_then(duration),
            workflow_run_timeout: self.run_timeout_ms.and_then(duration),
            default_workflow_task_timeout: duration(self.task_timeout_ms),
            user_metadata: details.and_then(|details| unwrapped(&details.metadata)),
        };
        let start = RequestIdInfo {
            event_type: EventType::WorkflowExecutionStarted.into(),
            event_id: 1,
            buffered: false,
        };
        let mut extended = WorkflowExecutionExtendedInfo {
            execution_expiration_time: self.expires_ms.and_then(timestamp),
            run_expiration_time: self.run_expires_ms().map_or(Some(NO_EXPIRATION), timestamp),
            reset_run_id: self.extras.reset_run_id.clone(),
            cancel_requested: self.is_cancel_requested,
            pause_info: self.extras.pause.as_ref().map(|pause| pause.0.clone()),
            original_start_time: timestamp(self.original_started_ms),
            ..Default::default()
        };
        if !self.request_id.is_empty() {
            extended
                .request_id_infos
                .insert(self.request_id.clone(), start);
        }

        if !self.reset_request_id.is_empty() {
            extended.last_reset_time = timestamp(self.started_ms);
        }
        let task = self.task.as_ref().map(|task| PendingWorkflowTaskInfo {
            state: match task.started {
                Some(_) => PendingWorkflowTaskState::Started.into(),
                None => PendingWorkflowTaskState::Scheduled.into(),
            },
            scheduled_time: timestamp(task.scheduled_ms),
            original_scheduled_time: timestamp(task.scheduled_ms),
            started_time: task
                .started
                .as_ref()
                .and_then(|started| timestamp(started.at_ms)),
            attempt: task.attempt,
        });
        DescribeWorkflowExecutionResponse {
            execution_config: Some(config),
            workflow_execution_info: Some(WorkflowExecutionInfo {
                versioning_info: self.versions.describe(self.is_task_running()),
                auto_reset_points: Some(self.auto_reset_points(None).unwrap_or_default()),
                ..self.info(name, details)
            }),
            workflow_extended_info: Some(extended),
            pending_workflow_task: task,
            ..Default::default()
        }
    }
}

impl Workflow {
    pub fn describe(&self) -> DescribeWorkflowExecutionResponse {
        let children =
            self.children
                .iter()
                .map(|(initiated_id, child)| PendingChildExecutionInfo {
                    workflow_id: child.workflow_id.clone(),
                    run_id: child.run_id.clone(),
                    workflow_type_name: child.type_name.clone(),
                    initiated_id: *initiated_id,
                    parent_close_policy: child.close_policy,
                });
        let activities = self
            .activities
            .iter()
            .map(|(id, activity)| self.activity_info(*id, activity));

        // Add the event that each known request has caused. A buffered event has no id yet.
        let mut description = self.run().describe(&self.name, self.details.get(&()));
        let requests = &mut description
            .workflow_extended_info
            .get_or_insert_default()
            .request_id_infos;
        for (request_id, &(kind, event_id)) in self.request_events.iter() {
            let info = RequestIdInfo {
                event_type: kind as i32,
                event_id,
                buffered: event_id == 0,
            };
            requests.entry(request_id.clone()).or_insert(info);
        }

        DescribeWorkflowExecutionResponse {
            pending_activities: activities.collect(),
            pending_children: children.collect(),
            pending_nexus_operations: self
                .operations
                .iter()
                .map(|(id, operation)| operation.info(*id))
                .collect(),
            callbacks: self
                .callbacks
                .values()
                .map(|callback| callback.info.0.clone())
                .collect(),
            ..description
        }
    }

    #[expect(deprecated, reason = "SDKs still read the version as text")]
    pub(super) fn activity_info(&self, id: i64, activity: &PendingActivity) -> PendingActivityInfo {
        let state = match (activity.started_ms(), activity.is_paused) {
            _ if activity.cancel_event_id > 0 => PendingActivityState::CancelRequested,
            (Some(_), true) => PendingActivityState::PauseRequested,
            (Some(_), false) => PendingActivityState::Started,
            // Pausing an activity that isn't running moves it to `BackingOff`, where it stays until it is unpaused.
            (None, true) if activity.phase == ActivityPhase::BackingOff => {
                PendingActivityState::Paused
            }
            (None, _) => PendingActivityState::Scheduled,
        };
        let queue = TaskQueue {
            name: activity.queue.clone(),
            kind: 0,
            normal_name: activity.queue.clone(),
        };
        let mut info = PendingActivityInfo {
            activity_id: activity.id.clone(),
            activity_type: Some(ActivityType {
                name: activity.type_name.clone(),
            }),
            state: state.into(),
            heartbeat_details: unwrapped(&activity.heartbeat_details),
            last_started_time: activity.started_ms().and_then(timestamp),
            attempt: activity.attempt,
            paused: activity.is_paused,
            pause_info: self
                .activity_extras
                .get(&id)
                .and_then(|extras| unwrapped(&extras.pause)),
            activity_options: Some(ActivityOptions {
                task_queue: Some(queue),
                ..activity.options()
            }),
            maximum_attempts: activity.retry_policy.maximum_attempts,
            scheduled_time: timestamp(activity.ready_ms),
            expiration_time: activity.expires_ms().and_then(timestamp),
            last_failure: unwrapped(&activity.last_failure),
            last_worker_identity: activity.identity.clone(),
            priority: unwrapped(&activity.priority),
            ..Default::default()
        };

        if activity.heartbeat_ms > 0 {
            info.last_heartbeat_time = timestamp(activity.heartbeat_ms);
        }
        if activity.starts > 0
            && activity.phase != ActivityPhase::Ready
            && let Some(version) = self.activity_version(id)
        {
            info.last_deployment_version = Some(version.message());
            info.last_worker_deployment_version = version.dotted();
        }

        let has_failed = activity.failed_ms > 0;
        let is_backing_off = activity.phase == ActivityPhase::BackingOff && !activity.is_paused;
        if has_failed {
            info.last_attempt_complete_time = timestamp(activity.failed_ms);
        }
        if is_backing_off {
            info.next_attempt_schedule_time = timestamp(activity.ready_ms);
        }
        if has_failed && is_backing_off {
            info.current_retry_interval =
                duration(activity.ready_ms.saturating_sub(activity.failed_ms));
        }
        info
    }
}
