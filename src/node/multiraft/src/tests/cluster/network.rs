//! Tests of connections between nodes: calls and rejected requests.

use std::time::Duration;

use futures::{FutureExt, StreamExt};
use openraft::RaftNetworkFactory;
use openraft::errors::RPCError;
use openraft::impls::{EmptyNode, EntryPayload};
use openraft::network::{NetStreamAppend, RPCOption};
use openraft::raft::{AppendEntriesRequest, AppendError};

use super::*;
use crate::log::store::LogStore;
use crate::net::active_followers::ActiveFollowers;
use crate::net::network::{NetworkFactory, PeerNetwork};
use crate::net::send_times::LogPositions;
use crate::net::snapshot_protocol::SnapshotRequest;
use kvorum_protocol::internal::v1::node_client::NodeClient;
use kvorum_protocol::internal::v1::{Frame, Frames, Hello, SnapshotChunk, SnapshotHead};
use kvorum_types::{Error, ErrorKind, Result as KvResult};

const ECHO: u32 = 1;
const REFUSE: u32 = 2;
const NEVER: u32 = 3;
const OVERLOAD: u32 = 4;

fn call_id(number: u32) -> crate::CallId {
    let class = if number == NEVER {
        crate::PeerCallClass::WaitingTransactions
    } else {
        crate::PeerCallClass::Features
    };
    crate::CallId { class, number }
}

fn overload() -> Error {
    Error {
        disk_full: true,
        ..Error::overloaded("busy").retry_after(Duration::from_millis(7))
    }
}

