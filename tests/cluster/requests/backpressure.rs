//! Tests that the memory of a node stays limited with large scans, clients that don't read their replies, and
//! idle connections. Meanwhile, the node must serve other clients, and must not lose any data.

use std::collections::HashSet;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt};
use kvorum::types::KeyRange;
use kvorum::{Client, ErrorKind};
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{convert, v1};
use kvorum_test_support::seeded;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::raw::{self, Memory, RawSession, assert_error, check_growth, reset_peak};
use crate::support::{Cluster, Process, TIMEOUT, eventually};

/// The number of stored values of 1 MiB each. All of them together are more than a node may keep in memory
/// for one reader.
const VALUES: u32 = 200;
const VALUE_BYTES: usize = 1024 * 1024;
/// How much the memory of a node may grow. The node needs some memory for pages and messages in flight, and
/// the allocator keeps a reserve.
const MAX_GROWTH_MIB: u64 = 100;
const MIN_MEMORY: (&str, &str) = ("KVORUM_MEMORY_MIB", "512");

fn key(n: u32) -> String {
    format!("{:02x}/{n:05}", n * 256 / VALUES)
}

/// Writes the values to all shards. The values are random, so RocksDB can't compress them.
async fn fill(client: &Client) {
    let written = stream::iter(0..VALUES).map(|n| async move {
        let mut value = vec![0; VALUE_BYTES];
        seeded::fill(&mut value[..]);
        client.put(key(n), value).await.expect("written");
    });
    written.buffer_unordered(4).collect::<()>().await;
}

/// Makes small reads and writes, all of which must succeed.
async fn assert_others_are_served(client: &Client, name: &str) {
    let client = client.with_deadline(Duration::from_secs(60));
    for n in 0..100 {
        let key = format!("others/{name}/{n}");
        client.put(key.clone(), "v").await.expect("put");
        assert_eq!(
            client
                .get(key)
                .await
                .expect("read")
                .expect("the key exists")
                .value,
            "v"
        );
    }
}

async fn scan_all(node: &Process) -> (u32, usize) {
    let mut pages = raw::kv(&node.grpc)
        .await
        .scan(v1::ScanRequest::default())
        .await
        .expect("a stream of pages")
        .into_inner();
    let mut rows = 0;
    let mut bytes = 0;
    while let Some(page) = pages.message().await.expect("a page") {
        for row in page
            .rows
            .iter()
            .filter(|row| !row.key.starts_with(b"others/"))
        {
            rows += 1;
            bytes += row.record.as_ref().expect("a record").value.len();
        }
    }
    (rows, bytes)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "large data: run scripts/test --full"]
async fn slow_readers_use_bounded_memory() {
    // Other clusters would slow the node down, and a slower node needs more memory.
    let cluster = Cluster::start_exclusive(1, 8, &[MIN_MEMORY]).await;
    let node = &cluster.nodes[0];
    let client = cluster.client().await;
    fill(&client).await;
    let all = (VALUES, VALUES as usize * VALUE_BYTES);
    // First read everything, to fill the node's block cache. The cache has its own limit, and must not count
    // as growth.
    assert_eq!(scan_all(node).await, all);

    let before = Memory::of(node);
    reset_peak(node);
    assert_eq!(scan_all(node).await, all);
    check_growth(
        "a scan of 200 MiB, read at once",
        node,
        before,
        MAX_GROWTH_MIB,
    );

    slow_scans(node, &client).await;
    slow_sessions(node, &client).await;
    many_keys_at_once(node, &client).await;
}

async fn slow_scans(node: &Process, client: &Client) {
    let before = Memory::of(node);
    reset_peak(node);
    let mut scans = Vec::new();
    for _ in 0..8 {
        let mut kv = raw::kv(&node.grpc).await;
        let mut pages = kv
            .scan(v1::ScanRequest::default())
            .await
            .expect("a stream of pages")
            .into_inner();
        let first = pages.message().await.expect("no error").expect("a page");
        scans.push((pages, first.rows.len() as u32));
    }
    assert_others_are_served(client, "scans").await;
    check_growth("8 unread scans of 200 MiB", node, before, MAX_GROWTH_MIB);
    // The node must have paused the scans, not aborted them. Read one of them to its end, and drop the
    // others.
    let (mut pages, mut rows) = scans.pop().expect("eight scans");
    while let Some(page) = pages.message().await.expect("a page") {
        rows += page
            .rows
            .iter()
            .filter(|row| !row.key.starts_with(b"others/"))
            .count() as u32;
    }
    assert_eq!(rows, VALUES);
}

