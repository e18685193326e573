//! Tells coordinators which transactions should release their locks without delay.

use std::collections::VecDeque;

use futures::StreamExt;
use tokio::sync::mpsc;

use super::router::TxnRouter;
use super::wire::TxnRequest;
use kvorum_types::Lock;

/// The number of locks that are handled at the same time. As many can wait in the channel.
const MAX_LOCKS: usize = 256;
/// Many requests can find the same lock. A transaction among this many recent ones is not expedited again.
const RECENT_TXNS: usize = 64;

/// Returns a channel for the locks for which requests wait, and the task that expedites their transactions.
pub fn expediter(router: TxnRouter) -> (mpsc::Sender<Lock>, impl Future<Output = ()> + Send) {
    let (sender, mut receiver) = mpsc::channel(MAX_LOCKS);
    let mut recent = VecDeque::with_capacity(RECENT_TXNS);
    let locks = futures::stream::poll_fn(move |context| receiver.poll_recv(context)).filter(
        move |lock: &Lock| {
            let is_new = !recent.contains(&lock.txn);
            if is_new {
                recent.truncate(RECENT_TXNS - 1);
                recent.push_front(lock.txn);
            }
            std::future::ready(is_new)
        },
    );
    (sender, async move {
        locks
            .for_each_concurrent(MAX_LOCKS, |lock| expedite(&router, lock))
            .await
    })
}

/// Only a coordinator on the leader of the primary key's shard defers its cleanup.
async fn expedite(router: &TxnRouter, Lock { txn, primary, .. }: Lock) {
    kvorum_platform::reached("txn_expedited");
    if let Err(error) = router.attempt(txn, &primary, TxnRequest::Expedite).await {
        tracing::debug!(%txn, %error, "can't expedite a transaction; it releases its locks after a short delay");
    }
}
