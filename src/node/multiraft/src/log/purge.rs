//! Periodically *purges* the logs: deletes their oldest applied entries when they exceed a size, a count or an age.
//!
//! The limit for the size applies to the whole node. The groups share the files of the log, so they are all purged up to
//! the same place in these files. Only the smallest logs are spared, because their entries are cheap to copy, and can save
//! a follower a snapshot:
//!
//! ```text
//! before   A A B q A B B A | A B A B      A, B: busy groups; q: a quiet group
//! after                    | A B A B q
//! ```

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::time::Instant;

use super::catch_up::CatchUpLogs;
use crate::core::Env;
use crate::registry::GroupRegistry;
use crate::{Group, GroupScan, SegmentLog};
use kvorum_platform::AlignedTimer;
use kvorum_platform::reached;
use kvorum_types::{Error, Result, ShardId};

/// If the logs are still too large after a purge and little is written, the next purge waits for this number of checks.
const RETRY_CHECKS: u32 = 10;
/// A leader keeps entries for connected followers within this multiple of `log_keep_bytes`.
const CEILING_FACTOR: u64 = 4;

/// Decides when the logs are purged because of their size. Each purge flushes the store, so entries that can't be purged
/// yet must not cause a purge at every check.
#[derive(Default)]
struct PurgeSchedule {
    /// The total size of all writes to the log at the last purge.
    written_bytes: u64,
    /// The next purge waits for this number of checks, unless much is written.
    checks_to_skip: u32,
}

impl PurgeSchedule {
    fn is_due(&mut self, used_bytes: u64, written_bytes: u64, limit_bytes: u64) -> bool {
        self.checks_to_skip = self.checks_to_skip.saturating_sub(1);
        let may_repeat =
            self.checks_to_skip == 0 || written_bytes - self.written_bytes >= limit_bytes / 2;
        let is_due = used_bytes > limit_bytes && may_repeat;
        if is_due {
            *self = Self {
                written_bytes,
                checks_to_skip: RETRY_CHECKS,
            };
        }
        is_due
    }
}

/// The index that a group had applied at an earlier time. When this mark is older than `log_keep_age`, the
/// log is purged up to the index.
struct AppliedMark {
    at: Instant,
    applied: u64,
}

/// Checks the logs of all groups periodically until the node shuts down.
pub(crate) async fn purge_logs(registry: Arc<GroupRegistry>) {
    let env = &registry.env;
    let timing = &registry.env.timing;
    let mut marks: HashMap<ShardId, AppliedMark> = HashMap::new();
    let mut timer = AlignedTimer::new(timing.log_check_interval);
    let mut scan = GroupScan::default();
    let mut schedule = PurgeSchedule::default();
    let mut catch_up = CatchUpLogs::default();
    while env
        .closing
        .run_until_cancelled(timer.tick())
        .await
        .is_some()
    {
        // Compare the monotonic clock with the wall clock regularly. Otherwise, their normal drift could add
        // up, and look as if the machine had been suspended.
        env.awake_for();

        // The limit for the size concerns all groups. The other limits are checked only for the groups of this scan.
        let segments = &env.writer.segments;
        let written_bytes = env.writer.status.bytes.load(Ordering::Relaxed);
        let is_too_large =
            schedule.is_due(segments.used_bytes(), written_bytes, timing.log_keep_bytes);
        let groups = if is_too_large {
            registry.groups()
        } else {
            scan.next_in(&registry)
        };
        catch_up.update(&registry, &groups);
        let targets = if is_too_large {
            targets_by_size(&groups, env)
        } else {
            HashMap::new()
        };

        let mut due = Vec::new();
        for group in groups {
            let target = targets.get(&group.id()).copied();
            if let Some(index) = purge_index(&group, &mut marks, target) {
                due.push((group, index));
            }
        }
        purge(env, due).await;

        if segments.size_bytes() > timing.log_keep_bytes
            && !env.closing.is_cancelled()
            && let Err(error) = change_files(env, SegmentLog::finish_cleaning).await
        {
            tracing::warn!(%error, "failed to delete old files of the log");
        }
    }
}

/// Returns the index up to which each group must be purged, so that a third of `log_keep_bytes` is left. Omits the
/// smallest logs, up to a sixteenth of this limit in total.
fn targets_by_size(groups: &[Arc<Group>], env: &Env) -> HashMap<ShardId, u64> {
    let mut logs: Vec<_> = groups
        .iter()
        .map(|group| (group.core().log.size_bytes(), group))
        .collect();
    logs.sort_unstable_by_key(|(size_bytes, group)| (*size_bytes, group.id()));
    let limit_bytes = env.timing.log_keep_bytes;
    let mut total_bytes = 0;
    let mut targets = HashMap::new();
    for (size_bytes, group) in logs {
        total_bytes += size_bytes;
        if total_bytes <= limit_bytes / 16 {
            continue;
        }
        let point = |kept_bytes: u64| env.writer.segments.purge_point(group.id(), kept_bytes);
        if let Some(target) = size_target(point, limit_bytes, last_unneeded(group, env)) {
            targets.insert(group.id(), target);
        }
    }
    targets
}

