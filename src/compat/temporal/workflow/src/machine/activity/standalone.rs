//! Standalone activities. Each is a run with one activity and no workflow tasks. Clients never see its history:
//!
//! ```text
//! 1 WorkflowExecutionStarted      search attributes, links, callbacks
//! 2 ActivityTaskScheduled         options, input
//! 3 MarkerRecorded                the final description
//! 4 WorkflowExecutionCompleted    the result
//! ```

use prost::Message;

use crate::api::activity::activity_execution_outcome::Value;
use crate::api::activity::{
    ActivityExecutionInfo, ActivityExecutionListInfo, ActivityExecutionOutcome,
};
use crate::api::common::{ActivityType, Payloads};
use crate::api::enums::{ActivityExecutionStatus, TimeoutType, WorkflowExecutionStatus as Status};
use crate::api::failure::{Failure, failure::FailureInfo};
use crate::api::history::{self, HistoryEvent, history_event::Attributes as Event};
use crate::api::service::{
    DescribeActivityExecutionResponse as Description, StartActivityExecutionResponse,
    StartWorkflowExecutionRequest,
};
use crate::api::workflow::WorkflowExecutionInfo;
use crate::api::{activity, callback, json_payload};
use crate::error::{ApiError, ApiResult};
use crate::keys::{ExecutionKind, ObjectName};
use crate::machine::state::Workflow;
use crate::machine::transition::WorkflowTransition;
use crate::nexus::failures::{canceled_failure, terminated_failure};
use crate::time::{duration, timestamp};
use kvorum_types::Error;

/// The id of the event that schedules the activity.
const SCHEDULED_ID: i64 = 2;
const MAX_DESCRIBED_LINKS: usize = 2_000;

pub fn no_activity(name: &ObjectName) -> ApiError {
    ApiError::not_found(format!("activity not found for ID: {}", name.public_id()))
}

impl WorkflowTransition<'_> {
    /// Starts a standalone activity, or finds the existing one. `request` describes the run that contains it.
    pub fn start_standalone_activity(
        &mut self,
        request: &StartWorkflowExecutionRequest,
        scheduled: &history::ActivityTaskScheduledEventAttributes,
        delay_ms: u64,
    ) -> ApiResult<StartActivityExecutionResponse> {
        let earlier_id = self.run().id.clone();
        let now_ms = self.now_ms;
        let run_id = self.start(request, None)?.run_id;
        let started = run_id != earlier_id;
        if started {
            self.record(scheduled.clone());
            self.change_activity(SCHEDULED_ID, |activity| {
                activity.scheduled_ms += delay_ms;
                activity.wait_until(activity.scheduled_ms, now_ms);
            });
        }

        let link = Some(self.run().link(&self.workflow.name));
        Ok(StartActivityExecutionResponse {
            run_id,
            started,
            link,
            eager_activity_task: None,
        })
    }

    pub(super) fn cancel_standalone_activity(&mut self, identity: String, reason: String) {
        let details = json_payload(&*reason);
        self.change_extras(SCHEDULED_ID, |extras| {
            extras.cancel_identity = identity;
            extras.cancel_reason = reason;
        });
        self.record(history::ActivityTaskCancelRequestedEventAttributes {
            scheduled_event_id: SCHEDULED_ID,
            workflow_task_completed_event_id: 0,
        });
        if !self.workflow.has_running_task() {
            self.close_as_canceled(Some(details.into()));
        }
    }

    fn close_as_canceled(&mut self, details: Option<Payloads>) {
        let extras = self.workflow.activity_extras.get(&SCHEDULED_ID);
        let identity = extras
            .map(|extras| extras.cancel_identity.clone())
            .unwrap_or_default();
        let failure = canceled_failure("Activity canceled", details.clone(), identity);
        let canceled = history::WorkflowExecutionCanceledEventAttributes {
            details,
            ..Default::default()
        };
        self.close_with_description(Status::Canceled, self.event(canceled), Some(failure));
    }

    pub(crate) fn terminate_standalone_activity(&mut self, identity: &str, reason: &str) {
        let failure = Some(terminated_failure(reason, identity.to_owned()));
        self.close_with_description(
            Status::Terminated,
            self.terminated_event(reason, identity),
            failure,
        );
    }

    /// Closes the run. `result` is the event that would close the activity in a workflow.
    pub(super) fn close_standalone_activity(&mut self, result: Event) {
        let now_ms = self.now_ms;
        let (status, failure, retry_state) = match result {
            Event::ActivityTaskCompletedEventAttributes(attributes) => {
                self.change_activity(SCHEDULED_ID, |activity| {
                    // Despite its name, this field is shown as the end of the last attempt.
                    activity.failed_ms = now_ms;
                    activity.identity = attributes.identity;
                });
                let completed = history::WorkflowExecutionCompletedEventAttributes {
                    result: attributes.result,
                    ..Default::default()
                };
                return self.close_with_description(Status::Completed, self.event(completed), None);
            }
            Event::ActivityTaskCanceledEventAttributes(attributes) => {
                return self.close_as_canceled(attributes.details);
            }
            Event::ActivityTaskFailedEventAttributes(attributes) => {
                (Status::Failed, attributes.failure, attributes.retry_state)
            }
            Event::ActivityTaskTimedOutEventAttributes(attributes) => {
                (Status::TimedOut, attributes.failure, attributes.retry_state)
            }
            _ => return,
        };

        if let Some(failure) = &failure
            && belongs_to_attempt(failure)
        {
            self.change_activity(SCHEDULED_ID, |activity| {
                activity.record_failure(failure, now_ms)
            });
        }

        let failed = history::WorkflowExecutionFailedEventAttributes {
            failure,
            retry_state,
            ..Default::default()
        };
        self.close_with_description(status, self.event(failed), None);
    }

    /// Closes the run, and stores the activity's final description in a marker event. `failure` is only needed if
    /// `event` doesn't contain it.
    fn close_with_description(
        &mut self,
        status: Status,
        event: HistoryEvent,
        failure: Option<Failure>,
    ) {
        let info = self
            .workflow
            .standalone_activity_info()
            .map(|info| ActivityExecutionInfo {
                status: activity_status(status).into(),
                run_state: 0,
                close_time: timestamp(self.now_ms),
                execution_duration: duration(self.now_ms.saturating_sub(self.run().started_ms)),
                current_retry_interval: None,
                next_attempt_schedule_time: None,
                state_transition_count: info.state_transition_count + 1,
                ..info
            });
        let outcome = failure.and_then(|failure| outcome(Value::Failure(failure), 0));
        let description = Description {
            info,
            outcome,
            ..Description::default()
        };
        self.close_standalone(status, event, description.encode_to_vec());
    }
}