/// Opens sessions that request much more data than they read: pages of a scan, large values, and batches with
/// several values.
async fn slow_sessions(node: &Process, client: &Client) {
    let page = Request::ScanPage(v1::ScanPageRequest {
        label: String::new(),
        count_only: false,
        scan: Some(v1::ScanRequest::default()),
        lock_owner: Default::default(),
        with_expired: false,
    });
    let value = Request::Get(v1::GetRequest {
        key: key(7).into(),
        ..Default::default()
    });
    let step = v1::Step {
        step: Some(v1::step::Step::Get(key(7).into())),
    };
    let batch = Request::Batch(v1::BatchRequest {
        then: vec![step; 15],
        ..Default::default()
    });
    // Request the changes since one of the first writes. These are almost all changes.
    let first = client
        .get_at(key(0), client.timestamp().await.expect("a timestamp"))
        .await;
    let after_ts = first
        .expect("read")
        .expect("the key exists")
        .create_ts
        .prev()
        .0;
    let range = Some(convert::range_to_proto(KeyRange::all()));
    let changes = v1::ChangesPageRequest {
        range,
        after_ts,
        new_changes: true,
        ..Default::default()
    };
    let changes = Request::ChangesPage(v1::ChangesPageRequest {
        wait_ms: 500,
        ..changes
    });
    // The limit for batches was chosen when nodes still stored the results of read-only batches in RocksDB.
    // It is therefore higher than the other limits.
    for (what, request, count, max_growth_mib) in [
        ("scan pages", page, 1000, MAX_GROWTH_MIB),
        ("values", value, 600, MAX_GROWTH_MIB),
        ("batches", batch, 25, 3 * MAX_GROWTH_MIB),
        ("pages of changes", changes, 600, MAX_GROWTH_MIB),
    ] {
        let before = Memory::of(node);
        reset_peak(node);
        let mut session = RawSession::open(&node.grpc).await;
        let mut open = HashSet::new();
        for _ in 0..count {
            open.insert(session.send(request.clone()).await);
        }
        assert_others_are_served(client, what).await;
        check_growth(
            &format!("a session with {count} unread {what}"),
            node,
            before,
            max_growth_mib,
        );
        // Read about 100 of the waiting replies. None may be an error or arrive twice.
        let wanted = open.len().saturating_sub(100);
        while open.len() > wanted {
            for reply in session
                .receive()
                .await
                .expect("no error")
                .expect("replies")
                .replies
            {
                assert!(
                    !matches!(reply.reply, Some(Reply::Error(_)) | None),
                    "{what}: {reply:?}"
                );
                assert!(
                    open.remove(&reply.call),
                    "{what}: call {} received two replies",
                    reply.call
                );
            }
        }
    }
}

/// Requests a large value 10,000 times in one call, which would need 10 GiB. The node rejects this before it
/// reads the values.
async fn many_keys_at_once(node: &Process, client: &Client) {
    let before = Memory::of(node);
    reset_peak(node);
    let request = v1::GetManyRequest {
        keys: vec![Bytes::from(key(7)); 10_000],
        ..Default::default()
    };
    let words = ["16777216", "several calls"];
    let result = raw::kv(&node.grpc).await.get_many(request.clone()).await;
    raw::assert_rejected("10 GiB of reads", result, ErrorKind::Invalid, &words);
    let mut session = RawSession::open(&node.grpc).await;
    // A session doesn't reject this request, but returns only the first page of values. To read the other
    // values, a client must send further requests.
    let Reply::GetMany(part) = session.execute(Request::GetMany(request)).await else {
        panic!("no records")
    };
    assert_eq!(part.records.len(), 1, "a value of 1 MiB fills a page");
    let error = client
        .get_many(vec![key(7); 10_000])
        .await
        .expect_err("rejected");
    assert_error("10 GiB of reads", &error, ErrorKind::Invalid, &words);
    // The limit applies to the total of all shards, even if the part of each shard is below the limit.
    let keys: Vec<Bytes> = (0..VALUES / 4).map(|n| key(n * 4).into()).collect();
    let request = v1::GetManyRequest {
        keys,
        ..Default::default()
    };
    let result = raw::kv(&node.grpc).await.get_many(request).await;
    raw::assert_rejected("50 MiB of reads", result, ErrorKind::Invalid, &words);
    check_growth("reads of many keys", node, before, MAX_GROWTH_MIB);
    let few: Vec<String> = (0..10).map(|n| key(n * 20)).collect();
    let got = client
        .get_many(&few)
        .await
        .expect("10 MiB are within the limit");
    assert!(got.records.iter().all(|record| {
        record
            .as_ref()
            .is_some_and(|one| one.value.len() == VALUE_BYTES)
    }));
}

