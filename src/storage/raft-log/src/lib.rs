//! The Raft log on disk: one sequence of append-only files for all groups of a node.
//!
//! TiKV's [Raft Engine] has the same log-structured design. Unlike Raft Engine, this log doesn't compress
//! entries, and is not a general key-value store.
//!
//! ```text
//! 0000000000000007.log   votes and purge positions | changes of all groups in the order of writing
//! 0000000000000008.log   votes and purge positions | changes ...                    ◀── appended here
//! ```
//!
//! A write appends one record with the changes of any number of groups. An index in memory knows where each
//! entry is.
//!
//! Each file is a *segment*, and starts with the votes and purge positions of all groups. So the oldest segment can be
//! deleted when its entries have been purged.
//!
//! This file opens the log, and reads from it. `writing` appends to it, and `cleaning` deletes old segments.
//!
//! [Raft Engine]: https://github.com/tikv/raft-engine

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod cleaning;
pub mod entry;
mod files;
mod index;
mod record;
mod recovery;
#[cfg(test)]
mod tests;
mod tuning;
mod writing;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, RwLock};
use xxhash_rust::xxh3::xxh3_64;

pub use files::{DiskSegments, MemorySegments, SegmentDirectory, SegmentFile};
pub use index::{INDEX_BYTES_PER_ENTRY, IndexedEntry};
pub use record::{LogChange, RecordPosition};

use crate::tuning::SEGMENT_BYTES;
use entry::{LogId, StoredEntry, Vote};
use index::LogIndex;
use kvorum_platform::tunable;
use kvorum_rows::pending_operations::{DiskOperation, PendingOperations};
use kvorum_types::{Error, Result, ShardId};

/// The state of a group's log when it is opened.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct LogSummary {
    pub vote: Option<Vote>,
    /// The last purged entry.
    pub purged: Option<LogId>,
    pub first: Option<IndexedEntry>,
    pub last: Option<IndexedEntry>,
}

/// The log of all groups of a node.
pub struct SegmentLog {
    directory: Arc<dyn SegmentDirectory>,
    segment_bytes: u64,
    /// Unused segments are kept for recycling while the log is smaller than this.
    recycling_limit_bytes: u64,
    tail: Mutex<Tail>,
    /// The end of the log at the last sync. Unlike `tail`, this is never locked during a write.
    synced_end: Mutex<RecordPosition>,
    /// The first error of reading a damaged entry.
    corruption: OnceLock<Error>,
    index: RwLock<LogIndex>,
    files: RwLock<BTreeMap<u64, Arc<dyn SegmentFile>>>,
    size_bytes: AtomicU64,
    /// The operations of the whole node. The log registers its reads here.
    pub pending: Arc<PendingOperations>,
}

/// The last segment, to which records are appended.
struct Tail {
    number: u64,
    file: Arc<dyn SegmentFile>,
    /// The random number in the segment's header. The checksums of its record headers depend on it.
    salt: u64,
    /// The end of the last record.
    length: u64,
    /// The size of the file. It is larger than `length` if the file was recycled or padded.
    file_bytes: u64,
    /// The number of bytes of the segment that are on disk.
    synced: u64,
    /// Whether old segments may have to be deleted before the next write.
    needs_cleaning: bool,
    /// The first write error. All later writes return the same error, because the contents of the disk are
    /// unknown.
    failed: Option<Error>,
    /// The memory for encoding records, reused by all writes.
    buffer: Vec<u8>,
}

impl Tail {
    /// Runs `write` unless an earlier write has failed, and remembers its error.
    fn try_write<T>(&mut self, write: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        write(self).inspect_err(|error| self.failed = Some(error.clone()))
    }

    /// The position of the next record.
    fn end(&self) -> RecordPosition {
        RecordPosition {
            segment: self.number,
            offset: self.length,
        }
    }
}

