//! Workflows continue when their shard is split, and when a backup is restored into another cluster.

use futures::future::join_all;
use kvorum_temporal_server::api::command::ScheduleActivityTaskCommandAttributes;
use kvorum_temporal_server::api::common::{Payload, Payloads};
use kvorum_temporal_server::api::enums::{EventType, HistoryEventFilterType};
use kvorum_temporal_server::api::service as rpc;

use super::{TemporalConnection, activity, finish};
use crate::backups::{Backups, on, test_each_storage};
use crate::support::{Cluster, WITH_TEMPORAL};

async fn complete_activity(temporal: &TemporalConnection, task_token: Vec<u8>) {
    let request = rpc::RespondActivityTaskCompletedRequest {
        task_token,
        ..Default::default()
    };
    temporal
        .call::<()>("RespondActivityTaskCompleted", request)
        .await
        .expect("completed");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn waiting_polls_receive_the_tasks_of_both_halves_of_a_split_shard() {
    let cluster = Cluster::start_with(3, 1, &[WITH_TEMPORAL]).await;
    let client = cluster.client().await;
    let temporal = TemporalConnection::new(&cluster.nodes[2].temporal);
    let ids: Vec<_> = (0..60).map(|number| format!("w{number}")).collect();
    join_all(ids.iter().map(|id| temporal.start(id))).await;
    join_all(ids.iter().map(|_| temporal.run_task(activity()))).await;
    let activities = join_all(ids.iter().map(|_| temporal.activity_task())).await;
    let split_and_continue = async {
        cluster.split(&client, 0, None).await;
        let router = kvorum::Client::connect(cluster.endpoints())
            .await
            .expect("connected");
        assert_eq!(
            router
                .connection()
                .saga_shard_starts()
                .await
                .expect("a map")
                .len(),
            2,
            "the split divides the workflows"
        );
        join_all(
            activities
                .into_iter()
                .map(|task| complete_activity(&temporal, task.task_token)),
        )
        .await;
    };
    tokio::join!(
        join_all(ids.iter().map(|_| temporal.run_task(finish()))),
        split_and_continue
    );
    for id in &ids {
        assert_eq!(
            temporal
                .count_events(id, EventType::WorkflowExecutionCompleted)
                .await,
            Ok(1)
        );
    }
}

test_each_storage!(
    #[ignore = "slow: run scripts/test --all"]
    a_restored_workflow_continues_with_its_largest_payload,
);

async fn a_restored_workflow_continues_with_its_largest_payload(backups: Backups) {
    let input = Some(Payloads {
        payloads: vec![Payload {
            data: vec![7; 2 * 1024 * 1024 - 16],
            ..Payload::default()
        }],
    });
    let old = Cluster::start_with(1, 1, &[WITH_TEMPORAL]).await;
    let temporal = TemporalConnection::new(&old.nodes[0].temporal);
    temporal.start("w").await;
    temporal
        .run_task(ScheduleActivityTaskCommandAttributes {
            input: input.clone(),
            ..activity()
        })
        .await;
    backups.run(on(&old), "create");
    drop(old);

    let new = Cluster::start_with(3, 2, &[WITH_TEMPORAL]).await;
    backups.run(on(&new), "restore");
    let temporal = TemporalConnection::new(&new.nodes[0].temporal);
    let task = temporal.activity_task().await;
    assert!(task.input == input);
    complete_activity(&temporal, task.task_token).await;
    temporal.run_task(finish()).await;
    let closed = temporal
        .history("w", HistoryEventFilterType::CloseEvent)
        .await
        .expect("closed");
    assert_eq!(
        closed[0].event_type(),
        EventType::WorkflowExecutionCompleted
    );
}
