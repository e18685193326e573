//! The calls with which clients start, inspect and change activities.

use std::time::Duration;

use super::call::{Encoded, TemporalCall, ensure_id};
use super::listing;
use super::workflows::check_start;
use crate::calls::WorkflowCall;
use kvorum_temporal_workflow::api::activity::ActivityOptions;
use kvorum_temporal_workflow::api::common::{WorkflowExecution, WorkflowType};
use kvorum_temporal_workflow::api::service as rpc;
use kvorum_temporal_workflow::api::workflow::OnConflictOptions;
use kvorum_temporal_workflow::machine::{
    ActivityAction, ActivityControl, ActivityRestart, ActivitySelector, OptionsUpdate,
    listed_activity, run_id_in, scheduled_event,
};
use kvorum_temporal_workflow::time::duration_ms;
use kvorum_temporal_workflow::{ApiError, ApiResult, ExecutionKind, ObjectName, Proto, checks};

const LONG_POLL: Duration = Duration::from_secs(20);

pub async fn start(
    call: &TemporalCall,
    it: rpc::StartActivityExecutionRequest,
) -> ApiResult<Encoded> {
    let name = call
        .activity(&it.namespace, ["", "", &it.activity_id])
        .await?;
    // These policies of activities have the same numbers as those of workflows.
    let reuse = it.id_reuse_policy().into();
    let conflict = it.id_conflict_policy().into();
    checks::payloads(&it.input)?;
    let options = ActivityOptions {
        task_queue: it.task_queue,
        schedule_to_close_timeout: it.schedule_to_close_timeout,
        schedule_to_start_timeout: it.schedule_to_start_timeout,
        start_to_close_timeout: it.start_to_close_timeout,
        heartbeat_timeout: it.heartbeat_timeout,
        retry_policy: it.retry_policy,
        priority: it.priority,
        start_delay: it.start_delay,
    };
    let mut scheduled =
        scheduled_event(it.activity_id.clone(), it.activity_type.clone(), options, 0)?;
    scheduled.input = it.input;
    scheduled.header = it.header;
    let mut run = rpc::StartWorkflowExecutionRequest {
        namespace: it.namespace,
        workflow_id: it.activity_id,
        workflow_type: it
            .activity_type
            .map(|kind| WorkflowType { name: kind.name }),
        task_queue: scheduled.task_queue.clone(),
        identity: it.identity,
        request_id: it.request_id,
        workflow_id_reuse_policy: reuse,
        workflow_id_conflict_policy: conflict,
        search_attributes: it.search_attributes,
        user_metadata: it.user_metadata,
        completion_callbacks: it.completion_callbacks,
        links: it.links,
        on_conflict_options: it.on_conflict_options.map(|options| OnConflictOptions {
            attach_request_id: options.attach_request_id,
            attach_completion_callbacks: options.attach_completion_callbacks,
            attach_links: options.attach_links,
        }),
        ..Default::default()
    };
    check_start(call, &mut run).await?;
    let delay_ms = duration_ms(&it.start_delay);
    call.send(
        &name,
        WorkflowCall::StartActivity(Proto(run), Box::new(Proto(scheduled)), delay_ms),
    )
    .await
}

pub async fn describe(
    call: &TemporalCall,
    it: rpc::DescribeActivityExecutionRequest,
) -> ApiResult<Encoded> {
    let name = call
        .activity(&it.namespace, ["", &it.run_id, &it.activity_id])
        .await?;
    call.send(
        &name,
        WorkflowCall::DescribeActivity(Proto(it), call.wait_ms(LONG_POLL)),
    )
    .await
}

pub async fn outcome(
    call: &TemporalCall,
    it: rpc::PollActivityExecutionRequest,
) -> ApiResult<Encoded> {
    let name = call
        .activity(&it.namespace, ["", &it.run_id, &it.activity_id])
        .await?;
    call.send(
        &name,
        WorkflowCall::ActivityOutcome(it.run_id, call.wait_ms(LONG_POLL)),
    )
    .await
}

