//! Exit codes, and errors on standard error.

use std::io;
use std::process::ExitCode;

use serde_json::{Value, json};

use crate::objects::ObjectExt;
use crate::output::{self, OutputFormat};
use kvorum_types::Error;

/// The exit code of a command that ran without an error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Exit {
    Success = 0,
    /// A negative answer, such as a missing key or an unmet condition.
    Negative = 1,
}

/// Why a command stopped early.
#[derive(Debug, derive_more::From)]
pub enum CliError {
    /// An error to report. Its kind determines the exit code.
    #[from]
    Error(Error),
    /// The reader of standard output has closed the pipe, as in `kvorum scan | head`. Not reported; the exit
    /// code is 0. So commands with remaining work or a negative answer must use [`output::print_line`].
    ClosedPipe,
}

/// Converts errors of writing to standard output or standard error. For errors of other files, use
/// [`file_error`].
impl From<io::Error> for CliError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::ClosedPipe,
            _ => Self::Error(Error::unavailable(format!(
                "can't write the output: {error}"
            ))),
        }
    }
}

impl CliError {
    /// Writes the error to standard error and returns the exit code.
    pub fn report(self, format: OutputFormat) -> ExitCode {
        let error = match self {
            Self::Error(error) => error,
            Self::ClosedPipe => return ExitCode::SUCCESS,
        };
        let text = match format {
            OutputFormat::Text => format!("error: {} ({})", error.message, error.kind),
            OutputFormat::Json => json!({ "error": to_json(&error) }).to_string(),
        };
        output::note(text);
        ExitCode::from(error.kind.exit_code())
    }
}

pub fn to_json(error: &Error) -> Value {
    let conflict = error.conflict.as_ref().map(|conflict| {
        let mut object = json!({ "reason": conflict.reason.name() });
        if let Some(key) = &conflict.key {
            object = object.with_key("key", key, false);
        }
        object.with_some("ts", conflict.ts.map(|ts| ts.0))
    });
    let duplicate = error.duplicate.as_ref().map(|duplicate| {
        json!({ "index": duplicate.index }).with_some(
            "value_json",
            duplicate.value.as_ref().map(ToString::to_string),
        )
    });
    json!({ "kind": error.kind.name(), "message": error.message })
        .with_some("conflict", conflict)
        .with_some("duplicate", duplicate)
        .with_some("oldest_ts", error.oldest.map(|ts| ts.0))
}

/// Returns an `invalid` error for a file that the user named, such as "can't open FILE: REASON". `action` is
/// the verb, such as "open".
pub fn file_error(path: &std::path::Path, action: &str, error: &io::Error) -> Error {
    Error::invalid(format!("can't {action} {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::{Conflict, ConflictReason, Timestamp};

    #[test]
    fn json_errors_have_the_details_of_a_conflict() {
        let conflict = Conflict {
            reason: ConflictReason::Changed,
            key: Some("k".into()),
            ts: Some(Timestamp(7)),
            is_final: true,
        };
        let error = to_json(&Error::conflict("changed", conflict));
        assert_eq!(error["kind"], "conflict");
        assert_eq!(
            error["conflict"],
            json!({ "reason": "changed", "key": "k", "ts": 7 })
        );
        assert_eq!(
            to_json(&Error::invalid("no")),
            json!({ "kind": "invalid", "message": "no" })
        );
    }
}
