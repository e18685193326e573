//! Creates backups. They read at one timestamp, so writes continue in the meantime.
//!
//! 1. Choose a timestamp, and begin a new manifest. For an incremental backup, check the backups that it needs (see
//!    `integrity`).
//! 2. Copy the rows (see `copy`).
//! 3. Store the manifest, or discard the backup (see `attempt`). If several commands work on one backup, the first to
//!    do so decides.
//!
//! An interrupted backup has the timestamp of its first attempt, and so lacks the later writes. A command finishes it, so
//! that its work isn't lost, and then adds these writes as an incremental backup:
//!
//! ```text
//! at 10   a command begins 10-full, and is interrupted
//! at 30   the next one finishes 10-full, and creates 30-incremental on top of it
//! ```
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

use tokio::sync::Mutex;

use crate::DEFAULT_PARALLELISM;
use crate::catalogue::{self, BackupEntry, BackupState};
use crate::injected_bugs::KEEPS_OLD_TIMESTAMP;
use crate::integrity::{BrokenChain, ChainResult, IntactChain, IntegrityCheck, chain_lower_bound};
use crate::location::BackupLocation;
use crate::progress::ReportProgress;
use crate::source::BackupSource;
use attempt::BackupWriter;
use kvorum_backup_format::manifest::{BackupKind, Manifest, ResumePoint};
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, ErrorKind, KeyRange, Result, Timestamp, bugs};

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

    /// Returns the latest timestamp of a backup that this one could continue.
    pub(crate) fn last_base_ts(self) -> Timestamp {
        self.at.map_or(Timestamp::MAX, Timestamp::prev)
    }
}

/// A finished backup.
#[derive(Clone, Debug)]
pub struct CreatedBackup {
    /// The backup with the requested timestamp.
    pub manifest: Manifest,
    /// Whether the work of an interrupted backup was used.
    pub was_resumed: bool,
    /// The interrupted backup, if it has an earlier timestamp. [`manifest`](Self::manifest) is then an incremental backup
    /// that continues it, even if a full one was requested.
    pub finished: Option<Manifest>,
}

impl CreatedBackup {
    /// Returns the backups that were completed, oldest first.
    pub fn manifests(&self) -> impl Iterator<Item = &Manifest> {
        self.finished.iter().chain([&self.manifest])
    }
}

/// Creates a backup that can be restored, and that contains all writes that were acknowledged before this call.
///
/// If the newest backup of this kind was interrupted, finishes it, and adds the later writes as an incremental backup.
/// This needs the data at its timestamp, which a protected timestamp keeps for a day after the interruption.
///
/// # Errors
///
/// - `Invalid` if the location belongs to another cluster, or if an incremental backup has no backup to continue.
/// - `Corrupt` if an incremental backup would need a file that is missing or damaged. `Invalid` if it is archived.
/// - `TooOld` if the cluster no longer has the required changes or versions, or was put back to an earlier state.
/// - `Denied` if this program doesn't support the version of the cluster, or of a backup in the location.
/// - `Conflict` if another command has discarded or pruned the backup, or if a file was damaged in the meantime.
/// - `Unavailable` if the cluster or the storage fails. The backup can then be continued. Also while a restore or an
///   import is unfinished.
pub async fn create(
    source: BackupSource<'_>,
    location: &BackupLocation,
    mut options: BackupOptions,
    progress: ReportProgress<'_>,
) -> Result<CreatedBackup> {
    if let BackupSource::Fixed { ts, .. } = source {
        options.at.get_or_insert(ts);
    }
    let entries = catalogue::list_recent(location, options.last_base_ts(), &[]).await?;
    let creation = Creation {
        source,
        location,
        entries: &entries,
        options,
        progress,
    };
    let created = creation.run().await?.map_err(refuse_broken_chain)?;
    for manifest in created.manifests() {
        source.release(manifest).await?;
    }
    Ok(created)
}

fn refuse_broken_chain(BrokenChain { problem, .. }: BrokenChain) -> Error {
    let message = format!(
        "an incremental backup could not be restored, because {problem}. No backup was created: create a full backup"
    );
    Error::new(problem.kind, message)
}

/// One call of [`create`].
pub(crate) struct Creation<'a> {
    pub source: BackupSource<'a>,
    pub location: &'a BackupLocation,
    /// The result of [`catalogue::list_recent`] for [`BackupOptions::last_base_ts`].
    pub entries: &'a [BackupEntry],
    pub options: BackupOptions,
    pub progress: ReportProgress<'a>,
}

