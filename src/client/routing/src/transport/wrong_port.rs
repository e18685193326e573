//! Detects that a client without TLS was connected to a node's HTTP port, or to a port that needs TLS.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::tuning::PORT_PROBE_TIMEOUT;
use kvorum_platform::net::TcpStream;
use kvorum_types::{Error, ErrorKind};

/// The start of a TLS record with an alert.
const TLS_ALERT: &[u8] = &[0x15, 0x03];

/// Improves the error of a failed call to `addr`, if the server at `addr` speaks HTTP/1 or TLS. Otherwise, returns
/// `error` unchanged.
pub async fn explain(addr: &str, error: Error) -> Error {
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
pub fn is_http1(reply: &[u8]) -> bool {
    reply.starts_with(b"HTTP/1.") && reply.get(9).is_some_and(|digit| *digit < b'5')
}

/// Sends an HTTP/1 request, and returns the first bytes of the reply.
pub async fn reply_to_http1(addr: &str) -> Vec<u8> {
    let mut start = Vec::new();
    let probe = async {
        let mut stream = TcpStream::connect(addr).await?;
        let request = format!("GET / HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        stream
            .take(b"HTTP/1.1 404".len() as u64)
            .read_to_end(&mut start)
            .await
    };

    // If the probe fails or times out, the bytes that have arrived so far are the result.
    let _ = timeout(PORT_PROBE_TIMEOUT, probe).await;
    start
}
