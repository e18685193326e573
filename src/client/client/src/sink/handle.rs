//! The handle and the status of a running sink or projection.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::driver::Driver;
use super::registration::Registration;
use crate::Client;
use kvorum_types::{Error, ErrorKind, Result, Timestamp};

kvorum_types::named_enum! {
    /// The activity of a sink or a projection.
    #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
    pub enum SinkState {
        /// It is reading its checkpoint.
        #[default]
        Starting = "starting",
        /// Another process runs the sink, and this one waits to take over.
        Standby = "standby",
        /// It is deleting the target's rows before a snapshot.
        Clearing = "clearing",
        /// It is copying the snapshot.
        Scanning = "scanning",
        /// It is applying changes.
        Streaming = "streaming",
        /// It is retrying after a temporary error.
        Retrying = "retrying",
        /// It has ended with a permanent error.
        Failed = "failed",
        /// It was stopped on request.
        Stopped = "stopped",
        /// Its process has stopped reporting, and no other process has taken over.
        Unreachable = "unreachable",
    }
}

/// The status of a sink or a projection in this process.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct SinkStatus {
    /// The current activity.
    pub state: SinkState,
    /// The number of rows of the snapshot that have been copied, including those of earlier runs.
    pub snapshot_rows: u64,
    /// The length of the dead-letter list.
    pub dead_letters: u64,
    /// All changes up to this timestamp have been applied. Zero before the end of the initial scan.
    pub watermark: Timestamp,
    /// The number of events that this run has applied. A `ChangeEvent::Progress` counts only if the
    /// checkpoint was updated for it.
    pub events: u64,
    /// The number of transactions that this run has committed.
    pub commits: u64,
    /// The transient error after which the run is retrying; `None` if it is not retrying.
    pub retry_error: Option<Error>,
    /// The error that stopped the run; `None` while it is running.
    pub ended: Option<Error>,
}

impl SinkStatus {
    /// Returns the state for users, in which errors take precedence over the driver's phase.
    pub(super) fn shown_state(&self) -> SinkState {
        match (&self.ended, &self.retry_error) {
            (Some(_), _) => SinkState::Failed,
            (None, Some(_)) => SinkState::Retrying,
            (None, None) => self.state,
        }
    }
}

/// The driver's side of a [`SinkHandle`].
#[derive(Default)]
pub(crate) struct Progress {
    pub(super) status: Arc<Mutex<SinkStatus>>,
    pub(crate) watermark: watch::Sender<Timestamp>,
    /// The highest timestamp that a caller waits for.
    pub(super) requested: watch::Sender<Timestamp>,
}

/// A running sink or projection.
///
/// Dropping the handle stops it. This is safe at any time, because the next start continues at the checkpoint.
pub struct SinkHandle {
    client: Client,
    name: String,
    shared: Arc<Mutex<SinkStatus>>,
    watermark: watch::Receiver<Timestamp>,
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
            task: AbortOnDropHandle::new(tokio::spawn(run(driver))),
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

/// Runs the driver until there is a permanent error, and publishes that error.
async fn run(mut driver: Driver) {
    let registration = driver.registration.clone();
    let dead_letters = driver.dead_letters.clone();
    let Err(mut error) = match (&registration, &dead_letters) {
        (None, _) => driver.run().await,
        (Some(registration), None) => registration.supervise(&mut driver).await,
        (Some(registration), Some(dead_letters)) => tokio::select! {
            failed = registration.supervise(&mut driver) => failed,
            failed = dead_letters.keep_counting() => failed,
        },
    };
    if registration.is_some() && error.kind == ErrorKind::TooOld {
        error.message += &format!(
            ". Nothing was skipped. First check that the source is the right cluster and has the data, because the \
             target may be the last copy. To delete the target's rows and copy them again, run `kvorum sink run {} \
             --rebuild` with the same options",
            driver.sink.name
        );
    }
    tracing::warn!(name = driver.sink.name, %error, "changes are no longer applied");
    {
        let status = &mut *driver.progress.status.lock();
        (status.retry_error, status.ended) = (None, Some(error));
    }
    if let Some(registration) = registration {
        registration.release(SinkState::Failed).await;
    }
}
