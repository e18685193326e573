//! Tests of membership changes: replicas are added, replaced and removed while clients write.

use std::collections::BTreeSet;

use futures::future::BoxFuture;

use super::*;
use crate::storage::bootstrap::begin_removal;
use crate::{GroupMembers, RemovalVote};
use kvorum_platform::task;
use kvorum_rows::engine::{Engine, Family, MemoryEngine};
use kvorum_types::{Direction, ErrorKind, Result};

impl Cluster {
    /// Creates the group with replicas on some of the nodes.
    pub(super) async fn create_group_on(&self, replicas: &[u64]) {
        let replicas: Vec<NodeId> = replicas.iter().copied().map(node).collect();
        for id in &replicas {
            self.multiraft(*id)
                .create_group(descriptor(replicas.clone()))
                .await
                .expect("creates");
        }
    }

    /// Waits until one of the given nodes leads.
    pub(super) async fn leader_of(&self, nodes: &[u64]) -> (Arc<Group>, LeaderToken) {
        let mut found = None;
        eventually("a leader", async || {
            for id in nodes {
                let Some(group) = self.multiraft(node(*id)).group(SHARD) else {
                    continue;
                };
                if let Some(token) = group.leadership().token()
                    && group.ensure_leader().await.is_ok()
                    && group.reaches_majority().await
                {
                    found = Some((group, token));
                    return true;
                }
            }
            false
        })
        .await;
        found.expect("found")
    }

    /// Adds a replica on the node `to`, and waits until it has caught up.
    async fn add_learner(&self, leader: &Group, to: u64) {
        // This fails while an earlier replica is still being deleted.
        eventually("an empty replica", async || {
            self.multiraft(node(to))
                .create_empty_replica(SHARD, KeyRange::all())
                .await
                .is_ok()
        })
        .await;
        leader.add_learner(node(to)).await.expect("added");
        eventually("the learner to catch up", async || {
            leader.lag_of(node(to)).is_some_and(|entries| entries < 50)
        })
        .await;
    }

    /// A follower applies entries later than its leader. Once it is removed, it no longer learns which are committed.
    async fn wait_for_rows(&self, id: u64) {
        eventually("the follower to apply a write", async || self.rows(id) > 0).await;
    }

    /// Returns the number of rows that a node stores, in all families with data of shards.
    fn rows(&self, id: u64) -> usize {
        let (engine, _) = &self.disks[&node(id)];
        let view = engine.view();
        let count = |family| {
            view.scan(family, &KeyRange::all(), Direction::Forward)
                .count()
        };
        Family::SHARD_DATA.into_iter().map(count).sum()
    }
}

fn voters(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(node).collect()
}

