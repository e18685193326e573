//! Garbage collection. Leaders advance the safe points of their shards, and every node lets its storage
//! engine delete old data once the new safe points are durable.
//!
//! Each shard has two timestamps. The changelog is truncated up to the *truncation timestamp*. Versions that
//! were overwritten before the *safe point* are deleted. The changelog contains no values: they are read from
//! the versions. So versions are kept at least as long as the changelog, and the safe point is never newer
//! than the truncation timestamp:
//!
//! ```text
//! retention    changelog truncated up to    safe point
//! 1 h          1 h ago                      1 h ago
//! 1 min        1 min ago                    10 min ago, for running transactions
//! ```
//!
//! These times are counted back from the last write. When the writes stop, both timestamps catch up with the last write in a
//! few large steps ([`garbage::idle_safe_point`]), and the shard then hibernates undisturbed.
//!
//! Neither timestamp passes a [protected timestamp](kvorum_changelog::protection). A shard is *due* if its timestamps
//! can advance far enough to be worth a write to its log.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::compaction::Compactor;
use super::protected_history::{self, ProtectionsView};
use crate::tuning::{GC_ADVANCE_TIMEOUT, MAX_GC_INTERVAL, MIN_GC_INTERVAL};
use kvorum_context::config::ChangelogRetention;
use kvorum_disk_policy::garbage;
use kvorum_member::Member;
use kvorum_platform::AlignedTimer;
use kvorum_platform::task::run_blocking;
use kvorum_replica::replica::Replica;
use kvorum_shard::{self as shard, ShardState};
use kvorum_types::{Operation, RequestId, Result, ShardId, Timestamp, limits};

/// Runs garbage collection until the node stops.
pub async fn run(
    member: Weak<Member>,
    compactor: Arc<Compactor>,
    changelog: ChangelogRetention,
    stopping: CancellationToken,
) {
    let mut timer = AlignedTimer::new(gc_interval(changelog));
    let mut protections = match member.upgrade() {
        Some(member) => member.protections.applied.subscribe(),
        None => return,
    };
    // The shards that were not due in the last pass, with the inputs of that check.
    let mut checked = HashMap::new();
    loop {
        let is_tick = tokio::select! {
            biased;
            () = stopping.cancelled() => return,
            _ = timer.tick() => true,
            Ok(()) = protections.changed() => false,
        };
        let Some(member) = member.upgrade() else {
            return;
        };

        // A tick of the timer causes a pass over all replicas. A changed protection doesn't, because protections are
        // renewed too often for that. Both update the reported gaps: the times that a backup schedule can't restore,
        // because their history has been deleted.
        match ProtectionsView::read(&member).await {
            Ok(known) => {
                if is_tick {
                    let pass = advance_safe_points(&member, changelog, &known, &mut checked);
                    if let Err(error) = pass.await {
                        tracing::debug!(%error, "can't advance the safe points; retrying");
                    }
                }
                if let Err(error) = protected_history::update_gaps(&member, &known).await {
                    tracing::debug!(%error, "can't check the backup schedules for gaps; retrying");
                }
            }
            Err(error) => tracing::debug!(%error, "can't read the protected timestamps; retrying"),
        }

        if is_tick && let Err(error) = compactor.publish(&member).await {
            tracing::warn!(%error, "can't sync the safe points; no old data is deleted until the next attempt");
        }
    }
}

/// The state in which a shard was found not to be due. Until this changes, its changelog needn't be measured again.
#[derive(PartialEq, Eq)]
struct CheckedShard {
    /// The timestamp of the shard's last command.
    closed: Timestamp,
    /// The oldest protected timestamp.
    protected: Timestamp,
}

/// The timestamps up to which a shard may delete its history.
#[derive(Clone, Copy)]
struct HistoryLimits {
    safe_point: Timestamp,
    /// The truncation timestamp of the changelog.
    truncated: Timestamp,
}

impl HistoryLimits {
    /// Lowers both limits, so that no history after `deletable` is deleted.
    fn capped_at(self, deletable: Timestamp) -> Self {
        Self {
            safe_point: self.safe_point.min(deletable),
            truncated: self.truncated.min(deletable),
        }
    }
}

