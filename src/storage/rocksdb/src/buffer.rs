//! The write buffer: recent batches that RocksDB may not have yet.
//!
//! A write only appends its encoded rows, which share the memory of their log entry.
//! The first read that needs them adds them to a hash table, and the first scan to a
//! sorted index. So nobody pays for an index that isn't used, and a write never waits for a read.
//!
//! Each family is a *lane* with its own indexes, and so is each keyspace of `current`. Otherwise, the regular scans of a
//! few system keys would make every replica sort the keys of all users.
//!
//! ```text
//! batch 1   a=1 b=1        hash table   a → batch 3 → batch 1
//! batch 2   b deleted                   b → batch 2 → batch 1
//! batch 3   a=2            a view of two batches reads a=1, and that b is deleted
//! ```

use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::ops::{Bound, RangeInclusive};
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use foldhash::fast::RandomState;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use indexmap::IndexMap;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::options;
use kvorum_rows::engine::rows::{self, EncodedRows, KEYSPACES, RowWrite, keyspace_of};
use kvorum_rows::engine::{Family, RowSegment};
use kvorum_types::{Direction, KeyRange};

const FAMILIES: usize = Family::ALL.len();
const LANES: usize = FAMILIES + KEYSPACES;
/// The memory for finding and sorting a row.
const ROW_OVERHEAD_BYTES: usize = 48;
/// The memory for a segment, or for a key in one index.
const ENTRY_OVERHEAD_BYTES: usize = 80;
/// Once an index is built, a scan holds its lock for at most this many keys at a time. A scan that ends early wastes the
/// rest of its step.
const MAX_SCAN_STEP: usize = 32;

/// The number of segments in each lane of a buffer. Reads ignore later segments.
pub(super) type BufferPosition = [usize; LANES];

#[derive(Default)]
pub(super) struct WriteBuffer {
    segments: [Mutex<Vec<Bytes>>; LANES],
    indexes: [RwLock<BufferIndex>; LANES],
    size_bytes: AtomicUsize,
}

#[derive(Default)]
struct BufferIndex {
    /// The segments whose rows are indexed.
    segments: Vec<Bytes>,
    /// The last write of each key, with the hash of the key. The keys themselves stay in the segments, so that a get
    /// causes few cache misses.
    latest: HashTable<(u32, IndexedRow)>,
    hasher: RandomState,
    /// The earlier writes.
    replaced: Vec<IndexedRow>,
    /// Copies of the keys. They are close to each other in memory, so comparing them causes fewer cache misses.
    sorted: BTreeSet<Bytes>,
    /// The first write of each key that is not in `sorted` yet.
    unsorted: Vec<IndexedRow>,
    sorted_bytes: usize,
}

/// A buffer is much smaller than 4 GiB, so its positions have 32 bits.
#[derive(Clone, Copy)]
struct IndexedRow {
    segment: u32,
    offset: u32,
    /// The position in `replaced` of the key's previous write, or `u32::MAX`.
    previous: u32,
}

impl IndexedRow {
    fn read(self, segments: &[Bytes]) -> RowWrite<'_> {
        let mut rest = EncodedRows(&segments[self.segment as usize][self.offset as usize..]);
        rest.next().expect("only complete rows are indexed")
    }
}

