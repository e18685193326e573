//! Deletes old backups, after it has verified those that remain.
//!
//! The *base* is the last full backup from which the oldest wanted timestamp can be restored.

use std::collections::BTreeSet;

use crate::catalogue::{
    BackupEntry, BackupState, Catalogue, read_backups, read_catalogue, unread_backups,
};
use crate::location::BackupLocation;
use crate::progress::ReportProgress;
use crate::verify::{BackupProblem, verify};
use kvorum_backup_format::manifest::BackupKind;
use kvorum_types::{Error, ErrorKind, Result, Timestamp};

/// The result of [`prune`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PruneReport {
    /// The ids of the backups that are not needed.
    pub deleted: Vec<String>,
    /// The backups whose manifests are damaged or can't be decrypted. They are never deleted.
    pub unreadable: Vec<BackupProblem>,
    /// The ids of the backups up to the oldest wanted timestamp whose manifests are archived. They are never deleted,
    /// because their cluster and their dependencies are unknown.
    pub archived: Vec<String>,
    /// The backups that the storage has refused to delete, because of permissions or a retention period. The backups on
    /// which they depend were kept, too.
    pub refused: Vec<BackupProblem>,
}

/// Deletes the backups that are not needed for a restore to `oldest` or any later timestamp. With
/// `dry_run`, only reports them. If there are any, first reads all files of the backups that are needed.
///
/// # Errors
///
/// `Corrupt` if a needed backup can't be restored. Nothing was deleted. Otherwise, as for [`list`](crate::list).
pub async fn prune(
    location: &BackupLocation,
    oldest: Timestamp,
    dry_run: bool,
    progress: ReportProgress<'_>,
) -> Result<PruneReport> {
    let Catalogue { entries, discarded } = read_catalogue(location).await?;
    let mut report = PruneReport::default();
    for entry in &entries {
        match &entry.state {
            BackupState::Unreadable(error) => report.unreadable.push(BackupProblem {
                backup: entry.id.clone(),
                error: error.clone(),
            }),
            BackupState::Archived(_) if entry.ts <= oldest => {
                report.archived.push(entry.id.clone())
            }
            _ => {}
        }
    }
    let Some(base) = oldest_base(&entries, oldest) else {
        return Ok(report);
    };
    let obsolete = obsolete(&entries, oldest);
    let ids = Vec::from_iter(obsolete.iter().map(|entry| entry.id.clone()));
    if !ids.is_empty() {
        check_restorable(location, &replacements(&entries, base, &ids), progress).await?;
    }
    if dry_run {
        report.deleted = ids;
        return Ok(report);
    }

    // A retention period ends first for the oldest backups, so go on after a refusal.
    let mut still_needed = BTreeSet::new();
    for entry in obsolete {
        if !still_needed.contains(&entry.id)
            && report.tolerate_refusal(&entry.id, delete(location, entry).await)?
        {
            report.deleted.push(entry.id.clone());
        } else if let Ok(manifest) = entry.manifest() {
            still_needed.extend(&manifest.previous);
        }
    }

    // The markers of newer discarded backups stay, because stalled commands may still try to finish them.
    for backup in discarded {
        if backup.ts <= entries[base].ts {
            report.tolerate_refusal(&backup.id, location.delete_discarded(&backup.id).await)?;
        }
    }
    Ok(report)
}

/// Returns `false` only if [`prune`] would delete nothing. Reads only the backups before the last possible base, of which
/// there are normally none.
///
/// # Errors
///
/// As for [`list`](crate::list).
pub async fn may_prune(location: &BackupLocation, oldest: Timestamp) -> Result<bool> {
    let mut backups = unread_backups(location).await?;
    let may_be_base = |backup: &BackupEntry| backup.kind == BackupKind::Full && backup.ts <= oldest;
    backups.truncate(backups.iter().rposition(may_be_base).unwrap_or(0));
    let older = read_backups(location, backups).await?;
    Ok(older.entries.iter().any(is_readable) || !older.discarded.is_empty())
}

impl PruneReport {
    /// Returns whether a deletion has succeeded. Records a refusal, and passes on any other error.
    fn tolerate_refusal(&mut self, id: &str, deletion: Result<()>) -> Result<bool> {
        match deletion {
            Err(error) if error.kind == ErrorKind::Denied => {
                let backup = id.to_owned();
                self.refused.push(BackupProblem { backup, error });
                Ok(false)
            }
            deletion => deletion.map(|()| true),
        }
    }
}

async fn delete(location: &BackupLocation, entry: &BackupEntry) -> Result<()> {
    // A stalled command may still work on an incomplete backup, so decide its fate first.
    if entry.manifest().is_ok() || location.conclude(&entry.id, None).await?.is_some() {
        location.delete_complete(&entry.id).await
    } else {
        location.delete_discarded(&entry.id).await
    }
}

