//! Restores backups. The rows are written with transactions, so the target cluster can have any topology.
//!
//! 1. Choose the backups (`plan`), determine the system records at the restored timestamp (`system_state`), and check
//!    that there is something to restore (`size`), and that nobody gains `access`.
//! 2. Store a progress record in the cluster, take the target offline, and check that it is empty.
//! 3. Verify all files that are needed (`checks`, `files`), and check that no key would lose its lease (`orphans`), or be
//!    rejected by an index (`unique`). Move the cluster's time past the backups (`time`), and create the `consumers`.
//! 4. Write the keys and the sagas, in *steps*. A step writes one file of each of several key ranges, or one file of
//!    changes. Between steps, update the progress record.
//! 5. Discard the cluster's history, and write the leases and the definitions (`system`).
//! 6. Add the users, bring the target online, and delete the progress record. Sagas and the timers of leases start now.
//!
//! A dry run makes the checks of steps 1 to 3 without writing. So does a restore under another prefix (`rename`) before
//! step 2, because the indexes that go offline with its target may also cover the live keys.
//!
//! A *command* is one invocation of [`restore`]. If it is interrupted, a later one continues at the progress record. If
//! there is a newer backup by then, the later command makes the same checks, deletes the rows so far, and begins again. The
//! cluster's *history* is the old versions of its keys, and its changelog. It is discarded, so that the clients of the
//! lost cluster can't continue at their timestamps. The restore of a prefix keeps the history, unless the backup is of
//! another cluster and the target has no other keys.

mod access;
mod checks;
mod consumers;
mod files;
mod options;
mod orphans;
mod plan;
mod rename;
mod size;
mod system;
mod system_state;
mod time;
mod unique;

pub use options::RestoreOptions;
pub use size::RestoredSize;

use std::collections::{BTreeMap, BTreeSet};

use futures::future::{try_join, try_join_all};

use crate::abandon::delete_rows;
use crate::catalogue::{self, BackupEntry};
use crate::location::BackupLocation;
use crate::progress::{ReportProgress, file_counter};
use crate::restore_record::{IMPORT, RecordedOptions, RestoreProgress, RestoreWriter};
use crate::target::{covering_indexes, last_of_each_key};
use crate::tuning::MAX_SNAPSHOT_CHECKPOINTS;
use checks::Verification;
use files::NeededFile;
use kvorum_access::{NameCollisions, RevokedAccess};
use kvorum_backup_format::manifest::{DataFile, Section};
use kvorum_client::Client;
use kvorum_protocol::v1::BackupRow;
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, ErrorKind, KeyRange, Result, Timestamp};
use plan::{RestorePlan, TargetContents};
use rename::Renaming;
use system_state::SystemState;

/// The result of a restore. A dry run reports what a restore would do, except for `writes`, `indexes` and `index_warnings`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RestoreReport {
    /// The timestamp whose state was restored.
    pub at: Timestamp,
    /// The ids of the backups that were used.
    pub backups: Vec<String>,
    /// The number of user keys that were written. A key can count several times if it was changed.
    pub writes: u64,
    /// The size of the restored state. Only dry runs, and restores that rehearse before they write, determine it.
    pub size: Option<RestoredSize>,
    /// The number of keys that are missing because they have expired since `at`. `None` if an earlier command had
    /// completed the restore.
    pub expired_keys: Option<u64>,
    /// The names of the indexes that cover the written prefix, and so refuse queries during the restore. Only dry runs
    /// determine them.
    pub offline_indexes: Vec<String>,
    /// The names of the unique indexes for which the backup has too many values to check all of them in advance.
    pub partly_checked_indexes: Vec<String>,
    /// Whether an interrupted restore was continued.
    pub was_resumed: bool,
    /// The backup of an interrupted restore whose rows were deleted, because they were outdated.
    pub replaced_backup: Option<String>,
    /// Whether [`RestoreOptions::allow_unfinished`] was needed.
    pub may_lack_keys: bool,
    /// Whether the timestamp is between two backups of version 1, which lack the definitions that existed only between
    /// them.
    pub has_inferred_definitions: bool,
    /// The names of the indexes that the cluster builds in the background.
    pub indexes: Vec<String>,
    /// A message for each unique index that could not be built.
    pub index_warnings: Vec<String>,
    /// The users and roles whose names the cluster already used.
    pub collisions: NameCollisions,
    /// The users and roles that have lost access, because a later backup doesn't give it.
    pub revoked: RevokedAccess,
    /// The ids of the later backups whose revocations are unknown; see [`RestoreOptions::allow_unreadable_backups`].
    pub unreadable_backups: Vec<String>,
    /// The names of the backup's consumers of the restored keys. They must be reset.
    pub consumers: Vec<String>,
    /// Whether the backup doesn't record its consumers, so that each missing consumer must start with a scan or a reset.
    pub has_unknown_consumers: bool,
    /// Whether the cluster enforces this. A cluster that was already in use doesn't.
    pub refuses_missing_consumers: bool,
    /// How far the cluster's time was moved ahead, because it was behind the backups.
    pub advanced_ms: u64,
}

