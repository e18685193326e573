//! Tests of shards that are merged while nodes are down.

use super::split::{CHILD, SPLIT_KEY, leader_among, put_users, split};
use super::*;
use kvorum_rows::engine::{Durability, Family, WriteBatch};
use kvorum_types::{Expiry, Outcome, Refusal};

/// A shard that was split in two, with replicas on all nodes.
struct NeighbouringShards {
    left: Arc<Group>,
    left_token: LeaderToken,
    right: Arc<Group>,
    right_token: LeaderToken,
    rights: Vec<Arc<Group>>,
}

/// Creates a shard with 500 keys, and splits it in two. Uses the timestamps up to 1100.
async fn split_shard(cluster: &Cluster) -> NeighbouringShards {
    cluster.create_group().await;
    let (left, left_token) = cluster.leader(None).await;
    put_users(&left, left_token, 1..600).await;
    split_group(cluster, left, left_token).await
}

/// Splits a shard that has used the timestamps up to 599.
async fn split_group(
    cluster: &Cluster,
    left: Arc<Group>,
    left_token: LeaderToken,
) -> NeighbouringShards {
    split(&left, left_token, 600).await;
    let (a, b, c) = tokio::join!(
        cluster.open_child(1),
        cluster.open_child(2),
        cluster.open_child(3)
    );
    let rights = vec![a, b, c];
    let (right, right_token) = leader_among(&rights).await;
    put_users(&right, right_token, 601..1101).await;
    put_users(&left, left_token, 601..1101).await;
    NeighbouringShards {
        left,
        left_token,
        right,
        right_token,
        rights,
    }
}

impl NeighbouringShards {
    /// Freezes the right shard, and waits until all replicas have applied and synced this. Returns the state
    /// of the shard.
    async fn freeze(&self, timestamp: u64) -> Bytes {
        let freeze = Operation::Freeze { into: SHARD };
        let frozen = execute(&self.right, self.right_token, timestamp, freeze).await;
        assert_eq!(
            frozen,
            Outcome::Frozen {
                at: Timestamp(timestamp)
            }
        );
        eventually("all replicas to freeze", async || {
            self.rights
                .iter()
                .all(|group| group.state().frozen.is_some())
        })
        .await;
        for group in &self.rights {
            group
                .engine()
                .write(WriteBatch::new(), Durability::Synced)
                .expect("synced");
        }
        codec::encode_message(&*self.right.state()).into()
    }

    async fn absorb(&self, timestamp: u64, state: Bytes) {
        let absorbed = execute(
            &self.left,
            self.left_token,
            timestamp,
            Operation::Absorb { state },
        )
        .await;
        assert!(matches!(absorbed, Outcome::Absorbed { .. }), "{absorbed:?}");
    }
}

/// Removes the absorbed replica from a node, and checks that nothing is left of it except its rows.
async fn remove_absorbed(cluster: &Cluster, id: u64) {
    let multiraft = cluster.multiraft(node(id));
    assert_eq!(multiraft.next_absorbed().await, CHILD);
    multiraft.remove_absorbed(CHILD).await.expect("removed");
    assert!(multiraft.group(CHILD).is_none());
    check_removed(cluster, id).await;
}

async fn check_removed(cluster: &Cluster, id: u64) {
    let (engine, _) = &cluster.disks[&node(id)];
    eventually(
        "the records of the absorbed replica to be deleted",
        async || {
            let view = engine.view();
            let records = KeyRange::prefix(CHILD.0.to_be_bytes().to_vec());
            view.scan(Family::Group, &records, kvorum_types::Direction::Forward)
                .next()
                .is_none()
        },
    )
    .await;
}

