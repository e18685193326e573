//! Periodic purging of applied log entries by size, count and age.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::time::Instant;

use super::core::Env;
use super::inbound::GroupRegistry;
use super::{AlignedTimer, Group, ReplicaScan, Timing};
use kvorum_types::ShardId;

/// The index that a group had applied at an earlier time. When this mark is older than `log_keep_age`, the
/// log is purged up to the index.
struct AppliedMark {
    at: Instant,
    applied: u64,
}

/// Checks the logs of all groups periodically until the node shuts down.
pub(super) async fn purge_logs(registry: Arc<GroupRegistry>, env: Arc<Env>) {
    let timing = &env.timing;
    let mut marks: HashMap<ShardId, AppliedMark> = HashMap::new();
    let mut timer = AlignedTimer::new(timing.log_check_interval);
    let mut scan = ReplicaScan::default();
    loop {
        tokio::select! {
            () = timer.tick() => {}
            () = env.closing.cancelled() => return,
        }
        // Compare the monotonic clock with the wall clock regularly. Otherwise, their normal drift could add
        // up, and look as if the machine had been suspended.
        env.suspend_detector.observe(Instant::now(), std::time::SystemTime::now());
        for group in scan.next_in(&registry, &env) {
            let limit = env.snapshot_sender.purge_limit(group.id());
            let Some(index) = purge_index(&group, timing, &mut marks, limit) else { continue };
            tracing::debug!(shard = %group.id(), index, "purging the log");
            if let Err(error) = group.purge_log_to(index).await {
                tracing::warn!(shard = %group.id(), error = %error.message, "failed to purge the log");
            }
        }
    }
}

/// Returns the index up to which a group's log should be purged, or `None` if the log is within all limits.
/// If the log is too large, the purge keeps half of the allowed size, so that the next one is not due
/// immediately.
///
/// `limit` is the highest index up to which the log may be purged, or `None` if there is no limit.
fn purge_index(
    group: &Group,
    timing: &Timing,
    marks: &mut HashMap<ShardId, AppliedMark>,
    limit: Option<u64>,
) -> Option<u64> {
    let core = group.core();
    let applied = core.replica.applied().index();
    let (first, _) = core.log.bounds()?;
    let mut target = None;
    if applied.saturating_sub(first) >= timing.log_keep_entries {
        target = target.max(Some(applied - timing.log_keep_entries / 2));
    }
    if core.log.size_bytes() > timing.log_keep_bytes {
        target = target.max(core.log.purge_point(timing.log_keep_bytes / 2));
    }
    let mark = marks.entry(group.id()).or_insert_with(|| AppliedMark { at: Instant::now(), applied });
    if mark.at.elapsed() >= timing.log_keep_age {
        target = target.max(Some(mark.applied));
        *mark = AppliedMark { at: Instant::now(), applied };
    }
    let limit = applied.min(limit.unwrap_or(u64::MAX));
    target.map(|index| index.min(limit)).filter(|index| *index >= first)
}
