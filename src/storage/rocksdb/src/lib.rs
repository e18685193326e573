//! Storage engine on disk: write buffers in memory, in front of a RocksDB database.
//!
//! There is no write-ahead log, because the Raft log already contains the rows. Each buffer is written back as one batch,
//! and RocksDB flushes all families in one atomic step. So a crash loses only the most recent batches, and never a part
//! of one.
//!
//! A *family* is a separate key space of the engine, such as `current` for the newest versions. The rows of *shard
//! histories*, such as old versions and the changelog, are sorted by shard and time.
//!
//! A *table* is a column family of RocksDB. Each family has one for its *loose* rows, which are stored one by one. Most
//! families of shard histories have a second table for *blocks*, each of which packs many rows into one value.
//!
//! A full write buffer is *frozen*: it takes no more writes, and a background thread *writes it back* to RocksDB.
//!
//! Without a log, a sync is a flush: it creates a file for each family that has changed, and takes milliseconds or more.
//!
//! ```text
//! RocksEngine ─▶ write_back ─▶ buffer      recent batches, in memory
//!      │             └───────▶ blocks      packs the rows of shard histories
//!      │                         └───────▶ database   the calls to RocksDB
//!      └───────▶ staging       received rows, in files that RocksDB ingests
//! ```

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // Simulated nodes have no RocksDB.

mod block_cache;
mod blocks;
mod buffer;
mod compaction;
mod database;
mod empty_ranges;
mod manifest;
mod manual_compaction;
mod options;
mod read_ahead;
mod staged_contents;
mod staged_view;
mod staging;
mod table_cursor;
mod throttle;
mod tuning;
mod verified_scan;
mod write_back;
mod write_memory;
mod writer_version;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;

use bytes::Bytes;
use rocksdb::{BottommostLevelCompaction, ColumnFamily, CompactOptions};

pub use manifest::check_manifest;
pub use options::RocksOptions;
pub use write_memory::write_budget_within;

use database::{Database, engine_error, io_error};
use kvorum_rows::engine::{
    CorruptionHandler, Durability, Engine, EngineActivity, EngineStats, Family, GcState, ReadTier,
    StagedName, Staging, View, WriteBatch,
};
use kvorum_rows::pending_operations::PendingOperations;
use kvorum_types::{KeyRange, Result};
use write_back::BufferedDatabase;

/// The thread that writes frozen buffers back to RocksDB.
struct WriteBackThread {
    handle: JoinHandle<()>,
    /// Wakes the thread. When this is dropped, the thread flushes all rows and ends.
    wake: SyncSender<()>,
}

impl WriteBackThread {
    fn start(buffered: Arc<BufferedDatabase>) -> std::io::Result<Self> {
        let (wake, woken) = sync_channel(1);
        let write_until_closed = move || {
            for () in woken {
                buffered.write_frozen()?;
            }
            buffered.flush()
        };
        let run = move || {
            // The next write returns this error, too.
            if let Err(error) = write_until_closed() {
                tracing::error!(%error, "can't write recent rows to the store; they remain in the Raft log");
            }
        };
        let handle = std::thread::Builder::new()
            .name("write-back".into())
            .spawn(run)?;
        Ok(Self { handle, wake })
    }

    fn wake(&self) {
        // If the channel is full, the thread has already been woken.
        let _ = self.wake.try_send(());
    }

    fn stop(self) {
        drop(self.wake);
        if self.handle.join().is_err() {
            tracing::error!("the thread that writes recent rows to the store has panicked");
        }
    }
}

