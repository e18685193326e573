//! Decides how far to *purge* the logs: their oldest applied entries are deleted when they exceed a size, a count or an age.
//!
//! The limit for the size applies to the whole node. The groups share the files of the log, so they are all purged up to
//! the same place in these files. Only the smallest logs are spared, because their entries are cheap to copy, and can save
//! a follower a snapshot:
//!
//! ```text
//! before   A A B q A B B A | A B A B      A, B: busy groups; q: a quiet group
//! after                    | A B A B q
//! ```
//!
//! The count has a limit for the node, too, because the index of all entries is in memory. It shortens all logs at once.
//!
//! Another limit for the count, and the one for the age, apply to each group. Each exceeded limit yields a *target*: the index up to which it
//! wants the log purged. The highest target wins, but is lowered if other replicas still need the entries.
//!
//! The age of single entries is not tracked. Instead, each group has a *mark*: its applied index at some earlier time. For
//! example, if `log_keep_age` is one hour and index 500 was marked at 9:00, the target at 10:00 is 500, and a new mark is set.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::time::{Duration, Instant};

use super::catch_up::CatchUpLogs;
use super::purge_steps::{change_files, purge};
use crate::core::Env;
use crate::registry::GroupRegistry;
use crate::tuning::{CEILING_FACTOR, PURGE_RETRY_CHECKS};
use crate::{Group, GroupScan, SegmentLog};
use kvorum_platform::AlignedTimer;
use kvorum_types::ShardId;

/// Checks the logs of all groups periodically until the node shuts down.
pub(crate) async fn purge_logs(registry: Arc<GroupRegistry>) {
    let env = &registry.env;
    let mut timer = AlignedTimer::new(env.timing.log_check_interval);
    let mut planner = PurgePlanner::default();
    while env
        .closing
        .run_until_cancelled(timer.tick())
        .await
        .is_some()
    {
        // This call is unrelated to purging, and only shares the timer. It makes the detector of suspensions compare the
        // monotonic clock with the wall clock. If that happened rarely, their normal drift could add up, and look as if
        // the machine had been suspended.
        env.awake_for();

        let due = planner.due_purges(&registry);
        purge(env, due).await;

        if env.writer.segments.size_bytes() > env.timing.log_keep_bytes
            && !env.closing.is_cancelled()
            && let Err(error) = change_files(env, SegmentLog::finish_cleaning).await
        {
            tracing::warn!(%error, "failed to delete old files of the log");
        }
    }
}

/// What one check of the logs leaves for the next.
#[derive(Default)]
struct PurgePlanner {
    schedule: PurgeSchedule,
    scan: GroupScan,
    catch_up: CatchUpLogs,
    marks: HashMap<ShardId, AppliedMark>,
}

impl PurgePlanner {
    /// Returns the groups that exceed a limit, each with the last index to purge.
    fn due_purges(&mut self, registry: &GroupRegistry) -> Vec<(Arc<Group>, u64)> {
        let env = &registry.env;
        let written_bytes = env.writer.status.bytes.load(Ordering::Relaxed);
        let used_bytes = env.writer.segments.used_bytes();
        let purges_by_size =
            self.schedule
                .begin_if_due(used_bytes, written_bytes, env.timing.log_keep_bytes);

        let entries = env.writer.segments.entry_count();
        let recent_entries = entries.saturating_sub(self.catch_up.kept_entries);
        let purges_by_count = recent_entries > env.timing.log_keep_total_entries;

        // A limit of the node concerns all groups. Otherwise, only the count and the age of the entries are checked, and
        // only in the groups that `scan` selects for this round.
        let groups = if purges_by_size || purges_by_count {
            registry.groups()
        } else {
            self.scan.next_in(registry)
        };
        self.catch_up.update(registry, &groups);
        let mut size_targets = HashMap::new();
        if purges_by_size {
            size_targets = targets_by_size(&groups, env);
        }

        let mut due = Vec::new();
        for group in groups {
            let mut target = size_targets.get(&group.id()).copied();
            if purges_by_count {
                target = target.max(target_by_count(&group, recent_entries));
            }
            if let Some(index) = purge_index(&group, &mut self.marks, target) {
                due.push((group, index));
            }
        }
        due
    }
}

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
    /// Counts one check, and returns whether it must purge the logs because of their size. If so, records the purge.
    /// `used_bytes` is the size of the entries that are in the logs now, and `written_bytes` the total of all writes.
    fn begin_if_due(&mut self, used_bytes: u64, written_bytes: u64, limit_bytes: u64) -> bool {
        self.checks_to_skip = self.checks_to_skip.saturating_sub(1);
        let may_repeat =
            self.checks_to_skip == 0 || written_bytes - self.written_bytes >= limit_bytes / 2;
        let is_due = used_bytes > limit_bytes && may_repeat;
        if is_due {
            *self = Self {
                written_bytes,
                checks_to_skip: PURGE_RETRY_CHECKS,
            };
        }
        is_due
    }
}

