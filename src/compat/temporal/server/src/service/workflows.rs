//! The calls with which clients start, change and inspect workflows.
//!
//! A handler authorizes the caller for the namespace (`call.namespace`, or `call.workflow`, which also checks the ids
//! and returns the workflow's name). It then checks the request, fills in defaults, and sends a `WorkflowCall` to the
//! workflow's shard, which does the work.

use super::call::{Encoded, TemporalCall, ensure_id};
use crate::calls::WorkflowCall;
use crate::engine::{start_failed, update_failed};
use crate::tuning::{QUERY_TIMEOUT, WORKFLOW_LONG_POLL};
use kvorum_temporal_workflow::api::details::PermissionDeniedFailure;
use kvorum_temporal_workflow::api::enums::{
    EventType, UpdateWorkflowExecutionLifecycleStage as Stage,
};
use kvorum_temporal_workflow::api::service::{
    self as rpc, execute_multi_operation_request::operation::Operation,
};
use kvorum_temporal_workflow::api::{execution, update};
use kvorum_temporal_workflow::machine::run_id_in;
use kvorum_temporal_workflow::nexus::{callback::check_callbacks, links::request_link};
use kvorum_temporal_workflow::time::duration_ms;
use kvorum_temporal_workflow::{ApiCode, ApiError, ApiResult, ObjectName, Proto, checks, require};

/// Authorizes and checks a start, fills in its defaults, and returns the name of the workflow.
pub(super) async fn check_start(
    call: &TemporalCall,
    request: &mut rpc::StartWorkflowExecutionRequest,
) -> ApiResult<ObjectName> {
    let namespace = call.namespace(&request.namespace).await?;
    checks::start(request)?;
    ensure_id("RequestId", &mut request.request_id)?;
    call.router
        .check_attributes(&namespace, &mut request.search_attributes)
        .await?;
    Ok(ObjectName::new(&request.namespace, &request.workflow_id))
}

pub async fn start(
    call: &TemporalCall,
    mut request: rpc::StartWorkflowExecutionRequest,
) -> ApiResult<Encoded> {
    let name = check_start(call, &mut request).await?;
    // `None`: no signal accompanies this start.
    call.send(&name, WorkflowCall::Start(Proto(request), None))
        .await
}

pub async fn signal(
    call: &TemporalCall,
    mut request: rpc::SignalWorkflowExecutionRequest,
) -> ApiResult<rpc::SignalWorkflowExecutionResponse> {
    let name = call
        .workflow(&request.namespace, &request.workflow_execution)
        .await?;
    checks::signal(&request)?;
    ensure_id("RequestId", &mut request.request_id)?;
    let request_id = request.request_id.clone();
    let run_id: String = call
        .send(&name, WorkflowCall::Signal(Proto(request)))
        .await?;
    let link = request_link(
        &name,
        &run_id,
        &request_id,
        EventType::WorkflowExecutionSignaled,
    );
    Ok(rpc::SignalWorkflowExecutionResponse { link: Some(link) })
}

pub async fn signal_with_start(
    call: &TemporalCall,
    mut request: rpc::SignalWithStartWorkflowExecutionRequest,
) -> ApiResult<rpc::SignalWithStartWorkflowExecutionResponse> {
    call.namespace(&request.namespace).await?;
    ensure_id("RequestId", &mut request.request_id)?;
    let (mut start, signal) = checks::signal_with_start(request)?;
    check_start(call, &mut start).await?;
    call.router.signal_with_start(start, signal).await
}

pub async fn cancel(
    call: &TemporalCall,
    request: rpc::RequestCancelWorkflowExecutionRequest,
) -> ApiResult<()> {
    let name = call
        .workflow(&request.namespace, &request.workflow_execution)
        .await?;
    // The request has no callbacks, so this checks only its links.
    check_callbacks(&mut [], &request.links)?;
    call.send(&name, WorkflowCall::Cancel(Proto(request))).await
}

pub async fn terminate(
    call: &TemporalCall,
    mut request: rpc::TerminateWorkflowExecutionRequest,
) -> ApiResult<()> {
    let name = call
        .workflow(&request.namespace, &request.workflow_execution)
        .await?;
    checks::payloads(&request.details)?;
    check_callbacks(&mut [], &request.links)?;
    if request.reason.is_empty() {
        request.reason.push_str("terminated by user via frontend");
    }
    if request.identity.is_empty() {
        request.identity.push_str("frontend-service");
    }
    call.send(&name, WorkflowCall::Terminate(Proto(request)))
        .await
}

