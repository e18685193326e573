//! Resolves the locks of a transaction in a shard: releases them, and writes the staged values if it was committed.
//!
//! A `Prepare` command locks keys, and *stages* the new values in their locks. A delayed copy of it can arrive after the
//! locks have been released, and must not lock the keys again. So the resolution leaves a proof of the decision on the
//! keys of each prepare:
//!
//! | The transaction | The proof |
//! | --- | --- |
//! | was committed, and has written keys | the new versions, which contain the transaction's id |
//! | was committed, but the prepare has only read keys, or has written checkpointed rows | a row that records the commit |
//! | was aborted | a row that records the abort |
//!
//! A late prepare looks for the proof only at its own keys: for a version at its first written key, and for a row at
//! each key. So one proof per shard is not enough if the shard has the locks of several prepares, as after a merge:
//!
//! ```text
//! 1. Shard A prepares a write of `a`. Shard B prepares a read of `b`.
//! 2. B is merged into A.
//! 3. One command releases both locks, and writes a version of `a`.
//! 4. A delayed copy of B's prepare arrives. It doesn't look at `a`, so step 3 must also record the commit at `b`.
//! ```

use bytes::Bytes;

use super::lock_row::{LockKind, StagedMetadata, StoredLock};
use super::record::{self, TxnRow};
use super::{deletion, lock};
use crate::context::CommandContext;
use crate::entry_rows::StagedVersion;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::codec::keyspace;
use kvorum_types::{
    AbortReason, Decision, KeyRange, Outcome, Result, Timestamp, TxnOutcome, limits,
};

/// Resolves the transaction's locks in the part of `span` that belongs to this shard.
/// Leaves a proof of the decision for late prepares (rule R8 in docs/architecture/rules.md).
pub fn resolve_locks(
    context: &mut CommandContext<'_, '_>,
    span: &KeyRange,
    decision: Decision,
) -> Result<Outcome> {
    let Some(mut covered) = context.range().intersect(span) else {
        let nothing = KeyRange::new(span.start.clone(), Some(span.start.clone()));
        return Ok(Outcome::Txn(TxnOutcome::LocksResolved { covered: nothing }));
    };

    // First release the ordinary locks, and then those on ranges that are being deleted. Each step may stop early because
    // the log entry is full. `covered` then shrinks to the finished keys, and another command resolves the rest.
    let released = release(context, &covered, decision)?;
    if let Some(rest) = &released.rest {
        covered.end = Some(rest.clone());
    }
    record_decision(context, &covered, released, decision)?;
    if let Some(rest) = deletion::release(context, &covered, decision)? {
        covered.end = Some(rest);
    }

    Ok(Outcome::Txn(TxnOutcome::LocksResolved { covered }))
}

/// The locks that a command has released.
#[derive(Default)]
pub struct ReleasedLocks {
    /// The key of the first released lock. For a range lock, this is the start of the range.
    pub first: Option<Bytes>,
    /// Whether a staged write was turned into a version.
    wrote: bool,
    /// The first key that is still locked, if the command has reached its limit.
    rest: Option<Bytes>,
}

/// Releases the transaction's locks in `span`, in the order of their keys. The staged values of a committed
/// transaction must be written, but may not fit into one log entry. The command then stops after a key, and a
/// `ResolveLocks` command continues there.
pub fn release(
    context: &mut CommandContext<'_, '_>,
    span: &KeyRange,
    decision: Decision,
) -> Result<ReleasedLocks> {
    if context.state.counts.locks == 0 {
        return Ok(ReleasedLocks::default());
    }
    let locks = lock::own_locks_in(context.view(), span, context.id)?;
    match decision {
        Decision::Committed { commit_ts } => release_committed(context, locks, commit_ts),
        Decision::Aborted => Ok(release_aborted(context, locks)),
    }
}

/// Removes all `locks`, and discards their staged values.
fn release_aborted(context: &mut CommandContext<'_, '_>, locks: Vec<StoredLock>) -> ReleasedLocks {
    let mut released = ReleasedLocks::default();
    for held in locks {
        lock::remove(context, &held);
        released.first.get_or_insert(held.key);
    }
    released
}

