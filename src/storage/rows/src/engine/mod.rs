//! Storage engine: an ordered key-value store with atomic batches, in memory for tests and based on RocksDB
//! for nodes.
//!
//! Each node has one engine. It provides families of ordered keys, immutable views, and batches that are
//! written atomically. Batches become durable in the order in which they were written. Syncing a batch
//! therefore also syncs all earlier batches, and a crash can only lose the most recent batches.

pub mod rows;

mod batch;
mod cursor;
mod gc;
mod memory;
mod merge;
mod overlay;
mod written_rows;

use std::sync::Arc;

use bytes::Bytes;

pub use batch::{BatchEntry, RowSegment, WriteBatch, encode_writes};
pub use cursor::{BorrowedRow, KeyValue, RowCursor, RowIter};
pub use gc::{GcFilter, GcPause, GcPolicy, GcState};
pub use memory::MemoryEngine;
pub use merge::{WriteCursor, merge_rows};
pub use overlay::{LayeredView, Overlay};
pub use written_rows::WrittenRows;

use crate::pending_operations::PendingOperations;
use kvorum_types::{Direction, Error, ErrorCause, KeyRange, Result, Timestamp};

kvorum_types::named_enum! {
    /// A family of keys. Each family is a separate key space, ordered by bytes (see docs/architecture/storage.md).
    /// Its name is stored on disk. Log entries identify a family by its position, so add new families at the end.
    #[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
    pub enum Family {
        /// The state of each Raft group: membership, applied position and shard state. Also records of the node
        /// itself.
        Group = "group",
        /// The latest version of each key.
        Current = "current",
        /// Older versions, ordered by shard, by the timestamp at which they were superseded, and then by key.
        History = "history",
        /// Locks of transactions in progress.
        Lock = "lock",
        /// Transaction records, and recorded outcomes of commands. A retried command returns the recorded
        /// outcome.
        Txn = "txn",
        /// The changes that each shard has written, in commit order.
        Changelog = "changelog",
        /// Leads from the id of a recent request to the superseded version that it wrote.
        Request = "request",
        /// Large values. Their versions contain only their size.
        Value = "value",
        /// Lists the large values whose versions were superseded, ordered like [`History`](Self::History).
        Garbage = "garbage",
        /// Lists the keys whose latest versions expire, ordered by time.
        Expiry = "expiry",
    }
}

impl Family {
    /// The families that store the data of shards. A Raft snapshot contains rows of these families.
    pub const SHARD_DATA: [Family; 9] = [
        Self::Current,
        Self::History,
        Self::Lock,
        Self::Txn,
        Self::Changelog,
        Self::Request,
        Self::Value,
        Self::Garbage,
        Self::Expiry,
    ];
}

/// An immutable view of the engine at one point in time.
pub trait View {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>>;

    /// Returns the rows of a range in the given direction. Reads lazily, so that reading only the first rows
    /// is cheap.
    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_>;

    /// Like a scan of [`Family::Current`], but may leave out tombstones that were written at or before the timestamp.
    fn scan_current(&self, range: &KeyRange, direction: Direction, _at: Timestamp) -> RowIter<'_> {
        self.scan(Family::Current, range, direction)
    }

    /// Announces gets of these keys in [`Family::Current`]. An engine may read some of them now, because that is cheaper
    /// than reading them one by one. No result changes: if a row can't be read, its get returns the error.
    fn prefetch(&self, _keys: Vec<&Bytes>) {}
}

/// Where a view looks for rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadTier {
    /// Reads never wait for the disk. They fail with [`not_cached`] instead.
    Memory,
    Disk,
    /// Like `Disk`, but scans of [`Family::Current`] don't add their rows to the cache, where they would displace others.
    Bulk,
}

/// Determines when a write returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Durability {
    /// The write returns before the batch is on disk. The batch can be lost in a crash, unless a later batch
    /// has been synced.
    Buffered,
    /// The write returns when this batch and all earlier batches are on disk.
    Synced,
}

/// Statistics of an engine, for metrics and `status`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EngineStats {
    /// The size of all files on disk. For the in-memory engine, the size of all keys and values.
    pub size_bytes: u64,
    /// The number of syncs since the engine was opened.
    pub syncs: u64,
}

/// The background work and the cache of an engine with files, for metrics. `None` is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EngineActivity {
    pub running_compactions: Option<u64>,
    /// The size of the files that compactions have yet to rewrite.
    pub pending_compaction_bytes: u64,
    /// The largest number of files that a family has in level 0.
    pub level_zero_files: u64,
    /// The total time for which writes have waited for flushes and compactions.
    pub write_stall_ms: u64,
    pub block_cache_bytes: u64,
}

