//! The status of a saga.

use serde::{Deserialize, Serialize};

/// A saga's status in lists and filters.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum SagaStatus {
    /// The saga's steps are running.
    Running,
    /// The saga is paused.
    Paused,
    /// The saga's steps are being compensated.
    Compensating,
    /// The saga ended with all steps done.
    Completed,
    /// The saga ended because of a failure or a timeout, and its steps were compensated.
    Compensated,
    /// The saga was cancelled, and its steps were compensated.
    Cancelled,
    /// The saga was terminated without compensation.
    Terminated,
}

impl SagaStatus {
    /// All statuses.
    pub const ALL: [Self; 7] = [
        Self::Running,
        Self::Paused,
        Self::Compensating,
        Self::Completed,
        Self::Compensated,
        Self::Cancelled,
        Self::Terminated,
    ];

    /// Returns the status's name, such as `running`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Compensating => "compensating",
            Self::Completed => "completed",
            Self::Compensated => "compensated",
            Self::Cancelled => "cancelled",
            Self::Terminated => "terminated",
        }
    }

    /// Returns the status with the given name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|status| status.name() == name)
    }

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
