//! The calls to RocksDB. This is the lowest layer of the engine.
//!
//! A *table* is a column family, and a *file* is one of its SST files. Each [`Family`] has a table with one RocksDB row for
//! each of its rows. Some families have a second table, in which one RocksDB row holds a *block* of many rows; see the
//! module `blocks`. These blocks are unrelated to the pages of SST files, which RocksDB keeps in its *block cache*.
//!
//! A write passes two stages in memory. This module handles only the second one:
//!
//! ```text
//! kvorum's write buffers ──`write`──▶ RocksDB's memtables ──`flush`──▶ files
//! (module `write_back`)               └────────── `TableReader` sees these ┘
//! ```
//!
//! RocksDB's write-ahead log is turned off, so a write is durable only after a flush.
//!
//! `Database` opens, writes and flushes the tables, and `TableReader` reads them. The functions at the end
//! convert RocksDB's errors, and decide which of them mean damage.

use std::cell::Cell;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{
    ColumnFamily, ColumnFamilyDescriptor, DB, DBPinnableSlice, FlushOptions, Options, ReadOptions,
    SnapshotWithThreadMode, WriteOptions,
};

use super::block_cache::BlockCache;
use super::empty_ranges::EmptyRanges;
use super::manifest;
use super::options::{self, RocksOptions};
use super::table_cursor::TableCursor;
use super::verified_scan::{self, VerifiedRows};
use crate::tuning::{BULK_READ_BYTES, MAX_SKIPPED_ROWS, STOPPED_WRITES_POLL_INTERVAL};
use kvorum_platform::sync_mark::SyncMark;
use kvorum_rows::engine::{CorruptionHandler, Family, GcState, ReadTier, RowIter, not_cached};
use kvorum_rows::pending_operations::{DiskOperation, PendingOperation, PendingOperations};
use kvorum_types::{Direction, Error, ErrorKind, KeyRange, Result};

/// The table that RocksDB creates automatically. It remains empty.
const DEFAULT_FAMILY: &str = "default";

pub(super) struct Database {
    pub db: DB,
    pub gc: GcState,
    pub block_cache: BlockCache,
    /// See [`RocksOptions::file_bytes`].
    pub file_bytes: u64,
    pub empty_ranges: EmptyRanges,
    pub on_corruption: OnceLock<CorruptionHandler>,
    /// The operations in progress, so that the node notices if one hangs.
    pub pending: OnceLock<Arc<PendingOperations>>,
    /// The error of the first write or sync that failed. After a failure, the state of the disk is unknown,
    /// and all writes are rejected.
    failed: OnceLock<Error>,
    /// Held during a flush, so that only one runs at a time. If several callers wait for the lock, the first one flushes
    /// the writes of all of them, and the others find little or nothing left to flush.
    flushing: Mutex<()>,
    /// The mark that [`update_mark`](Self::update_mark) has last written.
    mark: Mutex<SyncMark>,
}

impl Database {
    pub fn open(path: &Path, options: &RocksOptions) -> Result<Self> {
        let exists = manifest::check_manifest(path)?;
        let database = Self::open_with(path, options, |mut db_options, tables| {
            db_options.create_if_missing(!exists);
            kvorum_platform::private::create_dir_for_library(path)
                .map_err(|error| io_error("create", path, &error))?;
            DB::open_cf_descriptors(&db_options, path, tables)
                .map_err(|error| open_error(path, &error))
        })?;
        database.update_mark()?;
        Ok(database)
    }

    /// Records the current length and checksum of the *manifest*, RocksDB's list of its files, in a small file next to the
    /// database: the *mark*.
    ///
    /// RocksDB would accept a manifest that has lost its end, and would delete the files that it no longer lists. So the
    /// next start first compares the manifest with the mark, and refuses one that is shorter.
    pub fn update_mark(&self) -> Result<()> {
        let path = self.db.path();
        let updated = manifest::update_mark(path, &mut self.mark.lock());
        updated.map_err(|error| self.fail(io_error("update", &SyncMark::path(path), &error)))
    }

    /// Rejects all further writes. Returns the first failure, which may be an earlier one than `error`.
    fn fail(&self, error: Error) -> Error {
        self.failed.get_or_init(|| error).clone()
    }

