//! The state of a batch operation, which terminates, cancels, signals, deletes or resets many workflows, or
//! changes many activities.
//!
//! The driver handles the workflows in pages, and stores the record after each page. After a crash, the next
//! driver repeats at most one page. This is harmless, because each request has the same id as before.
//!
//! A request either *lists* its workflows, or selects them with a query. In a list, the number of handled workflows is the
//! position of the next page. For a query, the driver reads the pages, and `page_token` is the position.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::tuning::MAX_BATCH_PAGE_TARGETS;
use kvorum_temporal_visibility::ListQuery;
use kvorum_temporal_workflow::api::batch::{BatchOperationInfo, BatchOperationReset};
use kvorum_temporal_workflow::api::common::reset_options::Target;
use kvorum_temporal_workflow::api::common::{Execution, WorkflowExecution};
use kvorum_temporal_workflow::api::enums::{
    BatchOperationState, BatchOperationType, EventType, ExecutionType, ResetType,
    WorkflowExecutionStatus,
};
use kvorum_temporal_workflow::api::history::HistoryEvent;
use kvorum_temporal_workflow::api::service::start_batch_operation_request::Operation;
use kvorum_temporal_workflow::api::workflow::{ResetPointInfo, WorkflowExecutionInfo};
use kvorum_temporal_workflow::api::{details, service};
use kvorum_temporal_workflow::machine::{
    ActivityAction, ActivityControl, ActivityRestart, ActivitySelector, OptionsUpdate,
    check_options,
};
use kvorum_temporal_workflow::namespace::{Namespace, derived_uuid};
use kvorum_temporal_workflow::time::{duration_ms, timestamp, unix_ms};
use kvorum_temporal_workflow::{
    ApiCode, ApiError, ApiResult, ExecutionKind, ObjectName, Proto, checks, require,
};

const MAX_LISTED_TARGETS: usize = 1000;

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct BatchOperationRecord {
    pub name: ObjectName,
    /// Its workflows are always in `target_executions`.
    request: Proto<service::StartBatchOperationRequest>,
    pub started_ms: u64,
    /// A random number that distinguishes a retried start request from a new one with the same job id.
    call_id: u128,
    /// The next page must not begin earlier, because of the requested rate.
    resume_ms: u64,
    closed_ms: Option<u64>,
    /// Whether the operation was stopped early. Workflows whose requests have failed only count in `failed`.
    has_failed: bool,
    /// The number of workflows at the start. It is `None` until the driver has counted them.
    pub total: Option<u64>,
    succeeded: u64,
    failed: u64,
    /// The token for the next page of the query's results.
    pub page_token: Vec<u8>,
}

kvorum_types::stored!(BatchOperationRecord);

/// The request for one workflow of a batch operation.
#[derive(Clone, PartialEq, Debug)]
pub enum BatchOperationEffect {
    Terminate(service::TerminateWorkflowExecutionRequest),
    Cancel(service::RequestCancelWorkflowExecutionRequest),
    Signal(service::SignalWorkflowExecutionRequest),
    Delete,
    /// The driver must find the id of the event in the run's history, and add it to the request.
    Reset(service::ResetWorkflowExecutionRequest, Target),
    ControlActivities(ActivityControl),
    UpdateOptions(service::UpdateWorkflowExecutionOptionsRequest),
}

/// Returns the id of the event to reset to. `earlier` is the result for the preceding events of the history.
/// The event of a build is in the run's description instead: see [`BatchOperationRecord::build_reset_point`].
pub fn find_reset_event(
    target: &Target,
    earlier: Option<i64>,
    events: &[HistoryEvent],
) -> Option<i64> {
    let completed = events
        .iter()
        .filter(|event| event.event_type() == EventType::WorkflowTaskCompleted);
    let mut ids = completed.map(|event| event.event_id);
    match target {
        Target::FirstWorkflowTask(()) => earlier.or(ids.next()),
        Target::LastWorkflowTask(()) => ids.next_back().or(earlier),
        Target::WorkflowTaskId(id) => Some(*id),
        Target::BuildId(_) => None,
    }
}

