//! Lock resolution for readers: determines whether a locked value is already committed at the read timestamp
//! (rules R3, R4 and R6). The reader neither writes nor waits for the transaction.
//!
//! As in [Percolator], a lock leads to the primary key, which has the outcome. Percolator's readers wait for
//! an undecided transaction. Ours ignore its lock, because it can only commit after the read timestamp.
//!
//! ```text
//! read at 50 finds a lock on z, prepared at 33 by a transaction with the primary key b
//!   status of b?   COMMITTED at 33             -> visible: the read includes the staged value
//!                  STAGING, lists b, m and z   -> check whether these keys are locked
//!     locked?      b at 30, m at 31, z at 33   -> committed at 33, the largest prepare timestamp: visible
//!                  m is not locked             -> not locked yet, or already released: query status again
//!   status of b?   still STAGING               -> m can only be locked above 50: the read ignores the lock
//! ```
//!
//! [Percolator]: https://www.usenix.org/legacy/event/osdi10/tech/full_papers/Peng.pdf

use bytes::Bytes;

use super::actions::{PendingCalls, TxnAction, TxnEvent};
use super::completion;
use kvorum_shard::TxnVisibility;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{CommitWindow, Lock, Timestamp, TxnId, TxnStatus};

/// The result of a [`LockResolver`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockResolution {
    /// Whether the transaction is visible to the read. The reader must read the key again with this
    /// information, because the lock may have been released in the meantime.
    pub visibility: TxnVisibility,
    /// Whether the reader must request a new read index before it reads again. This is necessary if the
    /// transaction record is missing. The transaction may then have been committed so long ago that its
    /// record was deleted, and the reader may have found the lock in a replica that lags behind. If the lock
    /// still exists at the new read index, the reader can ignore it (rule R6). An ABORTED record is handled
    /// in the same way.
    pub confirm: bool,
}

impl LockResolution {
    fn committed(commit_ts: Timestamp) -> Self {
        Self {
            visibility: TxnVisibility::Committed { commit_ts },
            confirm: false,
        }
    }

    fn not_visible() -> Self {
        Self {
            visibility: TxnVisibility::NotVisible,
            confirm: false,
        }
    }

    /// The transaction is not visible, but the reader must [confirm](Self::confirm) that the lock still exists.
    fn not_visible_if_confirmed() -> Self {
        Self {
            visibility: TxnVisibility::NotVisible,
            confirm: true,
        }
    }
}

/// Which of the two queries for the transaction's status is running.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StatusQuery {
    First,
    /// The first query has found a STAGING record, but one of its keys was not locked.
    AfterUnlockedKey,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum ResolverStage {
    QueryingStatus(StatusQuery),
    CheckingListedKeys {
        /// The timestamps at which the locks that were found so far allow a commit. Each lock has such a *window*: from
        /// its prepare timestamp until a key expires that the transaction depends on. `None` before the first reply.
        so_far: Option<CommitWindow>,
    },
    Done,
}

/// Determines for a read whether the transaction that holds a lock is committed at or below the read
/// timestamp.
///
/// Before a shard replies to a query, it applies all pending writes that may have timestamps up to the read
/// timestamp (rule R1). If the transaction is still undecided after that, it can only be committed at a later
/// timestamp, and the reader can ignore the lock.
#[derive(Clone, Debug)]
pub struct LockResolver {
    txn: TxnId,
    primary: Bytes,
    at: Timestamp,
    stage: ResolverStage,
    calls: PendingCalls,
}

impl LockResolver {
    /// Starts to resolve a lock that a read at `at` has found. The lock's prepare timestamp must not be above
    /// `at`: reads ignore later locks without resolving them (rule R3).
    pub fn start(lock: &Lock, at: Timestamp) -> (Self, Vec<TxnAction>) {
        assert!(lock.prepare_ts <= at, "rule R3: a read ignores later locks");
        let stage = ResolverStage::QueryingStatus(StatusQuery::First);
        let calls = PendingCalls::default();
        let mut resolver = Self {
            txn: lock.txn,
            primary: lock.primary.clone(),
            at,
            stage,
            calls,
        };
        let mut actions = Vec::new();
        resolver.query_status(StatusQuery::First, &mut actions);
        (resolver, actions)
    }

