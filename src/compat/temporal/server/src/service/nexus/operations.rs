//! The calls about operations that a client starts without a workflow.

use serde::de::DeserializeOwned;

use crate::calls::{NexusCall, OperationWait, WorkflowCall};
use crate::service::call::{Encoded, TemporalCall, ensure_id};
use crate::service::listing;
use crate::tuning::NEXUS_LONG_POLL;
use kvorum_temporal_workflow::api::enums::NexusOperationWaitStage as Stage;
use kvorum_temporal_workflow::api::service::{
    self as rpc, describe_nexus_operation_execution_response::Outcome,
    poll_nexus_operation_execution_response::Outcome as PolledOutcome,
};
use kvorum_temporal_workflow::machine::listed_operation;
use kvorum_temporal_workflow::nexus::callback::check_callbacks;
use kvorum_temporal_workflow::nexus::operation::ENDPOINT_ID_HEADER;
use kvorum_temporal_workflow::{
    ApiCode, ApiError, ApiResult, ExecutionKind, ObjectName, Proto, checks, require,
};

const KIND: ExecutionKind = ExecutionKind::NexusOperation;

type DescribedOperation = Option<Proto<rpc::DescribeNexusOperationExecutionResponse>>;

/// Authorizes the call, and returns the name of the operation's run.
async fn operation(
    call: &TemporalCall,
    namespace: &str,
    id: &str,
    run_id: &str,
) -> ApiResult<ObjectName> {
    call.namespace(namespace).await?;
    require!(!id.is_empty(), "operation_id is required")?;
    checks::id("operation_id", id)?;
    checks::run_id(run_id)?;
    Ok(ObjectName::new(namespace, &KIND.stored_id(id)))
}

/// Sends a call, and replaces the errors that speak of workflows.
async fn send<R: DeserializeOwned>(
    call: &TemporalCall,
    name: &ObjectName,
    workflow_call: WorkflowCall,
) -> ApiResult<R> {
    call.send(name, workflow_call)
        .await
        .map_err(|error| match error.code {
            _ if error == ApiError::completed() => {
                ApiError::precondition("operation already completed")
            }
            ApiCode::NotFound => {
                ApiError::not_found(format!("operation not found for ID: {}", name.public_id()))
            }
            _ => error,
        })
}

pub async fn start(
    call: &TemporalCall,
    mut request: rpc::StartNexusOperationExecutionRequest,
) -> ApiResult<Encoded> {
    let name = operation(call, &request.namespace, &request.operation_id, "").await?;
    let namespace = call.namespace(&request.namespace).await?;
    require!(!request.endpoint.is_empty(), "endpoint is required")?;
    require!(!request.service.is_empty(), "service is required")?;
    require!(!request.operation.is_empty(), "operation is required")?;
    checks::length("endpoint", &request.endpoint)?;
    checks::length("identity", &request.identity)?;
    require!(
        !checks::is_oversized(request.input.as_ref()),
        "input exceeds size limit"
    )?;
    ensure_id("request_id", &mut request.request_id)?;
    // This checks only the links, because callbacks are not supported here.
    check_callbacks(&mut [], &request.links)?;
    if !request.completion_callbacks.is_empty() {
        return Err(ApiError::unimplemented(
            "completion callbacks of standalone Nexus operations",
        ));
    }

    call.router
        .check_attributes(&namespace, &mut request.search_attributes)
        .await?;

    // The state machine can't look up endpoints. So find this one by its name (the id is empty), and pass its id in a
    // header.
    let endpoint = call
        .router
        .find_endpoint("", &request.endpoint)
        .await?
        .ok_or_else(|| {
            ApiError::not_found(format!(
                "could not find Nexus endpoint by name: {}",
                request.endpoint
            ))
        })?;
    request
        .nexus_header
        .insert(ENDPOINT_ID_HEADER.to_owned(), endpoint.id);
    send(
        call,
        &name,
        WorkflowCall::Nexus(NexusCall::Start(Box::new(Proto(request)))),
    )
    .await
}

