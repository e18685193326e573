//! Runs a state machine of the commit protocol: executes its actions, and passes the results back to it as
//! events.

use std::pin::pin;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use super::router::TxnRouter;
use super::wire::{TxnReply, TxnRequest};
use kvorum_pacing::Backoff;
use kvorum_replica::failpoint;
use kvorum_two_phase_commit::{TxnAction, TxnEvent, TxnResult};
use kvorum_types::{Error, Outcome, Refusal, TxnId};

/// The pauses before failed requests are sent again. They have no jitter, so that waiting commands keep their order.
const RESEND_BACKOFF: Backoff = Backoff::from_millis(20, 500);

/// The time limits of a state machine's run.
pub struct DriveDeadlines {
    /// If the transaction is still undecided at this time, it is rolled back. For a coordinator, this is some
    /// time before the client's deadline, so that the client still receives the result.
    pub give_up: Instant,
    /// At this time, the state machine is stopped, even if the transaction still holds locks. Recovery
    /// releases them later.
    pub end: Instant,
    /// Whether the commands after the acknowledgement of a commit may wait for the log entries of other commands.
    pub defers_cleanup: bool,
}

/// Runs a state machine until it is done, its time is over, or the node stops. Sends the transaction's result
/// to `result`.
///
/// `step` handles an event, adds the resulting actions, and returns whether failed requests must be sent again.
pub async fn drive(
    router: &TxnRouter,
    txn: TxnId,
    step: &mut (dyn FnMut(TxnEvent, &mut Vec<TxnAction>) -> bool + Send),
    mut actions: Vec<TxnAction>,
    deadlines: &DriveDeadlines,
    mut result: Option<oneshot::Sender<TxnResult>>,
) {
    let mut in_flight: FuturesUnordered<BoxFuture<'_, TxnEvent>> = FuturesUnordered::new();
    let mut resends = 0;
    let mut resend_at = None;
    let (mut given_up, mut is_deferred) = (false, false);
    let (mut timer, mut stopping) = (pin!(sleep_until(deadlines.give_up)), pin!(router.stopping.cancelled()));
    loop {
        for action in actions.drain(..) {
            failpoint::before(&action);
            match action {
                TxnAction::Acknowledge(outcome) => {
                    is_deferred = deadlines.defers_cleanup && matches!(outcome, TxnResult::Committed { .. });
                    // The client may have disconnected. It can send the same commit again.
                    _ = result.take().map(|sender| sender.send(outcome));
                }
                TxnAction::Done => return,
                request => in_flight.extend(execute(router, txn, request, is_deferred)),
            }
        }
        let limit = if given_up { deadlines.end } else { deadlines.give_up };
        let wake_at = resend_at.map_or(limit, |resend_at| limit.min(resend_at));
        if timer.deadline() != wake_at {
            timer.as_mut().reset(wake_at);
        }
        let event = tokio::select! {
            Some(event) = in_flight.next() => event,
            () = &mut timer => match (wake_at < limit, given_up) {
                (true, _) => TxnEvent::Resend,
                (false, false) => TxnEvent::GiveUp,
                (false, true) => return,
            },
            () = &mut stopping => return,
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
        if step(event, &mut actions) {
            resend_at.get_or_insert_with(|| Instant::now() + RESEND_BACKOFF.ceiling(resends));
        } else {
            resend_at = None;
        }
    }
}

/// Returns a future that sends the request of an action, and returns the result as an event for the state
/// machine. Returns `None` for actions that send no request.
pub(super) fn execute(
    router: &TxnRouter,
    txn: TxnId,
    action: TxnAction,
    is_deferred: bool,
) -> Option<BoxFuture<'_, TxnEvent>> {
    let delay_before = failpoint::delay(&action);
    let (call, to, request) = match action {
        TxnAction::Send { call, to, command } if is_deferred => (call, to, TxnRequest::Cleanup(command)),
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
        let failed = |error: Error| {
            tracing::debug!(%txn, call, %error, "a request of a transaction failed; retrying");
            TxnEvent::Failed { call }
        };
        match router.attempt(txn, &to, request).await {
            // The request was sent to the wrong shard, and had no effect.
            Ok(TxnReply::Outcome(Outcome::Refused(Refusal::OutOfRange))) => {
                router.newest_ranges().await.map_or_else(failed, |shards| TxnEvent::Moved { call, shards })
            }
            Ok(TxnReply::Outcome(outcome)) => TxnEvent::Outcome { call, outcome },
            Ok(TxnReply::Status(status)) => TxnEvent::Status { call, status },
            Ok(TxnReply::LockStatus(locked)) => TxnEvent::LockStatus { call, prepare_ts: locked },
            // The owner of the unreplicated lock may be waiting for the locks of this transaction in another shard.
            Ok(TxnReply::LockedByOther(_)) => TxnEvent::GiveUp,
            Ok(
                TxnReply::Done | TxnReply::Deadlock | TxnReply::Coordinating(_) | TxnReply::Constraints(_),
            ) => TxnEvent::Failed { call },
            Err(error) => failed(error),
        }
    }))
}
