//! Restores backups. The rows are written with transactions, so the target cluster can have any topology.
//!
//! 1. Choose the backups, check that the target is empty, and verify all files that are needed.
//! 2. Move the cluster's time past the backups, and store a progress record in the cluster.
//! 3. Write the keys and the sagas. After each file, update the progress record.
//! 4. Discard the cluster's history, and write the leases and the definitions.
//! 5. Add the users, and delete the progress record. Sagas and the timers of leases start to run now.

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
use kvorum_types::{Error, ErrorKind, Result, Timestamp};

const UNIQUE_BUILD_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(24 * 60 * 60);
/// A later backup that is further ahead than this probably had a wrong clock, so a restore ignores its timestamp.
const MAX_LATER_BACKUP_AHEAD_MS: u64 = 24 * 60 * 60 * 1000;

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
/// options. Other clients must not write to the restored keys until it has finished.
///
/// # Errors
///
/// - `Invalid` if no backup covers the timestamp, or if the target is not empty. Nothing was written.
/// - `Corrupt` if a backup is damaged or incomplete. Nothing was written.
/// - `Denied` if this program or the cluster doesn't support the version of the backup. Nothing was written.
/// - `Conflict` if another command has continued or abandoned the restore.
/// - `Unavailable` or `Undetermined` if the cluster or the storage fails. The restore can then be continued.
pub async fn restore(
    client: &Client,
    location: &BackupLocation,
    mut options: RestoreOptions,
    progress: ReportProgress<'_>,
) -> Result<RestoreReport> {
    let entries = catalogue::list(location).await?;
    let mut writer = RestoreWriter::open(client, options.prefix.as_ref()).await?;
    let interrupted = interrupted_restore(&writer, &options).await?;
    let was_resumed = interrupted.is_some();
    let chain = match &interrupted {
        None => catalogue::chain_for(&entries, options.at)?,
        Some(state) => {
            options.at = state.options.at;
            let is_last = |entry: &&BackupEntry| {
                entry.id == state.backup
                    && entry.manifest().is_ok_and(|manifest| manifest.cluster_id == state.cluster_id)
            };
            catalogue::chain(&entries, entries.iter().find(is_last).ok_or_else(|| other_restore(state))?)?
        }
    };
    let last = *chain.last().ok_or_else(|| Error::corrupt("no backup was chosen"))?;
    check_version(client, last).await?;
    let at = *options.at.get_or_insert(last.ts);
    let files = needed_files(&chain, last, &options)?;
    let state = match interrupted {
        Some(state) if state.target_id != client.connection().cluster_id() => {
            return Err(Error::invalid(
                "the cluster was recovered during this restore, so restored keys may be missing. Nothing was done: \
                 run `kvorum backup abandon-restore`, and restore again",
            ));
        }
        Some(state) => state,
        None => new_restore(client, last, options).await?,
    };
    let remaining = files.get(state.files_done..).unwrap_or_default();
    let mut count = file_counter(progress, "verifying", remaining.iter().map(|(_, file)| *file).collect());
    for (id, file) in remaining {
        location.read_rows(id, file).await??;
        count(file);
    }
    let advanced_ms = advance_time(client, &entries, at, &state).await?;
    if was_resumed {
        writer.store(&state).await?;
    } else {
        // The verification may have taken long, so check the target again.
        let checked_ts = client.timestamp().await?;
        if let Some(other) = interrupted_restore(&writer, &state.options).await? {
            return Err(other_restore(&other));
        }
        writer.begin(&state, checked_ts).await?;
    }
    let backups = chain.iter().map(|one| one.id()).collect();
    let at_or_before = chain.iter().rfind(|manifest| manifest.ts <= at);
    let may_lack_keys = last.lacks_keys || at_or_before.is_some_and(|manifest| manifest.lacks_keys);
    let report = RestoreReport { at, backups, was_resumed, may_lack_keys, advanced_ms, ..Default::default() };
    RunningRestore { writer, location, state, report }.run(remaining, progress).await
}

/// Checks that all nodes can read the rows of a backup, and of the backups before it.
async fn check_version(client: &Client, last: &Manifest) -> Result<()> {
    let (needed, actual) = (last.cluster_version, BackupSource::Cluster(client).cluster_version().await?);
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
    let (now, mut target) = (client.timestamp().await?, at);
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

async fn new_restore(client: &Client, last: &Manifest, options: RestoreOptions) -> Result<RestoreProgress> {
    let discards_history = match &options.prefix {
        Some(prefix) => {
            last.cluster_id != client.connection().cluster_id() && !has_keys_outside(client, prefix).await?
        }
        None => true,
    };
    let state = RestoreProgress::new(client, last.cluster_id.clone(), last.id(), options);
    Ok(RestoreProgress { discards_history, ..state })
}

struct RunningRestore<'a> {
    writer: RestoreWriter<'a>,
    location: &'a BackupLocation,
    state: RestoreProgress,
    report: RestoreReport,
}

