//! Writes the files of the audit log.
//!
//! Each file has a thread that appends lines and syncs them. When a file is full, it is renamed: `audit.log` to
//! `audit.log.1`, `audit.log.1` to `audit.log.2`, and so on. The oldest file is deleted.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use kvorum_types::{Error, Result};

const MAX_FILE_BYTES: u64 = 64 * 1024 * 1024;
/// The number of full files that are kept.
const OLD_FILES: u32 = 7;
const QUEUE_LINES: usize = 2 * 1024;
const SUMMARY_INTERVAL: Duration = Duration::from_secs(60);

/// A line, and a channel that is closed when the line is on disk.
type AuditLine = (String, Option<oneshot::Sender<()>>);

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
    lost: WriteFailurePolicy,
}

impl AuditFile {
    /// Opens or creates the file. `summary` is called once a minute, and may return another line.
    pub(super) fn open(
        path: &Path,
        lost: WriteFailurePolicy,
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
        let (lines, queued) = mpsc::sync_channel(QUEUE_LINES);
        std::thread::Builder::new()
            .name("audit".into())
            .spawn(move || write_lines(&file, &queued, lost, &summary))
            .map_err(error)?;
        Ok(Self { lines, lost })
    }

    pub(super) fn push(&self, line: String, on_disk: Option<oneshot::Sender<()>>) {
        if let Err(
            mpsc::TrySendError::Full((line, _)) | mpsc::TrySendError::Disconnected((line, _)),
        ) = self.lines.try_send((line, on_disk))
        {
            self.lost.report(&line, &"the queue is full");
        }
    }
}

/// Runs the thread of one file, until its queue is closed. All waiting lines share one write and one sync.
fn write_lines(
    file: &RotatingFile,
    queued: &mpsc::Receiver<AuditLine>,
    lost: WriteFailurePolicy,
    summary: &dyn Fn() -> Option<String>,
) {
    let mut summary_at = Instant::now() + SUMMARY_INTERVAL;
    loop {
        let first = queued.recv_timeout(summary_at.saturating_duration_since(Instant::now()));
        let is_last = matches!(first, Err(RecvTimeoutError::Disconnected));
        let mut batch: Vec<AuditLine> = first
            .into_iter()
            .chain(queued.try_iter().take(QUEUE_LINES))
            .collect();

        if is_last || Instant::now() >= summary_at {
            summary_at = Instant::now() + SUMMARY_INTERVAL;
            batch.extend(summary().map(|line| (line, None)));
        }

        // `batch` is dropped after the write. That closes its channels, and so wakes the callers that wait for it.
        let text: String = batch.iter().map(|(line, _)| line.as_str()).collect();
        if !text.is_empty()
            && let Err(error) = file.append(text.as_bytes())
        {
            lost.report(&text, &error);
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
        let mut file = OpenOptions::new()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(&self.path)?;
        let size_bytes = file.metadata()?.len();
        file.write_all(lines)?;
        file.sync_data()?;

        // A new file is durable only once its directory is synced.
        if size_bytes == 0 {
            let directory = self
                .path
                .parent()
                .filter(|parent| !parent.as_os_str().is_empty());
            File::open(directory.unwrap_or(Path::new(".")))?.sync_all()?;
        }

        if size_bytes + lines.len() as u64 >= self.max_bytes {
            for number in (0..OLD_FILES)
                .rev()
                .filter(|number| self.numbered(*number).exists())
            {
                fs::rename(self.numbered(number), self.numbered(number + 1))?;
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
