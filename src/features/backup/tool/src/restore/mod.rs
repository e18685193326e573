//! Restores backups. The rows are written with transactions, so the target cluster can have any topology.
//!
//! 1. Choose the backups, and check that the target is empty (`plan`). Store a progress record in the cluster.
//! 2. Verify all files that are needed (`files`), and check that no key would lose its lease (`orphans`). Move the
//!    cluster's time past the backups (`time`).
//! 3. Write the keys and the sagas, in *steps*. A step writes one file of each of several key ranges, or one file of
//!    changes. Between steps, update the progress record.
//! 4. Discard the cluster's history, and write the leases and the definitions (`system`).
//! 5. Add the users, and delete the progress record. Sagas and the timers of leases start to run now.
//!
//! A *command* is one invocation of [`restore`]. If it is interrupted, a later one continues at the progress record. The
//! cluster's *history* is the old versions of its keys, and its changelog. A restore takes many transactions, so reads
//! at the timestamps in between would see only a part of the data. Discarding the history prevents such reads.
//! The restore of a prefix keeps the history, unless the backup is of another cluster and the target has no other keys.

mod files;
mod orphans;
mod plan;
mod system;
mod time;

use futures::future::{try_join, try_join_all};

use crate::catalogue::{self, BackupEntry};
use crate::location::BackupLocation;
use crate::progress::{ReportProgress, file_counter};
use crate::restore_record::{RestoreOptions, RestoreProgress, RestoreWriter};
use crate::target::{key_range, last_of_each_key};
use files::NeededFile;
use kvorum_access::NameCollisions;
use kvorum_backup_format::manifest::{DataFile, Manifest, Section};
use kvorum_client::Client;
use kvorum_protocol::v1::BackupRow;
use kvorum_types::{ErrorKind, Result, Timestamp};
use orphans::OrphanedKeys;
use plan::RestorePlan;

/// How many times at most the progress is stored while the files of a snapshot are written.
///
/// Storing it is costly for RocksDB. The restored keys arrive in order, so their SST files normally don't overlap, and
/// move to the next level without a rewrite. But the progress record sorts before all restored keys. So an SST file that
/// contains it overlaps all earlier ones, and must be rewritten.
const MAX_SNAPSHOT_CHECKPOINTS: usize = 64;

/// The result of a restore.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RestoreReport {
    /// The timestamp whose state was restored.
    pub at: Timestamp,
    /// The ids of the backups that were used.
    pub backups: Vec<String>,
    /// The number of user keys that were written. A key can count several times if it was changed.
    pub writes: u64,
    /// Whether an interrupted restore was continued.
    pub was_resumed: bool,
    /// Whether the restored state may be from the middle of an import, or of the restore of a prefix.
    pub may_lack_keys: bool,
    /// The names of the indexes that the cluster builds in the background.
    pub indexes: Vec<String>,
    /// A message for each unique index that could not be built.
    pub index_warnings: Vec<String>,
    /// The users and roles whose names the cluster already used.
    pub collisions: NameCollisions,
    /// How far the cluster's time was moved ahead, because it was behind the backups.
    pub advanced_ms: u64,
}

