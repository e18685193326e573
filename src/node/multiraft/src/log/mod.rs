//! The Raft log of each group, on top of the segment files that all groups share.

pub(super) mod cache;
mod catch_up;
mod congestion;
pub(super) mod discarded;
mod placeholders;
pub(super) mod purge;
pub(super) mod purge_steps;
pub(super) mod reader;
pub(super) mod store;
pub(super) mod writer;

/// Log entries are large if those that are read or sent together have at least this size. All shards of a node share
/// the limits for large entries, so that its memory doesn't grow with their number. Smaller entries never wait for
/// these limits.
pub(crate) const LARGE_ENTRIES_BYTES: u64 = 1024 * 1024;
