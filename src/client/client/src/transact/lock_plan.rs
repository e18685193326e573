//! Decides which keys and ranges the next attempt of a transaction locks before its first read.
//!
//! The plan starts empty, and each failed attempt can add to it:
//!
//! - the keys that the closure has locked itself, with `get_for_update`,
//! - the *suspects*: the keys and scanned ranges that may have caused the conflict. Until [`OPTIMISTIC_ATTEMPTS`] attempts
//!   have failed, only *contended* keys are added: those for which a transaction of this client recently had to wait.
//!
//! A transaction calls [`LockPlan::begin_attempt`] for each attempt, and [`LockPlan::after_failure`] before it retries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::reader::{RetryHints, TxnReader};
use super::txn::Txn;
use crate::Client;
use crate::tuning::OPTIMISTIC_ATTEMPTS;
use kvorum_protocol::convert;
use kvorum_routing::calls::locks::HeldLocks;
use kvorum_types::{ConflictReason, Error, KeyRange, limits};

/// What the error of a failed attempt says about its conflict.
struct ConflictCause<'e> {
    reason: Option<ConflictReason>,
    key: Option<&'e Bytes>,
}

impl<'e> ConflictCause<'e> {
    fn of(error: &'e Error) -> Self {
        let conflict = error.conflict.as_ref();
        Self {
            reason: conflict.map(|conflict| conflict.reason),
            key: conflict.and_then(|conflict| conflict.key.as_ref()),
        }
    }

    /// A commit is rolled back if it waits too long for the locks of others. That can happen at any of its keys.
    fn is_rollback(&self) -> bool {
        self.reason == Some(ConflictReason::RolledBack)
    }

    /// Returns those keys of a failed commit that may have caused the conflict, or would cause the next one. Both lists
    /// are sorted.
    fn suspect_keys(&self, reads: Vec<Bytes>, writes: Vec<Bytes>) -> Vec<Bytes> {
        let can_lock_all = writes.len() + reads.len() <= limits::MAX_TXN_LOCKS;
        if let Some(key) = self.key
            && (reads.contains(key) || writes.contains(key))
        {
            // The error names only one key. If transactions on the same keys each locked another one, their commits would
            // wait for each other, in a cycle that the deadlock detector can't see.
            let mut suspects = vec![key.clone()];
            if can_lock_all {
                let is_written = |read: &Bytes| writes.binary_search(read).is_ok();
                suspects.extend(reads.into_iter().filter(is_written));
            }
            return suspects;
        }
        if self.is_rollback() && can_lock_all {
            return [writes, reads].concat();
        }
        Vec::new()
    }

    /// Whether a scanned range may have caused the conflict.
    fn suspects_range(&self, range: &KeyRange) -> bool {
        match self.key {
            Some(key) => range.contains(key),
            None => self.is_rollback(),
        }
    }
}

/// The locks of a transaction across its attempts. Dropping the plan releases them.
pub(super) struct LockPlan {
    client: Client,
    /// Whether suspects are locked. False if the application has asked for an optimistic transaction.
    is_automatic: bool,
    keys: BTreeSet<Bytes>,
    /// Sorted, and without overlaps.
    ranges: Vec<KeyRange>,
    /// `ranges`, divided at the boundaries of shards, by the first key of each part. Locking that key locks the part.
    range_parts: BTreeMap<Bytes, KeyRange>,
    locks: Arc<HeldLocks>,
}

impl LockPlan {
    pub(super) fn new(client: Client, is_automatic: bool) -> Self {
        Self {
            locks: HeldLocks::new(client.connection.clone()),
            client,
            is_automatic,
            keys: BTreeSet::new(),
            ranges: Vec::new(),
            range_parts: BTreeMap::new(),
        }
    }

    pub(super) fn begin_attempt(&self) -> Txn {
        let planned = self
            .keys
            .iter()
            .chain(self.range_parts.keys())
            .cloned()
            .collect();
        let reader = TxnReader::new(
            self.client.clone(),
            self.locks.clone(),
            planned,
            self.is_automatic,
        );
        Txn::new(reader)
    }

