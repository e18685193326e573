//! Decides which keys the next attempt of a transaction locks before its first read.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::reader::{RetryHints, TxnReader};
use super::txn::Txn;
use crate::Client;
use kvorum_routing::calls::locks::HeldLocks;
use kvorum_types::{ConflictReason, Error, limits};

/// The number of failed attempts after which a transaction locks the keys of its conflicts.
const OPTIMISTIC_ATTEMPTS: u32 = 2;

/// The locks of a transaction across its attempts. Dropping the plan releases them.
pub(super) struct LockPlan {
    client: Client,
    is_automatic: bool,
    keys: BTreeSet<Bytes>,
    locks: Arc<HeldLocks>,
}

impl LockPlan {
    pub(super) fn new(client: Client, is_automatic: bool) -> Self {
        Self { locks: HeldLocks::new(client.connection.clone()), client, is_automatic, keys: BTreeSet::new() }
    }

    pub(super) fn begin_attempt(&self) -> Txn {
        Txn::new(TxnReader::new(
            self.client.clone(),
            self.locks.clone(),
            self.keys.clone(),
            self.is_automatic,
        ))
    }

    /// Learns from a failed attempt. Returns whether the next one locks more keys, and therefore needs no backoff.
    pub(super) fn after_failure(&mut self, txn: &Txn, error: &Error, attempts: u32) -> bool {
        let RetryHints { locked, restart, reads, writes, .. } =
            std::mem::take(&mut *txn.inner.reader.hints.lock());
        let conflict = error.conflict.as_ref().map(|conflict| (conflict.reason, conflict.key.as_ref()));
        let mut suspects = match conflict {
            _ if !self.is_automatic => Vec::new(),
            Some((ConflictReason::Changed, Some(key))) if writes.contains(key) => vec![key.clone()],
            Some((_, Some(key))) if reads.contains(key) => vec![key.clone()],
            // The commit may have waited too long in the queue of any of its keys.
            Some((ConflictReason::RolledBack, _)) if writes.len() + reads.len() <= limits::MAX_TXN_LOCKS => {
                [writes, reads].concat()
            }
            _ => Vec::new(),
        };
        suspects.retain(|key| {
            attempts >= OPTIMISTIC_ATTEMPTS || self.client.connection.shared.contended.contains(key)
        });
        let mut has_grown = false;
        for key in locked.into_iter().chain(suspects) {
            has_grown |= self.keys.len() < limits::MAX_TXN_LOCKS && self.keys.insert(key);
        }
        // The locks can be kept only if no commit was sent, because their owner is part of its id.
        if !(has_grown && restart.is_some() && matches!(conflict, Some((ConflictReason::Changed, _)))) {
            std::mem::replace(&mut self.locks, HeldLocks::new(self.client.connection.clone())).close();
        }
        has_grown
    }
}

impl Drop for LockPlan {
    fn drop(&mut self) {
        self.locks.close();
    }
}
