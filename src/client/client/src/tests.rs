//! Tests the client with a fake cluster and injected faults.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;

use crate::fake::{CLUSTER, FakeCluster, FakeDialer, NodeFault, new_state, shard};
use crate::{Batch, BatchResult, CasResult, Client, Expect, ReadPolicy, Row, ScanOptions};
use kvorum_types::ErrorKind;
use kvorum_types::{ClusterId, NodeId, Timestamp, limits};

const SHORT: Duration = Duration::from_millis(400);

fn keys(rows: &[Row]) -> Vec<&str> {
    rows.iter()
        .map(|row| std::str::from_utf8(&row.key).expect("the tests' keys are text"))
        .collect()
}

async fn fill(client: &Client, count: usize) -> Vec<String> {
    let mut names: Vec<String> = (0..count)
        .map(|n| format!("{}{n:02}", ["b", "k", "t"][n % 3]))
        .collect();
    for name in &names {
        client.put(name, name.clone()).await.expect("put");
    }
    names.sort();
    names
}

#[tokio::test]
async fn calls_return_their_results() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    assert_eq!(client.connection().cluster_id(), CLUSTER);

    let first = client.put("apple", "red").await.expect("put");
    assert_eq!((first.version, first.create_ts), (1, first.commit_ts));
    let second = client.put("apple", "green").await.expect("put");
    assert_eq!((second.version, second.create_ts), (2, first.commit_ts));
    let record = client.get("apple").await.expect("get").expect("there");
    assert_eq!((record.value, record.version), (Bytes::from("green"), 2));
    let old = client
        .get_at("apple", first.commit_ts)
        .await
        .expect("get_at")
        .expect("there");
    assert_eq!(old.value, "red");

    let swap = client
        .compare_and_swap("apple", Expect::Version(1), Some("x".into()))
        .await
        .expect("cas");
    assert!(
        matches!(swap, CasResult::Mismatch { current: Some(record), .. } if record.version == 2)
    );
    let swap = client
        .compare_and_swap("apple", Expect::Value("green".into()), None)
        .await
        .expect("cas");
    assert!(swap.swapped());
    assert_eq!(client.get("apple").await.expect("get"), None);
    assert!(!client.delete("apple").await.expect("delete").existed);

    assert_eq!(client.add("pears", -3).await.expect("add").value, -3);
    let batch = Batch::new()
        .when("pears", Expect::Value("-3".into()))
        .then_add("pears", 5)
        .then_get("pears");
    let outcome = client.batch(batch.clone()).await.expect("batch");
    assert!(outcome.succeeded);
    assert_eq!(outcome.results[0], BatchResult::Add { value: 2 });
    assert_eq!(outcome.record(1).expect("a get").expect("there").value, "2");
    assert!(outcome.record(0).is_err());
    assert!(!client.batch(batch).await.expect("batch").succeeded);

    assert!(client.timestamp().await.expect("timestamp") > outcome.commit_ts);
    client.connection().empty("payload").await.expect("empty");
    let nodes = client.connection().map().await.expect("map").nodes;
    assert_eq!(nodes.len(), 3);
    for node in nodes {
        let status = client
            .connection()
            .status(&node.grpc_addr)
            .await
            .expect("status");
        assert_eq!(status.node.map(|info| info.id), Some(node.id));
    }
}

#[tokio::test]
async fn requests_go_directly_to_the_leader() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    for key in ["a", "i", "j", "z"] {
        client.put(key, "v").await.expect("put");
    }
    let state = cluster.state.lock();
    let count = |node| state.requests.get(&NodeId(node)).copied().unwrap_or(0);
    assert_eq!((count(1), count(2), count(3)), (1, 2, 1));
    assert_eq!(state.maps, 1);
}

