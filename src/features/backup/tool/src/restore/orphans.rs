//! Refuses a restore that would lose keys, because it doesn't restore their leases. The cluster deletes such *orphaned* keys.
//!
//! | Restore | A key is orphaned if its lease is |
//! | --- | --- |
//! | everything, or under another prefix | (never) |
//! | a prefix | in the backup, but not in the target |
//! | everything, between two backups of version 1 | neither in these backups nor in the target |
//! | a prefix, between two backups of version 1 | not in the target |
//!
//! A backup can contain a key whose lease has already ended. The source was about to delete that key too, so it is not
//! orphaned. Version 1 has no changes of leases, so between two of its backups, every lease is assumed to be alive.
//!
//! The restore of a prefix doesn't bring leases back, because their holders could then renew them, and would miss that
//! their keys outside the prefix are gone.
//!
//! The keys are counted while the files are verified, before any row is written. The last row of each key decides:
//!
//! ```text
//! row                          orphaned keys
//! put a, with a missing lease  a
//! put b, with a missing lease  a b
//! put a, without a lease       b
//! delete b                     none
//! ```

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hasher};

use super::RunningRestore;
use crate::target::next_rows;
use crate::tuning::MAX_TRACKED_KEYS;
use kvorum_definitions::lease_keys;
use kvorum_protocol::v1::BackupRow;
use kvorum_types::{Error, Result};

/// The leases whose keys are orphaned.
enum MissingLeases {
    Only(BTreeSet<u64>),
    AllExcept(BTreeSet<u64>),
}

impl MissingLeases {
    fn contains(&self, lease: u64) -> bool {
        match self {
            Self::Only(missing) => missing.contains(&lease),
            Self::AllExcept(present) => !present.contains(&lease),
        }
    }
}

pub(super) struct OrphanedKeys {
    missing_leases: MissingLeases,
    key_hashes: BTreeSet<u64>,
    /// The number of orphaned rows that didn't fit into `key_hashes`. They count even if later rows replace them.
    untracked_rows: u64,
}

impl OrphanedKeys {
    fn new(missing_leases: MissingLeases) -> Self {
        Self {
            missing_leases,
            key_hashes: BTreeSet::new(),
            untracked_rows: 0,
        }
    }

    /// Updates the count with rows to restore. The rows of each key must be passed in the order in which they are written.
    pub fn track(&mut self, rows: &[BackupRow]) {
        for row in rows {
            let has_lease = row.value.is_some() && row.lease != 0;
            let is_orphaned = has_lease && self.missing_leases.contains(row.lease);
            let key_hash = hash(&row.key);
            if !is_orphaned {
                self.key_hashes.remove(&key_hash);
            } else if self.key_hashes.len() < MAX_TRACKED_KEYS {
                self.key_hashes.insert(key_hash);
            } else if !self.key_hashes.contains(&key_hash) {
                self.untracked_rows += 1;
            }
        }
    }

    fn count(&self) -> u64 {
        self.key_hashes.len() as u64 + self.untracked_rows
    }
}

pub(super) fn hash(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    hasher.finish()
}

impl RunningRestore<'_> {
    /// Returns an empty count, or `None` if no key can be orphaned.
    pub(super) async fn orphan_counter(&self) -> Result<Option<OrphanedKeys>> {
        let has_prefix = self.state.options.prefix.is_some();
        let is_renamed = self.state.options.renamed_from.is_some();
        if is_renamed || (!has_prefix && !self.system.is_inferred) {
            return Ok(None);
        }

        let mut existing = BTreeSet::new();
        let mut records = lease_keys::lease_records();
        while !records.is_empty() {
            let rows = next_rows(self.writer.client, &mut records).await?;
            existing.extend(
                rows.iter()
                    .filter_map(|row| lease_keys::lease_of_record(&row.key)),
            );
        }

        let missing = match (self.system.is_inferred, has_prefix) {
            (true, true) => MissingLeases::AllExcept(existing),
            (true, false) => MissingLeases::AllExcept(&existing | &self.system.leases()),
            (false, _) => {
                let missing = &self.system.leases() - &existing;
                if missing.is_empty() {
                    return Ok(None);
                }
                MissingLeases::Only(missing)
            }
        };
        Ok(Some(OrphanedKeys::new(missing)))
    }

    /// Fails if any key is orphaned. All files must have been counted.
    pub(super) fn check_no_orphans(&self, orphans: &OrphanedKeys) -> Result<()> {
        let last = self.plan.last;
        let count = orphans.count();
        if count == 0 {
            return Ok(());
        }
        let (cause, remedy) = if self.state.options.prefix.is_some() {
            (
                "it doesn't have their leases, and --prefix restores no leases",
                "restore into a new cluster without --prefix, copy the keys without their leases with --as-prefix".to_owned(),
            )
        } else {
            (
                "their leases existed only between two backups of version 1",
                format!(
                    "use the timestamp of a backup, such as {} or {}",
                    last.first_ts(),
                    last.ts
                ),
            )
        };
        Err(Error::invalid(format!(
            "the cluster would delete {count} of the restored keys, because {cause}. Nothing was written: {remedy}, or \
             add --allow-missing-leases to accept the loss of these keys"
        )))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::target::plain_row;

    fn put(key: &'static str, lease: u64) -> BackupRow {
        BackupRow {
            lease,
            ..plain_row(key.into(), Some(Bytes::new()))
        }
    }

    #[test]
    fn the_last_row_of_each_key_decides() {
        let mut orphans = OrphanedKeys::new(MissingLeases::AllExcept(BTreeSet::from([7])));
        orphans.track(&[
            put("a", 8),
            put("b", 8),
            put("c", 8),
            put("d", 8),
            put("e", 7),
        ]);
        assert_eq!(orphans.count(), 4);

        let deletion = plain_row("c".into(), None);
        orphans.track(&[put("a", 0), put("b", 7), deletion, put("d", 9)]);
        assert_eq!(orphans.count(), 1);
    }

    #[test]
    fn a_key_whose_lease_ended_before_the_backup_is_not_orphaned() {
        let mut orphans = OrphanedKeys::new(MissingLeases::Only(BTreeSet::from([7])));
        orphans.track(&[put("alive", 7), put("ended", 8)]);
        assert_eq!(orphans.count(), 1);
    }
}
