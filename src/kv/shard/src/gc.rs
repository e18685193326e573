//! Garbage collection: the safe point, and which rows of a shard may be removed.
//!
//! A shard has two limits for old data. Reads below the *safe point* are refused, so the versions that only they would
//! need can be removed. The changelog is *truncated* up to a second timestamp, which is never below the safe point.

use super::context::CommandContext;
use super::participant::{lock, record};
use kvorum_rows::engine::Family;
use kvorum_rows::mvcc;
use kvorum_rows::shard_history;
use kvorum_types::{Outcome, Result, Timestamp, limits};

/// Advances the safe point towards `wanted_safe_point`, and truncates the changelog towards `wanted_truncated`, but at
/// least up to the safe point.
///
/// The safe point stays at least [`limits::RETENTION_MS`] behind the command's timestamp, so that it never
/// passes the start timestamp of a running transaction (rule R7 in docs/architecture/rules.md). The changelog may
/// be truncated beyond the safe point, but not beyond the oldest write lock. No rows are deleted here: each
/// replica removes them during compaction.
///
/// With `is_urgent`, the retention is ignored. Requests that began before the new safe point are then refused as too old.
///
/// Locks never hold the safe point back. A large deletion keeps its locks until it has copied all values to the history,
/// and a full disk has room for that only if the first copies can be removed meanwhile. The locks can still be resolved.
/// If the commit is at or before the safe point, its old versions and changes have expired when they are written.
pub(super) fn advance_safe_point(
    context: &mut CommandContext<'_, '_>,
    wanted_safe_point: Timestamp,
    wanted_truncated: Timestamp,
    is_urgent: bool,
) -> Result<Outcome> {
    // Consumers receive only the changes before the oldest write lock. Keep all later changes for them.
    let oldest = lock::oldest_write_lock(context.view(), context.state.counts, context.range())?;
    let state = &mut *context.state;
    let timestamp = context.timestamp;
    let resolved = oldest.map_or(timestamp, |lock| lock.prepare_ts.prev());
    let by_retention = Timestamp::from_ms(timestamp.ms().saturating_sub(limits::RETENTION_MS));
    let limit = if is_urgent { timestamp } else { by_retention };

    // Neither timestamp ever moves back.
    let safe_point = wanted_safe_point.min(limit);
    let truncated = wanted_truncated.min(resolved);
    state.safe_point = state.safe_point.max(safe_point);
    state.truncated = state.truncated.max(truncated).max(state.safe_point);

    // A history that was inherited in a split or merge is no longer needed once the safe point has reached its end.
    state
        .inherited
        .retain(|history| history.through > state.safe_point);
    state.constraints.expire(timestamp);
    state.constraints.forget_periods(state.safe_point);
    Ok(Outcome::SafePoint {
        safe_point: state.safe_point,
    })
}

/// Returns whether a replica may remove a row. `gc_watermark` is the timestamp in
/// [`GcWatermark`](mvcc::GcWatermark) that applies to the row's family.
///
/// A replica may remove versions that were superseded at or before the watermark, and tombstones and
/// changelog rows at or below it. It may also remove recorded outcomes and ABORTED records that are no longer
/// needed. Locks, STAGING and COMMITTED records are never removed. Malformed rows are kept, so that reads can
/// report them.
///
/// The watermark must be durable on this replica and not above the timestamp of any read in progress. Reads
/// and commands then have the same results whether or not a row has been removed yet, even after a crash.
pub fn may_drop(family: Family, key: &[u8], value: &[u8], gc_watermark: Timestamp) -> bool {
    let may = match family {
        Family::Txn => match record::parse_key(key) {
            Some((_, id)) => record::may_drop_record(id, value, gc_watermark),
            None => Ok(false),
        },
        Family::Changelog => {
            Ok(shard_history::timestamp(key).is_some_and(|commit_ts| commit_ts <= gc_watermark))
        }
        _ => mvcc::may_drop_version(family, key, value, gc_watermark),
    };
    may.unwrap_or(false)
}