#[tokio::test]
async fn leader_hints_are_applied_and_remembered() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    cluster.state.lock().shards[1].leader = NodeId(3);
    client.put("a", "1").await.expect("put");
    client.put("a", "2").await.expect("put");
    let state = cluster.state.lock();
    assert_eq!(
        state.requests[&NodeId(1)],
        1,
        "only the first request went to the old leader"
    );
    assert_eq!(state.requests[&NodeId(3)], 2);
    assert_eq!(state.effects, 2);
}

#[tokio::test]
async fn without_hints_the_client_tries_all_replicas() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    {
        let mut state = cluster.state.lock();
        state.hints = false;
        state.stale_map = Some(state.shards.clone());
        state.shards[1].leader = NodeId(2);
    }
    client
        .put("a", "1")
        .await
        .expect("one of the replicas is the leader");
    assert_eq!(cluster.state.lock().effects, 1);
}

#[tokio::test]
async fn hints_reveal_that_a_shard_was_split() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    {
        let mut state = cluster.state.lock();
        state.stale_map = Some(state.shards.clone());
        let mut left = shard(1, None, Some("d"), 1);
        let mut right = shard(9, Some("d"), Some("h"), 2);
        left.descriptor.epoch.0 = 2;
        right.descriptor.epoch.0 = 2;
        state.shards[1] = left;
        state.shards.push(right);
    }
    client.put("e", "1").await.expect("put");
    client.put("b", "2").await.expect("put");
    let values = client.get_many(["b", "e"]).await.expect("get_many");
    assert_eq!(values.records.iter().flatten().count(), 2);

    // The keys of this batch were in one shard before the split.
    let batch = Batch::new()
        .when("b", Expect::Value("2".into()))
        .then_add("b", 5)
        .then_delete("e")
        .then_get("b");
    let outcome = client.batch(batch.clone()).await.expect("a transaction");
    assert!(outcome.succeeded);
    let record = outcome.record(2).expect("a get").expect("a record").clone();
    assert_eq!(
        (&record.value[..], record.commit_ts),
        (&b"7"[..], outcome.commit_ts)
    );
    assert_eq!(client.get("b").await.expect("get").expect("there"), record);
    assert!(client.get("e").await.expect("get").is_none());

    // The results match the stored versions, even if a key is deleted and written again.
    let again = Batch::new()
        .then_delete("b")
        .then_put("b", "8")
        .then_get("b")
        .then_delete("missing")
        .then_put("e", "1");
    let outcome = client.batch(again).await.expect("a transaction");
    let stored = client.get("b").await.expect("get").expect("there");
    assert_eq!(
        (outcome.record(2).expect("a get"), stored.version),
        (Some(&stored), 3)
    );
    client.delete("e").await.expect("deleted");
    assert!(!client.batch(batch).await.expect("a transaction").succeeded);
}

#[tokio::test]
async fn a_batch_without_results_does_not_read_what_it_overwrites() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    client.put("a", "old").await.expect("put");
    let puts = Batch::new()
        .without_results()
        .then_put("a", "1")
        .then_put("z", "2");
    assert!(
        client
            .batch(puts.clone())
            .await
            .expect("a transaction")
            .results
            .is_empty()
    );
    assert_eq!(cluster.state.lock().commits[0].part.reads.len(), 0);
    client
        .batch(puts.then_delete("a"))
        .await
        .expect("a transaction");
    assert_eq!(cluster.state.lock().commits[1].part.reads.len(), 1);
    assert!(client.get("a").await.expect("get").is_none());
    assert_eq!(
        client.get("z").await.expect("get").expect("there").value,
        "2"
    );
}

