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
use kvorum_backup_format::manifest::{DataFile, Section};
use kvorum_protocol::v1::BackupRow;
use kvorum_types::{Result, Timestamp};

/// The amount of data in a restored state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RestoredSize {
    /// The number of user keys that have not expired.
    pub keys: u64,
    /// The size of these keys and their values.
    pub size_bytes: u64,
    /// How many of the keys have a lease in the backup.
    pub leased_keys: u64,
    /// The number of further keys that existed at the restored timestamp, but have expired since.
    pub expired_keys: u64,
}

impl AddAssign for RestoredSize {
    fn add_assign(&mut self, other: Self) {
        self.keys += other.keys;
        self.size_bytes += other.size_bytes;
        self.leased_keys += other.leased_keys;
        self.expired_keys += other.expired_keys;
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
    /// The restored timestamp.
    at: Timestamp,
    now: Timestamp,
}

impl KeyCount {
    fn new(max_changed: usize, at: Timestamp, now: Timestamp) -> Self {
        Self {
            first_hash: 0,
            last_hash: u64::MAX,
            changed: BTreeMap::new(),
            max_changed,
            total: RestoredSize::default(),
            longest_key: Bytes::new(),
            at,
            now: now.max(at),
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
            return RestoredSize {
                expired_keys: u64::from(is_live(row, self.at)),
                ..RestoredSize::default()
            };
        }
        if row.key.len() > self.longest_key.len() {
            self.longest_key = Bytes::copy_from_slice(&row.key);
        }
        let value_bytes = row.value.as_ref().map_or(0, Bytes::len);
        RestoredSize {
            keys: 1,
            size_bytes: (user_key_bytes(&row.key) + value_bytes) as u64,
            leased_keys: u64::from(row.lease != 0),
            expired_keys: 0,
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
    /// Returns `None` if the restored state has a key that has not expired, and otherwise the number of expired keys.
    pub(super) async fn only_expired_keys(&self) -> Result<Option<u64>> {
        let now = self.writer.client.timestamp().await?;
        let count = self.count_until(now, KeyCount::has_key, |_| true).await?;
        Ok((!count.has_key()).then_some(count.total.expired_keys))
    }

    /// Remembers when the first of the rows that were written for a file expires.
    pub(super) fn note_expiries(&mut self, file: &DataFile, rows: &[BackupRow]) {
        let expiring = rows
            .iter()
            .filter(|row| row.expires_unix_ms != 0 && is_live(row, self.plan.at));
        let first = expiring.map(|row| row.expires_unix_ms).min();
        self.first_expiries_unix_ms
            .insert(file.id, first.unwrap_or(u64::MAX));
    }

    /// Counts the keys that have expired since the restored timestamp, after all files have been written.
    ///
    /// A file of the snapshot adds nothing to this count if none of its rows has expired, so it is not read again. A file of
    /// changes can still replace an expired row of another file.
    pub(super) async fn count_expired_keys(&self) -> Result<u64> {
        let now = self.writer.client.timestamp().await?;
        let may_have_expired_rows = |file: &DataFile| {
            let first = self.first_expiries_unix_ms.get(&file.id);
            file.section != Section::Sagas && first.is_none_or(|first| *first <= now.unix_ms())
        };
        if !self
            .files
            .iter()
            .any(|needed| may_have_expired_rows(needed.file))
        {
            return Ok(0);
        }
        let count = self
            .count_until(now, |_| false, may_have_expired_rows)
            .await?;
        Ok(count.total.expired_keys)
    }

    /// Returns the size of the restored state. Fails if a new prefix makes one of its keys too long.
    pub(super) async fn measure_keys(&self) -> Result<RestoredSize> {
        let now = self.writer.client.timestamp().await?;
        let count = self.count_until(now, |_| false, |_| true).await?;
        if rename::is_too_long(&count.longest_key) {
            return Err(rename::too_long(&count.longest_key));
        }
        Ok(count.total)
    }

    /// Counts the keys at the time `now`. Reads all files of changes, and those files of the snapshot that pass `is_needed`.
    async fn count_until(
        &self,
        now: Timestamp,
        is_enough: fn(&KeyCount) -> bool,
        is_needed: impl Fn(&DataFile) -> bool,
    ) -> Result<KeyCount> {
        let changes = files_of(&self.plan.chain, Section::Changes);
        let mut snapshot = files_of(&self.plan.chain, Section::Keys);
        snapshot.retain(|needed| is_needed(needed.file));
        let range = key_range(self.state.options.source_prefix());
        let first = self.files_before(&snapshot, &range.start).await?;

        let mut count = KeyCount::new(MAX_CHANGED_KEYS, self.plan.at, now);
        let mut read_bytes = 0;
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
                read_bytes += needed.file.size_bytes;
                (self.progress)("counting", read_bytes, None);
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
            let mut count = KeyCount::new(7, Timestamp(1), Timestamp(1));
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

    #[test]
    fn a_key_counts_as_expired_only_if_it_existed_at_the_restored_timestamp() {
        let (at, now) = (Timestamp::from_ms(10), Timestamp::from_ms(20));
        let row = |key: &'static str, expiry_ms| BackupRow {
            expires_unix_ms: Timestamp::from_ms(expiry_ms).unix_ms(),
            ..plain_row(key.into(), Some(Bytes::new()))
        };
        let mut count = KeyCount::new(7, at, now);
        let deletion = plain_row("deleted".into(), None);
        count.add(
            Section::Changes,
            &[deletion, row("extended", 21), row("shortened", 20)],
        );
        let snapshot = [
            ("before", 10),
            ("deleted", 15),
            ("extended", 15),
            ("shortened", 30),
            ("since", 11),
        ];
        count.add(
            Section::Keys,
            &snapshot.map(|(key, expiry_ms)| row(key, expiry_ms)),
        );
        assert!(!count.advance());
        assert_eq!((count.total.keys, count.total.expired_keys), (1, 2));
    }
}
