//! Transactions that change keys and workflows together, and the changes of workflows in the changelog.

use std::collections::BTreeMap;

use futures::future::join_all;
use kvorum::client::{ChangeEvent, Since, SubscribeOptions, WorkflowAction};
use kvorum::{Client, ErrorKind};
use kvorum_temporal_server::api::enums::{EventType, HistoryEventFilterType};
use kvorum_temporal_server::api::history::history_event::Attributes;
use kvorum_temporal_server::api::namespace::UpdateNamespaceInfo;
use kvorum_temporal_server::api::service as rpc;
use tonic::Code;

use super::{QUEUE, TemporalConnection, activity, finish};
use crate::support::{Cluster, TIMEOUT, WITH_TEMPORAL, eventually};

/// Adds 1 to a counter, together with an action.
async fn count_with(client: &Client, key: &str, action: &WorkflowAction) -> Result<(), ErrorKind> {
    let committed = client.transact(async |txn| {
        txn.add(key, 1)?;
        txn.workflow(action.clone())
    });
    committed.await.map(drop).map_err(|error| error.kind)
}

async fn counter(client: &Client, key: &str) -> i64 {
    client
        .get(key)
        .await
        .expect("read")
        .map_or(0, |record| record.counter().expect("a counter"))
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_and_workflows_change_together_or_not_at_all() {
    let cluster = Cluster::start_with(3, 3, &[WITH_TEMPORAL]).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let temporal = TemporalConnection::new(&cluster.nodes[0].temporal);
    let start = WorkflowAction::start("order", "type", QUEUE).arg(&17);
    let signal = WorkflowAction::signal("order", "paid");
    assert_eq!(
        count_with(&client, "signals", &signal).await,
        Err(ErrorKind::Denied)
    );
    let partly_invalid = client.transact(async |txn| {
        txn.workflow(start.clone())
            .and(txn.workflow(WorkflowAction::signal("other", "s")))
    });
    assert_eq!(
        partly_invalid.await.map(drop).map_err(|error| error.kind),
        Err(ErrorKind::Denied)
    );
    assert_eq!(
        temporal
            .count_events("order", EventType::WorkflowExecutionStarted)
            .await,
        Err(Code::NotFound)
    );

    let starts = join_all([(); 4].map(|()| count_with(&client, "starts", &start))).await;
    assert_eq!(
        starts
            .iter()
            .filter(|it| **it == Err(ErrorKind::Invalid))
            .count(),
        3,
        "{starts:?}"
    );
    let task = temporal.run_task(activity()).await;
    let Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) =
        &task.history.expect("events").events[0].attributes
    else {
        panic!("the first event is not the start")
    };
    assert_eq!(
        started.input.as_ref().expect("an input").payloads[0].data,
        b"17"
    );

    let complete =
        WorkflowAction::complete_activity("order", temporal.activity_task().await.task_token)
            .result(&true);
    let completions =
        join_all([(); 4].map(|()| count_with(&client, "completions", &complete))).await;
    assert_eq!(
        completions
            .iter()
            .filter(|it| **it == Err(ErrorKind::Denied))
            .count(),
        3,
        "{completions:?}"
    );
    temporal.run_task(finish()).await;
    assert_eq!(
        count_with(&client, "signals", &signal).await,
        Err(ErrorKind::Denied)
    );
    assert_eq!(
        temporal
            .count_events("order", EventType::ActivityTaskCompleted)
            .await,
        Ok(1)
    );
    assert_eq!(
        join_all(["starts", "completions", "signals"].map(|key| counter(&client, key))).await,
        [1, 1, 0]
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn each_committed_signal_is_recorded_once_while_nodes_are_killed() {
    const WORKFLOWS: usize = 6;
    let mut cluster = Cluster::start_with(3, 3, &[WITH_TEMPORAL]).await;
    let client = cluster.client().await;
    let temporal = TemporalConnection::new(&cluster.nodes[0].temporal);
    let ids: Vec<_> = (0..WORKFLOWS).map(|number| format!("w{number}")).collect();
    join_all(ids.iter().map(|id| temporal.start(id))).await;
    let stop = tokio_util::sync::CancellationToken::new();
    // Two writers for each workflow, so that they conflict. Outcomes may be unknown, but the counter tells the truth.
    let writers = join_all(ids.iter().chain(&ids).map(async |id| {
        for _ in 0..400 {
            let _unknown = count_with(&client, id, &WorkflowAction::signal(id, "s")).await;
            if stop
                .run_until_cancelled(tokio::time::sleep(std::time::Duration::from_millis(50)))
                .await
                .is_none()
            {
                break;
            }
        }
    }));
    let faults = async {
        for node in 0..3 {
            tokio::time::sleep(std::time::Duration::from_millis(700)).await;
            cluster.kill(node);
            cluster.restart(node);
            cluster.wait_serving().await;
        }
        stop.cancel();
    };
    tokio::join!(writers, faults);
    for id in &ids {
        eventually("the signals match the counter", async || {
            let signals = temporal
                .count_events(id, EventType::WorkflowExecutionSignaled)
                .await
                .expect("a history");
            let count = counter(&client.with_deadline(TIMEOUT), id).await;
            (count > 0 && signals as i64 == count)
                .then_some(())
                .ok_or(format!("{signals} signals, but {count} commits"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_changelog_has_the_start_the_end_and_the_deletion_of_each_run() {
    let cluster = Cluster::start_with(3, 3, &[WITH_TEMPORAL]).await;
    let client = cluster.client().await;
    let temporal = TemporalConnection::new(&cluster.nodes[1].temporal);
    let data = [("kvorum.changelog_prefix".to_owned(), "runs/".to_owned())].into();
    let update_info = Some(UpdateNamespaceInfo {
        data,
        ..Default::default()
    });
    let update = rpc::UpdateNamespaceRequest {
        namespace: "default".to_owned(),
        update_info,
        ..Default::default()
    };
    temporal
        .call::<()>("UpdateNamespace", update)
        .await
        .expect("updated");
    let ids = ["a", "b", "c", "d", "e"];
    for id in ids {
        temporal.start(id).await;
        temporal.run_task(finish()).await;
        temporal
            .history(id, HistoryEventFilterType::CloseEvent)
            .await
            .expect("closed");
        let workflow_execution = kvorum_temporal_server::api::execution(id, "");
        let delete = rpc::DeleteWorkflowExecutionRequest {
            namespace: "default".to_owned(),
            workflow_execution,
        };
        temporal
            .call::<()>("DeleteWorkflowExecution", delete)
            .await
            .expect("deleted");
    }
    let mut changes = client
        .subscribe(SubscribeOptions::prefix("runs/").since(Since::Oldest))
        .expect("subscribed");
    let mut statuses: BTreeMap<_, Vec<String>> = BTreeMap::new();
    while statuses.values().flatten().count() < 3 * ids.len() {
        let delivery = tokio::time::timeout(TIMEOUT, changes.recv())
            .await
            .expect("in time")
            .expect("an event");
        let ChangeEvent::Changes(transaction) = delivery.event else {
            continue;
        };
        for change in transaction.changes {
            let summary = change
                .value
                .map(|value| serde_json::from_slice::<serde_json::Value>(&value).expect("JSON"));
            statuses
                .entry(change.key)
                .or_default()
                .push(summary.unwrap_or_default()["status"].to_string());
        }
    }
    assert_eq!(
        statuses.into_values().collect::<Vec<_>>(),
        [[r#""Running""#, r#""Completed""#, "null"]; 5]
    );

    // Unique indexes also check these keys.
    let spec = kvorum::client::IndexSpec::new("statuses", kvorum::client::IndexKind::Unique)
        .on("$.status");
    client
        .with_deadline(TIMEOUT)
        .indexes()
        .ensure(spec)
        .await
        .expect("built");
    temporal.start("f").await;
    assert!(
        client
            .put("other", r#"{"status":"Running"}"#)
            .await
            .is_err_and(|error| error.is_duplicate())
    );
}