#[tokio::test]
async fn retries_keep_their_id_and_take_effect_once() {
    for fault in [
        NodeFault::ApplyThenDisconnect,
        NodeFault::ApplyThenUndetermined,
        NodeFault::Disconnect,
    ] {
        let cluster = FakeCluster::start().await;
        let client = cluster.client().await;
        client.put("other", "seen").await.expect("put");
        cluster.inject(1, [fault, fault, NodeFault::Reply(ErrorKind::Unavailable)]);
        assert_eq!(client.add("counter", 1).await.expect("retried").value, 1);
        assert_eq!(
            client
                .get("counter")
                .await
                .expect("get")
                .expect("there")
                .value,
            "1"
        );
        let state = cluster.state.lock();
        let ids: HashSet<_> = state.ids.iter().skip(1).collect();
        assert_eq!(ids.len(), 1, "{fault:?}: every attempt has the same id");
        assert_eq!(state.effects, 2);
    }
}

#[tokio::test]
async fn only_unknown_outcomes_are_undetermined() {
    // If every attempt gets an error as its reply, it is certain that nothing was written.
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await.with_deadline(SHORT);
    cluster.inject_always(NodeFault::Reply(ErrorKind::Unavailable));
    let error = client
        .put("a", "1")
        .await
        .expect_err("every node is unavailable");
    assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
    let tries = cluster.state.lock().ids.clone();
    assert!(tries.len() > 2, "the write was retried");
    assert!(tries.iter().all(|id| *id == tries[0]));

    // One attempt gets no reply, and no later attempt reveals its outcome.
    cluster.inject(1, [NodeFault::ApplyThenDisconnect]);
    let error = client
        .put("a", "2")
        .await
        .expect_err("every node is unavailable");
    assert_eq!(error.kind, ErrorKind::Undetermined, "{error}");

    // The outcome of a read is never undetermined, because reads have no effect.
    cluster.inject(1, [NodeFault::Disconnect]);
    let error = client
        .get("a")
        .await
        .expect_err("every node is unavailable");
    assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
}

#[tokio::test]
async fn a_request_without_a_reply_ends_at_its_deadline() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await.with_deadline(SHORT);
    cluster.inject_always(NodeFault::NoReply);
    let error = client.put("a", "1").await.expect_err("no reply");
    assert_eq!(error.kind, ErrorKind::Undetermined, "{error}");
    let error = client.get("a").await.expect_err("no reply");
    assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
}

#[tokio::test]
async fn unreachable_nodes_are_unavailable() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let endpoint = cluster.addr(1);

    // A socket that doesn't listen refuses connections, and keeps other tests from taking its port.
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket
        .bind(([127, 0, 0, 1], 0).into())
        .expect("a free port");
    let dead = socket.local_addr().expect("bound").to_string();
    let error = Client::builder()
        .endpoints([dead.clone()])
        .deadline(SHORT)
        .connect()
        .await
        .expect_err("dead");
    assert_eq!(error.kind, ErrorKind::Unavailable);
    cluster
        .state
        .lock()
        .addrs
        .values_mut()
        .for_each(|addr| addr.clone_from(&dead));
    client
        .connection()
        .map()
        .await
        .expect("the endpoint still replies");
    client
        .get("a")
        .await
        .expect("the source of the map takes the calls for all nodes");
    let client = Client::builder()
        .endpoints([&endpoint])
        .connect()
        .await
        .expect("a map")
        .with_deadline(SHORT);
    drop(cluster);
    while tokio::net::TcpStream::connect(&endpoint).await.is_ok() {
        tokio::task::yield_now().await;
    }
    let error = client.put("a", "1").await.expect_err("all dead");
    assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
}

#[tokio::test]
async fn a_passed_deadline_sends_nothing() {
    let cluster = FakeCluster::start().await;
    let connected = cluster.client().await;
    let moment = tokio::time::Instant::now().into_std();
    for client in [
        connected.with_deadline(Duration::ZERO),
        connected.with_deadline_at(moment),
    ] {
        assert_eq!(
            client.put("a", "1").await.expect_err("past").kind,
            ErrorKind::Unavailable
        );
        assert_eq!(
            client.get("a").await.expect_err("past").kind,
            ErrorKind::Unavailable
        );
        let scanned = client
            .scan(ScanOptions::all())
            .next()
            .await
            .expect("an item")
            .expect_err("past");
        assert_eq!(scanned.kind, ErrorKind::Unavailable);
    }
    let state = cluster.state.lock();
    assert!(state.requests.is_empty() && state.sessions == 0);
}

