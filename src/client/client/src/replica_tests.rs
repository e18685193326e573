//! Tests that the client balances its reads over the replicas, and avoids replicas that fail. The cluster is
//! fake.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::fake::{FakeCluster, FakeDialer, NodeFault, new_state};
use crate::{Client, HedgeAfter, ReadAt, ReadPolicy};
use kvorum_routing::request::SendMode;
use kvorum_routing::router::Destination;
use kvorum_types::{Error, ErrorKind, NodeId};

fn endpoints(cluster: &FakeCluster) -> Vec<String> {
    (1..=3).map(|node| cluster.addr(node)).collect()
}

#[tokio::test]
async fn reads_are_balanced_and_avoid_failing_replicas() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    client.put("b", "1").await.expect("put");
    for _ in 0..300 {
        let got = client.read("b", ReadAt::Latest).await.expect("read");
        assert_eq!(got.record.expect("there").value, "1");
    }
    let by_node = cluster.state.lock().requests.clone();
    assert!(
        by_node.values().all(|requests| *requests > 50),
        "{by_node:?}"
    );

    cluster
        .state
        .lock()
        .always
        .insert(NodeId(2), NodeFault::Reply(ErrorKind::Unavailable));
    cluster.state.lock().requests.clear();
    for _ in 0..300 {
        client
            .get("b")
            .await
            .expect("another replica replies at once")
            .expect("there");
    }

    let requests = cluster
        .state
        .lock()
        .requests
        .get(&NodeId(2))
        .copied()
        .unwrap_or(0);
    assert!(
        (1..60).contains(&requests),
        "node 2 fails every read, but received {requests} of 300"
    );
}

#[tokio::test]
async fn reads_move_on_from_a_replica_that_does_not_reply() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    client.put("b", "1").await.expect("put");
    cluster
        .state
        .lock()
        .always
        .insert(NodeId(1), NodeFault::NoReply);
    for _ in 0..6 {
        client
            .get("b")
            .await
            .expect("another replica replies")
            .expect("there");
    }

    let explained = client
        .get_explained("b", ReadAt::Latest)
        .await
        .expect("read");
    assert!(!explained.route.is_empty(), "the route is explained");
    let hedged = Client::builder()
        .endpoints(endpoints(&cluster))
        .hedge(HedgeAfter::Auto, 0)
        .connect()
        .await;
    assert_eq!(
        hedged.map(|_| ()).expect_err("a budget of 0").kind,
        ErrorKind::Invalid
    );
}

#[tokio::test]
async fn a_read_that_every_replica_rejects_backs_off() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await.with_deadline(Duration::from_secs(1));
    cluster
        .state
        .lock()
        .always
        .extend((1..=3).map(|node| (NodeId(node), NodeFault::Reply(ErrorKind::Conflict))));
    client.get("b").await.expect_err("every attempt fails");
    let requests: usize = cluster.state.lock().requests.values().sum();
    assert!(requests < 30, "{requests} requests");
}

#[tokio::test]
async fn hedged_reads_use_the_first_reply() {
    let cluster = FakeCluster::start().await;
    let hedge_after = HedgeAfter::Fixed(Duration::from_millis(20));
    let builder = Client::builder()
        .endpoints(endpoints(&cluster))
        .hedge(hedge_after, 100);
    let client = builder
        .read_policy(ReadPolicy::Leader)
        .connect()
        .await
        .expect("connected");
    client.put("b", "1").await.expect("put");
    cluster
        .state
        .lock()
        .always
        .insert(NodeId(1), NodeFault::NoReply);
    let got = client
        .get_explained("b", ReadAt::Latest)
        .await
        .expect("the second replica replies");
    assert_ne!(got.read_info.expect("details of the read").node, NodeId(1));
    assert!(
        got.route
            .iter()
            .any(|step| step.contains("sent a hedged read to node")),
        "{:?}",
        got.route
    );
}

/// Returns a client that has ejected node 2, which is healthy again. Needs a paused clock.
async fn client_with_ejected_node() -> Client {
    let mut state = new_state();
    state
        .addrs
        .extend((1..=3).map(|node| (NodeId(node), format!("local-{node}:1"))));
    state
        .always
        .insert(NodeId(2), NodeFault::Reply(ErrorKind::Unavailable));
    let state = Arc::new(Mutex::new(state));
    let builder = Client::builder().dialer(Arc::new(FakeDialer(Arc::clone(&state))));
    let client = builder
        .endpoints(["local-1:1"])
        .connect()
        .await
        .expect("connected");
    for _ in 0..1000 {
        if has_ejected_node(&client).await {
            state.lock().always.clear();
            return client;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("node 2 was not ejected");
}

async fn has_ejected_node(client: &Client) -> bool {
    let got = client
        .get_explained("b", ReadAt::Latest)
        .await
        .expect("read");
    got.route.iter().any(|line| line.contains("ejected"))
}

#[tokio::test(start_paused = true)]
async fn bounded_reads_of_several_shards_probe_ejected_nodes() {
    let client = client_with_ejected_node().await;
    for _ in 0..50 {
        client
            .bounded(Duration::from_secs(5))
            .get_many(["b", "x"])
            .await
            .expect("read");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(!has_ejected_node(&client).await);
}

#[tokio::test(start_paused = true)]
async fn reads_that_are_never_sent_do_not_block_probes() {
    let client = client_with_ejected_node().await;
    let mode = SendMode::ReplicaRead(client.connection.routing());
    let to = Destination::Key(b"b");
    for _ in 0..50 {
        let sent = client
            .connection
            .send_with(mode, to, &|_, _| Err(Error::invalid("test")))
            .await;
        sent.expect_err("the request can't be built");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for _ in 0..50 {
        client.get("b").await.expect("read");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(!has_ejected_node(&client).await);
}
