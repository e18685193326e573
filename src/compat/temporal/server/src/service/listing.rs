//! The calls that list and count workflows.

use std::sync::Arc;

use super::call::TemporalCall;
use crate::calls::{ListKind, ListScan};
use crate::listing::page_entries;
use kvorum_temporal_visibility::ListQuery;
use kvorum_temporal_workflow::api::enums::WorkflowExecutionStatus as Status;
use kvorum_temporal_workflow::api::filter::StartTimeFilter;
use kvorum_temporal_workflow::api::service::{
    self as rpc, list_closed_workflow_executions_request::Filters as ClosedFilter,
    list_open_workflow_executions_request::Filters as OpenFilter,
};
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::time::{optional_unix_ms, unix_ms};
use kvorum_temporal_workflow::{ApiResult, ExecutionKind, require};

/// The responses of all calls that list workflows have the same encoding.
type RunPage = rpc::ListWorkflowExecutionsResponse;

/// Authorizes the call, and checks its query. The namespace is read again before the query is rejected,
/// because a search attribute may have just been added.
async fn check_query(
    call: &TemporalCall,
    kind: ExecutionKind,
    namespace: &str,
    query: &str,
) -> ApiResult<(Arc<Namespace>, ListQuery)> {
    let cached = call.namespace(namespace).await?;
    if let Ok(query) = ListQuery::for_kind(kind, query, &cached) {
        return Ok((cached, query));
    }
    let current = call.current_namespace(namespace).await?;
    ListQuery::for_kind(kind, query, &current).map(|query| (current, query))
}

pub async fn list(
    call: &TemporalCall,
    request: rpc::ListWorkflowExecutionsRequest,
) -> ApiResult<RunPage> {
    let token = request.next_page_token;
    let size = request.page_size;
    page(
        call,
        ExecutionKind::Workflow,
        &request.namespace,
        &request.query,
        token,
        size,
    )
    .await
}

pub async fn page(
    call: &TemporalCall,
    kind: ExecutionKind,
    namespace: &str,
    query: &str,
    token: Vec<u8>,
    size: i32,
) -> ApiResult<RunPage> {
    let (namespace, _) = check_query(call, kind, namespace, query).await?;
    let scan = ListScan::new(ListKind::of(kind), &namespace, query).page(token, page_entries(size));
    let (executions, next_page_token) = call.router.list(scan).await?;
    Ok(RunPage {
        executions,
        next_page_token,
    })
}

pub async fn count(
    call: &TemporalCall,
    request: rpc::CountWorkflowExecutionsRequest,
) -> ApiResult<rpc::CountWorkflowExecutionsResponse> {
    count_kind(
        call,
        ExecutionKind::Workflow,
        &request.namespace,
        &request.query,
    )
    .await
}

pub async fn count_kind(
    call: &TemporalCall,
    kind: ExecutionKind,
    namespace: &str,
    query: &str,
) -> ApiResult<rpc::CountWorkflowExecutionsResponse> {
    let (namespace, checked) = check_query(call, kind, namespace, query).await?;
    Ok(call
        .router
        .count(kind, &namespace, query)
        .await?
        .response(&checked))
}

pub async fn list_open(
    call: &TemporalCall,
    request: rpc::ListOpenWorkflowExecutionsRequest,
) -> ApiResult<RunPage> {
    call.authorize(&request.namespace).await?;
    let filter = match &request.filters {
        None => String::new(),
        Some(OpenFilter::ExecutionFilter(filter)) => and_equals("WorkflowId", &filter.workflow_id),
        Some(OpenFilter::TypeFilter(filter)) => and_equals("WorkflowType", &filter.name),
    };
    let query = format!(
        "CloseTime IS NULL{filter}{}",
        and_between("StartTime", request.start_time_filter)?
    );
    let token = request.next_page_token;
    let size = request.maximum_page_size;
    page(
        call,
        ExecutionKind::Workflow,
        &request.namespace,
        &query,
        token,
        size,
    )
    .await
}

pub async fn list_closed(
    call: &TemporalCall,
    request: rpc::ListClosedWorkflowExecutionsRequest,
) -> ApiResult<RunPage> {
    call.authorize(&request.namespace).await?;
    let filter = match &request.filters {
        None => String::new(),
        Some(ClosedFilter::ExecutionFilter(filter)) => {
            and_equals("WorkflowId", &filter.workflow_id)
        }
        Some(ClosedFilter::TypeFilter(filter)) => and_equals("WorkflowType", &filter.name),
        Some(ClosedFilter::StatusFilter(filter)) => {
            let is_closed = !matches!(filter.status(), Status::Unspecified | Status::Running);
            require!(
                is_closed,
                "StatusFilter must be specified and must be not Running."
            )?;
            format!(" AND ExecutionStatus = {}", filter.status)
        }
    };

    // Despite its name, the filter applies to the close time.
    let query = format!(
        "CloseTime IS NOT NULL{filter}{}",
        and_between("CloseTime", request.start_time_filter)?
    );
    let token = request.next_page_token;
    let size = request.maximum_page_size;
    page(
        call,
        ExecutionKind::Workflow,
        &request.namespace,
        &query,
        token,
        size,
    )
    .await
}

fn and_equals(attribute: &str, value: &str) -> String {
    format!(
        " AND {attribute} = '{}'",
        value.replace('\\', "\\\\").replace('\'', "''")
    )
}

fn and_between(attribute: &str, filter: Option<StartTimeFilter>) -> ApiResult<String> {
    let StartTimeFilter {
        earliest_time,
        latest_time,
    } = filter.unwrap_or_default();
    let earliest_ms = unix_ms(&earliest_time);
    let latest_ms = optional_unix_ms(&latest_time).unwrap_or(u64::MAX);
    require!(
        earliest_ms <= latest_ms,
        "EarliestTime in StartTimeFilter should not be larger than LatestTime.",
    )?;
    let [earliest_ns, latest_ns] = [earliest_ms, latest_ms]
        .map(|ms| i64::try_from(ms.saturating_mul(1_000_000)).unwrap_or(i64::MAX));
    Ok(format!(
        " AND {attribute} BETWEEN {earliest_ns} AND {latest_ns}"
    ))
}
