//! The calls with which workers poll for tasks and report their results.

use std::time::Duration;

use tokio::time::Instant;

use super::call::{Encoded, TemporalCall};
use super::deployments::join_version;
use super::nexus::tasks::resolve_endpoints;
use super::worker_list::record_attached;
use crate::calls::{DispatchedTask, QueueKind, QueueName, ShardCall, TaskPoll, WorkflowCall};
use crate::tuning::{MIN_POLL_DEADLINE, WORKER_LONG_POLL};
use kvorum_temporal_workflow::api::command::command::Attributes as Command;
use kvorum_temporal_workflow::api::common::{Payloads, WorkerVersionCapabilities};
use kvorum_temporal_workflow::api::deployment::WorkerDeploymentOptions;
use kvorum_temporal_workflow::api::enums::{QueryResultType, TaskQueueKind};
use kvorum_temporal_workflow::api::failure::Failure;
use kvorum_temporal_workflow::api::queue::TaskQueue;
use kvorum_temporal_workflow::api::service as rpc;
use kvorum_temporal_workflow::deployment::WorkerVersion;
use kvorum_temporal_workflow::machine::{
    ActivityReport, ActivityStatus, CommandRejection, run_id_in,
};
use kvorum_temporal_workflow::token::{self, TokenTask, WorkerToken};
use kvorum_temporal_workflow::{ApiError, ApiResult, Proto, checks, require};

/// The fields that the polls for all kinds of tasks have in common.
struct PollRequest {
    namespace: String,
    kind: QueueKind,
    queue: Option<TaskQueue>,
    identity: String,
    /// `None` for a worker without versioning.
    version: Option<WorkerVersion>,
    /// The limit that the worker sets for the whole queue.
    rate_per_s: Option<f64>,
}

/// Waits for a task. Returns `None` at the time limit.
async fn poll(call: &TemporalCall, request: PollRequest) -> ApiResult<Option<DispatchedTask>> {
    let PollRequest {
        namespace,
        kind,
        queue,
        identity,
        version,
        rate_per_s,
    } = request;
    call.namespace(&namespace).await?;
    if let Some(deadline) = call.admitted.head.deadline
        && deadline < Instant::now() + MIN_POLL_DEADLINE
    {
        return Err(ApiError::precondition("Context timeout is too short."));
    }
    checks::length("Identity", &identity)?;

    // A worker with a version polls the internal queue of this version.
    let mut queue = QueueName {
        namespace,
        kind,
        name: checks::queue(&queue)?.to_owned(),
    };
    if let Some(version) = &version {
        Box::pin(join_version(call, &mut queue, version, &identity)).await?;
    }

    let until = Instant::now() + Duration::from_millis(call.wait_ms(WORKER_LONG_POLL));
    let poll = TaskPoll {
        id: kvorum_platform::random(),
        queue,
        identities: vec![identity],
        wait_ms: 0,
        rate_per_s,
    };
    call.api.matcher.poll(&call.router, poll, until).await
}

/// Rejects workers that rely on an older kind of versioning. They would otherwise receive the tasks of other versions.
fn worker_version(
    capabilities: &Option<WorkerVersionCapabilities>,
    deployment: &Option<WorkerDeploymentOptions>,
) -> ApiResult<Option<WorkerVersion>> {
    let version = WorkerVersion::of_worker(deployment)?;
    let uses_older_versioning = capabilities
        .as_ref()
        .is_some_and(|capabilities| capabilities.use_versioning);
    if version.is_none() && uses_older_versioning {
        return Err(ApiError::older_versioning());
    }
    Ok(version)
}

#[expect(
    deprecated,
    reason = "workers with a build id still send `worker_version_capabilities`"
)]
pub async fn poll_workflow_task(
    call: &TemporalCall,
    request: rpc::PollWorkflowTaskQueueRequest,
) -> ApiResult<rpc::PollWorkflowTaskQueueResponse> {
    let version = worker_version(
        &request.worker_version_capabilities,
        &request.deployment_options,
    )?;
    let is_sticky = request
        .task_queue
        .as_ref()
        .is_some_and(|queue| queue.kind() == TaskQueueKind::Sticky);
    let kind = if is_sticky {
        QueueKind::Sticky
    } else {
        QueueKind::Workflow
    };
    let request = PollRequest {
        namespace: request.namespace,
        kind,
        queue: request.task_queue,
        identity: request.identity,
        version,
        rate_per_s: None,
    };
    match poll(call, request).await? {
        Some(DispatchedTask::Workflow(task)) => Ok(task.0),
        _ => Ok(Default::default()),
    }
}

