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
//! Each segment starts with the votes and purge positions of all groups. So the oldest segment can be deleted
//! when its entries have been purged. If a group that is rarely written keeps an old segment alive, its
//! entries are copied to the end of the log. This is called *cleaning*, and each write does at most one step of it.
//!
//! A busy log doesn't delete its oldest file, but *recycles* it for the next segment. Overwriting a file allocates no
//! blocks and doesn't change its size, so a sync writes no metadata. For the same reason, a new file is *padded* with zeros
//! ahead of small records.
//!
//! [Raft Engine]: https://github.com/tikv/raft-engine

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod entry;
mod files;
mod index;
mod record;
mod recovery;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, MutexGuard, RwLock};
use xxhash_rust::xxh3::xxh3_64;

pub use files::{DiskSegments, MemorySegments, SegmentDirectory, SegmentFile};
pub use index::IndexedEntry;
pub use record::{LogChange, RecordPosition};

use entry::{LogId, StoredEntry, Vote};
use index::LogIndex;
use kvorum_platform::{reached, tunable};
use kvorum_rows::pending_operations::{DiskOperation, PendingOperations};
use kvorum_types::{Error, Result, ShardId};

/// When a segment has reached this size, a new segment is started.
const SEGMENT_BYTES: u64 = 16 * 1024 * 1024;
const MAX_PADDING_BYTES: u64 = 256 * 1024;
/// If the oldest segment still has needed entries, cleaning can copy them to the end of the log, and then
/// delete the segment. It does this only if most of the log is unused: the log must be larger than this
/// number of full segments plus twice the size of all needed entries.
const MIN_SEGMENTS: u64 = 4;
/// The approximate number of bytes that cleaning copies at once. It is small, because a write waits for the
/// copy.
const COPIED_BYTES: u64 = 1024 * 1024;

