//! Copies the rows of a backup to data files, and stores where to continue after an interruption.
//!
//! A backup has up to three phases:
//!
//! 1. An incremental backup first copies the *changes* of user keys since the previous backup, as a single stream.
//! 2. Every backup copies a *snapshot* at its timestamp: system records and sagas, and in a full backup all user keys.
//! 3. An incremental backup copies the changes of system records. They are few, so an interruption repeats this phase.
//!
//! The snapshot is divided into parts, and several workers each copy one part at a time:
//!
//! ```text
//! part 0          part 1          part 2          part 3
//! |file|file|file||file|file|....||file|.........||..............|     dots: not copied yet
//! ```
//!
//! The *progress* is the manifest of the unfinished backup. It lists the files that have been written, and the *rest* of
//! each part: the range of keys that are not in a file yet. During the first phase, it has the timestamp that the
//! stream has reached instead. Each stored progress is a new file.
//!
//! An interruption loses each worker's current file, and the files that the stored progress doesn't list yet. Both are
//! limited to a share of the backup. It also loses the files of a large deletion whose changes are not all copied yet.

use bytes::BytesMut;
use futures::future::join_all;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::DEFAULT_PARALLELISM;
use crate::location::{BackupLocation, FileVersions};
use crate::progress::ReportProgress;
use crate::source::BackupSource;
use crate::tuning;
use kvorum_backup_format::manifest::{
    DataFile, DataFileBuilder, Manifest, ResumePoint, Section, SnapshotPart, system_ranges,
};
use kvorum_client::{ChangeEvent, Oversized, Since, SubscribeOptions, TransactionParts};
use kvorum_protocol::v1::BackupRow;
use kvorum_routing::calls::protection::HistoryProtection;
use kvorum_types::codec::keyspace;
use kvorum_types::{Change, Changes, Error, KeyRange, Result, Timestamp, limits};

pub(crate) struct RowCopier<'a> {
    pub source: BackupSource<'a>,
    pub location: &'a BackupLocation,
    pub max_file_bytes: usize,
    pub parallelism: usize,
    pub progress: ReportProgress<'a>,
    /// Receives the version of each data file that is written.
    pub versions: &'a Mutex<FileVersions>,
}

/// The state that the workers share.
struct CopyState<'m> {
    manifest: &'m mut Manifest,
    /// Keeps the cluster from discarding the history that the backup reads. `None` if the source doesn't change.
    protection: Option<HistoryProtection>,
    /// The number of files in the stored progress.
    saved_files: usize,
    written_bytes: u64,
    /// The position of the first part that no worker has taken.
    next_part: usize,
    /// The first error of a worker. The others stop after their current files.
    failure: Option<Error>,
}

/// The result of a worker's attempt to copy the next file of its part.
enum CopyStep {
    WroteFile,
    /// The part has no more rows, or another worker has failed. No file was written.
    LeavePart,
}

impl CopyState<'_> {
    /// Returns the parts of the snapshot. Empty until the snapshot has been divided, which happens after the changes.
    fn parts(&mut self) -> &mut [SnapshotPart] {
        match &mut self.manifest.resume {
            Some(ResumePoint::Snapshot(parts)) => parts,
            _ => &mut [],
        }
    }

    fn estimated_total_bytes(&mut self) -> u64 {
        let written_bytes = self.written_bytes;
        self.parts().iter().fold(written_bytes, |sum, part| {
            sum.saturating_add(part.rest_bytes)
        })
    }

    /// Extrapolates the size of all changes from those up to `through`, assuming that their rate is constant.
    fn estimated_change_bytes(&self, through: Timestamp) -> u64 {
        let elapsed = |ts: Timestamp| ts.0.saturating_sub(self.manifest.first_ts().0).max(1) as f64;
        let total_per_copied = elapsed(self.manifest.ts) / elapsed(through);
        (self.written_bytes as f64 * total_per_copied) as u64
    }

    fn push_file(&mut self, file: DataFile) {
        self.written_bytes += file.size_bytes;
        self.manifest.files.push(file);
    }

    async fn renew_protection(&mut self) -> Result<()> {
        let Some(protection) = &mut self.protection else {
            return Ok(());
        };
        protection.hold(self.manifest.first_ts()).await
    }
}