    /// Opens an existing database. It counts as failed from the start, so that every write is rejected.
    pub fn open_read_only(path: &Path, options: &RocksOptions) -> Result<Self> {
        super::writer_version::check(path)?;
        let database = Self::open_with(path, options, |mut db_options, tables| {
            db_options.create_if_missing(false);
            DB::open_cf_descriptors_read_only(&db_options, path, tables, false)
                .map_err(|error| open_error(path, &error))
        })?;
        database.fail(Error::unavailable(
            "the database was opened only for reading",
        ));
        Ok(database)
    }

    fn open_with(
        path: &Path,
        options: &RocksOptions,
        open: impl FnOnce(Options, Vec<ColumnFamilyDescriptor>) -> Result<DB>,
    ) -> Result<Self> {
        let db_options = options.database();
        let gc = GcState::default();
        refuse_unknown_families(&db_options, path)?;
        let block_cache = BlockCache::new(options.block_cache_bytes);
        Ok(Self {
            db: open(db_options, options.tables(&block_cache.cache, &gc))?,
            gc,
            block_cache,
            file_bytes: options.file_bytes,
            failed: OnceLock::new(),
            empty_ranges: EmptyRanges::default(),
            on_corruption: OnceLock::new(),
            pending: OnceLock::new(),
            flushing: Mutex::new(()),
            mark: Mutex::default(),
        })
    }

    pub fn table(&self, name: &str) -> Result<&ColumnFamily> {
        self.db
            .cf_handle(name)
            .ok_or_else(|| Error::corrupt(format!("the database has no column family {name:?}")))
    }

    /// Returns the table for single rows of a family, and the table for its blocks.
    pub fn tables(&self, family: Family) -> Result<(&ColumnFamily, Option<&ColumnFamily>)> {
        let loose = self.table(family.name())?;
        let blocks = match options::blocks_name(family) {
            Some(name) => Some(self.table(name)?),
            None => None,
        };
        Ok((loose, blocks))
    }

    pub fn all_tables(&self) -> Result<Vec<&ColumnFamily>> {
        options::all_table_names()
            .map(|name| self.table(name))
            .collect()
    }

    /// Returns the error with which a read fails. A `Corrupt` error is first passed to the corruption handler, which may
    /// replace it.
    pub fn report(&self, error: Error) -> Error {
        match self.on_corruption.get() {
            Some(handler) if error.kind == ErrorKind::Corrupt => handler(error),
            _ => error,
        }
    }

