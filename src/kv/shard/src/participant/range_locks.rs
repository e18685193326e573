//! The range locks and deletion locks of a shard, in the memory of its leader.
//!
//! Any range lock that starts before a key may cover it. Without this copy, each write would have to read all locks
//! before its key.

use std::collections::{BTreeMap, btree_map};

use bytes::Bytes;

use super::lock_row::{StoredLock, decode, is_range_row};
use kvorum_rows::engine::{BatchEntry, Family, View};
use kvorum_rows::mvcc;
use kvorum_types::{Direction, KeyRange, Result};

#[derive(Default)]
pub struct RangeLocks {
    /// The locks, by the keys of their rows.
    locks: BTreeMap<Bytes, (KeyRange, StoredLock)>,
    /// The union of the locked ranges, sorted.
    locked: Vec<KeyRange>,
}

impl RangeLocks {
    /// Reads the range locks of a shard with the given range.
    pub fn load(view: &dyn View, range: &KeyRange) -> Result<Self> {
        let mut locks = Self::default();
        for row in view.scan(
            Family::Lock,
            &mvcc::family_range(Family::Lock, range),
            Direction::Forward,
        ) {
            let (row, value) = row?;
            locks.insert(&row, &value)?;
        }
        locks.compute_union();
        Ok(locks)
    }

    /// Adds and removes the range locks that a command has written and deleted.
    pub fn update(&mut self, written: &[BatchEntry]) -> Result<()> {
        let mut has_changed = false;
        for entry in written {
            has_changed |= match entry {
                BatchEntry::Put(Family::Lock, row, value) => self.insert(row, value)?,
                BatchEntry::Delete(Family::Lock, row) => self.locks.remove(row).is_some(),
                _ => false,
            };
        }
        if has_changed {
            self.compute_union();
        }
        Ok(())
    }

    /// Returns the locks that cover a key.
    pub fn covering<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = &'a StoredLock> {
        let started = self.locked.partition_point(|range| range.start <= key);
        let is_locked = self.locked[..started]
            .last()
            .is_some_and(|range| range.contains(key));
        self.candidates(is_locked)
            .filter(move |(range, _)| range.contains(key))
            .map(|(_, held)| held)
    }

    /// Returns the locks that overlap a range.
    pub fn overlapping<'a>(&'a self, other: &'a KeyRange) -> impl Iterator<Item = &'a StoredLock> {
        let is_locked = !other.overlapping(&self.locked).is_empty();
        self.candidates(is_locked)
            .filter(move |(range, _)| range.contains(&other.start) || other.contains(&range.start))
            .map(|(_, held)| held)
    }

    /// Returns the locks that a search must check: all of them, or none if their union shows that the keys are not locked.
    fn candidates(&self, is_locked: bool) -> btree_map::Values<'_, Bytes, (KeyRange, StoredLock)> {
        if is_locked {
            self.locks.values()
        } else {
            btree_map::Values::default()
        }
    }

    /// Adds the lock in a row if it is a range lock, and returns whether it is.
    fn insert(&mut self, row: &Bytes, value: &[u8]) -> Result<bool> {
        if is_range_row(row) {
            let held = decode(row, value)?;
            self.locks.insert(row.clone(), (held.range(), held));
            return Ok(true);
        }
        Ok(false)
    }

    fn compute_union(&mut self) {
        self.locked.clear();
        self.locked
            .extend(self.locks.values().map(|(range, _)| range.clone()));
        self.locked = KeyRange::merge(std::mem::take(&mut self.locked));
    }
}
