//! Runs the calls of one class that arrive on one connection.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::call_class::PeerCallClass;
use crate::tuning::{CALLS_AT_A_TIME, MAX_SHARED_CALL_BYTES};
use kvorum_platform::task::{self, SharedTask};

/// Frequent calls either end at once, in the task of their connection, or mostly wait, and share a task. Other calls can compute for a long time, and get their own.
pub struct CallRunner {
    permits: Arc<Semaphore>,
    shares_task: bool,
    shared: SharedTask,
}

impl CallRunner {
    pub fn new(class: PeerCallClass) -> Self {
        use PeerCallClass::{
            Raft, Reads, Timestamps, TransactionLists, Transactions, WaitingTransactions,
        };
        Self {
            permits: Arc::new(Semaphore::new(CALLS_AT_A_TIME)),
            shares_task: matches!(
                class,
                Raft | Timestamps | Reads | Transactions | WaitingTransactions | TransactionLists
            ),
            shared: SharedTask::default(),
        }
    }

    /// Returns the permit for another call, or `None` if too many are running.
    pub fn admit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).try_acquire_owned().ok()
    }

    /// Runs a call to its end, even if the runner is dropped meanwhile.
    pub fn run(&self, request_bytes: usize, call: impl Future<Output = ()> + Send + 'static) {
        if self.shares_task && request_bytes <= MAX_SHARED_CALL_BYTES {
            self.shared.run_eagerly(call);
        } else {
            task::spawn(call);
        }
    }
}
