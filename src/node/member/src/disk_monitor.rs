//! Measures this node's disk, and keeps its reserve file at the right size. A node with a full disk tells all other nodes,
//! so that a write is [refused](DiskSpace::admit) before any shard has stored a part of it.
//!
//! The *reserve* is a file that only occupies space, so that the node can release it when the disk is full. *Spare* space
//! is what the node can use, including the reserve. The rules are in `kvorum_health::disk_space`:
//!
//! ```text
//! full        the spare space has fallen below `DiskUsage::limit_bytes`, and has not recovered yet
//! exhausted   it is below half of that limit, so the node leaves writes to the other replicas where possible
//! ```
//!
//! A *report* is the call with which a node tells another one whether its disk is full.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use tokio::time::{Duration, Instant};

use crate::config::NodeConfig;
use crate::disk_space::{self, DiskSpace, FullDisk};
use crate::node_context::NodeContext;
use kvorum_health::disk_space::{DiskLevel, DiskUsage};
use kvorum_multiraft::{DiskPressure, MultiRaft};
use kvorum_platform::{AlignedTimer, task};
use kvorum_replica::peer_call::{CallKind, PeerCall};
use kvorum_rows::engine::EngineActivity;
use kvorum_types::{NodeId, Result};

/// Reports whether the disk of a node is full. The request has the id of the sending node, and `None` if its disk is
/// not full.
pub const CALL: PeerCall<(NodeId, Option<FullDisk>), ()> = PeerCall::new(CallKind::DiskState);

kvorum_replica::peer_calls!(CALL);

const INTERVAL: Duration = Duration::from_secs(1);
/// The interval while the disk is within [`NEAR_BYTES`] of being full.
const NEAR_INTERVAL: Duration = Duration::from_millis(25);
const NEAR_BYTES: u64 = 1 << 30;
const RESERVE_RETRY: Duration = Duration::from_secs(30);

/// Handles [`CALL`].
pub async fn answer(space: Arc<DiskSpace>, (node, disk): (NodeId, Option<FullDisk>)) -> Result<()> {
    space.record(node, disk);
    Ok(())
}

pub struct DiskMonitor {
    context: Weak<NodeContext>,
    space: Arc<DiskSpace>,
    data_dir: PathBuf,
    min_free_bytes: Option<u64>,
    failed_resize: Option<FailedResize>,
    /// What the other nodes were last told. `None` means that the disk is not full.
    reported: Option<FullDisk>,
    reported_at: Instant,
}

/// A size to which the reserve could not be set.
struct FailedResize {
    size_bytes: u64,
    retry_at: Instant,
}

struct Measurement {
    /// `None` if the file system doesn't report its size.
    usage: Option<DiskUsage>,
    /// The size of the store and the Raft log.
    data_bytes: u64,
}

impl DiskMonitor {
    /// Takes the first measurement, so that a node that starts on a full disk accepts no write.
    pub async fn start(
        context: &Arc<NodeContext>,
        space: Arc<DiskSpace>,
        config: &NodeConfig,
    ) -> Self {
        let mut monitor = Self {
            context: Arc::downgrade(context),
            space,
            data_dir: config.data_dir.clone(),
            min_free_bytes: config.min_free_disk_bytes,
            failed_resize: None,
            reported: None,
            reported_at: Instant::now(),
        };
        monitor.check(context).await;
        monitor
    }

    /// Repeats the measurement until the node stops.
    pub async fn run(mut self) {
        let mut timer = AlignedTimer::new(NEAR_INTERVAL);
        loop {
            timer.tick().await;
            let Some(context) = self.context.upgrade() else {
                return;
            };
            self.check(&context).await;

            let usage = self.space.own().usage;
            let is_nearly_full = usage.is_some_and(|usage| {
                usage.spare_bytes().saturating_sub(NEAR_BYTES) < usage.limit_bytes()
            });
            timer.set_period(if is_nearly_full {
                NEAR_INTERVAL
            } else {
                INTERVAL
            });
        }
    }

    /// Measures the disk once, publishes the result, and resizes the reserve.
    async fn check(&mut self, context: &NodeContext) {
        let data_dir = self.data_dir.clone();
        let min_free_bytes = self.min_free_bytes;
        let multiraft = context.multiraft().clone();
        let measured = task::spawn_blocking(move || measure(&multiraft, &data_dir, min_free_bytes));
        // An error means that the node is stopping.
        let Ok(Measurement { usage, data_bytes }) = measured.await else {
            return;
        };

        let old_level = self.space.own().level;
        self.space.own.send_modify(|own| own.update(usage));
        let level = self.space.own().level;

        // Tell this node's Raft groups and the other nodes.
        let pressure = if level != DiskLevel::Full {
            DiskPressure::Normal
        } else if usage.is_some_and(|usage| usage.is_exhausted()) {
            DiskPressure::Exhausted
        } else {
            DiskPressure::Full
        };
        context.multiraft().set_disk_pressure(pressure);
        let kept_bytes = self.space.own().kept_bytes();
        context.multiraft().set_kept_disk_space(kept_bytes);
        self.report(context);

        let Some(usage) = usage else { return };
        if level != old_level {
            match disk_space::problem(usage, level) {
                Some(problem) => tracing::warn!("{}: {}", problem.message, problem.fix),
                None => tracing::info!("the disk has enough free space again"),
            }
        }

        let wanted_bytes = usage.wanted_reserve_bytes(level, data_bytes);
        if wanted_bytes != usage.reserve_bytes {
            self.resize_reserve(wanted_bytes).await;
        }
    }

