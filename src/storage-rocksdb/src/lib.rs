//! Storage engine on disk: a RocksDB database with one column family for each [`Family`].
//!
//! The database has no write-ahead log, because the Raft log already contains the rows. A batch stays in the write
//! buffers until they are flushed to table files. All families are flushed in one atomic step, so a crash loses only
//! the most recent batches, and never a part of one.
//!
//! A sync is therefore a flush: it creates a file for each family that has changed, and takes milliseconds or more.

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.

mod compaction;
mod options;
mod staging;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{
    BottommostLevelCompaction, ColumnFamily, ColumnFamilyDescriptor, CompactOptions, DB,
    DBRawIteratorWithThreadMode, FlushOptions, IngestExternalFileOptions, Options, ReadOptions,
    SnapshotWithThreadMode, WriteOptions,
};

pub use options::RocksOptions;

use kvorum_storage::engine::{
    BatchEntry, CorruptionHandler, Durability, Engine, EngineStats, Family, GcPause, GcPolicy, GcState,
    KeyValue, RowIter, StagedName, Staging, View, WriteBatch,
};
use kvorum_types::{Direction, Error, ErrorKind, KeyRange, Result};

/// The family that RocksDB creates automatically. It remains empty.
const DEFAULT_FAMILY: &str = "default";

/// A RocksDB database in a directory. While it is open, it can't be opened a second time, not even by the
/// same process.
pub struct RocksEngine {
    db: DB,
    staging_dir: PathBuf,
    gc: GcState,
    next_staging: AtomicU64,
    syncs: AtomicU64,
    /// The error of the first write or sync that failed. After a failure, the state of the disk is unknown,
    /// and all writes are rejected.
    failed: OnceLock<Error>,
    on_corruption: OnceLock<CorruptionHandler>,
    /// Held during a flush. Syncs that wait for it together then need only one more flush.
    flushing: Mutex<()>,
    /// Dropped when the database is closed; see [`open_marker`](Self::open_marker). This must be the last
    /// field: fields are dropped in declaration order, and the database must be closed first.
    open: Arc<()>,
}

impl RocksEngine {
    /// Opens the database in `path`, or creates it.
    ///
    /// # Errors
    ///
    /// `Unavailable` if another process has the database open or the disk fails. `Corrupt` if the database
    /// has unknown column families or damaged data.
    pub fn open(path: &Path, options: &RocksOptions) -> Result<Self> {
        let db_options = options.database();
        refuse_unknown_families(&db_options, path)?;
        std::fs::create_dir_all(path).map_err(|error| io_error("create", path, &error))?;
        let gc = GcState::default();
        let families = options
            .families(&gc)
            .into_iter()
            .map(|(family, options)| ColumnFamilyDescriptor::new(family.name(), options));
        let db =
            DB::open_cf_descriptors(&db_options, path, families).map_err(|error| open_error(path, &error))?;
        for family in
            [Family::History, Family::Request].iter().filter_map(|family| db.cf_handle(family.name()))
        {
            db.set_options_cf(family, &options::HISTORY_OPTIONS)
                .map_err(|error| engine_error("configure", &error))?;
        }
        let staging_dir = staging::directory(path);
        std::fs::create_dir_all(&staging_dir).map_err(|error| io_error("create", &staging_dir, &error))?;
        let next_staging = AtomicU64::new(staging::last_number(&staging_dir)? + 1);
        Ok(Self::new(db, staging_dir, gc, next_staging))
    }

    /// Opens the database in `path` without changing or locking it. All writes fail.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the database is damaged; `Unavailable` if a file can't be read.
    pub fn open_read_only(path: &Path, options: &RocksOptions) -> Result<Self> {
        let (mut db_options, gc) = (options.database(), GcState::default());
        db_options.create_if_missing(false);
        refuse_unknown_families(&db_options, path)?;
        let families = options.families(&gc).into_iter();
        let families = families.map(|(family, options)| ColumnFamilyDescriptor::new(family.name(), options));
        let db = DB::open_cf_descriptors_read_only(&db_options, path, families, false)
            .map_err(|error| engine_error("open", &error))?;
        Ok(Self::new(db, staging::directory(path), gc, AtomicU64::new(0)))
    }

