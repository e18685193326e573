//! Validation of transactions before a commit or prepare: the data they read must be unchanged, and no
//! conflicting locks may exist.
//!
//! This is [optimistic concurrency control] (Kung and Robinson, TODS 1981). The paper compares the read set
//! with the write sets of other transactions. Here, each shard checks the commit timestamps of the keys, and
//! locks keep the result valid between prepare and lock resolution.
//!
//! Deadlocks are prevented by a variant of [wait-die] (Rosenkrantz, Stearns and Lewis, TODS 1978), with the
//! order reversed. In wait-die, an older transaction waits for a younger one, and a retry keeps its
//! timestamp. Here, a younger transaction waits for an older one, and a retry gets a new timestamp, so that
//! it may wait. An older transaction may wait, too, but only briefly. Otherwise, a slow transaction would always find
//! the lock of a younger one at a busy key.
//!
//! A transaction's *part* consists of its reads and writes in this shard. Its *start timestamp*, `context.id.seen_ts`, is
//! the timestamp of its reads. A command's *budget* limits how much it may read and write: see `budget`.
//!
//! A key can also change without a write, by expiring. So validation finds `expires_at`, the first expiry among the
//! keys that the transaction depends on. The commit timestamp must be below it.
//!
//! [optimistic concurrency control]: https://doi.org/10.1145/319566.319567
//! [wait-die]: https://doi.org/10.1145/320251.320260

use std::collections::BTreeMap;

use bytes::Bytes;

use super::lock::{self, Access};
use super::lock_row::StagedMetadata;
use crate::budget::Interruption;
use crate::context::CommandContext;
use crate::counter::{lifetime, stored_sum, stored_value};
use crate::expiry::{after_start, of_row};
use crate::range_validation::{RangeCheck, ValidationProgress, newer_value, validate_rows};
use crate::single;
use kvorum_rows::mvcc::VersionRow;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::codec::keyspace;
use kvorum_types::counter::{self, CounterBounds};
use kvorum_types::{
    AbortReason, Condition, Expect, Lock, Refusal, Result, Timestamp, TxnPart, TxnWrite,
};

/// A validated write, with the value that the commit will store.
pub struct StagedWrite {
    pub key: Bytes,
    /// `None` deletes the key.
    pub value: Option<Bytes>,
    pub metadata: StagedMetadata,
}

pub enum ValidationResult {
    Valid {
        staged: Vec<StagedWrite>,
        /// The result is no longer valid from this timestamp on, because a key expires (rule R18).
        expires_at: Option<Timestamp>,
    },
    /// The command is too old, or must wait for a lock. This is not recorded.
    Refused(Refusal),
    /// The caller must record the abort.
    Aborted(AbortReason),
}

/// Validates a shard's part of a transaction. `is_whole` means that the transaction touches no other shard.
pub fn check(
    context: &CommandContext<'_, '_>,
    part: &TxnPart,
    is_whole: bool,
) -> Result<ValidationResult> {
    if let Some(refusal) = context.too_old() {
        return Ok(ValidationResult::Refused(refusal));
    }

    // Check for changes before locks: if the data has changed, waiting for a lock would not help.
    let mut expires_at = None;
    if let Some(reason) = find_abort_reason(context, part, &mut expires_at)? {
        return Ok(ValidationResult::Aborted(reason));
    }

    let reads = part.reads.iter().map(|key| Access::Read(key));
    let writes = part.writes.iter().map(|write| Access::Write(write.key()));
    let ranges = part.ranges.iter().map(Access::Range);
    for access in reads.chain(writes).chain(ranges) {
        let Some(lock) = lock::find_conflict(context, access)? else {
            continue;
        };
        // A transaction in one shard holds no locks, so it can't be part of a deadlock.
        if is_whole || may_wait(context, access, &lock) {
            return Ok(ValidationResult::Refused(Refusal::Locked(lock)));
        }
        return Ok(ValidationResult::Aborted(AbortReason::Locked(lock)));
    }

    if let Some(at) = expires_at
        && at <= context.timestamp
    {
        return Ok(ValidationResult::Aborted(AbortReason::Expired { at }));
    }
    stage_writes(context, part, expires_at)
}

