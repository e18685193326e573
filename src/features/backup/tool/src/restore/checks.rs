//! Everything that is checked before a restore writes its first row, or advises to make room for its keys.

use futures::future::try_join_all;

use super::RunningRestore;
use super::files::NeededFile;
use super::orphans::OrphanedKeys;
use super::plan::TargetContents;
use super::time::{self, TimeAdvance};
use crate::progress::file_counter;
use kvorum_backup_format::manifest::Section;
use kvorum_protocol::convert::printable;
use kvorum_protocol::v1::BackupRow;
use kvorum_types::{Error, Result};

impl RunningRestore<'_> {
    /// Checks that the restored state is whole, and not empty. This reads only some of the files.
    pub(super) async fn check_contents(&self) -> Result<()> {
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
        self.check_not_within_unknown_import()?;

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
    pub(super) fn may_be_within_unknown_import(&self) -> bool {
        self.system.has_unknown_unfinished || self.state.may_end_within_import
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

    /// Verifies the files, and checks the leases and the cluster's time. Returns how far that time must move.
    pub(super) async fn check_files(&mut self) -> Result<TimeAdvance> {
        // If an earlier command has written rows, it has already made these decisions.
        if self.plan.target != TargetContents::Interrupted {
            let mut orphans = None;
            if !self.allows_missing_leases {
                orphans = self.orphan_counter().await?;
            }
            self.verify(orphans.as_mut()).await?;
            if let Some(orphans) = &orphans {
                self.check_no_orphans(orphans)?;
            }
            self.check_not_within_unknown_import()?;
        }

        // The verification may have taken long, and clients may have written other keys in the meantime.
        let client = self.writer.client;
        if self.state.is_target_untouched {
            self.state.discards_history =
                super::plan::discards_history(client, &self.state).await?;
        }
        time::needed_advance(client, self.entries, self.plan.at, &self.state).await
    }

    /// Verifies the files that no earlier command has verified. With `orphans`, also counts the orphaned keys of all files.
    async fn verify(&mut self, mut orphans: Option<&mut OrphanedKeys>) -> Result<()> {
        let (location, files) = (self.location, self.files);
        let all_files = files.iter().map(|needed| needed.file).collect();
        let files_verified = self.state.files_verified;
        let mut report_file = file_counter(self.progress, "verifying", all_files, files_verified);

        let (verified, unverified) = files.split_at(files_verified.min(files.len()));
        if orphans.is_some() {
            // The progress record doesn't contain the orphaned keys, so these files must be read again.
            for step in verified.chunks(self.parallelism) {
                self.inspect(step, orphans.as_deref_mut()).await?;
            }
        }
        for step in unverified.chunks(self.parallelism) {
            if orphans.is_some() || self.system.is_inferred {
                self.inspect(step, orphans.as_deref_mut()).await?;
            } else {
                let checks = step.iter().map(|needed| async {
                    let id = needed.backup.id();
                    location.check_file(&id, needed.file).await?
                });
                try_join_all(checks).await?;
            }

            self.state.files_verified += step.len();
            if self.plan.target != TargetContents::Occupied {
                self.writer.store(&self.state).await?;
            }
            for needed in step {
                report_file(needed.file);
            }
        }
        Ok(())
    }

    /// Reads some files, which also verifies them, and looks for orphaned keys and for the traces of an import.
    async fn inspect(
        &mut self,
        step: &[NeededFile<'_>],
        mut orphans: Option<&mut OrphanedKeys>,
    ) -> Result<()> {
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
            if let Some(orphans) = orphans.as_deref_mut() {
                orphans.track(&rows);
            }
        }
        Ok(())
    }

    /// Returns the error for a target with the data of clients. It advises their deletion only if a restore would then
    /// succeed.
    pub(super) async fn refuse_occupied_target(&mut self) -> Error {
        if self.state.options.prefix.is_none() {
            return occupied_cluster();
        }
        self.plan.target = TargetContents::Occupied;
        self.state.files_verified = 0;
        if let Err(error) = self.check_files().await {
            return error;
        }
        Error::invalid(format!(
            "the cluster already has keys with this prefix. Nothing was written. The backup is intact, and can replace \
             them with the keys at {0}, but it lacks their later changes. So save the cluster with `kvorum backup \
             create`, delete the keys with `kvorum delete --prefix`, and repeat this command with --at {0}",
            self.plan.at
        ))
    }
}

pub(super) fn occupied_cluster() -> Error {
    Error::invalid(
        "the cluster already has keys, indexes or sagas. Nothing was written: restore into a new cluster, or restore \
         only some keys with --prefix",
    )
}
