//! The write buffer: recent batches that RocksDB may not have yet.
//!
//! A write only appends its *segments*: the encoded rows of one family, which share the memory of their log entry. The
//! first get that needs them adds them to a hash table, and the first scan to a sorted index. So an index that isn't used
//! costs nothing, and a write never waits for a read.
//!
//! ```text
//! batch 1   a=1 b=1        hash table   a → batch 3 → batch 1
//! batch 2   b deleted                   b → batch 2 → batch 1
//! batch 3   a=2            a view of two batches reads a=1, and that b is deleted
//! ```
//!
//! The segments are kept in *lanes*, each with its own indexes. There is a lane for each family, and one for each keyspace
//! of the family `current`, which has the newest versions. A *keyspace* is determined by the first byte of a key. Without
//! these lanes, the regular scans of a few system keys would make every replica sort the keys of all users.
//!
//! ```text
//! lane 0 .. FAMILIES       all segments of a family; those of `current` serve only the write-back
//! lane FAMILIES .. LANES   the segments of `current` with keys of one keyspace
//! ```
//!
//! The *write-back* later moves the buffered rows into RocksDB; see the module `write_back`.
//!
//! Segments are only appended, so a count for each lane describes the buffer at one moment. This is a `BufferPosition`. A
//! view remembers the position at which it was created, and passes it to each read as `end`. Within one lane, `end` is
//! just the number of segments that the read may see. The indexes can already contain later segments, which the read skips.

use std::collections::BTreeMap;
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
use crate::tuning::{MAX_SCAN_STEP, MAX_SCAN_STEP_BYTES, PRELOADED_LINES};
use kvorum_rows::engine::rows::{self, EncodedRows, KEYSPACES, RowWrite, keyspace_of};
use kvorum_rows::engine::{Family, RowSegment, WriteCursor};
use kvorum_types::{Direction, KeyRange, Result};

const FAMILIES: usize = Family::ALL.len();
const LANES: usize = FAMILIES + KEYSPACES;
/// The memory for finding and sorting a row.
const ROW_OVERHEAD_BYTES: usize = 48;
/// The memory for a segment, or for a key in one index.
const ENTRY_OVERHEAD_BYTES: usize = 80;
const CACHE_LINE_BYTES: usize = 64;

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
    /// The last write of each key. The keys themselves stay in the segments, so that a get causes few cache misses.
    latest: HashTable<LatestWrite>,
    hasher: RandomState,
    /// The writes that a later write of the same key has replaced. `IndexedRow::previous` links them, newest first.
    replaced: Vec<IndexedRow>,
    /// Like `latest`, for scans. Its keys are copies, which are close to each other in memory, so comparing them causes
    /// fewer cache misses. Empty until the first scan.
    sorted: BTreeMap<Bytes, IndexedRow>,
    /// The writes that `sorted` lacks, oldest first. Not kept while `sorted` is empty.
    unsorted: Vec<IndexedRow>,
    /// The total size of the keys in `sorted`.
    sorted_bytes: usize,
}

struct LatestWrite {
    /// The hash of the key.
    hash: u32,
    row: IndexedRow,
}

impl LatestWrite {
    fn has_key(&self, hash: u32, key: &[u8], segments: &[Bytes]) -> bool {
        self.hash == hash && self.row.key(segments) == key
    }
}

/// Where a write is: the number of its segment in the lane, and its offset in that segment. A buffer is much smaller than
/// 4 GiB, so 32 bits are enough.
#[derive(Clone, Copy)]
struct IndexedRow {
    segment: u32,
    offset: u32,
    /// The element of `replaced` with the key's previous write, or [`NO_PREVIOUS`].
    previous: u32,
}

const NO_PREVIOUS: u32 = u32::MAX;

impl IndexedRow {
    /// Returns this row and the rest of its segment.
    fn encoded(self, segments: &[Bytes]) -> &[u8] {
        &segments[self.segment as usize][self.offset as usize..]
    }