    fn new(db: DB, staging_dir: PathBuf, gc: GcState, next_staging: AtomicU64) -> Self {
        Self {
            db,
            staging_dir,
            gc,
            next_staging,
            syncs: AtomicU64::new(0),
            failed: OnceLock::new(),
            on_corruption: OnceLock::new(),
            flushing: Mutex::new(()),
            open: Arc::new(()),
        }
    }

    /// Returns a weak reference that shows whether the database is still open. Once it can't be upgraded any
    /// more, the directory can be opened again.
    pub fn open_marker(&self) -> Weak<()> {
        Arc::downgrade(&self.open)
    }

    fn family(&self, family: Family) -> Result<&ColumnFamily> {
        self.db
            .cf_handle(family.name())
            .ok_or_else(|| Error::corrupt(format!("the database has no column family {:?}", family.name())))
    }

    fn read_error(&self, error: &rocksdb::Error) -> Error {
        let mut error = engine_error("read", error);
        // A bad sector or a missing table is damage, too. RocksDB reports the cause only as text.
        if ["Input/output error", "No such file"].iter().any(|cause| error.message.contains(cause)) {
            error.kind = ErrorKind::Corrupt;
        }
        match self.on_corruption.get() {
            Some(handler) if error.kind == ErrorKind::Corrupt => handler(error),
            _ => error,
        }
    }

    /// Runs an operation that changes the database. After a failure, all further calls return the same error.
    fn change(&self, doing: &str, run: impl FnOnce() -> Result<(), rocksdb::Error>) -> Result<()> {
        if let Some(error) = self.failed.get() {
            return Err(error.clone());
        }
        run().map_err(|error| self.failed.get_or_init(|| engine_error(doing, &error)).clone())
    }

    /// Returns the handles of all families, in the order of [`Family::ALL`].
    fn families(&self) -> Result<Vec<&ColumnFamily>> {
        Family::ALL.iter().map(|family| self.family(*family)).collect()
    }

    /// Returns a key that sorts after all keys of a family, including the keys in `before`, the earlier
    /// writes of the same batch. It is needed to delete a range without an end, because RocksDB requires an
    /// end key.
    fn end_of_family(&self, family: Family, before: &[BatchEntry]) -> Result<Vec<u8>> {
        let mut last = vec![0xff; 32];
        let mut rows = self.db.raw_iterator_cf(self.family(family)?);
        rows.seek_to_last();
        if let Some(key) = rows.key() {
            last = last.max(key.to_vec());
        }
        rows.status().map_err(|error| engine_error("read", &error))?;
        for entry in before {
            if let BatchEntry::Put(of, key, _) = entry
                && *of == family
            {
                last = last.max(key.to_vec());
            }
        }
        last.push(0);
        Ok(last)
    }

    /// Returns keys that divide a range into parts of a few files. Despite `max_compaction_bytes`, one manual compaction
    /// can include all files of its range, and then needs space for a copy of them.
    fn compaction_bounds(&self, family: Family, range: &KeyRange) -> Result<Vec<Bytes>> {
        let files = self.db.live_files().map_err(|error| engine_error("list the files of", &error))?;
        let files = files.into_iter().filter(|file| file.column_family_name == family.name());
        let mut files: Vec<_> = files.filter_map(|file| Some((file.start_key?, file.size))).collect();
        files.sort_unstable();
        let part_bytes = 3 * files.iter().map(|(_, size_bytes)| *size_bytes).fold(1 << 20, usize::max);
        let (mut bounds, mut bytes) = (Vec::new(), 0);
        for (start, size_bytes) in files.into_iter().filter(|(start, _)| range.contains(start)) {
            if bytes >= part_bytes {
                bounds.push(start.into());
                bytes = 0;
            }
            bytes += size_bytes;
        }
        Ok(bounds)
    }

    fn to_rocks(&self, batch: &WriteBatch) -> Result<rocksdb::WriteBatch> {
        let handles = self.families()?;
        let mut out =
            rocksdb::WriteBatch::with_capacity_bytes(batch.size_bytes() + batch.entries().len() * 16);
        for (position, entry) in batch.entries().iter().enumerate() {
            match entry {
                BatchEntry::Put(family, key, value) => out.put_cf(handles[*family as usize], key, value),
                BatchEntry::Delete(family, key) => out.delete_cf(handles[*family as usize], key),
                BatchEntry::DeleteRange(_, range) if range.is_empty() => {}
                BatchEntry::DeleteRange(family, range) => {
                    let end = match &range.end {
                        Some(end) => end.to_vec(),
                        None => self.end_of_family(*family, &batch.entries()[..position])?,
                    };
                    out.delete_range_cf(handles[*family as usize], range.start.as_ref(), end.as_ref());
                }
            }
        }
        Ok(out)
    }
}

