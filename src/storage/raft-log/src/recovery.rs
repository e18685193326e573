//! Reads the segments of the Raft log when a node starts.
//!
//! Recovery must tell an interrupted write, which is harmless, from the loss of synced data:
//!
//! ```text
//! invalid bytes in an earlier segment                                 damage
//! in the last segment, and a later record says that they were synced  damage
//! the log ends before the position that was noted as synced           damage
//! any other invalid bytes in the last segment                         the end of the log
//! ```
//!
//! Three things in the log's files show what must be there:
//!
//! - Each record says how many bytes of its segment had been synced when it was written.
//! - A file next to the segments notes a position up to which the log was synced. It reveals a log that was cut short,
//!   where no later record is left to show the loss.
//! - Each segment begins with a `Reached` change for each group with entries, which has the group's last index in the
//!   earlier segments. It reveals that the group's entries have disappeared with such a segment.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::files::{SegmentDirectory, SegmentFile};
use super::index::LogIndex;
use super::record::{self, HEADER_BYTES, LogChange, LogRecord, RecordPosition};
use kvorum_types::{Error, Result, ShardId};

#[derive(Default)]
pub(super) struct Recovered {
    pub index: LogIndex,
    pub files: BTreeMap<u64, Arc<dyn SegmentFile>>,
    /// The last segment without its invalid end. After a crash, it may end with an incomplete record, with padding, or
    /// with the old bytes of a recycled file.
    pub tail: Bytes,
    /// The random number in the header of the last segment, on which the checksums of its records depend.
    pub salt: u64,
    /// The first sign that synced data is damaged or missing. The index then has only the intact records.
    pub damage: Option<Error>,
    /// The last index that each group must have, according to its latest `Reached` change.
    reached: BTreeMap<ShardId, u64>,
}

/// Reads all segments, and changes nothing.
///
/// # Errors
///
/// `Unavailable` if a file can't be read; `Corrupt` if an intact record has an unknown format.
pub(super) fn recover(directory: &dyn SegmentDirectory) -> Result<Recovered> {
    let numbers = directory.list()?;
    let mut log = Recovered::default();

    // The numbers of the segments must be consecutive.
    let first_gap = numbers.windows(2).find(|pair| pair[0] + 1 != pair[1]);
    if let Some([before, after]) = first_gap {
        log.report(format!(
            "segment {} of the Raft log is missing, although {before} and {after} exist",
            before + 1
        ));
    }

    for number in &numbers {
        let file = directory.open(*number)?;
        let length = usize::try_from(file.length()?).map_err(|_| {
            Error::corrupt(format!("segment {number} of the Raft log is too large"))
        })?;
        // Free the previous segment before the next one is read.
        log.tail = Bytes::new();
        let contents = file.read(0, length)?;
        let is_last = Some(number) == numbers.last();
        log.replay(*number, &contents, is_last)?;
        log.files.insert(*number, file);
    }

    // Check that nothing is missing at the end of the log, or from a group.
    let synced_end = directory.synced_end()?;
    match numbers.last() {
        Some(last) => log.check_end(*last, synced_end),
        None => log.report("the Raft log of this node is missing".into()),
    }
    if let Err(gap) = log.index.check(&log.reached) {
        log.report(gap.message);
    }
    Ok(log)
}

impl Recovered {
    fn report(&mut self, damage: String) {
        self.damage.get_or_insert_with(|| Error::corrupt(damage));
    }

    /// Reports damage if the log ends before the position that was noted as synced.
    fn check_end(&mut self, last_segment: u64, synced_end: Option<RecordPosition>) {
        let end = RecordPosition {
            segment: last_segment,
            offset: self.tail.len() as u64,
        };
        if let Some(synced) = synced_end
            && end < synced
        {
            self.report(format!(
                "the Raft log is damaged: it ends at {end}, but was synced up to {synced}"
            ));
        }
    }

    /// Adds the changes of a segment to the index, and makes it the tail.
    fn replay(&mut self, number: u64, contents: &Bytes, is_last: bool) -> Result<()> {
        let mut salt = record::salt_of(contents);
        if salt.is_none() {
            self.report(format!(
                "segment {number} of the Raft log has an unknown format: it is damaged, or was written by another \
                 version of kvorum"
            ));
            salt = record::guess_salt(number, contents);
        }
        let Some(salt) = salt else { return Ok(()) };

        let read = |offset| LogRecord::read(number, salt, contents, offset);
        let mut offset = HEADER_BYTES;
        while offset < contents.len() {
            if let Some(record) = read(offset) {
                self.apply(&record)?;
                offset += record.length();
                continue;
            }

            // The bytes here are invalid. A crash can interrupt only a write to the last segment that was not synced yet.
            // Such bytes are the normal end of the log.
            if is_last && !is_proven_synced(number, salt, contents, offset) {
                break;
            }

            // Continue with the next intact record, so that a damaged log can be salvaged.
            self.report(format!(
                "segment {number} of the Raft log is damaged at byte {offset}, although it was on disk"
            ));
            let mut later_offsets = offset + 1..contents.len();
            let next_record = later_offsets.find(|later| read(*later).is_some());
            offset = next_record.unwrap_or(contents.len());
        }

        self.salt = salt;
        self.tail = contents.slice(..offset);
        Ok(())
    }

    fn apply(&mut self, record: &LogRecord) -> Result<()> {
        for (change, location) in record.changes()? {
            match change {
                LogChange::Reached { group, index } => {
                    self.reached.insert(group, index);
                }
                // These changes remove entries on purpose, so the group may now end before its `Reached` index.
                LogChange::Truncate { group, .. } | LogChange::Forget { group } => {
                    self.reached.remove(&group);
                }
                _ => {}
            }
            self.index.apply(&change, location);
        }
        Ok(())
    }
}

/// Whether an intact record later in the segment says that the byte at `offset` had been synced.
///
/// The bytes at `offset` are invalid, so the start of the next record is unknown, and every later offset is tried.
fn is_proven_synced(segment: u64, salt: u64, contents: &Bytes, offset: usize) -> bool {
    for later_offset in offset + 1..contents.len() {
        if let Some(record) = LogRecord::read(segment, salt, contents, later_offset)
            && record.synced > offset as u64
        {
            return true;
        }
    }
    false
}
