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
//! can't be restored. If the current chain has lost a file, the round reports a gap, and begins a new chain.
//!
//! A round reads only the backups since its protection, and the newest full one.

use std::time::Duration;

use crate::catalogue::{self, BackupEntry, BackupState, RestoreGap};
use crate::create::{BackupOptions, CreatedBackup, Creation, check_location, has_lost_data};
use crate::integrity::{BrokenChain, ChainResult};
use crate::location::{BackupLocation, is_archived};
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
/// If the cluster has lost changes, or the location a file of the current chain, creates only a full one, and tells the
/// cluster about the gap.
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
    let mut round = ScheduleRound {
        client,
        location,
        options,
        progress,
        initial_gaps: Vec::new(),
        listed: Vec::new(),
        damaged_after: None,
        created: Vec::new(),
    };
    round.run().await?;
    Ok(round.created)
}

struct ScheduleRound<'a> {
    client: &'a Client,
    location: &'a BackupLocation,
    options: ScheduleOptions,
    progress: ReportProgress<'a>,
    /// The gaps after the protection that existed when the round began.
    initial_gaps: Vec<RestoreGap>,
    /// The result of the last listing, oldest first. The next listing takes its complete manifests from here.
    listed: Vec<BackupEntry>,
    /// The [`BrokenChain::after`] of a damaged chain, until the protection has moved past its gap.
    damaged_after: Option<Timestamp>,
    created: Vec<CreatedBackup>,
}

