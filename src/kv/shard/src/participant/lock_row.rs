//! The stored form of a lock. Each lock is one row, whose key begins with the locked key in an order-preserving encoding:
//!
//! ```text
//! lock                        row key
//! write of "a"                "a"  WRITE_LOCK
//! read of "a"                 "a"  READ_LOCK      transaction id
//! read of "a".."f"            "a"  RANGE_LOCK     transaction id  BOUNDED "f"
//! deletion of all from "a"    "a"  DELETION_LOCK  transaction id  UNBOUNDED
//! ```
//!
//! A key has at most one write lock, so that row needs no transaction id in its key. The row's value is a `LockValue`.
//! A write lock contains the *staged* value: the value that the key receives if the transaction commits.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::TxnCounts;
use kvorum_rows::mvcc::{Version, VersionRow};
use kvorum_types::codec::ordered;
use kvorum_types::{
    CommitWindow, Error, Expiry, KeyRange, Lock, Result, Timestamp, TxnId, TxnWrite, VersionOrigin,
    codec,
};

pub(super) const WRITE_LOCK: u8 = 1;
pub(super) const READ_LOCK: u8 = 2;
pub(super) const RANGE_LOCK: u8 = 3;
pub(super) const DELETION_LOCK: u8 = 4;
/// In the row key of a range lock, this byte precedes the end of the range. If the range has no end, the byte
/// `UNBOUNDED` is there instead.
pub(super) const BOUNDED: u8 = 1;
pub(super) const UNBOUNDED: u8 = 0;

/// The metadata that a write specifies for its new version.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StagedMetadata {
    pub lease: Option<u64>,
    origin: Option<VersionOrigin>,
    pub expiry: Expiry,
}

impl StagedMetadata {
    pub fn of(write: &TxnWrite) -> Self {
        let origin = match write {
            TxnWrite::Put { options, .. } => options.origin.as_deref().copied(),
            TxnWrite::Delete { .. } | TxnWrite::Add { .. } => None,
        };
        Self {
            lease: write.lease(),
            origin,
            expiry: write.expiry(),
        }
    }

