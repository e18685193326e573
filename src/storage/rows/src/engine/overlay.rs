//! Views combined with writes that the engine doesn't have yet. A leader evaluates commands on them, so that
//! each command sees the writes of the commands before it.
//!
//! ```text
//! Overlay        the writes of the commands that are being evaluated
//! LayeredView    the writes of earlier batches that were proposed, but are not applied yet
//! base view      the engine
//! ```

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::iter::{Fuse, Peekable};
use std::sync::OnceLock;

use bytes::{Bytes, BytesMut};
use foldhash::fast::RandomState;
use hashbrown::HashTable;

use super::{BatchEntry, Family, KeyValue, RowIter, View, WriteBatch};
use kvorum_types::{Direction, KeyRange, Result, Timestamp};

/// Replacing a version writes a row to each of `current`, `history`, `request` and `changelog`.
const ROWS_PER_VERSION: usize = 4;
/// An allocation for a key or value has up to this much room for further ones.
const MAX_SPARE_BYTES: usize = 8 * 1024;

/// The rows that an [`Overlay`] has written. Its batch contains only puts and deletions of single rows.
#[derive(Default, Debug)]
pub struct WrittenRows {
    batch: WriteBatch,
    indexes: [FamilyIndex; Family::ALL.len()],
    hasher: RandomState,
    /// The initial capacity of each hash table.
    expected_keys: usize,
}

/// The position in the batch of each key's last write. Most families are never read, so the first get builds the hash
/// table, and the first scan builds the sorted map.
#[derive(Default, Debug)]
struct FamilyIndex {
    hashed: OnceLock<HashTable<usize>>,
    sorted: OnceLock<BTreeMap<Bytes, usize>>,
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
    let key_at = |position: &usize| &write_at(batch, *position).key[..];
    let hash_at = |position: &usize| hasher.hash_one(key_at(position));
    let has_same_key = |other: &usize| key_at(other) == key_at(&position);
    table
        .entry(hash_at(&position), has_same_key, hash_at)
        .insert(position);
}

impl WrittenRows {
    pub fn batch(&self) -> &WriteBatch {
        &self.batch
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
    fn get(&self, family: Family, key: &[u8]) -> Option<Option<Bytes>> {
        let has_key = |position: &usize| write_at(&self.batch, *position).key == key;
        let position = self
            .hashed(family)
            .find(self.hasher.hash_one(key), has_key)?;
        Some(write_at(&self.batch, *position).value.cloned())
    }

    /// Merges the written rows of a range into `base`, which is a scan of this range.
    fn merge_into<'a>(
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
        merge_rows(base, written.into_iter().map(Ok), direction)
    }
}

/// A view with the writes of several earlier overlays on top.
pub struct LayeredView<'v> {
    pub base: &'v dyn View,
    /// The writes, oldest first.
    pub layers: Vec<&'v WrittenRows>,
}

impl View for LayeredView<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        for layer in self.layers.iter().rev() {
            if let Some(written) = layer.get(family, key) {
                return Ok(written);
            }
        }
        self.base.get(family, key)
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        let mut rows = self.base.scan(family, range, direction);
        for layer in &self.layers {
            rows = layer.merge_into(rows, family, range, direction);
        }
        rows
    }

    fn scan_current(&self, range: &KeyRange, direction: Direction, at: Timestamp) -> RowIter<'_> {
        let mut rows = self.base.scan_current(range, direction, at);
        for layer in &self.layers {
            rows = layer.merge_into(rows, Family::Current, range, direction);
        }
        rows
    }
}

/// A view that includes the writes made through it. The writes are collected in a batch.
pub struct Overlay<'v> {
    base: &'v dyn View,
    written: WrittenRows,
    /// The unused part of the newest shared allocation.
    spare: BytesMut,
}

impl<'v> Overlay<'v> {
    pub fn new(base: &'v dyn View) -> Self {
        Self {
            base,
            written: WrittenRows::default(),
            spare: BytesMut::new(),
        }
    }

    /// Allocates memory for replacing this number of versions, so that the tables don't have to grow in steps.
    pub fn with_capacity(mut self, versions: usize) -> Self {
        self.written.expected_keys = versions;
        self.written.batch.reserve(versions * ROWS_PER_VERSION);
        self
    }

