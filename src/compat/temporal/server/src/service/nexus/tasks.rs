//! Resolves the endpoints in a caller's commands, and receives the answers of handlers.

use std::collections::HashMap;

use crate::calls::{NexusCall, WorkflowCall};
use crate::service::call::TemporalCall;
use kvorum_temporal_workflow::api::command::{Command, command::Attributes};
use kvorum_temporal_workflow::api::service as rpc;
use kvorum_temporal_workflow::namespace::check_namespace_name;
use kvorum_temporal_workflow::nexus::endpoint::SYSTEM_ENDPOINT;
use kvorum_temporal_workflow::nexus::operation::ENDPOINT_ID_HEADER;
use kvorum_temporal_workflow::token::{self, WorkerToken};
use kvorum_temporal_workflow::{ApiResult, Proto};

/// Adds the id of its endpoint to each command that schedules an operation. A command without an id fails its task.
pub async fn resolve_endpoints(call: &TemporalCall, commands: &mut [Command]) -> ApiResult<()> {
    let mut ids: HashMap<String, String> = HashMap::new();
    for command in commands {
        let Some(Attributes::ScheduleNexusOperationCommandAttributes(operation)) =
            &mut command.attributes
        else {
            continue;
        };
        operation.nexus_header.remove(ENDPOINT_ID_HEADER);
        let name = &operation.endpoint;
        if name == SYSTEM_ENDPOINT {
            continue;
        }

        // Each endpoint is looked up once. After an unknown one, the later commands don't matter.
        let id = match ids.get(name) {
            Some(id) => id.clone(),
            None => match call.router.find_endpoint("", name).await? {
                Some(endpoint) => endpoint.id,
                None => break,
            },
        };
        ids.insert(name.clone(), id.clone());
        operation
            .nexus_header
            .insert(ENDPOINT_ID_HEADER.to_owned(), id);
    }
    Ok(())
}

/// Authorizes the call for the handler's namespace. The token names the caller, which may be in another namespace.
/// The caller's state machine checks that it has sent the task to `namespace`.
async fn handler_token(
    call: &TemporalCall,
    namespace: &str,
    token: &[u8],
) -> ApiResult<WorkerToken> {
    call.namespace(namespace).await?;
    let token = WorkerToken::decode(token, "")?;
    check_namespace_name(&token.workflow.namespace).map_err(|_| token::malformed())?;
    Ok(token)
}

pub async fn complete(
    call: &TemporalCall,
    request: rpc::RespondNexusTaskCompletedRequest,
) -> ApiResult<()> {
    let token = handler_token(call, &request.namespace, &request.task_token).await?;
    let caller = token.workflow.clone();
    let response = Box::new(Proto(request.response.unwrap_or_default()));
    call.send(
        &caller,
        WorkflowCall::Nexus(NexusCall::Complete(token, request.namespace, response)),
    )
    .await
}

pub async fn fail(
    call: &TemporalCall,
    request: rpc::RespondNexusTaskFailedRequest,
) -> ApiResult<()> {
    let token = handler_token(call, &request.namespace, &request.task_token).await?;
    call.send(
        &token.workflow.clone(),
        WorkflowCall::Nexus(NexusCall::Fail(token, Box::new(Proto(request)))),
    )
    .await
}
