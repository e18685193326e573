//! Calls that wait for changes of a process, such as long polls for its result.

use std::collections::HashMap;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use kvorum_types::{Error, Result};

/// When a call stops waiting.
pub struct WaitDeadline {
    pub until: Instant,
    /// Cancelled when the caller has gone, or when the driver stops.
    pub cancelled: CancellationToken,
}

impl WaitDeadline {
    /// Returns the output of `future`, or `None` at the time limit. Fails if the wait is cancelled.
    pub async fn wait<T>(&self, future: impl Future<Output = T>) -> Result<Option<T>> {
        let limited = tokio::time::timeout_at(self.until, future);
        match self.cancelled.run_until_cancelled(limited).await {
            Some(Ok(output)) => Ok(Some(output)),
            Some(Err(_elapsed)) => Ok(None),
            None => Err(stopped()),
        }
    }
}

pub fn stopped() -> Error {
    Error::unavailable("the shard has a new leader: retry")
}

struct ChangeWaiter<N> {
    wants_only_close: bool,
    notices: mpsc::UnboundedSender<N>,
}

/// The waiting calls, by the key of their process. `N` describes a change.
pub struct ChangeWaiters<N>(Mutex<HashMap<Bytes, Vec<ChangeWaiter<N>>>>);

pub struct ChangeSubscription<'w, N> {
    waiters: &'w ChangeWaiters<N>,
    key: Bytes,
    notices: mpsc::UnboundedReceiver<N>,
}

impl<N> Default for ChangeWaiters<N> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<N: Clone> ChangeWaiters<N> {
    /// Subscribe before reading the process, so that no change is missed.
    pub fn subscribe(&self, key: Bytes, wants_only_close: bool) -> ChangeSubscription<'_, N> {
        let (sender, notices) = mpsc::unbounded_channel();
        self.0
            .lock()
            .entry(key.clone())
            .or_default()
            .push(ChangeWaiter {
                wants_only_close,
                notices: sender,
            });
        ChangeSubscription {
            waiters: self,
            key,
            notices,
        }
    }

    /// `is_closing` is true if the process has closed, or may have closed.
    pub fn notify(&self, key: &[u8], is_closing: bool, notice: &N) {
        for waiter in self.0.lock().get(key).into_iter().flatten() {
            if is_closing || !waiter.wants_only_close {
                // Fails only while the subscription is being dropped.
                let _ = waiter.notices.send(notice.clone());
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}

impl<N> ChangeSubscription<'_, N> {
    /// Waits for a change, and returns all notices so far. The list is empty at the time limit.
    pub async fn next(&mut self, limit: &WaitDeadline) -> Result<Vec<N>> {
        let mut notices = Vec::new();
        if Instant::now() < limit.until {
            limit
                .wait(self.notices.recv_many(&mut notices, usize::MAX))
                .await?;
        }
        Ok(notices)
    }

    /// Returns the notices that have arrived.
    pub fn take(&mut self) -> impl Iterator<Item = N> {
        std::iter::from_fn(|| self.notices.try_recv().ok())
    }
}

impl<N> Drop for ChangeSubscription<'_, N> {
    fn drop(&mut self) {
        self.notices.close();
        let mut all = self.waiters.0.lock();
        if let Some(waiters) = all.get_mut(&self.key) {
            waiters.retain(|waiter| !waiter.notices.is_closed());
            if waiters.is_empty() {
                all.remove(&self.key);
            }
        }
    }
}
