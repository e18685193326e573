//! Counts the *orphaned* keys of a restore: those whose lease is neither in the target nor restored.
//!
//! The cluster deletes these keys, and during the restore of a prefix, it may do so at once. So the count is based on the
//! rows of the backups, and not on a scan of the target. The last row of each key decides:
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
use super::files::NeededFile;
use crate::target::next_rows;
use kvorum_backup_format::manifest::Section;
use kvorum_protocol::v1::BackupRow;
use kvorum_types::Result;
use kvorum_types::codec::keyspace;

/// Limits the memory for orphaned keys. Each one is stored as a hash of 8 bytes.
const MAX_TRACKED_KEYS: usize = 1_000_000;

#[derive(Default)]
pub(super) struct OrphanedKeys {
    /// The ids of the leases that the target has, or gets from the restore.
    leases: BTreeSet<u64>,
    key_hashes: BTreeSet<u64>,
    /// The number of orphaned rows that didn't fit into `key_hashes`. They count even if later rows replace them.
    untracked_rows: u64,
}

impl OrphanedKeys {
    /// Adds the leases whose records are among `rows`.
    fn add_leases(&mut self, rows: &[BackupRow]) {
        let ids = rows
            .iter()
            .filter_map(|row| keyspace::lease_of_record(&row.key));
        self.leases.extend(ids);
    }

    /// Updates the count with restored rows. The rows of each key must be passed in the order in which they are written.
    pub fn track(&mut self, rows: &[BackupRow]) {
        for row in rows {
            let has_lease = row.value.is_some() && row.lease != 0;
            let is_orphaned = has_lease && !self.leases.contains(&row.lease);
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

    pub fn count(&self) -> u64 {
        self.key_hashes.len() as u64 + self.untracked_rows
    }
}

fn hash(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    hasher.finish()
}

impl RunningRestore<'_> {
    /// Returns the orphaned keys in the files that earlier commands have written. The progress record doesn't contain
    /// these keys, so the files are read again.
    pub(super) async fn orphans_so_far(&self, files: &[NeededFile<'_>]) -> Result<OrphanedKeys> {
        let mut orphans = OrphanedKeys::default();
        let mut records = keyspace::lease_records();
        while !records.is_empty() {
            let rows = next_rows(self.writer.client, &mut records).await?;
            orphans.add_leases(&rows);
        }
        for needed in files {
            if needed.file.section == Section::System {
                let id = needed.backup.id();
                let rows = self.location.read_rows(&id, needed.file).await??;
                orphans.add_leases(&rows);
            }
        }

        let written_files = files.get(..self.state.files_done).unwrap_or(files);
        for needed in written_files {
            if needed.file.section != Section::Sagas {
                let rows = self.rows_to_write(*needed).await?;
                orphans.track(&rows);
            }
        }
        Ok(orphans)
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
        let mut orphans = OrphanedKeys::default();
        orphans.add_leases(&[plain_row(keyspace::lease_record(7), Some(Bytes::new()))]);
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
}
