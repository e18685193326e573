//! Everything that is checked before a restore writes its first row, or advises to make room for its keys.

use futures::future::try_join_all;

use super::RunningRestore;
use super::files::NeededFile;
use super::orphans::OrphanedKeys;
use super::plan::TargetContents;
use super::time::{self, TimeAdvance};
use super::unique::UniqueCheck;
use crate::progress::file_counter;
use kvorum_backup_format::manifest::Section;
use kvorum_protocol::convert::printable;
use kvorum_protocol::v1::BackupRow;
use kvorum_types::{Error, Result};

/// The checks that need the rows of all files.
struct RowChecks {
    orphans: Option<OrphanedKeys>,
    unique: Vec<UniqueCheck>,
}

impl RowChecks {
    fn is_empty(&self) -> bool {
        self.orphans.is_none() && self.unique.is_empty()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verification {
    /// Stores its progress in the cluster, so that a later command can continue it.
    Resumable,
    ReadOnly,
    /// Follows an earlier command's verification. That command may have allowed missing leases, and others may have ended since.
    LeasesOnly,
}

impl RunningRestore<'_> {
    /// Checks that no import or restore was unfinished at the restored timestamp, unless the options allow that.
    pub(super) fn check_complete(&self) -> Result<()> {
        let at = self.plan.at;
        if let Some(prefix) = self.system.unfinished.first()
            && !self.allows_unfinished
        {
            return Err(Error::invalid(format!(
                "at {at}, an import or a restore of the prefix {} was unfinished. Nothing was written: choose another \
                 time with --at, or add --allow-unfinished to leave out its keys",
                printable(&prefix.bytes)
            )));
        }
        self.check_not_within_unknown_import()
    }

    /// Checks that there is something to restore. This reads only some of the files.
    pub(super) async fn check_not_empty(&self) -> Result<()> {
        let at = self.plan.at;
        let has_prefix = self.state.options.prefix.is_some();
        let has_sagas = self
            .files
            .iter()
            .any(|needed| needed.file.section == Section::Sagas);
        let has_records = !has_prefix && !self.system.records.is_empty();
        if has_sagas || has_records || self.has_keys().await? {
            return Ok(());
        }
        let (what, advice) = if has_prefix {
            ("no keys with this prefix", "check the prefix")
        } else {
            ("no data", "check the location")
        };
        Err(Error::invalid(format!(
            "the backup has {what} at {at}. Nothing was written: {advice}, or choose a time at which they existed \
             with --at; `kvorum backup list` shows the covered times"
        )))
    }

    /// Backups of version 1 show only that some import was unfinished, or may have been.
    fn may_be_within_unknown_import(&self) -> bool {
        self.system.has_unknown_unfinished || self.state.may_end_within_import
    }

    pub(super) fn may_lack_keys(&self) -> bool {
        self.may_be_within_unknown_import() || !self.system.unfinished.is_empty()
    }

    fn check_not_within_unknown_import(&self) -> Result<()> {
        if !self.may_be_within_unknown_import() || self.allows_unfinished {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "an import or the restore of a prefix may have been unfinished at {}, and backups of version 1 don't record \
             its prefix. Nothing was written: choose another time with --at, or add --allow-unfinished to accept that \
             some of its keys are missing",
            self.plan.at
        )))
    }

    /// Makes all checks of the files and of the cluster's time without writing, and adds the size to the report.
    pub(super) async fn rehearse(&mut self) -> Result<()> {
        self.state.files_verified = 0;
        self.check_files(Verification::ReadOnly).await?;
        self.report.size = Some(self.measure_keys().await?);
        let advance = self.time_advance().await?;
        self.report.advanced_ms = advance.ahead_ms;
        advance.check_limit()
    }

    /// Verifies the files, and checks their rows against the leases and the unique indexes of the target.
    pub(super) async fn check_files(&mut self, verification: Verification) -> Result<()> {
        let client = self.writer.client;
        let prefix = self.state.options.prefix.clone();
        let mut checks = RowChecks {
            orphans: None,
            unique: Vec::new(),
        };
        if !self.allows_missing_leases {
            checks.orphans = self.orphan_counter().await?;
        }
        if let Some(prefix) = &prefix
            && verification != Verification::LeasesOnly
        {
            checks.unique = UniqueCheck::for_prefix(client, prefix).await?;
        }

        self.verify(&mut checks, verification).await?;
        if let Some(orphans) = &checks.orphans {
            self.check_no_orphans(orphans)?;
        }
        if let Some(prefix) = &prefix {
            for unique in &checks.unique {
                unique.check_other_keys(client, prefix).await?;
            }
        }
        let partial = checks.unique.iter().filter(|unique| unique.is_partial);
        self.report.partly_checked_indexes = partial
            .map(|unique| unique.index_name().to_owned())
            .collect();
        self.check_not_within_unknown_import()
    }

    /// Returns how far the cluster's time must move. Fails if that is too far for a cluster with other keys.
    pub(super) async fn time_advance(&mut self) -> Result<TimeAdvance> {
        // The verification may have taken long, and clients may have written other keys in the meantime.
        let client = self.writer.client;
        if self.state.is_target_untouched {
            self.state.discards_history =
                super::plan::discards_history(client, &self.state).await?;
        }
        time::needed_advance(client, self.entries, self.plan.at, &self.state).await
    }

    /// Verifies the files that no earlier command has verified. Passes the rows of all files to `checks`.
    async fn verify(&mut self, checks: &mut RowChecks, verification: Verification) -> Result<()> {
        let (location, files) = (self.location, self.files);
        let all_files = files.iter().map(|needed| needed.file).collect();
        let files_verified = self.state.files_verified;
        let mut report_file = file_counter(self.progress, "verifying", all_files, files_verified);

        let (verified, unverified) = files.split_at(files_verified.min(files.len()));
        if !checks.is_empty() {
            // The progress record doesn't contain the state of the checks, so these files must be read again.
            for step in verified.chunks(self.parallelism) {
                self.inspect(step, checks).await?;
            }
        }
        for step in unverified.chunks(self.parallelism) {
            if !checks.is_empty() || self.system.is_inferred {
                self.inspect(step, checks).await?;
            } else {
                let reads = step.iter().map(|needed| async {
                    let id = needed.backup.id();
                    location.check_file(&id, needed.file).await?
                });
                try_join_all(reads).await?;
            }

            self.state.files_verified += step.len();
            if verification == Verification::Resumable {
                self.writer.store(&self.state).await?;
            }
            for needed in step {
                report_file(needed.file);
            }
        }
        Ok(())
    }

    /// Reads some files, which also verifies them, passes their rows to `checks`, and looks for the traces of an import.
    async fn inspect(&mut self, step: &[NeededFile<'_>], checks: &mut RowChecks) -> Result<()> {
        // In version 1, an import that begins and ends between two backups leaves no other trace.
        let is_imported = |row: &BackupRow| row.value.is_some() && row.original_ts != row.commit_ts;
        let contents = self.read_step(step).await?;
        for (needed, rows) in step.iter().zip(contents) {
            if needed.file.section == Section::Sagas {
                continue;
            }
            if self.system.is_inferred && self.plan.at < needed.backup.ts {
                self.state.may_end_within_import |= rows.iter().any(is_imported);
            }
            if let Some(orphans) = &mut checks.orphans {
                orphans.track(&rows);
            }
            for unique in &mut checks.unique {
                unique.track(&rows)?;
            }
        }
        Ok(())
    }

    /// Returns the error for a target with the data of clients. It mentions their deletion only if a restore would then
    /// succeed.
    pub(super) async fn refuse_occupied_target(&mut self) -> Error {
        let Some(prefix) = self.state.options.prefix.clone() else {
            return occupied_cluster();
        };
        if self.renaming.is_some() {
            return Error::invalid(format!(
                "the cluster already has keys with the new prefix {}. Nothing was written: choose an unused prefix for \
                 --as-prefix",
                printable(&prefix.bytes)
            ));
        }
        self.plan.target = TargetContents::Occupied;
        if let Err(error) = self.rehearse().await {
            return error;
        }

        let at = self.plan.at;
        let beside = if prefix.bytes.is_empty() {
            "restore it into a new cluster, or restore a longer prefix beside the live keys with --as-prefix"
        } else {
            "add --as-prefix with an unused prefix to restore its keys beside the live ones"
        };
        let mut message = format!(
            "the cluster already has keys with this prefix. Nothing was written. The backup is intact: {beside}"
        );
        let is_certain = self.report.partly_checked_indexes.is_empty()
            && !self.may_lack_keys()
            && !self.allows_missing_leases;
        if is_certain {
            message += &format!(
                ". It can also replace the live keys with those at {at}, but it lacks their later changes. To do so, save \
                 the cluster with `kvorum backup create`, delete the keys with `kvorum delete --prefix`, and repeat this \
                 command with --at {at}"
            );
        }
        Error::invalid(message)
    }
}

pub(super) fn occupied_cluster() -> Error {
    Error::invalid(
        "the cluster already has keys, indexes or sagas. Nothing was written: restore into a new cluster, or restore \
         some keys beside the live ones with --prefix and --as-prefix",
    )
}