/// If writes arrive faster than the disk can store them, they wait at the client and not in the node.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn large_writes_wait_at_the_client() {
    let cluster = Cluster::start_with(1, 8, &[MIN_MEMORY]).await;
    let node = &cluster.nodes[0];
    let client = cluster.client().await;
    let put = |n: u32| v1::Step {
        step: Some(v1::step::Step::Put(v1::PutStep {
            key: key(n).into(),
            value: vec![n as u8; VALUE_BYTES - 64].into(),
            expiry: None,
        })),
    };
    // Each batch has 15 MiB, and a condition that isn't met. The node writes the batch to its log, but
    // doesn't store the values.
    let condition = v1::Condition {
        key: key(0).into(),
        expect: Some(v1::Expect {
            expect: Some(v1::expect::Expect::Version(77)),
        }),
    };
    let then = vec![put(0); 15];
    let batch = v1::BatchRequest {
        conditions: vec![condition],
        then,
        ..Default::default()
    };
    let before = Memory::of(node);
    reset_peak(node);
    let mut session = RawSession::open(&node.grpc).await;
    let send = async {
        for _ in 0..40 {
            session.send(Request::Batch(batch.clone())).await;
        }
    };
    tokio::join!(send, assert_others_are_served(&client, "flood"));
    let mut answered = 0;
    while answered < 40 {
        for reply in session
            .receive()
            .await
            .expect("no error")
            .expect("replies")
            .replies
        {
            match reply.reply {
                Some(Reply::Batch(batch)) => assert!(!batch.succeeded),
                Some(Reply::Error(error)) => {
                    let error = convert::error_from_proto(error);
                    assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
                }
                other => panic!("{other:?}"),
            }
            answered += 1;
        }
    }
    check_growth("600 MiB of writes in one session", node, before, 500);
}

/// Without TLS, each connection has its own share of the memory. All of them together stay within the limit, on the
/// leaders and on the followers.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "large data: run scripts/test --full"]
async fn the_largest_transactions_of_many_clients_stay_within_the_memory_limit() {
    let cluster = Cluster::start_with(3, 8, &[MIN_MEMORY]).await;
    let mut value = vec![0; VALUE_BYTES - 64];
    seeded::fill(&mut value[..]);
    let cluster = &cluster;
    let value = &Bytes::from(value);
    let commits = (0..12).map(|writer: u32| async move {
        let client = cluster
            .client()
            .await
            .with_deadline(Duration::from_secs(120));
        client
            .transact(|txn| async move {
                (0..16)
                    .try_for_each(|n| txn.put(format!("{}/{n}", key(writer * 16)), value.clone()))
            })
            .await
            .expect("committed");
    });
    let client = cluster.client().await;
    tokio::join!(
        futures::future::join_all(commits),
        assert_others_are_served(&client, "transactions")
    );
    for node in &cluster.nodes {
        let peak_mib = Memory::of(node).peak_mib;
        println!("peak: {peak_mib} MiB");
        assert!(peak_mib <= 512, "a node has used {peak_mib} MiB");
    }
}

