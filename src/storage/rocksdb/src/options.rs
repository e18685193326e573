//! RocksDB options for each family, with bounded memory.
//!
//! A *table* is a column family of RocksDB. Each family has a table in which its rows are stored one by one. The *shard
//! history* consists of the families with old versions, requests and changes, whose keys begin with a shard's id and a
//! timestamp. Three of its families have a second, *packed* table, in which one value holds many rows. `blocks.rs` calls
//! these values blocks, and so do `blocks_name` and `has_blocks`. Everywhere else in this file, a *block* is RocksDB's
//! unit for reading and caching a file.
//!
//! A written row first enters one of the engine's own *buffers* (see `write_back.rs`). A full buffer is written back to
//! RocksDB's *memtables*, which are later flushed to files. RocksDB's options call a memtable a "write buffer", too.
//! [`RocksOptions::write_buffer_bytes`] is the *write budget*, which all of these share:
//!
//! ```text
//! memory for                              share of the budget   set by
//! the buffer that receives writes         1/6                   buffer_bytes()
//! the previous, full buffer               1/6                   buffer_bytes()
//! its copy, while it is written back      1/6
//! the memtables of all tables together    1/2                   memtables_bytes()
//! ```

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType,
    LogLevel, Options,
};

use super::compaction::GcFilterFactory;
use super::throttle::SLOWDOWN_FILES;
use crate::tuning::{MAX_MANIFEST_BYTES, MEMTABLE_FILTER_SHARE};
use kvorum_rows::engine::{Family, GcState};
use kvorum_rows::shard_history;

pub(crate) const MIB: usize = 1024 * 1024;

/// The format of table files. RocksDB 6.6 and later can read it, so a data directory works with both the
/// bundled RocksDB and an older RocksDB from the system.
const TABLE_FORMAT: i32 = 5;

/// How a table stores the rows of its family.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TableKind {
    /// Each row of the family is one row of RocksDB.
    Plain,
    /// Many rows of the family are packed into one row of RocksDB.
    Packed,
}

/// Returns the default options for a family, with those that the bindings can set only from text.
fn base_options(family: Family) -> Options {
    // RocksDB can move a file to the next level without rewriting it, but only if it overlaps no file there. An import
    // or a restore writes ascending keys, so its files would qualify. However, most flushes also contain a system row,
    // such as the ceiling of the timestamps, which sorts before all user keys. The file then spans all keys that were
    // imported earlier. This option makes compactions begin a new file wherever the first byte of the key, its
    // keyspace, changes.
    const FILES_BY_KEYSPACE: &str =
        "sst_partitioner_factory={id=SstPartitionerFixedPrefixFactory;length=1}";
    // When a snapshot is released, RocksDB rewrites the files that overlap no older ones, only to reset their sequence
    // numbers (see docs/decisions/storage/rocksdb.md). Rows that arrive in key order would all be written once
    // more: those of the shard history, of imports, and of restores. This option delays such rewrites by thirty days.
    const DELAYED_REWRITES: &str = "bottommost_file_compaction_delay=2592000";
    // Older versions add any number of files to a compaction if they overlap the same file in the next level.
    const LIMITED_INPUTS: &str = "ignore_max_compaction_bytes_for_input=false";

    let mut options = with_optional_setting(Options::default(), LIMITED_INPUTS);
    if family == Family::Current {
        options = with_optional_setting(options, FILES_BY_KEYSPACE);
    }
    if family == Family::Current || blocks_name(family).is_some() {
        options = with_optional_setting(options, DELAYED_REWRITES);
    }
    options
}

/// Adds a setting, unless this RocksDB lacks it. For example, RocksDB 7.8 doesn't have the delay.
fn with_optional_setting(mut options: Options, setting: &str) -> Options {
    options.get_options_from_string(setting).unwrap_or(options)
}

/// Returns the name of a family's packed table, or `None` if it has only a plain one.
pub(super) fn blocks_name(family: Family) -> Option<&'static str> {
    match family {
        Family::History => Some("history_blocks"),
        Family::Request => Some("request_blocks"),
        Family::Changelog => Some("changelog_blocks"),
        _ => None,
    }
}

/// Returns the names of the tables that store a family.
pub(super) fn table_names(family: Family) -> impl Iterator<Item = &'static str> {
    [family.name()].into_iter().chain(blocks_name(family))
}

