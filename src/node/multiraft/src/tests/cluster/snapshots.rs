//! Tests of interrupted snapshots. Node 1 is the only voter, and copies its replica to node 2. Each test runs on a
//! single thread, so that it has its own metrics and injected bugs.

use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

use super::*;
use crate::net::incoming_copy::check_staged;
use crate::tests::rows;
use crate::{CopyPhase, CopyProgress};
use kvorum_disk_policy::budget::BudgetLimits;
use kvorum_types::bugs::{self, Bug};

/// Records `kvorum_snapshot_sent_bytes_total`.
#[derive(Default)]
pub(super) struct SentBytes(pub Arc<AtomicU64>);

impl Recorder for SentBytes {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        match key.name() {
            "kvorum_snapshot_sent_bytes_total" => Counter::from_arc(self.0.clone()),
            _ => Counter::noop(),
        }
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

impl SentBytes {
    fn assert_at_most_a_tenth_more_than(&self, size_bytes: u64) {
        let sent_bytes = self.0.load(Ordering::Relaxed);
        assert!(
            (size_bytes..=size_bytes * 11 / 10).contains(&sent_bytes),
            "{sent_bytes} for {size_bytes} bytes"
        );
    }
}

fn timing() -> Timing {
    Timing {
        snapshot_range_bytes: 1024,
        snapshot_bytes_per_s: 256 * 1024,
        log_keep_entries: 20,
        log_backlog_bytes: 0,
        log_check_interval: Duration::from_millis(20),
        ..Timing::fast()
    }
}

impl Cluster {
    /// Returns when node 2 has half of the replica, and refuses all calls. Also returns the size of the replica.
    async fn with_half_a_copy(timing: Timing) -> (Self, u64) {
        let cluster = Self::start(2, timing).await;
        cluster.create_group_on(&[1]).await;
        cluster.write_keys(1..501).await;
        cluster
            .multiraft(node(2))
            .create_empty_replica(SHARD, KeyRange::all())
            .await
            .expect("creates");
        let leader = cluster.group(node(1));
        leader.add_learner(node(2)).await.expect("added");
        let is_halfway = |copy: &CopyProgress| {
            copy.remaining_ms.is_some() && 2 * copy.copied_bytes >= copy.total_bytes
        };
        eventually("half of the copy", async || {
            leader.copies().iter().any(is_halfway)
        })
        .await;
        cluster.multiraft(node(2)).faults().block(node(1));
        let size_bytes = leader.copies()[0].total_bytes;
        (cluster, size_bytes)
    }

    async fn write_keys(&self, timestamps: std::ops::Range<u64>) {
        let (leader, token) = self.leader_of(&[1]).await;
        propose_all(&leader, token, timestamps).await;
    }

