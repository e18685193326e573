//! Creates backups. They read at one timestamp, so writes continue in the meantime.
//!
//! 1. Continue an interrupted backup if possible. Otherwise, choose a timestamp and begin a new manifest.
//! 2. Copy the rows (see `copy`).
//! 3. Store the manifest, or discard the backup (see `attempt`). If several commands work on one backup, the first to
//!    do so decides.
//!
//! Terms:
//!
//! - A *protection* (protected timestamp) keeps the cluster from discarding the history that a backup reads.
//! - The *series* is a random number that all backups of a location share. It identifies their protections.
//! - The *manifest* describes a backup and lists its files. An incomplete backup has a *partial manifest*, which also says
//!   where to resume.
//! - A *mark* is a number that a backup stores both in the cluster and in its manifest.
//!
//! Marks detect a cluster that was put back to an earlier state, for example from disk snapshots. Such a cluster has lost
//! writes that later backups contain, so adding to these backups would mix two different histories. It has also lost the
//! marks of these backups, so the manifest's mark is missing in the cluster, and the backup is refused.

mod attempt;

use crate::DEFAULT_PARALLELISM;
use crate::catalogue::{self, BackupEntry, BackupState};
use crate::location::BackupLocation;
use crate::progress::ReportProgress;
use crate::source::BackupSource;
use attempt::BackupWriter;
use kvorum_backup_format::manifest::{BackupKind, Manifest, ResumePoint};
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, ErrorKind, KeyRange, Result, Timestamp};

/// The settings of a backup.
#[derive(Clone, Copy, Debug)]
pub struct BackupOptions {
    /// Whether the backup is full or incremental.
    pub kind: BackupKind,
    /// The timestamp of a new backup. `None` means now. An interrupted backup that is continued instead keeps its own
    /// timestamp, which may be earlier.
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
    let entries = catalogue::list(location).await?;
    let created = create_protected(source, location, &entries, options, progress).await?;
    source.release(&created.manifest).await?;
    Ok(created)
}

