//! Sends invalid commits without the client library, in unary calls and in sessions. Each must be rejected
//! with a clear error, without writing or locking anything.

use bytes::Bytes;
use kvorum::ErrorKind::Invalid;
use kvorum::types::limits::{
    MAX_KEY_BYTES, MAX_TXN_BYTES, MAX_TXN_KEYS, MAX_TXN_RANGES, MAX_VALUE_BYTES,
};
use kvorum_protocol::v1;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::v1::write::Write;

use crate::raw::{self, RawSession, assert_rejected};
use crate::support::Cluster;

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> v1::Write {
    v1::Write {
        write: Some(Write::Put(v1::PutStep {
            key: key.into(),
            value: value.into(),
            expiry: None,
        })),
    }
}

fn delete(key: impl Into<Bytes>) -> v1::Write {
    v1::Write {
        write: Some(Write::Delete(key.into())),
    }
}

fn keys(count: usize) -> Vec<Bytes> {
    (0..count)
        .map(|n| Bytes::from(format!("k{n:05}")))
        .collect()
}

/// Returns invalid commits: a description, the request, and the expected words in the error.
fn cases(start_ts: u64) -> Vec<(&'static str, v1::CommitRequest, Vec<&'static str>)> {
    let with_writes = |writes: Vec<v1::Write>| v1::CommitRequest {
        start_ts,
        writes,
        ..Default::default()
    };
    let valid = || with_writes(vec![put("k", "v")]);
    let range = |start: &'static str, end: &'static str| v1::CommitRequest {
        read_ranges: vec![v1::KeyRange {
            start: start.into(),
            end: Some(end.into()),
        }],
        ..valid()
    };
    let with_request_id = |seen_ts, unique: &[u8]| {
        let request_id = Some(v1::RequestId {
            seen_ts,
            unique: Bytes::copy_from_slice(unique),
        });
        v1::CommitRequest {
            header: Some(v1::Header {
                request_id,
                ..Default::default()
            }),
            ..valid()
        }
    };
    let many_ranges = keys(MAX_TXN_RANGES + 1)
        .into_iter()
        .map(|start| v1::KeyRange { start, end: None })
        .collect();
    let value = Bytes::from(vec![0; MAX_VALUE_BYTES]);
    let large = keys(MAX_TXN_BYTES / MAX_VALUE_BYTES)
        .into_iter()
        .map(|key| put(key, value.clone()))
        .collect();
    vec![
        ("no writes", with_writes(vec![]), vec!["no writes"]),
        (
            "an empty write",
            with_writes(vec![v1::Write { write: None }]),
            vec!["empty"],
        ),
        (
            "no start timestamp",
            v1::CommitRequest {
                start_ts: 0,
                ..valid()
            },
            vec!["start_ts is 0"],
        ),
        (
            "an invalid start timestamp",
            v1::CommitRequest {
                start_ts: u64::MAX,
                ..valid()
            },
            vec!["start_ts"],
        ),
        (
            "a key written twice",
            with_writes(vec![put("k", "v"), delete("k")]),
            vec!["\"k\"", "twice"],
        ),
        (
            "a key read twice",
            v1::CommitRequest {
                read_keys: vec!["r".into(), "r".into()],
                ..valid()
            },
            vec!["\"r\"", "twice"],
        ),
        ("an empty key", with_writes(vec![delete("")]), vec!["empty"]),
        (
            "a long key",
            with_writes(vec![delete(vec![0; MAX_KEY_BYTES + 1])]),
            vec!["4097", "4096"],
        ),
        (
            "a long key that was read",
            v1::CommitRequest {
                read_keys: vec![vec![0; MAX_KEY_BYTES + 1].into()],
                ..valid()
            },
            vec!["4097", "4096"],
        ),
        (
            "a large value",
            with_writes(vec![put("k", vec![0; MAX_VALUE_BYTES + 1])]),
            vec!["2097153", "2097152"],
        ),
        ("a reversed range", range("b", "a"), vec!["reversed"]),
        ("an empty range", range("a", "a"), vec!["empty"]),
        (
            "many keys",
            v1::CommitRequest {
                read_keys: keys(MAX_TXN_KEYS),
                ..valid()
            },
            vec!["10000", "writes 1"],
        ),
        (
            "many ranges",
            v1::CommitRequest {
                read_ranges: many_ranges,
                ..valid()
            },
            vec!["1001", "1000"],
        ),
        ("many bytes", with_writes(large), vec!["16777216", "split"]),
        (
            "a request id with another timestamp",
            with_request_id(start_ts - 1, &[7; 16]),
            vec!["request_id.seen_ts", "start_ts"],
        ),
        (
            "a short request id",
            with_request_id(start_ts, &[7; 15]),
            vec!["15", "16"],
        ),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_commits_are_rejected() {
    let cluster = Cluster::start(1, 8).await;
    let addr = &cluster.nodes[0].grpc;
    let mut kv = raw::kv(addr).await;
    let mut session = RawSession::open(addr).await;
    let start_ts = kv
        .timestamp(v1::TimestampRequest::default())
        .await
        .expect("a timestamp")
        .into_inner()
        .ts;
    for (what, commit, words) in cases(start_ts) {
        assert_rejected(what, kv.commit(commit.clone()).await, Invalid, &words);
        session
            .assert_rejected(what, Request::Commit(commit), Invalid, &words)
            .await;
    }
    let client = cluster.client().await;
    let rows = client
        .scan(kvorum::client::ScanOptions::all())
        .collect_rows()
        .await
        .expect("scanned");
    assert!(rows.is_empty(), "a rejected commit wrote {rows:?}");
    client.put("k", "v").await.expect("nothing is locked");
    let later = kv
        .timestamp(v1::TimestampRequest::default())
        .await
        .expect("a timestamp")
        .into_inner()
        .ts;
    assert!(later > start_ts);
}
