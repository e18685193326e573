//! The commands with which a worker completes a workflow task. Each command is checked, and becomes an event.
//!
//! The event then changes the state in `tracking`. Throughout, `task_id` is the id of the `WorkflowTaskCompleted` event,
//! to which the events of all commands refer.
//!
//! Events that arrive while a workflow task is running are *buffered*: they change the state at once, but enter the
//! history only when the task ends. So a command may refer to an activity or a timer that has already finished.
//!
//! This file has the commands for activities, timers and markers. `others` has those that concern other workflows, and
//! `ending` has those that close the run.

mod ending;
mod others;

use prost::Message;

use super::activity::scheduled_event;
use super::state::ActivityPhase;
use super::tracking::closed_activity;
use super::transition::WorkflowTransition;
use crate::api::activity::ActivityOptions;
use crate::api::command::{self, command::Attributes as Command};
use crate::api::enums::WorkflowTaskFailedCause as Cause;
use crate::api::history::{self, history_event::Attributes as Event};
use crate::api::queue::TaskQueue;
use crate::api::{json_payload, normal_queue};
use crate::checks;
use crate::error::{ApiError, ApiResult};
use crate::limits::{MAX_OUTBOX, MAX_PAYLOAD_BYTES, MAX_PENDING_TIMERS};
use crate::time::duration;

pub use ending::closes_run;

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

