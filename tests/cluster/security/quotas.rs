//! Tests that excess requests are rejected with a recommended pause, and that clients still get their work done.

use futures::future::join_all;
use kvorum::Error;
use kvorum_protocol::v1::kv_client::KvClient;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::{convert, v1};

use super::SecureCluster;
use crate::support::eventually;

/// Sends puts in one message of a session, and returns the errors.
async fn flood(cluster: &SecureCluster, user: &str, count: u64, value_bytes: usize) -> Vec<Error> {
    let put = |call| {
        let put = v1::PutRequest {
            header: None,
            key: format!("key/{call}").into(),
            value: vec![0; value_bytes].into(),
            expiry: None,
        };
        v1::SessionRequest {
            call,
            request: Some(v1::session_request::Request::Put(put)),
        }
    };
    let message = v1::SessionRequests {
        requests: (0..count).map(put).collect(),
    };
    let mut kv = KvClient::new(cluster.channel(0, Some(user)).await);
    let mut session = kv
        .session(tokio_stream::once(message))
        .await
        .expect("a session")
        .into_inner();
    let mut errors = Vec::new();
    while let Some(message) = session.message().await.expect("no error") {
        errors.extend(
            message
                .replies
                .into_iter()
                .filter_map(|reply| match reply.reply {
                    Some(Reply::Error(error)) => Some(convert::error_from_proto(error)),
                    _ => None,
                }),
        );
    }
    errors
}

#[track_caller]
fn assert_rejections(errors: &[Error], reason: &str) {
    assert!(
        !errors.is_empty(),
        "nothing was rejected because of: {reason}"
    );
    for error in errors {
        assert!(
            error.overloaded && error.retry_after_ms > 0 && error.message.contains(reason),
            "{error:#?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn quotas_limit_only_their_user() {
    let cluster = SecureCluster::start(1, 1).await;
    for (user, quota) in [
        ("connections", "2"),
        ("requests-per-s", "20"),
        ("memory-mib", "1"),
    ] {
        cluster.create_user(user, "write keys key/");
        cluster.run(&format!("user set-quota {user} --{user} {quota}"));
    }
    cluster.create_user("unlimited", "write keys key/");
    assert_eq!(flood(&cluster, "unlimited", 500, 4096).await, []);
    assert_rejections(
        &flood(&cluster, "requests-per-s", 500, 1).await,
        "20 requests per second",
    );
    assert_rejections(&flood(&cluster, "memory-mib", 500, 4096).await, "1 MiB");

    let connect = async || {
        let mut kv = KvClient::new(cluster.channel(0, Some("connections")).await);
        kv.timestamp(v1::TimestampRequest::default())
            .await
            .map(|_| kv)
            .map_err(|status| convert::error_from_status(&status))
    };
    let first = connect().await.expect("allowed");
    let _second = connect().await.expect("allowed");
    assert_rejections(connect().await.err().as_slice(), "2 connections");
    drop(first);
    eventually("a closed connection no longer counts", async || {
        connect().await.map_err(|error| error.message)
    })
    .await;

    let client = cluster.client("requests-per-s").await;
    let added = join_all((0..50).map(|_| client.add("key/count", 1))).await;
    assert_eq!(
        added
            .into_iter()
            .map(|added| added.expect("the client waits and retries").value)
            .max(),
        Some(50)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overloaded_node_rejects_writes_without_executing_them() {
    let cluster = SecureCluster::start_with(1, 1, &[("KVORUM_MAX_REQUESTS", "50")]).await;
    let errors = flood(&cluster, "root", 500, 1).await;
    assert_rejections(&errors, "50 writes in progress");
    let client = cluster.client("root").await;
    let rows = client
        .scan(kvorum::client::ScanOptions::all())
        .collect_rows()
        .await
        .expect("scanned");
    assert_eq!(rows.len() + errors.len(), 500);
    let added = join_all((0..500).map(|_| client.add("count", 1))).await;
    assert_eq!(
        added
            .into_iter()
            .map(|added| added.expect("the client waits and retries").value)
            .max(),
        Some(500)
    );
}
