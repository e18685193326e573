//! Executes a command that must wait for the locks of transactions (rule R9 in docs/architecture/rules.md).
//!
//! For example, a put finds that a transaction, the *holder*, has locked its key:
//!
//! ```text
//! execute ── refused by the lock ── wait for the holder ── wait for earlier waiters ── execute again
//! ```
//!
//! The put also reports the lock, so that the holder's coordinator *expedites* its release instead of deferring it. The
//! [queue](crate::lock_queue) determines the order of the waiters.
//!
//! A put has no locks of its own, so it can wait for anyone. A transaction that holds locks in other shards could
//! deadlock, so it waits only *briefly* for a younger transaction. After that, it tells the shard that it can't wait:
//!
//! ```text
//! T1 has locked a, and wants b        T2, which is younger, has locked b, and wants a
//! T1 waits briefly for T2             T2 waits for T1 until its deadline
//! T1 executes its command once more
//! b is still locked: T1 is aborted    T2 gets a
//! ```

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::lock_queue::LockWaiter;
use crate::lock_report::{LockOwner, Obstacle};
use crate::replica::Replica;
use crate::sequencer::Submission;
use crate::tuning::{BRIEF_WAIT_COMMANDS, MAX_BRIEF_WAIT, MIN_BRIEF_WAIT};
use crate::wait_times::{WaitCause, WaitTimer};
use kvorum_shard as shard;
use kvorum_types::{
    ErrorKind, Lock, Operation, Outcome, Refusal, RequestId, Result, TxnCommand, TxnOutcome,
};

#[derive(Clone, Copy)]
pub struct LockDeadlines {
    /// The command stops waiting for locks at this time.
    pub lock: Instant,
    /// The deadline of the whole command.
    pub command: Instant,
}

impl LockDeadlines {
    /// Reserves the last quarter of the time for reporting the lock to the client.
    pub fn until(deadline: Instant) -> Self {
        Self {
            lock: deadline - deadline.saturating_duration_since(Instant::now()) / 4,
            command: deadline,
        }
    }
}

/// Returns the middle between now and `deadline`, for a wait that must leave time for other work.
pub fn halfway_to(deadline: Instant) -> Instant {
    deadline - deadline.saturating_duration_since(Instant::now()) / 2
}

/// The lock that has already refused a command, when the command was sent in a list together with others.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct BlockingLock {
    pub lock: Lock,
    /// Whether the command's coordinator also coordinates the holder, and has already expedited it.
    pub is_expedited: bool,
}

/// A lock that has refused a command.
struct Blocker {
    lock: Lock,
    is_expedited: bool,
    /// How long the refused attempt took.
    attempt_time: Duration,
}

impl Blocker {
    fn new(lock: Lock, attempt_began: Instant) -> Self {
        Self {
            lock,
            is_expedited: false,
            attempt_time: attempt_began.elapsed(),
        }
    }
}

impl From<BlockingLock> for Blocker {
    fn from(BlockingLock { lock, is_expedited }: BlockingLock) -> Self {
        Self {
            lock,
            is_expedited,
            attempt_time: Duration::ZERO,
        }
    }
}

/// How a command's wait in the lock queue has ended.
#[derive(PartialEq, Eq)]
enum WaitEnd {
    /// There is nothing left to wait for: the holder and the earlier waiters are gone, or the leadership has changed.
    Ready,
    TimedOut,
}

/// Whether the transaction of a command may already have locked keys in other shards.
pub(crate) fn holds_locks_elsewhere(operation: &Operation) -> bool {
    matches!(
        operation,
        Operation::Txn(TxnCommand::Prepare { .. } | TxnCommand::CommitPrimary { .. })
    )
}

impl Replica {
    /// Executes a command as soon as its keys are not locked. Returns `Locked` if they are still locked at the deadline
    /// for locks. `blocked_by` is a lock that has already refused the command.
    pub async fn execute_unlocked(
        &self,
        id: RequestId,
        operation: &Operation,
        blocked_by: Option<BlockingLock>,
        deadlines: LockDeadlines,
    ) -> Result<Outcome> {
        let running = self.running_commands.enter();
        self.recent_writes.record_write(operation);
        // If the leader failed while the shard was hibernating, this starts the election of a new leader.
        self.group.mark_used();
        let submission = Submission {
            id,
            operation,
            may_wait_for_younger: holds_locks_elsewhere(operation),
        };

        let queue = &self.sequencer.locks;
        let (waiter, blocker) = if let Some(blocked_by) = blocked_by {
            // The command has already met a lock, so another attempt would be in vain.
            (queue.join(id, operation), Some(Blocker::from(blocked_by)))
        } else if let Some(waiter) = queue.join_others(id, operation) {
            // The command must not overtake others that wait for the same keys.
            (waiter, None)
        } else {
            // Usually, this first attempt succeeds.
            let began = Instant::now();
            let blocker = match self
                .sequencer
                .execute(submission, deadlines.command)
                .await?
            {
                Outcome::Refused(Refusal::Locked(lock)) => Blocker::new(lock, began),
                outcome => return Ok(outcome),
            };
            (queue.join(id, operation), Some(blocker))
        };

        running.limit_to(operation);
        // Few commands wait, so their future is boxed.
        Box::pin(self.wait_and_execute(waiter, blocker, submission, deadlines)).await
    }

