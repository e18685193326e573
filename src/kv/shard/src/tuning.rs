//! The tuning constants of this crate.

// --- Commands and batches ---
/// Commands with more keys don't begin with the small budget.
pub(crate) const MAX_SMALL_KEYS: usize = 32;
/// The smallest budget of a command for which the small budget is not enough.
pub(crate) const MIN_LARGER_BUDGET_BYTES: usize = 1024 * 1024;
/// Once the small commands of a batch have read or written this much, the remaining ones are deferred. The same
/// applies to the other commands, so that neither kind can use up the share of the other.
pub(crate) const BATCH_SHARE_BYTES: usize = 4 * 1024 * 1024;
/// Reading a row counts towards `BATCH_SHARE_BYTES` with this amount.
pub(crate) const ROW_COST_BYTES: usize = 256;
/// A batch allocates memory for at most this many keys in advance.
pub(crate) const MAX_EXPECTED_KEYS: usize = 1024;
/// A command writes about this much for the deletions of a committed transaction. It then delays other commands only
/// briefly, and fits on a full disk.
pub(crate) const DELETION_STEP_BYTES: usize = 768 * 1024;
/// If the locks and records of an entry are larger, they are mostly values, and are not packed.
pub(crate) const MAX_PACKED_TXN_ROWS_BYTES: usize = 1024 * 1024;

// --- Scans and counts ---
/// The maximum number of keys that are examined for one page. A page may therefore end early, possibly
/// without rows, if it contains many deleted keys or keys that were written after its timestamp.
pub(crate) const MAX_EXAMINED_ROWS: usize = 50_000;
/// The maximum number of keys, and of locks, that `scan_short_page` examines.
pub const MAX_SHORT_PAGE_ROWS: usize = 256;
pub(crate) const MAX_SHORT_PAGE_BYTES: usize = 128 * 1024;
/// The maximum number of blocking transactions that are reported for one page.
pub(crate) const MAX_PAGE_LOCKS: usize = 256;
/// The number of keys in a new span.
pub const SPAN_KEYS: usize = 1024;
/// The maximum number of keys that are scanned for one page, not including tombstones. If a page takes too long, the
/// client abandons it and starts again at another replica.
pub(crate) const MAX_COUNTED_KEYS: usize = 16 * SPAN_KEYS;
/// The maximum number of changes with which spans are corrected.
pub(crate) const MAX_SPAN_CHANGES: u64 = 200_000;
/// The limit for the spans of a replica.
pub(crate) const MAX_SPANS_BYTES: usize = 4 * 1024 * 1024;

// --- Estimates of sizes ---
/// The size of all changes after a timestamp is estimated from this number of rows in each changelog. A single
/// row is not sufficient: if it was written long after its commit timestamp, the estimate is too low.
pub(crate) const CHANGELOG_SAMPLE_ROWS: usize = 64;
/// The size of the parts in which background tasks read or rewrite a shard.
pub const PART_BYTES: u64 = 256 << 20;
/// A search ends when its error is at most the offset divided by this number.
pub(crate) const SEARCH_ERROR_DIVISOR: u64 = 256;
/// The space on disk is looked up after each of these numbers of rows.
pub(crate) const SAMPLE_STEP_ROWS: u64 = 2048;
/// The engine measures files in pages, so a smaller sample would have a large error.
pub(crate) const SAMPLE_DISK_BYTES: u64 = 256 * 1024;
pub(crate) const MAX_SAMPLE_ROWS: u64 = 32 * SAMPLE_STEP_ROWS;

// --- Split keys ---
/// A range up to this size on disk is measured by reading it, because estimates lack the most recent writes.
pub(crate) const MAX_MEASURED_BYTES: u64 = 16 << 20;
/// To keep a group together, the smaller part may differ from its intended size by this percentage.
pub(crate) const MAX_DEVIATION_PERCENT: u64 = 60;
/// A split for load must leave each shard at most this percentage of the work.
pub(crate) const MAX_WORK_PERCENT: usize = 80;
/// A split for load may divide at most this percentage of the requests. Each of them then costs about four times as much,
/// and most of this work falls on all replicas, not only on the two leaders.
pub const MAX_CROSSING_PERCENT: u64 = 5;
