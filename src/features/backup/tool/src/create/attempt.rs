//! One attempt to finish a new or interrupted backup: it copies the remaining rows, and then stores the manifest or
//! discards the backup.

use super::BackupOptions;
use crate::copy::RowCopier;
use crate::location::{BackupLocation, ManifestFile};
use crate::progress::ReportProgress;
use crate::source::BackupSource;
use kvorum_backup_format::manifest::{BackupKind, MANIFEST, Manifest};
use kvorum_types::{Error, ErrorKind, Result};

pub(super) struct BackupWriter<'a> {
    pub source: BackupSource<'a>,
    pub location: &'a BackupLocation,
    pub manifest: Manifest,
    pub options: BackupOptions,
    pub progress: ReportProgress<'a>,
}

impl BackupWriter<'_> {
    /// Copies the remaining rows, and completes or discards the backup. After a temporary error, it stays unfinished.
    pub async fn run(mut self) -> Result<Manifest> {
        match self.copy_all().await {
            Ok(()) => self.complete().await,
            Err(error) if error.kind == ErrorKind::TooOld => {
                self.discard(self.explain_too_old(&error)).await
            }
            Err(error) if error.kind == ErrorKind::Conflict => self.discard(error).await,
            Err(error) => Err(error),
        }
    }

    /// Copies the remaining rows, and checks that the result can be restored.
    async fn copy_all(&mut self) -> Result<()> {
        // Fails if the cluster has lost the mark of the previous backup, or of the interrupted attempt.
        self.manifest.mark = self.source.mark(self.manifest.mark).await?;

        let copier = RowCopier {
            source: self.source,
            location: self.location,
            max_file_bytes: self.options.file_bytes,
            parallelism: self.options.parallelism,
            progress: self.progress,
        };
        copier.run(&mut self.manifest).await?;

        // Unlike the first mark, this one follows all writes that the backup contains.
        self.manifest.mark = self.source.mark(self.manifest.mark).await?;
        self.check_files_exist().await
    }

    /// Completes the backup, unless another command has discarded it.
    async fn complete(&self) -> Result<Manifest> {
        self.conclude(Some(&self.manifest))
            .await?
            .ok_or_else(|| self.discarded())
    }

    /// Discards a backup that this command can never finish, and fails with `reason`. Succeeds if another command has
    /// completed the backup.
    async fn discard(&self, reason: Error) -> Result<Manifest> {
        self.conclude(None).await?.ok_or(reason)
    }

    /// Proposes a manifest, or with `None`, to discard the backup. Returns what the first command to do so has decided.
    async fn conclude(&self, proposed: Option<&Manifest>) -> Result<Option<Manifest>> {
        let id = self.manifest.id();
        let Some(manifest) = self.location.conclude(&id, proposed).await? else {
            self.source.release(&self.manifest).await?;
            return Ok(None);
        };

        // The cluster shows the age of its last backup. One that lacks keys doesn't count.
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

    /// Checks that nothing was pruned while this backup was stalled or interrupted.
    async fn check_files_exist(&self) -> Result<()> {
        let names = self.location.file_names(&self.manifest.id()).await?;
        for file in &self.manifest.files {
            if !names.contains(&file.name()) {
                return Err(self.discarded());
            }
        }

        // An incremental backup also needs the backup that it continues.
        let Some(previous) = &self.manifest.previous else {
            return Ok(());
        };
        match self.location.read_manifest(previous, MANIFEST).await? {
            Ok(ManifestFile::Present(_)) => Ok(()),
            _ => Err(self.discarded()),
        }
    }
}
