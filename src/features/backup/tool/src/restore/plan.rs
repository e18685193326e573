//! Decides what a command restores: it begins a new restore in an empty target, or continues an interrupted one.
//! Nothing here writes to the cluster.
//!
//! A restore can take several *commands*, which are runs of `kvorum backup restore`. The *target* is the part of the cluster
//! that it fills: everything, or the keys with a prefix. Its *progress* is stored in a record in the cluster. A restore
//! first verifies the backup's files, and only then writes rows. Until then, the record says that the target is *untouched*.
//!
//! | Data in the target | Record | Result |
//! | --- | --- | --- |
//! | no | none, or not abandoned | a new restore, which skips the files that the same restore has already verified |
//! | yes | touched, with the same options and timestamp | the interrupted restore continues |
//! | yes | touched, without `--at`, and older than the newest backup | the rows are *outdated*: a new restore deletes them |
//! | yes | touched, with other options | an error |
//! | yes | none, or untouched | the target is *occupied*, because other clients have written the data |
//! | any | touched and abandoned | an error, until its data has been deleted |

use crate::catalogue::{self, BackupEntry};
use crate::injected_bugs::IGNORES_NEWER_BACKUPS;
use crate::restore_record::{
    RecordedOptions, RestoreProgress, RestoreWriter, check_no_overlap, other_restore,
};
use crate::source::wait_for_version;
use crate::target::{has_keys_outside, has_rows, target_ranges};
use kvorum_backup_format::manifest::Manifest;
use kvorum_client::Client;
use kvorum_definitions::lease_keys;
use kvorum_types::{Error, KeyRange, Result, Timestamp, bugs};

/// The default number of replicas.
const NODES_PER_RANGE: usize = 3;

pub(super) struct RestorePlan<'a> {
    /// A full backup, and the incremental backups that continue it.
    pub chain: Vec<&'a Manifest>,
    /// The last backup of the chain.
    pub last: &'a Manifest,
    /// The timestamp whose state is restored.
    pub at: Timestamp,
    /// The progress from which this command starts.
    pub state: RestoreProgress,
    pub target: TargetContents,
}

/// What the target contains.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TargetContents {
    Empty,
    /// The rows of an interrupted command with the same options.
    Interrupted,
    /// The rows of an interrupted command that has chosen other backups. If it is still running, it may not have written
    /// them yet.
    Outdated,
    /// The data of clients.
    Occupied,
}

impl<'a> RestorePlan<'a> {
    pub async fn choose(
        writer: &RestoreWriter<'_>,
        entries: &'a [BackupEntry],
        options: RecordedOptions,
        parallelism: usize,
    ) -> Result<Self> {
        let target = check_target(writer, &options).await?;
        match writer.progress()? {
            Some(state)
                if target == TargetContents::Interrupted
                    && !is_outdated(&state, entries, options.at)? =>
            {
                Self::for_interrupted(writer.client, entries, state).await
            }
            _ => Self::for_new_restore(writer, entries, options, parallelism, target).await,
        }
    }

    async fn for_new_restore(
        writer: &RestoreWriter<'_>,
        entries: &'a [BackupEntry],
        options: RecordedOptions,
        parallelism: usize,
        mut target: TargetContents,
    ) -> Result<Self> {
        let chain = catalogue::chain_for(entries, options.at)?;
        let last = last_of(&chain)?;
        check_version(writer.client, last).await?;

        let mut state = first_progress(writer.client, last, options, parallelism).await?;
        match writer.progress()? {
            Some(earlier) if is_same_restore(&earlier, &state) => {
                // The target was empty when it was checked. But the earlier command may still be running, and can write
                // rows until this one has replaced its record.
                state.is_target_untouched = earlier.is_target_untouched;

                // Don't verify the earlier command's files again. `files_verified` counts files in an order that depends
                // on the number of ranges, so that number must be kept too.
                state.ranges = earlier.ranges;
                state.files_verified = earlier.files_verified;
                state.may_end_within_import = earlier.may_end_within_import;
            }
            Some(earlier) if !earlier.is_target_untouched => target = TargetContents::Outdated,
            _ => {}
        }
        Ok(Self {
            chain,
            last,
            at: state.restored_ts(),
            state,
            target,
        })
    }

    async fn for_interrupted(
        client: &Client,
        entries: &'a [BackupEntry],
        state: RestoreProgress,
    ) -> Result<Self> {
        let chain = chain_of_interrupted(entries, &state)?;
        let last = last_of(&chain)?;
        check_version(client, last).await?;

        if state.target_id != client.connection().cluster_id() {
            return Err(Error::invalid(
                "the cluster was recovered during this restore, so restored keys may be missing. Nothing was done: \
                 run `kvorum backup abandon-restore`, and restore again",
            ));
        }
        Ok(Self {
            chain,
            last,
            at: state.restored_ts(),
            state,
            target: TargetContents::Interrupted,
        })
    }

    /// Returns the backup before the last one, if the restored timestamp is between the two.
    pub fn backup_before(&self) -> Option<&'a Manifest> {
        let before = self.chain.iter().rev().nth(1).copied();
        before.filter(|_| self.at < self.last.ts)
    }
}

fn last_of<'a>(chain: &[&'a Manifest]) -> Result<&'a Manifest> {
    let last = chain.last().copied();
    last.ok_or_else(|| Error::corrupt("no backup was chosen"))
}