/// A RocksDB database in a directory. While it is open, it can't be opened a second time, not even by the
/// same process.
pub struct RocksEngine {
    buffered: Arc<BufferedDatabase>,
    /// `None` for a read-only database.
    writer: Option<WriteBackThread>,
    staging_dir: PathBuf,
    next_staging: AtomicU64,
    syncs: AtomicU64,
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
    /// has unknown column families or damaged data. `Invalid` if a newer major version of RocksDB has written it.
    pub fn open(path: &Path, options: &RocksOptions) -> Result<Self> {
        let mut engine = Self::new(Database::open(path, options)?, path, options);
        let staging_dir = &engine.staging_dir;
        kvorum_platform::private::create_dir_for_library(staging_dir)
            .map_err(|error| io_error("create", staging_dir, &error))?;
        let last_staging = staging::recover(staging_dir)?;
        engine.next_staging = AtomicU64::new(last_staging + 1);

        let writer = WriteBackThread::start(engine.buffered.clone())
            .map_err(|error| io_error("start the thread for", path, &error))?;
        engine.writer = Some(writer);
        Ok(engine)
    }

    /// Opens the database in `path` without changing or locking it. All writes fail.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the database is damaged; `Unavailable` if a file can't be read.
    pub fn open_read_only(path: &Path, options: &RocksOptions) -> Result<Self> {
        let database = Database::open_read_only(path, options)?;
        Ok(Self::new(database, path, options))
    }

    fn new(database: Database, path: &Path, options: &RocksOptions) -> Self {
        Self {
            buffered: Arc::new(BufferedDatabase::new(database, options.buffer_bytes())),
            writer: None,
            staging_dir: staging::directory(path),
            next_staging: AtomicU64::new(0),
            syncs: AtomicU64::new(0),
            open: Arc::new(()),
        }
    }

    /// Returns a weak reference that shows whether the database is still open. Once it can't be upgraded any
    /// more, the directory can be opened again.
    pub fn open_marker(&self) -> Weak<()> {
        Arc::downgrade(&self.open)
    }

    fn database(&self) -> &Database {
        &self.buffered.database
    }

    /// Moves all rows from the write buffers to RocksDB.
    fn empty_buffers(&self) -> Result<()> {
        // A batch that bypasses the buffers must not overtake their rows, so even an empty one writes them back first.
        self.buffered.write_through(WriteBatch::new())
    }

    /// Deletes the files of one table that contain only rows of `range`.
    fn delete_files(&self, table: &ColumnFamily, range: &KeyRange) -> Result<()> {
        let database = self.database();
        let Some(end) = &range.end else {
            return Ok(());
        };
        if range.is_empty() || !database.gc.is_allowed() {
            return Ok(());
        }
        // RocksDB includes the end key in the range. This makes no difference, because callers never pass
        // the key of a row as the end.
        let deleted = database
            .db
            .delete_file_in_range_cf(table, &range.start, end);
        deleted.map_err(|error| engine_error("drop files of", &error))
    }
}

impl Drop for RocksEngine {
    fn drop(&mut self) {
        if let Some(writer) = self.writer.take() {
            writer.stop();
        }
    }
}

