//! Tests of groups that hibernate.

use openraft::raft::{VoteRequest, VoteResponse};

use super::*;
use crate::TypeConfig;
use crate::transport::{FrameKind, HandlerError};

/// Groups hibernate after a very short time.
fn sleepy() -> Timing {
    Timing {
        hibernate_after: Duration::from_millis(300),
        ..Timing::fast()
    }
}

/// Starts three nodes with a group that has 10 entries and hibernates. Returns the leader.
async fn hibernating_cluster() -> (Cluster, Arc<Group>, LeaderToken) {
    let cluster = Cluster::start(3, sleepy()).await;
    cluster.create_group().await;
    let (leader, token) = cluster.leader(None).await;
    propose_all(&leader, token, 1..11).await;
    wait_for_hibernation(&cluster).await;
    (cluster, leader, token)
}

/// Waits until all running replicas hibernate. Doesn't use the group, because that would wake it.
async fn wait_for_hibernation(cluster: &Cluster) {
    eventually("all replicas to hibernate", async || {
        cluster
            .nodes
            .keys()
            .all(|id| cluster.group(*id).is_hibernating())
    })
    .await;
}

fn followers(cluster: &Cluster, leader: &Group) -> Vec<NodeId> {
    cluster
        .nodes
        .keys()
        .copied()
        .filter(|id| *id != leader.node())
        .collect()
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn writes_and_reads_wake_a_group_that_keeps_its_leader() {
    let (cluster, leader, token) = hibernating_cluster().await;
    // By now, the election timeouts have expired. Without hibernation, another node would campaign.
    tokio::time::sleep(cluster.timing.election_max * 4).await;
    assert!(
        cluster
            .nodes
            .keys()
            .all(|id| cluster.group(*id).is_hibernating())
    );
    propose_all(&leader, token, 11..12).await;
    assert!(!leader.is_hibernating());
    eventually("the followers to wake", async || {
        followers(&cluster, &leader)
            .iter()
            .all(|id| !cluster.group(*id).is_hibernating())
    })
    .await;
    cluster.converge().await;

    wait_for_hibernation(&cluster).await;
    tokio::time::sleep(cluster.timing.election_max * 4).await;
    let point = leader.ensure_leader().await.expect("leads");
    assert_eq!(point.token, token, "the leader has changed");
    propose_all(&leader, token, 12..20).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_hibernating_group_replaces_a_leader_that_crashes_or_is_unreachable() {
    let (mut cluster, leader, _) = hibernating_cluster().await;
    let crashed = leader.node();
    drop(leader);
    cluster.stop_node(crashed).await;
    let (leader, token) = cluster.leader(Some(crashed)).await;
    propose_all(&leader, token, 11..21).await;
    cluster.start_node(crashed).await;
    cluster.converge().await;
    wait_for_hibernation(&cluster).await;

    // The connections stay open, but no messages arrive any more.
    for other in followers(&cluster, &leader) {
        cluster.multiraft(leader.node()).faults().block(other);
    }
    let (next, token) = cluster.leader(Some(leader.node())).await;
    propose_all(&next, token, 21..31).await;
    cluster.multiraft(leader.node()).faults().heal();
    eventually("the old leader to follow", async || {
        leader.leadership().other_leader() == Some(next.node())
    })
    .await;
    cluster.converge().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_hibernating_group_survives_the_restart_of_a_follower() {
    let (mut cluster, leader, token) = hibernating_cluster().await;
    let restarted = followers(&cluster, &leader)[0];
    cluster.stop_node(restarted).await;
    propose_all(&leader, token, 11..21).await;
    // Without one of its followers, the group stays awake.
    tokio::time::sleep(cluster.timing.hibernate_after * 4).await;
    assert!(!leader.is_hibernating());
    cluster.start_node(restarted).await;
    wait_for_hibernation(&cluster).await;

    // This time, the group hibernates while the follower is restarted.
    cluster.stop_node(restarted).await;
    cluster.start_node(restarted).await;
    eventually("the restarted replica to find its leader", async || {
        cluster.group(restarted).leadership().other_leader() == Some(leader.node())
    })
    .await;
    wait_for_hibernation(&cluster).await;
    assert_eq!(
        leader.ensure_leader().await.expect("leads").token,
        token,
        "the leader has changed"
    );
    cluster.converge().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_hibernating_group_rejects_candidates_while_its_leader_is_running() {
    let (cluster, leader, token) = hibernating_cluster().await;
    let candidate = cluster.group(followers(&cluster, &leader)[0]);
    // Wait until all election timeouts have expired, so that only the hibernation prevents the election.
    tokio::time::sleep(cluster.timing.election_max * 2).await;
    candidate.elect().await.expect("campaigns");
    eventually("the candidate to wake the leader", async || {
        !leader.is_hibernating()
    })
    .await;
    wait_for_hibernation(&cluster).await;
    assert_eq!(
        leader.ensure_leader().await.expect("leads").token,
        token,
        "the leader has changed"
    );
    cluster.stop().await;
}

/// Whether `voter` grants a vote or a pre-vote to a candidate that has the same log and a higher term.
async fn grants(cluster: &Cluster, voter: &Group, kind: FrameKind, candidate: NodeId) -> bool {
    let metrics = voter.core().metrics();
    let vote = openraft::impls::Vote::new(metrics.current_term + 1, candidate);
    let request =
        codec::encode_message(&VoteRequest::<TypeConfig>::new(vote, metrics.last_applied));
    let registry = Arc::clone(&cluster.multiraft(voter.node()).registry);
    match registry
        .handle(candidate, kind, SHARD.0, request.into())
        .await
    {
        Ok(reply) => {
            codec::decode_message::<VoteResponse<TypeConfig>>(&reply, "a vote")
                .expect("decodes")
                .vote_granted
        }
        Err(HandlerError::Refused(_)) => false,
        Err(HandlerError::Malformed(error)) => panic!("{error}"),
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_woken_leader_votes_only_after_it_has_failed_to_reach_a_majority() {
    type Wake = fn(&Group);
    let causes: [(&str, Wake); 3] = [
        ("a candidate", |_| {}),
        ("a client", Group::mark_used),
        ("a background task", Group::mark_used_in_background),
    ];
    for kind in [FrameKind::PreVote, FrameKind::Vote] {
        for (cause, wake) in causes {
            let (mut cluster, leader, _) = hibernating_cluster().await;
            // Let the last replies become old. Without followers, the leader gets no new ones.
            tokio::time::sleep(cluster.timing.election_max).await;
            let followers = followers(&cluster, &leader);
            for follower in &followers {
                cluster.stop_node(*follower).await;
            }
            assert!(leader.is_hibernating());
            wake(&leader);
            let votes = async || grants(&cluster, &leader, kind, followers[0]).await;
            let woken = tokio::time::Instant::now();
            eventually("a vote", votes).await;
            let refused_for = woken.elapsed();
            assert!(
                refused_for >= cluster.timing.election_max.mul_f64(0.99),
                "a {kind:?} was granted {refused_for:?} after {cause} woke the leader"
            );
            cluster.stop().await;
        }
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_election_timer_runs_unless_a_replica_hibernates() {
    let (cluster, leader, _) = hibernating_cluster().await;
    let all_timers_are = |is_running| {
        let runs = |id: &NodeId| {
            cluster
                .group(*id)
                .core()
                .raft
                .runtime_config()
                .is_elect_enabled()
        };
        cluster.nodes.keys().all(|id| runs(id) == is_running)
    };
    eventually("all timers to stop", async || all_timers_are(false)).await;
    eventually("all timers to run", async || {
        leader.mark_used();
        all_timers_are(true)
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_leadership_transfer_wakes_a_group() {
    let (cluster, leader, _) = hibernating_cluster().await;
    let next = followers(&cluster, &leader)[0];
    leader
        .transfer_leader(next, Duration::from_secs(20))
        .await
        .expect("transferred");
    let (leader, token) = cluster.leader(None).await;
    assert_eq!(leader.node(), next);
    propose_all(&leader, token, 11..21).await;
    cluster.converge().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_group_recovers_when_the_raft_core_of_its_hibernating_leader_stops() {
    let (cluster, leader, _) = hibernating_cluster().await;
    leader.core().raft.shutdown().await.expect("stops");
    let (next, token) = cluster.leader(None).await;
    propose_all(&next, token, 11..21).await;
    cluster.converge().await;
    wait_for_hibernation(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_group_with_a_single_replica_hibernates() {
    let cluster = Cluster::start(1, sleepy()).await;
    cluster.create_group().await;
    let (leader, token) = cluster.leader(None).await;
    propose_all(&leader, token, 1..11).await;
    wait_for_hibernation(&cluster).await;
    propose_all(&leader, token, 11..21).await;
    cluster.stop().await;
}
