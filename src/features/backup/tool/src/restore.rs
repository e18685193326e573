//! Restores backups. The rows are written with transactions, so the target cluster can have any topology.
//!
//! 1. Choose the backups, check that the target is empty, and store a progress record in the cluster.
//! 2. Verify all files that are needed, and move the cluster's time past the backups.
//! 3. Write the keys and the sagas, in steps. A step writes one file of each of several key ranges, or one file of
//!    changes. Between steps, update the progress record.
//! 4. Discard the cluster's history, and write the leases and the definitions.
//! 5. Add the users, and delete the progress record. Sagas and the timers of leases start to run now.

use futures::future::{try_join, try_join_all};

use crate::catalogue::{self, BackupEntry};
use crate::location::BackupLocation;
use crate::progress::{ReportProgress, file_counter};
use crate::restore_record::{
    RestoreOptions, RestoreProgress, RestoreWriter, check_no_overlap, other_restore,
};
use crate::source::BackupSource;
use crate::target::{
    MAX_ADVANCE_IN_USE_MS, has_keys_outside, has_rows, key_range, last_of_each_key, read_value,
};
use kvorum_access::{AccessRules, NameCollisions};
use kvorum_backup_format::manifest::{DataFile, Manifest, Section};
use kvorum_client::Client;
use kvorum_definitions::index::{CatalogueEntry, IndexKind};
use kvorum_protocol::convert;
use kvorum_protocol::v1::BackupRow;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{Error, ErrorKind, KeyPrefix, KeyRange, Result, Timestamp};

const UNIQUE_BUILD_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(24 * 60 * 60);
/// A later backup that is further ahead than this probably had a wrong clock, so a restore ignores its timestamp.
const MAX_LATER_BACKUP_AHEAD_MS: u64 = 24 * 60 * 60 * 1000;
/// The default number of replicas.
const NODES_PER_RANGE: usize = 3;
/// How often the progress is stored while a snapshot is written. Its record sorts before all restored keys, so a table
/// file that contains it overlaps all earlier files, and can't be moved to the next level without a rewrite.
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
/// - `Invalid` if no backup covers the timestamp, or if the target is not empty. Nothing was written.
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
    let entries = catalogue::list(location).await?;
    let checked_ts = client.timestamp().await?;
    let mut writer = RestoreWriter::open(client, options.prefix.as_ref()).await?;
    let interrupted = interrupted_restore(&writer, &options).await?;
    let has_data = interrupted.is_some();

    // An interrupted restore continues with its backups, even if there are newer ones.
    let chain = match &interrupted {
        None => catalogue::chain_for(&entries, options.at)?,
        Some(state) => {
            options.at = state.options.at;
            chain_of_interrupted(&entries, state)?
        }
    };
    let last = *chain
        .last()
        .ok_or_else(|| Error::corrupt("no backup was chosen"))?;
    check_version(client, last).await?;
    let at = *options.at.get_or_insert(last.ts);

    let state = match interrupted {
        Some(state) if state.target_id != client.connection().cluster_id() => {
            return Err(Error::invalid(
                "the cluster was recovered during this restore, so restored keys may be missing. Nothing was done: \
                 run `kvorum backup abandon-restore`, and restore again",
            ));
        }
        Some(state) => state,
        None => new_restore(&writer, last, options, parallelism).await?,
    };
    let files = needed_files(&chain, last, &state)?;
    if has_data {
        writer.store(&state).await?;
    } else {
        writer.begin(&state, checked_ts).await?;
    }

    let backups = chain.iter().map(|one| one.id()).collect();
    let at_or_before = chain.iter().rfind(|manifest| manifest.ts <= at);
    let may_lack_keys = last.lacks_keys || at_or_before.is_some_and(|manifest| manifest.lacks_keys);
    let was_resumed = has_data || state.files_verified > 0;
    let report = RestoreReport {
        at,
        backups,
        was_resumed,
        may_lack_keys,
        ..Default::default()
    };
    let mut running = RunningRestore {
        writer,
        location,
        state,
        report,
        parallelism: parallelism.max(1),
        progress,
    };

    if let Err(error) = running.prepare(&files, &entries).await {
        // Leave no record of a restore that has written nothing, and can never finish.
        let is_permanent = matches!(
            error.kind,
            ErrorKind::Corrupt | ErrorKind::Invalid | ErrorKind::Denied
        );
        if is_permanent && running.state.is_target_untouched {
            running.writer.finish(None).await?;
        }
        return Err(error);
    }
    running.run(&files).await
}

