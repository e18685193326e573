//! Moves batches from the write buffers to RocksDB, and reads both together.
//!
//! ```text
//! active buffer ──full──▶ frozen buffer ──one sorted batch──▶ RocksDB ──atomic flush──▶ files
//! ```
//!
//! Only the last write of each key is written back. Until then, the frozen buffer is *pending*. Afterwards, it still serves
//! gets until the next one is frozen. If the active buffer fills while the frozen one is pending, writes wait.
//!
//! A sync usually writes the active buffer back without freezing it. Otherwise, a few new rows would displace all others.
//!
//! A view reads the active buffer, then the frozen one, and then a snapshot of RocksDB. There, the rows of shard
//! histories are either *packed* into blocks, or *loose*, which means stored one by one. Batches that are large, or
//! that delete ranges or possibly packed rows, bypass the buffers.
//!
//! A buffer stores a batch as *segments*: runs of encoded writes to one family. It appends them to *lanes*: there is one
//! for each family, and one for each keyspace of the family `current`. A *position* in a buffer is the number of segments
//! in each lane, so it separates the earlier batches from the later ones.
//!
//! To *write back* means to pass rows to RocksDB, which keeps them in memory at first. A *sync* is a call of
//! `BufferedDatabase::flush`: it writes all rows back, and then has RocksDB write them to files.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use foldhash::fast::RandomState;
use parking_lot::{Mutex, MutexGuard};

use super::blocks::{self, Block, FamilyWrites};
use super::buffer::{self, BufferPosition, WriteBuffer};
use super::database::{Database, TableReader};
use super::empty_ranges::Period;
use super::options;
use super::read_ahead::ReadAhead;
use super::throttle::WriteThrottle;
use super::verified_scan;
use crate::tuning::{MAX_KEPT_DELETIONS, MAX_PREFETCHED_ROWS};
use kvorum_platform::reached;
use kvorum_rows::engine::{
    BatchEntry, Family, ReadTier, RowIter, RowSegment, View, WriteBatch, merge_rows, rows,
};
use kvorum_rows::pending_operations::DiskOperation;
use kvorum_types::{Direction, Error, KeyRange, Result};

/// The batches of a buffer up to a position.
#[derive(Clone, Default)]
struct BufferPrefix {
    buffer: Arc<WriteBuffer>,
    /// The batches from this position on were added later, and are not part of the prefix.
    end: BufferPosition,
    /// RocksDB has at least the batches before this position.
    written: BufferPosition,
}

impl BufferPrefix {
    /// Merges the rows of a range that RocksDB lacks into `rows`, which are older.
    fn scan_on_top<'a>(
        &'a self,
        mut rows: RowIter<'a>,
        family: Family,
        range: &KeyRange,
        direction: Direction,
    ) -> RowIter<'a> {
        for lane in buffer::lanes_of(family, range) {
            let has_unwritten = self.end[lane] > self.written[lane];
            if has_unwritten {
                let writes = self.buffer.scan(&self.end, lane, range, direction);
                rows = merge_rows(rows, writes, direction);
            }
        }
        rows
    }
}

/// The two buffers. A view has a copy of this, which fixes the batches that it sees.
#[derive(Clone, Default)]
struct RecentWrites {
    active: BufferPrefix,
    frozen: Option<BufferPrefix>,
    /// Whether RocksDB lacks the rows of the frozen buffer.
    is_pending: bool,
    /// An upper bound for the number of deletions in the active buffer.
    deletions: usize,
}

impl RecentWrites {
    /// Returns the previous frozen buffer, so that the caller can free it without holding the lock.
    #[must_use]
    fn freeze(&mut self) -> Option<BufferPrefix> {
        self.is_pending = true;
        self.deletions = 0;
        let full = std::mem::take(&mut self.active);
        self.frozen.replace(full)
    }

    /// Returns the frozen buffer if RocksDB lacks its rows.
    fn pending(&self) -> Option<&BufferPrefix> {
        if self.is_pending {
            self.frozen.as_ref()
        } else {
            None
        }
    }

    /// Adds a batch to the active buffer.
    fn append(&mut self, segments: Vec<RowSegment>) {
        for segment in &segments {
            if segment.has_deletions {
                self.deletions += segment.count;
            }
        }
        self.active.buffer.append(segments, &mut self.active.end);
    }

