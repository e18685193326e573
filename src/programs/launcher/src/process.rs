//! Child processes and their logs.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::net::TcpStream;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::Instant;

use crate::tuning::POLL_INTERVAL;

/// The maximum number of bytes that are read from the end of a log.
const TAIL_BYTES: u64 = 64 * 1024;
/// The number of log lines in an error message.
const ERROR_LINES: usize = 20;

/// A child process with a log file. Dropping it kills the process.
#[derive(Debug)]
pub struct Process {
    child: Child,
    log: PathBuf,
    /// Once the exit status has been collected, the process ID may belong to another process.
    is_reaped: bool,
}

impl Process {
    /// Starts `command`, and appends its output to `log`. Its standard input is a pipe, which is closed when
    /// the parent exits for any reason.
    pub fn spawn(command: &mut Command, log: &Path) -> io::Result<Self> {
        let file = kvorum_platform::private::file()
            .create(true)
            .append(true)
            .open(log);
        let file = file.map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("can't open {}: {error}", log.display()),
            )
        })?;
        command
            .stdin(Stdio::piped())
            .stdout(file.try_clone()?)
            .stderr(file);
        let child = command.spawn().map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("can't start {}: {error}", command.get_program().display()),
            )
        })?;
        Ok(Self {
            child,
            log: log.to_owned(),
            is_reaped: false,
        })
    }

    /// Returns the process ID.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal. Fails if the process is known to have exited.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        if self.is_reaped {
            return Err(rustix::io::Errno::SRCH.into());
        }
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }

    /// Closes the standard input. A node then shuts down cleanly.
    pub fn close_stdin(&mut self) {
        self.child.stdin = None;
    }

    /// Sends SIGKILL, and blocks until the process has exited. The status may show that it had exited before.
    pub fn kill(&mut self) -> io::Result<ExitStatus> {
        self.child.kill()?;
        let status = self.child.wait()?;
        self.is_reaped = true;
        Ok(status)
    }

    /// Returns the exit status, or `None` if the process is running.
    pub fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        let status = self.child.try_wait()?;
        self.is_reaped = status.is_some();
        Ok(status)
    }

    /// Waits until the process has exited. Its standard input stays open.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        // Subscribe before the first check, so that no exit is missed.
        let mut exits = unix::signal(SignalKind::child())?;
        loop {
            if let Some(status) = self.try_wait()? {
                return Ok(status);
            }
            exits.recv().await;
        }
    }

    /// Waits until the process has exited. After `timeout`, kills it and returns `None`.
    pub async fn wait_or_kill(&mut self, timeout: Duration) -> io::Result<Option<ExitStatus>> {
        let exited = tokio::time::timeout(timeout, self.wait()).await;
        match exited {
            Ok(status) => status.map(Some),
            Err(_) => self.kill().map(|_| None),
        }
    }

    /// Fails if the process has exited. The error contains the end of the log.
    pub fn check_running(&mut self) -> io::Result<()> {
        match self.try_wait()? {
            Some(status) => Err(self.error(&format!("has exited ({status})"))),
            None => Ok(()),
        }
    }

    /// Waits until `address` accepts connections. Fails after `timeout`, or as soon as the process exits.
    pub async fn wait_listening(&mut self, address: &str, timeout: Duration) -> io::Result<()> {
        let deadline = Instant::now() + timeout;
        while TcpStream::connect(address).await.is_err() {
            self.check_running()?;
            if Instant::now() >= deadline {
                return Err(self.error(&format!("does not listen on {address} after {timeout:?}")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn error(&self, problem: &str) -> io::Error {
        let log = self.log.display();
        let lines = log_tail(&self.log, ERROR_LINES);
        io::Error::other(format!(
            "process {} {problem}; last lines of {log}:\n{lines}",
            self.id()
        ))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Errors are ignored, because `drop` can't return them.
        let _ = self.kill();
    }
}

/// Returns the last `count` lines of a log for a message, or the reason why the log can't be read.
pub fn log_tail(log: &Path, count: usize) -> String {
    let text = read_end(log).unwrap_or_else(|error| format!("(can't read the file: {error})"));
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

fn read_end(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(
        file.metadata()?.len().saturating_sub(TAIL_BYTES),
    ))?;
    let mut bytes = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
