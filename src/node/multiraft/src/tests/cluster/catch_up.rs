//! A follower that returns receives the log that it has missed, or else the rows that differ.

use std::sync::atomic::Ordering;

use super::snapshots::SentBytes;
use super::*;
use crate::tests::rows;
use kvorum_disk_policy::DiskPressure;
use kvorum_disk_policy::budget::BudgetLimits;
use kvorum_rows::engine::{Durability, Family, KeyValue, WriteBatch};
use kvorum_rows::mvcc::{self, GcWatermarks};

const KEYS: u64 = 600;
const ABSENT: NodeId = NodeId(3);
const INLINE_BYTES: usize = 1000;
const SEPARATE_BYTES: usize = 3000;

fn timing() -> Timing {
    Timing {
        snapshot_range_bytes: 1024,
        log_keep_entries: 20,
        log_keep_age: Duration::from_secs(1),
        ..Timing::fast()
    }
}

fn key(number: u64) -> String {
    format!("key{number:04}")
}

fn puts(numbers: impl Iterator<Item = u64>, value_bytes: usize) -> Vec<Operation> {
    numbers
        .map(|number| put_operation(&key(number), value_bytes))
        .collect()
}

fn deletions(numbers: impl Iterator<Item = u64>) -> Vec<Operation> {
    numbers
        .map(|number| Operation::Delete {
            key: key(number).into(),
        })
        .collect()
}

impl Cluster {
    async fn with_keys(timing: Timing, value_bytes: usize) -> Self {
        let cluster = Self::start(3, timing).await;
        cluster.create_group().await;
        cluster.execute_all(puts(0..KEYS, value_bytes)).await;
        cluster
    }

    async fn execute_all(&self, operations: Vec<Operation>) {
        let (leader, token) = self.leader(None).await;
        for operation in operations {
            execute(&leader, token, leader.state().closed.0 + 1, operation).await;
        }
    }

    async fn stop_follower(&mut self) {
        self.converge().await;
        tokio::time::sleep(Duration::from_secs(8)).await;
        self.stop_node(ABSENT).await;
    }

    /// Waits until all entries are older than `log_keep_age`.
    async fn let_logs_age(&self) {
        tokio::time::sleep(3 * self.timing.log_keep_age).await;
    }

    async fn purge_logs(&self) {
        for multiraft in [1, 2].map(|id| self.multiraft(node(id))) {
            multiraft
                .shrink_log(multiraft.groups(), u64::MAX)
                .await
                .expect("shrinks");
        }
    }

    async fn expire_old_versions(&self) {
        let now = self.leader(None).await.0.state().closed;
        self.execute_all(vec![Operation::AdvanceSafePoint {
            safe_point: now,
            truncated: now,
            is_urgent: true,
        }])
        .await;
        self.converge().await;
    }

    /// Returns the remaining rows.
    fn collect_garbage(&self, id: NodeId) -> Vec<(Family, Vec<KeyValue>)> {
        let engine = &self.disks[&id].0;
        let watermarks = GcWatermarks::new(shard::may_drop);
        watermarks.publish(SHARD, self.group(id).state().retention());
        engine.gc().set_policy(watermarks);
        if let Some(may_drop) = engine.gc().filter_for(Family::History) {
            let (batch, _) =
                mvcc::delete_values(&*engine.view(), &KeyRange::all(), &may_drop).expect("reads");
            engine.write(batch, Durability::Buffered).expect("writes");
        }
        engine.compact_all().expect("compacts");
        rows(&**engine, &descriptor(Vec::new()))
    }

