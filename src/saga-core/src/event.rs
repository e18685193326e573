//! The events that advance a saga, the history entries that they add, and the errors for rejected events.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Failure, SagaOutcome, TaskKind, TaskRef, TaskToken};

/// A signal sent to a saga.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Signal {
    /// The idempotency key: a signal that arrives again under the same id is ignored.
    pub id: u128,
    /// The name that a signal step waits for.
    pub name: String,
    /// The data, which becomes the output of the signal step.
    pub payload: Bytes,
}

/// An input of the saga state machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SagaEvent {
    /// Dispatches a ready task to a worker.
    Dispatch {
        /// The task.
        task: TaskRef,
        /// The worker's name.
        worker: String,
    },
    /// Makes a dispatched task ready again because the dispatch did not reach the worker.
    Return {
        /// The token of the attempt.
        token: TaskToken,
    },
    /// Completes a task.
    Complete {
        /// The token of the attempt.
        token: TaskToken,
        /// The worker's result.
        output: Bytes,
        /// Whether the task's own transaction has committed the result. Must be true if the task runs in a
        /// transaction, and false otherwise.
        is_committed: bool,
    },
    /// Ends an attempt as failed. The retry policy determines whether the task is attempted again.
    Fail {
        /// The token of the attempt.
        token: TaskToken,
        /// Why the attempt failed.
        failure: Failure,
    },
    /// Extends the lease of a running attempt.
    Heartbeat {
        /// The token of the attempt.
        token: TaskToken,
    },
    /// Handles everything that is due: timeouts, expired leases, elapsed sleeps and retries.
    Tick,
    /// Delivers a signal.
    Signal(Signal),
    /// Cancels the saga: its steps are compensated.
    Cancel {
        /// Why the saga is cancelled.
        reason: String,
    },
    /// Ends the saga at once, without compensation.
    Terminate {
        /// Why the saga is terminated.
        reason: String,
    },
    /// Pauses the saga: no tasks are dispatched.
    Pause {
        /// Why the saga is paused.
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
    /// Reports that a child saga has closed.
    ChildClosed {
        /// Identifies the attempt of the parent's step that runs the child.
        token: TaskToken,
        /// When the parent saga was started. Distinguishes the parent from a later saga with the same id.
        created_ms: u64,
        /// How the child ended.
        outcome: SagaOutcome,
        /// The child's output.
        output: Bytes,
    },
    /// Reports that a child saga can't be started, and that retrying would not help.
    ChildStartFailed {
        /// Identifies the attempt of the parent's step that runs the child.
        token: TaskToken,
        /// When the parent saga was started.
        created_ms: u64,
        /// Why the child saga can't be started.
        why: String,
    },
    /// Removes a delivered message from the outbox.
    MessageDelivered {
        /// The message's id.
        id: u64,
    },
    /// Reports that another engine has taken over the saga. Running attempts get one more heartbeat interval,
    /// because heartbeats are not stored and are lost with the previous engine.
    TakenOver,
    /// Reports that the transaction that started the saga is committed. All timeouts count from this event,
    /// not from the creation of the saga.
    StartCommitted,
    /// Applies an event at most once, even if the request arrives repeatedly.
    Once {
        /// The idempotency key.
        request_id: u128,
        /// The event.
        event: Box<SagaEvent>,
    },
}

impl SagaEvent {
    /// Returns the event itself, or the event inside [`Once`](Self::Once).
    pub fn inner(&self) -> &Self {
        match self {
            Self::Once { event, .. } => event.inner(),
            other => other,
        }
    }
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
    InvalidState {
        /// Why the event is not possible.
        why: String,
    },
    /// The worker's result can't be recorded. Sending it again would not help.
    InvalidResult {
        /// Why the result can't be recorded.
        why: String,
    },
}

impl TransitionError {
    /// Returns the event to apply after this error, or `None`. `rejected` is the event that was rejected with
    /// the error. Only an invalid result needs a follow-up, which ends the attempt as failed. Without the
    /// follow-up, the attempt's lease would expire, and the task would be dispatched again and again with no
    /// visible reason.
    pub fn follow_up(&self, rejected: &SagaEvent) -> Option<SagaEvent> {
        match (self, rejected) {
            (Self::InvalidResult { why }, SagaEvent::Complete { token, .. }) => {
                Some(SagaEvent::Fail { token: *token, failure: Failure::invalid_result(why) })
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
    /// The saga was started.
    Started,
    /// A step started to wait: for a time, a signal or a child saga.
    Waiting,
    /// A task was dispatched to a worker.
    Dispatched {
        /// Whether the task is the step's action, compensation or check.
        kind: TaskKind,
        /// The attempt's number, from 1.
        attempt: u32,
        /// The worker's name.
        worker: String,
    },
    /// The dispatch of a task did not reach the worker, and the task became ready again.
    Returned {
        /// Whether the task is the step's action, compensation or check.
        kind: TaskKind,
    },
    /// A task completed.
    Completed {
        /// Whether the task is the step's action, compensation or check.
        kind: TaskKind,
        /// The number of the successful attempt.
        attempt: u32,
    },
    /// An attempt failed, and the task will be retried.
    AttemptFailed {
        /// Whether the task is the step's action, compensation or check.
        kind: TaskKind,
        /// The attempt's number.
        attempt: u32,
        /// Why the attempt failed.
        failure: Failure,
        /// The backoff before the next attempt.
        backoff_ms: u64,
    },
    /// A task failed permanently.
    Failed {
        /// Whether the task is the step's action, compensation or check.
        kind: TaskKind,
        /// The number of attempts.
        attempts: u32,
        /// Why the task failed.
        failure: Failure,
    },
    /// A task was dropped because its result is no longer needed.
    Withdrawn {
        /// Whether the task is the step's action, compensation or check.
        kind: TaskKind,
    },
    /// A signal was received.
    Signalled {
        /// The signal's name.
        name: String,
    },
    /// Compensation started.
    Compensating {
        /// Why the saga is being compensated.
        reason: String,
    },
    /// A client requested to cancel the saga.
    CancelRequested {
        /// The client's reason.
        reason: String,
    },
    /// The pivot completed before compensation could start, so the saga continues forward.
    TooLateToCompensate,
    /// The saga exceeded its `timeout_ms`.
    TimedOut,
    /// The saga was paused.
    Paused {
        /// Why the saga was paused.
        reason: String,
    },
    /// The saga was resumed.
    Resumed,
    /// A client requested to retry a step.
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
    /// A child saga closed.
    ChildClosed {
        /// How the child ended.
        outcome: SagaOutcome,
    },
    /// The output of a child saga was dropped, because it would exceed the size limit of the parent saga.
    OutputOmitted {
        /// The output's size.
        size_bytes: u64,
    },
    /// The saga closed.
    Closed {
        /// How the saga ended.
        outcome: SagaOutcome,
        /// The names of the steps that may have taken effect and were not compensated. Empty unless the saga
        /// was terminated.
        not_compensated: Vec<String>,
    },
}
