//! A version of a key: its value, its commit timestamp, and the request that wrote it.

use bytes::Bytes;

use super::VersionRow;
use kvorum_types::{Expiry, Record, RecordMetadata, RequestId, Timestamp};

/// A version of a key: a value, or a tombstone if the key was deleted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Version<V = Bytes> {
    pub commit_ts: Timestamp,
    /// The id of the request that wrote this version (rule R8).
    pub id: RequestId,
    /// The timestamp at which the key was created, i.e. the commit timestamp of version 1. 0 for a tombstone.
    pub create_ts: Timestamp,
    /// The number of versions since the key was created, starting at 1. 0 for a tombstone.
    pub number: u64,
    /// The id of the lease with which the key expires.
    pub lease: Option<u64>,
    pub expires_unix_ms: Option<u64>,
    /// The commit timestamp that clients see if the version was restored. Snapshots and conflicts always depend on
    /// `commit_ts`.
    pub original_ts: Option<Timestamp>,
    /// The value, or `None` for a tombstone.
    pub value: Option<V>,
}

/// The value in the row of a version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoredValue {
    Inline(Bytes),
    /// The value is larger than `limits::MAX_INLINE_VALUE_BYTES`, and has its own row in the family `value`.
    Separate {
        size_bytes: u32,
    },
}

impl StoredValue {
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Inline(value) => value.len(),
            Self::Separate { size_bytes } => *size_bytes as usize,
        }
    }
}

impl<V> Version<V> {
    /// Returns what clients see of this version, apart from its value.
    pub(super) fn metadata(&self) -> RecordMetadata {
        RecordMetadata {
            commit_ts: self.original_ts.unwrap_or(self.commit_ts),
            create_ts: self.create_ts,
            version: self.number,
            lease: self.lease.unwrap_or_default(),
            expiry: self.expiry(),
        }
    }

    pub fn expiry(&self) -> Expiry {
        self.expires_unix_ms
            .map_or(Expiry::Never, Expiry::from_unix_ms)
    }

    /// Returns whether the version is a value that has not expired at the timestamp `at`.
    pub fn exists_at(&self, at: Timestamp) -> bool {
        self.value.is_some() && !self.expiry().has_passed(at)
    }

    /// A time to live begins at the version's commit timestamp.
    pub fn with_expiry(self, expiry: Expiry) -> Self {
        Self {
            expires_unix_ms: expiry.fixed(self.commit_ts).unix_ms(),
            ..self
        }
    }

    /// Returns this version with another value.
    pub fn with_value<W>(&self, value: Option<W>) -> Version<W> {
        Version {
            commit_ts: self.commit_ts,
            id: self.id,
            create_ts: self.create_ts,
            number: self.number,
            lease: self.lease,
            expires_unix_ms: self.expires_unix_ms,
            original_ts: self.original_ts,
            value,
        }
    }
}

impl Version {
    /// Creates the version that follows `previous`. It has number 1 if the key did not exist, or had expired.
    pub fn put(
        previous: Option<&VersionRow>,
        commit_ts: Timestamp,
        id: RequestId,
        value: Bytes,
    ) -> Self {
        let mut version = Self {
            commit_ts,
            id,
            create_ts: commit_ts,
            number: 1,
            lease: None,
            expires_unix_ms: None,
            original_ts: None,
            value: Some(value),
        };
        if let Some(previous) = previous
            && previous.version.exists_at(commit_ts)
        {
            version.create_ts = previous.version.create_ts;
            version.number = previous.version.number + 1;
        }
        version
    }

    pub fn tombstone(commit_ts: Timestamp, id: RequestId) -> Self {
        Self {
            commit_ts,
            id,
            create_ts: Timestamp::ZERO,
            number: 0,
            lease: None,
            expires_unix_ms: None,
            original_ts: None,
            value: None,
        }
    }

    /// Returns the record for clients, or `None` for a tombstone.
    pub fn into_record(self) -> Option<Record> {
        let metadata = self.metadata();
        self.value.map(|value| metadata.with_value(value))
    }
}
