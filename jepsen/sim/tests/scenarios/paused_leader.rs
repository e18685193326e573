//! A leader is paused together with its clocks, and is replaced meanwhile (rule R13 in docs/architecture/rules.md).
//! Each scenario also runs with a leader that trusts its clock, to show that it can detect this.

use bytes::Bytes;
use futures::StreamExt;
use kvorum_client::{ChangeEvent, Client, Since, SubscribeOptions, Timestamp};
use kvorum_etcd::pb::kv_client::KvClient;
use kvorum_etcd::pb::{Compare, RangeRequest, TxnRequest, compare};
use kvorum_sim_hosts::LinkBehavior;
use kvorum_tls::Connector;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::codec::keyspace::user_key;
use tokio::time::sleep;

use crate::support::{ETCD_PORT, SECOND, Scenario, run};

/// Pauses the leader of the shard that begins at `start` for four seconds, and then during `write`. Runs `read` when the
/// node continues. Its links to its followers return a second later.
pub async fn pause_leader<T>(
    cluster: &Scenario,
    start: &[u8],
    write: impl Future,
    read: impl Future<Output = T>,
) -> T {
    let leader = cluster.machines[cluster.nodes_with_role(start, "leader")[0]];
    let followers = cluster.nodes_with_role(start, "follower");
    let set_links = |is_cut| {
        for follower in followers.iter().map(|at| cluster.machines[*at]) {
            leader.set_link(
                follower,
                LinkBehavior {
                    is_cut,
                    ..LinkBehavior::default()
                },
            );
            follower.set_link(
                leader,
                LinkBehavior {
                    is_cut,
                    ..LinkBehavior::default()
                },
            );
        }
    };

    leader.set_clock_speed(0);
    set_links(true);
    sleep(4 * SECOND).await;
    write.await;

    leader.set_clock_speed(100);
    let restore_links = async {
        sleep(SECOND).await;
        set_links(false);
    };
    tokio::join!(read, restore_links).0
}

/// Returns for a read and for a transaction of etcd's API whether the old leader still names the old holder of a lock.
async fn names_the_old_holder() -> [bool; 2] {
    let cluster = Scenario::start_with_split_keys(3, Vec::new()).await;
    let leader = cluster.nodes_with_role(b"", "leader")[0];
    let endpoint =
        Connector::endpoint(&cluster.machines[leader].addr(ETCD_PORT)).expect("an address");
    let etcd = KvClient::new(
        Connector::default()
            .connect(&endpoint)
            .await
            .expect("connected"),
    );

    let range = async || {
        let request = RangeRequest {
            key: "lock".into(),
            ..Default::default()
        };
        etcd.clone()
            .range(request)
            .await
            .expect("read")
            .into_inner()
            .kvs[0]
            .value
            == "old"
    };
    let transaction = async || {
        let is_old_holder = Compare {
            key: "lock".into(),
            target: compare::CompareTarget::Value.into(),
            target_union: Some(compare::TargetUnion::Value("old".into())),
            ..Default::default()
        };
        let request = TxnRequest {
            compare: vec![is_old_holder],
            ..Default::default()
        };
        etcd.clone()
            .txn(request)
            .await
            .expect("executed")
            .into_inner()
            .succeeded
    };
    let ask = async || <[bool; 2]>::from(tokio::join!(range(), transaction()));

    cluster
        .client()
        .await
        .put("lock", "old")
        .await
        .expect("written");
    assert_eq!(ask().await, [true, true]);
    let hand_over = async {
        cluster
            .client_of((leader + 1) % 3)
            .await
            .put("lock", "new")
            .await
            .expect("written")
    };
    pause_leader(&cluster, b"", hand_over, ask()).await
}

#[test]
fn a_paused_leader_never_names_the_old_holder_of_a_lock() {
    run(|| async { assert_eq!(names_the_old_holder().await, [false, false]) });
}

#[test]
fn a_leader_that_trusts_its_clock_names_the_old_holder_of_a_lock() {
    run(|| async {
        bugs::set(Some(Bug::LeaderTrustsClock));
        assert_eq!(names_the_old_holder().await, [true, true]);
    });
}

/// Returns the first value that is written to the key `x` after `since`.
async fn next_value(client: &Client, since: Timestamp) -> Bytes {
    let options = SubscribeOptions::prefix("x").since(Since::Timestamp(since));
    let mut deliveries = client.subscribe(options).expect("valid options");
    loop {
        if let ChangeEvent::Changes(changes) = deliveries
            .next()
            .await
            .expect("open")
            .expect("an event")
            .event
        {
            return changes.changes[0].value.clone().expect("a put");
        }
    }
}

/// A key is 0, and a put of 100 is acknowledged during the pause. A transaction then reads at the old leader, and adds 1.
/// Returns the final value, and the first one that a subscriber at the old leader has received.
async fn add_after_a_put() -> (i64, Bytes) {
    let cluster = Scenario::start(4).await;
    cluster.pause_placement().await;
    let start = user_key(b"m");
    let leader = cluster.nodes_with_role(&start, "leader")[0];
    let oracle = cluster.nodes_with_role(b"", "leader")[0];
    let followers = cluster.nodes_with_role(&start, "follower");
    assert!(
        oracle != leader && !followers.contains(&oracle),
        "the old leader must still get timestamps"
    );

    let client = cluster.client_of(leader).await;
    client.put("x", "0").await.expect("written");
    let since = client.timestamp().await.expect("a timestamp");
    let put = async {
        cluster
            .client_of(oracle)
            .await
            .put("x", "100")
            .await
            .expect("written")
    };
    let add = client.transact(async |txn| {
        let value = txn.get("x").await?.expect("the key exists").counter()?;
        txn.put("x", (value + 1).to_string())
    });
    let add_and_subscribe = async { tokio::join!(add, next_value(&client, since)) };

    let (added, received) = pause_leader(&cluster, &start, put, add_and_subscribe).await;
    added.expect("committed");
    (client.counter("x").await.expect("read"), received)
}

#[test]
fn a_paused_leader_hides_a_write_neither_from_a_transaction_nor_from_a_subscriber() {
    run(|| async { assert_eq!(add_after_a_put().await, (101, "100".into())) });
}

#[test]
fn a_leader_that_trusts_its_clock_loses_an_acknowledged_write() {
    run(|| async {
        bugs::set(Some(Bug::LeaderTrustsClock));
        assert_eq!(add_after_a_put().await, (1, "1".into()));
    });
}
