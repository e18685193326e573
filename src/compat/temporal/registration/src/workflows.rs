//! The console's handlers that search, show, cancel and terminate workflows, with calls of Temporal's API.

use prost::Message;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::workflow_events::{event_json, failure_text, readable};
use kvorum_access::{AccessLevel, GrantScope};
use kvorum_registration::console::ApiRequest;
use kvorum_registration::console::text::{non_empty, non_zero};
use kvorum_temporal_server::TemporalApi;
use kvorum_temporal_workflow::api::enums::WorkflowExecutionStatus;
use kvorum_temporal_workflow::api::workflow::{PendingActivityInfo, WorkflowExecutionInfo};
use kvorum_temporal_workflow::api::{execution, service};
use kvorum_temporal_workflow::namespace::DEFAULT_NAMESPACE;
use kvorum_temporal_workflow::time::unix_ms;
use kvorum_temporal_workflow::{ApiCode, ApiError};
use kvorum_types::{Error, ErrorKind, Result};

const PAGE_EVENTS: i32 = 500;
const MAX_NAMESPACES: i32 = 100;
/// The search attribute of a run whose last five workflow tasks have failed or timed out.
const REPORTED_PROBLEMS: &str = "TemporalReportedProblems";

/// Calls the method `name` of Temporal's API as the user of the request.
async fn call<R: Message + Default>(
    request: &ApiRequest,
    name: &str,
    message: impl Message,
) -> Result<R, ApiError> {
    let api = request
        .shared
        .get_or_create(|| TemporalApi::new(request.caller.node.clone()));
    let reply = api
        .call_encoded(request.caller.clone(), name, &message.encode_to_vec())
        .await?;
    R::decode(reply).map_err(|error| {
        Error::corrupt(format!("can't decode the reply of {name}: {error}")).into()
    })
}

/// Converts an error of Temporal's API. A temporary error gets the kind `temporary`: `Unavailable` for a read, which can be
/// retried, and `Undetermined` for a change, which may have taken effect.
fn to_error(error: ApiError, temporary: ErrorKind) -> Error {
    let kind = match error.code {
        ApiCode::PermissionDenied | ApiCode::Unauthenticated => ErrorKind::Denied,
        _ if error.is_temporary() => temporary,
        _ => ErrorKind::Invalid,
    };
    Error::new(kind, error.message)
}

/// Calls a method that changes nothing, so that it can be retried after a temporary error.
async fn read<R: Message + Default>(
    request: &ApiRequest,
    name: &str,
    message: impl Message,
) -> Result<R> {
    call(request, name, message)
        .await
        .map_err(|error| to_error(error, ErrorKind::Unavailable))
}

fn page_json(token: &[u8]) -> Option<String> {
    (!token.is_empty()).then(|| hex::encode(token))
}

fn summary_json(info: &WorkflowExecutionInfo) -> Value {
    let run = info.execution.clone().unwrap_or_default();
    let parent = info.parent_execution.as_ref();
    let attributes = info.search_attributes.as_ref();
    let has_problems =
        attributes.is_some_and(|all| all.indexed_fields.contains_key(REPORTED_PROBLEMS));
    json!({
        "id": run.workflow_id,
        "run": run.run_id,
        "type": info.r#type.as_ref().map_or("", |kind| &kind.name),
        "status": readable(info.status().as_str_name(), "WORKFLOW_EXECUTION_STATUS_"),
        "is_failing": has_problems && info.status() == WorkflowExecutionStatus::Running,
        "task_queue": info.task_queue,
        "started_unix_ms": unix_ms(&info.start_time),
        "closed_unix_ms": non_zero(unix_ms(&info.close_time)),
        "parent": parent.map(|parent| json!({ "id": parent.workflow_id, "run": parent.run_id })),
    })
}

pub async fn list(request: &ApiRequest) -> Result<Value> {
    let all = service::ListNamespacesRequest {
        page_size: MAX_NAMESPACES,
        ..Default::default()
    };
    let reply: service::ListNamespacesResponse = read(request, "ListNamespaces", all).await?;
    let names: Vec<String> = reply
        .namespaces
        .into_iter()
        .filter_map(|namespace| Some(namespace.namespace_info?.name))
        .collect();

    // Without a namespace in the request, show the default one, or else the first that the caller may read.
    let preferred = names
        .iter()
        .find(|name| *name == DEFAULT_NAMESPACE)
        .or(names.first());
    let namespace = non_empty(request.text("namespace"))
        .or(preferred.map(String::as_str))
        .unwrap_or(DEFAULT_NAMESPACE);

    let list = service::ListWorkflowExecutionsRequest {
        namespace: namespace.to_owned(),
        page_size: request.number("limit", 1..=200, 50)? as i32,
        next_page_token: request.page_token()?,
        query: request.text("query").to_owned(),
    };
    let page: service::ListWorkflowExecutionsResponse =
        read(request, "ListWorkflowExecutions", list).await?;
    Ok(json!({
        "namespace": namespace,
        "namespaces": names,
        "workflows": page.executions.iter().map(summary_json).collect::<Value>(),
        "next_page": page_json(&page.next_page_token),
    }))
}

