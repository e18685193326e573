//! The metrics of task queues, fairness under a new leader, and the limits of a namespace.

use kvorum_temporal_server::api::common::Priority;
use kvorum_temporal_server::api::history::history_event::Attributes as Event;
use kvorum_temporal_server::api::namespace::UpdateNamespaceInfo;
use rustix::process::Signal;

use super::*;
use crate::incidents::{metric, require};
use crate::support::{Cluster, Process, WITH_TEMPORAL};

const LABELS: &str = r#"namespace="default",queue="queue""#;

/// Completes the next workflow task with one activity for each letter, which is its fairness key.
async fn schedule(temporal: &TemporalConnection, keys: &str) -> Result<(), Status> {
    let commands = keys.char_indices().map(|(number, key)| {
        let priority = Some(Priority {
            fairness_key: key.to_string(),
            ..Priority::default()
        });
        let activity = command::ScheduleActivityTaskCommandAttributes {
            activity_id: number.to_string(),
            priority,
            ..activity()
        };
        Command {
            attributes: Some(activity.into()),
            ..Command::default()
        }
    });
    let task_token = temporal.workflow_task().await.task_token;
    let request = rpc::RespondWorkflowTaskCompletedRequest {
        task_token,
        commands: commands.collect(),
        ..Default::default()
    };
    temporal.call("RespondWorkflowTaskCompleted", request).await
}

/// Waits until exactly one of the nodes reports a series, with an accepted value. Returns that node.
async fn only_reporter(
    nodes: &[&Process],
    series: &str,
    is_expected: impl Fn(f64) -> bool,
) -> usize {
    eventually(series, async || {
        let mut values = Vec::new();
        for (index, node) in nodes.iter().enumerate() {
            metric(node, "kvorum_ready").await?;
            values.extend(metric(node, series).await.map(|value| (index, value)));
        }
        require(
            matches!(values[..], [(_, value)] if is_expected(value)),
            format!("{values:?}"),
        )?;
        Ok(values[0].0)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn the_gauges_and_the_order_of_a_backlog_move_to_a_new_leader() {
    let cluster = Cluster::start_with(3, 1, &[WITH_TEMPORAL]).await;
    let temporal = TemporalConnection::new(&cluster.nodes[0].temporal);
    let all = Vec::from_iter(&cluster.nodes);
    temporal.start("w").await;
    schedule(&temporal, "aaaabb").await.expect("scheduled");
    let [tasks, age] = ["tasks", "age_seconds"]
        .map(|name| format!(r#"kvorum_workflow_backlog_{name}{{{LABELS},kind="activity"}}"#));
    let mut others = all.clone();
    let first = others.remove(only_reporter(&all, &tasks, |count| count as u64 == 6).await);
    first.signal(Signal::STOP);
    only_reporter(&others, &tasks, |count| count as u64 == 6).await;
    first.signal(Signal::CONT);
    only_reporter(&all, &age, |age_s| age_s > 1.0).await;
    let mut keys = String::new();
    for _ in 0..6 {
        keys += &temporal
            .activity_task()
            .await
            .priority
            .expect("a priority")
            .fairness_key;
    }
    assert!(keys.ends_with("aa"), "{keys}");
}

#[tokio::test(flavor = "multi_thread")]
async fn waits_failures_timers_and_outcomes_are_counted() {
    let cluster = Cluster::start_with(1, 1, &[WITH_TEMPORAL]).await;
    let temporal = TemporalConnection::new(&cluster.nodes[0].temporal);
    temporal.start("w").await;
    temporal.run_task(activity()).await;
    for call in ["RespondActivityTaskFailed", "RespondActivityTaskCompleted"] {
        // The token has the same field number in both requests.
        let task_token = temporal.activity_task().await.task_token;
        let request = rpc::RespondActivityTaskFailedRequest {
            task_token,
            ..Default::default()
        };
        temporal.call::<()>(call, request).await.expect("reported");
    }
    temporal.run_task(finish()).await;
    for (series, expected) in [
        (
            format!(r#"task_wait_seconds_bucket{{{LABELS},kind="activity",le="3600"}}"#),
            2,
        ),
        (
            format!(r#"task_failures_total{{{LABELS},kind="activity",type="type"}}"#),
            1,
        ),
        (
            format!(r#"task_failures_total{{{LABELS},kind="workflow",type="type"}}"#),
            0,
        ),
        (
            format!(r#"runs_closed_total{{{LABELS},type="type",status="Completed"}}"#),
            1,
        ),
        (
            r#"timer_delay_seconds_count{namespace="default"}"#.to_owned(),
            1,
        ),
    ] {
        only_reporter(
            &[&cluster.nodes[0]],
            &format!("kvorum_workflow_{series}"),
            |count| count as u64 == expected,
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_limits_of_a_namespace_apply_to_its_running_workflows() {
    let store = kvorum::testing::TestStore::open().await.expect("opened");
    let temporal =
        TemporalConnection::new(&store.serve_temporal().await.expect("a port").to_string());
    let set = async |key: &str, value: &str| {
        let data = [(format!("kvorum.limit.{key}"), value.to_owned())].into();
        let update_info = Some(UpdateNamespaceInfo {
            data,
            ..Default::default()
        });
        let request = rpc::UpdateNamespaceRequest {
            namespace: "default".to_owned(),
            update_info,
            ..Default::default()
        };
        temporal
            .call::<()>("UpdateNamespace", request)
            .await
            .map_err(|status| status.code())
    };
    temporal.start("w").await;
    assert_eq!(
        set("numPendingActivities.error", "1000000").await,
        Err(Code::InvalidArgument)
    );
    set("numPendingActivities.error", "2").await.expect("set");
    set("historyCount.suggestContinueAsNew", "4")
        .await
        .expect("set");
    let error = schedule(&temporal, "abc")
        .await
        .expect_err("too many activities");
    assert!(error.message().contains("limit of 2"), "{error}");

    // The events of this repeated task are recorded when it completes. They must be those that the worker has seen.
    let task_token = temporal.workflow_task().await.task_token;
    set("historyCount.suggestContinueAsNew", "")
        .await
        .expect("removed");
    let request = rpc::RespondWorkflowTaskCompletedRequest {
        task_token,
        ..Default::default()
    };
    temporal
        .call::<()>("RespondWorkflowTaskCompleted", request)
        .await
        .expect("completed");
    let events = temporal
        .history("w", HistoryEventFilterType::AllEvent)
        .await
        .expect("read");
    let suggestions = events
        .into_iter()
        .filter_map(|event| match event.attributes? {
            Event::WorkflowTaskStartedEventAttributes(started) => {
                Some(started.suggest_continue_as_new)
            }
            _ => None,
        });
    assert_eq!(Vec::from_iter(suggestions), [false, true]);
    store.close().await.expect("closed");
}
