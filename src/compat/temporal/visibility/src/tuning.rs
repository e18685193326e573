//! The tuning constants of this crate.

// --- Planning ---
/// Each lookup needs a read in each partition.
pub(crate) const MAX_LOOKUPS: usize = 32;
/// A query with more operands is only evaluated for listing rows, where the caller controls the CPU time.
pub(crate) const MAX_CHEAP_OPERANDS: usize = 64;
/// A count from the totals can't be interrupted. It reads one page of each marked bucket, and at most this number of further
/// pages.
pub(crate) const MAX_FURTHER_PAGES: usize = 8;
/// The postings of a range of values are not sorted by time, so all must be read at once. With more postings or runs in a
/// partition, the range is not used.
pub(crate) const MAX_RANGE_POSTINGS: usize = 64;
pub(crate) const MAX_RANGE_RUNS: usize = 256;
/// A status is preferred to the terms of attributes if fewer than one in this number of runs have it.
pub(crate) const VERY_RARE: i64 = 256;

// --- Scans ---
pub(crate) const MAX_READ_ROWS: usize = 256;
/// A posting can have thousands of runs.
pub(crate) const MAX_READ_POSTINGS: usize = 32;
/// The size of the first read of a count, which needs all rows. A list begins with one row.
pub(crate) const COUNT_ROWS: usize = 32;
/// The number of marks that one read returns at most.
pub(crate) const MAX_READ_MARKS: usize = 16;
/// After this number of reads for single sort keys of a partition, each read also takes some of the following rows.
pub(crate) const MANY_VISITS: usize = 32;
pub(crate) const READ_AHEAD_ROWS: usize = 16;

// --- Updates of the index ---
/// A transaction takes no further bucket once it has this number of writes, or has read this number of runs.
pub(crate) const ENOUGH_UPDATE_ROWS: usize = 1_000;
pub(crate) const UPDATE_READ_ROWS: usize = 64;
