//! A client that runs for days sees what it would see on etcd.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::connect;
use crate::security::{PASSWORD, SecureCluster};
use crate::support::WITH_ETCD;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn an_idle_json_connection_stays_open() {
    let cluster = super::start(1, &[]).await;
    connect(&cluster.nodes[0].etcd).await;
    let mut connection = TcpStream::connect(&cluster.nodes[0].etcd)
        .await
        .expect("connected");
    // By default, the HTTP server closes a connection after 30 seconds.
    for idle_s in [0, 35] {
        tokio::time::sleep(Duration::from_secs(idle_s)).await;
        connection
            .write_all(b"GET /version HTTP/1.1\r\nhost: etcd\r\n\r\n")
            .await
            .expect("sent");
        let mut response = Vec::new();
        while !response.contains(&b'}') {
            assert_ne!(
                connection.read_buf(&mut response).await.expect("read"),
                0,
                "the connection is closed"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_paused_grpc_client_keeps_its_connection() {
    const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    const PING_HEADER: &[u8] = b"\0\0\x08\x06\0\0\0\0\0";
    const PAYLOAD: &[u8] = b"resuming";
    let cluster = super::start(1, &[]).await;
    connect(&cluster.nodes[0].etcd).await;
    let mut connection = TcpStream::connect(&cluster.nodes[0].etcd)
        .await
        .expect("connected");
    connection
        .write_all(PREFACE_AND_SETTINGS)
        .await
        .expect("sent");
    // By default, a port sends a ping after 20 seconds, and waits as long for the reply.
    tokio::time::sleep(Duration::from_secs(45)).await;

    connection
        .write_all(&[PING_HEADER, PAYLOAD].concat())
        .await
        .expect("sent");
    let mut frames = Vec::new();
    while !frames.windows(PAYLOAD.len()).any(|bytes| bytes == PAYLOAD) {
        assert_ne!(
            connection.read_buf(&mut frames).await.expect("read"),
            0,
            "the connection is closed"
        );
    }
}

/// The unit tests of tokens cover a week of calls with such a token.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn the_token_of_an_etcd_client_is_renewed_when_it_is_used() {
    let cluster = SecureCluster::start_with(1, 1, &[WITH_ETCD]).await;
    cluster.create_user("app", "write keys app/");
    let post = async |path, token: Option<&str>, body: Value| {
        cluster
            .https(&cluster.nodes[0].etcd, path, token, Some(body.to_string()))
            .await
    };
    let (_, login) = post(
        "/v3/auth/authenticate",
        None,
        json!({ "name": "app", "password": PASSWORD }),
    )
    .await;
    let login: Value = login.parse().expect("JSON");
    let token = login["token"].as_str().expect("a token");
    assert!(
        token.contains("r3600n"),
        "the token has no lifetime that restarts: {token}"
    );
    assert_eq!(
        post("/v3/kv/range", Some(token), json!({ "key": "YXBwLw==" }))
            .await
            .0,
        200
    );
}
