//! Tests of shards that are split while nodes are down.

use super::*;
use crate::NewShard;
use kvorum_types::{Outcome, Refusal};

pub(super) const CHILD: ShardId = ShardId(6);
pub(super) const SPLIT_KEY: &str = "\u{1}key0250";

/// Splits the shard at [`SPLIT_KEY`].
pub(super) async fn split(group: &Group, token: LeaderToken, timestamp: u64) {
    let split = Operation::Split {
        at: SPLIT_KEY.into(),
        child: CHILD,
        by_operator: true,
    };
    let outcome = execute(group, token, timestamp, split).await;
    assert!(matches!(outcome, Outcome::Split { .. }), "{outcome:?}");
}

/// Proposes a put of a user key for each timestamp, and waits until all entries are applied.
pub(super) async fn put_users(group: &Group, token: LeaderToken, timestamps: std::ops::Range<u64>) {
    for timestamp in timestamps {
        let key = format!("\u{1}key{:04}", timestamp % 500);
        let outcome = execute(group, token, timestamp, put_operation(&key, 100)).await;
        assert!(
            matches!(
                outcome,
                Outcome::Put { .. } | Outcome::Refused(Refusal::OutOfRange)
            ),
            "{outcome:?}"
        );
    }
}

impl Cluster {
    pub(super) async fn open_child(&self, id: u64) -> Arc<Group> {
        let multiraft = self.multiraft(node(id));
        let new = multiraft.next_new_shard().await;
        assert_eq!(
            new,
            NewShard {
                id: CHILD,
                parent: SHARD
            }
        );
        let group = multiraft.open_new_shard(new).await.expect("starts");
        assert!(!multiraft.has_new_shards());
        group
    }
}

pub(super) async fn leader_among(groups: &[Arc<Group>]) -> (Arc<Group>, LeaderToken) {
    let mut found = None;
    eventually("a leader", async || {
        found = groups
            .iter()
            .find_map(|group| Some((group.clone(), group.leadership().token()?)));
        found.is_some()
    })
    .await;
    found.expect("found")
}

