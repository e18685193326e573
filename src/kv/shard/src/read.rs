//! Reads of a shard's data in the presence of transaction locks. The server decides when a replica may serve
//! a read; this module defines what the read returns.
//!
//! Reads neither write nor wait. If a read finds a lock that may hide a committed value, it returns the lock.
//! The caller determines whether the transaction is visible to the read (rules R3 and R4), and repeats the
//! whole read with this information. The staged value of a visible transaction is then returned as if it had
//! already been written as a version.
//!
//! Every read receives the lock counts of the replica's state. If there are no locks, the read doesn't search
//! for them. Callers must therefore read the state first, and then create the view. In the opposite order,
//! the view could contain a lock that the state no longer counts, and the read would miss this lock. A lock
//! that is acquired between the two steps does not affect the read, because its prepare timestamp is above
//! every timestamp that may be read with this state.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::participant::lock;
use super::participant::lock_row::{LockKind, StagedMetadata, StoredLock};
use super::{ShardState, TxnCounts};
use kvorum_rows::engine::View;
use kvorum_rows::mvcc::{self, VersionRow};
use kvorum_types::{Error, ErrorKind, KeyRange, Lock, Record, Result, Timestamp, TxnId};

/// Whether a transaction is visible to a read that found one of its locks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TxnVisibility {
    /// The transaction is committed.
    Committed { commit_ts: Timestamp },
    /// The transaction is aborted, still undecided, or committed above the read timestamp. The read ignores
    /// its locks.
    NotVisible,
}

/// The visibility of each transaction that the caller has resolved. It is only valid for one read timestamp.
pub type ResolvedTxns = BTreeMap<TxnId, TxnVisibility>;

/// The result of reading rows that may be locked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReadAttempt<T> {
    Read(T),
    /// Locks that may hide committed values. Determine the visibility of their transactions, and read again.
    Locked(Vec<Lock>),
}

impl<T> ReadAttempt<T> {
    /// Returns the rows if no lock hides any of them.
    ///
    /// # Errors
    ///
    /// `Conflict` if a lock hides a row.
    pub fn unlocked(self) -> Result<T> {
        let locks = match self {
            Self::Read(rows) => return Ok(rows),
            Self::Locked(locks) => locks,
        };
        let Some(Lock { txn, .. }) = locks.first() else {
            return Err(Error::corrupt("a locked page has no locks: report this"));
        };
        let message =
            format!("transaction {txn}, which is being committed, has locked the key: retry");
        Err(Error::new(ErrorKind::Conflict, message))
    }
}

/// Checks that `at` is not before [`ShardState::history_start`].
///
/// # Errors
///
/// `TooOld` otherwise.
pub fn check_in_history(at: Timestamp, history_start: Timestamp) -> Result<()> {
    if at >= history_start {
        return Ok(());
    }
    let message = format!(
        "timestamp {at} is before {history_start}, when this cluster was created or its data was restored: read \
         the data again at a newer timestamp"
    );
    Err(Error::truncated(message, history_start))
}

/// Checks that a read is not below the safe point. Below the safe point, versions may have been removed. All
/// replicas reject such a read, even those that still have the versions. Use [`mvcc::GcWatermarks::protect`]
/// to keep the versions during a read.
///
/// # Errors
///
/// `TooOld` if the read is below the safe point, or before the start of the history.
pub fn check_readable(state: &ShardState, at: Timestamp) -> Result<()> {
    check_in_history(at, state.history_start)?;
    if at >= state.safe_point {
        return Ok(());
    }
    Err(Error::new(
        ErrorKind::TooOld,
        format!(
            "versions at {at} may have been deleted, because shard {} only keeps versions since {}: restart \
             the operation with a newer timestamp",
            state.descriptor.id, state.safe_point
        ),
    ))
}

