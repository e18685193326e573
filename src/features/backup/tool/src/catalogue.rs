//! The backups in a location: listing them, and choosing those for a restore.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use futures::{StreamExt, TryStreamExt};

use crate::location::{BackupLocation, ManifestFile, is_archived};
use crate::tuning::MANIFESTS_AT_A_TIME;
use kvorum_backup_format::manifest::{BackupKind, Manifest, parse_id};
use kvorum_types::{Error, Result, Timestamp};

/// What the manifest of a backup shows. Only [`verify`](crate::verify) also checks the data files.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackupState {
    /// The backup was finished.
    Complete(Manifest),
    /// The backup is still being created, or was interrupted. Contains its progress, if that was stored.
    Incomplete(Option<Manifest>),
    /// The manifest is damaged, or can't be decrypted.
    Unreadable(Error),
    /// The manifest is in a storage class from which it can't be read directly.
    Archived(Error),
}

/// A backup in a location.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupEntry {
    /// The name of the backup's directory.
    pub id: String,
    /// The backup contains all transactions up to this timestamp.
    pub ts: Timestamp,
    /// Whether the backup is full or incremental.
    pub kind: BackupKind,
    /// Whether the backup was finished.
    pub state: BackupState,
}

impl BackupEntry {
    /// Returns the manifest of a complete backup.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the backup is incomplete. The error of an [unreadable](BackupState::Unreadable) or
    /// [archived](BackupState::Archived) manifest.
    pub fn manifest(&self) -> Result<&Manifest> {
        match &self.state {
            BackupState::Complete(manifest) => Ok(manifest),
            BackupState::Incomplete(_) => Err(Error::corrupt(format!(
                "backup {} is incomplete: it is still being created, it was interrupted, or its manifest was deleted",
                self.id
            ))),
            BackupState::Unreadable(error) | BackupState::Archived(error) => Err(error.clone()),
        }
    }
}

/// Returns all backups, oldest first. At the same timestamp, a full backup comes last.
///
/// # Errors
///
/// `Denied` or `Invalid` if the credentials or the settings of the storage are wrong. `Unavailable` if it fails.
pub async fn list(location: &BackupLocation) -> Result<Vec<BackupEntry>> {
    Ok(read_catalogue(location).await?.entries)
}

/// Like [`list`], but only for the backups that matter to the next one, so that older ones cost no requests:
///
/// - the newest complete backup at or before `through`, and all that are not older;
/// - the newest full backup, in any state.
///
/// Doesn't read the manifests again that were complete or archived in `earlier`, a result for the same command.
pub(crate) async fn list_recent(
    location: &BackupLocation,
    through: Timestamp,
    earlier: &[BackupEntry],
) -> Result<Vec<BackupEntry>> {
    let earlier = BTreeMap::from_iter(earlier.iter().map(|entry| (&entry.id, &entry.state)));
    let mut recent = Vec::new();
    let (mut oldest_ts, mut has_full) = (None, false);
    for backup in unread_backups(location).await?.into_iter().rev() {
        let is_full = backup.kind == BackupKind::Full;
        let is_wanted =
            oldest_ts.is_none_or(|oldest| backup.ts >= oldest) || (is_full && !has_full);
        if !is_wanted {
            continue;
        }
        let content = match earlier.get(&backup.id).copied() {
            Some(state @ (BackupState::Complete(_) | BackupState::Archived(_))) => {
                DirectoryContent::Backup(state.clone())
            }
            _ => read_directory(location, &backup.id).await?,
        };
        if let DirectoryContent::Backup(state) = content {
            if backup.ts <= through && matches!(state, BackupState::Complete(_)) {
                oldest_ts.get_or_insert(backup.ts);
            }
            has_full |= is_full;
            recent.push(BackupEntry { state, ..backup });
        }
    }
    recent.reverse();
    Ok(recent)
}

/// A backup whose manifest file only says "discarded". This marker keeps stalled commands from finishing the backup.
pub(crate) struct DiscardedBackup {
    pub id: String,
    pub ts: Timestamp,
}