pub(super) fn all_table_names() -> impl Iterator<Item = &'static str> {
    Family::ALL.into_iter().flat_map(table_names)
}

/// The configurable options of the database.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RocksOptions {
    /// The size of the block cache for all families together.
    pub block_cache_bytes: usize,
    /// The memory for rows that are not in files yet, for all families together. The engine's own buffers use one half,
    /// and RocksDB's memtables use the other half.
    pub write_buffer_bytes: usize,
    /// The number of background threads for flushes and compactions.
    pub background_jobs: u16,
    /// The maximum number of open files.
    pub max_open_files: u32,
    /// The size of the files that compactions create; those of shard histories can be smaller. A compaction
    /// needs free space for about twelve of them.
    pub file_bytes: u64,
}

impl Default for RocksOptions {
    fn default() -> Self {
        Self {
            block_cache_bytes: 96 * MIB,
            write_buffer_bytes: 64 * MIB,
            background_jobs: 3,
            max_open_files: 1024,
            file_bytes: 64 * MIB as u64,
        }
    }
}

impl RocksOptions {
    pub(super) fn database(&self) -> Options {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        // Without a write-ahead log, only this keeps the families consistent with each other after a crash.
        options.set_atomic_flush(true);
        options.set_paranoid_checks(true);
        options.set_db_write_buffer_size(self.memtables_bytes());
        options.set_max_background_jobs(i32::from(self.background_jobs));
        options.set_max_open_files(i32::try_from(self.max_open_files).unwrap_or(i32::MAX));
        options.set_bytes_per_sync(MIB as u64);
        options.set_manifest_preallocation_size(MIB / 16);
        options.set_keep_log_file_num(4);
        options.set_max_log_file_size(MIB);
        // The default level describes every flush of every family, which soon displaces the warnings.
        options.set_log_level(LogLevel::Warn);
        options.set_max_manifest_file_size(MAX_MANIFEST_BYTES);
        if cfg!(system_rocksdb) {
            // With assertions, as in Debian's build, RocksDB aborts the process if it can't write its own log
            // messages because the disk is full. So disable these messages.
            options.set_log_level(LogLevel::Fatal);
        }
        options
    }

    /// The size at which one of the engine's own buffers is full. Two buffers and the copy that is written back use one
    /// half of the write budget.
    pub(super) fn buffer_bytes(&self) -> usize {
        self.write_buffer_bytes / 6
    }

    /// The limit for all of RocksDB's memtables together, which is the other half of the write budget.
    fn memtables_bytes(&self) -> usize {
        self.write_buffer_bytes / 2
    }

    /// Returns the options of all column families, which share `cache`. `gc` provides the compaction filters.
    pub(super) fn tables(&self, cache: &Cache, gc: &GcState) -> Vec<ColumnFamilyDescriptor> {
        let mut tables = Vec::new();
        for family in Family::ALL {
            for name in table_names(family) {
                let kind = if name == family.name() {
                    TableKind::Plain
                } else {
                    TableKind::Packed
                };
                let mut options = self.table(family, kind, cache);
                if family == Family::Current {
                    options = self.cache_flushed_rows(options);
                }
                if Family::SHARD_DATA.contains(&family) {
                    let filters = GcFilterFactory {
                        family,
                        has_blocks: kind == TableKind::Packed,
                        gc: gc.clone(),
                    };
                    options.set_compaction_filter_factory(filters);
                }
                tables.push(ColumnFamilyDescriptor::new(name, options));
            }
        }
        tables
    }

    /// Keeps flushed rows in the block cache, unless one flush would displace a large part of it. Otherwise, the keys
    /// that were written last would be cold after each flush.
    fn cache_flushed_rows(&self, mut options: Options) -> Options {
        const ON_FLUSH: &str = "block_based_table_factory={prepopulate_block_cache=kFlushOnly}";
        if self.block_cache_bytes < 2 * self.write_buffer_bytes {
            return options;
        }
        options
            .get_options_from_string(ON_FLUSH)
            .unwrap_or_else(|error| {
                tracing::warn!(%error, "this RocksDB can't keep flushed rows in its cache");
                options
            })
    }

