//! The results and the errors of an import.

use serde::Serialize;

use kvorum_temporal_workflow::{ApiCode, ApiError};
use kvorum_types::Error;

/// Receives the name of a step, the number of finished items, and their total if it is known.
pub type StepProgress<'p> = &'p (dyn Fn(&str, usize, Option<usize>) + Sync);

#[derive(Clone, Debug, Default, Serialize)]
pub struct ImportedNamespace {
    pub namespace: String,
    /// Whether an earlier command has made the copy, so that this one only compares it with the source.
    pub copied_earlier: bool,
    pub open_runs: usize,
    pub closed_runs: usize,
    pub schedules: usize,
    pub worker_deployments: usize,
    /// The work that stays in the source.
    pub obstacles: Vec<ImportFinding>,
    /// The settings and details that are not copied.
    pub warnings: Vec<ImportFinding>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
pub struct ImportFinding {
    /// For example, `workflow`.
    pub kind: &'static str,
    pub id: String,
    pub reason: String,
}

impl ImportedNamespace {
    pub(crate) fn warn(&mut self, kind: &'static str, id: &str, reason: impl Into<String>) {
        self.warnings.push(ImportFinding {
            kind,
            id: id.to_owned(),
            reason: reason.into(),
        });
    }

    pub(crate) fn refuse(&mut self, kind: &'static str, id: &str, reason: &str) {
        self.obstacles.push(ImportFinding {
            kind,
            id: id.to_owned(),
            reason: reason.to_owned(),
        });
    }
}

/// Why a workflow or a schedule was not copied.
#[derive(Debug)]
pub enum CopyError {
    /// The original is in the middle of a step. A later attempt may succeed.
    Unsettled(String),
    Unmovable(String),
    /// The whole import must stop.
    Fatal(Error),
}

pub type CopyResult<T> = Result<T, CopyError>;

impl CopyError {
    /// Returns the reason for an obstacle, or the fatal error.
    pub fn into_reason(self) -> Result<String, Error> {
        match self {
            Self::Unsettled(reason) | Self::Unmovable(reason) => Ok(reason),
            Self::Fatal(error) => Err(error),
        }
    }
}

impl From<ApiError> for CopyError {
    fn from(ApiError { code, message, .. }: ApiError) -> Self {
        use ApiCode::*;
        match code {
            Aborted | NotFound => Self::Unsettled(message),
            InvalidArgument | AlreadyExists | FailedPrecondition | Unimplemented => {
                Self::Unmovable(message)
            }
            PermissionDenied | Unauthenticated => Self::Fatal(Error::denied(message)),
            _ => Self::Fatal(Error::unavailable(message)),
        }
    }
}

impl From<Error> for CopyError {
    fn from(error: Error) -> Self {
        Self::Fatal(error)
    }
}

/// Outside of a single workflow or schedule, every error is fatal.
impl From<CopyError> for Error {
    fn from(error: CopyError) -> Self {
        match error.into_reason() {
            Ok(reason) => Self::invalid(reason),
            Err(fatal) => fatal,
        }
    }
}
