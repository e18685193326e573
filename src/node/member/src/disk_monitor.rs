//! Watches the disk, and refuses the writes for which no majority of a shard has space. A node with a full disk tells all other
//! nodes, so that a write is refused before any shard has stored a part of it.

use std::path::PathBuf;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use tokio::time::{Duration, Instant};

use crate::cluster_map;
use crate::config::NodeConfig;
use crate::disk_space::{self, FullDisk};
use crate::member::Member;
use kvorum_health::disk_space::{DiskLevel, DiskUsage, SpaceNeed};
use kvorum_multiraft::DiskPressure;
use kvorum_platform::{AlignedTimer, task};
use kvorum_replica::peer_call::{CallKind, PeerCall};
use kvorum_rows::engine::EngineActivity;
use kvorum_types::{NodeId, Result};

/// Reports whether the disk of a node is full.
pub const CALL: PeerCall<(NodeId, Option<FullDisk>), ()> = PeerCall::new(CallKind::DiskState);

kvorum_replica::peer_calls!(CALL);

const INTERVAL: Duration = Duration::from_secs(1);
/// The interval while the disk is within [`NEAR_BYTES`] of being full.
const NEAR_INTERVAL: Duration = Duration::from_millis(25);
const NEAR_BYTES: u64 = 1 << 30;
const RESERVE_RETRY: Duration = Duration::from_secs(30);

/// Checks that each shard of a write has a majority with enough space. `needs` is called only if a disk is full.
///
/// # Errors
///
/// The errors of [`FullDisk::admit`].
pub async fn admit<'k>(
    member: &Member,
    needs: impl FnOnce() -> Vec<(&'k Bytes, SpaceNeed)>,
) -> Result<()> {
    let full = member.disk.full_disks();
    if full.is_empty() {
        return Ok(());
    }
    let mut needs = needs();
    let shards = cluster_map::placements(member).await?;
    let with_space = member.disk.nodes_with_space(member.multiraft());
    // Don't let a write wait for its deletions if it will be refused anyway.
    needs.sort_by_key(|(_, need)| *need == SpaceNeed::Temporary);
    for (key, need) in needs {
        let before = &shards[..shards.partition_point(|(shard, _)| shard.range.start <= *key)];
        let Some((shard, _)) = before.last() else {
            continue;
        };
        if !disk_space::is_majority(&with_space, shard) {
            let mut disks = full
                .iter()
                .filter(|(node, _)| shard.replicas.contains(node));
            disks.try_for_each(|(node, disk)| disk.admit(*node, need))?;
        }
    }
    Ok(())
}

/// Handles [`CALL`].
pub async fn answer(member: Arc<Member>, (node, disk): (NodeId, Option<FullDisk>)) -> Result<()> {
    member.disk.record(node, disk);
    Ok(())
}

pub struct DiskMonitor {
    data_dir: PathBuf,
    min_free_bytes: Option<u64>,
    /// The last size to which the reserve could not be set. It is tried again after the given time.
    failed_reserve: Option<(u64, Instant)>,
    /// The last report, and when it was sent.
    reported: (Option<FullDisk>, Instant),
}

impl DiskMonitor {
    /// Takes the first measurement, so that a node that starts on a full disk accepts no write.
    pub async fn start(member: &Arc<Member>, config: &NodeConfig) -> Self {
        let data_dir = config.data_dir.clone();
        let min_free_bytes = config.min_free_disk_bytes;
        let mut monitor = Self {
            data_dir,
            min_free_bytes,
            failed_reserve: None,
            reported: (None, Instant::now()),
        };
        monitor.check(member).await;
        monitor
    }

    pub async fn run(mut self, member: Weak<Member>) {
        let mut timer = AlignedTimer::new(NEAR_INTERVAL);
        loop {
            timer.tick().await;
            let Some(member) = member.upgrade() else {
                return;
            };
            self.check(&member).await;
            let usage = member.disk.own().usage;
            let is_near = usage.is_some_and(|usage| {
                usage.spare_bytes().saturating_sub(NEAR_BYTES) < usage.limit_bytes()
            });
            timer.set_period(if is_near { NEAR_INTERVAL } else { INTERVAL });
        }
    }

