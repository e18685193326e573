//! The events that advance a saga, the history entries that they add, and the errors for rejected events.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Failure, SagaOutcome, TaskKind, TaskRef, TaskToken};
use crate::state::Signal;

/// An input of the saga state machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SagaEvent {
    Dispatch {
        task: TaskRef,
        worker: String,
    },
    /// Makes a dispatched task ready again because the dispatch did not reach the worker.
    Return {
        token: TaskToken,
    },
    Complete {
        token: TaskToken,
        /// The worker's result.
        output: Bytes,
        /// Whether the task's own transaction has committed the result. Must be true if the task runs in a
        /// transaction, and false otherwise.
        is_committed: bool,
    },
    /// Ends an attempt as failed. The retry policy determines whether the task is attempted again.
    Fail {
        token: TaskToken,
        failure: Failure,
    },
    /// Extends the lease of a running attempt.
    Heartbeat {
        token: TaskToken,
    },
    /// Handles everything that is due: timeouts, expired leases, elapsed sleeps and retries.
    Tick,
    Signal(Signal),
    /// Cancels the saga: its steps are compensated.
    Cancel {
        reason: String,
    },
    /// Ends the saga at once, without compensation.
    Terminate {
        reason: String,
    },
    /// Pauses the saga: no tasks are dispatched.
    Pause {
        reason: String,
    },
    /// Resumes a saga that was paused by [`Pause`](Self::Pause). If the saga is paused because of one of its
    /// steps, use [`Retry`](Self::Retry) or [`Resolve`](Self::Resolve) instead.
    Resume,
    /// Immediately retries all tasks that are backing off, and all permanently failed tasks that block the
    /// saga.
    Retry {
        /// The step to retry; `None` for all steps.
        step: Option<usize>,
    },
    /// Records an operator's decision on a step that blocks the saga.
    Resolve {
        /// The step's index.
        step: usize,
        /// Whether the step is done. If the saga is being compensated: whether the step's compensation is
        /// done.
        is_done: bool,
    },
    /// Compensates a step and all later ones, then runs them again.
    Reset {
        /// The step's index.
        step: usize,
    },
    ChildClosed {
        /// Identifies the attempt of the parent's step that runs the child.
        token: TaskToken,
        /// When the parent saga was started. Distinguishes the parent from a later saga with the same id.
        created_ms: u64,
        outcome: SagaOutcome,
        output: Bytes,
    },
    /// Reports that a child saga can't be started, and that retrying would not help.
    ChildStartFailed {
        /// Identifies the attempt of the parent's step that runs the child.
        token: TaskToken,
        /// When the parent saga was started.
        created_ms: u64,
        why: String,
    },
    /// Removes a delivered message from the outbox.
    MessageDelivered {
        id: u64,
    },
    /// Reports that another engine has taken over the saga. Running attempts get one more heartbeat interval,
    /// because heartbeats that were not stored are lost with the previous engine.
    TakenOver,
    /// Reports that the transaction that started the saga is committed. All timeouts count from this event,
    /// not from the creation of the saga.
    StartCommitted,
    /// Applies an event at most once, even if the request arrives repeatedly.
    Once {
        /// The idempotency key.
        request_id: u128,
        event: Box<SagaEvent>,
    },
}

/// Why an event changed nothing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TransitionError {
    /// The event is about an attempt that is no longer current, or that has already ended with another
    /// result.
    Stale {
        /// What happened to the attempt.
        why: String,
    },
    /// There was nothing to change, for example because the same event was already applied or no timer was
    /// due.
    NoChange,
    /// The event is not possible in the saga's current state.
    InvalidState { why: String },
    /// The worker's result can't be recorded. Sending it again would not help.
    InvalidResult { why: String },
}

impl TransitionError {
    /// Returns the event to apply after this error, or `None`. `rejected` is the event that was rejected with
    /// the error. Only an invalid result needs a follow-up, which ends the attempt as failed. Without the
    /// follow-up, the attempt's lease would expire, and the task would be dispatched again and again with no
    /// visible reason.
    pub fn follow_up(&self, rejected: &SagaEvent) -> Option<SagaEvent> {
        match (self, rejected) {
            (Self::InvalidResult { why }, SagaEvent::Complete { token, .. }) => {
                Some(SagaEvent::Fail {
                    token: *token,
                    failure: Failure::invalid_result(why),
                })
            }
            _ => None,
        }
    }

    pub(super) fn invalid_state(why: impl Into<String>) -> Self {
        Self::InvalidState { why: why.into() }
    }
}

/// The effects of an event, apart from the saga's new state.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SagaChange {
    /// New history entries.
    pub history: Vec<HistoryEntry>,
    /// New step outputs, by the step's index.
    pub outputs: Vec<(usize, Bytes)>,
    /// Whether the new state must be stored. False for heartbeats, which only change the state in memory.
    pub must_store: bool,
}

/// An entry of a saga's history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// When it happened, by the engine's clock, in milliseconds since 1970.
    pub at_ms: u64,
    /// The step's index; `None` if the entry is about the whole saga.
    pub step: Option<usize>,
    /// What happened.
    pub kind: HistoryEntryKind,
}

/// What a history entry records.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum HistoryEntryKind {
    Started,
    /// A step started to wait: for a time, a signal or a child saga.
    Waiting,
    Dispatched {
        kind: TaskKind,
        /// The attempt's number, from 1.
        attempt: u32,
        worker: String,
    },
    /// The dispatch of a task did not reach the worker, and the task became ready again.
    Returned {
        kind: TaskKind,
    },
    Completed {
        kind: TaskKind,
        /// The number of the successful attempt.
        attempt: u32,
    },
    /// An attempt failed, and the task will be retried.
    AttemptFailed {
        kind: TaskKind,
        attempt: u32,
        failure: Failure,
        /// The backoff before the next attempt.
        backoff_ms: u64,
    },
    /// A task failed permanently.
    Failed {
        kind: TaskKind,
        attempts: u32,
        failure: Failure,
    },
    /// A task was dropped because its result is no longer needed.
    Withdrawn {
        kind: TaskKind,
    },
    Signalled {
        name: String,
    },
    Compensating {
        reason: String,
    },
    CancelRequested {
        reason: String,
    },
    /// The pivot completed before compensation could start, so the saga continues forward.
    TooLateToCompensate,
    /// The saga exceeded its `timeout_ms`.
    TimedOut,
    Paused {
        reason: String,
    },
    Resumed,
    RetryRequested,
    /// An operator resolved a step that blocked the saga.
    Resolved {
        /// Whether the step is done. If the saga was being compensated: whether the step's compensation is
        /// done.
        is_done: bool,
    },
    /// A client requested to reset the saga to a step.
    ResetRequested,
    /// Compensation for a reset is complete, and the saga runs forward again from this step.
    ResetCompleted,
    ChildClosed {
        outcome: SagaOutcome,
    },
    Closed {
        outcome: SagaOutcome,
        /// The names of the steps that may have taken effect and were not compensated. Empty unless the saga
        /// was terminated.
        not_compensated: Vec<String>,
    },
    /// The output of a child was too large to keep. Only histories from builds before the first release have this entry.
    OutputOmitted {
        size_bytes: u64,
    },
}
