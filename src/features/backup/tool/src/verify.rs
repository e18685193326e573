//! Checks that backups can be restored.

use futures::{StreamExt, TryStreamExt};

use crate::DEFAULT_PARALLELISM;
use crate::catalogue::{self, BackupEntry};
use crate::location::BackupLocation;
use crate::progress::{ReportProgress, file_counter};
use kvorum_types::{Error, Result};

/// A reason why a backup can't be restored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupProblem {
    /// The id of the backup.
    pub backup: String,
    /// The problem. The message names the file or the backup that is damaged, missing or incomplete.
    pub error: Error,
}

/// Reads all files of the backups in `entries`, and returns all problems.
///
/// # Errors
///
/// As for [`list`](crate::list).
pub async fn verify(
    location: &BackupLocation,
    entries: &[BackupEntry],
    progress: ReportProgress<'_>,
) -> Result<Vec<BackupProblem>> {
    let complete = entries.iter().filter_map(|entry| entry.manifest().ok());
    let mut count = file_counter(
        progress,
        "verifying",
        complete.flat_map(|manifest| &manifest.files).collect(),
        0,
    );
    let mut problems = Vec::<BackupProblem>::new();
    for entry in entries {
        let mut errors = Vec::new();

        // A restore also needs the earlier backups in the chain. The entries are sorted by age, so the problems of
        // those backups are already known.
        match catalogue::chain(entries, entry) {
            Err(error) => errors.push(error),
            Ok(chain) => {
                let mut ids = chain.iter().map(|manifest| manifest.id());
                let damaged = ids.find(|id| problems.iter().any(|problem| problem.backup == *id));
                if let Some(id) = damaged {
                    errors.push(Error::corrupt(format!(
                        "it depends on {id}, which is damaged"
                    )));
                }
            }
        }

        // Read the backup's own files. Without a manifest, there are none to read, and `chain` has reported that.
        let files = entry.manifest().map_or(&[][..], |manifest| &manifest.files);
        let reads = futures::stream::iter(files).map(|file| location.read_rows(&entry.id, file));
        let mut reads = reads.buffered(DEFAULT_PARALLELISM);
        for file in files {
            // A failure of the storage ends the verification. A missing or damaged file is only a problem to report.
            let content = reads.try_next().await?;
            if let Some(Err(damage)) = content {
                errors.push(damage);
            }
            count(file);
        }
        problems.extend(errors.into_iter().map(|error| BackupProblem {
            backup: entry.id.clone(),
            error,
        }));
    }
    Ok(problems)
}
