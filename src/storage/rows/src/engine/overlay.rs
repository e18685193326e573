//! Views combined with writes that the engine doesn't have yet. A leader evaluates commands on them, so that
//! each command sees the writes of the commands before it.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::sync::OnceLock;

use bytes::{Bytes, BytesMut};
use foldhash::fast::RandomState;
use hashbrown::HashTable;

use super::{BatchEntry, Family, RowIter, View, WriteBatch};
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

/// Returns the family, the key and the value of a write. A deletion has no value.
fn write_at(batch: &WriteBatch, position: usize) -> (Family, &Bytes, Option<&Bytes>) {
    match &batch.entries()[position] {
        BatchEntry::Put(family, key, value) => (*family, key, Some(value)),
        BatchEntry::Delete(family, key) => (*family, key, None),
        BatchEntry::DeleteRange(..) => {
            unreachable!("an overlay has no method that deletes a range")
        }
    }
}

fn insert_position(
    table: &mut HashTable<usize>,
    hasher: &RandomState,
    batch: &WriteBatch,
    position: usize,
) {
    let key = |position: &usize| &write_at(batch, *position).1[..];
    let hash = |position: &usize| hasher.hash_one(key(position));
    table
        .entry(hash(&position), |other| key(other) == key(&position), hash)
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
            sorted.insert(write_at(&self.batch, position).1.clone(), position);
        }
    }

    fn positions(&self, family: Family) -> impl Iterator<Item = usize> {
        (0..self.batch.entries().len())
            .filter(move |position| write_at(&self.batch, *position).0 == family)
    }

    /// Returns the last write of a key: `Some(None)` for a deletion, `None` if there is no write.
    fn get(&self, family: Family, key: &[u8]) -> Option<Option<Bytes>> {
        let table = self.indexes[family as usize].hashed.get_or_init(|| {
            let mut table = HashTable::with_capacity(self.expected_keys);
            for position in self.positions(family) {
                insert_position(&mut table, &self.hasher, &self.batch, position);
            }
            table
        });
        let position = table.find(self.hasher.hash_one(key), |position| {
            write_at(&self.batch, *position).1 == key
        })?;
        Some(write_at(&self.batch, *position).2.cloned())
    }

    /// Merges the written rows of a range into `base`, which is a scan of this range.
    fn merge_into<'a>(
        &self,
        base: RowIter<'a>,
        family: Family,
        range: &KeyRange,
        direction: Direction,
    ) -> RowIter<'a> {
        let sorted = self.indexes[family as usize].sorted.get_or_init(|| {
            // Unlike `collect`, `extend` is certain to keep the last position of a key.
            let mut sorted = BTreeMap::new();
            sorted.extend(
                self.positions(family)
                    .map(|at| (write_at(&self.batch, at).1.clone(), at)),
            );
            sorted
        });
        let rows = sorted
            .range(range.start.clone()..)
            .take_while(|(key, _)| range.contains(key));
        let mut written: Vec<_> = rows
            .map(|(key, at)| (key.clone(), write_at(&self.batch, *at).2.cloned()))
            .collect();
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
        match self
            .layers
            .iter()
            .rev()
            .find_map(|layer| layer.get(family, key))
        {
            Some(written) => Ok(written),
            None => self.base.get(family, key),
        }
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        let base = self.base.scan(family, range, direction);
        self.layers.iter().fold(base, |below, layer| {
            layer.merge_into(below, family, range, direction)
        })
    }

    fn scan_current(&self, range: &KeyRange, direction: Direction, at: Timestamp) -> RowIter<'_> {
        let base = self.base.scan_current(range, direction, at);
        self.layers.iter().fold(base, |below, layer| {
            layer.merge_into(below, Family::Current, range, direction)
        })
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
            self.spare =
                BytesMut::with_capacity(max_bytes + self.batch().size_bytes().min(MAX_SPARE_BYTES));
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
        self.written.merge_into(
            self.base.scan(family, range, direction),
            family,
            range,
            direction,
        )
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
    let mut base = base.fuse().peekable();
    let mut written = written.fuse().peekable();
    let mut has_failed = false;
    Box::new(std::iter::from_fn(move || {
        while !has_failed {
            let order = match (written.peek(), base.peek()) {
                (None, _) | (_, Some(Err(_))) => Ordering::Greater,
                (Some(Err(_)), _) | (_, None) => Ordering::Less,
                (Some(Ok((key, _))), Some(Ok((below, _)))) => match direction {
                    Direction::Forward => key.cmp(below),
                    Direction::Reverse => below.cmp(key),
                },
            };
            if order.is_eq() {
                base.next();
            }
            let row = if order.is_gt() {
                base.next()?.map(Some)
            } else {
                written.next()?.map(|(key, value)| Some((key, value?)))
            };
            has_failed = row.is_err();
            if let Some(row) = row.transpose() {
                return Some(row);
            }
        }
        None
    }))
}
