//! The queue of commands that wait for locks of transactions, on the leader of a shard (rule R9 in
//! docs/architecture/rules.md).
//!
//! Deadlocks are prevented by a variant of [wait-die] (Rosenkrantz, Stearns and Lewis, TODS 1978), with the
//! order reversed: a transaction that may hold locks in other shards waits only for *older* ones. The shard
//! decides this when it validates the transaction.
//!
//! A command that encounters a lock waits until the transaction that holds the lock has ended in this shard.
//! If several transactions wait to lock the same key, only the oldest one, which has the smallest id, is then
//! woken, and the others wait for it. New commands that write the key join the queue, so they don't overtake
//! older ones:
//!
//! ```text
//! T1 has locked k        T2, T3 and T4 wait for T1
//! T1 ends                T2 is woken and locks k         T3 and T4 wait for T2
//! T5 writes k                                            T3, T4 and T5 wait for T2
//! ```
//!
//! Commands that acquire no lock, such as single puts, are woken together, because they can be executed in
//! the same batch.
//!
//! [wait-die]: https://doi.org/10.1145/320251.320260

use std::cmp::Reverse;
use std::collections::HashMap;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use kvorum_types::{Lock, Operation, RequestId, TxnCommand, TxnId};

/// The waiting commands of a shard.
#[derive(Default)]
pub struct LockQueue(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    /// The waiting commands, by the transaction or command for which they wait.
    wait_lists: HashMap<RequestId, WaitList>,
    /// For each key that waiting commands want to write: the transaction or command for which they wait.
    keys: HashMap<Bytes, KeyOwner>,
}

/// The commands that wait for the same transaction or command, which is called the owner of the wait list.
#[derive(Default)]
struct WaitList {
    waiting: Vec<WaitingCommand>,
    /// The keys that refer to this wait list in `Queue::keys`.
    keys: Vec<Bytes>,
}

struct WaitingCommand {
    id: RequestId,
    /// The key for which the command waits. `None` if [`Operation::written_keys`] doesn't contain this key,
    /// for example because the command only reads it. Commands with `None` are all woken when the lock is
    /// released.
    key: Option<Bytes>,
    /// Whether the command acquires locks, which its transaction then holds for some time.
    locks: bool,
    wake: oneshot::Sender<()>,
}

#[derive(Clone, Copy)]
struct KeyOwner {
    id: RequestId,
    /// Whether the owner has been woken and is being executed. If not, it has locked the key.
    executing: bool,
}

/// The place of a command in the queue. After the command has been woken, the commands behind it wait until
/// this value is dropped. If [`hold`](Self::hold) is called, they wait until the command's transaction has
/// ended.
pub struct LockWaiter<'a> {
    queue: &'a LockQueue,
    id: RequestId,
    /// The key and the owner of the lock for which the command waits, or `None` if it waits for another
    /// command.
    awaited_lock: Option<(Bytes, TxnId)>,
    woken: oneshot::Receiver<()>,
    state: WaiterState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WaiterState {
    Waiting,
    Woken,
    Left,
}

impl LockQueue {
    /// Whether [`join_others`](Self::join_others) can make any command wait.
    pub fn has_queued_keys(&self) -> bool {
        !self.0.lock().keys.is_empty()
    }

