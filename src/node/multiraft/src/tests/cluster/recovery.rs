//! Tests of recovery after the loss of leaders, followers, connections, logs and Raft cores.

use std::time::Duration;

use openraft::raft::VoteRequest;

use super::*;
use crate::ProposeError;
use crate::tests::crash_engine::{CrashEngine, FAILED_SYNC};
use crate::transport::{CallError, FrameKind};
use kvorum_platform::task;

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_stopped_leader_is_replaced_and_catches_up_at_a_new_address() {
    let mut cluster = Cluster::start(3, Timing::fast()).await;
    cluster.create_group().await;
    let (group, token) = cluster.leader(None).await;
    let first = group.node();
    propose_all(&group, token, 1..101).await;
    drop(group);
    cluster.stop_node(first).await;
    let (group, token) = cluster.leader(None).await;
    propose_all(&group, token, 101..201).await;
    drop(group);
    cluster.start_node(first).await;
    cluster.converge().await;
    let moved = cluster.nodes[&first].record.grpc_addr.clone();
    for (id, other) in &cluster.nodes {
        let known = other
            .multiraft
            .peers()
            .get(first)
            .map(|record| record.grpc_addr);
        assert!(
            *id == first || known.as_ref() == Some(&moved),
            "node {id} knows {known:?}"
        );
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_partitioned_leader_serves_no_requests_after_another_was_elected() {
    let cluster = Cluster::start(3, Timing::fast()).await;
    cluster.create_group().await;
    let (old, token) = cluster.leader(None).await;
    propose_all(&old, token, 1..11).await;
    for other in cluster.nodes.keys().filter(|id| **id != old.node()) {
        cluster.multiraft(old.node()).faults().block(*other);
        cluster.multiraft(*other).faults().block(old.node());
    }
    let lost = old.propose(token, put(&old, 11, "lost", 1)).await;
    let (new, new_token) = cluster.leader(Some(old.node())).await;
    assert!(old.ensure_leader().await.is_err());
    propose_all(&new, new_token, 12..31).await;
    for node in cluster.nodes.values() {
        node.multiraft.faults().heal();
    }
    // The entry was only in the old leader's log, where another entry has replaced it. Nevertheless, the
    // outcome of its proposal is reported as unknown.
    let outcome = lost.await;
    assert!(
        matches!(outcome, Err(ProposeError::Unknown { .. })),
        "{outcome:?}"
    );
    cluster.converge().await;
    assert_eq!(old.state().closed, Timestamp(30));
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn requests_fail_without_a_quorum_and_succeed_when_it_returns() {
    let cluster = Cluster::start(3, Timing::fast()).await;
    cluster.create_group().await;
    let (leader, token) = cluster.leader(None).await;
    propose_all(&leader, token, 1..11).await;
    let others: Vec<NodeId> = cluster
        .nodes
        .keys()
        .copied()
        .filter(|id| *id != leader.node())
        .collect();
    for other in &others {
        cluster.multiraft(leader.node()).faults().block(*other);
        cluster
            .multiraft(*other)
            .faults()
            .block(node(6 - leader.node().0 - other.0));
    }
    eventually("reads to fail", async || {
        leader.ensure_leader().await.is_err()
    })
    .await;
    eventually("writes to be rejected", async || {
        matches!(
            leader.propose(token, put(&leader, 11, "a", 1)).await.await,
            Err(ProposeError::NotLeader { .. })
        )
    })
    .await;
    for node in cluster.nodes.values() {
        node.multiraft.faults().heal();
    }
    let (leader, token) = cluster.leader(None).await;
    propose_all(&leader, token, 100..111).await;
    cluster.converge().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_replica_that_needs_purged_entries_receives_a_snapshot() {
    let timing = Timing {
        log_keep_entries: 20,
        log_backlog_bytes: 0,
        ..Timing::fast()
    };
    let mut cluster = Cluster::start(3, timing).await;
    cluster.create_group().await;
    let (group, token) = cluster.leader(None).await;
    propose_all(&group, token, 1..11).await;
    cluster.converge().await;
    let behind = *cluster
        .nodes
        .keys()
        .find(|id| **id != group.node())
        .expect("a follower");
    let behind_at = cluster.group(behind).applied_index();
    drop(group);
    cluster.stop_node(behind).await;
    let (group, token) = cluster.leader(None).await;
    propose_all(&group, token, 11..1001).await;
    eventually("the log to be purged", async || {
        group.status().first_log_index > behind_at + 100
    })
    .await;
    drop(group);
    cluster.start_node(behind).await;
    cluster.converge().await;
    // openraft updates the status shortly after the rows have been installed.
    eventually("the status to show the installed snapshot", async || {
        cluster.group(behind).status().first_log_index > behind_at + 100
    })
    .await;
    let (group, token) = cluster.leader(None).await;
    propose_all(&group, token, 1001..1101).await;
    drop(group);
    // The installed snapshot survives a restart.
    cluster.stop_node(behind).await;
    cluster.start_node(behind).await;
    cluster.converge().await;
    cluster.stop().await;
}

/// The log must not be purged beyond a snapshot while the snapshot is sent. Otherwise, the replica would need
/// another snapshot afterwards, again and again.
#[tokio::test(flavor = "local", start_paused = true)]
async fn a_replica_catches_up_from_a_snapshot_while_writes_continue() {
    const VALUE_BYTES: usize = 200_000;
    let log_check_interval = Duration::from_millis(20);
    let timing = Timing {
        log_keep_entries: 20,
        log_backlog_bytes: 0,
        log_check_interval,
        ..Timing::fast()
    };
    let mut cluster = Cluster::start(3, timing).await;
    cluster.create_group().await;
    let (group, _) = cluster.leader(None).await;
    let behind = *cluster
        .nodes
        .keys()
        .find(|id| **id != group.node())
        .expect("a follower");
    drop(group);
    cluster.stop_node(behind).await;
    let (group, token) = cluster.leader(None).await;
    // The snapshot is so large that the log is purged several times while it is sent.
    for n in 1..201 {
        let proposal = group
            .propose(token, put(&group, n, &format!("large{n}"), VALUE_BYTES))
            .await;
        proposal.await.expect("applied");
    }
    eventually("the log to be purged", async || {
        group.status().first_log_index > 100
    })
    .await;
    cluster.start_node(behind).await;
    let stop = tokio_util::sync::CancellationToken::new();
    let writer = task::spawn({
        let group = Arc::clone(&group);
        let stop = stop.clone();
        async move {
            let mut next = 1000;
            while !stop.is_cancelled() {
                propose_all(&group, token, next..next + 10).await;
                next += 10;
            }
            next
        }
    });
    let target = group.applied_index() + 500;
    eventually("the replica to catch up during the writes", async || {
        let caught_up = cluster.group(behind).applied_index();
        caught_up >= target && caught_up + 100 >= group.applied_index()
    })
    .await;
    stop.cancel();
    writer.await.expect("no panic");
    drop(group);
    cluster.converge().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_stopped_core_is_restarted() {
    let cluster = Cluster::start(3, Timing::fast()).await;
    cluster.create_group().await;
    let (group, token) = cluster.leader(None).await;
    propose_all(&group, token, 1..51).await;
    let mut leadership = group.watch_leadership();
    group.core().raft.shutdown().await.expect("stops");
    leadership
        .wait_for(|leadership| matches!(leadership, Leadership::Stopped { .. }))
        .await
        .expect("the group lives");
    let late = group.propose(token, put(&group, 51, "late", 1)).await.await;
    assert!(late.is_err(), "{late:?}");
    eventually("the core to run again", async || {
        group.status().restarts == 1
    })
    .await;
    assert!(!group.status().fault.is_empty());
    let (leader, token) = cluster.leader(None).await;
    propose_all(&leader, token, 60..71).await;
    cluster.converge().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_replica_whose_disk_failed_a_sync_stays_stopped() {
    let engine = CrashEngine::default();
    let disks = BTreeMap::from([(
        node(1),
        (Arc::new(engine.clone()) as SharedEngine, engine.log()),
    )]);
    let cluster = Cluster::on(disks, Timing::fast()).await;
    cluster.create_group().await;
    let (group, token) = cluster.leader(None).await;
    propose_all(&group, token, 1..11).await;
    engine.fail_next_sync();
    let lost = group.propose(token, put(&group, 11, "lost", 1)).await.await;
    assert!(
        matches!(lost, Err(ProposeError::Unknown { .. })),
        "{lost:?}"
    );
    // The disk works again. The entry can be read, but it may not have been synced, so the replica must not
    // run again. Wait until an attempt to restart the replica has failed. At first, the fault also contains
    // text from openraft. After the attempt, it is exactly `FAILED_SYNC`.
    eventually("an attempt to restart", async || {
        assert_eq!(
            group.status().restarts,
            0,
            "the replica runs with entries that may not be on disk"
        );
        group.leadership()
            == Leadership::Stopped {
                fault: FAILED_SYNC.to_string(),
            }
    })
    .await;
    assert!(group.ensure_leader().await.is_err());
    assert_eq!(
        group.state().closed,
        Timestamp(10),
        "an unsynced entry was applied"
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_restarted_replica_does_not_vote_for_an_election_timeout() {
    // With these timeouts, no election timeout expires during the test.
    let slow_timing = Timing {
        election_min: Duration::from_secs(100),
        election_max: Duration::from_secs(200),
        quorum_loss_probe: Duration::from_secs(400),
        ..Timing::fast()
    };
    let mut cluster = Cluster::start(3, slow_timing).await;
    cluster.create_group().await;
    let (group, token) = cluster.leader(None).await;
    propose_all(&group, token, 1..11).await;
    cluster.converge().await;
    let followers: Vec<NodeId> = cluster
        .nodes
        .keys()
        .copied()
        .filter(|id| *id != group.node())
        .collect();
    let restarted = followers[0];
    let asking = followers[1];
    // Without the leader, no heartbeat renews the promise after the restart.
    let leader = group.node();
    drop(group);
    cluster.stop_node(leader).await;
    cluster.stop_node(restarted).await;
    cluster.start_node(restarted).await;
    let replica = cluster.group(restarted);

    let request = VoteRequest::new(
        openraft::Vote::new(token.term() + 10, asking),
        replica.core().metrics().last_applied.map(|mut log_id| {
            log_id.index += 1000;
            log_id
        }),
    );
    for (from, to) in [(asking, restarted), (restarted, asking)] {
        for kind in [FrameKind::PreVote, FrameKind::Vote] {
            let answer = ask_vote(&cluster, from, to, kind, &request)
                .await
                .expect("answers");
            let answer: openraft::raft::VoteResponse<crate::TypeConfig> =
                codec::decode_message(&answer, "an answer").expect("decodes");
            assert!(!answer.vote_granted, "node {to} has granted a {kind:?}");
        }
    }
    cluster.stop().await;
}

async fn ask_vote(
    cluster: &Cluster,
    from: NodeId,
    to: NodeId,
    kind: FrameKind,
    request: &VoteRequest<crate::TypeConfig>,
) -> Result<Bytes, CallError> {
    let body = Bytes::from(codec::encode_message(request));
    let transport = &cluster.group(from).env.transport.clone();
    let mut answer = None;
    // The first call may still use the connection from before the restart.
    eventually("an answer", async || {
        let asked = transport
            .call(to, kind, SHARD.0, body.clone(), Duration::from_secs(20))
            .await;
        let answered = !matches!(asked, Err(CallError::Unreachable { .. }));
        answer = Some(asked);
        answered
    })
    .await;
    answer.expect("answered")
}
