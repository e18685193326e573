//! System commands, and the errors of the harness.

use std::io::Write;
use std::process::{Command, Output, Stdio};

#[derive(Debug, thiserror::Error)]
pub enum HarnessError {
    /// A system command failed.
    #[error("`{command}` failed: {why}")]
    Command {
        command: String,
        /// The exit status and the standard error output, or the reason why the command could not be started.
        why: String,
    },
    /// A file or process operation failed.
    #[error("{what}: {source}")]
    Io {
        /// The operation that failed.
        what: String,
        source: std::io::Error,
    },
    /// The store returned an error that the harness cannot handle.
    #[error("the store returned an error: {0}")]
    Store(#[from] kvorum::Error),
    /// A fault was injected, and the cluster has not recovered from it. This is a defect of the store.
    #[error("{0}")]
    NotRecovered(String),
    /// A healthy majority has made no progress during a fault. This is a defect of the store.
    #[error("{0}")]
    NoProgress(String),
    #[error("{0}")]
    Other(String),
}

impl HarnessError {
    /// Returns the error of an operation that needs the node with this index to be running.
    pub fn was_down(node: usize) -> Self {
        Self::Other(format!("node {} was down", node + 1))
    }
}

impl From<tonic::Status> for HarnessError {
    fn from(status: tonic::Status) -> Self {
        kvorum_protocol::convert::error_from_status(&status).into()
    }
}

pub type Result<T, E = HarnessError> = std::result::Result<T, E>;

/// Converts I/O errors to [`HarnessError`]s.
pub trait IoContext<T> {
    /// Adds a description of the failed operation to the error.
    fn context(self, what: impl FnOnce() -> String) -> Result<T>;
}

impl<T> IoContext<T> for std::io::Result<T> {
    fn context(self, what: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|source| HarnessError::Io {
            what: what(),
            source,
        })
    }
}

/// Runs a command and returns its standard output.
///
/// # Errors
///
/// Returns [`HarnessError::Command`] if the command cannot be started or fails.
pub fn run(program: &str, arguments: &[&str]) -> Result<String> {
    run_with_input(program, arguments, "")
}

/// Runs a command with standard input and returns its standard output.
///
/// # Errors
///
/// Returns the same errors as [`run`].
pub fn run_with_input(program: &str, arguments: &[&str], input: &str) -> Result<String> {
    let output = output(program, arguments, input)?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let why = failure(&output);
    Err(HarnessError::Command {
        command: line(program, arguments),
        why,
    })
}

/// Runs a command and returns its output, even if it fails.
///
/// # Errors
///
/// Returns [`HarnessError::Command`] if the command cannot be started.
fn output(program: &str, arguments: &[&str], input: &str) -> Result<Output> {
    let failed = |error: std::io::Error| HarnessError::Command {
        command: line(program, arguments),
        why: error.to_string(),
    };
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(failed)?;
    if let Some(mut stdin) = child.stdin.take() {
        // A command may exit successfully without reading all of its input, so ignore this error.
        let _ = stdin.write_all(input.as_bytes());
    }
    child.wait_with_output().map_err(failed)
}

/// Describes the exit status and the standard error output of a command.
fn failure(output: &Output) -> String {
    let message = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    format!(
        "{}{}{message}",
        output.status,
        if message.is_empty() { "" } else { ": " }
    )
}

fn line(program: &str, arguments: &[&str]) -> String {
    format!("{program} {}", arguments.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_errors_contain_the_command_status_and_output() {
        let error = run("sh", &["-c", "echo no such luck >&2; exit 3"])
            .unwrap_err()
            .to_string();
        for words in ["sh -c", "exit status: 3", "no such luck"] {
            assert!(error.contains(words), "{words:?} is not in {error:?}");
        }
        assert!(run("/no/such/program", &[]).is_err());
    }

    #[test]
    fn commands_receive_their_input() {
        assert_eq!(
            run_with_input("cat", &[], "two\nlines\n").unwrap(),
            "two\nlines\n"
        );
    }
}