/// The index that a group had applied at an earlier time. When this mark is older than `log_keep_age`, the
/// log is purged up to the index.
struct AppliedMark {
    taken_at: Instant,
    applied: u64,
}

impl AppliedMark {
    fn new(applied: u64) -> Self {
        Self {
            taken_at: Instant::now(),
            applied,
        }
    }

    /// If the mark is at least `max_age` old, returns its index, and moves the mark to the index `applied`.
    fn renew_if_expired(&mut self, applied: u64, max_age: Duration) -> Option<u64> {
        if self.taken_at.elapsed() < max_age {
            return None;
        }
        let expired = std::mem::replace(self, Self::new(applied));
        Some(expired.applied)
    }
}

/// Returns the index up to which a group's log should be purged, or `None` if the log is within all limits.
/// `for_node` is the index that the limits of the node call for, if any. Also renews the group's mark if it has expired.
fn purge_index(
    group: &Group,
    marks: &mut HashMap<ShardId, AppliedMark>,
    for_node: Option<u64>,
) -> Option<u64> {
    let core = group.core();
    let timing = &group.env.timing;
    let applied = core.replica.applied().index();
    let (first, _) = core.log.bounds()?;

    // If there are too many applied entries, keep half of the allowed number.
    let mut by_count = None;
    if applied.saturating_sub(first) >= timing.log_keep_entries {
        by_count = Some(applied - timing.log_keep_entries / 2);
    }

    // Purge the entries that had already been applied `log_keep_age` ago.
    let mark = marks
        .entry(group.id())
        .or_insert_with(|| AppliedMark::new(applied));
    let by_age = mark.renew_if_expired(applied, timing.log_keep_age);

    // The limit that purges the most entries wins. `None`, for a limit that is not exceeded, is less than any index.
    let target = for_node.max(by_count).max(by_age);

    // The receiver of a snapshot (a *copy*) needs the entries that follow the snapshot. Members that are down or behind
    // need the entries that they have missed. Each limit is the last index that may be purged, or `None` if nobody
    // needs entries for that reason.
    let for_copies = group.env.snapshot_sender.copies.purge_limit(group);
    let for_absent = *group.catch_up_after.lock();
    let mut index = target?.min(applied);
    if let Some(limit) = for_copies {
        index = index.min(limit);
    }
    if let Some(limit) = for_absent {
        index = index.min(limit);
    }

    if index >= first { Some(index) } else { None }
}

/// Returns the index up to which a group is purged, so that a third of `log_keep_total_entries` is left of the node's
/// `total_entries`.
fn target_by_count(group: &Group, total_entries: u64) -> Option<u64> {
    let (first, last) = group.core().log.bounds()?;
    let kept_in_total = group.env.timing.log_keep_total_entries / 3;
    let kept = (last + 1 - first) * kept_in_total / total_entries;
    last.checked_sub(kept)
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
        let purge_point = |kept_bytes: u64| env.writer.segments.purge_point(group.id(), kept_bytes);
        if let Some(target) = size_target(purge_point, limit_bytes, last_unneeded(group, env)) {
            targets.insert(group.id(), target);
        }
    }
    targets
}

/// Returns the index up to which a group is purged because all logs together exceed `limit_bytes`.
///
/// Usually, only the entries in the newest third of the limit are kept. Older entries are spared if they are still
/// needed, for example by a slow follower, but only back to the *ceiling* of `CEILING_FACTOR` times the limit:
///
/// ```text
/// oldest ─────────── ceiling ─────────────────── a third of the limit ────── newest
///     always purged          purged unless needed                     kept
/// ```
///
/// `purge_point(n)` returns the group's last index that is not in the newest `n` bytes of the files. `unneeded` is the
/// result of [`last_unneeded`].
///
/// In all these indexes, `None` stands for no entry, and is less than any other index.
fn size_target(
    purge_point: impl Fn(u64) -> Option<u64>,
    limit_bytes: u64,
    unneeded: Option<u64>,
) -> Option<u64> {
    let usual = purge_point(limit_bytes / 3);
    let at_ceiling = purge_point(limit_bytes.saturating_mul(CEILING_FACTOR));

    // Spare the entries that are still needed, unless they are too far back in the files.
    let without_needed = usual.min(unneeded);
    without_needed.max(at_ceiling)
}

/// Returns the last index in the log that is needed neither by this replica, nor by a connected follower, nor by the
/// receiver of a snapshot. Returns `None` if the log is empty, or if even its first entry is needed.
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
    if last >= first { Some(last) } else { None }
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
                .filter(|check| schedule.begin_if_due(used_bytes, check * bytes_per_check, 144))
                .count()
        };
        assert_eq!(
            [purges(144, 50), purges(500, 50), purges(500, 0)],
            [0, 10, 2]
        );
    }
}
