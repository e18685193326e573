//! Tests connections to a port that speaks HTTP instead of gRPC.

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::fake::FakeCluster;
use crate::{Client, Error, ErrorKind};
use kvorum_routing::wrong_port::{explain, is_http1, reply_to_http1};

/// Starts a server that replies to HTTP/1 requests with `status`, and closes all other connections.
/// Returns its address.
async fn http_port(status: &'static str) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a free port");
    let addr = listener.local_addr().expect("bound").to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = [0; 1024];
            let read = stream.read(&mut request).await.unwrap_or(0);
            // Like a node's HTTP port, reply only to HTTP/1. gRPC clients speak HTTP/2, so close their
            // connections without a reply.
            if request[..read].starts_with(b"GET ") {
                let reply = format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n");
                stream.write_all(reply.as_bytes()).await.ok();
            }
        }
    });
    addr
}

#[tokio::test]
async fn connecting_to_the_http_port_fails_with_an_explanation() {
    let addr = http_port("404 Not Found").await;
    let error = Client::connect([addr.clone()])
        .await
        .expect_err("the wrong port");
    assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
    assert!(
        error
            .message
            .contains(&format!("the port at {addr} speaks HTTP, not gRPC")),
        "{error}"
    );
    let not_found = Error::invalid("grpc-status header missing, mapped from HTTP status code 404");
    assert!(
        explain(&addr, not_found)
            .await
            .message
            .contains("speaks HTTP, not gRPC")
    );
    let cluster = FakeCluster::start().await;
    let client = Client::connect([addr.clone(), cluster.addr(1)])
        .await
        .expect("another endpoint is right");
    assert_eq!(
        client
            .cluster()
            .health(&addr)
            .await
            .expect_err("the wrong port")
            .kind,
        ErrorKind::Invalid
    );
}

async fn speaks_http1(addr: &str) -> bool {
    is_http1(&reply_to_http1(addr).await)
}

#[tokio::test]
async fn other_ports_are_not_mistaken_for_http_ports() {
    let cluster = FakeCluster::start().await;
    assert!(!speaks_http1(&cluster.addr(1)).await);
    assert!(!speaks_http1("127.0.0.1:1").await);
    let proxy_without_node = http_port("503 Service Unavailable").await;
    assert!(!speaks_http1(&proxy_without_node).await);
}
