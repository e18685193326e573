//! The tuning constants of this crate.

/// When a segment has reached this size, a new segment is started.
pub(crate) const SEGMENT_BYTES: u64 = 16 * 1024 * 1024;
pub(crate) const MAX_PADDING_BYTES: u64 = 256 * 1024;
/// In a log with at most this number of segments, routine cleaning copies no entries.
pub(crate) const MIN_CLEANED_SEGMENTS: u64 = 4;
/// The approximate number of bytes that cleaning copies at once. It is small, because a write waits for the copy.
pub(crate) const CLEANING_COPIED_BYTES: u64 = 1024 * 1024;
