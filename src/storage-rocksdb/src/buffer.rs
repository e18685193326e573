//! The write buffer: recent batches that RocksDB doesn't have yet.
//!
//! A write only appends its encoded rows, which share the memory of their log entry.
//! The first read that needs them adds them to a hash table, and the first scan to a
//! sorted index. So nobody pays for an index that isn't used, and a write never waits for a read.
//!
//! ```text
//! batch 1   a=1 b=1        hash table   a → batch 3 → batch 1
//! batch 2   b deleted                   b → batch 2 → batch 1
//! batch 3   a=2            a view of two batches reads a=1, and that b is deleted
//! ```

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use foldhash::fast::RandomState;
use indexmap::IndexMap;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::options;
use kvorum_storage::engine::rows::{self, EncodedRows, RowWrite};
use kvorum_storage::engine::{Family, RowSegment};
use kvorum_types::{Direction, KeyRange};

const FAMILIES: usize = Family::ALL.len();
/// The memory for finding and sorting a row.
const ROW_OVERHEAD_BYTES: usize = 48;
/// The memory for a segment, or for a key in one index.
const ENTRY_OVERHEAD_BYTES: usize = 80;
/// Once an index is built, a scan holds its lock for at most this many keys at a time.
const MAX_SCAN_STEP: usize = 256;

/// The number of segments in each family of a buffer. Reads ignore later segments.
pub(super) type BufferPosition = [usize; FAMILIES];

#[derive(Default)]
pub(super) struct WriteBuffer {
    segments: [Mutex<Vec<Bytes>>; FAMILIES],
    indexes: [RwLock<BufferIndex>; FAMILIES],
    size_bytes: AtomicUsize,
}

#[derive(Default)]
struct BufferIndex {
    /// The segments whose rows are in `rows` and `latest`.
    segments: Vec<Bytes>,
    rows: Vec<IndexedRow>,
    /// The position in `rows` of each key's last write.
    latest: IndexMap<Bytes, u32, RandomState>,
    /// The first keys of `latest`, with their positions there.
    sorted: BTreeMap<Bytes, u32>,
    keys_bytes: usize,
}

/// A buffer is much smaller than 4 GiB, so its positions have 32 bits.
#[derive(Clone, Copy)]
struct IndexedRow {
    segment: u32,
    offset: u32,
    /// The previous write of the same key.
    previous: Option<u32>,
}

impl WriteBuffer {
    /// Adds a batch, and advances `end`, the position after the last batch.
    pub fn append(&self, batch: Vec<RowSegment>, end: &mut BufferPosition) {
        let mut size_bytes = 0;
        for RowSegment { family, rows, count, .. } in batch {
            size_bytes += rows.len() + count * ROW_OVERHEAD_BYTES + ENTRY_OVERHEAD_BYTES;
            self.segments[family as usize].lock().push(rows);
            end[family as usize] += 1;
        }
        self.size_bytes.fetch_add(size_bytes, Ordering::Relaxed);
    }

    /// The memory of the rows and of their indexes.
    pub fn size_bytes(&self) -> usize {
        self.size_bytes.load(Ordering::Relaxed)
    }

    pub fn segments(&self, family: Family) -> Vec<Bytes> {
        self.segments[family as usize].lock().clone()
    }

    /// Returns the last write of a key before `end`: `Some(None)` for a deletion, `None` if there is no write.
    pub fn get(&self, end: &BufferPosition, family: Family, key: &[u8]) -> Option<Option<Bytes>> {
        let end = Some(end[family as usize]).filter(|end| *end > 0)?;
        let index = self.index(family, end, false);
        let (_, value) = index.visible(*index.latest.get(key)?, end)?;
        Some(value.map(Bytes::copy_from_slice))
    }