/// Returns the cluster and the timestamp that a first attempt with the option `at` would restore.
pub(super) fn requested_state(
    entries: &[BackupEntry],
    at: Option<Timestamp>,
) -> Result<(&str, Timestamp)> {
    let last = last_of(&catalogue::chain_for(entries, at)?)?;
    Ok((&last.cluster_id, at.unwrap_or(last.ts)))
}

/// Returns whether an interrupted restore must begin again, because there is a newer backup, or because its own backups
/// were pruned. Fails if the command asks for another cluster or an earlier state, or lacks the first command's `at`.
fn is_outdated(
    stored: &RestoreProgress,
    entries: &[BackupEntry],
    at: Option<Timestamp>,
) -> Result<bool> {
    if bugs::on(IGNORES_NEWER_BACKUPS) {
        return Ok(false);
    }
    let (cluster_id, requested) = requested_state(entries, at)?;
    let is_later = requested > stored.restored_ts();
    if cluster_id != stored.cluster_id
        || requested < stored.restored_ts()
        || (is_later && stored.options.at.is_some())
    {
        return Err(other_restore(stored));
    }
    Ok(is_later || chain_of_interrupted(entries, stored).is_err())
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
pub(super) async fn check_version(client: &Client, last: &Manifest) -> Result<()> {
    let needed = last.cluster_version;
    let actual = wait_for_version(client, needed).await?;
    if actual >= needed {
        return Ok(());
    }
    Err(Error::denied(format!(
        "the backup has version {needed}, but the cluster has only version {actual}. Nothing was written: finish the \
         upgrade of the cluster first; `kvorum cluster nodes` shows its state"
    )))
}

/// Returns the first progress of a restore into an empty target.
async fn first_progress(
    client: &Client,
    last: &Manifest,
    options: RecordedOptions,
    parallelism: usize,
) -> Result<RestoreProgress> {
    let ranges = useful_ranges(client, &options).await?;
    let mut state = RestoreProgress::new(client, last.cluster_id.clone(), last.id(), options);
    state.ranges = ranges.min(parallelism).max(1);
    state.discards_history = discards_history(client, &state).await?;
    state.is_target_untouched = true;
    Ok(state)
}

/// Returns whether two restores write the same rows.
fn is_same_restore(earlier: &RestoreProgress, new: &RestoreProgress) -> bool {
    earlier.cluster_id == new.cluster_id
        && earlier.backup == new.backup
        && earlier.restored_ts() == new.restored_ts()
        && has_same_options(earlier, &new.options)
}

/// Returns how many key ranges are worth writing at the same time. Ranges whose rows arrive in the same shard and on
/// the same nodes would only cause more compactions.
async fn useful_ranges(client: &Client, options: &RecordedOptions) -> Result<usize> {
    let nodes = client.connection().map().await?.nodes.len();
    let keys = match &options.prefix {
        Some(prefix) => prefix.range(),
        None => KeyRange::all(),
    };
    let (_, shards) = client.connection().covering_shards(&keys);
    Ok(shards.max(nodes / NODES_PER_RANGE))
}

/// Whether the restore replaces all data: it has no prefix, or the backup is of another cluster and the target has no
/// keys outside the prefix.
pub(super) async fn discards_history(client: &Client, state: &RestoreProgress) -> Result<bool> {
    let Some(prefix) = &state.options.prefix else {
        return Ok(true);
    };
    Ok(state.cluster_id != state.target_id && !has_keys_outside(client, prefix).await?)
}

/// Finds out what the target contains. Fails if that is the data of another restore.
pub(super) async fn check_target(
    writer: &RestoreWriter<'_>,
    options: &RecordedOptions,
) -> Result<TargetContents> {
    let client = writer.client;
    check_no_overlap(client, options).await?;
    let has_data = has_restorable_data(client, options).await?;

    // The record of a restore that has written no rows doesn't explain any data in the target.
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
        return Ok(TargetContents::Empty);
    }
    let Some(stored) = stored else {
        return Ok(TargetContents::Occupied);
    };
    if !has_same_options(&stored, options) {
        return Err(other_restore(&stored));
    }
    Ok(TargetContents::Interrupted)
}

/// Returns whether a command has the options of the restore with the progress `stored`. Without `at`, only the location can
/// show whether it also asks for the same timestamp.
pub(super) fn has_same_options(stored: &RestoreProgress, options: &RecordedOptions) -> bool {
    let with_stored_at = RecordedOptions {
        at: stored.options.at,
        ..options.clone()
    };
    stored.options == with_stored_at && options.at.is_none_or(|at| at == stored.restored_ts())
}

/// Returns whether the cluster has anything that a restore with these options would write, other than users, and
/// leases without keys.
async fn has_restorable_data(client: &Client, options: &RecordedOptions) -> Result<bool> {
    let mut ranges = target_ranges(options.prefix.as_ref());
    ranges.retain(|range| *range != lease_keys::lease_records());
    // The successors of indexes remain from an earlier restore, even after these indexes were dropped.
    let successors = [kvorum_definitions::index::keys::successor_records()];
    let ranges = Vec::from_iter(
        ranges
            .iter()
            .flat_map(|range| range.without(range.overlapping(&successors))),
    );
    if has_rows(client, ranges).await? {
        return Ok(true);
    }
    if options.prefix.is_some() {
        return Ok(false);
    }
    let indexes = client.including_offline().connection().indexes().await?;
    Ok(indexes.iter().any(|index| !index.dropped))
}
