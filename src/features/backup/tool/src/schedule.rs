//! One round of a schedule. Its backups cover every moment, because a protected timestamp keeps the changes since
//! the last one. The protection moves only after the next backup is complete:
//!
//! ```text
//! backups       full at 10       incremental to 20       incremental to 30, and full at 30
//! protected                10                      20                      30
//! ```
//!
//! A *protection* keeps garbage collection from deleting the history after a timestamp. There are two kinds: the
//! schedule's own, shown above, and the one that each backup holds while it is being created. A backup releases its
//! protection only after the schedule's has been renewed.
//!
//! A *chain* is a full backup with the incremental ones that depend on it. A *gap* is a time between two backups that
//! can't be restored.

use std::time::Duration;

use crate::catalogue::{self, BackupEntry, BackupState, RestoreGap};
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
        initial_gaps: catalogue::gaps(&entries),
        listed: entries.clone(),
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
    /// The gaps that existed when the round began.
    initial_gaps: Vec<RestoreGap>,
    /// The result of the last listing. With it, a round reads each manifest only once.
    listed: Vec<BackupEntry>,
    created: Vec<CreatedBackup>,
}

impl ScheduleRound<'_> {
    /// Completes what earlier rounds and other commands have left undone, and then creates the backups that are due.
    /// `entries` are the backups that existed when the round began, oldest first.
    async fn run(&mut self, entries: &[BackupEntry]) -> Result<()> {
        let complete = || {
            entries
                .iter()
                .rev()
                .filter_map(|entry| entry.manifest().ok())
        };
        // The first round has no full backup to build on. Neither has a round after the last one was archived.
        let Some(last_full) = complete().find(|manifest| manifest.kind() == BackupKind::Full)
        else {
            return self.create_full(None).await;
        };
        let last = complete().next().unwrap_or(last_full);

        let protected = self.renew(last).await?;
        // An earlier round may have been interrupted after it completed the full backup, but before it released that
        // backup's own protection.
        BackupSource::Cluster(self.client)
            .release(last_full)
            .await?;

        self.close_gaps(protected).await?;
        self.finish_interrupted_full(entries, last.ts).await?;
        self.create_due().await
    }

    /// Closes the gaps whose changes still exist, because they follow the timestamp `protected`.
    ///
    /// A full backup that another command has created covers only its own timestamp, so there is a gap before it. An
    /// incremental backup up to the full one closes this gap.
    async fn close_gaps(&mut self, protected: Timestamp) -> Result<()> {
        for gap in self.initial_gaps.clone() {
            if gap.after >= protected {
                let allow_unfinished = true;
                let closed = self.create_incremental(gap.before, allow_unfinished).await;
                tolerate_lost_history(closed, "the time before a full backup is not covered")?;
            }
        }
        Ok(())
    }

    /// Finishes an interrupted full backup at `last_ts`, the timestamp of the last complete backup, if there is one.
    ///
    /// A round creates its full backup at the timestamp of its incremental one. An incremental backup can only build on a
    /// complete one. So if the next incremental backup came first, it would extend the old chain, and no backup would ever
    /// depend on the full one.
    async fn finish_interrupted_full(
        &mut self,
        entries: &[BackupEntry],
        last_ts: Timestamp,
    ) -> Result<()> {
        let has_interrupted_full = entries.iter().any(|entry| {
            let is_incomplete = matches!(entry.state, BackupState::Incomplete(Some(_)));
            entry.kind == BackupKind::Full && entry.ts == last_ts && is_incomplete
        });
        if has_interrupted_full {
            let finished = self.create_full(Some(last_ts)).await;
            tolerate_lost_history(finished, "an interrupted full backup can't be continued")?;
        }
        Ok(())
    }

    /// Creates an incremental backup up to now, and also a full one if the chain has become too old.
    async fn create_due(&mut self) -> Result<()> {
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

        // Measure the age of the current chain, and not that of the newest full backup. The two differ if a full backup
        // was completed only after a later incremental one, which then still depends on the previous full backup.
        let chain_age_ms = now
            .ms()
            .saturating_sub(self.start_of_chain(now).await?.ms());
        if Duration::from_millis(chain_age_ms) >= self.options.full_every {
            self.create_full(Some(now)).await?;
        }
        Ok(())
    }

    /// Returns the timestamp of the full backup on which a restore to `at` depends.
    async fn start_of_chain(&mut self, at: Timestamp) -> Result<Timestamp> {
        self.list_again().await?;
        let chain = catalogue::chain_for(&self.listed, Some(at))?;
        Ok(chain.first().map_or(Timestamp::ZERO, |full| full.ts))
    }

    async fn list_again(&mut self) -> Result<()> {
        self.listed = catalogue::list_again(self.location, &self.listed).await?;
        Ok(())
    }

    /// Creates a full backup at `at`, or at a new timestamp if `at` is `None`.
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
        // If an earlier incremental backup was interrupted, `create` finishes that one instead, at its original
        // timestamp. Another backup is then needed to reach `at`.
        loop {
            let created_ts = self.create(options).await?;
            if created_ts >= at {
                return Ok(());
            }
        }
    }

    /// Creates a backup, and moves the schedule's protection to it. Returns its timestamp.
    async fn create(&mut self, options: BackupOptions) -> Result<Timestamp> {
        let source = BackupSource::Cluster(self.client);
        let options = BackupOptions {
            parallelism: self.options.parallelism,
            ..options
        };
        self.list_again().await?;
        let created =
            create_protected(source, self.location, &self.listed, options, self.progress).await?;
        let ts = created.manifest.ts;
        let protected = self.renew(&created.manifest).await?;
        if protected < ts {
            self.advance_protection(&created.manifest, protected)
                .await?;
        }
        source.release(&created.manifest).await?;
        self.created.push(created);
        Ok(ts)
    }

    /// Moves the protection from `protected` to a complete backup, and tells the cluster about a gap between them.
    async fn advance_protection(&mut self, backup: &Manifest, protected: Timestamp) -> Result<()> {
        self.list_again().await?;
        let mut gaps = catalogue::gaps(&self.listed);
        gaps.retain(|gap| protected < gap.before && gap.before <= backup.ts);

        // A gap that didn't exist when the round began means that another command has completed a full backup since
        // then. If the changes in that gap are still protected, leave the protection where it is, so that the next
        // round can close the gap.
        let is_new =
            |gap: &RestoreGap| !self.initial_gaps.iter().any(|old| old.before == gap.before);
        let has_closable_gap = gaps
            .iter()
            .any(|gap| gap.after >= protected && gap.before < backup.ts && is_new(gap));
        if has_closable_gap {
            return Ok(());
        }

        // The protection moves past the remaining gaps. Report the newest of them.
        let passed = gaps.last().map(|gap| v1::BackupGap {
            after_ts: gap.after.0,
            before_ts: gap.before.0,
        });
        self.protection(backup).advance(backup.ts, passed).await?;
        Ok(())
    }

    /// Renews the schedule's protection, or creates it at the timestamp of `last`. Returns its timestamp.
    async fn renew(&self, last: &Manifest) -> Result<Timestamp> {
        let mut protection = self.protection(last);
        // A protection never moves back, so advancing it to zero only renews it. `None` means that it doesn't exist.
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

/// Turns the error of a backup whose data or files are gone into a warning, so that the round continues.
fn tolerate_lost_history(result: Result<()>, warning: &str) -> Result<()> {
    match result {
        Err(error) if matches!(error.kind, ErrorKind::TooOld | ErrorKind::Conflict) => {
            tracing::warn!(%error, "{warning}");
            Ok(())
        }
        other => other,
    }
}
