//! Unreplicated locks: the queues behind locking reads, and behind the retries of etcd's API.
//!
//! They correspond to CockroachDB's [unreplicated locks]. We add the early handover described below.
//!
//! A transaction locks keys at their leaders before it reads them. New writes to these keys, and later locks, wait
//! until the lock has ended:
//!
//! ```text
//! T      lock a..m    read   commit   release
//! put b          wait ....................... execute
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
//! The table is one queue for all keys. Each entry has a *ticket*, and waits for the overlapping entries with smaller tickets.
//! The *owner* of an entry is the unique part of its transaction's id. An entry is a lock or a waiting write:
//!
//! ```text
//! lock    Unconfirmed ── its turn ──> Granted ── predictable commit ──> HandedOn
//!              ^─────── a commit that was handed on fails ───────────────┘
//! write   Write, until its `WritePermit` is dropped
//! ```
//!
//! A lock leaves the table in any state when it is released or expires. A *round* numbers an owner's locks between two
//! releases, so that a delayed request can't take a released lock again.
//!
//! These locks exist only in memory. Commits are validated as usual, so losing a lock can cause a conflict, but no wrong
//! result.
//!
//! [unreplicated locks]: https://www.cockroachlabs.com/docs/v23.2/architecture/transaction-layer

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::lock_waits::holds_locks_elsewhere;
use kvorum_types::codec::keyspace;
use kvorum_types::counter;
use kvorum_types::{
    Condition, Decision, Expect, Expiry, KeyRange, Operation, Outcome, RequestId, TxnCommand,
    TxnOutcome, TxnWrite, limits,
};

/// The maximum memory for the locks of a shard.
const MAX_BYTES: usize = 4 * 1024 * 1024;
const MAX_RELEASED_ROUNDS: usize = 1024;
const LOCK_OVERHEAD_BYTES: usize = 1024;
/// A lock expires unless it is renewed, because its owner may crash.
const TTL: Duration = Duration::from_millis(limits::LOCK_TTL_MS);
/// How long a command waits if its transaction may block others. The search for deadlocks doesn't see these waits.
const HOLDER_TIMEOUT: Duration = Duration::from_millis(50);

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AcquireResult {
    Granted,
    /// The previous owner is committing this value. `None` is a deletion.
    Provisional(Option<Bytes>),
    /// The lock keeps its place in the queue, at whose head is this owner.
    BlockedBy(u128),
    /// The shard has too many locks.
    TableFull,
    /// The owner has released its locks since it asked for this one.
    Released,
}

#[derive(PartialEq, Eq)]
enum LockState {
    /// The owner waits, or has a provisional value from a commit that may have failed.
    Unconfirmed,
    Granted,
    /// The owner is committing this value.
    HandedOn(Option<Bytes>),
    /// The place of a waiting write. It delays later locks, but no other writes.
    Write,
}

struct UnreplicatedLock {
    /// The unique part of the transaction's id.
    owner: u128,
    ticket: u64,
    /// Sorted, and without overlaps.
    ranges: Vec<KeyRange>,
    size_bytes: usize,
    expires: Instant,
    state: LockState,
    /// Whether this is the granted lock of a locking read, which a client can hold for minutes.
    is_locking_read: bool,
    /// Wakes the locks and commands that wait directly behind this one.
    changed: CancellationToken,
}