/// Makes one pass over the shards that this node leads, and advances the limits of those that are due.
///
/// Getting the exact time and the latest protections would wake the system shard. So each shard goes through two steps:
///
/// 1. Decide whether it is due, with an estimate of the time and with the `known` protections, which may be outdated.
/// 2. If it is, get a timestamp from the oracle and the latest protections. These limit what is really deleted.
///
/// `checked` has the shards that were not due in the last pass, and is replaced with those of this pass. While the inputs
/// of such a shard are unchanged, its changelog is not measured again. It can then become due only by being idle.
async fn advance_safe_points(
    member: &Member,
    changelog: ChangelogRetention,
    known: &ProtectionsView,
    checked: &mut HashMap<ShardId, CheckedShard>,
) -> Result<()> {
    kvorum_platform::count_work("gc_passes", 1);
    let checked_before = std::mem::take(checked);
    let estimate = estimated_now(member);

    // Revoke the protections for which the node has no space. Step 1 uses the oldest one that remains.
    let oldest_protected = protected_history::revoke_oversized(member, changelog, known).await?;
    // Without a protection, nothing holds the limits back.
    let protected = oldest_protected.unwrap_or(Timestamp::MAX);

    // The limit from the latest protections, for step 2. The first shard that is due reads it for the whole pass.
    let mut confirmed_deletable = None;

    for replica in member.replicas().all() {
        if replica.check_leads().is_err() {
            continue;
        }
        let shard = replica.group().id();
        let state = replica.group().state();
        let inputs = CheckedShard {
            closed: state.closed,
            protected,
        };

        // Step 1. A shard is due because of new writes, or because it has been idle for long enough.
        let is_unchanged = checked_before.get(&shard) == Some(&inputs);
        let measured = if is_unchanged {
            Ok(None)
        } else {
            limits_after_writes(&replica, changelog, protected).await
        };
        let after_writes = match measured {
            Ok(limits) => limits,
            Err(error) => {
                tracing::warn!(%shard, %error, "can't determine the size of the changelog; retrying");
                continue;
            }
        };
        let is_due = after_writes.is_some()
            || limits_when_idle(&state, changelog, protected, estimate).is_some();
        if !is_due {
            checked.insert(shard, inputs);
            continue;
        }

        // Step 2. The limits of an idle shard depend on the time, whose estimate may be wrong. So compute them again.
        let now = member.timestamps.take(1).await?;
        let cluster_time = member.timestamps.reached(now);
        let when_idle = limits_when_idle(&state, changelog, protected, cluster_time);
        let Some(wanted) = after_writes.or(when_idle) else {
            continue;
        };

        // Keep the history that is protected.
        let deletable = match confirmed_deletable {
            Some(deletable) => deletable,
            None => protected_history::deletable_through(member, now).await?,
        };
        confirmed_deletable = Some(deletable);

        let limits = wanted.capped_at(deletable);

        // If this fails, for example because the shard has no majority, continue with the other shards.
        if let Err(error) = advance(&replica, limits, now).await {
            tracing::debug!(%shard, %error, "can't advance the safe point; retrying");
        }
    }
    Ok(())
}

/// Writes new limits to the log of a shard. `now` is a new timestamp.
async fn advance(replica: &Replica, limits: HistoryLimits, now: Timestamp) -> Result<()> {
    let id = RequestId {
        seen_ts: now,
        unique: kvorum_platform::random(),
    };
    let operation = Operation::AdvanceSafePoint {
        safe_point: limits.safe_point,
        truncated: limits.truncated,
        is_urgent: false,
    };
    let deadline = Instant::now() + GC_ADVANCE_TIMEOUT;
    replica.execute(id, &operation, deadline).await?;
    Ok(())
}

/// Returns the next limits of a shard without recent writes, or `None` if it is too early to advance them.
fn limits_when_idle(
    state: &ShardState,
    changelog: ChangelogRetention,
    protected: Timestamp,
    now: Timestamp,
) -> Option<HistoryLimits> {
    // `idle_safe_point` stays at least `retention_ms` behind the time that it is given. Giving it at most
    // `protected + retention_ms` therefore keeps the safe point from passing `protected`.
    let retention_ms = as_ms(changelog.time).max(limits::RETENTION_MS);
    let now_ms = now.ms().min(protected.ms().saturating_add(retention_ms));
    let safe_point = garbage::idle_safe_point(state, Timestamp::from_ms(now_ms), retention_ms)?;
    Some(HistoryLimits {
        safe_point,
        truncated: safe_point,
    })
}

/// Returns the next limits of a shard, counted back from its last write, or `None` if it is too early to advance them.
async fn limits_after_writes(
    replica: &Replica,
    changelog: ChangelogRetention,
    protected: Timestamp,
) -> Result<Option<HistoryLimits>> {
    let rows = replica.group().replica();
    let state = rows.state();
    let last_write = replica.context.timestamps.reached(state.garbage.last_write);
    let before_last_write = |ms: u64| Timestamp::from_ms(last_write.ms().saturating_sub(ms));

    // The changelog is limited by its age and by its size.
    let by_age = before_last_write(as_ms(changelog.time));
    let measured = state.clone();
    let find = move || shard::truncation_point(&*rows.view()?, &measured, changelog.size_bytes);
    let by_size = run_blocking("reading the changelog", find).await?;
    let truncated = by_age.max(by_size.unwrap_or_default()).min(protected);

    // Keep the versions that running transactions need, and those to which the remaining changelog refers.
    let for_transactions = before_last_write(limits::RETENTION_MS);
    let for_changelog = truncated.max(state.truncated);
    let safe_point = for_transactions.min(for_changelog).min(protected);

    // Each advance is a write to the log, so small ones wait unless the changelog is too large.
    let interval_ms = as_ms(gc_interval(changelog));
    let has_advanced = |new: Timestamp, old: Timestamp| new.ms() > old.ms() + interval_ms;
    let is_large_step =
        has_advanced(safe_point, state.safe_point) || has_advanced(truncated, state.truncated);
    let is_too_large = by_size.is_some();
    let is_due = is_large_step || (is_too_large && truncated > state.truncated);
    if !is_due {
        return Ok(None);
    }
    Ok(Some(HistoryLimits {
        safe_point,
        truncated,
    }))
}

/// Estimates the cluster's time. Unlike a new timestamp, this doesn't wake the system shard.
pub(crate) fn estimated_now(member: &Member) -> Timestamp {
    let clock = Timestamp::from_ms(member.clocks.compare().cautious_time().0);
    match member.timestamps.cluster_time() {
        Some(cluster_time) => cluster_time.max(clock),
        None => clock,
    }
}

/// Returns the time between two passes.
pub fn gc_interval(changelog: ChangelogRetention) -> Duration {
    MAX_GC_INTERVAL.min(changelog.time / 4).max(MIN_GC_INTERVAL)
}

fn as_ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
