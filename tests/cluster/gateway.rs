//! Tests deadlines, cancellation and compression on every port.

use std::io::{Read, Write};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use hyper::client::conn::{http1, http2};
use hyper::{HeaderMap, Request, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kvorum_etcd::pb;
use kvorum_gateway::frame;
use kvorum_launcher::Signal;
use kvorum_protocol::v1;
use kvorum_temporal_server::api::{self, service as rpc};
use prost::Message;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tonic::body::Body;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::{Code, Status};

use crate::support::{Cluster, TIMEOUT, WITH_ETCD, WITH_TEMPORAL};

const GRPC: (&str, &str) = ("content-type", "application/grpc");
const JSON: (&str, &str) = ("content-type", "application/json");
const WORKFLOWS: &str = "/temporal.api.workflowservice.v1.WorkflowService";

struct RawResponse {
    code: StatusCode,
    /// Includes the trailers.
    headers: HeaderMap,
    data: Bytes,
}

impl RawResponse {
    fn status(&self) -> Status {
        Status::from_header_map(&self.headers).expect("a status")
    }
}

/// Sends a request with hyper. tonic's client would enforce the deadline itself, and hide the compression.
async fn send(addr: &str, path: &str, headers: &[(&str, &str)], body: Option<Body>) -> RawResponse {
    let mut request = Request::builder().method(if body.is_some() { "POST" } else { "GET" });
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let request = request
        .uri(format!("http://{addr}{path}"))
        .header("host", addr);
    let request = request.body(body.unwrap_or_default()).expect("a request");
    let socket = TokioIo::new(TcpStream::connect(addr).await.expect("connected"));
    let exchange = async {
        let response = if headers.contains(&GRPC) {
            let (mut sender, connection) = http2::handshake(TokioExecutor::new(), socket).await?;
            tokio::spawn(connection);
            sender.send_request(request).await?
        } else {
            let (mut sender, connection) = http1::handshake(socket).await?;
            tokio::spawn(connection);
            sender.send_request(request).await?
        };
        let (mut head, body) = response.into_parts();
        let body = body.collect().await?;
        head.headers
            .extend(body.trailers().cloned().unwrap_or_default());
        hyper::Result::Ok(RawResponse {
            code: head.status,
            headers: head.headers,
            data: body.to_bytes(),
        })
    };
    tokio::time::timeout(TIMEOUT, exchange)
        .await
        .expect("the call ends")
        .expect(path)
}

fn whole(data: impl Into<Bytes>) -> Option<Body> {
    Some(Body::new(Full::new(data.into())))
}

fn endless() -> Option<Body> {
    Some(Body::new(StreamBody::new(stream::pending::<
        Result<Frame<Bytes>, !>,
    >())))
}

fn gzip(data: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder
        .write_all(data)
        .and_then(|()| encoder.finish())
        .expect("writes to memory")
}

fn gunzip(compressed: &[u8]) -> Bytes {
    let mut data = Vec::new();
    flate2::read::GzDecoder::new(compressed)
        .read_to_end(&mut data)
        .expect("gzip");
    data.into()
}

async fn send_compressed(addr: &str, path: &str, message: &[u8]) -> RawResponse {
    let headers = [
        GRPC,
        ("grpc-encoding", "gzip"),
        ("grpc-accept-encoding", "identity,gzip"),
    ];
    send(
        addr,
        path,
        &headers,
        whole([&[1], &frame(&gzip(message))[1..]].concat()),
    )
    .await
}

/// Stores a value with a compressed request, and returns the reply to `read`, which must be compressed.
async fn write_and_read<R: Message + Default>(
    addr: &str,
    write: (&str, impl Message),
    read: (&str, impl Message),
) -> R {
    let written = send_compressed(addr, write.0, &write.1.encode_to_vec())
        .await
        .status();
    assert_eq!(written.code(), Code::Ok, "{written}");
    let reply = send_compressed(addr, read.0, &read.1.encode_to_vec()).await;
    assert!(
        reply.data.starts_with(&[1]) && reply.headers["grpc-encoding"] == "gzip",
        "{}",
        reply.status()
    );
    R::decode(gunzip(&reply.data[5..])).expect("a reply")
}

async fn start() -> Cluster {
    let cluster = Cluster::start_with(1, 1, &[WITH_ETCD, WITH_TEMPORAL]).await;
    cluster
        .client()
        .await
        .put("ready", "")
        .await
        .expect("written");
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn every_port_ends_a_call_at_its_deadline() {
    let cluster = start().await;
    let timeout = ("grpc-timeout", "100m");
    let node = &cluster.nodes[0];
    let calls = [
        (&node.grpc, "/kvorum.v1.Kv/Put", endless()),
        (
            &node.grpc,
            "/kvorum.v1.Changelog/Subscribe",
            whole(frame(&[])),
        ),
        (&node.etcd, "/etcdserverpb.KV/Put", endless()),
        (&node.etcd, "/etcdserverpb.Watch/Watch", endless()),
        (&node.temporal, "/grpc.health.v1.Health/Check", endless()),
    ];
    for (addr, path, body) in calls {
        let status = send(addr, path, &[GRPC, timeout], body).await.status();
        assert!(
            status.code() == Code::DeadlineExceeded && status.message().contains("deadline"),
            "{path}: {status}"
        );
    }
    for (addr, path) in [(&node.etcd, "/v3/kv/put"), (&node.http, "/api/v1/key")] {
        let RawResponse { code, data, .. } = send(addr, path, &[JSON, timeout], endless()).await;
        assert!(
            code == StatusCode::GATEWAY_TIMEOUT && data.starts_with(b"the deadline"),
            "{path}: {data:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_that_are_cancelled_during_a_stall_leave_their_connection_open() {
    let cluster = start().await;
    let node = &cluster.nodes[0];
    for addr in [&node.grpc, &node.etcd, &node.temporal] {
        let socket = TokioIo::new(TcpStream::connect(addr).await.expect("connected"));
        let (sender, connection) = http2::handshake(TokioExecutor::new(), socket)
            .await
            .expect("a handshake");
        tokio::spawn(connection);
        let call = || {
            let request = Request::post(format!("http://{addr}/grpc.health.v1.Health/Check"))
                .header(GRPC.0, GRPC.1)
                .body(Full::new(frame(&[])));
            sender.clone().send_request(request.expect("a request"))
        };
        call().await.expect("a response");

        // Together, the rounds have more calls than may run at once on kvorum's own port.
        node.signal(Signal::STOP);
        let patient = call();
        for _ in 0..3 {
            let impatient = Vec::from_iter((0..500).map(|_| call()));
            tokio::time::sleep(Duration::from_millis(100)).await;
            drop(impatient);
        }
        let last = call();
        node.signal(Signal::CONT);
        let responses = tokio::time::timeout(TIMEOUT, async { tokio::try_join!(patient, last) });
        responses.await.expect("the calls end").expect(addr);
        call().await.expect(addr);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_grpc_port_compresses_within_its_limits() {
    let cluster = start().await;
    let key = Bytes::from("key");
    let value = Bytes::from("value".repeat(20_000));
    let node = &cluster.nodes[0];
    let put = v1::PutRequest {
        key: key.clone(),
        value: value.clone(),
        ..Default::default()
    };
    let get = v1::GetRequest {
        key: key.clone(),
        ..Default::default()
    };
    let got: v1::GetReply = write_and_read(
        &node.grpc,
        ("/kvorum.v1.Kv/Put", put),
        ("/kvorum.v1.Kv/Get", get.clone()),
    )
    .await;
    assert_eq!(got.record.as_ref().expect("found").value, value);

    let kv = v1::kv_client::KvClient::connect(format!("http://{}", node.grpc))
        .await
        .expect("connected");
    let requests = vec![v1::SessionRequest {
        call: 1,
        request: Some(v1::session_request::Request::Get(get)),
    }];
    let requests = stream::iter([v1::SessionRequests { requests }]).chain(stream::pending());
    let session = kv
        .send_compressed(Gzip)
        .accept_compressed(Gzip)
        .session(requests)
        .await
        .expect("opened");
    let reply = session
        .into_inner()
        .message()
        .await
        .expect("read")
        .expect("a message")
        .replies
        .remove(0)
        .reply;
    assert!(
        matches!(reply, Some(v1::session_reply::Reply::Get(reply)) if reply.record == got.record)
    );

    let put = pb::PutRequest {
        key: "etcd".into(),
        value: value.clone(),
        ..Default::default()
    };
    let range = pb::RangeRequest {
        key: "etcd".into(),
        ..Default::default()
    };
    let got: pb::RangeResponse = write_and_read(
        &node.etcd,
        ("/etcdserverpb.KV/Put", put),
        ("/etcdserverpb.KV/Range", range),
    )
    .await;
    assert_eq!(got.kvs[0].value, value);

    crate::workflows::TemporalConnection::new(&node.temporal)
        .try_start("id")
        .await
        .expect("started");
    let payloads = vec![api::common::Payload {
        data: value.to_vec(),
        ..Default::default()
    }];
    let signal = rpc::SignalWorkflowExecutionRequest {
        namespace: "default".into(),
        workflow_execution: api::execution("id", ""),
        signal_name: "signal".into(),
        input: Some(api::common::Payloads { payloads }),
        ..Default::default()
    };
    let history = rpc::GetWorkflowExecutionHistoryRequest {
        namespace: "default".into(),
        execution: api::execution("id", ""),
        ..Default::default()
    };
    let [write, read] = ["SignalWorkflowExecution", "GetWorkflowExecutionHistory"]
        .map(|name| format!("{WORKFLOWS}/{name}"));
    let got: rpc::GetWorkflowExecutionHistoryResponse =
        write_and_read(&node.temporal, (&write, signal), (&read, history)).await;
    assert!(got.encoded_len() > value.len());

    let too_large = vec![0; kvorum::types::limits::MAX_MESSAGE_BYTES + 1];
    for (addr, path) in [
        (&node.grpc, "/kvorum.v1.Kv/Put"),
        (&node.etcd, "/etcdserverpb.KV/Put"),
        (&node.temporal, &write),
    ] {
        let status = send_compressed(addr, path, &too_large).await.status();
        assert!(
            status.message().contains(&too_large.len().to_string()),
            "{path}: {status}"
        );
        let unknown = send(
            addr,
            path,
            &[GRPC, ("grpc-encoding", "zstd")],
            whole(frame(&[])),
        )
        .await;
        assert!(
            unknown.status().code() == Code::Unimplemented
                && unknown.headers["grpc-accept-encoding"] == "gzip"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_json_port_compresses_within_its_limits() {
    let cluster = start().await;
    let value = "dmFs".repeat(20_000);
    let node = &cluster.nodes[0];
    let call = async |addr: &str, path: &str, body: Option<Value>| {
        let headers = [
            JSON,
            ("content-encoding", "gzip"),
            ("accept-encoding", "gzip"),
        ];
        send(
            addr,
            path,
            &headers,
            body.and_then(|json| whole(gzip(json.to_string().as_bytes()))),
        )
        .await
    };
    for (addr, path, refusal) in [
        (&node.etcd, "/v3/kv/put", "too large"),
        (&node.http, "/api/v1/key", "at most"),
    ] {
        let put =
            |value: &str| Some(json!({ "key": "a2V5", "value": value, "expected_commit_ts": 0 }));
        let RawResponse { code, data, .. } = call(addr, path, put(&value)).await;
        assert!(code.is_success(), "{path}: {data:?}");
        let RawResponse { code, data, .. } = call(addr, path, put(&"A".repeat(5 << 20))).await;
        assert!(
            code == StatusCode::BAD_REQUEST && String::from_utf8_lossy(&data).contains(refusal),
            "{data:?}"
        );
    }
    let reads = [
        (
            &node.etcd,
            "/v3/kv/range",
            Some(json!({ "key": "a2V5" })),
            &value[..],
        ),
        (&node.http, "/api/v1/key?key=a2V5", None, &value[..10_000]),
        (&node.http, "/metrics", None, "kvorum_etcd_calls_total"),
    ];
    for (addr, path, body, expected) in reads {
        let reply = call(addr, path, body).await;
        assert_eq!(reply.headers["content-encoding"], "gzip", "{path}");
        assert!(
            String::from_utf8_lossy(&gunzip(&reply.data)).contains(expected),
            "{path}"
        );
    }
}