/// Like [`create`], but the caller must release the protection of the complete backup. `entries` are the location's backups.
pub(crate) async fn create_protected(
    source: BackupSource<'_>,
    location: &BackupLocation,
    entries: &[BackupEntry],
    options: BackupOptions,
    progress: ReportProgress<'_>,
) -> Result<CreatedBackup> {
    check_location(entries, &source.cluster_id())?;
    let writer_for = |manifest| BackupWriter {
        source,
        location,
        manifest,
        options,
        progress,
    };

    if let Some(interrupted) = interrupted_backup(entries, options) {
        match writer_for(interrupted.clone()).run().await {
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

    let unfinished = new_manifest(source, entries, options).await?;
    let manifest = writer_for(unfinished).run().await?;
    Ok(CreatedBackup {
        manifest,
        was_resumed: false,
    })
}

/// Returns the partial manifest of the interrupted backup that a command with these options continues.
///
/// The only candidate is the newest backup of the requested kind at or before `options.at`. It is continued if it has a
/// partial manifest, unless it is incremental and a complete full backup lies between it and `options.at`.
///
/// The candidate may be older than an explicit `at`, so that its work isn't lost. A caller that must reach `at` repeats
/// the call, as the schedule does for incremental backups:
///
/// ```text
/// location                   full at 10, interrupted incremental at 20
/// incremental with at = 30   finishes the backup at 20
/// the same call again        creates the backup from 20 to 30
/// ```
fn interrupted_backup(entries: &[BackupEntry], options: BackupOptions) -> Option<&Manifest> {
    let requested_ts = options.at.unwrap_or(Timestamp::MAX);

    // Begin with the newest entry. They are sorted by timestamp, and then incremental before full.
    for entry in entries.iter().rev() {
        let is_after_requested = (entry.ts, entry.kind) > (requested_ts, options.kind);
        if is_after_requested {
            continue;
        }

        if entry.kind == options.kind {
            return match &entry.state {
                BackupState::Incomplete(partial) => partial.as_ref(),
                BackupState::Complete(_)
                | BackupState::Unreadable(_)
                | BackupState::Archived(_) => None,
            };
        }
        // A complete full backup makes earlier incremental ones unnecessary, but not the reverse.
        if entry.kind == BackupKind::Full && entry.manifest().is_ok() {
            return None;
        }
    }
    None
}

/// Chooses the timestamp of a new backup, and returns its partial manifest, which has no files yet.
async fn new_manifest(
    source: BackupSource<'_>,
    entries: &[BackupEntry],
    options: BackupOptions,
) -> Result<Manifest> {
    let series = series_of(entries).unwrap_or_else(kvorum_platform::random);

    // Protect the history before the timestamp is chosen, so that it can't be discarded in between. This covers
    // only timestamps from now on, so it can't help a backup with an explicit `at`, or an incremental one, which needs
    // the changes since its base. Every backup of a running cluster protects what it needs when its copy begins.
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

    let unfinished = unfinished_restore(source, ts).await?;
    if let Some(unfinished) = unfinished {
        unfinished.check_backup_is_allowed(options)?;
    }

    let base = match options.kind {
        BackupKind::Full => None,
        BackupKind::Incremental => Some(base_of_incremental(entries, ts)?),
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
        lacks_keys: unfinished.is_some(),
    })
}

/// What an unfinished restore or import writes.
#[derive(Clone, Copy)]
enum UnfinishedRestore {
    WholeCluster,
    Prefix,
}

impl UnfinishedRestore {
    fn check_backup_is_allowed(self, options: BackupOptions) -> Result<()> {
        match self {
            Self::WholeCluster => Err(Error::unavailable(
                "the cluster's data is incomplete, because a restore is unfinished. Nothing was written: finish or abandon \
                 it first",
            )),
            Self::Prefix if options.allow_unfinished => Ok(()),
            Self::Prefix => Err(Error::unavailable(
                "some keys are missing, because an import or the restore of a prefix is unfinished. Nothing was written: \
                 finish or abandon it first, or add --allow-unfinished",
            )),
        }
    }
}

/// Looks for the record of a restore or an import that is unfinished at `ts`.
async fn unfinished_restore(
    source: BackupSource<'_>,
    ts: Timestamp,
) -> Result<Option<UnfinishedRestore>> {
    let mut range = KeyRange::prefix(keyspace::RESTORE_PROGRESS);
    while !range.is_empty() {
        let records = source.read(&mut range, ts, 1).await?;
        let Some(first) = records.first() else {
            continue;
        };
        // The record of a whole cluster has no suffix, and so sorts first.
        if first.key == keyspace::RESTORE_PROGRESS {
            return Ok(Some(UnfinishedRestore::WholeCluster));
        }
        return Ok(Some(UnfinishedRestore::Prefix));
    }
    Ok(None)
}

/// Checks that all backups in a location are of this cluster, and match this command's encryption key.
///
/// A wrong, missing or superfluous key makes a backup unreadable with `Denied`, as does an unsupported version.
/// Backups that are unreadable with another error, such as damaged ones, are ignored, and so are archived ones.
pub(crate) fn check_location(entries: &[BackupEntry], cluster_id: &str) -> Result<()> {
    for entry in entries {
        if let BackupState::Unreadable(error) = &entry.state
            && error.kind == ErrorKind::Denied
        {
            return Err(error.clone());
        }
        if let Some(manifest) = any_manifest(entry)
            && manifest.cluster_id != cluster_id
        {
            return Err(Error::invalid(format!(
                "the location contains backups of cluster {}, but this is cluster {cluster_id}. Nothing was written: \
                 use another location",
                manifest.cluster_id
            )));
        }
    }
    Ok(())
}

/// Returns the series of the newest readable backup, or `None` if there is none.
fn series_of(entries: &[BackupEntry]) -> Option<u64> {
    let newest = entries.iter().rev().find_map(any_manifest)?;
    Some(newest.series)
}

/// Returns the manifest of a complete backup, or the partial manifest of an incomplete one if it has stored one.
fn any_manifest(entry: &BackupEntry) -> Option<&Manifest> {
    match &entry.state {
        BackupState::Complete(manifest) => Some(manifest),
        BackupState::Incomplete(partial) => partial.as_ref(),
        BackupState::Unreadable(_) | BackupState::Archived(_) => None,
    }
}

/// Returns the newest backup before `ts` whose chain back to a full backup is complete.
fn base_of_incremental(entries: &[BackupEntry], ts: Timestamp) -> Result<&Manifest> {
    for entry in entries.iter().rev() {
        if entry.ts < ts && catalogue::chain(entries, entry).is_ok() {
            return entry.manifest();
        }
    }
    Err(Error::invalid(
        "the location contains no complete backup to continue: create a full backup first",
    ))
}
