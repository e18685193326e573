//! A manifest of the resources that a killed harness would leave behind, so that the next run can remove
//! them.
//!
//! Processes are identified by their ID and start time, because IDs are reused.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The name of the manifest in a harness's directory.
const NAME: &str = "record";

/// A process: its ID, and its start time in clock ticks since the machine booted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProcessIdentity {
    pub pid: u32,
    pub at_ticks: u64,
}

impl ProcessIdentity {
    /// Returns the process that currently has this ID, or `None` if there is none.
    pub fn now(pid: u32) -> Option<Self> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // The file contains the program's name in parentheses. The name may contain spaces and parentheses.
        // The start time is the 20th field after it.
        let at_ticks = stat
            .rsplit(')')
            .next()?
            .split_whitespace()
            .nth(19)?
            .parse()
            .ok()?;
        Some(Self { pid, at_ticks })
    }

    pub fn is_running(self) -> bool {
        Self::now(self.pid) == Some(self)
    }
}

/// The manifest of the resources that this process creates. Dropping the value deletes the manifest, so the
/// resources must be removed first.
#[derive(Debug)]
pub struct CleanupManifest {
    /// The harness's directory; `None` if it could not be created.
    directory: Option<PathBuf>,
}

impl CleanupManifest {
    /// Creates a manifest in the default directory.
    pub fn begin() -> Self {
        Self::begin_in(&home())
    }

    /// Creates a manifest in `home`. Errors are ignored, because the manifest is only needed if the harness
    /// is killed.
    pub(super) fn begin_in(home: &Path) -> Self {
        let id = std::process::id();
        let directory = home.join(id.to_string());
        let Some(own) = ProcessIdentity::now(id) else {
            return Self { directory: None };
        };

        let first_line = format!("harness {} {}\n", own.pid, own.at_ticks);
        let is_written = fs::create_dir_all(&directory).is_ok()
            && fs::write(directory.join(NAME), first_line).is_ok();
        Self {
            directory: is_written.then_some(directory),
        }
    }

    /// Returns a manifest that records nothing.
    #[cfg(test)]
    pub fn none() -> Self {
        Self { directory: None }
    }

    /// Records a node's process.
    pub fn node(&self, pid: u32) {
        if let Some(node) = ProcessIdentity::now(pid) {
            self.add(&format!("node {} {}\n", node.pid, node.at_ticks));
        }
    }

    /// Records a file that must be deleted at the end of the run.
    pub fn file(&self, path: &Path) {
        self.add(&format!("file {}\n", path.display()));
    }

    fn add(&self, line: &str) {
        let Some(directory) = &self.directory else {
            return;
        };
        let file = OpenOptions::new().append(true).open(directory.join(NAME));
        // Errors are ignored, because the manifest is only needed if the harness is killed.
        let _ = file.and_then(|mut file| file.write_all(line.as_bytes()));
    }
}

impl Drop for CleanupManifest {
    fn drop(&mut self) {
        if let Some(directory) = &self.directory {
            let _ = fs::remove_file(directory.join(NAME));
            let _ = fs::remove_dir(directory);
        }
    }
}

#[derive(Default, PartialEq, Eq, Debug)]
pub struct ManifestEntries {
    pub harness: Option<ProcessIdentity>,
    pub nodes: Vec<ProcessIdentity>,
    pub files: Vec<PathBuf>,
}

impl ManifestEntries {
    /// Reads the manifest in a harness's directory. Returns `None` if it cannot be read.
    pub fn read(directory: &Path) -> Option<Self> {
        Some(Self::parse(&fs::read_to_string(directory.join(NAME)).ok()?))
    }

    fn parse(text: &str) -> Self {
        let mut entries = Self::default();
        for line in text.lines() {
            let Some((what, rest)) = line.split_once(' ') else {
                continue;
            };
            let started = rest.split_once(' ').and_then(|(pid, at_ticks)| {
                Some(ProcessIdentity {
                    pid: pid.parse().ok()?,
                    at_ticks: at_ticks.parse().ok()?,
                })
            });
            match (what, started) {
                ("harness", Some(started)) => entries.harness = Some(started),
                ("node", Some(started)) => entries.nodes.push(started),
                ("file", _) => entries.files.push(rest.into()),
                _ => {}
            }
        }
        entries
    }

    /// Deletes the manifest, but not the resources that it lists.
    pub fn delete(directory: &Path) {
        let _ = fs::remove_file(directory.join(NAME));
    }
}

/// Returns the directory that contains the manifests of the current user's harness processes. Each manifest
/// is in a subdirectory that is named after the process ID.
pub fn home() -> PathBuf {
    let user = rustix::process::geteuid();
    if user.is_root() {
        MOUNTS.into()
    } else {
        std::env::temp_dir().join(format!("kvorum-jepsen-{}", user.as_raw()))
    }
}

/// Returns whether a directory belongs to the current user. Manifests of other users must not be trusted.
pub fn is_own(directory: &Path) -> bool {
    fs::symlink_metadata(directory)
        .is_ok_and(|found| found.is_dir() && found.uid() == rustix::process::geteuid().as_raw())
}

/// The directory that contains the mount points of all runs. Each run has a directory whose name is the
/// process ID of the test harness.
pub const MOUNTS: &str = "/run/kvorum-jepsen";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_identified_by_its_start_time() {
        let own = ProcessIdentity::now(std::process::id()).unwrap();
        assert!(own.is_running());
        assert!(
            !ProcessIdentity {
                at_ticks: own.at_ticks + 1,
                ..own
            }
            .is_running()
        );
    }

    #[test]
    fn a_manifest_lists_all_resources_and_is_deleted_at_the_end() {
        let home = tempfile::tempdir().unwrap();
        let own = ProcessIdentity::now(std::process::id()).unwrap();
        let directory = home.path().join(own.pid.to_string());
        let manifest = CleanupManifest::begin_in(home.path());
        manifest.node(own.pid);
        manifest.file(Path::new("/some where/1.img"));
        let entries = ManifestEntries::read(&directory).unwrap();
        let files = vec!["/some where/1.img".into()];
        assert_eq!(
            entries,
            ManifestEntries {
                harness: Some(own),
                nodes: vec![own],
                files
            }
        );
        drop(manifest);
        assert!(!directory.exists());
    }
}