    fn read(self, segments: &[Bytes]) -> RowWrite<'_> {
        let mut rest = EncodedRows(self.encoded(segments));
        rest.next().expect("only complete rows are indexed")
    }

    fn key(self, segments: &[Bytes]) -> &[u8] {
        let (key, _) = self.read(segments);
        key
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum IndexUse {
    Get,
    Scan,
}

/// A scan of one lane. It copies a few writes at a time, in a *step*, so that it holds the lock of the index only briefly.
pub(super) struct BufferScan<'b> {
    buffer: &'b WriteBuffer,
    lane: usize,
    end: usize,
    direction: Direction,
    /// The keys after the current step, or `None` if there are none.
    remaining: Option<(Bound<Bytes>, Bound<Bytes>)>,
    step_keys: usize,
    /// The encoded writes of the current step.
    step: Vec<u8>,
    /// Where the current write begins in `step`.
    offset: usize,
}

impl BufferScan<'_> {
    fn next_step(&mut self) {
        self.step.clear();
        self.offset = 0;
        let Some((lower, upper)) = self.remaining.take() else {
            return;
        };

        // Many scans need only their first rows, so the steps begin small.
        self.step_keys = MAX_SCAN_STEP.min(self.step_keys * 2);
        let index = self.buffer.index(self.lane, self.end, IndexUse::Scan);
        let in_range = index
            .sorted
            .range::<Bytes, _>((lower.as_ref(), upper.as_ref()));
        let keys: Vec<(&Bytes, &IndexedRow)> = match self.direction {
            Direction::Forward => in_range.take(self.step_keys).collect(),
            Direction::Reverse => in_range.rev().take(self.step_keys).collect(),
        };
        index.load_into_cache(keys.iter().map(|(_, row)| **row));

        let mut last_key = None;
        for (key, latest) in keys {
            last_key = Some(key);
            if let Some(write) = index.visible(*latest, self.end) {
                rows::append(&mut self.step, write);
            }
            if self.step.len() >= MAX_SCAN_STEP_BYTES {
                break;
            }
        }
        self.remaining = last_key.map(|key| match self.direction {
            Direction::Forward => (Bound::Excluded(key.clone()), upper),
            Direction::Reverse => (lower, Bound::Excluded(key.clone())),
        });
    }
}

impl WriteCursor for BufferScan<'_> {
    fn move_on(&mut self) -> Result<()> {
        self.offset += self.write().map_or(0, rows::encoded_bytes);
        while self.offset == self.step.len() && self.remaining.is_some() {
            self.next_step();
        }
        Ok(())
    }

    fn write(&self) -> Option<RowWrite<'_>> {
        EncodedRows(&self.step[self.offset..]).next()
    }
}