fn pending_json(activity: &PendingActivityInfo) -> Value {
    json!({
        "id": activity.activity_id,
        "state": readable(activity.state().as_str_name(), "PENDING_ACTIVITY_STATE_"),
        "attempt": activity.attempt,
        "error": activity.last_failure.as_ref().map(failure_text),
    })
}

pub async fn get(request: &ApiRequest) -> Result<Value> {
    let namespace = request.text("namespace");
    let describe = service::DescribeWorkflowExecutionRequest {
        namespace: namespace.to_owned(),
        execution: execution(request.text("id"), request.text("run")),
    };
    let described: service::DescribeWorkflowExecutionResponse =
        read(request, "DescribeWorkflowExecution", describe).await?;
    let info = described.workflow_execution_info.unwrap_or_default();

    // The browser polls this endpoint, and passes the `event_count` of the previous reply as `known_events`. Read the
    // history only if it has grown since then. Otherwise, the reply has no events.
    let mut page = service::GetWorkflowExecutionHistoryResponse::default();
    if request.number("known_events", 0..=u64::MAX, 0)? < info.history_length.unsigned_abs() {
        let history = service::GetWorkflowExecutionHistoryRequest {
            namespace: namespace.to_owned(),
            execution: info.execution.clone(),
            maximum_page_size: PAGE_EVENTS,
            next_page_token: request.page_token()?,
            ..Default::default()
        };
        page = read(request, "GetWorkflowExecutionHistory", history).await?;
    }

    let is_open = matches!(
        info.status(),
        WorkflowExecutionStatus::Running | WorkflowExecutionStatus::Paused
    );
    let permissions = &request.caller.user.permissions;
    let can_end =
        is_open && permissions.allows(AccessLevel::Write, GrantScope::Namespace, namespace);
    let task_attempt = match &described.pending_workflow_task {
        Some(task) if is_open => Some(task.attempt),
        _ => None,
    };
    Ok(json!({
        "workflow": summary_json(&info),
        "now_unix_ms": kvorum_member::measurements::now_unix_ms(),
        "pending_activities": described.pending_activities.iter().map(pending_json).collect::<Value>(),
        "task_attempt": task_attempt,
        "event_count": info.history_length,
        "events": page.history.iter().flat_map(|history| &history.events).map(event_json).collect::<Value>(),
        "next_page": page_json(&page.next_page_token),
        "actions": if can_end { vec!["cancel", "terminate"] } else { Vec::new() },
    }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WorkflowActionBody {
    namespace: String,
    id: String,
    #[serde(default)]
    run: String,
    action: String,
    #[serde(default)]
    reason: String,
}

pub async fn control(request: &ApiRequest) -> Result<Value> {
    let WorkflowActionBody {
        namespace,
        id,
        run,
        action,
        reason,
    } = request.json()?;
    let target = format!("{action} {namespace} {id}");
    let workflow_execution = execution(&id, &run);
    let identity = match request.user() {
        Some(user) => format!("{user} (console)"),
        None => "console".to_owned(),
    };

    let send = async {
        let sent = match action.as_str() {
            "cancel" => {
                let cancel = service::RequestCancelWorkflowExecutionRequest {
                    namespace,
                    workflow_execution,
                    identity,
                    reason,
                    ..Default::default()
                };
                call(request, "RequestCancelWorkflowExecution", cancel).await
            }
            "terminate" => {
                let terminate = service::TerminateWorkflowExecutionRequest {
                    namespace,
                    workflow_execution,
                    identity,
                    reason,
                    ..Default::default()
                };
                call(request, "TerminateWorkflowExecution", terminate).await
            }
            _ => Err(ApiError::invalid(format!(
                "unknown action {action:?}; expected one of: cancel, terminate"
            ))),
        };
        sent.map(|()| json!({}))
            .map_err(|error| to_error(error, ErrorKind::Undetermined))
    };
    request
        .audited(
            GrantScope::Namespace,
            ("console.workflow", &target),
            Box::pin(send),
        )
        .await
}