/// The requests to pause and to unpause a workflow have the same encoding.
pub async fn set_paused<const IS_PAUSED: bool>(
    call: &TemporalCall,
    mut request: rpc::PauseWorkflowExecutionRequest,
) -> ApiResult<()> {
    let name = call
        .workflow(
            &request.namespace,
            &execution(&request.workflow_id, &request.run_id),
        )
        .await?;
    checks::length("Identity", &request.identity)?;
    checks::length("Reason", &request.reason)?;
    ensure_id("RequestId", &mut request.request_id)?;
    call.send(&name, WorkflowCall::SetPaused(IS_PAUSED, Proto(request)))
        .await
}

pub async fn reset(
    call: &TemporalCall,
    request: rpc::ResetWorkflowExecutionRequest,
) -> ApiResult<rpc::ResetWorkflowExecutionResponse> {
    let name = call
        .workflow(&request.namespace, &request.workflow_execution)
        .await?;
    checks::id("RequestId", &request.request_id)?;
    Ok(rpc::ResetWorkflowExecutionResponse {
        run_id: call
            .send(&name, WorkflowCall::Reset(Proto(request)))
            .await?,
    })
}

pub async fn delete(
    call: &TemporalCall,
    request: rpc::DeleteWorkflowExecutionRequest,
) -> ApiResult<()> {
    let name = call
        .workflow(&request.namespace, &request.workflow_execution)
        .await?;
    call.send(
        &name,
        WorkflowCall::Delete(run_id_in(&request.workflow_execution).to_owned()),
    )
    .await
}

pub async fn describe(
    call: &TemporalCall,
    request: rpc::DescribeWorkflowExecutionRequest,
) -> ApiResult<Encoded> {
    let name = call
        .workflow(&request.namespace, &request.execution)
        .await?;
    call.send(
        &name,
        WorkflowCall::Describe(run_id_in(&request.execution).to_owned()),
    )
    .await
}

pub async fn history(
    call: &TemporalCall,
    request: rpc::GetWorkflowExecutionHistoryRequest,
) -> ApiResult<Encoded> {
    let name = call
        .workflow(&request.namespace, &request.execution)
        .await?;
    call.send(
        &name,
        WorkflowCall::History(Proto(request), call.wait_ms(WORKFLOW_LONG_POLL)),
    )
    .await
}

pub async fn reverse_history(
    call: &TemporalCall,
    request: rpc::GetWorkflowExecutionHistoryReverseRequest,
) -> ApiResult<Encoded> {
    let name = call
        .workflow(&request.namespace, &request.execution)
        .await?;
    call.send(&name, WorkflowCall::ReverseHistory(Proto(request)))
        .await
}

pub async fn query(call: &TemporalCall, request: rpc::QueryWorkflowRequest) -> ApiResult<Encoded> {
    let name = call
        .workflow(&request.namespace, &request.execution)
        .await?;
    let query = request
        .query
        .as_ref()
        .ok_or_else(|| ApiError::invalid("WorkflowQuery is not set on request."))?;
    checks::id("QueryType", &query.query_type)?;
    checks::payloads(&query.query_args)?;
    call.send(
        &name,
        WorkflowCall::Query(Proto(request), call.wait_ms(QUERY_TIMEOUT)),
    )
    .await
}

fn check_update(request: &mut rpc::UpdateWorkflowExecutionRequest) -> ApiResult<()> {
    let update = request
        .request
        .as_mut()
        .ok_or_else(|| ApiError::invalid("Update meta is not set on request."))?;
    let meta = update
        .meta
        .as_mut()
        .ok_or_else(|| ApiError::invalid("Update meta is not set on request."))?;
    ensure_id("UpdateId", &mut meta.update_id)?;
    let input = update
        .input
        .as_ref()
        .ok_or_else(|| ApiError::invalid("Update input is not set on request."))?;
    checks::id("Update name", &input.name)?;
    checks::payloads(&input.args)?;
    checks::length("RequestId", &update.request_id)?;
    check_callbacks(&mut update.completion_callbacks, &update.links)?;
    let policy = request.wait_policy.get_or_insert_default();
    match policy.lifecycle_stage() {
        Stage::Unspecified => policy.set_lifecycle_stage(Stage::Completed),
        Stage::Admitted => {
            let message = "UpdateWorkflowExecution issued asynchronously and waiting on update admitted is not supported.";
            return Err(ApiError::new(ApiCode::PermissionDenied, message)
                .with_detail(&PermissionDeniedFailure::default()));
        }
        Stage::Accepted | Stage::Completed => {}
    }
    Ok(())
}