    /// Records that the buffer which was active when a write-back began has been written back up to `end`.
    ///
    /// No buffer was pending at that time. So if one is pending now, a concurrent write has frozen the buffer that was
    /// written back. It can't have been replaced again, because that needs the lock `writing`, which the caller holds.
    fn mark_written(&mut self, end: BufferPosition) {
        match &mut self.frozen {
            Some(frozen) if self.is_pending => frozen.written = end,
            _ => self.active.written = end,
        }
    }
}

/// RocksDB, with the write buffers in front of it.
pub(super) struct BufferedDatabase {
    pub database: Database,
    /// A buffer of this size is full.
    buffer_bytes: usize,
    recent: Mutex<RecentWrites>,
    /// Held for each write to RocksDB, so that it receives the batches in order. Methods that need it take its guard.
    writing: Mutex<()>,
    throttle: WriteThrottle,
    stall_time: Mutex<Duration>,
}

impl BufferedDatabase {
    pub fn new(database: Database, buffer_bytes: usize) -> Self {
        Self {
            database,
            buffer_bytes,
            recent: Mutex::default(),
            writing: Mutex::default(),
            throttle: WriteThrottle::default(),
            stall_time: Mutex::default(),
        }
    }

    /// The total time for which writes were throttled, or have waited for a free buffer.
    pub fn stall_time(&self) -> Duration {
        *self.stall_time.lock()
    }

    fn count_stall<T>(&self, wait: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let result = wait();
        *self.stall_time.lock() += began.elapsed();
        result
    }

    /// Whether a small write would return without waiting.
    pub fn has_capacity(&self) -> bool {
        let recent = self.recent.lock();
        !self.are_both_full(&recent) && !self.throttle.is_active()
    }

    fn is_full(&self, recent: &RecentWrites) -> bool {
        recent.active.buffer.size_bytes() >= self.buffer_bytes
    }

    fn are_both_full(&self, recent: &RecentWrites) -> bool {
        recent.is_pending && self.is_full(recent)
    }

    /// Blocks until rows of this size may be written.
    pub fn throttle(&self, size_bytes: usize) {
        if self.throttle.is_active() {
            let count_files = || self.database.level_zero_files();
            self.count_stall(|| self.throttle.wait(size_bytes, count_files));
        }
    }

    /// Writes a batch. Returns whether a buffer was frozen, and needs a call of [`write_frozen`](Self::write_frozen).
    pub fn write(&self, batch: WriteBatch) -> Result<bool> {
        self.database.check_writable()?;
        let _pending = self
            .database
            .begin(DiskOperation::StoreWrite, batch.size_bytes());
        let Some(segments) = self.to_buffered(&batch) else {
            self.write_through(batch)?;
            return Ok(false);
        };

        // Make room in the active buffer. It can be frozen only after the previous one has been written back.
        let mut recent = self.recent.lock();
        while self.are_both_full(&recent) {
            MutexGuard::unlocked(&mut recent, || self.count_stall(|| self.write_frozen()))?;
        }
        let freezes = !recent.is_pending && self.is_full(&recent);
        let _replaced = if freezes { recent.freeze() } else { None };

        recent.append(segments);
        drop(recent);
        reached("batch_buffered");
        Ok(freezes)
    }

    /// Returns the segments of a batch, or `None` if it must bypass the buffers: because it is large, deletes a range, or
    /// deletes rows that may be in blocks.
    fn to_buffered(&self, batch: &WriteBatch) -> Option<Vec<RowSegment>> {
        if batch.encoded_bytes() > self.buffer_bytes / 2 {
            return None;
        }
        let segments = batch.to_segments()?;
        let cuts_blocks = |segment: &RowSegment| {
            segment.has_deletions && options::blocks_name(segment.family).is_some()
        };
        if segments.iter().any(cuts_blocks) {
            return None;
        }
        Some(segments)
    }

    /// Writes all earlier batches and then this one to RocksDB. Afterwards, no buffer has rows of these batches.
    pub fn write_through(&self, batch: WriteBatch) -> Result<()> {
        let writing = self.writing.lock();
        self.freeze_and_write(&writing)?;

        // Gets look in the frozen buffer before RocksDB, so its old rows would hide those of `batch`. Discard it: RocksDB
        // has its rows now. The exception is a pending buffer, which a concurrent write has frozen after `freeze_and_write`.
        // RocksDB lacks its rows, so it stays, and its rows count as later than `batch`.
        let mut recent = self.recent.lock();
        let outdated = if recent.is_pending {
            None
        } else {
            recent.frozen.take()
        };
        drop(recent);
        drop(outdated);
        reached("buffers_bypassed");

        let entries = batch.into_iter();
        self.write_families(&by_family(entries.as_slice()))
    }