/// A hash table uses both the lowest and the highest bits of a hash.
fn widen(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

/// Returns the lane whose indexes have a key.
fn lane_of(family: Family, key: &[u8]) -> usize {
    if family == Family::Current {
        FAMILIES + keyspace_of(key)
    } else {
        family as usize
    }
}

/// Returns the lanes whose indexes have the keys of a range.
pub(super) fn lanes_of(family: Family, range: &KeyRange) -> RangeInclusive<usize> {
    let last: &[u8] = match range.end.as_deref() {
        Some([first]) => &[first.saturating_sub(1)],
        Some(end) => end,
        None => &[u8::MAX],
    };
    lane_of(family, &range.start)..=lane_of(family, last)
}

impl WriteBuffer {
    /// Adds a batch, and advances `end`, the position after the last batch.
    pub fn append(&self, batch: Vec<RowSegment>, end: &mut BufferPosition) {
        let mut size_bytes = 0;
        for RowSegment {
            family,
            rows,
            count,
            keyspaces,
            ..
        } in batch
        {
            size_bytes += rows.len() + count * ROW_OVERHEAD_BYTES;
            let parts = (FAMILIES..LANES)
                .filter(|lane| family == Family::Current && keyspaces[lane - FAMILIES]);
            for lane in parts.chain([family as usize]) {
                self.segments[lane].lock().push(rows.clone());
                end[lane] += 1;
                size_bytes += ENTRY_OVERHEAD_BYTES;
            }
        }
        self.size_bytes.fetch_add(size_bytes, Ordering::Relaxed);
    }

    /// The memory of the rows and of their indexes.
    pub fn size_bytes(&self) -> usize {
        self.size_bytes.load(Ordering::Relaxed)
    }

    pub fn segments(
        &self,
        start: &BufferPosition,
        end: &BufferPosition,
        family: Family,
    ) -> Vec<Bytes> {
        let lane = family as usize;
        self.segments[lane].lock()[start[lane]..end[lane]].to_vec()
    }

    /// Returns the last write of a key before `end`: `Some(None)` for a deletion, `None` if there is no write.
    pub fn get(&self, end: &BufferPosition, family: Family, key: &[u8]) -> Option<Option<Bytes>> {
        let lane = lane_of(family, key);
        let end = Some(end[lane]).filter(|end| *end > 0)?;
        let index = self.index(lane, end, false);
        let (_, value) = index.visible(key, end)?;
        Some(value.map(Bytes::copy_from_slice))
    }

    /// Returns the last write before `end` of each key of a lane in a range, which must not be empty.
    pub fn scan(
        &self,
        end: &BufferPosition,
        lane: usize,
        range: &KeyRange,
        direction: Direction,
    ) -> impl Iterator<Item = (Bytes, Option<Bytes>)> + use<'_> {
        let end = end[lane];
        let upper = range.end.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let mut rest = (Bound::Included(range.start.clone()), upper);
        let mut step = 2;
        let steps = std::iter::from_fn(move || {
            step = MAX_SCAN_STEP.min(step * 2);
            self.index(lane, end, true)
                .scan_step(&mut rest, direction, step, end)
        });
        // Callers may keep the rows for a long time, so they must not refer to a segment.
        steps
            .flatten()
            .map(|(key, value)| (key, value.as_deref().map(Bytes::copy_from_slice)))
    }

    /// Returns an index of at least `end` segments.
    fn index(
        &self,
        lane: usize,
        end: usize,
        needs_order: bool,
    ) -> RwLockReadGuard<'_, BufferIndex> {
        let lock = &self.indexes[lane];
        let index = lock.read();
        if index.segments.len() >= end && (!needs_order || index.unsorted.is_empty()) {
            return index;
        }
        drop(index);
        let mut index = lock.write();
        let before_bytes = index.size_bytes();
        let missing = self.segments[lane].lock()[index.segments.len()..].to_vec();
        for segment in missing {
            index.add(segment, lane.checked_sub(FAMILIES));
        }
        if needs_order {
            index.sort();
        }
        self.size_bytes
            .fetch_add(index.size_bytes() - before_bytes, Ordering::Relaxed);
        RwLockWriteGuard::downgrade(index)
    }
}

impl BufferIndex {
    fn size_bytes(&self) -> usize {
        (self.latest.len() + self.sorted.len()) * ENTRY_OVERHEAD_BYTES + self.sorted_bytes
    }

    fn add(&mut self, segment: Bytes, only_keyspace: Option<usize>) {
        let number = self.segments.len();
        let mut next_offset = 0;
        self.segments.push(segment);
        for row in EncodedRows(&self.segments[number]) {
            let offset = next_offset;
            next_offset += rows::encoded_bytes(row) as u32;
            if only_keyspace.is_some_and(|keyspace| keyspace != keyspace_of(row.0)) {
                continue;
            }
            let hash = self.hash(row.0);
            let write = IndexedRow {
                segment: number as u32,
                offset,
                previous: u32::MAX,
            };
            let has_key = |other: &(u32, IndexedRow)| {
                other.0 == hash && other.1.read(&self.segments).0 == row.0
            };
            match self
                .latest
                .entry(widen(hash), has_key, |other| widen(other.0))
            {
                Entry::Occupied(latest) => {
                    let write = IndexedRow {
                        previous: self.replaced.len() as u32,
                        ..write
                    };
                    self.replaced
                        .push(std::mem::replace(&mut latest.into_mut().1, write));
                }
                Entry::Vacant(place) => {
                    place.insert((hash, write));
                    self.unsorted.push(write);
                }
            }
        }
    }

