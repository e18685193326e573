//! Creates backups. They read at one timestamp, so writes continue in the meantime.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;

use crate::catalogue::{self, BackupEntry, BackupState};
use crate::location::{BackupLocation, ManifestFile};
use crate::progress::ReportProgress;
use crate::source::BackupSource;
use kvorum_backup_format::manifest::{BackupKind, MANIFEST, Manifest, ResumePoint, Section};
use kvorum_client::{ChangeEvent, Since, SubscribeOptions};
use kvorum_protocol::v1::BackupRow;
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, ErrorKind, KeyRange, Result, Timestamp};

/// The backup fails if no change and no progress arrives for this time.
const CHANGES_TIMEOUT: Duration = Duration::from_secs(120);

/// The settings of a backup.
#[derive(Clone, Copy, Debug)]
pub struct BackupOptions {
    /// Whether the backup is full or incremental.
    pub kind: BackupKind,
    /// The timestamp of the backup. `None` means now.
    pub at: Option<Timestamp>,
    /// A data file ends when its rows reach this size.
    pub file_bytes: usize,
    /// Whether to create the backup although an import, or the restore of a prefix, is unfinished.
    pub allow_unfinished: bool,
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
/// the cluster still has the data at its timestamp.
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
    check_location(&entries, &source.cluster_id())?;
    let copy = async |manifest| {
        BackupWriter { source, location, manifest, file_bytes: options.file_bytes, progress }.run().await
    };
    // A full backup makes earlier incremental ones unnecessary, but not the reverse.
    let newest = entries.iter().rfind(|entry| {
        entry.kind == options.kind || (entry.kind == BackupKind::Full && entry.manifest().is_ok())
    });
    if let Some(BackupEntry { state: BackupState::Incomplete(Some(manifest)), .. }) = newest {
        match copy(manifest.clone()).await {
            Err(error) if matches!(error.kind, ErrorKind::TooOld | ErrorKind::Conflict) => {}
            copied => return copied.map(|manifest| CreatedBackup { manifest, was_resumed: true }),
        }
    }
    let ts = match options.at {
        Some(ts) => ts,
        None => source.timestamp().await?,
    };
    let has_all_keys = check_no_restore(source, ts, options.allow_unfinished).await?;
    let (previous, mark, resume) = match options.kind {
        BackupKind::Full => (None, None, ResumePoint::SnapshotFrom(Vec::new())),
        BackupKind::Incremental => {
            let base = base_of_incremental(&entries, ts)?;
            (Some(base.id.clone()), base.manifest()?.mark, ResumePoint::ChangesAfter(base.ts))
        }
    };
    let manifest = Manifest {
        // Read after `ts` was chosen, so that no row has a newer format.
        cluster_version: source.cluster_version().await?,
        cluster_id: source.cluster_id(),
        ts,
        previous,
        files: Vec::new(),
        resume: Some(resume),
        mark,
        lacks_keys: !has_all_keys,
    };
    copy(manifest).await.map(|manifest| CreatedBackup { manifest, was_resumed: false })
}

