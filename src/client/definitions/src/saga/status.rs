//! The statuses of sagas and tasks, and the overlap policy of schedules.

use serde::{Deserialize, Serialize};

use crate::unknown_name;
use kvorum_types::Result;

kvorum_types::named_enum! {
    /// A saga's status in lists and filters.
    #[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Serialize, Deserialize)]
    pub enum SagaStatus {
        /// The saga's steps are running.
        Running = "running",
        /// The saga is paused.
        Paused = "paused",
        /// The saga's steps are being compensated.
        Compensating = "compensating",
        /// The saga ended with all steps done.
        Completed = "completed",
        /// The saga ended because of a failure or a timeout, and its steps were compensated.
        Compensated = "compensated",
        /// The saga was cancelled, and its steps were compensated.
        Cancelled = "cancelled",
        /// The saga was terminated without compensation.
        Terminated = "terminated",
    }
}

impl SagaStatus {
    /// Whether the saga has ended.
    pub const fn is_closed(self) -> bool {
        matches!(
            self,
            Self::Completed | Self::Compensated | Self::Cancelled | Self::Terminated
        )
    }
}

impl std::fmt::Display for SagaStatus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.name())
    }
}

kvorum_types::named_enum! {
    /// The status of a task.
    #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
    pub enum TaskStatus {
        /// Not scheduled yet.
        #[default]
        Idle = "idle",
        /// Waiting to be dispatched to a worker.
        Ready = "ready",
        /// Dispatched to a worker. For sleeps, signals and child sagas: waiting.
        Running = "running",
        /// Waiting for the next attempt.
        Backoff = "backoff",
        /// Completed.
        Done = "done",
        /// Failed permanently.
        Failed = "failed",
        /// Dropped before it was done, because its result is no longer needed.
        Withdrawn = "withdrawn",
    }
}

kvorum_types::named_enum! {
    /// What happens when a run is due while the previous one has not ended.
    #[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
    pub enum OverlapPolicy {
        /// The new run is skipped.
        #[default]
        Skip = "skip",
        /// The new run starts once the previous one has ended. At most one run waits, and further runs are
        /// skipped.
        Wait = "wait",
        /// The new run starts at once, while the previous one continues.
        Allow = "allow",
        /// The previous run is cancelled, and the new run starts at once. The new run does not wait until the
        /// previous run is compensated.
        Cancel = "cancel",
    }
}

impl OverlapPolicy {
    /// Returns the policy with the given name; the default policy if the name is empty.
    ///
    /// # Errors
    ///
    /// `Invalid` if the name is unknown.
    pub fn parse(name: &str) -> Result<Self> {
        if name.is_empty() {
            return Ok(Self::default());
        }
        Self::from_name(name)
            .ok_or_else(|| unknown_name("overlap policy", name, &Self::ALL.map(Self::name)))
    }
}