    /// Writes the changes of all families to RocksDB in one batch.
    fn write_families(&self, families: &[FamilyWrites<'_>; Family::ALL.len()]) -> Result<()> {
        let rows = families.iter().flat_map(|writes| &writes.rows);
        let size_bytes: usize = rows.copied().map(rows::encoded_bytes).sum();
        // The keys of the blocks need some more space.
        let mut batch = rocksdb::WriteBatch::with_capacity_bytes(size_bytes + size_bytes / 16);
        for (family, writes) in Family::ALL.into_iter().zip(families) {
            writes.add_to(&mut batch, &self.database, family)?;
        }
        self.database.write(batch)?;
        reached("rows_written_back");

        self.throttle.set_files(self.database.level_zero_files());
        self.database.choose_layout(size_bytes)
    }

    /// Returns when all batches so far are on disk.
    pub fn flush(&self) -> Result<()> {
        let _pending = self.database.begin(DiskOperation::StoreSync, 0);
        self.write_for_sync(&self.writing.lock())?;
        reached("buffers_written");

        // RocksDB's flush can return too early: when an earlier flush has ended, and this one is still queued. In that
        // case, block further writes to RocksDB, and repeat the call until no flush is left.
        self.database.flush()?;
        if self.database.is_flushing()? {
            // Without further writes, each call completes at least one of the few queued flushes.
            let _writing = self.writing.lock();
            while self.database.is_flushing()? {
                self.database.flush()?;
            }
        }

        reached("store_flushed");
        // Record the end of the manifest, so that the next start notices if it was shortened.
        self.database.update_mark()
    }

    /// Writes the frozen buffer back, unless RocksDB already has its rows.
    pub fn write_frozen(&self) -> Result<()> {
        self.write_pending(&self.writing.lock())
    }

    /// Writes both buffers back. Unlike [`write_for_sync`](Self::write_for_sync), always freezes the active one if it has rows.
    fn freeze_and_write(&self, writing: &MutexGuard<'_, ()>) -> Result<()> {
        self.write_pending(writing)?;

        let mut recent = self.recent.lock();
        let freezes = !recent.is_pending && recent.active.buffer.size_bytes() > 0;
        let replaced = if freezes { recent.freeze() } else { None };
        drop(recent);
        drop(replaced);
        self.write_pending(writing)
    }

    fn write_pending(&self, writing: &MutexGuard<'_, ()>) -> Result<()> {
        self.database.check_writable()?;
        let pending = self.recent.lock().pending().cloned();
        if let Some(frozen) = pending {
            self.write_back(&frozen, writing)?;
            self.recent.lock().is_pending = false;
        }
        Ok(())
    }

    /// Writes all batches so far to RocksDB, for a sync. Unlike with [`freeze_and_write`](Self::freeze_and_write), the active buffer
    /// usually stays active, and keeps its rows.
    fn write_for_sync(&self, writing: &MutexGuard<'_, ()>) -> Result<()> {
        self.write_pending(writing)?;

        // A concurrent write may have frozen the buffer with the remaining batches.
        let RecentWrites {
            active,
            is_pending,
            deletions,
            ..
        } = self.recent.lock().clone();
        if is_pending {
            return self.write_pending(writing);
        }

        // Freezing takes the deleted rows out of the scans; see `MAX_KEPT_DELETIONS`.
        if deletions > MAX_KEPT_DELETIONS {
            return self.freeze_and_write(writing);
        }

        self.write_back(&active, writing)?;
        self.recent.lock().mark_written(active.end);
        Ok(())
    }

    /// Writes the batches of a buffer that RocksDB lacks. It must have all batches of earlier buffers.
    fn write_back(&self, prefix: &BufferPrefix, _writing: &MutexGuard<'_, ()>) -> Result<()> {
        let unwritten = |family| prefix.buffer.segments(&prefix.written, &prefix.end, family);
        let segments = Family::ALL.map(unwritten);
        let families = Family::ALL.map(|family| FamilyWrites {
            deleted: Vec::new(),
            rows: buffer::last_writes(family, &segments[family as usize]),
        });
        self.write_families(&families)
    }

    pub fn view(&self, tier: ReadTier) -> BufferedView<'_> {
        // Without the lock, RocksDB's snapshot could contain later batches of the active buffer.
        let recent = self.recent.lock();
        let period = self.database.empty_ranges.period();
        let reader = self.database.snapshot(tier);
        BufferedView {
            database: &self.database,
            recent: recent.clone(),
            reader,
            period,
            last_block: RefCell::default(),
            prefetched: RefCell::default(),
            // A verified scan needs a get for each row, so it saves nothing.
            read_ahead: (tier != ReadTier::Memory && !verified_scan::is_needed())
                .then(RefCell::default),
        }
    }
}