/// Restores a backup into an empty cluster, or into an empty prefix. Continues an interrupted restore with the same
/// options, or begins it again if there is a newer backup. The restored data is offline for clients until it is complete. Up to `parallelism` key ranges are
/// written at the same time, and each needs memory for two files.
///
/// # Errors
///
/// - `Invalid` if no backup covers the timestamp, if there is nothing to restore, if the target is not empty, if keys
///   would be missing (see [`RestoreOptions`]) or too long, or if a unique index would reject them. Nothing was written.
/// - `Corrupt` if a backup is damaged or incomplete. Nothing was written, unless the damage followed the verification.
/// - `Denied` if this program or the cluster doesn't support the version of the backup, or if the cluster lacks the
///   backup's TLS. Nothing was written.
/// - `Conflict` if another command has continued or abandoned the restore.
/// - `Unavailable` or `Undetermined` if the cluster or the storage fails. The restore can then be continued.
pub async fn restore(
    client: &Client,
    location: &BackupLocation,
    options: RestoreOptions,
    parallelism: usize,
    progress: ReportProgress<'_>,
) -> Result<RestoreReport> {
    let recorded = options.recorded()?;
    let mut writer = RestoreWriter::open(client, recorded.prefix.as_ref()).await?;
    if options.dry_run {
        check_not_complete(&writer)?;
    } else if let Some(report) = end_earlier_command(&mut writer, location, &recorded).await? {
        return Ok(report);
    }

    let mut entries = catalogue::list(location).await?;
    let result = restore_from(writer, location, &entries, &options, parallelism, progress).await;
    let (Err(damage), Some(position)) = (&result, catalogue::redundant_full(&entries, options.at))
    else {
        return result;
    };
    if damage.kind != ErrorKind::Corrupt {
        return result;
    }
    tracing::warn!(%damage, "can't restore the full backup; using the incremental one with the same timestamp");
    entries.remove(position);
    let writer = RestoreWriter::open(client, recorded.prefix.as_ref()).await?;
    restore_from(writer, location, &entries, &options, parallelism, progress).await
}

/// Chooses among the backups in `entries`, and restores them.
async fn restore_from(
    writer: RestoreWriter<'_>,
    location: &BackupLocation,
    entries: &[BackupEntry],
    options: &RestoreOptions,
    parallelism: usize,
    progress: ReportProgress<'_>,
) -> Result<RestoreReport> {
    let plan = RestorePlan::choose(&writer, entries, options.recorded()?, parallelism).await?;
    let prefix = plan.state.options.source_prefix();
    if plan.target == TargetContents::Occupied && prefix.is_none() {
        return Err(checks::occupied_cluster());
    }
    let files = files::needed_files(&plan)?;
    let system = SystemState::read(location, &plan).await?;
    let outdated = writer
        .progress()?
        .filter(|_| plan.target == TargetContents::Outdated);
    let mut running = RunningRestore {
        writer,
        location,
        entries,
        files: &files,
        keys: system.complete_keys(prefix),
        renaming: Renaming::new(&plan, &system)?,
        first_expiries_unix_ms: BTreeMap::new(),
        system,
        state: plan.state.clone(),
        report: RestoreReport {
            at: plan.at,
            backups: plan.chain.iter().map(|backup| backup.id()).collect(),
            was_resumed: plan.target == TargetContents::Interrupted
                || plan.state.files_verified > 0,
            replaced_backup: outdated.as_ref().map(|earlier| earlier.backup.clone()),
            ..RestoreReport::default()
        },
        plan,
        allows_missing_leases: options.allow_missing_leases,
        allows_unfinished: options.allow_unfinished,
        parallelism: parallelism.max(1),
        progress,
    };
    if !options.allow_without_tls {
        running.check_tls().await?;
    }
    running.check_online_target().await?;
    if !options.allow_revoked_access {
        running
            .apply_later_revocations(options.allow_unreadable_backups)
            .await?;
    }
    if options.dry_run {
        return running.dry_run().await;
    }
    running.prepare(outdated).await?;
    running.write_all().await
}