    /// Adds a command that has encountered `lock`.
    pub fn join(&self, id: RequestId, operation: &Operation, lock: &Lock) -> LockWaiter<'_> {
        let key = operation.written_keys().contains(&&lock.key).then(|| lock.key.clone());
        let mut queue = self.0.lock();
        if let Some(key) = key.clone().filter(|key| !queue.keys.contains_key(key)) {
            queue.keys.insert(key.clone(), KeyOwner { id: lock.txn, executing: false });
            queue.wait_lists.entry(lock.txn).or_default().keys.push(key);
        }
        let woken = queue.add(lock.txn, id, key, operation);
        let awaited_lock = Some((lock.key.clone(), lock.txn));
        LockWaiter { queue: self, id, awaited_lock, woken, state: WaiterState::Waiting }
    }

    /// Makes a new command wait if there is already a queue for a key that it writes. The command then waits
    /// for the same transaction or command as the others in that queue. Returns `None` if there is no such
    /// queue. Also returns `None` if the command would wait for a younger transaction or command. This could
    /// cause a deadlock, so the shard must first check whether the command may wait (rule R9).
    pub fn join_others(&self, id: RequestId, operation: &Operation) -> Option<LockWaiter<'_>> {
        let mut queue = self.0.lock();
        if queue.keys.is_empty() {
            return None;
        }
        let behind = |key: &&Bytes| queue.keys.get(*key).is_some_and(|owner| owner.id < id);
        let key = operation.written_keys().into_iter().find(behind)?;
        let owner = *queue.keys.get(key)?;
        let woken = queue.add(owner.id, id, Some(key.clone()), operation);
        let awaited_lock = (!owner.executing).then(|| (key.clone(), owner.id));
        Some(LockWaiter { queue: self, id, awaited_lock, woken, state: WaiterState::Waiting })
    }

    /// Wakes the commands that wait for a transaction. Must be called after the shard has applied the commit
    /// or abort of the transaction.
    pub fn release(&self, ended: TxnId) {
        self.0.lock().release(ended);
    }

    /// Wakes the commands of a transaction that was aborted in this shard. Must be called after the shard has
    /// applied the abort. The commands are then refused because of the abort, and don't delay the others.
    pub fn wake_aborted(&self, aborted: TxnId) {
        let mut queue = self.0.lock();
        for list in queue.wait_lists.values_mut() {
            for waiting in list.waiting.extract_if(.., |waiting| waiting.id == aborted) {
                // An error means that the command has reached its deadline.
                let _ = waiting.wake.send(());
            }
        }
        queue.remove_closed();
    }

    /// Wakes all commands. Must be called after a split, because the new shard may contain the locks for
    /// which they wait.
    pub fn wake_all(&self) {
        let mut queue = self.0.lock();
        for waiting in std::mem::take(&mut *queue).wait_lists.into_values().flat_map(|list| list.waiting) {
            // An error means that the command has reached its deadline.
            let _ = waiting.wake.send(());
        }
    }

    #[cfg(test)]
    fn is_empty(&self) -> bool {
        let queue = self.0.lock();
        queue.wait_lists.is_empty() && queue.keys.is_empty()
    }
}

impl Queue {
    /// Adds a command to the wait list of `owner`. Returns the channel that wakes it.
    fn add(
        &mut self,
        owner: RequestId,
        id: RequestId,
        key: Option<Bytes>,
        operation: &Operation,
    ) -> oneshot::Receiver<()> {
        let (wake, woken) = oneshot::channel();
        let locks = matches!(operation, Operation::Txn(TxnCommand::Prepare { .. }));
        self.wait_lists.entry(owner).or_default().waiting.push(WaitingCommand { id, key, locks, wake });
        woken
    }

    fn release(&mut self, owner: RequestId) {
        let Some(list) = self.wait_lists.remove(&owner) else { return };
        for key in &list.keys {
            if self.keys.get(key).is_some_and(|known| known.id == owner) {
                self.keys.remove(key);
            }
        }
        let mut writers: HashMap<Bytes, Vec<WaitingCommand>> = HashMap::new();
        for waiting in list.waiting {
            match &waiting.key {
                Some(key) => writers.entry(key.clone()).or_default().push(waiting),
                // An error means that the command has reached its deadline.
                None => drop(waiting.wake.send(())),
            }
        }
        for (key, waiting) in writers {
            self.wake_next(key, waiting);
        }
    }

    /// Wakes the command with the smallest id. If this command acquires no locks, also wakes the commands
    /// after it, but stops before the first one that acquires locks. The remaining commands wait for the last
    /// woken command.
    fn wake_next(&mut self, key: Bytes, mut waiting: Vec<WaitingCommand>) {
        waiting.sort_unstable_by_key(|waiting| Reverse(waiting.id));
        let mut last: Option<(RequestId, bool)> = None;
        // Commands with the same id are attempts of the same transaction, so they must not wait for each
        // other.
        let may_follow = |next: &WaitingCommand, last: Option<(RequestId, bool)>| {
            last.is_none_or(|(id, locks)| next.id == id || !(locks || next.locks))
        };
        while let Some(next) = waiting.pop_if(|next| may_follow(next, last)) {
            // An error means that the command has reached its deadline.
            if next.wake.send(()).is_ok() {
                last = Some((next.id, next.locks));
            }
        }
        let Some((owner, locks)) = last else { return };
        if locks || !waiting.is_empty() {
            let list = self.wait_lists.entry(owner).or_default();
            list.waiting.append(&mut waiting);
            list.keys.push(key.clone());
            self.keys.insert(key, KeyOwner { id: owner, executing: true });
        }
    }