/// Returns why the transaction must be aborted regardless of locks: it has exceeded the largest budget, one of its
/// keys is offline, a constraint on its written keys has changed, a key that it has read has changed since its
/// start timestamp, or its overwrite guard has found a newer value.
///
/// A deletion since the start timestamp is found by its tombstone. Garbage collection only removes tombstones up to the
/// safe point, and a transaction that started before the safe point has already been refused as too old (rule R7).
///
/// Also lowers `expires_at` to the first expiry of the keys that the transaction has read.
fn find_abort_reason(
    context: &CommandContext<'_, '_>,
    part: &TxnPart,
    expires_at: &mut Option<Timestamp>,
) -> Result<Option<AbortReason>> {
    if let Some(excess) = context.excess {
        return Ok(Some(AbortReason::OverBudget(excess)));
    }
    if context.state.constraints.refuses_txn(part) {
        return Ok(Some(AbortReason::Offline));
    }
    let start_ts = context.id.seen_ts;
    if context
        .state
        .constraints
        .changed_after(start_ts, &part.writes)
    {
        return Ok(Some(AbortReason::ConstraintChanged));
    }

    if let Some(change) = find_changed_key(context, part, expires_at)? {
        return Ok(Some(change));
    }
    if let Some(change) = find_guarded_value(context, part)? {
        return Ok(Some(change));
    }
    find_changed_range(context, part, expires_at)
}

/// Checks the written keys against the overwrite guard. An expiry can't make this check fail later.
fn find_guarded_value(
    context: &CommandContext<'_, '_>,
    part: &TxnPart,
) -> Result<Option<AbortReason>> {
    let Some(ts) = part.overwrite_guard() else {
        return Ok(None);
    };
    let keys = part.writes.iter().map(TxnWrite::key);
    for key in keys.filter(|key| key.first() == Some(&keyspace::USER)) {
        if let Some(row) = context.current(key)?
            && let Some(change) = newer_value(key, &row, ts)
        {
            return Ok(Some(change));
        }
    }
    Ok(None)
}

/// Checks the single keys that the transaction has read, and lowers `expires_at` to their first expiry.
fn find_changed_key(
    context: &CommandContext<'_, '_>,
    part: &TxnPart,
    expires_at: &mut Option<Timestamp>,
) -> Result<Option<AbortReason>> {
    let start_ts = context.id.seen_ts;
    for key in &part.reads {
        let Some(row) = context.current(key)? else {
            continue;
        };
        if row.version.commit_ts > start_ts && !has_only_a_condition(part, key) {
            return Ok(Some(AbortReason::Changed {
                key: key.clone(),
                commit_ts: row.version.commit_ts,
            }));
        }
        *expires_at = Timestamp::earlier(*expires_at, after_start(row.version.expiry(), start_ts));
    }
    Ok(None)
}

/// Checks the ranges that the transaction has read, and lowers `expires_at` to the first expiry of their keys. For a part
/// with deleted ranges, checks these against the overwrite guard.
///
/// At first, the command has no `validation`, and the rows are scanned here, up to a budget. If the ranges are too long
/// for that, the scan pauses and the command is interrupted. The replica then scans them outside of the command, and
/// submits the command again with the result in `validation`.
pub(super) fn find_changed_range(
    context: &CommandContext<'_, '_>,
    part: &TxnPart,
    expires_at: &mut Option<Timestamp>,
) -> Result<Option<AbortReason>> {
    let (ranges, check) = RangeCheck::of(part, context.id.seen_ts);
    if ranges.is_empty() {
        return Ok(None);
    }

    let view = context.view();
    let meter = context.meter;
    let from_first_key = Bytes::new();
    let step = match context.validation {
        Some(validation) => {
            // Read the progress first: if it says that the scan is complete, the expiry covers all of its rows.
            let progress = validation.progress();
            *expires_at = Timestamp::earlier(*expires_at, validation.expires_at());
            progress
        }
        None => validate_rows(
            view,
            ranges,
            &from_first_key,
            check,
            meter.budget().range_rows,
            expires_at,
        )?,
    };
    match step {
        ValidationProgress::Changed(change) => Ok(Some(change)),
        ValidationProgress::Unchanged => Ok(None),
        ValidationProgress::Paused(_) => Err(meter.interrupt(Interruption::NeedsRangeValidation)),
    }
}

/// Returns whether a key has a condition, but is not written. Such a key is listed in `reads` just so that it gets a
/// lock. It may have changed since the start timestamp, as long as the condition holds.
fn has_only_a_condition(part: &TxnPart, key: &Bytes) -> bool {
    part.conditions.iter().any(|condition| condition.key == key)
        && part.writes.iter().all(|write| write.key() != key)
}