#[expect(
    deprecated,
    reason = "workers with a build id still send `worker_version_capabilities`"
)]
pub async fn poll_activity_task(
    call: &TemporalCall,
    request: rpc::PollActivityTaskQueueRequest,
) -> ApiResult<rpc::PollActivityTaskQueueResponse> {
    let version = worker_version(
        &request.worker_version_capabilities,
        &request.deployment_options,
    )?;
    let rate_per_s = request
        .task_queue_metadata
        .and_then(|metadata| metadata.max_tasks_per_second)
        .filter(|rate| rate.is_finite() && *rate >= 0.0);
    let request = PollRequest {
        namespace: request.namespace,
        kind: QueueKind::Activity,
        queue: request.task_queue,
        identity: request.identity,
        version,
        rate_per_s,
    };
    match poll(call, request).await? {
        Some(DispatchedTask::Activity(task)) => Ok(task.0),
        _ => Ok(Default::default()),
    }
}

#[expect(
    deprecated,
    reason = "workers with a build id still send `worker_version_capabilities`"
)]
pub async fn poll_nexus_task(
    call: &TemporalCall,
    request: rpc::PollNexusTaskQueueRequest,
) -> ApiResult<rpc::PollNexusTaskQueueResponse> {
    let namespace = call.namespace(&request.namespace).await?;
    record_attached(call, &namespace, request.worker_heartbeat).await;
    let version = worker_version(
        &request.worker_version_capabilities,
        &request.deployment_options,
    )?;
    let request = PollRequest {
        namespace: request.namespace,
        kind: QueueKind::Nexus,
        queue: request.task_queue,
        identity: request.identity,
        version,
        rate_per_s: None,
    };
    match poll(call, request).await? {
        Some(DispatchedTask::Nexus(task)) => Ok(task.0),
        _ => Ok(Default::default()),
    }
}

pub async fn complete_task(
    call: &TemporalCall,
    mut request: rpc::RespondWorkflowTaskCompletedRequest,
) -> ApiResult<Encoded> {
    let (token, namespace) = call.token(&request.namespace, &request.task_token).await?;
    checks::length("Identity", &request.identity)?;
    WorkerVersion::of_worker(&request.deployment_options)?;
    if request.intermediate_page || request.page_number > 0 {
        return Err(ApiError::unimplemented(
            "the completion of a workflow task in several pages",
        ));
    }

    resolve_endpoints(call, &mut request.commands).await?;

    // An invalid search attribute doesn't fail this call. The workflow's shard records it as a failure of the task.
    let mut rejection = None;
    for command in &mut request.commands {
        let Some(command) = &mut command.attributes else {
            continue;
        };
        let attributes = match command {
            Command::UpsertWorkflowSearchAttributesCommandAttributes(attributes) => {
                &mut attributes.search_attributes
            }
            Command::StartChildWorkflowExecutionCommandAttributes(attributes) => {
                &mut attributes.search_attributes
            }
            Command::ContinueAsNewWorkflowExecutionCommandAttributes(attributes) => {
                &mut attributes.search_attributes
            }
            _ => continue,
        };
        match call.router.check_attributes(&namespace, attributes).await {
            Err(error) if !error.is_temporary() => {
                rejection = Some(CommandRejection(error.message));
                break;
            }
            checked => checked?,
        }
    }

    let name = token.workflow.clone();
    call.send(
        &name,
        WorkflowCall::CompleteTask(token, Proto(request), rejection),
    )
    .await
}

pub async fn fail_task(
    call: &TemporalCall,
    request: rpc::RespondWorkflowTaskFailedRequest,
) -> ApiResult<()> {
    let (token, _) = call.token(&request.namespace, &request.task_token).await?;
    checks::length("Identity", &request.identity)?;
    call.send(
        &token.workflow.clone(),
        WorkflowCall::FailTask(token, Proto(request)),
    )
    .await
}

pub async fn answer_query(
    call: &TemporalCall,
    mut request: rpc::RespondQueryTaskCompletedRequest,
) -> ApiResult<()> {
    let (token, _) = call.token(&request.namespace, &request.task_token).await?;
    let TokenTask::Query(id) = token.task else {
        return Err(token::malformed());
    };

    // A result that is too large makes the query fail, so that its caller doesn't keep waiting.
    if let Err(error) = checks::payloads(&request.query_result) {
        request.set_completed_type(QueryResultType::Failed);
        request.query_result = None;
        request.error_message = error.message;
    }
    call.send(
        &token.workflow,
        WorkflowCall::AnswerQuery(id, Proto(request)),
    )
    .await
}

/// Sends a worker's report about an activity to the shard of its workflow.
async fn report(
    call: &TemporalCall,
    token: WorkerToken,
    identity: String,
    report: ApiResult<ActivityReport>,
) -> ApiResult<ActivityStatus> {
    checks::length("Identity", &identity)?;
    call.send(
        &token.workflow.clone(),
        WorkflowCall::ReportActivity(token, identity, report?),
    )
    .await
}