fn reset_target(reset: &BatchOperationReset) -> ApiResult<Target> {
    if let Some(options) = &reset.options
        && let Some(target) = &options.target
    {
        return Ok(target.clone());
    }
    match reset.reset_type() {
        ResetType::FirstWorkflowTask => Ok(Target::FirstWorkflowTask(())),
        ResetType::LastWorkflowTask => Ok(Target::LastWorkflowTask(())),
        ResetType::Unspecified => Err(ApiError::invalid("batch reset missing target")),
    }
}

pub fn batch_not_found(job_id: &str) -> ApiError {
    ApiError::not_found(format!("workflow not found for ID: {job_id}"))
}

impl BatchOperationRecord {
    #[expect(deprecated, reason = "old clients still send `executions`")]
    pub fn start(
        mut request: service::StartBatchOperationRequest,
        namespace: &Namespace,
        call_id: u128,
        now_ms: u64,
    ) -> ApiResult<Self> {
        // Exactly one of these must select the workflows.
        let lengths = [
            request.visibility_query.len(),
            request.executions.len(),
            request.target_executions.len(),
        ];
        let sources = lengths.iter().filter(|length| **length > 0).count();
        require!(
            sources > 0 && !request.reason.is_empty() && request.operation.is_some(),
            "must provide required parameters: BatchType,Reason,Namespace, AND one of (Query OR Executions OR \
             TargetExecutions)",
        )?;
        require!(
            sources == 1,
            "visibility query, executions, and target executions are mutually exclusive"
        )?;

        // Convert the deprecated list.
        for run in request.executions.drain(..) {
            request.target_executions.push(Execution {
                r#type: ExecutionType::Workflow.into(),
                business_id: run.workflow_id,
                run_id: run.run_id,
            });
        }

        let listed = request.target_executions.len();
        require!(
            listed <= MAX_LISTED_TARGETS,
            "the batch operation lists {listed} workflows, over the limit of {MAX_LISTED_TARGETS}"
        )?;
        for target in &request.target_executions {
            checks::id("WorkflowId", &target.business_id)?;
            checks::run_id(&target.run_id)?;
        }

        let record = Self {
            name: ObjectName::new(&namespace.name, &request.job_id),
            request: Proto(request),
            started_ms: now_ms,
            call_id,
            resume_ms: now_ms,
            total: if listed > 0 {
                Some(listed as u64)
            } else {
                None
            },
            ..Self::default()
        };
        record.check_query(namespace)?;
        record.check_effect()?;
        Ok(record)
    }

    /// Checks that the query, if there is one, is valid and has a condition.
    fn check_query(&self, namespace: &Namespace) -> ApiResult<()> {
        let query = &self.request.visibility_query;
        if query.is_empty() {
            return Ok(());
        }
        ListQuery::for_kind(self.target_kind(), query, namespace)?;

        // A query without a condition, such as a single space, is valid and would select all workflows. To detect it,
        // parse the query again in parentheses, which must not be empty.
        let condition = format!("({query})");
        if ListQuery::for_kind(self.target_kind(), &condition, namespace).is_err() {
            return Err(ApiError::invalid(
                "the query of a batch operation must be a condition. Nothing was done",
            ));
        }
        Ok(())
    }

    /// Checks the request that each workflow is going to receive.
    fn check_effect(&self) -> ApiResult<()> {
        let any_run = WorkflowExecution::default();
        match self.effect(&any_run)? {
            BatchOperationEffect::Signal(signal) => checks::signal(&signal)?,
            BatchOperationEffect::Terminate(termination) => checks::payloads(&termination.details)?,
            BatchOperationEffect::UpdateOptions(request) => check_options(&request)?,
            BatchOperationEffect::ControlActivities(control) => control.check()?,
            _ => {}
        }
        Ok(())
    }

