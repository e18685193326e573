//! Lock resolution: when a read finds a lock, determines the outcome of the transaction that holds it (rules
//! R3, R4 and R6 in docs/architecture/rules.md). Writes nothing.

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep_until};

use super::drive::execute;
use super::router::TxnRouter;
use kvorum_core::txn::{LockResolution, LockResolver, TxnEvent};
use kvorum_pacing::Backoff;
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
    let (mut resolver, mut actions) = LockResolver::start(lock, at);
    let mut in_flight: FuturesUnordered<BoxFuture<'static, TxnEvent>> = FuturesUnordered::new();
    let mut resend_at = None;
    loop {
        for action in std::mem::take(&mut actions) {
            in_flight.extend(execute(router.clone(), lock.txn, action));
        }
        let event = tokio::select! {
            Some(event) = in_flight.next() => event,
            () = sleep_until(resend_at.unwrap_or(deadline)), if resend_at.is_some() => TxnEvent::Resend,
            () = sleep_until(deadline) => return Err(Error::unavailable(format!(
                "the read found a lock from timestamp {}, whose transaction's outcome can't be determined before \
                 the deadline; try again",
                lock.prepare_ts
            ))),
        };
        match &event {
            TxnEvent::Failed { .. } | TxnEvent::Moved { .. } => {
                resend_at.get_or_insert_with(|| Instant::now() + Backoff::URGENT.steady_delay());
            }
            TxnEvent::Resend => resend_at = None,
            _ => {}
        }
        if let Some(resolution) = resolver.handle(event, &mut actions) {
            return Ok(resolution);
        }
    }
}
