//! The result of a workflow task.
//!
//! A worker runs the workflow's code, and returns *commands*, such as "start a timer", and *messages*, which accept,
//! reject or complete updates. Events that arrive meanwhile are *buffered*: they stay out of the history until the task
//! ends. The result is applied in this order:
//!
//! 1. Record the task's completed event, or drop a speculative task.
//! 2. Apply the commands and the messages. A command that closes the run comes last, and ends the processing.
//! 3. Move the buffered events to the history, and schedule another task if one is needed.
//! 4. Start the tasks that the same worker can take at once, and return them in the response.
//!
//! If a command or a message is invalid, steps 1 and 2 are undone, and the task fails instead.
//!
//! A *speculative* task only delivers updates, and is not in the history yet. If the worker rejects all of them, the
//! task is *dropped*, and leaves no events. An *eager* activity goes to the same worker in the response.

use serde::{Deserialize, Serialize};

use super::commands::{BadCommand, bad, closes_run};
use super::retry::{self, server_failure};
use super::state::{PendingWorkflowTask, StickyQueue, WorkflowTaskKind, WorkflowTaskStart};
use super::transition::WorkflowTransition;
use crate::api::command::{self, command::Attributes as Command};
use crate::api::common::WorkerVersionStamp;
use crate::api::enums::WorkflowTaskFailedCause as Cause;
use crate::api::history::{HistoryEvent, WorkflowTaskCompletedEventAttributes};
use crate::api::service::{
    RespondWorkflowTaskCompletedRequest, RespondWorkflowTaskCompletedResponse,
    RespondWorkflowTaskFailedRequest,
};
use crate::api::{unpack, update};
use crate::checks;
use crate::deployment::WorkerVersion;
use crate::error::{ApiError, ApiResult};
use crate::limits::MAX_PAYLOAD_BYTES;
use crate::time::optional_ms;
use crate::token::WorkerToken;
use crate::tuning::{DEFAULT_STICKY_TIMEOUT_MS, MAX_EAGER_ACTIVITIES, MAX_REPEATED_EVENTS};

/// Stands for the completed event of a dropped task. Such a task has no commands, so no event refers to this id.
const NO_COMPLETED_EVENT: i64 = 0;

/// The reason why a search attribute in a command is invalid. The caller checks them, because it knows the namespace.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct CommandRejection(pub String);

/// The response to the worker. An error here means that the task was recorded as failed, and this must be committed.
pub type TaskCompletion = ApiResult<RespondWorkflowTaskCompletedResponse>;