impl SegmentLog {
    /// Creates the log of a new node. Deletes existing segments in the directory first.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the disk fails.
    pub fn create(directory: &dyn SegmentDirectory) -> Result<()> {
        directory.set_synced_end(None)?;
        for number in directory.list()? {
            directory.remove(number)?;
        }
        directory.create(1, &record::header(kvorum_platform::random()))?;
        Ok(())
    }

    /// Whether anything has been written to the log in a directory since it was created.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the directory can't be read.
    pub fn is_used(directory: &dyn SegmentDirectory) -> Result<bool> {
        let Some(last) = directory.list()?.pop() else {
            return Ok(false);
        };
        if last > 1 {
            return Ok(true);
        }
        let first_segment = directory.open(last)?;
        Ok(first_segment.length()? > record::HEADER_BYTES as u64)
    }

    /// Opens the intact records of a log for reading. [`corruption`](Self::corruption) returns the first damage.
    ///
    /// # Errors
    ///
    /// `Unavailable` if a file can't be read; `Corrupt` if an intact record has an unknown format.
    pub fn salvage(directory: Arc<dyn SegmentDirectory>) -> Result<Self> {
        let recovered = recovery::recover(directory.as_ref())?;
        let log = Self::new(recovered, directory, SEGMENT_BYTES)?;
        log.stop(&Error::unavailable(
            "the Raft log was opened only for reading",
        ));
        Ok(log)
    }

    /// Opens the log in a directory. After a crash, removes incomplete writes and syncs the rest to disk.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the log doesn't exist, or if data that was on disk is damaged or missing; `Unavailable`
    /// if a file can't be read or written.
    pub fn open(directory: Arc<dyn SegmentDirectory>) -> Result<Self> {
        Self::open_with(directory, tunable("log_segment_bytes", SEGMENT_BYTES))
    }

    fn open_with(directory: Arc<dyn SegmentDirectory>, segment_bytes: u64) -> Result<Self> {
        let mut recovered = recovery::recover(directory.as_ref())?;
        if let Some(damage) = recovered.damage.take() {
            return Err(damage);
        }

        // Write the last segment again: after a failed sync, the data that was read may exist only in the
        // page cache and not on disk. All other segments were synced before the next one was created.
        if let Some(mut last) = recovered.files.last_entry() {
            let rewritten = directory.rewrite(*last.key(), &recovered.tail)?;
            last.insert(rewritten);
        }
        Self::new(recovered, directory, segment_bytes)
    }

    fn new(
        recovered: recovery::Recovered,
        directory: Arc<dyn SegmentDirectory>,
        segment_bytes: u64,
    ) -> Result<Self> {
        let (number, file) = match recovered.files.last_key_value() {
            Some((number, file)) => (*number, file.clone()),
            // Only a salvaged log can be without segments, and it is never written.
            None => (0, MemorySegments::default().create(0, &[])?),
        };
        let length = recovered.tail.len() as u64;
        let tail = Tail {
            number,
            file,
            salt: recovered.salt,
            length,
            file_bytes: length,
            synced: length,
            needs_cleaning: true,
            failed: None,
            buffer: Vec::new(),
        };

        let mut size_bytes = 0;
        for file in recovered.files.values() {
            size_bytes += file.length()?;
        }

        Ok(Self {
            pending: Arc::default(),
            synced_end: Mutex::new(tail.end()),
            corruption: recovered.damage.map(OnceLock::from).unwrap_or_default(),
            directory,
            segment_bytes,
            recycling_limit_bytes: 0,
            tail: Mutex::new(tail),
            index: RwLock::new(recovered.index),
            files: RwLock::new(recovered.files),
            size_bytes: AtomicU64::new(size_bytes),
        })
    }

    /// Keeps unused segments for recycling, while all segments together have at most this size.
    pub fn with_recycling(self, limit_bytes: u64) -> Self {
        Self {
            recycling_limit_bytes: limit_bytes,
            ..self
        }
    }