/// Returns the backups that an interrupted restore has chosen.
fn chain_of_interrupted<'a>(
    entries: &'a [BackupEntry],
    state: &RestoreProgress,
) -> Result<Vec<&'a Manifest>> {
    for entry in entries {
        if entry.id == state.backup
            && let Ok(manifest) = entry.manifest()
            && manifest.cluster_id == state.cluster_id
        {
            return catalogue::chain(entries, entry);
        }
    }
    Err(other_restore(state))
}

/// Checks that all nodes can read the rows of a backup, and of the backups before it.
async fn check_version(client: &Client, last: &Manifest) -> Result<()> {
    let needed = last.cluster_version;
    let actual = BackupSource::Cluster(client).cluster_version().await?;
    if actual >= needed {
        return Ok(());
    }
    Err(Error::denied(format!(
        "the backup has version {needed}, but the cluster has only version {actual}. Nothing was written: finish the \
         upgrade of the cluster first; `kvorum cluster nodes` shows its state"
    )))
}

/// Moves the cluster's time past the restored state at `at`. Returns by how many milliseconds.
async fn advance_time(
    client: &Client,
    entries: &[BackupEntry],
    at: Timestamp,
    state: &RestoreProgress,
) -> Result<u64> {
    let now = client.timestamp().await?;
    let mut target = at;
    if state.discards_history {
        // The original cluster has issued the timestamps of its later backups too.
        for later in entries.iter().filter_map(|entry| entry.manifest().ok()) {
            if later.ts.ms() <= target.max(now).ms() + MAX_LATER_BACKUP_AHEAD_MS {
                target = target.max(later.ts);
            }
        }
    }
    let ahead_ms = target.ms().saturating_sub(now.ms());
    if !state.discards_history && ahead_ms > MAX_ADVANCE_IN_USE_MS {
        return Err(Error::invalid(format!(
            "the backup is {ahead_ms} ms ahead of the cluster's time, but the limit for a cluster with other keys is \
             {MAX_ADVANCE_IN_USE_MS} ms. Nothing was written: correct the clocks, or restore into a new cluster"
        )));
    }
    client.connection().advance_time_past(target).await?;
    Ok(ahead_ms)
}

/// Returns the first progress of a restore into an empty target.
async fn new_restore(
    writer: &RestoreWriter<'_>,
    last: &Manifest,
    options: RestoreOptions,
    parallelism: usize,
) -> Result<RestoreProgress> {
    let client = writer.client;
    // Ranges whose rows arrive in the same shard and on the same nodes would only cause more compactions.
    let nodes = client.connection().map().await?.nodes.len();
    let keys = options
        .prefix
        .as_ref()
        .map_or_else(KeyRange::all, KeyPrefix::range);
    let (_, shards) = client.connection().covering_shards(&keys);
    let mut state = RestoreProgress::new(client, last.cluster_id.clone(), last.id(), options);
    state.ranges = shards.max(nodes / NODES_PER_RANGE).min(parallelism).max(1);
    state.discards_history = discards_history(client, &state).await?;
    state.is_target_untouched = true;
    if let Some(earlier) = writer.progress()? {
        // An earlier command can still write until this one has replaced its record.
        state.is_target_untouched = earlier.is_target_untouched;
        if earlier.cluster_id == state.cluster_id
            && earlier.backup == state.backup
            && earlier.options == state.options
        {
            state.ranges = earlier.ranges;
            state.files_verified = earlier.files_verified;
        }
    }
    Ok(state)
}

/// Whether the restore replaces all data: it has no prefix, or the backup is of another cluster and the target has no
/// keys outside the prefix.
async fn discards_history(client: &Client, state: &RestoreProgress) -> Result<bool> {
    let Some(prefix) = &state.options.prefix else {
        return Ok(true);
    };
    Ok(state.cluster_id != state.target_id && !has_keys_outside(client, prefix).await?)
}