    /// Returns the key or value that `encode` appends to an empty buffer with room for `max_bytes`. This is much cheaper
    /// than a separate allocation.
    pub fn allocate(&mut self, max_bytes: usize, encode: impl FnOnce(&mut BytesMut)) -> Bytes {
        if self.spare.capacity() < max_bytes {
            // The allocations grow with the batch, so that a small batch stays small.
            let spare_bytes = self.batch().size_bytes().min(MAX_SPARE_BYTES);
            self.spare = BytesMut::with_capacity(max_bytes + spare_bytes);
        }
        encode(&mut self.spare);
        self.spare.split().freeze()
    }

    pub fn put(&mut self, family: Family, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.written.batch.put(family, key, value);
        self.written.index_last_write(family);
    }

    pub fn delete(&mut self, family: Family, key: impl Into<Bytes>) {
        self.written.batch.delete(family, key);
        self.written.index_last_write(family);
    }

    /// Undoes all writes except for the first `length`.
    pub fn roll_back(&mut self, length: usize) {
        if length < self.batch().entries().len() {
            self.written.batch.truncate(length);
            self.written.indexes = Default::default();
        }
    }

    pub fn batch(&self) -> &WriteBatch {
        &self.written.batch
    }

    pub fn into_batch(self) -> WriteBatch {
        self.written.batch
    }

    pub fn into_rows(self) -> WrittenRows {
        self.written
    }
}

impl View for Overlay<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        match self.written.get(family, key) {
            Some(written) => Ok(written),
            None => self.base.get(family, key),
        }
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        let base = self.base.scan(family, range, direction);
        self.written.merge_into(base, family, range, direction)
    }

    fn scan_current(&self, range: &KeyRange, direction: Direction, at: Timestamp) -> RowIter<'_> {
        let base = self.base.scan_current(range, direction, at);
        self.written
            .merge_into(base, Family::Current, range, direction)
    }
}

/// Merges two scans in the same direction. A written row replaces the row of `base` with the same key, or deletes this
/// row if it has no value.
pub fn merge_rows<'a>(
    base: RowIter<'a>,
    written: impl Iterator<Item = Result<(Bytes, Option<Bytes>)>> + 'a,
    direction: Direction,
) -> RowIter<'a> {
    Box::new(MergedRows {
        base: base.fuse().peekable(),
        written: written.fuse().peekable(),
        direction,
        has_failed: false,
    })
}

struct MergedRows<'a, W: Iterator> {
    base: Peekable<Fuse<RowIter<'a>>>,
    written: Peekable<W>,
    direction: Direction,
    has_failed: bool,
}

impl<W: Iterator<Item = Result<(Bytes, Option<Bytes>)>>> MergedRows<'_, W> {
    /// Compares the next write with the next row of `base`. `Less` means that the write comes first. An error comes
    /// before all rows.
    fn compare_next(&mut self) -> Ordering {
        match (self.written.peek(), self.base.peek()) {
            (None, _) | (_, Some(Err(_))) => Ordering::Greater,
            (Some(Err(_)), _) | (_, None) => Ordering::Less,
            (Some(Ok((written_key, _))), Some(Ok((base_key, _)))) => match self.direction {
                Direction::Forward => written_key.cmp(base_key),
                Direction::Reverse => base_key.cmp(written_key),
            },
        }
    }

    fn next_row(&mut self) -> Option<Result<KeyValue>> {
        loop {
            let order = self.compare_next();
            if order == Ordering::Greater {
                return self.base.next();
            }
            if order == Ordering::Equal {
                // The write hides this row.
                self.base.next();
            }

            match self.written.next()? {
                Ok((key, Some(value))) => return Some(Ok((key, value))),
                // A deletion has no row.
                Ok((_, None)) => {}
                Err(error) => return Some(Err(error)),
            }
        }
    }
}

impl<W: Iterator<Item = Result<(Bytes, Option<Bytes>)>>> Iterator for MergedRows<'_, W> {
    type Item = Result<KeyValue>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_failed {
            return None;
        }
        let row = self.next_row()?;
        self.has_failed = row.is_err();
        Some(row)
    }
}
