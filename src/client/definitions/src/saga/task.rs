//! The values that workers exchange with the saga engine: task tokens, failures and payloads.

use serde::{Deserialize, Serialize};

use crate::saga::limits;
use kvorum_types::{Error, ErrorKind, Result};

kvorum_types::named_enum! {
    /// The role of a task in its step.
    #[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Serialize, Deserialize)]
    pub enum TaskKind {
        /// The step's own work.
        Action = "action",
        /// Undoes the action.
        Compensation = "compensation",
        /// Finds out whether the pivot took effect.
        Check = "check",
    }
}

/// Identifies a task of a saga.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct TaskRef {
    /// The step's index in the definition.
    pub step: usize,
    /// The task within the step: its action, compensation or check.
    pub kind: TaskKind,
}

/// Identifies one attempt of a task. The worker includes it in all reports about the attempt.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct TaskToken {
    /// The task.
    pub task: TaskRef,
    /// The fencing token of the attempt. It increases with each attempt in the saga.
    pub fence: u64,
}

impl TaskToken {
    /// Formats the token and its saga's id as the text that a worker receives.
    pub fn to_text(&self, saga_id: &str) -> String {
        format!(
            "{}.{}.{}.{saga_id}",
            self.fence,
            self.task.step,
            self.task.kind.name()
        )
    }

    /// Parses a text that [`to_text`](Self::to_text) returned. Returns the saga's id and the token.
    ///
    /// # Errors
    ///
    /// `Invalid` if the text is malformed.
    pub fn from_text(text: &str) -> Result<(String, Self)> {
        let parse = || {
            let mut parts = text.splitn(4, '.');
            let fence = parts.next()?.parse().ok()?;
            let step = parts.next()?.parse::<u32>().ok()? as usize;
            let kind = TaskKind::from_name(parts.next()?)?;
            let id = parts.next().filter(|id| !id.is_empty())?;
            Some((
                id.to_owned(),
                Self {
                    task: TaskRef { step, kind },
                    fence,
                },
            ))
        };
        parse().ok_or_else(|| {
            Error::invalid(format!(
                "{:?} is not a task token: send the token that the task came with",
                text.chars().take(80).collect::<String>()
            ))
        })
    }
}

/// Why an attempt of a task failed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Failure {
    /// A human-readable description.
    pub message: String,
    /// A machine-readable category, or an empty string. If the retry policy lists this category in
    /// `final_kinds`, the task is not retried.
    pub kind: String,
    /// Whether the task has failed permanently and is not retried.
    pub is_final: bool,
    /// Whether the attempt certainly had no effect. If false, the step may have taken effect, so compensating
    /// the saga also compensates the step.
    pub did_nothing: bool,
}

impl Failure {
    /// Creates a failure after which the task is retried. The attempt may have taken effect, so compensating
    /// the saga also compensates the step.
    pub fn new(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            ..Self::default()
        }
    }

    /// Creates a permanent failure: the task is not retried. The attempt had no effect, so the step is
    /// compensated only if an earlier attempt may have taken effect.
    pub fn refused(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            is_final: true,
            did_nothing: true,
            ..Self::default()
        }
    }

    /// Sets the category. If the retry policy lists this category in `final_kinds`, the task is not retried.
    #[must_use]
    pub fn kind(self, kind: impl Into<String>) -> Self {
        Self {
            kind: kind.into(),
            ..self
        }
    }

    /// Marks the failure as permanent: the task is not retried.
    #[must_use]
    pub fn no_retry(self) -> Self {
        Self {
            is_final: true,
            ..self
        }
    }

    /// States that the attempt certainly had no effect.
    #[must_use]
    pub fn did_nothing(self) -> Self {
        Self {
            did_nothing: true,
            ..self
        }
    }

    /// Creates the failure of an attempt whose result can't be recorded. The task is not retried, because
    /// another attempt would return the same result.
    pub fn invalid_result(why: impl Into<String>) -> Self {
        Self::new(why).kind("output").no_retry()
    }
}

impl From<Error> for Failure {
    /// Converts an error of the store. The task is retried, unless the error's kind is `Invalid` or
    /// `Corrupt`. The attempt may have taken effect.
    fn from(error: Error) -> Self {
        let is_final = matches!(error.kind, ErrorKind::Invalid | ErrorKind::Corrupt);
        Self {
            message: error.message,
            kind: error.kind.name().to_owned(),
            is_final,
            did_nothing: false,
        }
    }
}

/// Checks the size of an input, an output or a signal. `what` describes the payload in the error message.
///
/// # Errors
///
/// `Invalid` if the payload is over the limit.
pub fn check_payload(what: &str, bytes: usize) -> Result<()> {
    if bytes <= limits::MAX_SAGA_PAYLOAD_BYTES {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "{what} has {bytes} bytes, over the limit of {}: store large values under their own keys, and pass \
         the keys",
        limits::MAX_SAGA_PAYLOAD_BYTES
    )))
}
