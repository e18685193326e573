//! Cut links do no more harm than a dead node, as long as two of three nodes can talk to each other (rule R14 in
//! docs/architecture/rules.md).

use kvorum_protocol::v1::kv_client::KvClient;
use kvorum_protocol::v1::{Header, PutRequest};
use kvorum_sim_hosts::LinkBehavior;
use kvorum_tls::Connector;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::codec::keyspace::user_key;
use tokio::time::sleep;

use crate::support::{SECOND, Scenario, run};

/// The directions of the links among three nodes. Neighbours in this list belong to the same link.
const DIRECTIONS: [(usize, usize); 6] = [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)];
/// A node needs three seconds to notice a cut link. The rest is too short for a failed attempt to connect.
const FORWARDING_DEADLINE_MS: u32 = 4800;

fn set_cut(cluster: &Scenario, directions: &[(usize, usize)], is_cut: bool) {
    for (from, to) in directions {
        let behavior = LinkBehavior {
            is_cut,
            ..LinkBehavior::default()
        };
        cluster.machines[*from].set_link(cluster.machines[*to], behavior);
    }
}

/// Sends a plain gRPC put to a node. The node forwards it with its internal client, which also serves etcd's and
/// Temporal's APIs, sagas and indexes.
async fn put_through(cluster: &Scenario, at: usize, key: &'static str) -> Result<(), String> {
    let endpoint = Connector::endpoint(&cluster.addresses()[at]).expect("an address");
    let mut service = KvClient::new(Connector::default().connect_lazy(&endpoint));
    let header = Header {
        deadline_ms: FORWARDING_DEADLINE_MS,
        ..Header::default()
    };
    let request = PutRequest {
        header: Some(header),
        key: key.into(),
        ..PutRequest::default()
    };
    match service.put(request).await {
        Ok(_) => Ok(()),
        Err(status) => Err(format!("node {at} can't write {key}: {}", status.message())),
    }
}

/// Cuts links, and describes the failure if the client library or a ready node can't work without them.
async fn works_without(cluster: &Scenario, directions: &[(usize, usize)]) -> Result<(), String> {
    cluster
        .check_progress(async || set_cut(cluster, directions, true))
        .await?;

    for at in 0..cluster.machines.len() {
        if cluster.probes()[at].status.is_ready() {
            put_through(cluster, at, "a/forwarded").await?;
            put_through(cluster, at, "z/forwarded").await?;
        }
    }
    Ok(())
}

/// Returns whether the cluster works although only the link between the leaders of its two shards is cut.
async fn works_without_the_link_between_the_leaders() -> Result<(), String> {
    let cluster = Scenario::start(3).await;
    let [first, second] =
        [&[][..], &user_key(b"m")].map(|start| cluster.nodes_with_role(start, "leader")[0]);
    assert_ne!(first, second);
    works_without(&cluster, &[(first, second), (second, first)]).await
}

#[test]
fn transactions_subscribers_and_forwarded_calls_continue_without_the_link_between_two_leaders() {
    run(|| async {
        works_without_the_link_between_the_leaders()
            .await
            .expect("progress")
    });
}

#[test]
fn without_relays_the_link_between_two_leaders_is_needed() {
    run(|| async {
        bugs::set(Some(Bug::NoRelay));
        works_without_the_link_between_the_leaders()
            .await
            .expect_err("no progress");
    });
}

/// The leader loses its links to the two nodes without a replica of its shard. So it stays the leader, and each of
/// these nodes has a neighbour that is useless as a relay.
#[test]
fn a_node_forwards_calls_through_a_working_relay_at_the_first_attempt() {
    run(|| async {
        let cluster = Scenario::start(5).await;
        cluster.pause_placement().await;

        for _ in 0..6 {
            let leader = cluster.nodes_with_role(&user_key(b"m"), "leader")[0];
            let followers = cluster.nodes_with_role(&user_key(b"m"), "follower");
            let outsiders: Vec<usize> = (0..5)
                .filter(|node| *node != leader && !followers.contains(node))
                .collect();
            assert_eq!(outsiders.len(), 2);
            let put_through_outsiders = || {
                let puts = outsiders.iter().map(|at| put_through(&cluster, *at, "z"));
                futures::future::try_join_all(puts)
            };
            put_through_outsiders().await.expect("no fault yet");

            let cut: Vec<_> = outsiders
                .iter()
                .flat_map(|node| [(leader, *node), (*node, leader)])
                .collect();
            set_cut(&cluster, &cut, true);
            put_through_outsiders().await.expect("relayed");

            // Let the nodes return to their direct connections.
            set_cut(&cluster, &cut, false);
            sleep(20 * SECOND).await;
        }
    });
}

#[test]
#[ignore = "slow: run scripts/test --all"]
fn every_pattern_of_cut_links_that_leaves_a_majority_is_survived() {
    run(|| async {
        let cluster = Scenario::start(3).await;
        let mut failures = Vec::new();
        let has_intact_link = |pattern: &u32| (0..3).any(|link| pattern >> (2 * link) & 0b11 == 0);
        for pattern in (1..64).filter(has_intact_link) {
            let cut: Vec<_> = (0..6)
                .filter(|bit| pattern >> bit & 1 == 1)
                .map(|bit| DIRECTIONS[bit])
                .collect();
            if let Err(failure) = works_without(&cluster, &cut).await {
                failures.push(format!("{cut:?}: {failure}"));
            }
            set_cut(&cluster, &cut, false);
            sleep(3 * SECOND).await;
            cluster.wait_until_ready().await;
        }
        assert!(failures.is_empty(), "{failures:#?}");
    });
}