#[derive(Clone, Copy)]
struct NeededFile<'a> {
    backup: &'a Manifest,
    file: &'a DataFile,
}

struct RunningRestore<'a> {
    writer: RestoreWriter<'a>,
    location: &'a BackupLocation,
    state: RestoreProgress,
    report: RestoreReport,
    parallelism: usize,
    progress: ReportProgress<'a>,
}

impl RunningRestore<'_> {
    /// Does everything that precedes the first row.
    async fn prepare(&mut self, files: &[NeededFile<'_>], entries: &[BackupEntry]) -> Result<()> {
        let location = self.location;
        let all = files.iter().map(|needed| needed.file).collect();
        let mut count = file_counter(self.progress, "verifying", all, self.state.files_verified);
        let unverified = files.get(self.state.files_verified..).unwrap_or_default();
        for step in unverified.chunks(self.parallelism) {
            let checks = step.iter().map(|needed| async {
                location
                    .check_file(&needed.backup.id(), needed.file)
                    .await?
            });
            try_join_all(checks).await?;
            self.state.files_verified += step.len();
            self.writer.store(&self.state).await?;
            for needed in step {
                count(needed.file);
            }
        }

        let client = self.writer.client;
        if self.state.is_target_untouched {
            // The verification may have taken long, so check the target again.
            interrupted_restore(&self.writer, &self.state.options).await?;
            self.state.discards_history = discards_history(client, &self.state).await?;
        }
        self.report.advanced_ms =
            advance_time(client, entries, self.report.at, &self.state).await?;
        Ok(())
    }

    async fn run(mut self, files: &[NeededFile<'_>]) -> Result<RestoreReport> {
        self.state.is_target_untouched = false;
        self.writer.store(&self.state).await?;
        let all = files.iter().map(|needed| needed.file).collect();
        let mut count = file_counter(self.progress, "restoring", all, self.state.files_done);
        let files = files.get(self.state.files_done..).unwrap_or_default();
        let data_files = files.partition_point(|needed| needed.file.section != Section::System);
        let (data, system) = files.split_at(data_files);

        self.writer.discard_history(&self.state).await?;
        self.write_data(data, &mut count).await?;
        // The snapshots during the restore are incomplete. This precedes the indexes, which read the changelog.
        self.writer.discard_history(&self.state).await?;

        // These files don't count as done, because a command that continues needs the users from them.
        let mut users = None;
        for NeededFile { backup, file } in system {
            users = self.write_system(&backup.id(), file).await?.or(users);
            count(file);
        }
        if let Some(users) = &users {
            self.report.collisions = collisions(self.writer.client, users).await?;
        }
        self.writer.finish(users).await?;
        Ok(self.report)
    }

    /// Writes files in steps, and reads those of the next step in the meantime.
    async fn write_data(
        &mut self,
        files: &[NeededFile<'_>],
        count: &mut impl FnMut(&DataFile),
    ) -> Result<()> {
        let step_files = self.state.ranges.clamp(1, self.parallelism);
        // The files of a snapshot have different keys. Changes must be written in their order.
        let independent = files.chunk_by(|a, b| {
            a.file.section == b.file.section && a.file.section != Section::Changes
        });
        let mut steps = independent.flat_map(|files| files.chunks(step_files));
        let mut step = steps.next().unwrap_or_default();
        let mut contents = self.read_step(step).await?;
        let mut saved_files = self.state.files_done;
        while !step.is_empty() {
            let next_step = steps.next().unwrap_or_default();
            let writes = try_join_all(contents.iter().map(|rows| self.writer.write(rows)));
            let (_, next_contents) = try_join(writes, self.read_step(next_step)).await?;
            self.state.files_done += step.len();

            let has_changes = step[0].file.section == Section::Changes;
            let unsaved_files = self.state.files_done - saved_files;
            if has_changes || unsaved_files * MAX_SNAPSHOT_CHECKPOINTS >= files.len() {
                self.writer.store(&self.state).await?;
                saved_files = self.state.files_done;
            }

            for (needed, rows) in step.iter().zip(contents) {
                if needed.file.section != Section::Sagas {
                    self.report.writes += rows.len() as u64;
                }
                self.report.may_lack_keys |= may_end_within_import(*needed, &rows, self.report.at);
                count(needed.file);
            }
            step = next_step;
            contents = next_contents;
        }
        Ok(())
    }

    async fn read_step(&self, step: &[NeededFile<'_>]) -> Result<Vec<Vec<BackupRow>>> {
        try_join_all(step.iter().map(|needed| self.rows_to_write(*needed))).await
    }

    async fn rows_to_write(
        &self,
        NeededFile { backup, file }: NeededFile<'_>,
    ) -> Result<Vec<BackupRow>> {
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

    /// Writes the records in a file, except for the one with the users, which it returns.
    async fn write_system(&mut self, id: &str, file: &DataFile) -> Result<Option<BackupRow>> {
        let mut users = None;
        let mut others = Vec::new();
        for row in self.location.read_rows(id, file).await?? {
            if keyspace::index_records().contains(&row.key) {
                self.create_index(row.value.as_deref().unwrap_or_default())
                    .await?;
            } else if row.key == keyspace::ACCESS_RULES {
                users = Some(row);
            } else {
                others.push(row);
            }
        }
        self.writer.write(&others).await?;
        Ok(users)
    }

    async fn create_index(&mut self, record: &[u8]) -> Result<()> {
        let index: CatalogueEntry = codec::decode(record, "an index in the backup")?;
        if index.dropped {
            return Ok(());
        }
        let was_active = index.is_in_use();
        let Some(version) = index.active.or(index.building) else {
            return Ok(());
        };

        // Stop here if the restore was abandoned.
        self.writer.store(&self.state).await?;
        let mut spec = convert::index_spec_to_proto(&version.spec);
        if version.spec.kind != IndexKind::Unique || !was_active {
            let created = self.writer.client.connection().create_index(spec).await?;
            self.report.indexes.push(created.name);
            return Ok(());
        }
        // Applications rely on a unique index as soon as the restore has ended.
        let client = self.writer.client.with_deadline(UNIQUE_BUILD_TIMEOUT);
        let error = match client.connection().ensure_index(spec.clone()).await {
            Err(error) if error.kind == ErrorKind::Invalid => error,
            built => return built.map(drop),
        };
        let mut warning = error.message.clone();
        // With `--at`, the rows can be older than the index, and have duplicates. Its queries must still work.
        if error.is_duplicate() {
            self.writer.store(&self.state).await?;
            client.connection().drop_index(&spec.name).await?;
            spec.kind = IndexKind::Value.name().into();
            let name = client.connection().ensure_index(spec).await?.name;
            warning = format!(
                "index {name} was restored with the kind value, because its rows have duplicates: list them with \
                 `kvorum query {name} --duplicates`, correct them, and run `kvorum index create` with `--kind unique \
                 --if-changed`"
            );
        }
        self.report.index_warnings.push(warning);
        Ok(())
    }
}

/// Returns the collisions that the node will resolve when it adds these users. Only a node can add them, because
/// clients don't receive the token keys of the existing users.
async fn collisions(client: &Client, users: &BackupRow) -> Result<NameCollisions> {
    let decode = |value: Option<&[u8]>| {
        value.map_or(Ok(AccessRules::default()), |value| {
            codec::decode(value, "the record of users and roles")
        })
    };
    let existing = read_value(client, &users.key, Timestamp::ZERO).await?;
    let existing = decode(existing.as_deref())?;
    let restored = decode(users.value.as_deref())?;
    let (_, collisions) = existing.merge(restored)?;
    Ok(collisions)
}

/// Returns whether `rows` contain imported or restored values, and the rest of their backup is left out because it
/// follows the timestamp `at`. An import that begins and ends between two backups leaves no other trace.
fn may_end_within_import(needed: NeededFile<'_>, rows: &[BackupRow], at: Timestamp) -> bool {
    let is_imported = |row: &BackupRow| row.value.is_some() && row.original_ts != row.commit_ts;
    needed.file.section == Section::Changes && at < needed.backup.ts && rows.iter().any(is_imported)
}

/// Divides `items` into at most `runs` runs, and returns the first item of each run, then the second one, and so on.
fn interleave<T: Copy>(items: &[T], runs: usize) -> Vec<T> {
    let run_length = items.len().div_ceil(runs.max(1));
    (0..run_length)
        .flat_map(|offset| items[offset..].iter().step_by(run_length).copied())
        .collect()
}

/// Returns the files to restore, in order.
fn needed_files<'a>(
    chain: &[&'a Manifest],
    last: &'a Manifest,
    state: &RestoreProgress,
) -> Result<Vec<NeededFile<'a>>> {
    let options = &state.options;
    let files_of = |backup: &'a Manifest, section| {
        backup
            .files
            .iter()
            .filter(move |file| file.section == section)
            .map(move |file| NeededFile { backup, file })
    };

    // Files that are written in the same step come from different key ranges.
    let keys: Vec<_> = chain
        .iter()
        .flat_map(|one| files_of(one, Section::Keys))
        .collect();
    let mut files = interleave(&keys, state.ranges);
    files.extend(chain.iter().flat_map(|one| files_of(one, Section::Changes)));
    if options.prefix.is_some() {
        return Ok(files);
    }

    // Sagas have no changelog, so their state is known only at the timestamps of backups.
    if !options.without_sagas {
        let has_sagas = chain
            .iter()
            .rev()
            .take(2)
            .any(|one| files_of(one, Section::Sagas).next().is_some());
        if has_sagas && options.at != Some(last.ts) {
            return Err(Error::invalid(format!(
                "sagas and workflows can be restored only to the timestamp of a backup, such as {} or {}. Nothing was written: use one \
                 of these timestamps, or add --without-sagas to omit both",
                last.first_ts(),
                last.ts
            )));
        }
        files.extend(files_of(last, Section::Sagas));
    }
    files.extend(files_of(last, Section::System));
    Ok(files)
}

/// Returns the progress of an interrupted restore with these options, or `None` if the target is empty. Fails if the
/// target contains anything else.
async fn interrupted_restore(
    writer: &RestoreWriter<'_>,
    options: &RestoreOptions,
) -> Result<Option<RestoreProgress>> {
    let client = writer.client;
    check_no_overlap(client, options).await?;
    let has_data = has_restorable_data(client, options).await?;
    let stored = writer
        .progress()?
        .filter(|stored| !stored.is_target_untouched);
    if stored.as_ref().is_some_and(|stored| stored.is_abandoned) {
        return Err(Error::invalid(
            "an earlier restore was abandoned, but not all of its data was deleted. Nothing was written: repeat \
             `kvorum backup abandon-restore`",
        ));
    }
    if !has_data {
        return Ok(None);
    }
    let Some(stored) = stored else {
        return Err(target_not_empty(options));
    };

    // Without --at, a command continues at the timestamp of the first one.
    let continued = RestoreOptions {
        at: options.at.or(stored.options.at),
        ..options.clone()
    };
    if stored.options != continued {
        return Err(other_restore(&stored));
    }
    Ok(Some(stored))
}

/// Returns whether the cluster has anything that a restore with these options would write, other than users.
async fn has_restorable_data(client: &Client, options: &RestoreOptions) -> Result<bool> {
    if has_rows(client, [key_range(options.prefix.as_ref())]).await? {
        return Ok(true);
    }
    if options.prefix.is_some() {
        return Ok(false);
    }
    if has_rows(client, [keyspace::saga_range(), keyspace::saga_records()]).await? {
        return Ok(true);
    }
    let indexes = client.connection().indexes().await?;
    Ok(indexes.iter().any(|index| !index.dropped))
}

fn target_not_empty(options: &RestoreOptions) -> Error {
    if options.prefix.is_some() {
        return Error::invalid(
            "the cluster already has keys with this prefix. Nothing was written: first delete them with `kvorum delete \
             --prefix`",
        );
    }
    Error::invalid(
        "the cluster already has keys, indexes or sagas. Nothing was written: restore into a new cluster, or restore \
         only some keys with --prefix",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interleaving_keeps_each_file_once() {
        assert_eq!(interleave(&[0, 1, 2, 3, 4, 5, 6], 3), [0, 3, 6, 1, 4, 2, 5]);
        for (count, runs) in itertools::iproduct!(0..20, 0..8) {
            let files = Vec::from_iter(0..count);
            let mut interleaved = interleave(&files, runs);
            interleaved.sort_unstable();
            assert_eq!(interleaved, files);
        }
    }
}
