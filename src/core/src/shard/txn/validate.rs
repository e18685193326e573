//! Validation of transactions before a commit or prepare: the data they read must be unchanged, and no
//! conflicting locks may exist.

use bytes::Bytes;

use super::lock::{self, Access};
use super::lock_row::StagedMetadata;
use crate::counter;
use crate::shard::budget::Interruption;
use crate::shard::context::{CommandContext, CommandSupport};
use crate::shard::counter::stored_sum;
use crate::shard::search::{SearchStep, search_rows};
use crate::shard::single;
use kvorum_storage::engine::View;
use kvorum_storage::mvcc;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{AbortReason, Condition, Lock, Result, TxnId, TxnPart, TxnWrite};

/// Returns why the transaction must be aborted regardless of locks: it has exceeded its budget, or a key that it has
/// read has changed since its start timestamp. Deletions are found as well. Their tombstones have not been
/// garbage-collected, because the safe point is not newer than the start timestamp: older transactions have already
/// been refused (rule R7).
pub(in crate::shard) fn find_abort_reason(
    view: &dyn View,
    context: CommandContext<'_>,
    part: &TxnPart,
) -> Result<Option<AbortReason>> {
    if let Some(excess) = context.support.excess {
        return Ok(Some(AbortReason::OverBudget(excess)));
    }
    let start_ts = context.id.seen_ts;
    if context.guards.changed_after(start_ts, &part.writes) {
        return Ok(Some(AbortReason::GuardChanged));
    }
    for key in &part.reads {
        if let Some(row) = mvcc::current(view, key, context.safe_point)?
            && row.version.commit_ts > start_ts
        {
            return Ok(Some(AbortReason::Changed { key: key.clone(), commit_ts: row.version.commit_ts }));
        }
    }
    if part.ranges.is_empty() {
        return Ok(None);
    }
    let CommandSupport { meter, search, .. } = context.support;
    let step = match search {
        Some(search) => search.result(),
        None => Some(search_rows(view, &part.ranges, &Bytes::new(), start_ts, meter.budget().range_rows)?),
    };
    match step {
        Some(SearchStep::Changed(change)) => Ok(Some(change)),
        Some(SearchStep::Unchanged) => Ok(None),
        Some(SearchStep::Paused(_)) | None => Err(meter.interrupt(Interruption::NeedsSearch)),
    }
}

/// A lock that blocks the commit or the prepare of another transaction.
pub(in crate::shard) struct BlockingLock {
    pub lock: Lock,
    /// Whether the blocked transaction has read data that the holder of the lock will change if it commits.
    changes_reads: bool,
}

impl BlockingLock {
    /// Returns whether transaction `id` may wait for the lock while it holds locks in other shards.
    ///
    /// A transaction waits only for older transactions. So there is never a cycle of transactions that wait
    /// for each other. An aborted transaction is retried with a new, larger id, and can then wait for all
    /// transactions that are already running.
    ///
    /// If the holder is about to change data that the transaction has read, waiting would not help: after the
    /// change, the transaction can't be committed.
    pub(in crate::shard) fn allows_waiting(&self, id: TxnId) -> bool {
        (self.lock.txn < id || bugs::on(Bug::WaitForYoungerTxns)) && !self.changes_reads
    }
}

pub(in crate::shard) fn find_lock(
    view: &dyn View,
    context: CommandContext<'_>,
    part: &TxnPart,
) -> Result<Option<BlockingLock>> {
    let reads = part.reads.iter().map(|key| Access::Read(key));
    let writes = part.writes.iter().map(|write| Access::Write(write.key()));
    let ranges = part.ranges.iter().map(Access::Range);
    for access in reads.chain(writes).chain(ranges) {
        if let Some(lock) = lock::find_conflict(view, context, access)? {
            // If the holder was prepared after this transaction started, its commit timestamp is also after
            // the start, so it would change the data that this transaction has read. Otherwise, the holder
            // may have been committed before the start, and this transaction may have read the new value.
            let changes_reads = !matches!(access, Access::Write(_)) && lock.prepare_ts > context.id.seen_ts;
            return Ok(Some(BlockingLock { lock, changes_reads }));
        }
    }
    Ok(None)
}

/// Keys with their new values and metadata. A key without a new value is deleted.
pub(in crate::shard) type StagedWrites = Vec<(Bytes, Option<Bytes>, StagedMetadata)>;

/// Returns the new value of each written key. For an addition, this is the sum. The sum can't become
/// outdated, because the same command also locks or writes the key. If an addition or a condition fails, returns
/// the reason. The keys must not be locked, because a lock may hide a committed value (rule R9).
pub(in crate::shard) fn stage_writes(
    view: &dyn View,
    context: CommandContext<'_>,
    part: &TxnPart,
) -> Result<Result<StagedWrites, AbortReason>> {
    for Condition { key, expect } in &part.conditions {
        let row = mvcc::current(view, key, context.safe_point)?;
        if !single::matches(view, key, row.as_ref(), expect)? && !bugs::on(Bug::LockingReadTrusted) {
            let commit_ts = row.map_or(context.timestamp, |row| row.version.commit_ts);
            return Ok(Err(AbortReason::Changed { key: key.clone(), commit_ts }));
        }
    }
    let mut staged = Vec::with_capacity(part.writes.len());
    for write in &part.writes {
        let value = match write {
            TxnWrite::Put { value, .. }
            | TxnWrite::LeasedPut { value, .. }
            | TxnWrite::RestoredPut { value, .. } => Some(value.clone()),
            TxnWrite::Delete { .. } => None,
            TxnWrite::Add { key, delta } => {
                let held = mvcc::current(view, key, context.safe_point)?;
                match stored_sum(key, held.as_ref(), *delta) {
                    Ok(sum) => Some(counter::text(sum)),
                    Err(refusal) => return Ok(Err(AbortReason::Counter(Box::new(refusal)))),
                }
            }
        };
        staged.push((write.key().clone(), value, StagedMetadata::of(write)));
    }
    Ok(Ok(staged))
}
