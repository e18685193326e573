//! Connections to the cluster, and the streams that calls share.

use super::*;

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
