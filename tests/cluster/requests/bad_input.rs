//! Tests invalid requests. Each must be rejected with a clear error and without an effect, and the node must
//! continue to serve. The requests are sent without the client library, in unary calls and in sessions.
//! Requests that the client library rejects by itself are tested, too.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;
use kvorum::client::{Batch, Expect, ScanOptions, Timestamp};
use kvorum::types::limits::{
    MAX_BATCH_STEPS, MAX_GET_KEYS, MAX_KEY_BYTES, MAX_MESSAGE_BYTES, MAX_VALUE_BYTES,
};
use kvorum::{Client, ErrorKind};
use kvorum_protocol::internal::v1::node_client::NodeClient;
use kvorum_protocol::internal::v1::{Frame, Frames, Hello, SnapshotChunk, SnapshotHead};
use kvorum_protocol::v1;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::v1::step::Step as StepKind;
use kvorum_test_support::seeded;
use prost::Message;
use tonic::Code;

use crate::raw::{self, RawSession, assert_error, assert_rejected};
use crate::support::{Cluster, connect_client};

const MIB: usize = 1024 * 1024;
/// A timestamp that has not been issued yet.
const FUTURE: u64 = Timestamp::MAX.0 - 1;

fn zeros(length: usize) -> Bytes {
    Bytes::from(vec![b'0'; length])
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> v1::PutRequest {
    v1::PutRequest {
        header: None,
        key: key.into(),
        value: value.into(),
        expiry: None,
    }
}

fn get(key: impl Into<Bytes>) -> v1::GetRequest {
    v1::GetRequest {
        key: key.into(),
        ..Default::default()
    }
}

fn put_step(key: impl Into<Bytes>, value: impl Into<Bytes>) -> v1::Step {
    v1::Step {
        step: Some(StepKind::Put(v1::PutStep {
            key: key.into(),
            value: value.into(),
            expiry: None,
        })),
    }
}

fn batch(then: Vec<v1::Step>) -> v1::BatchRequest {
    v1::BatchRequest {
        then,
        ..Default::default()
    }
}

/// Returns all keys with the sizes of their values, to check that nothing has changed.
async fn all_rows(client: &Client) -> Vec<(Bytes, usize)> {
    let rows = client
        .scan(ScanOptions::all())
        .collect_rows()
        .await
        .expect("scanned");
    rows.into_iter()
        .map(|row| (row.key, row.record.value.len()))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn too_large_keys_and_values_are_rejected() {
    use ErrorKind::Invalid;
    let cluster = Cluster::start(1, 8).await;
    let addr = &cluster.nodes[0].grpc;
    let mut kv = raw::kv(addr).await;
    let mut session = RawSession::open(addr).await;
    let client = cluster.client().await;
    let long = zeros(MAX_KEY_BYTES + 1);
    for (what, key, words) in [
        ("no key", Bytes::new(), ["empty", "4096"]),
        ("a long key", long, ["4097", "4096"]),
    ] {
        assert_rejected(what, kv.put(put(key.clone(), "v")).await, Invalid, &words);
        assert_rejected(what, kv.get(get(key.clone())).await, Invalid, &words);
        let delete = v1::DeleteRequest {
            header: None,
            key: key.clone(),
        };
        assert_rejected(what, kv.delete(delete.clone()).await, Invalid, &words);
        let add = v1::AddRequest {
            header: None,
            key: key.clone(),
            delta: 1,
            expiry: None,
        };
        assert_rejected(what, kv.add(add.clone()).await, Invalid, &words);
        let absent = v1::Expect {
            expect: Some(v1::expect::Expect::Absent(true)),
        };
        let cas = v1::CompareAndSwapRequest {
            key: key.clone(),
            expect: Some(absent),
            value: Some("v".into()),
            ..Default::default()
        };
        assert_rejected(
            what,
            kv.compare_and_swap(cas.clone()).await,
            Invalid,
            &words,
        );
        let many = v1::GetManyRequest {
            keys: vec!["good".into(), key.clone()],
            ..Default::default()
        };
        assert_rejected(what, kv.get_many(many.clone()).await, Invalid, &words);
        assert_rejected(
            what,
            kv.batch(batch(vec![put_step(key.clone(), "v")])).await,
            Invalid,
            &words,
        );
        for request in [
            Request::Put(put(key.clone(), "v")),
            Request::Get(get(key.clone())),
            Request::Delete(delete),
            Request::Add(add),
            Request::CompareAndSwap(cas),
            Request::GetMany(many),
            Request::Batch(batch(vec![put_step(key.clone(), "v")])),
        ] {
            session
                .assert_rejected(what, request, Invalid, &words)
                .await;
        }
        assert_error(
            what,
            &client.put(key, "v").await.expect_err("rejected"),
            Invalid,
            &words,
        );
    }

    let big = zeros(MAX_VALUE_BYTES + 1);
    let words = ["\"k\"", "2097153", "2097152"];
    assert_rejected(
        "a large value",
        kv.put(put("k", big.clone())).await,
        Invalid,
        &words,
    );
    session
        .assert_rejected(
            "a large value",
            Request::Put(put("k", big.clone())),
            Invalid,
            &words,
        )
        .await;
    assert_rejected(
        "a large value",
        kv.batch(batch(vec![put_step("k", big.clone())])).await,
        Invalid,
        &words,
    );
    assert_error(
        "a large value",
        &client.put("k", big).await.expect_err("rejected"),
        Invalid,
        &words,
    );
    let many = v1::GetManyRequest {
        keys: vec!["k".into(); MAX_GET_KEYS + 1],
        ..Default::default()
    };
    assert_rejected(
        "many keys",
        kv.get_many(many).await,
        Invalid,
        &["10001", "10000"],
    );
    assert_rejected(
        "no keys",
        kv.get_many(v1::GetManyRequest::default()).await,
        Invalid,
        &["no keys"],
    );
    assert_eq!(
        all_rows(&client).await,
        [],
        "a rejected request wrote something"
    );

    // Keys and values exactly at the limits are accepted.
    let longest = zeros(MAX_KEY_BYTES);
    let largest = zeros(MAX_VALUE_BYTES);
    kv.put(put(longest.clone(), largest.clone()))
        .await
        .expect("at the limits");
    let got = kv
        .get(get(longest.clone()))
        .await
        .expect("read")
        .into_inner()
        .record
        .expect("the key exists");
    assert_eq!(got.value, largest);
    assert_eq!(all_rows(&client).await, [(longest, MAX_VALUE_BYTES)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_batches_are_rejected() {
    use ErrorKind::Invalid;
    let cluster = Cluster::start(1, 8).await;
    let addr = &cluster.nodes[0].grpc;
    let mut kv = raw::kv(addr).await;
    let mut session = RawSession::open(addr).await;
    let client = cluster.client().await;
    let steps = |count: usize, bytes: usize| {
        let value = zeros(bytes);
        (0..count)
            .map(|n| put_step(format!("a{n:05}"), value.clone()))
            .collect::<Vec<_>>()
    };
    let too_large = steps(16, MIB);
    let far_apart = vec![put_step("a", "1"), put_step(&b"\xf0"[..], "2")];
    let cases = [
        (
            "a batch over 16 MiB",
            batch(too_large),
            vec!["16777216", "split"],
        ),
        ("an empty batch", batch(vec![]), vec!["no steps"]),
        (
            "10,001 steps",
            batch(steps(MAX_BATCH_STEPS + 1, 1)),
            vec!["10001", "10000"],
        ),
        (
            "a batch over several shards",
            batch(far_apart),
            vec!["different shards"],
        ),
        (
            "an empty step",
            batch(vec![v1::Step { step: None }]),
            vec!["step"],
        ),
    ];
    for (what, request, words) in cases {
        assert_rejected(what, kv.batch(request.clone()).await, Invalid, &words);
        session
            .assert_rejected(what, Request::Batch(request), Invalid, &words)
            .await;
    }
    let mut large = Batch::new();
    for n in 0..17 {
        large = large.then_put(format!("a{n}"), zeros(MIB));
    }
    assert_error(
        "over 16 MiB",
        &client.batch(large).await.expect_err("rejected"),
        Invalid,
        &["16777216"],
    );
    assert_eq!(
        all_rows(&client).await,
        [],
        "a rejected batch wrote something"
    );

    // Exactly at the limits: 16 MiB including the keys, and 10,000 steps.
    let full = (16 * MIB - 16 * 6) / 16;
    let reply = kv
        .batch(batch(steps(16, full)))
        .await
        .expect("a full batch")
        .into_inner();
    assert_eq!((reply.succeeded, reply.results.len()), (true, 16));
    kv.batch(batch(steps(MAX_BATCH_STEPS, 1)))
        .await
        .expect("10,000 steps");
    assert_eq!(all_rows(&client).await.len(), MAX_BATCH_STEPS);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_reads_are_rejected() {
    use ErrorKind::Invalid;
    let cluster = Cluster::start(1, 8).await;
    let addr = &cluster.nodes[0].grpc;
    let mut kv = raw::kv(addr).await;
    let mut session = RawSession::open(addr).await;
    let client = cluster.client().await;
    client.put("b", "1").await.expect("put");
    let scan = v1::ScanRequest::default;
    let cases = [
        (
            "limit_rows 0",
            v1::ScanRequest {
                limit_rows: Some(0),
                ..scan()
            },
            vec!["limit_rows is 0"],
        ),
        (
            "limit_bytes 0",
            v1::ScanRequest {
                limit_bytes: Some(0),
                ..scan()
            },
            vec!["limit_bytes is 0"],
        ),
        (
            "a reversed range",
            v1::ScanRequest {
                start: "c".into(),
                end: Some("a".into()),
                ..scan()
            },
            vec!["reversed", "\"c\"", "\"a\""],
        ),
        (
            "a long bound",
            v1::ScanRequest {
                start: zeros(MAX_KEY_BYTES + 2),
                ..scan()
            },
            vec!["4098", "4097"],
        ),
        (
            "an invalid timestamp",
            v1::ScanRequest {
                at_ts: u64::MAX,
                ..scan()
            },
            vec!["at_ts"],
        ),
        (
            "the future",
            v1::ScanRequest {
                at_ts: FUTURE,
                ..scan()
            },
            vec!["is in the future"],
        ),
    ];
    for (what, request, words) in cases {
        // The error of a streaming scan may arrive instead of its first message.
        let reply = match kv.scan(request.clone()).await {
            Ok(mut pages) => pages.get_mut().message().await,
            Err(status) => Err(status),
        };
        assert_rejected(what, reply, Invalid, &words);
        let page = v1::ScanPageRequest {
            label: String::new(),
            count_only: false,
            scan: Some(request),
            lock_owner: Default::default(),
            with_expired: false,
        };
        session
            .assert_rejected(what, Request::ScanPage(page), Invalid, &words)
            .await;
    }
    let future = v1::GetRequest {
        at_ts: FUTURE,
        ..get("b")
    };
    assert_rejected(
        "the future",
        kv.get(future.clone()).await,
        Invalid,
        &["future"],
    );
    session
        .assert_rejected("the future", Request::Get(future), Invalid, &["future"])
        .await;
    let client_error = |options: ScanOptions| {
        let client = client.clone();
        async move {
            client
                .scan(options)
                .next()
                .await
                .expect("an item")
                .expect_err("rejected")
        }
    };
    assert_error(
        "limit 0",
        &client_error(ScanOptions::all().limit_rows(0)).await,
        Invalid,
        &["limit_rows"],
    );
    assert_error(
        "reversed",
        &client_error(ScanOptions::range("c", "a")).await,
        Invalid,
        &["reversed"],
    );
    // An empty range is valid.
    let empty = client
        .scan(ScanOptions::range("b", "b"))
        .collect_rows()
        .await
        .expect("scanned");
    assert_eq!(empty, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn headers_are_checked() {
    use ErrorKind::{Denied, Invalid};
    let cluster = Cluster::start(1, 8).await;
    let addr = &cluster.nodes[0].grpc;
    let mut kv = raw::kv(addr).await;
    let mut session = RawSession::open(addr).await;
    let client = cluster.client().await;
    let other = "0123456789abcdef0123456789abcdef";
    let id = |seen_ts, unique: &[u8]| {
        Some(v1::RequestId {
            seen_ts,
            unique: Bytes::copy_from_slice(unique),
        })
    };
    let header = |request_id| v1::Header {
        request_id,
        ..Default::default()
    };
    let cluster_id = |id: &str| v1::Header {
        cluster_id: id.to_owned(),
        ..Default::default()
    };
    let own = client.connection().cluster_id();
    let cases = [
        (
            "another cluster",
            cluster_id(other),
            Denied,
            vec![other, own.as_str()],
        ),
        (
            "an invalid cluster id",
            cluster_id("mine"),
            Invalid,
            vec!["mine", "32"],
        ),
        (
            "a short request id",
            header(id(1, &[7; 15])),
            Invalid,
            vec!["15 bytes", "16"],
        ),
        (
            "a request id from the future",
            header(id(FUTURE, &[7; 16])),
            Invalid,
            vec!["request id"],
        ),
        (
            "a request id with an invalid timestamp",
            header(id(u64::MAX, &[7; 16])),
            Invalid,
            vec!["seen_ts"],
        ),
        (
            "an expired request id",
            header(id(1, &[7; 16])),
            ErrorKind::TooOld,
            vec!["600000"],
        ),
    ];
    for (what, header, kind, words) in cases {
        let put = v1::PutRequest {
            header: Some(header.clone()),
            ..put("k", "v")
        };
        assert_rejected(what, kv.put(put.clone()).await, kind, &words);
        session
            .assert_rejected(what, Request::Put(put), kind, &words)
            .await;
    }
    let other_header = Some(cluster_id(other));
    let scan = v1::ScanRequest {
        header: other_header.clone(),
        ..Default::default()
    };
    assert_rejected(
        "a scan of another cluster",
        kv.scan(scan).await,
        Denied,
        &[other],
    );
    let many = v1::GetManyRequest {
        header: other_header,
        keys: vec!["k".into()],
        ..Default::default()
    };
    assert_rejected(
        "reads of another cluster",
        kv.get_many(many).await,
        Denied,
        &[other],
    );
    let builder = Client::builder()
        .endpoints([addr.clone()])
        .cluster_id(other.parse().expect("an id"));
    let error = builder.connect().await.expect_err("rejected");
    assert_error(
        "a client of another cluster",
        &error,
        Denied,
        &[other, own.as_str()],
    );
    let output = crate::support::kvorum()
        .args(["--endpoints", addr, "--cluster-id", other, "get", "k"])
        .output()
        .expect("the command runs");
    assert_eq!(
        output.status.code(),
        Some(7),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert_eq!(
        all_rows(&client).await,
        [],
        "a rejected request wrote something"
    );
}

/// Tests deadlines that have passed or are very short. An acknowledged write must exist, and a write that
/// failed with `Unavailable` must not.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn expired_and_short_deadlines_return_correct_errors() {
    let cluster = Cluster::start(3, 8).await;
    let client = connect_client(cluster.endpoints()).await;
    let past = client.with_deadline_at(Instant::now());
    let none = client.with_deadline(Duration::ZERO);
    for client in [&past, &none] {
        let words = ["deadline passed", "nothing was sent"];
        assert_error(
            "a put",
            &client
                .put("past", "v")
                .await
                .expect_err("the deadline has passed"),
            ErrorKind::Unavailable,
            &words,
        );
        assert_error(
            "a get",
            &client
                .get("past")
                .await
                .expect_err("the deadline has passed"),
            ErrorKind::Unavailable,
            &words,
        );
        let scanned = client
            .scan(ScanOptions::all())
            .next()
            .await
            .expect("an item");
        assert_error(
            "a scan",
            &scanned.expect_err("the deadline has passed"),
            ErrorKind::Unavailable,
            &words,
        );
    }
    // Use gRPC's own deadline, which has already passed when the request is sent. The call must end soon.
    let mut kv = raw::kv(&cluster.nodes[0].grpc).await;
    let mut expired = tonic::Request::new(put("past", "v"));
    expired
        .metadata_mut()
        .insert("grpc-timeout", "1n".parse().expect("a timeout"));
    let status = kv.put(expired).await.expect_err("the deadline has passed");
    assert!(
        matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded),
        "{status:?}"
    );

    let mut puts = Vec::new();
    for n in 0..300_u32 {
        let key = Bytes::copy_from_slice(&[n.to_be_bytes()[3], n.to_be_bytes()[2]]);
        let mut kv = kv.clone();
        let header = v1::Header {
            deadline_ms: 1 + n,
            ..Default::default()
        };
        let put = v1::PutRequest {
            header: Some(header),
            ..put(key.clone(), "tiny")
        };
        puts.push(async move { (key, kv.put(put).await) });
    }
    let mut counts = [0_usize; 3];
    for (key, reply) in join_all(puts).await {
        // Write to the same key again. The node executes this second write after the first one, even if the
        // first one is still pending. The second write succeeds only if the first one had no effect.
        let marker = client
            .compare_and_swap(key.clone(), Expect::Absent, Some("late".into()))
            .await;
        let written = !marker.expect("compared").swapped();
        let reply =
            reply.map_err(|status| kvorum_protocol::convert::error_from_status(&status).kind);
        match reply {
            Ok(_) => assert!(written, "{key:?} was acknowledged, but is missing"),
            Err(ErrorKind::Unavailable) => {
                assert!(!written, "{key:?} failed as unavailable, but was written")
            }
            Err(ErrorKind::Undetermined) => {}
            Err(kind) => panic!("{key:?}: unexpected error: {kind}"),
        }
        counts[reply.map_or_else(
            |kind| 1 + usize::from(kind == ErrorKind::Undetermined),
            |_| 0,
        )] += 1;
    }
    println!("300 puts within 1 to 300 ms: acknowledged, unavailable, undetermined: {counts:?}");
}

/// All clients of a follower share its connection to the leader, over which it forwards their writes. A write
/// that is too large for this connection must be rejected, and must not break the connection.
#[tokio::test(flavor = "multi_thread")]
async fn requests_that_are_too_large_to_forward_are_rejected() {
    let cluster = Cluster::start(3, 1).await;
    for node in &cluster.nodes {
        let request = put("k", zeros(MAX_MESSAGE_BYTES - 20));
        let result = raw::kv(&node.grpc).await.put(request).await;
        assert_rejected("a put of 20 MiB", result, ErrorKind::Invalid, &["limit"]);
    }
}

/// Sends bytes that are not gRPC, gRPC messages that are not protobuf, and protobuf messages with unknown
/// fields.
#[tokio::test(flavor = "multi_thread")]
async fn malformed_frames_do_not_stop_the_node() {
    let cluster = Cluster::start(1, 8).await;
    let node = &cluster.nodes[0];
    let addr = &node.grpc;

    // Not HTTP/2: the node closes the connection.
    let garbage = seeded::bytes(64 * 1024);
    raw::exchange(addr, &garbage, usize::MAX).await;
    raw::exchange(addr, b"GET / HTTP/1.1\r\nHost: kvorum\r\n\r\n", usize::MAX).await;
    // HTTP/2 with an invalid frame: a length of 16 MiB, an unknown type, and an incomplete body.
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00";
    raw::exchange(addr, &[&preface[..], &[0xff; 4096]].concat(), usize::MAX).await;

    let put_bytes = put("k", "v").encode_to_vec();
    let path = "/kvorum.v1.Kv/Put";
    for (what, body) in [
        (
            "truncated protobuf",
            raw::framed(&put_bytes[..put_bytes.len() - 1]),
        ),
        ("a field of the wrong type", raw::framed(&[0x10, 0x05])),
        ("not protobuf", raw::framed(&[0xff; 100])),
        ("a truncated frame", raw::framed(&put_bytes).slice(..7)),
        ("an incomplete frame header", Bytes::from_static(&[0, 0])),
        (
            "an unknown compression",
            Bytes::from_static(&[9, 0, 0, 0, 1, 0]),
        ),
        ("an empty body", Bytes::new()),
    ] {
        let status = raw::call_with_body(addr, path, body).await.expect_err(what);
        assert!(!status.message().is_empty(), "{what}: {status:?}");
        assert_ne!(status.code(), Code::Ok, "{what}");
    }
    // A frame whose header claims more than the maximum message size is rejected without reading its body.
    let huge = Bytes::from_static(&[0, 0xff, 0xff, 0xff, 0xff, 1, 2, 3]);
    let status = raw::call_with_body(addr, path, huge)
        .await
        .expect_err("too large");
    assert!(
        status.message().contains(&MAX_MESSAGE_BYTES.to_string()),
        "{status:?}"
    );
    let status = raw::call_with_body(addr, "/kvorum.v1.Kv/Nothing", raw::framed(&[]))
        .await
        .expect_err("an unknown method");
    assert_eq!(status.code(), Code::Unimplemented);
    let mut kv = raw::kv(addr).await;
    let status = kv
        .put(put("k", zeros(MAX_MESSAGE_BYTES + 1)))
        .await
        .expect_err("too large");
    assert_eq!(status.code(), Code::OutOfRange, "{status:?}");
    assert!(
        status.message().contains(&MAX_MESSAGE_BYTES.to_string()),
        "{status:?}"
    );

    // Fields of newer versions are ignored: number 1000 (bytes) and 1001 (a varint).
    let mut newer = put("newer", "v").encode_to_vec();
    prost::encoding::bytes::encode(1000, &Bytes::from_static(b"what is this"), &mut newer);
    prost::encoding::uint64::encode(1001, &7, &mut newer);
    raw::call_with_body(addr, path, raw::framed(&newer))
        .await
        .expect("unknown fields are ignored");
    let got = kv.get(get("newer")).await.expect("read").into_inner();
    assert_eq!(got.record.expect("the key exists").value, "v");
    assert!(
        kv.get(get("k"))
            .await
            .expect("read")
            .into_inner()
            .record
            .is_none(),
        "a malformed put was executed"
    );
    raw::assert_serves(node, "after").await;
}

/// A session returns an error for each invalid request. If a message is too large, the session ends, and its
/// status contains the error.
#[tokio::test(flavor = "multi_thread")]
async fn sessions_report_errors() {
    let cluster = Cluster::start(1, 8).await;
    let node = &cluster.nodes[0];
    let mut session = RawSession::open(&node.grpc).await;
    let unknown = v1::SessionRequests {
        requests: vec![v1::SessionRequest {
            call: 9,
            request: None,
        }],
    };
    session.send_message(unknown).await.expect("sent");
    let reply = session
        .receive()
        .await
        .expect("no error")
        .expect("a reply")
        .replies
        .remove(0);
    assert_eq!(reply.call, 9);
    let Some(v1::session_reply::Reply::Error(error)) = reply.reply else {
        panic!("{reply:?}")
    };
    let error = kvorum_protocol::convert::error_from_proto(error);
    assert_error(
        "an unknown request",
        &error,
        ErrorKind::Invalid,
        &["newer version"],
    );
    // A message may contain more requests than the node executes at once. All of them must receive replies.
    let many = (0..3000).map(|call| v1::SessionRequest {
        call,
        request: Some(Request::Put(put(format!("s{call}"), "v"))),
    });
    session
        .send_message(v1::SessionRequests {
            requests: many.collect(),
        })
        .await
        .expect("sent");
    let mut received = 0;
    while received < 3000 {
        let message = session.receive().await.expect("no error").expect("replies");
        for reply in &message.replies {
            assert!(
                matches!(reply.reply, Some(v1::session_reply::Reply::Put(_))),
                "{reply:?}"
            );
        }
        received += message.replies.len();
    }
    // A message over the limit ends the session, and the status explains why.
    session
        .send(Request::Put(put("k", zeros(MAX_MESSAGE_BYTES + 1))))
        .await;
    let ended = loop {
        match session.receive().await {
            Ok(Some(_)) => {}
            Ok(None) => panic!("the session ended without a reason"),
            Err(status) => break status,
        }
    };
    assert!(
        ended.message().contains(&MAX_MESSAGE_BYTES.to_string()),
        "{ended:?}"
    );
    raw::assert_serves(node, "after").await;
}

/// Only nodes of the same cluster can open a channel to a node, and invalid data closes a channel.
#[tokio::test(flavor = "multi_thread")]
async fn the_channel_between_nodes_rejects_other_processes() {
    let cluster = Cluster::start(3, 8).await;
    let client = cluster.client().await;
    client.put("k", "v").await.expect("put");
    let node = &cluster.nodes[0];
    let own = node.status().await.expect("a status");
    let stranger = Hello {
        cluster_id: own.cluster_id.clone(),
        from_node: 2,
        from_store: "00000000000000000000000000000007".to_owned(),
        to_node: 1,
        election_max_ms: 1000,
        min_cluster_version: kvorum_types::ClusterVersion::OLDEST.0,
        max_cluster_version: kvorum_types::ClusterVersion::NEWEST.0,
        ..Default::default()
    };
    let cases = [
        ("no Hello", None, Code::InvalidArgument, "Hello"),
        (
            "a development build",
            Some(Hello {
                min_cluster_version: 0,
                ..stranger.clone()
            }),
            Code::PermissionDenied,
            "development build",
        ),
        (
            "another cluster",
            Some(Hello {
                cluster_id: "ff".repeat(16),
                ..stranger.clone()
            }),
            Code::PermissionDenied,
            "different clusters",
        ),
        (
            "an invalid cluster id",
            Some(Hello {
                cluster_id: "x".to_owned(),
                ..stranger.clone()
            }),
            Code::FailedPrecondition,
            "32 hexadecimal digits",
        ),
        (
            "another target node",
            Some(Hello {
                to_node: 3,
                ..stranger.clone()
            }),
            Code::FailedPrecondition,
            "node 3",
        ),
        (
            "another election timeout",
            Some(Hello {
                election_max_ms: 7,
                ..stranger.clone()
            }),
            Code::FailedPrecondition,
            "--election-timeout",
        ),
        (
            "a wiped node",
            Some(stranger.clone()),
            Code::PermissionDenied,
            "wiped",
        ),
        (
            "the node's own id",
            Some(Hello {
                from_node: 1,
                ..stranger.clone()
            }),
            Code::PermissionDenied,
            "own id",
        ),
    ];
    let internal = NodeClient::new(raw::channel(&node.grpc).await);
    for (what, hello, code, word) in cases {
        let first = Frames {
            hello,
            frames: vec![Frame {
                kind: 77,
                ..Default::default()
            }],
        };
        let status = internal
            .clone()
            .channel(tokio_stream::iter([first]))
            .await
            .expect_err(what);
        assert_eq!(status.code(), code, "{what}: {status:?}");
        assert!(status.message().contains(word), "{what}: {status:?}");
    }
    for path in [
        "/kvorum.internal.v1.Node/Channel",
        "/kvorum.internal.v1.Node/Snapshot",
    ] {
        let status = raw::call_with_body(&node.grpc, path, raw::framed(&[0xff; 64]))
            .await
            .expect_err(path);
        assert!(!status.message().is_empty(), "{path}: {status:?}");
    }
    let head = SnapshotHead {
        cluster_id: own.cluster_id,
        from_node: 2,
        to_node: 1,
        group: 1,
        ..Default::default()
    };
    let chunk = SnapshotChunk {
        head: Some(head),
        ..Default::default()
    };
    let status = internal
        .clone()
        .snapshot(tokio_stream::iter([chunk]))
        .await
        .expect_err("an empty snapshot");
    assert!(!status.message().is_empty(), "{status:?}");
    let reply = client
        .get("k")
        .await
        .expect("read")
        .expect("the key exists");
    assert_eq!(reply.value, "v");
    client
        .put("k", "w")
        .await
        .expect("the cluster still serves");
    cluster.assert_equal_replicas().await;
}
