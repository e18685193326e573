//! Writes the files of the audit log.
//!
//! Each file has a thread that appends lines and syncs them. When a file is full, it is renamed: `audit.log` to
//! `audit.log.1`, `audit.log.1` to `audit.log.2`, and so on. The oldest file is deleted.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError, TrySendError};
use std::time::Instant;

use tokio::sync::oneshot;

use crate::tuning::{AUDIT_QUEUE_LINES, AUDIT_SUMMARY_INTERVAL};
use kvorum_types::{Error, Result};

const MAX_FILE_BYTES: u64 = 64 * 1024 * 1024;
/// The number of full files that are kept.
const OLD_FILES: u32 = 7;

struct AuditLine {
    text: String,
    /// Dropped after the write. That closes the channel, and so wakes the caller that waits for it.
    _on_disk: Option<oneshot::Sender<()>>,
}

/// What happens to lines that can't be written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteFailurePolicy {
    /// They go to the node's normal log.
    Logged,
    /// They are only counted, because a caller could flood the normal log with them.
    Counted,
}

impl WriteFailurePolicy {
    fn report(self, entries: &str, error: &dyn std::fmt::Display) {
        metrics::counter!("kvorum_audit_errors_total").increment(1);
        if self == Self::Logged {
            tracing::error!(%error, entries, "can't write to the audit log");
        }
    }
}

/// The queue of one file.
pub(super) struct AuditFile {
    lines: mpsc::SyncSender<AuditLine>,
    on_failure: WriteFailurePolicy,
}

impl AuditFile {
    /// Opens or creates the file. `summary` is called once a minute, and may return another line.
    pub(super) fn open(
        path: &Path,
        on_failure: WriteFailurePolicy,
        summary: impl Fn() -> Option<String> + Send + 'static,
    ) -> Result<Self> {
        let error = |error| {
            Error::invalid(format!(
                "can't write the audit log {}: {error}",
                path.display()
            ))
        };
        let file = RotatingFile {
            path: path.to_owned(),
            max_bytes: MAX_FILE_BYTES,
        };
        file.append(b"").map_err(error)?;
        let (lines, queued) = mpsc::sync_channel(AUDIT_QUEUE_LINES);
        std::thread::Builder::new()
            .name("audit".into())
            .spawn(move || write_lines(&file, &queued, on_failure, &summary))
            .map_err(error)?;
        Ok(Self { lines, on_failure })
    }

    /// Queues a line, without waiting.
    pub(super) fn push(&self, text: String, on_disk: Option<oneshot::Sender<()>>) {
        let line = AuditLine {
            text,
            _on_disk: on_disk,
        };
        match self.lines.try_send(line) {
            Ok(()) => {}
            Err(TrySendError::Full(line) | TrySendError::Disconnected(line)) => {
                self.on_failure.report(&line.text, &"the queue is full");
            }
        }
    }
}

/// Runs the thread of one file, until its queue is closed. All waiting lines share one write and one sync.
fn write_lines(
    file: &RotatingFile,
    queued: &mpsc::Receiver<AuditLine>,
    on_failure: WriteFailurePolicy,
    summary: &dyn Fn() -> Option<String>,
) {
    let mut summary_at = Instant::now() + AUDIT_SUMMARY_INTERVAL;
    loop {
        // Wait for a line or for the next summary. Then also take the other waiting lines.
        let mut batch = Vec::new();
        let mut is_last = false;
        match queued.recv_timeout(summary_at.saturating_duration_since(Instant::now())) {
            Ok(line) => batch.push(line),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => is_last = true,
        }
        batch.extend(queued.try_iter().take(AUDIT_QUEUE_LINES));
        let mut text: String = batch.iter().map(|line| line.text.as_str()).collect();

        if is_last || Instant::now() >= summary_at {
            summary_at = Instant::now() + AUDIT_SUMMARY_INTERVAL;
            if let Some(line) = summary() {
                text.push_str(&line);
            }
        }

        if !text.is_empty()
            && let Err(error) = file.append(text.as_bytes())
        {
            on_failure.report(&text, &error);
        }
        if is_last {
            return;
        }
    }
}

struct RotatingFile {
    path: PathBuf,
    max_bytes: u64,
}

impl RotatingFile {
    /// Appends and syncs. The file is opened each time, so other tools may move it away.
    fn append(&self, lines: &[u8]) -> io::Result<()> {
        let mut file = kvorum_platform::private::file()
            .create(true)
            .append(true)
            .open(&self.path)?;
        let size_bytes = file.metadata()?.len();
        file.write_all(lines)?;
        file.sync_data()?;

        // A new file is durable only once its directory is synced.
        if size_bytes == 0 {
            let directory = match self.path.parent() {
                Some(parent) if !parent.as_os_str().is_empty() => parent,
                _ => Path::new("."),
            };
            File::open(directory)?.sync_all()?;
        }

        if size_bytes + lines.len() as u64 >= self.max_bytes {
            self.rotate()?;
        }
        Ok(())
    }

    /// Gives each file the next number. This overwrites the oldest one.
    fn rotate(&self) -> io::Result<()> {
        for number in (0..OLD_FILES).rev() {
            let path = self.numbered(number);
            if path.exists() {
                fs::rename(path, self.numbered(number + 1))?;
            }
        }
        Ok(())
    }

    fn numbered(&self, number: u32) -> PathBuf {
        let mut path = self.path.clone().into_os_string();
        if number > 0 {
            path.push(format!(".{number}"));
        }
        path.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_files_are_rotated_and_the_oldest_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let file = RotatingFile {
            path: dir.path().join("audit.log"),
            max_bytes: 6,
        };
        (10..=30).for_each(|line| file.append(format!("{line}\n").as_bytes()).unwrap());
        let read = |number| fs::read_to_string(file.numbered(number)).unwrap();
        assert_eq!(
            [read(0), read(1), read(OLD_FILES)],
            ["30\n", "28\n29\n", "16\n17\n"]
        );
        assert_eq!(
            fs::read_dir(dir.path()).unwrap().count(),
            1 + OLD_FILES as usize
        );
    }
}