    /// Answers a request to start this operation again. Only a repetition of the original call succeeds.
    pub fn check_repeated_start(&self, call_id: u128) -> ApiResult<()> {
        if call_id == self.call_id {
            return Ok(());
        }
        let state = if self.closed_ms.is_some() {
            "already finished"
        } else {
            "is already running"
        };
        let message = format!("Workflow execution {state}. WorkflowId: {}.", self.name.id);
        Err(ApiError::already_exists(
            message,
            &details::WorkflowExecutionAlreadyStartedFailure::default(),
        ))
    }

    /// Returns whether the operation applies to workflows or to standalone activities.
    pub fn target_kind(&self) -> ExecutionKind {
        use BatchOperationType::{CancelActivity, DeleteActivity, TerminateActivity};
        match self.operation_type() {
            CancelActivity | TerminateActivity | DeleteActivity => ExecutionKind::Activity,
            _ => ExecutionKind::Workflow,
        }
    }

    /// Returns the query that selects the workflows, or `None` if the request lists them.
    pub fn query(&self) -> Option<String> {
        use BatchOperationType::{DeleteActivity, DeleteWorkflow, ResetWorkflow};
        let query = &self.request.visibility_query;
        if query.is_empty() {
            return None;
        }

        // Only deletions and resets apply to closed runs.
        Some(match self.operation_type() {
            DeleteWorkflow | DeleteActivity | ResetWorkflow => query.clone(),
            _ => format!("({query}) AND ExecutionStatus IN ('Running', 'Paused')"),
        })
    }

    /// Whether a run that matches the query belongs to the operation.
    ///
    /// The list changes while the operation works through it. A reset adds a run, and moves the terminated
    /// run to a later page. Neither of them must be reset again.
    pub fn includes(&self, run: &WorkflowExecutionInfo) -> bool {
        if !matches!(self.request.operation, Some(Operation::ResetOperation(_))) {
            return true;
        }
        let is_newer = unix_ms(&run.start_time) > self.started_ms;
        let was_terminated_since = run.status() == WorkflowExecutionStatus::Terminated
            && unix_ms(&run.close_time) >= self.started_ms;
        !is_newer && !was_terminated_since
    }

    /// Returns the next page of the workflows that the request lists.
    pub fn listed_page(&self) -> Vec<WorkflowExecution> {
        let rest = self
            .request
            .target_executions
            .iter()
            .skip(self.handled() as usize);
        let run = |target: &Execution| WorkflowExecution {
            workflow_id: self.target_kind().stored_id(&target.business_id),
            run_id: target.run_id.clone(),
        };
        rest.take(self.page_size()).map(run).collect()
    }

    /// Returns the number of workflows per page. With a limited rate, a page takes about a second.
    pub fn page_size(&self) -> usize {
        match self.rate_per_s() {
            Some(rate) => (rate as usize).clamp(1, MAX_BATCH_PAGE_TARGETS),
            None => MAX_BATCH_PAGE_TARGETS,
        }
    }

    /// Returns the minimum time per page that stays within the requested rate.
    fn min_page_duration_ms(&self) -> u64 {
        const MAX_PAUSE_MS: u64 = 3_600_000;
        let Some(rate) = self.rate_per_s() else {
            return 0;
        };
        let duration_ms = self.page_size() as f32 * 1000.0 / rate;
        (duration_ms as u64).min(MAX_PAUSE_MS)
    }

    fn rate_per_s(&self) -> Option<f32> {
        let rate = self.request.max_operations_per_second;
        if rate > 0.0 { Some(rate) } else { None }
    }

