//! Child processes: services, workers and nodes. This module only kills processes that it has started.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kvorum_launcher::{Process, isolated_command};
use tokio::io::AsyncReadExt;

use crate::Result;

/// The maximum time that a process may take to start listening, or to stop.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Waits for the end of standard input. The standard input of each child process is a pipe from its parent.
/// When the parent ends for any reason, the pipe is closed, and the child stops.
pub async fn stdin_closed() {
    let mut ignored = [0_u8; 64];
    while matches!(tokio::io::stdin().read(&mut ignored).await, Ok(read) if read > 0) {}
}

/// A child process that can be killed and restarted.
pub struct ChildProcess {
    /// The name of the process. It is used in messages, and for the log file.
    pub name: String,
    program: PathBuf,
    args: Vec<OsString>,
    log: PathBuf,
    running: Option<Process>,
}

impl ChildProcess {
    /// Creates a process without starting it. Its log is written to `dir`.
    pub fn new(
        name: impl Into<String>,
        program: &Path,
        dir: &Path,
        args: Vec<impl Into<OsString>>,
    ) -> Self {
        let name = name.into();
        let log = dir.join(format!("{name}.log"));
        let args = args.into_iter().map(Into::into).collect();
        Self {
            name,
            program: program.to_owned(),
            args,
            log,
            running: None,
        }
    }

    pub fn start(&mut self, more: &[String]) -> Result<()> {
        let mut command = isolated_command(&self.program);
        // In its own process group, the child doesn't receive Ctrl-C from the terminal. The parent stops the
        // child instead.
        command.args(&self.args).args(more).process_group(0);
        self.running = Some(Process::spawn(&mut command, &self.log)?);
        Ok(())
    }

    pub fn kill(&mut self) -> Result<()> {
        if let Some(mut process) = self.running.take() {
            process.kill()?;
        }
        Ok(())
    }

    /// Lets the process finish its work and stop.
    pub async fn stop(&mut self) -> Result<()> {
        let Some(mut process) = self.running.take() else {
            return Ok(());
        };
        process.close_stdin();
        let problem = match process.wait_or_kill(TIMEOUT).await? {
            Some(status) if status.success() => return Ok(()),
            Some(_) => "failed".to_owned(),
            None => format!("did not stop within {TIMEOUT:?}"),
        };
        Err(format!("{} {problem}; see {}", self.name, self.log.display()).into())
    }

    pub fn check(&mut self) -> Result<()> {
        Ok(self
            .running
            .as_mut()
            .map_or(Ok(()), Process::check_running)?)
    }

    pub async fn wait_listening(&mut self, address: &str) -> Result<()> {
        let process = self
            .running
            .as_mut()
            .ok_or("the process has not been started")?;
        Ok(process.wait_listening(address, TIMEOUT).await?)
    }
}