impl WorkflowTransition<'_> {
    /// Returns the event for a command that doesn't close the run. `task_id` is the event that has completed the task.
    pub(super) fn event_of_command(
        &mut self,
        command: Command,
        task_id: i64,
        identity: &str,
    ) -> CommandCheck<Event> {
        match command {
            Command::ScheduleActivityTaskCommandAttributes(attributes) => {
                self.check_new_activity(&attributes)?;
                self.schedule_activity(attributes, task_id)
                    .map_err(bad(Cause::BadScheduleActivityAttributes))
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
                self.check_new_child(&attributes)?;
                self.start_child(attributes, task_id)
                    .map_err(bad(Cause::BadStartChildExecutionAttributes))
            }
            Command::SignalExternalWorkflowExecutionCommandAttributes(attributes) => {
                let cause = Cause::BadSignalWorkflowExecutionAttributes;
                let field = "SignalExternalWorkflowExecutionCommandAttributes.Input";
                check_field(cause, field, &attributes.input)?;
                self.check_outbox_room(Cause::PendingSignalsLimitExceeded)?;
                self.signal_external(attributes, task_id)
                    .map_err(bad(cause))
            }
            Command::RequestCancelExternalWorkflowExecutionCommandAttributes(attributes) => {
                let cause = Cause::BadRequestCancelExternalWorkflowExecutionAttributes;
                self.check_outbox_room(Cause::PendingRequestCancelLimitExceeded)?;
                self.cancel_external(attributes, task_id)
                    .map_err(bad(cause))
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
                self.check_new_operation(&attributes)?;
                self.schedule_operation(attributes, task_id)
                    .map_err(bad(Cause::BadScheduleNexusOperationAttributes))
            }
            Command::RequestCancelNexusOperationCommandAttributes(attributes) => self
                .cancel_operation(attributes.scheduled_event_id, task_id)
                .map_err(bad(Cause::BadRequestCancelNexusOperationAttributes)),
            _ => {
                let error = ApiError::unimplemented("this command");
                Err(BadCommand::new(Cause::FeatureDisabled, error.message))
            }
        }
    }

    /// Checks the size of an activity's input, the number of pending activities, and that its id is free.
    fn check_new_activity(
        &self,
        attributes: &command::ScheduleActivityTaskCommandAttributes,
    ) -> CommandCheck<()> {
        let field = "ScheduleActivityTaskCommandAttributes.Input";
        check_field(
            Cause::BadScheduleActivityAttributes,
            field,
            &attributes.input,
        )?;

        let activities = &self.workflow.activities;
        let limit = self.workflow.limits.pending_activities;
        let cause = Cause::PendingActivitiesLimitExceeded;
        check_count(cause, "activities", activities.len(), limit)?;

        let is_new = activities
            .values()
            .all(|activity| activity.id != attributes.activity_id);
        require!(is_new, "an activity with this id is pending")
            .map_err(bad(Cause::ScheduleActivityDuplicateId))
    }

    /// Checks the sizes of a child's input and memo, and the number of pending children.
    fn check_new_child(
        &self,
        attributes: &command::StartChildWorkflowExecutionCommandAttributes,
    ) -> CommandCheck<()> {
        let cause = Cause::BadStartChildExecutionAttributes;
        let field = "StartChildWorkflowExecutionCommandAttributes.Input";
        check_field(cause, field, &attributes.input)?;
        let field = "StartChildWorkflowExecutionCommandAttributes.Memo";
        check_field(cause, field, &attributes.memo)?;

        let count = self.workflow.children.len();
        let limit = self.workflow.limits.pending_children;
        let cause = Cause::PendingChildWorkflowsLimitExceeded;
        check_count(cause, "child workflow executions", count, limit)
    }

    /// Checks the size of a Nexus operation's input, and the number of pending operations.
    fn check_new_operation(
        &self,
        attributes: &command::ScheduleNexusOperationCommandAttributes,
    ) -> CommandCheck<()> {
        let cause = Cause::BadScheduleNexusOperationAttributes;
        let field = "ScheduleNexusOperationCommandAttributes.Input";
        check_field(cause, field, &attributes.input)?;

        let count = self.workflow.operations.len();
        let limit = self.workflow.limits.pending_nexus_operations;
        let cause = Cause::PendingNexusOperationsLimitExceeded;
        check_count(cause, "nexus operations", count, limit)
    }

    fn check_outbox_room(&self, cause: Cause) -> CommandCheck<()> {
        check_count(cause, "messages", self.workflow.outbox.len(), MAX_OUTBOX)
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
        let queue = match queue {
            Some(queue) if !queue.name.is_empty() => Some(queue),
            _ => normal_queue(&self.run().queue),
        };
        checks::queue(&queue).map(normal_queue)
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
        let run_timeout_ms = self.run().run_timeout_ms.unwrap_or(0);
        let base = scheduled_event(
            attributes.activity_id,
            attributes.activity_type,
            options,
            run_timeout_ms,
        )?;
        let scheduled = history::ActivityTaskScheduledEventAttributes {
            header: attributes.header,
            input: attributes.input,
            workflow_task_completed_event_id: task_id,
            ..base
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
        let activity = self.workflow.activities.get(&scheduled_event_id);
        match activity.map(|activity| activity.phase) {
            // The worker learns of the request from the response to a heartbeat.
            Some(ActivityPhase::Running(_)) => {}
            // No worker has the activity, so it is cancelled at once. The cancellation is buffered, so that it follows
            // the request in the history. The request is the event returned below, which gets the next event id.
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
        let fired_started_id = self.remove_buffered_firing(&timer_id);
        let started_id = match self.workflow.timers.get(&timer_id) {
            Some(timer) => Some(timer.started_id),
            None => fired_started_id,
        };
        let Some(started_event_id) = started_id else {
            return Err(ApiError::invalid(
                "invalid history builder state for action: add-timer-canceled-event",
            ));
        };

        Ok(history::TimerCanceledEventAttributes {
            timer_id,
            started_event_id,
            workflow_task_completed_event_id: task_id,
            identity: identity.to_owned(),
        }
        .into())
    }

    /// If a buffered event says that a timer has fired, removes it, and returns the id of the timer's started event.
    fn remove_buffered_firing(&mut self, timer_id: &str) -> Option<i64> {
        let mut firing = None;
        for (key, event) in self.workflow.buffered.iter() {
            if let Some(Event::TimerFiredEventAttributes(fired)) = &event.attributes
                && fired.timer_id == timer_id
            {
                firing = Some((*key, fired.started_event_id));
                break;
            }
        }

        let (key, started_event_id) = firing?;
        self.workflow.buffered.remove(&key);
        Some(started_event_id)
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