fn is_removed(leader: &Arc<Group>, id: u64) -> BoxFuture<'static, Result<Option<RemovalVote>>> {
    let leader = Arc::clone(leader);
    Box::pin(async move { leader.removal_vote(node(id), None).await })
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_replica_moves_to_another_node_during_writes_and_back() {
    let cluster = Cluster::start(4, Timing::default()).await;
    cluster.create_group_on(&[1, 2, 3]).await;
    let (leader, token) = cluster.leader_of(&[1, 2, 3]).await;
    propose_all(&leader, token, 1..200).await;
    let removed = if leader.node() == node(3) { 2 } else { 3 };
    cluster.wait_for_rows(removed).await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != removed).collect();
    let writer = task::spawn({
        let leader = Arc::clone(&leader);
        async move {
            // Each step of the change invalidates the entries in flight. Evaluate them again, as a sequencer does.
            let mut next = 200;
            // With a long queue of entries, the leader would give up on its majority before they are acknowledged.
            for _ in 0..100 {
                next = try_propose_all(&leader, token, next..2000.min(next + 20)).await;
            }
            assert_eq!(next, 2000);
        }
    });
    cluster.add_learner(&leader, 4).await;
    assert_eq!(leader.members().learners, [node(4)]);
    leader
        .change_voters(voters(&[others[0], others[1], 4]))
        .await
        .expect("changed");
    writer.await.expect("no write has failed");
    let voters_now: Vec<NodeId> = voters(&[others[0], others[1], 4]).into_iter().collect();
    let expected = GroupMembers {
        voters: voters_now.clone(),
        next_voters: voters_now,
        ..GroupMembers::default()
    };
    assert_eq!(leader.members(), expected);
    assert_eq!(leader.state().descriptor.replicas, expected.voters);

    assert!(cluster.rows(removed) > 0);
    let multiraft = cluster.multiraft(node(removed));
    assert!(
        multiraft
            .remove_replica(SHARD, || is_removed(&leader, removed))
            .await
            .expect("removed")
    );
    assert!(multiraft.group(SHARD).is_none());
    eventually("all data to be deleted", async || {
        cluster.rows(removed) == 0
    })
    .await;

    // The node can have a replica of the same shard again.
    cluster.add_learner(&leader, removed).await;
    leader
        .change_voters(voters(&[others[0], others[1], removed]))
        .await
        .expect("changed");
    propose_all(&leader, token, 2000..2100).await;
    let back = cluster.group(node(removed));
    eventually("the replica to catch up", async || {
        back.applied_index() >= leader.applied_index()
    })
    .await;
    assert_eq!(back.state().checksum, leader.state().checksum);
    drop((leader, back));
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_member_of_the_group_is_not_removed() {
    let cluster = Cluster::start(3, Timing::fast()).await;
    cluster.create_group().await;
    let (leader, token) = cluster.leader(None).await;
    propose_all(&leader, token, 1..100).await;
    let follower = cluster
        .nodes
        .keys()
        .copied()
        .find(|id| *id != leader.node())
        .expect("a follower");
    let multiraft = cluster.multiraft(follower);
    let removed = multiraft
        .remove_replica(SHARD, || is_removed(&leader, follower.0))
        .await;
    assert!(!removed.expect("asked"));
    let failed = multiraft
        .remove_replica(SHARD, || {
            Box::pin(async { Err(kvorum_types::Error::unavailable("no leader")) })
        })
        .await;
    assert_eq!(failed.expect_err("unknown").kind, ErrorKind::Unavailable);
    propose_all(&leader, token, 100..200).await;
    drop(leader);
    cluster.converge().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_lost_node_is_replaced_and_the_leader_can_not_remove_itself() {
    let mut cluster = Cluster::start(4, Timing::fast()).await;
    cluster.create_group_on(&[1, 2, 3]).await;
    let (leader, token) = cluster.leader_of(&[1, 2, 3]).await;
    propose_all(&leader, token, 1..100).await;
    let error = leader
        .change_voters(voters(&[4]))
        .await
        .expect_err("it leads");
    assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
    let error = leader
        .change_voters(voters(&[1, 2, 3, 4]))
        .await
        .expect_err("no replica on node 4");
    assert_eq!(error.kind, ErrorKind::Conflict, "{error}");
    let lost = (1..=3)
        .find(|id| node(*id) != leader.node())
        .expect("a follower");
    let left: Vec<u64> = (1..=4).filter(|id| *id != lost).collect();
    cluster.stop_node(node(lost)).await;
    cluster.add_learner(&leader, 4).await;
    leader.change_voters(voters(&left)).await.expect("changed");
    propose_all(&leader, token, 100..200).await;
    // The group survives the failure of another node, because it has three live replicas again.
    let next = *left
        .iter()
        .find(|id| node(**id) != leader.node())
        .expect("a follower");
    cluster.stop_node(node(next)).await;
    propose_all(&leader, token, 200..300).await;
    // The lost node returns. It still considers itself a member, until it asks the leader.
    cluster.start_node(node(lost)).await;
    let returned = cluster.group(node(lost));
    eventually("the status of the replica", async || {
        returned.members().contains(node(lost))
    })
    .await;
    drop(returned);
    let multiraft = cluster.multiraft(node(lost));
    assert!(
        multiraft
            .remove_replica(SHARD, || is_removed(&leader, lost))
            .await
            .expect("removed")
    );
    propose_all(&leader, token, 300..400).await;
    drop(leader);
    cluster.stop().await;
}

/// The deletion of a replica continues after a crash, and a new replica can then be created.
#[tokio::test(flavor = "local", start_paused = true)]
async fn an_interrupted_removal_continues_at_the_next_start() {
    let mut cluster = Cluster::start(2, Timing::fast()).await;
    cluster.create_group_on(&[1, 2]).await;
    let (leader, token) = cluster.leader_of(&[1, 2]).await;
    propose_all(&leader, token, 1..100).await;
    let (stays, removed) = if leader.node() == node(1) {
        (1, 2)
    } else {
        (2, 1)
    };
    cluster.wait_for_rows(removed).await;
    leader
        .change_voters(voters(&[stays]))
        .await
        .expect("changed");
    cluster.stop_node(node(removed)).await;
    assert!(cluster.rows(removed) > 0);
    begin_removal(cluster.disks[&node(removed)].0.as_ref(), SHARD, None).expect("marked");
    cluster.start_node(node(removed)).await;
    assert!(cluster.multiraft(node(removed)).group(SHARD).is_none());
    eventually("all data to be deleted", async || {
        cluster.rows(removed) == 0
    })
    .await;
    cluster.add_learner(&leader, removed).await;
    leader
        .change_voters(voters(&[1, 2]))
        .await
        .expect("changed");
    drop(leader);
    cluster.converge().await;
    cluster.stop().await;
}

/// The rows of other shards on the same node are kept.
#[test]
fn only_the_rows_of_the_removed_shard_are_deleted() {
    let engine = MemoryEngine::new();
    let other = ShardDescriptor {
        id: ShardId(6),
        range: KeyRange::new("m", None),
        epoch: Epoch(1),
        replicas: vec![node(1)],
    };
    let first = ShardDescriptor {
        id: SHARD,
        range: KeyRange::new("", Some("m".into())),
        ..other.clone()
    };
    for shard in [&first, &other] {
        assert!(crate::create_groups(&engine, std::slice::from_ref(shard)).expect("creates"));
    }
    let mut batch = kvorum_rows::engine::WriteBatch::new();
    for (shard, key) in [(SHARD, "a"), (other.id, "z")] {
        batch.put(Family::Current, Bytes::from(key), Bytes::from("row"));
        let superseded =
            kvorum_rows::shard_history::key(shard, kvorum_types::Timestamp(1), key.as_bytes());
        batch.put(Family::History, superseded, Bytes::from("row"));
    }
    engine
        .write(batch, kvorum_rows::engine::Durability::Buffered)
        .expect("writes");
    begin_removal(&engine, SHARD, None).expect("marked");
    assert_eq!(
        crate::storage::bootstrap::delete_removed(
            &engine,
            &Default::default(),
            &|_| false,
            &|| false
        )
        .expect("deletes"),
        1
    );
    assert_eq!(crate::list_groups(&engine).expect("lists"), [ShardId(6)]);
    let view = engine.view();
    for family in [Family::Current, Family::History] {
        let rows: Vec<_> = view
            .scan(family, &KeyRange::all(), Direction::Forward)
            .collect();
        assert_eq!(rows.len(), 1, "{family:?}");
        assert!(rows[0].as_ref().expect("reads").0.ends_with(b"z"));
    }
}

/// A replica was removed and created again, so its log is empty. It must not help a stale replica to become
/// leader.
#[tokio::test(flavor = "local", start_paused = true)]
async fn a_new_replica_without_data_does_not_vote_for_a_stale_one() {
    let mut cluster = Cluster::start(5, Timing::fast()).await;
    cluster.create_group_on(&[1, 2, 3]).await;
    let (leader, token) = cluster.leader_of(&[1, 2, 3]).await;
    propose_all(&leader, token, 1..100).await;
    let mut followers = (1..=3).filter(|id| node(*id) != leader.node());
    let stale = followers.next().expect("a follower");
    let emptied = followers.next().expect("a follower");
    let stays = leader.node().0;
    cluster.stop_node(node(stale)).await;
    cluster.add_learner(&leader, 4).await;
    leader
        .change_voters(voters(&[stays, emptied, 4]))
        .await
        .expect("changed");
    cluster.add_learner(&leader, 5).await;
    leader
        .change_voters(voters(&[stays, 4, 5]))
        .await
        .expect("changed");
    propose_all(&leader, token, 100..200).await;
    let multiraft = cluster.multiraft(node(emptied)).clone();
    assert!(
        multiraft
            .remove_replica(SHARD, || is_removed(&leader, emptied))
            .await
            .expect("removed")
    );
    eventually("an empty replica", async || {
        multiraft
            .create_empty_replica(SHARD, KeyRange::all())
            .await
            .is_ok()
    })
    .await;
    drop(leader);
    // Only the stale replica and the empty one can reach each other. The stale replica still considers the
    // two of them a majority, so it would become leader if the empty replica voted for it.
    for id in [stays, 4, 5] {
        cluster.stop_node(node(id)).await;
    }
    cluster.start_node(node(stale)).await;
    tokio::time::sleep(cluster.timing.election_max * 6).await;
    let returned = cluster.group(node(stale));
    assert_eq!(returned.leadership().token(), None);
    assert!(returned.state().closed < Timestamp(100), "it is stale");
    drop((returned, multiraft));
    cluster.stop().await;
}

/// An isolated leader doesn't know that a replica was removed from the group and created again. The leader
/// must not serve reads with the help of this replica.
#[tokio::test(flavor = "local", start_paused = true)]
async fn a_new_replica_does_not_follow_a_leader_from_before_its_removal() {
    let cluster = Cluster::start(5, Timing::fast()).await;
    cluster.create_group_on(&[1, 2, 3]).await;
    let (old, token) = cluster.leader_of(&[1, 2, 3]).await;
    propose_all(&old, token, 1..100).await;
    for other in cluster.nodes.keys().filter(|id| **id != old.node()) {
        cluster.multiraft(old.node()).faults().block(*other);
        cluster.multiraft(*other).faults().block(old.node());
    }
    let others: Vec<u64> = (1..=3).filter(|id| node(*id) != old.node()).collect();
    let (new, _) = cluster.leader_of(&others).await;
    let stays = new.node().0;
    let emptied = others
        .into_iter()
        .find(|id| node(*id) != new.node())
        .expect("one");
    cluster.add_learner(&new, 4).await;
    new.change_voters(voters(&[stays, emptied, 4]))
        .await
        .expect("changed");
    cluster.add_learner(&new, 5).await;
    new.change_voters(voters(&[stays, 4, 5]))
        .await
        .expect("changed");
    let multiraft = cluster.multiraft(node(emptied));
    assert!(
        multiraft
            .remove_replica(SHARD, || is_removed(&new, emptied))
            .await
            .expect("removed")
    );
    eventually("an empty replica", async || {
        multiraft
            .create_empty_replica(SHARD, KeyRange::all())
            .await
            .is_ok()
    })
    .await;
    // The old leader reaches only the empty replica. It still considers the two of them a majority, so it
    // would serve reads if the empty replica followed it.
    cluster.multiraft(old.node()).faults().heal();
    for other in [stays, 4, 5].map(node) {
        cluster.multiraft(old.node()).faults().block(other);
    }
    multiraft.faults().heal();
    for _ in 0..30 {
        assert!(
            old.ensure_leader().await.is_err(),
            "it must not serve reads"
        );
        tokio::time::sleep(cluster.timing.election_max / 6).await;
    }
    drop((old, new));
    cluster.stop().await;
}