/// The backups in a location, oldest first.
#[derive(Default)]
pub(crate) struct Catalogue {
    pub entries: Vec<BackupEntry>,
    pub discarded: Vec<DiscardedBackup>,
}

pub(crate) async fn read_catalogue(location: &BackupLocation) -> Result<Catalogue> {
    read_backups(location, unread_backups(location).await?).await
}

/// Returns an entry for each directory, oldest first. Their states are not read yet.
pub(crate) async fn unread_backups(location: &BackupLocation) -> Result<Vec<BackupEntry>> {
    let mut backups = Vec::new();
    for id in location.directories().await? {
        if let Some((ts, kind)) = parse_id(&id) {
            backups.push(BackupEntry {
                id,
                ts,
                kind,
                state: BackupState::Incomplete(None),
            });
        }
    }
    backups.sort_by_key(|backup| (backup.ts, backup.kind));
    Ok(backups)
}

/// Reads the states of entries from [`unread_backups`].
pub(crate) async fn read_backups(
    location: &BackupLocation,
    backups: Vec<BackupEntry>,
) -> Result<Catalogue> {
    let reads = backups
        .iter()
        .map(|backup| read_directory(location, &backup.id));
    let contents: Vec<DirectoryContent> = futures::stream::iter(Vec::from_iter(reads))
        .buffered(MANIFESTS_AT_A_TIME)
        .try_collect()
        .await?;

    let mut catalogue = Catalogue::default();
    for (backup, content) in backups.into_iter().zip(contents) {
        match content {
            DirectoryContent::Backup(state) => {
                catalogue.entries.push(BackupEntry { state, ..backup });
            }
            DirectoryContent::Discarded => catalogue.discarded.push(DiscardedBackup {
                id: backup.id,
                ts: backup.ts,
            }),
            DirectoryContent::Empty => {}
        }
    }
    Ok(catalogue)
}

enum DirectoryContent {
    Backup(BackupState),
    Discarded,
    /// A bucket with versioning still lists a directory after all of its files have been deleted.
    Empty,
}

async fn read_directory(location: &BackupLocation, id: &str) -> Result<DirectoryContent> {
    let state = match location.read_manifest(id).await? {
        Ok(ManifestFile::Present(manifest)) => BackupState::Complete(manifest),
        Ok(ManifestFile::Discarded) => return Ok(DirectoryContent::Discarded),
        Ok(ManifestFile::Missing) => {
            let names = location.file_names(id).await?;
            if names.is_empty() {
                return Ok(DirectoryContent::Empty);
            }
            match location.read_progress(id, &names).await? {
                Ok(ManifestFile::Present(progress)) => BackupState::Incomplete(Some(progress)),
                Ok(_) => BackupState::Incomplete(None),
                Err(problem) => state_with_problem(problem),
            }
        }
        Err(problem) => state_with_problem(problem),
    };
    Ok(DirectoryContent::Backup(state))
}

fn state_with_problem(problem: Error) -> BackupState {
    if is_archived(&problem) {
        BackupState::Archived(problem)
    } else {
        BackupState::Unreadable(problem)
    }
}

/// Returns a backup and those on which it depends, starting with the full backup.
pub(crate) fn chain<'a>(
    entries: &'a [BackupEntry],
    last: &'a BackupEntry,
) -> Result<Vec<&'a Manifest>> {
    let mut current = last.manifest()?;
    let mut chain = vec![current];
    // This ends, because each previous backup has a lower timestamp.
    while let Some(previous) = &current.previous {
        let missing = || {
            Error::corrupt(format!(
                "backup {previous} is missing, but {} depends on it",
                current.id()
            ))
        };
        current = entries
            .iter()
            .find(|entry| entry.id == *previous)
            .ok_or_else(missing)?
            .manifest()?;
        chain.push(current);
    }
    chain.reverse();
    Ok(chain)
}

/// A time between two backups that can't be restored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RestoreGap {
    /// The last timestamp before the gap that can be restored.
    pub after: Timestamp,
    /// The first timestamp after the gap that can be restored. It is that of a full backup.
    pub before: Timestamp,
}

