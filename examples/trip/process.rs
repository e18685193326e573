//! A child process: a service or a worker.

use std::ffi::OsStr;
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

pub struct ChildProcess {
    /// The name of the process. It is used in messages, and for the log file.
    pub name: String,
    log: PathBuf,
    process: Process,
}

impl ChildProcess {
    /// Starts a process. Its log is written to `dir`.
    pub fn start(
        name: impl Into<String>,
        program: &Path,
        dir: &Path,
        args: Vec<impl AsRef<OsStr>>,
    ) -> Result<Self> {
        let name = name.into();
        let log = dir.join(format!("{name}.log"));
        let mut command = isolated_command(program);
        // In its own process group, the child doesn't receive Ctrl-C from the terminal. The parent stops the
        // child instead.
        command.args(args).process_group(0);
        let process = Process::spawn(&mut command, &log)?;
        Ok(Self { name, log, process })
    }

    /// Lets the process finish its work and stop.
    pub async fn stop(&mut self) -> Result<()> {
        self.process.close_stdin();
        let problem = match self.process.wait_or_kill(TIMEOUT).await? {
            Some(status) if status.success() => return Ok(()),
            Some(_) => "failed".to_owned(),
            None => format!("did not stop within {TIMEOUT:?}"),
        };
        Err(format!("{} {problem}; see {}", self.name, self.log.display()).into())
    }

    pub fn check(&mut self) -> Result<()> {
        Ok(self.process.check_running()?)
    }

    pub async fn wait_listening(&mut self, address: &str) -> Result<()> {
        Ok(self.process.wait_listening(address, TIMEOUT).await?)
    }
}
