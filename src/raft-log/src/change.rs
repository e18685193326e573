//! The changes to the index that result from writing or reading a record.

use crate::entry::{LogId, Vote};
use kvorum_types::ShardId;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct EntryLocation {
    pub segment: u64,
    pub offset: u64,
    pub length: u32,
    pub checksum: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IndexedEntry {
    pub log_id: LogId,
    /// The position in the group's log at which this entry ends (see `StoredEntry::end_position`).
    pub end_position: u64,
    pub(super) location: EntryLocation,
}

/// A change to the index. It corresponds to a [`LogChange`](super::record::LogChange) that has been written.
#[derive(Clone, PartialEq, Debug)]
pub(super) enum IndexChange {
    Vote(ShardId, Vote),
    Append(ShardId, IndexedEntry),
    Truncate(ShardId, u64),
    Purge(ShardId, LogId),
    Forget(ShardId),
    Commit(ShardId, LogId),
}
