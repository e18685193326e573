//! Calls that wait for changes of a workflow, such as long polls for its result.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use kvorum_workflow::api::failure::Failure;
use kvorum_workflow::api::history::HistoryEvent;
use kvorum_workflow::{ApiCode, ApiError, ApiResult};

#[derive(Clone, Debug, Default)]
pub struct ChangeNotice {
    /// Whether a run has closed, or may have closed.
    pub is_closing: bool,
    /// The id of the closed run and its last event. With these, the caller needs no read.
    pub close_event: Option<(String, Arc<HistoryEvent>)>,
    pub rejections: Arc<[(String, Failure)]>,
}

struct ChangeWaiter {
    wants_only_close: bool,
    notices: mpsc::UnboundedSender<ChangeNotice>,
}

#[derive(Default)]
pub struct ChangeWaiters(Mutex<HashMap<String, Vec<ChangeWaiter>>>);

pub struct ChangeSubscription<'w> {
    waiters: &'w ChangeWaiters,
    id: String,
    notices: mpsc::UnboundedReceiver<ChangeNotice>,
}

/// When a call stops waiting.
pub struct WaitLimit {
    pub until: Instant,
    /// Cancelled when the caller has gone, or when the engine stops.
    pub cancelled: CancellationToken,
}

impl WaitLimit {
    /// Returns the output of `future`, or `None` at the time limit.
    pub async fn wait<T>(&self, future: impl Future<Output = T>) -> ApiResult<Option<T>> {
        let waited = self.cancelled.run_until_cancelled(tokio::time::timeout_at(self.until, future)).await;
        waited.map(Result::ok).ok_or_else(stopped)
    }
}

pub fn stopped() -> ApiError {
    ApiError::new(ApiCode::Unavailable, "the workflow's shard has a new leader: retry")
}

impl ChangeWaiters {
    /// Subscribe before reading the workflow, so that no change is missed.
    pub fn subscribe(&self, id: String, wants_only_close: bool) -> ChangeSubscription<'_> {
        let (sender, notices) = mpsc::unbounded_channel();
        self.0.lock().entry(id.clone()).or_default().push(ChangeWaiter { wants_only_close, notices: sender });
        ChangeSubscription { waiters: self, id, notices }
    }

    pub fn notify(&self, id: &str, notice: &ChangeNotice) {
        for waiter in self.0.lock().get(id).into_iter().flatten() {
            if notice.is_closing || !waiter.wants_only_close {
                // Fails only while the subscription is being dropped.
                let _ = waiter.notices.send(notice.clone());
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}

impl ChangeSubscription<'_> {
    /// Waits for a change, and returns all notices so far. Returns none at the time limit.
    pub async fn next(&mut self, limit: &WaitLimit) -> ApiResult<Vec<ChangeNotice>> {
        let mut notices = Vec::new();
        if Instant::now() < limit.until {
            limit.wait(self.notices.recv_many(&mut notices, usize::MAX)).await?;
        }
        Ok(notices)
    }

    /// Returns the notices that have arrived.
    pub fn take(&mut self) -> impl Iterator<Item = ChangeNotice> {
        std::iter::from_fn(|| self.notices.try_recv().ok())
    }
}

impl Drop for ChangeSubscription<'_> {
    fn drop(&mut self) {
        self.notices.close();
        let mut all = self.waiters.0.lock();
        if let Some(waiters) = all.get_mut(&self.id) {
            waiters.retain(|waiter| !waiter.notices.is_closed());
            if waiters.is_empty() {
                all.remove(&self.id);
            }
        }
    }
}
