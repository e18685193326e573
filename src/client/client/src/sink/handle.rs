//! The handle of a running sink or projection.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::driver::Driver;
use super::registration::Registration;
use super::status::{SinkState, SinkStatus};
use super::supervisor;
use crate::Client;
use kvorum_types::{Error, Result, Timestamp};

/// A running sink or projection.
///
/// Dropping the handle stops it. This is safe at any time, because the next start continues at the checkpoint.
pub struct SinkHandle {
    client: Client,
    name: String,
    shared: Arc<Mutex<SinkStatus>>,
    watermark: watch::Receiver<Timestamp>,
    /// The highest timestamp for which a caller has waited.
    requested: watch::Sender<Timestamp>,
    registration: Option<Arc<Registration>>,
    task: AbortOnDropHandle<()>,
}

impl SinkHandle {
    pub(crate) fn spawn(driver: Driver) -> Self {
        Self {
            client: driver.client.clone(),
            name: driver.sink.name.clone(),
            shared: Arc::clone(&driver.progress.status),
            watermark: driver.progress.watermark.subscribe(),
            requested: driver.progress.requested.clone(),
            registration: driver.registration.clone(),
            task: AbortOnDropHandle::new(tokio::spawn(supervisor::run(driver))),
        }
    }

    /// Returns the name of the sink or projection.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns a receiver for the watermark: all changes up to this timestamp have been applied. It is zero
    /// before the end of the initial scan. The channel is closed when the run has stopped.
    pub fn watermark(&self) -> watch::Receiver<Timestamp> {
        self.watermark.clone()
    }

    /// Returns the current status.
    pub fn status(&self) -> SinkStatus {
        let watermark = *self.watermark.borrow();
        let status = self.shared.lock().clone();
        SinkStatus {
            watermark,
            state: status.shown_state(),
            ..status
        }
    }

    /// Returns how far the read model lags behind the store, or `None` before the end of the initial scan.
    /// The lag is measured by the cluster's clock. Values of up to half a second are normal: while there are
    /// no changes, the watermark advances only at this interval.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the cluster issues no timestamp before the client's deadline.
    pub async fn lag(&self) -> Result<Option<Duration>> {
        let now = self.client.timestamp().await?;
        let watermark = *self.watermark.borrow();
        let behind = Duration::from_millis(now.ms().saturating_sub(watermark.ms()));
        Ok((watermark > Timestamp::ZERO).then_some(behind))
    }

    /// Waits until all changes up to `ts` have been applied, and returns the watermark. To make sure that the
    /// read model includes your own write, pass the `commit_ts` of that write.
    ///
    /// # Errors
    ///
    /// `Unavailable` if this takes longer than `deadline`. If the run has stopped, the error that
    /// stopped it.
    pub async fn wait_for(&self, ts: Timestamp, deadline: Duration) -> Result<Timestamp> {
        crate::changes::advance(&self.requested, ts);
        let mut watermark = self.watermark.clone();
        let reached =
            tokio::time::timeout(deadline, watermark.wait_for(|reached| *reached >= ts)).await;
        match reached {
            Ok(Ok(reached)) => Ok(*reached),
            Ok(Err(_)) => Err(self.stop_error()),
            Err(_) => {
                let status = self.status();
                let why = match status.retry_error {
                    Some(error) => format!("it retries after an error: {}", error.message),
                    None if status.state == SinkState::Standby => {
                        "another process runs it".to_owned()
                    }
                    None => "there are more events to apply, or a shard lags behind".to_owned(),
                };
                Err(Error::unavailable(format!(
                    "{:?} has reached {}, but not {ts}, within {deadline:?} ({why}): wait \
                     longer, or read the source data",
                    self.name, status.watermark
                )))
            }
        }
    }

    /// Waits until the run stops, which happens only after an error, and returns that error.
    pub async fn ended(&self) -> Error {
        let mut watermark = self.watermark.clone();
        while watermark.changed().await.is_ok() {}
        self.stop_error()
    }

    /// Stops the run, and lets a standby take over at once. A commit in progress may still take effect.
    pub async fn stop(self) {
        self.task.abort();
        // Ignore the result. An error only means that the task was aborted or has panicked, so it has ended.
        let _ended = self.task.await;
        if let Some(registration) = &self.registration {
            registration.release(SinkState::Stopped).await;
        }
    }

    fn stop_error(&self) -> Error {
        let ended = self.shared.lock().ended.clone();
        ended.unwrap_or_else(|| {
            Error::unavailable(format!(
                "the task of {:?} has ended without an error: the target or projection has \
                 panicked, or the runtime was shut down. See the program's log",
                self.name
            ))
        })
    }
}