/// Repeats a short hash in both halves, because a hash table uses both the lowest and the highest bits of a hash.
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
    // An end that consists of one byte is the beginning of a keyspace, so the range ends in the previous one.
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
        for segment in batch {
            size_bytes += segment.rows.len() + segment.count * ROW_OVERHEAD_BYTES;
            let mut add_to = |lane: usize| {
                self.segments[lane].lock().push(segment.rows.clone());
                end[lane] += 1;
                size_bytes += ENTRY_OVERHEAD_BYTES;
            };

            // Reads of `current` use the lanes of its keyspaces. The write-back uses the lane of the family.
            if segment.family == Family::Current {
                for (keyspace, has_rows) in segment.keyspaces.into_iter().enumerate() {
                    if has_rows {
                        add_to(FAMILIES + keyspace);
                    }
                }
            }
            add_to(segment.family as usize);
        }
        self.size_bytes.fetch_add(size_bytes, Ordering::Relaxed);
    }

    /// The memory of the rows and of their indexes.
    pub fn size_bytes(&self) -> usize {
        self.size_bytes.load(Ordering::Relaxed)
    }

    /// Returns the segments of a family between two positions.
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
        if end[lane] == 0 {
            return None;
        }
        let index = self.index(lane, end[lane], IndexUse::Get);
        let (_, value) = index.visible(index.last_write(key)?, end[lane])?;
        Some(value.map(Bytes::copy_from_slice))
    }

    /// Returns the last write before `end` of each key of a lane in a range, which must not be empty.
    pub fn scan(
        &self,
        end: &BufferPosition,
        lane: usize,
        range: &KeyRange,
        direction: Direction,
    ) -> BufferScan<'_> {
        let lower = Bound::Included(range.start.clone());
        let upper = range.end.clone().map_or(Bound::Unbounded, Bound::Excluded);
        BufferScan {
            buffer: self,
            lane,
            end: end[lane],
            direction,
            remaining: Some((lower, upper)),
            step_keys: 2,
            step: Vec::new(),
            offset: 0,
        }
    }

    /// Returns the index of a lane. First adds the missing segments if it has fewer than `end`, and for a scan, sorts its
    /// new keys.
    fn index(
        &self,
        lane: usize,
        end: usize,
        used_for: IndexUse,
    ) -> RwLockReadGuard<'_, BufferIndex> {
        let needs_order = used_for == IndexUse::Scan;
        let lock = &self.indexes[lane];
        let index = lock.read();
        let has_segments = index.segments.len() >= end;
        let lacks_order = needs_order && !index.is_sorted();
        if has_segments && !lacks_order {
            return index;
        }
        drop(index);

        // Bring the index up to date.
        let mut index = lock.write();
        let before_bytes = index.size_bytes();
        let missing = self.segments[lane].lock()[index.segments.len()..].to_vec();
        // This is `None` for the lane of a family.
        let only_keyspace = lane.checked_sub(FAMILIES);
        for segment in missing {
            index.add(segment, only_keyspace);
        }
        if needs_order {
            index.sort();
        }

        let added_bytes = index.size_bytes() - before_bytes;
        self.size_bytes.fetch_add(added_bytes, Ordering::Relaxed);
        RwLockWriteGuard::downgrade(index)
    }
}

impl BufferIndex {
    fn size_bytes(&self) -> usize {
        (self.latest.len() + self.sorted.len()) * ENTRY_OVERHEAD_BYTES + self.sorted_bytes
    }

    /// Adds the rows of a segment to the hash table. The lane of a keyspace skips the rows of other keyspaces.
    fn add(&mut self, segment: Bytes, only_keyspace: Option<usize>) {
        let number = self.segments.len();
        self.segments.push(segment);

        let mut next_offset = 0;
        for (key, value) in EncodedRows(&self.segments[number]) {
            let mut row = IndexedRow {
                segment: number as u32,
                offset: next_offset,
                previous: NO_PREVIOUS,
            };
            next_offset += rows::encoded_bytes((key, value)) as u32;
            if only_keyspace.is_some_and(|keyspace| keyspace != keyspace_of(key)) {
                continue;
            }

            let hash = self.hash(key);
            let has_key = |other: &LatestWrite| other.has_key(hash, key, &self.segments);
            let rehash = |other: &LatestWrite| widen(other.hash);
            match self.latest.entry(widen(hash), has_key, rehash) {
                Entry::Occupied(entry) => {
                    // Older views still need the replaced write.
                    let latest = entry.into_mut();
                    row.previous = self.replaced.len() as u32;
                    self.replaced.push(latest.row);
                    latest.row = row;
                }
                Entry::Vacant(entry) => {
                    entry.insert(LatestWrite { hash, row });
                }
            }
            if !self.sorted.is_empty() {
                self.unsorted.push(row);
            }
        }
    }

    fn hash(&self, key: &[u8]) -> u32 {
        self.hasher.hash_one(key) as u32
    }

    fn is_sorted(&self) -> bool {
        self.unsorted.is_empty() && self.sorted.len() == self.latest.len()
    }