/// Returns the gaps between the backups from [`list`], oldest first. Only the manifests count.
pub fn gaps(entries: &[BackupEntry]) -> Vec<RestoreGap> {
    gaps_after(entries, Timestamp::ZERO)
}

/// Returns the gaps that end after `ts`, assuming that the backups before `ts` can be restored. So it needs only the
/// entries that [`list_recent`] returns for `ts`.
pub(crate) fn gaps_after(entries: &[BackupEntry], ts: Timestamp) -> Vec<RestoreGap> {
    // Collect the period of each backup whose chain back to a full backup is complete.
    let mut restorable = BTreeSet::new();
    let mut covered = Vec::new();
    for entry in entries {
        if let BackupState::Complete(manifest) = &entry.state
            && manifest
                .previous
                .as_ref()
                .is_none_or(|previous| restorable.contains(previous) || manifest.first_ts() < ts)
        {
            restorable.insert(&entry.id);
            covered.push(manifest.first_ts()..=entry.ts);
        }
    }

    covered.sort_by_key(|period| *period.start());
    let mut gaps = Vec::new();
    let mut covered_through = None;
    for period in covered {
        if let Some(after) = covered_through
            && after < period.start().prev()
            && ts < *period.start()
        {
            gaps.push(RestoreGap {
                after,
                before: *period.start(),
            });
        }
        covered_through = covered_through.max(Some(*period.end()));
    }
    gaps
}

/// Returns the backups for a restore to `at`, or to the newest backup.
pub(crate) fn chain_for(entries: &[BackupEntry], at: Option<Timestamp>) -> Result<Vec<&Manifest>> {
    let newest = entries
        .last()
        .ok_or_else(|| Error::invalid("the location contains no backups"))?;
    let at = at.unwrap_or(newest.ts);
    let covering = entries
        .iter()
        .rev()
        .filter(|entry| entry.manifest().is_ok_and(|manifest| manifest.covers(at)));
    // Chains can overlap. A backup at exactly `at` has the sagas of that moment, and doesn't depend on the other chains.
    let (exact, later): (Vec<_>, Vec<_>) = covering.partition(|entry| entry.ts == at);
    let mut chains = exact
        .into_iter()
        .chain(later)
        .map(|entry| chain(entries, entry));
    if let Some(first) = chains.next() {
        return first.or_else(|error| chains.find_map(Result::ok).ok_or(error));
    }
    // No complete backup covers `at`. Never fall back to an older backup silently, but name it in the error. If the
    // first backup at or after `at` is incomplete or unreadable, report that as the cause.
    let before = entries
        .iter()
        .rev()
        .find(|entry| entry.ts < at && entry.manifest().is_ok());
    let advice = before.map_or(String::new(), |entry| {
        format!(". To restore the backup before it, add --at {}", entry.ts)
    });
    let next = entries.iter().find(|entry| entry.ts >= at);
    Err(match next.map(BackupEntry::manifest) {
        Some(Err(error)) => Error::new(error.kind, format!("{error}{advice}")),
        _ => Error::invalid(format!(
            "no backup covers {}: see `kvorum backup list`{advice}",
            describe(at)
        )),
    })
}

/// Returns the position of the full backup that a restore to `at` uses, if an incremental backup has the same state. A
/// schedule creates such a pair, so that no time is missing before the full backup.
pub(crate) fn redundant_full(entries: &[BackupEntry], at: Option<Timestamp>) -> Option<usize> {
    let at = at.or(entries.last().map(|newest| newest.ts))?;
    let find = |kind| {
        let is_wanted = |entry: &BackupEntry| {
            (entry.ts, entry.kind) == (at, kind) && chain(entries, entry).is_ok()
        };
        entries.iter().position(is_wanted)
    };
    find(BackupKind::Incremental).and(find(BackupKind::Full))
}

