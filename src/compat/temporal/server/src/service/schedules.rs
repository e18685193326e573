//! The calls about schedules. The engine of the schedule's shard validates their contents.

use super::call::{Encoded, TemporalCall, ensure_id};
use crate::calls::{ListKind, ListScan, ScheduleCall};
use crate::listing::page_entries;
use kvorum_temporal_scheduler::schedule::check_schedule_id;
use kvorum_temporal_workflow::api::schedule::ScheduleListEntry;
use kvorum_temporal_workflow::api::service as rpc;
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::{ApiResult, ObjectName, Proto};

/// Authorizes the call, and checks the schedule's id.
async fn check(call: &TemporalCall, namespace: &str, id: &str) -> ApiResult<ObjectName> {
    call.namespace(namespace).await?;
    check_schedule_id(id)?;
    Ok(ObjectName::new(namespace, id))
}

pub async fn create(
    call: &TemporalCall,
    request: rpc::CreateScheduleRequest,
) -> ApiResult<rpc::CreateScheduleResponse> {
    let name = check(call, &request.namespace, &request.schedule_id).await?;
    let namespace = Namespace::clone(&*call.current_namespace(&request.namespace).await?);
    let create = ScheduleCall::Create(Proto(request), namespace);
    let conflict_token = call.router.schedule(name, create).await?;
    Ok(rpc::CreateScheduleResponse { conflict_token })
}

pub async fn update(call: &TemporalCall, mut request: rpc::UpdateScheduleRequest) -> ApiResult<()> {
    let name = check(call, &request.namespace, &request.schedule_id).await?;
    let namespace = Namespace::clone(&*call.current_namespace(&request.namespace).await?);
    ensure_id("RequestId", &mut request.request_id)?;
    call.router
        .schedule(name, ScheduleCall::Update(Proto(request), namespace))
        .await
}

pub async fn patch(call: &TemporalCall, mut request: rpc::PatchScheduleRequest) -> ApiResult<()> {
    let name = check(call, &request.namespace, &request.schedule_id).await?;
    ensure_id("RequestId", &mut request.request_id)?;
    call.router
        .schedule(name, ScheduleCall::Patch(Proto(request)))
        .await
}

pub async fn describe(
    call: &TemporalCall,
    request: rpc::DescribeScheduleRequest,
) -> ApiResult<Encoded> {
    let name = check(call, &request.namespace, &request.schedule_id).await?;
    call.router.schedule(name, ScheduleCall::Describe).await
}

pub async fn matching_times(
    call: &TemporalCall,
    request: rpc::ListScheduleMatchingTimesRequest,
) -> ApiResult<Encoded> {
    let name = check(call, &request.namespace, &request.schedule_id).await?;
    call.router
        .schedule(name, ScheduleCall::MatchingTimes(Proto(request)))
        .await
}

pub async fn delete(call: &TemporalCall, request: rpc::DeleteScheduleRequest) -> ApiResult<()> {
    let name = check(call, &request.namespace, &request.schedule_id).await?;
    call.router.schedule(name, ScheduleCall::Delete).await
}

pub async fn list(
    call: &TemporalCall,
    request: rpc::ListSchedulesRequest,
) -> ApiResult<rpc::ListSchedulesResponse> {
    let namespace = call.current_namespace(&request.namespace).await?;
    let max_entries = page_entries(request.maximum_page_size);
    let scan = ListScan::new(ListKind::Schedules, &namespace, &request.query)
        .page(request.next_page_token, max_entries);
    let (schedules, next_page_token) = call.router.list(scan).await?;
    Ok(rpc::ListSchedulesResponse {
        schedules,
        next_page_token,
    })
}

pub async fn count(
    call: &TemporalCall,
    request: rpc::CountSchedulesRequest,
) -> ApiResult<rpc::CountSchedulesResponse> {
    let namespace = call.current_namespace(&request.namespace).await?;
    let mut scan = ListScan::new(ListKind::Schedules, &namespace, &request.query);
    let mut count = 0;
    loop {
        let (schedules, next_token) = call.router.list::<ScheduleListEntry>(scan.clone()).await?;
        count += schedules.len() as i64;
        if next_token.is_empty() {
            return Ok(rpc::CountSchedulesResponse {
                count,
                groups: Vec::new(),
            });
        }
        scan.after = next_token.into();
    }
}
