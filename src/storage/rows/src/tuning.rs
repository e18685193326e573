//! The tuning constants of this crate.

// --- Writes ---
/// An allocation for a key or value has up to this much room for further ones.
pub(crate) const MAX_SPARE_BYTES: usize = 8 * 1024;
/// The maximum number of rows in each of the two generations. It just fits into a hash table of 10 KiB.
pub(crate) const GENERATION_ROWS: usize = 1792;
/// Further operations are not observed. If this many are pending, some of them will be overdue anyway.
pub(crate) const PENDING_OPERATION_SLOTS: usize = 128;

// --- Expiry and garbage collection ---
/// One command deletes the keys of a page, so these limits also bound the time for which it delays other commands.
pub(crate) const MAX_EXPIRY_PAGE_KEYS: usize = 1024;
pub(crate) const MAX_EXPIRY_PAGE_BYTES: usize = 128 * 1024;
/// The number of rows of `garbage` that one call of `delete_values` reads.
pub(crate) const GARBAGE_PAGE_ROWS: usize = 1024;

// --- Spans of deleted keys ---
/// Stepping over fewer tombstones is about as fast as a seek.
pub(crate) const MIN_RUN_ROWS: usize = 32;
/// Longer runs are learned in parts, so that a concurrent write cancels only one part.
pub(crate) const MAX_RUN_ROWS: usize = 1024;
/// A batch that deletes fewer keys in a row leaves it to scans to find them.
pub(crate) const MIN_WRITTEN_RUN_ROWS: usize = 256;
/// The number of short runs that one scan learns. A long scan would otherwise displace all useful spans.
pub(crate) const MAX_SHORT_RUNS: usize = 8;
/// The memory for the spans of one replica. The least recently used ones are forgotten first.
pub(crate) const MAX_SPAN_SET_BYTES: usize = 64 * 1024;
/// The maximum number of adjacent spans. If they were always merged, a scan that is slightly older than the newest
/// tombstone could skip nothing.
pub(crate) const MAX_ADJACENT_SPANS: usize = 24;
/// A span is forgotten after this many writes without a scan, so that filling a deleted range again is cheap.
pub(crate) const MAX_CUTS: u32 = 256;

// --- Finding old versions ---
/// A step of a walk costs about as much as sweeping this many rows.
pub(crate) const ROWS_PER_STEP: u64 = 128;
/// A turn of the sweep is worth this many steps, so that opening it is a small part of its cost.
pub(crate) const STEPS_PER_TURN: u64 = 4;
/// The versions that the sweep keeps. This is more than a page of rows or changes needs.
pub(crate) const MAX_FOUND_BYTES: usize = 3 << 20;
