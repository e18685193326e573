//! The calls that manage worker deployments and versioning overrides, and the registration of polling workers.
//!
//! A *deployment* has several *versions* of the same workers, each named by a build id. New tasks go to its *current*
//! version, except for a percentage that goes to its *ramping* version. A run that is *pinned* stays on one version.
//! Each version has its own *internal queue* for each task queue that its workers poll.
//!
//! Deployments are stored in the namespace's record. That record doesn't know about pollers, backlogs or open runs, so
//! the handlers here look them up first, and then send the change. A *conflict token* lets a client make a change
//! conditional on the state that it has last seen.

#![expect(
    deprecated,
    reason = "SDKs still use the fields that contain a version as text"
)]

use prost::Message;

use super::call::{Encoded, TemporalCall, ensure_id};
use crate::calls::{NamespaceChange, QueueKind, QueueName, QueueReport, WorkflowCall};
use crate::listing::page_entries;
use crate::tuning::PROPAGATION_TIMEOUT;
use kvorum_temporal_workflow::api::deployment::RoutingConfig;
use kvorum_temporal_workflow::api::enums::TaskQueueType;
use kvorum_temporal_workflow::api::service as rpc;
use kvorum_temporal_workflow::deployment::{
    DeploymentChange, DeploymentRequest, Deployments, RoutingChange, UNVERSIONED, WorkerVersion,
    check_deployment_name, versioned_queue,
};
use kvorum_temporal_workflow::machine::{check_options, pinned_runs_query};
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::{ApiError, ApiResult, ExecutionKind, Proto, checks, require};

/// Applies a request, and returns the namespace's deployments after it. The call must already be authorized.
async fn change(
    call: &TemporalCall,
    namespace: &str,
    request: DeploymentRequest,
) -> ApiResult<Deployments> {
    check_request(&request)?;
    let change = NamespaceChange::Deployment(request);
    let changed = call.router.change_namespace(namespace, change).await?;
    Ok(changed.deployments)
}

fn check_request(request: &DeploymentRequest) -> ApiResult<()> {
    check_deployment_name(&request.deployment)?;
    checks::length("Identity", &request.identity)
}

/// Builds a request that concerns a deployment as a whole, and none of its versions.
fn for_deployment(
    deployment: &str,
    identity: String,
    change: DeploymentChange,
) -> DeploymentRequest {
    DeploymentRequest {
        deployment: deployment.to_owned(),
        build_id: String::new(),
        identity,
        change,
    }
}

/// Returns the pollers and the statistics of the internal queue `name`.
async fn report(
    call: &TemporalCall,
    namespace: &str,
    name: String,
    kind: TaskQueueType,
) -> ApiResult<QueueReport> {
    let queue = QueueName {
        namespace: namespace.to_owned(),
        kind: kind.into(),
        name,
    };
    let has_stats = true;
    call.router.describe_queue(queue, has_stats).await
}