impl UnreplicatedLock {
    /// `others` must be sorted, and without overlaps.
    fn overlaps(&self, others: &[KeyRange]) -> bool {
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

#[derive(Default)]
struct LockTable {
    /// In the order of their tickets.
    locks: Vec<UnreplicatedLock>,
    next_ticket: u64,
    /// Recent releases, oldest first. A release can overtake the request for its lock.
    released: VecDeque<ReleasedRound>,
}

/// An owner has released the locks of all its rounds up to `round`.
struct ReleasedRound {
    owner: u128,
    round: u32,
    expires: Instant,
}

/// What a waiter does after it has looked at the table.
enum WaitStep {
    Done(AcquireResult),
    /// Wait until the last blocking lock has changed or expired.
    Wait {
        changed: CancellationToken,
        expires: Instant,
    },
}

impl LockTable {
    /// Adds or renews a lock, and returns its ticket.
    fn enter(
        &mut self,
        owner: u128,
        ranges: &[KeyRange],
        waiter: WaiterKind,
    ) -> Result<u64, AcquireResult> {
        if let Some(known) = self.find(owner, ranges) {
            known.expires = Instant::now() + TTL;
            return Ok(known.ticket);
        }

        // A late request must not take a lock again that its owner has released.
        if let WaiterKind::LockingRead(options) = waiter
            && (options.has_queued || self.was_released(owner, options.round))
        {
            return Err(AcquireResult::Released);
        }
        self.push(owner, ranges.to_vec(), LockState::Unconfirmed)
            .ok_or(AcquireResult::TableFull)
    }

    fn was_released(&self, owner: u128, round: u32) -> bool {
        let includes = |released: &ReleasedRound| {
            released.owner == owner && (1..=released.round).contains(&round)
        };
        self.released.iter().any(includes)
    }

    /// Returns the keys of the selected locks.
    fn keys_of(&self, selects: impl Fn(&UnreplicatedLock) -> bool) -> Vec<KeyRange> {
        let locks = self.locks.iter().filter(|lock| selects(lock));
        KeyRange::merge(locks.flat_map(|lock| lock.ranges.iter().cloned()).collect())
    }

    /// Grants a lock on a key that has none. Returns false if there is no room.
    fn grant_for_scan(&mut self, owner: u128, key: KeyRange) -> bool {
        if self.push(owner, vec![key], LockState::Granted).is_none() {
            return false;
        }
        if let Some(new) = self.locks.last_mut() {
            new.is_locking_read = true;
        }
        true
    }

    /// Returns the ticket of the new lock, or `None` if there is no room.
    fn push(&mut self, owner: u128, ranges: Vec<KeyRange>, state: LockState) -> Option<u64> {
        let sizes = ranges
            .iter()
            .map(|range| size_of::<KeyRange>() + range.size_bytes());
        let size_bytes = LOCK_OVERHEAD_BYTES + sizes.sum::<usize>();
        let used_bytes: usize = self.locks.iter().map(|lock| lock.size_bytes).sum();
        if used_bytes > 0 && used_bytes + size_bytes > MAX_BYTES {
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
            expires,
            state,
            is_locking_read: false,
            changed,
        });
        Some(ticket)
    }

    /// Returns the keys of those locks of the selected owners that overlap `ranges`.
    fn locked(&self, ranges: &[KeyRange], selects: impl Fn(u128) -> bool) -> Vec<KeyRange> {
        let locks = self.locks.iter().filter(|lock| {
            selects(lock.owner) && lock.state != LockState::Write && lock.overlaps(ranges)
        });
        let mut locked: Vec<_> = locks.flat_map(|lock| &lock.ranges).collect();
        locked.dedup();
        KeyRange::merge(locked.into_iter().cloned().collect())
    }

    /// Whether the owner has been granted another lock that covers `ranges`.
    fn has_larger_lock(&self, owner: u128, ranges: &[KeyRange]) -> bool {
        let mut granted = self
            .locks
            .iter()
            .filter(|lock| lock.owner == owner && lock.state == LockState::Granted);
        granted.any(|lock| {
            let is_covered = |range: &KeyRange| lock.ranges.iter().any(|own| own.covers(range));
            lock.ranges != ranges && ranges.iter().all(is_covered)
        })
    }

    fn find(&mut self, owner: u128, ranges: &[KeyRange]) -> Option<&mut UnreplicatedLock> {
        self.locks
            .iter_mut()
            .find(|lock| lock.owner == owner && lock.ranges == ranges)
    }

    /// Offers `value` to the next owner of `key`, in place of any earlier value. Returns whether `owner` may do so.
    fn hand_on(&mut self, owner: u128, key: &[KeyRange], value: Option<Bytes>) -> bool {
        let Some(own) = self.find(owner, key) else {
            return false;
        };
        if own.state != LockState::Granted {
            return false;
        }

        // Wake the next owner. Later waiters get a new token.
        own.state = LockState::HandedOn(value);
        std::mem::take(&mut own.changed).cancel();

        // The earlier owners have handed on too, and their values are now outdated.
        let ticket = own.ticket;
        self.locks
            .retain(|lock| lock.ticket >= ticket || lock.ranges != key);
        true
    }
}

/// Who waits in the table.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WaiterKind {
    /// A command, in `admit`.
    Write,
    /// A transaction that this or another node runs itself, in `lock_ranges`.
    Ranges,
    /// A client's locking read, in `lock_for_read`.
    LockingRead(LockOptions),
}