/// Sorts the writes of a batch by family and key, and leaves out those that later ones replace.
fn by_family(batch: &[BatchEntry]) -> [FamilyWrites<'_>; Family::ALL.len()] {
    let mut families: [FamilyWrites<'_>; Family::ALL.len()] = Default::default();
    for entry in batch {
        if let Some((family, row)) = entry.row() {
            families[family as usize].rows.push(row);
        } else if let BatchEntry::DeleteRange(family, range) = entry
            && !range.is_empty()
        {
            let writes = &mut families[*family as usize];
            // The range also deletes the earlier writes of this batch.
            writes.rows.retain(|(key, _)| !range.contains(key));
            writes.deleted.push(range);
        }
    }
    for writes in &mut families {
        rows::sort_and_keep_last(&mut writes.rows);
    }
    families
}

struct CachedBlock {
    family: Family,
    block: Block,
}

/// A view of the buffers on top of a snapshot of RocksDB.
pub(super) struct BufferedView<'a> {
    database: &'a Database,
    recent: RecentWrites,
    reader: TableReader<'a>,
    /// Identifies the time between two writes to RocksDB. Views of the same period share their known empty ranges.
    period: Option<Period>,
    /// Readers of the changelog get many rows from the same block.
    last_block: RefCell<Option<CachedBlock>>,
    /// Rows of `current` in RocksDB's snapshot. `None` if it lacks the key.
    prefetched: RefCell<HashMap<Bytes, Option<Bytes>, RandomState>>,
    /// One for `current`, and one for `history`.
    read_ahead: Option<RefCell<[ReadAhead; 2]>>,
}

/// The last write of a key in the buffers. It hides the row of this key in RocksDB.
enum BufferedWrite {
    Put(Bytes),
    Delete,
}

impl BufferedView<'_> {
    /// Returns the last write of a key in the buffers, or `None` if neither buffer has one.
    fn get_buffered(&self, family: Family, key: &[u8]) -> Option<BufferedWrite> {
        let get_from = |prefix: &BufferPrefix| match prefix.buffer.get(&prefix.end, family, key)? {
            Some(value) => Some(BufferedWrite::Put(value)),
            None => Some(BufferedWrite::Delete),
        };
        if let Some(write) = get_from(&self.recent.active) {
            return Some(write);
        }
        get_from(self.recent.frozen.as_ref()?)
    }

    /// Reads a key from RocksDB's snapshot.
    fn get_stored(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        if family == Family::Current
            && let Some(value) = self.prefetched.borrow().get(key)
        {
            return Ok(value.clone());
        }

        if let Some(value) = self.get_ahead(family, key) {
            return Ok(value);
        }

        // A loose row takes precedence over a packed one.
        let (loose, blocks) = self.database.tables(family)?;
        if let Some(value) = self.reader.get(loose, key)? {
            return Ok(Some(value));
        }
        let Some(blocks) = blocks else {
            return Ok(None);
        };

        let mut last_block = self.last_block.borrow_mut();
        let is_cached = last_block
            .as_ref()
            .is_some_and(|last| last.family == family && last.block.spans(key));
        if !is_cached {
            let block = blocks::find(&self.reader, blocks, key)?;
            *last_block = block.map(|block| CachedBlock { family, block });
        }
        match &*last_block {
            Some(last) => last.block.get(key),
            None => Ok(None),
        }
    }

    /// See [`ReadAhead::get`].
    fn get_ahead(&self, family: Family, key: &[u8]) -> Option<Option<Bytes>> {
        let mut both = self.read_ahead.as_ref()?.borrow_mut();
        let read_ahead = match family {
            Family::Current => &mut both[0],
            Family::History => &mut both[1],
            _ => return None,
        };
        // The rows after the key may be millions of deleted ones.
        self.reader.limits_skips.set(true);
        let value = read_ahead.get(key, |range| {
            self.scan_tables(family, range, Direction::Forward)
        });
        self.reader.limits_skips.set(false);
        value
    }

    /// Scans RocksDB's snapshot. For the changelog, remembers and skips the ranges without rows.
    fn scan_stored(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        if family != Family::Changelog {
            return self.scan_tables(family, range, direction);
        }
        let Some(period) = self.period else {
            return self.scan_tables(family, range, direction);
        };
        let Some(stream) = blocks::stream_of(&range.start) else {
            return self.scan_tables(family, range, direction);
        };

        let empty_ranges = &self.database.empty_ranges;
        if empty_ranges.contains(period, stream, range) {
            return RowIter::empty();
        }
        let rows = self.scan_tables(family, range, direction);
        let mut untouched = Some(range.clone());
        rows.checked(move |row| {
            if let Some(range) = untouched.take()
                && matches!(row, Ok(None))
            {
                empty_ranges.insert(period, stream, &range);
            }
            Ok(())
        })
    }

    /// Scans the loose rows of a family, on top of its packed ones.
    fn scan_tables(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        let (loose, blocks) = match self.database.tables(family) {
            Ok(tables) => tables,
            Err(error) => return RowIter::failed(error),
        };
        // The other families are searched for single rows, which would be slow without their indexes in the cache.
        if self.reader.tier == ReadTier::Bulk && family == Family::Current {
            return self.reader.scan_bulk(loose, range, direction);
        }

        let loose_rows = self.reader.scan(loose, range, direction);
        let Some(blocks) = blocks else {
            return loose_rows;
        };

        let packed_rows = blocks::scan(&self.reader, blocks, range, direction);
        merge_rows(packed_rows, loose_rows, direction)
    }
}

