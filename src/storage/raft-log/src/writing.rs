//! Appends records to the *tail*, which is the last segment of the log, and starts a new segment when it is full.
//!
//! A sync is cheapest if it writes no metadata, which means that the file neither grows nor gets new blocks. So most
//! records overwrite bytes that are already in the file:
//!
//! - A busy log *recycles* the file of its oldest segment for the next one, instead of deleting it.
//! - A new file is *padded* with zeros ahead of small records.

use std::sync::atomic::Ordering;

use crate::cleaning::CleaningMode;
use crate::record::{self, LogChange, RecordPosition};
use crate::tuning::MAX_PADDING_BYTES;
use crate::{SegmentLog, Tail};
use kvorum_platform::reached;
use kvorum_types::{Error, Result};

impl SegmentLog {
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
                tail.needs_cleaning = true;
            }
            if tail.needs_cleaning {
                tail.needs_cleaning = self.clean(tail, CleaningMode::Routine)?;
            }
            self.append(tail, changes, sync)
        })
    }

    /// Rejects all further writes with this error.
    pub fn stop(&self, error: &Error) {
        self.tail.lock().failed.get_or_insert_with(|| error.clone());
    }

    /// Appends one record to the tail, and returns its size in bytes. Without changes, only syncs.
    pub(super) fn append(&self, tail: &mut Tail, changes: &[LogChange], sync: bool) -> Result<u64> {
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

    /// Syncs the current segment, and starts a new one.
    pub(super) fn start_segment(&self, tail: &mut Tail) -> Result<()> {
        // Remove the padding or the recycled bytes, so that the finished segment ends with its last record.
        tail.file.trim()?;
        reached("segment_trimmed");
        self.set_file_bytes(tail, tail.length);
        tail.file.sync()?;

        // The new segment begins with everything from the older ones, except for their entries.
        let number = tail.number + 1;
        let salt = kvorum_platform::random();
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
}
