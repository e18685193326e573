//! Tells the leaders of shards which transactions should release their locks without delay.

use futures::StreamExt;
use tokio::sync::mpsc;

use super::router::TxnRouter;
use super::wire::TxnRequest;
use kvorum_types::Lock;

/// The number of locks that are handled at the same time. As many can wait in the channel.
const MAX_LOCKS: usize = 256;

/// Returns a channel for the locks for which requests wait, and the task that expedites their transactions.
pub fn expediter(router: TxnRouter) -> (mpsc::Sender<Lock>, impl Future<Output = ()> + Send) {
    let (sender, mut receiver) = mpsc::channel(MAX_LOCKS);
    let locks = futures::stream::poll_fn(move |context| receiver.poll_recv(context));
    (sender, async move { locks.for_each_concurrent(MAX_LOCKS, |lock| expedite(&router, lock)).await })
}

async fn expedite(router: &TxnRouter, Lock { txn, primary, key, .. }: Lock) {
    kvorum_platform::reached("txn_expedited");
    for to in [primary, key] {
        if let Err(error) = router.attempt(txn, &to, TxnRequest::Expedite).await {
            tracing::debug!(%txn, %error, "can't expedite a transaction; it releases its locks after a short delay");
        }
    }
}