pub async fn delete(call: &TemporalCall, it: rpc::DeleteActivityExecutionRequest) -> ApiResult<()> {
    let name = call
        .activity(&it.namespace, ["", &it.run_id, &it.activity_id])
        .await?;
    call.send(&name, WorkflowCall::Delete(it.run_id)).await
}

pub async fn list(
    call: &TemporalCall,
    it: rpc::ListActivityExecutionsRequest,
) -> ApiResult<rpc::ListActivityExecutionsResponse> {
    let kind = ExecutionKind::Activity;
    let page = listing::page(
        call,
        kind,
        &it.namespace,
        &it.query,
        it.next_page_token,
        it.page_size,
    )
    .await?;
    let executions = page.executions.into_iter().map(listed_activity).collect();
    Ok(rpc::ListActivityExecutionsResponse {
        executions,
        next_page_token: page.next_page_token,
    })
}

/// The response has the same encoding as that for workflows.
pub async fn count(
    call: &TemporalCall,
    it: rpc::CountActivityExecutionsRequest,
) -> ApiResult<rpc::CountWorkflowExecutionsResponse> {
    listing::count_kind(call, ExecutionKind::Activity, &it.namespace, &it.query).await
}

/// Both calls that update options have responses with this encoding.
type NewOptions = rpc::UpdateActivityOptionsResponse;

async fn send(
    call: &TemporalCall,
    name: &ObjectName,
    mut control: ActivityControl,
) -> ApiResult<NewOptions> {
    ensure_id("RequestId", &mut control.request_id)?;
    control.check()?;
    let Proto(options) = call
        .send(name, WorkflowCall::ControlActivities(control))
        .await?;
    Ok(NewOptions {
        activity_options: Some(options),
    })
}

/// Applies an action to the activity that a request identifies. The requests have these fields in common.
macro_rules! control_one {
    ($call:ident, $it:ident, $workflow_id:expr, $reason:expr, $action:expr) => {{
        let name = $call
            .activity(
                &$it.namespace,
                [$workflow_id, &$it.run_id, &$it.activity_id],
            )
            .await?;
        let control = ActivityControl {
            run_id: $it.run_id,
            selector: ActivitySelector::Id($it.activity_id),
            action: $action,
            request_id: $it.request_id,
            identity: $it.identity,
            reason: $reason,
        };
        send($call, &name, control).await
    }};
}

pub async fn cancel(
    call: &TemporalCall,
    it: rpc::RequestCancelActivityExecutionRequest,
) -> ApiResult<()> {
    control_one!(call, it, "", it.reason, ActivityAction::Cancel).map(drop)
}

pub async fn terminate(
    call: &TemporalCall,
    it: rpc::TerminateActivityExecutionRequest,
) -> ApiResult<()> {
    control_one!(call, it, "", it.reason, ActivityAction::Terminate).map(drop)
}

pub async fn pause(call: &TemporalCall, it: rpc::PauseActivityExecutionRequest) -> ApiResult<()> {
    control_one!(call, it, &it.workflow_id, it.reason, ActivityAction::Pause).map(drop)
}

pub async fn unpause(
    call: &TemporalCall,
    it: rpc::UnpauseActivityExecutionRequest,
) -> ApiResult<()> {
    let restart = ActivityRestart {
        jitter_ms: duration_ms(&it.jitter),
        ..ActivityRestart::default()
    };
    control_one!(
        call,
        it,
        &it.workflow_id,
        it.reason,
        ActivityAction::Unpause(restart)
    )
    .map(drop)
}

pub async fn reset(call: &TemporalCall, it: rpc::ResetActivityExecutionRequest) -> ApiResult<()> {
    let action = ActivityAction::Reset(ActivityRestart {
        resets_attempts: true,
        resets_heartbeat: it.reset_heartbeat,
        restores_options: it.restore_original_options,
        keeps_paused: it.keep_paused,
        jitter_ms: duration_ms(&it.jitter),
    });
    control_one!(call, it, &it.workflow_id, String::new(), action).map(drop)
}