    /// Records that the owner of a wait list has locked its keys.
    fn hold(&mut self, owner: RequestId) {
        let Some(list) = self.wait_lists.get(&owner) else { return };
        if list.waiting.is_empty() {
            return self.release(owner);
        }
        for key in &list.keys {
            if let Some(known) = self.keys.get_mut(key).filter(|known| known.id == owner) {
                known.executing = false;
            }
        }
    }

    /// Removes the commands that have stopped waiting.
    fn remove_closed(&mut self) {
        let Self { wait_lists, keys } = self;
        wait_lists.retain(|owner, list| {
            list.waiting.retain(|waiting| !waiting.wake.is_closed());
            let executing =
                |key| keys.get(key).is_some_and(|known: &KeyOwner| known.id == *owner && known.executing);
            !list.waiting.is_empty() || list.keys.iter().any(executing)
        });
        keys.retain(|_, owner| wait_lists.contains_key(&owner.id));
    }
}

impl LockWaiter<'_> {
    /// Returns the key of the lock for which the command waits, and the transaction that holds this lock. The
    /// caller must check that the lock still exists, because it may have been released before the command
    /// joined the queue. Returns `None` if the command waits for another command, which will certainly wake
    /// it.
    pub fn awaited_lock(&self) -> Option<(&Bytes, TxnId)> {
        self.awaited_lock.as_ref().map(|(key, txn)| (key, *txn))
    }

    /// Waits until the command can be executed.
    pub async fn woken(&mut self) {
        // Can't fail: the queue sends a message before it drops the sender.
        let _ = (&mut self.woken).await;
        self.state = WaiterState::Woken;
    }

    /// Makes the commands behind this one wait until its transaction has ended. Call this when the
    /// transaction has locked its keys. Returns whether there are such commands.
    pub fn hold(mut self) -> bool {
        self.state = WaiterState::Left;
        let mut queue = self.queue.0.lock();
        queue.hold(self.id);
        queue.wait_lists.contains_key(&self.id)
    }
}

