//! RocksDB's cache for blocks of rows, and for *metadata*: the indexes and filters of files. Two rules make reads cheaper
//! if the rows don't fit into it.
//!
//! - Most blocks are then evicted before their second read. Inserting them costs CPU time, and displaces metadata. So a full
//!   cache admits only a sample. A block that is read often is soon part of it.
//! - A search is faster if the metadata of a file is *whole*. But once the metadata of all files exceeds the cache, each
//!   search would read hundreds of kilobytes. So before that happens, new files get *partitioned* metadata, which is
//!   read in small pieces. This applies only to the family `current`, which has the newest version of each key.

use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use rocksdb::{Cache, ColumnFamily, DB, LruCacheOptions};

use crate::tuning;

const WHOLE_METADATA: &str = "{partition_filters=false;index_type=kBinarySearch}";
const PARTITIONED_METADATA: &str = "{partition_filters=true;index_type=kTwoLevelIndexSearch}";

/// Returns whether files may have partitioned metadata. RocksDB 7 reads a partition of an index from the disk even for a
/// cache-only read (see docs/decisions/storage/rocksdb.md). A disk that hangs would then block the
/// threads that serve all requests.
pub(super) fn supports_partitions() -> bool {
    crate::writer_version::LINKED_MAJOR != "7"
}

pub(super) struct BlockCache {
    pub cache: Cache,
    capacity_bytes: usize,
    searches: AtomicUsize,
    layout: Mutex<MetadataLayout>,
}

#[derive(Default)]
struct MetadataLayout {
    /// False only if new files certainly get partitioned metadata.
    may_be_whole: bool,
    /// The metadata is measured again after this many more bytes of rows.
    bytes_until_check: usize,
}

impl BlockCache {
    pub fn new(capacity_bytes: usize) -> Self {
        let parts =
            (capacity_bytes / tuning::MIN_CACHE_PART_BYTES).clamp(1, tuning::MAX_CACHE_PARTS);
        let mut options = LruCacheOptions::default();
        options.set_capacity(capacity_bytes);
        options.set_num_shard_bits(parts.ilog2() as i32);
        Self {
            cache: Cache::new_lru_cache_opts(&options),
            capacity_bytes,
            searches: AtomicUsize::new(0),
            layout: Mutex::default(),
        }
    }

    /// Counts a search for several keys, and returns whether it should add its blocks to the cache. While the cache is
    /// at least seven eighths full, only one in `SEARCHES_PER_ADMISSION` searches does.
    pub fn admits_search(&self) -> bool {
        let search = self.searches.fetch_add(1, Ordering::Relaxed);
        if search.is_multiple_of(tuning::SEARCHES_PER_ADMISSION) {
            return true;
        }
        let full_bytes = self.capacity_bytes / 8 * 7;
        self.cache.get_usage() < full_bytes
    }

    /// Chooses the layout of the next files of `table`, after rows of this size were added. Pass `usize::MAX` if the size is
    /// unknown. Older versions of RocksDB can't change the layout, and keep the initial one.
    pub fn choose_layout(&self, db: &DB, table: &ColumnFamily, added_bytes: usize) {
        if !supports_partitions() {
            return;
        }

        // Measuring is expensive, so do it only after enough new rows.
        let mut layout = self.layout.lock();
        layout.bytes_until_check = layout.bytes_until_check.saturating_sub(added_bytes);
        if layout.bytes_until_check > 0 {
            return;
        }
        layout.bytes_until_check = self.capacity_bytes / 2;

        // The metadata should be whole if it is known to fit into the cache, and partitioned otherwise. There is
        // nothing to do if the last choice was the same.
        let fits = self.fits_metadata(db, table) == Some(true);
        if fits == layout.may_be_whole {
            return;
        }

        let format = if fits {
            WHOLE_METADATA
        } else {
            PARTITIONED_METADATA
        };
        let changed = db.set_options_cf(table, &[("block_based_table_factory", format)]);
        // After an error, the layout is unknown: RocksDB also fails if it has changed the layout, but can't store its
        // options. Whole metadata is the harmful case, so assume it. If it doesn't fit, the next check then tries
        // again.
        layout.may_be_whole = fits || changed.is_err();
        tracing::debug!(format, ?changed, "chose the layout of indexes and filters");
    }

    /// Returns whether the metadata of a table needs at most two thirds of the cache, or `None` if this is unknown.
    fn fits_metadata(&self, db: &DB, table: &ColumnFamily) -> Option<bool> {
        // The exact size needs the properties of all files, and there may be thousands. So first check whether the
        // number of keys already rules out that the metadata fits.
        let keys = db
            .property_int_value_cf(table, "rocksdb.estimate-num-keys")
            .ok()??;
        if keys as f64 > tuning::MAX_KEYS_PER_BYTE * self.capacity_bytes as f64 {
            return Some(false);
        }

        // The properties have the form "name=value; name=value".
        let properties = db
            .property_value_cf(table, "rocksdb.aggregated-table-properties")
            .ok()??;
        let size_bytes = |name| {
            let property = properties
                .split("; ")
                .find(|property| property.starts_with(name))?;
            property.rsplit('=').next()?.parse::<usize>().ok()
        };
        let metadata_bytes = size_bytes("index block size")? + size_bytes("filter block size")?;
        Some(metadata_bytes <= self.capacity_bytes / 3 * 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::Database;
    use crate::options::RocksOptions;
    use kvorum_rows::engine::Family;

    #[test]
    fn only_a_full_cache_admits_a_sample() {
        let admitted = |cache: BlockCache| -> usize {
            (0..80).map(|_| usize::from(cache.admits_search())).sum()
        };
        assert_eq!([1 << 20, 0].map(BlockCache::new).map(admitted), [80, 10]);
    }

    #[test]
    fn new_files_get_partitioned_metadata_before_it_exceeds_the_cache() {
        let dir = tempfile::tempdir().expect("a directory");
        let options = RocksOptions {
            block_cache_bytes: 64 * 1024,
            ..RocksOptions::default()
        };
        let database = Database::open(dir.path(), &options).expect("opens");
        let db = &database.db;
        let table = database.table(Family::Current.name()).expect("exists");
        let can_change = db
            .set_options_cf(
                table,
                &[("block_based_table_factory", PARTITIONED_METADATA)],
            )
            .is_ok();
        // The metadata of each file has about 26 KiB.
        let add_file = |number: u64| {
            let fits = database.block_cache.fits_metadata(db, table);
            database.block_cache.choose_layout(db, table, usize::MAX);
            let mut batch = rocksdb::WriteBatch::default();
            (20_000 * number..20_000 * (number + 1))
                .for_each(|key| batch.put_cf(table, key.to_be_bytes(), ""));
            database
                .write(batch)
                .and_then(|()| database.flush())
                .expect("writes");
            let properties = db.property_value_cf(table, "rocksdb.aggregated-table-properties");
            (
                fits,
                properties
                    .expect("reads")
                    .expect("exists")
                    .contains("index partitions"),
            )
        };
        let is_always_partitioned = supports_partitions() && !can_change;
        let expected = [
            (Some(true), is_always_partitioned),
            (Some(true), is_always_partitioned),
            (Some(false), supports_partitions()),
        ];
        assert_eq!([0, 1, 2].map(add_file), expected);
    }
}
