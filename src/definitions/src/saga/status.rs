//! The status of a saga.

use serde::{Deserialize, Serialize};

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
        matches!(self, Self::Completed | Self::Compensated | Self::Cancelled | Self::Terminated)
    }
}

impl From<SagaStatus> for String {
    fn from(status: SagaStatus) -> Self {
        status.name().to_owned()
    }
}
