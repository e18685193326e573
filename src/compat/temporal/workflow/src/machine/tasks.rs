//! Workflow tasks: scheduling, starting, failures and timeouts. `completion` handles their results.
//!
//! A run has at most one workflow task at a time.
//!
//! ```text
//! none ── schedule ──> scheduled ── a worker takes it ──> started ── completes, fails or times out ──> none
//! ```
//!
//! The events of a *recorded* task are in the history. Those of a *transient* task (a retry) and of a *speculative*
//! task (which only delivers updates) are only shown to the worker, until the task turns out to have an effect.
//!
//! While a worker has the task, the history must not grow behind its back. So events from outside, such as signals, are
//! *buffered* until the task ends. `deliver` buffers an event if necessary, while `append` and `record` always add it to
//! the history at once.
//!
//! A *sticky* queue belongs to the worker that has completed the previous task, and has the workflow in its cache.

use super::state::{
    PendingWorkflowTask, UpdateProgress, WorkflowTaskId, WorkflowTaskKind, WorkflowTaskStart,
};
use super::transition::{WorkflowTransition, started_event};
use crate::api::enums::{
    SuggestContinueAsNewReason as Reason, TimeoutType, WorkflowTaskFailedCause,
};
use crate::api::failure::Failure;
use crate::api::history::history_event::Attributes as Event;
use crate::api::history::{
    History, HistoryEvent, WorkflowTaskFailedEventAttributes, WorkflowTaskTimedOutEventAttributes,
};
use crate::api::protocol::{Message, message::SequencingId};
use crate::api::service::PollWorkflowTaskQueueResponse;
use crate::api::{execution, normal_queue, pack};
use crate::error::{ApiError, ApiResult};
use crate::keys::ExecutionKind;
use crate::observation::MetricEvent;
use crate::time::timestamp;
use crate::token::{self, TokenTask, WorkerToken};

const REPORTED_PROBLEMS: &str = "TemporalReportedProblems";