/// Restores a backup into an empty cluster, or into an empty prefix. Continues an interrupted restore with the same
/// options. Other clients must not write to the restored keys until it has finished. Up to `parallelism` key ranges are
/// written at the same time, and each needs memory for two files.
///
/// # Errors
///
/// - `Invalid` if no backup covers the timestamp, if the target is not empty, or if keys would lose their leases (see
///   [`RestoreOptions::allow_missing_leases`]). Nothing was written.
/// - `Corrupt` if a backup is damaged or incomplete. Nothing was written, unless the damage followed the verification.
/// - `Denied` if this program or the cluster doesn't support the version of the backup. Nothing was written.
/// - `Conflict` if another command has continued or abandoned the restore.
/// - `Unavailable` or `Undetermined` if the cluster or the storage fails. The restore can then be continued.
pub async fn restore(
    client: &Client,
    location: &BackupLocation,
    mut options: RestoreOptions,
    parallelism: usize,
    progress: ReportProgress<'_>,
) -> Result<RestoreReport> {
    // The progress record doesn't store this option. Reset it, so that the options can be compared with the stored ones.
    let allow_missing_leases = std::mem::take(&mut options.allow_missing_leases);
    let entries = catalogue::list(location).await?;

    // This timestamp precedes the check that the target is empty. With it, `begin` detects another restore that has
    // run since then, even one that has already deleted its record.
    let checked_ts = client.timestamp().await?;
    let mut writer = RestoreWriter::open(client, options.prefix.as_ref()).await?;
    let plan = RestorePlan::choose(&writer, &entries, options, parallelism).await?;
    let files = files::needed_files(&plan)?;

    // Take over the progress record, or create it. Each write of rows is conditional on the record's value, so the
    // writes of earlier commands fail from now on.
    if plan.has_written_rows {
        writer.store(&plan.state).await?;
    } else {
        writer.begin(&plan.state, checked_ts).await?;
    }

    let mut running = RunningRestore {
        writer,
        location,
        report: plan.first_report(),
        state: plan.state,
        checks_leases: !allow_missing_leases && !plan.has_written_rows,
        parallelism: parallelism.max(1),
        progress,
    };
    if let Err(error) = running.prepare(&files, &entries, plan.last).await {
        // Leave no record of a restore that has written nothing, and can never finish.
        let is_permanent = matches!(
            error.kind,
            ErrorKind::Corrupt | ErrorKind::Invalid | ErrorKind::Denied
        );
        if is_permanent && running.state.is_target_untouched {
            // This deletes the record. `None` means that no users are added.
            running.writer.finish(None).await?;
        }
        return Err(error);
    }
    running.write_all(&files).await
}

struct RunningRestore<'a> {
    writer: RestoreWriter<'a>,
    location: &'a BackupLocation,
    state: RestoreProgress,
    report: RestoreReport,
    /// Whether to refuse keys with missing leases. If an earlier command has written rows, it has already decided this.
    checks_leases: bool,
    parallelism: usize,
    progress: ReportProgress<'a>,
}