    /// Returns the percentage of the shard that is copied. Without `has_space`, only half of the shard fits.
    async fn return_follower(mut self, has_space: bool) -> u64 {
        let sent = SentBytes::default();
        let _recording = metrics::set_default_local_recorder(&sent);
        let shard_bytes = mvcc::approximate_bytes(&*self.disks[&node(1)].0, &KeyRange::all());
        self.let_logs_age().await;
        self.start_node(ABSENT).await;
        if !has_space {
            self.multiraft(ABSENT)
                .set_disk_budget(BudgetLimits::without_margins(Some(shard_bytes / 2)));
        }
        self.converge().await;
        assert!(
            self.collect_garbage(node(1)) == self.collect_garbage(ABSENT),
            "the replicas differ"
        );
        eventually("the logs to be released", async || {
            self.nodes
                .keys()
                .all(|id| !self.group(*id).keeps_log_for_others())
        })
        .await;
        self.stop().await;
        (100 * sent.0.load(Ordering::Relaxed)).div_ceil(shard_bytes)
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_log_is_kept_beyond_all_usual_limits_and_through_a_restart_of_the_leader() {
    let sent = SentBytes::default();
    let _recording = metrics::set_default_local_recorder(&sent);
    let mut cluster = Cluster::with_keys(
        Timing {
            log_keep_bytes: 4000,
            ..timing()
        },
        INLINE_BYTES,
    )
    .await;
    cluster.stop_follower().await;
    let first_missed = cluster.group(node(1)).applied_index() + 1;
    cluster.execute_all(puts(KEYS..KEYS + 100, 10)).await;
    cluster.let_logs_age().await;
    cluster.stop_node(node(1)).await;
    cluster.start_node(node(1)).await;
    cluster.execute_all(puts(KEYS..KEYS + 100, 10)).await;
    cluster.let_logs_age().await;
    assert!(cluster.group(node(1)).status().first_log_index <= first_missed);
    // Node 2 was a follower when node 3 stopped.
    let (leader, _) = cluster.leader(None).await;
    leader
        .transfer_leader(node(2), Duration::from_secs(5))
        .await
        .expect("transferred");
    cluster.start_node(ABSENT).await;
    cluster.converge().await;
    assert_eq!(sent.0.load(Ordering::Relaxed), 0);
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_log_is_given_up_if_it_exceeds_the_shard_the_memory_or_its_share_of_the_disk() {
    for (timing, free_bytes) in [
        (
            Timing {
                log_keep_bytes: 4000,
                ..timing()
            },
            None,
        ),
        (
            Timing {
                log_index_bytes: 10_000,
                ..timing()
            },
            None,
        ),
        (timing(), Some(100_000)),
    ] {
        let mut cluster = Cluster::with_keys(timing, 10).await;
        cluster.stop_follower().await;
        cluster.nodes.values().for_each(|node| {
            node.multiraft
                .set_disk_budget(BudgetLimits::without_margins(free_bytes))
        });
        cluster
            .execute_all(puts(std::iter::repeat_n(0, 100), INLINE_BYTES))
            .await;
        cluster.let_logs_age().await;
        assert_eq!([1, 2].map(|id| cluster.group(node(id)).log_bytes()), [0, 0]);
        assert!(cluster.return_follower(true).await > 0);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn without_the_log_changes_of_a_hundredth_of_the_keys_cost_at_most_a_tenth_and_little_space()
{
    for value_bytes in [INLINE_BYTES, SEPARATE_BYTES] {
        let adjacent = 300..300 + KEYS / 100;
        let scattered = (0..KEYS).step_by(100);
        for changes in [
            puts(adjacent.clone(), value_bytes),
            puts(scattered.clone(), value_bytes),
            scattered
                .clone()
                .map(|number| put_operation(&(key(number) + "+"), value_bytes))
                .collect(),
            deletions(adjacent),
            deletions(scattered),
        ] {
            let mut cluster = Cluster::with_keys(
                Timing {
                    log_backlog_bytes: 0,
                    ..timing()
                },
                value_bytes,
            )
            .await;
            cluster.stop_follower().await;
            cluster.execute_all(changes).await;
            let percent = cluster.return_follower(false).await;
            assert!(
                (1..=10).contains(&percent),
                "{percent} % with values of {value_bytes} bytes"
            );
        }
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn garbage_collection_neither_brings_deleted_keys_back_nor_causes_a_whole_copy() {
    for value_bytes in [INLINE_BYTES, SEPARATE_BYTES] {
        let mut cluster = Cluster::with_keys(
            Timing {
                log_backlog_bytes: 0,
                ..timing()
            },
            value_bytes,
        )
        .await;
        cluster.execute_all(deletions((0..KEYS).step_by(3))).await;
        cluster.stop_follower().await;
        cluster
            .execute_all(deletions((100..300).chain([KEYS - 1])))
            .await;
        cluster.expire_old_versions().await;
        cluster.collect_garbage(node(1));
        cluster.collect_garbage(node(2));
        let percent = cluster.return_follower(true).await;
        assert!(
            percent <= 10,
            "{percent} % with values of {value_bytes} bytes"
        );
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn garbage_collection_of_the_receiver_during_the_copy_loses_and_leaks_nothing() {
    let mut cluster = Cluster::with_keys(
        Timing {
            log_backlog_bytes: 0,
            ..timing()
        },
        SEPARATE_BYTES,
    )
    .await;
    cluster.execute_all(deletions((0..KEYS).step_by(2))).await;
    cluster.expire_old_versions().await;
    cluster.stop_follower().await;
    let engine = Arc::clone(&cluster.disks[&ABSENT].0);
    let values = rows(&*engine, &descriptor(Vec::new()))
        .into_iter()
        .find(|(family, _)| *family == Family::Value);
    let expired: Vec<KeyValue> = values.expect("a family").1.into_iter().step_by(2).collect();
    // The follower misses the entry of a new leader.
    cluster.stop_node(node(1)).await;
    cluster.start_node(node(1)).await;
    cluster.leader(None).await;
    let collector = task::spawn(async move {
        while engine.staged().expect("lists").is_empty() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        for step in 0..expired.len() {
            let mut batch = WriteBatch::new();
            batch.delete(Family::Value, expired[step * 7 % expired.len()].0.clone());
            engine.write(batch, Durability::Buffered).expect("writes");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    assert!(cluster.return_follower(true).await > 0);
    collector.await.expect("no panic");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_new_sender_notices_each_kind_of_change_in_the_compared_ranges() {
    for value_bytes in [INLINE_BYTES, SEPARATE_BYTES] {
        for is_log_purged in [false, true] {
            let timing = Timing {
                snapshot_bytes_per_s: 16 * 1024,
                ..timing()
            };
            let mut cluster = Cluster::with_keys(timing, value_bytes).await;
            cluster.stop_follower().await;
            cluster.execute_all(puts(0..1, value_bytes)).await;
            cluster.purge_logs().await;
            cluster.start_node(ABSENT).await;
            let (leader, _) = cluster.leader(None).await;
            eventually("half of the comparison", async || {
                let copies = leader.copies();
                copies
                    .iter()
                    .any(|copy| copy.copied_bytes > copy.total_bytes / 2)
            })
            .await;

            cluster.multiraft(ABSENT).faults().block(node(1));
            cluster.multiraft(ABSENT).faults().block(node(2));
            cluster
                .execute_all(puts([1, 50].into_iter(), value_bytes + 1))
                .await;
            cluster.execute_all(deletions(100..101)).await;
            cluster
                .execute_all(vec![put_operation(&(key(150) + "+"), value_bytes)])
                .await;
            let sender = leader.node();
            drop(leader);
            cluster.stop_node(sender).await;
            cluster.start_node(sender).await;
            cluster.leader(None).await;
            if is_log_purged {
                cluster.purge_logs().await;
            }

            cluster.multiraft(ABSENT).faults().heal();
            cluster.converge().await;
            assert!(
                cluster.collect_garbage(node(1)) == cluster.collect_garbage(ABSENT),
                "the replicas differ"
            );
            cluster.stop().await;
        }
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_follower_that_has_no_space_for_an_entry_gets_a_snapshot_once_this_entry_is_purged() {
    let sent = SentBytes::default();
    let _recording = metrics::set_default_local_recorder(&sent);
    let cluster = Cluster::start(3, Timing::fast()).await;
    cluster.create_group().await;
    cluster.execute_all(puts(0..1, 10)).await;
    cluster.converge().await;
    let (leader, _) = cluster.leader(None).await;
    let follower = if leader.node() == ABSENT {
        node(2)
    } else {
        ABSENT
    };
    let position = leader.applied_index();

    let receiver = cluster.multiraft(follower);
    receiver.set_disk_pressure(DiskPressure::Exhausted);
    receiver.set_disk_budget(BudgetLimits::without_margins(Some(0)));
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.execute_all(puts(1..3, 10)).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(leader.position_in_log(follower), Some(position));

    let sender = cluster.multiraft(leader.node());
    sender.purge_log(leader.clone(), position + 1).await;
    eventually("the purge", async || {
        leader.position_in_log(follower).is_none()
    })
    .await;
    receiver.set_disk_pressure(DiskPressure::Normal);
    receiver.set_disk_budget(BudgetLimits::default());
    cluster.converge().await;
    assert!(sent.0.load(Ordering::Relaxed) > 0);
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_recent_entries_of_a_node_are_limited_although_no_log_exceeds_its_own_limit() {
    let timing = Timing {
        log_keep_total_entries: 90,
        ..Timing::fast()
    };
    let cluster = Cluster::start(3, timing).await;
    cluster.create_group().await;
    cluster.execute_all(puts(0..300, 10)).await;
    cluster.converge().await;
    tokio::time::sleep(3 * cluster.timing.log_check_interval).await;
    for id in 1..=3 {
        let entries = cluster.group(node(id)).env.writer.segments.entry_count();
        assert!((25..=90).contains(&entries), "node {id} has {entries}");
    }
}