impl RowCopier<'_> {
    /// Copies everything after the manifest's resume point, and adds the files to the manifest.
    pub async fn run(&self, manifest: &mut Manifest) -> Result<()> {
        self.location.write_progress(manifest).await?;
        let mut state = CopyState {
            protection: self.source.protection(manifest.series, manifest.kind()),
            saved_files: manifest.files.len(),
            written_bytes: manifest.size_bytes(),
            next_part: 0,
            failure: None,
            manifest,
        };
        state.renew_protection().await?;

        if let Some(ResumePoint::ChangesAfter(after)) = state.manifest.resume {
            self.copy_changes(&mut state, after).await?;
        }
        // A resumed backup keeps the parts into which the snapshot was divided before.
        let is_divided = !state.parts().is_empty();
        if !is_divided {
            state.manifest.resume = Some(ResumePoint::Snapshot(
                self.source.divide(state.manifest).await?,
            ));
        }

        let state = Mutex::new(state);
        // No worker is cancelled, because its file could then appear after the backup has ended.
        let workers = (0..self.parallelism.max(1)).map(|_| async {
            if let Err(error) = self.copy_parts(&state).await {
                state.lock().await.failure.get_or_insert(error);
            }
        });
        join_all(workers).await;
        let mut state = state.into_inner();
        if let Some(error) = state.failure {
            return Err(error);
        }

        assert!(
            state.parts().iter().all(|part| part.rest.is_empty()),
            "a complete backup has all parts"
        );
        self.copy_system_changes(&mut state).await?;

        // The sort is stable, so the changes stay in commit order.
        manifest.files.sort_by_key(|file| file.part);
        manifest.resume = None;
        Ok(())
    }

    /// One worker: takes the next free part and copies it, until none is left.
    async fn copy_parts(&self, shared: &Mutex<CopyState<'_>>) -> Result<()> {
        let mut buffer = BytesMut::new();
        loop {
            let mut state = shared.lock().await;
            let position = state.next_part;
            if position >= state.parts().len() {
                return Ok(());
            }
            state.next_part += 1;
            drop(state);

            let mut step = CopyStep::WroteFile;
            while let CopyStep::WroteFile = step {
                step = self.copy_next_file(shared, position, &mut buffer).await?;
            }
        }
    }

    /// Copies the next rows of a part to a new file.
    async fn copy_next_file(
        &self,
        shared: &Mutex<CopyState<'_>>,
        position: usize,
        buffer: &mut BytesMut,
    ) -> Result<CopyStep> {
        let mut state = shared.lock().await;
        let mut part = state.parts()[position].clone();
        if part.rest.is_empty() || state.failure.is_some() {
            return Ok(CopyStep::LeavePart);
        }
        let id = state.manifest.id();
        let ts = state.manifest.ts;
        let file_bytes = self.file_bytes(&mut state);
        drop(state);

        // Each read removes its keys from `part.rest`. `part` is a copy, and replaces the shared one only when its rows are
        // in a file. Otherwise, another worker could store a progress that skips these rows.
        let mut rows = DataFileBuilder::new(std::mem::take(buffer));
        while !part.rest.is_empty() && (rows.is_empty() || rows.size_bytes() < file_bytes) {
            let missing_bytes = file_bytes.saturating_sub(rows.size_bytes());
            rows.extend(self.source.read(&mut part.rest, ts, missing_bytes).await?);
        }
        if part.rest.is_empty() {
            part.rest_bytes = 0;
        }
        if rows.is_empty() {
            shared.lock().await.parts()[position] = part;
            return Ok(CopyStep::LeavePart);
        }
        let (file, unused) = self.write_rows(&id, part.section, rows).await?;
        *buffer = unused;
        part.rest_bytes = part.rest_bytes.saturating_sub(file.size_bytes);

        let mut state = shared.lock().await;
        state.parts()[position] = part;
        self.add_file(
            &mut state,
            DataFile {
                part: position as u32,
                ..file
            },
        )
        .await?;
        Ok(CopyStep::WroteFile)
    }

    /// Copies the changes of all shards as one stream in commit order. The stream reads the shards in parallel.
    async fn copy_changes(&self, state: &mut CopyState<'_>, after: Timestamp) -> Result<()> {
        let BackupSource::Cluster(client) = self.source else {
            return Err(Error::invalid(
                "an incremental backup needs a running cluster: create a full one",
            ));
        };
        let until = state.manifest.ts;
        // A later backup builds on this one, and needs the changes of a restore that is unfinished now.
        let options = SubscribeOptions::all().since(Since::Timestamp(after));
        let mut stream = client.including_offline().subscribe_bounded(
            options,
            limits::MAX_TXN_KEYS,
            Oversized::Omit,
        )?;
        stream.request_progress(until);
        let mut rows = DataFileBuilder::new(BytesMut::new());
        loop {
            let event = within_timeout(stream.recv()).await?.event;
            let parts = stream.parts(&event);
            let transaction = match event {
                ChangeEvent::Changes(transaction) if transaction.commit_ts <= until => transaction,
                ChangeEvent::Progress(ts) if ts < until => continue,
                _ => break,
            };
            let commit_ts = transaction.commit_ts;
            if let Some(parts) = parts {
                rows = self.copy_large_transaction(state, rows, parts).await?;
                continue;
            }
            rows.extend(rows_of(transaction));
            if rows.size_bytes() >= self.file_bytes(state) {
                rows = DataFileBuilder::new(self.write_changes(state, rows, commit_ts).await?);
            }
        }
        if !rows.is_empty() {
            self.write_changes(state, rows, until).await?;
        }
        Ok(())
    }

    /// Writes `rows` and the changes of the following transaction, which can have any size, to files. Returns an empty builder.
    async fn copy_large_transaction(
        &self,
        state: &mut CopyState<'_>,
        mut rows: DataFileBuilder,
        mut parts: TransactionParts,
    ) -> Result<DataFileBuilder> {
        let id = state.manifest.id();
        let mut files = Vec::new();
        while let Some(part) = within_timeout(parts.next()).await? {
            let commit_ts = part.changes.commit_ts;
            rows.extend(rows_of(part.changes));
            if part.is_last {
                // A backup can't resume within a transaction, so the progress lists all of its files or none.
                for file in files.drain(..) {
                    state.push_file(file);
                }
                rows = DataFileBuilder::new(self.write_changes(state, rows, commit_ts).await?);
            } else if rows.size_bytes() >= self.file_bytes(state) {
                let (file, buffer) = self.write_rows(&id, Section::Changes, rows).await?;
                files.push(file);
                rows = DataFileBuilder::new(buffer);
                state.renew_protection().await?;
            }
        }
        Ok(rows)
    }

    /// Copies the changes of system records since the previous backup, one range after another.
    async fn copy_system_changes(&self, state: &mut CopyState<'_>) -> Result<()> {
        let (BackupSource::Cluster(client), Some(previous)) =
            (self.source, state.manifest.previous_ts())
        else {
            return Ok(());
        };
        if !state.manifest.has_system_history() {
            return Ok(());
        }

        let until = state.manifest.ts;
        let mut rows = DataFileBuilder::new(BytesMut::new());
        let mut unread: Vec<_> = system_ranges()
            .into_iter()
            .map(|range| (range, previous))
            .collect();
        let mut advanced_at = Instant::now();
        while let Some((mut range, after)) = unread.pop() {
            let page = client
                .connection()
                .changes_for_backup(&range, after, until)
                .await?;
            if let Some(next) = page.next {
                let end = range.end.replace(next.clone());
                unread.push((KeyRange::new(next, end), after));
            }
            let through = Timestamp(page.through_ts);
            if through < until {
                unread.push((range, through));
            }

            // A page ends before the locks of a running transaction.
            if through > after {
                advanced_at = Instant::now();
            } else if advanced_at.elapsed() < tuning::CHANGES_TIMEOUT {
                tokio::time::sleep(tuning::LOCKED_PAUSE).await;
            } else {
                return Err(Error::unavailable(
                    "a transaction keeps system records locked: retry later",
                ));
            }

            rows.extend(page.rows);
            let is_last = unread.is_empty() && !rows.is_empty();
            if is_last || rows.size_bytes() >= self.max_file_bytes {
                let id = state.manifest.id();
                let (file, buffer) = self.write_rows(&id, Section::SystemChanges, rows).await?;
                state.manifest.files.push(file);
                state.renew_protection().await?;
                rows = DataFileBuilder::new(buffer);
            }
        }
        Ok(())
    }

    /// Writes a file with the changes up to `through`. Returns its buffer for reuse.
    async fn write_changes(
        &self,
        state: &mut CopyState<'_>,
        rows: DataFileBuilder,
        through: Timestamp,
    ) -> Result<BytesMut> {
        let (file, buffer) = self
            .write_rows(&state.manifest.id(), Section::Changes, rows)
            .await?;
        state.manifest.resume = Some(ResumePoint::ChangesAfter(through));
        self.add_file(state, file).await?;
        Ok(buffer)
    }

    /// Writes a data file. Also returns its buffer for reuse.
    async fn write_rows(
        &self,
        id: &str,
        section: Section,
        rows: DataFileBuilder,
    ) -> Result<(DataFile, BytesMut)> {
        let written = self.location.write_rows(id, section, rows).await?;
        let mut versions = self.versions.lock().await;
        versions.insert(written.file.name(), written.version);
        Ok((written.file, written.buffer))
    }

    /// Returns the size at which the next file ends. A small backup gets small files, so that an interruption loses
    /// little, and so that there are enough files to keep all workers of a restore busy.
    fn file_bytes(&self, state: &mut CopyState<'_>) -> usize {
        // A restore may have more workers than the backup.
        let files = tuning::MIN_FILES_PER_WORKER * self.parallelism.max(DEFAULT_PARALLELISM);
        let share_bytes =
            usize::try_from(state.estimated_total_bytes()).unwrap_or(usize::MAX) / files;
        share_bytes
            .max(tuning::MIN_FILE_BYTES)
            .min(self.max_file_bytes)
    }

    /// Adds a file that has been written. The resume point must already be past its rows.
    async fn add_file(&self, state: &mut CopyState<'_>, file: DataFile) -> Result<()> {
        state.push_file(file);
        let files = state.manifest.files.len();
        let unsaved_files = files - state.saved_files;
        if unsaved_files > files / tuning::FILES_PER_UNSAVED_FILE {
            self.location.write_progress(state.manifest).await?;
            state.saved_files = files;
        }
        let total_bytes = match state.manifest.resume {
            Some(ResumePoint::ChangesAfter(through)) => state.estimated_change_bytes(through),
            _ => state.estimated_total_bytes(),
        };
        (self.progress)("writing", state.written_bytes, Some(total_bytes));
        state.renew_protection().await
    }
}

async fn within_timeout<T>(changes: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(tuning::CHANGES_TIMEOUT, changes).await.map_err(|_| {
        Error::unavailable(
            "the cluster sends no changes, probably because a shard is unavailable: retry later",
        )
    })?
}

fn rows_of(Changes { commit_ts, changes }: Changes) -> Vec<BackupRow> {
    let rows = changes.into_iter().map(|change| row_of(change, commit_ts));
    rows.collect()
}

fn row_of(change: Change, commit_ts: Timestamp) -> BackupRow {
    // The deletion of an expired key carries the key's expiry. The backup stores it as an ordinary deletion.
    let expiry = if change.is_expiry() {
        None
    } else {
        change.expiry.unix_ms()
    };
    BackupRow {
        key: keyspace::user_key(&change.key),
        value: change.value,
        commit_ts: commit_ts.0,
        lease: change.lease,
        expires_unix_ms: expiry.unwrap_or_default(),
        original_ts: change.original_ts.unwrap_or(commit_ts).0,
        create_ts: change.create_ts.0,
        version: change.version,
    }
}
