//! Changes as the changelog delivers them: committed transactions and the keys that each one changed.

use bytes::Bytes;

use super::{Expiry, Timestamp, limits};

/// The value that a key had before a change.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum BeforeImage {
    /// The consumer did not request before-images.
    #[default]
    NotRequested,
    /// The key did not exist.
    Absent,
    /// The previous value.
    Value(Bytes),
    /// The previous value was left out because the transaction's before-images exceed the size limit.
    /// `Client::value_before` returns it.
    TooLarge,
}

/// The metadata of the version that a change has replaced. The fields are those of a [`Record`](super::Record).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplacedVersion {
    /// The commit timestamp.
    pub commit_ts: Timestamp,
    /// The timestamp at which the key was created.
    pub create_ts: Timestamp,
    /// The version number.
    pub version: u64,
    /// The id of the lease, or 0.
    pub lease: u64,
    /// When the version expires.
    pub expiry: Expiry,
}

/// The change of one key by a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// The new value, or `None` if the key was deleted.
    pub value: Option<Bytes>,
    /// The commit timestamp of the key's first version; zero if the key was deleted.
    pub create_ts: Timestamp,
    /// The version number, counted from 1 since the key was created; zero if the key was deleted.
    pub version: u64,
    /// The previous value, if it was requested. It may have expired without a change of its own.
    pub before: BeforeImage,
    /// The id of the lease with which the key expires, or 0 if there is none.
    pub lease: u64,
    /// When the new version expires. For a deletion, when the key has expired, or `Never` if it was deleted before.
    pub expiry: Expiry,
    /// The metadata of the previous version, if previous values were requested and the key existed.
    pub replaced: Option<ReplacedVersion>,
    /// Set if the value was restored or imported: the commit timestamp that reads report, and conditions compare.
    pub original_ts: Option<Timestamp>,
}

impl Change {
    /// Returns whether the change deletes a key that has expired.
    pub fn is_expiry(&self) -> bool {
        self.value.is_none() && self.expiry != Expiry::Never
    }

    /// Returns the size of the key, the new value and the previous value, in bytes.
    pub fn size_bytes(&self) -> usize {
        let before = match &self.before {
            BeforeImage::Value(value) => value.len(),
            BeforeImage::NotRequested | BeforeImage::Absent | BeforeImage::TooLarge => 0,
        };
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len) + before
    }
}

/// All changes that one transaction made to the subscribed keys. A single write outside of a transaction
/// counts as a transaction. Each key appears once.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Changes {
    /// The commit timestamp, which is unique to this transaction.
    pub commit_ts: Timestamp,
    /// The changes, in key order.
    pub changes: Vec<Change>,
}

impl Changes {
    /// Returns the size of all keys, new values and previous values, in bytes.
    pub fn size_bytes(&self) -> usize {
        self.changes.iter().map(Change::size_bytes).sum()
    }

    /// Returns an upper bound for the size of the changes in a message, in bytes.
    pub fn encoded_bytes(&self) -> usize {
        self.size_bytes() + self.changes.len() * limits::CHANGE_OVERHEAD_BYTES
    }
}
