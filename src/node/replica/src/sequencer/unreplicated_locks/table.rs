//! The table of a shard's unreplicated locks. It is one queue for all keys.
//!
//! Each entry has a *ticket*, and waits for the overlapping entries of other owners with smaller tickets. An entry is
//! either a lock or a waiting write:
//!
//! ```text
//! lock    Unconfirmed ── its turn ──> Granted ── its owner commits a known value ──> HandedOn
//!              ^──────────────────── that commit fails ───────────────────────────────┘
//! write   Write, until its `WritePermit` is dropped
//! ```
//!
//! The *owner* of an entry is its transaction. To take a lock, `UnreplicatedLocks::acquire` calls `enter`, repeats
//! `next_step` until the wait ends, and then marks the lock as `Granted`, unless the wait has timed out.
//!
//! Usually, the next owner waits until the commit of the previous one has been replicated. To save this time, an owner
//! *hands on* its lock when it begins to commit: the next owner may then read the new value at once. That value is
//! *provisional*, because the commit can still fail. For example, with two transactions on one key:
//!
//! ```text
//! event                                           lock of T1     lock of T2
//! T1 reads 7, and T2 waits                        Granted        Unconfirmed
//! T1 begins to commit 8 (`hand_on`), T2 gets 8    HandedOn(8)    Granted
//! either T2 begins to commit "if 8, put 9"        removed        HandedOn(9)
//! or T1's commit fails (`revoke_handover`)        Unconfirmed    Unconfirmed
//! ```
//!
//! T2 makes the provisional value a condition of its own commit, so it can't write a wrong value if T1 fails.
//!
//! The entry of a write is its *place* in the queue. It locks nothing, but locks that arrive later must wait behind it, so
//! that they can't starve the write.
//!
//! The request for a lock can be delayed, and arrive after its owner's release. The lock would then block others until it
//! expires. So an owner numbers its locks between two releases with a *round*, and the table remembers recent releases. For
//! example, after the release of round 2, it refuses the owner's requests of rounds 1 and 2, but accepts round 3.
//! Rounds begin with 1. An owner that sends round 0 turns this check off.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{AcquireResult, LockOptions};
use crate::lock_report::Requester;
use crate::tuning::{MAX_LOCK_TABLE_BYTES, MAX_RELEASED_ROUNDS};
use crate::wait_times::WaitTimes;
use kvorum_types::{KeyRange, limits};

const LOCK_OVERHEAD_BYTES: usize = 1024;
/// A lock expires unless it is renewed, because its owner may crash.
const TTL: Duration = Duration::from_millis(limits::LOCK_TTL_MS);

#[derive(Default)]
pub(super) struct LockTable {
    /// All entries, including the places of writes, in the order of their tickets.
    pub locks: Vec<UnreplicatedLock>,
    next_ticket: u64,
    /// Recent releases, oldest first. A release can overtake the request for its lock.
    released: VecDeque<ReleasedRound>,
    /// The owners that were cancelled most recently, oldest first.
    pub cancelled: VecDeque<u128>,
}

#[derive(PartialEq, Eq)]
pub(super) enum LockState {
    /// The owner waits, or has a provisional value from a commit that may have failed.
    Unconfirmed,
    Granted,
    /// The owner is committing this value, or with `None`, the deletion of the key.
    HandedOn(Option<Bytes>),
    /// The place of a waiting write. It delays later locks, but no other writes.
    Write,
}

/// An entry of the table: a lock, or a waiting write.
pub(super) struct UnreplicatedLock {
    /// The unique part of the transaction's id.
    pub owner: u128,
    pub ticket: u64,
    /// Sorted, and without overlaps.
    pub ranges: Vec<KeyRange>,
    size_bytes: usize,
    pub requester: Requester,
    pub requested_at: Instant,
    /// How long the owner had waited when its last request for this lock ended.
    pub reported_wait: Duration,
    pub expires: Instant,
    pub state: LockState,
    /// Whether this is the granted lock of a locking read, which a client can hold for minutes.
    pub is_locking_read: bool,
    /// Cancelled when this entry is removed or handed on. That wakes the locks and commands directly behind it.
    changed: CancellationToken,
}