fn outcome(value: Value, retry_state: i32) -> Option<ActivityExecutionOutcome> {
    Some(ActivityExecutionOutcome {
        value: Some(value),
        retry_state,
    })
}

/// Whether a failure has ended a running attempt, unlike a schedule-to-start or schedule-to-close timeout.
fn belongs_to_attempt(failure: &Failure) -> bool {
    let Some(FailureInfo::TimeoutFailureInfo(info)) = &failure.failure_info else {
        return true;
    };
    matches!(
        info.timeout_type(),
        TimeoutType::StartToClose | TimeoutType::Heartbeat
    )
}

fn activity_status(status: Status) -> ActivityExecutionStatus {
    match status {
        Status::Unspecified | Status::ContinuedAsNew => ActivityExecutionStatus::Unspecified,
        Status::Running => ActivityExecutionStatus::Running,
        Status::Completed => ActivityExecutionStatus::Completed,
        Status::Failed => ActivityExecutionStatus::Failed,
        Status::Canceled => ActivityExecutionStatus::Canceled,
        Status::Terminated => ActivityExecutionStatus::Terminated,
        Status::TimedOut => ActivityExecutionStatus::TimedOut,
        Status::Paused => ActivityExecutionStatus::Paused,
    }
}

impl Workflow {
    /// Describes the latest run of a standalone activity. [`add_to_description`] adds the remaining fields.
    pub fn describe_standalone_activity(&self) -> Description {
        use crate::api::activity::callback_info::{ActivityClosed, Trigger, trigger::Variant};
        let callbacks = self
            .callbacks
            .values()
            .map(|attached| attached.info.0.clone())
            .map(|info| activity::CallbackInfo {
                trigger: Some(Trigger {
                    variant: Some(Variant::ActivityClosed(ActivityClosed {})),
                }),
                info: Some(callback::CallbackInfo {
                    callback: info.callback,
                    registration_time: info.registration_time,
                    state: info.state,
                    attempt: info.attempt,
                    last_attempt_complete_time: info.last_attempt_complete_time,
                    last_attempt_failure: info.last_attempt_failure,
                    next_attempt_schedule_time: info.next_attempt_schedule_time,
                    blocked_reason: info.blocked_reason,
                    request_id: info.request_id,
                }),
            });
        Description {
            info: self.standalone_activity_info(),
            callbacks: callbacks.collect(),
            ..Description::default()
        }
    }

