//! The commands that concern other workflows: starting a child, and signalling or cancelling a workflow.

use crate::api::command;
use crate::api::enums::{ParentClosePolicy, WorkflowIdReusePolicy};
use crate::api::execution;
use crate::api::history::{self, history_event::Attributes as Event};
use crate::calendar::check_cron;
use crate::checks;
use crate::deployment::check_override;
use crate::error::ApiResult;
use crate::machine::closing::run_timeouts;
use crate::machine::transition::WorkflowTransition;
use crate::namespace::namespace_id;
use crate::time::duration_ms;

impl WorkflowTransition<'_> {
    #[expect(deprecated, reason = "SDKs still send `namespace` and `control`")]
    pub(super) fn start_child(
        &self,
        mut attributes: command::StartChildWorkflowExecutionCommandAttributes,
        task_id: i64,
    ) -> ApiResult<Event> {
        checks::id("WorkflowId", &attributes.workflow_id)?;
        checks::workflow_type(&attributes.workflow_type)?;
        checks::priority(&attributes.priority)?;
        if let Some(policy) = &mut attributes.retry_policy {
            checks::retry_policy(policy)?;
        }
        check_cron(&attributes.cron_schedule)?;
        if let Some(overriding) = &mut attributes.versioning_override {
            check_override(overriding)?;
        }

        let timeouts = [
            attributes.workflow_execution_timeout,
            attributes.workflow_run_timeout,
            attributes.workflow_task_timeout,
        ];
        for timeout in &timeouts {
            checks::not_negative("workflow timeout", timeout)?;
        }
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
    pub(super) fn signal_external(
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
    pub(super) fn cancel_external(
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

    /// Returns the name and the id of the workflow's namespace. Commands can't reach other namespaces.
    fn own_namespace(&self, requested: &str) -> ApiResult<(String, String)> {
        let own = &self.workflow.name.namespace;
        require!(
            requested.is_empty() || requested == own,
            "cross namespace commands are not allowed"
        )?;
        Ok((own.clone(), namespace_id(own)))
    }
}