    /// Returns the request for one workflow, or an error if the operation is not supported.
    pub fn effect(&self, run: &WorkflowExecution) -> ApiResult<BatchOperationEffect> {
        let namespace = self.name.namespace.clone();
        let reason = self.request.reason.clone();
        let workflow_execution = Some(run.clone());
        let identity = self.identity().to_owned();
        let request_id = derived_uuid(&format!(
            "batch {} {} {}",
            self.name.id, self.started_ms, run.run_id
        ));
        Ok(match &self.request.operation {
            Some(Operation::TerminationOperation(termination)) => {
                BatchOperationEffect::Terminate(service::TerminateWorkflowExecutionRequest {
                    namespace,
                    workflow_execution,
                    reason,
                    details: termination.details.clone(),
                    identity,
                    ..Default::default()
                })
            }
            Some(Operation::CancellationOperation(_)) => {
                BatchOperationEffect::Cancel(service::RequestCancelWorkflowExecutionRequest {
                    namespace,
                    workflow_execution,
                    identity,
                    request_id,
                    reason,
                    ..Default::default()
                })
            }
            Some(Operation::SignalOperation(signal)) => {
                BatchOperationEffect::Signal(service::SignalWorkflowExecutionRequest {
                    namespace,
                    workflow_execution,
                    signal_name: signal.signal.clone(),
                    input: signal.input.clone(),
                    header: signal.header.clone(),
                    identity,
                    request_id,
                    ..Default::default()
                })
            }
            Some(Operation::DeletionOperation(_) | Operation::DeleteActivitiesOperation(_)) => {
                BatchOperationEffect::Delete
            }
            Some(Operation::ResetOperation(reset)) => {
                let request = service::ResetWorkflowExecutionRequest {
                    namespace,
                    workflow_execution,
                    reason,
                    request_id,
                    ..reset_settings(reset)
                };
                BatchOperationEffect::Reset(request, reset_target(reset)?)
            }
            Some(Operation::UpdateWorkflowOptionsOperation(update)) => {
                BatchOperationEffect::UpdateOptions(
                    service::UpdateWorkflowExecutionOptionsRequest {
                        namespace,
                        workflow_execution,
                        identity,
                        workflow_execution_options: update.workflow_execution_options.clone(),
                        update_mask: update.update_mask.clone(),
                    },
                )
            }
            operation => {
                let base = ActivityControl {
                    run_id: run.run_id.clone(),
                    request_id,
                    identity,
                    reason,
                    ..Default::default()
                };
                BatchOperationEffect::ControlActivities(activity_control(operation.clone(), base)?)
            }
        })
    }

    /// Returns the first workflow task that the requested build has completed, in a run or in its predecessors.
    pub fn build_reset_point(
        &self,
        run: WorkflowExecutionInfo,
        now_ms: u64,
    ) -> ApiResult<ResetPointInfo> {
        let options = match &self.request.operation {
            Some(Operation::ResetOperation(reset)) => reset.options.clone().unwrap_or_default(),
            _ => Default::default(),
        };
        let is_requested = |point: &ResetPointInfo| {
            let has_build_id =
                matches!(&options.target, Some(Target::BuildId(id)) if *id == point.build_id);
            // Only the points of predecessors expire.
            let is_in_current_run = point.expire_time.is_none();
            let is_usable = is_in_current_run
                || (!options.current_run_only && unix_ms(&point.expire_time) > now_ms);
            has_build_id && point.resettable && is_usable
        };
        let point = run
            .auto_reset_points
            .unwrap_or_default()
            .points
            .into_iter()
            .find(is_requested);
        point.ok_or_else(|| {
            ApiError::precondition("the run has no usable reset point for the build id")
        })
    }

    /// Records the results of a page. A workflow that has closed or disappeared counts as a success.
    /// `time_ms` is the range from the start of the page to its end.
    pub fn finish_page(
        &mut self,
        results: &[ApiResult<()>],
        next_token: Vec<u8>,
        time_ms: Range<u64>,
    ) {
        for result in results {
            match result {
                Err(error) if error.code != ApiCode::NotFound => self.failed += 1,
                _ => self.succeeded += 1,
            }
        }
        self.page_token = next_token;
        self.resume_ms = time_ms.start + self.min_page_duration_ms();

        let query_has_more = !self.page_token.is_empty();
        let list_has_more = self.handled() < self.request.target_executions.len() as u64;
        if !query_has_more && !list_has_more {
            self.closed_ms = Some(time_ms.end);
        }
    }

