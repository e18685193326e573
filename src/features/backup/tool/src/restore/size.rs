//! Counts the keys that a restore would leave. The backups may have several rows for a key, and rows for keys that were
//! deleted before the restored timestamp.
//!
//! The count reads the files from the newest to the oldest, so the first row of a key is its last state. It remembers the
//! hashes of the changed keys. If there are too many, a pass considers only the keys with the lowest hashes, and leaves the
//! others to the next pass.

use std::collections::BTreeMap;
use std::ops::AddAssign;

use bytes::Bytes;

use super::RunningRestore;
use super::files::{NeededFile, files_of};
use super::orphans::hash;
use super::rename::{self, user_key_bytes};
use crate::target::{is_live, key_range};
use crate::tuning::MAX_CHANGED_KEYS;
use kvorum_backup_format::manifest::Section;
use kvorum_protocol::v1::BackupRow;
use kvorum_types::{Result, Timestamp};

/// The amount of data in a restored state, without the keys that have expired.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RestoredSize {
    /// The number of user keys.
    pub keys: u64,
    /// The size of these keys and their values.
    pub size_bytes: u64,
    /// How many of the keys have a lease in the backup.
    pub leased_keys: u64,
}

impl AddAssign for RestoredSize {
    fn add_assign(&mut self, other: Self) {
        self.keys += other.keys;
        self.size_bytes += other.size_bytes;
        self.leased_keys += other.leased_keys;
    }
}

struct KeyCount {
    /// The current pass considers the keys with the hashes from `first_hash` to `last_hash`.
    first_hash: u64,
    last_hash: u64,
    /// The last state of each changed key of this pass.
    changed: BTreeMap<u64, RestoredSize>,
    max_changed: usize,
    /// The keys of the earlier passes, and the unchanged keys of this one.
    total: RestoredSize,
    /// The longest key that was found, or an empty key.
    longest_key: Bytes,
    now: Timestamp,
}

impl KeyCount {
    fn new(max_changed: usize, now: Timestamp) -> Self {
        Self {
            first_hash: 0,
            last_hash: u64::MAX,
            changed: BTreeMap::new(),
            max_changed,
            total: RestoredSize::default(),
            longest_key: Bytes::new(),
            now,
        }
    }

    /// Counts the rows of a file. They must precede all rows of earlier calls in this pass.
    fn add(&mut self, section: Section, rows: &[BackupRow]) {
        for row in rows {
            let key_hash = hash(&row.key);
            let is_considered = (self.first_hash..=self.last_hash).contains(&key_hash);
            if !is_considered || self.changed.contains_key(&key_hash) {
                continue;
            }
            let size = self.measure(row);
            if section == Section::Keys {
                self.total += size;
                continue;
            }
            self.changed.insert(key_hash, size);
            if self.changed.len() > self.max_changed
                && let Some((highest, _)) = self.changed.pop_last()
            {
                self.last_hash = highest - 1;
            }
        }
    }

    /// Returns the size of the last row of a key, and remembers the key if it is the longest.
    fn measure(&mut self, row: &BackupRow) -> RestoredSize {
        if !is_live(row, self.now) {
            return RestoredSize::default();
        }
        if row.key.len() > self.longest_key.len() {
            self.longest_key = Bytes::copy_from_slice(&row.key);
        }
        let value_bytes = row.value.as_ref().map_or(0, Bytes::len);
        RestoredSize {
            keys: 1,
            size_bytes: (user_key_bytes(&row.key) + value_bytes) as u64,
            leased_keys: u64::from(row.lease != 0),
        }
    }

    fn has_key(&self) -> bool {
        !self.longest_key.is_empty()
    }

    /// Ends a pass, and begins the next one. Returns `false` if all keys have been considered.
    fn advance(&mut self) -> bool {
        for size in std::mem::take(&mut self.changed).into_values() {
            self.total += size;
        }
        let Some(first_hash) = self.last_hash.checked_add(1) else {
            return false;
        };
        self.first_hash = first_hash;
        self.last_hash = u64::MAX;
        true
    }
}

impl RunningRestore<'_> {
    /// Returns whether the restored state has a key that has not expired.
    pub(super) async fn has_keys(&self) -> Result<bool> {
        Ok(self.count_until(KeyCount::has_key).await?.has_key())
    }

    /// Returns the size of the restored state. Fails if a new prefix makes one of its keys too long.
    pub(super) async fn measure_keys(&self) -> Result<RestoredSize> {
        let count = self.count_until(|_| false).await?;
        if rename::is_too_long(&count.longest_key) {
            return Err(rename::too_long(&count.longest_key));
        }
        Ok(count.total)
    }

    async fn count_until(&self, is_enough: fn(&KeyCount) -> bool) -> Result<KeyCount> {
        let changes = files_of(&self.plan.chain, Section::Changes);
        let snapshot = files_of(&self.plan.chain, Section::Keys);
        let range = key_range(self.state.options.source_prefix());
        let first = self.files_before(&snapshot, &range.start).await?;

        let mut count = KeyCount::new(MAX_CHANGED_KEYS, self.writer.client.timestamp().await?);
        loop {
            for needed in changes.iter().rev().chain(&snapshot[first..]) {
                let section = needed.file.section;
                let rows = self.read_file(*needed).await?;
                let ends_range = section == Section::Keys
                    && rows.last().is_some_and(|row| !range.contains(&row.key));
                count.add(section, &self.select_rows(section, rows));
                if is_enough(&count) {
                    return Ok(count);
                }
                if ends_range {
                    break;
                }
            }
            if !count.advance() {
                return Ok(count);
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
    fn each_remaining_key_counts_once_however_many_keys_were_changed() {
        let rows = |keys: std::ops::Range<u64>, value: Option<&'static str>| {
            let row = |key| plain_row(format!("u{key:02}").into(), value.map(Into::into));
            Vec::from_iter(keys.map(row))
        };
        for deleted in 0..=50 {
            let mut count = KeyCount::new(7, Timestamp(1));
            loop {
                count.add(Section::Changes, &rows(0..deleted, None));
                count.add(Section::Changes, &rows(0..30, Some("new")));
                count.add(Section::Keys, &rows(0..50, Some("older")));
                assert!(count.changed.len() <= 7);
                if !count.advance() {
                    break;
                }
            }
            let (changed, unchanged) = (30 - deleted.min(30), 50 - deleted.max(30));
            assert_eq!(count.total.keys, changed + unchanged);
            assert_eq!(count.total.size_bytes, 5 * changed + 7 * unchanged);
            assert_eq!(count.has_key(), deleted < 50);
        }
    }
}