impl Drop for LockWaiter<'_> {
    fn drop(&mut self) {
        if self.state == WaiterState::Left {
            return;
        }
        let mut queue = self.queue.0.lock();
        self.woken.close();
        // The queue may have woken this command even if `woken` has not returned yet. Other commands may
        // already be waiting for this one, so wake the next of them.
        if self.state == WaiterState::Woken || self.woken.try_recv().is_ok() {
            return queue.release(self.id);
        }
        queue.remove_closed();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use kvorum_types::{Timestamp, TxnPart, TxnWrite};

    fn id(seen: u64) -> RequestId {
        RequestId { seen_ts: Timestamp(seen), unique: 1 }
    }

    fn put(key: &'static str) -> Operation {
        Operation::Put { key: key.into(), value: "v".into(), expiry: Default::default() }
    }

    fn prepare(key: &'static str) -> Operation {
        let writes = vec![TxnWrite::Put { key: key.into(), value: "v".into() }];
        let part = TxnPart { writes, ..TxnPart::default() };
        Operation::Txn(TxnCommand::Prepare { primary: key.into(), part, listed: None })
    }

    fn lock(key: &'static str, txn: u64) -> Lock {
        Lock { key: key.into(), txn: id(txn), primary: key.into(), prepare_ts: Timestamp(txn + 1) }
    }

    fn is_woken(waiter: &mut LockWaiter<'_>) -> bool {
        waiter.woken().now_or_never().is_some()
    }

    #[test]
    fn transactions_that_lock_a_key_are_woken_one_after_the_other() {
        let queue = LockQueue::default();
        let mut third = queue.join(id(30), &prepare("k"), &lock("k", 10));
        let mut second = queue.join(id(20), &prepare("k"), &lock("k", 10));
        let mut other = queue.join(id(40), &put("m"), &lock("m", 10));
        queue.release(id(11));
        assert!(!is_woken(&mut second) && !is_woken(&mut third) && !is_woken(&mut other));
        queue.release(id(10));
        assert!(is_woken(&mut second) && !is_woken(&mut third));
        assert!(is_woken(&mut other), "it writes another key");
        second.hold();
        assert!(!is_woken(&mut third), "the second one has locked the key");
        queue.release(id(20));
        assert!(is_woken(&mut third));
        drop((third, other));
        assert!(queue.is_empty());
    }

    #[test]
    fn new_commands_wait_behind_older_ones() {
        let queue = LockQueue::default();
        assert!(queue.join_others(id(40), &prepare("k")).is_none());
        let mut second = queue.join(id(20), &prepare("k"), &lock("k", 10));
        assert!(queue.join_others(id(40), &put("m")).is_none());
        assert!(
            queue.join_others(id(5), &prepare("k")).is_none(),
            "it is older than the transaction with the lock"
        );
        let mut third = queue.join_others(id(30), &prepare("k")).expect("it waits");
        assert_eq!(third.awaited_lock(), Some((&"k".into(), id(10))));
        queue.release(id(10));
        assert!(is_woken(&mut second) && !is_woken(&mut third));
        let mut fourth = queue.join_others(id(40), &prepare("k")).expect("it waits");
        assert_eq!(fourth.awaited_lock(), None);
        // The second transaction doesn't lock the key, because it was aborted.
        drop(second);
        assert!(is_woken(&mut third) && !is_woken(&mut fourth));
        drop(third);
        assert!(is_woken(&mut fourth));
        drop(fourth);
        assert!(queue.is_empty());
    }

    #[test]
    fn commands_that_acquire_no_locks_are_woken_together() {
        let queue = LockQueue::default();
        let mut puts: Vec<_> = (20..25).map(|seen| queue.join(id(seen), &put("k"), &lock("k", 10))).collect();
        let mut locking = queue.join(id(25), &prepare("k"), &lock("k", 10));
        let mut last = queue.join(id(26), &put("k"), &lock("k", 10));
        queue.release(id(10));
        assert!(puts.iter_mut().all(is_woken) && !is_woken(&mut locking) && !is_woken(&mut last));
        drop(puts);
        assert!(is_woken(&mut locking) && !is_woken(&mut last));
        drop(locking);
        assert!(is_woken(&mut last));
        assert!(queue.is_empty(), "new commands don't have to wait");
    }

    #[test]
    fn attempts_of_the_same_transaction_are_woken_together() {
        let queue = LockQueue::default();
        let mut attempts = [20, 20, 30].map(|seen| queue.join(id(seen), &prepare("k"), &lock("k", 10)));
        queue.release(id(10));
        assert_eq!(attempts.each_mut().map(is_woken), [true, true, false]);
    }

    #[test]
    fn commands_that_stop_waiting_leave_the_queue() {
        let queue = LockQueue::default();
        let kept = queue.join(id(20), &put("k"), &lock("k", 10));
        drop(queue.join(id(30), &put("k"), &lock("k", 10)));
        drop(queue.join(id(30), &put("m"), &lock("m", 11)));
        assert_eq!(queue.0.lock().wait_lists.len(), 1);
        // `kept` is woken, but dropped before it is executed. `next` is then woken.
        let mut next = queue.join(id(40), &put("k"), &lock("k", 10));
        queue.release(id(10));
        drop(kept);
        assert!(is_woken(&mut next));
        drop(next);
        assert!(queue.is_empty());
    }

    #[test]
    fn all_commands_are_woken_after_a_split() {
        let queue = LockQueue::default();
        let mut waiting = [20, 30].map(|seen| queue.join(id(seen), &prepare("k"), &lock("k", 10)));
        queue.wake_all();
        assert_eq!(waiting.each_mut().map(is_woken), [true, true]);
        assert!(queue.join_others(id(40), &put("k")).is_none());
        drop(waiting);
        assert!(queue.is_empty());
    }

    #[test]
    fn commands_of_aborted_transactions_are_woken() {
        let queue = LockQueue::default();
        let mut aborted = queue.join(id(20), &put("k"), &lock("k", 10));
        let mut next = queue.join(id(30), &put("k"), &lock("k", 10));
        queue.wake_aborted(id(20));
        assert!(is_woken(&mut aborted) && !is_woken(&mut next));
        drop(aborted);
        assert!(!is_woken(&mut next), "the key is still locked");
        queue.release(id(10));
        assert!(is_woken(&mut next));
        drop(next);
        assert!(queue.is_empty());
    }
}