    /// Returns the number of workflows in the finished pages.
    fn handled(&self) -> u64 {
        self.succeeded + self.failed
    }

    pub fn is_closed(&self) -> bool {
        self.closed_ms.is_some()
    }

    /// Returns when the next page is due. For a closed operation, returns when it is to be deleted.
    pub fn due_ms(&self, retention_ms: u64) -> u64 {
        self.closed_ms
            .map_or(self.resume_ms, |closed_ms| closed_ms + retention_ms)
    }

    /// Ends the operation early. Its state is then `Failed`, as in Temporal.
    pub fn stop(&mut self, now_ms: u64) -> ApiResult<()> {
        if self.closed_ms.is_some() {
            return Err(ApiError::completed());
        }
        self.closed_ms = Some(now_ms);
        self.has_failed = true;
        Ok(())
    }

    fn operation_type(&self) -> BatchOperationType {
        self.type_and_identity().0
    }

    /// Returns the identity of the client that has started the operation.
    fn identity(&self) -> &str {
        self.type_and_identity().1
    }

    fn type_and_identity(&self) -> (BatchOperationType, &str) {
        let Some(operation) = &self.request.operation else {
            return (BatchOperationType::Unspecified, "");
        };

        match operation {
            Operation::TerminationOperation(operation) => {
                (BatchOperationType::TerminateWorkflow, &operation.identity)
            }
            Operation::CancellationOperation(operation) => {
                (BatchOperationType::CancelWorkflow, &operation.identity)
            }
            Operation::SignalOperation(operation) => {
                (BatchOperationType::SignalWorkflow, &operation.identity)
            }
            Operation::DeletionOperation(operation) => {
                (BatchOperationType::DeleteWorkflow, &operation.identity)
            }
            Operation::ResetOperation(operation) => {
                (BatchOperationType::ResetWorkflow, &operation.identity)
            }
            Operation::UnpauseActivitiesOperation(operation) => {
                (BatchOperationType::UnpauseActivity, &operation.identity)
            }
            Operation::ResetActivitiesOperation(operation) => {
                (BatchOperationType::ResetActivity, &operation.identity)
            }
            Operation::UpdateActivityOptionsOperation(operation) => (
                BatchOperationType::UpdateActivityOptions,
                &operation.identity,
            ),
            Operation::CancelActivitiesOperation(operation) => {
                (BatchOperationType::CancelActivity, &operation.identity)
            }
            Operation::TerminateActivitiesOperation(operation) => {
                (BatchOperationType::TerminateActivity, &operation.identity)
            }
            Operation::DeleteActivitiesOperation(_) => (BatchOperationType::DeleteActivity, ""),
            Operation::UpdateWorkflowOptionsOperation(operation) => (
                BatchOperationType::UpdateWorkflowExecutionOptions,
                &operation.identity,
            ),
            _ => (BatchOperationType::Unspecified, ""),
        }
    }

    pub fn list_entry(&self) -> BatchOperationInfo {
        let state = match self.closed_ms {
            None => BatchOperationState::Running,
            Some(_) if self.has_failed => BatchOperationState::Failed,
            Some(_) => BatchOperationState::Completed,
        };
        BatchOperationInfo {
            job_id: self.name.id.clone(),
            state: state.into(),
            start_time: timestamp(self.started_ms),
            close_time: self.closed_ms.and_then(timestamp),
            operation_type: self.operation_type().into(),
        }
    }