/// Fails if a restore or an import is unfinished at `ts`. Backups omit its record, so their data would seem complete.
/// Returns `false` if the check passes only because of `allow_unfinished`.
async fn check_no_restore(source: BackupSource<'_>, ts: Timestamp, allow_unfinished: bool) -> Result<bool> {
    let (mut range, mut first) = (KeyRange::prefix(keyspace::RESTORE_PROGRESS), None);
    while first.is_none() && !range.is_empty() {
        let page = source.read(&range, ts).await?;
        first = page.rows.into_iter().next();
        range.start = page.next.or(range.end.clone()).unwrap_or_default();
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
fn check_location(entries: &[BackupEntry], cluster_id: &str) -> Result<()> {
    entries.iter().try_for_each(|entry| match &entry.state {
        BackupState::Complete(manifest) | BackupState::Incomplete(Some(manifest)) if manifest.cluster_id != cluster_id => {
            Err(Error::invalid(format!(
                "the location contains backups of cluster {}, but this is cluster {cluster_id}. Nothing was written: \
                 use another location",
                manifest.cluster_id
            )))
        }
        BackupState::Unreadable(error) if error.kind == ErrorKind::Denied => Err(error.clone()),
        _ => Ok(()),
    })
}

fn base_of_incremental(entries: &[BackupEntry], ts: Timestamp) -> Result<&BackupEntry> {
    let base = entries.iter().rev().find(|entry| entry.ts < ts && catalogue::chain(entries, entry).is_ok());
    base.ok_or_else(|| {
        Error::invalid("the location contains no complete backup to continue: create a full backup first")
    })
}

struct BackupWriter<'a> {
    source: BackupSource<'a>,
    location: &'a BackupLocation,
    manifest: Manifest,
    file_bytes: usize,
    progress: ReportProgress<'a>,
}

impl BackupWriter<'_> {
    async fn run(mut self) -> Result<Manifest> {
        let id = self.manifest.id();
        let failure = match self.copy_all().await {
            Ok(()) => None,
            // This command can never finish the backup, but another one may have finished it.
            Err(error) if error.kind == ErrorKind::TooOld => Some(self.explain_too_old(&error)),
            Err(error) if error.kind == ErrorKind::Conflict => Some(error),
            Err(error) => return Err(error),
        };
        let decided = self.location.conclude(&id, failure.is_none().then_some(&self.manifest)).await?;
        let manifest = decided.ok_or_else(|| failure.unwrap_or_else(|| self.discarded()))?;
        if !manifest.lacks_keys {
            self.source.record(&manifest).await?;
        }
        Ok(manifest)
    }

    fn explain_too_old(&self, error: &Error) -> Error {
        let advice = match self.manifest.kind() {
            BackupKind::Full => "raise --changelog-retention and --changelog-mib on the nodes",
            BackupKind::Incremental => "create a full backup, and then create incremental ones more often",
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
        let mut exist = self.manifest.files.iter().all(|file| names.contains(&file.name()));
        if let Some(previous) = &self.manifest.previous {
            exist &= matches!(
                self.location.read_manifest(previous, MANIFEST).await?,
                Ok(ManifestFile::Present(_))
            );
        }
        if exist { Ok(()) } else { Err(self.discarded()) }
    }

    async fn copy_all(&mut self) -> Result<()> {
        self.manifest.mark = self.source.mark(self.manifest.mark).await?;
        self.location.write_progress(&self.manifest).await?;
        if let Some(ResumePoint::ChangesAfter(after)) = self.manifest.resume {
            self.copy_changes(after).await?;
        }
        let from = match &self.manifest.resume {
            Some(ResumePoint::SnapshotFrom(key)) => Bytes::copy_from_slice(key),
            _ => Bytes::new(),
        };
        let rest = KeyRange::new(from, None);
        for (section, range) in self.manifest.kind().sections() {
            if let Some(range) = range.intersect(&rest) {
                self.copy_snapshot(section, range).await?;
            }
        }
        // Unlike the first mark, this one follows all writes that the backup contains.
        self.manifest.mark = self.source.mark(self.manifest.mark).await?;
        self.manifest.resume = None;
        self.check_files_exist().await
    }

    async fn copy_snapshot(&mut self, section: Section, mut range: KeyRange) -> Result<()> {
        let (mut rows, mut size_bytes) = (Vec::new(), 0);
        while !range.is_empty() {
            let page = self.source.read(&range, self.manifest.ts).await?;
            size_bytes += page.rows.iter().map(Message::encoded_len).sum::<usize>();
            rows.extend(page.rows);
            range.start = page.next.or(range.end.clone()).unwrap_or_default();
            if range.is_empty() || size_bytes >= self.file_bytes {
                let resume = ResumePoint::SnapshotFrom(range.start.to_vec());
                self.store(section, std::mem::take(&mut rows), resume).await?;
                size_bytes = 0;
            }
        }
        Ok(())
    }

    async fn copy_changes(&mut self, after: Timestamp) -> Result<()> {
        let BackupSource::Cluster(client) = self.source else {
            return Err(Error::invalid("an incremental backup needs a running cluster: create a full one"));
        };
        let until = self.manifest.ts;
        let mut stream = client.subscribe(SubscribeOptions::all().since(Since::Timestamp(after)))?;
        stream.request_progress(until);
        let (mut rows, mut size_bytes) = (Vec::new(), 0);
        loop {
            let delivery = tokio::time::timeout(CHANGES_TIMEOUT, stream.recv()).await.map_err(|_| {
                Error::unavailable(
                    "the cluster sends no changes, probably because a shard is unavailable: retry later",
                )
            })?;
            let transaction = match delivery?.event {
                ChangeEvent::Changes(transaction) if transaction.commit_ts <= until => transaction,
                ChangeEvent::Progress(ts) if ts < until => continue,
                _ => return self.store(Section::Changes, rows, ResumePoint::SnapshotFrom(Vec::new())).await,
            };
            let commit_ts = transaction.commit_ts;
            for change in transaction.changes {
                let expiry = if change.is_expiry() { None } else { change.expiry.unix_ms() };
                let row = BackupRow {
                    key: keyspace::user_key(&change.key),
                    value: change.value,
                    commit_ts: commit_ts.0,
                    lease: change.lease,
                    expires_unix_ms: expiry.unwrap_or_default(),
                    original_ts: change.original_ts.unwrap_or(commit_ts).0,
                    create_ts: change.create_ts.0,
                    version: change.version,
                };
                size_bytes += row.encoded_len();
                rows.push(row);
            }
            if size_bytes >= self.file_bytes {
                self.store(Section::Changes, std::mem::take(&mut rows), ResumePoint::ChangesAfter(commit_ts))
                    .await?;
                size_bytes = 0;
            }
        }
    }

    /// Writes a data file, and then the progress.
    async fn store(&mut self, section: Section, rows: Vec<BackupRow>, resume: ResumePoint) -> Result<()> {
        self.manifest.resume = Some(resume);
        if !rows.is_empty() {
            self.manifest.files.push(self.location.write_rows(&self.manifest.id(), section, rows).await?);
            self.location.write_progress(&self.manifest).await?;
            (self.progress)("writing", self.manifest.size_bytes(), None);
        }
        Ok(())
    }
}