pub async fn update(
    call: &TemporalCall,
    it: rpc::UpdateActivityExecutionOptionsRequest,
) -> ApiResult<NewOptions> {
    let update = OptionsUpdate::new(
        it.activity_options,
        it.update_mask.map(|mask| mask.paths),
        it.restore_original,
    );
    control_one!(
        call,
        it,
        &it.workflow_id,
        String::new(),
        ActivityAction::Update(update?)
    )
}

/// Serves the older calls, which can select several activities of a workflow.
async fn control_selected(
    call: &TemporalCall,
    (namespace, execution): (&str, &Option<WorkflowExecution>),
    selector: Option<ActivitySelector>,
    control: ActivityControl,
) -> ApiResult<NewOptions> {
    let name = call.workflow(namespace, execution).await?;
    let selector = selector.ok_or_else(|| {
        ApiError::invalid("Either Activity.Id or Activity.Type should be set on request.")
    })?;
    send(
        call,
        &name,
        ActivityControl {
            run_id: run_id_in(execution).to_owned(),
            selector,
            ..control
        },
    )
    .await
}

/// Converts the field `activity`, which has a different type in each request.
macro_rules! selector {
    ($it:ident, $module:ident $(, $all:ident)?) => {
        match $it.activity {
            Some(rpc::$module::Activity::Id(id)) => Some(ActivitySelector::Id(id)),
            Some(rpc::$module::Activity::Type(name)) => Some(ActivitySelector::Type(name)),
            $(Some(rpc::$module::Activity::$all(all)) => all.then_some(ActivitySelector::All),)?
            None => None,
        }
    };
}

pub async fn pause_selected(call: &TemporalCall, it: rpc::PauseActivityRequest) -> ApiResult<()> {
    let request_id = it.request_id;
    let identity = it.identity;
    let reason = it.reason;
    let control = ActivityControl {
        action: ActivityAction::Pause,
        request_id,
        identity,
        reason,
        ..Default::default()
    };
    let selector = selector!(it, pause_activity_request);
    control_selected(call, (&it.namespace, &it.execution), selector, control)
        .await
        .map(drop)
}

pub async fn unpause_selected(
    call: &TemporalCall,
    it: rpc::UnpauseActivityRequest,
) -> ApiResult<()> {
    let action = ActivityAction::Unpause(ActivityRestart {
        resets_attempts: it.reset_attempts,
        resets_heartbeat: it.reset_heartbeat,
        jitter_ms: duration_ms(&it.jitter),
        ..ActivityRestart::default()
    });
    let control = ActivityControl {
        action,
        ..Default::default()
    };
    let selector = selector!(it, unpause_activity_request, UnpauseAll);
    control_selected(call, (&it.namespace, &it.execution), selector, control)
        .await
        .map(drop)
}

pub async fn reset_selected(call: &TemporalCall, it: rpc::ResetActivityRequest) -> ApiResult<()> {
    let action = ActivityAction::Reset(ActivityRestart {
        resets_attempts: true,
        resets_heartbeat: it.reset_heartbeat,
        restores_options: it.restore_original_options,
        keeps_paused: it.keep_paused,
        jitter_ms: duration_ms(&it.jitter),
    });
    let control = ActivityControl {
        action,
        ..Default::default()
    };
    let selector = selector!(it, reset_activity_request, MatchAll);
    control_selected(call, (&it.namespace, &it.execution), selector, control)
        .await
        .map(drop)
}

pub async fn update_selected(
    call: &TemporalCall,
    it: rpc::UpdateActivityOptionsRequest,
) -> ApiResult<NewOptions> {
    call.authorize(&it.namespace).await?;
    let update = OptionsUpdate::new(
        it.activity_options,
        it.update_mask.map(|mask| mask.paths),
        it.restore_original,
    )?;
    let control = ActivityControl {
        action: ActivityAction::Update(update),
        ..Default::default()
    };
    let selector = selector!(it, update_activity_options_request, MatchAll);
    control_selected(call, (&it.namespace, &it.execution), selector, control).await
}