impl UnreplicatedLock {
    /// Whether this entry is a lock, and not the place of a write.
    pub(super) fn is_lock(&self) -> bool {
        self.state != LockState::Write
    }

    pub(super) fn is_granted_to(&self, owner: u128) -> bool {
        self.owner == owner && self.state == LockState::Granted
    }

    /// Whether each of `others` is inside one of this lock's ranges.
    fn covers(&self, others: &[KeyRange]) -> bool {
        let is_covered = |other: &KeyRange| self.ranges.iter().any(|own| own.covers(other));
        others.iter().all(is_covered)
    }

    /// `others` must be sorted, and without overlaps.
    pub(super) fn overlaps(&self, others: &[KeyRange]) -> bool {
        let own = &self.ranges[..];
        let (few, many) = if own.len() < others.len() {
            (own, others)
        } else {
            (others, own)
        };
        few.iter().any(|range| !range.overlapping(many).is_empty())
    }
}

impl Drop for UnreplicatedLock {
    fn drop(&mut self) {
        self.changed.cancel();
    }
}

/// An owner has released the locks of all its rounds up to `round`.
struct ReleasedRound {
    owner: u128,
    round: u32,
    expires: Instant,
}

/// A lock or a write that waits for the entries before it.
#[derive(Clone, Copy)]
pub(super) struct Waiter<'a> {
    pub owner: u128,
    pub ticket: u64,
    pub ranges: &'a [KeyRange],
    pub kind: WaiterKind,
}

/// Who waits in the table.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WaiterKind {
    /// A command, in `admit`.
    Write,
    /// A transaction that this or another node runs itself, in `lock_ranges`.
    Ranges,
    /// A client's locking read, in `lock_for_read`.
    LockingRead(LockOptions),
}

impl Waiter<'_> {
    fn is_blocked_by(&self, entry: &UnreplicatedLock) -> bool {
        let are_both_writes = self.kind == WaiterKind::Write && entry.state == LockState::Write;
        entry.ticket < self.ticket
            && entry.owner != self.owner
            && !are_both_writes
            && entry.overlaps(self.ranges)
    }
}

/// What a waiter does after it has looked at the table.
pub(super) enum WaitStep {
    Done(AcquireResult),
    /// Wait until the last blocking lock has changed or expired.
    Wait {
        changed: CancellationToken,
        expires: Instant,
    },
}

/// A write that has entered the queue.
pub(super) struct QueuedWrite {
    /// The keys for which the write must wait.
    pub ranges: Vec<KeyRange>,
    /// The write waits for the entries with smaller tickets.
    pub ticket: u64,
    /// The ticket of the write's own entry. `None` if it has none; `enter_write` lists these cases.
    pub place: Option<u64>,
    /// Whether the write's transaction has locks in this table.
    pub holds_locks: bool,
}

impl LockTable {
    /// Adds or renews a lock, and returns its ticket. A new lock is not granted yet: its owner must wait for its turn.
    ///
    /// Fails with `Released` for a locking read that comes too late, and with `TableFull` if there is no room.
    pub(super) fn enter(
        &mut self,
        owner: u128,
        ranges: &[KeyRange],
        kind: WaiterKind,
    ) -> Result<u64, AcquireResult> {
        if let Some(known) = self.find(owner, ranges) {
            known.expires = Instant::now() + TTL;
            return Ok(known.ticket);
        }

        // The table doesn't have this lock. A locking read must not take it in two cases:
        // - The same request has entered the queue before (`has_queued`), so its lock was released or has expired since.
        // - The owner has already released the request's round, so the release has overtaken the request.
        if let WaiterKind::LockingRead(options) = kind
            && (options.has_queued || self.was_released(owner, options.round))
        {
            return Err(AcquireResult::Released);
        }
        self.push(owner, ranges.to_vec(), LockState::Unconfirmed)
            .ok_or(AcquireResult::TableFull)
    }

