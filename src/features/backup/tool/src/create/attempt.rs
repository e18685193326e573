//! One attempt to finish a new or interrupted backup: it copies the remaining rows, and then stores the manifest or
//! discards the backup.
//!
//! A *mark* is a random number that an attempt stores both in the cluster and in the manifest. A cluster that is put back
//! to an earlier state loses its latest writes, and the marks that were stored after them. So if the cluster still has a
//! backup's mark, it also has the writes before that mark, and it is safe to add further data to the backup.
//!
//! | The copy ends with | Cause | The backup |
//! | --- | --- | --- |
//! | success | | is completed |
//! | `TooOld` | the cluster has deleted the history that the backup needs, or has lost its mark | is discarded |
//! | `Conflict` | a file of the backup, or of one that it needs, is gone or damaged | is discarded |
//! | another error | for example, the cluster is unavailable | stays unfinished, for a later attempt |
//!
//! Several commands may work on the same backup at once. The first one that creates the manifest file decides for all of
//! them: the file contains either the manifest, or a note that the backup is discarded.

use tokio::sync::Mutex;

use super::BackupOptions;
use crate::copy::RowCopier;
use crate::integrity::{IntactChain, IntegrityCheck, chain_lower_bound};
use crate::location::{BackupLocation, FileVersions};
use crate::progress::ReportProgress;
use crate::source::BackupSource;
use kvorum_backup_format::manifest::{BackupKind, Manifest};
use kvorum_types::{Error, ErrorKind, Result};

pub(super) struct BackupWriter<'a> {
    pub source: BackupSource<'a>,
    pub location: &'a BackupLocation,
    pub manifest: Manifest,
    pub options: BackupOptions,
    pub progress: ReportProgress<'a>,
    /// The chain that an incremental backup continues.
    pub base: Option<IntactChain>,
    /// The versions with which the manifest's files are known to be intact.
    pub versions: Mutex<FileVersions>,
}

/// How a command wants to end a backup. Another command may already have decided otherwise.
#[derive(Clone, Copy)]
enum Proposal {
    Complete,
    Discard,
}

impl BackupWriter<'_> {
    /// Copies the remaining rows, and completes or discards the backup. After a temporary error, it stays unfinished.
    pub async fn run(mut self) -> Result<Manifest> {
        match self.copy_all().await {
            Ok(()) => self.complete().await,
            Err(error) if error.kind == ErrorKind::TooOld => {
                self.discard(self.explain_too_old(&error)).await
            }
            // The next backup of fixed rows has the same id, so a note that it is discarded would block the location.
            Err(error)
                if error.kind == ErrorKind::Conflict
                    && matches!(self.source, BackupSource::Cluster(_)) =>
            {
                self.discard(error).await
            }
            Err(error) => Err(error),
        }
    }

    /// Copies the remaining rows, and checks that the result can be restored.
    async fn copy_all(&mut self) -> Result<()> {
        // The manifest has the mark of the previous backup or of the interrupted attempt, if there is one. `mark` fails
        // with `TooOld` if the cluster has lost it. Otherwise, it stores a new mark, and returns that.
        self.manifest.mark = self.source.mark(self.manifest.mark).await?;

        let copier = RowCopier {
            source: self.source,
            location: self.location,
            max_file_bytes: self.options.file_bytes,
            parallelism: self.options.parallelism,
            progress: self.progress,
            versions: &self.versions,
        };
        copier.run(&mut self.manifest).await?;

        // Check that the cluster was not put back during the copy. Unlike the first mark, the new one is stored after all
        // writes that the backup contains. So the next backup notices if the cluster has lost any of them.
        self.manifest.mark = self.source.mark(self.manifest.mark).await?;

        // While this command was running or stalled, another one may have pruned or discarded backups.
        let versions = std::mem::take(self.versions.get_mut());
        let checked = self
            .integrity()
            .copied(&self.manifest, self.base.as_ref(), &versions)
            .await?;
        self.manifest.fingerprint = checked.map_err(|problem| self.lost_files(&problem))?;
        Ok(())
    }

    fn integrity(&self) -> IntegrityCheck<'_> {
        IntegrityCheck {
            location: self.location,
            progress: self.progress,
        }
    }

    /// Completes the backup, unless another command has discarded it.
    async fn complete(&self) -> Result<Manifest> {
        self.conclude(Proposal::Complete)
            .await?
            .ok_or_else(|| self.discarded())
    }

    /// Discards a backup that this command can never finish, and fails with `reason`. Succeeds if another command has
    /// completed the backup.
    pub async fn discard(&self, reason: Error) -> Result<Manifest> {
        self.conclude(Proposal::Discard).await?.ok_or(reason)
    }

    /// Ends the backup as proposed, unless another command has ended it first. In both cases, returns the stored manifest
    /// if the backup is complete, and `None` if it is discarded.
    async fn conclude(&self, proposal: Proposal) -> Result<Option<Manifest>> {
        let proposed = match proposal {
            Proposal::Complete => Some(&self.manifest),
            Proposal::Discard => None,
        };
        let id = self.manifest.id();
        let Some(manifest) = self.location.conclude(&id, proposed).await? else {
            // The cluster has kept its history for this backup with a protected timestamp, which is no longer needed.
            // For a complete backup, the caller releases it.
            self.source.release(&self.manifest).await?;
            return Ok(None);
        };

        // Another command has completed the backup with its own files, possibly long ago.
        if proposed != Some(&manifest) {
            let since = chain_lower_bound(&manifest);
            if let Err(broken) = self.integrity().chain(&id, since).await? {
                return Err(Error::corrupt(format!(
                    "backup {id} already exists, but can't be restored: {}. Create a full backup in another location",
                    broken.problem
                )));
            }
        }

        // Report the backup to the cluster, which shows the age of its last backup. A backup doesn't count if it was taken
        // while an import or the restore of a prefix was unfinished, because it lacks some of their keys.
        if !manifest.lacks_keys {
            self.source.record(&manifest).await?;
        }
        Ok(Some(manifest))
    }

    fn explain_too_old(&self, error: &Error) -> Error {
        let advice = match self.manifest.kind() {
            BackupKind::Full => {
                "give the nodes more disk space or a higher --protected-mib, and repeat the command"
            }
            BackupKind::Incremental => {
                "create a full backup, and use `kvorum backup schedule`, for which the cluster keeps the changes"
            }
        };
        Error::new(
            ErrorKind::TooOld,
            format!("the cluster no longer has the data for this backup ({error}): {advice}"),
        )
    }

    fn discarded(&self) -> Error {
        let message = format!(
            "backup {} was discarded, because files that it needs were deleted: create a new backup",
            self.manifest.id()
        );
        Error::new(ErrorKind::Conflict, message)
    }

    pub fn lost_files(&self, problem: &Error) -> Error {
        let message = format!(
            "backup {} can't be completed, because {problem}: create a new backup",
            self.manifest.id()
        );
        Error::new(ErrorKind::Conflict, message)
    }
}
