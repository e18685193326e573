//! The calls about batch operations. The engine of the operation's shard validates their contents.

use super::call::{Encoded, TemporalCall};
use crate::calls::{BatchOperationCall, ListKind, ListScan};
use crate::listing::page_entries;
use kvorum_temporal_workflow::api::service as rpc;
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::{ApiResult, ObjectName, Proto, checks, require};

/// Authorizes the call, and checks the job's id.
async fn check(call: &TemporalCall, namespace: &str, job_id: &str) -> ApiResult<ObjectName> {
    call.namespace(namespace).await?;
    checks::id("JobId", job_id)?;
    Ok(ObjectName::new(namespace, job_id))
}

pub async fn start(call: &TemporalCall, request: rpc::StartBatchOperationRequest) -> ApiResult<()> {
    let name = check(call, &request.namespace, &request.job_id).await?;
    let namespace = Namespace::clone(&*call.current_namespace(&request.namespace).await?);
    // The random id lets the engine recognize a repetition of this call.
    let call_id = kvorum_platform::random();
    let start = BatchOperationCall::Start(Box::new(Proto(request)), Box::new(namespace), call_id);
    call.router.batch(name, start).await
}

pub async fn stop(call: &TemporalCall, request: rpc::StopBatchOperationRequest) -> ApiResult<()> {
    let name = check(call, &request.namespace, &request.job_id).await?;
    require!(!request.reason.is_empty(), "Reason is not set on request.")?;
    call.router.batch(name, BatchOperationCall::Stop).await
}

pub async fn describe(
    call: &TemporalCall,
    request: rpc::DescribeBatchOperationRequest,
) -> ApiResult<Encoded> {
    let name = check(call, &request.namespace, &request.job_id).await?;
    call.router.batch(name, BatchOperationCall::Describe).await
}

pub async fn list(
    call: &TemporalCall,
    request: rpc::ListBatchOperationsRequest,
) -> ApiResult<rpc::ListBatchOperationsResponse> {
    let namespace = call.namespace(&request.namespace).await?;
    let scan = ListScan::new(ListKind::Batches, &namespace, "")
        .page(request.next_page_token, page_entries(request.page_size));
    let (operation_info, next_page_token) = call.router.list(scan).await?;
    Ok(rpc::ListBatchOperationsResponse {
        operation_info,
        next_page_token,
    })
}
