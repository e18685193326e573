//! The queue of commands that wait for locks of transactions, on the leader of a shard (rule R9 in
//! docs/architecture/rules.md).
//!
//! A command that encounters a lock waits until the transaction that holds the lock has ended in this shard. New
//! commands that conflict with it wait behind it, even if no lock is in their way. Otherwise, readers whose locks
//! overlap in time would keep a writer out for ever.
//!
//! ```text
//! T1 and T2 have read locks on k     a put of k waits for T1
//! T3 wants to read k                 T3 waits for the put
//! T1 ends                            the put waits for T2
//! T2 ends                            the put is executed, and then T3
//! ```
//!
//! The commands are ordered by their *rank*. At first, this is their request id, so older commands go first. If a command
//! waits for the lock of a younger transaction, the *holder*, it is ranked just behind that transaction. So every wait is for
//! a lower rank, and the queue adds no deadlock. A command is overtaken only by transactions that began before one of the
//! holders that it has found.
//!
//! A command waits only for its *predecessor*: the nearest command before it with which it conflicts.
//!
//! A `TxnId` is a `RequestId`: the commands of a transaction have the transaction's id. So the ids of commands and of
//! holders can be compared.
//!
//! The caller, in `lock_waits.rs`, uses a `LockWaiter` as follows:
//!
//! ```text
//! waiter = join() if a lock has refused the command, otherwise join_others()
//! loop:
//!     if a lock has refused the command: await wait_for_holder(holder)
//!     while wait_for_predecessor() returns a token: await it
//!     if these waits were cut short because they may be part of a deadlock: reset_rank()
//!     else if they have timed out, and a lock has refused the command: return that refusal
//!     execute the command, and leave the loop unless a lock refuses it
//! if the command has acquired locks and has_successors(): ask its coordinator to release the locks without delay
//! drop the waiter, which wakes its successors
//! ```

mod access;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use access::{AccessKind, AccessSet, AccessedKeys};
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Operation, RequestId, TxnId};

/// The waiting commands of a shard.
#[derive(Default)]
pub struct LockQueue(Mutex<Queue>);

/// The position of a command in the queue. Ranks are compared field by field, and lower ones go first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// The id of the command, or of the younger holder behind which it has moved.
    id: RequestId,
    /// Whether `id` is that of a holder. The holder's own commands then come first.
    is_behind_holder: bool,
    /// Orders commands whose other fields are equal.
    arrival: u64,
}

/// A command that waits, or is being executed after a wait.
struct Place {
    id: RequestId,
    access: AccessSet,
    /// The transaction for whose lock the command waits.
    holder: Option<TxnId>,
    /// Ends the current wait.
    wake: CancellationToken,
    /// Whether the command should be executed once, regardless of the commands before it.
    skips_queue: bool,
    /// The `wake` tokens of the commands whose predecessor is this one. They are cancelled when it leaves this rank.
    successors: Vec<CancellationToken>,
}

#[derive(Default)]
struct Queue {
    places: BTreeMap<Rank, Place>,
    /// The commands that use each key in each way.
    by_key: BTreeMap<(Bytes, AccessKind), BTreeSet<Rank>>,
    /// The commands that use ranges. They have no index by key, so a search checks each of them.
    with_ranges: BTreeSet<Rank>,
    /// The commands that wait for each transaction.
    by_holder: BTreeMap<TxnId, BTreeSet<Rank>>,
    arrivals: u64,
}

/// The place of a command in the queue. The commands behind it wait until this value is dropped.
pub struct LockWaiter<'a> {
    queue: &'a LockQueue,
    rank: Rank,
}

impl LockQueue {
    pub fn is_empty(&self) -> bool {
        self.0.lock().places.is_empty()
    }