    /// Sets the sizes of files and levels; see docs/decisions/storage/rocksdb.md.
    ///
    /// A flush contains keys from all over a table: random keys, or the ends of several shard histories. So
    /// each compaction of level 0 rewrites the whole next level, which must not be much larger than the flushed
    /// files.
    fn size_levels(&self, options: &mut Options, family: Family, kind: TableKind) {
        // The write budget determines how much one flush writes.
        let write_budget_bytes = self.write_buffer_bytes as u64;
        // In lower levels, new rows of a shard history overlap only the file with its end. Small files keep this cheap.
        let history_file_bytes = self.file_bytes.min(write_budget_bytes / 4);
        let is_history = shard_history::FAMILIES.contains(&family);
        let file_bytes = if is_history {
            history_file_bytes
        } else {
            self.file_bytes
        };
        let first_level_bytes = if !is_history {
            file_bytes.max(write_budget_bytes)
        } else if kind == TableKind::Packed {
            4 * file_bytes
        } else {
            // The rows of shard histories that are not packed are usually small, and only a small part of each flush.
            file_bytes
        };

        options.set_level_compaction_dynamic_level_bytes(true);
        options.set_target_file_size_base(file_bytes);
        options.set_max_bytes_for_level_base(first_level_bytes);
        options.set_max_bytes_for_level_multiplier(6.0);
        options.set_level_zero_file_num_compaction_trigger(self.level_zero_files());
        // A node keeps the space for twelve files. RocksDB adds files to a compaction up to twice this limit.
        options.set_max_compaction_bytes(6 * self.file_bytes);
    }

    /// The number of flushes after which level 0 is compacted. Together with the first level, they must not exceed the
    /// space for a compaction, which matters on a small disk.
    fn level_zero_files(&self) -> i32 {
        let room_bytes = (12 * self.file_bytes).saturating_sub(self.write_buffer_bytes as u64);
        let flushes = room_bytes / (self.memtables_bytes() as u64).max(1);
        flushes.clamp(4, 8) as i32
    }

    /// Returns the options of one table of a family.
    fn table(&self, family: Family, kind: TableKind, cache: &Cache) -> Options {
        let mut format = table_format(family);
        format.set_block_cache(cache);
        // Keep indexes and filters in the block cache, so that their memory is bounded regardless of the
        // amount of data.
        format.set_cache_index_and_filter_blocks(true);
        format.set_pin_l0_filter_and_index_blocks_in_cache(true);

        let mut options = base_options(family);
        if matches!(family, Family::Current | Family::Lock | Family::Txn) {
            // Most searches for locks and outcomes find nothing. Before a write, the search for the key's
            // previous version often finds nothing either. With this filter, such searches usually skip
            // the memtable.
            options.set_memtable_whole_key_filtering(true);
            options.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_SHARE);
        }
        options.set_block_based_table_factory(&format);
        self.size_levels(&mut options, family, kind);
        set_compression(&mut options, family, kind);

        // All tables are flushed as soon as one memtable is full. So let a single memtable grow to the limit for all of
        // them: this gives larger files, which need fewer compactions.
        options.set_write_buffer_size(self.memtables_bytes());
        options.set_max_write_buffer_number(3);
        // With RocksDB's limits of 20 and 36 files, one long compaction would stop all writes and syncs.
        options.set_level_zero_slowdown_writes_trigger(SLOWDOWN_FILES.into());
        options.set_level_zero_stop_writes_trigger(64);

        match family {
            Family::Group => {
                // This family has only a few keys, which are overwritten with every applied batch. So it
                // needs only a small memtable.
                options.set_write_buffer_size(8 * MIB);
                options.set_level_zero_file_num_compaction_trigger(4);
            }
            Family::Lock => {
                // Locks are usually deleted after a few milliseconds. With a small memtable that is flushed
                // early, scans have to skip fewer deleted rows.
                options.set_write_buffer_size(4 * MIB);
                options.set_level_zero_file_num_compaction_trigger(2);
            }
            _ => {}
        }
        options
    }
}

/// Chooses whether the files of a table are compressed.
fn set_compression(options: &mut Options, family: Family, kind: TableKind) {
    match (family, kind) {
        // The rows of groups and locks are soon overwritten or deleted. Those of requests consist mostly of random numbers.
        (Family::Group | Family::Lock, _) | (Family::Request, TableKind::Plain) => {
            options.set_compression_type(DBCompressionType::None);
        }
        // Most packed requests and changes expire without ever being read.
        (Family::Request | Family::Changelog, TableKind::Packed) => {
            options.set_compression_type(DBCompressionType::None);
            options.set_bottommost_compression_type(DBCompressionType::None);
        }
        // This includes the packed old versions. A value may have been compressed to a hundredth of its size in `current`.
        // If its old version were not compressed, deleting such values would fill the disk.
        _ => {
            options.set_compression_type(DBCompressionType::Lz4);
            options.set_bottommost_compression_type(DBCompressionType::Lz4);
        }
    }
}