    /// Registers an operation until the result is dropped, so that the node notices if it hangs. Returns `None` if
    /// operations are not tracked.
    pub fn begin(&self, kind: DiskOperation, size_bytes: usize) -> Option<PendingOperation<'_>> {
        let pending = self.pending.get()?;
        Some(pending.begin_large(kind, size_bytes as u64))
    }

    pub fn check_writable(&self) -> Result<()> {
        match self.failed.get() {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Runs an operation that changes the database. After a failure, all further calls return the same error.
    fn change(&self, doing: &str, run: impl FnOnce() -> Result<(), rocksdb::Error>) -> Result<()> {
        self.check_writable()?;
        run().map_err(|error| self.fail(engine_error(doing, &error)))
    }

    /// Adds a batch to the memtables. It is not durable until the next flush.
    pub fn write(&self, batch: rocksdb::WriteBatch) -> Result<()> {
        disable_perf_counters();
        self.change("write", || self.wait_while_stopped())?;

        let mut options = WriteOptions::default();
        options.disable_wal(true);
        let write = || self.db.write_opt(batch, &options);
        self.change("write", || self.empty_ranges.while_adding(write))
    }

    /// Waits while RocksDB has stopped all writes for its flushes or compactions, and fails if one of these has failed.
    ///
    /// A plain write would also wait, but RocksDB 11.8 doesn't end its wait if the flush finds the disk full. It tries to
    /// recover instead, which needs much free space. So this polls with empty writes that refuse to wait. They also replace
    /// full memtables, so the real write doesn't cause a stop itself.
    fn wait_while_stopped(&self) -> Result<(), rocksdb::Error> {
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        options.set_no_slowdown(true);
        loop {
            match self.db.write_opt(rocksdb::WriteBatch::default(), &options) {
                Err(error) if error.kind() == rocksdb::ErrorKind::Incomplete => {}
                outcome => return outcome,
            }

            // The empty write is also refused if RocksDB only delays writes. Such a delay ends by itself.
            let is_stopped = self.db.property_int_value("rocksdb.is-write-stopped")? == Some(1);
            if !is_stopped {
                return Ok(());
            }
            std::thread::sleep(STOPPED_WRITES_POLL_INTERVAL);
        }
    }

    /// Chooses whether the next files of the family `current` get whole or partitioned indexes and filters; see
    /// [`BlockCache::choose_layout`].
    pub fn choose_layout(&self, added_bytes: usize) -> Result<()> {
        let table = self.table(Family::Current.name())?;
        self.block_cache.choose_layout(&self.db, table, added_bytes);
        Ok(())
    }

    /// Returns the value of a property for each table that reports it.
    pub fn property_of_tables(&self, property: &'static str) -> impl Iterator<Item = u64> {
        options::all_table_names().filter_map(move |name| {
            let table = self.db.cf_handle(name)?;
            self.db.property_int_value_cf(table, property).ok()?
        })
    }

    /// Returns the largest number of files that a table has in level 0.
    pub fn level_zero_files(&self) -> u64 {
        let counts = self.property_of_tables("rocksdb.num-files-at-level0");
        counts.max().unwrap_or(0)
    }

    /// Whether a flush is queued or in progress.
    pub fn is_flushing(&self) -> Result<bool> {
        for table in self.all_tables()? {
            let memtables = self
                .db
                .property_int_value_cf(table, "rocksdb.num-immutable-mem-table");
            match memtables.map_err(|error| engine_error("flush", &error))? {
                Some(0) => {}
                Some(_) => return Ok(true),
                None => {
                    return Err(Error::unavailable(
                        "this RocksDB doesn't report its flushes: use the bundled version",
                    ));
                }
            }
        }
        Ok(false)
    }

    /// Starts a flush of all tables. RocksDB 11.8 can return as soon as an earlier flush has ended (see
    /// docs/decisions/storage/rocksdb.md), so check [`is_flushing`](Self::is_flushing) afterwards.
    pub fn flush(&self) -> Result<()> {
        let tables = self.all_tables()?;
        let _one_at_a_time = self.flushing.lock();
        self.change("flush", || {
            self.db.flush_cfs_opt(&tables, &FlushOptions::default())
        })
    }

    /// Returns a reader without a snapshot: each get or scan sees the rows that RocksDB has when it begins.
    pub fn reader(&self) -> TableReader<'_> {
        TableReader {
            db: &self.db,
            limits_skips: Cell::new(false),
            snapshot: None,
            tier: ReadTier::Disk,
            pending: self.pending_reads(ReadTier::Disk),
        }
    }

    /// Returns a reader that doesn't see later writes.
    pub fn snapshot(&self, tier: ReadTier) -> TableReader<'_> {
        TableReader {
            db: &self.db,
            limits_skips: Cell::new(false),
            snapshot: Some(self.db.snapshot()),
            tier,
            pending: self.pending_reads(tier),
        }
    }

    fn pending_reads(&self, tier: ReadTier) -> PendingReads<'_> {
        match tier {
            ReadTier::Memory => PendingReads(None),
            ReadTier::Disk | ReadTier::Bulk => PendingReads(self.pending.get().map(Arc::as_ref)),
        }
    }
}

/// By default, RocksDB counts each comparison of keys in thread-local statistics, which kvorum never reads.
fn disable_perf_counters() {
    rocksdb::perf::set_perf_stats(rocksdb::perf::PerfStatsLevel::Disable);
}

/// Registers the reads that can wait for the disk, so that the node notices if one hangs. Contains `None`, and does
/// nothing, if the reader uses only the memory, or if operations are not tracked.
#[derive(Clone, Copy)]
pub(super) struct PendingReads<'a>(Option<&'a PendingOperations>);