impl View for BufferedView<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        match self.get_buffered(family, key) {
            Some(BufferedWrite::Put(value)) => Ok(Some(value)),
            Some(BufferedWrite::Delete) => Ok(None),
            None => self
                .get_stored(family, key)
                .map_err(|error| self.database.report(error)),
        }
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        if range.is_empty() {
            return RowIter::empty();
        }
        let stored = self.scan_stored(family, range, direction);
        let report = |error: &Error| self.database.report(error.clone());
        let mut rows = stored.checked(move |row| row.map(drop).map_err(report));

        // Put the rows that RocksDB lacks on top, the newest last.
        if let Some(frozen) = self.recent.pending() {
            rows = frozen.scan_on_top(rows, family, range, direction);
        }
        self.recent
            .active
            .scan_on_top(rows, family, range, direction)
    }

    fn prefetch(&self, mut keys: Vec<&Bytes>) {
        if self.reader.tier == ReadTier::Memory {
            return;
        }
        let Ok(table) = self.database.table(Family::Current.name()) else {
            return;
        };

        keys.truncate(MAX_PREFETCHED_ROWS);
        keys.retain(|key| self.get_buffered(Family::Current, key).is_none());
        keys.sort_unstable();
        keys.dedup();
        if keys.is_empty() {
            return;
        }

        // A key that can't be read is left out, so that its get reports the error.
        let fills_cache = self.database.block_cache.admits_search();
        let values = self.reader.get_sorted(table, &keys, fills_cache);
        let mut prefetched = HashMap::default();
        for (key, value) in keys.into_iter().zip(values) {
            if let Ok(value) = value {
                prefetched.insert(key.clone(), value);
            }
        }
        self.prefetched.replace(prefetched);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::RocksOptions;

    /// Opens a copy of the files, as a restart after a crash would. Returns the number of rows in each of two families.
    fn rows_after_crash(dir: &std::path::Path) -> [usize; 2] {
        let copy = tempfile::tempdir().expect("a directory");
        for file in dir
            .read_dir()
            .expect("lists")
            .map(|file| file.expect("a file"))
        {
            std::fs::copy(file.path(), copy.path().join(file.file_name())).expect("copies");
        }
        let restarted = BufferedDatabase::new(
            Database::open(copy.path(), &RocksOptions::default()).expect("opens"),
            0,
        );
        let view = restarted.view(ReadTier::Disk);
        [Family::Current, Family::History].map(|family| {
            view.scan(family, &KeyRange::all(), Direction::Forward)
                .collect::<Result<Vec<_>>>()
                .expect("reads")
                .len()
        })
    }

    #[test]
    fn a_crash_after_each_step_of_a_write_back_keeps_exactly_the_flushed_batches() {
        let dir = tempfile::tempdir().expect("a directory");
        // Two batches fill a buffer.
        let buffered = BufferedDatabase::new(
            Database::open(dir.path(), &RocksOptions::default()).expect("opens"),
            4000,
        );
        let write = |number: u64| {
            let mut batch = WriteBatch::new();
            for row in 0..20 {
                let key = [[0; 8], (20 * number + row).to_be_bytes()].concat();
                batch.put(Family::Current, key.clone(), "value");
                batch.put(Family::History, key, "value");
            }
            buffered
                .write(batch)
                .map(|has_frozen| assert_eq!(has_frozen, number == 2 || number == 4))
        };
        let crash_after = |step: &str, result: Result<()>, kept_batches: usize| {
            assert_eq!(
                (result, rows_after_crash(dir.path())),
                (Ok(()), [20 * kept_batches; 2]),
                "{step}"
            );
        };
        crash_after("appending", write(0).and(write(1)), 0);
        crash_after("freezing", write(2), 0);
        crash_after("writing the frozen buffer", buffered.write_frozen(), 0);
        crash_after("RocksDB's own flush", buffered.database.flush(), 2);
        crash_after(
            "writing the active buffer",
            buffered.write_for_sync(&buffered.writing.lock()),
            2,
        );
        crash_after("appending during a sync", write(3), 2);
        crash_after("the end of this sync", buffered.database.flush(), 3);
        crash_after("freezing a partly written buffer", write(4), 3);
        crash_after("a sync of both buffers", buffered.flush(), 5);
    }

    #[test]
    fn large_writes_are_throttled_until_a_compaction_has_caught_up() {
        let dir = tempfile::tempdir().expect("a directory");
        let database = Database::open(dir.path(), &RocksOptions::default()).expect("opens");
        let table = database.table(Family::Value.name()).expect("exists");
        database
            .db
            .set_options_cf(table, &[("disable_auto_compactions", "true")])
            .expect("is known");
        let buffered = BufferedDatabase::new(database, 1 << 24);
        let write = |size_bytes| {
            let mut batch = WriteBatch::new();
            batch.put(Family::Value, "key", vec![0; size_bytes]);
            buffered.throttle(size_bytes);
            buffered.write(batch).expect("writes");
        };
        let is_throttled = || {
            (
                buffered.throttle.pause_for(1 << 20).is_some(),
                !buffered.has_capacity(),
            )
        };
        for files in [10, 20] {
            for _ in 0..10 {
                write(1);
                buffered.flush().expect("flushes");
            }
            assert_eq!(buffered.database.level_zero_files(), files);
            assert_eq!(is_throttled(), (files == 20, files == 20));
        }
        buffered
            .database
            .compact(Family::Value.name(), &KeyRange::all())
            .expect("compacts");
        write(1 << 20);
        assert_eq!(is_throttled(), (false, false));
    }

    #[test]
    fn reading_ahead_changes_no_result() {
        let dir = tempfile::tempdir().expect("a directory");
        let database = Database::open(dir.path(), &RocksOptions::default()).expect("opens");
        let buffered = BufferedDatabase::new(database, 1 << 20);
        let key = |number: u64| {
            let ts = kvorum_types::Timestamp(number + 1);
            kvorum_rows::shard_history::key(kvorum_types::ShardId(1), ts, b"key")
        };
        let families = [Family::Current, Family::History];
        let batch = |numbers: &mut dyn Iterator<Item = u64>, value: Option<&'static str>| {
            let mut batch = WriteBatch::new();
            for number in numbers {
                for family in families {
                    match value {
                        Some(value) => batch.put(family, key(number), value),
                        None => batch.delete(family, key(number)),
                    }
                }
            }
            batch
        };
        let write = |batch| buffered.write(batch).expect("writes");
        write(batch(&mut (0..8000).step_by(2), Some("stored")));
        buffered.flush().expect("flushes");
        write(batch(&mut (1000..6000), None));
        write(batch(&mut (0..8000).step_by(1501), Some("buffered")));

        let [mut plain, mut reading_ahead] = [(); 2].map(|()| buffered.view(ReadTier::Disk));
        plain.read_ahead = None;
        reading_ahead.read_ahead = Some(RefCell::default());
        write(batch(&mut (0..8000), Some("later")));
        for number in 0..8100 {
            for family in families {
                let expected = plain.get(family, &key(number));
                assert_eq!(reading_ahead.get(family, &key(number)), expected);
            }
        }
    }

    #[test]
    fn prefetching_keeps_a_limited_number_of_rows_and_changes_no_result() {
        let dir = tempfile::tempdir().expect("a directory");
        let database = Database::open(dir.path(), &RocksOptions::default()).expect("opens");
        let buffered = BufferedDatabase::new(database, 1 << 20);
        let keys: Vec<Bytes> = (0..1000_u16)
            .rev()
            .map(|key| key.to_be_bytes().to_vec().into())
            .collect();
        let batch = |step: usize, value: Option<&'static str>| {
            let mut batch = WriteBatch::new();
            for key in keys.iter().step_by(step).cloned() {
                match value {
                    Some(value) => batch.put(Family::Current, key, value),
                    None => batch.delete(Family::Current, key),
                }
            }
            batch
        };
        buffered
            .write_through(batch(2, Some("stored")))
            .expect("writes");
        buffered.flush().expect("flushes");
        buffered
            .write(batch(3, Some("buffered")))
            .and(buffered.write(batch(5, None)))
            .expect("writes");
        let [plain, prefetching] = [(); 2].map(|()| buffered.view(ReadTier::Disk));
        buffered
            .write_through(batch(1, Some("later")))
            .expect("writes");
        prefetching.prefetch(keys.iter().collect());
        let unbuffered =
            (0..MAX_PREFETCHED_ROWS).filter(|number| number % 3 != 0 && number % 5 != 0);
        assert_eq!(prefetching.prefetched.borrow().len(), unbuffered.count());
        for (key, family) in keys
            .iter()
            .flat_map(|key| [(key, Family::Current), (key, Family::Lock)])
        {
            assert_eq!(
                prefetching.get(family, key),
                plain.get(family, key),
                "{key:?}"
            );
        }
    }

    #[test]
    fn a_bulk_scan_returns_the_same_rows_and_leaves_them_out_of_the_cache() {
        const ROWS: usize = 1000;
        const VALUE_BYTES: usize = 1000;
        let dir = tempfile::tempdir().expect("a directory");
        let database = Database::open(dir.path(), &RocksOptions::default()).expect("opens");
        let buffered = BufferedDatabase::new(database, 0);
        let mut batch = WriteBatch::new();
        for row in 0..ROWS {
            batch.put(
                Family::Current,
                row.to_be_bytes().to_vec(),
                vec![row as u8; VALUE_BYTES],
            );
        }
        buffered.write_through(batch).expect("writes");
        buffered.flush().expect("flushes");
        let scan = |tier| {
            let view = buffered.view(tier);
            let rows = view.scan(Family::Current, &KeyRange::all(), Direction::Forward);
            rows.collect::<Result<Vec<_>>>().expect("reads")
        };
        let cached_bytes = || buffered.database.block_cache.cache.get_usage();

        let bulk_rows = scan(ReadTier::Bulk);
        assert!(cached_bytes() < ROWS * VALUE_BYTES / 10);
        assert_eq!(scan(ReadTier::Disk), bulk_rows);
        assert!(cached_bytes() > ROWS * VALUE_BYTES);
    }

    #[test]
    fn a_flush_behind_another_one_waits_for_its_own_rows() {
        let dir = tempfile::tempdir().expect("a directory");
        let options = RocksOptions::default();
        let buffered =
            BufferedDatabase::new(Database::open(dir.path(), &options).expect("opens"), 0);
        let write = |family, rows: u32| {
            let mut batch = WriteBatch::new();
            (0..rows).for_each(|row| batch.put(family, row.to_be_bytes().to_vec(), "value"));
            buffered.write_through(batch).expect("writes");
        };
        // RocksDB confuses the numbers of the two families' memtables, so these must differ.
        for _ in 0..3 {
            write(Family::Current, 1);
            buffered.flush().expect("flushes");
        }
        write(Family::Current, 100_000);
        write(Family::Value, 100_000);
        let database = &buffered.database;
        let mut in_background = rocksdb::FlushOptions::default();
        in_background.set_wait(false);
        let (values, _) = database.tables(Family::Value).expect("exists");
        database
            .db
            .flush_cf_opt(values, &in_background)
            .expect("starts");
        buffered.flush().expect("flushes");
        let files = database.db.live_files().expect("lists");
        assert!(
            files
                .iter()
                .any(|file| file.column_family_name == "current" && file.num_entries == 100_000)
        );
    }
}