/// Opens 10,000 connections. Half of them send nothing, and the others speak HTTP/2 but make no request. The
/// node must continue to serve old and new clients, and must still be able to open files.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "large data: run scripts/test --full"]
async fn a_node_serves_with_ten_thousand_connections() {
    const CONNECTIONS: usize = 10_000;
    // Raise the limit of open files of this process. The node inherits it.
    let limit = getrlimit(Resource::Nofile);
    let hard_limit = limit.maximum.unwrap_or(u64::MAX);
    let raised = Rlimit {
        current: Some(hard_limit.min(65_536)),
        maximum: limit.maximum,
    };
    setrlimit(Resource::Nofile, raised).expect("the hard limit is not exceeded");
    let max_connections = usize::try_from(hard_limit)
        .unwrap_or(usize::MAX)
        .saturating_sub(4000);
    let count = CONNECTIONS.min(max_connections);
    if count < CONNECTIONS {
        println!(
            "the hard limit of open files is {hard_limit}: only {count} connections are opened"
        );
    }
    // The number of connections depends on the memory limit.
    let cluster = Cluster::start_with(3, 8, &[("KVORUM_MEMORY_MIB", "4096")]).await;
    let node = &cluster.nodes[0];
    let client = cluster.client().await;
    assert_others_are_served(&client, "before").await;
    let before = Memory::of(node);
    reset_peak(node);
    let mut idle = TcpStream::connect(&node.grpc).await.expect("connected");
    let open = stream::iter(0..count).map(|at| async move {
        let mut socket = TcpStream::connect(&node.grpc).await.expect("connected");
        if at % 2 == 1 {
            // Send the preface of HTTP/2 and an empty SETTINGS frame. The node replies with its own SETTINGS.
            let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00";
            socket.write_all(preface).await.expect("written");
            let mut head = [0; 9];
            socket
                .read_exact(&mut head)
                .await
                .expect("the node speaks HTTP/2");
        }
        socket
    });
    let sockets: Vec<TcpStream> = open.buffer_unordered(64).collect().await;
    println!("{} connections are open", sockets.len());
    assert_others_are_served(&client, "with all open").await;
    raw::assert_serves(node, "a new client").await;
    check_growth(&format!("{} connections", sockets.len()), node, before, 400);
    drop(sockets);
    let mut received = Vec::new();
    let ended = tokio::time::timeout(TIMEOUT, idle.read_to_end(&mut received)).await;
    ended.expect("the node closes an idle connection").ok();
    println!(
        "the node closed an idle connection after sending {} bytes",
        received.len()
    );
    assert_others_are_served(&client, "after").await;
    eventually("the node has closed the connections", async || {
        let files = open_files(node);
        if files < 1000 {
            Ok(())
        } else {
            Err(format!("{files} files are open"))
        }
    })
    .await;
}

/// If a node reaches its limit of open files, it continues to serve connected clients, and accepts new ones
/// as soon as it can.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_free_file_descriptors_continues_to_serve() {
    let cluster = Cluster::start(1, 8).await;
    let node = &cluster.nodes[0];
    let client = cluster.client().await;
    assert_others_are_served(&client, "before").await;
    let pid = Pid::from_raw(i32::try_from(node.pid()).expect("a process id"));
    let limit = getrlimit(Resource::Nofile);
    let few = Rlimit {
        current: Some(open_files(node) as u64 + 20),
        maximum: limit.maximum,
    };
    let before = prlimit(pid, Resource::Nofile, few).expect("a child of this process");
    let mut sockets = Vec::new();
    for _ in 0..100 {
        sockets.push(
            TcpStream::connect(&node.grpc)
                .await
                .expect("queued by the system"),
        );
    }
    eventually("the node has no free file descriptors", async || {
        match open_files(node) as u64 + 1 {
            open if Some(open) >= few.current => Ok(()),
            open => Err(format!("{open} files are open")),
        }
    })
    .await;
    assert_others_are_served(&client, "without files").await;
    drop(sockets);
    raw::assert_serves(node, "a new client").await;
    let log = node.log();
    assert!(
        log.contains("rejecting connections"),
        "the log does not contain the reason:\n{log}"
    );
    prlimit(pid, Resource::Nofile, before).expect("a child of this process");
}

fn open_files(node: &Process) -> usize {
    std::fs::read_dir(format!("/proc/{}/fd", node.pid()))
        .expect("a child of this process")
        .count()
}
