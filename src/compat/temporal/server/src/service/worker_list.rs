//! The heartbeats of workers, and the calls that list them.

use bytes::Bytes;
use prost::Message;
use serde::de::DeserializeOwned;

use super::call::TemporalCall;
use crate::calls::{HeartbeatCall, ShardCall, WorkerScan};
use crate::listing::{check_page_token, page_entries};
use kvorum_temporal_visibility::ListPage;
use kvorum_temporal_workflow::api::service as rpc;
use kvorum_temporal_workflow::api::worker::{WorkerHeartbeat, WorkerInfo, WorkerListInfo};
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::{ApiError, ApiResult, Proto, checks};
use kvorum_types::Error;
use kvorum_types::codec::keyspace::partition_of_id;

const MAX_HEARTBEAT_BYTES: usize = 16 * 1024;

async fn send<R: DeserializeOwned>(
    call: &TemporalCall,
    namespace: &Namespace,
    request: HeartbeatCall,
) -> ApiResult<R> {
    let request =
        ShardCall::Heartbeats((namespace.name.clone(), namespace.registration_id), request);
    call.router
        .call(partition_of_id(&namespace.name), &request)
        .await
}

async fn record_all(
    call: &TemporalCall,
    namespace: &Namespace,
    heartbeats: Vec<WorkerHeartbeat>,
) -> ApiResult<()> {
    for heartbeat in &heartbeats {
        checks::length("WorkerInstanceKey", &heartbeat.worker_instance_key)?;
        let bytes = heartbeat.encoded_len();
        if bytes > MAX_HEARTBEAT_BYTES {
            return Err(ApiError::invalid(format!(
                "a worker's heartbeat has {bytes} bytes, over the limit of {MAX_HEARTBEAT_BYTES}. Nothing was recorded"
            )));
        }
    }
    send(
        call,
        namespace,
        HeartbeatCall::Record(heartbeats.into_iter().map(Proto).collect()),
    )
    .await
}

/// Records heartbeats that are attached to another request. That request continues even if they are refused.
pub async fn record_attached(
    call: &TemporalCall,
    namespace: &Namespace,
    heartbeats: Vec<WorkerHeartbeat>,
) {
    if !heartbeats.is_empty()
        && let Err(error) = record_all(call, namespace, heartbeats).await
    {
        tracing::debug!(%error, "can't record the heartbeat of a worker");
    }
}

pub async fn record(
    call: &TemporalCall,
    request: rpc::RecordWorkerHeartbeatRequest,
) -> ApiResult<()> {
    let namespace = call.namespace(&request.namespace).await?;
    record_all(call, &namespace, request.worker_heartbeat).await
}

#[expect(deprecated, reason = "the CLI still reads `workers_info`")]
pub async fn list(
    call: &TemporalCall,
    request: rpc::ListWorkersRequest,
) -> ApiResult<rpc::ListWorkersResponse> {
    let namespace = call.namespace(&request.namespace).await?;
    check_page_token(&request.next_page_token)?;
    let scan = WorkerScan {
        query: request.query,
        includes_system: request.include_system_workers,
        after: request.next_page_token.into(),
        max_entries: page_entries(request.page_size),
    };
    let (page, _): (ListPage, i64) = send(call, &namespace, HeartbeatCall::List(scan)).await?;
    let mut response = rpc::ListWorkersResponse {
        next_page_token: page.next_token(),
        ..Default::default()
    };
    for entry in page.entries() {
        let heartbeat = WorkerHeartbeat::decode(&entry[..])
            .map_err(|error| Error::corrupt(error.to_string()))?;
        response.workers.push(summary(heartbeat.clone()));
        response.workers_info.push(WorkerInfo {
            worker_heartbeat: Some(heartbeat),
        });
    }
    Ok(response)
}

fn summary(worker: WorkerHeartbeat) -> WorkerListInfo {
    let host = worker.host_info.unwrap_or_default();
    WorkerListInfo {
        worker_instance_key: worker.worker_instance_key,
        worker_identity: worker.worker_identity,
        task_queue: worker.task_queue,
        deployment_version: worker.deployment_version,
        sdk_name: worker.sdk_name,
        sdk_version: worker.sdk_version,
        status: worker.status,
        start_time: worker.start_time,
        host_name: host.host_name,
        worker_grouping_key: host.worker_grouping_key,
        process_id: host.process_id,
        plugins: worker.plugins,
        drivers: worker.drivers,
    }
}

pub async fn count(
    call: &TemporalCall,
    request: rpc::CountWorkersRequest,
) -> ApiResult<rpc::CountWorkersResponse> {
    let namespace = call.namespace(&request.namespace).await?;
    let includes_system = request.include_system_workers;
    let scan = WorkerScan {
        query: request.query,
        includes_system,
        after: Bytes::new(),
        max_entries: 1,
    };
    let (_, count): (ListPage, i64) = send(call, &namespace, HeartbeatCall::List(scan)).await?;
    Ok(rpc::CountWorkersResponse { count })
}

pub async fn describe(
    call: &TemporalCall,
    request: rpc::DescribeWorkerRequest,
) -> ApiResult<rpc::DescribeWorkerResponse> {
    let namespace = call.namespace(&request.namespace).await?;
    checks::length("WorkerInstanceKey", &request.worker_instance_key)?;
    let Proto::<WorkerHeartbeat>(heartbeat) = send(
        call,
        &namespace,
        HeartbeatCall::Describe(request.worker_instance_key),
    )
    .await?;
    Ok(rpc::DescribeWorkerResponse {
        worker_info: Some(WorkerInfo {
            worker_heartbeat: Some(heartbeat),
        }),
    })
}
