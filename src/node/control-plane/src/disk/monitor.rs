//! Measures this node's disk, and keeps its reserve file at the right size. A node with a full disk tells all other nodes.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use tokio::time::Instant;

use super::files;
use crate::tuning::{DISK_REPORT_TIMEOUT, RESERVE_RETRY_PAUSE};
use kvorum_context::NodeContext;
use kvorum_context::config::NodeConfig;
use kvorum_context::disk_space::{CALL, DiskSpace};
use kvorum_disk_policy::DiskUsage;
use kvorum_disk_policy::budget::BudgetLimits;
use kvorum_disk_policy::tuning::NEAR_INTERVAL;
use kvorum_disk_policy::writes::{FullDisk, is_report_due};
use kvorum_multiraft::MultiRaft;
use kvorum_platform::{AlignedTimer, task};
use kvorum_rows::engine::EngineActivity;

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
            timer.set_period(self.space.own().measurement_interval());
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
        let own = self.space.own();

        // Tell this node's Raft groups and the other nodes.
        context.multiraft().set_disk_pressure(own.pressure());
        context.multiraft().set_kept_disk_space(own.kept_bytes());
        self.report(context);

        let Some(usage) = usage else { return };
        if own.level != old_level {
            match usage.problem(own.level) {
                Some(problem) => tracing::warn!("{}: {}", problem.message, problem.fix),
                None => tracing::info!("the disk has enough free space again"),
            }
        }

        let wanted_bytes = usage.wanted_reserve_bytes(own.level, data_bytes);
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
        let resized = task::spawn_blocking(move || files::resize_reserve(&data_dir, size_bytes));
        if let Ok(Err(error)) = resized.await {
            let retry_at = Instant::now() + RESERVE_RETRY_PAUSE;
            self.failed_resize = Some(FailedResize {
                size_bytes,
                retry_at,
            });
            tracing::warn!(%error, "can't resize the reserve; the node may not start if another program fills the disk");
        }
    }

    /// Records on this node whether its disk is full, and tells the other nodes if a report is due.
    fn report(&mut self, context: &NodeContext) {
        let own = context.record.id;
        let disk = self.space.own().if_full();
        self.space.record(own, disk);

        if !is_report_due(self.reported, self.reported_at.elapsed(), disk) {
            return;
        }

        self.reported = disk;
        self.reported_at = Instant::now();
        for peer in context.multiraft().peers().all() {
            let multiraft = context.multiraft().clone();
            task::spawn(async move {
                if let Err(error) = CALL
                    .send(&multiraft, peer.id, &(own, disk), DISK_REPORT_TIMEOUT)
                    .await
                {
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
    let usage = files::measure(data_dir, min_free_bytes).map(|usage| DiskUsage {
        unapplied_bytes,
        log_bytes,
        missing_bytes: multiraft.missing_disk_bytes(),
        ..usage
    });
    multiraft.set_disk_budget(usage.map(BudgetLimits::of).unwrap_or_default());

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