pub(super) async fn answer_call(from: NodeId, kind: u32, body: Bytes) -> KvResult<Bytes> {
    match kind {
        ECHO => Ok([format!("{from} said ").as_bytes(), &body].concat().into()),
        REFUSE => Err(Error::new(ErrorKind::Conflict, "refused")),
        OVERLOAD => Err(overload()),
        _ => std::future::pending().await,
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn calls_reach_other_nodes_and_the_local_node() {
    let mut cluster = Cluster::start(2, Timing::fast()).await;
    let limit = Duration::from_secs(20);
    let multiraft = Arc::clone(cluster.multiraft(node(1)));
    for to in [node(1), node(2)] {
        let answer = multiraft
            .call(to, call_id(ECHO), Bytes::from_static(b"hi"), limit)
            .await
            .expect("answers");
        assert_eq!(answer, "1 said hi");
        let refused = multiraft
            .call(to, call_id(REFUSE), Bytes::new(), limit)
            .await
            .expect_err("refused");
        assert_eq!(
            (refused.kind, refused.message.as_str()),
            (ErrorKind::Conflict, "refused")
        );
        assert_eq!(
            multiraft
                .call(to, call_id(OVERLOAD), Bytes::new(), limit)
                .await,
            Err(overload())
        );
        let late = multiraft
            .call(to, call_id(NEVER), Bytes::new(), Duration::from_millis(50))
            .await
            .expect_err("no answer");
        assert_eq!(late.kind, ErrorKind::Unavailable, "{late}");
    }
    let large = Bytes::from(vec![7; 5 * 1024 * 1024]);
    let answer = multiraft
        .call(node(2), call_id(ECHO), large.clone(), limit)
        .await
        .expect("answers");
    assert_eq!(answer.len(), large.len() + "1 said ".len());
    let nobody = multiraft
        .call(node(9), call_id(ECHO), Bytes::new(), limit)
        .await
        .expect_err("unknown");
    assert_eq!(nobody.kind, ErrorKind::Unavailable);
    assert!(
        nobody.message.contains("address of node 9 is unknown"),
        "{nobody}"
    );
    cluster.stop_node(node(2)).await;
    eventually("the connection to be lost", async || {
        !multiraft.is_connected(node(2))
    })
    .await;
    let gone = multiraft
        .call(node(2), call_id(ECHO), Bytes::new(), limit)
        .await
        .expect_err("gone");
    assert_eq!(gone.kind, ErrorKind::Unavailable, "{gone}");
    cluster.start_node(node(2)).await;
    eventually("a connection again", async || {
        multiraft.is_connected(node(2))
    })
    .await;
    multiraft
        .call(node(2), call_id(ECHO), Bytes::new(), limit)
        .await
        .expect("answers again");
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn calls_that_wait_do_not_block_calls_of_other_classes() {
    const WAITING: usize = 1024;
    let cluster = Cluster::start(2, Timing::fast()).await;
    let multiraft = Arc::clone(cluster.multiraft(node(1)));
    let limit = Duration::from_secs(20);
    let call = |kind| multiraft.call(node(2), call_id(kind), Bytes::from_static(b"hi"), limit);
    let mut waiting: futures::stream::FuturesUnordered<_> =
        (0..=WAITING).map(|_| call(NEVER)).collect();
    let refused = waiting
        .next()
        .await
        .expect("one call too many")
        .expect_err("refused");
    assert!(
        refused.message.contains("already processing 1024 calls"),
        "{refused}"
    );
    assert_eq!(call(ECHO).await.expect("answers"), "1 said hi");
    drop(waiting);
    cluster.stop().await;
}

/// Otherwise, an idle group would keep retrying.
#[tokio::test(flavor = "local", start_paused = true)]
async fn connecting_to_a_stopped_node_waits_for_the_first_request() {
    let cluster = Cluster::start(1, Timing::fast()).await;
    cluster.create_group().await;
    let (group, _) = cluster.leader(None).await;
    let nobody = node(9);
    let mut sender = sender_to(cluster.multiraft(node(1)), nobody).await;
    let (requests, input) = tokio::sync::mpsc::unbounded_channel();
    let input = tokio_stream::wrappers::UnboundedReceiverStream::new(input);
    let option = RPCOption::new(Duration::from_secs(1));
    let mut answers = sender
        .stream_append(input, option)
        .await
        .expect("there is no request yet");
    assert!(
        answers.next().now_or_never().is_none(),
        "a response without a request"
    );
    let vote = group.core().metrics().vote;
    let request = AppendEntriesRequest {
        vote,
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    assert!(requests.send(request).is_ok(), "the stream is open");
    let answer = answers.next().await.expect("an answer");
    assert!(
        matches!(answer, Err(RPCError::Unreachable(_))),
        "{answer:?}"
    );
    assert!(
        answers.next().await.is_none(),
        "the stream ends with the first error"
    );
    drop(answers);
    cluster.stop().await;
}

/// Returns an empty log without a cache.
pub(super) fn empty_log() -> LogStore {
    let engine = Arc::new(MemoryEngine::new());
    LogStore::open(engine, crate::tests::new_writer(), SHARD, 0).expect("opens")
}

async fn sender_to(multiraft: &MultiRaft, target: NodeId) -> PeerNetwork {
    sender_of(&empty_log(), multiraft, target).await
}

pub(super) async fn sender_of(
    store: &LogStore,
    multiraft: &MultiRaft,
    target: NodeId,
) -> PeerNetwork {
    let env = &multiraft.env;
    let transport = Arc::clone(&env.transport);
    let snapshot_sender = Arc::clone(&env.snapshot_sender);
    let (_, last_index) = tokio::sync::watch::channel(u64::MAX);
    let (_, applied) = tokio::sync::watch::channel(crate::ApplyProgress::default());
    let followers = Arc::new(ActiveFollowers::new(Vec::new));
    let positions = LogPositions {
        applied,
        needed_index: last_index.clone(),
        awaited: tokio::sync::watch::Sender::default().subscribe(),
        last_index,
        followers,
    };
    let mut factory = NetworkFactory {
        transport,
        snapshot_sender,
        group: SHARD,
        log: store.log(),
        positions,
    };
    factory.new_client(target, &EmptyNode {}).await
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn entries_are_deleted_only_when_others_replace_them() {
    let cluster = Cluster::start(2, Timing::fast()).await;
    let multiraft = cluster.multiraft(node(1));
    let target = node(2);
    cluster
        .multiraft(target)
        .create_group(descriptor(vec![node(1), target]))
        .await
        .expect("creates");
    let id = |term, index| {
        crate::LogId::new(
            crate::LeaderId {
                term,
                node_id: node(1),
            },
            index,
        )
    };
    let append = async |term, prev_log_id, indexes: &[u64]| {
        let blank = |index: &u64| crate::LogEntry {
            log_id: id(term, *index),
            payload: EntryPayload::Blank,
        };
        let vote = openraft::Vote::<crate::LeaderId>::new_committed(term, node(1));
        let entries = indexes.iter().map(blank).collect();
        let request = AppendEntriesRequest {
            vote,
            prev_log_id,
            entries,
            leader_commit: None,
        };
        let mut sender = sender_to(multiraft, target).await;
        let option = RPCOption::new(Duration::from_secs(3600));
        let answers = sender
            .stream_append(futures::stream::iter([request]), option)
            .await;
        answers
            .expect("a stream")
            .next()
            .await
            .expect("an answer")
            .expect("delivered")
    };
    let first = cluster.group(target).replica().applied().last_log_id;
    append(10, first, &[2, 3, 4]).await.expect("appended");

    let answer = append(20, Some(id(20, 3)), &[4]).await;
    assert!(
        matches!(answer, Err(AppendError::Conflict { log_id: at, .. }) if at == id(20, 3)),
        "{answer:?}"
    );
    append(20, Some(id(10, 4)), &[])
        .await
        .expect("the probe has deleted nothing");
    append(20, Some(id(10, 2)), &[3]).await.expect("appended");
    append(20, Some(id(10, 4)), &[])
        .await
        .expect_err("the old entries are gone");
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn only_a_repeated_conflict_is_delayed() {
    let cluster = Cluster::start(2, Timing::fast()).await;
    let multiraft = cluster.multiraft(node(1));
    let target = node(2);
    // The only replica can't win an election, so it keeps the vote of the requests.
    cluster
        .multiraft(target)
        .create_group(descriptor(vec![node(1), target]))
        .await
        .expect("creates");
    let vote = openraft::Vote::<crate::LeaderId>::new_committed(1000, node(1));
    let conflict = async |sender: &mut PeerNetwork, index| {
        let prev_log_id = Some(crate::LogId::new(vote.leader_id, index));
        let request = AppendEntriesRequest {
            vote,
            prev_log_id,
            entries: Vec::new(),
            leader_commit: None,
        };
        let option = RPCOption::new(Duration::from_secs(3600));
        let answers = sender
            .stream_append(futures::stream::iter([request]), option)
            .await;
        let answer = answers.expect("a stream").next().await;
        assert!(
            matches!(answer, Some(Ok(Err(AppendError::Conflict { .. })))),
            "{answer:?}"
        );
    };
    let mut repeating = sender_to(multiraft, target).await;
    let mut probing = sender_to(multiraft, target).await;
    conflict(&mut repeating, 100).await;
    let probes = async {
        for index in 100..120 {
            conflict(&mut probing, index).await;
        }
    };
    tokio::select! {
        () = conflict(&mut repeating, 100) => panic!("the repeated conflict was not delayed"),
        () = probes => {}
    }
    cluster.stop().await;
}

async fn client(cluster: &Cluster, to: NodeId) -> NodeClient<tonic::transport::Channel> {
    let endpoint =
        kvorum_tls::Connector::endpoint(&cluster.nodes[&to].record.grpc_addr).expect("an address");
    NodeClient::new(
        kvorum_tls::Connector::default()
            .connect(&endpoint)
            .await
            .expect("connects"),
    )
}

fn hello() -> Hello {
    Hello {
        cluster_id: CLUSTER.to_string(),
        from_node: 2,
        from_store: record(node(2), "").store.to_string(),
        from_process: crate::process_id(),
        to_node: 1,
        grpc_addr: "127.0.0.1:1".to_string(),
        election_max_ms: Timing::fast().election_max.as_millis() as u64,
        min_cluster_version: kvorum_types::ClusterVersion::OLDEST.0,
        max_cluster_version: kvorum_types::ClusterVersion::NEWEST.0,
        ..Hello::default()
    }
}

fn valid_hello(cluster: &Cluster) -> Hello {
    let sender = cluster.nodes.values().last().expect("a node");
    Hello {
        log_marks: sender.multiraft.env.rollback_detector().marks_for(node(1)),
        ..hello()
    }
}

/// Sends messages and returns the responses, up to the error that ends the connection.
async fn talk(cluster: &Cluster, messages: Vec<Frames>) -> (Vec<Frames>, Status) {
    let mut client = client(cluster, node(1)).await;
    // Keep the request stream open, so that only the server can end the connection.
    let messages = futures::stream::iter(messages);
    let open = futures::StreamExt::chain(messages, futures::stream::pending());
    let mut answers = match client.channel(open).await {
        Ok(answers) => answers.into_inner(),
        Err(status) => return (Vec::new(), status),
    };
    let mut answered = Vec::new();
    loop {
        match tokio::time::timeout(Duration::from_secs(20), answers.message())
            .await
            .expect("answers")
        {
            Ok(Some(message)) => answered.push(message),
            Ok(None) => panic!("ended without an error after {answered:?}"),
            Err(status) => return (answered, status),
        }
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_node_that_has_shut_down_answers_no_handshake() {
    let cluster = Cluster::start(2, Timing::fast()).await;
    let hello = Frames {
        hello: Some(valid_hello(&cluster)),
        frames: vec![],
    };
    cluster.multiraft(node(1)).env.transport.closing.cancel();
    let (answered, status) = talk(&cluster, vec![hello]).await;
    assert_eq!(
        (answered, status.message()),
        (vec![], "the node is shutting down")
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn invalid_handshakes_are_rejected_with_a_clear_error() {
    let cluster = Cluster::start(2, Timing::fast()).await;
    eventually("node 2 to be known", async || {
        cluster.multiraft(node(1)).peers().get(node(2)).is_some()
    })
    .await;
    let other_cluster = ClusterId(78).to_string();
    let cases = [
        (
            Hello {
                cluster_id: other_cluster,
                ..hello()
            },
            tonic::Code::PermissionDenied,
            "belongs to cluster",
        ),
        (
            Hello {
                cluster_id: "x".into(),
                ..hello()
            },
            tonic::Code::FailedPrecondition,
            "not a cluster id",
        ),
        (
            Hello {
                from_store: StoreId(9).to_string(),
                ..hello()
            },
            tonic::Code::PermissionDenied,
            "was wiped",
        ),
        (
            Hello {
                from_node: 1,
                ..hello()
            },
            tonic::Code::PermissionDenied,
            "this node's own id",
        ),
        (
            Hello {
                min_cluster_version: 0,
                ..hello()
            },
            tonic::Code::PermissionDenied,
            "development build",
        ),
        (
            Hello {
                min_cluster_version: 8,
                max_cluster_version: 9,
                ..hello()
            },
            tonic::Code::PermissionDenied,
            "node 2 supports only cluster versions from 8",
        ),
        (
            Hello {
                cluster_version: 9,
                max_cluster_version: 9,
                ..hello()
            },
            tonic::Code::PermissionDenied,
            "node 1 supports only",
        ),
        (
            Hello {
                max_cluster_version: 0,
                ..hello()
            },
            tonic::Code::PermissionDenied,
            "node 2 supports only",
        ),
        (
            Hello {
                to_node: 5,
                ..hello()
            },
            tonic::Code::FailedPrecondition,
            "expected node 5",
        ),
        (
            Hello {
                election_max_ms: 999,
                ..hello()
            },
            tonic::Code::FailedPrecondition,
            "an election timeout of 999 ms",
        ),
    ];
    let known = cluster.multiraft(node(1)).peers().get(node(2));
    for (hello, code, text) in cases {
        let (answered, status) = talk(
            &cluster,
            vec![Frames {
                hello: Some(hello),
                frames: vec![],
            }],
        )
        .await;
        assert_eq!((answered.len(), status.code()), (0, code), "{status:?}");
        assert!(status.message().contains(text), "{status:?}");
    }
    let (_, status) = talk(&cluster, vec![Frames::default()]).await;
    assert_eq!(status.code(), tonic::Code::InvalidArgument, "{status:?}");
    assert_eq!(
        cluster.multiraft(node(1)).peers().get(node(2)),
        known,
        "a rejected handshake changes nothing"
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn malformed_frames_end_the_connection_and_nothing_else() {
    let cluster = Cluster::start(1, Timing::fast()).await;
    cluster.create_group().await;
    let (group, token) = cluster.leader(None).await;
    let frame = |kind, body: &'static [u8]| Frame {
        call: 7,
        kind,
        group: SHARD.0,
        body: Bytes::from_static(body),
        error: None,
    };
    // This body claims to contain 2^63 - 1 bytes. The node must not allocate memory for them.
    let huge: &[u8] = &[1, 253, 255, 255, 255, 255, 255, 255, 255, 127];
    let cases: Vec<(Vec<Frame>, &str)> = vec![
        (vec![frame(99, b"")], "kind 99"),
        (vec![frame(1, b"")], "is empty"),
        (vec![frame(1, b"\x01garbage")], "append request"),
        (vec![frame(6, b"\x09")], "format version 9"),
        (vec![frame(7, huge)], "vote request"),
        (vec![frame(8, b"\x01")], "transfer request"),
        (vec![frame(2, b""), frame(2, b"")], "opened twice"),
        (vec![frame(2, b""), frame(3, b"\x01")], "append request"),
        (vec![frame(4, b"")], "from the connecting node"),
        (vec![frame(10, b"")], "from the connecting node"),
        (
            vec![Frame {
                group: u64::MAX,
                ..frame(9, b"")
            }],
            "not a valid kind of call",
        ),
    ];
    for (frames, text) in cases {
        let hello = Frames {
            hello: Some(valid_hello(&cluster)),
            frames: vec![],
        };
        let (answered, status) = talk(
            &cluster,
            vec![
                hello,
                Frames {
                    hello: None,
                    frames,
                },
            ],
        )
        .await;
        assert!(
            answered.first().is_some_and(|first| first.hello.is_some()),
            "{answered:?}"
        );
        assert_eq!(
            status.code(),
            tonic::Code::InvalidArgument,
            "{text}: {status:?}"
        );
        assert!(status.message().contains(text), "{text}: {status:?}");
    }
    propose_all(&group, token, 1..11).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn frames_for_an_unknown_group_are_rejected_without_closing_the_connection() {
    let cluster = Cluster::start(2, Timing::fast()).await;
    let multiraft = cluster.multiraft(node(1));
    eventually("a connection", async || multiraft.is_connected(node(2))).await;
    let (asked, waiting) = tokio::sync::mpsc::channel(8);
    asked
        .send(Frames {
            hello: Some(valid_hello(&cluster)),
            frames: vec![],
        })
        .await
        .expect("open");
    let mut client = client(&cluster, node(1)).await;
    let requests = tokio_stream::wrappers::ReceiverStream::new(waiting);
    let mut replies = client
        .channel(requests)
        .await
        .expect("accepted")
        .into_inner();
    replies.message().await.expect("lives").expect("Hello");
    for call in [3, 4] {
        let open = Frame {
            call,
            kind: 2,
            group: 999,
            ..Frame::default()
        };
        asked
            .send(Frames {
                hello: None,
                frames: vec![open],
            })
            .await
            .expect("open");
        let reply = replies.message().await.expect("lives").expect("a reply");
        assert_eq!((reply.frames[0].call, reply.frames[0].kind), (call, 4));
        let error = reply.frames[0].error.clone().expect("refused");
        assert!(
            error.message.contains("no replica of shard 999"),
            "{error:?}"
        );
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_incomplete_snapshot_is_rejected() {
    let cluster = Cluster::start(1, Timing::fast()).await;
    cluster.create_group().await;
    let (group, token) = cluster.leader(None).await;
    propose_all(&group, token, 1..11).await;
    let vote = openraft::Vote::<openraft::type_config::alias::LeaderIdOf<crate::TypeConfig>>::new(
        1,
        node(2),
    );
    let meta = codec::encode_message(group.replica().applied().as_ref());
    let head = SnapshotHead {
        cluster_id: CLUSTER.to_string(),
        from_node: 2,
        to_node: 1,
        group: SHARD.0,
        vote: codec::encode_message(&vote).into(),
        meta: meta.into(),
        request: codec::encode_message(&SnapshotRequest::Range {
            remaining_bytes: 0,
            reused: None,
        })
        .into(),
    };
    let with_head = |head: SnapshotHead| SnapshotChunk {
        head: Some(head),
        ..SnapshotChunk::default()
    };
    let end = SnapshotChunk {
        range: Some(Bytes::new()),
        ..SnapshotChunk::default()
    };
    let cases = [
        (vec![SnapshotChunk::default()], "must contain its header"),
        (
            vec![with_head(SnapshotHead {
                cluster_id: ClusterId(1).to_string(),
                ..head.clone()
            })],
            "belongs to cluster",
        ),
        (
            vec![with_head(SnapshotHead {
                to_node: 2,
                ..head.clone()
            })],
            "is for node 2",
        ),
        (
            vec![with_head(SnapshotHead {
                group: 999,
                ..head.clone()
            })],
            "no replica of shard 999",
        ),
        (
            vec![with_head(SnapshotHead {
                vote: Bytes::new(),
                ..head.clone()
            })],
            "vote of a snapshot",
        ),
        (
            vec![with_head(SnapshotHead {
                meta: Bytes::from_static(b"\x01x"),
                ..head.clone()
            })],
            "header of a",
        ),
        (vec![with_head(head.clone())], "is incomplete"),
        (vec![with_head(head.clone()), end], "a range of a snapshot"),
    ];
    let mut client = client(&cluster, node(1)).await;
    for (chunks, text) in cases {
        let status = client
            .snapshot(futures::stream::iter(chunks))
            .await
            .expect_err(text);
        assert!(status.message().contains(text), "{text}: {status:?}");
    }
    assert_eq!(group.state().closed, Timestamp(10));
    propose_all(&group, token, 11..21).await;
    cluster.stop().await;
}