/// How a locking read waits.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct LockOptions {
    /// Whether the wait may end with the value that the previous owner is still committing.
    pub takes_provisional: bool,
    /// See [`UnreplicatedLocks::release_round`]. Round 0 is never released.
    pub round: u32,
    /// Whether the same request has already queued. If its lock is gone, it doesn't queue again.
    pub has_queued: bool,
}

/// The unreplicated locks of a shard.
#[derive(Default)]
pub struct UnreplicatedLocks {
    queue: Mutex<LockTable>,
    /// Saves commands the mutex while there are no locks.
    is_used: AtomicBool,
}

impl UnreplicatedLocks {
    pub fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }

    /// Removes what has expired, and then runs `change`.
    fn update<T>(&self, change: impl FnOnce(&mut LockTable) -> T) -> T {
        let mut queue = self.queue.lock();
        let now = Instant::now();
        queue.locks.retain(|lock| lock.expires > now);
        let forgotten = queue
            .released
            .partition_point(|released| released.expires <= now);
        queue.released.drain(..forgotten);

        let result = change(&mut queue);
        self.is_used
            .store(!queue.locks.is_empty(), Ordering::Relaxed);
        result
    }

    /// Adds or renews a lock, and waits for the earlier locks on its keys.
    pub async fn lock_ranges(
        &self,
        owner: u128,
        ranges: Vec<KeyRange>,
        deadline: Instant,
    ) -> AcquireResult {
        self.acquire(owner, ranges, WaiterKind::Ranges, deadline)
            .await
    }

    /// Like [`lock_ranges`](Self::lock_ranges), for a locking read.
    pub async fn lock_for_read(
        &self,
        owner: u128,
        range: KeyRange,
        options: LockOptions,
        deadline: Instant,
    ) -> AcquireResult {
        self.acquire(
            owner,
            vec![range],
            WaiterKind::LockingRead(options),
            deadline,
        )
        .await
    }

    /// Enters the queue, or keeps the place of an earlier call, and waits until the lock is granted or `deadline`.
    async fn acquire(
        &self,
        owner: u128,
        ranges: Vec<KeyRange>,
        waiter: WaiterKind,
        deadline: Instant,
    ) -> AcquireResult {
        let ranges = KeyRange::merge(ranges);
        // Otherwise, the owner would queue behind others that wait for its larger lock.
        if self.update(|queue| queue.has_larger_lock(owner, &ranges)) {
            return AcquireResult::Granted;
        }
        let ticket = match self.update(|queue| queue.enter(owner, &ranges, waiter)) {
            Ok(ticket) => ticket,
            Err(refusal) => return refusal,
        };

        // A provisional value also grants the lock. After `BlockedBy`, the entry stays for the owner's next call.
        let result = self.wait(owner, ticket, &ranges, waiter, deadline).await;
        if !matches!(result, AcquireResult::BlockedBy(_))
            && let Some(own) = self.queue.lock().find(owner, &ranges)
        {
            own.state = LockState::Granted;
            own.is_locking_read = matches!(waiter, WaiterKind::LockingRead(_));
        }
        result
    }

    /// Returns the number of locks, including those that wait.
    pub fn count(&self) -> usize {
        self.update(|queue| queue.locks.len())
    }

    /// Locks up to `max_keys` of the keys for a locking scan, without waiting. Returns whether the owner has the lock, for
    /// each key that was examined. Stops early if the shard has too many locks.
    pub fn lock_free_keys<'k>(
        &self,
        owner: u128,
        keys: impl Iterator<Item = &'k Bytes>,
        max_keys: usize,
    ) -> Vec<bool> {
        self.update(|queue| {
            let own = queue.keys_of(|lock| lock.owner == owner && lock.state == LockState::Granted);
            let all = queue.keys_of(|_| true);

            let mut results = Vec::new();
            let mut owned_keys = 0;
            for key in keys.cloned().map(KeyRange::single) {
                if owned_keys == max_keys {
                    break;
                }
                let is_free = key.overlapping(&all).is_empty();
                let is_owned = is_free || !key.overlapping(&own).is_empty();
                if is_free && !queue.grant_for_scan(owner, key) {
                    break;
                }
                if is_owned {
                    owned_keys += 1;
                }
                results.push(is_owned);
            }
            results
        })
    }

    /// Admits a commit whose wait has timed out, if only locking reads are in its way, and its client takes no locks.
    /// Otherwise, it would never get a turn at a busy key.
    pub fn overtake(&self, id: RequestId, operation: &Operation) -> Option<WritePermit<'_>> {
        use TxnCommand::{Commit, CommitPrimary, Prepare};
        let Operation::Txn(Commit { part, .. } | CommitPrimary { part, .. } | Prepare { part, .. }) =
            operation
        else {
            return None;
        };
        let owner = id.unique;
        let ranges = blocked_ranges(operation);

        // Only a granted lock forbids this. One that still waits behind a locking read loses nothing.
        let forbids = |lock: &UnreplicatedLock| {
            !lock.is_locking_read
                && lock.state == LockState::Granted
                && lock.owner != owner
                && lock.overlaps(&ranges)
        };
        if part.can_lock || self.update(|queue| queue.locks.iter().any(forbids)) {
            return None;
        }
        Some(WritePermit {
            locks: self,
            owner,
            place: None,
            handed_on: None,
        })
    }

    pub fn renew(&self, owner: u128) {
        self.update(|queue| {
            for lock in queue.locks.iter_mut().filter(|lock| lock.owner == owner) {
                lock.expires = Instant::now() + TTL;
            }
        });
    }

    pub fn release(&self, owner: u128) {
        self.update(|queue| queue.locks.retain(|lock| lock.owner != owner));
    }

    /// Like [`release`](Self::release), and remembers that the owner has ended this round of locks.
    pub fn release_round(&self, owner: u128, round: u32) {
        self.update(|queue| {
            if queue.released.len() >= MAX_RELEASED_ROUNDS {
                queue.released.pop_front();
            }
            let expires = Instant::now() + TTL;
            queue.released.push_back(ReleasedRound {
                owner,
                round,
                expires,
            });
            queue.locks.retain(|lock| lock.owner != owner);
        });
    }

    /// Waits for the locks that exist now on the keys of a command, except for keys that its transaction has locked.
    /// Returns `None` if one remains for too long. Commands that end transactions or maintain the shard never wait.
    pub async fn admit(
        &self,
        id: RequestId,
        operation: &Operation,
        mut deadline: Instant,
    ) -> Option<WritePermit<'_>> {
        let owner = id.unique;
        let mut ranges = blocked_ranges(operation);
        let mut permit = WritePermit {
            locks: self,
            owner,
            place: None,
            handed_on: None,
        };
        let mut holds_locks = false;
        let ticket = self.update(|queue| {
            // Wait only for keys that others have locked, and that this transaction hasn't.
            let own = queue.locked(&ranges, |other| other == owner);
            let others = queue.locked(&ranges, |other| other != owner);
            ranges.retain(|range| {
                range.overlapping(&own).is_empty() && !range.overlapping(&others).is_empty()
            });
            holds_locks = queue
                .locks
                .iter()
                .any(|lock| lock.owner == owner && lock.state != LockState::Write);

            // An entry in the table keeps later locks behind this write. A write that waits for several keys or ranges
            // gets none, because it could become part of a deadlock.
            let ticket = queue.next_ticket;
            if ranges.len() == 1 {
                permit.place = queue.push(owner, ranges.clone(), LockState::Write);
            }
            ticket
        });

        // Others may be waiting for this transaction, and no search would find that deadlock. So wait only briefly.
        if holds_locks || holds_locks_elsewhere(operation) {
            deadline = deadline.min(Instant::now() + HOLDER_TIMEOUT);
        }
        if !ranges.is_empty() {
            let waited = self
                .wait(owner, ticket, &ranges, WaiterKind::Write, deadline)
                .await;
            if waited != AcquireResult::Granted {
                return None;
            }
        }

        // If the new value is already known, the next owner needn't wait for its replication.
        if let Some((key, value)) = predictable_write(operation) {
            let key = [KeyRange::single(key.clone())];
            if self.update(|queue| queue.hand_on(owner, &key, value)) {
                permit.handed_on = Some(key);
            }
        }
        Some(permit)
    }

    /// Waits until no lock of another owner with a smaller ticket overlaps `ranges`.
    async fn wait(
        &self,
        owner: u128,
        ticket: u64,
        ranges: &[KeyRange],
        waiter: WaiterKind,
        deadline: Instant,
    ) -> AcquireResult {
        let blocks = |lock: &&UnreplicatedLock| {
            let are_both_writes = waiter == WaiterKind::Write && lock.state == LockState::Write;
            lock.ticket < ticket && lock.owner != owner && !are_both_writes && lock.overlaps(ranges)
        };
        let takes_provisional =
            matches!(waiter, WaiterKind::LockingRead(options) if options.takes_provisional);

        let next_step = |queue: &mut LockTable| {
            // Wait for the nearest blocking entry, so that a release wakes only the waiters directly behind it.
            let Some(last) = queue.locks.iter().rfind(blocks) else {
                return WaitStep::Done(AcquireResult::Granted);
            };
            if takes_provisional && let LockState::HandedOn(value) = &last.state {
                return WaitStep::Done(AcquireResult::Provisional(value.clone()));
            }
            if deadline <= Instant::now() {
                let first = queue.locks.iter().find(blocks).unwrap_or(last);
                return WaitStep::Done(AcquireResult::BlockedBy(first.owner));
            }
            WaitStep::Wait {
                changed: last.changed.clone(),
                expires: last.expires,
            }
        };

        loop {
            match self.update(next_step) {
                WaitStep::Done(result) => return result,
                WaitStep::Wait { changed, expires } => {
                    // The next step finds out why the wait has ended.
                    let _ = timeout_at(expires.min(deadline), changed.cancelled()).await;
                }
            }
        }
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
                .update(|queue| queue.locks.retain(|lock| lock.ticket != place));
        }
        // The commit has failed, so the commits that use its provisional value will fail too. Reset their locks.
        // Otherwise, they would hand on wrong values forever.
        if let Some(key) = &self.handed_on {
            for lock in &mut self.locks.queue.lock().locks {
                if lock.state != LockState::Write && lock.overlaps(key) {
                    lock.state = LockState::Unconfirmed;
                }
            }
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
    KeyRange::merge(match operation {
        // The end of a lease deletes its keys on time. It has no locks, so it would never get a turn at a busy key.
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
    })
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
/// or expires.
fn predictable_write(operation: &Operation) -> Option<(&Bytes, Option<Bytes>)> {
    let Operation::Txn(TxnCommand::Commit { part, .. }) = operation else {
        return None;
    };
    let [Condition { key, expect }] = &part.conditions[..] else {
        return None;
    };
    let value = match (part.writes.iter().find(|write| write.key() == key)?, expect) {
        _ if part.has_reads() => return None,
        (TxnWrite::Put { value, options, .. }, _)
            if options.is_default() && value.len() <= limits::MAX_INLINE_VALUE_BYTES =>
        {
            Some(value.clone())
        }
        (TxnWrite::Delete { .. }, _) => None,
        (
            TxnWrite::Add {
                delta,
                expiry: Expiry::Never,
                ..
            },
            Expect::PermanentValue(old),
        ) => Some(counter::text(
            counter::sum(key, Some(&old[..]), *delta).ok()?,
        )),
        _ => return None,
    };
    Some((key, value))
}

#[cfg(test)]
mod tests;
