//! Limits the history that a node keeps for protected timestamps, and reports the gaps of backup schedules.
//!
//! A [*protection*](kvorum_changelog::protection) keeps the history after its timestamp. A *gap* is a time that the backups
//! of a schedule can't restore, because its history was deleted before the next backup.
//!
//! Each node checks its own replicas and its own disk, so a follower with a small disk can revoke a protection, too.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use super::gc::estimated_now;
use kvorum_changelog::protection::{ProtectedTimestamps, ScheduleGap};
use kvorum_context::config::ChangelogRetention;
use kvorum_context::disk_space::DiskSpace;
use kvorum_disk_policy::DiskUsage;
use kvorum_health::{Problem, ProblemKind};
use kvorum_member::{KnownProtections, Member};
use kvorum_multiraft::MultiRaft;
use kvorum_platform::reached;
use kvorum_platform::task::run_blocking;
use kvorum_requests::protections::{CALL, ProtectionsCall};
use kvorum_rows::engine::Family;
use kvorum_rows::shard_history;
use kvorum_types::codec::keyspace;
use kvorum_types::{KeyRange, Result, ShardId, Timestamp};

/// The protections as this node knows them. They may be outdated.
pub struct ProtectionsView {
    protections: ProtectedTimestamps,
    /// An estimate of the cluster's time.
    now: Timestamp,
}

impl ProtectionsView {
    /// Reads the protections without waking the system shard.
    pub async fn read(member: &Member) -> Result<Self> {
        // A node that needs no timestamps learns only from its replicas that the cluster's time has moved ahead.
        let mut now = estimated_now(member);
        for group in member.multiraft().groups() {
            now = now.max(group.state().closed);
        }

        let protections = if member.replicas().of(ShardId::SYSTEM).is_some() {
            member.protections.applied.borrow().clone()
        } else {
            member
                .call_system_leader(CALL, &ProtectionsCall::ReadApplied)
                .await?
        };
        Ok(Self { protections, now })
    }
}

/// Revokes the protections for which this node has no space, and updates its metrics. Returns the oldest protected
/// timestamp that remains. Wakes the system shard only for a revocation.
pub async fn revoke_oversized(
    member: &Member,
    changelog: ChangelogRetention,
    known: &ProtectionsView,
) -> Result<Option<Timestamp>> {
    let now = known.now;
    let mut protections = known.protections.clone();
    let limit_bytes = history_limit_bytes(&member.disk, changelog.protected_bytes);

    // Revoke the oldest protections until the history of the others fits into `limit_bytes`. A protection within the normal
    // retention of the changelog is never revoked, because its history would be kept even without it.
    while let Some(oldest) = protections.oldest(now) {
        let size = history_after(member.multiraft(), oldest).await?;
        let age = Duration::from_millis(now.ms().saturating_sub(oldest.ms()));
        let is_within_retention =
            age <= changelog.time && size.largest_changelog_bytes <= changelog.size_bytes;
        if is_within_retention || size.total_bytes <= limit_bytes {
            set_metrics(age, size.total_bytes);
            break;
        }

        // The reply has the protections after the revocation, so the next iteration checks the oldest one that is left.
        protections = member
            .call_system_leader(CALL, &ProtectionsCall::RevokeThrough(oldest))
            .await?;
        reached("protection_revoked");
        for (owner, protection) in protections.by_owner() {
            if protection.ts == oldest {
                tracing::warn!(
                    owner,
                    size_bytes = size.total_bytes,
                    limit_bytes,
                    "revoked a protected timestamp, because its history needs too much space"
                );
            }
        }
    }

    let oldest = protections.oldest(now);
    if oldest.is_none() {
        set_metrics(Duration::ZERO, 0);
    }

    Ok(oldest)
}

/// Returns the space that this node allows for protected history: the smaller of the limit for its disk and the configured
/// one. A disk that has not been measured sets no limit.
fn history_limit_bytes(disk: &DiskSpace, configured_bytes: Option<u64>) -> u64 {
    let disk_usage = disk.own().usage;
    let disk_limit_bytes = disk_usage.map_or(u64::MAX, DiskUsage::protected_bytes);
    disk_limit_bytes.min(configured_bytes.unwrap_or(u64::MAX))
}

