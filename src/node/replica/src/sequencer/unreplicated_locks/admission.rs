//! Lets commands pass the unreplicated locks.
//!
//! These locks exist only in the leader's memory. They make transactions on a busy key take turns, instead of
//! conflicting. Clients take them with *locking reads*, and a node can take them when it retries a transaction.
//!
//! A command holds a [`WritePermit`] until its outcome is known. The replica runs a transaction's command as follows:
//!
//! ```text
//! permit = admit()                  waits for the locks on the command's keys
//! if the wait has timed out:
//!     permit = overtake()           if this fails too, the command is not executed
//! outcome = execute the command
//! permit.end(outcome)               releases the transaction's locks if its writes are stored
//! ```
//!
//! If a commit depends only on the value of one locked key, the lock is *handed on* before the commit is replicated.
//! The next owner gets a *provisional* value, and makes it a condition of its own commit:
//!
//! ```text
//! T1   read 7   commit "if 7, put 8" ────────────── replicated
//! T2   wait ... get 8   commit "if 8, put 9" ────── replicated
//! ```
//!
//! If T1's commit fails, T2's condition is false, so T2 fails too, and no wrong value is written.
//!
//! The *owner* of a lock is the unique part of its transaction's id. A lock is *granted* once its owner may read the keys.
//! It is *unconfirmed* while its owner still waits, or has a provisional value from a commit that may have failed. The
//! locks and the waiting commands form one queue, in which a *ticket* is the sequence number of an entry.

use bytes::Bytes;
use tokio::time::Instant;

use super::table::{LockState, UnreplicatedLock, Waiter, WaiterKind};
use super::{AcquireResult, UnreplicatedLocks};
use crate::lock_waits::holds_locks_elsewhere;
use crate::tuning::HOLDER_TIMEOUT;
use kvorum_types::codec::keyspace;
use kvorum_types::counter;
use kvorum_types::{
    Condition, Decision, Expect, Expiry, KeyRange, Operation, Outcome, RequestId, TxnCommand,
    TxnOutcome, TxnWrite, limits,
};

impl UnreplicatedLocks {
    /// Waits for the locks that exist now on the keys of a command, except for keys that its transaction has locked.
    /// Returns `None` if one remains for too long. Commands that end transactions or maintain the shard never wait.
    pub async fn admit(
        &self,
        id: RequestId,
        operation: &Operation,
        mut deadline: Instant,
    ) -> Option<WritePermit<'_>> {
        // `write.ranges` has the keys to wait for: those that only other transactions have locked. If this is exactly one
        // key or range, the command also gets a place in the queue, which keeps later locks behind it.
        let owner = id.unique;
        let ranges = blocked_ranges(operation);
        let write = self.update(|table| table.enter_write(owner, ranges));
        let mut permit = WritePermit {
            locks: self,
            owner,
            place: write.place,
            handed_on: None,
        };

        // If the command's transaction holds locks, the owners for which it waits may in turn be waiting for those locks.
        // The deadlock detector doesn't know about the waits of commands, so only a short timeout ends such a cycle.
        if write.holds_locks || holds_locks_elsewhere(operation) {
            deadline = deadline.min(Instant::now() + HOLDER_TIMEOUT);
        }
        let must_wait = !write.ranges.is_empty();
        if must_wait {
            let waiter = Waiter {
                owner,
                ticket: write.ticket,
                ranges: &write.ranges,
                kind: WaiterKind::Write,
            };
            if self.wait(waiter, deadline).await != AcquireResult::Granted {
                return None;
            }
        }

        // If the new value is already known, the next owner needn't wait for its replication.
        permit.handed_on = self.try_hand_on(owner, operation);
        Some(permit)
    }

    /// Offers the value that a commit will write to the next owner of its key, and returns this key. Returns `None`, and
    /// offers nothing, if the value can't be predicted, or if `owner` has no granted lock on exactly this key.
    fn try_hand_on(&self, owner: u128, operation: &Operation) -> Option<[KeyRange; 1]> {
        let (key, value) = predictable_write(operation)?;
        let key = [KeyRange::single(key.clone())];
        let is_handed_on = self.update(|table| table.hand_on(owner, &key, value));
        if is_handed_on { Some(key) } else { None }
    }

    /// Admits a commit whose wait in [`admit`](Self::admit) has timed out, although its keys are still locked.
    ///
    /// A client can hold the lock of a locking read for minutes, so a commit without locks could starve at a busy key.
    /// Overtaking is safe: commits are validated regardless of these locks, so the lock's owner risks only a conflict.
    ///
    /// Returns `None`, and the command is not admitted, in these cases:
    ///
    /// - It is not a commit or a prepare.
    /// - Its client would lock the keys in a later attempt (`can_lock`), and so gets its turn in the queue.
    /// - Another transaction has been granted a lock on one of its keys, and that lock is not from a locking read.
    pub fn overtake(&self, id: RequestId, operation: &Operation) -> Option<WritePermit<'_>> {
        use TxnCommand::{Commit, CommitPrimary, Prepare};
        let Operation::Txn(Commit { part, .. } | CommitPrimary { part, .. } | Prepare { part, .. }) =
            operation
        else {
            return None;
        };
        if part.can_lock {
            return None;
        }

        // A lock that still waits doesn't forbid overtaking: its owner has not read the keys yet, and so loses nothing.
        let owner = id.unique;
        let ranges = blocked_ranges(operation);
        let forbids = |lock: &UnreplicatedLock| {
            !lock.is_locking_read
                && lock.state == LockState::Granted
                && lock.owner != owner
                && lock.overlaps(&ranges)
        };
        if self.update(|table| table.locks.iter().any(forbids)) {
            return None;
        }
        Some(WritePermit {
            locks: self,
            owner,
            place: None,
            handed_on: None,
        })
    }
}