impl WorkflowTransition<'_> {
    /// Schedules a workflow task, unless there is one already or the run waits for its start delay.
    pub(super) fn schedule_task(&mut self) {
        if !self.run().is_delayed {
            self.schedule_task_of_kind(WorkflowTaskKind::Recorded);
        }
    }

    /// Schedules a workflow task, unless there is one already. `kind` is `Recorded` or `Speculative`. After a failed task,
    /// it is ignored, and the new task is transient.
    ///
    /// A run with a *start delay* normally gets its first task only when that delay has passed. This method ends the delay
    /// early. The delay is restored only if the task is speculative, and is later dropped without an effect.
    pub(super) fn schedule_task_of_kind(&mut self, kind: WorkflowTaskKind) {
        let now_ms = self.now_ms;
        // A standalone activity or Nexus operation has no workflow tasks.
        let is_workflow = self.workflow.name.kind() == ExecutionKind::Workflow;
        let run = self.run_mut();
        if run.task.is_some() || !run.is_running() || run.is_paused() || !is_workflow {
            return;
        }

        // Each task is first created without an event. `record_task` below then writes the event, and changes the kind to
        // `Recorded`. A retry gets no event, so that repeated failures don't fill the history.
        run.is_delayed = false;
        let is_retry = run.failed_tasks > 0;
        run.task = Some(PendingWorkflowTask {
            kind: if is_retry {
                WorkflowTaskKind::Transient
            } else {
                WorkflowTaskKind::Speculative
            },
            scheduled_id: run.last_event_id + 1,
            scheduled_ms: now_ms,
            attempt: run.failed_tasks.saturating_add(1),
            sticky: run.sticky.clone(),
            started: None,
        });
        if kind == WorkflowTaskKind::Recorded && !is_retry {
            self.record_task();
        }
    }

    /// Gives the pending workflow task to a worker. Returns `None` if no task is ready.
    ///
    /// The response's history contains only the unrecorded events. The caller must insert the recorded ones.
    pub fn start_task(
        &mut self,
        identity: &str,
        is_sticky: bool,
    ) -> Option<PollWorkflowTaskQueueResponse> {
        let task = self.run().task.as_ref()?;
        if task.started.is_some() {
            return None;
        }

        self.replace_outdated_retry();

        // A task that was taken from the normal queue ends the run's tie to its previous worker.
        if !is_sticky {
            self.run_mut().sticky = None;
        }
        self.observe_start(WorkflowTaskId::Workflow);

        // `event_id` is the id of the task's started event. An unrecorded task has no scheduled event in the history yet, so
        // one id is left free for it.
        let mut task = self.run_mut().task.take()?;
        let is_recorded = task.kind == WorkflowTaskKind::Recorded;
        let event_id = self.run().last_event_id + if is_recorded { 1 } else { 2 };
        let messages = self.update_messages(event_id - 1);
        self.suggest_continuation(event_id);
        self.offer_upgrade();
        let start = WorkflowTaskStart {
            event_id,
            at_ms: self.now_ms,
            identity: identity.to_owned(),
            // The worker's token contains this number, to identify the start. The number of the transition is unique
            // enough: one transition can complete a task and start the next, but never starts two.
            number: self.run().transitions,
            history_bytes: self.run().history_bytes,
            update_ids: messages
                .iter()
                .map(|message| message.protocol_instance_id.clone())
                .collect(),
        };
        if is_recorded {
            self.append(started_event(self.run(), task.scheduled_id, &start));
        }

        let task_token = self.token(TokenTask::Workflow(start.number));
        let attempt = task.attempt;
        let scheduled_time = timestamp(task.scheduled_ms);
        task.started = Some(start);
        self.run_mut().task = Some(task);
        let run = self.run();
        Some(PollWorkflowTaskQueueResponse {
            task_token,
            workflow_execution: execution(&self.workflow.name.id, &run.id),
            workflow_type: run.workflow_type(),
            workflow_execution_task_queue: normal_queue(&run.queue),
            previous_started_event_id: run.previous_started_id,
            started_event_id: event_id,
            attempt,
            scheduled_time,
            started_time: timestamp(self.now_ms),
            history: Some(History {
                events: run.unrecorded_events(),
            }),
            messages,
            ..Default::default()
        })
    }

    /// Replaces a transient task with a recorded one if new events have arrived since it was scheduled. With these
    /// events, it would no longer be a repetition of the failed task.
    fn replace_outdated_retry(&mut self) {
        let run = self.run();
        let Some(task) = &run.task else {
            return;
        };
        // A transient task expects the next event id for its scheduled event. A new event takes this id.
        let has_new_events = task.scheduled_id != run.last_event_id + 1;
        if task.kind == WorkflowTaskKind::Transient && has_new_events {
            self.run_mut().task = None;
            self.run_mut().failed_tasks = 0;
            self.schedule_task();
        }
    }

    /// Records the reasons why the run should continue as new. The event that starts the task tells them to the worker.
    fn suggest_continuation(&mut self, event_id: i64) {
        let limits = self.workflow.limits;
        let run = self.run_mut();
        run.continuation_reasons.clear();
        if run.history_bytes >= limits.suggested_history_bytes as u64 {
            run.continuation_reasons
                .push(Reason::HistorySizeTooLarge.into());
        }
        if event_id >= limits.suggested_events as i64 {
            run.continuation_reasons
                .push(Reason::TooManyHistoryEvents.into());
        }
    }

    /// Returns a message for each update that waits for a worker. The worker handles them after the event `after_id`.
    fn update_messages(&self, after_id: i64) -> Vec<Message> {
        let mut waiting = Vec::new();
        for (id, progress) in self.workflow.updates.iter() {
            if let UpdateProgress::Admitted {
                order,
                request: Some(request),
            } = progress
            {
                waiting.push((*order, id, request));
            }
        }

        waiting.sort_by_key(|(order, ..)| *order);
        let messages = waiting.into_iter().map(|(_, id, request)| Message {
            id: format!("{id}/request"),
            protocol_instance_id: id.clone(),
            sequencing_id: Some(SequencingId::EventId(after_id)),
            body: Some(pack(&request.0)),
        });
        messages.collect()
    }

    /// Returns the running workflow task to which a token belongs.
    pub(super) fn task_of(
        &self,
        token: &WorkerToken,
    ) -> ApiResult<(PendingWorkflowTask, WorkflowTaskStart)> {
        let TokenTask::Workflow(number) = token.task else {
            return Err(token::malformed());
        };
        let run = self.run();
        if token.run_id == run.id
            && let Some(task) = &run.task
            && let Some(started) = &task.started
            && started.number == number
        {
            return Ok((task.clone(), started.clone()));
        }
        Err(ApiError::not_found("Workflow task not found."))
    }

    /// Ends the pending workflow task without a result. Doesn't schedule the next task.
    pub(super) fn fail_task(&mut self, cause: i32, identity: &str, failure: Option<Failure>) {
        let identity = identity.to_owned();
        let failed = WorkflowTaskFailedEventAttributes {
            cause,
            identity,
            failure,
            ..Default::default()
        };
        if failed.identity != SERVER_IDENTITY {
            self.report_problem("WorkflowTaskFailed", failed.cause());
            // `UnhandledCommand` only means that new events arrived while the workflow was about to close. Nothing is
            // wrong with the workflow, so the metrics don't count it as a failure.
            if failed.cause() != WorkflowTaskFailedCause::UnhandledCommand {
                self.observe(WorkflowTaskId::Workflow, MetricEvent::TaskFailed);
            }
        }

        self.abort_task(|scheduled_event_id, started_event_id| {
            WorkflowTaskFailedEventAttributes {
                scheduled_event_id,
                started_event_id,
                ..failed
            }
            .into()
        });
    }

    /// Ends the running workflow task, if there is one, because the run is closing or has too many buffered events.
    pub(super) fn interrupt_task(&mut self) {
        if self.run().is_task_running() {
            self.fail_task(
                WorkflowTaskFailedCause::ForceCloseCommand.into(),
                SERVER_IDENTITY,
                None,
            );
        }
    }

    /// Replaces the pending workflow task, because no worker has taken or completed it in time.
    pub(super) fn time_out_task(&mut self) {
        if self.run().is_task_running() {
            self.observe(WorkflowTaskId::Workflow, MetricEvent::TaskFailed);
        }
        self.abort_timed_out_task();
        self.schedule_task();
    }

    /// Replaces a started workflow task that has never reached its worker.
    ///
    /// A dead worker can leave many polls behind, and each of them takes the task once. If these counted as failures, they
    /// would cause a backoff of minutes, and queries and updates would be refused. Only a first failure counts, because
    /// it makes the following tasks transient, so that they don't fill the history.
    pub(super) fn replace_undelivered_task(&mut self) {
        let max_failed_tasks = self.run().failed_tasks.max(1);
        self.abort_timed_out_task();

        let run = self.run_mut();
        run.failed_tasks = run.failed_tasks.min(max_failed_tasks);
        self.schedule_task();
    }

    fn abort_timed_out_task(&mut self) {
        let timeout_type = if self.run().is_task_running() {
            TimeoutType::StartToClose
        } else {
            TimeoutType::ScheduleToStart
        };
        self.abort_task(|scheduled_event_id, started_event_id| {
            WorkflowTaskTimedOutEventAttributes {
                scheduled_event_id,
                started_event_id,
                timeout_type: timeout_type.into(),
            }
            .into()
        });
    }

    /// Counts a failure of the running workflow task. After several in a row, a search attribute shows their cause.
    /// As in `abort_task`, a failure on a sticky queue doesn't count.
    pub(super) fn report_problem(&mut self, category: &str, cause: impl std::fmt::Debug) {
        const MIN_REPORTED_FAILURES: u32 = 5;
        let run = self.run_mut();
        if !run.is_task_running() || run.sticky.is_some() {
            return;
        }
        run.extras.task_problems = run.extras.task_problems.saturating_add(1);
        if run.extras.task_problems >= MIN_REPORTED_FAILURES {
            let problems = vec![
                format!("category={category}"),
                format!("cause={category}Cause{cause:?}"),
            ];
            self.workflow.set_keywords(REPORTED_PROBLEMS, problems);
        }
    }

    pub(super) fn clear_problems(&mut self) {
        self.run_mut().extras.task_problems = 0;
        self.workflow.set_keywords(REPORTED_PROBLEMS, Vec::new());
    }

    /// Removes the pending task. `event` creates the event for this, from the ids of the events that have scheduled and
    /// started the task. The failure of a transient task gets no event, and a speculative task is recorded first.
    fn abort_task(&mut self, event: impl FnOnce(i64, i64) -> Event) {
        if let Some(task) = &self.run().task
            && task.kind == WorkflowTaskKind::Speculative
        {
            self.record_task();
        }

        let Some(task) = self.run_mut().task.take() else {
            return;
        };

        if task.kind == WorkflowTaskKind::Recorded {
            let started_id = task.started.as_ref().map_or(0, |started| started.event_id);
            self.record(event(task.scheduled_id, started_id));
        }

        // While `failed_tasks` is above 0, the next task is a transient retry. This requires that a worker has seen this
        // task, and that no new events have arrived since.
        let is_repeated = task.started.is_some() && !self.workflow.has_buffered_events();
        let run = self.run_mut();

        // A failure on a sticky queue doesn't count, because the worker's cache may be its cause.
        let counts_as_failure = run.sticky.is_none();
        run.failed_tasks = if is_repeated && counts_as_failure {
            task.attempt
        } else {
            0
        };
        run.sticky = None;
        self.flush_buffered();
    }

    /// Adds an event that the workflow's code has to handle.
    pub(super) fn notify(&mut self, event: HistoryEvent) {
        self.deliver(event);
        self.schedule_task();
    }

    /// Sends the following workflow tasks to the normal queue.
    pub fn forget_sticky_queue(&mut self, run_id: &str) -> ApiResult<()> {
        self.check_running(run_id, "")?;
        self.run_mut().sticky = None;
        Ok(())
    }
}

/// The identity in events that the server causes.
pub const SERVER_IDENTITY: &str = "history-service";