/// The token for a long poll is the number of the operation's transitions so far.
pub async fn describe(
    call: &TemporalCall,
    request: rpc::DescribeNexusOperationExecutionRequest,
) -> ApiResult<rpc::DescribeNexusOperationExecutionResponse> {
    let name = operation(
        call,
        &request.namespace,
        &request.operation_id,
        &request.run_id,
    )
    .await?;
    // Without a token, any number of transitions exceeds -1, so the call returns at once.
    let (seen, wait_ms) = if request.long_poll_token.is_empty() {
        (-1, 0)
    } else {
        require!(
            !request.run_id.is_empty(),
            "run_id is required when long_poll_token is provided"
        )?;
        let token = request
            .long_poll_token
            .try_into()
            .map_err(|_| ApiError::invalid("invalid long poll token"))?;
        (i64::from_be_bytes(token), call.wait_ms(NEXUS_LONG_POLL))
    };
    let describe =
        WorkflowCall::DescribeOperation(request.run_id, OperationWait::Change(seen), wait_ms);
    let Proto(mut description) = send::<DescribedOperation>(call, &name, describe)
        .await?
        .unwrap_or_default();

    if !request.include_input {
        description.input = None;
    }
    if !request.include_outcome {
        description.outcome = None;
    }
    let token = description
        .info
        .as_ref()
        .map(|info| info.state_transition_count.to_be_bytes().to_vec());
    Ok(rpc::DescribeNexusOperationExecutionResponse {
        long_poll_token: token.unwrap_or_default(),
        ..description
    })
}

pub async fn poll(
    call: &TemporalCall,
    request: rpc::PollNexusOperationExecutionRequest,
) -> ApiResult<rpc::PollNexusOperationExecutionResponse> {
    let name = operation(
        call,
        &request.namespace,
        &request.operation_id,
        &request.run_id,
    )
    .await?;
    let wait = if request.wait_stage() == Stage::Started {
        OperationWait::Start
    } else {
        OperationWait::Close
    };
    let describe =
        WorkflowCall::DescribeOperation(request.run_id, wait, call.wait_ms(NEXUS_LONG_POLL));
    let Some(Proto(description)) = send::<DescribedOperation>(call, &name, describe).await? else {
        return Ok(Default::default());
    };

    Ok(rpc::PollNexusOperationExecutionResponse {
        run_id: description.run_id,
        wait_stage: if description.outcome.is_some() {
            Stage::Closed
        } else {
            Stage::Started
        }
        .into(),
        operation_token: description.info.unwrap_or_default().operation_token,
        outcome: description.outcome.map(|outcome| match outcome {
            Outcome::Result(result) => PolledOutcome::Result(result),
            Outcome::Failure(failure) => PolledOutcome::Failure(failure),
        }),
        ..Default::default()
    })
}

pub async fn cancel(
    call: &TemporalCall,
    mut request: rpc::RequestCancelNexusOperationExecutionRequest,
) -> ApiResult<()> {
    let name = operation(
        call,
        &request.namespace,
        &request.operation_id,
        &request.run_id,
    )
    .await?;
    ensure_id("request_id", &mut request.request_id)?;
    checks::length("reason", &request.reason)?;
    send(
        call,
        &name,
        WorkflowCall::Nexus(NexusCall::Cancel(Proto(request))),
    )
    .await
}

pub async fn terminate(
    call: &TemporalCall,
    mut request: rpc::TerminateNexusOperationExecutionRequest,
) -> ApiResult<()> {
    let name = operation(
        call,
        &request.namespace,
        &request.operation_id,
        &request.run_id,
    )
    .await?;
    ensure_id("request_id", &mut request.request_id)?;
    checks::length("reason", &request.reason)?;
    checks::length("identity", &request.identity)?;
    send(
        call,
        &name,
        WorkflowCall::Nexus(NexusCall::Terminate(Proto(request))),
    )
    .await
}

pub async fn delete(
    call: &TemporalCall,
    request: rpc::DeleteNexusOperationExecutionRequest,
) -> ApiResult<()> {
    let name = operation(
        call,
        &request.namespace,
        &request.operation_id,
        &request.run_id,
    )
    .await?;
    send(call, &name, WorkflowCall::Delete(request.run_id)).await
}

pub async fn list(
    call: &TemporalCall,
    request: rpc::ListNexusOperationExecutionsRequest,
) -> ApiResult<rpc::ListNexusOperationExecutionsResponse> {
    let token = request.next_page_token;
    let size = request.page_size;
    let page = listing::page(call, KIND, &request.namespace, &request.query, token, size).await?;
    let operations = page.executions.into_iter().map(listed_operation).collect();
    Ok(rpc::ListNexusOperationExecutionsResponse {
        operations,
        next_page_token: page.next_page_token,
    })
}

/// The response has the same encoding as a count of workflows.
pub async fn count(
    call: &TemporalCall,
    request: rpc::CountNexusOperationExecutionsRequest,
) -> ApiResult<rpc::CountWorkflowExecutionsResponse> {
    listing::count_kind(call, KIND, &request.namespace, &request.query).await
}