/// Returns the backups on which restores rely once those with the ids `obsolete` are gone.
fn replacements(entries: &[BackupEntry], base: usize, obsolete: &[String]) -> Vec<BackupEntry> {
    let obsolete = BTreeSet::from_iter(obsolete);
    let mut kept = Vec::new();
    for (position, entry) in entries.iter().enumerate() {
        let is_relied_on = match entry.state {
            BackupState::Complete(_) => !obsolete.contains(&entry.id),
            BackupState::Incomplete(_) => false,
            BackupState::Unreadable(_) | BackupState::Archived(_) => position > base,
        };
        if is_relied_on {
            kept.push(entry.clone());
        }
    }
    kept
}

async fn check_restorable(
    location: &BackupLocation,
    kept: &[BackupEntry],
    progress: ReportProgress<'_>,
) -> Result<()> {
    let problems = verify(location, kept, progress).await?.problems;
    let Some(first) = problems.first() else {
        return Ok(());
    };
    Err(Error::corrupt(format!(
        "backup {} would be kept, but can't be restored: {}. Nothing was deleted: create a full backup, and prune again \
         when the damaged one is no longer needed. `kvorum backup verify` lists all problems",
        first.backup, first.error
    )))
}

/// Returns the position of the last full backup from which `oldest` can be restored, with all keys.
fn oldest_base(entries: &[BackupEntry], oldest: Timestamp) -> Option<usize> {
    entries.iter().rposition(|entry| {
        entry.kind == BackupKind::Full
            && entry.ts <= oldest
            && entry.manifest().is_ok_and(|manifest| !manifest.lacks_keys)
    })
}

/// Returns the backups that no restore to `oldest` or later needs, newest first.
fn obsolete(entries: &[BackupEntry], oldest: Timestamp) -> Vec<&BackupEntry> {
    // Keep the base and all later backups. If there is no base, keep everything.
    let (older, kept) = entries.split_at(oldest_base(entries, oldest).unwrap_or(0));

    // An archived incremental backup may depend on any earlier one.
    if kept.iter().any(|entry| {
        entry.kind == BackupKind::Incremental && matches!(entry.state, BackupState::Archived(_))
    }) {
        return Vec::new();
    }

    let mut needed: BTreeSet<&String> = kept.iter().map(|entry| &entry.id).collect();
    // A kept backup may depend on one before the base, so add the predecessor of each needed backup. Going from newest
    // to oldest follows whole chains in one pass. A backup that is still being created needs its predecessors too.
    for entry in entries.iter().rev() {
        if let BackupState::Complete(manifest) | BackupState::Incomplete(Some(manifest)) =
            &entry.state
            && needed.contains(&entry.id)
        {
            needed.extend(&manifest.previous);
        }
    }
    older
        .iter()
        .rev()
        .filter(|entry| is_readable(entry) && !needed.contains(&entry.id))
        .collect()
}

/// Unreadable and archived backups are never deleted: they may be encrypted with a different key.
fn is_readable(entry: &BackupEntry) -> bool {
    !matches!(
        entry.state,
        BackupState::Unreadable(_) | BackupState::Archived(_)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::tests::{entries, two_chains};
    use kvorum_backup_format::manifest::Manifest;

    #[test]
    fn pruning_keeps_everything_that_recent_restores_need() {
        let deleted = |entries: &[BackupEntry], oldest| -> Vec<u64> {
            obsolete(entries, Timestamp(oldest))
                .iter()
                .map(|entry| entry.ts.0)
                .collect()
        };
        let mut all = two_chains();
        assert!(deleted(&all, 39).is_empty());
        assert_eq!(deleted(&all, 40), [30, 20, 10]);
        assert_eq!(deleted(&all, 999), [30, 20, 10]);
        let partial = Manifest {
            lacks_keys: true,
            ..all[3].manifest().expect("complete").clone()
        };
        all[3].state = BackupState::Complete(partial);
        assert!(deleted(&all, 999).is_empty());
        all[3].state = BackupState::Incomplete(None);
        assert!(deleted(&all, 999).is_empty());
        // An incremental backup was created while a full one was still running.
        let mut all = entries(&[(5, None), (10, None), (40, None), (50, Some(1))]);
        assert_eq!(deleted(&all, 999), [5]);
        all[3].state = BackupState::Incomplete(all[3].manifest().ok().cloned());
        assert_eq!(deleted(&all, 999), [5]);
        all[3].state = BackupState::Archived(Error::invalid("is archived"));
        assert!(deleted(&all, 999).is_empty());
    }
}