    fn hash(&self, key: &[u8]) -> u32 {
        self.hasher.hash_one(key) as u32
    }

    fn sort(&mut self) {
        let missing = self
            .unsorted
            .drain(..)
            .map(|row| Bytes::copy_from_slice(row.read(&self.segments).0));
        let missing = missing.inspect(|key| self.sorted_bytes += key.len());
        if self.sorted.is_empty() {
            self.sorted = missing.collect();
        } else {
            self.sorted.extend(missing);
        }
    }

    /// Finds the last write of a key in the first `end` segments. Returns its segment and value.
    fn visible(&self, key: &[u8], end: usize) -> Option<(&Bytes, Option<&[u8]>)> {
        let hash = self.hash(key);
        let has_key =
            |other: &(u32, IndexedRow)| other.0 == hash && other.1.read(&self.segments).0 == key;
        let (_, mut row) = *self.latest.find(widen(hash), has_key)?;
        while row.segment as usize >= end {
            row = *self.replaced.get(row.previous as usize)?;
        }
        Some((
            &self.segments[row.segment as usize],
            row.read(&self.segments).1,
        ))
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
        let (keys, bound): (Vec<&Bytes>, _) = match direction {
            Direction::Forward => (keys.take(count).collect(), &mut rest.0),
            Direction::Reverse => (keys.rev().take(count).collect(), &mut rest.1),
        };
        *bound = Bound::Excluded(Bytes::clone(keys.last()?));
        // Find all rows first, so that their cache misses can overlap. The atomic operation of a clone would prevent this.
        let mut found = Vec::with_capacity(keys.len());
        found.extend(
            keys.into_iter()
                .filter_map(|key| Some((key, self.visible(key, end)?))),
        );
        let rows = found.into_iter().map(|(key, (segment, value))| {
            (key.clone(), value.map(|value| segment.slice_ref(value)))
        });
        Some(rows.collect())
    }
}

/// Returns the last write of each key in the segments of a family, sorted by key.
pub(super) fn last_writes(family: Family, segments: &[Bytes]) -> Vec<RowWrite<'_>> {
    let writes = segments.iter().flat_map(|segment| EncodedRows(segment));
    // Hashing is much cheaper than sorting, but the rows of a shard history are unique, and often sorted
    // already. They are compared while they are in the CPU's cache.
    let mut previous = None;
    let mut is_sorted = options::blocks_name(family).is_some();
    let mut writes: Vec<_> = if is_sorted {
        writes
            .inspect(|(key, _)| is_sorted = is_sorted && previous.replace(*key) < Some(*key))
            .collect()
    } else {
        writes
            .collect::<IndexMap<_, _, RandomState>>()
            .into_iter()
            .collect()
    };
    if !is_sorted {
        rows::sort_and_keep_last(&mut writes);
    }
    writes
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_rows::engine::WriteBatch;

    #[test]
    fn a_scan_finds_the_keys_of_its_range_and_indexes_no_other_keyspace() {
        let keys: [&[u8]; 8] = [
            b"", b"\0a", b"\x01", b"\x01a", b"\x02", b"\x03", b"\x04a", b"\xff",
        ];
        let buffer = WriteBuffer::default();
        let mut end = [0; LANES];
        let mut batch = WriteBatch::new();
        for key in keys {
            batch.put(Family::Current, key, key);
        }
        buffer.append(batch.to_segments().expect("no range is deleted"), &mut end);
        let scan = |first: usize, after: usize| {
            let range = KeyRange::new(keys[first], keys.get(after).copied().map(Bytes::from));
            let rows = lanes_of(Family::Current, &range)
                .flat_map(|lane| buffer.scan(&end, lane, &range, Direction::Forward));
            assert_eq!(
                rows.filter_map(|(_, value)| value).collect::<Vec<_>>(),
                keys[first..after]
            );
        };
        scan(0, 2);
        assert_eq!(
            buffer
                .indexes
                .iter()
                .map(|index| index.read().latest.len())
                .sum::<usize>(),
            2
        );
        for first in 0..keys.len() {
            (first + 1..=keys.len()).for_each(|after| scan(first, after));
        }
    }
}
