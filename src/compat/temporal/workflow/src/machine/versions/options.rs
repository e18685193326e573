//! Changes the options of a running workflow: its versioning override and its priority.

use crate::api::enums::TaskQueueType;
use crate::api::history::{HistoryEvent, WorkflowExecutionOptionsUpdatedEventAttributes};
use crate::api::service::{
    ResetWorkflowExecutionRequest, UpdateWorkflowExecutionOptionsRequest as OptionsRequest,
};
use crate::api::workflow::post_reset_operation::Variant;
use crate::api::workflow::versioning_override::Override;
use crate::api::workflow::{VersioningOverride, WorkflowExecutionOptions};
use crate::checks;
use crate::deployment::{check_override, override_version};
use crate::error::{ApiError, ApiResult};
use crate::machine::requests::run_id_in;
use crate::machine::transition::WorkflowTransition;
use crate::proto::unwrapped;

/// Checks the parts of a request that don't depend on the run.
pub fn check_options(request: &OptionsRequest) -> ApiResult<()> {
    checks::length("Identity", &request.identity)?;
    merged(WorkflowExecutionOptions::default(), request).map(drop)
}

/// Returns `options` with the fields that the request's mask selects replaced by those of the request.
fn merged(
    mut options: WorkflowExecutionOptions,
    request: &OptionsRequest,
) -> ApiResult<WorkflowExecutionOptions> {
    let new = request
        .workflow_execution_options
        .clone()
        .unwrap_or_default();
    checks::priority(&new.priority)?;
    let priority = new.priority.unwrap_or_default();
    let mut sets_override = false;
    for path in request.update_mask.iter().flat_map(|mask| &mask.paths) {
        match path.as_str() {
            "versioning_override" => sets_override = true,
            "priority" => options.priority = Some(priority.clone()),
            "priority.priority_key" => {
                options.priority.get_or_insert_default().priority_key = priority.priority_key
            }
            "priority.fairness_key" => options
                .priority
                .get_or_insert_default()
                .fairness_key
                .clone_from(&priority.fairness_key),
            "priority.fairness_weight" => {
                options.priority.get_or_insert_default().fairness_weight = priority.fairness_weight
            }
            _ => {
                return Err(ApiError::invalid(format!(
                    "error parsing UpdateMask: invalid path \"{path:.100}\"; expected versioning_override, priority, or a field of priority"
                )));
            }
        }
    }

    if sets_override {
        options.versioning_override = new.versioning_override;
    }
    Ok(options)
}

impl WorkflowTransition<'_> {
    /// Checks that the version of an override has workers for a queue.
    pub(crate) fn check_overriding_version(
        &self,
        overriding: &Option<VersioningOverride>,
        queue: &str,
    ) -> ApiResult<()> {
        let Some(version) = overriding.as_ref().and_then(override_version) else {
            return Ok(());
        };
        require!(
            self.workflow
                .settings
                .deployments
                .has_queue(&version, queue, TaskQueueType::Workflow),
            precondition,
            "Pinned version '{version}' is not present in task queue '{queue}' of type 'Workflow'"
        )
    }

    /// Returns the resulting options. Schedules no workflow task.
    pub fn update_options(
        &mut self,
        request: &OptionsRequest,
    ) -> ApiResult<WorkflowExecutionOptions> {
        self.check_running(run_id_in(&request.workflow_execution), "")?;
        let run = self.run();
        let versioning_override = run
            .versions
            .overridden
            .as_ref()
            .map(|overridden| overridden.0.clone());
        let old = WorkflowExecutionOptions {
            versioning_override,
            priority: unwrapped(&run.priority),
            ..Default::default()
        };
        let mut new = merged(old.clone(), request)?;

        // A pinned override without a version means the version to which the run is already pinned.
        if let Some(overriding) = &mut new.versioning_override
            && let Some(Override::Pinned(pinned)) = &mut overriding.r#override
            && pinned.version.is_none()
        {
            let unpinned = || {
                ApiError::precondition(
                    "the override needs a version, because the run is not pinned",
                )
            };
            pinned.version = Some(run.versions.pinned().ok_or_else(unpinned)?.message());
        }

        if let Some(overriding) = &mut new.versioning_override {
            check_override(overriding)?;
        }
        if new.versioning_override != old.versioning_override {
            self.check_overriding_version(&new.versioning_override, &run.queue)?;
        }

        if new != old {
            let updated = WorkflowExecutionOptionsUpdatedEventAttributes {
                versioning_override: new.versioning_override.clone(),
                unset_versioning_override: new.versioning_override.is_none(),
                priority: new.priority.clone(),
                identity: request.identity.clone(),
                ..Default::default()
            };
            self.deliver(HistoryEvent {
                worker_may_ignore: true,
                ..self.event(updated)
            });
            self.store_listing();
        }
        Ok(new)
    }

    pub(crate) fn apply_post_reset_operations(
        &mut self,
        request: &ResetWorkflowExecutionRequest,
    ) -> ApiResult<()> {
        const MAX_OPERATIONS: usize = 16;
        let is_short = request.post_reset_operations.len() <= MAX_OPERATIONS;
        require!(
            is_short,
            "a reset can have at most {MAX_OPERATIONS} further operations"
        )?;
        for operation in &request.post_reset_operations {
            let Some(Variant::UpdateWorkflowOptions(update)) = operation.variant.clone() else {
                return Err(ApiError::invalid(
                    "unsupported post reset operation; expected update_workflow_options",
                ));
            };
            self.update_options(&OptionsRequest {
                workflow_execution_options: update.workflow_execution_options,
                update_mask: update.update_mask,
                ..Default::default()
            })?;
        }
        Ok(())
    }
}
