//! Tests saga calls that wait until their deadline, with a cluster that stops replying.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::Client;
use crate::fake::{FakeCluster, NodeFault, shard};
use kvorum_protocol::v1::saga_reply::What as Reply;
use kvorum_protocol::v1::{SagaTask, SagaTasks, SagaView};
use kvorum_types::{ErrorKind, codec::keyspace};

const SHORT: Duration = Duration::from_millis(200);

/// Returns a cluster with a shard for sagas. The cluster sends the given replies, and then drops all further
/// requests about sagas.
async fn cluster(replies: impl IntoIterator<Item = Reply>) -> (FakeCluster, Client) {
    let cluster = FakeCluster::start().await;
    {
        let mut state = cluster.state.lock();
        let mut sagas = shard(7, None, None, 1);
        sagas.descriptor.range = keyspace::partitioned_range();
        state.shards.push(sagas);
        state.sagas = Some(replies.into_iter().collect());
    }
    let client = cluster.client().await.with_deadline(SHORT);
    (cluster, client)
}

fn saga(status: &str) -> Reply {
    let closed_unix_ms = if status == "running" { 0 } else { 1 };
    Reply::View(SagaView {
        status: status.into(),
        closed_unix_ms,
        ..SagaView::default()
    })
}

#[tokio::test]
async fn a_running_saga_is_returned_if_the_last_request_gets_no_reply() {
    let (_cluster, client) = cluster([saga("running"), saga("running")]).await;
    assert_eq!(
        client
            .connection()
            .wait_for_saga("trip-1")
            .await
            .expect("the last known state")
            .status,
        "running"
    );
}

#[tokio::test]
async fn waiting_ends_with_the_saga() {
    let (cluster, client) = cluster([saga("running"), saga("completed"), saga("running")]).await;
    assert_eq!(
        client
            .connection()
            .wait_for_saga("trip-1")
            .await
            .expect("its end")
            .status,
        "completed"
    );
    assert_eq!(
        cluster.state.lock().sagas.as_ref().map(|left| left.len()),
        Some(1),
        "no request after the end of the saga"
    );
}

#[tokio::test]
async fn waiting_without_any_reply_is_unavailable() {
    let (_cluster, client) = cluster([]).await;
    assert_eq!(
        client
            .connection()
            .wait_for_saga("trip-1")
            .await
            .expect_err("no reply")
            .kind,
        ErrorKind::Unavailable
    );
}

#[tokio::test]
async fn a_poll_with_one_reply_returns_no_tasks_instead_of_an_error() {
    let (_cluster, client) = cluster([Reply::Tasks(SagaTasks::default())]).await;
    assert_eq!(
        client
            .connection()
            .poll_saga_tasks("trip", "worker", 1)
            .await,
        Ok(Vec::new())
    );
    let task = SagaTask {
        step: "pay".into(),
        ..SagaTask::default()
    };
    let none = SagaTasks::default();
    let one = SagaTasks {
        tasks: vec![task.clone()],
        has_tasks: true,
    };
    let (_cluster, client) = cluster([none, one.clone(), one].map(Reply::Tasks)).await;
    assert_eq!(
        client
            .connection()
            .poll_saga_tasks("trip", "worker", 1)
            .await,
        Ok(vec![task])
    );
}

#[tokio::test]
async fn a_worker_whose_polls_are_denied_keeps_running() {
    let (cluster, client) = cluster([]).await;
    cluster.inject_always(NodeFault::Reply(ErrorKind::Denied));
    let stop = CancellationToken::new();
    for concurrency in [1, 64, usize::MAX] {
        let worker = client.sagas().worker("trip").concurrency(concurrency);
        tokio::time::timeout(SHORT, worker.run(stop.clone()))
            .await
            .expect_err("still running");
    }
}