/// Collects rows next to the store, such as a range of a received snapshot. Dropping it before
/// [`finish`](Self::finish) discards the rows.
pub trait Staging: Send {
    /// Adds a row. The keys of each family must be added in ascending order.
    fn put(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<()>;

    /// Syncs the rows together with a label that describes them. Returns their name, which remains valid after a restart.
    fn finish(self: Box<Self>, label: &[u8]) -> Result<StagedName>;
}

/// The name of a set of staged rows.
pub type StagedName = String;

/// See [`Engine::on_corruption`].
pub type CorruptionHandler = Box<dyn Fn(Error) -> Error + Send + Sync>;

/// An ordered key-value store with atomic batches.
pub trait Engine: Send + Sync + 'static {
    /// Returns a view of everything written so far.
    fn view(&self) -> Box<dyn View + '_> {
        self.view_of(ReadTier::Disk)
    }

    /// Like [`view`](Self::view), but can be limited to the rows in memory.
    fn view_of(&self, tier: ReadTier) -> Box<dyn View + '_>;

    /// Whether a small buffered write would return without waiting for the disk, unless it deletes ranges.
    fn has_capacity(&self) -> bool {
        true
    }

    /// Blocks while compactions lag behind, for a time that grows with `size_bytes`. Call this once for all rows that
    /// clients write. It returns at once if the engine [has capacity](Self::has_capacity).
    fn throttle(&self, _size_bytes: usize) {}

    fn write(&self, batch: WriteBatch, durability: Durability) -> Result<()>;

    /// Reads the latest value of a key, without a view.
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>>;

    /// Starts staging rows for [`ingest`](Engine::ingest).
    fn stage(&self) -> Result<Box<dyn Staging>>;

    /// Lists the finished sets of staged rows, with their labels. A set has its label only while it has all of its rows.
    fn staged(&self) -> Result<Vec<(StagedName, Option<Bytes>)>>;

    /// Returns a view of a set of staged rows that has its label. The view may need as much free space as the set.
    fn view_staged(&self, staged: &str) -> Result<Box<dyn View + '_>>;

    /// Moves staged rows into the store, where they are durable. Needs free space for the largest set. The empty sets
    /// remain until they are discarded. A crash can interrupt this: repeat the call to move the remaining rows.
    fn ingest(&self, staged: &[StagedName]) -> Result<()>;

    /// Discards staged rows. Does nothing if they don't exist.
    fn discard_staged(&self, staged: &str) -> Result<()>;

    /// Returns the state that determines which rows compaction may delete.
    fn gc(&self) -> &GcState;

    /// Sets the function that is called when a read finds a damaged file. The read fails with the error that the
    /// function returns. Only the first call has an effect.
    fn on_corruption(&self, _handler: CorruptionHandler) {}

    /// Makes the engine register its operations on files in `pending`. Only the first call has an effect.
    fn track_operations(&self, _pending: Arc<PendingOperations>) {}

    /// Immediately deletes every file that contains only rows of the given range. Rows in other files are
    /// kept. The deleted rows also disappear from open views, so call this only if no view needs them any
    /// more.
    fn delete_files_in_range(&self, family: Family, range: &KeyRange) -> Result<()>;

    /// Compacts all data. This deletes every row that the GC policy permits to be deleted. Slow; intended for
    /// tests and manual use.
    fn compact_all(&self) -> Result<()>;

    /// Rewrites the files of a range without the deleted rows, and without those that the GC policy permits to be
    /// deleted. An engine without files does nothing.
    fn compact(&self, _family: Family, _range: &KeyRange) -> Result<()> {
        Ok(())
    }

    /// Returns the approximate size of a range on disk, in bytes. Doesn't include the most recent writes.
    fn approximate_bytes(&self, family: Family, range: &KeyRange) -> u64;

    fn stats(&self) -> EngineStats;

    /// Returns `None` for an engine without files.
    fn activity(&self) -> Option<EngineActivity> {
        None
    }

    /// Writes all buffered data to disk. Call this before a clean shutdown.
    fn flush(&self) -> Result<()>;
}

/// An engine shared by all parts of a node.
pub type SharedEngine = Arc<dyn Engine>;

/// The error of a view with [`ReadTier::Memory`]. Repeat the read with a normal view, on a thread that may block.
pub fn not_cached() -> Error {
    Error::unavailable("the row is not in memory").with_cause(ErrorCause::NotCached)
}

/// Returns whether an error is [`not_cached`].
pub fn is_not_cached(error: &Error) -> bool {
    error.has_cause(ErrorCause::NotCached)
}

/// The error for staged rows that are not in ascending order.
pub fn out_of_order(family: Family, key: &[u8]) -> Error {
    Error::corrupt(format!(
        "staged rows of family {} must be sorted and unique, but key {} is not greater than the previous one",
        family.name(),
        hex::encode(key)
    ))
}