    /// Learns from a failed attempt. Returns whether the next one locks more keys, and therefore needs no backoff.
    pub(super) fn after_failure(&mut self, txn: &Txn, error: &Error, attempts: u32) -> bool {
        let RetryHints {
            locked,
            restart,
            reads,
            writes,
            ranges,
            ..
        } = std::mem::take(&mut *txn.inner.reader.hints.lock());
        let cause = ConflictCause::of(error);

        let mut has_grown = false;
        let mut suspects = Vec::new();
        if self.is_automatic {
            suspects = cause.suspect_keys(reads, writes);
            if attempts < OPTIMISTIC_ATTEMPTS {
                suspects.retain(|key| self.client.connection.shared.contended.contains(key));
            } else {
                has_grown |= self.add_ranges(
                    ranges
                        .into_iter()
                        .filter(|range| cause.suspects_range(range)),
                );
            }
        }
        has_grown |= self.add_keys(locked.into_iter().chain(suspects));

        // The locks are held under a unique number, their *owner*. The next attempt keeps the owner and its locks if:
        // - The plan has grown. Otherwise, a backoff follows, during which the locks would block others.
        // - This attempt has sent no commit, because a read has asked for a restart. The owner is also the unique part
        //   of the commit's id, and each commit needs a new id.
        // - The restart is for a changed key. After a deadlock, the reader has already released all locks.
        let ended_before_commit = restart.is_some();
        let keeps_locks =
            has_grown && ended_before_commit && cause.reason == Some(ConflictReason::Changed);
        if !keeps_locks {
            self.replace_owner();
        }
        has_grown
    }

    /// Releases all locks. The next attempt acquires its locks under a new owner.
    fn replace_owner(&mut self) {
        let next = HeldLocks::for_retry(self.client.connection.clone(), self.range_parts.clone());
        let previous = std::mem::replace(&mut self.locks, next);
        previous.close();
    }

    /// Adds keys up to the limit for locks. Returns whether the plan has changed.
    fn add_keys(&mut self, added: impl Iterator<Item = Bytes>) -> bool {
        let count_before = self.keys.len();
        for key in added {
            if self.keys.len() < limits::MAX_TXN_LOCKS {
                self.keys.insert(key);
            }
        }
        self.keys.len() > count_before
    }

    /// Adds ranges up to the limit for locks. Returns whether the plan has changed.
    fn add_ranges(&mut self, added: impl Iterator<Item = KeyRange>) -> bool {
        self.ranges = KeyRange::merge(self.ranges.iter().cloned().chain(added).collect());
        self.ranges.truncate(limits::MAX_TXN_LOCKS);
        let parts: BTreeMap<Bytes, KeyRange> = self
            .ranges
            .iter()
            .flat_map(|range| self.divide(range))
            .take(limits::MAX_TXN_LOCKS)
            .map(|part| (part.start.clone(), part))
            .collect();
        let has_changed = self.range_parts != parts;
        self.range_parts = parts;
        has_changed
    }

    /// Divides a range at the boundaries of shards. An outdated map only leaves some keys unlocked.
    fn divide(&self, range: &KeyRange) -> impl Iterator<Item = KeyRange> {
        // The empty key can't be locked, and doesn't exist.
        let smallest_key = Bytes::from_static(&[0]);
        let router = self.client.connection.shared.map.router();
        let part_from = move |start: Bytes| {
            let (_, shard) = router.shard_of(&start)?;
            KeyRange::new(start, convert::user_range_of(shard).end).intersect(range)
        };
        let first = part_from(range.start.clone().max(smallest_key));
        std::iter::successors(first, move |part| part_from(part.end.clone()?))
    }
}

impl Drop for LockPlan {
    fn drop(&mut self) {
        self.locks.close();
    }
}
