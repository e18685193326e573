//! A batch of writes in which keys can be looked up, so that an [`Overlay`](super::Overlay) can read its own writes.
//!
//! The batch is a list in the order of writing. For each family, two indexes lead from a key to the *position* of its
//! last write in this list: a hash table for gets, and a sorted map for scans.
//!
//! ```text
//! batch    0: put a    1: put b    2: delete a
//! index    a → 2       b → 1
//! ```

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::sync::OnceLock;

use bytes::Bytes;
use foldhash::fast::RandomState;
use hashbrown::HashTable;

use super::rows::RowWrite;
use super::{BatchEntry, Family, RowIter, WriteBatch, WriteCursor, merge_rows};
use kvorum_types::{Direction, KeyRange, Result};

/// The rows that an overlay has written. Its batch contains only puts and deletions of single rows.
#[derive(Default, Debug)]
pub struct WrittenRows {
    batch: WriteBatch,
    indexes: [FamilyIndex; Family::ALL.len()],
    hasher: RandomState,
    /// The initial capacity of each hash table.
    expected_keys: usize,
}

/// Most families are never read, so the first get builds the hash table, and the first scan builds the sorted map.
#[derive(Default, Debug)]
struct FamilyIndex {
    hashed: OnceLock<HashTable<usize>>,
    sorted: OnceLock<BTreeMap<Bytes, usize>>,
}

impl WrittenRows {
    pub fn batch(&self) -> &WriteBatch {
        &self.batch
    }

    pub(super) fn into_batch(self) -> WriteBatch {
        self.batch
    }

    /// Prepares for this number of keys in each family, and this number of writes in total.
    pub(super) fn reserve(&mut self, keys: usize, writes: usize) {
        self.expected_keys = keys;
        self.batch.reserve(writes);
    }

    pub(super) fn put(&mut self, family: Family, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.batch.put(family, key, value);
        self.index_last_write(family);
    }

    pub(super) fn delete(&mut self, family: Family, key: impl Into<Bytes>) {
        self.batch.delete(family, key);
        self.index_last_write(family);
    }

    /// Removes all writes except for the first `length`. The next read builds the indexes again.
    pub(super) fn truncate(&mut self, length: usize) {
        if length < self.batch.entries().len() {
            self.batch.truncate(length);
            self.indexes = Default::default();
        }
    }

    /// Adds the last write of the batch to the indexes that exist.
    fn index_last_write(&mut self, family: Family) {
        let index = &mut self.indexes[family as usize];
        let position = self.batch.entries().len() - 1;
        if let Some(table) = index.hashed.get_mut() {
            insert_position(table, &self.hasher, &self.batch, position);
        }
        if let Some(sorted) = index.sorted.get_mut() {
            sorted.insert(write_at(&self.batch, position).key.clone(), position);
        }
    }

    /// Returns the positions of a family's writes, in the order of writing.
    fn positions(&self, family: Family) -> impl Iterator<Item = usize> {
        let all = 0..self.batch.entries().len();
        all.filter(move |position| write_at(&self.batch, *position).family == family)
    }

    /// Returns the hash table of a family. The first call builds it.
    fn hashed(&self, family: Family) -> &HashTable<usize> {
        self.indexes[family as usize].hashed.get_or_init(|| {
            let mut table = HashTable::with_capacity(self.expected_keys);
            for position in self.positions(family) {
                insert_position(&mut table, &self.hasher, &self.batch, position);
            }
            table
        })
    }

    /// Returns the sorted map of a family. The first call builds it.
    fn sorted(&self, family: Family) -> &BTreeMap<Bytes, usize> {
        self.indexes[family as usize].sorted.get_or_init(|| {
            let mut sorted = BTreeMap::new();
            for position in self.positions(family) {
                sorted.insert(write_at(&self.batch, position).key.clone(), position);
            }
            sorted
        })
    }

    /// Returns the last write of a key: `Some(None)` for a deletion, `None` if there is no write.
    pub(super) fn get(&self, family: Family, key: &[u8]) -> Option<Option<Bytes>> {
        let has_key = |position: &usize| write_at(&self.batch, *position).key == key;
        let position = self
            .hashed(family)
            .find(self.hasher.hash_one(key), has_key)?;
        Some(write_at(&self.batch, *position).value.cloned())
    }

    /// Merges the written rows of a range into `base`, which is a scan of this range.
    pub(super) fn merge_into<'a>(
        &self,
        base: RowIter<'a>,
        family: Family,
        range: &KeyRange,
        direction: Direction,
    ) -> RowIter<'a> {
        let mut written = Vec::new();
        for (key, position) in self.sorted(family).range(range.start.clone()..) {
            if !range.contains(key) {
                break;
            }
            let value = write_at(&self.batch, *position).value.cloned();
            written.push((key.clone(), value));
        }

        if written.is_empty() {
            return base;
        }
        if direction == Direction::Reverse {
            written.reverse();
        }
        let written = ListedWrites {
            rest: written.into_iter(),
            current: None,
        };
        merge_rows(base, written, direction)
    }
}

struct ListedWrites {
    rest: std::vec::IntoIter<(Bytes, Option<Bytes>)>,
    current: Option<(Bytes, Option<Bytes>)>,
}

impl WriteCursor for ListedWrites {
    fn move_on(&mut self) -> Result<()> {
        self.current = self.rest.next();
        Ok(())
    }

    fn write(&self) -> Option<RowWrite<'_>> {
        let (key, value) = self.current.as_ref()?;
        Some((key, value.as_deref()))
    }
}

/// A write in the batch of an overlay.
struct Write<'b> {
    family: Family,
    key: &'b Bytes,
    /// `None` for a deletion.
    value: Option<&'b Bytes>,
}

fn write_at(batch: &WriteBatch, position: usize) -> Write<'_> {
    match &batch.entries()[position] {
        BatchEntry::Put(family, key, value) => Write {
            family: *family,
            key,
            value: Some(value),
        },
        BatchEntry::Delete(family, key) => Write {
            family: *family,
            key,
            value: None,
        },
        BatchEntry::DeleteRange(..) => {
            unreachable!("an overlay has no method that deletes a range")
        }
    }
}

/// Adds a write to a hash table, where it replaces an earlier write of the same key.
fn insert_position(
    table: &mut HashTable<usize>,
    hasher: &RandomState,
    batch: &WriteBatch,
    position: usize,
) {
    // The table contains only positions, so hashing and comparing must look up the keys in the batch.
    let key_at = |position: &usize| &write_at(batch, *position).key[..];
    let hash_at = |position: &usize| hasher.hash_one(key_at(position));
    let has_same_key = |other: &usize| key_at(other) == key_at(&position);
    table
        .entry(hash_at(&position), has_same_key, hash_at)
        .insert(position);
}