/// Returns the timestamp up to which shards may delete their history: the oldest protected timestamp, but at most `now`.
///
/// `now` must have been issued before this call, which makes the result safe against new protections. Their *owner*, such
/// as a backup, first stores the protection, and then chooses the timestamp at which it reads. So either this call finds
/// the protection, or the owner's timestamp is after `now`.
pub async fn deletable_through(member: &Member, now: Timestamp) -> Result<Timestamp> {
    let protections = member
        .call_system_leader(CALL, &ProtectionsCall::ReadLatest)
        .await?;
    reached("protections_read");
    Ok(protections.oldest(now).unwrap_or(now).min(now))
}

fn set_metrics(age: Duration, size_bytes: u64) {
    metrics::gauge!("kvorum_protected_history_seconds").set(age);
    metrics::gauge!("kvorum_protected_history_bytes").set(size_bytes as f64);
}

struct HistorySize {
    /// The size in all replicas on this node together.
    total_bytes: u64,
    /// The largest size of the changelog in any one replica.
    largest_changelog_bytes: u64,
}

/// Estimates the size of the history after `ts` in this node's replicas.
async fn history_after(multiraft: &MultiRaft, ts: Timestamp) -> Result<HistorySize> {
    let groups = multiraft.groups();
    let measure = move || {
        // After a split, several replicas read the same history. Count it once, with the largest of their sizes.
        let mut histories = BTreeMap::<ShardId, u64>::new();
        let mut largest_changelog_bytes = 0;
        for group in groups {
            let replica = group.replica();
            let state = replica.state();
            let changelogs = replica
                .view()
                .and_then(|view| kvorum_shard::change_bytes_after(&*view, &state, ts));
            // A replica that is being replaced must not stop the garbage collection of the others.
            let changelogs = changelogs.unwrap_or_else(|error| {
                tracing::debug!(shard = %group.id(), %error, "can't measure the protected history");
                BTreeMap::new()
            });
            let changelog_bytes: u64 = changelogs.values().sum();
            largest_changelog_bytes = largest_changelog_bytes.max(changelog_bytes);

            for (shard, change_bytes) in changelogs {
                // Also measure the old versions, because some keyspaces have no changelog.
                let rows = shard_history::between(shard, ts, Timestamp::MAX);
                let version_bytes = group.engine().approximate_bytes(Family::History, &rows);
                let size_bytes = histories.entry(shard).or_default();
                *size_bytes = change_bytes.max(version_bytes).max(*size_bytes);
            }
        }
        Ok(HistorySize {
            total_bytes: histories.values().sum(),
            largest_changelog_bytes,
        })
    };
    run_blocking("measuring the protected history", measure).await
}

/// Updates the gaps that this node reports. Wakes the system shard only if they seem to have changed.
pub async fn update_gaps(member: &Member, known: &ProtectionsView) -> Result<()> {
    let now = known.now;
    let replicas = member
        .replicas()
        .overlapping(&keyspace::user_range(&KeyRange::all()));
    let truncated = replicas
        .iter()
        .map(|replica| replica.group().state().truncated)
        .max()
        .unwrap_or_default();
    if known.protections.gaps(truncated, now) == *member.protections.gaps.lock() {
        return Ok(());
    }

    // `known` may be outdated: this node may have applied the deletion of a changelog up to `truncated`, but not yet the
    // record of the new backup that allowed it. That would look like a gap, so use the leader's latest protections.
    let latest = member
        .call_system_leader(CALL, &ProtectionsCall::ReadLatest)
        .await?;
    *member.protections.gaps.lock() = latest.gaps(truncated, now);
    Ok(())
}

/// Returns a problem for each gap.
pub fn problems(protections: &KnownProtections) -> Vec<Problem> {
    protections.gaps.lock().iter().map(problem).collect()
}

fn problem(gap: &ScheduleGap) -> Problem {
    let ScheduleGap {
        owner,
        after,
        before,
    } = gap;
    let time = |ts: &Timestamp| {
        humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ts.unix_ms()))
    };
    match before {
        None => Problem::new(
            ProblemKind::BackupGap,
            format!(
                "the changes after the last backup of {owner} were deleted, so the time from {} until its next full \
                 backup can't be restored",
                time(after)
            ),
            format!(
                "make sure that `kvorum backup schedule` is running. If this schedule is no longer used, run `kvorum \
                 cluster protections --release {owner}`"
            ),
        ),
        Some(before) => Problem::new(
            ProblemKind::BackupGap,
            format!(
                "the backups of {owner} can't restore the time from {} to {}",
                time(after),
                time(before)
            ),
            "if `kvorum backup verify` names missing or damaged files, check the storage. Otherwise, add disk space, or \
             run `kvorum backup schedule` with a shorter --every or a longer --protect-for. This warning ends after a day",
        ),
    }
}
