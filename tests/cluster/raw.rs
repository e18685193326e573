//! Access to a node without the client library: generated gRPC clients, raw bytes, sessions, HTTP, and the
//! memory of the process.

use std::fs;
use std::pin::Pin;

use kvorum::types::limits::MAX_MESSAGE_BYTES;
use kvorum::{Error, ErrorKind};
use kvorum_protocol::v1::kv_client::KvClient;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::{SessionReplies, SessionRequest, SessionRequests, session_request};
use kvorum_protocol::{convert, v1};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::{Body, Bytes, Service, http};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};

use crate::support::{Process, TIMEOUT};

pub async fn channel(addr: &str) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).expect("an address");
    endpoint
        .connect_timeout(TIMEOUT)
        .timeout(TIMEOUT)
        .connect()
        .await
        .expect("connected")
}

/// Connects to the key-value service of a node. Requests are sent without any checks.
pub async fn kv(addr: &str) -> KvClient<Channel> {
    KvClient::new(channel(addr).await)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(usize::MAX)
}

/// Checks that a call failed with an error of this kind whose message contains all the words.
pub fn assert_rejected<T>(what: &str, result: Result<T, Status>, kind: ErrorKind, words: &[&str]) {
    match result {
        Ok(_) => panic!("{what}: the call succeeded"),
        Err(status) => assert_error(what, &convert::error_from_status(&status), kind, words),
    }
}

/// Checks the kind of an error, and that its message contains all the words.
pub fn assert_error(what: &str, error: &Error, kind: ErrorKind, words: &[&str]) {
    assert_eq!(error.kind, kind, "{what}: {error}");
    for word in words {
        assert!(
            error.message.contains(word),
            "{what}: {word:?} is not in {:?}",
            error.message
        );
    }
}

/// A session without the client library. Requests are sent unchanged. Replies are only received when the test
/// calls [`receive`](Self::receive).
pub struct RawSession {
    requests: mpsc::Sender<SessionRequests>,
    replies: Streaming<SessionReplies>,
    next_call: u64,
}

impl RawSession {
    pub async fn open(addr: &str) -> Self {
        let (requests, stream) = mpsc::channel(1);
        let replies = kv(addr)
            .await
            .session(ReceiverStream::new(stream))
            .await
            .expect("a session");
        Self {
            requests,
            replies: replies.into_inner(),
            next_call: 0,
        }
    }

    /// Sends a request in a message of its own. Returns its call number.
    pub async fn send(&mut self, request: session_request::Request) -> u64 {
        self.next_call += 1;
        let request = SessionRequest {
            call: self.next_call,
            request: Some(request),
        };
        self.send_message(SessionRequests {
            requests: vec![request],
        })
        .await
        .expect("the session is open");
        self.next_call
    }

    pub async fn send_message(&self, message: SessionRequests) -> Result<(), ()> {
        self.requests.send(message).await.map_err(|_| ())
    }

    pub async fn receive(&mut self) -> Result<Option<SessionReplies>, Status> {
        loop {
            match self.replies.message().await {
                // The node is still receiving a large message.
                Ok(Some(message)) if message.replies.is_empty() => {}
                result => return result,
            }
        }
    }

    /// Sends a request and waits for its reply. There must be no other pending request.
    pub async fn execute(&mut self, request: session_request::Request) -> Reply {
        let call = self.send(request).await;
        let message = self
            .receive()
            .await
            .expect("no error")
            .expect("the session is open");
        let [reply] = <[_; 1]>::try_from(message.replies).expect("one reply");
        assert_eq!(reply.call, call);
        reply.reply.expect("a reply of a known kind")
    }

    /// Like [`execute`](Self::execute), but checks that the request is rejected.
    pub async fn assert_rejected(
        &mut self,
        what: &str,
        request: session_request::Request,
        kind: ErrorKind,
        words: &[&str],
    ) {
        match self.execute(request).await {
            Reply::Error(error) => {
                assert_error(what, &convert::error_from_proto(error), kind, words)
            }
            // Omit the data that was read, which may be large.
            other => panic!(
                "{what}: the session returned {:?}",
                std::mem::discriminant(&other)
            ),
        }
    }
}