    /// Returns `None` once the activity has closed.
    fn standalone_activity_info(&self) -> Option<ActivityExecutionInfo> {
        let run = self.run();
        let activity = self.activities.get(&SCHEDULED_ID)?;
        let extras = self
            .activity_extras
            .get(&SCHEDULED_ID)
            .cloned()
            .unwrap_or_default();
        let pending = self.activity_info(SCHEDULED_ID, activity);
        let options = self.options_of(activity);
        Some(ActivityExecutionInfo {
            activity_id: pending.activity_id,
            run_id: run.id.clone(),
            activity_type: pending.activity_type,
            status: activity_status(run.status()).into(),
            run_state: pending.state,
            task_queue: activity.queue.clone(),
            schedule_to_close_timeout: options.schedule_to_close_timeout,
            schedule_to_start_timeout: options.schedule_to_start_timeout,
            start_to_close_timeout: options.start_to_close_timeout,
            heartbeat_timeout: options.heartbeat_timeout,
            retry_policy: options.retry_policy,
            priority: options.priority,
            start_delay: options.start_delay,
            heartbeat_details: pending.heartbeat_details,
            last_heartbeat_time: pending.last_heartbeat_time,
            total_heartbeat_count: extras.heartbeats,
            last_started_time: activity
                .started_ms()
                .or(extras.started_ms)
                .and_then(timestamp),
            attempt: pending.attempt,
            schedule_time: timestamp(run.started_ms),
            execution_time: timestamp(run.execution_ms),
            expiration_time: pending.expiration_time,
            last_failure: pending.last_failure,
            last_worker_identity: pending.last_worker_identity,
            last_deployment_version: pending.last_deployment_version,
            current_retry_interval: pending.current_retry_interval,
            last_attempt_complete_time: pending.last_attempt_complete_time,
            next_attempt_schedule_time: pending.next_attempt_schedule_time,
            state_transition_count: run.transitions.cast_signed(),
            canceled_reason: extras.cancel_reason,
            ..Default::default()
        })
    }
}

/// Adds the contents of an event to the description of a standalone activity.
pub fn add_to_description(description: &mut Description, event: HistoryEvent) -> ApiResult<()> {
    let info = description.info.get_or_insert_default();
    info.state_size_bytes += event.encoded_len() as i64;
    info.links.extend(event.links);
    info.links.truncate(MAX_DESCRIBED_LINKS);
    match event.attributes {
        Some(Event::WorkflowExecutionStartedEventAttributes(started)) => {
            info.search_attributes = Some(started.search_attributes.unwrap_or_default());
            info.user_metadata = event.user_metadata;
        }
        Some(Event::ActivityTaskScheduledEventAttributes(scheduled)) => {
            description.input = scheduled.input;
            info.header = scheduled.header;
        }
        // The marker contains the final description in protobuf's encoding.
        Some(Event::MarkerRecordedEventAttributes(marker)) => {
            for payload in marker
                .details
                .values()
                .flat_map(|details| &details.payloads)
            {
                description.merge(&payload.data[..]).map_err(|error| {
                    Error::corrupt(format!(
                        "the description of an activity is damaged: {error}"
                    ))
                })?;
            }
        }
        Some(Event::WorkflowExecutionCompletedEventAttributes(completed)) => {
            let result = completed.result.unwrap_or_default();
            description.outcome = outcome(Value::Result(result), 0);
        }
        Some(Event::WorkflowExecutionFailedEventAttributes(failed)) => {
            let failure = failed.failure.unwrap_or_default();
            description.outcome = outcome(Value::Failure(failure), failed.retry_state);
        }
        _ => {}
    }
    Ok(())
}

/// Converts the listing row of a standalone activity.
pub fn listed_activity(run: WorkflowExecutionInfo) -> ActivityExecutionListInfo {
    let status = activity_status(run.status()).into();
    let execution = run.execution.unwrap_or_default();
    ActivityExecutionListInfo {
        activity_id: ExecutionKind::split(&execution.workflow_id).1.to_owned(),
        run_id: execution.run_id,
        activity_type: run.r#type.map(|kind| ActivityType { name: kind.name }),
        schedule_time: run.start_time,
        execution_time: run.execution_time,
        close_time: run.close_time,
        execution_duration: run.execution_duration,
        status,
        search_attributes: run.search_attributes,
        task_queue: run.task_queue,
        state_transition_count: run.state_transition_count,
        state_size_bytes: run.history_size_bytes,
    }
}