/// Fails if an earlier command has written all rows, but not ended its restore. A dry run can't end it.
fn check_not_complete(writer: &RestoreWriter<'_>) -> Result<()> {
    if writer
        .progress()?
        .is_some_and(|earlier| earlier.is_complete)
    {
        return Err(Error::invalid(
            "an interrupted restore or import has already written all its data here. Nothing was written: repeat it \
             without --dry-run to bring the data online",
        ));
    }
    Ok(())
}

/// Brings the target online if an earlier command has left it offline, although it has nothing more to write. Returns a
/// report if that command has completed the requested restore, and fails if it has restored another state.
async fn end_earlier_command(
    writer: &mut RestoreWriter<'_>,
    location: &BackupLocation,
    options: &RecordedOptions,
) -> Result<Option<RestoreReport>> {
    let Some(earlier) = writer.progress()? else {
        return Ok(None);
    };
    if earlier.is_complete {
        writer.release(&earlier).await?;
        if earlier.backup == IMPORT || !plan::has_same_options(&earlier, options) {
            return Ok(None);
        }
        let at = earlier.restored_ts();
        let entries = catalogue::list(location).await?;
        if plan::requested_state(&entries, options.at) != Ok((&earlier.cluster_id, at)) {
            return Err(Error::invalid(format!(
                "an interrupted command had already restored the state at {at} from backup {}, and this data is now \
                 online. The location has a newer backup, or other ones. Nothing was written: to restore these, use a \
                 new cluster or an unused prefix",
                earlier.backup
            )));
        }
        return Ok(Some(RestoreReport {
            at,
            backups: vec![earlier.backup],
            was_resumed: true,
            ..RestoreReport::default()
        }));
    }
    if earlier.is_target_untouched
        && plan::check_target(writer, options).await? == TargetContents::Occupied
    {
        writer.release(&earlier).await?;
    }
    Ok(None)
}

struct RunningRestore<'a> {
    writer: RestoreWriter<'a>,
    location: &'a BackupLocation,
    entries: &'a [BackupEntry],
    plan: RestorePlan<'a>,
    files: &'a [NeededFile<'a>],
    system: SystemState,
    /// The ranges of the backup's user keys to restore.
    keys: Vec<KeyRange>,
    renaming: Option<Renaming>,
    /// The earliest expiry in each file that this command has written, by the file's id.
    first_expiries_unix_ms: BTreeMap<u64, u64>,
    state: RestoreProgress,
    report: RestoreReport,
    allows_missing_leases: bool,
    allows_unfinished: bool,
    parallelism: usize,
    progress: ReportProgress<'a>,
}

