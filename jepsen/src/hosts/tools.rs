//! System commands, and the capabilities of this machine.

use std::io::Write;
use std::path::{Path, PathBuf};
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
    #[error("{0}")]
    Other(String),
}

pub type Result<T, E = HarnessError> = std::result::Result<T, E>;

/// Converts I/O errors to [`HarnessError`]s.
pub trait IoContext<T> {
    /// Adds a description of the failed operation to the error.
    fn context(self, what: impl FnOnce() -> String) -> Result<T>;
}

impl<T> IoContext<T> for std::io::Result<T> {
    fn context(self, what: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|source| HarnessError::Io { what: what(), source })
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
    Err(HarnessError::Command { command: line(program, arguments), why })
}

/// Runs a command and returns its output, even if it fails.
///
/// # Errors
///
/// Returns [`HarnessError::Command`] if the command cannot be started.
pub fn output(program: &str, arguments: &[&str], input: &str) -> Result<Output> {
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
pub fn failure(output: &Output) -> String {
    let message = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    format!("{}{}{message}", output.status, if message.is_empty() { "" } else { ": " })
}

fn line(program: &str, arguments: &[&str]) -> String {
    format!("{program} {}", arguments.join(" "))
}

/// The kinds of faults that this machine supports. They are determined once before a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Capabilities {
    /// Network namespaces with packet filters. They require root, `ip`, `nft` and `nsenter`.
    pub namespaces: Availability,
    /// Disks on loop devices. They require root, loop devices, `mkfs.ext4`, `mount`, `fsfreeze` and
    /// `fallocate`.
    pub disks: Availability,
    /// Disks whose power can be cut. They require root and FUSE.
    pub power: Availability,
    /// Wall clocks that can be changed. They require libfaketime.
    pub clocks: Result<PathBuf, String>,
}

/// `Ok` if a capability is available. Otherwise, the error explains why not and, if possible, how to make it
/// available.
pub type Availability = Result<(), String>;

/// The paths of libfaketime in common distributions.
const FAKETIME: [&str; 5] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/faketime/libfaketimeMT.so.1",
    "/usr/lib64/faketime/libfaketimeMT.so.1",
    "/usr/local/lib/faketime/libfaketimeMT.so.1",
];

impl Capabilities {
    /// Determines the capabilities of this machine.
    pub fn detect() -> Self {
        Self { namespaces: namespaces(), disks: disks(), power: super::power::available(), clocks: clocks() }
    }
}

fn namespaces() -> Availability {
    require_root("network namespaces")?;
    for (program, package) in [("ip", "iproute2"), ("nft", "nftables"), ("nsenter", "util-linux")] {
        require_program(program, package)?;
    }
    // Try to create a namespace and to filter packets in it. Root in a container may be unable to create
    // namespaces, and the kernel may lack packet filters.
    let probe = format!("{}{}p", super::PREFIX, std::process::id());
    let created = run("ip", &["netns", "add", &probe]);
    created.map_err(|error| format!("cannot create network namespaces: {error}"))?;
    let rules = super::network::ruleset(&["10.213.0.11".into()]);
    let inside = format!("--net=/run/netns/{probe}");
    let filtered = run_with_input("nsenter", &[&inside, "--", "nft", "-f", "-"], &rules);
    let removed = run("ip", &["netns", "del", &probe]);
    filtered.and(removed).map(drop).map_err(|error| format!("cannot filter packets: {error}"))
}

fn disks() -> Availability {
    require_root("disks on loop devices")?;
    for (program, package) in [
        ("mkfs.ext4", "e2fsprogs"),
        ("mount", "mount"),
        ("fsfreeze", "util-linux"),
        ("fallocate", "util-linux"),
    ] {
        require_program(program, package)?;
    }
    if Path::new("/dev/loop-control").exists() {
        return Ok(());
    }
    Err("loop devices are unavailable: /dev/loop-control does not exist".into())
}

fn clocks() -> Result<PathBuf, String> {
    let found = FAKETIME.iter().map(Path::new).find(|path| path.exists());
    let library = found.map(Path::to_path_buf).ok_or_else(|| {
        format!("libfaketime is missing: install the package libfaketime (looked for {FAKETIME:?})")
    })?;
    super::clock::probe(&library)
        .map_err(|error| format!("cannot change the clock with {}: {error}", library.display()))?;
    Ok(library)
}

fn require_root(what: &str) -> Availability {
    match rustix::process::geteuid().is_root() {
        true => Ok(()),
        false => Err(format!("{what} require root")),
    }
}

fn require_program(program: &str, package: &str) -> Availability {
    let path = std::env::var_os("PATH").unwrap_or_default();
    // Some users do not have `/usr/sbin` and `/sbin` in their PATH, so search them as well.
    let directories = std::env::split_paths(&path).chain(["/usr/sbin".into(), "/sbin".into()]);
    match directories.into_iter().any(|directory| directory.join(program).exists()) {
        true => Ok(()),
        false => Err(format!("{program} is missing; install the package {package}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_errors_contain_the_command_status_and_output() {
        let error = run("sh", &["-c", "echo no such luck >&2; exit 3"]).unwrap_err().to_string();
        for words in ["sh -c", "exit status: 3", "no such luck"] {
            assert!(error.contains(words), "{words:?} is not in {error:?}");
        }
        assert!(run("/no/such/program", &[]).is_err());
    }

    #[test]
    fn commands_receive_their_input() {
        assert_eq!(run_with_input("cat", &[], "two\nlines\n").unwrap(), "two\nlines\n");
    }
}
