//! Creates backups. They read at one timestamp, so writes continue in the meantime.
//!
//! 1. Continue an interrupted backup if possible. Otherwise, choose a timestamp and begin a new manifest.
//! 2. Copy the rows (see `copy`).
//! 3. Store the manifest, or discard the backup. If several commands work on one backup, the first to do so decides.
//!
//! Terms:
//!
//! - A *protection* (protected timestamp) keeps the cluster from discarding the history that a backup reads.
//! - The *series* is a random number that all backups of a location share. It identifies their protections.
//! - A *mark* is a number that a backup stores both in the cluster and in its manifest.
//!
//! A cluster that was put back to an earlier state lacks the later marks. So it can't continue a backup that contains
//! writes which it has lost.

use crate::DEFAULT_PARALLELISM;
use crate::catalogue::{self, BackupEntry, BackupState};
use crate::copy::RowCopier;
use crate::location::{BackupLocation, ManifestFile};
use crate::progress::ReportProgress;
use crate::source::BackupSource;
use kvorum_backup_format::manifest::{BackupKind, MANIFEST, Manifest, ResumePoint};
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, ErrorKind, KeyRange, Result, Timestamp};

/// The settings of a backup.
#[derive(Clone, Copy, Debug)]
pub struct BackupOptions {
    /// Whether the backup is full or incremental.
    pub kind: BackupKind,
    /// The timestamp of the backup. `None` means now.
    pub at: Option<Timestamp>,
    /// A data file ends when its rows reach this size. Small backups have smaller files.
    pub file_bytes: usize,
    /// The number of key ranges that are copied at the same time. Each needs memory for one file.
    pub parallelism: usize,
    /// Whether to create the backup although an import, or the restore of a prefix, is unfinished.
    pub allow_unfinished: bool,
}

impl BackupOptions {
    /// The default for [`file_bytes`](Self::file_bytes), in MiB.
    pub const DEFAULT_FILE_MIB: u16 = 16;

    /// Returns the default settings for a backup of the current state.
    pub fn new(kind: BackupKind) -> Self {
        let file_bytes = usize::from(Self::DEFAULT_FILE_MIB) << 20;
        Self {
            kind,
            at: None,
            file_bytes,
            parallelism: DEFAULT_PARALLELISM,
            allow_unfinished: false,
        }
    }
}

/// A finished backup.
#[derive(Clone, Debug)]
pub struct CreatedBackup {
    /// The description of the backup.
    pub manifest: Manifest,
    /// Whether an interrupted backup was continued. The backup then has the timestamp of its first attempt.
    pub was_resumed: bool,
}

/// Creates a backup. If the newest backup of this kind was interrupted, continues it instead, as long as
/// the cluster still has the data at its timestamp. A protected timestamp keeps this data for a day after the interruption.
///
/// # Errors
///
/// - `Invalid` if the location belongs to another cluster, or if an incremental backup has no backup to continue.
/// - `TooOld` if the cluster no longer has the required changes or versions, or was put back to an earlier state.
/// - `Denied` if this program doesn't support the version of the cluster, or of a backup in the location.
/// - `Conflict` if another command has discarded or pruned the backup.
/// - `Unavailable` if the cluster or the storage fails. The backup can then be continued. Also while a restore or an
///   import is unfinished.
pub async fn create(
    source: BackupSource<'_>,
    location: &BackupLocation,
    options: BackupOptions,
    progress: ReportProgress<'_>,
) -> Result<CreatedBackup> {
    let created = create_protected(source, location, options, progress).await?;
    source.release(&created.manifest).await?;
    Ok(created)
}

/// Like [`create`], but the caller must release the protection of the complete backup.
pub(crate) async fn create_protected(
    source: BackupSource<'_>,
    location: &BackupLocation,
    options: BackupOptions,
    progress: ReportProgress<'_>,
) -> Result<CreatedBackup> {
    let entries = catalogue::list(location).await?;
    check_location(&entries, &source.cluster_id())?;
    let copy = async |manifest| {
        BackupWriter {
            source,
            location,
            manifest,
            options,
            progress,
        }
        .run()
        .await
    };

    if let Some(interrupted) = interrupted_backup(&entries, options) {
        match copy(interrupted.clone()).await {
            Ok(manifest) => {
                return Ok(CreatedBackup {
                    manifest,
                    was_resumed: true,
                });
            }
            // Its data or its files are gone, so begin a new backup.
            Err(error) if matches!(error.kind, ErrorKind::TooOld | ErrorKind::Conflict) => {}
            Err(error) => return Err(error),
        }
    }

    let manifest = new_manifest(source, &entries, options).await?;
    Ok(CreatedBackup {
        manifest: copy(manifest).await?,
        was_resumed: false,
    })
}

/// Returns the progress of the interrupted backup that a command with these options continues.
fn interrupted_backup(entries: &[BackupEntry], options: BackupOptions) -> Option<&Manifest> {
    // The entries are sorted by timestamp and kind. Ignore those that sort after the requested backup.
    let last = (options.at.unwrap_or(Timestamp::MAX), options.kind);
    let mut earlier = entries
        .iter()
        .filter(|entry| (entry.ts, entry.kind) <= last);

    // A full backup makes earlier incremental ones unnecessary, but not the reverse.
    let newest = earlier.rfind(|entry| {
        let is_complete_full = entry.kind == BackupKind::Full && entry.manifest().is_ok();
        entry.kind == options.kind || is_complete_full
    })?;
    match &newest.state {
        BackupState::Incomplete(progress) => progress.as_ref(),
        BackupState::Complete(_) | BackupState::Unreadable(_) => None,
    }
}