    /// Brings `sorted` up to date.
    fn sort(&mut self) {
        let mut copy = |key: &[u8]| {
            self.sorted_bytes += key.len();
            Bytes::copy_from_slice(key)
        };

        // Building a whole tree is faster than inserting its keys one by one.
        if self.sorted.is_empty() {
            let with_key = |write: &LatestWrite| (copy(write.row.key(&self.segments)), write.row);
            self.sorted = self.latest.iter().map(with_key).collect();
        }
        for row in self.unsorted.drain(..) {
            let key = row.key(&self.segments);
            if row.previous == NO_PREVIOUS {
                self.sorted.insert(copy(key), row);
            } else {
                let latest = self.sorted.get_mut(key);
                *latest.expect("the key's previous write is sorted") = row;
            }
        }
    }

    /// Loads rows into the CPU's cache. Reading one row takes two misses in a row. Each of these short loops lets the CPU
    /// wait for many misses at once.
    fn load_into_cache(&self, rows: impl Iterator<Item = IndexedRow>) {
        let rows: Vec<&[u8]> = rows.map(|row| row.encoded(&self.segments)).collect();
        for row in rows {
            for first_byte in row.iter().step_by(CACHE_LINE_BYTES).take(PRELOADED_LINES) {
                std::hint::black_box(*first_byte);
            }
        }
    }

    fn last_write(&self, key: &[u8]) -> Option<IndexedRow> {
        let hash = self.hash(key);
        let has_key = |other: &LatestWrite| other.has_key(hash, key, &self.segments);
        Some(self.latest.find(widen(hash), has_key)?.row)
    }

    /// Goes back from the last write of a key to its last write in the first `end` segments.
    fn visible(&self, mut row: IndexedRow, end: usize) -> Option<RowWrite<'_>> {
        while row.segment as usize >= end {
            // `NO_PREVIOUS` is beyond the end of `replaced`, so it ends the search.
            row = *self.replaced.get(row.previous as usize)?;
        }
        Some(row.read(&self.segments))
    }
}

/// Returns the last write of each key in the segments of a family, sorted by key.
pub(super) fn last_writes(family: Family, segments: &[Bytes]) -> Vec<RowWrite<'_>> {
    let all_writes = segments.iter().flat_map(|segment| EncodedRows(segment));

    // The families that are packed into blocks all belong to the shard history.
    let is_packed = options::blocks_name(family).is_some();
    if is_packed {
        sort_appended(all_writes)
    } else {
        sort_overwritten(all_writes)
    }
}

/// Implements [`last_writes`] for a family in which the same keys are often written again.
fn sort_overwritten<'a>(all_writes: impl Iterator<Item = RowWrite<'a>>) -> Vec<RowWrite<'a>> {
    // Hashing is much cheaper than sorting, so remove the replaced writes first.
    let by_key: IndexMap<_, _, RandomState> = all_writes.collect();
    let mut writes = by_key.into_iter().collect();
    rows::sort_and_keep_last(&mut writes);
    writes
}

/// Implements [`last_writes`] for a shard history. Its keys begin with a shard and a timestamp, so they are often
/// unique and sorted already.
fn sort_appended<'a>(all_writes: impl Iterator<Item = RowWrite<'a>>) -> Vec<RowWrite<'a>> {
    // Check the order while collecting the rows, when their keys are in the CPU's cache.
    let mut writes: Vec<RowWrite<'a>> = Vec::new();
    let mut is_sorted = true;
    for (key, value) in all_writes {
        if is_sorted && let Some((previous, _)) = writes.last() {
            is_sorted = *previous < key;
        }
        writes.push((key, value));
    }
    if !is_sorted {
        rows::sort_and_keep_last(&mut writes);
    }
    writes
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_rows::engine::{RowIter, WriteBatch, merge_rows};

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
            let rows = lanes_of(Family::Current, &range).flat_map(|lane| {
                let writes = buffer.scan(&end, lane, &range, Direction::Forward);
                merge_rows(RowIter::empty(), writes, Direction::Forward)
            });
            assert_eq!(
                rows.map(|row| row.expect("reads").1).collect::<Vec<_>>(),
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