async fn assert_same(groups: &[Arc<Group>]) {
    eventually("the replicas to agree", async || {
        groups
            .iter()
            .all(|group| group.applied_index() == groups[0].applied_index())
    })
    .await;
    for group in groups {
        assert_eq!(group.state(), groups[0].state());
        let sum = |group: &Group| {
            let replica = group.replica();
            let rows = shard::checksum_rows(&*replica.view().expect("a view"), &group.state());
            rows.expect("a checksum").hash
        };
        assert_eq!(sum(group), sum(&groups[0]), "node {} differs", group.node());
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn all_replicas_of_a_shard_split_and_the_new_shard_elects_a_leader() {
    let cluster = Cluster::start(3, Timing::fast()).await;
    cluster.create_group().await;
    let (leader, token) = cluster.leader(None).await;
    put_users(&leader, token, 1..600).await;
    split(&leader, token, 600).await;
    let (a, b, c) = tokio::join!(
        cluster.open_child(1),
        cluster.open_child(2),
        cluster.open_child(3)
    );
    let children = [a, b, c];
    let (child, child_token) = leader_among(&children).await;
    assert_eq!(child.state().descriptor.range.start, SPLIT_KEY);
    assert_eq!(
        leader.state().descriptor.range.end.as_deref(),
        Some(SPLIT_KEY.as_bytes())
    );
    put_users(&child, child_token, 601..1101).await;
    put_users(&leader, token, 601..1101).await;
    assert_same(&children).await;
    drop((leader, child));
    cluster.converge().await;
    drop(children);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_new_shard_starts_only_after_the_smaller_range_is_published() {
    let cluster = Cluster::start(1, Timing::fast()).await;
    cluster.create_group().await;
    let (parent, token) = cluster.leader(None).await;
    put_users(&parent, token, 1..10).await;
    let env = Arc::clone(&parent.env);
    let (progress, mut steps) = tokio::sync::mpsc::unbounded_channel();
    // While the list of new shards is borrowed, the split stalls between its write and its publication.
    let stall = task::spawn_blocking(move || {
        let _borrowed = env.rows.new_shards.borrow();
        progress.send("borrowed").expect("sends");
        while !progress.is_closed()
            && !crate::list_groups(&*env.engine)
                .expect("lists")
                .contains(&CHILD)
        {
            std::thread::sleep(Duration::from_millis(1));
        }
        progress.send("written").expect("sends");
        std::thread::sleep(Duration::from_millis(300));
    });
    assert_eq!(steps.recv().await, Some("borrowed"));
    let start_child = async {
        assert_eq!(steps.recv().await, Some("written"));
        let range = KeyRange::new(SPLIT_KEY, None);
        cluster
            .multiraft(node(1))
            .create_empty_replica(CHILD, range)
            .await
            .expect("starts the existing replica");
        assert_eq!(
            parent.state().descriptor.range.end.as_deref(),
            Some(SPLIT_KEY.as_bytes())
        );
    };
    tokio::join!(split(&parent, token, 10), start_child);
    stall.await.expect("ends");
    drop(parent);
    cluster.stop().await;
}

/// One node was down during a split, and another one fails before the first one has received the new shard.
/// The new shard needs the vote of the empty replica to elect a leader.
#[tokio::test(flavor = "local", start_paused = true)]
async fn the_first_replica_on_a_node_votes_before_it_has_data() {
    let timing = Timing {
        log_keep_entries: 10,
        log_backlog_bytes: 0,
        snapshot_range_bytes: 512,
        ..Timing::fast()
    };
    let mut cluster = Cluster::start(3, timing).await;
    cluster.create_group().await;
    let (leader, token) = cluster.leader(None).await;
    put_users(&leader, token, 1..100).await;
    let down = (1..=3)
        .find(|id| node(*id) != leader.node())
        .expect("a follower");
    cluster.stop_node(node(down)).await;
    split(&leader, token, 100).await;
    let running: Vec<u64> = (1..=3).filter(|id| *id != down).collect();
    let children = vec![
        cluster.open_child(running[0]).await,
        cluster.open_child(running[1]).await,
    ];
    let (child, child_token) = leader_among(&children).await;
    put_users(&child, child_token, 101..400).await;
    put_users(&leader, token, 101..400).await;
    let range = child.state().descriptor.range.clone();
    let lost = child.node();
    drop((leader, child, children));
    cluster.start_node(node(down)).await;
    eventually(
        "the old shard without the keys of the new one",
        async || {
            cluster
                .multiraft(node(down))
                .create_empty_replica(CHILD, range.clone())
                .await
                .is_ok()
        },
    )
    .await;
    cluster.stop_node(lost).await;
    let left = running
        .into_iter()
        .map(node)
        .find(|id| *id != lost)
        .expect("another node");
    let child = cluster.multiraft(left).group(CHILD).expect("has data");
    let (child, child_token) = leader_among(&[child]).await;
    put_users(&child, child_token, 401..500).await;
    drop(child);
    cluster.stop().await;
}

/// A node that was down during the split receives a snapshot of the shard that was split, because the log was
/// purged. So it never applies the split, and needs a new replica of the new shard.
#[tokio::test(flavor = "local", start_paused = true)]
async fn a_node_that_was_down_during_a_split_receives_both_shards() {
    let timing = Timing {
        log_keep_entries: 10,
        log_backlog_bytes: 0,
        snapshot_range_bytes: 512,
        ..Timing::fast()
    };
    let mut cluster = Cluster::start(3, timing).await;
    cluster.create_group().await;
    let (leader, token) = cluster.leader(None).await;
    put_users(&leader, token, 1..600).await;
    let down = (1..=3)
        .find(|id| node(*id) != leader.node())
        .expect("a follower");
    cluster.stop_node(node(down)).await;
    split(&leader, token, 600).await;
    let running: Vec<u64> = (1..=3).filter(|id| *id != down).collect();
    let mut children = vec![
        cluster.open_child(running[0]).await,
        cluster.open_child(running[1]).await,
    ];
    let (child, child_token) = leader_among(&children).await;
    put_users(&child, child_token, 601..1101).await;
    put_users(&leader, token, 601..1101).await;
    cluster.start_node(node(down)).await;
    let range = child.state().descriptor.range.clone();
    let multiraft = cluster.multiraft(node(down)).clone();
    // This fails while the old replica still has the keys of the new shard.
    eventually("an empty replica", async || {
        multiraft
            .create_empty_replica(CHILD, range.clone())
            .await
            .is_ok()
    })
    .await;
    eventually("the data of the new shard", async || {
        multiraft.group(CHILD).is_some()
    })
    .await;
    children.push(multiraft.group(CHILD).expect("has data"));
    assert_same(&children).await;
    drop((leader, child, multiraft));
    cluster.converge().await;
    drop(children);
    cluster.stop().await;
}