/// The state of a group's log when it is opened.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct LogSummary {
    pub vote: Option<Vote>,
    /// The last purged entry.
    pub purged: Option<LogId>,
    pub first: Option<IndexedEntry>,
    pub last: Option<IndexedEntry>,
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
    cleans: bool,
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
        directory.create(1, &record::header(rand::random()))?;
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
        Ok(last > 1 || directory.open(last)?.length()? > record::HEADER_BYTES as u64)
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
            cleans: true,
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

    /// Completes the cleaning of old segments, of which each write does only one step.
    ///
    /// # Errors
    ///
    /// The same as for [`write`](Self::write).
    pub fn finish_cleaning(&self) -> Result<()> {
        loop {
            let mut tail = self.tail.lock();
            let has_more = tail.try_write(|tail| self.clean(tail, MIN_SEGMENTS))?;
            if !has_more {
                return Ok(());
            }
            // Let a waiting write go first.
            MutexGuard::unlock_fair(tail);
        }
    }

    /// Writes all `changes` in one record, and returns its size in bytes. If `sync` is true, this record and
    /// all earlier ones are on disk when this returns. Otherwise a crash may lose them.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the disk fails. All later writes return the same error.
    pub fn write(&self, changes: &[LogChange], sync: bool) -> Result<u64> {
        self.tail.lock().try_write(|tail| {
            // A new segment may allow old ones to be deleted. Each write then does one step of this, until none is
            // left.
            if tail.length >= self.segment_bytes {
                self.start_segment(tail)?;
                tail.cleans = true;
            }
            if tail.cleans {
                tail.cleans = self.clean(tail, MIN_SEGMENTS)?;
            }
            self.append(tail, changes, sync)
        })
    }

    /// Deletes the segments now, including the current one, and copies their remaining entries to a new one. Stops at a
    /// segment in which these entries exceed `max_copied_bytes`.
    ///
    /// # Errors
    ///
    /// The same as for [`write`](Self::write).
    pub fn shrink(&self, max_copied_bytes: u64) -> Result<()> {
        let last = self.tail.lock().number;
        // Release the lock after each step, so that writes continue.
        loop {
            let step = |tail: &mut Tail| self.shrink_step(tail, last, max_copied_bytes);
            let has_more = self.tail.lock().try_write(step)?;
            if !has_more {
                return Ok(());
            }
        }
    }

    /// Does one step to delete the oldest segment, unless it is newer than `last`. Returns whether there may be more to do.
    fn shrink_step(&self, tail: &mut Tail, last: u64, max_copied_bytes: u64) -> Result<bool> {
        let oldest = self.oldest_segment(tail);
        if oldest > last || self.index.read().used_bytes(oldest) > max_copied_bytes {
            return Ok(false);
        }
        if oldest == tail.number {
            // The tail can't be deleted, so start a new one first.
            self.start_segment(tail)?;
            return Ok(true);
        }
        self.clean(tail, 0)
    }

    fn oldest_segment(&self, tail: &Tail) -> u64 {
        let files = self.files.read();
        files.keys().next().copied().unwrap_or(tail.number)
    }

    /// Rejects all further writes with this error.
    pub fn stop(&self, error: &Error) {
        self.tail.lock().failed.get_or_insert_with(|| error.clone());
    }

    /// Appends one record to the tail, and returns its size in bytes. Without changes, only syncs.
    fn append(&self, tail: &mut Tail, changes: &[LogChange], sync: bool) -> Result<u64> {
        let mut record_bytes = 0;
        let mut locations = Vec::new();
        if !changes.is_empty() {
            tail.buffer.clear();
            locations = record::encode(
                changes,
                tail.end(),
                tail.salt,
                tail.synced,
                &mut tail.buffer,
            )?;
            tail.file.append(&tail.buffer)?;
            reached("log_appended");

            record_bytes = tail.buffer.len() as u64;
            tail.length += record_bytes;
            if tail.length > tail.file_bytes {
                self.grow(tail, record_bytes)?;
            }
        }

        if sync {
            tail.file.sync()?;
            reached("log_synced");
            tail.synced = tail.length;
            self.directory.set_synced_end(Some(tail.end()))?;
            *self.synced_end.lock() = tail.end();
        }

        // Readers see the changes only now, after the write has succeeded.
        let mut index = self.index.write();
        for (change, location) in changes.iter().zip(locations) {
            index.apply(change, location);
        }
        Ok(record_bytes)
    }

    /// Accounts for a record that has extended the file, and pads the file if several such records fit into the padding.
    fn grow(&self, tail: &mut Tail, record_bytes: u64) -> Result<()> {
        let remaining_bytes = self.segment_bytes.saturating_sub(tail.length);
        let padding_bytes = MAX_PADDING_BYTES.min(tail.length / 4).min(remaining_bytes);
        if padding_bytes >= 4 * record_bytes {
            tail.file.pad(padding_bytes)?;
        }
        self.set_file_bytes(tail, tail.file.length()?);
        Ok(())
    }

    /// Records the new size of the tail's file.
    fn set_file_bytes(&self, tail: &mut Tail, file_bytes: u64) {
        // The addition wraps around if the file shrinks.
        self.size_bytes
            .fetch_add(file_bytes.wrapping_sub(tail.file_bytes), Ordering::Relaxed);
        tail.file_bytes = file_bytes;
    }

    /// Removes a segment from the state in memory. The caller deletes or recycles its file.
    fn forget_segment(&self, number: u64) -> Result<()> {
        let removed = self.files.write().remove(&number);
        if let Some(file) = removed {
            self.size_bytes.fetch_sub(file.length()?, Ordering::Relaxed);
        }
        self.index.write().forget_segment(number);
        Ok(())
    }

    /// Syncs the current segment, and starts a new one.
    fn start_segment(&self, tail: &mut Tail) -> Result<()> {
        // Remove the padding or the recycled bytes, so that the finished segment ends with its last record.
        tail.file.trim()?;
        reached("segment_trimmed");
        self.set_file_bytes(tail, tail.length);
        tail.file.sync()?;

        // The new segment begins with everything from the older ones, except for their entries.
        let number = tail.number + 1;
        let salt = rand::random();
        let mut contents = record::header(salt);
        let changes = self.index.read().votes_and_purges();
        if !changes.is_empty() {
            let position = RecordPosition {
                segment: number,
                offset: contents.len() as u64,
            };
            record::encode(&changes, position, salt, 0, &mut contents)?;
        }

        // Reuse the file of the oldest segment if nothing in it is needed.
        let oldest = self.oldest_segment(tail);
        let can_recycle = oldest < tail.number && self.index.read().used_bytes(oldest) == 0;
        tail.file = if can_recycle {
            self.forget_segment(oldest)?;
            self.directory.recycle(oldest, number, &contents)?
        } else {
            self.directory.create(number, &contents)?
        };

        tail.file_bytes = tail.file.length()?;
        tail.number = number;
        tail.salt = salt;
        tail.length = contents.len() as u64;
        tail.synced = tail.length;
        self.size_bytes
            .fetch_add(tail.file_bytes, Ordering::Relaxed);
        self.files.write().insert(number, tail.file.clone());
        Ok(())
    }

    /// Deletes the oldest segment if its entries are no longer needed, unless it will be recycled. If few of them are
    /// needed, or most of the log is unused, copies some to the end of the log. Returns whether there may be more to
    /// do.
    ///
    /// Nothing is copied unless the log has more than `min_segments`. With 0, no segment is kept for recycling either.
    fn clean(&self, tail: &mut Tail, min_segments: u64) -> Result<bool> {
        let oldest = self.oldest_segment(tail);
        if oldest == tail.number {
            return Ok(false);
        }
        let segments = self.files.read().len() as u64;
        let used_bytes = self.index.read().used_bytes(oldest);
        let total_used_bytes = self.used_bytes();

        // Entries that are still needed must first be copied, which is not always worth it.
        if used_bytes > 0 {
            let extra_segments = segments.saturating_sub(min_segments);
            let is_log_mostly_unused = extra_segments * self.segment_bytes > 2 * total_used_bytes;
            let is_cheap = extra_segments > 0 && used_bytes <= self.segment_bytes / 64;
            if !is_log_mostly_unused && !is_cheap {
                return Ok(false);
            }
            self.copy_to_end(tail, oldest)?;
            reached("segment_copied");
            return Ok(true);
        }

        // A busy log keeps the unused segment, and recycles it later.
        let is_shrinking = min_segments == 0;
        let is_busy = total_used_bytes >= self.segment_bytes;
        if !is_shrinking && is_busy && self.size_bytes() <= self.recycling_limit_bytes {
            return Ok(false);
        }

        // The copies and purges that make the segment unnecessary must be on disk before it is deleted.
        tail.file.sync()?;
        tail.synced = tail.length;
        self.forget_segment(oldest)?;
        self.directory.remove(oldest)?;
        reached("segment_removed");
        Ok(true)
    }

    /// Copies about [`COPIED_BYTES`] of a segment's entries to the end of the log. The index then refers to the copies.
    fn copy_to_end(&self, tail: &mut Tail, segment: u64) -> Result<()> {
        let entries = self.index.read().entries_in(segment, COPIED_BYTES);
        let mut changes = Vec::with_capacity(entries.len());
        for (group, indexed) in entries {
            let stored = self.read_entry(group, &indexed)?;
            changes.push(LogChange::Append {
                group,
                entry: stored.entry,
                end_position: stored.end_position,
            });
        }
        self.append(tail, &changes, false)?;
        Ok(())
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

    /// The last entry that this node has noted as committed while it led the group.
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
