//! Reads the segments of the Raft log when a node starts.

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
    /// The salt of the last segment.
    pub salt: u64,
    /// The first sign that synced data is damaged or missing. The index then has only the intact records.
    pub damage: Option<Error>,
    /// The last index that each group must have.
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
    if let Some([before, after]) = numbers.windows(2).find(|pair| pair[0] + 1 != pair[1]) {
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
        log.tail = Bytes::new();
        log.replay(
            *number,
            &file.read(0, length)?,
            Some(number) == numbers.last(),
        )?;
        log.files.insert(*number, file);
    }
    let end = numbers.last().map(|last| RecordPosition {
        segment: *last,
        offset: log.tail.len() as u64,
    });
    match (end, directory.synced_end()?) {
        (None, _) => log.report("the Raft log of this node is missing".into()),
        (Some(end), Some(synced)) if end < synced => {
            log.report(format!(
                "the Raft log is damaged: it ends at {end}, but was synced up to {synced}"
            ));
        }
        _ => {}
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

    /// Adds the changes of a segment to the index, and makes it the tail.
    fn replay(&mut self, number: u64, contents: &Bytes, is_last: bool) -> Result<()> {
        let salt = record::salt_of(contents).or_else(|| {
            self.report(format!(
                "segment {number} of the Raft log has an unknown format: it is damaged, or was written by another \
                 version of kvorum"
            ));
            record::guess_salt(number, contents)
        });
        let Some(salt) = salt else { return Ok(()) };
        let read = |offset| LogRecord::read(number, salt, contents, offset);
        let mut offset = HEADER_BYTES;
        while offset < contents.len() {
            if let Some(record) = read(offset) {
                self.apply(&record)?;
                offset += record.length();
                continue;
            }
            let mut later = offset + 1..contents.len();
            if is_last
                && !later
                    .clone()
                    .filter_map(read)
                    .any(|record| record.synced > offset as u64)
            {
                break;
            }
            self.report(format!(
                "segment {number} of the Raft log is damaged at byte {offset}, although it was on disk"
            ));
            offset = later
                .find(|at| read(*at).is_some())
                .unwrap_or(contents.len());
        }
        (self.salt, self.tail) = (salt, contents.slice(..offset));
        Ok(())
    }

    fn apply(&mut self, record: &LogRecord) -> Result<()> {
        for (change, location) in record.changes()? {
            match change {
                LogChange::Reached { group, index } => _ = self.reached.insert(group, index),
                LogChange::Truncate { group, .. } | LogChange::Forget { group } => {
                    _ = self.reached.remove(&group)
                }
                _ => {}
            }
            self.index.apply(&change, location);
        }
        Ok(())
    }
}
