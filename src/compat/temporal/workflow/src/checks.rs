//! Validates the parts of requests and commands that don't depend on a workflow's state.

use prost::Message;

use crate::api::Duration;
use crate::api::common::{Payloads, Priority, RetryPolicy, WorkflowType};
use crate::api::enums::{WorkflowIdConflictPolicy as Conflict, WorkflowIdReusePolicy as Reuse};
use crate::api::queue::TaskQueue;
use crate::api::service::{
    SignalWithStartWorkflowExecutionRequest, SignalWorkflowExecutionRequest,
    StartWorkflowExecutionRequest,
};
use crate::calendar;
use crate::error::{ApiError, ApiResult};
use crate::keys::ExecutionKind;
use crate::limits::{MAX_ID_BYTES, MAX_PAYLOAD_BYTES};
use crate::nexus::callback::check_callbacks;
use crate::time::{duration, duration_ms, is_negative};

/// Checks a required id or name.
pub fn id(what: &str, id: &str) -> ApiResult<()> {
    require!(!id.is_empty(), "{what} is not set on request.")?;
    require!(
        ExecutionKind::split(id).0 == ExecutionKind::Workflow,
        "{what} begins with a reserved prefix."
    )?;
    length(what, id)
}

pub fn length(what: &str, text: &str) -> ApiResult<()> {
    size(what, text.len(), MAX_ID_BYTES)
}

pub fn size(what: &str, bytes: usize, max_bytes: usize) -> ApiResult<()> {
    require!(
        bytes <= max_bytes,
        "{what} exceeds maximum allowed length ({bytes}/{max_bytes})"
    )
}

pub fn workflow_type(kind: &Option<WorkflowType>) -> ApiResult<()> {
    id("WorkflowType", kind.as_ref().map_or("", |kind| &kind.name))
}

/// An empty run id stands for the current run.
pub fn run_id(run_id: &str) -> ApiResult<()> {
    require!(
        run_id.is_empty() || uuid::Uuid::try_parse(run_id).is_ok(),
        "Invalid RunId."
    )
}

pub fn is_oversized(payload: Option<&impl Message>) -> bool {
    payload.is_some_and(|payload| payload.encoded_len() > MAX_PAYLOAD_BYTES)
}

pub fn payloads(payloads: &Option<Payloads>) -> ApiResult<()> {
    require!(
        !is_oversized(payloads.as_ref()),
        "Blob data size exceeds limit."
    )
}

/// Returns the name of the queue.
pub fn queue(queue: &Option<TaskQueue>) -> ApiResult<&str> {
    let name = &queue
        .as_ref()
        .ok_or_else(|| ApiError::invalid("taskQueue is not set"))?
        .name;
    require!(!name.is_empty(), "missing task queue name")?;
    require!(name.len() <= MAX_ID_BYTES, "taskQueue length exceeds limit")?;
    require!(
        !name.contains('\0'),
        "task queue name cannot contain a zero byte"
    )?;
    require!(
        !name.starts_with("/_sys/"),
        "task queue name cannot start with reserved prefix /_sys/"
    )?;
    Ok(name)
}

pub fn not_negative(what: &str, duration: &Option<Duration>) -> ApiResult<()> {
    require!(
        !is_negative(duration),
        "An invalid {what} is set on request: negative duration"
    )
}

pub fn priority(priority: &Option<Priority>) -> ApiResult<()> {
    let Some(priority) = priority else {
        return Ok(());
    };
    require!(priority.priority_key >= 0, "priority key can't be negative")?;
    require!(
        priority.fairness_weight >= 0.0,
        "fairness weight must be greater than zero"
    )?;
    fairness_key(&priority.fairness_key)
}

pub fn fairness_key(key: &str) -> ApiResult<()> {
    require!(key.len() <= 64, "fairness key length exceeds limit")
}

/// Fills in the defaults of a retry policy, and checks it.
pub fn retry_policy(policy: &mut RetryPolicy) -> ApiResult<()> {
    require!(
        !is_negative(&policy.initial_interval),
        "InitialInterval cannot be negative on retry policy."
    )?;
    require!(
        !is_negative(&policy.maximum_interval),
        "MaximumInterval cannot be negative on retry policy."
    )?;
    if duration_ms(&policy.initial_interval) == 0 {
        policy.initial_interval = duration(1_000);
    }

    let initial_ms = duration_ms(&policy.initial_interval);
    if duration_ms(&policy.maximum_interval) == 0 {
        policy.maximum_interval = duration(100 * initial_ms);
    }
    if policy.backoff_coefficient == 0.0 {
        policy.backoff_coefficient = 2.0;
    }
    if policy.maximum_attempts == 1 {
        return Ok(());
    }

    require!(
        policy.backoff_coefficient >= 1.0,
        "BackoffCoefficient cannot be less than 1 on retry policy."
    )?;
    require!(
        policy.maximum_attempts >= 0,
        "MaximumAttempts cannot be negative on retry policy."
    )?;
    let is_ordered = duration_ms(&policy.maximum_interval) >= initial_ms;
    require!(
        is_ordered,
        "MaximumInterval cannot be less than InitialInterval on retry policy."
    )
}

