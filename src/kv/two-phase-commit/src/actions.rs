//! The interface between the state machines of the commit protocol and their driver: actions, events, and the
//! table of pending calls.
//!
//! A state machine returns actions. The driver executes them and reports each result as an event:
//!
//! ```text
//! Send { call: 0, to: "a", command: Prepare }   ->   Outcome { call: 0, outcome: Prepared }
//! Send { call: 1, to: "z", command: Prepare }   ->   Failed { call: 1 }
//!                                                    Resend
//! Send { call: 1, to: "z", command: Prepare }   ->   Outcome { call: 1, outcome: Prepared }
//! Acknowledge(Committed)
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;

use kvorum_types::{
    AbortReason, CommitWindow, KeyRange, Outcome, Refusal, Timestamp, TxnCommand, TxnStatus,
};

/// The number of a call to a shard. It is unique within one state machine.
pub type CallId = u32;

/// An action that the driver executes for a state machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TxnAction {
    /// Send a command to a shard, with the transaction's id as its request id.
    Send {
        /// The number of the call. The event with the result contains the same number.
        call: CallId,
        /// Any key of the shard that must receive the command.
        to: Bytes,
        command: TxnCommand,
    },
    /// Ask the leader of the primary key's shard for the status of the transaction.
    QueryStatus {
        /// The number of the call. The event with the result contains the same number.
        call: CallId,
        primary: Bytes,
        /// The timestamp of the read that needs the status, or `None` if no read needs it. Before the leader
        /// replies, it waits for all pending writes whose timestamps may be at or below `at` (rules R1 and R4
        /// in docs/architecture/rules.md). With `None`, it waits only for pending writes that may change the
        /// primary key. In both cases, it then confirms its leadership.
        at: Option<Timestamp>,
    },
    /// Ask the leader of the key's shard whether the transaction holds a lock on `key`, or on a range that
    /// starts at `key`.
    QueryLock {
        /// The number of the call. The event with the result contains the same number.
        call: CallId,
        /// The locked key, or the start of the locked range.
        key: Bytes,
        /// The read timestamp, with the same meaning as in [`TxnAction::QueryStatus`].
        at: Option<Timestamp>,
    },
    /// Report the result to the client. A state machine returns this action at most once.
    Acknowledge(TxnResult),
    /// The state machine has finished and can be dropped.
    Done,
}

impl TxnAction {
    /// Returns the number of the call, or `None` if the action sends no request.
    pub fn call(&self) -> Option<CallId> {
        match self {
            Self::Send { call, .. }
            | Self::QueryStatus { call, .. }
            | Self::QueryLock { call, .. } => Some(*call),
            Self::Acknowledge(_) | Self::Done => None,
        }
    }
}

/// An event that the driver reports to a state machine.
///
/// Each call ends with one event that contains the call's number. Events for calls that are no longer pending
/// are ignored, so late and duplicate replies are harmless.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TxnEvent {
    /// The shard applied or refused a command.
    Outcome { call: CallId, outcome: Outcome },
    /// The reply to [`TxnAction::QueryStatus`].
    Status { call: CallId, status: TxnStatus },
    /// The reply to [`TxnAction::QueryLock`].
    LockStatus {
        call: CallId,
        /// The window of the lock, or `None` if there is no lock.
        window: Option<CommitWindow>,
    },
    /// The call failed or its outcome is unknown. The next [`TxnEvent::Resend`] repeats the call, which is
    /// safe because all commands are idempotent.
    Failed { call: CallId },
    /// The call was sent to the wrong shard (`Moved` or `OutOfRange`) and was not executed.
    Moved {
        call: CallId,
        /// The current ranges of the shards.
        shards: Vec<KeyRange>,
    },
    /// Repeat the failed calls. The driver sends this event after a pause, or when a conflicting lock has
    /// been released.
    Resend,
    /// The client's deadline is near. Abort the transaction if it is still undecided, so that the client
    /// receives a definite result. If there is no result by the deadline, the driver reports "undetermined"
    /// to the client, and the state machine continues.
    GiveUp,
}