    /// Alternates between waiting and executing, until no lock refuses the command.
    /// `blocker` is `None` if the command has only joined other waiters.
    async fn wait_and_execute(
        &self,
        mut waiter: LockWaiter<'_>,
        mut blocker: Option<Blocker>,
        mut submission: Submission<'_>,
        deadlines: LockDeadlines,
    ) -> Result<Outcome> {
        // Whether the command holds locks elsewhere, and has met the lock of a younger transaction, which may in turn be
        // waiting for those locks. It stays set when the holder changes, because the command keeps its later rank.
        let mut risks_deadlock = false;
        loop {
            // Hurry the holder, and decide how long to wait for it.
            let mut until = deadlines.lock;
            if let Some(blocker) = &blocker {
                if !blocker.is_expedited {
                    self.report_blocking(&blocker.lock);
                }
                let is_holder_younger = blocker.lock.txn > submission.id;
                risks_deadlock |= submission.may_wait_for_younger && is_holder_younger;
                if risks_deadlock {
                    until = until.min(Instant::now() + self.brief_wait(blocker.attempt_time));
                }
            }

            let lock = blocker.map(|blocker| blocker.lock);
            let wait = self.wait_for_turn(&mut waiter, submission.id, lock.as_ref(), until);
            if wait.await? == WaitEnd::TimedOut {
                if risks_deadlock {
                    // The brief wait has ended, so this may be a deadlock. The command takes its original rank again,
                    // and may no longer wait for a younger holder. If one still has the lock, the shard aborts the
                    // command's transaction.
                    risks_deadlock = false;
                    submission.may_wait_for_younger = false;
                    waiter.reset_rank();
                } else if let Some(lock) = lock {
                    return Ok(Outcome::Refused(Refusal::Locked(lock)));
                }
                // A command that has only waited behind other waiters still gets its first attempt.
            }

            let began = Instant::now();
            let outcome = self
                .sequencer
                .execute(submission, deadlines.command)
                .await?;
            if let Outcome::Refused(Refusal::Locked(lock)) = outcome {
                blocker = Some(Blocker::new(lock, began));
                continue;
            }

            // The commands behind this one will now wait for its locks.
            let has_prepared = matches!(outcome, Outcome::Txn(TxnOutcome::Prepared(_)));
            if has_prepared && waiter.has_successors() {
                self.report_prepared(submission.id, submission.operation, &outcome);
            }
            return Ok(outcome);
        }
    }

    /// Returns how long a transaction waits for a younger one.
    fn brief_wait(&self, attempt_time: Duration) -> Duration {
        let command_time = self.sequencer.last_entry_time().max(attempt_time);
        (command_time * BRIEF_WAIT_COMMANDS).clamp(MIN_BRIEF_WAIT, MAX_BRIEF_WAIT)
    }

    /// Waits for the release of `lock`, and then for the commands before this one, at most until `deadline`.
    async fn wait_for_turn(
        &self,
        waiter: &mut LockWaiter<'_>,
        id: RequestId,
        lock: Option<&Lock>,
        deadline: Instant,
    ) -> Result<WaitEnd> {
        // Operators can list the waiting commands.
        let _listed = lock.map(|lock| {
            let obstacle = Obstacle {
                key: lock.key.clone(),
                holder: LockOwner::unknown(lock.txn.unique),
            };
            self.waiting_commands.enter(id.unique, obstacle)
        });
        let _timer = WaitTimer::start(WaitCause::Lock);
        let mut leadership = self.group.watch_leadership();
        let token = leadership.borrow().token();
        // Only the leader is notified when locks are released. Other replicas refuse the command anyway.
        if token.is_none() {
            return Ok(WaitEnd::Ready);
        }

        // Register before checking the lock, so that a release in between isn't missed.
        let mut released: Option<CancellationToken> = None;
        if let Some(lock) = lock {
            let wake = waiter.wait_for_holder(lock.txn);
            if self.is_still_locked(lock)? {
                released = Some(wake);
            }
        }

        let turn = async {
            if let Some(released) = released {
                released.cancelled().await;
            }
            while let Some(predecessor_left) = waiter.wait_for_predecessor() {
                predecessor_left.cancelled().await;
            }
        };
        tokio::select! {
            biased;
            () = sleep_until(deadline) => Ok(WaitEnd::TimedOut),
            () = turn => Ok(WaitEnd::Ready),
            _ = leadership.wait_for(|now| now.token() != token) => Ok(WaitEnd::Ready),
        }
    }

    /// Returns false if a split has moved the key to another shard: the command must then be executed there.
    fn is_still_locked(&self, lock: &Lock) -> Result<bool> {
        let data = self.group.replica();
        match data.state_and_view(|range| range.contains(&lock.key)) {
            Ok((_, view)) => Ok(shard::locked_at(&*view, &lock.key, lock.txn)?.is_some()),
            Err(error) if error.kind == ErrorKind::Moved => Ok(false),
            Err(error) => Err(error),
        }
    }
}
