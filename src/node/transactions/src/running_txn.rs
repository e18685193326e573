//! A coordinator or a recovery in the driver's table, with its time limits and its pauses between attempts.

use std::panic::{AssertUnwindSafe, catch_unwind};

use futures::future::AbortHandle;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::Span;

use crate::tuning::RESEND_BACKOFF;
use kvorum_replica::wait_times::WaitTimes;
use kvorum_two_phase_commit::{CallId, Coordinator, Recovery, TxnAction, TxnEvent, TxnResult};
use kvorum_types::{Outcome, Refusal, TxnId};

#[allow(clippy::large_enum_variant, reason = "nearly all are coordinators")]
pub enum TxnMachine {
    Coordinator(Coordinator),
    Recovery(Recovery),
}

impl TxnMachine {
    /// Handles an event, and returns whether failed requests must be sent again.
    fn handle(&mut self, event: TxnEvent, actions: &mut Vec<TxnAction>) -> bool {
        match self {
            Self::Coordinator(machine) => {
                machine.handle(event, actions);
                machine.needs_resend()
            }
            Self::Recovery(machine) => {
                machine.handle(event, actions);
                machine.needs_resend()
            }
        }
    }

    pub fn pending_call(&self, call: CallId) -> Option<&TxnAction> {
        match self {
            Self::Coordinator(machine) => machine.pending_call(call),
            Self::Recovery(machine) => machine.pending_call(call),
        }
    }
}

/// Everything that the driver needs to run a state machine.
pub struct TxnJob {
    pub txn: TxnId,
    pub machine: TxnMachine,
    /// If the transaction is still undecided at this time, it is rolled back. For a coordinator, this is some
    /// time before the client's deadline, so that the client still receives the result.
    pub give_up: Instant,
    /// At this time, the state machine is stopped, even if the transaction still holds locks. Recovery
    /// releases them later.
    pub end: Instant,
    /// Whether the commands after the acknowledgement of a commit may wait for other commands.
    pub defers_cleanup: bool,
    pub result: Option<oneshot::Sender<TxnResult>>,
    pub span: Span,
    pub wait_times: WaitTimes,
    /// Dropped when the state machine ends. It contains the reservation that bounds the number of jobs.
    pub _resources: Box<dyn Send>,
}

/// Aborts a call when it is dropped.
struct SingleCall {
    call: CallId,
    abort: AbortHandle,
}

impl Drop for SingleCall {
    fn drop(&mut self) {
        self.abort.abort();
    }
}

/// A job that the driver has started.
pub struct RunningTxn {
    pub job: Box<TxnJob>,
    /// The time at which the driver's timer will wake this transaction.
    pub scheduled: Instant,
    is_committed: bool,
    has_given_up: bool,
    /// The number of resends since the last progress. It determines the next pause.
    resends: u32,
    resend_at: Option<Instant>,
    /// The requests that were sent in calls of their own, and not in a list with the commands of other transactions. Such
    /// a request may wait in the queue of a lock. It is aborted when this transaction is dropped, and so leaves the queue.
    single_calls: Vec<SingleCall>,
}

impl RunningTxn {
    pub fn new(job: Box<TxnJob>) -> Self {
        Self {
            scheduled: job.give_up,
            job,
            is_committed: false,
            has_given_up: false,
            resends: 0,
            resend_at: None,
            single_calls: Vec::new(),
        }
    }

    pub fn add_single_call(&mut self, call: CallId, abort: AbortHandle) {
        // A call is repeated only after its earlier attempt has ended.
        self.single_calls.retain(|earlier| earlier.call != call);
        self.single_calls.push(SingleCall { call, abort });
    }

    pub fn acknowledge(&mut self, result: TxnResult) {
        self.is_committed = matches!(result, TxnResult::Committed { .. });
        if let Some(sender) = self.job.result.take() {
            // The client may have disconnected. It can send the same commit again.
            let _ = sender.send(result);
        }
    }

    /// Returns whether the next commands may be delayed: the commit has been acknowledged, so they only clean up, and
    /// the job [allows it](TxnJob::defers_cleanup).
    pub fn can_defer(&self) -> bool {
        self.is_committed && self.job.defers_cleanup
    }

    /// Returns when the job must give up, or when it is stopped if it has already given up.
    fn time_limit(&self) -> Instant {
        if self.has_given_up {
            self.job.end
        } else {
            self.job.give_up
        }
    }

    /// Returns the time at which [`timer_event`](Self::timer_event) is due.
    pub fn wake_at(&self) -> Instant {
        match self.resend_at {
            Some(resend_at) => resend_at.min(self.time_limit()),
            None => self.time_limit(),
        }
    }

    /// Returns the event that is due, or `None` if the state machine's time is over.
    pub fn timer_event(&self) -> Option<TxnEvent> {
        if let Some(resend_at) = self.resend_at
            && resend_at < self.time_limit()
        {
            return Some(TxnEvent::Resend);
        }

        // The timer was set for the time limit. The first limit is `job.give_up`, and the second is `job.end`.
        if self.has_given_up {
            return None;
        }
        Some(TxnEvent::GiveUp)
    }

    /// Passes an event to the state machine, and appends its actions.
    pub fn handle(&mut self, event: TxnEvent, now: Instant, actions: &mut Vec<TxnAction>) {
        self.record(&event);

        // A failed assertion must not stop the other transactions. Recovery completes this one.
        let handle = AssertUnwindSafe(|| self.job.machine.handle(event, actions));
        let Ok(needs_resend) = catch_unwind(handle) else {
            metrics::counter!("kvorum_command_panics_total").increment(1);
            *actions = vec![TxnAction::Done];
            return;
        };

        if !needs_resend {
            self.resend_at = None;
        } else if self.resend_at.is_none() {
            self.resend_at = Some(now + RESEND_BACKOFF.ceiling(self.resends));
        }
    }

    /// Updates the time limit and the backoff for an event.
    fn record(&mut self, event: &TxnEvent) {
        match event {
            TxnEvent::Resend => {
                self.resend_at = None;
                self.resends += 1;
            }
            TxnEvent::GiveUp => self.has_given_up = true,
            TxnEvent::Outcome {
                outcome: Outcome::Refused(refusal),
                ..
            } => {
                // The command has already waited for the lock. Send it again soon, so that newer commands don't
                // overtake it.
                if matches!(refusal, Refusal::Locked(_)) {
                    self.resends = 0;
                }
            }
            TxnEvent::Failed { .. } | TxnEvent::Moved { .. } => {}
            // Any other reply is progress.
            _ => self.resends = 0,
        }
    }
}
