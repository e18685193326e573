//! Calls about namespaces and their search attributes.

use super::call::TemporalCall;
use kvorum_workflow::ApiResult;
use kvorum_workflow::api::service as rpc;

pub async fn describe(
    call: &TemporalCall,
    request: rpc::DescribeNamespaceRequest,
) -> ApiResult<rpc::DescribeNamespaceResponse> {
    call.authorize(&request.namespace).await?;
    Ok(call.api.namespaces.read(&call.router, &request.namespace).await?.describe())
}
