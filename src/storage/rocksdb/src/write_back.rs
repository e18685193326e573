//! Moves batches from the write buffers to RocksDB, and reads both together.
//!
//! ```text
//! active buffer ──full──▶ frozen buffer ──one sorted batch──▶ RocksDB ──atomic flush──▶ files
//! ```
//!
//! Only the last write of each key is written back. A buffer that has been written back still serves gets until the
//! next one is frozen. If the active buffer fills before the frozen one has been written back, writes wait.
//!
//! A sync usually writes the active buffer back without freezing it. Otherwise, a few new rows would displace all others.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use foldhash::fast::RandomState;
use parking_lot::{Mutex, MutexGuard};

use super::blocks::{self, FamilyWrites};
use super::buffer::{self, BufferPosition, WriteBuffer};
use super::database::{Database, TableReader};
use super::empty_ranges::WriteEpoch;
use super::options;
use super::throttle::WriteThrottle;
use kvorum_platform::reached;
use kvorum_rows::engine::{
    BatchEntry, Family, KeyValue, ReadTier, RowIter, RowSegment, View, WriteBatch, merge_rows, rows,
};
use kvorum_rows::pending_operations::DiskOperation;
use kvorum_types::{Direction, KeyRange, Result};

/// A sync freezes a buffer that may have more deleted rows, such as locks, because every scan steps over them.
const MAX_KEPT_DELETIONS: usize = 256;
/// A view keeps at most this many prefetched rows. Their values are small, because large ones have their own family.
const MAX_PREFETCHED_ROWS: usize = 256;

/// The batches of a buffer up to a position.
#[derive(Clone, Default)]
struct BufferPrefix {
    buffer: Arc<WriteBuffer>,
    end: BufferPosition,
    /// RocksDB has at least the batches before this position.
    written: BufferPosition,
}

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
        (self.is_pending, self.deletions) = (true, 0);
        self.frozen.replace(std::mem::take(&mut self.active))
    }
}

pub(super) struct BufferedDatabase {
    pub database: Database,
    /// A buffer of this size is full.
    buffer_bytes: usize,
    recent: Mutex<RecentWrites>,
    /// Held for each write to RocksDB, so that it receives the batches in order.
    writing: Mutex<()>,
    throttle: WriteThrottle,
    stall_time: Mutex<Duration>,
}