impl Engine for RocksEngine {
    fn view_of(&self, tier: ReadTier) -> Box<dyn View + '_> {
        Box::new(self.buffered.view(tier))
    }

    fn has_capacity(&self) -> bool {
        self.buffered.has_capacity()
    }

    fn throttle(&self, size_bytes: usize) {
        self.buffered.throttle(size_bytes);
    }

    fn write(&self, batch: WriteBatch, durability: Durability) -> Result<()> {
        let has_frozen_a_buffer = self.buffered.write(batch)?;
        if has_frozen_a_buffer && let Some(writer) = &self.writer {
            writer.wake();
        }

        if durability == Durability::Synced {
            self.flush()?;
            self.syncs.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.buffered.view(ReadTier::Disk).get(family, key)
    }

    fn stage(&self) -> Result<Box<dyn Staging>> {
        let number = self.next_staging.fetch_add(1, Ordering::Relaxed);
        let staging = staging::RocksStaging::begin(&self.staging_dir, number)?;
        Ok(Box::new(staging))
    }

    fn staged(&self) -> Result<Vec<(StagedName, Option<Bytes>)>> {
        staging::list(&self.staging_dir)
    }

    fn view_staged(&self, staged: &str) -> Result<Box<dyn View + '_>> {
        let number = self.next_staging.fetch_add(1, Ordering::Relaxed);
        let scratch = staging::unfinished_path(&self.staging_dir, number);
        let view = staged_view::StagedView::open(&self.staging_dir.join(staged), scratch)?;
        Ok(Box::new(view))
    }

    fn ingest(&self, staged: &[StagedName]) -> Result<()> {
        // Rows in a buffer would hide the new ones.
        self.empty_buffers()?;
        self.flush()?;
        for name in staged {
            staging::ingest(self.database(), &self.staging_dir, name)?;
        }

        // The new rows may call for another layout of the indexes and filters of future files. Their size is unknown here.
        let unknown_bytes = usize::MAX;
        self.database().choose_layout(unknown_bytes)
    }

    fn discard_staged(&self, staged: &str) -> Result<()> {
        staging::remove(&self.staging_dir, staged)
    }

    fn gc(&self) -> &GcState {
        &self.database().gc
    }

    fn on_corruption(&self, handler: CorruptionHandler) {
        self.database().on_corruption.get_or_init(|| handler);
    }

    fn track_operations(&self, pending: Arc<PendingOperations>) {
        self.database().pending.get_or_init(|| pending);
    }

    fn delete_files_in_range(&self, family: Family, range: &KeyRange) -> Result<()> {
        let database = self.database();
        let (loose_table, block_table) = database.tables(family)?;
        if range.is_empty() {
            return Ok(());
        }

        // A block at the edge of `range` can also contain rows outside of it, and must then be kept.
        if let Some(block_table) = block_table {
            let within = blocks::within(&database.reader(), block_table, range);
            if let Some(within) = within.map_err(|error| database.report(error))? {
                self.delete_files(block_table, &within)?;
            }
        }
        self.delete_files(loose_table, range)
    }

    fn compact_all(&self) -> Result<()> {
        self.empty_buffers()?;
        self.flush()?;
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        for table in self.database().all_tables()? {
            self.database()
                .compact_part(table, &KeyRange::all(), &options)?;
        }
        Ok(())
    }

    fn compact(&self, family: Family, range: &KeyRange) -> Result<()> {
        self.empty_buffers()?;
        for table in options::table_names(family) {
            self.database().compact(table, range)?;
        }
        Ok(())
    }

    fn approximate_bytes(&self, family: Family, range: &KeyRange) -> u64 {
        // RocksDB requires an end. This key sorts after all stored keys.
        let end = range
            .end
            .clone()
            .unwrap_or_else(|| Bytes::from_static(&[u8::MAX; 64]));
        let db = &self.database().db;
        let range = [rocksdb::Range::new(&range.start, &end)];
        let tables = options::table_names(family).filter_map(|name| db.cf_handle(name));
        tables
            .flat_map(|table| db.get_approximate_sizes_cf(table, &range))
            .sum()
    }

    fn stats(&self) -> EngineStats {
        let size_bytes = self
            .database()
            .property_of_tables("rocksdb.total-sst-files-size")
            .sum();
        EngineStats {
            size_bytes,
            syncs: self.syncs.load(Ordering::Relaxed),
        }
    }

    fn activity(&self) -> Option<EngineActivity> {
        let database = self.database();
        let running = database
            .db
            .property_int_value("rocksdb.num-running-compactions");
        let pending_bytes =
            database.property_of_tables("rocksdb.estimate-pending-compaction-bytes");
        Some(EngineActivity {
            running_compactions: running.ok().flatten(),
            pending_compaction_bytes: pending_bytes.sum(),
            level_zero_files: database.level_zero_files(),
            write_stall_ms: self.buffered.stall_time().as_millis() as u64,
            block_cache_bytes: database.block_cache.cache.get_usage() as u64,
        })
    }

    fn flush(&self) -> Result<()> {
        self.buffered.flush()
    }
}