impl<'a> PendingReads<'a> {
    /// Registers a read of this number of keys. It may take as long as reading one page of a file for each key.
    pub fn begin(self, keys: usize) -> Option<PendingOperation<'a>> {
        const PAGE_BYTES: u64 = 16 * 1024;
        let pending = self.0?;
        Some(pending.begin_large(DiskOperation::StoreRead, keys as u64 * PAGE_BYTES))
    }
}

/// Reads the rows that RocksDB has, in its memtables and its files.
///
/// The newest writes may still be in kvorum's own write buffers, which this reader doesn't see. The views in the module
/// `write_back` combine both.
pub(super) struct TableReader<'a> {
    db: &'a DB,
    snapshot: Option<SnapshotWithThreadMode<'a, DB>>,
    pub tier: ReadTier,
    /// Whether new scans fail after [`MAX_SKIPPED_ROWS`], even if they may read from the disk.
    pub limits_skips: Cell<bool>,
    pending: PendingReads<'a>,
}

impl TableReader<'_> {
    fn options(&self) -> ReadOptions {
        disable_perf_counters();
        let mut options = ReadOptions::default();
        if let Some(snapshot) = &self.snapshot {
            options.set_snapshot(snapshot);
        }
        if self.tier == ReadTier::Memory {
            options.set_read_tier(rocksdb::ReadTier::BlockCache);
        }
        if self.tier == ReadTier::Memory || self.limits_skips.get() {
            options.set_max_skippable_internal_keys(MAX_SKIPPED_ROWS);
        }
        options
    }

    pub fn get(&self, table: &ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        self.get_with(&self.options(), table, key)
    }

    fn get_with(
        &self,
        options: &ReadOptions,
        table: &ColumnFamily,
        key: &[u8],
    ) -> Result<Option<Bytes>> {
        let _pending = self.pending.begin(1);
        let value = self.db.get_cf_opt(table, key, options);
        let value = value.map_err(|error| read_error(&error))?;

        // RocksDB 7.8 returns an empty value instead of an error if it would have to open a file.
        if self.tier == ReadTier::Memory && value.as_ref().is_some_and(Vec::is_empty) {
            return Err(not_cached());
        }
        Ok(value.map(Bytes::from))
    }

    /// Returns the value of each of the sorted keys. Must not be used with [`ReadTier::Memory`].
    pub fn get_sorted(
        &self,
        table: &ColumnFamily,
        keys: &[&Bytes],
        fills_cache: bool,
    ) -> Vec<Result<Option<Bytes>>> {
        let mut options = self.options();
        options.fill_cache(fills_cache);
        let _pending = self.pending.begin(keys.len());
        let values = self
            .db
            .batched_multi_get_cf_opt(table, keys.iter().copied(), true, &options);
        let copy =
            |value: Option<DBPinnableSlice<'_>>| value.as_deref().map(Bytes::copy_from_slice);
        values
            .into_iter()
            .map(|value| value.map(copy).map_err(|error| read_error(&error)))
            .collect()
    }

    /// Returns the rows of a range, which must not be empty.
    pub fn scan<'r>(
        &'r self,
        table: &'r ColumnFamily,
        range: &KeyRange,
        direction: Direction,
    ) -> RowIter<'r> {
        self.scan_with(move || self.options(), table, range, direction)
    }

    /// Like [`scan`](Self::scan), but reads larger parts of the files, and doesn't add them to the cache.
    pub fn scan_bulk<'r>(
        &'r self,
        table: &'r ColumnFamily,
        range: &KeyRange,
        direction: Direction,
    ) -> RowIter<'r> {
        let new_options = move || {
            let mut options = self.options();
            options.fill_cache(false);
            options.set_readahead_size(BULK_READ_BYTES);
            options
        };
        self.scan_with(new_options, table, range, direction)
    }

    fn scan_with<'r>(
        &'r self,
        new_options: impl Fn() -> ReadOptions + 'r,
        table: &'r ColumnFamily,
        range: &KeyRange,
        direction: Direction,
    ) -> RowIter<'r> {
        if !verified_scan::is_needed() {
            return self.iterate(new_options, table, range, direction);
        }

        let get_options = new_options();
        let candidate_options = move || {
            let mut options = new_options();
            #[allow(deprecated, reason = "only old versions of RocksDB get this option")]
            options.set_ignore_range_deletions(true);
            options
        };
        RowIter::new(VerifiedRows {
            candidates: self.iterate(candidate_options, table, range, direction),
            exists: move |key: &[u8]| Ok(self.get_with(&get_options, table, key)?.is_some()),
            max_skipped_rows: (self.tier == ReadTier::Memory).then_some(MAX_SKIPPED_ROWS),
        })
    }

    fn iterate<'r>(
        &'r self,
        new_options: impl Fn() -> ReadOptions + 'r,
        table: &'r ColumnFamily,
        range: &KeyRange,
        direction: Direction,
    ) -> RowIter<'r> {
        let range = range.clone();
        let open = move || {
            let mut options = new_options();
            options.set_iterate_lower_bound(range.start.to_vec());
            if let Some(end) = &range.end {
                options.set_iterate_upper_bound(end.to_vec());
            }
            self.db.raw_iterator_cf_opt(table, options)
        };
        let has_snapshot = self.snapshot.is_some();
        RowIter::new(TableCursor::new(
            open,
            has_snapshot,
            direction,
            self.pending,
        ))
    }

    pub fn last_key(&self, table: &ColumnFamily, range: &KeyRange) -> Result<Option<Bytes>> {
        let last = self
            .scan(table, range, Direction::Reverse)
            .next()
            .transpose()?;
        Ok(last.map(|(key, _)| key))
    }
}

