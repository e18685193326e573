//! Tests of the rule that a leader answers only if a majority is still in its term.

use futures::future::join_all;
use tokio::time::Instant;

use super::*;

async fn start(nodes: u64) -> (Cluster, Arc<Group>, LeaderToken) {
    let cluster = Cluster::start(nodes, Timing::fast()).await;
    cluster.create_group().await;
    let (leader, token) = cluster.leader(None).await;
    cluster.converge().await;
    (cluster, leader, token)
}

fn others(cluster: &Cluster, leader: &Group) -> Vec<NodeId> {
    cluster
        .nodes
        .keys()
        .copied()
        .filter(|id| *id != leader.node())
        .collect()
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_leader_needs_a_majority_however_recent_its_last_replies_are() {
    for nodes in 2..=5 {
        for unreachable in 0..nodes {
            for has_witness in [false, true] {
                let (cluster, leader, token) = start(nodes as u64).await;
                let followers = others(&cluster, &leader);
                for follower in &followers[..unreachable] {
                    cluster.multiraft(leader.node()).faults().block(*follower);
                }

                // The leader counts the witness even if it can't reach it.
                let witness = has_witness.then_some(followers[0]);
                let supporters = nodes - unreachable + usize::from(has_witness && unreachable > 0);
                assert!(leader.has_recent_replies());
                let reply = leader.read_index(token, witness).await;
                assert_eq!(
                    reply.is_ok(),
                    supporters > nodes / 2,
                    "{unreachable} of {nodes} unreachable, witness {witness:?}"
                );
                cluster.stop().await;
            }
        }
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_witness_accepts_a_reply_only_while_it_runs_in_the_leaders_term() {
    let (mut cluster, old, token) = start(3).await;
    let followers = others(&cluster, &old);
    let witness = cluster.group(followers[0]);
    let ask_old_leader = async || {
        old.read_index(token, Some(witness.node()))
            .await
            .expect("it asks nobody")
    };
    assert_eq!(
        ask_old_leader().await.accept(Some(&witness)),
        Ok(old.applied_index())
    );
    ask_old_leader()
        .await
        .accept(None)
        .expect_err("the witness has no replica");

    for follower in followers {
        cluster.multiraft(old.node()).faults().block(follower);
    }
    let (new, new_token) = cluster.leader(Some(old.node())).await;
    ask_old_leader()
        .await
        .accept(Some(&witness))
        .expect_err("the witness is in a newer term");

    let reply = new
        .read_index(new_token, Some(witness.node()))
        .await
        .expect("leads");
    reply.accept(Some(&witness)).expect("the same term");
    cluster.stop_node(witness.node()).await;
    reply
        .accept(Some(&witness))
        .expect_err("the witness has stopped");
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn concurrent_reads_share_a_round_trip() {
    let (cluster, leader, _) = start(3).await;
    let began = Instant::now();
    for confirmation in join_all((0..1000).map(|_| leader.ensure_leader())).await {
        confirmation.expect("leads");
    }
    assert!(
        began.elapsed() < Duration::from_millis(20),
        "{:?} of simulated time",
        began.elapsed()
    );
    cluster.stop().await;
}