    /// Adds a command that has encountered a lock.
    pub fn join(&self, id: RequestId, operation: &Operation) -> LockWaiter<'_> {
        let access = AccessSet::of(operation);
        let mut queue = self.0.lock();
        let rank = queue.next_rank(id);
        queue.insert(rank, Place::new(id, access));
        LockWaiter { queue: self, rank }
    }

    /// Adds a new command if it must wait behind another one.
    pub fn join_others(&self, id: RequestId, operation: &Operation) -> Option<LockWaiter<'_>> {
        if self.is_empty() || bugs::on(Bug::LocksOvertakeWaiters) {
            return None;
        }
        let access = AccessSet::of(operation);
        let mut queue = self.0.lock();
        let rank = queue.next_rank(id);
        // The command joins only if there is a conflicting one before it.
        let _predecessor = queue.predecessor(rank, id, &access)?;
        queue.insert(rank, Place::new(id, access));
        Some(LockWaiter { queue: self, rank })
    }

    /// Wakes the commands that wait for a transaction. Must be called after the shard has applied the commit
    /// or abort of the transaction.
    pub fn release(&self, ended: TxnId) {
        let mut queue = self.0.lock();
        for rank in queue.by_holder.remove(&ended).unwrap_or_default() {
            queue.places[&rank].wake.cancel();
        }
    }

    /// Wakes the commands of a transaction that was aborted in this shard. Must be called after the shard has
    /// applied the abort. The commands are then refused because of the abort, and don't delay the others.
    pub fn wake_aborted(&self, aborted: TxnId) {
        for place in self.0.lock().places.values_mut() {
            if place.id == aborted {
                place.skip_queue();
            }
        }
    }

    /// Wakes all commands. Must be called after a split, because the new shard may contain the locks for
    /// which they wait.
    pub fn wake_all(&self) {
        for place in self.0.lock().places.values_mut() {
            place.skip_queue();
        }
    }
}

impl Place {
    fn new(id: RequestId, access: AccessSet) -> Self {
        Self {
            id,
            access,
            holder: None,
            wake: CancellationToken::new(),
            skips_queue: false,
            successors: Vec::new(),
        }
    }

    fn skip_queue(&mut self) {
        self.skips_queue = true;
        self.wake.cancel();
    }

    /// Ends the previous wait, and returns the token for a new one.
    fn begin_wait(&mut self) -> CancellationToken {
        self.wake.cancel();
        self.wake = CancellationToken::new();
        self.wake.clone()
    }

    fn add_successor(&mut self, wake: CancellationToken) {
        // Remove the waits that have ended before the vector would grow.
        if self.successors.len() == self.successors.capacity() {
            self.successors
                .retain(|successor| !successor.is_cancelled());
        }
        self.successors.push(wake);
    }
}

/// Removes a rank from an index, and the key too if this was its last rank.
fn remove_from<K: Ord>(index: &mut BTreeMap<K, BTreeSet<Rank>>, key: &K, rank: Rank) {
    let Some(ranks) = index.get_mut(key) else {
        return;
    };
    let was_removed = ranks.remove(&rank);
    if was_removed && ranks.is_empty() {
        index.remove(key);
    }
}

impl Queue {
    fn next_rank(&mut self, id: RequestId) -> Rank {
        self.arrivals += 1;
        Rank {
            id,
            is_behind_holder: false,
            arrival: self.arrivals,
        }
    }

    fn place(&mut self, rank: Rank) -> &mut Place {
        self.places
            .get_mut(&rank)
            .expect("only its waiter removes a place")
    }

    fn insert(&mut self, rank: Rank, place: Place) {
        for key in place.access.keys() {
            self.by_key.entry(key).or_default().insert(rank);
        }
        if place.access.has_ranges() {
            self.with_ranges.insert(rank);
        }
        self.places.insert(rank, place);
    }

    /// Removes a place, and wakes the commands directly behind it.
    fn remove(&mut self, rank: Rank) -> Place {
        self.set_holder(rank, None);
        let mut place = self
            .places
            .remove(&rank)
            .expect("only its waiter removes a place");
        for key in place.access.keys() {
            remove_from(&mut self.by_key, &key, rank);
        }
        self.with_ranges.remove(&rank);
        place.wake.cancel();
        for successor in place.successors.drain(..) {
            successor.cancel();
        }
        place
    }

    fn set_holder(&mut self, rank: Rank, holder: Option<TxnId>) {
        if let Some(previous) = std::mem::replace(&mut self.place(rank).holder, holder) {
            remove_from(&mut self.by_holder, &previous, rank);
        }
        if let Some(holder) = holder {
            self.by_holder.entry(holder).or_default().insert(rank);
        }
    }

    /// Returns the last conflicting command before `rank`. Commands with the same id belong to the same transaction, so
    /// they must not wait for each other.
    fn predecessor(&self, rank: Rank, id: RequestId, access: &AccessSet) -> Option<Rank> {
        let by_key = self.predecessor_by_key(rank, id, access);
        let by_range = self.predecessor_by_range(rank, id, access);
        // `None` is less than any rank, so the result is `None` only if both are.
        by_key.max(by_range)
    }

