//! The status of a running sink or projection.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

use kvorum_types::{Error, Timestamp};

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

/// The driver's side of a [`SinkHandle`](super::SinkHandle).
#[derive(Default)]
pub(crate) struct Progress {
    pub(super) status: Arc<Mutex<SinkStatus>>,
    pub(crate) watermark: watch::Sender<Timestamp>,
    /// The highest timestamp that a caller waits for.
    pub(super) requested: watch::Sender<Timestamp>,
}
