//! Checks that backups can be restored.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt};

use crate::DEFAULT_PARALLELISM;
use crate::catalogue::{self, BackupEntry};
use crate::location::{BackupLocation, is_archived};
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

/// The result of [`verify`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VerifyReport {
    /// All problems, oldest backup first.
    pub problems: Vec<BackupProblem>,
    /// The ids of the backups that could not be checked completely, because they need archived files.
    pub archived: Vec<String>,
}

/// Reads all files of the backups in `entries`. An archived file is a problem only if the newest backup needs it, because
/// a restore would then have to wait for the storage.
///
/// # Errors
///
/// As for [`list`](crate::list).
pub async fn verify(
    location: &BackupLocation,
    entries: &[BackupEntry],
    progress: ReportProgress<'_>,
) -> Result<VerifyReport> {
    let complete = entries.iter().filter_map(|entry| entry.manifest().ok());
    let mut count = file_counter(
        progress,
        "verifying",
        complete.flat_map(|manifest| &manifest.files).collect(),
        0,
    );
    let mut problems = Vec::<BackupProblem>::new();
    // For each backup that needs archived files, the error of one of them.
    let mut archived = BTreeMap::<String, Error>::new();
    for entry in entries {
        let mut errors = Vec::new();

        // A restore also needs the earlier backups in the chain. The entries are sorted by age, so the problems of
        // those backups are already known.
        match catalogue::chain(entries, entry) {
            Err(error) => errors.push(error),
            Ok(chain) => {
                errors.extend(
                    chain
                        .iter()
                        .find_map(|manifest| archived.get(&manifest.id()).cloned()),
                );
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
        if let Some(error) = errors.iter().find(|error| is_archived(error)) {
            archived.insert(entry.id.clone(), error.clone());
            errors.retain(|error| !is_archived(error));
        }
        problems.extend(errors.into_iter().map(|error| BackupProblem {
            backup: entry.id.clone(),
            error,
        }));
    }

    let newest = entries
        .last()
        .and_then(|entry| archived.remove_entry(&entry.id));
    problems.extend(newest.map(|(backup, error)| BackupProblem { backup, error }));
    Ok(VerifyReport {
        problems,
        archived: archived.into_keys().collect(),
    })
}