/// Makes a call with these bytes as the request body, which may be invalid.
pub async fn call_with_body(addr: &str, path: &str, body: Bytes) -> Result<Bytes, Status> {
    let mut channel = channel(addr).await;
    std::future::poll_fn(|context| channel.poll_ready(context))
        .await
        .expect("a connection");
    let request = http::Request::builder()
        .method("POST")
        .uri(format!("http://{addr}{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(tonic::body::Body::new(axum::body::Body::from(body)))
        .expect("a request");
    let response = channel
        .call(request)
        .await
        .map_err(|error| Status::unknown(error.to_string()))?;
    if let Some(status) = Status::from_header_map(response.headers()) {
        return to_result(status);
    }
    let mut body = response.into_body();
    let mut data = Vec::new();
    loop {
        let frame = std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await;
        let Some(frame) = frame else {
            return Err(Status::unknown("the reply has no status"));
        };
        let frame = frame?;
        if let Some(trailers) = frame.trailers_ref() {
            let status = Status::from_header_map(trailers).expect("trailers contain a status");
            return to_result(status).map(|_| data.into());
        }
        data.extend_from_slice(frame.data_ref().expect("data or trailers"));
    }
}

fn to_result(status: Status) -> Result<Bytes, Status> {
    if status.code() == Code::Ok {
        Ok(Bytes::new())
    } else {
        Err(status)
    }
}

/// Adds the gRPC header to a message: a flag for "not compressed", and the length.
pub fn framed(message: &[u8]) -> Bytes {
    let length = u32::try_from(message.len()).expect("a short message");
    [&[0], &length.to_be_bytes()[..], message].concat().into()
}

/// Sends bytes on a new connection. Returns the response, which ends when the node closes the connection or
/// after about `max_bytes` bytes.
pub async fn exchange(addr: &str, bytes: &[u8], max_bytes: usize) -> Vec<u8> {
    let mut socket = TcpStream::connect(addr).await.expect("connected");
    // Ignore errors, because the node may close the connection before everything is written.
    let _ = socket.write_all(bytes).await;
    let mut response = Vec::new();
    let read = async {
        while response.len() < max_bytes
            && matches!(socket.read_buf(&mut response).await, Ok(read) if read > 0)
        {}
    };
    tokio::time::timeout(TIMEOUT, read)
        .await
        .expect("the node replies or closes the connection");
    response
}

pub async fn http_get(addr: &str, path: &str) -> (u16, String) {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n");
    let response = exchange(addr, request.as_bytes(), usize::MAX).await;
    let text = String::from_utf8(response).expect("text");
    let (head, body) = text.split_once("\r\n\r\n").expect("a head and a body");
    let code = head
        .split(' ')
        .nth(1)
        .and_then(|code| code.parse().ok())
        .expect("a status code");
    (code, body.to_owned())
}

/// Checks, on a new connection, that the node accepts a write, and that a read returns the written value.
pub async fn assert_serves(node: &Process, key: &str) {
    let mut kv = kv(&node.grpc).await;
    let put = v1::PutRequest {
        key: key.to_owned().into(),
        value: "served".into(),
        ..Default::default()
    };
    kv.put(put).await.expect("put");
    let got = kv
        .get(v1::GetRequest {
            key: key.to_owned().into(),
            ..Default::default()
        })
        .await
        .expect("read");
    assert_eq!(
        got.into_inner().record.expect("the key exists").value,
        "served"
    );
}

/// The memory of a process in MiB: the current value, and the maximum since the last [`reset_peak`].
#[derive(Clone, Copy, Debug)]
pub struct Memory {
    pub now_mib: u64,
    pub peak_mib: u64,
}

impl Memory {
    pub fn of(node: &Process) -> Self {
        let path = format!("/proc/{}/status", node.pid());
        let text = fs::read_to_string(&path).expect("the process runs");
        let field = |name: &str| {
            let line = text
                .lines()
                .find(|line| line.starts_with(name))
                .expect("a field in /proc/PID/status");
            let kib = line.split_whitespace().nth(1).expect("a number");
            kib.parse::<u64>().expect("a number") / 1024
        };
        Self {
            now_mib: field("VmRSS:"),
            peak_mib: field("VmHWM:"),
        }
    }
}

/// Resets the maximum of a node's memory to the current value.
pub fn reset_peak(node: &Process) {
    fs::write(format!("/proc/{}/clear_refs", node.pid()), "5").expect("a child of this process");
}

/// Checks that the memory of a node has not exceeded `before` by more than `max_growth_mib` since the last
/// [`reset_peak`], and prints the result.
pub fn check_growth(what: &str, node: &Process, before: Memory, max_growth_mib: u64) {
    let after = Memory::of(node);
    let grown = after.peak_mib.saturating_sub(before.now_mib);
    println!(
        "{what}: {} MiB before, {} MiB at most, {} MiB after",
        before.now_mib, after.peak_mib, after.now_mib
    );
    assert!(
        grown <= max_growth_mib,
        "{what}: memory grew by {grown} MiB, over the limit of {max_growth_mib}: {before:?}, {after:?}"
    );
}