/// Returns the layout of a family's files.
fn table_format(family: Family) -> BlockBasedOptions {
    let mut format = BlockBasedOptions::default();
    format.set_format_version(TABLE_FORMAT);
    format.set_block_size(16 * 1024);
    if matches!(
        family,
        Family::Current | Family::Lock | Family::Txn | Family::Value
    ) {
        // Without a filter, a get would read a block in each level.
        format.set_bloom_filter(10.0, false);
    }
    if family == Family::Current {
        // A get that misses the cache reads a small block, and only a part of the file's index and filter.
        // `BlockCache` disables the partitions while the cache is large enough.
        format.set_block_size(4 * 1024);
        if crate::block_cache::supports_partitions() {
            format.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
            format.set_partition_filters(true);
        }
        // By default, the index stores complete keys, and is then too large for a small cache.
        format.set_index_block_restart_interval(16);
    }
    format
}

pub(super) fn staged_files(family: Family) -> Options {
    let mut options = Options::default();
    options.set_block_based_table_factory(&table_format(family));
    options.set_compression_type(DBCompressionType::Lz4);
    options
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::time::Duration;

    use super::*;
    use crate::database::Database;
    use kvorum_rows::engine::{ReadTier, not_cached};
    use kvorum_types::KeyRange;
    use kvorum_types::codec::keyspace;

    const FLUSHES: u64 = 160;
    const ROW_BYTES: usize = 1024;

    fn wait_for_compactions(database: &Database, table_name: &str) {
        let table = database.table(table_name).expect("exists");
        let count = |property| {
            database
                .db
                .property_int_value_cf(table, property)
                .expect("reads")
        };
        let is_idle = |_| {
            std::thread::sleep(Duration::from_millis(1));
            count("rocksdb.compaction-pending") == Some(0)
                && count("rocksdb.num-running-compactions") == Some(0)
        };
        assert!((0..60_000).any(is_idle), "the compactions don't end");
    }

    /// Flushes rows into a table with a 32nd of the sizes of a small node. Returns the size of all files that were
    /// created, divided by the size of the rows. Files that exist only between two compactions are not counted.
    fn write_amplification(name: &str, rows_per_flush: u64, key_of: impl Fn(u64) -> u64) -> f64 {
        let dir = tempfile::tempdir().expect("a directory");
        let options = RocksOptions {
            write_buffer_bytes: MIB,
            file_bytes: 2 * MIB as u64,
            ..RocksOptions::default()
        };
        let database = Database::open(dir.path(), &options).expect("opens");
        let db = &database.db;
        let table = database.table(name).expect("exists");
        let mut files = HashMap::new();
        for flush in 0..FLUSHES {
            let mut batch = rocksdb::WriteBatch::default();
            for row in flush * rows_per_flush..(flush + 1) * rows_per_flush {
                batch.put_cf(table, key_of(row).to_be_bytes(), [0; ROW_BYTES]);
            }
            database
                .write(batch)
                .and_then(|()| database.flush())
                .expect("writes");
            wait_for_compactions(&database, name);
            files.extend(
                db.live_files()
                    .expect("lists")
                    .into_iter()
                    .map(|file| (file.name, file.size)),
            );
        }
        files.values().sum::<usize>() as f64 / (FLUSHES * rows_per_flush) as f64 / ROW_BYTES as f64
    }

    #[test]
    fn the_manifest_and_the_log_do_not_grow_with_the_number_of_flushes() {
        let dir = tempfile::tempdir().expect("a directory");
        let open = || Database::open(dir.path(), &RocksOptions::default()).expect("opens");
        let size_bytes = |prefix: &str| -> u64 {
            let files = std::fs::read_dir(dir.path()).expect("lists").flatten();
            let files = files.filter(|file| file.file_name().to_string_lossy().starts_with(prefix));
            files
                .map(|file| file.metadata().expect("exists").len())
                .sum()
        };
        // The manifest contains the first and the last key of each file, so these flushes append twice its limit.
        let database = open();
        let key = vec![1; MAX_MANIFEST_BYTES / 128];
        let log_bytes = size_bytes("LOG");
        for flush in 1..=128_u8 {
            let mut batch = rocksdb::WriteBatch::default();
            batch.put_cf(
                database.table(Family::Lock.name()).expect("exists"),
                &key,
                [flush],
            );
            database
                .write(batch)
                .and_then(|()| database.flush())
                .expect("writes");
        }
        drop(database);
        assert!(size_bytes("MANIFEST") < 3 * MAX_MANIFEST_BYTES as u64 / 2);
        assert!(size_bytes("LOG") < log_bytes + MIB as u64 / 8);
        let database = open();
        let table = database.table(Family::Lock.name()).expect("exists");
        assert_eq!(
            database.db.get_cf(table, &key).expect("reads"),
            Some(vec![128])
        );
    }

    #[test]
    fn compactions_put_the_current_rows_of_each_keyspace_into_their_own_files() {
        let dir = tempfile::tempdir().expect("a directory");
        let database = Database::open(dir.path(), &RocksOptions::default()).expect("opens");
        let table = database.table(Family::Current.name()).expect("exists");
        for flush in 1..=2 {
            let mut batch = rocksdb::WriteBatch::default();
            batch.put_cf(table, [keyspace::SYSTEM, flush], "value");
            batch.put_cf(table, [keyspace::USER, flush], "value");
            database.write(batch).expect("writes");
            database.flush().expect("flushes");
        }
        database
            .compact(Family::Current.name(), &KeyRange::all())
            .expect("compacts");

        let files = database.db.live_files().expect("lists");
        let mut last_keys: Vec<_> = files.into_iter().filter_map(|file| file.end_key).collect();
        last_keys.sort_unstable();
        assert_eq!(last_keys, [[keyspace::SYSTEM, 2], [keyspace::USER, 2]]);
    }

    #[test]
    fn releasing_a_snapshot_rewrites_no_file_with_current_rows() {
        let dir = tempfile::tempdir().expect("a directory");
        let database = Database::open(dir.path(), &RocksOptions::default()).expect("opens");
        let table = database.table(Family::Current.name()).expect("exists");
        let put = |key: &str| {
            let mut batch = rocksdb::WriteBatch::default();
            batch.put_cf(table, key, "value");
            database.write(batch).expect("writes");
        };
        let file_names = || -> Vec<String> {
            let files = database.db.live_files().expect("lists");
            files.into_iter().map(|file| file.name).collect()
        };

        // RocksDB considers a file only if the snapshot is newer than all of its rows.
        put("a");
        database.flush().expect("flushes");
        put("b");
        let before = file_names();
        drop(database.snapshot(ReadTier::Disk));
        wait_for_compactions(&database, Family::Current.name());

        // An older RocksDB has no option to prevent the rewrite.
        let delay =
            Options::default().get_options_from_string("bottommost_file_compaction_delay=1");
        assert_eq!(file_names() == before, delay.is_ok());
    }

    #[test]
    fn flushed_rows_stay_in_memory_only_if_the_cache_is_large() {
        let read_after_flush = |block_cache_bytes| {
            let dir = tempfile::tempdir().expect("a directory");
            let options = RocksOptions {
                block_cache_bytes,
                write_buffer_bytes: 8 * MIB,
                ..RocksOptions::default()
            };
            let database = Database::open(dir.path(), &options).expect("opens");
            let table = database.table(Family::Current.name()).expect("exists");
            let mut batch = rocksdb::WriteBatch::default();
            (0..1000_u32).for_each(|key| batch.put_cf(table, key.to_be_bytes(), [0; ROW_BYTES]));
            database.choose_layout(usize::MAX).expect("chooses");
            database
                .write(batch)
                .and_then(|()| database.flush())
                .expect("writes");
            let row = database
                .snapshot(ReadTier::Memory)
                .get(table, &500_u32.to_be_bytes());
            (
                row.map(|row| row.is_some()),
                database.block_cache.cache.get_usage() > 1000 * ROW_BYTES,
            )
        };
        assert_eq!(
            [16 * MIB, 15 * MIB].map(read_after_flush),
            [(Ok(true), true), (Err(not_cached()), false)]
        );
    }

    #[test]
    fn compactions_rarely_rewrite_the_rows_of_histories() {
        let four_shards = write_amplification("history_blocks", 160, |row| (row % 4) << 32 | row);
        let late_rows =
            write_amplification("request", 25, |row| row.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        assert!(
            four_shards < 5.0 && late_rows < 7.0,
            "{four_shards} and {late_rows}"
        );
    }
}