/// By default, RocksDB counts each comparison of keys in thread-local statistics, which kvorum never reads.
fn disable_perf_counters() {
    rocksdb::perf::set_perf_stats(rocksdb::perf::PerfStatsLevel::Disable);
}

impl Engine for RocksEngine {
    fn view(&self) -> Box<dyn View + '_> {
        disable_perf_counters();
        Box::new(RocksView { engine: self, snapshot: self.db.snapshot() })
    }

    fn write(&self, batch: WriteBatch, durability: Durability) -> Result<()> {
        disable_perf_counters();
        let batch = self.to_rocks(&batch)?;
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.change("write", || self.db.write_opt(batch, &options))?;
        if durability == Durability::Synced {
            self.flush()?;
            self.syncs.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        let value = self.db.get_cf(self.family(family)?, key).map_err(|error| self.read_error(&error))?;
        Ok(value.map(Bytes::from))
    }

    fn stage(&self) -> Result<Box<dyn Staging>> {
        let number = self.next_staging.fetch_add(1, Ordering::Relaxed);
        Ok(Box::new(staging::RocksStaging::begin(&self.staging_dir, number)?))
    }

    fn install(&self, staged: &str, replaced: &[(Family, KeyRange)]) -> Result<()> {
        let files = staging::files(&self.staging_dir, staged)?;
        let mut clear = WriteBatch::new();
        for (family, range) in replaced {
            clear.delete_range(*family, range.clone());
        }
        self.write(clear, Durability::Synced)?;
        // Copy the files instead of moving them, so that the call can be repeated after a crash.
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(false);
        options.set_snapshot_consistency(true);
        for (family, paths) in files {
            self.db
                .ingest_external_file_cf_opts(self.family(family)?, &options, paths)
                .map_err(|error| engine_error("ingest staged rows into", &error))?;
        }
        Ok(())
    }

    fn discard_staged(&self, staged: &str) -> Result<()> {
        staging::remove(&self.staging_dir, staged)
    }

    fn discard_staged_except(&self, keep: &[StagedName]) -> Result<()> {
        for name in staging::names(&self.staging_dir)? {
            if !keep.contains(&name) {
                staging::remove(&self.staging_dir, &name)?;
            }
        }
        Ok(())
    }

    fn set_gc_policy(&self, policy: Arc<dyn GcPolicy>) {
        self.gc.set(policy);
    }

    fn on_corruption(&self, handler: CorruptionHandler) {
        self.on_corruption.get_or_init(|| handler);
    }

    fn pause_gc(&self) -> GcPause {
        self.gc.pause()
    }

    fn delete_files_in_range(&self, family: Family, range: &KeyRange) -> Result<()> {
        let handle = self.family(family)?;
        match &range.end {
            // RocksDB includes the end key in the range. This makes no difference, because callers never pass
            // the key of a row as the end.
            Some(end) if !range.is_empty() && self.gc.is_allowed() => self
                .db
                .delete_file_in_range_cf(handle, &range.start, end)
                .map_err(|error| engine_error("drop files of", &error)),
            _ => Ok(()),
        }
    }

    fn compact_all(&self) -> Result<()> {
        self.flush()?;
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        for family in Family::ALL {
            self.db.compact_range_cf_opt(self.family(family)?, None::<&[u8]>, None::<&[u8]>, &options);
        }
        Ok(())
    }

    fn compact(&self, family: Family, range: &KeyRange) -> Result<()> {
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        let mut start = range.start.clone();
        for end in self.compaction_bounds(family, range)?.into_iter().map(Some).chain([range.end.clone()]) {
            self.db.compact_range_cf_opt(self.family(family)?, Some(&start), end.as_ref(), &options);
            start = end.unwrap_or_default();
        }
        Ok(())
    }

    fn approximate_bytes(&self, family: Family, range: &KeyRange) -> u64 {
        // RocksDB requires an end. This key sorts after all stored keys.
        let end = range.end.clone().unwrap_or_else(|| Bytes::from_static(&[u8::MAX; 64]));
        let Some(handle) = self.db.cf_handle(family.name()) else { return 0 };
        let sizes = self.db.get_approximate_sizes_cf(handle, &[rocksdb::Range::new(&range.start, &end)]);
        sizes.into_iter().sum()
    }

    fn stats(&self) -> EngineStats {
        let size_of = |family: Family, property: &str| {
            let handle = self.db.cf_handle(family.name())?;
            self.db.property_int_value_cf(handle, property).ok().flatten()
        };
        let size_bytes =
            Family::ALL.iter().filter_map(|family| size_of(*family, "rocksdb.total-sst-files-size")).sum();
        EngineStats { size_bytes, syncs: self.syncs.load(Ordering::Relaxed) }
    }

    fn flush(&self) -> Result<()> {
        let families = self.families()?;
        let _one_at_a_time = self.flushing.lock();
        self.change("flush", || self.db.flush_cfs_opt(&families, &FlushOptions::default()))
    }
}