/// Checks that all replicas of the merged shard contain the same rows, and all 500 keys.
async fn check_merged(cluster: &Cluster) {
    cluster.converge().await;
    let mut sums = Vec::new();
    for id in 1..=3 {
        let group = cluster.group(node(id));
        assert_eq!(group.state().descriptor.range, KeyRange::all());
        let replica = group.replica();
        let view = replica.view().expect("a view");
        let rows = view.scan(
            Family::Current,
            &KeyRange::all(),
            kvorum_types::Direction::Forward,
        );
        assert_eq!(rows.count(), 500, "keys on node {id}");
        sums.push(shard::checksum_rows(&*view, &group.state()).expect("a checksum"));
    }
    assert!(sums.iter().all(|sum| *sum == sums[0]), "{sums:?}");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_node_reports_a_shard_that_stays_frozen() {
    let cluster = Cluster::start(3, Timing::fast()).await;
    let shards = split_shard(&cluster).await;
    let stalled = || cluster.multiraft(node(1)).health().stalled_merge;
    shards.freeze(1101).await;
    eventually("the merge to be reported", async || {
        stalled() == Some(CHILD)
    })
    .await;
    let (right, token) = leader_among(&shards.rights).await;
    execute(
        &right,
        token,
        1102,
        Operation::Unfreeze {
            frozen_at: Timestamp(1101),
        },
    )
    .await;
    eventually("the report to end", async || stalled().is_none()).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn all_replicas_merge_two_shards() {
    let cluster = Cluster::start(3, Timing::fast()).await;
    let shards = split_shard(&cluster).await;
    let state = shards.freeze(1101).await;
    let put = Operation::Put {
        key: SPLIT_KEY.into(),
        value: "late".into(),
        expiry: Expiry::Never,
    };
    let refused = execute(&shards.right, shards.right_token, 1102, put).await;
    assert_eq!(refused, Outcome::Refused(Refusal::OutOfRange));
    shards.absorb(1103, state).await;
    // The Raft core of the absorbed shard still runs for a moment. It must not write its state again.
    let unfreeze = Operation::Unfreeze {
        frozen_at: Timestamp(1101),
    };
    let body = entry(&shards.right, 1104, unfreeze);
    let proposal = shards.right.propose(shards.right_token, body).await;
    for id in 1..=3 {
        remove_absorbed(&cluster, id).await;
    }
    assert!(
        proposal.await.is_err(),
        "the absorbed shard can't be unfrozen"
    );
    put_users(&shards.left, shards.left_token, 1105..1700).await;
    drop(shards);
    check_merged(&cluster).await;
    cluster.stop().await;
}

/// A node that fails before it has applied the merge applies it after its restart.
#[tokio::test(flavor = "local", start_paused = true)]
async fn a_node_that_was_down_applies_the_merge_later() {
    let mut cluster = Cluster::start(3, Timing::fast()).await;
    let shards = split_shard(&cluster).await;
    let state = shards.freeze(1101).await;
    let down = (1..=3)
        .find(|id| node(*id) != shards.left.node())
        .expect("a follower");
    cluster.stop_node(node(down)).await;
    shards.absorb(1102, state).await;
    put_users(&shards.left, shards.left_token, 1103..1300).await;
    drop(shards);
    cluster.start_node(node(down)).await;
    for id in 1..=3 {
        remove_absorbed(&cluster, id).await;
    }
    check_merged(&cluster).await;
    cluster.stop().await;
}

/// If a node fails after it has applied the merge, but before it has removed the absorbed replica, it
/// continues when it starts again.
#[tokio::test(flavor = "local", start_paused = true)]
async fn a_restarted_node_continues_to_remove_the_absorbed_replica() {
    let mut cluster = Cluster::start(3, Timing::fast()).await;
    let shards = split_shard(&cluster).await;
    let state = shards.freeze(1101).await;
    shards.absorb(1102, state).await;
    let restarted = (1..=3)
        .find(|id| node(*id) != shards.left.node())
        .expect("a follower");
    assert_eq!(
        cluster.multiraft(node(restarted)).next_absorbed().await,
        CHILD
    );
    drop(shards);
    cluster.stop_node(node(restarted)).await;
    cluster.start_node(node(restarted)).await;
    assert!(
        cluster
            .multiraft(node(restarted))
            .all_groups()
            .iter()
            .all(|group| group.id() != CHILD)
    );
    check_removed(&cluster, restarted).await;
    check_merged(&cluster).await;
    cluster.stop().await;
}

/// A node that was down during the merge receives a snapshot, because the log was purged. It still has a
/// frozen replica of the absorbed shard, which the snapshot replaces.
#[tokio::test(flavor = "local", start_paused = true)]
async fn a_snapshot_of_the_merged_shard_replaces_the_frozen_replica() {
    let timing = Timing {
        log_keep_entries: 10,
        log_backlog_bytes: 0,
        snapshot_range_bytes: 512,
        ..Timing::fast()
    };
    let mut cluster = Cluster::start(3, timing).await;
    let shards = split_shard(&cluster).await;
    let state = shards.freeze(1101).await;
    let down = (1..=3)
        .find(|id| node(*id) != shards.left.node())
        .expect("a follower");
    cluster.stop_node(node(down)).await;
    shards.absorb(1102, state).await;
    put_users(&shards.left, shards.left_token, 1103..1700).await;
    let index = shards.left.applied_index();
    crate::log::purge_steps::purge(&shards.left.env, vec![(shards.left.clone(), index)]).await;
    put_users(&shards.left, shards.left_token, 1700..1800).await;
    drop(shards);
    cluster.start_node(node(down)).await;
    assert!(
        cluster.multiraft(node(down)).group(CHILD).is_some(),
        "the frozen replica is still there"
    );
    for id in 1..=3 {
        remove_absorbed(&cluster, id).await;
    }
    check_merged(&cluster).await;
    cluster.stop().await;
}

/// If a replica has wrong data, so do all replicas that take over its rows.
#[tokio::test(flavor = "local", start_paused = true)]
async fn splits_and_merges_keep_the_mark_of_wrong_data() {
    let cluster = Cluster::start(3, Timing::fast()).await;
    cluster.create_group().await;
    let (left, left_token) = cluster.leader(None).await;
    put_users(&left, left_token, 1..600).await;
    let first = (1..=3)
        .map(node)
        .find(|id| *id != left.node())
        .expect("a follower");
    cluster
        .group(first)
        .replica()
        .set_diverged()
        .expect("marked");
    let shards = split_group(&cluster, left, left_token).await;
    let marked = |groups: &[Arc<Group>]| -> Vec<NodeId> {
        groups
            .iter()
            .filter(|group| group.replica().has_diverged())
            .map(|group| group.node())
            .collect()
    };
    assert_eq!(marked(&shards.rights), [first]);

    let second = (1..=3)
        .map(node)
        .find(|id| *id != shards.left.node() && *id != first)
        .expect("a follower");
    let right = shards
        .rights
        .iter()
        .find(|group| group.node() == second)
        .expect("a replica");
    right.replica().set_diverged().expect("marked");
    let state = shards.freeze(1101).await;
    shards.absorb(1102, state).await;
    for id in 1..=3 {
        remove_absorbed(&cluster, id).await;
    }
    let mut expected = [first, second];
    expected.sort();
    assert_eq!(
        marked(
            &(1..=3)
                .map(|id| cluster.group(node(id)))
                .collect::<Vec<_>>()
        ),
        expected
    );
    drop(shards);
    cluster.stop().await;
}