    async fn check(&mut self, member: &Arc<Member>) {
        let data_dir = self.data_dir.clone();
        let min_free_bytes = self.min_free_bytes;
        let multiraft = member.multiraft().clone();
        let measure = move || {
            // In this order, an entry that is applied in between counts twice instead of not at all.
            let unapplied_bytes = multiraft.unapplied_bytes();
            let usage = disk_space::measure(&data_dir, min_free_bytes).map(|usage| DiskUsage {
                unapplied_bytes,
                missing_bytes: multiraft.missing_disk_bytes(),
                ..usage
            });
            let log_bytes = multiraft.log_bytes();
            let margin_bytes = usage.map_or(0, |usage| usage.margin_bytes(log_bytes));
            multiraft.set_disk_budget(
                usage.map(|usage| usage.replication_bytes(log_bytes)),
                margin_bytes,
            );
            multiraft.store_activity().inspect(publish_metrics);
            (usage, multiraft.store_bytes() + log_bytes)
        };
        // An error means that the node is stopping.
        let Ok((usage, data_bytes)) = task::spawn_blocking(measure).await else {
            return;
        };
        let before = member.disk.own().level;
        member.disk.own.send_modify(|own| own.update(usage));
        member.multiraft().set_disk_pressure(match usage {
            _ if member.disk.own().level != DiskLevel::Full => DiskPressure::Normal,
            Some(usage) if usage.is_exhausted() => DiskPressure::Exhausted,
            _ => DiskPressure::Full,
        });
        self.report(member);
        let (Some(usage), level) = (usage, member.disk.own().level) else {
            return;
        };
        if level != before {
            match disk_space::problem(usage, level) {
                Some(problem) => tracing::warn!("{}: {}", problem.message, problem.fix),
                None => tracing::info!("the disk has enough free space again"),
            }
        }
        let data_dir = self.data_dir.clone();
        let wanted_bytes = usage.wanted_reserve_bytes(level, data_bytes);
        if wanted_bytes != usage.reserve_bytes
            && self
                .failed_reserve
                .is_none_or(|(bytes, retry_at)| bytes != wanted_bytes || retry_at <= Instant::now())
            && let Ok(Err(error)) =
                task::spawn_blocking(move || disk_space::resize_reserve(&data_dir, wanted_bytes))
                    .await
        {
            self.failed_reserve = Some((wanted_bytes, Instant::now() + RESERVE_RETRY));
            tracing::warn!(%error, "can't resize the reserve; the node may not start if another program fills the disk");
        }
    }

    /// Tells all nodes about each change at once, and repeats the report while the disk is full.
    fn report(&mut self, member: &Arc<Member>) {
        let own = member.record.id;
        let disk = member.disk.own().if_full();
        member.disk.record(own, disk);
        let [now, before] =
            [disk, self.reported.0].map(|disk| disk.map(|disk| disk.pauses_deletions));
        if now == before && (disk.is_none() || self.reported.1.elapsed() < INTERVAL / 2) {
            return;
        }
        self.reported = (disk, Instant::now());
        for peer in member.multiraft().peers().all() {
            let multiraft = member.multiraft().clone();
            task::spawn(async move {
                if let Err(error) = CALL.send(&multiraft, peer.id, &(own, disk), INTERVAL).await {
                    tracing::debug!(node = %peer.id, %error, "can't report the state of the disk");
                }
            });
        }
    }
}

#[allow(
    clippy::cast_precision_loss,
    reason = "a gauge is a float; sizes stay far below 2^53"
)]
fn publish_metrics(activity: &EngineActivity) {
    metrics::gauge!("kvorum_compactions_running").set(
        activity
            .running_compactions
            .map_or(f64::NAN, |count| count as f64),
    );
    metrics::gauge!("kvorum_compaction_pending_bytes")
        .set(activity.pending_compaction_bytes as f64);
    metrics::gauge!("kvorum_level_zero_files").set(activity.level_zero_files as f64);
    metrics::gauge!("kvorum_block_cache_bytes").set(activity.block_cache_bytes as f64);
    metrics::counter!("kvorum_write_stall_milliseconds_total").absolute(activity.write_stall_ms);
}