    /// Finds the keys among `ranges` for which a write must wait, and keeps later locks behind the write.
    pub(super) fn enter_write(&mut self, owner: u128, mut ranges: Vec<KeyRange>) -> QueuedWrite {
        // Wait only for keys that others have locked, and that this transaction hasn't.
        let own_keys = self.locked_keys(&ranges, |lock_owner| lock_owner == owner);
        let foreign_keys = self.locked_keys(&ranges, |lock_owner| lock_owner != owner);
        ranges.retain(|range| {
            let is_locked_by_owner = !range.overlapping(&own_keys).is_empty();
            let is_locked_by_others = !range.overlapping(&foreign_keys).is_empty();
            is_locked_by_others && !is_locked_by_owner
        });
        let holds_locks = self
            .locks
            .iter()
            .any(|entry| entry.owner == owner && entry.is_lock());

        // The write waits for the entries that exist now, whether or not it gets one of its own.
        let ticket = self.next_ticket;

        // An entry keeps later locks behind the write. There are three cases without one:
        // - The write waits for nothing.
        // - It waits for several keys or ranges. Its entry would block locks on one of them while it waits for another,
        //   and so could become part of a deadlock.
        // - The table is full.
        let waits_for_one_range = ranges.len() == 1;
        let place = if waits_for_one_range {
            self.push(owner, ranges.clone(), LockState::Write)
        } else {
            None
        };
        QueuedWrite {
            ranges,
            ticket,
            place,
            holds_locks,
        }
    }

    /// Decides whether the wait of `waiter` has ended.
    pub(super) fn next_step(&self, waiter: Waiter<'_>, deadline: Instant) -> WaitStep {
        // Wait for the nearest blocking entry, so that a release wakes only the waiters directly behind it.
        let Some(nearest) = self.locks.iter().rfind(|entry| waiter.is_blocked_by(entry)) else {
            return WaitStep::Done(AcquireResult::Granted);
        };

        if let WaiterKind::LockingRead(options) = waiter.kind
            && options.takes_provisional
            && let LockState::HandedOn(value) = &nearest.state
        {
            return WaitStep::Done(AcquireResult::Provisional(value.clone()));
        }

        if deadline <= Instant::now() {
            let first = self.locks.iter().find(|entry| waiter.is_blocked_by(entry));
            return WaitStep::Done(AcquireResult::BlockedBy(first.unwrap_or(nearest).owner));
        }
        WaitStep::Wait {
            changed: nearest.changed.clone(),
            expires: nearest.expires,
        }
    }

    pub(super) fn remove_expired(&mut self) {
        let now = Instant::now();
        self.locks.retain(|lock| lock.expires > now);
        let expired_rounds = self
            .released
            .partition_point(|released| released.expires <= now);
        self.released.drain(..expired_rounds);
    }

    pub(super) fn renew(&mut self, owner: u128) {
        for lock in &mut self.locks {
            if lock.owner == owner {
                lock.expires = Instant::now() + TTL;
            }
        }
    }

    pub(super) fn release(&mut self, owner: u128) {
        self.locks.retain(|lock| lock.owner != owner);
    }

    /// Remembers that the owner has released its locks up to `round`.
    pub(super) fn record_release(&mut self, owner: u128, round: u32) {
        if self.released.len() >= MAX_RELEASED_ROUNDS {
            self.released.pop_front();
        }
        let expires = Instant::now() + TTL;
        self.released.push_back(ReleasedRound {
            owner,
            round,
            expires,
        });
    }

    /// Whether a recent release by `owner` includes `round`. Round 0 is never released.
    fn was_released(&self, owner: u128, round: u32) -> bool {
        let includes = |released: &ReleasedRound| {
            released.owner == owner && (1..=released.round).contains(&round)
        };
        self.released.iter().any(includes)
    }

    /// Returns the keys of the selected locks.
    pub(super) fn keys_of(&self, selects: impl Fn(&UnreplicatedLock) -> bool) -> Vec<KeyRange> {
        let locks = self.locks.iter().filter(|lock| selects(lock));
        KeyRange::merge(locks.flat_map(|lock| lock.ranges.iter().cloned()).collect())
    }