    /// Returns the total size of all segments, without waiting for the disk.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes.load(Ordering::Relaxed)
    }

    /// Returns the total size of the entries that have not been purged.
    pub fn used_bytes(&self) -> u64 {
        self.index.read().total_used_bytes()
    }

    /// Returns the number of entries that have not been purged.
    pub fn entry_count(&self) -> u64 {
        let index = self.index.read();
        let counts = index.groups.values().map(|group| group.entries.len());
        counts.sum::<usize>() as u64
    }

    /// Returns the index of a group's last entry that is not in the newest `kept_bytes` of the files. Segments count
    /// with their nominal size.
    pub fn purge_point(&self, group: ShardId, kept_bytes: u64) -> Option<u64> {
        let position = |segment: u64, offset: u64| segment * self.segment_bytes + offset;
        let end = self.synced_end();
        let kept_from = position(end.segment, end.offset).saturating_sub(kept_bytes);
        let is_old = |entry: &&IndexedEntry| {
            position(entry.location.segment, entry.location.offset) < kept_from
        };

        let index = self.index.read();
        let last_old = index.groups.get(&group)?.entries.values().rfind(is_old)?;
        Some(last_old.log_id.index)
    }

    pub fn summary(&self, group: ShardId) -> LogSummary {
        let index = self.index.read();
        let Some(log) = index.groups.get(&group) else {
            return LogSummary::default();
        };
        LogSummary {
            vote: log.vote,
            purged: log.purged,
            first: log.entries.values().next().copied(),
            last: log.entries.values().next_back().copied(),
        }
    }

    /// The last entry that this node has noted as committed.
    pub fn committed(&self, group: ShardId) -> Option<LogId> {
        self.index.read().groups.get(&group)?.committed
    }

    pub fn synced_end(&self) -> RecordPosition {
        *self.synced_end.lock()
    }

    pub fn corruption(&self) -> Option<&Error> {
        self.corruption.get()
    }

    pub fn entry(&self, group: ShardId, index: u64) -> Option<IndexedEntry> {
        let log_index = self.index.read();
        log_index.groups.get(&group)?.entries.get(&index).copied()
    }

    /// Reads an entry. Returns `None` if the log does not contain it.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the entry is damaged; `Unavailable` if the disk fails.
    pub fn read(&self, group: ShardId, index: u64) -> Result<Option<StoredEntry>> {
        loop {
            let Some(indexed) = self.entry(group, index) else {
                return Ok(None);
            };
            match self.read_entry(group, &indexed) {
                Ok(stored) => return Ok(Some(stored)),
                // The entry was moved or removed in the meantime.
                Err(_) if self.entry(group, index) != Some(indexed) => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn read_entry(&self, group: ShardId, indexed: &IndexedEntry) -> Result<StoredEntry> {
        let location = indexed.location;
        let damaged = |why: &str| {
            Error::corrupt(format!(
                "can't read entry {} of group {group} in segment {} of the Raft log: {why}",
                indexed.log_id, location.segment
            ))
        };

        let file = self.files.read().get(&location.segment).cloned();
        let file = file.ok_or_else(|| damaged("the segment is missing"))?;
        let pending = self
            .pending
            .begin_large(DiskOperation::LogRead, location.length.into());
        let bytes = file.read(location.offset, location.length as usize)?;
        drop(pending);

        if xxh3_64(&bytes) != location.checksum {
            let error = damaged("its checksum is wrong");
            // If the entry has moved, its file may have been recycled during the read, and nothing is damaged.
            let is_unmoved = self.entry(group, indexed.log_id.index) == Some(*indexed);
            if is_unmoved {
                self.corruption.get_or_init(|| error.clone());
            }
            return Err(error);
        }

        let stored = entry::decode(&bytes)?;
        if stored.entry.log_id != indexed.log_id {
            return Err(damaged(&format!("found {} instead", stored.entry.log_id)));
        }
        Ok(stored)
    }
}
