//! A worker for the workflows and their activity. It keeps no state between tasks.

use std::time::Duration;

use kvorum_temporal_workflow::api::history::HistoryEvent;
use kvorum_temporal_workflow::api::{self, service};
use tokio::time::sleep;
use tonic::Status;

use super::connection::{NAMESPACE, QUEUE, TemporalNodes, decode, encode};
use super::workflows::ReplayedWorkflow;

const POLL_TIME: Duration = Duration::from_secs(5);
/// Each poller executes one task at a time, and a task needs two commits. With few pollers and slow disks, the worker
/// would fall behind a heavy load, and the final reads would blame the cluster.
const POLLERS: usize = 32;

/// Executes tasks until the worker is killed.
pub async fn work(addresses: Vec<String>) {
    let nodes = &TemporalNodes::new(&addresses, POLL_TIME);
    let poll = |number: usize| async move {
        loop {
            let done = if number.is_multiple_of(2) {
                workflow_task(nodes).await
            } else {
                activity_task(nodes).await
            };
            // A task that has failed times out, and is dispatched again.
            if done.is_err() {
                sleep(Duration::from_millis(200)).await;
            }
        }
    };
    futures::future::join_all((0..POLLERS).map(poll)).await;
}

/// Returns the events of a workflow from the page with this token.
pub async fn history(
    nodes: &TemporalNodes,
    id: &str,
    mut next_page_token: Vec<u8>,
) -> Result<Vec<HistoryEvent>, Status> {
    let mut events = Vec::new();
    loop {
        let request = service::GetWorkflowExecutionHistoryRequest {
            namespace: NAMESPACE.into(),
            execution: api::execution(id, ""),
            next_page_token,
            ..Default::default()
        };
        let page: service::GetWorkflowExecutionHistoryResponse = nodes.call(request).await?;
        events.extend(page.history.unwrap_or_default().events);
        next_page_token = page.next_page_token;
        if next_page_token.is_empty() {
            return Ok(events);
        }
    }
}

async fn workflow_task(nodes: &TemporalNodes) -> Result<(), Status> {
    let namespace = NAMESPACE.into();
    let task_queue = api::normal_queue(QUEUE);
    let poll = service::PollWorkflowTaskQueueRequest {
        namespace,
        task_queue,
        ..Default::default()
    };
    let task: service::PollWorkflowTaskQueueResponse = nodes.call(poll).await?;
    let Some(execution) = task.workflow_execution else {
        return Ok(());
    };
    let mut events = task.history.unwrap_or_default().events;
    if !task.next_page_token.is_empty() {
        events.extend(history(nodes, &execution.workflow_id, task.next_page_token).await?);
    }
    let workflow = ReplayedWorkflow::new(&execution.workflow_id, &events);
    assert!(
        !workflow.is_inconsistent,
        "a worker can't replay the history of its task: {events:?}"
    );
    let completion = service::RespondWorkflowTaskCompletedRequest {
        namespace: NAMESPACE.into(),
        task_token: task.task_token,
        commands: Vec::from_iter(workflow.next_command()),
        ..Default::default()
    };
    nodes.retry(completion).await
}

async fn activity_task(nodes: &TemporalNodes) -> Result<(), Status> {
    let namespace = NAMESPACE.into();
    let task_queue = api::normal_queue(QUEUE);
    let poll = service::PollActivityTaskQueueRequest {
        namespace,
        task_queue,
        ..Default::default()
    };
    let task: service::PollActivityTaskQueueResponse = nodes.call(poll).await?;
    if task.task_token.is_empty() {
        return Ok(());
    }
    sleep(Duration::from_millis(50)).await;
    let completion = service::RespondActivityTaskCompletedRequest {
        namespace: NAMESPACE.into(),
        task_token: task.task_token,
        result: encode(2 * decode::<i64>(&task.input)),
        ..Default::default()
    };
    nodes.retry(completion).await
}