impl ScheduleRound<'_> {
    /// Completes what earlier rounds and other commands have left undone, and then creates the backups that are due.
    async fn run(&mut self) -> Result<()> {
        self.list_again(Timestamp::MAX).await?;
        check_location(&self.listed, &self.client.connection().cluster_id())?;
        self.warn_about_lost_manifests();

        // The first round has no backup to build on. Neither has a round after the last full one was archived.
        let newest_first = || self.listed.iter().rev();
        let last = newest_first().find_map(|entry| entry.manifest().ok());
        let last_full = newest_first().find(|entry| entry.kind == BackupKind::Full);
        let is_archived =
            last_full.is_some_and(|full| matches!(full.state, BackupState::Archived(_)));
        let Some(last) = last.filter(|_| !is_archived).cloned() else {
            return self.create_full(None).await;
        };

        let protected = self.renew(&last).await?;
        // An earlier round may have been interrupted after it completed the full backup, but before it released that
        // backup's own protection.
        if let Some(Ok(full)) = last_full.map(BackupEntry::manifest) {
            BackupSource::Cluster(self.client).release(full).await?;
        }

        if protected < last.ts {
            self.list_again(protected).await?;
        }
        self.initial_gaps = catalogue::gaps_after(&self.listed, protected);
        self.close_gaps(&last, protected).await?;
        self.finish_interrupted_full(last.ts).await?;
        self.create_due(&last).await
    }

    /// Names the backups after the last complete one that are not just interrupted. The next backup replaces them.
    fn warn_about_lost_manifests(&self) {
        for entry in self.listed.iter().rev() {
            match (&entry.state, entry.manifest()) {
                (_, Ok(_)) => break,
                (BackupState::Unreadable(_) | BackupState::Incomplete(None), Err(error)) => {
                    tracing::warn!(%error, "a backup can't be restored, so the next one doesn't build on it");
                }
                _ => {}
            }
        }
    }

    /// Closes the gaps whose changes still exist, because they follow the timestamp `protected`.
    ///
    /// A full backup that another command has created covers only its own timestamp, so there is a gap before it. An
    /// incremental backup up to the full one closes this gap.
    async fn close_gaps(&mut self, last: &Manifest, protected: Timestamp) -> Result<()> {
        for gap in self.initial_gaps.clone() {
            if gap.after >= protected {
                let allow_unfinished = true;
                match self.create_incremental(gap.before, allow_unfinished).await {
                    Ok(Err(broken)) => self.report(last, broken, gap.before).await?,
                    closed => tolerate_lost_history(
                        closed.map(drop),
                        "the time before a full backup is not covered",
                    )?,
                }
            }
        }
        Ok(())
    }

    /// Finishes an interrupted full backup at `last_ts`, the timestamp of the last complete backup, if there is one.
    ///
    /// A round creates its full backup at the timestamp of its incremental one. An incremental backup can only build on a
    /// complete one. So if the next incremental backup came first, it would extend the old chain, and no backup would ever
    /// depend on the full one.
    async fn finish_interrupted_full(&mut self, last_ts: Timestamp) -> Result<()> {
        let has_interrupted_full = self.listed.iter().any(|entry| {
            let is_incomplete = matches!(entry.state, BackupState::Incomplete(Some(_)));
            entry.kind == BackupKind::Full && entry.ts == last_ts && is_incomplete
        });
        if has_interrupted_full {
            let finished = self.create_full(Some(last_ts)).await;
            tolerate_lost_history(finished, "an interrupted full backup can't be continued")?;
        }
        Ok(())
    }

    /// Creates an incremental backup up to now, and also a full one if the chain has become too old. `last` is an earlier
    /// backup of the location.
    async fn create_due(&mut self, last: &Manifest) -> Result<()> {
        // Backups have the cluster's time, which may differ from this machine's.
        let now = self.client.timestamp().await?;
        let incremental = match self
            .create_incremental(now, self.options.allow_unfinished)
            .await
        {
            Ok(Ok(incremental)) => incremental,
            Ok(Err(broken)) => {
                self.report(last, broken, now).await?;
                return self.create_full(None).await;
            }
            Err(error) if error.kind == ErrorKind::TooOld => {
                tracing::warn!(%error, "creating a full backup instead; the time since the last backup is not covered");
                return self.create_full(None).await;
            }
            Err(error) => return Err(error),
        };

        // Measure the age of the current chain, and not that of the newest full backup. The two differ if a full backup
        // was completed only after a later incremental one, which then still depends on the previous full backup.
        let start = self.start_of_chain(&incremental).await?;
        let chain_age_ms = now.ms().saturating_sub(start.ms());
        if Duration::from_millis(chain_age_ms) >= self.options.full_every {
            self.create_full(Some(now)).await?;
        }
        Ok(())
    }

    /// Returns the timestamp of the full backup on which `last` depends.
    async fn start_of_chain(&self, last: &Manifest) -> Result<Timestamp> {
        if let Some(fingerprint) = &last.fingerprint {
            return Ok(fingerprint.full_ts);
        }
        let entries = catalogue::list(self.location).await?;
        let chain = catalogue::chain_for(&entries, Some(last.ts))?;
        Ok(chain.first().map_or(Timestamp::ZERO, |full| full.ts))
    }

    /// Logs that a chain can't be continued. Tells the cluster at once that the time up to `before` can't be restored,
    /// because the full backup that replaces the chain may fail.
    async fn report(
        &mut self,
        last: &Manifest,
        broken: BrokenChain,
        before: Timestamp,
    ) -> Result<()> {
        let BrokenChain { problem, after } = broken;
        if is_archived(&problem) {
            tracing::warn!(error = %problem, "the last backup needs archived files, so a full backup begins a new chain");
            return Ok(());
        }
        tracing::error!(error = %problem, "the last backup can't be restored, so a full backup begins a new chain");
        self.damaged_after = Some(after);
        let gap = v1::BackupGap {
            after_ts: after.0,
            before_ts: before.0,
        };
        let mut protection = self.protection(last);
        protection.advance(Timestamp::ZERO, Some(gap)).await?;
        Ok(())
    }

    async fn list_again(&mut self, through: Timestamp) -> Result<()> {
        self.listed = catalogue::list_recent(self.location, through, &self.listed).await?;
        Ok(())
    }

    /// Creates a full backup at `at`, or at a new timestamp if `at` is `None`.
    async fn create_full(&mut self, at: Option<Timestamp>) -> Result<()> {
        let options = BackupOptions {
            at,
            allow_unfinished: self.options.allow_unfinished,
            ..BackupOptions::new(BackupKind::Full)
        };
        let created = self.create(options).await?;
        created.map(drop).map_err(|broken| broken.problem)
    }

    async fn create_incremental(
        &mut self,
        at: Timestamp,
        allow_unfinished: bool,
    ) -> Result<ChainResult<Manifest>> {
        let options = BackupOptions {
            at: Some(at),
            allow_unfinished,
            ..BackupOptions::new(BackupKind::Incremental)
        };
        self.create(options).await
    }

    /// Creates a backup, and moves the schedule's protection to it.
    async fn create(&mut self, options: BackupOptions) -> Result<ChainResult<Manifest>> {
        let source = BackupSource::Cluster(self.client);
        let options = BackupOptions {
            parallelism: self.options.parallelism,
            ..options
        };
        self.list_again(options.last_base_ts()).await?;
        let creation = Creation {
            source,
            location: self.location,
            entries: &self.listed,
            options,
            progress: self.progress,
        };
        let created = match creation.run().await? {
            Ok(created) => created,
            Err(broken) => return Ok(Err(broken)),
        };
        for manifest in created.manifests() {
            let protected = self.renew(manifest).await?;
            if protected < manifest.ts {
                self.advance_protection(manifest, protected).await?;
            }
            source.release(manifest).await?;
        }
        let manifest = created.manifest.clone();
        self.created.push(created);
        Ok(Ok(manifest))
    }

    /// Moves the protection from `protected` to a complete backup, and tells the cluster about a gap between them.
    async fn advance_protection(&mut self, backup: &Manifest, protected: Timestamp) -> Result<()> {
        // A backup that continues the protected one leaves no gap.
        let mut gaps = Vec::new();
        if backup.first_ts() > protected {
            self.list_again(protected).await?;
            gaps = catalogue::gaps_after(&self.listed, protected);
            gaps.retain(|gap| gap.before <= backup.ts);
        }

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

        // The protection moves past the remaining gaps. Report the newest of them. The manifests don't show whether
        // damaged data files extend it.
        let damaged_after = self.damaged_after.take().unwrap_or(Timestamp::MAX);
        let passed = gaps.last().map(|gap| v1::BackupGap {
            after_ts: gap.after.min(damaged_after).0,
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

/// Turns the error of a backup whose data or files are gone or damaged into a warning, so that the round continues.
fn tolerate_lost_history(result: Result<()>, warning: &str) -> Result<()> {
    match result {
        Err(error) if has_lost_data(&error) || error.kind == ErrorKind::Corrupt => {
            tracing::warn!(%error, "{warning}");
            Ok(())
        }
        other => other,
    }
}
