//! One round of a schedule. Its backups cover every moment, because a protected timestamp keeps the changes since
//! the last one. The protection moves only after the next backup is complete:
//!
//! ```text
//! backups       full at 10       incremental to 20       incremental to 30, and full at 30
//! protected                10                      20                      30
//! ```

use std::time::Duration;

use crate::catalogue::{self, BackupEntry};
use crate::create::{BackupOptions, CreatedBackup, check_location, create_protected};
use crate::location::BackupLocation;
use crate::progress::ReportProgress;
use crate::source::BackupSource;
use kvorum_backup_format::manifest::{BackupKind, Manifest};
use kvorum_client::Client;
use kvorum_protocol::v1;
use kvorum_routing::calls::protection::HistoryProtection;
use kvorum_types::{ErrorKind, Result, Timestamp};

/// The settings of a schedule.
#[derive(Clone, Copy, Debug)]
pub struct ScheduleOptions {
    /// The time between two full backups.
    pub full_every: Duration,
    /// How long after this round the cluster keeps the changes for the next one.
    pub protect_for: Duration,
    /// As in [`BackupOptions`].
    pub parallelism: usize,
    /// As in [`BackupOptions`].
    pub allow_unfinished: bool,
}

/// Creates the backups that are due, and returns them: an incremental one, and a full one if the last one is too old.
/// If the cluster has lost changes, creates only a full one, and tells the cluster about the gap.
///
/// # Errors
///
/// As for [`create`](crate::create).
pub async fn create_scheduled(
    client: &Client,
    location: &BackupLocation,
    options: ScheduleOptions,
    progress: ReportProgress<'_>,
) -> Result<Vec<CreatedBackup>> {
    let entries = catalogue::list(location).await?;
    check_location(&entries, &client.connection().cluster_id())?;
    let mut round = ScheduleRound {
        client,
        location,
        options,
        progress,
        created: Vec::new(),
    };
    round.run(&entries).await?;
    Ok(round.created)
}

struct ScheduleRound<'a> {
    client: &'a Client,
    location: &'a BackupLocation,
    options: ScheduleOptions,
    progress: ReportProgress<'a>,
    created: Vec<CreatedBackup>,
}

impl ScheduleRound<'_> {
    async fn run(&mut self, entries: &[BackupEntry]) -> Result<()> {
        let complete = || {
            entries
                .iter()
                .rev()
                .filter_map(|entry| entry.manifest().ok())
        };
        let Some(last_full) = complete().find(|manifest| manifest.kind() == BackupKind::Full)
        else {
            return self.create_full(None).await;
        };
        let protected = self.renew(complete().next().unwrap_or(last_full)).await?;
        // An earlier round may have been interrupted just before this step.
        BackupSource::Cluster(self.client)
            .release(last_full)
            .await?;

        // The full backup of another command leaves a gap, whose changes are still protected.
        for gap in catalogue::gaps(entries)
            .into_iter()
            .filter(|gap| gap.after >= protected)
        {
            match self.create_incremental(gap.before, true).await {
                Err(error) if matches!(error.kind, ErrorKind::TooOld | ErrorKind::Conflict) => {
                    tracing::warn!(%error, "the time before a full backup is not covered");
                }
                closed => closed?,
            }
        }

        // Backups have the cluster's time, which may differ from this machine's.
        let now = self.client.timestamp().await?;
        match self
            .create_incremental(now, self.options.allow_unfinished)
            .await
        {
            Err(error) if error.kind == ErrorKind::TooOld => {
                tracing::warn!(%error, "creating a full backup instead; the time since the last backup is not covered");
                return self.create_full(None).await;
            }
            created => created?,
        }
        if Duration::from_millis(now.ms().saturating_sub(last_full.ts.ms()))
            >= self.options.full_every
        {
            self.create_full(Some(now)).await?;
        }
        Ok(())
    }

    async fn create_full(&mut self, at: Option<Timestamp>) -> Result<()> {
        let allow_unfinished = self.options.allow_unfinished;
        self.create(BackupOptions {
            at,
            allow_unfinished,
            ..BackupOptions::new(BackupKind::Full)
        })
        .await
        .map(drop)
    }

    async fn create_incremental(&mut self, at: Timestamp, allow_unfinished: bool) -> Result<()> {
        let options = BackupOptions {
            at: Some(at),
            allow_unfinished,
            ..BackupOptions::new(BackupKind::Incremental)
        };
        // An interrupted backup keeps its earlier timestamp.
        while self.create(options).await? < at {}
        Ok(())
    }

    /// Creates a backup, and moves the schedule's protection to it. Returns its timestamp.
    async fn create(&mut self, options: BackupOptions) -> Result<Timestamp> {
        let source = BackupSource::Cluster(self.client);
        let options = BackupOptions {
            parallelism: self.options.parallelism,
            ..options
        };
        let created = create_protected(source, self.location, options, self.progress).await?;
        let ts = created.manifest.ts;
        let protected = self.renew(&created.manifest).await?;
        if protected < ts {
            let gaps = catalogue::gaps(&catalogue::list(self.location).await?);
            let passed = gaps
                .iter()
                .rfind(|gap| protected < gap.before && gap.before <= ts);
            let passed = passed.map(|gap| v1::BackupGap {
                after_ts: gap.after.0,
                before_ts: gap.before.0,
            });
            self.protection(&created.manifest)
                .advance(ts, passed)
                .await?;
        }
        source.release(&created.manifest).await?;
        self.created.push(created);
        Ok(ts)
    }

    /// Renews the schedule's protection, or creates it at the timestamp of `last`. Returns its timestamp.
    async fn renew(&self, last: &Manifest) -> Result<Timestamp> {
        let mut protection = self.protection(last);
        match protection.advance(Timestamp::ZERO, None).await? {
            Some(protected) => Ok(protected),
            None => protection.hold(last.ts).await.map(|()| last.ts),
        }
    }

    fn protection(&self, manifest: &Manifest) -> HistoryProtection {
        let owner = format!("schedule/{:016x}", manifest.series);
        self.client
            .connection()
            .protection(owner)
            .with_ttl(self.options.protect_for)
    }
}