/// Describes a timestamp, which the user may have given as a time.
fn describe(at: Timestamp) -> String {
    /// RFC 3339 has no later times.
    const YEAR_10000_MS: u64 = 253_402_300_800_000;
    if at.unix_ms() >= YEAR_10000_MS {
        return format!("the timestamp {at}");
    }
    let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(at.unix_ms()));
    format!("{time} (timestamp {at})")
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Creates entries from timestamps, each with the position of the backup that it continues.
    pub fn entries(backups: &[(u64, Option<usize>)]) -> Vec<BackupEntry> {
        let mut entries: Vec<BackupEntry> = Vec::new();
        for (ts, previous) in backups {
            let previous = previous.map(|at| entries[at].id.clone());
            let manifest = Manifest {
                cluster_version: kvorum_types::ClusterVersion::NEWEST,
                cluster_id: String::new(),
                ts: Timestamp(*ts),
                previous,
                files: Vec::new(),
                resume: None,
                mark: None,
                series: 0,
                lacks_keys: false,
                fingerprint: None,
            };
            let id = manifest.id();
            let ts = manifest.ts;
            let kind = manifest.kind();
            entries.push(BackupEntry {
                id,
                ts,
                kind,
                state: BackupState::Complete(manifest),
            });
        }
        entries
    }

    pub fn two_chains() -> Vec<BackupEntry> {
        entries(&[
            (10, None),
            (20, Some(0)),
            (30, Some(1)),
            (40, None),
            (50, Some(3)),
        ])
    }

    fn restored(entries: &[BackupEntry], at: Option<u64>) -> Result<Vec<u64>> {
        Ok(chain_for(entries, at.map(Timestamp))?
            .iter()
            .map(|manifest| manifest.ts.0)
            .collect())
    }

    #[test]
    fn a_restore_uses_the_backups_that_cover_its_timestamp() {
        let entries = two_chains();
        assert_eq!(restored(&entries, None), Ok(vec![40, 50]));
        assert_eq!(restored(&entries, Some(10)), Ok(vec![10]));
        assert_eq!(restored(&entries, Some(21)), Ok(vec![10, 20, 30]));
        for uncovered in [9, 35, 51] {
            assert!(
                restored(&entries, Some(uncovered))
                    .unwrap_err()
                    .message
                    .contains("no backup covers")
            );
        }
    }

    #[test]
    fn the_gaps_are_exactly_the_timestamps_that_cannot_be_restored() {
        let mut broken = two_chains();
        broken.remove(1);
        let overlapping = entries(&[
            (10, None),
            (20, None),
            (30, Some(0)),
            (30, None),
            (50, None),
        ]);
        for all in [two_chains(), broken, overlapping] {
            for at in 10..=50 {
                let is_in_gap = gaps(&all)
                    .iter()
                    .any(|gap| gap.after.0 < at && at < gap.before.0);
                assert_eq!(restored(&all, Some(at)).is_err(), is_in_gap, "{at}");
            }
        }
    }

    #[test]
    fn missing_and_incomplete_backups_are_named() {
        let mut entries = two_chains();
        entries[4].state = BackupState::Incomplete(None);
        let error = restored(&entries, None).unwrap_err().message;
        assert!(
            error.contains("50-incremental is incomplete") && error.ends_with("--at 40"),
            "{error}"
        );
        entries.remove(1);
        assert!(
            restored(&entries, Some(30))
                .unwrap_err()
                .message
                .contains("20-incremental is missing")
        );
    }

    #[test]
    fn of_overlapping_chains_a_restore_prefers_an_exact_and_complete_one() {
        let mut all = entries(&[(10, None), (20, None), (30, Some(0)), (40, Some(1))]);
        assert_eq!(restored(&all, Some(20)), Ok(vec![20]));
        assert_eq!(restored(&all, Some(30)), Ok(vec![10, 30]));
        all.remove(0);
        assert_eq!(restored(&all, Some(30)), Ok(vec![20, 40]));
    }

    #[test]
    fn a_gap_has_at_least_one_timestamp() {
        assert!(gaps(&entries(&[(10, None), (11, None)])).is_empty());
        assert_eq!(gaps(&entries(&[(10, None), (12, None)])).len(), 1);
    }
}
