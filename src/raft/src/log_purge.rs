//! Periodic purging of applied log entries by size, count and age.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::time::{Duration, Instant};

use super::core::Env;
use super::inbound::GroupRegistry;
use super::{AlignedTimer, Group, Host, ReplicaScan, Timing, task};
use kvorum_types::{Error, Result, ShardId};

/// How long [`Host::shrink_log`] waits for openraft to carry out the purges.
const PURGE_TIMEOUT: Duration = Duration::from_secs(1);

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
        let mut due = Vec::new();
        for group in scan.next_in(&registry, &env) {
            let limit = env.snapshot_sender.purge_limit(group.id());
            due.extend(purge_index(&group, timing, &mut marks, limit).map(|index| (group, index)));
        }
        purge(&env, due).await;
    }
}

/// Purges the log of each group up to and including its index, which the group must have applied. The groups share one
/// sync of the engine, because each sync creates files. Failures are only logged: the next check repeats the purge.
pub(super) async fn purge(env: &Env, due: Vec<(Arc<Group>, u64)>) {
    let warn = |group: &Group, error: Error| {
        tracing::warn!(shard = %group.id(), error = %error.message, "failed to purge the log");
    };
    let mut registered = Vec::new();
    for (group, index) in due {
        match group.register_snapshot(index).await {
            Ok(()) => registered.push((group, index)),
            Err(error) => warn(&group, error),
        }
    }
    if registered.is_empty() {
        return;
    }
    // Applied rows are not synced. After a crash they are restored from the log, so the log must keep each entry until
    // its rows are on disk.
    let synced = env.sync_rows().await;
    for (group, index) in registered {
        tracing::debug!(shard = %group.id(), index, "purging the log");
        let purged = if synced.is_ok() { group.purge_log(index).await } else { synced.clone() };
        purged.unwrap_or_else(|error| warn(&group, error));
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

impl Host {
    /// Frees as much of the log's disk space as possible. A leader keeps the entries that connected followers lack.
    /// `max_copied_bytes` limits the space that this needs; see [`SegmentLog::shrink`](super::SegmentLog::shrink).
    ///
    /// # Errors
    ///
    /// `Unavailable` if the disk fails. The node must then shut down.
    pub async fn shrink_log(&self, max_copied_bytes: u64) -> Result<()> {
        let due =
            self.groups().into_iter().filter_map(|group| Some((group.clone(), self.last_unneeded(&group)?)));
        let due: Vec<_> = due.collect();
        purge(&self.env, due.clone()).await;
        let (writer, deadline) = (self.env.writer.clone(), Instant::now() + PURGE_TIMEOUT);
        for (group, index) in due {
            while writer.segments().entry(group.id(), index).is_some() && Instant::now() < deadline {
                tokio::time::sleep(PURGE_TIMEOUT / 100).await;
            }
        }
        task::spawn_blocking(move || {
            writer.segments().shrink(max_copied_bytes).inspect_err(|error| writer.fail(error))
        })
        .await
        .map_err(|error| Error::unavailable(format!("shrinking the log was interrupted: {error}")))?
    }

    fn last_unneeded(&self, group: &Group) -> Option<u64> {
        let core = group.core();
        let ((first, _), metrics) = (core.log.bounds()?, core.metrics());
        let connected = metrics.replication.iter().flatten().filter(|(node, _)| self.is_connected(**node));
        // A follower that is further behind needs a snapshot anyway.
        let replicated =
            connected.filter_map(|(_, id)| id.map(|id| id.index)).filter(|index| index + 1 >= first);
        let limits = replicated.chain(self.env.snapshot_sender.purge_limit(group.id()));
        Some(limits.fold(core.replica.applied().index(), u64::min)).filter(|index| *index >= first)
    }
}