    /// Returns the version that follows `previous`, or a tombstone if `value` is `None`.
    pub fn version(
        self,
        previous: Option<&VersionRow>,
        commit_ts: Timestamp,
        txn: TxnId,
        value: Option<Bytes>,
    ) -> Version {
        let Some(value) = value else {
            return Version::tombstone(commit_ts, txn);
        };
        let mut new = Version::put(previous, commit_ts, txn, value);
        if let Some(VersionOrigin {
            commit_ts,
            create_ts,
            version,
        }) = self.origin
        {
            new.original_ts = Some(commit_ts);
            new.create_ts = create_ts;
            new.number = version;
        }
        Version {
            lease: self.lease,
            ..new.with_expiry(self.expiry)
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LockKind {
    Read,
    Write {
        /// The value to write, or `None` to delete the key.
        value: Option<Bytes>,
        metadata: StagedMetadata,
    },
    /// A lock on a range that was read. The range starts at `StoredLock::key`.
    Range {
        /// The first key after the range, or `None` if it is unbounded.
        end: Option<Bytes>,
    },
    /// A lock on a range whose keys are deleted, with the same bounds as `Range`.
    Deletion {
        end: Option<Bytes>,
    },
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredLock {
    /// The locked key, or the start of the locked range.
    pub key: Bytes,
    pub txn: TxnId,
    /// The transaction's primary key, where its record is stored.
    pub primary: Bytes,
    pub prepare_ts: Timestamp,
    /// See [`CommitWindow::expires_at`].
    pub expires_at: Option<Timestamp>,
    pub kind: LockKind,
    /// The row keys of all other locks that the same command acquired. With this list, a `ResolveLocks` command
    /// finds the locks without a search. Only the first lock of the command has this list, and only if it is
    /// not a range lock.
    pub others: Option<Vec<Bytes>>,
}

impl StoredLock {
    /// Returns the information that is reported to blocked readers and commands.
    pub fn into_lock(self) -> Lock {
        let Self {
            key,
            txn,
            primary,
            prepare_ts,
            ..
        } = self;
        Lock {
            key,
            txn,
            primary,
            prepare_ts,
        }
    }

    pub fn window(&self) -> CommitWindow {
        CommitWindow {
            prepare_ts: self.prepare_ts,
            expires_at: self.expires_at,
        }
    }

    pub fn is_write(&self) -> bool {
        matches!(self.kind, LockKind::Write { .. })
    }

    pub fn is_deletion(&self) -> bool {
        matches!(self.kind, LockKind::Deletion { .. })
    }

    pub(super) fn is_on_range(&self) -> bool {
        matches!(
            self.kind,
            LockKind::Range { .. } | LockKind::Deletion { .. }
        )
    }

    /// Returns whether a deletion lock is part of its transaction's commit. A newer lock comes from a delayed copy of
    /// the prepare, and its range may contain keys that were written after the commit.
    pub fn deletes_at(&self, commit_ts: Timestamp) -> bool {
        self.prepare_ts < commit_ts
    }

    /// Returns the locked keys.
    pub fn range(&self) -> KeyRange {
        match &self.kind {
            LockKind::Range { end } | LockKind::Deletion { end } => {
                KeyRange::new(self.key.clone(), end.clone())
            }
            LockKind::Read | LockKind::Write { .. } => KeyRange::single(self.key.clone()),
        }
    }

    /// Returns a part of a lock on a range.
    pub(super) fn with_range(&self, KeyRange { start, end }: KeyRange) -> Self {
        let kind = if self.is_deletion() {
            LockKind::Deletion { end }
        } else {
            LockKind::Range { end }
        };
        Self {
            key: start,
            kind,
            ..self.clone()
        }
    }

    /// Applies `change` to the counts that include this lock: the number of all locks and, except for a
    /// write lock, the number of locks of this kind.
    pub(super) fn count(&self, counts: &mut TxnCounts, change: impl Fn(&mut u64)) {
        change(&mut counts.locks);
        match self.kind {
            LockKind::Write { .. } => {}
            LockKind::Read => change(&mut counts.read_locks),
            LockKind::Range { .. } => change(&mut counts.range_locks),
            LockKind::Deletion { .. } => change(&mut counts.deletion_locks),
        }
    }
}

/// Whether a row key belongs to a range lock or a deletion lock.
pub fn is_range_row(mut row: &[u8]) -> bool {
    ordered::take_bytes(&mut row).is_some()
        && matches!(row.first(), Some(&(RANGE_LOCK | DELETION_LOCK)))
}

/// Returns the keys that the lock with this row key may change, or `None` if it only protects a read. Returns all keys
/// if the row key is malformed.
pub fn keys_changed_by_lock(mut row: &[u8]) -> Option<KeyRange> {
    let Some(key) = ordered::take_bytes(&mut row) else {
        return Some(KeyRange::all());
    };
    let end = match row.split_off_first() {
        Some(&(READ_LOCK | RANGE_LOCK)) => return None,
        Some(&WRITE_LOCK) => return Some(KeyRange::single(key)),
        Some(&DELETION_LOCK) => ordered::take_id(&mut row).and_then(|_| decode_end(row)),
        _ => None,
    };
    Some(end.map_or_else(KeyRange::all, |end| KeyRange::new(key, end)))
}

/// Decodes the rest of a row key after the transaction id. Returns `None` if it is malformed.
fn decode_end(rest: &[u8]) -> Option<Option<Bytes>> {
    match rest {
        [UNBOUNDED] => Some(None),
        [BOUNDED, end @ ..] => Some(Some(Bytes::copy_from_slice(end))),
        _ => None,
    }
}

/// Decodes a lock from the key and the value of its row.
pub fn decode(row: &Bytes, value: &[u8]) -> Result<StoredLock> {
    let malformed = || Error::corrupt(format!("the row {} is not a lock", hex::encode(row)));

    // The value is a `LockValue`, followed by the metadata of a write if it has any.
    let (lock_value, used) = codec::decode_prefix::<LockValue>(value, "a lock")?;
    let LockValue {
        txn,
        primary,
        prepare_ts,
        expires_at,
        staged,
        others,
    } = lock_value;
    let metadata = match &value[used..] {
        [] => StagedMetadata::default(),
        rest => codec::decode(rest, "a lock")?,
    };

    // The row key has the locked key and the kind. Depending on the kind, the transaction id and an end follow.
    let mut input = &row[..];
    let key = ordered::take_bytes(&mut input).ok_or_else(malformed)?;
    let kind = *input.split_off_first().ok_or_else(malformed)?;
    if kind != WRITE_LOCK && ordered::take_id(&mut input) != Some(txn) {
        return Err(malformed());
    }
    let end = || decode_end(input).ok_or_else(malformed);
    let kind = match kind {
        WRITE_LOCK => LockKind::Write {
            value: staged,
            metadata,
        },
        READ_LOCK if input.is_empty() => LockKind::Read,
        RANGE_LOCK => LockKind::Range { end: end()? },
        DELETION_LOCK => LockKind::Deletion { end: end()? },
        _ => return Err(malformed()),
    };
    Ok(StoredLock {
        key,
        txn,
        primary,
        prepare_ts,
        expires_at,
        kind,
        others,
    })
}

/// Returns the staged value in the value of a lock's row, or `None` if it has none or is malformed.
pub fn staged_value(value: &[u8]) -> Option<Bytes> {
    let (LockValue { staged, .. }, _) = codec::decode_prefix(value, "a lock").ok()?;
    staged
}

/// The value of a lock's row. The [`StagedMetadata`] follows, unless it is empty.
#[derive(Serialize, Deserialize)]
pub(super) struct LockValue {
    pub txn: TxnId,
    pub primary: Bytes,
    pub prepare_ts: Timestamp,
    pub expires_at: Option<Timestamp>,
    /// The staged value of a write lock; `None` for deletions and for other kinds of locks.
    pub staged: Option<Bytes>,
    pub others: Option<Vec<Bytes>>,
}

/// The first fields of a [`LockValue`], which can be decoded without the staged value.
#[derive(Serialize, Deserialize)]
pub(super) struct LockValueHead(pub TxnId, pub Bytes, pub Timestamp);

kvorum_types::stored!(LockValue, LockValueHead, StagedMetadata);