impl<'a> Creation<'a> {
    /// Like [`create`], but the caller must release the protections of the complete backups.
    pub async fn run(&self) -> Result<ChainResult<CreatedBackup>> {
        check_location(self.entries, &self.source.cluster_id())?;
        let is_full = self.options.kind == BackupKind::Full;

        if let Some(finished) = self.finish_interrupted().await? {
            let ts = self.timestamp().await?;
            if finished.ts >= ts || bugs::on(KEEPS_OLD_TIMESTAMP) {
                return Ok(Ok(CreatedBackup {
                    manifest: finished,
                    was_resumed: true,
                    finished: None,
                }));
            }
            match self.write_new(ts, Some(&finished), finished.series).await {
                Ok(Ok(manifest)) => {
                    return Ok(Ok(CreatedBackup {
                        manifest,
                        was_resumed: true,
                        finished: Some(finished),
                    }));
                }
                Ok(Err(broken)) if !is_full => return Ok(Err(broken)),
                Err(error) if !is_full || !has_lost_data(&error) => return Err(error),
                // A new full backup needs neither the finished one nor the changes since then.
                Ok(Err(BrokenChain { problem: error, .. })) | Err(error) => {
                    tracing::warn!(%error, "can't add the later writes to the interrupted backup; creating a new one");
                    self.source.release(&finished).await?;
                }
            }
        }

        if is_full && self.options.at.is_none() {
            self.finish_last_incremental().await;
        }

        // Protect the history before the timestamp is chosen, so that it can't be discarded in between. This covers
        // only timestamps from now on, so it can't help a backup with an explicit `at`, or an incremental one, which needs
        // the changes since its base. Every backup of a running cluster protects what it needs when its copy begins.
        let series = series_of(self.entries).unwrap_or_else(kvorum_platform::random);
        if is_full
            && self.options.at.is_none()
            && let Some(mut protection) = self.source.protection(series, BackupKind::Full)
        {
            protection.begin().await?;
        }
        let ts = self.timestamp().await?;
        let base = match self.options.kind {
            BackupKind::Full => None,
            BackupKind::Incremental => Some(base_of_incremental(self.entries, ts)?),
        };
        let written = self.write_new(ts, base, series).await?;
        Ok(written.map(|manifest| CreatedBackup {
            manifest,
            was_resumed: false,
            finished: None,
        }))
    }

    async fn timestamp(&self) -> Result<Timestamp> {
        match self.options.at {
            Some(ts) => Ok(ts),
            None => self.source.timestamp().await,
        }
    }

    /// Finishes the interrupted backup at its own timestamp. Returns `None` if there is none, or if its data is lost.
    async fn finish_interrupted(&self) -> Result<Option<Manifest>> {
        let Some(partial) = interrupted_backup(self.entries, self.options) else {
            return Ok(None);
        };
        let mut writer = self.writer(partial.clone(), None);
        let finished = match self.check_interrupted(&mut writer).await? {
            None => writer.run().await,
            // The new backup has the same id, and starts again.
            Some(_) if self.options.at == Some(partial.ts) => return Ok(None),
            Some(problem) => writer.discard(writer.lost_files(&problem)).await,
        };
        match finished {
            Err(error) if has_lost_data(&error) => {
                tracing::warn!(%error, "can't continue the interrupted backup");
                Ok(None)
            }
            finished => finished.map(Some),
        }
    }

    /// Finishes an interrupted incremental backup, which no command would continue after a new full one. It may be the
    /// second half of an earlier attempt of this command. The full backup doesn't need it, so a failure is only logged.
    async fn finish_last_incremental(&self) {
        let options = BackupOptions {
            kind: BackupKind::Incremental,
            ..self.options
        };
        let finish = async {
            match (Self { options, ..*self }).finish_interrupted().await? {
                Some(finished) => self.source.release(&finished).await,
                None => Ok(()),
            }
        };
        if let Err(error) = finish.await {
            tracing::warn!(%error, "can't finish the interrupted incremental backup");
        }
    }

    /// Checks the files that an interrupted backup has written or needs. Returns the problem of one of them.
    async fn check_interrupted(&self, writer: &mut BackupWriter<'_>) -> Result<Option<Error>> {
        if let Some(previous) = &writer.manifest.previous {
            let listed = self.entries.iter().find(|entry| entry.id == *previous);
            let since = listed.and_then(any_manifest).map(chain_lower_bound);
            match self
                .integrity()
                .chain(previous, since.unwrap_or_default())
                .await?
            {
                Ok(chain) => writer.base = Some(chain),
                Err(broken) => return Ok(Some(broken.problem)),
            }
        }
        match self.integrity().interrupted(&writer.manifest).await? {
            Ok(versions) => writer.versions = Mutex::new(versions),
            Err(problem) => return Ok(Some(problem)),
        }
        Ok(None)
    }