impl RunningRestore<'_> {
    async fn run(
        mut self,
        files: &[(String, &DataFile)],
        progress: ReportProgress<'_>,
    ) -> Result<RestoreReport> {
        let (data, system) =
            files.split_at(files.partition_point(|(_, file)| file.section != Section::System));
        let mut count = file_counter(progress, "restoring", files.iter().map(|(_, file)| *file).collect());
        self.writer.discard_history(&self.state).await?;
        for (id, file) in data {
            self.write_data(id, file).await?;
            count(file);
        }
        // The snapshots during the restore are incomplete. This precedes the indexes, which read the changelog.
        self.writer.discard_history(&self.state).await?;
        // These files don't count as done, because a command that continues needs the users from them.
        let mut users = None;
        for (id, file) in system {
            users = self.write_system(id, file).await?.or(users);
            count(file);
        }
        if let Some(users) = &users {
            self.report.collisions = collisions(self.writer.client, users).await?;
        }
        self.writer.finish(users).await?;
        Ok(self.report)
    }

    async fn write_data(&mut self, id: &str, file: &DataFile) -> Result<()> {
        let mut rows = self.location.read_rows(id, file).await??;
        if file.section != Section::Sagas {
            let range = key_range(self.state.options.prefix.as_ref());
            rows.retain(|row| row.commit_ts <= self.report.at.0 && range.contains(&row.key));
            rows = last_of_each_key(rows).into_values().collect();
            self.report.writes += rows.len() as u64;
        }
        self.writer.write(&rows).await?;
        self.state.files_done += 1;
        self.writer.store(&self.state).await
    }

    /// Writes the records in a file, except for the one with the users, which it returns.
    async fn write_system(&mut self, id: &str, file: &DataFile) -> Result<Option<BackupRow>> {
        let (mut users, mut others) = (None, Vec::new());
        for row in self.location.read_rows(id, file).await?? {
            if keyspace::index_records().contains(&row.key) {
                self.create_index(row.value.as_deref().unwrap_or_default()).await?;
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
        let was_active = index.active.is_some();
        let Some(version) = index.active.or(index.building).filter(|_| !index.dropped) else { return Ok(()) };
        // Stop here if the restore was abandoned.
        self.writer.store(&self.state).await?;
        let mut spec = convert::index_spec_to_proto(&version.spec);
        if version.spec.kind != IndexKind::Unique || !was_active {
            self.report.indexes.push(self.writer.client.connection().create_index(spec).await?.name);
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
            warning = format!(
                "index {0} was restored with the kind value, because its rows have duplicates: list them with `kvorum \
                 query {0} --duplicates`, correct them, and run `kvorum index create` with `--kind unique --if-changed`",
                client.connection().ensure_index(spec).await?.name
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
        value
            .map_or(Ok(AccessRules::default()), |value| codec::decode(value, "the record of users and roles"))
    };
    let existing = decode(read_value(client, &users.key, Timestamp::ZERO).await?.as_deref())?;
    Ok(existing.merge(decode(users.value.as_deref())?)?.1)
}

/// Returns the files to restore, in order, each with the id of its backup.
fn needed_files<'a>(
    chain: &[&'a Manifest],
    last: &'a Manifest,
    options: &RestoreOptions,
) -> Result<Vec<(String, &'a DataFile)>> {
    let files_of = |manifest: &'a Manifest, section| {
        manifest
            .files
            .iter()
            .filter(move |file| file.section == section)
            .map(move |file| (manifest.id(), file))
    };
    let keys =
        chain.iter().flat_map(|one| files_of(one, Section::Keys).chain(files_of(one, Section::Changes)));
    let mut files: Vec<_> = keys.collect();
    if options.prefix.is_some() {
        return Ok(files);
    }
    if !options.without_sagas {
        let has_sagas = chain.iter().rev().take(2).any(|one| files_of(one, Section::Sagas).next().is_some());
        if has_sagas && options.at != Some(last.ts) {
            return Err(Error::invalid(format!(
                "sagas and workflows can be restored only to the timestamp of a backup, such as {} or {}. Nothing was written: use one \
                 of these timestamps, or add --without-sagas to omit both",
                last.previous_ts().unwrap_or(last.ts),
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
    let mut has_data = has_rows(client, [key_range(options.prefix.as_ref())]).await?;
    if !has_data && options.prefix.is_none() {
        has_data = has_rows(client, [keyspace::saga_range(), keyspace::saga_records()]).await?
            || client.connection().indexes().await?.iter().any(|index| !index.dropped);
    }
    match writer.progress()? {
        Some(stored) if stored.is_abandoned => Err(Error::invalid(
            "an earlier restore was abandoned, but not all of its data was deleted. Nothing was written: repeat \
             `kvorum backup abandon-restore`",
        )),
        _ if !has_data => Ok(None),
        Some(stored)
            if stored.options
                == (RestoreOptions { at: options.at.or(stored.options.at), ..options.clone() }) =>
        {
            Ok(Some(stored))
        }
        Some(stored) => Err(other_restore(&stored)),
        None if options.prefix.is_some() => Err(Error::invalid(
            "the cluster already has keys with this prefix. Nothing was written: first delete them with `kvorum delete \
             --prefix`",
        )),
        None => Err(Error::invalid(
            "the cluster already has keys, indexes or sagas. Nothing was written: restore into a new cluster, or restore \
             only some keys with --prefix",
        )),
    }
}