pub async fn update(
    call: &TemporalCall,
    mut request: rpc::UpdateWorkflowExecutionRequest,
) -> ApiResult<Encoded> {
    let name = call
        .workflow(&request.namespace, &request.workflow_execution)
        .await?;
    check_update(&mut request)?;
    call.send(
        &name,
        WorkflowCall::Update(Proto(request), update_wait_ms(call)),
    )
    .await
}

/// Returns how long the shard may wait for an update to reach the requested stage.
///
/// `wait_ms` normally ends 1 s before the caller's deadline, and the caller then repeats the call. With 2 s more, the
/// wait outlasts any deadline below `WORKFLOW_LONG_POLL`. As in Temporal, the caller then times out instead of retrying forever.
fn update_wait_ms(call: &TemporalCall) -> u64 {
    (call.wait_ms(WORKFLOW_LONG_POLL) + 2_000).min(WORKFLOW_LONG_POLL.as_millis() as u64)
}

pub async fn poll_update(
    call: &TemporalCall,
    request: rpc::PollWorkflowExecutionUpdateRequest,
) -> ApiResult<rpc::PollWorkflowExecutionUpdateResponse> {
    let update::UpdateRef {
        workflow_execution,
        update_id,
    } = request.update_ref.unwrap_or_default();
    let name = call
        .workflow(&request.namespace, &workflow_execution)
        .await?;
    let update = update::Request {
        meta: Some(update::Meta {
            update_id,
            identity: request.identity,
        }),
        ..Default::default()
    };
    let poll = rpc::UpdateWorkflowExecutionRequest {
        workflow_execution,
        wait_policy: request.wait_policy,
        request: Some(update),
        ..Default::default()
    };

    // An update without an input only waits.
    let wait = WorkflowCall::Update(Proto(poll), update_wait_ms(call));
    let Proto(response): Proto<rpc::UpdateWorkflowExecutionResponse> =
        call.send(&name, wait).await?;
    Ok(rpc::PollWorkflowExecutionUpdateResponse {
        update_ref: response.update_ref,
        outcome: response.outcome,
        stage: response.stage,
        ..Default::default()
    })
}

pub async fn update_with_start(
    call: &TemporalCall,
    request: rpc::ExecuteMultiOperationRequest,
) -> ApiResult<Encoded> {
    call.namespace(&request.namespace).await?;
    let (mut start, mut update) = start_and_update(request.operations)
        .ok_or_else(|| ApiError::invalid("Operations have to be exactly [Start, Update]."))?;

    // An error names the operation that has caused it.
    start.namespace = request.namespace;
    let name = check_start_with_update(call, &mut start)
        .await
        .map_err(start_failed)?;
    check_update_with_start(&name, &mut update).map_err(update_failed)?;

    let both = WorkflowCall::UpdateWithStart(Proto(start), Proto(update), update_wait_ms(call));
    call.send(&name, both).await
}

/// Returns `None` unless the operations are a start and an update, in this order.
fn start_and_update(
    operations: Vec<rpc::execute_multi_operation_request::Operation>,
) -> Option<(
    rpc::StartWorkflowExecutionRequest,
    rpc::UpdateWorkflowExecutionRequest,
)> {
    let [first, second] = <[_; 2]>::try_from(operations).ok()?;
    match (first.operation?, second.operation?) {
        (Operation::StartWorkflow(start), Operation::UpdateWorkflow(update)) => {
            Some((start, update))
        }
        _ => None,
    }
}

/// Like [`check_start`], for the start of an update with start.
async fn check_start_with_update(
    call: &TemporalCall,
    start: &mut rpc::StartWorkflowExecutionRequest,
) -> ApiResult<ObjectName> {
    require!(
        start.cron_schedule.is_empty(),
        "CronSchedule is not allowed."
    )?;
    require!(
        !start.request_eager_execution,
        "RequestEagerExecution is not supported."
    )?;
    require!(
        duration_ms(&start.workflow_start_delay) == 0,
        "WorkflowStartDelay is not supported."
    )?;
    check_start(call, start).await
}

/// Like [`check_update`], for an update that is sent together with the start of the workflow `name`.
fn check_update_with_start(
    name: &ObjectName,
    update: &mut rpc::UpdateWorkflowExecutionRequest,
) -> ApiResult<()> {
    require!(
        update.workflow_execution == execution(&name.id, ""),
        "WorkflowId is not consistent with previous operation(s)."
    )?;
    require!(
        update.first_execution_run_id.is_empty(),
        "FirstExecutionRunId is not allowed."
    )?;
    check_update(update)
}
