//! The rows of [`Family::Expiry`]: one for each key whose latest version expires. Their values are empty.
//!
//! ```text
//! due time (Unix ms)   key
//! 1000                 session/9     shard 2
//! 1004                 cart/3        shard 1
//! ```
//!
//! All replicas of a node share this queue. A row belongs to the shard that contains its key, so splits and merges
//! don't change it.

use bytes::Bytes;

use crate::engine::{Family, View};
use crate::mvcc::Version;
use crate::tuning::{MAX_EXPIRY_PAGE_BYTES, MAX_EXPIRY_PAGE_KEYS};
use kvorum_types::{Direction, Error, KeyRange, Result};

pub(crate) const PREFIX_BYTES: usize = size_of::<u64>();

/// Returns the row of a version, if it expires. It is never due before its commit, so that it isn't added to a part
/// of the queue that was read long ago.
pub(crate) fn row_of<V>(key: &[u8], version: &Version<V>) -> Option<Bytes> {
    let due_unix_ms = version.expires_unix_ms?.max(version.commit_ts.unix_ms());
    Some(row(due_unix_ms, key))
}

fn row(due_unix_ms: u64, key: &[u8]) -> Bytes {
    [&due_unix_ms.to_be_bytes()[..], key].concat().into()
}

/// Returns the range of the rows that are due between two times, both inclusive.
pub fn between(first_unix_ms: u64, last_unix_ms: u64) -> KeyRange {
    let end = last_unix_ms.checked_add(1).map(|after| row(after, b""));
    KeyRange::new(row(first_unix_ms, b""), end)
}

/// The first rows of a range of the queue.
#[derive(Default)]
pub struct DuePage {
    /// The due times in Unix milliseconds, and the internal keys.
    pub keys: Vec<(u64, Bytes)>,
    /// The part of the range that was not read.
    pub rest: Option<KeyRange>,
}

/// Reads the first rows of a range.
///
/// # Errors
///
/// Errors of the engine, and `Corrupt` if a row is malformed.
pub fn read_page(view: &dyn View, range: &KeyRange) -> Result<DuePage> {
    let mut page = DuePage::default();
    let mut size_bytes = 0;
    for entry in view.scan(Family::Expiry, range, Direction::Forward) {
        let (row, _) = entry?;
        if page.keys.len() >= MAX_EXPIRY_PAGE_KEYS || size_bytes >= MAX_EXPIRY_PAGE_BYTES {
            page.rest = Some(KeyRange::new(row, range.end.clone()));
            break;
        }

        let (due, key) = row.split_first_chunk::<PREFIX_BYTES>().ok_or_else(|| {
            Error::corrupt(format!(
                "the row {} of the expiry queue is malformed",
                hex::encode(&row)
            ))
        })?;
        size_bytes += key.len();
        page.keys
            .push((u64::from_be_bytes(*due), Bytes::copy_from_slice(key)));
    }
    Ok(page)
}
