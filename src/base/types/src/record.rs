//! The current or past value of a key, with its version metadata, and conditions on it.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Expiry, Timestamp, counter};

/// A value and the version metadata of its key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Record {
    /// The value.
    pub value: Bytes,
    /// The commit timestamp of this version. A restored version reports its original timestamp.
    pub commit_ts: Timestamp,
    /// The timestamp at which the key was created. If the key was deleted and written again, this is the
    /// timestamp of the first write after the deletion.
    pub create_ts: Timestamp,
    /// The version number, counted from 1 since the key was created.
    pub version: u64,
    /// The id of the lease with which the key expires, or 0 if there is none.
    pub lease: u64,
    /// When the key expires. To keep this time, pass it to the next write of the key.
    pub expiry: Expiry,
}

/// The metadata that a restored or imported version had originally. Reads keep reporting it, because locks, elections
/// and queues depend on the order in which keys were created and changed. The fields are those of a [`Record`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VersionOrigin {
    /// The commit timestamp.
    pub commit_ts: Timestamp,
    /// The timestamp at which the key was created.
    pub create_ts: Timestamp,
    /// The version number.
    pub version: u64,
}

/// The expected state of a key in a condition.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Expect {
    /// The key does not exist.
    Absent,
    /// The key exists.
    Present,
    /// The key exists and has this version number.
    Version(u64),
    /// The current version was committed at this timestamp.
    CommitTs(Timestamp),
    /// The key has exactly this value.
    Value(Bytes),
    /// The key has exactly this value, and has neither a lease nor an expiry.
    PermanentValue(Bytes),
    /// The key is a counter within these bounds. A missing key counts as 0.
    Counter {
        /// The smallest value that matches.
        min: i64,
        /// The largest value that matches.
        max: i64,
    },
    /// The key does not exist, or its current version was committed at or before this timestamp.
    NotWrittenAfter(Timestamp),
}

impl Expect {
    /// Returns the size that counts towards the limits.
    pub(crate) fn size_bytes(&self) -> usize {
        if let Self::Value(value) | Self::PermanentValue(value) = self {
            value.len()
        } else {
            8
        }
    }

    /// Returns whether a key with this record is in the expected state. `None` means that the key does not
    /// exist.
    pub fn matches(&self, record: Option<&Record>) -> bool {
        match (self, record) {
            (Self::Absent, record) => record.is_none(),
            (Self::Counter { min, max }, record) => {
                let value = record.map_or(Some(0), |record| counter::parse(&record.value));
                value.is_some_and(|value| (*min..=*max).contains(&value))
            }
            (Self::NotWrittenAfter(ts), record) => {
                record.is_none_or(|record| record.commit_ts <= *ts)
            }
            (_, None) => false,
            (Self::Present, Some(_)) => true,
            (Self::Version(version), Some(record)) => record.version == *version,
            (Self::CommitTs(commit_ts), Some(record)) => record.commit_ts == *commit_ts,
            (Self::Value(value), Some(record)) => record.value == *value,
            (Self::PermanentValue(value), Some(record)) => {
                record.value == *value && record.is_permanent()
            }
        }
    }
}

/// A condition of a batch or of a commit.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Condition {
    /// The internal key.
    pub key: Bytes,
    /// The expected state of the key.
    pub expect: Expect,
}