/// Returns the index up to which a group is purged for the size. The entries after `unneeded` are kept, up to the ceiling.
/// `point` is the group's [`SegmentLog::purge_point`]. `None` stands for no entry, and is less than any index.
fn size_target(
    point: impl Fn(u64) -> Option<u64>,
    limit_bytes: u64,
    unneeded: Option<u64>,
) -> Option<u64> {
    let usual = point(limit_bytes / 3);
    let at_ceiling = point(limit_bytes.saturating_mul(CEILING_FACTOR));
    usual.min(unneeded).max(at_ceiling)
}

/// Runs `change` on a blocking thread. If it fails, the node shuts down.
pub(crate) async fn change_files(
    env: &Arc<Env>,
    change: impl FnOnce(&SegmentLog) -> Result<()> + Send + 'static,
) -> Result<()> {
    let shrink =
        |env: &Env| change(&env.writer.segments).inspect_err(|error| env.writer.fail(error));
    env.run_blocking("shrinking the log", shrink).await
}

/// Purges the log of each group up to and including its index, which the group must have applied. The groups share one
/// sync of the engine, because each sync creates files. Failures are only logged: the next check repeats the purge.
pub(crate) async fn purge(env: &Arc<Env>, due: Vec<(Arc<Group>, u64)>) {
    let warn = |group: &Group, error: Error| {
        tracing::warn!(shard = %group.id(), error = %error.message, "failed to purge the log");
    };

    // openraft purges only entries that a snapshot contains.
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
    reached("rows_synced");
    for (group, index) in registered {
        tracing::debug!(shard = %group.id(), index, "purging the log");
        let purged = match &synced {
            Ok(()) => group.purge_log(index).await,
            Err(error) => Err(error.clone()),
        };
        if let Err(error) = purged {
            warn(&group, error);
        }
        reached("log_purged");
    }
}

/// Returns the index up to which a group's log should be purged, or `None` if the log is within all limits.
/// `target` is the index that the size of all logs calls for.
fn purge_index(
    group: &Group,
    marks: &mut HashMap<ShardId, AppliedMark>,
    mut target: Option<u64>,
) -> Option<u64> {
    let core = group.core();
    let timing = &group.env.timing;
    let applied = core.replica.applied().index();
    let (first, _) = core.log.bounds()?;

    // The limits for the count and the age can raise the target.
    if applied.saturating_sub(first) >= timing.log_keep_entries {
        target = target.max(Some(applied - timing.log_keep_entries / 2));
    }
    let mark = marks.entry(group.id()).or_insert_with(|| AppliedMark {
        at: Instant::now(),
        applied,
    });
    if mark.at.elapsed() >= timing.log_keep_age {
        target = target.max(Some(mark.applied));
        *mark = AppliedMark {
            at: Instant::now(),
            applied,
        };
    }

    // Snapshots that are being sent, and members that are down or behind, still need their entries.
    let for_copies = group.env.snapshot_sender.copies.purge_limit(group);
    let for_absent = *group.catch_up_after.lock();
    let index = target?
        .min(applied)
        .min(for_copies.unwrap_or(u64::MAX))
        .min(for_absent.unwrap_or(u64::MAX));
    (index >= first).then_some(index)
}

/// Returns the last index in the log that neither this replica nor a connected follower needs.
pub(crate) fn last_unneeded(group: &Group, env: &Env) -> Option<u64> {
    let core = group.core();
    let (first, _) = core.log.bounds()?;
    let mut last = core.replica.applied().index();
    for (node, matched) in core.metrics().replication.unwrap_or_default() {
        // A follower that lacks purged entries needs a snapshot anyway.
        if let Some(matched) = matched
            && matched.index + 1 >= first
            && env.transport.is_connected(node)
        {
            last = last.min(matched.index);
        }
    }
    if let Some(for_copies) = env.snapshot_sender.copies.purge_limit(group) {
        last = last.min(for_copies);
    }
    (last >= first).then_some(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_that_a_follower_lacks_are_kept_up_to_the_ceiling() {
        let point = |kept_bytes: u64| 1000_u64.checked_sub(kept_bytes);
        let targets = [Some(1000), Some(700), Some(9), None]
            .map(|unneeded| size_target(point, 144, unneeded));
        assert_eq!(targets, [952, 700, 424, 424].map(Some));
    }

    #[test]
    fn entries_that_cannot_be_purged_do_not_cause_a_purge_at_every_check() {
        let purges = |used_bytes: u64, bytes_per_check: u64| {
            let mut schedule = PurgeSchedule::default();
            (0..20_u64)
                .filter(|check| schedule.is_due(used_bytes, check * bytes_per_check, 144))
                .count()
        };
        assert_eq!(
            [purges(144, 50), purges(500, 50), purges(500, 0)],
            [0, 10, 2]
        );
    }
}
