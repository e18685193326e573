//! Tests of replicas whose logs end with entries that the group doesn't have.

use super::*;
use crate::{DamageKind, DiscardedEntries};

/// A write that a node has saved before it discarded its entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct SavedWrite {
    node: NodeId,
    is_own: bool,
    key: Bytes,
    value: Option<Bytes>,
}

impl SavedWrite {
    pub(super) fn all(node: NodeId, entries: &DiscardedEntries) -> impl Iterator<Item = Self> {
        entries.writes.iter().map(move |write| Self {
            node,
            is_own: entries.are_own,
            key: write.key.clone(),
            value: write.value.clone(),
        })
    }
}

/// Large enough to be stored apart from its version.
const VALUE_BYTES: usize = 100_000;

/// Returns a cluster of five nodes that has continued without an entry. The former leader and a follower have this entry,
/// and are stopped.
async fn without_an_entry(timing: Timing) -> (Cluster, [NodeId; 2]) {
    let mut cluster = Cluster::start(5, timing).await;
    cluster.create_group().await;
    let (leader, token) = cluster.leader(None).await;
    propose_all(&leader, token, 1..10).await;
    cluster.converge().await;
    let mut others: Vec<NodeId> = cluster.nodes.keys().copied().collect();
    others.retain(|id| *id != leader.node());
    let minority = [leader.node(), others.remove(0)];

    for id in &others {
        cluster.stop_node(*id).await;
    }
    let committed = leader.last_entry();
    let proposal = leader.propose(token, put(&leader, 10, "lost", VALUE_BYTES));
    drop(proposal.await);
    eventually("the follower to store the entry", async || {
        cluster.group(minority[1]).last_entry() > committed
    })
    .await;
    drop(leader);
    for id in minority {
        cluster.stop_node(id).await;
    }

    for id in others {
        cluster.start_node(id).await;
    }
    let (leader, token) = cluster.leader(None).await;
    propose_all(&leader, token, 11..200).await;
    (cluster, minority)
}

fn assert_saved(cluster: &Cluster, [leader, follower]: [NodeId; 2]) {
    let write = |node| SavedWrite {
        node,
        is_own: node == leader,
        key: "lost".into(),
        value: Some(vec![b'v'; VALUE_BYTES].into()),
    };
    let mut saved = cluster.discarded.lock().clone();
    saved.dedup();
    assert!(
        saved == [write(leader), write(follower)],
        "{} writes",
        saved.len()
    );
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn writes_are_saved_before_entries_or_a_snapshot_replace_them() {
    let with_short_log = Timing {
        log_keep_entries: 20,
        log_backlog_bytes: 0,
        ..Timing::fast()
    };
    for (timing, needs_snapshot) in [(Timing::fast(), false), (with_short_log, true)] {
        let (mut cluster, minority) = without_an_entry(timing).await;
        let (leader, _) = cluster.leader(None).await;
        eventually("the log to be purged", async || {
            (leader.status().first_log_index > 50) == needs_snapshot
        })
        .await;
        drop(leader);
        for id in minority {
            cluster.start_node(id).await;
            cluster.converge().await;
        }
        assert_saved(&cluster, minority);
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn writes_are_saved_before_their_replica_is_deleted() {
    let (mut cluster, minority) = without_an_entry(Timing::fast()).await;
    let (leader, _) = cluster.leader(None).await;
    let voters = cluster.nodes.keys().copied().collect();
    leader.change_voters(voters).await.expect("changed");
    for id in minority {
        cluster.start_node(id).await;
        assert_eq!(remove(&cluster, id, &leader).await, Ok(true));
    }
    assert_saved(&cluster, minority);
    drop(leader);
    cluster.stop().await;
}

/// The second cluster is the first one after a rollback to before its first election.
#[tokio::test(flavor = "local", start_paused = true)]
async fn a_replica_is_kept_if_the_leader_has_other_writes_with_the_same_ids() {
    let mut clusters = Vec::new();
    for timestamps in [1..10, 101..110] {
        let cluster = Cluster::start(3, Timing::fast()).await;
        cluster.create_group().await;
        let (leader, token) = cluster.leader(None).await;
        propose_all(&leader, token, timestamps).await;
        cluster.converge().await;
        clusters.push(cluster);
    }
    let follower = node(3);
    let last_entry = |at: usize| clusters[at].group(follower).last_entry();
    assert_eq!(last_entry(0), last_entry(1));
    let (leader, _) = clusters[1].leader(None).await;
    let voters = [node(1), node(2)].into();
    leader.change_voters(voters).await.expect("changed");

    let refused = remove(&clusters[0], follower, &leader).await;
    refused.expect_err("the replica has the only copy");
    let damage = clusters[0].multiraft(follower).damage();
    assert_eq!(damage.map(|damage| damage.kind), Some(DamageKind::Forked));
    assert_eq!(remove(&clusters[1], follower, &leader).await, Ok(true));
    drop(leader);
    for cluster in clusters {
        cluster.stop().await;
    }
}

async fn remove(cluster: &Cluster, id: NodeId, leader: &Arc<Group>) -> kvorum_types::Result<bool> {
    let last_entry = cluster.group(id).last_entry();
    let multiraft = cluster.multiraft(id);
    multiraft
        .remove_replica(SHARD, || {
            let leader = Arc::clone(leader);
            Box::pin(async move { leader.removal_vote(id, last_entry).await })
        })
        .await
}