/// Reads an internal key at the timestamp `at`, or its latest version if `at` is [`Timestamp::MAX`]. Returns
/// [`ReadAttempt::Locked`] if the key has a write lock that was prepared at or before `at`, and the lock's
/// transaction is not in `resolved` (rule R3). The caller must ignore a record that has expired (rule R18).
///
/// # Errors
///
/// Errors of the storage engine; `Corrupt` if a row is malformed.
pub fn read_key(
    view: &dyn View,
    counts: TxnCounts,
    key: &[u8],
    at: Timestamp,
    resolved: &ResolvedTxns,
) -> Result<ReadAttempt<Option<Record>>> {
    let row = match at {
        Timestamp::MAX => mvcc::latest(view, key)?,
        at => mvcc::at(view, key, at)?,
    };
    assert!(
        row.as_ref().is_none_or(|row| row.version.commit_ts <= at),
        "rule R2: a snapshot has no later version"
    );

    // A prepared transaction may write the key, or delete a range that contains it.
    let mut held = None;
    if counts.write_locks() > 0 {
        held = lock::write_lock(view, key)?;
    }
    if held.is_none() && counts.deletion_locks > 0 && row.is_some() {
        let range = KeyRange::single(Bytes::copy_from_slice(key));
        held = lock::deletions(view, counts, &range)?.pop();
    }

    let effect = match held {
        Some(held) => lock_effect(held, at, resolved),
        None => LockEffect::Ignored,
    };
    match effect.read(row, |row| Ok(row.load(view, key)?.into_record()))? {
        KeyRead::Known(record) => Ok(ReadAttempt::Read(record)),
        KeyRead::Locked(lock) => Ok(ReadAttempt::Locked(vec![lock])),
    }
}

/// The result of reading one key.
pub(super) enum KeyRead {
    /// The record of the key, or `None` if the key doesn't exist.
    Known(Option<Record>),
    /// The result depends on the transaction of this lock, which the caller must resolve first.
    Locked(Lock),
}

/// What a lock means for a read of its key.
pub(super) enum LockEffect {
    Ignored,
    /// The visibility of the transaction is not known.
    Unresolved(Lock),
    /// The transaction is committed at or below the read timestamp, so its staged value is visible.
    Committed {
        txn: TxnId,
        commit_ts: Timestamp,
        value: Option<Bytes>,
        metadata: StagedMetadata,
    },
    /// The transaction is committed at or below the read timestamp, and deletes a range that contains the key.
    Deleted,
}

impl LockEffect {
    /// Returns the result of reading a key with this lock and the version `row`. Calls `load` only if the result is
    /// this version.
    pub fn read(
        self,
        row: Option<VersionRow>,
        load: impl FnOnce(VersionRow) -> Result<Option<Record>>,
    ) -> Result<KeyRead> {
        let record = match self {
            Self::Unresolved(lock) => return Ok(KeyRead::Locked(lock)),
            Self::Ignored => match row {
                Some(row) => load(row)?,
                None => None,
            },
            Self::Deleted => None,
            // The staged value will replace `row`: no other version can be written while the key is locked.
            Self::Committed {
                txn,
                commit_ts,
                value,
                metadata,
            } => {
                let version = metadata.version(row.as_ref(), commit_ts, txn, value);
                version.into_record()
            }
        };
        Ok(KeyRead::Known(record))
    }
}

/// Returns the effect of a lock on a read. Read locks don't matter. A snapshot read also ignores locks that
/// were prepared after its timestamp, because a commit timestamp is never below the prepare timestamp.
pub(super) fn lock_effect(held: StoredLock, at: Timestamp, resolved: &ResolvedTxns) -> LockEffect {
    let visibility = resolved.get(&held.txn);
    match (&held.kind, visibility) {
        (LockKind::Read | LockKind::Range { .. }, _) => LockEffect::Ignored,
        _ if held.prepare_ts > at => LockEffect::Ignored,
        (_, None) => LockEffect::Unresolved(held.into_lock()),
        (LockKind::Deletion { .. }, Some(TxnVisibility::Committed { commit_ts }))
            if *commit_ts <= at && held.deletes_at(*commit_ts) =>
        {
            LockEffect::Deleted
        }
        // A lock that was prepared after the commit is not part of it, and is released without a write.
        (LockKind::Write { value, metadata }, Some(&TxnVisibility::Committed { commit_ts }))
            if (held.prepare_ts..=at).contains(&commit_ts) =>
        {
            LockEffect::Committed {
                txn: held.txn,
                commit_ts,
                value: value.clone(),
                metadata: *metadata,
            }
        }
        (_, Some(_)) => LockEffect::Ignored,
    }
}