impl RunningRestore<'_> {
    /// Checks that there is something to restore, and room for it.
    async fn check_online_target(&mut self) -> Result<()> {
        self.check_complete()?;
        if self.plan.target != TargetContents::Interrupted {
            self.check_not_empty().await?;
        }
        if self.plan.target == TargetContents::Occupied {
            return Err(self.refuse_occupied_target().await);
        }
        Ok(())
    }

    async fn dry_run(mut self) -> Result<RestoreReport> {
        self.rehearse().await?;
        self.choose_consumers()?;
        self.report.may_lack_keys = self.may_lack_keys();
        let client = self.writer.client;
        if let Some(prefix) = &self.state.options.prefix {
            let indexes = covering_indexes(client, prefix).await?;
            let names = BTreeSet::from_iter(indexes.iter().map(|index| index.name().to_owned()));
            self.report.offline_indexes = names.into_iter().collect();
        } else {
            self.report.has_inferred_definitions = self.system.is_inferred;
            if let Some(users) = self.system.records.get(keyspace::ACCESS_RULES) {
                self.report.collisions = system::collisions(client, users).await?;
            }
        }
        Ok(self.report)
    }

    /// Takes the target offline, and makes the remaining checks that precede the first row. Deletes the rows of an
    /// `outdated` restore, but only if the new one passes these checks.
    async fn prepare(&mut self, outdated: Option<RestoreProgress>) -> Result<()> {
        if self.plan.target == TargetContents::Interrupted {
            self.check_files(Verification::LeasesOnly).await?;
        } else if self.renaming.is_some() || outdated.is_some() {
            self.rehearse().await?;
        }
        if let Some(mut outdated) = outdated {
            // If the deletion is interrupted, a command with the old timestamp must write all files again.
            outdated.files_done = 0;
            delete_rows(&mut self.writer, &outdated, self.progress).await?;
        }

        // Each write of rows is conditional on the record's value, so the writes of earlier commands fail from now on.
        self.writer.take_offline(&self.state).await?;
        let error = match self.check_offline_target().await {
            Ok(TargetContents::Occupied) => {
                self.writer.release(&self.state).await?;
                return Err(self.refuse_occupied_target().await);
            }
            Ok(_) => return Ok(()),
            Err(error) => error,
        };

        // Leave no trace of a restore that has written nothing, and can never finish.
        let is_permanent = matches!(
            error.kind,
            ErrorKind::Corrupt | ErrorKind::Invalid | ErrorKind::Denied
        );
        if is_permanent && self.state.is_target_untouched {
            self.writer.release(&self.state).await?;
        }
        Err(error)
    }

    /// Checks the target again, because a client or another restore may have written to it before it went offline. Unless
    /// it is occupied, also checks the files, moves the cluster's time, and creates the consumers.
    async fn check_offline_target(&mut self) -> Result<TargetContents> {
        if self.state.is_target_untouched
            && plan::check_target(&self.writer, &self.state.options).await?
                == TargetContents::Occupied
        {
            return Ok(TargetContents::Occupied);
        }
        // In all other cases, `prepare` has already checked the files.
        if self.plan.target == TargetContents::Empty && self.renaming.is_none() {
            self.check_files(Verification::Resumable).await?;
        }
        let advance = self.time_advance().await?;
        let connection = self.writer.client.connection();
        connection.advance_time_past(advance.past).await?;
        self.report.advanced_ms = advance.ahead_ms;
        self.create_consumers().await?;
        Ok(self.plan.target)
    }

    /// Writes the files that no earlier command has written, and ends the restore.
    async fn write_all(mut self) -> Result<RestoreReport> {
        self.state.is_target_untouched = false;
        self.writer.store(&self.state).await?;

        let files = self.files;
        let all_files = files.iter().map(|needed| needed.file).collect();
        let files_done = self.state.files_done;
        let mut report_file = file_counter(self.progress, "restoring", all_files, files_done);
        let remaining = files.get(files_done..).unwrap_or_default();

        self.writer.discard_history(&self.state).await?;
        self.write_data(remaining, &mut report_file).await?;
        // Further keys may have expired since a rehearsal.
        self.report.expired_keys = Some(self.count_expired_keys().await?);
        self.report.may_lack_keys = self.may_lack_keys();

        // Discard the history again, because it now contains the partly restored states. This must precede the system
        // records, because these create the indexes, which read the changelog.
        self.writer.discard_history(&self.state).await?;

        let mut users = None;
        if self.state.options.prefix.is_none() {
            self.report.has_inferred_definitions = self.system.is_inferred;
            users = self.write_system_records().await?;
        }
        if let Some(users) = &users {
            self.report.collisions = system::collisions(self.writer.client, users).await?;
        }
        self.writer.complete(&self.state, users).await?;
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
            let has_changes = step[0].file.section == Section::Changes;
            let writer = &self.writer;
            let writes = try_join_all(contents.iter().map(|rows| async move {
                if has_changes {
                    writer.write_changes(rows).await
                } else {
                    writer.write(rows).await
                }
            }));
            let (_, next_contents) = try_join(writes, self.read_step(next_step)).await?;
            for (needed, rows) in step.iter().zip(contents) {
                self.count_written(*needed, &rows);
            }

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
        if needed.file.section != Section::Sagas {
            self.report.writes += rows.len() as u64;
            self.note_expiries(needed.file, rows);
        }
    }

    /// Returns the rows to write for each file of a step.
    async fn read_step(&self, step: &[NeededFile<'_>]) -> Result<Vec<Vec<BackupRow>>> {
        try_join_all(step.iter().map(|needed| self.rows_to_write(*needed))).await
    }

    async fn rows_to_write(&self, needed: NeededFile<'_>) -> Result<Vec<BackupRow>> {
        let mut rows = self.select_rows(needed.file.section, self.read_file(needed).await?);
        if self.renaming.is_some() {
            Renaming::make_writable(&mut rows);
        }
        Ok(rows)
    }

    async fn read_file(&self, needed: NeededFile<'_>) -> Result<Vec<BackupRow>> {
        let id = needed.backup.id();
        self.location.read_rows(&id, needed.file).await?
    }

    /// Returns the rows of a file that belong to the restored keys and timestamp, sorted by key, and with their new prefix.
    fn select_rows(&self, section: Section, mut rows: Vec<BackupRow>) -> Vec<BackupRow> {
        if section != Section::Sagas {
            let is_restored = |key: &[u8]| self.keys.iter().any(|range| range.contains(key));
            rows.retain(|row| row.commit_ts <= self.plan.at.0 && is_restored(&row.key));
        }
        if section == Section::Changes {
            rows = last_of_each_key(rows).into_values().collect();
        }
        if let Some(renaming) = &self.renaming {
            for row in &mut rows {
                renaming.rename(row);
            }
        }
        rows
    }
}