fn mentions_any(text: &str, causes: &[&str]) -> bool {
    causes.iter().any(|cause| text.contains(cause))
}

pub(super) fn read_error(error: &rocksdb::Error) -> Error {
    if error.kind() == rocksdb::ErrorKind::Incomplete {
        return not_cached();
    }
    let mut error = engine_error("read", error);
    // A bad sector or a missing table is damage, too. RocksDB reports the cause only as text.
    if mentions_any(&error.message, &["Input/output error", "No such file"]) {
        error.kind = ErrorKind::Corrupt;
    }
    error
}

/// Rejects a database with unknown column families. A newer version of kvorum must have created them, and
/// this version would ignore their data.
fn refuse_unknown_families(options: &Options, path: &Path) -> Result<()> {
    if !path.join("CURRENT").exists() {
        return Ok(());
    }

    let mut unknown = DB::list_cf(options, path).map_err(|error| open_error(path, &error))?;
    let is_known = |name: &str| {
        name == DEFAULT_FAMILY || options::all_table_names().any(|known| known == name)
    };
    unknown.retain(|name| !is_known(name));
    if unknown.is_empty() {
        return Ok(());
    }
    Err(Error::corrupt(format!(
        "the database in {} has unknown column families ({}): start a version of kvorum that is at least as \
         new as the one that created it",
        path.display(),
        unknown.join(", ")
    )))
}

fn open_error(path: &Path, error: &rocksdb::Error) -> Error {
    let text = error.to_string();
    if error.kind() == rocksdb::ErrorKind::IOError
        && mentions_any(&text, &["While lock file", "lock hold"])
    {
        return Error::unavailable(format!(
            "the database in {} is in use by another process: stop the other kvorum process with this data \
             directory, or choose another directory ({text})",
            path.display()
        ));
    }

    // RocksDB's kind doesn't tell whether a file is damaged, or only inaccessible.
    let mut failed = engine_error("open", error);
    let inaccessible = [
        "Permission denied",
        "Read-only file system",
        "Too many open files",
    ];
    if mentions_any(&text, &inaccessible) {
        failed.kind = ErrorKind::Unavailable;
    } else if mentions_any(&text, &["No such file", "Column family not found"]) {
        failed.kind = ErrorKind::Corrupt;
    }
    failed.message = format!("{} (in {})", failed.message, path.display());
    failed
}

pub(super) fn engine_error(doing: &str, error: &rocksdb::Error) -> Error {
    let kind = match error.kind() {
        rocksdb::ErrorKind::Corruption => ErrorKind::Corrupt,
        _ => ErrorKind::Unavailable,
    };
    Error::new(kind, format!("RocksDB can't {doing} the database: {error}"))
}

pub(super) fn io_error(doing: &str, path: &Path, error: &std::io::Error) -> Error {
    Error::unavailable(format!("can't {doing} {}: {error}", path.display()))
}
