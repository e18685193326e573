//! Retries of failed calls: request ids, deadlines and unknown outcomes.

use super::*;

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
