//! Tests of what kvorum adds to Temporal: transactions, the changelog, permissions, splits, backups and skipped time.
//! They make the calls of clients and workers themselves. The module `temporal` tests the API with the official SDKs.

mod coverage;
mod elasticity;
mod imports;
mod lists;
mod nexus;
mod queues;
mod schedules;
mod security;
mod shop;
mod transactions;
mod versions;

use std::time::Duration;

use kvorum_temporal_server::api::command::{self, Command, command::Attributes};
use kvorum_temporal_server::api::common::{ActivityType, WorkflowType};
use kvorum_temporal_server::api::enums::{EventType, HistoryEventFilterType};
use kvorum_temporal_server::api::history::HistoryEvent;
use kvorum_temporal_server::api::{self, execution, normal_queue, service as rpc};
use prost::Message;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::security::RawCodec;
use crate::support::{TIMEOUT, eventually};

const QUEUE: &str = "queue";

#[derive(Clone)]
pub struct TemporalConnection {
    channel: Channel,
    token: Option<String>,
}

impl TemporalConnection {
    pub fn new(address: &str) -> Self {
        Self {
            channel: Channel::from_shared(format!("http://{address}"))
                .expect("an address")
                .connect_lazy(),
            token: None,
        }
    }

    async fn send(
        &self,
        path: &str,
        message: Vec<u8>,
        timeout: Duration,
    ) -> Result<bytes::Bytes, Status> {
        let mut grpc = tonic::client::Grpc::new(self.channel.clone());
        grpc.ready()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let mut request = tonic::Request::new(message.into());
        request.set_timeout(timeout);
        if let Some(token) = &self.token {
            request.metadata_mut().insert(
                "authorization",
                format!("Bearer {token}").parse().expect("ASCII"),
            );
        }
        Ok(grpc
            .unary(request, path.parse().expect("a path"), RawCodec)
            .await?
            .into_inner())
    }

    /// Makes a call of `WorkflowService`, and retries it as an SDK would.
    async fn call<R: Message + Default>(
        &self,
        name: &str,
        request: impl Message,
    ) -> Result<R, Status> {
        let path = format!("/temporal.api.workflowservice.v1.WorkflowService/{name}");
        eventually(name, async || {
            match self.send(&path, request.encode_to_vec(), TIMEOUT / 2).await {
                Err(status) if status.code() == Code::Unavailable => Err(status.to_string()),
                result => Ok(result.map(|response| R::decode(response).expect("a response"))),
            }
        })
        .await
    }

    async fn start(&self, id: &str) {
        self.try_start(id).await.expect("started");
    }

    pub async fn try_start(&self, id: &str) -> Result<(), Status> {
        let request = rpc::StartWorkflowExecutionRequest {
            namespace: "default".to_owned(),
            workflow_id: id.to_owned(),
            request_id: id.to_owned(),
            workflow_type: Some(WorkflowType {
                name: "type".to_owned(),
            }),
            task_queue: normal_queue(QUEUE),
            workflow_task_timeout: seconds(120),
            ..Default::default()
        };
        self.call::<()>("StartWorkflowExecution", request).await
    }

    async fn workflow_task(&self) -> rpc::PollWorkflowTaskQueueResponse {
        let request = rpc::PollWorkflowTaskQueueRequest {
            namespace: "default".to_owned(),
            task_queue: normal_queue(QUEUE),
            ..Default::default()
        };
        let task: rpc::PollWorkflowTaskQueueResponse = self
            .call("PollWorkflowTaskQueue", request)
            .await
            .expect("polled");
        assert!(!task.task_token.is_empty(), "no workflow task has arrived");
        task
    }

    async fn activity_task(&self) -> rpc::PollActivityTaskQueueResponse {
        let request = rpc::PollActivityTaskQueueRequest {
            namespace: "default".to_owned(),
            task_queue: normal_queue(QUEUE),
            ..Default::default()
        };
        let task: rpc::PollActivityTaskQueueResponse = self
            .call("PollActivityTaskQueue", request)
            .await
            .expect("polled");
        assert!(!task.task_token.is_empty(), "no activity has arrived");
        task
    }