/// Chooses the timestamp of a new backup, and returns its first progress.
async fn new_manifest(
    source: BackupSource<'_>,
    entries: &[BackupEntry],
    options: BackupOptions,
) -> Result<Manifest> {
    let series = series_of(entries).unwrap_or_else(rand::random);

    // Protect the history before the timestamp is chosen, so that it can't be discarded in between.
    if options.kind == BackupKind::Full
        && options.at.is_none()
        && let Some(mut protection) = source.protection(series, options.kind)
    {
        protection.begin().await?;
    }
    let ts = match options.at {
        Some(ts) => ts,
        None => source.timestamp().await?,
    };
    let has_all_keys = check_no_restore(source, ts, options.allow_unfinished).await?;

    let base = match options.kind {
        BackupKind::Full => None,
        BackupKind::Incremental => Some(base_of_incremental(entries, ts)?.manifest()?),
    };
    let resume = match base {
        None => ResumePoint::Snapshot(Vec::new()),
        Some(base) => ResumePoint::ChangesAfter(base.ts),
    };

    Ok(Manifest {
        // Read after `ts` was chosen, so that no row has a newer format.
        cluster_version: source.cluster_version().await?,
        cluster_id: source.cluster_id(),
        ts,
        previous: base.map(Manifest::id),
        files: Vec::new(),
        resume: Some(resume),
        mark: base.and_then(|base| base.mark),
        series,
        lacks_keys: !has_all_keys,
    })
}

/// Fails if a restore or an import is unfinished at `ts`. Backups omit its record, so their data would seem complete.
/// Returns `false` if the check passes only because of `allow_unfinished`.
async fn check_no_restore(
    source: BackupSource<'_>,
    ts: Timestamp,
    allow_unfinished: bool,
) -> Result<bool> {
    let mut range = KeyRange::prefix(keyspace::RESTORE_PROGRESS);
    let mut first = None;
    while first.is_none() && !range.is_empty() {
        first = source.read(&mut range, ts, 1).await?.into_iter().next();
    }
    match first {
        Some(record) if record.key == keyspace::RESTORE_PROGRESS => Err(Error::unavailable(
            "the cluster's data is incomplete, because a restore is unfinished. Nothing was written: finish or abandon \
             it first",
        )),
        Some(_) if !allow_unfinished => Err(Error::unavailable(
            "some keys are missing, because an import or the restore of a prefix is unfinished. Nothing was written: \
             finish or abandon it first, or add --allow-unfinished",
        )),
        unfinished => Ok(unfinished.is_none()),
    }
}

/// Checks that all backups in a location are of this cluster, and have the same key.
pub(crate) fn check_location(entries: &[BackupEntry], cluster_id: &str) -> Result<()> {
    for entry in entries {
        match &entry.state {
            BackupState::Complete(manifest) | BackupState::Incomplete(Some(manifest))
                if manifest.cluster_id != cluster_id =>
            {
                return Err(Error::invalid(format!(
                    "the location contains backups of cluster {}, but this is cluster {cluster_id}. Nothing was \
                     written: use another location",
                    manifest.cluster_id
                )));
            }
            BackupState::Unreadable(error) if error.kind == ErrorKind::Denied => {
                return Err(error.clone());
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns the series of the newest readable backup, or `None` if there is none.
fn series_of(entries: &[BackupEntry]) -> Option<u64> {
    entries.iter().rev().find_map(|entry| match &entry.state {
        BackupState::Complete(manifest) | BackupState::Incomplete(Some(manifest)) => {
            Some(manifest.series)
        }
        _ => None,
    })
}

/// Returns the newest backup before `ts` whose chain back to a full backup is complete.
fn base_of_incremental(entries: &[BackupEntry], ts: Timestamp) -> Result<&BackupEntry> {
    let base = entries
        .iter()
        .rev()
        .find(|entry| entry.ts < ts && catalogue::chain(entries, entry).is_ok());
    base.ok_or_else(|| {
        Error::invalid(
            "the location contains no complete backup to continue: create a full backup first",
        )
    })
}

/// One attempt to finish a new or interrupted backup.
struct BackupWriter<'a> {
    source: BackupSource<'a>,
    location: &'a BackupLocation,
    manifest: Manifest,
    options: BackupOptions,
    progress: ReportProgress<'a>,
}

impl BackupWriter<'_> {
    /// Copies the remaining rows, and completes or discards the backup. After a temporary error, it stays unfinished.
    async fn run(mut self) -> Result<Manifest> {
        let id = self.manifest.id();

        // `Some` if the backup must be discarded.
        let failure = match self.copy_all().await {
            Ok(()) => None,
            // This command can never finish the backup, but another one may have finished it.
            Err(error) if error.kind == ErrorKind::TooOld => Some(self.explain_too_old(&error)),
            Err(error) if error.kind == ErrorKind::Conflict => Some(error),
            Err(error) => return Err(error),
        };

        // Proposing `None` discards the backup. The result is what this or an earlier command has decided.
        let proposed = match failure {
            None => Some(&self.manifest),
            Some(_) => None,
        };
        let decided = self.location.conclude(&id, proposed).await?;
        let Some(manifest) = decided else {
            self.source.release(&self.manifest).await?;
            return Err(failure.unwrap_or_else(|| self.discarded()));
        };

        // The cluster shows the age of its last backup. One that lacks keys doesn't count.
        if !manifest.lacks_keys {
            self.source.record(&manifest).await?;
        }
        Ok(manifest)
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
        let mut exist = self
            .manifest
            .files
            .iter()
            .all(|file| names.contains(&file.name()));
        if let Some(previous) = &self.manifest.previous {
            exist &= matches!(
                self.location.read_manifest(previous, MANIFEST).await?,
                Ok(ManifestFile::Present(_))
            );
        }
        if exist { Ok(()) } else { Err(self.discarded()) }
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
}
