//! *Cleaning* deletes the old segments of the log, oldest first.
//!
//! A group that is rarely written can keep a segment alive with a few entries. These are first copied to the end of the log:
//!
//! ```text
//! before    segment 7: . . q . .    segment 8: A B A        `.` is a purged entry
//! after                             segment 8: A B A q
//! ```
//!
//! Cleaning runs in small steps, because it holds the lock of the *tail*, the segment to which records are appended. Each
//! write does at most one step.

use std::sync::atomic::Ordering;

use parking_lot::MutexGuard;

use crate::tuning::{CLEANING_COPIED_BYTES, MIN_CLEANED_SEGMENTS};
use crate::{LogChange, SegmentLog, Tail};
use kvorum_platform::reached;
use kvorum_types::Result;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CleaningMode {
    /// Copies entries only if the log has more than [`MIN_CLEANED_SEGMENTS`], and may keep an unused file for a later segment.
    Routine,
    /// Frees space however small the log is.
    Shrink,
}

impl SegmentLog {
    /// Completes the cleaning of old segments, of which each write does only one step.
    ///
    /// # Errors
    ///
    /// The same as for [`write`](Self::write).
    pub fn finish_cleaning(&self) -> Result<()> {
        loop {
            let mut tail = self.tail.lock();
            let has_more = tail.try_write(|tail| self.clean(tail, CleaningMode::Routine))?;
            if !has_more {
                return Ok(());
            }
            // Let a waiting write go first.
            MutexGuard::unlock_fair(tail);
        }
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
        self.clean(tail, CleaningMode::Shrink)
    }

    /// Does one step towards deleting the oldest segment: copies some of its remaining entries, or deletes it if it has
    /// none. Returns `true` after such a step, because there may be more to do.
    ///
    /// Does nothing, and returns `false`, if the segment is the tail, if its entries are not worth copying, or if its
    /// file is kept for recycling.
    pub(super) fn clean(&self, tail: &mut Tail, mode: CleaningMode) -> Result<bool> {
        let oldest = self.oldest_segment(tail);
        if oldest == tail.number {
            return Ok(false);
        }

        // Entries that are still needed must first be copied.
        let remaining_bytes = self.index.read().used_bytes(oldest);
        if remaining_bytes > 0 {
            if !self.is_worth_copying(remaining_bytes, mode) {
                return Ok(false);
            }
            self.copy_to_end(tail, oldest)?;
            reached("segment_copied");
            return Ok(true);
        }

        // The oldest segment is now unused, so its file is either recycled later or deleted now.
        if mode == CleaningMode::Routine && self.should_recycle_files() {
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

    /// Whether to keep the file of an unused segment, and reuse it for a later segment. Only a busy log does so: one with
    /// at least a segment's worth of unpurged entries. Even that log deletes the file if its files take too much space.
    fn should_recycle_files(&self) -> bool {
        let is_busy = self.used_bytes() >= self.segment_bytes;
        is_busy && self.size_bytes() <= self.recycling_limit_bytes
    }

    /// Whether to copy the oldest segment's remaining entries, which have the size `remaining_bytes`.
    ///
    /// Copying frees one segment, but writes its entries again. It pays in two cases: if less than half of the extra
    /// segments would hold the unpurged entries of the whole log, or if there is very little to copy. Routine cleaning
    /// counts only the segments beyond [`MIN_CLEANED_SEGMENTS`] as extra.
    fn is_worth_copying(&self, remaining_bytes: u64, mode: CleaningMode) -> bool {
        let segments = self.files.read().len() as u64;
        let extra_segments = match mode {
            CleaningMode::Routine => segments.saturating_sub(MIN_CLEANED_SEGMENTS),
            CleaningMode::Shrink => segments,
        };
        let all_unpurged_bytes = self.used_bytes();
        let is_log_mostly_unused = extra_segments * self.segment_bytes > 2 * all_unpurged_bytes;
        let is_cheap = extra_segments > 0 && remaining_bytes <= self.segment_bytes / 64;
        is_log_mostly_unused || is_cheap
    }

    /// Copies about [`CLEANING_COPIED_BYTES`] of a segment's entries to the end of the log. The index then refers to the copies.
    fn copy_to_end(&self, tail: &mut Tail, segment: u64) -> Result<()> {
        let entries = self.index.read().entries_in(segment, CLEANING_COPIED_BYTES);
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

    pub(super) fn oldest_segment(&self, tail: &Tail) -> u64 {
        let files = self.files.read();
        files.keys().next().copied().unwrap_or(tail.number)
    }

    /// Removes a segment from the state in memory. The caller deletes or recycles its file.
    pub(super) fn forget_segment(&self, number: u64) -> Result<()> {
        let removed = self.files.write().remove(&number);
        if let Some(file) = removed {
            self.size_bytes.fetch_sub(file.length()?, Ordering::Relaxed);
        }
        self.index.write().forget_segment(number);
        Ok(())
    }
}