/// Checks a request to start a workflow, and fills in its defaults. Search attributes are checked by the namespace.
#[expect(
    deprecated,
    reason = "old SDKs still send the policy TERMINATE_IF_RUNNING"
)]
pub fn start(request: &mut StartWorkflowExecutionRequest) -> ApiResult<()> {
    id("WorkflowId", &request.workflow_id)?;
    workflow_type(&request.workflow_type)?;
    queue(&request.task_queue)?;
    length("RequestId", &request.request_id)?;
    length("Identity", &request.identity)?;
    not_negative(
        "WorkflowExecutionTimeoutSeconds",
        &request.workflow_execution_timeout,
    )?;
    not_negative("WorkflowRunTimeoutSeconds", &request.workflow_run_timeout)?;
    not_negative("WorkflowTaskTimeoutSeconds", &request.workflow_task_timeout)?;
    not_negative("WorkflowStartDelaySeconds", &request.workflow_start_delay)?;
    if let Some(policy) = &mut request.retry_policy {
        retry_policy(policy)?;
    }
    priority(&request.priority)?;
    payloads(&request.input)?;
    require!(
        !is_oversized(request.memo.as_ref()),
        "Memo size exceeds limit."
    )?;
    if !request.cron_schedule.is_empty() {
        calendar::check_cron(&request.cron_schedule)?;
        let has_delay = duration_ms(&request.workflow_start_delay) > 0;
        require!(
            !has_delay,
            "CronSchedule and WorkflowStartDelay may not be used together."
        )?;
    }

    check_callbacks(&mut request.completion_callbacks, &request.links)?;
    require!(
        request
            .on_conflict_options
            .is_none_or(|options| options.attach_request_id || !options.attach_completion_callbacks),
        "attaching request ID is required for attaching completion callbacks",
    )?;
    match (
        request.workflow_id_reuse_policy(),
        request.workflow_id_conflict_policy(),
    ) {
        (Reuse::TerminateIfRunning, Conflict::Unspecified) => {
            request.set_workflow_id_reuse_policy(Reuse::AllowDuplicate);
            request.set_workflow_id_conflict_policy(Conflict::TerminateExisting);
            Ok(())
        }
        (Reuse::TerminateIfRunning, _) => Err(ApiError::invalid(
            "Invalid WorkflowIDReusePolicy: WORKFLOW_ID_REUSE_POLICY_TERMINATE_IF_RUNNING cannot be used together with a \
             WorkflowIDConflictPolicy",
        )),
        (Reuse::RejectDuplicate, Conflict::TerminateExisting) => Err(ApiError::invalid(
            "Invalid WorkflowIDReusePolicy: WORKFLOW_ID_REUSE_POLICY_REJECT_DUPLICATE cannot be used together with \
             WorkflowIdConflictPolicy WORKFLOW_ID_CONFLICT_POLICY_TERMINATE_EXISTING",
        )),
        _ => Ok(()),
    }
}

pub fn signal(request: &SignalWorkflowExecutionRequest) -> ApiResult<()> {
    id("SignalName", &request.signal_name)?;
    length("Identity", &request.identity)?;
    check_callbacks(&mut [], &request.links)?;
    payloads(&request.input)
}

/// Splits a request into its start and its signal, and checks both.
pub fn signal_with_start(
    request: SignalWithStartWorkflowExecutionRequest,
) -> ApiResult<(
    StartWorkflowExecutionRequest,
    SignalWorkflowExecutionRequest,
)> {
    let mut start = StartWorkflowExecutionRequest {
        namespace: request.namespace,
        workflow_id: request.workflow_id,
        workflow_type: request.workflow_type,
        task_queue: request.task_queue,
        input: request.input,
        workflow_execution_timeout: request.workflow_execution_timeout,
        workflow_run_timeout: request.workflow_run_timeout,
        workflow_task_timeout: request.workflow_task_timeout,
        identity: request.identity.clone(),
        request_id: request.request_id,
        workflow_id_reuse_policy: request.workflow_id_reuse_policy,
        workflow_id_conflict_policy: request.workflow_id_conflict_policy,
        retry_policy: request.retry_policy,
        cron_schedule: request.cron_schedule,
        memo: request.memo,
        search_attributes: request.search_attributes,
        header: request.header.clone(),
        workflow_start_delay: request.workflow_start_delay,
        user_metadata: request.user_metadata,
        links: request.links.clone(),
        versioning_override: request.versioning_override,
        priority: request.priority,
        ..Default::default()
    };
    self::start(&mut start)?;
    let message = "Invalid WorkflowIDConflictPolicy: WORKFLOW_ID_CONFLICT_POLICY_FAIL is not supported for this operation.";
    require!(
        start.workflow_id_conflict_policy() != Conflict::Fail,
        "{message}"
    )?;
    if start.workflow_id_conflict_policy() == Conflict::Unspecified {
        start.set_workflow_id_conflict_policy(Conflict::UseExisting);
    }

    let signal = SignalWorkflowExecutionRequest {
        signal_name: request.signal_name,
        input: request.signal_input,
        identity: request.identity,
        request_id: start.request_id.clone(),
        header: request.header,
        links: request.links,
        ..Default::default()
    };
    self::signal(&signal)?;
    Ok((start, signal))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::MAX_LINKS;

    #[test]
    fn the_links_of_a_signal_are_limited() {
        let request = |count: usize| SignalWorkflowExecutionRequest {
            signal_name: "paid".to_owned(),
            links: vec![Default::default(); count],
            ..Default::default()
        };
        assert!(signal(&request(MAX_LINKS)).is_ok());
        assert!(signal(&request(MAX_LINKS + 1)).is_err());
    }
}