/// Whether a worker polls any queue of the version.
async fn has_pollers(
    call: &TemporalCall,
    namespace: &Namespace,
    version: &WorkerVersion,
) -> ApiResult<bool> {
    let Some(state) = namespace.deployments.version(version) else {
        return Ok(false);
    };
    let queues: Vec<_> = state.queues().collect();
    for (name, kind) in queues {
        let queue = versioned_queue(name, Some(version));
        let report = report(call, &namespace.name, queue, kind).await?;
        if !report.workers.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether open runs are pinned to a version that has never been in use, so that its state doesn't show them. A reset
/// or an import can pin a run before its version exists.
async fn has_unrecorded_runs(
    call: &TemporalCall,
    namespace: &Namespace,
    version: &WorkerVersion,
) -> ApiResult<bool> {
    let Some(state) = namespace.deployments.version(version) else {
        return Ok(false);
    };
    if state.is_in_use() || state.is_drained() {
        return Ok(false);
    }

    let query = pinned_runs_query(version);
    let count = call
        .router
        .count(ExecutionKind::Workflow, namespace, &query);
    Ok(Box::pin(count).await?.total() > 0)
}

/// Applies a request that may create its version. If the deployment is full, the new version replaces an unused one.
async fn add_version(
    call: &TemporalCall,
    namespace: &Namespace,
    request: DeploymentRequest,
) -> ApiResult<Deployments> {
    let candidates = namespace
        .deployments
        .replaceable_versions(&request.version());
    for old in candidates {
        if has_pollers(call, namespace, &old).await?
            || has_unrecorded_runs(call, namespace, &old).await?
        {
            continue;
        }

        check_request(&request)?;
        let replacement = NamespaceChange::ReplaceVersion(old, request);
        let changed = call
            .router
            .change_namespace(&namespace.name, replacement)
            .await?;
        return Ok(changed.deployments);
    }
    change(call, &namespace.name, request).await
}

/// Registers a polled queue with the worker's version, and renames `queue` to the version's internal queue.
pub(super) async fn join_version(
    call: &TemporalCall,
    queue: &mut QueueName,
    version: &WorkerVersion,
    identity: &str,
) -> ApiResult<()> {
    if queue.kind == QueueKind::Sticky {
        return Ok(());
    }

    register_queue(call, queue, version, identity).await?;
    queue.name = versioned_queue(&queue.name, Some(version));
    Ok(())
}

/// Adds a queue to a version, unless it has the queue already.
async fn register_queue(
    call: &TemporalCall,
    queue: &QueueName,
    version: &WorkerVersion,
    identity: &str,
) -> ApiResult<()> {
    // The cached namespace usually shows that nothing has to be added.
    let kind = TaskQueueType::from(queue.kind);
    let cached = call.namespace(&queue.namespace).await?;
    if cached.deployments.has_queue(version, &queue.name, kind) {
        return Ok(());
    }
    drop(cached);

    let namespace = call.current_namespace(&queue.namespace).await?;
    if namespace.deployments.has_queue(version, &queue.name, kind) {
        return Ok(());
    }

    let addition = DeploymentChange::AddQueue {
        name: queue.name.clone(),
        kind: kind.into(),
    };
    let addition = DeploymentRequest::for_version(version, identity, addition);
    add_version(call, &namespace, addition).await?;
    Ok(())
}

pub async fn create(
    call: &TemporalCall,
    mut request: rpc::CreateWorkerDeploymentRequest,
) -> ApiResult<rpc::CreateWorkerDeploymentResponse> {
    // Loading the namespace authorizes the call.
    call.namespace(&request.namespace).await?;
    ensure_id("RequestId", &mut request.request_id)?;
    let name = &request.deployment_name;
    let creation = DeploymentChange::Create {
        request_id: request.request_id,
    };
    let creation = for_deployment(name, request.identity, creation);
    let deployments = change(call, &request.namespace, creation).await?;
    Ok(rpc::CreateWorkerDeploymentResponse {
        conflict_token: deployments.get(name)?.conflict_token(),
    })
}

pub async fn create_version(
    call: &TemporalCall,
    mut request: rpc::CreateWorkerDeploymentVersionRequest,
) -> ApiResult<()> {
    let namespace = call.current_namespace(&request.namespace).await?;
    let version = WorkerVersion::requested(request.deployment_version.as_ref(), "")?;
    if request
        .compute_config
        .is_some_and(|config| config.encoded_len() > 0)
    {
        return Err(ApiError::unimplemented(
            "starting workers at a compute provider",
        ));
    }

    ensure_id("RequestId", &mut request.request_id)?;
    let creation = DeploymentChange::CreateVersion {
        request_id: request.request_id,
    };
    let creation = DeploymentRequest::for_version(&version, &request.identity, creation);
    add_version(call, &namespace, creation).await?;
    Ok(())
}

pub async fn describe(
    call: &TemporalCall,
    request: rpc::DescribeWorkerDeploymentRequest,
) -> ApiResult<rpc::DescribeWorkerDeploymentResponse> {
    let namespace = call.current_namespace(&request.namespace).await?;
    check_deployment_name(&request.deployment_name)?;
    namespace.deployments.describe(&request.deployment_name)
}

pub async fn describe_version(
    call: &TemporalCall,
    request: rpc::DescribeWorkerDeploymentVersionRequest,
) -> ApiResult<rpc::DescribeWorkerDeploymentVersionResponse> {
    use rpc::describe_worker_deployment_version_response::VersionTaskQueue;
    let namespace = call.current_namespace(&request.namespace).await?;
    let version = WorkerVersion::requested(request.deployment_version.as_ref(), &request.version)?;
    let info = namespace.deployments.describe_version(&version)?;

    let mut version_task_queues = Vec::new();
    for queue in &info.task_queue_infos {
        let mut entry = VersionTaskQueue {
            name: queue.name.clone(),
            r#type: queue.r#type,
            ..Default::default()
        };
        if request.report_task_queue_stats {
            let name = versioned_queue(&queue.name, Some(&version));
            let report = report(call, &namespace.name, name, queue.r#type()).await?;
            entry.stats = Some(report.stats());
            entry.stats_by_priority_key = report.stats_by_priority();
        }
        version_task_queues.push(entry);
    }

    Ok(rpc::DescribeWorkerDeploymentVersionResponse {
        worker_deployment_version_info: Some(info),
        version_task_queues,
    })
}

pub async fn list(
    call: &TemporalCall,
    request: rpc::ListWorkerDeploymentsRequest,
) -> ApiResult<rpc::ListWorkerDeploymentsResponse> {
    let namespace = call.current_namespace(&request.namespace).await?;
    let mut page = namespace.deployments.list(&request.next_page_token);
    let max_entries = page_entries(request.page_size);
    let has_more = page.len() > max_entries;
    page.truncate(max_entries);

    // The token of the next page is the last name on this one.
    let next_page_token = match page.last() {
        Some(last) if has_more => last.name.clone().into_bytes(),
        _ => Vec::new(),
    };
    Ok(rpc::ListWorkerDeploymentsResponse {
        next_page_token,
        worker_deployments: page,
    })
}

/// The result of a change of the routing.
struct RoutingOutcome {
    conflict_token: Vec<u8>,
    /// The routing before the change.
    previous: RoutingConfig,
}

/// Makes a version current, or ramping if `ramp_percent` is set.
async fn route(
    call: &TemporalCall,
    request: rpc::SetWorkerDeploymentCurrentVersionRequest,
    ramp_percent: Option<f32>,
) -> ApiResult<RoutingOutcome> {
    let namespace = call.current_namespace(&request.namespace).await?;
    let name = &request.deployment_name;
    let is_valid = ramp_percent.is_none_or(|percent| (0.0..=100.0).contains(&percent));
    require!(is_valid, "Percentage must be between 0 and 100 (inclusive)")?;

    let version = requested_version(&request)?;

    // With `allow_no_pollers`, the request creates the version if no worker has registered it yet.
    let may_add_version = version.is_some() && request.allow_no_pollers;
    let build_id = version.map(|version| version.build_id).unwrap_or_default();

    let lacks_queues = !request.ignore_missing_task_queues
        && lacks_active_queues(call, &namespace, name, &build_id).await?;

    let routing = RoutingChange {
        ramp_percent,
        conflict_token: request.conflict_token,
        allows_no_pollers: request.allow_no_pollers,
        lacks_queues,
    };
    let routing = DeploymentRequest {
        deployment: name.clone(),
        build_id,
        identity: request.identity,
        change: DeploymentChange::Route(routing),
    };
    let deployments = if may_add_version {
        add_version(call, &namespace, routing).await?
    } else {
        change(call, &namespace.name, routing).await?
    };

    // Tell the shards now, so that the change usually applies when this call returns.
    let reroute = call.router.reroute(&namespace.name, deployments.revision);
    let sent = tokio::time::timeout(PROPAGATION_TIMEOUT, reroute).await;
    if !matches!(sent, Ok(Ok(_))) {
        tracing::debug!(?sent, "not all shards have received a new routing yet");
    }

    // `namespace` was read before the change.
    let previous = match namespace.deployments.get(name) {
        Ok(deployment) => deployment.routing_config(),
        Err(_) => RoutingConfig::default(),
    };
    Ok(RoutingOutcome {
        conflict_token: deployments.get(name)?.conflict_token(),
        previous,
    })
}

/// Returns the version to which a request routes tasks. `None` stands for workers without versioning.
fn requested_version(
    request: &rpc::SetWorkerDeploymentCurrentVersionRequest,
) -> ApiResult<Option<WorkerVersion>> {
    // The build id takes precedence over the deprecated text form.
    let version = match (&*request.build_id, &*request.version) {
        ("", "" | UNVERSIONED) => return Ok(None),
        ("", text) => WorkerVersion::requested(None, text)?,
        (build_id, _) => WorkerVersion::new(&request.deployment_name, build_id)?,
    };
    require!(
        version.deployment == request.deployment_name,
        "the version belongs to another deployment"
    )?;
    Ok(Some(version))
}

/// Whether the current version has queues with tasks that the version `build_id` doesn't poll.
async fn lacks_active_queues(
    call: &TemporalCall,
    namespace: &Namespace,
    deployment: &str,
    build_id: &str,
) -> ApiResult<bool> {
    let mut lacks_queues = false;
    for (queue, kind) in namespace.deployments.missing_queues(deployment, build_id) {
        let stats = report(call, &namespace.name, queue, kind).await?.stats();
        lacks_queues |= stats.approximate_backlog_count > 0 || stats.tasks_add_rate > 0.0;
    }
    Ok(lacks_queues)
}

pub async fn set_current(
    call: &TemporalCall,
    request: rpc::SetWorkerDeploymentCurrentVersionRequest,
) -> ApiResult<rpc::SetWorkerDeploymentCurrentVersionResponse> {
    let RoutingOutcome {
        conflict_token,
        previous,
    } = route(call, request, None).await?;
    Ok(rpc::SetWorkerDeploymentCurrentVersionResponse {
        conflict_token,
        previous_version: previous.current_version,
        previous_deployment_version: previous.current_deployment_version,
    })
}

pub async fn set_ramping(
    call: &TemporalCall,
    request: rpc::SetWorkerDeploymentRampingVersionRequest,
) -> ApiResult<rpc::SetWorkerDeploymentRampingVersionResponse> {
    // Apart from the percentage, the two requests have the same fields.
    let common = rpc::SetWorkerDeploymentCurrentVersionRequest {
        namespace: request.namespace,
        deployment_name: request.deployment_name,
        version: request.version,
        build_id: request.build_id,
        conflict_token: request.conflict_token,
        identity: request.identity,
        ignore_missing_task_queues: request.ignore_missing_task_queues,
        allow_no_pollers: request.allow_no_pollers,
    };
    let RoutingOutcome {
        conflict_token,
        previous,
    } = route(call, common, Some(request.percentage)).await?;
    Ok(rpc::SetWorkerDeploymentRampingVersionResponse {
        conflict_token,
        previous_version: previous.ramping_version,
        previous_deployment_version: previous.ramping_deployment_version,
        previous_percentage: previous.ramping_version_percentage,
    })
}

pub async fn set_manager(
    call: &TemporalCall,
    request: rpc::SetWorkerDeploymentManagerRequest,
) -> ApiResult<rpc::SetWorkerDeploymentManagerResponse> {
    use rpc::set_worker_deployment_manager_request::NewManagerIdentity;
    let namespace = call.current_namespace(&request.namespace).await?;
    let name = &request.deployment_name;
    let manager = match request.new_manager_identity {
        Some(NewManagerIdentity::ManagerIdentity(manager)) => manager,
        Some(NewManagerIdentity::Self_(true)) => request.identity.clone(),
        _ => {
            return Err(ApiError::invalid(
                "NewManagerIdentity is not set on request.",
            ));
        }
    };

    checks::length("ManagerIdentity", &manager)?;
    let update = DeploymentChange::SetManager {
        manager,
        conflict_token: request.conflict_token,
    };
    let update = for_deployment(name, request.identity, update);
    let deployments = change(call, &namespace.name, update).await?;

    // `namespace` was read before the change.
    let previous = namespace
        .deployments
        .get(name)
        .map(|deployment| deployment.manager.clone());
    Ok(rpc::SetWorkerDeploymentManagerResponse {
        conflict_token: deployments.get(name)?.conflict_token(),
        previous_manager_identity: previous.unwrap_or_default(),
    })
}

pub async fn set_metadata(
    call: &TemporalCall,
    request: rpc::UpdateWorkerDeploymentVersionMetadataRequest,
) -> ApiResult<rpc::UpdateWorkerDeploymentVersionMetadataResponse> {
    call.namespace(&request.namespace).await?;
    let version = WorkerVersion::requested(request.deployment_version.as_ref(), &request.version)?;
    let entries = request.upsert_entries.into_iter();
    let upserts = entries
        .map(|(name, value)| (name, value.encode_to_vec().into()))
        .collect();
    let update = DeploymentChange::SetMetadata {
        upserts,
        removals: request.remove_entries,
    };
    let update = DeploymentRequest::for_version(&version, &request.identity, update);
    let deployments = change(call, &request.namespace, update).await?;
    let info = deployments.describe_version(&version)?;
    Ok(rpc::UpdateWorkerDeploymentVersionMetadataResponse {
        metadata: Some(info.metadata.unwrap_or_default()),
    })
}

pub async fn delete_version(
    call: &TemporalCall,
    request: rpc::DeleteWorkerDeploymentVersionRequest,
) -> ApiResult<()> {
    let namespace = call.current_namespace(&request.namespace).await?;
    let version = WorkerVersion::requested(request.deployment_version.as_ref(), &request.version)?;

    // The change itself refuses a version that is current, ramping or draining. Only a count finds other pinned runs.
    let is_unused =
        request.skip_drainage || !has_unrecorded_runs(call, &namespace, &version).await?;
    require!(
        is_unused,
        precondition,
        "version '{version}' cannot be deleted since open runs are pinned to it"
    )?;

    let has_pollers = has_pollers(call, &namespace, &version).await?;
    let deletion = DeploymentChange::DeleteVersion {
        skips_drainage: request.skip_drainage,
        has_pollers,
        is_automatic: false,
    };
    let deletion = DeploymentRequest::for_version(&version, &request.identity, deletion);
    change(call, &namespace.name, deletion).await?;
    Ok(())
}

pub async fn delete(
    call: &TemporalCall,
    request: rpc::DeleteWorkerDeploymentRequest,
) -> ApiResult<()> {
    call.namespace(&request.namespace).await?;
    let deletion = for_deployment(
        &request.deployment_name,
        request.identity,
        DeploymentChange::Delete,
    );
    change(call, &request.namespace, deletion).await.map(drop)
}

/// Changes the options of one workflow, such as its versioning override.
pub async fn update_options(
    call: &TemporalCall,
    request: rpc::UpdateWorkflowExecutionOptionsRequest,
) -> ApiResult<Encoded> {
    let name = call
        .workflow(&request.namespace, &request.workflow_execution)
        .await?;
    check_options(&request)?;
    call.send(&name, WorkflowCall::UpdateOptions(Proto(request)))
        .await
}