impl WorkflowTransition<'_> {
    /// Applies the result of a workflow task. This must be the first operation of the transition, because an invalid
    /// command undoes the whole transition.
    ///
    /// The caller must fill in the missing fields of the tasks in the response, as described for `start_task` and
    /// `start_activity`.
    pub fn complete_task(
        &mut self,
        token: &WorkerToken,
        request: &RespondWorkflowTaskCompletedRequest,
        rejection: Option<&CommandRejection>,
    ) -> ApiResult<TaskCompletion> {
        let (task, start) = self.task_of(token)?;
        let is_closing =
            |command: &command::Command| command.attributes.as_ref().is_some_and(closes_run);
        let mut all_but_last = request.commands.iter().rev().skip(1);
        let is_ordered = !all_but_last.any(is_closing);
        require!(
            is_ordered,
            "invalid command sequence: a command that closes the workflow must be the last command.",
        )?;

        let completed = match rejection {
            Some(CommandRejection(message)) => {
                Err(BadCommand::new(Cause::BadSearchAttributes, message))
            }
            None => self.apply_result(&task, &start, request),
        };
        Ok(completed.map_err(|bad| self.reject_result(bad, &request.identity)))
    }

    /// Undoes the commands of a task, and records that it has failed. Returns the error for the worker.
    fn reject_result(&mut self, bad: BadCommand, identity: &str) -> ApiError {
        let BadCommand {
            cause,
            message,
            is_fatal,
        } = bad;
        let message = if message.is_empty() {
            format!("{cause:?}")
        } else {
            format!("{cause:?}: {message}")
        };

        self.undo();
        self.fail_task(
            cause.into(),
            identity,
            Some(server_failure(&message, false)),
        );
        if is_fatal {
            self.force_terminate(&message);
        }
        self.schedule_task();
        ApiError::invalid(message)
    }

    /// Ends the task, applies its commands, and starts the tasks that the worker can take at once.
    fn apply_result(
        &mut self,
        task: &PendingWorkflowTask,
        start: &WorkflowTaskStart,
        request: &RespondWorkflowTaskCompletedRequest,
    ) -> Result<RespondWorkflowTaskCompletedResponse, BadCommand> {
        let mut response = RespondWorkflowTaskCompletedResponse::default();
        let run_number = self.workflow.head.runs;

        // `task_id` is the id of the task's completed event, to which the events of its commands refer.
        let task_id = if self.can_drop(task, request) {
            self.drop_speculative_task(&mut response);
            NO_COMPLETED_EVENT
        } else {
            self.record_completion(task, start, request)
        };

        let run = self.run_mut();
        run.task = None;
        run.failed_tasks = 0;
        run.sticky = sticky_queue(request);
        run.completed_tasks += 1;
        self.clear_problems();

        let eager_ids = self.apply_commands(request, task_id)?;

        // If a command has closed the run, nothing remains to be scheduled. `self.run()` may then already be its
        // successor, for example after a continue-as-new.
        let has_next_run = self.workflow.head.runs != run_number;
        if has_next_run || !self.run().is_running() {
            return Ok(response);
        }

        self.schedule_following_task(start, request);
        self.add_tasks_to_response(request, eager_ids, &mut response);
        Ok(response)
    }

    /// Ends a speculative task without recording any event.
    fn drop_speculative_task(&mut self, response: &mut RespondWorkflowTaskCompletedResponse) {
        // The worker must forget that it has seen the task, and go back to the start of the previous one.
        let previous_started_id = self.run().previous_started_id;
        response.reset_history_event_id = previous_started_id;

        // A run's first task is only speculative if an update has arrived during the start delay. The update was
        // rejected, so the delay continues.
        let was_first_task = previous_started_id == 0;
        self.run_mut().is_delayed = was_first_task;
    }

    /// Schedules another workflow task if events or updates are waiting, or if the worker has asked for one.
    fn schedule_following_task(
        &mut self,
        start: &WorkflowTaskStart,
        request: &RespondWorkflowTaskCompletedRequest,
    ) {
        // A worker forces a new task to continue its local activities, so it may still answer the updates of this task.
        if !request.force_create_new_workflow_task {
            self.reject_ignored_updates(&start.update_ids);
        }

        // The events that have arrived during the task need another one.
        let needs_task =
            self.workflow.has_buffered_events() || request.force_create_new_workflow_task;
        self.flush_buffered();
        if needs_task {
            self.schedule_task();
        } else if self.has_waiting_updates() {
            self.schedule_task_of_kind(WorkflowTaskKind::Speculative);
        }
    }

    /// Starts the eager activities and the next workflow task, and returns them in the response. This saves the worker
    /// its polls. `eager_ids` are the scheduled events of the activities that the worker wants to execute itself.
    fn add_tasks_to_response(
        &mut self,
        request: &RespondWorkflowTaskCompletedRequest,
        mut eager_ids: Vec<i64>,
        response: &mut RespondWorkflowTaskCompletedResponse,
    ) {
        eager_ids.truncate(MAX_EAGER_ACTIVITIES);
        eager_ids.retain(|id| self.workflow.may_run_eagerly(*id));
        for id in eager_ids {
            if let Some(task) = self.start_activity(id, &request.identity) {
                response.activity_tasks.push(task);
            }
        }

        if request.return_new_workflow_task
            && self
                .workflow
                .may_keep_worker(request.force_create_new_workflow_task)
        {
            // The task counts as sticky (`true`), so the run stays tied to this worker.
            response.workflow_task = self.start_task(&request.identity, true);
        }
    }

    /// Whether the task is speculative, and has had no effect except for rejections of updates.
    fn can_drop(
        &self,
        task: &PendingWorkflowTask,
        request: &RespondWorkflowTaskCompletedRequest,
    ) -> bool {
        if task.kind != WorkflowTaskKind::Speculative {
            return false;
        }

        let is_rejection = |body| unpack::<update::Rejection>(body).is_some();
        let only_rejects = request
            .messages
            .iter()
            .all(|message| message.body.as_ref().is_some_and(is_rejection));
        let has_effect = !only_rejects || !request.commands.is_empty();
        let needs_task =
            request.force_create_new_workflow_task || self.workflow.has_buffered_events();
        if has_effect || needs_task {
            return false;
        }

        // The worker has received the events between the previous task and this one. If this task is dropped, the next
        // task delivers them again. Older SDKs can't handle that, so for them there must be no such events.
        let can_repeat_events = request
            .capabilities
            .is_some_and(|capabilities| capabilities.discard_speculative_workflow_task_with_events);
        let max_repeated = if can_repeat_events {
            MAX_REPEATED_EVENTS
        } else {
            0
        };
        let previous_completed_id = self.run().previous_started_id + 1;
        let events_between = task.scheduled_id - previous_completed_id - 1;
        events_between <= max_repeated
    }

    /// Appends the events of a completed task, and returns the id of the last one.
    #[expect(
        deprecated,
        reason = "SDKs read the build id of a task from these fields"
    )]
    fn record_completion(
        &mut self,
        task: &PendingWorkflowTask,
        start: &WorkflowTaskStart,
        request: &RespondWorkflowTaskCompletedRequest,
    ) -> i64 {
        self.record_task();
        let version = WorkerVersion::of_worker(&request.deployment_options).unwrap_or_default();
        let options = request.deployment_options.as_ref();
        let versioning_behavior: i32 = if version.is_some() {
            request.versioning_behavior().into()
        } else {
            0
        };

        // Without a stamp in the request, the build id comes from the deployment options.
        let mut worker_version = request.worker_version_stamp.clone();
        if worker_version.is_none()
            && let Some(options) = options
            && !options.build_id.is_empty()
        {
            worker_version = Some(WorkerVersionStamp {
                build_id: options.build_id.clone(),
                use_versioning: version.is_some(),
            });
        }

        let id = self.record(WorkflowTaskCompletedEventAttributes {
            versioning_behavior,
            deployment_version: version.as_ref().map(WorkerVersion::message),
            worker_deployment_name: options
                .map(|options| options.deployment_name.clone())
                .unwrap_or_default(),
            scheduled_event_id: task.scheduled_id,
            started_event_id: start.event_id,
            identity: request.identity.clone(),
            binary_checksum: request.binary_checksum.clone(),
            worker_version,
            sdk_metadata: request.sdk_metadata.clone(),
            metering_metadata: request.metering_metadata,
            ..Default::default()
        });

        // Recording the event has set `completed_route` to the version that the worker reports. Replace it with the
        // version to which the task was sent. If a worker reports another version than it polls with, the run would
        // otherwise never seem to arrive at its target version, and would be moved again and again.
        self.run_mut().versions.completed_route = self.run().versions.route.clone();
        id
    }

    /// Applies the commands and the messages. Returns the activities that the worker wants to execute itself.
    fn apply_commands(
        &mut self,
        request: &RespondWorkflowTaskCompletedRequest,
        task_id: i64,
    ) -> Result<Vec<i64>, BadCommand> {
        let bad_message = bad(Cause::BadUpdateWorkflowExecutionMessage);
        let has_unseen_events = self.workflow.has_buffered_events();
        let mut messages = Vec::from_iter(&request.messages);
        let mut eager_ids = Vec::new();
        let mut closing = None;
        for command in &request.commands {
            match command.attributes.clone() {
                None => {
                    return Err(BadCommand::new(
                        Cause::Unspecified,
                        "a command has no attributes",
                    ));
                }
                // This command gives a message its place among the other commands.
                Some(Command::ProtocolMessageCommandAttributes(reference)) => {
                    let Some(position) = messages
                        .iter()
                        .position(|message| message.id == reference.message_id)
                    else {
                        let message = format!(
                            "ProtocolMessageCommand referenced absent message ID {}",
                            reference.message_id
                        );
                        return Err(bad_message(ApiError::invalid(message)));
                    };
                    self.apply_update_message(messages.remove(position))
                        .map_err(&bad_message)?;
                }
                Some(attributes) if closes_run(&attributes) => closing = Some(attributes),
                Some(attributes) => {
                    let is_eager = match &attributes {
                        Command::ScheduleActivityTaskCommandAttributes(activity) => {
                            activity.request_eager_execution
                        }
                        _ => false,
                    };
                    let event = self.event_of_command(attributes, task_id, &request.identity)?;
                    let user_metadata = command.user_metadata.clone();
                    let event_group_markers = command.event_group_markers.clone();
                    let id = self.append(HistoryEvent {
                        user_metadata,
                        event_group_markers,
                        ..self.event(event)
                    });
                    if is_eager {
                        eager_ids.push(id);
                    }
                }
            }
        }

        // Messages to which no command refers come after the commands.
        for message in messages {
            self.apply_update_message(message).map_err(&bad_message)?;
        }

        // Upserts may have made the memo or the search attributes too large.
        self.check_details()?;

        // A run must not close before its code has seen all events.
        match closing {
            Some(_) if has_unseen_events => Err(BadCommand::new(Cause::UnhandledCommand, "")),
            Some(command) => self.close_by_command(command, task_id).map(|()| Vec::new()),
            None => Ok(eager_ids),
        }
    }

    /// Records that the worker can't execute a workflow task, and schedules another attempt.
    pub fn report_task_failure(
        &mut self,
        token: &WorkerToken,
        request: &RespondWorkflowTaskFailedRequest,
    ) -> ApiResult<()> {
        self.task_of(token)?;
        let failure = request
            .failure
            .as_ref()
            .map(|failure| retry::limited(failure, MAX_PAYLOAD_BYTES));
        self.fail_task(request.cause, &request.identity, failure);
        if request.cause() == Cause::GrpcMessageTooLarge {
            self.force_terminate("GrpcMessageTooLarge");
        }
        self.schedule_task();
        Ok(())
    }
}

fn sticky_queue(request: &RespondWorkflowTaskCompletedRequest) -> Option<StickyQueue> {
    let sticky = request.sticky_attributes.as_ref()?;
    let name = checks::queue(&sticky.worker_task_queue).ok()?.to_owned();
    let timeout_ms = optional_ms(&sticky.schedule_to_start_timeout);
    Some(StickyQueue {
        name,
        timeout_ms: timeout_ms.unwrap_or(DEFAULT_STICKY_TIMEOUT_MS),
    })
}
