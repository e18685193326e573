//! The current or past value of a key, with its version metadata.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Timestamp;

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
    /// The id of the lease with which the key expires, or 0 if there is none. Only reads report the lease: in
    /// the results of batches and of compare-and-swaps, this is always 0.
    // Records are stored in the outcomes of commands, whose format has no lease.
    #[serde(skip)]
    pub lease: u64,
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
