//! The commands with which a worker completes a workflow task. Each command is checked, and becomes an event.
//!
//! The event then changes the state in `tracking`. A command that closes the run also closes it here. Throughout,
//! `task_id` is the id of the `WorkflowTaskCompleted` event, to which the events of all commands refer.

use prost::Message;

use super::activity::scheduled_event;
use super::closing::run_timeouts;
use super::state::ActivityPhase;
use super::tracking::closed_activity;
use super::transition::WorkflowTransition;
use crate::api::activity::ActivityOptions;
use crate::api::command::{self, command::Attributes as Command};
use crate::api::enums::{
    ContinueAsNewInitiator, ParentClosePolicy, WorkflowExecutionStatus as Status,
    WorkflowIdReusePolicy, WorkflowTaskFailedCause as Cause,
};
use crate::api::history::{self, history_event::Attributes as Event};
use crate::api::queue::TaskQueue;
use crate::api::{execution, json_payload, normal_queue};
use crate::calendar::check_cron;
use crate::checks;
use crate::deployment::check_override;
use crate::error::{ApiError, ApiResult};
use crate::limits::{MAX_OUTBOX, MAX_PAYLOAD_BYTES, MAX_PENDING_TIMERS, MIN_RUN_MS};
use crate::namespace::namespace_id;
use crate::time::{duration, duration_ms, optional_ms};

/// Why a command makes its workflow task fail.
#[derive(Debug)]
pub struct BadCommand {
    pub cause: Cause,
    pub message: String,
    /// Whether the run is terminated, because every later attempt would fail too.
    pub is_fatal: bool,
}

impl BadCommand {
    pub fn new(cause: Cause, message: impl Into<String>) -> Self {
        Self {
            cause,
            message: message.into(),
            is_fatal: false,
        }
    }
}

type CommandCheck<T> = Result<T, BadCommand>;

/// Returns a function that converts an error to a task failure with this cause.
pub fn bad(cause: Cause) -> impl Fn(ApiError) -> BadCommand {
    move |error| BadCommand::new(cause, error.message)
}

/// Checks the size of a payload. A payload that is too large terminates the run.
fn check_size(cause: Cause, field: &str, size_bytes: usize) -> CommandCheck<()> {
    if size_bytes <= MAX_PAYLOAD_BYTES {
        return Ok(());
    }
    Err(BadCommand {
        cause,
        message: format!("{field} exceeds size limit."),
        is_fatal: true,
    })
}

fn check_field(cause: Cause, field: &str, value: &Option<impl Message>) -> CommandCheck<()> {
    check_size(cause, field, value.as_ref().map_or(0, Message::encoded_len))
}

/// Checks that there is room for one more pending item.
fn check_count(cause: Cause, what: &str, count: usize, limit: usize) -> CommandCheck<()> {
    if count < limit {
        return Ok(());
    }
    let message = format!(
        "the number of pending {what}, {count}, has reached the per-workflow limit of {limit}"
    );
    Err(BadCommand::new(cause, message))
}

pub fn closes_run(command: &Command) -> bool {
    matches!(
        command,
        Command::CompleteWorkflowExecutionCommandAttributes(_)
            | Command::FailWorkflowExecutionCommandAttributes(_)
            | Command::CancelWorkflowExecutionCommandAttributes(_)
            | Command::ContinueAsNewWorkflowExecutionCommandAttributes(_)
    )
}

