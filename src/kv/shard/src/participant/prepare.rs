//! Preparing a transaction in a shard: validates the shard's part and acquires its locks.
//!
//! A transaction's *part* consists of its reads and writes in this shard. The result of a prepare is a *window*: the
//! timestamps at which the part may be committed, from the prepare timestamp until the first expiry of a key that it
//! depends on. A *rollback marker* is a row that an abort or a recovery leaves at a key, so that a delayed prepare
//! fails.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::lock_row::{LockKind, StoredLock};
use super::record::{self, TxnRow};
use super::validate::{self, StagedWrite, ValidationResult};
use super::{deletion, lock};
use crate::context::CommandContext;
use kvorum_rows::engine::View;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{CommitWindow, KeyRange, Outcome, Result, TxnId, TxnOutcome, TxnPart, TxnWrite};

/// Prepares the shard's part of a transaction.
///
/// `primary` is the key at which the transaction record is stored. `listed` has all keys of the transaction. It is set
/// only in a parallel commit, for the shard of the primary key, which then also writes the STAGING record.
///
/// A repeated prepare never acquires locks again (rule R8 in docs/architecture/rules.md). While the locks are held,
/// it returns the original prepare timestamp. After that, it returns the decision.
///
/// The transaction is aborted in the following cases, and this outcome is recorded for retries:
///
/// - Data that the transaction read has changed, or will change if the holder of a lock commits.
/// - A younger transaction holds a conflicting lock. Transactions wait only for older ones, so that they
///   never wait for each other in a cycle.
/// - A key that the transaction read has expired.
/// - An addition to a counter fails.
///
/// Otherwise, if an older transaction holds a conflicting lock, nothing is recorded, and the command is
/// repeated when the lock is released (rule R9).
pub fn prepare(
    context: &mut CommandContext<'_, '_>,
    primary: &Bytes,
    part: &TxnPart,
    listed: Option<&[Bytes]>,
) -> Result<Outcome> {
    // This may be a retry, which the locks of the first attempt must not block.
    context.ignore_locks_of = Some(context.id);
    if !part.deletions.is_empty() {
        return deletion::prepare(context, primary, part);
    }

    // A retry finds the locks of the first attempt, or the decision that has released them.
    if context.state.counts.locks > 0
        && let Some(window) = window_of_locks(context.view(), part, context.id)?
    {
        return Ok(Outcome::Txn(TxnOutcome::Prepared(window)));
    }

    let first_written = part.writes.first().map(TxnWrite::key);
    // A rollback marker may be stored at any key of the part, and at the start of each range.
    let keys: BTreeSet<&Bytes> = part.named_keys().collect();
    if let Some(known) = record::find_result(context, first_written, keys.iter().copied())? {
        return Ok(Outcome::Txn(known));
    }

    // A prepared transaction may hold locks in other shards.
    let is_whole = false;
    let (staged, expires_at) = match validate::check(context, part, is_whole)? {
        ValidationResult::Valid { staged, expires_at } => (staged, expires_at),
        ValidationResult::Refused(refusal) => return Ok(Outcome::Refused(refusal)),
        ValidationResult::Aborted(reason) => {
            // Record the abort for retries. Prefer the primary key, where status queries find it, too.
            if let Some(key) = keys.get(primary).or(keys.first())
                && !bugs::on(Bug::RefusalNotRecorded)
            {
                record::put_aborted(context, key, reason.clone())?;
            }
            return Ok(Outcome::Txn(TxnOutcome::Aborted { reason }));
        }
    };
    let window = CommitWindow {
        prepare_ts: context.timestamp,
        expires_at,
    };
    lock_all(context, primary, part, staged, window)?;
    if let Some(listed) = listed {
        let staging = TxnRow::Staging {
            listed: listed.to_vec(),
        };
        record::put(context, primary, &staging);
    }
    Ok(Outcome::Txn(TxnOutcome::Prepared(window)))
}

/// Returns the window of the part's locks, if all of them are held.
fn window_of_locks(view: &dyn View, part: &TxnPart, id: TxnId) -> Result<Option<CommitWindow>> {
    let keys = part
        .reads
        .iter()
        .chain(part.writes.iter().map(TxnWrite::key));
    let key_locks = keys.map(|key| lock::own_lock(view, key, id));
    let range_locks = part
        .ranges
        .iter()
        .map(|range| lock::own_range_lock(view, range, id));

    let mut window: Option<CommitWindow> = None;
    for held in key_locks.chain(range_locks) {
        let Some(held) = held? else { return Ok(None) };
        window = match window {
            None => Some(held.window()),
            Some(so_far) => Some(so_far.intersect(held.window())),
        };
    }
    Ok(window)
}

/// Acquires all locks of the part. A key that is both read and written receives only a write lock.
fn lock_all(
    context: &mut CommandContext<'_, '_>,
    primary: &Bytes,
    part: &TxnPart,
    staged: Vec<StagedWrite>,
    window: CommitWindow,
) -> Result<()> {
    let txn = context.id;
    let new_lock = |key, kind| StoredLock {
        key,
        txn,
        primary: primary.clone(),
        prepare_ts: window.prepare_ts,
        expires_at: window.expires_at,
        kind,
        others: None,
    };

    let mut locks = Vec::with_capacity(staged.len());
    let written: BTreeSet<&Bytes> = part.writes.iter().map(TxnWrite::key).collect();
    for key in &part.reads {
        if !written.contains(key) {
            locks.push(new_lock(key.clone(), LockKind::Read));
        }
    }

    for StagedWrite {
        key,
        value,
        metadata,
    } in staged
    {
        locks.push(new_lock(key, LockKind::Write { value, metadata }));
    }

    for KeyRange { start, end } in part.ranges.iter().cloned() {
        locks.push(new_lock(start, LockKind::Range { end }));
    }

    lock::acquire_all(context, locks)
}
