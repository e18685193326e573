//! The process of a node.

use std::fs::{self, OpenOptions};
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum_launcher::{Process, Signal, isolated_command};

use super::clock::FakeClock;
use super::manifest::CleanupManifest;
use super::tools::{HarnessError, IoContext, Result};

/// Lets shards hibernate soon after the last request, so that faults also affect hibernating shards. `--env` can
/// override this value.
const HIBERNATE_AFTER: &str = "300ms";

/// The beginning of the harness's own lines in a node's log.
const NOTE_PREFIX: &str = "==== ";
/// The number of log lines that explain an exit.
const LAST_LINES: usize = 8;

/// How to start a node.
#[derive(Clone, Debug)]
pub struct CommandLine {
    /// The executable and its arguments.
    pub words: Vec<String>,
    /// Additional environment variables.
    pub environment: Vec<(String, String)>,
    /// The file to which the output is appended.
    pub log: PathBuf,
    /// The manifest in which the process is recorded for cleanup.
    pub manifest: Arc<CleanupManifest>,
}

/// A running process of a node. It is killed when dropped.
pub struct HostProcess {
    child: Process,
}

impl CommandLine {
    /// Starts the process.
    ///
    /// # Errors
    ///
    /// Returns an error if the log cannot be opened or the program cannot be started.
    pub fn start(&self) -> Result<HostProcess> {
        let mut command = isolated_command(&self.words[0]);
        command.env("KVORUM_HIBERNATE_AFTER", HIBERNATE_AFTER);
        command
            .args(&self.words[1..])
            .envs(self.environment.iter().map(|(name, value)| (name, value)));
        let child = Process::spawn(&mut command, &self.log)
            .context(|| format!("start {}", self.words.join(" ")))?;
        self.manifest.node(child.id());
        Ok(HostProcess { child })
    }

    /// Appends a note to the node's log, such as the start of a fault.
    pub fn note(&self, words: &str) {
        let line = format!("{NOTE_PREFIX}{words}\n");
        let log = OpenOptions::new().create(true).append(true).open(&self.log);
        // Errors are ignored, because the log is only informational.
        let _ = log.and_then(|mut log| std::io::Write::write_all(&mut log, line.as_bytes()));
    }

    /// Returns the last lines that the node has written, with control characters escaped.
    pub fn last_output(&self) -> Vec<String> {
        let bytes = match fs::read(&self.log) {
            Ok(bytes) => bytes,
            Err(error) => return vec![format!("cannot read {}: {error}", self.log.display())],
        };
        let text = String::from_utf8_lossy(&bytes);
        let is_output = |line: &&str| !line.is_empty() && !line.starts_with(NOTE_PREFIX);
        let newest_first = text.lines().rev().filter(is_output).take(LAST_LINES);
        let mut lines: Vec<String> = newest_first.map(escape_controls).collect();
        lines.reverse();
        lines
    }
}

impl HostProcess {
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Kills the process with SIGKILL. Returns its exit status, which may show that it had already exited.
    ///
    /// # Errors
    ///
    /// Returns an error if the system call fails.
    pub fn kill(mut self) -> Result<ExitStatus> {
        self.end()
    }

    fn end(&mut self) -> Result<ExitStatus> {
        let id = self.id();
        let status = self.child.kill().context(|| format!("kill process {id}"))?;
        FakeClock::remove_shared_memory(id);
        Ok(status)
    }

    /// Suspends the process with SIGSTOP until [`resume`](Self::resume).
    ///
    /// # Errors
    ///
    /// Returns an error if the system call fails, for example because the process has exited.
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)
    }

    /// Waits until all threads of a [paused](Self::pause) process have stopped.
    ///
    /// # Errors
    ///
    /// Returns an error if that takes longer than `within`.
    pub fn wait_stopped(&self, within: Duration) -> Result<()> {
        let until = Instant::now() + within;
        while !is_stopped(self.id()) {
            if Instant::now() > until {
                return Err(HarnessError::Other(format!(
                    "process {} did not stop within {within:?}",
                    self.id()
                )));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Resumes the process with SIGCONT.
    ///
    /// # Errors
    ///
    /// Returns an error if the system call fails, for example because the process has exited.
    pub fn resume(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Sends SIGTERM, which asks the process to exit.
    ///
    /// # Errors
    ///
    /// Returns an error if the system call fails, for example because the process has exited.
    pub fn terminate(&self) -> Result<()> {
        self.signal(Signal::TERM)
    }

    /// Returns the exit status if the process has exited.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        // `try_wait` can't fail, because no other code waits for the process.
        self.child.try_wait().ok().flatten()
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        self.child
            .signal(signal)
            .context(|| format!("signal process {}", self.id()))
    }
}

impl Drop for HostProcess {
    fn drop(&mut self) {
        // Errors are ignored, because `drop` can't return them.
        let _ = self.end();
    }
}

fn escape_controls(line: &str) -> String {
    let mut escaped = String::new();
    for letter in line.chars() {
        if letter.is_control() {
            escaped.extend(letter.escape_default());
        } else {
            escaped.push(letter);
        }
    }
    escaped
}

/// Returns whether all threads of the process have stopped. A thread that is waiting for a disk operation
/// stops only when the operation has ended.
fn is_stopped(pid: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    let states = threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
    // The state follows the name, which is in parentheses and may contain parentheses itself.
    let mut process_states =
        states.filter_map(|stat| stat.rsplit(')').next()?.trim_start().chars().next());
    process_states.all(|letter| matches!(letter, 'T' | 't' | 'Z' | 'X'))
}

/// Returns up to 20 log lines that report a panic or another abnormal exit.
pub fn panics(log: &std::path::Path) -> Vec<String> {
    let text = fs::read(log)
        .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
        .unwrap_or_default();
    let is_panic = |line: &&str| {
        line.contains("panicked at") || line.contains("SIGABRT") || line.contains("SIGSEGV")
    };
    text.lines()
        .filter(is_panic)
        .map(str::to_owned)
        .take(20)
        .collect()
}
