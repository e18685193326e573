//! Deleting all keys of a range atomically, however many there are (rule R12 in docs/architecture/rules.md).
//!
//! One *deletion lock* stands for a staged tombstone at every key of its range. After the commit, each `ResolveLocks`
//! command writes some of these tombstones, and shortens the lock:
//!
//! ```text
//! prepared at 10     [a=1   b=2   c=3   d=4]     writers wait; readers ask the primary (rule R3)
//! committed at 12    [a=1   b=2   c=3   d=4]     a read at 12 finds no key
//! ResolveLocks        a†12  b†12 [c=3   d=4]     a and b can be written again
//! ResolveLocks        a†12  b†12  c†12  d†12
//! ```
//!
//! A deletion lock overlaps no other lock, except for the read locks of its own transaction.

use bytes::Bytes;

use super::lock::{self, Access};
use super::lock_row::{LockKind, StoredLock};
use super::{record, validate};
use crate::context::CommandContext;
use crate::tuning::DELETION_STEP_BYTES;
use kvorum_rows::mvcc::{self, ScannedKey, Version};
use kvorum_types::{
    AbortReason, CommitWindow, Decision, Direction, KeyRange, Outcome, Refusal, Result, Timestamp,
    TxnOutcome, TxnPart,
};

/// Deleting a key writes it in this many rows.
const ROWS_PER_KEY: usize = 5;
const ROW_HEADER_BYTES: usize = 48;

/// Locks ranges for their deletion. Nothing was read, so only the locks of other transactions can prevent this, or a value
/// that the transaction's overwrite guard protects. The new locks keep all further values out of the ranges.
///
/// A repeated prepare keeps the existing locks, and locks only the keys between them. If it arrives after the
/// commit, these new locks [delete nothing](StoredLock::deletes_at).
pub(super) fn prepare(
    context: &mut CommandContext<'_, '_>,
    primary: &Bytes,
    part: &TxnPart,
) -> Result<Outcome> {
    let ranges = &part.deletions;
    if let Some(known) =
        record::find_result(context, None, ranges.iter().map(|range| &range.start))?
    {
        return Ok(Outcome::Txn(known));
    }
    if let Some(refusal) = context.too_old() {
        return Ok(Outcome::Refused(refusal));
    }

    let is_offline = context.state.constraints.refuses_txn(part);
    let reason = match context.excess {
        // An earlier evaluation of this command has exceeded the largest budget.
        Some(excess) => Some(AbortReason::OverBudget(excess)),
        None => validate::find_changed_range(context, part, &mut None)?,
    };
    // Record the abort at the first range, so that a delayed copy of the prepare can't succeed (rule R8).
    if let (Some(reason), Some(first)) = (reason, ranges.first()) {
        return abort(context, first, reason);
    }

    let mut missing = Vec::new();
    for range in ranges {
        if let Some(lock) = lock::find_conflict(context, Access::Delete(range))? {
            if context.may_wait_for(lock.txn) {
                return Ok(Outcome::Refused(Refusal::Locked(lock)));
            }
            return abort(context, range, AbortReason::Locked(lock));
        }

        // Find the parts of the range that an earlier attempt has not locked.
        let locked: Vec<_> = own_locks(context, range)?
            .iter()
            .map(StoredLock::range)
            .collect();
        missing.extend(range.without(&locked));
    }

    // The repetition of a complete prepare succeeds, because a restore waits for the locks from before its start.
    if is_offline
        && !missing.is_empty()
        && let Some(first) = ranges.first()
    {
        return abort(context, first, AbortReason::Offline);
    }

    let txn = context.id;
    let prepare_ts = context.timestamp;
    for KeyRange { start: key, end } in missing {
        let primary = primary.clone();
        let kind = LockKind::Deletion { end };
        lock::insert(
            context,
            StoredLock {
                key,
                txn,
                primary,
                prepare_ts,
                expires_at: None,
                kind,
                others: None,
            },
        );
    }

    Ok(Outcome::Txn(TxnOutcome::Prepared(CommitWindow::since(
        prepare_ts,
    ))))
}