    /// Returns the last write before `end` of each key in a range, which must not be empty.
    pub fn scan(
        &self,
        end: &BufferPosition,
        family: Family,
        range: &KeyRange,
        direction: Direction,
    ) -> impl Iterator<Item = (Bytes, Option<Bytes>)> + use<'_> {
        let end = end[family as usize];
        let upper = range.end.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let (mut rest, mut step) = ((Bound::Included(range.start.clone()), upper), 2);
        let steps = std::iter::from_fn(move || {
            step = MAX_SCAN_STEP.min(step * 2);
            self.index(family, end, true).scan_step(&mut rest, direction, step, end)
        });
        // Callers may keep the rows for a long time, so they must not refer to a segment.
        steps.flatten().map(|(key, value)| match value {
            Some(value) => (Bytes::copy_from_slice(&key), Some(Bytes::copy_from_slice(&value))),
            None => (key, None),
        })
    }

    /// Returns an index of at least `end` segments.
    fn index(&self, family: Family, end: usize, needs_order: bool) -> RwLockReadGuard<'_, BufferIndex> {
        let lock = &self.indexes[family as usize];
        let index = lock.read();
        if index.segments.len() >= end && (!needs_order || index.sorted.len() == index.latest.len()) {
            return index;
        }
        drop(index);
        let mut index = lock.write();
        let before_bytes = index.size_bytes();
        let missing = self.segments[family as usize].lock()[index.segments.len()..].to_vec();
        for segment in missing {
            index.add(segment);
        }
        if needs_order {
            index.sort();
        }
        self.size_bytes.fetch_add(index.size_bytes() - before_bytes, Ordering::Relaxed);
        RwLockWriteGuard::downgrade(index)
    }
}

impl BufferIndex {
    fn size_bytes(&self) -> usize {
        (self.latest.len() + self.sorted.len()) * ENTRY_OVERHEAD_BYTES + self.keys_bytes
    }

    fn add(&mut self, segment: Bytes) {
        let mut offset = 0;
        for row in EncodedRows(&segment) {
            let position = self.rows.len() as u32;
            let previous = match self.latest.get_mut(row.0) {
                Some(latest) => Some(std::mem::replace(latest, position)),
                // Copies are close to each other in memory, so comparing them causes fewer cache misses.
                None => self.latest.insert(Bytes::copy_from_slice(row.0), position),
            };
            self.keys_bytes += previous.map_or(row.0.len(), |_| 0);
            self.rows.push(IndexedRow { segment: self.segments.len() as u32, offset, previous });
            offset += rows::encoded_bytes(row) as u32;
        }
        self.segments.push(segment);
    }

    fn sort(&mut self) {
        let first = self.sorted.len();
        let missing = self.latest[first..].keys().cloned().zip(first as u32..);
        if first == 0 {
            self.sorted = missing.collect();
        } else {
            self.sorted.extend(missing);
        }
    }

    /// Goes back from a write to the last one in the first `end` segments. Returns its segment and value.
    fn visible(&self, latest: u32, end: usize) -> Option<(&Bytes, Option<&[u8]>)> {
        let mut row = self.rows[latest as usize];
        while row.segment as usize >= end {
            row = self.rows[row.previous? as usize];
        }
        let segment = &self.segments[row.segment as usize];
        EncodedRows(&segment[row.offset as usize..]).next().map(|(_, value)| (segment, value))
    }

    /// Reads the next `count` keys, and removes them from `rest`. Returns `None` if there are none.
    fn scan_step(
        &self,
        rest: &mut (Bound<Bytes>, Bound<Bytes>),
        direction: Direction,
        count: usize,
        end: usize,
    ) -> Option<Vec<(Bytes, Option<Bytes>)>> {
        let keys = self.sorted.range(rest.clone());
        let (keys, bound): (Vec<_>, _) = match direction {
            Direction::Forward => (keys.take(count).collect(), &mut rest.0),
            Direction::Reverse => (keys.rev().take(count).collect(), &mut rest.1),
        };
        *bound = Bound::Excluded(keys.last()?.0.clone());
        let rows = keys.into_iter().filter_map(|(key, position)| {
            let (segment, value) = self.visible(self.latest[*position as usize], end)?;
            Some((key.clone(), value.map(|value| segment.slice_ref(value))))
        });
        Some(rows.collect())
    }
}

/// Returns the last write of each key in the segments of a family, sorted by key.
pub(super) fn last_writes(family: Family, segments: &[Bytes]) -> Vec<RowWrite<'_>> {
    let writes = segments.iter().flat_map(|segment| EncodedRows(segment));
    // Hashing is much cheaper than sorting, but the rows of a journal are unique, and nearly sorted already.
    let mut writes: Vec<_> = if options::blocks_name(family).is_some() {
        writes.collect()
    } else {
        writes.collect::<IndexMap<_, _, RandomState>>().into_iter().collect()
    };
    rows::sort_and_keep_last(&mut writes);
    writes
}