    async fn finish_copy(self) {
        let (leader, _) = self.leader_of(&[1]).await;
        let receiver = self.multiraft(node(2));
        receiver.faults().heal();
        eventually("the learner to catch up", async || {
            receiver
                .group(SHARD)
                .is_some_and(|group| group.applied_index() >= leader.applied_index())
        })
        .await;
        let [sent, received] =
            [1, 2].map(|id| rows(&*self.disks[&node(id)].0, &descriptor(Vec::new())));
        assert!(sent == received, "the replicas differ");
        self.stop().await;
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_copy_continues_after_a_broken_connection_and_a_restart_although_all_keys_are_overwritten()
 {
    let sent = SentBytes::default();
    let _recording = metrics::set_default_local_recorder(&sent);
    let (mut cluster, size_bytes) = Cluster::with_half_a_copy(timing()).await;
    let leader = cluster.group(node(1));
    eventually("the interruption", async || {
        leader.copies()[0].phase == CopyPhase::Interrupted
    })
    .await;
    cluster.write_keys(501..1001).await;
    cluster.multiraft(node(2)).faults().heal();
    eventually("the copy to continue", async || {
        leader.copies()[0].phase == CopyPhase::Sending
    })
    .await;
    cluster.stop_node(node(2)).await;
    cluster.start_node(node(2)).await;
    cluster.finish_copy().await;
    sent.assert_at_most_a_tenth_more_than(size_bytes);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_restarted_sender_repeats_only_the_ranges_that_have_changed() {
    restart_the_sender().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
#[should_panic(expected = "the replicas differ")]
async fn keeping_a_changed_range_is_detected() {
    bugs::set(Some(Bug::StaleSnapshotRangeKept));
    restart_the_sender().await;
}

async fn restart_the_sender() {
    let sent = SentBytes::default();
    let _recording = metrics::set_default_local_recorder(&sent);
    let (mut cluster, size_bytes) = Cluster::with_half_a_copy(timing()).await;
    cluster.write_keys(501..502).await;
    cluster.stop_node(node(1)).await;
    cluster.start_node(node(1)).await;
    cluster.finish_copy().await;
    sent.assert_at_most_a_tenth_more_than(size_bytes);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_log_for_an_interrupted_copy_is_limited() {
    let timing = Timing {
        snapshot_log_bytes: 0,
        snapshot_stall: Duration::from_secs(300),
        ..timing()
    };
    let (cluster, _) = Cluster::with_half_a_copy(timing).await;
    let leader = cluster.group(node(1));
    cluster.write_keys(501..1501).await;
    eventually("the copy to be given up", async || {
        leader.copies().iter().all(|copy| copy.copied_bytes == 0)
            && leader.status().first_log_index > 600
    })
    .await;
    cluster.finish_copy().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_ranges_of_a_removed_replica_are_discarded() {
    let (cluster, _) = Cluster::with_half_a_copy(timing()).await;
    let receiver = cluster.multiraft(node(2));
    let has_ranges = async || {
        check_staged(&receiver.registry).await.expect("checks");
        !receiver.env.engine.staged().expect("lists").is_empty()
    };
    tokio::time::advance(Duration::from_secs(3600)).await;
    assert!(
        has_ranges().await,
        "a replica without data keeps its ranges"
    );
    receiver.remove_leftover(SHARD).await.expect("removes");
    eventually("the ranges to be discarded", async || !has_ranges().await).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_replica_asks_for_its_removal_while_a_snapshot_fits_only_in_its_place() {
    let (mut cluster, size_bytes) = Cluster::with_half_a_copy(timing()).await;
    let leader = cluster.group(node(1));
    cluster.multiraft(node(2)).faults().heal();
    eventually("the first copy", async || leader.lag_of(node(2)) == Some(0)).await;
    cluster.multiraft(node(2)).faults().block(node(1));
    // After a restart, the leader no longer keeps the log for the learner.
    cluster.stop_node(node(1)).await;
    cluster.start_node(node(1)).await;
    // All ranges differ.
    for timestamp in (501..1001).step_by(10) {
        cluster.write_keys(timestamp..timestamp + 1).await;
    }
    eventually("a purge", async || {
        cluster.group(node(1)).status().first_log_index > 520
    })
    .await;
    let receiver = cluster.multiraft(node(2));
    let replica = cluster.group(node(2));
    receiver.set_disk_budget(BudgetLimits::without_margins(Some(size_bytes * 3 / 4)));
    receiver.faults().heal();
    eventually("the refusal", async || replica.is_crowded()).await;
    receiver.set_disk_budget(BudgetLimits::default());
    cluster.finish_copy().await;
    assert!(!replica.is_crowded());
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_log_for_a_copy_is_released_on_a_full_disk_unless_it_is_small() {
    let (cluster, _) = Cluster::with_half_a_copy(Timing {
        snapshot_stall: Duration::from_secs(300),
        ..timing()
    })
    .await;
    let sender = cluster.multiraft(node(1));
    let leader = cluster.group(node(1));
    cluster.write_keys(501..701).await;
    let is_purged = async |max_bytes: u64| {
        sender.release_log_of_copies(max_bytes);
        sender
            .shrink_log(sender.groups(), u64::MAX)
            .await
            .expect("shrinks");
        leader
            .core()
            .log
            .bounds()
            .is_none_or(|(first, _)| first > 600)
    };
    assert!(!is_purged(1 << 20).await);
    eventually("a purge", async || is_purged(1024).await).await;
    cluster.finish_copy().await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_snapshot_that_has_run_out_of_space_waits_for_enough_of_it() {
    let (cluster, size_bytes) = Cluster::with_half_a_copy(timing()).await;
    let sender = cluster.multiraft(node(1));
    let receiver = cluster.multiraft(node(2));
    receiver.set_disk_budget(BudgetLimits::without_margins(Some(0)));
    receiver.faults().heal();
    eventually("the ranges to be discarded", async || {
        receiver.env.engine.staged().expect("lists").is_empty()
    })
    .await;
    receiver.set_disk_budget(BudgetLimits::without_margins(Some(size_bytes / 2)));
    let failures = || sender.env.snapshot_sender.failures(SHARD, node(2));
    let before = failures();
    eventually("another attempt", async || failures() >= before + 2).await;
    assert_eq!(
        receiver.env.disk_budget.excess_bytes(size_bytes / 2),
        0,
        "the attempt has used space"
    );
    receiver.set_disk_budget(BudgetLimits::default());
    cluster.finish_copy().await;
}