    /// Sets the size of the reserve, unless the same size has just failed.
    async fn resize_reserve(&mut self, size_bytes: u64) {
        if let Some(failed) = &self.failed_resize
            && failed.size_bytes == size_bytes
            && Instant::now() < failed.retry_at
        {
            return;
        }

        let data_dir = self.data_dir.clone();
        let resized =
            task::spawn_blocking(move || disk_space::resize_reserve(&data_dir, size_bytes));
        if let Ok(Err(error)) = resized.await {
            let retry_at = Instant::now() + RESERVE_RETRY;
            self.failed_resize = Some(FailedResize {
                size_bytes,
                retry_at,
            });
            tracing::warn!(%error, "can't resize the reserve; the node may not start if another program fills the disk");
        }
    }

    /// Whether the other nodes must be told about `disk`, which is `None` if the disk is not full.
    fn is_report_due(&self, disk: Option<FullDisk>) -> bool {
        match (self.reported, disk) {
            // The disk still has space.
            (None, None) => false,
            // The disk has just become full, or has space again.
            (None, Some(_)) | (Some(_), None) => true,
            // The disk is still full. The other nodes ignore a report once it is old, so it must be repeated.
            (Some(old), Some(new)) => {
                let has_changed = new.pauses_deletions != old.pauses_deletions;
                has_changed || self.reported_at.elapsed() >= INTERVAL / 2
            }
        }
    }

    /// Records on this node whether its disk is full, and tells the other nodes if a report is due.
    fn report(&mut self, context: &NodeContext) {
        let own = context.record.id;
        let disk = self.space.own().if_full();
        self.space.record(own, disk);

        if !self.is_report_due(disk) {
            return;
        }

        self.reported = disk;
        self.reported_at = Instant::now();
        for peer in context.multiraft().peers().all() {
            let multiraft = context.multiraft().clone();
            task::spawn(async move {
                if let Err(error) = CALL.send(&multiraft, peer.id, &(own, disk), INTERVAL).await {
                    tracing::debug!(node = %peer.id, %error, "can't report the state of the disk");
                }
            });
        }
    }
}

/// Measures the disk, and tells the Raft groups how much of it they may fill. Blocks.
fn measure(multiraft: &MultiRaft, data_dir: &Path, min_free_bytes: Option<u64>) -> Measurement {
    // Raft entries will need more space when they are applied. Count them before measuring the disk: an entry that is
    // applied in between then counts twice instead of not at all.
    let unapplied_bytes = multiraft.unapplied_bytes();
    let log_bytes = multiraft.log_bytes();
    let usage = disk_space::measure(data_dir, min_free_bytes).map(|usage| DiskUsage {
        unapplied_bytes,
        log_bytes,
        missing_bytes: multiraft.missing_disk_bytes(),
        ..usage
    });

    // Give the Raft groups their limits. The *budget* (`usable_bytes`) is the space that entries and snapshots
    // may use. The *margin* is the part of the budget that a follower must leave free when it catches up.
    // The *floor* is the part that deletions must leave free on an exhausted disk. Margin and floor exist for
    // compactions, which need space for their new files before they can delete the old ones. The margin shrinks with the
    // budget, because a log can't skip an entry. A snapshot can wait, so it leaves the space for a whole compaction.
    let usable_bytes = usage.map(DiskUsage::usable_bytes);
    let margin_bytes = usage.map_or(0, DiskUsage::margin_bytes);
    let floor_bytes = usage.map_or(0, DiskUsage::floor_bytes);
    multiraft.set_disk_floor(floor_bytes);
    multiraft.set_snapshot_disk_margin(usage.map_or(0, DiskUsage::compaction_bytes));
    multiraft.set_disk_budget(usable_bytes, margin_bytes);

    if let Some(activity) = multiraft.store_activity() {
        publish_metrics(&activity);
    }
    Measurement {
        usage,
        data_bytes: multiraft.store_bytes() + log_bytes,
    }
}

#[allow(
    clippy::cast_precision_loss,
    reason = "a gauge is a float; sizes stay far below 2^53"
)]
fn publish_metrics(activity: &EngineActivity) {
    let running = activity
        .running_compactions
        .map_or(f64::NAN, |count| count as f64);
    metrics::gauge!("kvorum_compactions_running").set(running);
    metrics::gauge!("kvorum_compaction_pending_bytes")
        .set(activity.pending_compaction_bytes as f64);
    metrics::gauge!("kvorum_level_zero_files").set(activity.level_zero_files as f64);
    metrics::gauge!("kvorum_block_cache_bytes").set(activity.block_cache_bytes as f64);
    metrics::counter!("kvorum_write_stall_milliseconds_total").absolute(activity.write_stall_ms);
}