/// Aborts the transaction, and records this at the first key of `range`, where a repeated prepare finds it.
fn abort(
    context: &mut CommandContext<'_, '_>,
    range: &KeyRange,
    reason: AbortReason,
) -> Result<Outcome> {
    record::put_aborted(context, &range.start, reason.clone())?;
    Ok(Outcome::Txn(TxnOutcome::Aborted { reason }))
}

/// Returns the deletion locks of the command's transaction in `span`.
fn own_locks(context: &CommandContext<'_, '_>, span: &KeyRange) -> Result<Vec<StoredLock>> {
    if context.state.counts.deletion_locks == 0 {
        return Ok(Vec::new());
    }
    let mut locks = lock::deletions_from(context.view(), &context.range().start, span)?;
    for pair in locks.windows(2) {
        assert!(
            pair[0].range().intersect(&pair[1].range()).is_none(),
            "rule R12: deletion locks don't overlap"
        );
    }
    locks.retain(|held| held.txn == context.id);
    Ok(locks)
}

/// Releases the transaction's deletion locks in `span`, which must be in the shard. After a commit, this can take
/// several commands: the result is then the key at which the next one continues, which is after the start of `span`.
pub(super) fn release(
    context: &mut CommandContext<'_, '_>,
    span: &KeyRange,
    decision: Decision,
) -> Result<Option<Bytes>> {
    let mut has_deleted = false;
    for held in own_locks(context, span)? {
        let Some(part) = held.range().intersect(span) else {
            continue;
        };
        // The limits in `delete_first_keys` apply to each call, so a command writes tombstones for at most one lock.
        if has_deleted {
            return Ok(Some(part.start));
        }

        if let Decision::Committed { commit_ts } = decision
            && held.deletes_at(commit_ts)
        {
            has_deleted = true;
            let stopped_at = delete_first_keys(context, &part, commit_ts)?;
            if let Some(next_key) = stopped_at {
                // The keys from `next_key` on have no tombstones yet, so they must stay locked.
                let deleted = KeyRange {
                    start: part.start,
                    end: Some(next_key.clone()),
                };
                unlock_part(context, &held, &deleted);
                return Ok(Some(next_key));
            }
        }
        unlock_part(context, &held, &part);
    }
    Ok(None)
}

/// Replaces a lock with its parts before and after `part`, if there are any.
fn unlock_part(context: &mut CommandContext<'_, '_>, held: &StoredLock, part: &KeyRange) {
    lock::remove(context, held);
    for kept in held.range().without([part]) {
        lock::insert(context, held.with_range(kept));
    }
}

/// Writes tombstones for the first keys of a range. Returns the first key that it has not examined, or `None` if it has
/// finished the range.
fn delete_first_keys(
    context: &mut CommandContext<'_, '_>,
    range: &KeyRange,
    commit_ts: Timestamp,
) -> Result<Option<Bytes>> {
    let max_rows = context.meter.budget().range_rows.max(1);
    let mut existing = Vec::new();
    let mut size_bytes = 0;
    let mut rest = None;
    for (examined, scanned) in
        mvcc::scan(context.view(), range, Direction::Forward, Timestamp::MAX).enumerate()
    {
        let ScannedKey { key, row } = scanned?;
        // The new rows must not keep the buffers of the scan in memory.
        let key = Bytes::copy_from_slice(&key);
        if examined >= max_rows || size_bytes >= DELETION_STEP_BYTES {
            rest = Some(key);
            break;
        }
        if let Some(row) = row {
            size_bytes += ROWS_PER_KEY * (ROW_HEADER_BYTES + key.len())
                + row.inline_value().map_or(0, Bytes::len);
            existing.push((key, row));
        }
    }

    let tombstone = Version::tombstone(commit_ts, context.id);
    for (key, row) in existing {
        context.write(&key, Some(row), &tombstone)?;
    }
    Ok(rest)
}
