//! Lets commands pass the unreplicated locks. A command waits for the locks on its keys, and then holds a
//! [`WritePermit`] until its outcome is known.
//!
//! If a commit depends only on the value of one locked key, the lock is *handed on* before the commit is replicated.
//! The next owner gets a *provisional* value, and makes it a condition of its own commit:
//!
//! ```text
//! T1   read 7   commit "if 7, put 8" ────────────── replicated
//! T2   wait ... get 8   commit "if 8, put 9" ────── replicated
//! ```

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::table::{LockState, UnreplicatedLock, Waiter, WaiterKind};
use super::{AcquireResult, UnreplicatedLocks};
use crate::lock_waits::holds_locks_elsewhere;
use kvorum_types::codec::keyspace;
use kvorum_types::counter;
use kvorum_types::{
    Condition, Decision, Expect, Expiry, KeyRange, Operation, Outcome, RequestId, TxnCommand,
    TxnOutcome, TxnWrite, limits,
};

/// How long a command waits if its transaction holds locks itself. It is short, because the deadlock detector doesn't know
/// about the waits of commands.
const HOLDER_TIMEOUT: Duration = Duration::from_millis(50);

impl UnreplicatedLocks {
    /// Waits for the locks that exist now on the keys of a command, except for keys that its transaction has locked.
    /// Returns `None` if one remains for too long. Commands that end transactions or maintain the shard never wait.
    pub async fn admit(
        &self,
        id: RequestId,
        operation: &Operation,
        mut deadline: Instant,
    ) -> Option<WritePermit<'_>> {
        let owner = id.unique;
        let ranges = blocked_ranges(operation);
        let write = self.update(|table| table.enter_write(owner, ranges));
        let mut permit = WritePermit {
            locks: self,
            owner,
            place: write.place,
            handed_on: None,
        };

        // Others may be waiting for this transaction, and no search would find that deadlock. So wait only briefly.
        if write.holds_locks || holds_locks_elsewhere(operation) {
            deadline = deadline.min(Instant::now() + HOLDER_TIMEOUT);
        }
        if !write.ranges.is_empty() {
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
        if let Some((key, value)) = predictable_write(operation) {
            let key = [KeyRange::single(key.clone())];
            if self.update(|table| table.hand_on(owner, &key, value)) {
                permit.handed_on = Some(key);
            }
        }
        Some(permit)
    }

    /// Admits a commit whose wait has timed out, so that it doesn't starve at a busy key. Returns `None` if its client
    /// could take locks itself, or if anything other than a locking read holds one of its keys.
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

        // Only a granted lock forbids this. One that still waits behind a locking read loses nothing.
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

/// The permit of an admitted command. Dropping it counts as a failure of the command.
pub struct WritePermit<'a> {
    locks: &'a UnreplicatedLocks,
    owner: u128,
    /// The ticket of the command's place in the queue.
    place: Option<u64>,
    /// The key whose new value the next owner may have received.
    handed_on: Option<[KeyRange; 1]>,
}

impl WritePermit<'_> {
    /// Releases the locks of the command's transaction if its writes are now stored in this shard.
    pub fn end(mut self, operation: &Operation, outcome: &Outcome) {
        if has_stored_writes(operation, outcome) {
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

        // The commit has failed, so the commits that use its provisional value will fail too. Reset their locks.
        // Otherwise, they would hand on wrong values forever.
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
fn blocked_ranges(operation: &Operation) -> Vec<KeyRange> {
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