/// The permit of an admitted command. Dropping it removes the command's place in the queue. It also takes back a value
/// that was handed on, unless [`end`](Self::end) has found that the command succeeded.
pub struct WritePermit<'a> {
    locks: &'a UnreplicatedLocks,
    owner: u128,
    /// The ticket (the sequence number) of the command's entry in the queue of locks, if it has an entry.
    place: Option<u64>,
    /// The key whose new value the next owner may have received.
    handed_on: Option<[KeyRange; 1]>,
}

impl WritePermit<'_> {
    /// Releases the locks of the command's transaction if its writes are now stored in this shard.
    pub fn end(mut self, operation: &Operation, outcome: &Outcome) {
        if has_stored_writes(operation, outcome) {
            // The provisional value has come true, so `drop` must not take it back.
            self.handed_on = None;
            self.locks.release(self.owner);
        }
    }
}

impl Drop for WritePermit<'_> {
    fn drop(&mut self) {
        if let Some(place) = self.place {
            self.locks
                .update(|table| table.locks.retain(|lock| lock.ticket != place));
        }

        // If a value is still handed on, its commit is not known to have succeeded. The next owners have computed their
        // own values from it, and would keep handing on values that never come true. So make their locks unconfirmed.
        if let Some(key) = &self.handed_on {
            self.locks.table.lock().revoke_handover(key);
        }
    }
}

/// Whether a command has stored the writes of its transaction in this shard.
fn has_stored_writes(operation: &Operation, outcome: &Outcome) -> bool {
    if matches!(outcome, Outcome::Txn(TxnOutcome::Decided { .. })) {
        return true;
    }
    match operation {
        Operation::Txn(TxnCommand::Commit { .. } | TxnCommand::CommitPrimary { .. }) => {
            matches!(outcome, Outcome::Txn(TxnOutcome::Committed { .. }))
        }
        Operation::Txn(TxnCommand::ResolveLocks { decision, .. }) => {
            matches!(decision, Decision::Committed { .. })
        }
        _ => false,
    }
}

/// Returns the keys for whose locks a command waits.
pub(super) fn blocked_ranges(operation: &Operation) -> Vec<KeyRange> {
    let single = |key: &Bytes| KeyRange::single(key.clone());
    let ranges = match operation {
        // The end of a lease waits for nothing. Its keys must be deleted on time, and it could starve at a busy key.
        Operation::Txn(
            TxnCommand::Commit { primary, part }
            | TxnCommand::Prepare { primary, part, .. }
            | TxnCommand::CommitPrimary { primary, part, .. },
        ) if ends_lease(primary, &part.writes) => Vec::new(),
        // A prepare also locks what it has read.
        Operation::Txn(TxnCommand::Prepare { part, .. }) => part
            .named_keys()
            .map(single)
            .chain(part.all_ranges().cloned())
            .collect(),
        Operation::Batch { .. } => operation.keys().into_iter().map(single).collect(),
        _ => operation.written_keys().into_iter().map(single).collect(),
    };
    KeyRange::merge(ranges)
}

/// Returns whether a transaction looks like the end of a lease: its primary key is a system row, and in this shard it
/// only deletes keys or writes system rows.
fn ends_lease(primary: &[u8], writes: &[TxnWrite]) -> bool {
    let is_system = |key: &[u8]| key.first() == Some(&keyspace::SYSTEM);
    is_system(primary)
        && !writes.is_empty()
        && writes
            .iter()
            .all(|write| write.is_delete() || is_system(&write.key()[..]))
}

/// If a commit depends only on the value of one key, returns this key and its new value, unless that is large
/// or expires. The value is `None` for a deletion.
fn predictable_write(operation: &Operation) -> Option<(&Bytes, Option<Bytes>)> {
    let Operation::Txn(TxnCommand::Commit { part, .. }) = operation else {
        return None;
    };
    let [Condition { key, expect }] = &part.conditions[..] else {
        return None;
    };
    if part.has_reads() {
        return None;
    }

    let write = part.writes.iter().find(|write| write.key() == key)?;
    match write {
        TxnWrite::Put { value, options, .. }
            if options.is_default() && value.len() <= limits::MAX_INLINE_VALUE_BYTES =>
        {
            Some((key, Some(value.clone())))
        }
        TxnWrite::Delete { .. } => Some((key, None)),
        TxnWrite::Add {
            delta,
            expiry: Expiry::Never,
            ..
        } => {
            // The sum is known only if the condition fixes the old value.
            let Expect::PermanentValue(old) = expect else {
                return None;
            };
            let sum = counter::sum(key, Some(&old[..]), *delta).ok()?;
            Some((key, Some(counter::text(sum))))
        }
        _ => None,
    }
}
