//! Cut links do no more harm than a dead node, as long as two of three nodes can talk to each other (rule R14 in
//! docs/architecture/rules.md).

use kvorum_sim_hosts::LinkBehavior;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::codec::keyspace::user_key;
use tokio::time::sleep;

use crate::support::{SECOND, Scenario, run};

/// The directions of the links among three nodes. Neighbours in this list belong to the same link.
const DIRECTIONS: [(usize, usize); 6] = [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)];

fn set_cut(cluster: &Scenario, directions: &[(usize, usize)], is_cut: bool) {
    for (from, to) in directions {
        let behavior = LinkBehavior {
            is_cut,
            ..LinkBehavior::default()
        };
        cluster.machines[*from].set_link(cluster.machines[*to], behavior);
    }
}

/// Returns whether the cluster works although only the link between the leaders of its two shards is cut.
async fn works_without_the_link_between_the_leaders() -> Result<(), String> {
    let cluster = Scenario::start(3).await;
    let [first, second] =
        [&[][..], &user_key(b"m")].map(|start| cluster.nodes_with_role(start, "leader")[0]);
    assert_ne!(first, second);
    cluster
        .check_progress(async || set_cut(&cluster, &[(first, second), (second, first)], true))
        .await
}

#[test]
fn transactions_and_subscribers_continue_without_the_link_between_two_leaders() {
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
            if let Err(failure) = cluster
                .check_progress(async || set_cut(&cluster, &cut, true))
                .await
            {
                failures.push(format!("{cut:?}: {failure}"));
            }
            set_cut(&cluster, &cut, false);
            sleep(3 * SECOND).await;
            cluster.wait_until_ready().await;
        }
        assert!(failures.is_empty(), "{failures:#?}");
    });
}