    /// Completes the next workflow task with one command, and returns the task.
    async fn run_task(&self, command: impl Into<Attributes>) -> rpc::PollWorkflowTaskQueueResponse {
        let task = self.workflow_task().await;
        let commands = vec![Command {
            attributes: Some(command.into()),
            ..Command::default()
        }];
        let request = rpc::RespondWorkflowTaskCompletedRequest {
            task_token: task.task_token.clone(),
            commands,
            ..Default::default()
        };
        self.call::<()>("RespondWorkflowTaskCompleted", request)
            .await
            .expect("completed");
        task
    }

    async fn history(
        &self,
        id: &str,
        filter: HistoryEventFilterType,
    ) -> Result<Vec<HistoryEvent>, Code> {
        let request = rpc::GetWorkflowExecutionHistoryRequest {
            namespace: "default".to_owned(),
            execution: execution(id, ""),
            history_event_filter_type: filter.into(),
            ..Default::default()
        };
        let response: Result<rpc::GetWorkflowExecutionHistoryResponse, _> =
            self.call("GetWorkflowExecutionHistory", request).await;
        response
            .map(|response| response.history.unwrap_or_default().events)
            .map_err(|status| status.code())
    }

    async fn count_events(&self, id: &str, kind: EventType) -> Result<usize, Code> {
        Ok(self
            .history(id, HistoryEventFilterType::AllEvent)
            .await?
            .iter()
            .filter(|event| event.event_type() == kind)
            .count())
    }
}

fn seconds(seconds: i64) -> Option<api::Duration> {
    Some(api::Duration { seconds, nanos: 0 })
}

fn activity() -> command::ScheduleActivityTaskCommandAttributes {
    let activity_id = "a".to_owned();
    let activity_type = Some(ActivityType {
        name: "type".to_owned(),
    });
    command::ScheduleActivityTaskCommandAttributes {
        activity_id,
        activity_type,
        start_to_close_timeout: seconds(600),
        ..Default::default()
    }
}

fn finish() -> command::CompleteWorkflowExecutionCommandAttributes {
    Default::default()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_store_for_tests_skips_a_month_while_a_client_waits() {
    const MONTH_S: i64 = 30 * 24 * 3_600;
    let store = kvorum::testing::TestStore::open().await.expect("opened");
    let temporal =
        TemporalConnection::new(&store.serve_temporal().await.expect("a port").to_string());
    temporal.start("nap").await;
    temporal
        .run_task(command::StartTimerCommandAttributes {
            timer_id: "t".to_owned(),
            start_to_fire_timeout: seconds(MONTH_S),
        })
        .await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(
        temporal.count_events("nap", EventType::TimerFired).await,
        Ok(0),
        "nobody waits yet"
    );
    let (closed, task) = tokio::join!(
        temporal.history("nap", HistoryEventFilterType::CloseEvent),
        temporal.run_task(finish())
    );
    let time_s = |event: &HistoryEvent| event.event_time.expect("a time").seconds;
    let started_s = time_s(&task.history.expect("events").events[0]);
    assert!(time_s(&closed.expect("closed")[0]) >= started_s + MONTH_S);
    assert_eq!(
        temporal
            .count_events("nap", EventType::WorkflowTaskTimedOut)
            .await,
        Ok(0),
        "no time is skipped during tasks"
    );
    store.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_reset_has_no_effect_after_the_new_run_has_continued() {
    let store = kvorum::testing::TestStore::open().await.expect("opened");
    let temporal =
        TemporalConnection::new(&store.serve_temporal().await.expect("a port").to_string());
    temporal.start("w").await;
    let request = rpc::ResetWorkflowExecutionRequest {
        namespace: "default".to_owned(),
        workflow_execution: temporal.run_task(finish()).await.workflow_execution,
        workflow_task_finish_event_id: 4,
        request_id: "reset".to_owned(),
        ..Default::default()
    };
    let reset = async || -> rpc::ResetWorkflowExecutionResponse {
        temporal
            .call("ResetWorkflowExecution", request.clone())
            .await
            .expect("reset")
    };
    let first = reset().await;
    temporal
        .run_task(command::ContinueAsNewWorkflowExecutionCommandAttributes::default())
        .await;
    assert_eq!(reset().await, first);
    assert_eq!(
        temporal
            .count_events("w", EventType::WorkflowTaskFailed)
            .await,
        Ok(0),
        "a reset adds this event"
    );
    store.close().await.expect("closed");
}
