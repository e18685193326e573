//! Calls about the server as a whole.

use super::call::TemporalCall;
use kvorum_temporal_workflow::api::health::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus,
};
use kvorum_temporal_workflow::api::service::{self as rpc, get_system_info_response::Capabilities};
use kvorum_temporal_workflow::namespace::CLUSTER_NAME;
use kvorum_temporal_workflow::{ApiCode, ApiError, ApiResult};

/// The version of Temporal's server whose behaviour kvorum follows.
const SERVER_VERSION: &str = "1.32.0";

pub async fn system_info(
    _: &TemporalCall,
    _: rpc::GetSystemInfoRequest,
) -> ApiResult<rpc::GetSystemInfoResponse> {
    let capabilities = Capabilities {
        signal_and_query_header: true,
        internal_error_differentiation: true,
        activity_failure_include_heartbeat: true,
        supports_schedules: true,
        encoded_failure_attributes: true,
        // Only with this capability do workers report their build ids.
        build_id_based_versioning: true,
        upsert_memo: true,
        nexus: true,
        eager_workflow_start: true,
        sdk_metadata: true,
        count_group_by_execution_status: true,
        ..Capabilities::default()
    };
    Ok(rpc::GetSystemInfoResponse {
        server_version: SERVER_VERSION.to_owned(),
        capabilities: Some(capabilities),
    })
}

pub async fn cluster_info(
    call: &TemporalCall,
    _: rpc::GetClusterInfoRequest,
) -> ApiResult<rpc::GetClusterInfoResponse> {
    let store = concat!("kvorum ", env!("CARGO_PKG_VERSION"));
    Ok(rpc::GetClusterInfoResponse {
        server_version: SERVER_VERSION.to_owned(),
        cluster_id: call
            .api
            .node
            .cluster()
            .map(|id| id.to_string())
            .unwrap_or_default(),
        cluster_name: CLUSTER_NAME.to_owned(),
        history_shard_count: kvorum_types::codec::keyspace::PARTITIONS as i32,
        persistence_store: store.to_owned(),
        visibility_store: store.to_owned(),
        ..Default::default()
    })
}

pub async fn health(
    call: &TemporalCall,
    request: HealthCheckRequest,
) -> ApiResult<HealthCheckResponse> {
    let services = [
        "temporal.api.workflowservice.v1.WorkflowService",
        "temporal.api.operatorservice.v1.OperatorService",
    ];
    if !request.service.is_empty() && !services.contains(&&*request.service) {
        return Err(ApiError::new(ApiCode::NotFound, "unknown service"));
    }
    let status = if call.api.node.is_ready() {
        ServingStatus::Serving
    } else {
        ServingStatus::NotServing
    };
    Ok(HealthCheckResponse {
        status: status.into(),
    })
}