    /// Returns the id of the transaction that holds the lock.
    pub fn id(&self) -> TxnId {
        self.txn
    }

    /// Returns whether the driver must send [`TxnEvent::Resend`] to repeat failed calls. Check this after
    /// every event.
    pub fn needs_resend(&self) -> bool {
        self.calls.any_failed()
    }

    /// Handles an event, and appends the resulting actions to `actions`. Returns the result when it is known.
    /// Later events are ignored.
    #[must_use]
    pub fn handle(
        &mut self,
        event: TxnEvent,
        actions: &mut Vec<TxnAction>,
    ) -> Option<LockResolution> {
        match self.calls.intercept(event, actions)? {
            TxnEvent::Status { status, .. } => self.on_status(status, actions),
            TxnEvent::LockStatus { call, window } => {
                let ResolverStage::CheckingListedKeys { so_far } = &mut self.stage else {
                    return None;
                };
                let Some(window) = window else {
                    // The key is not locked. Either its prepare has not arrived yet, or the transaction has been decided
                    // and the lock released. A second query of the status tells the two apart.
                    self.query_status(StatusQuery::AfterUnlockedKey, actions);
                    return None;
                };
                let window = completion::narrow(*so_far, window);
                *so_far = Some(window);
                self.calls.remove(call);
                if !self.calls.is_empty() {
                    return None;
                }

                // All listed keys are locked, so the transaction is committed at the first timestamp that is in all
                // their windows. If an expiry leaves no such timestamp, it can never be committed.
                if window.missed_expiry().is_some() {
                    return self.finish(LockResolution::not_visible());
                }
                let commit_ts = window.prepare_ts;
                self.finish(LockResolution::committed(commit_ts))
            }
            TxnEvent::Moved { call, .. } => {
                self.calls.mark_failed(call);
                None
            }
            _ => None,
        }
    }

    fn query_status(&mut self, which: StatusQuery, actions: &mut Vec<TxnAction>) {
        self.calls.clear();
        self.stage = ResolverStage::QueryingStatus(which);
        let query = |call| TxnAction::QueryStatus {
            call,
            primary: self.primary.clone(),
            at: Some(self.at),
        };
        self.calls.start(query, actions);
    }

    fn on_status(
        &mut self,
        status: TxnStatus,
        actions: &mut Vec<TxnAction>,
    ) -> Option<LockResolution> {
        let ResolverStage::QueryingStatus(which) = self.stage else {
            return None;
        };

        match status {
            TxnStatus::Committed { commit_ts, .. } => {
                self.finish(LockResolution::committed(commit_ts))
            }
            TxnStatus::Missing if bugs::on(Bug::MissingIsAborted) => {
                self.finish(LockResolution::not_visible())
            }
            // The reader must read the key again: its replica may lag behind, and the transaction may have
            // been committed long ago (rule R6).
            TxnStatus::Missing | TxnStatus::Aborted => {
                self.finish(LockResolution::not_visible_if_confirmed())
            }
            // A listed key was not locked, and the transaction is still undecided. So that key can only be locked later,
            // above the read timestamp, and the transaction can only be committed there.
            TxnStatus::Staging { .. }
                if which == StatusQuery::AfterUnlockedKey || bugs::on(Bug::StagingIsUndecided) =>
            {
                self.finish(LockResolution::not_visible())
            }
            // If all listed keys are locked, the transaction is committed, and its client may already have
            // received the reply. So check each of these keys.
            TxnStatus::Staging { listed } => {
                self.calls.clear();
                self.stage = ResolverStage::CheckingListedKeys { so_far: None };
                for key in listed {
                    self.calls.start(
                        |call| TxnAction::QueryLock {
                            call,
                            key,
                            at: Some(self.at),
                        },
                        actions,
                    );
                }
                None
            }
        }
    }

    fn finish(&mut self, resolution: LockResolution) -> Option<LockResolution> {
        self.calls.clear();
        self.stage = ResolverStage::Done;
        Some(resolution)
    }
}
