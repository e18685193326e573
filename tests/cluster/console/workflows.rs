//! Creates an example of a Temporal workflow, by making the calls of a client and a worker.

use kvorum_routing::AuthenticatedChannel;
use kvorum_temporal_workflow::api::command::command::Attributes;
use kvorum_temporal_workflow::api::command::{
    Command, ScheduleActivityTaskCommandAttributes, StartTimerCommandAttributes,
};
use kvorum_temporal_workflow::api::common::{
    ActivityType, Payload, Payloads, RetryPolicy, WorkflowType,
};
use kvorum_temporal_workflow::api::enums::CommandType;
use kvorum_temporal_workflow::api::failure::Failure;
use kvorum_temporal_workflow::api::failure::failure::FailureInfo;
use kvorum_temporal_workflow::api::{normal_queue, service};
use kvorum_temporal_workflow::time::duration;
use prost::Message;

use crate::security::RawCodec;
use crate::support::eventually;

const HOUR_MS: u64 = 3_600_000;

/// Builds a request for the default namespace.
macro_rules! request {
    ($type:ident, $($field:ident: $value:expr),*) => {
        service::$type { namespace: "default".into(), $($field: $value,)* ..Default::default() }
    };
}

async fn call<R: Message + Default>(
    channel: &AuthenticatedChannel,
    name: &str,
    request: impl Message,
) -> R {
    let path = format!("/temporal.api.workflowservice.v1.WorkflowService/{name}");
    let reply = eventually(name, async || {
        let mut grpc = tonic::client::Grpc::new(channel.clone());
        grpc.ready().await.expect("a connection");
        let request = tonic::Request::new(request.encode_to_vec().into());
        grpc.unary(request, path.parse().expect("a path"), RawCodec)
            .await
            .map_err(|status| status.to_string())
    });
    R::decode(reply.await.into_inner()).expect("a valid reply")
}

fn payloads(json: &str) -> Option<Payloads> {
    let metadata = [("encoding".to_owned(), b"json/plain".to_vec())].into();
    Some(Payloads {
        payloads: vec![Payload {
            metadata,
            data: json.into(),
            ..Payload::default()
        }],
    })
}

fn activity(name: &str) -> Command {
    let attributes = ScheduleActivityTaskCommandAttributes {
        activity_id: name.into(),
        activity_type: Some(ActivityType { name: name.into() }),
        task_queue: normal_queue(name),
        input: payloads(r#"{"customer":"customer/042"}"#),
        start_to_close_timeout: duration(HOUR_MS),
        retry_policy: Some(RetryPolicy {
            initial_interval: duration(HOUR_MS),
            ..RetryPolicy::default()
        }),
        ..Default::default()
    };
    Command {
        command_type: CommandType::ScheduleActivityTask.into(),
        attributes: Some(Attributes::ScheduleActivityTaskCommandAttributes(
            attributes,
        )),
        ..Command::default()
    }
}

fn timer(name: &str) -> Command {
    let attributes = StartTimerCommandAttributes {
        timer_id: name.into(),
        start_to_fire_timeout: duration(HOUR_MS),
    };
    Command {
        command_type: CommandType::StartTimer.into(),
        attributes: Some(Attributes::StartTimerCommandAttributes(attributes)),
        ..Command::default()
    }
}

async fn take_activity(channel: &AuthenticatedChannel, name: &str) -> Vec<u8> {
    let poll = request!(PollActivityTaskQueueRequest, task_queue: normal_queue(name), identity: "worker-1".into());
    call::<service::PollActivityTaskQueueResponse>(channel, "PollActivityTaskQueue", poll)
        .await
        .task_token
}

/// Starts the workflow `subscription-42`. One of its activities completes, the other fails and waits for a retry, and
/// its timer keeps running.
pub async fn start_subscription(channel: &AuthenticatedChannel) {
    let start = request!(
        StartWorkflowExecutionRequest,
        workflow_id: "subscription-42".into(),
        workflow_type: Some(WorkflowType { name: "Subscription".into() }),
        task_queue: normal_queue("shop"),
        input: payloads(r#"{"plan":"monthly"}"#),
        workflow_task_timeout: duration(120_000),
        request_id: "first".into()
    );
    call::<()>(channel, "StartWorkflowExecution", start).await;
    let poll = request!(PollWorkflowTaskQueueRequest, task_queue: normal_queue("shop"));
    let task: service::PollWorkflowTaskQueueResponse =
        call(channel, "PollWorkflowTaskQueue", poll).await;
    let commands = vec![
        activity("send-welcome"),
        activity("charge-card"),
        timer("renewal"),
    ];
    let complete = request!(RespondWorkflowTaskCompletedRequest, task_token: task.task_token, commands: commands);
    call::<()>(channel, "RespondWorkflowTaskCompleted", complete).await;

    let token = take_activity(channel, "send-welcome").await;
    let complete = request!(RespondActivityTaskCompletedRequest, task_token: token, result: payloads(r#""sent""#));
    call::<()>(channel, "RespondActivityTaskCompleted", complete).await;
    let failure_info = Some(FailureInfo::ApplicationFailureInfo(Default::default()));
    let failure = Failure {
        message: "the card has expired".into(),
        failure_info,
        ..Failure::default()
    };
    let token = take_activity(channel, "charge-card").await;
    let fail =
        request!(RespondActivityTaskFailedRequest, task_token: token, failure: Some(failure));
    call::<()>(channel, "RespondActivityTaskFailed", fail).await;
}

/// Starts the workflow `report-7`, and fails its first five workflow tasks.
pub async fn start_failing_report(channel: &AuthenticatedChannel) {
    let start = request!(
        StartWorkflowExecutionRequest,
        workflow_id: "report-7".into(),
        workflow_type: Some(WorkflowType { name: "Report".into() }),
        task_queue: normal_queue("reports"),
        request_id: "first".into()
    );
    call::<()>(channel, "StartWorkflowExecution", start).await;
    for _ in 0..5 {
        let poll = request!(PollWorkflowTaskQueueRequest, task_queue: normal_queue("reports"));
        let task: service::PollWorkflowTaskQueueResponse =
            call(channel, "PollWorkflowTaskQueue", poll).await;
        let failure = Failure {
            message: "division by zero".into(),
            ..Failure::default()
        };
        let fail = request!(RespondWorkflowTaskFailedRequest, task_token: task.task_token, failure: Some(failure));
        call::<()>(channel, "RespondWorkflowTaskFailed", fail).await;
    }
}
