//! The commands that close a run: completing, failing, cancelling, and continuing as new.

use super::{CommandCheck, bad, check_field};
use crate::api::command::{self, command::Attributes as Command};
use crate::api::enums::{
    ContinueAsNewInitiator, WorkflowExecutionStatus as Status, WorkflowTaskFailedCause as Cause,
};
use crate::api::history;
use crate::calendar::check_cron;
use crate::checks;
use crate::error::ApiResult;
use crate::limits::MIN_RUN_MS;
use crate::machine::closing::run_timeouts;
use crate::machine::transition::WorkflowTransition;
use crate::time::{duration_ms, optional_ms};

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
    /// Executes a command for which [`closes_run`] is true.
    pub(in crate::machine) fn close_by_command(
        &mut self,
        command: Command,
        task_id: i64,
    ) -> CommandCheck<()> {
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
        let workflow_type = match attributes.workflow_type {
            Some(kind) if !kind.name.is_empty() => Some(kind),
            _ => run.workflow_type(),
        };
        checks::length(
            "WorkflowType",
            workflow_type.as_ref().map_or("", |kind| &kind.name),
        )?;
        if let Some(policy) = &mut attributes.retry_policy {
            checks::retry_policy(policy)?;
        }
        check_cron(&attributes.cron_schedule)?;
        let execution_ms = run.execution_timeout_ms.unwrap_or(0);
        let run_ms = optional_ms(&attributes.workflow_run_timeout).or(run.run_timeout_ms);
        let task_ms = optional_ms(&attributes.workflow_task_timeout).unwrap_or(run.task_timeout_ms);
        let (workflow_run_timeout, workflow_task_timeout) =
            run_timeouts(execution_ms, run_ms.unwrap_or(0), task_ms);

        // A short run delays its successor, so that a loop of continuations can't run at full speed.
        let min_delay_ms = (run.started_ms + MIN_RUN_MS).saturating_sub(self.now_ms);
        let delay_ms = duration_ms(&attributes.backoff_start_interval).max(min_delay_ms);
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