    /// Writes a new backup at `ts`. It is incremental if it has a `base`.
    async fn write_new(
        &self,
        ts: Timestamp,
        base: Option<&Manifest>,
        series: u64,
    ) -> Result<ChainResult<Manifest>> {
        let unfinished = unfinished_restore(self.source, ts).await?;
        if let Some(unfinished) = unfinished {
            unfinished.check_backup_is_allowed(self.options)?;
        }
        let resume = match base {
            None => ResumePoint::Snapshot(Vec::new()),
            Some(base) => ResumePoint::ChangesAfter(base.ts),
        };
        let manifest = Manifest {
            // Read after `ts` was chosen, so that no row has a newer format.
            cluster_version: self.source.cluster_version().await?,
            cluster_id: self.source.cluster_id(),
            ts,
            previous: base.map(Manifest::id),
            files: Vec::new(),
            resume: Some(resume),
            mark: base.and_then(|base| base.mark),
            series,
            lacks_keys: unfinished.is_some(),
            fingerprint: None,
        };

        let mut chain = None;
        if let Some(base) = base {
            // The check may have to read all files of the chain, so keep the changes meanwhile.
            if let Some(mut protection) = self.source.protection(series, BackupKind::Incremental) {
                protection.hold(base.ts).await?;
            }
            match self
                .integrity()
                .chain(&base.id(), chain_lower_bound(base))
                .await?
            {
                Ok(intact) => chain = Some(intact),
                Err(broken) => {
                    self.source.release(&manifest).await?;
                    return Ok(Err(broken));
                }
            }
        }
        self.writer(manifest, chain).run().await.map(Ok)
    }

    fn writer(&self, manifest: Manifest, base: Option<IntactChain>) -> BackupWriter<'a> {
        BackupWriter {
            source: self.source,
            location: self.location,
            manifest,
            options: self.options,
            progress: self.progress,
            base,
            versions: Mutex::default(),
        }
    }

    fn integrity(&self) -> IntegrityCheck<'a> {
        IntegrityCheck {
            location: self.location,
            progress: self.progress,
        }
    }
}

/// Whether a backup has failed because its history in the cluster, or its files, are gone.
pub(crate) fn has_lost_data(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::TooOld | ErrorKind::Conflict)
}

/// Returns the partial manifest of the interrupted backup that a command with these options finishes.
///
/// The only candidate is the newest backup of the requested kind at or before `options.at`. It is continued if it has a
/// partial manifest, except in these cases:
///
/// - It is incremental, and a complete full backup lies between it and `options.at`.
/// - It is full, and older than an explicit `at`. The incremental backup up to `at` may already exist in another chain.
fn interrupted_backup(entries: &[BackupEntry], options: BackupOptions) -> Option<&Manifest> {
    let requested_ts = options.at.unwrap_or(Timestamp::MAX);

    // Begin with the newest entry. They are sorted by timestamp, and then incremental before full.
    for entry in entries.iter().rev() {
        let is_after_requested = (entry.ts, entry.kind) > (requested_ts, options.kind);
        if is_after_requested {
            continue;
        }

        if entry.kind == options.kind {
            let is_too_old =
                entry.kind == BackupKind::Full && options.at.is_some_and(|at| entry.ts < at);
            return match &entry.state {
                BackupState::Incomplete(partial) if !is_too_old => partial.as_ref(),
                _ => None,
            };
        }
        // A complete full backup makes earlier incremental ones unnecessary, but not the reverse.
        if entry.kind == BackupKind::Full && entry.manifest().is_ok() {
            return None;
        }
    }
    None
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

/// Checks that these backups are of this cluster, and match this command's encryption key.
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

/// Returns the newest complete backup before `ts`. The incremental backup also covers the time of any later backups that
/// have lost their manifests.
fn base_of_incremental(entries: &[BackupEntry], ts: Timestamp) -> Result<&Manifest> {
    for entry in entries.iter().rev() {
        if entry.ts < ts && entry.manifest().is_ok() {
            return entry.manifest();
        }
    }
    Err(Error::invalid(
        "the location contains no complete backup to continue: create a full backup first",
    ))
}
