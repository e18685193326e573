//! The calls that describe and configure task queues.

use super::call::TemporalCall;
use super::namespaces::change;
use crate::calls::{NamespaceChange, QueueKind, QueueName, QueueReport};
use kvorum_temporal_workflow::api::enums::{RateLimitSource, TaskQueueKind, TaskQueueType};
use kvorum_temporal_workflow::api::queue::{
    PollerInfo, TaskQueuePartitionMetadata, TaskQueueStatus, TaskQueueTypeInfo,
    TaskQueueVersionSelection,
};
use kvorum_temporal_workflow::api::service as rpc;
use kvorum_temporal_workflow::api::service::describe_task_queue_response::EffectiveRateLimit;
use kvorum_temporal_workflow::deployment::{WorkerVersion, versioned_queue};
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::queue_settings::check_queue_update;
use kvorum_temporal_workflow::time::timestamp;
use kvorum_temporal_workflow::{ApiResult, Proto, checks};

/// The rate that Temporal reports for a worker without a limit. The value 0 would mean that it takes no tasks.
const UNLIMITED_PER_S: f64 = 100_000.0;

/// Returns the reports for unversioned workers, and for each version that polls the queue.
#[expect(deprecated, reason = "older clients read the backlog from the status")]
async fn reports(
    call: &TemporalCall,
    namespace: &Namespace,
    request: &rpc::DescribeTaskQueueRequest,
    kind: TaskQueueType,
) -> ApiResult<Vec<(Option<WorkerVersion>, QueueReport)>> {
    let name = checks::queue(&request.task_queue)?;
    let is_sticky = request
        .task_queue
        .as_ref()
        .is_some_and(|queue| queue.kind() == TaskQueueKind::Sticky);
    let queue_kind = if is_sticky {
        QueueKind::Sticky
    } else {
        kind.into()
    };
    let has_stats = request.report_stats || request.include_task_queue_status;

    let mut versions = vec![None];
    for (version, state) in namespace.deployments.versions() {
        if state.has_queue(name, kind) {
            versions.push(Some(version));
        }
    }

    let mut reports = Vec::new();
    for version in versions {
        let queue = QueueName {
            namespace: namespace.name.clone(),
            kind: queue_kind,
            name: versioned_queue(name, version.as_ref()),
        };
        reports.push((version, call.router.describe_queue(queue, has_stats).await?));
    }
    Ok(reports)
}

fn pollers(version: Option<&WorkerVersion>, report: &QueueReport) -> Vec<PollerInfo> {
    let pollers = report
        .workers
        .iter()
        .map(|(identity, polled_ms)| PollerInfo {
            identity: identity.clone(),
            last_access_time: timestamp(*polled_ms),
            rate_per_second: report.worker_rate_per_s.unwrap_or(UNLIMITED_PER_S),
            deployment_options: version.map(WorkerVersion::worker_options),
            ..Default::default()
        });
    pollers.collect()
}

/// Describes a queue. In the *enhanced mode*, which `api_mode` selects, the response has an entry for each version.
#[expect(deprecated, reason = "the CLI still uses the enhanced mode")]
pub async fn describe(
    call: &TemporalCall,
    request: rpc::DescribeTaskQueueRequest,
) -> ApiResult<rpc::DescribeTaskQueueResponse> {
    let namespace = call.current_namespace(&request.namespace).await?;
    let name = checks::queue(&request.task_queue)?;
    if request.api_mode != 0 {
        return describe_by_version(call, &namespace, &request).await;
    }

    // An unspecified type stands for workflow tasks. The response sums up all versions.
    let kind = match request.task_queue_type() {
        TaskQueueType::Unspecified => TaskQueueType::Workflow,
        kind => kind,
    };
    let mut response = rpc::DescribeTaskQueueResponse::default();
    let mut total = QueueReport::default();
    for (version, report) in reports(call, &namespace, &request, kind).await? {
        response.pollers.extend(pollers(version.as_ref(), &report));
        total.merge(report);
    }

    // A limit from the API takes precedence over one from a worker.
    let (rate, source) = match (
        namespace.queues.rate_per_s(name, kind),
        total.worker_rate_per_s,
    ) {
        (Some(rate), _) => (rate, RateLimitSource::Api),
        (None, Some(rate)) => (rate, RateLimitSource::Worker),
        (None, None) => (UNLIMITED_PER_S, RateLimitSource::System),
    };
    response.effective_rate_limit = Some(EffectiveRateLimit {
        requests_per_second: rate as f32,
        rate_limit_source: source.into(),
    });
    if request.include_task_queue_status {
        response.task_queue_status = Some(TaskQueueStatus {
            backlog_count_hint: total.stats().approximate_backlog_count,
            rate_per_second: rate,
            task_id_block: Some(Default::default()),
            ..Default::default()
        });
    }
    if request.report_stats {
        response.stats = Some(total.stats());
        response.stats_by_priority_key = total.stats_by_priority();
    }
    if request.report_config {
        response.config = namespace.queues.get(name, kind).cloned();
    }
    response.versioning_info = Some(namespace.deployments.routing(name, kind).describe());
    Ok(response)
}

