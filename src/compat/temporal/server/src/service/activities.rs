//! The calls with which clients start, inspect and change activities.
//!
//! A *standalone* activity has no workflow, and is identified by an empty workflow id. Starting, describing, listing,
//! deleting, cancelling and terminating apply only to these. Pauses, resets and updates also apply to the activities of
//! workflows.

use super::call::{Encoded, TemporalCall, ensure_id};
use super::listing;
use super::workflows::check_start;
use crate::calls::WorkflowCall;
use crate::tuning::ACTIVITY_LONG_POLL;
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

/// The workflow id of a standalone activity.
const NO_WORKFLOW: &str = "";

pub async fn start(
    call: &TemporalCall,
    request: rpc::StartActivityExecutionRequest,
) -> ApiResult<Encoded> {
    // The activity has no run yet.
    let run_id = "";
    let name = call
        .activity(
            &request.namespace,
            NO_WORKFLOW,
            run_id,
            &request.activity_id,
        )
        .await?;

    // These policies of activities have the same numbers as those of workflows.
    let reuse = request.id_reuse_policy().into();
    let conflict = request.id_conflict_policy().into();
    checks::payloads(&request.input)?;

    let options = ActivityOptions {
        task_queue: request.task_queue,
        schedule_to_close_timeout: request.schedule_to_close_timeout,
        schedule_to_start_timeout: request.schedule_to_start_timeout,
        start_to_close_timeout: request.start_to_close_timeout,
        heartbeat_timeout: request.heartbeat_timeout,
        retry_policy: request.retry_policy,
        priority: request.priority,
        start_delay: request.start_delay,
    };
    // There is no workflow run whose timeout could limit the activity.
    let run_timeout_ms = 0;
    let mut scheduled = scheduled_event(
        request.activity_id.clone(),
        request.activity_type.clone(),
        options,
        run_timeout_ms,
    )?;
    scheduled.input = request.input;
    scheduled.header = request.header;

    // A standalone activity is stored as a run, which this request starts.
    let mut run = rpc::StartWorkflowExecutionRequest {
        namespace: request.namespace,
        workflow_id: request.activity_id,
        workflow_type: request
            .activity_type
            .map(|kind| WorkflowType { name: kind.name }),
        task_queue: scheduled.task_queue.clone(),
        identity: request.identity,
        request_id: request.request_id,
        workflow_id_reuse_policy: reuse,
        workflow_id_conflict_policy: conflict,
        search_attributes: request.search_attributes,
        user_metadata: request.user_metadata,
        completion_callbacks: request.completion_callbacks,
        links: request.links,
        on_conflict_options: request
            .on_conflict_options
            .map(|options| OnConflictOptions {
                attach_request_id: options.attach_request_id,
                attach_completion_callbacks: options.attach_completion_callbacks,
                attach_links: options.attach_links,
            }),
        ..Default::default()
    };
    check_start(call, &mut run).await?;
    let delay_ms = duration_ms(&request.start_delay);
    call.send(
        &name,
        WorkflowCall::StartActivity(Proto(run), Box::new(Proto(scheduled)), delay_ms),
    )
    .await
}

pub async fn describe(
    call: &TemporalCall,
    request: rpc::DescribeActivityExecutionRequest,
) -> ApiResult<Encoded> {
    let name = call
        .activity(
            &request.namespace,
            NO_WORKFLOW,
            &request.run_id,
            &request.activity_id,
        )
        .await?;
    call.send(
        &name,
        WorkflowCall::DescribeActivity(Proto(request), call.wait_ms(ACTIVITY_LONG_POLL)),
    )
    .await
}

pub async fn outcome(
    call: &TemporalCall,
    request: rpc::PollActivityExecutionRequest,
) -> ApiResult<Encoded> {
    let name = call
        .activity(
            &request.namespace,
            NO_WORKFLOW,
            &request.run_id,
            &request.activity_id,
        )
        .await?;
    call.send(
        &name,
        WorkflowCall::ActivityOutcome(request.run_id, call.wait_ms(ACTIVITY_LONG_POLL)),
    )
    .await
}

pub async fn delete(
    call: &TemporalCall,
    request: rpc::DeleteActivityExecutionRequest,
) -> ApiResult<()> {
    let name = call
        .activity(
            &request.namespace,
            NO_WORKFLOW,
            &request.run_id,
            &request.activity_id,
        )
        .await?;
    call.send(&name, WorkflowCall::Delete(request.run_id)).await
}

