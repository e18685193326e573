//! The commands at a transaction's primary key: commit the transaction, abort it, and delete its record.
//!
//! The *primary key* is one of the transaction's written keys. The *record* stored there says how the transaction stands:
//!
//! | Record | Meaning |
//! | --- | --- |
//! | STAGING | The transaction is committed if it holds locks on all keys that the record lists. |
//! | COMMITTED | It is committed. Locks may remain, and releasing them turns their values into versions. |
//! | ABORTED | It is aborted. Locks may remain, and releasing them drops their values. |
//! | none | It is undecided, or it has ended and its record was deleted. A version that it has written proves a commit. |
//!
//! In each command, `spans` are the ranges in which the transaction may hold locks. The rules R5 to R7 are in
//! docs/architecture/rules.md.

use bytes::Bytes;

use super::record::{self, TxnRow};
use super::{deletion, lock, resolve};
use crate::context::CommandContext;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{AbortReason, Decision, KeyRange, Outcome, Result, Timestamp, TxnOutcome};

/// Commits the transaction: writes the COMMITTED record and finishes the transaction in this shard. This
/// requires that the transaction holds a lock on the primary key. Without this lock, the transaction has
/// already been decided or was never prepared.
///
/// Two outcomes report a commit. `Decided` also says that the transaction has no locks left in this shard, so the caller
/// needn't send `ResolveLocks` to it. `Committed` makes no such promise.
pub fn decide(
    context: &mut CommandContext<'_, '_>,
    primary: &Bytes,
    commit_ts: Timestamp,
    spans: &[KeyRange],
) -> Result<Outcome> {
    let existing = record::own(context, primary)?;
    let is_undecided = matches!(existing, None | Some(TxnRow::Staging { .. }));
    let is_locked = lock::own_lock(context.view(), primary, context.id)?.is_some();
    if !is_locked || !is_undecided {
        let known = record::find_result(context, Some(primary), [primary])?;
        return Ok(Outcome::Txn(known.unwrap_or(TxnOutcome::NotPrepared)));
    }

    // The work of one command is limited. If the command has reached this limit (it is *full*), the release may have
    // stopped early, and `ResolveLocks` must release the remaining locks.
    release_own(context, primary, spans, Decision::Committed { commit_ts })?;
    let may_have_locks = context.is_full() && !bugs::on(Bug::DecideCoversRemainingLocks);

    let spans = spans.to_vec();
    record::put(context, primary, &TxnRow::Committed { commit_ts, spans });

    if may_have_locks {
        return Ok(Outcome::Txn(TxnOutcome::Committed { commit_ts }));
    }
    let covered = context.range().clone();
    Ok(Outcome::Txn(TxnOutcome::Decided { commit_ts, covered }))
}

/// Aborts the transaction: writes the ABORTED record and releases the transaction's locks in this shard. Has
/// no effect if a record or the version at the primary key proves a commit (rule R6). A STAGING record is
/// replaced only if `certain` is set, which means that the transaction can no longer be committed (rule R5).
pub fn abort(
    context: &mut CommandContext<'_, '_>,
    primary: &Bytes,
    certain: bool,
    spans: &[KeyRange],
) -> Result<Outcome> {
    if let Some(TxnRow::Staging { listed }) = record::own(context, primary)?
        && !certain
    {
        return Ok(Outcome::Txn(TxnOutcome::StillStaging { listed }));
    }
    if let Some(known) = record::find_result(context, Some(primary), [primary])? {
        if matches!(known, TxnOutcome::Aborted { .. }) {
            release_own(context, primary, spans, Decision::Aborted)?;
        }
        return Ok(Outcome::Txn(known));
    }
    let had_locks = release_own(context, primary, spans, Decision::Aborted)?;

    // Don't write an ABORTED record for an old transaction that has no locks here. The record could be wrong:
    // the transaction may have been committed so long ago that its version and record have been removed. The
    // record is also unnecessary, because a late prepare is refused for its age (rule R7).
    if !had_locks && context.too_old().is_some() {
        return Ok(Outcome::Txn(TxnOutcome::AbortedLate));
    }

    let reason = AbortReason::RolledBack;
    let aborted = TxnRow::Aborted {
        reason: reason.clone(),
    };
    record::put(context, primary, &aborted);
    Ok(Outcome::Txn(TxnOutcome::Aborted { reason }))
}

/// Deletes the COMMITTED record after all participants have finished (rule R7). Other records are kept.
pub fn forget(context: &mut CommandContext<'_, '_>, primary: &Bytes) -> Result<Outcome> {
    if matches!(
        record::own(context, primary)?,
        Some(TxnRow::Committed { .. })
    ) {
        record::delete(context, primary);
    }
    Ok(Outcome::Txn(TxnOutcome::Forgotten))
}

/// Releases the transaction's locks in this shard: those in `spans`, and the lock on the primary key. Returns
/// whether any lock was released.
fn release_own(
    context: &mut CommandContext<'_, '_>,
    primary: &Bytes,
    spans: &[KeyRange],
    decision: Decision,
) -> Result<bool> {
    let has_primary = spans.iter().any(|span| span.contains(primary));
    let primary_span = (!has_primary).then(|| KeyRange::single(primary.clone()));
    let mut has_released = false;

    // Release the locks in `spans` before the lock on the primary key. That lock may contain a list of the
    // transaction's other locks in this shard. Without the list, `spans` would have to be searched for them.
    for span in spans.iter().chain(&primary_span) {
        let Some(span) = context.range().intersect(span) else {
            continue;
        };
        let released = resolve::release(context, &span, decision)?;
        has_released |= released.first.is_some();

        // After a merge, the shard can contain several parts of the transaction, which were prepared separately.
        // Normally, the versions that a part has written prove the commit. A part that has only read leaves no
        // version, so the decision may have to be recorded for it.
        if matches!(decision, Decision::Committed { .. }) {
            resolve::record_decision(context, &span, released, decision)?;
        } else {
            // An abort also releases the locks on the ranges that the transaction would have deleted.
            deletion::release(context, &span, decision)?;
        }
    }
    Ok(has_released)
}
