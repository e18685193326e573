//! Executes one action of a state machine in a call of its own. Such a call may wait for locks and for memory.

use futures::future::BoxFuture;

use super::router::TxnRouter;
use super::wire::{TxnReply, TxnRequest};
use kvorum_replica::lock_waits::BlockingLock;
use kvorum_two_phase_commit::{TxnAction, TxnEvent};
use kvorum_types::{Error, Outcome, Refusal, TxnId};

/// Returns a future that sends the request of an action, and returns the result as an event for the state
/// machine. Returns `None` for actions that send no request. `blocked_by` is the lock that has refused a command in a list.
pub(super) fn execute(
    router: &TxnRouter,
    txn: TxnId,
    action: TxnAction,
    blocked_by: Option<Box<BlockingLock>>,
) -> Option<BoxFuture<'_, TxnEvent>> {
    let (call, to, request) = match action {
        TxnAction::Send { call, to, command } => (
            call,
            to,
            TxnRequest::Command {
                command,
                blocked_by,
            },
        ),
        TxnAction::QueryStatus { call, primary, at } => {
            (call, primary.clone(), TxnRequest::Status { primary, at })
        }
        TxnAction::QueryLock { call, key, at } => {
            (call, key.clone(), TxnRequest::LockStatus { key, at })
        }
        TxnAction::Acknowledge(_) | TxnAction::Done => return None,
    };
    Some(Box::pin(async move {
        let failed = |error: Error| {
            tracing::debug!(%txn, call, %error, "a request of a transaction failed; retrying");
            TxnEvent::Failed { call }
        };
        match router.attempt(txn, &to, request).await {
            // The request was sent to the wrong shard, and had no effect.
            Ok(TxnReply::Outcome(Outcome::Refused(Refusal::OutOfRange))) => router
                .newest_ranges()
                .await
                .map_or_else(failed, |shards| TxnEvent::Moved { call, shards }),
            Ok(TxnReply::Outcome(outcome)) => TxnEvent::Outcome { call, outcome },
            Ok(TxnReply::Status(status)) => TxnEvent::Status { call, status },
            Ok(TxnReply::LockStatus(window)) => TxnEvent::LockStatus { call, window },
            // The owner of the unreplicated lock may be waiting for the locks of this transaction in another shard.
            Ok(TxnReply::LockedByOther(_)) => TxnEvent::GiveUp,
            Ok(
                TxnReply::Done
                | TxnReply::Deadlock
                | TxnReply::Coordinating(_)
                | TxnReply::Constraints(_)
                | TxnReply::List(_),
            ) => TxnEvent::Failed { call },
            Err(error) => failed(error),
        }
    }))
}
