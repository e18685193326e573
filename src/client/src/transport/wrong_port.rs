//! Detects that a client without TLS was connected to a node's HTTP port, or to a port that needs TLS.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use kvorum_types::{Error, ErrorKind};

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The start of a TLS record with an alert.
const TLS_ALERT: &[u8] = &[0x15, 0x03];

/// Improves the error of a failed call to `addr`, if the server at `addr` speaks HTTP/1 or TLS. Otherwise, returns
/// `error` unchanged.
pub(crate) async fn explain(addr: &str, error: Error) -> Error {
    // If an HTTP server speaks only HTTP/1, a gRPC call fails with `Unavailable`. If the server also speaks
    // HTTP/2, it replies with status 404, which becomes `Invalid`.
    let may_be_http = matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Invalid);
    if !may_be_http {
        return error;
    }
    let reply = reply_to_http1(addr).await;
    if reply.starts_with(TLS_ALERT) {
        return Error::invalid(format!(
            "the port at {addr} needs TLS: set the certificate of the CA, with --tls-ca or KVORUM_TLS_CA"
        ));
    }
    if !is_http1(&reply) {
        return error;
    }
    Error::invalid(format!(
        "the port at {addr} speaks HTTP, not gRPC. It may be the node's HTTP port for health checks and \
         metrics. Connect to the gRPC port instead: it is 7400, unless the node was started with another \
         --listen"
    ))
}

/// Returns whether a reply is HTTP/1 with a status below 500. A status of 500 or above may come from a proxy whose
/// node is down. In that case, the port may be right, and a retry may succeed.
fn is_http1(reply: &[u8]) -> bool {
    reply.starts_with(b"HTTP/1.") && reply.get(9).is_some_and(|digit| *digit < b'5')
}

/// Sends an HTTP/1 request, and returns the first bytes of the reply.
async fn reply_to_http1(addr: &str) -> Vec<u8> {
    let mut start = Vec::new();
    let probe = async {
        let mut stream = TcpStream::connect(addr).await?;
        let request = format!("GET / HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        stream.take(b"HTTP/1.1 404".len() as u64).read_to_end(&mut start).await
    };
    // If the probe fails or times out, the bytes that have arrived so far are the result.
    let _ = timeout(PROBE_TIMEOUT, probe).await;
    start
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Client;
    use crate::fake::FakeCluster;

    /// Starts a server that replies to HTTP/1 requests with `status`, and closes all other connections.
    /// Returns its address.
    async fn http_port(status: &'static str) -> String {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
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
        let error = Client::connect([addr.clone()]).await.expect_err("the wrong port");
        assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
        assert!(error.message.contains(&format!("the port at {addr} speaks HTTP, not gRPC")), "{error}");
        let not_found = Error::invalid("grpc-status header missing, mapped from HTTP status code 404");
        assert!(explain(&addr, not_found).await.message.contains("speaks HTTP, not gRPC"));
        let cluster = FakeCluster::start().await;
        let client =
            Client::connect([addr.clone(), cluster.addr(1)]).await.expect("another endpoint is right");
        assert_eq!(client.status(&addr).await.expect_err("the wrong port").kind, ErrorKind::Invalid);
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
}
