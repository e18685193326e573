//! The state machine of a single task: the action, compensation or check of a step.
//!
//! ```text
//!        schedule         dispatch          complete
//!  idle ──────────> ready ────────> running ────────> done
//!                     ^              │   │             ^
//!        end backoff  │ fail attempt │   │ fail        │ resolve
//!                     └── backoff <──┘   └──> failed ──┘
//! ```
//!
//! A task that is backing off or has failed can also be retried by a client: it becomes ready again.
//! [`next_status`] is the complete transition table.

use serde::{Deserialize, Serialize};

use super::{Failure, RetryPolicy, TaskStatus, Timeouts};

kvorum_types::named_enum! {
    /// An event in the life of a task.
    #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
    pub enum TaskEvent {
        /// The saga reaches the task.
        Schedule = "schedule",
        /// A worker receives the task. For sleeps, signals and child sagas: the wait starts.
        Dispatch = "dispatch",
        /// The dispatch did not reach the worker.
        Return = "return",
        /// The attempt succeeds.
        Complete = "complete",
        /// The attempt fails, and the task will be retried.
        FailAttempt = "fail attempt",
        /// The task fails permanently.
        Fail = "fail",
        /// The backoff is over.
        EndBackoff = "end backoff",
        /// The result is no longer needed.
        Withdraw = "withdraw",
        /// A client requests another attempt.
        Retry = "retry",
        /// An operator reports that the task is done.
        Resolve = "resolve",
        /// The task returns to its initial state, so that it can be scheduled again.
        Reset = "reset",
    }
}

/// Returns the status of a task after an event; `None` if the event is not possible in the current status.
pub fn next_status(status: TaskStatus, event: TaskEvent) -> Option<TaskStatus> {
    use TaskEvent as E;
    use TaskStatus as S;
    match (status, event) {
        (S::Idle, E::Schedule) => Some(S::Ready),
        (S::Ready, E::Dispatch) => Some(S::Running),
        (S::Running, E::Return) => Some(S::Ready),
        (S::Running, E::Complete) => Some(S::Done),
        (S::Running, E::FailAttempt) => Some(S::Backoff),
        // A task can also fail while it is not running. This happens if it times out. It also happens if the
        // saga halts and the task is a pivot that may have taken effect.
        (S::Ready | S::Running | S::Backoff, E::Fail) => Some(S::Failed),
        (S::Backoff, E::EndBackoff | E::Retry) => Some(S::Ready),
        // A running task is only withdrawn if it is a sleep or waits for a signal. A task that a worker is
        // running is never withdrawn, because it may already have taken effect.
        (S::Idle | S::Ready | S::Running | S::Backoff, E::Withdraw) => Some(S::Withdrawn),
        (S::Failed, E::Retry) => Some(S::Ready),
        (S::Failed, E::Resolve) => Some(S::Done),
        (S::Done | S::Failed | S::Withdrawn | S::Idle, E::Reset) => Some(S::Idle),
        // A snapshot test lists all combinations.
        _ => None,
    }
}

/// The state of a task. All times are by the saga engine's clock, in milliseconds since 1970.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TaskState {
    pub status: TaskStatus,
    /// The number of attempts, including the running one.
    pub attempts: u32,
    /// The number of attempts before the last retry request. They don't count towards `max_attempts`.
    pub attempts_before_retry: u32,
    /// The fencing token of the last attempt. It is unique within the saga and increases with each attempt.
    pub fence: u64,
    pub scheduled_ms: u64,
    /// When the last attempt started.
    pub started_ms: u64,
    /// When the lease, the wait or the backoff ends. `u64::MAX` for a wait without a timeout.
    pub due_ms: u64,
    /// Whether any failed attempt may have taken effect.
    pub outcome_unknown: bool,
    /// The worker of the last attempt.
    pub worker: String,
    /// Why the last failed attempt failed.
    pub failure: Option<Failure>,
}

impl TaskState {
    /// Applies an event. Returns false if the event is not possible in the current status.
    pub(super) fn step(&mut self, event: TaskEvent) -> bool {
        let Some(next) = next_status(self.status, event) else {
            return false;
        };
        self.status = next;
        true
    }

    /// Whether the task has been scheduled and has not ended.
    pub fn is_open(&self) -> bool {
        matches!(
            self.status,
            TaskStatus::Ready | TaskStatus::Running | TaskStatus::Backoff
        )
    }

    /// Returns the time at which the lease of the running attempt ends. `heartbeat_at_ms` is the time of the
    /// last heartbeat.
    pub(super) fn lease_end_ms(&self, timeouts: &Timeouts, heartbeat_at_ms: u64) -> u64 {
        let attempt_end_ms = self.started_ms.saturating_add(timeouts.start_to_close_ms);
        match timeouts.heartbeat_ms {
            Some(heartbeat_ms) => attempt_end_ms.min(heartbeat_at_ms.saturating_add(heartbeat_ms)),
            None => attempt_end_ms,
        }
    }

    /// Returns the time by which all attempts together must have ended, if there is such a limit.
    pub(super) fn close_by_ms(&self, timeouts: &Timeouts) -> Option<u64> {
        timeouts
            .schedule_to_close_ms
            .map(|limit_ms| self.scheduled_ms.saturating_add(limit_ms))
    }

    /// Returns how long the task has been scheduled during a pause of its saga that began at `since_ms`.
    pub(super) fn paused_for_ms(&self, since_ms: u64, now_ms: u64) -> u64 {
        now_ms.saturating_sub(since_ms.max(self.scheduled_ms))
    }

    pub(super) fn is_exhausted(&self, retry: &RetryPolicy) -> bool {
        retry.max_attempts > 0
            && self.attempts.saturating_sub(self.attempts_before_retry) >= retry.max_attempts
    }
}

/// Returns the backoff after the attempt with the given number. The first attempt has number 1.
///
/// Jitter shortens the backoff by up to a fifth, so that tasks that failed together are not retried together.
/// `salt` determines the amount of jitter.
pub fn backoff_ms(retry: &RetryPolicy, attempt: u32, salt: u64) -> u64 {
    let mut backoff = retry.initial_ms.min(retry.max_ms);
    for _ in 1..attempt {
        if backoff >= retry.max_ms || retry.factor_percent == 100 {
            break;
        }
        // The backoff must grow in spite of rounding: 1 ms times 1.01 is rounded to 1 ms.
        let longer = backoff.saturating_mul(u64::from(retry.factor_percent)) / 100;
        backoff = longer.max(backoff.saturating_add(1));
    }
    let backoff = backoff.min(retry.max_ms);
    let jitter_range = (backoff / 5).saturating_add(1);
    backoff - (mix(salt) % jitter_range).min(backoff - 1)
}

/// Hashes a number with the finalizer of splitmix64. Consecutive numbers have very different hashes.
fn mix(mut number: u64) -> u64 {
    number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}
