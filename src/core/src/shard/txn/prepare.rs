//! Preparing a transaction in a shard: validates the shard's part and acquires its locks.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::lock_row::{LockKind, StoredLock};
use super::record::{self, TxnRow};
use super::validate::{self, StagedWrites};
use super::{deletion, lock};
use crate::shard::context::TxnExecution;
use kvorum_storage::engine::View;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{AbortReason, Outcome, Refusal, Result, Timestamp, TxnId, TxnOutcome, TxnPart, TxnWrite};

#[derive(Clone, Copy)]
pub(in crate::shard) struct PrepareBody<'c> {
    pub primary: &'c Bytes,
    pub part: &'c TxnPart,
    pub listed: Option<&'c Vec<Bytes>>,
}

/// Prepares the shard's part of a transaction.
///
/// A repeated prepare never acquires locks again (rule R8 in docs/architecture/rules.md). While the locks are held,
/// it returns the original prepare timestamp. After that, it returns the decision.
///
/// The transaction is aborted in the following cases, and this outcome is recorded for retries:
///
/// - Data that the transaction read has changed, or will change if the holder of a lock commits.
/// - A younger transaction holds a conflicting lock. Transactions wait only for older ones, so that they
///   never wait for each other in a cycle.
/// - An addition to a counter fails.
///
/// Otherwise, if an older transaction holds a conflicting lock, nothing is recorded, and the command is
/// repeated when the lock is released (rule R9).
pub(in crate::shard) fn prepare(exec: &mut TxnExecution<'_, '_>, body: PrepareBody<'_>) -> Result<Outcome> {
    let PrepareBody { primary, part, listed } = body;
    if !part.deletions.is_empty() {
        return deletion::prepare(exec, primary, &part.deletions);
    }
    let context = exec.context();
    if context.counts.locks > 0
        && let Some(prepare_ts) = prepare_ts_of_locks(&*exec.overlay, part, context.id)?
    {
        return Ok(Outcome::Txn(TxnOutcome::Prepared { prepare_ts }));
    }
    let first_written = part.writes.first().map(TxnWrite::key);
    if let Some(known) = record::find_result(&*exec.overlay, context, first_written, named_keys(part))? {
        return Ok(Outcome::Txn(known));
    }
    if let Some(refusal) = context.too_old() {
        return Ok(Outcome::Refused(refusal));
    }
    if let Some(reason) = validate::find_abort_reason(&*exec.overlay, context, part)? {
        return record_abort(exec, body, reason);
    }
    if let Some(blocking) = validate::find_lock(&*exec.overlay, context, part)? {
        if blocking.allows_waiting(context.id) {
            return Ok(Outcome::Refused(Refusal::Locked(blocking.lock)));
        }
        return record_abort(exec, body, AbortReason::Locked(blocking.lock));
    }
    let staged = match validate::stage_writes(&*exec.overlay, context, part)? {
        Ok(staged) => staged,
        Err(reason) => return record_abort(exec, body, reason),
    };
    lock_all(exec, primary, part, staged)?;
    if let Some(listed) = listed {
        record::put(exec, primary, None, &TxnRow::Staging { listed: listed.clone() });
    }
    Ok(Outcome::Txn(TxnOutcome::Prepared { prepare_ts: context.timestamp }))
}

/// Returns the keys at which a rollback marker may be stored: all keys of the part, and the start of each
/// range.
fn named_keys(part: &TxnPart) -> BTreeSet<&Bytes> {
    let ranges = part.ranges.iter().map(|range| &range.start);
    part.reads.iter().chain(part.writes.iter().map(TxnWrite::key)).chain(ranges).collect()
}

/// Returns the prepare timestamp if all locks of the part are held.
fn prepare_ts_of_locks(view: &dyn View, part: &TxnPart, id: TxnId) -> Result<Option<Timestamp>> {
    let mut prepared = None;
    for key in part.reads.iter().chain(part.writes.iter().map(TxnWrite::key)) {
        match lock::own_lock(view, key, id)? {
            Some(held) => prepared = prepared.max(Some(held.prepare_ts)),
            None => return Ok(None),
        }
    }
    for range in &part.ranges {
        match lock::own_range_lock(view, range, id)? {
            Some(held) => prepared = prepared.max(Some(held.prepare_ts)),
            None => return Ok(None),
        }
    }
    Ok(prepared)
}

/// Acquires all locks of the part. A key that is both read and written receives only a write lock.
fn lock_all(
    exec: &mut TxnExecution<'_, '_>,
    primary: &Bytes,
    part: &TxnPart,
    staged: StagedWrites,
) -> Result<()> {
    let written: BTreeSet<&Bytes> = part.writes.iter().map(TxnWrite::key).collect();
    let only_read = part.reads.iter().filter(|key| !written.contains(key));
    let reads = only_read.map(|key| (key.clone(), LockKind::Read));
    let writes = staged.into_iter().map(|(key, value, metadata)| (key, LockKind::Write { value, metadata }));
    let ranges =
        part.ranges.iter().map(|range| (range.start.clone(), LockKind::Range { end: range.end.clone() }));
    let (txn, prepare_ts) = (exec.context.id, exec.context.timestamp);
    let locks = reads.chain(writes).chain(ranges).map(|(key, kind)| {
        let primary = primary.clone();
        StoredLock { key, txn, primary, prepare_ts, kind, others: None }
    });
    let locks = locks.collect();
    lock::acquire_all(exec, locks)
}

/// Records that the transaction is aborted, so that a retry of the prepare finds this result. If the part
/// contains the primary key, the record is stored there, so that status queries find it, too. Otherwise, the
/// record is stored at the smallest key of the part.
fn record_abort(
    exec: &mut TxnExecution<'_, '_>,
    body: PrepareBody<'_>,
    reason: AbortReason,
) -> Result<Outcome> {
    let keys = named_keys(body.part);
    let key = keys.get(body.primary).or_else(|| keys.first()).copied();
    if let Some(key) = key.filter(|_| !bugs::on(Bug::RefusalNotRecorded)) {
        record::put_aborted(exec, key, reason.clone())?;
    }
    Ok(Outcome::Txn(TxnOutcome::Aborted { reason }))
}