/// Returns whether a transaction may wait for a lock while it holds locks in other shards.
///
/// Without a time limit, a transaction waits only for older transactions. So no cycle of transactions that wait
/// for each other can last. An aborted transaction is retried with a new, larger id, and can then wait for all
/// transactions that are already running.
///
/// If the holder is about to change data that the transaction has read, waiting would not help: after the
/// change, the transaction can't be committed.
fn may_wait(context: &CommandContext<'_, '_>, access: Access<'_>, lock: &Lock) -> bool {
    // If the holder was prepared after this transaction started, its commit timestamp is also after
    // the start, so it would change the data that this transaction has read. Otherwise, the holder
    // may have been committed before the start, and this transaction may have read the new value.
    let changes_reads = !matches!(access, Access::Write(_)) && lock.prepare_ts > context.id.seen_ts;
    (context.may_wait_for(lock.txn) || bugs::on(Bug::WaitForYoungerTxns)) && !changes_reads
}

/// Returns the new value of each written key. For an addition, this is the sum. The sum can't become
/// outdated, because the same command also locks or writes the key. If an addition or a condition fails, returns
/// the reason. The keys must not be locked, because a lock may hide a committed value (rule R9).
///
/// A counter's refusal is final. So it is returned only if all other conditions hold, and for the smallest key (rule R19).
fn stage_writes(
    context: &CommandContext<'_, '_>,
    part: &TxnPart,
    mut expires_at: Option<Timestamp>,
) -> Result<ValidationResult> {
    // The result depends on the rows that conditions and additions read, so it ends when the first of them expires.
    // Only an expiry after the start timestamp counts. Unlike the command's timestamp, that timestamp is the same in all
    // attempts of a prepare, so they all find the same expiry.
    let mut depend_on = |row: Option<&VersionRow>| {
        expires_at = Timestamp::earlier(expires_at, after_start(of_row(row), context.id.seen_ts));
    };
    let mut refusals = BTreeMap::new();
    for Condition { key, expect } in part.key_conditions() {
        let row = context.current(key)?;
        // This condition still holds after the key has expired.
        if !matches!(expect, Expect::NotWrittenAfter(_)) {
            depend_on(row.as_ref());
        }
        let existing = context.existing(row.as_ref())?;
        // Another attempt would find the same counter, so this is not a conflict.
        if let Expect::Counter { min, max } = *expect {
            let bounds = CounterBounds { min, max };
            let checked = bounds.check(key, stored_value(existing), delta_of(part, key));
            if let Err(refusal) = checked
                && !bugs::on(Bug::CounterBoundIgnored)
            {
                refusals.insert(key, refusal);
            }
            continue;
        }
        let is_met = single::matches(context.view(), key, existing, expect)?;
        if !is_met && !bugs::on(Bug::LockingReadTrusted) {
            let commit_ts = row.map_or(context.timestamp, |row| row.version.commit_ts);
            return Ok(ValidationResult::Aborted(AbortReason::Changed {
                key: key.clone(),
                commit_ts,
            }));
        }
    }

    let mut staged = Vec::with_capacity(part.writes.len());
    for write in &part.writes {
        let mut value = write.value().cloned();
        let mut metadata = StagedMetadata::of(write);
        if let TxnWrite::Add { key, delta, expiry } = write {
            let current = context.current(key)?;
            depend_on(current.as_ref());
            let existing = context.existing(current.as_ref())?;
            let lifetime = lifetime(existing).or_expiry(*expiry);
            metadata.lease = lifetime.lease;
            metadata.expiry = lifetime.expiry;
            match stored_sum(key, existing, *delta) {
                Ok(sum) => value = Some(counter::text(sum)),
                Err(refusal) => {
                    refusals.entry(key).or_insert(refusal);
                }
            }
        }
        staged.push(StagedWrite {
            key: write.key().clone(),
            value,
            metadata,
        });
    }
    Ok(match refusals.pop_first() {
        Some((_, refusal)) => ValidationResult::Aborted(AbortReason::Counter(Box::new(refusal))),
        None => ValidationResult::Valid { staged, expires_at },
    })
}

/// Returns the number that a transaction adds to a key.
fn delta_of(part: &TxnPart, key: &Bytes) -> i64 {
    let position = part.writes.binary_search_by_key(&key, TxnWrite::key);
    match position.map(|position| &part.writes[position]) {
        Ok(TxnWrite::Add { delta, .. }) => *delta,
        _ => 0,
    }
}
