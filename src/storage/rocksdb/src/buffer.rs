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
use super::row_copier::RowCopier;
use kvorum_rows::engine::rows::{self, EncodedRows, KEYSPACES, RowWrite, keyspace_of};
use kvorum_rows::engine::{Family, ReadTier, RowSegment};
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
const CACHE_LINE_BYTES: usize = 64;
/// After this many lines of a row, the CPU loads the further ones by itself.
const PRELOADED_LINES: usize = 3;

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
    /// Copies of the keys, for scans. They are close to each other in memory, so comparing them causes fewer cache
    /// misses.
    sorted: BTreeSet<Bytes>,
    /// The first write of each key that is not in `sorted` yet.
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

/// The write of a key that a read sees.
struct VisibleWrite<'a> {
    /// The segment that contains `value`.
    segment: &'a Bytes,
    /// `None` for a deletion.
    value: Option<&'a [u8]>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum IndexUse {
    Get,
    Scan,
}

/// The keys that a scan has yet to read.
struct RemainingKeys {
    lower: Bound<Bytes>,
    upper: Bound<Bytes>,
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
                for keyspace in 0..KEYSPACES {
                    if segment.keyspaces[keyspace] {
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
        let write = index.visible(key, index.hash(key), end[lane])?;
        Some(write.value.map(Bytes::copy_from_slice))
    }

    /// Returns the last write before `end` of each key of a lane in a range, which must not be empty.
    pub fn scan(
        &self,
        end: &BufferPosition,
        lane: usize,
        range: &KeyRange,
        direction: Direction,
        tier: ReadTier,
    ) -> impl Iterator<Item = (Bytes, Option<Bytes>)> + use<'_> {
        let end = end[lane];
        let mut remaining = RemainingKeys {
            lower: Bound::Included(range.start.clone()),
            upper: range.end.clone().map_or(Bound::Unbounded, Bound::Excluded),
        };

        // Many scans need only their first rows, so the steps begin small.
        let mut step_keys = 2;
        let steps = std::iter::from_fn(move || {
            step_keys = MAX_SCAN_STEP.min(step_keys * 2);
            let index = self.index(lane, end, IndexUse::Scan);
            index.scan_step(&mut remaining, direction, step_keys, end)
        });

        // Callers may keep the rows for a long time, so they must not refer to a segment.
        let mut values = RowCopier::new(tier);
        steps
            .flatten()
            .map(move |(key, value)| (key, value.map(|value| values.copy(&value))))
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
        let lacks_order = needs_order && !index.unsorted.is_empty();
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
                    self.unsorted.push(row);
                }
            }
        }
    }

    fn hash(&self, key: &[u8]) -> u32 {
        self.hasher.hash_one(key) as u32
    }

    /// Adds the new keys to `sorted`.
    fn sort(&mut self) {
        let new_keys = self.unsorted.drain(..).map(|row| {
            let key = row.key(&self.segments);
            self.sorted_bytes += key.len();
            Bytes::copy_from_slice(key)
        });
        // Building a whole tree is faster than inserting its keys one by one.
        if self.sorted.is_empty() {
            self.sorted = new_keys.collect();
        } else {
            self.sorted.extend(new_keys);
        }
    }

    /// Loads the last writes with these hashes into the CPU's cache. Finding one write takes three misses in a row. Each
    /// of these short loops lets the CPU wait for many misses at once.
    fn load_into_cache(&self, hashes: &[u32]) {
        let find = |hash: &u32| self.latest.find(widen(*hash), |other| other.hash == *hash);
        let writes: Vec<&LatestWrite> = hashes.iter().filter_map(find).collect();
        let rows: Vec<&[u8]> = writes
            .iter()
            .map(|write| write.row.encoded(&self.segments))
            .collect();
        for row in rows {
            for first_byte in row.iter().step_by(CACHE_LINE_BYTES).take(PRELOADED_LINES) {
                std::hint::black_box(*first_byte);
            }
        }
    }

    /// Finds the last write of a key in the first `end` segments.
    fn visible(&self, key: &[u8], hash: u32, end: usize) -> Option<VisibleWrite<'_>> {
        let has_key = |other: &LatestWrite| other.has_key(hash, key, &self.segments);
        let mut row = self.latest.find(widen(hash), has_key)?.row;

        // Skip the writes that are newer than the view.
        while row.segment as usize >= end {
            // `NO_PREVIOUS` is beyond the end of `replaced`, so it ends the search.
            row = *self.replaced.get(row.previous as usize)?;
        }

        let (_, value) = row.read(&self.segments);
        let segment = &self.segments[row.segment as usize];
        Some(VisibleWrite { segment, value })
    }

    /// Reads the next `count` keys, and removes them from `remaining`. Returns `None` if there are none.
    fn scan_step(
        &self,
        remaining: &mut RemainingKeys,
        direction: Direction,
        count: usize,
        end: usize,
    ) -> Option<Vec<(Bytes, Option<Bytes>)>> {
        let in_range = self
            .sorted
            .range((remaining.lower.clone(), remaining.upper.clone()));
        let keys: Vec<&Bytes> = match direction {
            Direction::Forward => in_range.take(count).collect(),
            Direction::Reverse => in_range.rev().take(count).collect(),
        };
        let after_step = Bound::Excluded(Bytes::clone(keys.last()?));
        match direction {
            Direction::Forward => remaining.lower = after_step,
            Direction::Reverse => remaining.upper = after_step,
        }

        // Find all rows first, so that their cache misses can overlap. The atomic operation of a clone would prevent this.
        let hashes: Vec<u32> = keys.iter().map(|key| self.hash(key)).collect();
        self.load_into_cache(&hashes);
        let mut writes = Vec::with_capacity(keys.len());
        for (key, hash) in keys.into_iter().zip(hashes) {
            if let Some(write) = self.visible(key, hash, end) {
                writes.push((key, write));
            }
        }

        let rows = writes.into_iter().map(|(key, write)| {
            let value = write.value.map(|value| write.segment.slice_ref(value));
            (key.clone(), value)
        });
        Some(rows.collect())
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
            let rows = lanes_of(Family::Current, &range).flat_map(|lane| {
                buffer.scan(&end, lane, &range, Direction::Forward, ReadTier::Memory)
            });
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
