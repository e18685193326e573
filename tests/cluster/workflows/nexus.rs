//! The limit on Nexus endpoints, their allowed callers, and the restoration of endpoints, operations and callbacks from a backup.

use kvorum_temporal_server::api::command::ScheduleNexusOperationCommandAttributes;
use kvorum_temporal_server::api::common::{Callback, WorkflowType, callback};
use kvorum_temporal_server::api::enums::EventType;
use kvorum_temporal_server::api::namespace::UpdateNamespaceInfo;
use kvorum_temporal_server::api::nexus::{
    EndpointSpec, EndpointTarget, StartOperationRequest, endpoint_target, request,
};
use kvorum_temporal_server::api::{normal_queue, operator, service as rpc};
use prost::Message;

use super::security::connect;
use super::{QUEUE, TemporalConnection, finish, seconds};
use crate::backups::{Backups, on, test_each_storage};
use crate::security::SecureCluster;
use crate::support::{Cluster, TIMEOUT, WITH_TEMPORAL};

async fn create_endpoint(temporal: &TemporalConnection, name: &str) -> Result<(), tonic::Status> {
    create_endpoint_for(temporal, name, "default").await
}

pub(super) async fn create_endpoint_for(
    temporal: &TemporalConnection,
    name: &str,
    namespace: &str,
) -> Result<(), tonic::Status> {
    let worker = endpoint_target::Worker {
        namespace: namespace.to_owned(),
        task_queue: QUEUE.to_owned(),
    };
    let target = Some(EndpointTarget {
        variant: Some(endpoint_target::Variant::Worker(worker)),
    });
    let spec = Some(EndpointSpec {
        name: name.to_owned(),
        target,
        description: None,
    });
    let path = "/temporal.api.operatorservice.v1.OperatorService/CreateNexusEndpoint";
    temporal
        .send(
            path,
            operator::CreateNexusEndpointRequest { spec }.encode_to_vec(),
            TIMEOUT,
        )
        .await
        .map(drop)
}

/// Schedules an operation with the next workflow task, and returns the request that its handler receives.
async fn call_operation(temporal: &TemporalConnection) -> StartOperationRequest {
    let endpoint = "shop".to_owned();
    temporal
        .run_task(ScheduleNexusOperationCommandAttributes {
            endpoint,
            ..Default::default()
        })
        .await;
    next_request(temporal).await
}

async fn next_request(temporal: &TemporalConnection) -> StartOperationRequest {
    let namespace = "default".to_owned();
    let task_queue = normal_queue(QUEUE);
    let poll = rpc::PollNexusTaskQueueRequest {
        namespace,
        task_queue,
        ..Default::default()
    };
    let task: rpc::PollNexusTaskQueueResponse = temporal
        .call("PollNexusTaskQueue", poll)
        .await
        .expect("polled");
    match task.request.and_then(|it| it.variant) {
        Some(request::Variant::StartOperation(start)) => start,
        other => panic!("not a start: {other:?}"),
    }
}

test_each_storage!(a_restored_callback_completes_its_operation);

