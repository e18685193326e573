//! Executes one action of a state machine in a call of its own. Such a call may wait for locks and for memory.

use bytes::Bytes;
use futures::future::BoxFuture;

use super::router::TxnRouter;
use super::wire::{TxnReply, TxnRequest};
use kvorum_replica::lock_waits::BlockingLock;
use kvorum_two_phase_commit::{CallId, TxnAction, TxnEvent};
use kvorum_types::{Outcome, Refusal, Result, TxnId};

/// Returns a future that sends the request of an action, and returns the result as an event for the state
/// machine. Returns `None` for actions that send no request. `blocked_by` is the lock that has refused a command in a list.
pub(super) fn execute(
    router: &TxnRouter,
    txn: TxnId,
    action: TxnAction,
    blocked_by: Option<Box<BlockingLock>>,
) -> Option<BoxFuture<'_, TxnEvent>> {
    let call = action.call()?;
    let (to, request) = match action {
        TxnAction::Send { to, command, .. } => (
            to,
            TxnRequest::Command {
                command,
                blocked_by,
            },
        ),
        TxnAction::QueryStatus { primary, at, .. } => {
            (primary.clone(), TxnRequest::Status { primary, at })
        }
        TxnAction::QueryLock { key, at, .. } => (key.clone(), TxnRequest::LockStatus { key, at }),
        TxnAction::Acknowledge(_) | TxnAction::Done => return None,
    };

    Some(Box::pin(async move {
        let event = send(router, txn, call, &to, request).await;
        event.unwrap_or_else(|error| {
            tracing::debug!(%txn, call, %error, "a request of a transaction failed; retrying");
            TxnEvent::Failed { call }
        })
    }))
}

/// Sends a request, and converts its reply.
async fn send(
    router: &TxnRouter,
    txn: TxnId,
    call: CallId,
    to: &Bytes,
    request: TxnRequest,
) -> Result<TxnEvent> {
    let event = match router.attempt(txn, to, request).await? {
        // The request was sent to the wrong shard, and had no effect.
        TxnReply::Outcome(Outcome::Refused(Refusal::OutOfRange)) => {
            let shards = router.newest_ranges().await?;
            TxnEvent::Moved { call, shards }
        }
        TxnReply::Outcome(outcome) => TxnEvent::Outcome { call, outcome },
        TxnReply::Status(status) => TxnEvent::Status { call, status },
        TxnReply::LockStatus(window) => TxnEvent::LockStatus { call, window },
        // The owner of the unreplicated lock may be waiting for the locks of this transaction in another shard.
        TxnReply::LockedByOther(_) => TxnEvent::GiveUp,
        // These answer requests that no state machine sends.
        TxnReply::Done
        | TxnReply::Deadlock
        | TxnReply::Coordinating(_)
        | TxnReply::Constraints(_)
        | TxnReply::List(_) => TxnEvent::Failed { call },
    };
    Ok(event)
}
