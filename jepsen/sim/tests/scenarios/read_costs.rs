//! The round trips and messages with which leaders confirm their leadership.

use std::time::Duration;

use kvorum_sim_hosts::LinkBehavior;
use tokio::time::{Instant, sleep};

use crate::support::{SECOND, Scenario, run_with_tick};

/// The round trip between two nodes. It is much longer than everything else in a request.
const ROUND_TRIP: Duration = Duration::from_millis(60);

/// Returns the median number of sequential round trips between nodes.
async fn round_trips<T>(request: impl AsyncFn() -> kvorum_client::Result<T>) -> u128 {
    let mut durations = Vec::new();
    for _ in 0..5 {
        sleep(SECOND / 3).await;
        let began = Instant::now();
        request().await.expect("a reply");
        durations.push(began.elapsed());
    }
    durations.sort_unstable();
    durations[2].as_millis() / ROUND_TRIP.as_millis()
}

#[test]
fn a_leader_asks_one_follower_for_its_vote_and_changes_to_the_other_if_that_is_silent() {
    const GETS: u64 = 100;
    run_with_tick(SECOND / 1000, || async {
        let cluster = Scenario::start_with_split_keys(3, Vec::new()).await;
        let position = cluster.nodes_with_role(b"", "leader")[0];
        let leader = cluster.machines[position];
        let client = cluster.client_of(position).await;
        let followers = cluster.nodes_with_role(b"", "follower");
        for silent in [None, Some(followers[0]), Some(followers[1])] {
            for &follower in &followers {
                let is_cut = silent == Some(follower);
                leader.set_link(
                    cluster.machines[follower],
                    LinkBehavior {
                        is_cut,
                        ..LinkBehavior::default()
                    },
                );
            }
            leader.take_work();
            for _ in 0..GETS {
                client.get("a").await.expect("read");
            }
            let queries = leader.take_work()["vote_queries"];
            assert!(
                (GETS..GETS * 3 / 2).contains(&queries),
                "{queries} queries; silent: {silent:?}"
            );
        }
    });
}

#[test]
fn in_the_default_cluster_puts_and_gets_need_one_round_trip_and_a_hibernating_shard_needs_no_query()
{
    run_with_tick(SECOND / 500, || async {
        let cluster = Scenario::start_with_split_keys(3, Vec::new()).await;
        for from in &cluster.machines {
            for to in cluster.machines.iter().filter(|to| *to != from) {
                from.set_link(
                    *to,
                    LinkBehavior {
                        latency: ROUND_TRIP / 2,
                        ..LinkBehavior::default()
                    },
                );
            }
        }
        let vote_queries = || -> u64 {
            cluster
                .machines
                .iter()
                .filter_map(|machine| machine.take_work().get("vote_queries").copied())
                .sum()
        };

        for role in ["leader", "follower"] {
            let client = cluster
                .client_of(cluster.nodes_with_role(b"", role)[0])
                .await;
            assert_eq!(
                round_trips(async || client.put("a", "1").await).await,
                1,
                "a put"
            );
            assert_eq!(
                round_trips(async || client.get("a").await).await,
                1,
                "a get at the {role}"
            );
        }

        assert!(vote_queries() > 0);

        // Background tasks, such as garbage collection, wake the shard from time to time.
        let hibernates = || {
            cluster
                .probes()
                .iter()
                .all(|probe| probe.status.replicas[0].hibernating)
        };
        let mut hibernated_s = 0;
        for _ in 0..60 {
            let has_hibernated = hibernates();
            sleep(SECOND).await;
            let queries = vote_queries();
            if has_hibernated && hibernates() {
                assert_eq!(queries, 0);
                hibernated_s += 1;
            }
        }
        assert!(
            hibernated_s >= 10,
            "the shard has hibernated for only {hibernated_s} s"
        );
    });
}
