//! Runs a state machine of the commit protocol: executes its actions, and passes the results back to it as
//! events.

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep_until};

use super::router::{AttemptResult, TxnRouter};
use super::wire::{TxnReply, TxnRequest};
use kvorum_core::txn::{Coordinator, Recovery, TxnAction, TxnEvent, TxnResult};
use kvorum_pacing::Backoff;
use kvorum_replica::failpoint;
use kvorum_types::{Outcome, Refusal, TxnId};

/// The pauses before failed requests are sent again. They have no jitter, so that waiting commands keep their order.
const RESEND_BACKOFF: Backoff = Backoff::from_millis(20, 500);

/// A state machine that [`drive`] can run.
pub trait TxnStateMachine {
    /// Handles an event, and adds the resulting actions to `actions`.
    fn handle(&mut self, event: TxnEvent, actions: &mut Vec<TxnAction>);

    /// Whether requests have failed and must be sent again.
    fn needs_resend(&self) -> bool;
}

impl TxnStateMachine for Coordinator {
    fn handle(&mut self, event: TxnEvent, actions: &mut Vec<TxnAction>) {
        Coordinator::handle(self, event, actions);
    }

    fn needs_resend(&self) -> bool {
        Coordinator::needs_resend(self)
    }
}

impl TxnStateMachine for Recovery {
    fn handle(&mut self, event: TxnEvent, actions: &mut Vec<TxnAction>) {
        Recovery::handle(self, event, actions);
    }

    fn needs_resend(&self) -> bool {
        Recovery::needs_resend(self)
    }
}

/// The time limits of a state machine's run.
pub struct DriveDeadlines {
    /// If the transaction is still undecided at this time, it is rolled back. For a coordinator, this is some
    /// time before the client's deadline, so that the client still receives the result.
    pub give_up: Instant,
    /// At this time, the state machine is stopped, even if the transaction still holds locks. Recovery
    /// releases them later.
    pub end: Instant,
}

/// Runs a state machine until it is done, its time is over, or the node stops. `acknowledge` is called with
/// the transaction's result, at most once.
pub async fn drive<M: TxnStateMachine>(
    router: &TxnRouter,
    txn: TxnId,
    state_machine: &mut M,
    first: Vec<TxnAction>,
    deadlines: &DriveDeadlines,
    mut acknowledge: impl FnMut(TxnResult),
) {
    let mut in_flight: FuturesUnordered<BoxFuture<'static, TxnEvent>> = FuturesUnordered::new();
    let mut actions = first;
    let mut resends = 0;
    let mut resend_at = None;
    let mut given_up = false;
    loop {
        for action in std::mem::take(&mut actions) {
            failpoint::before(&action);
            match action {
                TxnAction::Acknowledge(result) => acknowledge(result),
                TxnAction::Done => return,
                request => in_flight.extend(execute(router.clone(), txn, request)),
            }
        }
        let event = tokio::select! {
            Some(event) = in_flight.next() => event,
            () = sleep_until(resend_at.unwrap_or(deadlines.end)), if resend_at.is_some() => TxnEvent::Resend,
            () = sleep_until(deadlines.give_up), if !given_up => TxnEvent::GiveUp,
            () = sleep_until(deadlines.end) => return,
            () = router.stopping().cancelled() => return,
        };
        match &event {
            TxnEvent::Resend => {
                resend_at = None;
                resends += 1;
            }
            TxnEvent::GiveUp => given_up = true,
            // The command has already waited for the lock. Send it again soon, so that newer commands don't
            // overtake it.
            TxnEvent::Outcome { outcome: Outcome::Refused(Refusal::Locked(_)), .. } => resends = 0,
            TxnEvent::Failed { .. }
            | TxnEvent::Moved { .. }
            | TxnEvent::Outcome { outcome: Outcome::Refused(_), .. } => {}
            _ => resends = 0,
        }
        state_machine.handle(event, &mut actions);
        if state_machine.needs_resend() {
            resend_at.get_or_insert_with(|| Instant::now() + RESEND_BACKOFF.ceiling(resends));
        } else {
            resend_at = None;
        }
    }
}

/// Returns a future that sends the request of an action, and returns the result as an event for the state
/// machine. Returns `None` for actions that send no request.
pub(super) fn execute(
    router: TxnRouter,
    txn: TxnId,
    action: TxnAction,
) -> Option<BoxFuture<'static, TxnEvent>> {
    let delay_before = failpoint::delay(&action);
    let (call, to, request) = match action {
        TxnAction::Send { call, to, command } => (call, to, TxnRequest::Command(command)),
        TxnAction::QueryStatus { call, primary, at } => {
            (call, primary.clone(), TxnRequest::Status { primary, at })
        }
        TxnAction::QueryLock { call, key, at } => (call, key.clone(), TxnRequest::LockStatus { key, at }),
        TxnAction::Acknowledge(_) | TxnAction::Done => return None,
    };
    Some(Box::pin(async move {
        if let Some(delay) = delay_before {
            tokio::time::sleep(delay).await;
        }
        match router.attempt(txn, &to, request).await {
            AttemptResult::Answered(TxnReply::Outcome(outcome)) => TxnEvent::Outcome { call, outcome },
            AttemptResult::Answered(TxnReply::Status(status)) => TxnEvent::Status { call, status },
            AttemptResult::Answered(TxnReply::LockStatus(locked)) => {
                TxnEvent::LockStatus { call, prepare_ts: locked }
            }
            // The owner of the claim may be waiting for the locks of this transaction in another shard.
            AttemptResult::Answered(TxnReply::ClaimedByOther(_)) => TxnEvent::GiveUp,
            AttemptResult::Answered(TxnReply::Done | TxnReply::Deadlock | TxnReply::Guards(_)) => {
                TxnEvent::Failed { call }
            }
            AttemptResult::WrongShard => match router.newest_ranges().await {
                Ok(shards) => TxnEvent::Moved { call, shards },
                Err(error) => failed(txn, call, &error),
            },
            AttemptResult::Failed(error) => failed(txn, call, &error),
        }
    }))
}

fn failed(txn: TxnId, call: u32, error: &kvorum_types::Error) -> TxnEvent {
    tracing::debug!(%txn, call, %error, "a request of a transaction failed; retrying");
    TxnEvent::Failed { call }
}