/// The result of a transaction, as reported to the client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TxnResult {
    /// The transaction is committed.
    Committed { commit_ts: Timestamp },
    /// The transaction had no effect. Retrying the same commit cannot change that.
    Aborted { reason: AbortReason },
    /// The transaction had no effect, like an aborted one. The driver needs a new timestamp to determine the reason.
    AdditionFailed(FailedAddition),
    /// The commit request is invalid and had no effect. Retrying it cannot change that.
    Refused(Refusal),
    /// The commit request is so old that the shards can no longer determine whether an earlier attempt
    /// succeeded (rule R7).
    Undetermined,
}

/// A counter's refusal in one shard, for a transaction that depends on an expiring key in another one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FailedAddition {
    pub(super) refusal: Box<Refusal>,
    pub(super) expires_at: Timestamp,
}

impl FailedAddition {
    /// Returns the reason for the abort. A refusal has no timestamp, so it is final only if the key has still not expired at
    /// `now`, which must have been issued after this result (rule R19).
    pub fn reason_at(self, now: Timestamp) -> AbortReason {
        let at = self.expires_at;
        if now < at {
            AbortReason::Counter(self.refusal)
        } else {
            AbortReason::Expired { at }
        }
    }
}

#[derive(Clone, Debug)]
struct PendingCall {
    action: TxnAction,
    failed: bool,
}

/// The calls whose results a state machine is waiting for. Replies to all other calls are ignored, so each
/// reply is handled at most once.
#[derive(Clone, Debug, Default)]
pub(super) struct PendingCalls {
    pending: BTreeMap<CallId, PendingCall>,
    next: CallId,
}

impl PendingCalls {
    /// Starts the call that `action` returns for a new call number.
    pub(super) fn start(
        &mut self,
        action: impl FnOnce(CallId) -> TxnAction,
        actions: &mut Vec<TxnAction>,
    ) -> CallId {
        let call = self.next;
        let action = action(self.next);
        self.next += 1;
        actions.push(action.clone());
        self.pending.insert(
            call,
            PendingCall {
                action,
                failed: false,
            },
        );
        call
    }

    pub(super) fn send(
        &mut self,
        to: &Bytes,
        command: TxnCommand,
        actions: &mut Vec<TxnAction>,
    ) -> CallId {
        self.start(
            |call| TxnAction::Send {
                call,
                to: to.clone(),
                command,
            },
            actions,
        )
    }

    pub(super) fn get(&self, call: CallId) -> Option<&TxnAction> {
        self.pending.get(&call).map(|pending| &pending.action)
    }

    pub(super) fn remove(&mut self, call: CallId) {
        self.pending.remove(&call);
    }

    /// Removes all calls. Their replies will be ignored.
    pub(super) fn clear(&mut self) {
        self.pending.clear();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Marks a call to be repeated by the next [`TxnEvent::Resend`].
    pub(super) fn mark_failed(&mut self, call: CallId) {
        if let Some(pending) = self.pending.get_mut(&call) {
            pending.failed = true;
        }
    }

    pub(super) fn any_failed(&self) -> bool {
        self.pending.values().any(|pending| pending.failed)
    }

    /// Handles failures and resends, and drops replies to calls that are not pending. Returns all other events.
    pub(super) fn intercept(
        &mut self,
        event: TxnEvent,
        actions: &mut Vec<TxnAction>,
    ) -> Option<TxnEvent> {
        match event {
            TxnEvent::Failed { call } => self.mark_failed(call),
            TxnEvent::Resend => {
                for pending in self.pending.values_mut().filter(|pending| pending.failed) {
                    pending.failed = false;
                    actions.push(pending.action.clone());
                }
            }
            TxnEvent::Outcome { call, .. }
            | TxnEvent::Status { call, .. }
            | TxnEvent::LockStatus { call, .. }
                if !self.pending.contains_key(&call) => {}
            _ => return Some(event),
        }
        None
    }
}