async fn a_restored_callback_completes_its_operation(backups: Backups) {
    let old = Cluster::start_with(1, 1, &[WITH_TEMPORAL]).await;
    let temporal = TemporalConnection::new(&old.nodes[0].temporal);
    temporal.start("caller").await;
    create_endpoint(&temporal, "shop").await.expect("created");
    let first = call_operation(&temporal).await;
    let variant = Some(callback::Variant::Nexus(callback::Nexus {
        url: first.callback,
        header: first.callback_header,
    }));
    let start = rpc::StartWorkflowExecutionRequest {
        namespace: "default".to_owned(),
        workflow_id: "handler".to_owned(),
        request_id: first.request_id.clone(),
        workflow_type: Some(WorkflowType {
            name: "type".to_owned(),
        }),
        task_queue: normal_queue(QUEUE),
        workflow_task_timeout: seconds(120),
        completion_callbacks: vec![Callback {
            variant,
            links: Vec::new(),
        }],
        ..Default::default()
    };
    temporal
        .call::<()>("StartWorkflowExecution", start)
        .await
        .expect("started");
    backups.run(on(&old), "create");
    drop(old);

    let new = Cluster::start_with(1, 2, &[WITH_TEMPORAL]).await;
    backups.run(on(&new), "restore");
    let temporal = TemporalConnection::new(&new.nodes[0].temporal);
    temporal.run_task(finish()).await;
    assert_ne!(call_operation(&temporal).await.request_id, first.request_id);
    assert_eq!(
        temporal
            .count_events("caller", EventType::NexusOperationCompleted)
            .await,
        Ok(1)
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn concurrent_calls_cannot_exceed_the_limit_on_endpoints() {
    let cluster = Cluster::start_with(1, 1, &[WITH_TEMPORAL]).await;
    let temporal = TemporalConnection::new(&cluster.nodes[0].temporal);
    // This call is retried until the engine runs.
    temporal.start("first").await;
    let names = Vec::from_iter((0..504).map(|number| format!("shop-{number}")));
    let mut errors = Vec::new();
    for names in names.chunks(8) {
        let calls = names.iter().map(|name| create_endpoint(&temporal, name));
        errors.extend(
            futures::future::join_all(calls)
                .await
                .into_iter()
                .filter_map(Result::err),
        );
    }
    assert_eq!(errors.len(), 4, "{errors:?}");
    assert!(
        errors
            .iter()
            .all(|error| error.message().contains("limit of 500")),
        "{errors:?}"
    );
}

async fn allow_callers(temporal: &TemporalConnection, key: &str, callers: &str) {
    let data = [(key.to_owned(), callers.to_owned())].into();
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
        .expect("updated");
}

async fn register_other(temporal: &TemporalConnection) {
    let register = rpc::RegisterNamespaceRequest {
        namespace: "other".to_owned(),
        workflow_execution_retention_period: seconds(86_400),
        ..Default::default()
    };
    temporal
        .call::<()>("RegisterNamespace", register)
        .await
        .expect("registered");
}

/// Starts a standalone operation of the endpoint `shop` in the namespace `other`.
async fn start_in_other(temporal: &TemporalConnection, id: &str) {
    let start = rpc::StartNexusOperationExecutionRequest {
        namespace: "other".to_owned(),
        operation_id: id.to_owned(),
        endpoint: "shop".to_owned(),
        service: "orders".to_owned(),
        operation: id.to_owned(),
        ..Default::default()
    };
    temporal
        .call::<()>("StartNexusOperationExecution", start)
        .await
        .expect("started");
}

async fn assert_other_is_refused(temporal: &TemporalConnection) {
    start_in_other(temporal, "refused").await;
    let poll = rpc::PollNexusOperationExecutionRequest {
        namespace: "other".to_owned(),
        operation_id: "refused".to_owned(),
        ..Default::default()
    };
    let polled: rpc::PollNexusOperationExecutionResponse = temporal
        .call("PollNexusOperationExecution", poll)
        .await
        .expect("polled");
    assert!(
        format!("{:?}", polled.outcome).contains("list kvorum.nexus_callers\""),
        "{polled:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn with_users_an_endpoint_allows_only_its_own_namespace_by_default() {
    let cluster = SecureCluster::start_with(1, 1, &[WITH_TEMPORAL]).await;
    let admin = connect(&cluster, Some(("admin", "admin cluster"))).await;
    let other = connect(&cluster, Some(("other", "write namespace other"))).await;
    admin.start("own").await;
    register_other(&admin).await;
    create_endpoint(&admin, "shop").await.expect("created");
    assert_other_is_refused(&other).await;
    let link = call_operation(&admin).await.links.remove(0).url;
    assert!(link.contains("/workflows/own/"), "{link}");

    // A workflow is refused too, even if its user may do everything.
    create_endpoint_for(&admin, "bank", "other")
        .await
        .expect("created");
    admin.start("refused").await;
    admin
        .run_task(ScheduleNexusOperationCommandAttributes {
            endpoint: "bank".to_owned(),
            ..Default::default()
        })
        .await;
    let history = format!("{:?}", admin.run_task(finish()).await.history);
    assert!(history.contains("UNAUTHORIZED"), "{history}");

    allow_callers(&admin, "kvorum.nexus_callers", "other").await;
    start_in_other(&other, "listed").await;
    assert_eq!(next_request(&admin).await.operation, "listed");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_allowed_namespaces_can_call_an_endpoint() {
    let cluster = Cluster::start_with(1, 2, &[WITH_TEMPORAL]).await;
    let temporal = TemporalConnection::new(&cluster.nodes[0].temporal);
    temporal.start("refused").await;
    create_endpoint(&temporal, "shop").await.expect("created");
    // The list names the target namespace, which must not admit other callers.
    allow_callers(&temporal, "kvorum.nexus_callers", "default").await;
    register_other(&temporal).await;
    assert_other_is_refused(&temporal).await;

    allow_callers(&temporal, "kvorum.nexus_callers.shop", "other").await;
    let endpoint = "shop".to_owned();
    temporal
        .run_task(ScheduleNexusOperationCommandAttributes {
            endpoint,
            ..Default::default()
        })
        .await;
    let history = format!("{:?}", temporal.run_task(finish()).await.history);
    assert!(
        history.contains("UNAUTHORIZED") && history.contains("list kvorum.nexus_callers.shop"),
        "{history}"
    );

    allow_callers(&temporal, "kvorum.nexus_callers.shop", "other,default").await;
    temporal.start("allowed").await;
    let link = call_operation(&temporal).await.links.remove(0).url;
    assert!(
        link.contains("/workflows/allowed/"),
        "the handler has received a refused request: {link}"
    );
}