impl BufferedDatabase {
    pub fn new(database: Database, buffer_bytes: usize) -> Self {
        let (recent, writing, throttle) = Default::default();
        Self {
            database,
            buffer_bytes,
            recent,
            writing,
            throttle,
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

    pub fn has_capacity(&self) -> bool {
        let recent = self.recent.lock();
        (!recent.is_pending || !self.is_full(&recent)) && !self.throttle.is_active()
    }

    fn is_full(&self, recent: &RecentWrites) -> bool {
        recent.active.buffer.size_bytes() >= self.buffer_bytes
    }

    /// Writes a batch. Returns whether a buffer was frozen, and needs a call of [`write_frozen`](Self::write_frozen).
    pub fn write(&self, batch: WriteBatch) -> Result<bool> {
        self.database.check_writable()?;
        if self.throttle.is_active() {
            self.count_stall(|| {
                self.throttle
                    .wait(batch.size_bytes(), || self.database.level_zero_files())
            });
        }
        let _pending = self
            .database
            .begin(DiskOperation::StoreWrite, batch.size_bytes());
        let fits = |segment: &RowSegment| {
            !segment.has_deletions || options::blocks_name(segment.family).is_none()
        };
        let segments =
            (batch.encoded_bytes() <= self.buffer_bytes / 2).then(|| batch.to_segments());
        let Some(batch) = segments
            .flatten()
            .filter(|segments| segments.iter().all(fits))
        else {
            return self.write_through(batch).map(|()| false);
        };
        let mut recent = self.recent.lock();
        while recent.is_pending && self.is_full(&recent) {
            MutexGuard::unlocked(&mut recent, || self.count_stall(|| self.write_frozen()))?;
        }
        let replaced = (!recent.is_pending && self.is_full(&recent)).then(|| recent.freeze());
        recent.deletions += batch
            .iter()
            .filter(|it| it.has_deletions)
            .map(|it| it.count)
            .sum::<usize>();
        let BufferPrefix { buffer, end, .. } = &mut recent.active;
        buffer.append(batch, end);
        drop(recent);
        reached("batch_buffered");
        Ok(replaced.is_some())
    }

    /// Writes all earlier batches and then this one to RocksDB. Afterwards, no buffer has rows of these batches.
    pub fn write_through(&self, batch: WriteBatch) -> Result<()> {
        let writing = self.writing.lock();
        self.write_both(&writing)?;
        // A concurrent write may have frozen another buffer. Its rows count as later than `batch`.
        let mut recent = self.recent.lock();
        let outdated = if recent.is_pending {
            None
        } else {
            recent.frozen.take()
        };
        drop(recent);
        drop(outdated);
        reached("buffers_bypassed");
        self.write_families(&by_family(batch.into_iter().as_slice()))
    }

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
        self.write_all(&self.writing.lock())?;
        reached("buffers_written");
        self.database.flush()?;
        if self.database.is_flushing()? {
            // Without further writes, each call completes at least one of the few queued flushes.
            let _writing = self.writing.lock();
            while self.database.is_flushing()? {
                self.database.flush()?;
            }
        }
        reached("store_flushed");
        self.database.update_mark()
    }

    pub fn write_frozen(&self) -> Result<()> {
        self.write_pending(&self.writing.lock())
    }

    fn write_both(&self, writing: &MutexGuard<'_, ()>) -> Result<()> {
        self.write_pending(writing)?;
        let mut recent = self.recent.lock();
        let replaced =
            (!recent.is_pending && recent.active.buffer.size_bytes() > 0).then(|| recent.freeze());
        drop(recent);
        drop(replaced);
        self.write_pending(writing)
    }

    fn write_pending(&self, writing: &MutexGuard<'_, ()>) -> Result<()> {
        self.database.check_writable()?;
        let RecentWrites {
            frozen: Some(frozen),
            is_pending: true,
            ..
        } = self.recent.lock().clone()
        else {
            return Ok(());
        };
        self.write_back(&frozen, writing)?;
        self.recent.lock().is_pending = false;
        Ok(())
    }

    /// Writes all batches so far to RocksDB.
    fn write_all(&self, writing: &MutexGuard<'_, ()>) -> Result<()> {
        self.write_pending(writing)?;
        let RecentWrites {
            active,
            is_pending,
            deletions,
            ..
        } = self.recent.lock().clone();
        // A concurrent write may have frozen the buffer with the remaining batches.
        if is_pending {
            return self.write_pending(writing);
        }
        if deletions > MAX_KEPT_DELETIONS {
            return self.write_both(writing);
        }
        self.write_back(&active, writing)?;
        let recent = &mut *self.recent.lock();
        // The buffer may have been frozen in the meantime.
        recent
            .frozen
            .as_mut()
            .filter(|_| recent.is_pending)
            .unwrap_or(&mut recent.active)
            .written = active.end;
        Ok(())
    }

    /// Writes the batches of a buffer that RocksDB lacks. It must have all batches of earlier buffers.
    fn write_back(
        &self,
        BufferPrefix {
            buffer,
            end,
            written,
        }: &BufferPrefix,
        _writing: &MutexGuard<'_, ()>,
    ) -> Result<()> {
        let segments = Family::ALL.map(|family| buffer.segments(written, end, family));
        self.write_families(&Family::ALL.map(|family| FamilyWrites {
            deleted: Vec::new(),
            rows: buffer::last_writes(family, &segments[family as usize]),
        }))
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
        }
    }
}

fn by_family(batch: &[BatchEntry]) -> [FamilyWrites<'_>; Family::ALL.len()] {
    let mut families: [FamilyWrites<'_>; Family::ALL.len()] = Default::default();
    for entry in batch {
        if let Some((family, row)) = entry.row() {
            families[family as usize].rows.push(row);
        } else if let BatchEntry::DeleteRange(family, range) = entry
            && !range.is_empty()
        {
            let writes = &mut families[*family as usize];
            writes.rows.retain(|(key, _)| !range.contains(key));
            writes.deleted.push(range);
        }
    }
    for writes in &mut families {
        rows::sort_and_keep_last(&mut writes.rows);
    }
    families
}

pub(super) struct BufferedView<'a> {
    database: &'a Database,
    recent: RecentWrites,
    reader: TableReader<'a>,
    period: Option<WriteEpoch>,
    /// Readers of the changelog get many rows from the same block.
    last_block: RefCell<Option<(Family, KeyValue)>>,
    /// Rows of `current` in RocksDB's snapshot. `None` if it lacks the key.
    prefetched: RefCell<HashMap<Bytes, Option<Bytes>, RandomState>>,
}