    pub fn describe(&self) -> service::DescribeBatchOperationResponse {
        let BatchOperationInfo {
            job_id,
            state,
            start_time,
            close_time,
            operation_type,
        } = self.list_entry();
        let handled = self.handled();
        let is_complete = self.closed_ms.is_some() && !self.has_failed;
        let total = if is_complete {
            handled
        } else {
            self.total.unwrap_or(0).max(handled)
        };
        service::DescribeBatchOperationResponse {
            operation_type,
            job_id,
            state,
            start_time,
            close_time,
            total_operation_count: total.cast_signed(),
            complete_operation_count: self.succeeded.cast_signed(),
            failure_operation_count: self.failed.cast_signed(),
            identity: self.identity().to_owned(),
            reason: self.request.reason.clone(),
            query: self.request.visibility_query.clone(),
            executions: self.request.target_executions.clone(),
        }
    }
}

/// Completes `base` for an operation that changes activities.
fn activity_control(
    operation: Option<Operation>,
    mut base: ActivityControl,
) -> ApiResult<ActivityControl> {
    let unselected = || {
        ApiError::invalid("Either activity type must be set, or match all should be set to true")
    };

    // The field `activity` has a different type in each operation.
    macro_rules! selector {
        ($operation:ident, $module:ident) => {{
            use kvorum_temporal_workflow::api::batch::$module::Activity;
            match $operation.activity {
                Some(Activity::Type(name)) if !name.is_empty() => ActivitySelector::Type(name),
                Some(Activity::MatchAll(true)) => ActivitySelector::All,
                _ => return Err(unselected()),
            }
        }};
    }
    match operation {
        Some(Operation::UnpauseActivitiesOperation(unpause)) => {
            base.selector = selector!(unpause, batch_operation_unpause_activities);
            base.action = ActivityAction::Unpause(ActivityRestart {
                resets_attempts: unpause.reset_attempts,
                resets_heartbeat: unpause.reset_heartbeat,
                jitter_ms: duration_ms(&unpause.jitter),
                ..ActivityRestart::default()
            });
        }
        Some(Operation::ResetActivitiesOperation(reset)) => {
            base.selector = selector!(reset, batch_operation_reset_activities);
            base.action = ActivityAction::Reset(ActivityRestart {
                resets_attempts: true,
                resets_heartbeat: reset.reset_heartbeat,
                restores_options: reset.restore_original_options,
                keeps_paused: reset.keep_paused,
                jitter_ms: duration_ms(&reset.jitter),
            });
        }
        Some(Operation::UpdateActivityOptionsOperation(update)) => {
            base.selector = selector!(update, batch_operation_update_activity_options);
            let paths = update.update_mask.map(|mask| mask.paths);
            base.action = ActivityAction::Update(OptionsUpdate::new(
                update.activity_options,
                paths,
                update.restore_original,
            )?);
        }
        Some(Operation::CancelActivitiesOperation(cancel)) => {
            base.action = ActivityAction::Cancel;
            base.reason = cancel.reason;
        }
        Some(Operation::TerminateActivitiesOperation(terminate)) => {
            base.action = ActivityAction::Terminate;
            base.reason = terminate.reason;
        }
        _ => return Err(ApiError::unimplemented("this type of batch operation")),
    }
    Ok(base)
}

/// Returns a request with the fields that are the same for all workflows.
#[expect(deprecated, reason = "old clients still send `reset_reapply_type`")]
fn reset_settings(reset: &BatchOperationReset) -> service::ResetWorkflowExecutionRequest {
    let options = reset.options.as_ref();
    service::ResetWorkflowExecutionRequest {
        reset_reapply_type: options.map_or(reset.reset_reapply_type, |options| {
            options.reset_reapply_type
        }),
        reset_reapply_exclude_types: options
            .map(|options| options.reset_reapply_exclude_types.clone())
            .unwrap_or_default(),
        identity: reset.identity.clone(),
        post_reset_operations: reset.post_reset_operations.clone(),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests;