#[tokio::test]
async fn a_thousand_calls_share_one_stream() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await.with_read_policy(ReadPolicy::Leader);
    let puts = (0..1000).map(|n| {
        let client = client.clone();
        tokio::spawn(async move { client.put(format!("b{n}"), n.to_string()).await.map(|_| ()) })
    });
    for put in join_all(puts).await {
        put.expect("no panic").expect("put");
    }

    let gets = join_all((0..1000).map(|n| client.get(format!("b{n}")))).await;
    for (n, got) in gets.into_iter().enumerate() {
        assert_eq!(
            got.expect("get").expect("there").value,
            n.to_string(),
            "each caller gets its own reply"
        );
    }

    let state = cluster.state.lock();
    assert_eq!((state.effects, state.sessions), (1000, 1));
    assert!(
        state.messages < 1500,
        "{} messages for 2000 calls, although calls are batched",
        state.messages
    );
}

#[tokio::test]
async fn a_broken_stream_loses_no_call() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    cluster.inject(
        1,
        (0..40).map(|n| {
            if n % 8 == 7 {
                NodeFault::ApplyThenDisconnect
            } else {
                NodeFault::Reply(ErrorKind::Unavailable)
            }
        }),
    );
    let adds = join_all((0..200).map(|_| client.add("counter", 1))).await;
    assert!(adds.iter().all(Result::is_ok), "{adds:?}");
    let values: HashSet<i64> = adds
        .into_iter()
        .map(|add| add.expect("added").value)
        .collect();
    assert_eq!(values, (1..=200).collect(), "each took effect once");
}

#[tokio::test]
async fn scans_cross_shards_in_both_directions() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let names = fill(&client, 30).await;
    let forward = client
        .scan(ScanOptions::all())
        .collect_rows()
        .await
        .expect("scan");
    assert_eq!(keys(&forward), names);
    assert!(forward.iter().all(|row| row.key == row.record.value));
    let backward = client
        .scan(ScanOptions::all().reverse().keys_only())
        .collect_rows()
        .await
        .expect("scan");
    assert!(
        backward
            .iter()
            .rev()
            .map(|row| &row.key)
            .eq(forward.iter().map(|row| &row.key))
    );
    assert!(backward.iter().all(|row| row.record.value.is_empty()));
    let some = client
        .scan(ScanOptions::range("b27", "k04"))
        .collect_rows()
        .await
        .expect("scan");
    assert_eq!(keys(&some), ["b27", "k01"]);
    let some = client
        .scan(ScanOptions::range("b27", "k04").reverse())
        .collect_rows()
        .await
        .expect("scan");
    assert_eq!(keys(&some), ["k01", "b27"]);
    let some = client
        .scan(ScanOptions::prefix("t0"))
        .collect_rows()
        .await
        .expect("scan");
    assert_eq!(keys(&some), ["t02", "t05", "t08"]);
    let from = client
        .scan(ScanOptions::from("t26"))
        .collect_rows()
        .await
        .expect("scan");
    assert_eq!(keys(&from), ["t26", "t29"]);
    for empty in [
        ScanOptions::prefix("zz"),
        ScanOptions::range("k", "k"),
        ScanOptions::range("x", "z"),
    ] {
        assert!(
            client
                .scan(empty.clone())
                .collect_rows()
                .await
                .expect("scan")
                .is_empty()
        );
        assert!(
            client
                .scan(empty.reverse())
                .collect_rows()
                .await
                .expect("scan")
                .is_empty()
        );
    }
}