/// Removes `locks` and turns their staged values into versions, until the log entry is full.
fn release_committed(
    context: &mut CommandContext<'_, '_>,
    locks: Vec<StoredLock>,
    commit_ts: Timestamp,
) -> Result<ReleasedLocks> {
    let mut released = ReleasedLocks::default();
    let has_several_prepares = has_several_prepares(&locks, context.state.range_since);
    let mut previous_key: Option<Bytes> = None;
    for held in locks {
        // A key can have several locks. Stop only between two keys, so that the next command can continue at a key.
        let is_next_key = previous_key.is_some_and(|key| key != held.key);
        if is_next_key && context.is_full() {
            released.rest = Some(held.key);
            break;
        }
        previous_key = Some(held.key.clone());

        // This lock may come from a prepare that has only read, and so leaves no version that proves the commit.
        if has_several_prepares && !held.is_write() {
            record_commit(context, &held.key, commit_ts)?;
        }

        lock::remove(context, &held);
        if let LockKind::Write { value, metadata } = &held.kind {
            // A transaction is never committed below its prepare timestamps. So if this lock's prepare
            // timestamp is above the commit timestamp, the lock belongs to another transaction, for which the
            // client has used the same id. The value in the lock is then not part of this commit.
            if held.prepare_ts > commit_ts {
                continue;
            }
            let writes_before = context.overlay.batch().entries().len();
            let bytes_before = context.written_bytes();
            write_version(context, &held.key, value.as_ref(), *metadata, commit_ts)?;
            match value {
                Some(value) => refer_to_lock(context, &held, value, writes_before),
                None => context.deletion_bytes += context.written_bytes() - bytes_before,
            }

            // A late prepare normally recognises the commit by a version with the transaction's id. For checkpointed
            // rows, this id can't be found any more once the version has been replaced. So record the commit explicitly: at
            // the first lock of each prepare, which is the one that lists the others, and at the first write here.
            let is_first_of_prepare = held.others.is_some();
            let is_first_write = !released.wrote;
            if keyspace::is_checkpointed(&held.key) && (is_first_of_prepare || is_first_write) {
                record_commit(context, &held.key, commit_ts)?;
            }
            released.wrote = true;
        }
        released.first.get_or_insert(held.key);
    }
    Ok(released)
}

/// Lets the log entry omit the `value` of the version that was just written. Each replica already has this value in the
/// lock `held`, and copies it from there (rule R16).
///
/// `writes_before` is the number of rows in the batch before [`write_version`]. If it is unchanged, the version existed
/// already. Otherwise, the version is the last row of the batch.
fn refer_to_lock(
    context: &mut CommandContext<'_, '_>,
    held: &StoredLock,
    value: &Bytes,
    writes_before: usize,
) {
    // Replicas copy the omitted value from their stored lock, so an earlier entry must have written this lock. During
    // a batch, `closed` is still the last timestamp of the previous entry, and locks of this batch are newer.
    let is_in_earlier_entry = held.prepare_ts <= context.state.closed;
    // A larger value has a row of its own.
    let is_inline = value.len() <= limits::MAX_INLINE_VALUE_BYTES;
    let writes = context.overlay.batch().entries().len();
    if writes > writes_before && is_in_earlier_entry && is_inline && !value.is_empty() {
        context.staged.push(StagedVersion {
            position: writes - 1,
            value_bytes: value.len(),
        });
    }
}

/// Returns whether the locks may come from several `Prepare` commands: their prepare timestamps differ, or one of them
/// precedes `range_since`, the shard's last split or merge. Such a lock may have been acquired in another shard.
fn has_several_prepares(locks: &[StoredLock], range_since: Timestamp) -> bool {
    locks
        .iter()
        .any(|held| held.prepare_ts < range_since || held.prepare_ts != locks[0].prepare_ts)
}

/// Records at a key that the transaction was committed.
fn record_commit(
    context: &mut CommandContext<'_, '_>,
    key: &Bytes,
    commit_ts: Timestamp,
) -> Result<()> {
    if !bugs::on(Bug::ReadOnlyResolutionNotRecorded) && record::own(context, key)?.is_none() {
        let committed = TxnRow::Outcome(Outcome::Txn(TxnOutcome::Committed { commit_ts }));
        record::put(context, key, &committed);
    }
    Ok(())
}

/// Records the decision if no version proves it.
pub fn record_decision(
    context: &mut CommandContext<'_, '_>,
    covered: &KeyRange,
    released: ReleasedLocks,
    decision: Decision,
) -> Result<()> {
    match decision {
        Decision::Committed { .. } if released.wrote => Ok(()),
        Decision::Committed { commit_ts } => match released.first {
            Some(key) => record_commit(context, &key, commit_ts),
            None => Ok(()),
        },
        // Record the abort even if there were no locks, because the prepare may still be waiting for the lock
        // of another transaction. Without locks, store the record at the start of the range. This is the
        // first key of the prepare, so the prepare will find the record.
        Decision::Aborted => {
            let key = released.first.as_ref().unwrap_or(&covered.start);
            record::put_aborted(context, key, AbortReason::RolledBack)
        }
    }
}

/// Writes a new version of a key, or a tombstone if `value` is `None`. A tombstone is written even if the key
/// does not exist, because it proves the commit. If the current version already has the command's id, nothing
/// is written.
pub fn write_version(
    context: &mut CommandContext<'_, '_>,
    key: &Bytes,
    value: Option<&Bytes>,
    metadata: StagedMetadata,
    commit_ts: Timestamp,
) -> Result<()> {
    let id = context.id;
    let previous = context.current(key)?;
    if previous.as_ref().is_some_and(|row| row.version.id == id) {
        return Ok(());
    }
    let version = metadata.version(previous.as_ref(), commit_ts, id, value.cloned());
    context.write(key, previous, &version)?;
    context.check_written()
}
