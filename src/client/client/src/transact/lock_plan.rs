//! Decides which keys and ranges the next attempt of a transaction locks before its first read.
//!
//! The plan starts empty, and each failed attempt can add to it:
//!
//! - the keys that the closure has locked itself, with `get_for_update`,
//! - the *suspects*: the keys and scanned ranges that may have caused the conflict. Until [`OPTIMISTIC_ATTEMPTS`] attempts
//!   have failed, only *contended* keys are added: those for which a transaction of this client recently had to wait.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::reader::{RetryHints, TxnReader};
use super::txn::Txn;
use crate::Client;
use kvorum_protocol::convert;
use kvorum_routing::calls::locks::HeldLocks;
use kvorum_types::{ConflictReason, Error, KeyRange, limits};

/// The number of failed attempts after which a transaction locks the keys of its conflicts.
const OPTIMISTIC_ATTEMPTS: u32 = 2;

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
        let reason = error.conflict.as_ref().map(|conflict| conflict.reason);
        let conflict_key = error
            .conflict
            .as_ref()
            .and_then(|conflict| conflict.key.as_ref());
        let was_rolled_back = reason == Some(ConflictReason::RolledBack);

        // Find the keys that may have caused the conflict.
        let mut suspects = Vec::new();
        if self.is_automatic {
            if let Some(key) = conflict_key
                && (reads.contains(key) || writes.contains(key))
            {
                suspects.push(key.clone());
            } else if was_rolled_back && writes.len() + reads.len() <= limits::MAX_TXN_LOCKS {
                // A commit is rolled back if it waits too long for the locks of others. That can happen at any of its keys.
                suspects = [writes, reads].concat();
            }
        }

        if attempts < OPTIMISTIC_ATTEMPTS {
            suspects.retain(|key| self.client.connection.shared.contended.contains(key));
        }
        // After the optimistic attempts, also lock the scanned ranges that may have caused the conflict.
        let mut has_grown = false;
        if self.is_automatic && attempts >= OPTIMISTIC_ATTEMPTS {
            let is_suspect = |range: &KeyRange| match conflict_key {
                Some(key) => range.contains(key),
                None => was_rolled_back,
            };
            has_grown = self.add_ranges(ranges.into_iter().filter(is_suspect));
        }

        for key in locked.into_iter().chain(suspects) {
            if self.keys.len() < limits::MAX_TXN_LOCKS {
                has_grown |= self.keys.insert(key);
            }
        }

        // The owner of the locks is also the unique part of the commit's id, and each commit needs a new id. So the next
        // attempt can keep the locks only if this one has sent no commit, because a read has already asked for a restart.
        let ended_before_commit = restart.is_some();
        let keeps_locks =
            has_grown && ended_before_commit && reason == Some(ConflictReason::Changed);
        if !keeps_locks {
            let next =
                HeldLocks::with_ranges(self.client.connection.clone(), self.range_parts.clone());
            std::mem::replace(&mut self.locks, next).close();
        }
        has_grown
    }

    /// Returns whether the plan has changed.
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