#[tokio::test]
async fn limits_apply_to_the_whole_scan() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let names = fill(&client, 30).await;
    for rows in [1, 2, 3, 4, 10, 11, 29] {
        for reverse in [false, true] {
            let mut options = ScanOptions::all().limit_rows(rows as u64);
            options.reverse = reverse;
            let mut scan = client.scan(options);
            let mut got = Vec::new();
            while let Some(row) = scan.next().await {
                got.push(row.expect("scan"));
            }
            let mut want = names.clone();
            if reverse {
                want.reverse();
            }
            assert_eq!(keys(&got), want[..rows]);
            assert!(scan.more(), "only {rows} of 30 rows were returned");
        }
    }

    let mut scan = client.scan(ScanOptions::all().limit_rows(31));
    while let Some(row) = scan.next().await {
        row.expect("scan");
    }
    assert!(!scan.more());

    // Each row has 6 bytes: three in the key and three in the value.
    for (bytes, rows) in [
        (1, 1),
        (6, 1),
        (11, 1),
        (12, 2),
        (62, 10),
        (68, 11),
        (180, 30),
    ] {
        let got = client
            .scan(ScanOptions::all().limit_bytes(bytes))
            .collect_rows()
            .await
            .expect("scan");
        assert_eq!(got.len(), rows, "within {bytes} bytes");
    }
}

#[tokio::test]
async fn a_scan_reads_at_one_timestamp() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let names = fill(&client, 30).await;
    let mut scan = client.scan(ScanOptions::all());
    let first = scan.next().await.expect("a row").expect("scan");
    let at = scan
        .at_ts()
        .expect("the timestamp is known after the first row");
    for name in &names {
        client.delete(name).await.expect("delete");
    }

    let mut rows = vec![first];
    while let Some(row) = scan.next().await {
        rows.push(row.expect("scan"));
    }
    assert_eq!(keys(&rows), names);
    assert!(
        client
            .scan(ScanOptions::all())
            .collect_rows()
            .await
            .expect("scan")
            .is_empty()
    );
    assert_eq!(
        client
            .scan(ScanOptions::all().at(at))
            .collect_rows()
            .await
            .expect("scan")
            .len(),
        30
    );
}

#[tokio::test]
async fn failed_pages_are_retried() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let names = fill(&client, 30).await;
    for node in 1..=3 {
        cluster.inject(
            node,
            [
                NodeFault::Disconnect,
                NodeFault::Reply(ErrorKind::Unavailable),
                NodeFault::ApplyThenDisconnect,
            ],
        );
    }

    let rows = client
        .scan(ScanOptions::all())
        .collect_rows()
        .await
        .expect("scan");
    assert_eq!(keys(&rows), names);
}

#[tokio::test]
async fn scans_fetch_only_one_page_ahead() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    fill(&client, 30).await;
    let mut scan = client.scan(ScanOptions::all());
    scan.next().await.expect("a row").expect("scan");
    while cluster.state.lock().pages < 2 {
        tokio::task::yield_now().await;
    }

    // Give the scan time to request another page, which it must not do.
    for _ in 0..100 {
        client.get("b00").await.expect("get");
    }
    assert_eq!(cluster.state.lock().pages, 2);
    drop(scan);
}

#[tokio::test]
async fn get_many_reads_at_one_timestamp() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    fill(&client, 6).await;
    let before = cluster.state.lock().timestamps;
    let values = client
        .get_many(["t02", "none", "b00", "k01", "b00"])
        .await
        .expect("get_many");
    let got: Vec<_> = values
        .records
        .iter()
        .map(|r| r.as_ref().map(|r| r.value.clone()))
        .collect();
    assert_eq!(
        got,
        [
            Some("t02".into()),
            None,
            Some("b00".into()),
            Some("k01".into()),
            Some("b00".into())
        ]
    );
    let one = client.get_many(["b00", "b03"]).await.expect("get_many");
    assert_eq!(
        cluster.state.lock().timestamps,
        before,
        "the node that reads chooses the timestamp"
    );
    let from_leaders = client.with_read_policy(crate::ReadPolicy::Leader);
    from_leaders
        .get_many(["t02", "b00"])
        .await
        .expect("get_many");
    assert_eq!(
        cluster.state.lock().timestamps,
        before + 1,
        "one timestamp for all leaders"
    );
    client.put("b00", "new").await.expect("put");
    let again = client
        .get_many_at(["b00", "t02"], one.at_ts)
        .await
        .expect("get_many_at");
    assert_eq!(again.records[0].as_ref().expect("there").value, "b00");
    assert_eq!(again.at_ts, one.at_ts);
}