impl RunningRestore<'_> {
    /// Does everything that precedes the first row. `last` is the last backup that the restore uses.
    async fn prepare(
        &mut self,
        files: &[NeededFile<'_>],
        entries: &[BackupEntry],
        last: &Manifest,
    ) -> Result<()> {
        let mut orphans = None;
        if self.checks_leases {
            orphans = self.orphan_counter(last).await?;
        }
        self.verify(files, orphans.as_mut()).await?;
        if let Some(orphans) = &orphans {
            self.check_no_orphans(orphans, last)?;
        }

        // The verification may have taken long, so check the target again.
        let client = self.writer.client;
        if self.state.is_target_untouched {
            plan::check_target(&self.writer, &self.state.options).await?;
            self.state.discards_history = plan::discards_history(client, &self.state).await?;
        }

        self.report.advanced_ms =
            time::advance_past_backups(client, entries, self.report.at, &self.state).await?;
        Ok(())
    }

    /// Verifies the files that no earlier command has verified. With `orphans`, also counts the orphaned keys of all files.
    async fn verify(
        &mut self,
        files: &[NeededFile<'_>],
        mut orphans: Option<&mut OrphanedKeys>,
    ) -> Result<()> {
        let location = self.location;
        let all_files = files.iter().map(|needed| needed.file).collect();
        let files_verified = self.state.files_verified;
        let mut report_file = file_counter(self.progress, "verifying", all_files, files_verified);

        let (verified, unverified) = files.split_at(files_verified.min(files.len()));
        if let Some(orphans) = orphans.as_deref_mut() {
            // The progress record doesn't contain the orphaned keys, so these files must be read again.
            for step in verified.chunks(self.parallelism) {
                self.count_orphans(step, orphans).await?;
            }
        }
        for step in unverified.chunks(self.parallelism) {
            if let Some(orphans) = orphans.as_deref_mut() {
                self.count_orphans(step, orphans).await?;
            } else {
                let checks = step.iter().map(|needed| async {
                    let id = needed.backup.id();
                    location.check_file(&id, needed.file).await?
                });
                try_join_all(checks).await?;
            }

            self.state.files_verified += step.len();
            self.writer.store(&self.state).await?;
            for needed in step {
                report_file(needed.file);
            }
        }
        Ok(())
    }

    /// Writes the files that no earlier command has written, and ends the restore.
    async fn write_all(mut self, files: &[NeededFile<'_>]) -> Result<RestoreReport> {
        self.state.is_target_untouched = false;
        self.writer.store(&self.state).await?;

        let all_files = files.iter().map(|needed| needed.file).collect();
        let files_done = self.state.files_done;
        let mut report_file = file_counter(self.progress, "restoring", all_files, files_done);
        let remaining = files.get(files_done..).unwrap_or_default();
        let data_count = remaining.partition_point(|needed| needed.file.section != Section::System);
        let (data_files, system_files) = remaining.split_at(data_count);

        self.writer.discard_history(&self.state).await?;
        self.write_data(data_files, &mut report_file).await?;
        self.report.may_lack_keys |= self.state.may_end_within_import;

        // Discard the history again, because it now contains the partly restored states. This must precede the system
        // files, because these create the indexes, which read the changelog.
        self.writer.discard_history(&self.state).await?;

        // The system files don't count towards `files_done`. They contain the users, which are only written by `finish`. So
        // a command that continues after a crash must read these files again.
        let mut users = None;
        for needed in system_files {
            if let Some(record) = self.write_system_file(*needed).await? {
                users = Some(record);
            }
            report_file(needed.file);
        }

        if let Some(users) = &users {
            self.report.collisions = system::collisions(self.writer.client, users).await?;
        }
        self.writer.finish(users).await?;
        Ok(self.report)
    }

    /// Writes files in steps, and reads those of the next step in the meantime. So the rows of at most two steps are in
    /// memory.
    async fn write_data(
        &mut self,
        files: &[NeededFile<'_>],
        report_file: &mut impl FnMut(&DataFile),
    ) -> Result<()> {
        let files_per_step = self.state.ranges.clamp(1, self.parallelism);
        let mut steps = files::steps(files, files_per_step).into_iter();
        let mut step = steps.next().unwrap_or_default();
        let mut contents = self.read_step(step).await?;
        let mut saved_files = self.state.files_done;

        while !step.is_empty() {
            let next_step = steps.next().unwrap_or_default();
            let writes = try_join_all(contents.iter().map(|rows| self.writer.write(rows)));
            let (_, next_contents) = try_join(writes, self.read_step(next_step)).await?;
            for (needed, rows) in step.iter().zip(contents) {
                self.count_written(*needed, &rows);
            }

            let has_changes = step[0].file.section == Section::Changes;
            let unsaved_files = self.state.files_done - saved_files;
            if has_changes || unsaved_files * MAX_SNAPSHOT_CHECKPOINTS >= files.len() {
                self.writer.store(&self.state).await?;
                saved_files = self.state.files_done;
            }
            for needed in step {
                report_file(needed.file);
            }

            step = next_step;
            contents = next_contents;
        }
        Ok(())
    }

    /// Adds a file whose `rows` have been written to the progress and to the report.
    fn count_written(&mut self, needed: NeededFile<'_>, rows: &[BackupRow]) {
        self.state.files_done += 1;
        self.state.may_end_within_import |= may_end_within_import(needed, rows, self.report.at);
        if needed.file.section != Section::Sagas {
            self.report.writes += rows.len() as u64;
        }
    }

    /// Returns the rows to write for each file of a step.
    async fn read_step(&self, step: &[NeededFile<'_>]) -> Result<Vec<Vec<BackupRow>>> {
        try_join_all(step.iter().map(|needed| self.rows_to_write(*needed))).await
    }

    /// Returns the rows of a file that belong to the restored keys and timestamp, sorted by key.
    async fn rows_to_write(&self, needed: NeededFile<'_>) -> Result<Vec<BackupRow>> {
        let NeededFile { backup, file } = needed;
        let mut rows = self.location.read_rows(&backup.id(), file).await??;
        if file.section != Section::Sagas {
            let range = key_range(self.state.options.prefix.as_ref());
            rows.retain(|row| row.commit_ts <= self.report.at.0 && range.contains(&row.key));
        }
        if file.section == Section::Changes {
            rows = last_of_each_key(rows).into_values().collect();
        }
        Ok(rows)
    }
}

/// Returns whether `rows` contain imported or restored values, and the rest of their backup is left out because it
/// follows the timestamp `at`. An import that begins and ends between two backups leaves no other trace.
fn may_end_within_import(needed: NeededFile<'_>, rows: &[BackupRow], at: Timestamp) -> bool {
    let is_imported = |row: &BackupRow| row.value.is_some() && row.original_ts != row.commit_ts;
    needed.file.section == Section::Changes && at < needed.backup.ts && rows.iter().any(is_imported)
}
