//! Lock resolution: when a read finds a lock, determines the outcome of the transaction that holds it (rules
//! R3, R4 and R6 in docs/architecture/rules.md). Writes nothing.
//!
//! [`LockResolver`] is the pure state machine that decides what to ask. It begins with the shard of the transaction's
//! *primary key*, which stores the outcome. This module sends its queries, and repeats those that fail.

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep_until};

use super::router::TxnRouter;
use super::single_call::execute;
use kvorum_pacing::Backoff;
use kvorum_two_phase_commit::{LockResolution, LockResolver, TxnAction, TxnEvent};
use kvorum_types::{Error, Lock, Result, Timestamp};

/// Determines whether a read at the timestamp `at` sees the writes of the transaction that holds `lock`. The
/// caller must then read the key again with this information, because the lock may have been released in the
/// meantime. If the result has `confirm` set, the caller must first get a new read index from the leader.
///
/// # Errors
///
/// `Unavailable` if the shard of the transaction's primary key doesn't answer before the deadline.
pub async fn resolve(
    router: &TxnRouter,
    lock: &Lock,
    at: Timestamp,
    deadline: Instant,
) -> Result<LockResolution> {
    let send = |action| execute(router, lock.txn, action, None);
    run_resolver(send, lock, at, deadline).await
}

/// Runs a [`LockResolver`] in the reader's task. `send` starts the request of an action.
async fn run_resolver<'a>(
    mut send: impl FnMut(TxnAction) -> Option<BoxFuture<'a, TxnEvent>>,
    lock: &Lock,
    at: Timestamp,
    deadline: Instant,
) -> Result<LockResolution> {
    let (mut resolver, mut actions) = LockResolver::start(lock, at);
    let mut in_flight: FuturesUnordered<BoxFuture<'a, TxnEvent>> = FuturesUnordered::new();
    let mut resend_at = None;
    loop {
        // Send the new queries, and wait for a reply or for the time to repeat a failed one.
        in_flight.extend(actions.drain(..).filter_map(&mut send));
        let event = tokio::select! {
            Some(event) = in_flight.next() => event,
            () = sleep_until(resend_at.unwrap_or(deadline)), if resend_at.is_some() => TxnEvent::Resend,
            () = sleep_until(deadline) => return Err(unresolved(lock)),
        };

        if let Some(resolution) = resolver.handle(event, &mut actions) {
            return Ok(resolution);
        }

        if resolver.needs_resend() {
            resend_at.get_or_insert_with(|| Instant::now() + Backoff::URGENT.steady_delay());
        } else {
            resend_at = None;
        }
    }
}

fn unresolved(lock: &Lock) -> Error {
    Error::unavailable(format!(
        "the read found a lock from timestamp {}, whose transaction's outcome can't be determined before \
         the deadline; try again",
        lock.prepare_ts
    ))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;

    use super::*;
    use kvorum_shard::TxnVisibility;
    use kvorum_types::{TxnId, TxnStatus};

    #[tokio::test]
    async fn a_query_is_sent_again_if_it_fails_or_reaches_the_wrong_shard() {
        let txn = TxnId {
            seen_ts: Timestamp(10),
            unique: 1,
        };
        let commit_ts = Timestamp(30);
        let lock = Lock {
            key: "z".into(),
            txn,
            primary: "a".into(),
            prepare_ts: Timestamp(20),
        };
        let mut queries = 0;
        let send = |action| {
            let TxnAction::QueryStatus { call, .. } = action else {
                panic!("unexpected action: {action:?}")
            };
            queries += 1;
            let event = match queries {
                1 => TxnEvent::Moved {
                    call,
                    shards: Vec::new(),
                },
                2 => TxnEvent::Failed { call },
                _ => TxnEvent::Status {
                    call,
                    status: TxnStatus::Committed {
                        commit_ts,
                        spans: Vec::new(),
                    },
                },
            };
            Some(std::future::ready(event).boxed())
        };
        let deadline = Instant::now() + Duration::from_secs(60);
        let resolution = run_resolver(send, &lock, Timestamp(50), deadline)
            .await
            .expect("resolves");
        assert_eq!(
            (resolution.visibility, queries),
            (TxnVisibility::Committed { commit_ts }, 3)
        );
    }
}
