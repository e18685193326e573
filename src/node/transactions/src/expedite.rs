//! Tells coordinators which transactions should release their locks without delay.
//!
//! A busy coordinator defers the cleanup of a committed transaction (see `outbox`). If a request waits for one of its
//! locks, the replica reports the lock here, and the transaction is *expedited*: its cleanup is sent at once.

use std::collections::VecDeque;

use futures::StreamExt;
use tokio::sync::mpsc;

use super::router::TxnRouter;
use super::wire::TxnRequest;
use crate::tuning::{MAX_EXPEDITED_LOCKS, RECENT_TXNS};
use kvorum_types::{Lock, TxnId};

/// Returns a channel for the locks for which requests wait, and the task that expedites their transactions.
pub fn expediter(router: TxnRouter) -> (mpsc::Sender<Lock>, impl Future<Output = ()> + Send) {
    let (sender, mut receiver) = mpsc::channel(MAX_EXPEDITED_LOCKS);
    let task = async move {
        let mut recent = RecentTxns::default();
        let locks = futures::stream::poll_fn(|context| receiver.poll_recv(context));
        let new_locks = locks.filter(|lock: &Lock| std::future::ready(recent.insert(lock.txn)));
        new_locks
            .for_each_concurrent(MAX_EXPEDITED_LOCKS, |lock| expedite(&router, lock))
            .await;
    };
    (sender, task)
}

/// The last transactions that were expedited, newest first.
#[derive(Default)]
struct RecentTxns(VecDeque<TxnId>);

impl RecentTxns {
    /// Adds a transaction, and returns whether it is new.
    fn insert(&mut self, txn: TxnId) -> bool {
        if self.0.contains(&txn) {
            return false;
        }
        self.0.truncate(RECENT_TXNS - 1);
        self.0.push_front(txn);
        true
    }
}

/// Sends the request to the leader of the shard of the transaction's primary key. Coordinators on other nodes never defer
/// their cleanup.
async fn expedite(router: &TxnRouter, Lock { txn, primary, .. }: Lock) {
    kvorum_platform::reached("txn_expedited");
    if let Err(error) = router.attempt(txn, &primary, TxnRequest::Expedite).await {
        tracing::debug!(%txn, %error, "can't expedite a transaction; it releases its locks after a short delay");
    }
}
