//! Recovery, which completes or aborts the transactions of coordinators that have stopped (rules R5 and R6 in
//! docs/architecture/rules.md).
//!
//! As in [Percolator], cleanup starts from an expired lock, and the primary key decides the outcome. A
//! STAGING record is resolved as in CockroachDB's [parallel commits]: the transaction is committed if all its
//! keys are locked. Otherwise, a stored marker prevents a missing lock, and the transaction is aborted.
//!
//! A transaction's *record* is a row at its primary key that stores its status. STAGING means that the coordinator has
//! listed the keys to lock, but has not stored the outcome. Recovery asks for the status, and continues as follows:
//!
//! | Status | Next step |
//! | --- | --- |
//! | committed or aborted | release the locks accordingly |
//! | staging | check the listed keys, and write a marker where a lock is missing |
//! | no record | query the lock again: abort the transaction if the lock still exists, and otherwise finish |
//!
//! `Completion`, which the coordinator uses too, performs the steps that store the outcome and release the locks.
//!
//! [Percolator]: https://www.usenix.org/legacy/event/osdi10/tech/full_papers/Peng.pdf
//! [parallel commits]: https://www.cockroachlabs.com/blog/parallel-commits/

use bytes::Bytes;

use super::actions::{CallId, TxnAction, TxnEvent, TxnResult};
use super::completion::Completion;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{AbortReason, Decision, KeyRange, Lock, Timestamp, TxnStatus};

/// The state machine that completes or aborts a transaction after one of its locks has expired (see
/// [`LOCK_TTL_MS`](kvorum_types::limits::LOCK_TTL_MS)), or after a new leader has found its record.
///
/// Several recoveries and the coordinator may process the same transaction concurrently. This is safe because
/// the result of the transaction is decided once, at the primary key. The recovery returns the result as
/// [`TxnAction::Acknowledge`], unless the lock no longer exists.
#[derive(Clone, Debug)]
pub struct Recovery {
    locked_key: Bytes,
    completion: Completion,
}

impl Recovery {
    /// Starts to recover the transaction that holds `lock`. `shards` are the known ranges of the shards,
    /// which may be out of date.
    ///
    /// If the transaction is aborted, its locks are released in the shard of `lock`, and at the keys that its
    /// STAGING record lists. Any other locks remain until another recovery finds them.
    pub fn start(lock: &Lock, shards: &[KeyRange]) -> (Self, Vec<TxnAction>) {
        let mut completion = Completion::new(lock.primary.clone(), shards);
        completion
            .lock_spans
            .push(completion.shards.shard_of(&lock.key));
        let mut actions = Vec::new();
        let query = |call| TxnAction::QueryStatus {
            call,
            primary: lock.primary.clone(),
            at: None,
        };
        completion.calls.start(query, &mut actions);
        (
            Self {
                locked_key: lock.key.clone(),
                completion,
            },
            actions,
        )
    }

    /// Resumes the completion of a committed transaction after a new leader has found its COMMITTED record
    /// (rule R11). Some of the locks in `spans` may not have been released yet.
    pub fn resume(
        primary: Bytes,
        commit_ts: Timestamp,
        spans: Vec<KeyRange>,
        shards: &[KeyRange],
    ) -> (Self, Vec<TxnAction>) {
        let mut completion = Completion::new(primary.clone(), shards);
        completion.set_lock_spans(spans);
        let mut actions = Vec::new();
        completion.on_committed(commit_ts, &mut actions);
        (
            Self {
                locked_key: primary,
                completion,
            },
            actions,
        )
    }

    /// Returns whether the driver must send [`TxnEvent::Resend`] to repeat failed calls. Check this after
    /// every event, not only after [`TxnEvent::Failed`]: a call also counts as failed if a shard refused it
    /// temporarily.
    pub fn needs_resend(&self) -> bool {
        self.completion.calls.any_failed()
    }

    /// Returns the action of a call whose result is still needed.
    pub fn pending_call(&self, call: CallId) -> Option<&TxnAction> {
        self.completion.calls.get(call)
    }

    /// Handles an event, and appends the resulting actions to `actions`.
    pub fn handle(&mut self, event: TxnEvent, actions: &mut Vec<TxnAction>) {
        if self.completion.has_started() {
            return self.completion.handle(event, actions);
        }
        match self.completion.calls.intercept(event, actions) {
            Some(TxnEvent::Status { status, .. }) => self.on_status(status, actions),
            // The reply has the lock's commit window, so the lock still exists. Abort, but with `certain`
            // set to false: the transaction may have been committed since its status was queried. In that
            // case, the record or the version at the primary key proves the commit, and the shard refuses
            // the abort.
            Some(TxnEvent::LockStatus {
                window: Some(_), ..
            }) => self.completion.abort(false, actions),
            // The lock has been released in the meantime, so there is nothing to recover.
            Some(TxnEvent::LockStatus { window: None, .. }) => self.completion.finish(actions),
            Some(moved @ TxnEvent::Moved { .. }) => self.completion.handle(moved, actions),
            _ => {}
        }
    }

    fn on_status(&mut self, status: TxnStatus, actions: &mut Vec<TxnAction>) {
        match status {
            TxnStatus::Committed { commit_ts, spans } => {
                // If `spans` is empty, the record no longer exists, and only the version at the primary key
                // proves the commit.
                if spans.is_empty() {
                    self.completion
                        .acknowledge(TxnResult::Committed { commit_ts }, actions);
                    return self
                        .completion
                        .release_locks(Decision::Committed { commit_ts }, actions);
                }
                self.completion.set_lock_spans(spans);
                self.completion.on_committed(commit_ts, actions);
            }
            TxnStatus::Aborted => self.completion.on_aborted(AbortReason::RolledBack, actions),
            TxnStatus::Staging { listed } => self.completion.write_markers(&listed, actions),
            TxnStatus::Missing if bugs::on(Bug::MissingIsAborted) => {
                self.completion.on_aborted(AbortReason::RolledBack, actions);
            }
            // A missing record does not mean that the transaction was aborted (rule R6). Check whether the
            // lock still exists.
            TxnStatus::Missing => {
                self.completion.calls.clear();
                let query = |call| TxnAction::QueryLock {
                    call,
                    key: self.locked_key.clone(),
                    at: None,
                };
                self.completion.calls.start(query, actions);
            }
        }
    }
}
