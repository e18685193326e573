//! `kvorum watch --exec`: run a shell command for each change, with retries.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

use super::print::{change_object, row_object};
use kvorum_client::ChangeEvent;
use kvorum_command::context::CliContext;
use kvorum_command::objects::ObjectExt;
use kvorum_command::output;
use kvorum_pacing::Backoff;
use kvorum_types::{Error, Result, Timestamp};

/// Runs a shell command for every change of an event.
pub struct Exec<'a> {
    /// The endpoints that are passed to the command, and the format of keys and values.
    pub context: &'a CliContext,
    /// The command, for `sh -c`.
    pub command: &'a OsStr,
    /// The maximum number of times that the command is run for one change.
    pub max_attempts: u32,
}

struct ChangeInput {
    /// `put`, `delete` or `row`.
    change: &'static str,
    key: OsString,
    commit_ts: Timestamp,
    /// The change as a JSON object, for standard input.
    object: Value,
}

impl Exec<'_> {
    /// Runs the command for each change of an event, in order. Returns `true` when the command has succeeded
    /// for all changes, and `false` if `stop` was cancelled before that.
    ///
    /// # Errors
    /// `Invalid` if the command can't be started, `Unavailable` if it failed `max_attempts` times for one
    /// change.
    pub async fn handle(&self, event: &ChangeEvent, stop: &CancellationToken) -> Result<bool> {
        for input in self.inputs(event) {
            if stop.is_cancelled() || !self.retry(&input, stop).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn inputs(&self, event: &ChangeEvent) -> Vec<ChangeInput> {
        let hex = self.context.hex;
        let mut inputs = Vec::new();
        match event {
            ChangeEvent::Row(row) => {
                let object = row_object(row, hex);
                inputs.push(self.input("row", &row.key, row.record.commit_ts, object));
            }
            ChangeEvent::Changes(changes) => {
                for change in &changes.changes {
                    let kind = if change.value.is_some() {
                        "put"
                    } else {
                        "delete"
                    };
                    let object = change_object(change, hex);
                    inputs.push(self.input(kind, &change.key, changes.commit_ts, object));
                }
            }
            ChangeEvent::Progress(_) => {}
        }
        inputs
    }

    fn input(
        &self,
        change: &'static str,
        key: &[u8],
        commit_ts: Timestamp,
        object: Value,
    ) -> ChangeInput {
        let key = if self.context.hex {
            OsString::from(hex::encode(key))
        } else if let Some(tuple) = kvorum_types::tuple::display(key) {
            OsString::from(tuple)
        } else {
            OsStr::from_bytes(key).to_owned()
        };
        ChangeInput {
            change,
            key,
            commit_ts,
            object: object.with("change", change).with("commit_ts", commit_ts.0),
        }
    }

    /// Runs the command until it succeeds. Returns `false` if `stop` was cancelled before that.
    async fn retry(&self, input: &ChangeInput, stop: &CancellationToken) -> Result<bool> {
        let key = output::line_bytes(input.key.as_bytes(), false);
        let what = format!("{} of {key} at {}", input.change, input.commit_ts);
        let mut failures = 0;
        loop {
            let status = self.run(input).await.map_err(|error| {
                Error::invalid(format!(
                    "can't start the command for the {what}: {error}. The change was not acknowledged. If \
                     the key contains a zero byte, use --hex"
                ))
            })?;
            if status.success() {
                return Ok(true);
            }
            failures += 1;
            if stop.is_cancelled() {
                return Ok(false);
            }
            if failures >= self.max_attempts {
                return Err(Error::unavailable(format!(
                    "the command failed {failures} times for the {what}, last with {status}. The change was \
                     not acknowledged. Fix the command and run `watch` again; a consumer will receive the \
                     whole transaction again"
                )));
            }
            let delay = backoff(failures);
            tracing::warn!(%status, ?delay, "the command failed for the {what}; retrying after a delay");
            if stop
                .run_until_cancelled(tokio::time::sleep(delay))
                .await
                .is_none()
            {
                return Ok(false);
            }
        }
    }

    async fn run(&self, input: &ChangeInput) -> io::Result<ExitStatus> {
        let mut command = Command::new("sh");
        command.arg("-c").arg(self.command).stdin(Stdio::piped());
        command.env("KVORUM_ENDPOINTS", self.context.endpoints.join(","));
        command
            .env("KVORUM_CHANGE", input.change)
            .env("KVORUM_KEY", &input.key);
        command.env("KVORUM_COMMIT_TS", input.commit_ts.to_string());
        let mut child = command.spawn()?;
        if let Some(mut stdin) = child.stdin.take() {
            let line = format!(
                "{}\n",
                kvorum_types::escape_controls(&input.object.to_string())
            );
            match stdin.write_all(line.as_bytes()).await {
                // The command may exit without reading its input, so a broken pipe is not an error.
                Err(error) if error.kind() != io::ErrorKind::BrokenPipe => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
        child.wait().await
    }
}

fn backoff(failures: u32) -> Duration {
    Backoff::from_millis(1000, 60_000).ceiling(failures - 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use kvorum_types::{BeforeImage, Change, Changes, ErrorKind};

    #[derive(Parser)]
    struct Globals {
        #[command(flatten)]
        args: CliContext,
    }

    /// Runs a command in a new directory for a transaction that puts `a` and `b` and deletes `c`. Returns the
    /// result and the content of the file `log`.
    async fn run_command(command: &str, max_attempts: u32) -> (Result<bool>, String) {
        let context = Globals::parse_from(["kvorum"])
            .args
            .validate()
            .expect("the defaults");
        let dir = tempfile::tempdir().expect("a temporary directory");
        let command = format!("cd '{}'; {command}", dir.path().display());
        let exec = Exec {
            context: &context,
            command: OsStr::new(&command),
            max_attempts,
        };
        let change = |(key, value): (&'static str, Option<&'static str>)| Change {
            key: key.into(),
            value: value.map(Into::into),
            create_ts: Timestamp(7),
            version: 1,
            before: BeforeImage::NotRequested,
            lease: 0,
            replaced: None,
            original_ts: None,
            expiry: Default::default(),
        };
        let changes = [("a", Some("1")), ("b", Some("2")), ("c", None)]
            .map(change)
            .to_vec();
        let event = ChangeEvent::Changes(Changes {
            commit_ts: Timestamp(7),
            changes,
        });
        let result = exec.handle(&event, &CancellationToken::new()).await;
        (
            result,
            std::fs::read_to_string(dir.path().join("log")).unwrap_or_default(),
        )
    }

    #[tokio::test]
    async fn a_command_receives_every_change() {
        let (result, log) = run_command(
            r#"echo "$KVORUM_CHANGE $KVORUM_KEY $KVORUM_COMMIT_TS" >>log; cat >>log"#,
            1,
        )
        .await;
        assert!(result.expect("succeeds"));
        let lines: Vec<&str> = log.lines().collect();
        assert_eq!(
            [lines[0], lines[2], lines[4]],
            ["put a 7", "put b 7", "delete c 7"]
        );
        let object: Value = serde_json::from_str(lines[1]).expect("JSON");
        assert_eq!(
            (&object["key"], &object["value"]),
            (&"a".into(), &"1".into())
        );
        let (result, _) = run_command("true", 1).await;
        assert!(result.expect("succeeds without reading its input"));
    }

    #[tokio::test]
    async fn a_failing_command_is_retried_up_to_the_maximum() {
        let (result, log) =
            run_command(r#"echo $KVORUM_KEY >>log; test $KVORUM_KEY != b"#, 1).await;
        let Err(error) = result else {
            panic!("must fail: {result:?}")
        };
        assert_eq!(
            (error.kind, log.as_str()),
            (ErrorKind::Unavailable, "a\nb\n"),
            "{error}"
        );
        assert!(
            error.message.contains("put of b at 7") && error.message.contains("not acknowledged"),
            "{error}"
        );
        let (result, log) =
            run_command(r#"echo $KVORUM_KEY >>log; test $(wc -l <log) != 2"#, 2).await;
        assert!(result.expect("succeeds at the second attempt"));
        assert_eq!(log, "a\nb\nb\nc\n");
    }

    #[test]
    fn the_backoff_is_exponential_and_limited() {
        let delays = [1, 2, 3, 6, 7, 50].map(|failures| backoff(failures).as_secs());
        assert_eq!(delays, [1, 2, 4, 32, 60, 60]);
    }
}
