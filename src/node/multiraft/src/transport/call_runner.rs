//! Runs the calls of one class that arrive on one connection.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::call_class::PeerCallClass;
use kvorum_platform::task;

/// The maximum number of calls that a runner processes at the same time.
pub const CALLS_AT_A_TIME: usize = 1024;
/// Decoding a larger request would delay the calls that share its task.
const MAX_SHARED_BYTES: usize = 128 * 1024;

/// Frequent calls mostly wait, and a task for each of them would cost more than their work. So they share a task. Other
/// calls can compute for a long time, and get their own.
pub struct CallRunner {
    permits: Arc<Semaphore>,
    shares_task: bool,
    /// The channel to the shared task, which begins with the first call. The permits bound it.
    shared: Option<mpsc::UnboundedSender<BoxFuture<'static, ()>>>,
}

impl CallRunner {
    pub fn new(class: PeerCallClass) -> Self {
        use PeerCallClass::{Raft, Reads, Timestamps, TransactionLists, Transactions, WaitingTransactions};
        Self {
            permits: Arc::new(Semaphore::new(CALLS_AT_A_TIME)),
            shares_task: matches!(
                class,
                Raft | Timestamps | Reads | Transactions | WaitingTransactions | TransactionLists
            ),
            shared: None,
        }
    }

    /// Returns the permit for another call, or `None` if too many are running.
    pub fn admit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).try_acquire_owned().ok()
    }

    /// Runs a call to its end, even if the runner is dropped meanwhile.
    pub fn run(&mut self, request_bytes: usize, call: impl Future<Output = ()> + Send + 'static) {
        if !self.shares_task || request_bytes > MAX_SHARED_BYTES {
            task::spawn(call);
            return;
        }
        let shared = self.shared.get_or_insert_with(|| {
            let (sender, calls) = mpsc::unbounded_channel();
            task::spawn(run_shared(calls));
            sender
        });
        // The panic hook reports a panic, and the other calls continue.
        let call = AssertUnwindSafe(call).catch_unwind().map(drop);
        // An error means that the runtime is stopping.
        let _ = shared.send(Box::pin(call));
    }
}

async fn run_shared(mut calls: mpsc::UnboundedReceiver<BoxFuture<'static, ()>>) {
    let mut running = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            Some(()) = running.next() => {}
            call = calls.recv() => match call {
                Some(call) => running.push(call),
                None => break,
            },
        }
    }
    running.count().await;
}
