//! Finds out whether a restore would leave any key. The backups may have rows for keys that were deleted before the
//! restored timestamp.
//!
//! The search reads the files from the newest to the oldest, and ends at the first value of a key that no later row has
//! deleted. It remembers the hashes of the deleted keys. If there are too many, a pass considers only the keys with the
//! lowest hashes, and leaves the others to the next pass.

use std::collections::BTreeSet;

use super::RunningRestore;
use super::files::{NeededFile, files_of};
use super::orphans::hash;
use crate::target::key_range;
use kvorum_backup_format::manifest::Section;
use kvorum_protocol::v1::BackupRow;
use kvorum_types::Result;

/// Limits the memory of a pass. Each key is stored as a hash of 8 bytes.
const MAX_DELETED_KEYS: usize = 4_000_000;

/// One pass over the files, for the keys with the hashes from `first_hash` to `last_hash`.
struct Pass {
    first_hash: u64,
    last_hash: u64,
    deleted: BTreeSet<u64>,
    max_deleted: usize,
    /// A key that has expired at this time counts as deleted.
    now_unix_ms: u64,
}

impl Pass {
    /// Returns whether one of the rows is the last value of its key. They must precede all rows of earlier calls.
    fn finds_key(&mut self, rows: &[BackupRow]) -> bool {
        for row in rows {
            let key_hash = hash(&row.key);
            let is_considered = (self.first_hash..=self.last_hash).contains(&key_hash);
            if !is_considered || self.deleted.contains(&key_hash) {
                continue;
            }
            let has_expired = (1..=self.now_unix_ms).contains(&row.expires_unix_ms);
            if row.value.is_some() && !has_expired {
                return true;
            }
            self.deleted.insert(key_hash);
            if self.deleted.len() > self.max_deleted
                && let Some(highest) = self.deleted.pop_last()
            {
                self.last_hash = highest - 1;
            }
        }
        false
    }

    /// Begins the next pass. Returns `false` if all keys have been considered.
    fn advance(&mut self) -> bool {
        let Some(first_hash) = self.last_hash.checked_add(1) else {
            return false;
        };
        self.first_hash = first_hash;
        self.last_hash = u64::MAX;
        self.deleted.clear();
        true
    }
}

impl RunningRestore<'_> {
    /// Returns whether the restored state has a key that has not expired.
    pub(super) async fn has_keys(&self) -> Result<bool> {
        let changes = files_of(&self.plan.chain, Section::Changes);
        let snapshot = files_of(&self.plan.chain, Section::Keys);
        let range = key_range(self.state.options.prefix.as_ref());
        let first = self.files_before(&snapshot, &range.start).await?;

        let mut pass = Pass {
            first_hash: 0,
            last_hash: u64::MAX,
            deleted: BTreeSet::new(),
            max_deleted: MAX_DELETED_KEYS,
            now_unix_ms: self.writer.client.timestamp().await?.unix_ms(),
        };
        loop {
            for needed in changes.iter().rev() {
                if pass.finds_key(&self.rows_to_write(*needed).await?) {
                    return Ok(true);
                }
            }
            for needed in &snapshot[first..] {
                let rows = self.read_file(*needed).await?;
                let ends_range = rows.last().is_some_and(|row| !range.contains(&row.key));
                if pass.finds_key(&self.select_rows(needed.file.section, rows)) {
                    return Ok(true);
                }
                if ends_range {
                    break;
                }
            }
            if !pass.advance() {
                return Ok(false);
            }
        }
    }

    /// Returns how many of the files, which are in key order, have only keys before `start`.
    async fn files_before(&self, files: &[NeededFile<'_>], start: &[u8]) -> Result<usize> {
        let (mut low, mut high) = (0, files.len());
        while low < high && self.state.options.prefix.is_some() {
            let middle = low.midpoint(high);
            let rows = self.read_file(files[middle]).await?;
            if rows.last().is_some_and(|row| row.key[..] < *start) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(low)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::target::plain_row;

    #[test]
    fn a_remaining_key_is_found_however_many_others_were_deleted() {
        let row = |key: u32, value: Option<&'static str>| {
            plain_row(key.to_string().into(), value.map(Into::into))
        };
        let puts = Vec::from_iter((0..50).map(|key| row(key, Some(""))));
        for kept in 0..=50 {
            let deleted = (0..50).filter(|key| *key != kept);
            let deletions = Vec::from_iter(deleted.map(|key| row(key, None)));
            let mut pass = Pass {
                first_hash: 0,
                last_hash: u64::MAX,
                deleted: BTreeSet::new(),
                max_deleted: 7,
                now_unix_ms: 1,
            };
            let is_found = loop {
                let is_found = pass.finds_key(&deletions) || pass.finds_key(&puts);
                assert!(pass.deleted.len() <= 7);
                if is_found || !pass.advance() {
                    break is_found;
                }
            };
            assert_eq!(is_found, kept < 50);
        }
    }
}