impl BufferedView<'_> {
    /// Returns the last write of a key in the buffers: `Some(None)` for a deletion, `None` if there is no write.
    fn get_buffered(&self, family: Family, key: &[u8]) -> Option<Option<Bytes>> {
        let mut newest_first = [&self.recent.active].into_iter().chain(&self.recent.frozen);
        newest_first.find_map(|prefix| prefix.buffer.get(&prefix.end, family, key))
    }

    fn get_stored(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        if family == Family::Current
            && let Some(value) = self.prefetched.borrow().get(key)
        {
            return Ok(value.clone());
        }
        let (loose, blocks) = self.database.tables(family)?;
        let value = self.reader.get(loose, key)?;
        let (None, Some(blocks)) = (&value, blocks) else {
            return Ok(value);
        };
        let mut last = self.last_block.borrow_mut();
        if !last
            .as_ref()
            .is_some_and(|(of, block)| *of == family && blocks::spans(block, key))
        {
            *last = blocks::find(&self.reader, blocks, key)?.map(|block| (family, block));
        }
        last.as_ref()
            .map_or(Ok(None), |(_, block)| blocks::value_in(block, key))
    }

    fn scan_stored(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        let (Family::Changelog, Some(period), Some(stream)) =
            (family, self.period, blocks::stream_of(&range.start))
        else {
            return self.scan_tables(family, range, direction);
        };
        if !self.database.empty_ranges.contains(period, stream, range) {
            let mut rows = self.scan_tables(family, range, direction).peekable();
            if rows.peek().is_some() {
                return Box::new(rows);
            }
            self.database.empty_ranges.insert(period, stream, range);
        }
        Box::new(std::iter::empty())
    }

    fn scan_tables(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        match self.database.tables(family) {
            Ok((loose, None)) => self.reader.scan(loose, range, direction),
            Ok((loose, Some(blocks))) => {
                let loose = self.reader.scan(loose, range, direction);
                let loose = loose.map(|row| row.map(|(key, value)| (key, Some(value))));
                merge_rows(
                    blocks::scan(&self.reader, blocks, range, direction),
                    loose,
                    direction,
                )
            }
            Err(error) => Box::new(std::iter::once(Err(error))),
        }
    }
}

impl View for BufferedView<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        match self.get_buffered(family, key) {
            Some(written) => Ok(written),
            None => self
                .get_stored(family, key)
                .map_err(|error| self.database.report(error)),
        }
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        if range.is_empty() {
            return Box::new(std::iter::empty());
        }
        let RecentWrites {
            active,
            frozen,
            is_pending,
            ..
        } = &self.recent;
        let stored = self.scan_stored(family, range, direction);
        let mut rows: RowIter<'_> =
            Box::new(stored.map(|row| row.map_err(|error| self.database.report(error))));
        for BufferPrefix {
            buffer,
            end,
            written,
        } in frozen.iter().filter(|_| *is_pending).chain([active])
        {
            for lane in buffer::lanes_of(family, range).filter(|lane| end[*lane] > written[*lane]) {
                rows = merge_rows(
                    rows,
                    buffer.scan(end, lane, range, direction).map(Ok),
                    direction,
                );
            }
        }
        rows
    }

    fn prefetch(&self, mut keys: Vec<&Bytes>) {
        let (ReadTier::Disk, Ok((table, _))) =
            (self.reader.tier, self.database.tables(Family::Current))
        else {
            return;
        };
        keys.truncate(MAX_PREFETCHED_ROWS);
        keys.retain(|key| self.get_buffered(Family::Current, key).is_none());
        keys.sort_unstable();
        keys.dedup();
        if keys.is_empty() {
            return;
        }
        let rows = keys.iter().zip(self.reader.get_sorted(
            table,
            &keys,
            self.database.block_cache.admits_search(),
        ));
        self.prefetched.replace(
            rows.filter_map(|(key, value)| Some(((*key).clone(), value.ok()?)))
                .collect(),
        );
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
            buffered.write_all(&buffered.writing.lock()),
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