#[tokio::test]
async fn outdated_ids_are_renewed_unless_an_attempt_may_have_taken_effect() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    cluster.inject(1, [NodeFault::Reply(ErrorKind::TooOld)]);
    assert_eq!(client.add("counter", 1).await.expect("renewed").value, 1);
    {
        let state = cluster.state.lock();
        assert_eq!((state.ids.len(), state.timestamps), (2, 1));
        assert_ne!(state.ids[0].unique, state.ids[1].unique);
        assert!(state.ids[0].seen_ts < state.ids[1].seen_ts);
    }
    cluster.inject(1, [NodeFault::ApplyThenDisconnect]);
    cluster
        .state
        .lock()
        .always
        .insert(NodeId(1), NodeFault::Reply(ErrorKind::TooOld));
    let error = client.add("counter", 1).await.expect_err("unknown outcome");
    assert_eq!(error.kind, ErrorKind::Undetermined, "{error}");
}

#[tokio::test]
async fn idle_clients_request_a_single_timestamp() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    client.connection.shared.observed.invalidate();
    for put in join_all((0..50).map(|n| client.put(format!("k{n}"), "v"))).await {
        put.expect("put");
    }
    assert_eq!(cluster.state.lock().timestamps, 1);
    assert!(
        cluster
            .state
            .lock()
            .ids
            .iter()
            .all(|id| id.seen_ts > Timestamp(100))
    );
}

#[tokio::test]
async fn invalid_input_is_rejected_by_the_client() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let long = vec![b'k'; limits::MAX_KEY_BYTES + 1];
    let large = vec![0; limits::MAX_VALUE_BYTES + 1];
    let mut errors = vec![
        client.put("", "v").await.expect_err("empty key"),
        client.put(&long, "v").await.expect_err("long key"),
        client
            .put("k", large.clone())
            .await
            .expect_err("large value"),
        client.get("").await.expect_err("empty key"),
        client
            .get_at("k", Timestamp(u64::MAX))
            .await
            .expect_err("no timestamp"),
        client
            .get_at("k", Timestamp::ZERO)
            .await
            .expect_err("before everything"),
        client
            .get_many(Vec::<&str>::new())
            .await
            .expect_err("no keys"),
        client
            .get_many(vec!["k"; limits::MAX_GET_KEYS + 1])
            .await
            .expect_err("many keys"),
        client.delete(&long).await.expect_err("long key"),
        client.add("", 1).await.expect_err("empty key"),
        client
            .compare_and_swap("k", Expect::Value(large.into()), None)
            .await
            .expect_err("large"),
        client.batch(Batch::new()).await.expect_err("no steps"),
        client
            .batch(Batch::new().when("a", Expect::Absent))
            .await
            .expect_err("no steps"),
    ];
    for options in [
        ScanOptions::range("b", "a"),
        ScanOptions::all().limit_rows(0),
        ScanOptions::all().limit_bytes(0),
        ScanOptions::prefix(vec![1; limits::MAX_KEY_BYTES + 2]),
        ScanOptions::all().at(Timestamp(u64::MAX)),
    ] {
        errors.push(
            client
                .scan(options)
                .next()
                .await
                .expect("an item")
                .expect_err("wrong options"),
        );
    }

    for error in errors {
        assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
    }
    assert!(cluster.state.lock().requests.is_empty());
    let none = Client::connect(Vec::<String>::new())
        .await
        .expect_err("no endpoints");
    assert_eq!(none.kind, ErrorKind::Invalid);
}