    /// Like [`predecessor`](Self::predecessor), but considers only the single keys that the other commands use.
    fn predecessor_by_key(&self, rank: Rank, id: RequestId, access: &AccessSet) -> Option<Rank> {
        let mut last: Option<&Rank> = None;
        for own in access.parts() {
            for ranks in self.conflicting_by_key(own) {
                let last_at_key = ranks
                    .range(..rank)
                    .rfind(|other| self.places[*other].id != id);
                last = last.max(last_at_key);
            }
        }
        last.copied()
    }

    /// Like [`predecessor`](Self::predecessor), but considers only the ranges that the other commands use.
    fn predecessor_by_range(&self, rank: Rank, id: RequestId, access: &AccessSet) -> Option<Rank> {
        let last = self.with_ranges.range(..rank).rfind(|other| {
            let other = &self.places[*other];
            other.id != id && access.conflicts_with_ranges_of(&other.access)
        });
        last.copied()
    }

    /// Returns the entries of `by_key` that conflict with the keys and ranges in `own`.
    fn conflicting_by_key<'q>(
        &'q self,
        own: &'q AccessedKeys,
    ) -> impl Iterator<Item = &'q BTreeSet<Rank>> {
        // The map is sorted by key, so the entries of a key or a range are adjacent.
        let entries_from = move |key: &Bytes| self.by_key.range((key.clone(), AccessKind::FIRST)..);
        let at_keys = own
            .keys
            .iter()
            .flat_map(move |key| entries_from(key).take_while(move |((other, _), _)| other == key));
        let in_ranges = own.ranges.iter().flat_map(move |range| {
            entries_from(&range.start).take_while(move |((key, _), _)| range.contains(key))
        });

        at_keys
            .chain(in_ranges)
            .filter(move |((_, kind), _)| own.kind.conflicts_with(*kind))
            .map(|(_, ranks)| ranks)
    }
}

impl LockWaiter<'_> {
    /// Returns a token that is cancelled when `holder` ends. The caller must then check that the lock still exists,
    /// because it may have been released before this call.
    pub fn wait_for_holder(&mut self, holder: TxnId) -> CancellationToken {
        // A command moves behind a younger holder, and keeps its rank behind an older one.
        let behind_holder = Rank {
            id: holder,
            is_behind_holder: true,
            ..self.rank
        };
        self.move_to(self.rank.max(behind_holder));

        let mut queue = self.queue.0.lock();
        queue.set_holder(self.rank, Some(holder));
        let place = queue.place(self.rank);
        let wake = place.begin_wait();
        // `skip_queue` may have been called before this wait began, so end the wait at once. The flag stays set,
        // because the command must also skip its predecessors: `wait_for_predecessor` comes next, and clears it.
        if place.skips_queue {
            wake.cancel();
        }
        wake
    }

    /// Returns a token that is cancelled when the command before this one leaves. Returns `None` if it is this command's
    /// turn.
    pub fn wait_for_predecessor(&mut self) -> Option<CancellationToken> {
        let mut queue = self.queue.0.lock();
        queue.set_holder(self.rank, None);
        let place = queue.place(self.rank);
        if place.skips_queue {
            place.skips_queue = false;
            return None;
        }

        let own = &queue.places[&self.rank];
        let predecessor = queue.predecessor(self.rank, own.id, &own.access)?;
        let wake = queue.place(self.rank).begin_wait();
        queue.place(predecessor).add_successor(wake.clone());
        Some(wake)
    }

    /// Gives the command the rank of its own id again, so that it waits only for older commands.
    ///
    /// Called when a transaction that may hold locks in other shards gives up its brief wait for a younger holder. From
    /// then on, the lock of a younger holder aborts the transaction instead of making it wait. So every wait is still
    /// for a lower rank.
    pub fn reset_rank(&mut self) {
        let id = self.queue.0.lock().place(self.rank).id;
        self.move_to(Rank {
            id,
            is_behind_holder: false,
            ..self.rank
        });
    }

    /// Whether another command is waiting for this one.
    pub fn has_successors(&self) -> bool {
        let mut queue = self.queue.0.lock();
        let successors = &queue.place(self.rank).successors;
        successors.iter().any(|successor| !successor.is_cancelled())
    }

    fn move_to(&mut self, rank: Rank) {
        if rank != self.rank {
            let mut queue = self.queue.0.lock();
            let place = queue.remove(self.rank);
            queue.insert(rank, place);
            self.rank = rank;
        }
    }
}

impl Drop for LockWaiter<'_> {
    fn drop(&mut self) {
        self.queue.0.lock().remove(self.rank);
    }
}