impl WorkflowTransition<'_> {
    /// Returns the event for a command that doesn't close the run. `task_id` is the event that has completed the task.
    pub(super) fn event_of_command(
        &mut self,
        command: Command,
        task_id: i64,
        identity: &str,
    ) -> CommandCheck<Event> {
        let limits = &self.workflow.limits;
        let check_outbox =
            |cause| check_count(cause, "messages", self.workflow.outbox.len(), MAX_OUTBOX);
        match command {
            Command::ScheduleActivityTaskCommandAttributes(attributes) => {
                let cause = Cause::BadScheduleActivityAttributes;
                check_field(
                    cause,
                    "ScheduleActivityTaskCommandAttributes.Input",
                    &attributes.input,
                )?;
                let count = self.workflow.activities.len();
                let limit = limits.pending_activities;
                check_count(
                    Cause::PendingActivitiesLimitExceeded,
                    "activities",
                    count,
                    limit,
                )?;
                let is_new = self
                    .workflow
                    .activities
                    .values()
                    .all(|activity| activity.id != attributes.activity_id);
                require!(is_new, "an activity with this id is pending")
                    .map_err(bad(Cause::ScheduleActivityDuplicateId))?;
                self.schedule_activity(attributes, task_id)
                    .map_err(bad(cause))
            }
            Command::RequestCancelActivityTaskCommandAttributes(attributes) => self
                .cancel_activity(attributes.scheduled_event_id, task_id, identity)
                .map_err(bad(Cause::BadRequestCancelActivityAttributes)),
            Command::StartTimerCommandAttributes(attributes) => {
                self.start_timer(attributes, task_id)
            }
            Command::CancelTimerCommandAttributes(attributes) => self
                .cancel_timer(attributes.timer_id, task_id, identity)
                .map_err(bad(Cause::BadCancelTimerAttributes)),
            Command::RecordMarkerCommandAttributes(attributes) => marker(attributes, task_id),
            Command::StartChildWorkflowExecutionCommandAttributes(attributes) => {
                let cause = Cause::BadStartChildExecutionAttributes;
                check_field(
                    cause,
                    "StartChildWorkflowExecutionCommandAttributes.Input",
                    &attributes.input,
                )?;
                check_field(
                    cause,
                    "StartChildWorkflowExecutionCommandAttributes.Memo",
                    &attributes.memo,
                )?;
                let count = self.workflow.children.len();
                let limit = limits.pending_children;
                let what = "child workflow executions";
                check_count(
                    Cause::PendingChildWorkflowsLimitExceeded,
                    what,
                    count,
                    limit,
                )?;
                self.start_child(attributes, task_id).map_err(bad(cause))
            }
            Command::SignalExternalWorkflowExecutionCommandAttributes(attributes) => {
                let cause = Cause::BadSignalWorkflowExecutionAttributes;
                check_field(
                    cause,
                    "SignalExternalWorkflowExecutionCommandAttributes.Input",
                    &attributes.input,
                )?;
                check_outbox(Cause::PendingSignalsLimitExceeded)?;
                self.signal_external(attributes, task_id)
                    .map_err(bad(cause))
            }
            Command::RequestCancelExternalWorkflowExecutionCommandAttributes(attributes) => {
                check_outbox(Cause::PendingRequestCancelLimitExceeded)?;
                self.cancel_external(attributes, task_id).map_err(bad(
                    Cause::BadRequestCancelExternalWorkflowExecutionAttributes,
                ))
            }
            Command::UpsertWorkflowSearchAttributesCommandAttributes(attributes) => {
                Ok(history::UpsertWorkflowSearchAttributesEventAttributes {
                    workflow_task_completed_event_id: task_id,
                    search_attributes: attributes.search_attributes,
                }
                .into())
            }
            Command::ModifyWorkflowPropertiesCommandAttributes(attributes) => {
                Ok(history::WorkflowPropertiesModifiedEventAttributes {
                    workflow_task_completed_event_id: task_id,
                    upserted_memo: attributes.upserted_memo,
                }
                .into())
            }
            Command::ScheduleNexusOperationCommandAttributes(attributes) => {
                let cause = Cause::BadScheduleNexusOperationAttributes;
                check_field(
                    cause,
                    "ScheduleNexusOperationCommandAttributes.Input",
                    &attributes.input,
                )?;
                let count = self.workflow.operations.len();
                let limit = limits.pending_nexus_operations;
                check_count(
                    Cause::PendingNexusOperationsLimitExceeded,
                    "nexus operations",
                    count,
                    limit,
                )?;
                self.schedule_operation(attributes, task_id)
                    .map_err(bad(cause))
            }
            Command::RequestCancelNexusOperationCommandAttributes(attributes) => self
                .cancel_operation(attributes.scheduled_event_id, task_id)
                .map_err(bad(Cause::BadRequestCancelNexusOperationAttributes)),
            _ => Err(bad(Cause::FeatureDisabled)(ApiError::unimplemented(
                "this command",
            ))),
        }
    }

    /// Checks the size of the memo and the search attributes after an upsert.
    pub(super) fn check_details(&self) -> CommandCheck<()> {
        let Some(details) = self.workflow.details.get(&()) else {
            return Ok(());
        };
        check_size(
            Cause::BadModifyWorkflowPropertiesAttributes,
            "Memo",
            details.memo.encoded_len(),
        )?;
        check_size(
            Cause::BadSearchAttributes,
            "SearchAttributes",
            details.search_attributes.encoded_len(),
        )
    }

    /// Returns the queue that a command names. The default is the queue of the run.
    fn queue_of_command(&self, queue: Option<TaskQueue>) -> ApiResult<Option<TaskQueue>> {
        let queue = queue
            .filter(|queue| !queue.name.is_empty())
            .or_else(|| normal_queue(&self.run().queue));
        checks::queue(&queue).map(normal_queue)
    }

    /// Returns the name and the id of the workflow's namespace. Commands can't reach other namespaces.
    fn own_namespace(&self, requested: &str) -> ApiResult<(String, String)> {
        let own = &self.workflow.name.namespace;
        require!(
            requested.is_empty() || requested == own,
            "cross namespace commands are not allowed"
        )?;
        Ok((own.clone(), namespace_id(own)))
    }

    fn schedule_activity(
        &self,
        attributes: command::ScheduleActivityTaskCommandAttributes,
        task_id: i64,
    ) -> ApiResult<Event> {
        let options = ActivityOptions {
            task_queue: self.queue_of_command(attributes.task_queue)?,
            schedule_to_close_timeout: attributes.schedule_to_close_timeout,
            schedule_to_start_timeout: attributes.schedule_to_start_timeout,
            start_to_close_timeout: attributes.start_to_close_timeout,
            heartbeat_timeout: attributes.heartbeat_timeout,
            retry_policy: attributes.retry_policy,
            priority: attributes.priority,
            start_delay: None,
        };
        let scheduled = history::ActivityTaskScheduledEventAttributes {
            header: attributes.header,
            input: attributes.input,
            workflow_task_completed_event_id: task_id,
            ..scheduled_event(
                attributes.activity_id,
                attributes.activity_type,
                options,
                self.run().run_timeout_ms.unwrap_or(0),
            )?
        };
        Ok(scheduled.into())
    }

    /// Returns the event that requests the cancellation of an activity.
    fn cancel_activity(
        &mut self,
        scheduled_event_id: i64,
        task_id: i64,
        identity: &str,
    ) -> ApiResult<Event> {
        match self
            .workflow
            .activities
            .get(&scheduled_event_id)
            .map(|activity| activity.phase)
        {
            // The worker learns of the request from the response to a heartbeat.
            Some(ActivityPhase::Running(_)) => {}
            // No worker has the activity, so it is cancelled at once.
            Some(ActivityPhase::Ready | ActivityPhase::BackingOff) => {
                self.buffer(self.event(history::ActivityTaskCanceledEventAttributes {
                    details: Some(json_payload("ACTIVITY_ID_NOT_STARTED").into()),
                    latest_cancel_requested_event_id: self.run().last_event_id + 1,
                    scheduled_event_id,
                    identity: identity.to_owned(),
                    ..Default::default()
                }));
            }
            None => {
                // The activity may have closed during this task, which the workflow's code could not know.
                let mut closed = self.workflow.buffered_events().filter_map(closed_activity);
                let has_just_closed = closed.any(|id| id == scheduled_event_id);
                require!(
                    has_just_closed,
                    "invalid history builder state for action: add-activitytask-cancel-requested-event",
                )?;
            }
        }

        Ok(history::ActivityTaskCancelRequestedEventAttributes {
            scheduled_event_id,
            workflow_task_completed_event_id: task_id,
        }
        .into())
    }

    fn start_timer(
        &self,
        attributes: command::StartTimerCommandAttributes,
        task_id: i64,
    ) -> CommandCheck<Event> {
        let cause = Cause::BadStartTimerAttributes;
        let timers = &self.workflow.timers;
        checks::id("TimerId", &attributes.timer_id).map_err(bad(cause))?;
        checks::not_negative("StartToFireTimeout", &attributes.start_to_fire_timeout)
            .map_err(bad(cause))?;
        check_count(cause, "timers", timers.len(), MAX_PENDING_TIMERS)?;
        require!(
            !timers.contains_key(&attributes.timer_id),
            "a timer with this id is pending"
        )
        .map_err(bad(Cause::StartTimerDuplicateId))?;
        Ok(history::TimerStartedEventAttributes {
            timer_id: attributes.timer_id,
            start_to_fire_timeout: attributes.start_to_fire_timeout.or(duration(0)),
            workflow_task_completed_event_id: task_id,
        }
        .into())
    }

    fn cancel_timer(&mut self, timer_id: String, task_id: i64, identity: &str) -> ApiResult<Event> {
        // If the timer has fired during the task, the workflow never learns of it.
        let fired =
            self.workflow
                .buffered
                .iter()
                .find_map(|(key, event)| match &event.attributes {
                    Some(Event::TimerFiredEventAttributes(fired)) if fired.timer_id == timer_id => {
                        Some((*key, fired.started_event_id))
                    }
                    _ => None,
                });
        let pending = self
            .workflow
            .timers
            .get(&timer_id)
            .map(|timer| timer.started_id);
        let unknown = || {
            ApiError::invalid("invalid history builder state for action: add-timer-canceled-event")
        };
        let started_event_id = pending
            .or(fired.map(|(_, started_id)| started_id))
            .ok_or_else(unknown)?;
        if let Some((key, _)) = fired {
            self.workflow.buffered.remove(&key);
        }

        Ok(history::TimerCanceledEventAttributes {
            timer_id,
            started_event_id,
            workflow_task_completed_event_id: task_id,
            identity: identity.to_owned(),
        }
        .into())
    }

    #[expect(deprecated, reason = "SDKs still send `namespace` and `control`")]
    fn start_child(
        &self,
        mut attributes: command::StartChildWorkflowExecutionCommandAttributes,
        task_id: i64,
    ) -> ApiResult<Event> {
        checks::id("WorkflowId", &attributes.workflow_id)?;
        checks::workflow_type(&attributes.workflow_type)?;
        checks::priority(&attributes.priority)?;
        attributes
            .retry_policy
            .iter_mut()
            .try_for_each(checks::retry_policy)?;
        check_cron(&attributes.cron_schedule)?;
        attributes
            .versioning_override
            .iter_mut()
            .try_for_each(check_override)?;

        let timeouts = [
            attributes.workflow_execution_timeout,
            attributes.workflow_run_timeout,
            attributes.workflow_task_timeout,
        ];
        timeouts
            .iter()
            .try_for_each(|timeout| checks::not_negative("workflow timeout", timeout))?;
        let [execution_ms, run_ms, task_ms] = timeouts.map(|timeout| duration_ms(&timeout));
        let (workflow_run_timeout, workflow_task_timeout) =
            run_timeouts(execution_ms, run_ms, task_ms);

        let (namespace, namespace_id) = self.own_namespace(&attributes.namespace)?;
        let initiated = history::StartChildWorkflowExecutionInitiatedEventAttributes {
            namespace,
            namespace_id,
            workflow_id: attributes.workflow_id,
            workflow_type: attributes.workflow_type,
            task_queue: self.queue_of_command(attributes.task_queue)?,
            input: attributes.input,
            workflow_execution_timeout: attributes.workflow_execution_timeout,
            workflow_run_timeout,
            workflow_task_timeout,
            // In both policies, `max` replaces the unspecified value 0 with the default.
            parent_close_policy: attributes
                .parent_close_policy
                .max(ParentClosePolicy::Terminate.into()),
            control: attributes.control,
            workflow_task_completed_event_id: task_id,
            workflow_id_reuse_policy: attributes
                .workflow_id_reuse_policy
                .max(WorkflowIdReusePolicy::AllowDuplicate.into()),
            versioning_override: attributes.versioning_override,
            retry_policy: attributes.retry_policy,
            cron_schedule: attributes.cron_schedule,
            header: attributes.header,
            memo: attributes.memo,
            search_attributes: attributes.search_attributes,
            priority: attributes.priority,
            ..Default::default()
        };
        Ok(initiated.into())
    }

    #[expect(deprecated, reason = "SDKs still send `namespace` and `control`")]
    fn signal_external(
        &self,
        attributes: command::SignalExternalWorkflowExecutionCommandAttributes,
        task_id: i64,
    ) -> ApiResult<Event> {
        let target = attributes.execution.unwrap_or_default();
        checks::id("WorkflowId", &target.workflow_id)?;
        checks::run_id(&target.run_id)?;
        checks::id("SignalName", &attributes.signal_name)?;
        let (namespace, namespace_id) = self.own_namespace(&attributes.namespace)?;
        let initiated = history::SignalExternalWorkflowExecutionInitiatedEventAttributes {
            workflow_task_completed_event_id: task_id,
            namespace,
            namespace_id,
            workflow_execution: Some(target),
            signal_name: attributes.signal_name,
            input: attributes.input,
            control: attributes.control,
            child_workflow_only: attributes.child_workflow_only,
            header: attributes.header,
        };
        Ok(initiated.into())
    }

    #[expect(deprecated, reason = "SDKs still send `namespace` and `control`")]
    fn cancel_external(
        &self,
        attributes: command::RequestCancelExternalWorkflowExecutionCommandAttributes,
        task_id: i64,
    ) -> ApiResult<Event> {
        checks::id("WorkflowId", &attributes.workflow_id)?;
        checks::run_id(&attributes.run_id)?;
        let (namespace, namespace_id) = self.own_namespace(&attributes.namespace)?;
        let initiated = history::RequestCancelExternalWorkflowExecutionInitiatedEventAttributes {
            workflow_task_completed_event_id: task_id,
            namespace,
            namespace_id,
            workflow_execution: execution(&attributes.workflow_id, &attributes.run_id),
            control: attributes.control,
            child_workflow_only: attributes.child_workflow_only,
            reason: attributes.reason,
        };
        Ok(initiated.into())
    }

    /// Executes a command for which [`closes_run`] is true.
    pub(super) fn close_by_command(&mut self, command: Command, task_id: i64) -> CommandCheck<()> {
        match command {
            Command::CompleteWorkflowExecutionCommandAttributes(attributes) => {
                // Temporal reports this cause too, although no activity is involved.
                let cause = Cause::BadScheduleActivityAttributes;
                check_field(
                    cause,
                    "CompleteWorkflowExecutionCommandAttributes.Result",
                    &attributes.result,
                )?;
                self.complete_run(attributes.result, task_id);
            }
            Command::FailWorkflowExecutionCommandAttributes(attributes) => {
                let cause = Cause::BadFailWorkflowExecutionAttributes;
                require!(
                    attributes.failure.is_some(),
                    "Failure is not set on FailWorkflowExecutionCommand."
                )
                .map_err(bad(cause))?;
                check_field(
                    cause,
                    "FailWorkflowExecutionCommandAttributes.Failure",
                    &attributes.failure,
                )?;
                self.fail_run(attributes.failure, task_id);
            }
            Command::CancelWorkflowExecutionCommandAttributes(attributes) => {
                let canceled = history::WorkflowExecutionCanceledEventAttributes {
                    workflow_task_completed_event_id: task_id,
                    details: attributes.details,
                };
                self.close(Status::Canceled, self.event(canceled), None);
            }
            Command::ContinueAsNewWorkflowExecutionCommandAttributes(attributes) => {
                let cause = Cause::BadContinueAsNewAttributes;
                check_field(
                    cause,
                    "ContinueAsNewWorkflowExecutionCommandAttributes.Input",
                    &attributes.input,
                )?;
                check_field(
                    cause,
                    "ContinueAsNewWorkflowExecutionCommandAttributes.Memo",
                    &attributes.memo,
                )?;
                self.continue_as_new(attributes, task_id)
                    .map_err(bad(cause))?;
            }
            _ => {}
        }
        Ok(())
    }

    fn continue_as_new(
        &mut self,
        mut attributes: command::ContinueAsNewWorkflowExecutionCommandAttributes,
        task_id: i64,
    ) -> ApiResult<()> {
        let run = self.run();
        let upgrade = attributes.initial_versioning_behavior();

        // The type, the timeouts and the queue default to those of this run.
        let workflow_type = attributes
            .workflow_type
            .filter(|kind| !kind.name.is_empty())
            .or_else(|| run.workflow_type());
        checks::length(
            "WorkflowType",
            workflow_type.as_ref().map_or("", |kind| &kind.name),
        )?;
        attributes
            .retry_policy
            .iter_mut()
            .try_for_each(checks::retry_policy)?;
        check_cron(&attributes.cron_schedule)?;
        let (workflow_run_timeout, workflow_task_timeout) = run_timeouts(
            run.execution_timeout_ms.unwrap_or(0),
            optional_ms(&attributes.workflow_run_timeout)
                .or(run.run_timeout_ms)
                .unwrap_or(0),
            optional_ms(&attributes.workflow_task_timeout).unwrap_or(run.task_timeout_ms),
        );

        // A short run delays its successor, so that a loop of continuations can't run at full speed.
        let delay_ms = duration_ms(&attributes.backoff_start_interval)
            .max((run.started_ms + MIN_RUN_MS).saturating_sub(self.now_ms));
        let base = history::WorkflowExecutionStartedEventAttributes {
            workflow_type,
            task_queue: self.queue_of_command(attributes.task_queue)?,
            input: attributes.input,
            header: attributes.header,
            workflow_run_timeout,
            workflow_task_timeout,
            attempt: 1,
            retry_policy: attributes.retry_policy,
            cron_schedule: attributes.cron_schedule,
            continued_failure: attributes.failure,
            last_completion_result: attributes.last_completion_result,
            memo: attributes.memo,
            search_attributes: attributes.search_attributes,
            ..Default::default()
        };
        let next = self.successor(ContinueAsNewInitiator::Workflow, upgrade, delay_ms, base);

        let continued = history::WorkflowExecutionContinuedAsNewEventAttributes {
            new_execution_run_id: next.original_execution_run_id.clone(),
            workflow_type: next.workflow_type.clone(),
            task_queue: next.task_queue.clone(),
            input: next.input.clone(),
            workflow_run_timeout,
            workflow_task_timeout,
            workflow_task_completed_event_id: task_id,
            backoff_start_interval: attributes.backoff_start_interval,
            initiator: attributes.initiator,
            initial_versioning_behavior: upgrade.into(),
            last_completion_result: next.last_completion_result.clone(),
            header: next.header.clone(),
            memo: next.memo.clone(),
            search_attributes: next.search_attributes.clone(),
            ..Default::default()
        };
        self.close(Status::ContinuedAsNew, self.event(continued), Some(next));
        Ok(())
    }
}

fn marker(attributes: command::RecordMarkerCommandAttributes, task_id: i64) -> CommandCheck<Event> {
    let cause = Cause::BadRecordMarkerAttributes;
    checks::id("MarkerName", &attributes.marker_name).map_err(bad(cause))?;
    let details_bytes = attributes.details.values().map(Message::encoded_len).sum();
    check_size(
        cause,
        "RecordMarkerCommandAttributes.Details",
        details_bytes,
    )?;
    Ok(history::MarkerRecordedEventAttributes {
        marker_name: attributes.marker_name,
        details: attributes.details,
        workflow_task_completed_event_id: task_id,
        header: attributes.header,
        failure: attributes.failure,
    }
    .into())
}