pub async fn list(
    call: &TemporalCall,
    request: rpc::ListActivityExecutionsRequest,
) -> ApiResult<rpc::ListActivityExecutionsResponse> {
    let kind = ExecutionKind::Activity;
    let page = listing::page(
        call,
        kind,
        &request.namespace,
        &request.query,
        request.next_page_token,
        request.page_size,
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
    request: rpc::CountActivityExecutionsRequest,
) -> ApiResult<rpc::CountWorkflowExecutionsResponse> {
    listing::count_kind(
        call,
        ExecutionKind::Activity,
        &request.namespace,
        &request.query,
    )
    .await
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
    ($call:ident, $request:ident, $workflow_id:expr, $reason:expr, $action:expr) => {{
        let name = $call
            .activity(
                &$request.namespace,
                $workflow_id,
                &$request.run_id,
                &$request.activity_id,
            )
            .await?;
        let control = ActivityControl {
            run_id: $request.run_id,
            selector: ActivitySelector::Id($request.activity_id),
            action: $action,
            request_id: $request.request_id,
            identity: $request.identity,
            reason: $reason,
        };
        send($call, &name, control).await
    }};
}

pub async fn cancel(
    call: &TemporalCall,
    request: rpc::RequestCancelActivityExecutionRequest,
) -> ApiResult<()> {
    control_one!(
        call,
        request,
        NO_WORKFLOW,
        request.reason,
        ActivityAction::Cancel
    )
    .map(drop)
}

pub async fn terminate(
    call: &TemporalCall,
    request: rpc::TerminateActivityExecutionRequest,
) -> ApiResult<()> {
    control_one!(
        call,
        request,
        NO_WORKFLOW,
        request.reason,
        ActivityAction::Terminate
    )
    .map(drop)
}

pub async fn pause(
    call: &TemporalCall,
    request: rpc::PauseActivityExecutionRequest,
) -> ApiResult<()> {
    control_one!(
        call,
        request,
        &request.workflow_id,
        request.reason,
        ActivityAction::Pause
    )
    .map(drop)
}

pub async fn unpause(
    call: &TemporalCall,
    request: rpc::UnpauseActivityExecutionRequest,
) -> ApiResult<()> {
    let restart = ActivityRestart {
        jitter_ms: duration_ms(&request.jitter),
        ..ActivityRestart::default()
    };
    control_one!(
        call,
        request,
        &request.workflow_id,
        request.reason,
        ActivityAction::Unpause(restart)
    )
    .map(drop)
}

pub async fn reset(
    call: &TemporalCall,
    request: rpc::ResetActivityExecutionRequest,
) -> ApiResult<()> {
    let action = ActivityAction::Reset(ActivityRestart {
        resets_attempts: true,
        resets_heartbeat: request.reset_heartbeat,
        restores_options: request.restore_original_options,
        keeps_paused: request.keep_paused,
        jitter_ms: duration_ms(&request.jitter),
    });
    control_one!(call, request, &request.workflow_id, String::new(), action).map(drop)
}

pub async fn update(
    call: &TemporalCall,
    request: rpc::UpdateActivityExecutionOptionsRequest,
) -> ApiResult<NewOptions> {
    let update = OptionsUpdate::new(
        request.activity_options,
        request.update_mask.map(|mask| mask.paths),
        request.restore_original,
    );
    control_one!(
        call,
        request,
        &request.workflow_id,
        String::new(),
        ActivityAction::Update(update?)
    )
}

/// Serves the older calls, which can select several activities of a workflow.
async fn control_selected(
    call: &TemporalCall,
    namespace: &str,
    execution: &Option<WorkflowExecution>,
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
    ($request:ident, $module:ident $(, $all:ident)?) => {
        match $request.activity {
            Some(rpc::$module::Activity::Id(id)) => Some(ActivitySelector::Id(id)),
            Some(rpc::$module::Activity::Type(name)) => Some(ActivitySelector::Type(name)),
            $(Some(rpc::$module::Activity::$all(all)) => all.then_some(ActivitySelector::All),)?
            None => None,
        }
    };
}

pub async fn pause_selected(
    call: &TemporalCall,
    request: rpc::PauseActivityRequest,
) -> ApiResult<()> {
    let request_id = request.request_id;
    let identity = request.identity;
    let reason = request.reason;
    let control = ActivityControl {
        action: ActivityAction::Pause,
        request_id,
        identity,
        reason,
        ..Default::default()
    };
    let selector = selector!(request, pause_activity_request);
    control_selected(
        call,
        &request.namespace,
        &request.execution,
        selector,
        control,
    )
    .await
    .map(drop)
}

pub async fn unpause_selected(
    call: &TemporalCall,
    request: rpc::UnpauseActivityRequest,
) -> ApiResult<()> {
    let action = ActivityAction::Unpause(ActivityRestart {
        resets_attempts: request.reset_attempts,
        resets_heartbeat: request.reset_heartbeat,
        jitter_ms: duration_ms(&request.jitter),
        ..ActivityRestart::default()
    });
    let control = ActivityControl {
        action,
        ..Default::default()
    };
    let selector = selector!(request, unpause_activity_request, UnpauseAll);
    control_selected(
        call,
        &request.namespace,
        &request.execution,
        selector,
        control,
    )
    .await
    .map(drop)
}

pub async fn reset_selected(
    call: &TemporalCall,
    request: rpc::ResetActivityRequest,
) -> ApiResult<()> {
    let action = ActivityAction::Reset(ActivityRestart {
        resets_attempts: true,
        resets_heartbeat: request.reset_heartbeat,
        restores_options: request.restore_original_options,
        keeps_paused: request.keep_paused,
        jitter_ms: duration_ms(&request.jitter),
    });
    let control = ActivityControl {
        action,
        ..Default::default()
    };
    let selector = selector!(request, reset_activity_request, MatchAll);
    control_selected(
        call,
        &request.namespace,
        &request.execution,
        selector,
        control,
    )
    .await
    .map(drop)
}

pub async fn update_selected(
    call: &TemporalCall,
    request: rpc::UpdateActivityOptionsRequest,
) -> ApiResult<NewOptions> {
    call.authorize(&request.namespace).await?;
    let update = OptionsUpdate::new(
        request.activity_options,
        request.update_mask.map(|mask| mask.paths),
        request.restore_original,
    )?;
    let control = ActivityControl {
        action: ActivityAction::Update(update),
        ..Default::default()
    };
    let selector = selector!(request, update_activity_options_request, MatchAll);
    control_selected(
        call,
        &request.namespace,
        &request.execution,
        selector,
        control,
    )
    .await
}