    /// Grants the lock of a locking scan at once. The caller must have checked that nobody has locked `key`. Returns
    /// `false` if there is no room.
    pub(super) fn grant_for_scan(&mut self, owner: u128, key: KeyRange) -> bool {
        if self.push(owner, vec![key], LockState::Granted).is_none() {
            return false;
        }
        if let Some(new) = self.locks.last_mut() {
            new.is_locking_read = true;
        }
        true
    }

    /// Appends an entry, and returns its ticket, or `None` if there is no room. An empty table accepts any size.
    fn push(&mut self, owner: u128, ranges: Vec<KeyRange>, state: LockState) -> Option<u64> {
        let sizes = ranges
            .iter()
            .map(|range| size_of::<KeyRange>() + range.size_bytes());
        let size_bytes = LOCK_OVERHEAD_BYTES + sizes.sum::<usize>();
        let used_bytes: usize = self.locks.iter().map(|lock| lock.size_bytes).sum();
        if used_bytes > 0 && used_bytes + size_bytes > MAX_LOCK_TABLE_BYTES {
            return None;
        }

        let ticket = self.next_ticket;
        let expires = Instant::now() + TTL;
        let changed = CancellationToken::new();
        self.next_ticket += 1;
        self.locks.push(UnreplicatedLock {
            owner,
            ticket,
            ranges,
            size_bytes,
            requester: WaitTimes::current().requester().clone(),
            requested_at: Instant::now(),
            reported_wait: Duration::ZERO,
            expires,
            state,
            is_locking_read: false,
            changed,
        });
        Some(ticket)
    }

    /// Returns the keys of those locks of the selected owners that overlap `ranges`.
    fn locked_keys(&self, ranges: &[KeyRange], selects: impl Fn(u128) -> bool) -> Vec<KeyRange> {
        let locks = self
            .locks
            .iter()
            .filter(|lock| selects(lock.owner) && lock.is_lock() && lock.overlaps(ranges));
        let mut locked: Vec<_> = locks.flat_map(|lock| &lock.ranges).collect();
        locked.dedup();
        KeyRange::merge(locked.into_iter().cloned().collect())
    }

    /// Whether the owner has been granted another lock that covers `ranges`.
    pub(super) fn has_larger_lock(&self, owner: u128, ranges: &[KeyRange]) -> bool {
        self.locks
            .iter()
            .any(|lock| lock.is_granted_to(owner) && lock.ranges != ranges && lock.covers(ranges))
    }

    pub(super) fn find(
        &mut self,
        owner: u128,
        ranges: &[KeyRange],
    ) -> Option<&mut UnreplicatedLock> {
        self.locks
            .iter_mut()
            .find(|lock| lock.owner == owner && lock.ranges == ranges)
    }

    /// Offers `value` to the next owner of `key`, in place of any earlier value. `key` is a list of ranges with a single
    /// key. Returns `false`, and changes nothing, unless `owner` has a granted lock on exactly this key.
    pub(super) fn hand_on(&mut self, owner: u128, key: &[KeyRange], value: Option<Bytes>) -> bool {
        let Some(own) = self.find(owner, key) else {
            return false;
        };
        if own.state != LockState::Granted {
            return false;
        }

        // Wake the next owner. Later waiters get a new token.
        own.state = LockState::HandedOn(value);
        std::mem::take(&mut own.changed).cancel();

        // This lock can have been granted while earlier locks on the key remained, because their owners had handed on.
        // Their values are now outdated, so remove those locks.
        let ticket = own.ticket;
        self.locks
            .retain(|lock| lock.ticket >= ticket || lock.ranges != key);
        true
    }

    /// Takes back the provisional values of `key`, by making all its locks unconfirmed again.
    pub(super) fn revoke_handover(&mut self, key: &[KeyRange]) {
        for entry in &mut self.locks {
            if entry.is_lock() && entry.overlaps(key) {
                entry.state = LockState::Unconfirmed;
            }
        }
    }
}
