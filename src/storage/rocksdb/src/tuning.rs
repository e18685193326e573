//! The tuning constants of this crate.

use std::time::Duration;

use crate::options::MIB;

// --- Options of RocksDB ---
/// Each flush and compaction appends to the manifest. At this size, RocksDB replaces it with a list of the current files.
/// Its default is 1 GiB, all of which a node must read when it starts.
pub(crate) const MAX_MANIFEST_BYTES: usize = 8 * MIB;
/// The size of a memtable's Bloom filter, as a fraction of the memtable's size. If rows have 100 bytes or
/// more, the filter has at least 10 bits for each row.
pub(crate) const MEMTABLE_FILTER_SHARE: f64 = 0.015;

// --- The block cache ---
/// The cache has parts with their own locks and limits. By default, a part can be as small as 512 KiB, and two whole filters
/// then keep displacing each other.
pub(crate) const MIN_CACHE_PART_BYTES: usize = 16 * 1024 * 1024;
pub(crate) const MAX_CACHE_PARTS: usize = 64;
/// A full cache admits the blocks of one in this many searches for several keys.
pub(crate) const SEARCHES_PER_ADMISSION: usize = 8;
/// With this many keys for each byte of the cache, the filters alone fill it. A filter has ten bits for each key.
pub(crate) const MAX_KEYS_PER_BYTE: f64 = 0.8;

// --- Reads ---
/// Once an index is built, a scan holds its lock for at most this many keys at a time. A scan that ends early wastes the
/// rest of its step.
pub(crate) const MAX_SCAN_STEP: usize = 32;
/// A step also ends when it has copied this much.
pub(crate) const MAX_SCAN_STEP_BYTES: usize = 16 * 1024;
/// After this many lines of a row, the CPU loads the further ones by itself.
pub(crate) const PRELOADED_LINES: usize = 3;
/// A scan with `ReadTier::Memory` reports a miss after this many deleted rows in a row, so that it can't block its thread.
pub(crate) const MAX_SKIPPED_ROWS: u64 = 1024;
/// A bulk scan reads this much of a file at a time.
pub(crate) const BULK_READ_BYTES: usize = 64 * 1024;
pub(crate) const MAX_EMPTY_RANGES: usize = 4096;
/// An iterator is replaced after it has returned this much. That costs one seek.
pub(crate) const ITERATOR_BYTES: usize = 2 << 20;
/// A view keeps at most this many prefetched rows. Their values are small, because large ones have their own family.
pub(crate) const MAX_PREFETCHED_ROWS: usize = 256;

// --- Reading ahead ---
/// The number of ascending gets before the first window.
pub(crate) const MIN_ASCENDING_GETS: usize = 16;
/// This number grows by this factor after each window that was not worth its scan.
pub(crate) const READ_AHEAD_BACKOFF_FACTOR: usize = 8;
/// A window is worth its scan if it answers this many gets.
pub(crate) const MIN_WINDOW_ANSWERS: usize = 16;
pub(crate) const MAX_WINDOW_ROWS: usize = 256;
pub(crate) const MAX_WINDOW_BYTES: usize = 128 * 1024;

// --- Writes ---
/// For fewer rows, finding the end of their stream costs more than packing saves.
pub(crate) const MIN_PACKED_ROWS: usize = 16;
/// A sync freezes the active buffer if it may contain more deletions than this, for example of locks. Scans step over each
/// deletion in the active buffer, but skip a frozen buffer once it has been written back.
pub(crate) const MAX_KEPT_DELETIONS: usize = 256;
/// Writes are not slowed down while no table has more files than this in level 0.
pub(crate) const UNTHROTTLED_FILES: u32 = 16;
/// The pause for one file above [`UNTHROTTLED_FILES`]. It grows with the square of their number.
pub(crate) const THROTTLE_PAUSE_PER_MIB: Duration = Duration::from_micros(1500);
/// Shorter pauses are skipped, so that small writes don't wait for large ones.
pub(crate) const MIN_THROTTLE_PAUSE: Duration = Duration::from_millis(2);
/// Much shorter than the flush for which a stopped write usually waits.
pub(crate) const STOPPED_WRITES_POLL_INTERVAL: Duration = Duration::from_millis(1);

// --- Ingesting files ---
pub(crate) const STAGING_BUFFER_BYTES: usize = 256 * 1024;
/// No file is ingested while its table has this many files in level 0. Compactions begin with fewer files, and writes
/// are throttled only with more.
pub(crate) const MAX_LEVEL_ZERO_FILES: u64 = 12;
pub(crate) const COMPACTION_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Limits the wait for compactions, because they stop after an error.
pub(crate) const MAX_COMPACTION_POLLS: u32 = 6000;

// --- Manual compaction ---
/// A disk is tight with less free space than this number of files: that of three compactions.
pub(crate) const TIGHT_FILES: u64 = 36;
/// A part also rewrites the files that overlap it, and may do so once in each level. So it takes only this fraction of the
/// free space.
pub(crate) const FREE_SPACE_SHARE: u64 = 8;
pub(crate) const MIN_COMPACTION_PART_BYTES: u64 = 3 << 20;
/// How long a compaction on a nearly full disk waits for long reads to release the replaced files.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// After a compaction has failed, it waits this long for its space to become free again.
pub(crate) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(5);