struct RocksView<'e> {
    engine: &'e RocksEngine,
    snapshot: SnapshotWithThreadMode<'e, DB>,
}

impl View for RocksView<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        let value = self
            .snapshot
            .get_cf(self.engine.family(family)?, key)
            .map_err(|error| self.engine.read_error(&error))?;
        Ok(value.map(Bytes::from))
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        if range.is_empty() {
            return Box::new(std::iter::empty());
        }
        let handle = match self.engine.family(family) {
            Ok(handle) => handle,
            Err(error) => return Box::new(std::iter::once(Err(error))),
        };
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(range.start.to_vec());
        if let Some(end) = &range.end {
            options.set_iterate_upper_bound(end.to_vec());
        }
        let mut rows = self.snapshot.raw_iterator_cf_opt(handle, options);
        match direction {
            Direction::Forward => rows.seek_to_first(),
            Direction::Reverse => rows.seek_to_last(),
        }
        Box::new(RocksRows { engine: self.engine, rows, direction, ended: false })
    }
}

struct RocksRows<'a> {
    engine: &'a RocksEngine,
    rows: DBRawIteratorWithThreadMode<'a, DB>,
    direction: Direction,
    ended: bool,
}

impl Iterator for RocksRows<'_> {
    type Item = Result<KeyValue>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ended {
            return None;
        }
        if let Some((key, value)) = self.rows.item() {
            let row = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            match self.direction {
                Direction::Forward => self.rows.next(),
                Direction::Reverse => self.rows.prev(),
            }
            return Some(Ok(row));
        }
        // The iterator is at the end, or an error has occurred.
        self.ended = true;
        self.rows.status().err().map(|error| Err(self.engine.read_error(&error)))
    }
}

/// Rejects a database with unknown column families. A newer version of kvorum must have created them, and
/// this version would ignore their data.
fn refuse_unknown_families(options: &Options, path: &Path) -> Result<()> {
    if !path.join("CURRENT").exists() {
        return Ok(());
    }
    let names = DB::list_cf(options, path).map_err(|error| open_error(path, &error))?;
    let known = |name: &String| {
        name == DEFAULT_FAMILY || Family::ALL.iter().any(|family| family.name() == name.as_str())
    };
    let unknown: Vec<String> = names.into_iter().filter(|name| !known(name)).collect();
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
    if error.kind() == rocksdb::ErrorKind::IOError && text.contains("lock") {
        return Error::unavailable(format!(
            "the database in {} is in use by another process: stop the other kvorum process with this data \
             directory, or choose another directory ({text})",
            path.display()
        ));
    }
    let mut failed = engine_error("open", error);
    failed.message = format!("{} (in {})", failed.message, path.display());
    failed
}

fn engine_error(doing: &str, error: &rocksdb::Error) -> Error {
    let kind = match error.kind() {
        rocksdb::ErrorKind::Corruption => ErrorKind::Corrupt,
        _ => ErrorKind::Unavailable,
    };
    Error::new(kind, format!("RocksDB can't {doing} the database: {error}"))
}

fn io_error(doing: &str, path: &Path, error: &std::io::Error) -> Error {
    Error::unavailable(format!("can't {doing} {}: {error}", path.display()))
}
