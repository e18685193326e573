//! Worker deployments: the routing of waiting tasks, also after a restore, and the replacement of unused versions.

use std::collections::BTreeSet;

use futures::future::join_all;
use kvorum_temporal_server::api::deployment::{WorkerDeploymentOptions, WorkerDeploymentVersion};
use kvorum_temporal_server::api::enums::{VersioningBehavior, WorkerVersioningMode};
use kvorum_temporal_server::api::{normal_queue, service as rpc};
use tonic::Code;

use super::{QUEUE, TemporalConnection};
use crate::backups::{Backups, on};
use crate::support::{Cluster, WITH_TEMPORAL};

async fn make_current(temporal: &TemporalConnection, build_id: &str) {
    let request = rpc::SetWorkerDeploymentCurrentVersionRequest {
        namespace: "default".to_owned(),
        deployment_name: "shop".to_owned(),
        build_id: build_id.to_owned(),
        allow_no_pollers: true,
        ignore_missing_task_queues: true,
        ..Default::default()
    };
    temporal
        .call::<()>("SetWorkerDeploymentCurrentVersion", request)
        .await
        .expect("changed");
}

/// Pins the workflow of the version's next task, and returns its id. If `continues` is true, another task follows.
async fn pin_next(temporal: &TemporalConnection, build_id: &str, continues: bool) -> String {
    let deployment_options = Some(WorkerDeploymentOptions {
        deployment_name: "shop".to_owned(),
        build_id: build_id.to_owned(),
        worker_versioning_mode: WorkerVersioningMode::Versioned.into(),
    });
    let poll = rpc::PollWorkflowTaskQueueRequest {
        namespace: "default".to_owned(),
        task_queue: normal_queue(QUEUE),
        deployment_options: deployment_options.clone(),
        ..Default::default()
    };
    let task: rpc::PollWorkflowTaskQueueResponse = temporal
        .call("PollWorkflowTaskQueue", poll)
        .await
        .expect("polled");
    let id = task
        .workflow_execution
        .expect("a task has arrived")
        .workflow_id;
    let result = rpc::RespondWorkflowTaskCompletedRequest {
        task_token: task.task_token,
        versioning_behavior: VersioningBehavior::Pinned.into(),
        force_create_new_workflow_task: continues,
        deployment_options,
        ..Default::default()
    };
    temporal
        .call::<()>("RespondWorkflowTaskCompleted", result)
        .await
        .expect("completed");
    id
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn waiting_tasks_follow_the_current_version_unless_they_are_pinned() {
    let backups = Backups::new();
    let old = Cluster::start_with(1, 1, &[WITH_TEMPORAL]).await;
    let temporal = TemporalConnection::new(&old.nodes[0].temporal);
    temporal.start("pinned").await;
    make_current(&temporal, "A").await;
    assert_eq!(pin_next(&temporal, "A", true).await, "pinned");
    let ids: BTreeSet<_> = (0..20).map(|number| format!("w{number}")).collect();
    join_all(ids.iter().map(|id| temporal.start(id))).await;
    backups.run(on(&old), "create");
    drop(old);

    let new = Cluster::start_with(3, 2, &[WITH_TEMPORAL]).await;
    backups.run(on(&new), "restore");
    let temporal = TemporalConnection::new(&new.nodes[0].temporal);
    make_current(&temporal, "B").await;
    let moved = join_all(ids.iter().map(|_| pin_next(&temporal, "B", false))).await;
    assert_eq!(BTreeSet::from_iter(moved), ids);
    assert_eq!(pin_next(&temporal, "A", false).await, "pinned");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_accepted_request_replaces_an_unused_version() {
    let store = kvorum::testing::TestStore::open().await.expect("opened");
    let temporal =
        TemporalConnection::new(&store.serve_temporal().await.expect("a port").to_string());
    let version = |number: u32| {
        Some(WorkerDeploymentVersion {
            deployment_name: "shop".to_owned(),
            build_id: number.to_string(),
        })
    };
    make_current(&temporal, "A").await;
    for number in 1..100 {
        let request = rpc::CreateWorkerDeploymentVersionRequest {
            namespace: "default".to_owned(),
            deployment_version: version(number),
            request_id: number.to_string(),
            ..Default::default()
        };
        temporal
            .call::<()>("CreateWorkerDeploymentVersion", request)
            .await
            .expect("created");
    }
    let describe_oldest = async || {
        let request = rpc::DescribeWorkerDeploymentVersionRequest {
            namespace: "default".to_owned(),
            deployment_version: version(1),
            ..Default::default()
        };
        temporal
            .call::<()>("DescribeWorkerDeploymentVersion", request)
            .await
            .map_err(|status| status.code())
    };
    let request = rpc::SetWorkerDeploymentCurrentVersionRequest {
        namespace: "default".to_owned(),
        deployment_name: "shop".to_owned(),
        build_id: "B".to_owned(),
        allow_no_pollers: true,
        conflict_token: b"outdated".to_vec(),
        ..Default::default()
    };
    let refused = temporal
        .call::<()>("SetWorkerDeploymentCurrentVersion", request)
        .await;
    assert_eq!(
        refused.map_err(|status| status.code()),
        Err(Code::FailedPrecondition)
    );
    assert_eq!(describe_oldest().await, Ok(()));
    make_current(&temporal, "B").await;
    assert_eq!(describe_oldest().await, Err(Code::NotFound));
    store.close().await.expect("closed");
}