#[expect(deprecated, reason = "the CLI still uses the enhanced mode")]
async fn describe_by_version(
    call: &TemporalCall,
    namespace: &Namespace,
    request: &rpc::DescribeTaskQueueRequest,
) -> ApiResult<rpc::DescribeTaskQueueResponse> {
    let mut response = rpc::DescribeTaskQueueResponse::default();
    for kind in [
        TaskQueueType::Workflow,
        TaskQueueType::Activity,
        TaskQueueType::Nexus,
    ] {
        // A request that names no types asks for workflow tasks and activities.
        let is_requested = if request.task_queue_types.is_empty() {
            kind != TaskQueueType::Nexus
        } else {
            request.task_queue_types.contains(&kind.into())
        };
        if !is_requested {
            continue;
        }
        for (version, report) in reports(call, namespace, request, kind).await? {
            // The empty build id stands for workers without versioning.
            let id = version
                .as_ref()
                .map(WorkerVersion::dotted)
                .unwrap_or_default();
            if !is_selected(request.versions.as_ref(), &id) {
                continue;
            }

            let mut info = TaskQueueTypeInfo::default();
            if request.report_stats {
                info.stats = Some(report.stats());
            }
            if request.report_pollers {
                info.pollers = pollers(version.as_ref(), &report);
            }
            let version_info = response.versions_info.entry(id).or_default();
            version_info.types_info.insert(kind.into(), info);
        }
    }
    Ok(response)
}

/// Whether a request in the enhanced mode asks for a version. Without a selection, it asks for all versions.
fn is_selected(selection: Option<&TaskQueueVersionSelection>, build_id: &str) -> bool {
    let Some(selection) = selection else {
        return true;
    };
    if selection.all_active || selection.build_ids.iter().any(|id| id == build_id) {
        return true;
    }

    // Workers without versioning are also the default of a selection that names no build id.
    let is_unversioned = build_id.is_empty();
    is_unversioned && (selection.unversioned || selection.build_ids.is_empty())
}

pub async fn configure(
    call: &TemporalCall,
    request: rpc::UpdateTaskQueueConfigRequest,
) -> ApiResult<rpc::UpdateTaskQueueConfigResponse> {
    call.namespace(&request.namespace).await?;
    check_queue_update(&request)?;
    let update = NamespaceChange::ConfigureQueue(Box::new(Proto(request.clone())));
    let namespace = change(call, &request.namespace, update).await?;
    let config = namespace
        .queues
        .get(&request.task_queue, request.task_queue_type())
        .cloned();
    Ok(rpc::UpdateTaskQueueConfigResponse {
        config: Some(config.unwrap_or_default()),
    })
}

/// Every node serves a queue as a whole, so it has one partition, and no owner.
pub async fn list_partitions(
    call: &TemporalCall,
    request: rpc::ListTaskQueuePartitionsRequest,
) -> ApiResult<rpc::ListTaskQueuePartitionsResponse> {
    call.namespace(&request.namespace).await?;
    let key = checks::queue(&request.task_queue)?.to_owned();
    let partitions = vec![TaskQueuePartitionMetadata {
        key,
        owner_host_name: String::new(),
    }];
    Ok(rpc::ListTaskQueuePartitionsResponse {
        activity_task_queue_partitions: partitions.clone(),
        workflow_task_queue_partitions: partitions,
    })
}