fn failure_report(
    failure: Option<Failure>,
    details: Option<Payloads>,
) -> ApiResult<ActivityReport> {
    use kvorum_temporal_workflow::api::failure::failure::FailureInfo::ApplicationFailureInfo;
    let is_valid = failure
        .as_ref()
        .is_none_or(|failure| matches!(failure.failure_info, Some(ApplicationFailureInfo(_))));
    require!(is_valid, "Failure must have ApplicationFailureInfo.")?;
    Ok(ActivityReport::Failed(
        Box::new(Proto(failure.unwrap_or_default())),
        details.map(Proto),
    ))
}

/// Defines the two handlers of a report about an activity: one takes a task token, and the other takes ids. The closure
/// builds the report. Each `field: flag` after it copies a flag of the activity's status to the response.
macro_rules! activity_handlers {
    (
        $by_token:ident($token_request:ident) -> $token_response:ident,
        $by_id:ident($id_request:ident) -> $id_response:ident,
        |$request:ident| $report:expr $(, $field:ident: $flag:ident)*
    ) => {
        #[allow(clippy::needless_update, reason = "only some responses have further fields")]
        pub async fn $by_token(call: &TemporalCall, $request: rpc::$token_request) -> ApiResult<rpc::$token_response> {
            let (token, _) = call.token(&$request.namespace, &$request.task_token).await?;
            let _status = report(call, token, $request.identity, $report).await?;
            Ok(rpc::$token_response { $($field: _status.$flag,)* ..Default::default() })
        }

        #[allow(clippy::needless_update, reason = "only some responses have further fields")]
        pub async fn $by_id(call: &TemporalCall, $request: rpc::$id_request) -> ApiResult<rpc::$id_response> {
            let run_id = $request.run_id;
            let id = $request.activity_id;
            let workflow = call.activity(&$request.namespace, &$request.workflow_id, &run_id, &id).await?;
            let token = WorkerToken { workflow, run_id, task: TokenTask::ActivityId(id) };
            let _status = report(call, token, $request.identity, $report).await?;
            Ok(rpc::$id_response { $($field: _status.$flag,)* ..Default::default() })
        }
    };
}

activity_handlers! {
    heartbeat(RecordActivityTaskHeartbeatRequest) -> RecordActivityTaskHeartbeatResponse,
    heartbeat_by_id(RecordActivityTaskHeartbeatByIdRequest) -> RecordActivityTaskHeartbeatByIdResponse,
    |request| Ok(ActivityReport::Heartbeat(request.details.map(Proto))),
    cancel_requested: is_cancel_requested, activity_paused: is_paused, activity_reset: is_reset
}

activity_handlers! {
    complete_activity(RespondActivityTaskCompletedRequest) -> RespondActivityTaskCompletedResponse,
    complete_activity_by_id(RespondActivityTaskCompletedByIdRequest) -> RespondActivityTaskCompletedByIdResponse,
    |request| Ok(ActivityReport::Completed(request.result.map(Proto)))
}

activity_handlers! {
    fail_activity(RespondActivityTaskFailedRequest) -> RespondActivityTaskFailedResponse,
    fail_activity_by_id(RespondActivityTaskFailedByIdRequest) -> RespondActivityTaskFailedByIdResponse,
    |request| failure_report(request.failure, request.last_heartbeat_details)
}

activity_handlers! {
    cancel_activity(RespondActivityTaskCanceledRequest) -> RespondActivityTaskCanceledResponse,
    cancel_activity_by_id(RespondActivityTaskCanceledByIdRequest) -> RespondActivityTaskCanceledByIdResponse,
    |request| Ok(ActivityReport::Canceled(request.details.map(Proto)))
}

pub async fn reset_sticky_queue(
    call: &TemporalCall,
    request: rpc::ResetStickyTaskQueueRequest,
) -> ApiResult<()> {
    let name = call
        .workflow(&request.namespace, &request.execution)
        .await?;
    call.send(
        &name,
        WorkflowCall::ForgetStickyQueue(run_id_in(&request.execution).to_owned()),
    )
    .await
}

/// Closes a stopping worker's sticky queue on all shards.
pub async fn shut_down(call: &TemporalCall, request: rpc::ShutdownWorkerRequest) -> ApiResult<()> {
    let namespace = call.namespace(&request.namespace).await?;
    let heartbeats = request.worker_heartbeat.into_iter().collect();
    record_attached(call, &namespace, heartbeats).await;
    let queue = QueueName {
        namespace: request.namespace,
        kind: QueueKind::Sticky,
        name: request.sticky_task_queue,
    };
    call.router
        .call_all::<()>(&ShardCall::CloseQueue(queue))
        .await
        .map(drop)
}