#[tokio::test]
async fn large_batches_and_values_are_accepted() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let value = Bytes::from(vec![7; limits::MAX_VALUE_BYTES]);
    let batch = (0..7).fold(Batch::new(), |batch, n| {
        batch.then_put(format!("b{n}"), value.clone())
    });
    client.batch(batch).await.expect("14 MiB");
    assert_eq!(
        client.get("b6").await.expect("get").expect("there").value,
        value
    );
    let batch = (0..9).fold(Batch::new(), |batch, n| {
        batch.then_put(format!("b{n}"), value.clone())
    });
    assert_eq!(
        client.batch(batch).await.expect_err("18 MiB").kind,
        ErrorKind::Invalid
    );
}

#[tokio::test]
async fn many_large_values_are_sent_concurrently() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await.with_read_policy(ReadPolicy::Leader);
    let value = Bytes::from(vec![7; limits::MAX_VALUE_BYTES]);
    let puts = join_all((0..30).map(|n| client.put(format!("b{n}"), value.clone()))).await;
    assert!(puts.iter().all(Result::is_ok));
    for got in join_all((0..30).map(|n| client.get(format!("b{n}")))).await {
        assert_eq!(got.expect("get").expect("there").value, value);
    }

    let error = client
        .get_many((0..30).map(|n| format!("b{n}")))
        .await
        .expect_err("60 MiB in one reply");
    assert!(
        error.kind == ErrorKind::Invalid && error.message.contains("several calls"),
        "{error}"
    );
    let values = client
        .get_many((0..7).map(|n| format!("b{n}")))
        .await
        .expect("within the limit");
    assert!(
        values
            .records
            .iter()
            .all(|got| got.as_ref().is_some_and(|got| got.value == value))
    );
    assert_eq!(
        cluster.state.lock().sessions,
        1,
        "no message was too large for the stream"
    );
}

#[tokio::test]
async fn cancelled_calls_leave_nothing_behind() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    cluster.inject(1, [NodeFault::NoReply; 20]);
    for _ in 0..20 {
        let mut put = Box::pin(client.put("a", "1"));
        // Wait until the fake cluster has received the call, to which it will not reply.
        let before = cluster.state.lock().messages;
        while cluster.state.lock().messages == before {
            assert!(futures::poll!(&mut put).is_pending());
            tokio::task::yield_now().await;
        }
        drop(put);
    }
    client.put("a", "2").await.expect("the stream still works");
    assert_eq!(cluster.state.lock().sessions, 1);
}

#[tokio::test]
async fn other_clusters_are_rejected() {
    let cluster = FakeCluster::start().await;
    let builder = Client::builder()
        .endpoints([cluster.addr(1)])
        .cluster_id(ClusterId(7))
        .deadline(SHORT);
    assert_eq!(
        builder.connect().await.expect_err("another cluster").kind,
        ErrorKind::Denied
    );
    let builder = Client::builder()
        .endpoints([cluster.addr(1)])
        .cluster_id(CLUSTER.parse().expect("an id"));
    builder.connect().await.expect("the expected cluster");
}

#[tokio::test]
async fn the_transport_can_be_replaced() {
    let mut local = new_state();
    for node in 1..=3 {
        local.addrs.insert(NodeId(node), format!("local-{node}:1"));
    }
    let local = Arc::new(Mutex::new(local));
    let client = Client::builder()
        .dialer(Arc::new(FakeDialer(Arc::clone(&local))))
        .endpoints(["local-1:1"])
        .connect()
        .await
        .expect("local");
    let names = fill(&client, 9).await;
    assert_eq!(
        keys(
            &client
                .scan(ScanOptions::all())
                .collect_rows()
                .await
                .expect("scan")
        ),
        names
    );
    assert_eq!(local.lock().sessions, 0);
}
