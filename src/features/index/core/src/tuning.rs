//! The tuning constants of this crate.

// --- Batches of the projection ---
/// The size limits are halved after a batch has taken too long, but at most this many times.
pub(crate) const MAX_HALVINGS: u32 = 6;
/// A batch is *coalescing* if it saves writes, because at least one in this number of its rows has changed repeatedly.
pub(crate) const MAX_ROWS_PER_REPEAT: usize = 100;
/// Ends a batch even if its changes add nothing to write, so that the watermark advances while an index catches up.
pub(crate) const MAX_BATCH_CHANGES: usize = 50_000;
/// A batch with fewer user rows is so cheap that delaying it isn't worthwhile.
pub(crate) const MIN_COALESCING_ROWS: usize = 200;

// --- Queries ---
/// The maximum number of conditions and values that the search for one query looks at.
pub(crate) const MAX_COVERAGE_STEPS: usize = 200_000;
/// The maximum size of the gaps that one page of a query examines.
pub(crate) const MAX_EXAMINED_GAP_BYTES: usize = 64 * 1024 * 1024;
/// The number of gaps in the first read.
pub(crate) const INITIAL_GAP_ROWS: usize = 16;
/// The maximum number of entries with a shared value in one `ScannedRows`. This limits these values to 1 MiB.
pub(crate) const MAX_SHARED_ENTRIES: usize = 16;

// --- Full-text search ---
/// The uncompressed size up to which segments are merged. It lets a merge fit into the transaction of a batch.
pub(crate) const MAX_MERGED_BYTES: u64 = 8 * 1024 * 1024;
/// Adjacent segments are merged when they are together this many times as large as the oldest of them.
pub(crate) const MERGE_FACTOR: u64 = 3;
/// The number of hits that a page ranks for the following pages. They take 6 MiB. Tests need several rankings.
pub(crate) const MAX_RANKED_AHEAD: usize = if cfg!(test) { 5_000 } else { 256 * 1024 };
/// The uncompressed size of the segments that are searched at a time. Tests need several windows.
pub(crate) const SEARCH_WINDOW_BYTES: u64 = if cfg!(test) {
    8 * 1024
} else {
    64 * 1024 * 1024
};
pub(crate) const HITS_PER_READ: usize = 100;
