//! Reads the segments of the Raft log when a node starts.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::files::{SegmentDirectory, SegmentFile};
use super::index::LogIndex;
use super::record::{self, HEADER_BYTES, LogRecord};
use kvorum_types::{Error, Result};

pub(super) struct Recovered {
    pub index: LogIndex,
    pub files: BTreeMap<u64, Arc<dyn SegmentFile>>,
    /// The length of the last segment.
    pub length: u64,
    /// The salt of the last segment.
    pub salt: u64,
}

/// Reads all segments. After a crash, the last segment may end with an incomplete record, with padding, or with the
/// old bytes of a recycled file. These are removed.
///
/// # Errors
///
/// `Corrupt` if a segment is missing or synced data is damaged; `Unavailable` if a file can't be read.
pub(super) fn recover(directory: &dyn SegmentDirectory) -> Result<Recovered> {
    let numbers = directory.list()?;
    let mut recovered = Recovered { index: LogIndex::default(), files: BTreeMap::new(), length: 0, salt: 0 };
    if let Some(pair) = numbers.windows(2).find(|pair| pair[0] + 1 != pair[1]) {
        return Err(Error::corrupt(format!(
            "segment {} of the Raft log is missing, although {} and {} exist",
            pair[0] + 1,
            pair[0],
            pair[1]
        )));
    }
    for number in &numbers {
        let file = directory.open(*number)?;
        let length = usize::try_from(file.length()?)
            .map_err(|_| Error::corrupt(format!("segment {number} of the Raft log is too large")))?;
        let contents = file.read(0, length)?;
        recovered.salt = record::salt_of(&contents).ok_or_else(|| {
            Error::corrupt(format!(
                "segment {number} of the Raft log has an unknown format: it is damaged, or was written by another \
                 version of kvorum"
            ))
        })?;
        let valid = replay(*number, recovered.salt, &contents, &mut recovered.index)?;
        let is_last = Some(number) == numbers.last();
        if valid < contents.len() && !is_last {
            return Err(damaged(*number, valid));
        }
        // Write the last segment again: after a failed sync, the data that was read may exist only in the
        // page cache and not on disk. All other segments were synced before the next one was created.
        let file = if is_last { directory.rewrite(*number, &contents[..valid])? } else { file };
        recovered.length = valid as u64;
        recovered.files.insert(*number, file);
    }
    recovered.index.check()?;
    Ok(recovered)
}

/// Adds the changes of a segment to the index. Returns the offset at which the last valid record ends.
fn replay(number: u64, salt: u64, contents: &Bytes, index: &mut LogIndex) -> Result<usize> {
    let mut offset = HEADER_BYTES;
    while let Some(record) = LogRecord::read(number, salt, contents, offset) {
        for (change, location) in record.changes()? {
            index.apply(&change, location);
        }
        offset += record.length();
    }
    let was_synced = |later: usize| {
        LogRecord::read(number, salt, contents, later).is_some_and(|record| record.synced > offset as u64)
    };
    if (offset + 1..contents.len()).any(was_synced) {
        return Err(damaged(number, offset));
    }
    Ok(offset)
}

fn damaged(number: u64, offset: usize) -> Error {
    Error::corrupt(format!(
        "segment {number} of the Raft log is damaged at byte {offset}, although it was on disk: the node may \
         have lost acknowledged writes and votes. Delete its data directory, and let it join as a new node"
    ))
}
