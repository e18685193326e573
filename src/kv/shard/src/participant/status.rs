//! Queries about transactions: their status, their locks, and which of them must be recovered. The server
//! decides when a replica may answer them.

use bytes::Bytes;

use super::lock;
use super::record::{self, TxnRow, is_committed};
use crate::ShardState;
use kvorum_rows::engine::{Family, View};
use kvorum_rows::mvcc;
use kvorum_types::{
    CommitWindow, Direction, Error, KeyRange, Lock, Outcome, Result, Timestamp, TxnId, TxnOutcome,
    TxnStatus,
};

/// Returns the status of a transaction at its primary key. If there is no transaction record, a version that
/// the transaction wrote to this key still proves the commit (rule R6 in docs/architecture/rules.md). `Missing`
/// means that neither exists. It does not mean that the transaction was aborted.
///
/// `view` and `state` must come from the same replica. The caller must first wait until this replica has
/// applied all writes that the status has to reflect.
///
/// # Errors
///
/// Errors of the storage engine; `Corrupt` if a row is malformed.
pub fn txn_status(
    view: &dyn View,
    state: &ShardState,
    primary: &[u8],
    id: TxnId,
) -> Result<TxnStatus> {
    let committed = |commit_ts, spans| TxnStatus::Committed { commit_ts, spans };
    match record::get(view, primary, id, state.safe_point)? {
        Some(TxnRow::Staging { listed }) => return Ok(TxnStatus::Staging { listed }),
        Some(TxnRow::Committed { commit_ts, spans }) => return Ok(committed(commit_ts, spans)),
        Some(TxnRow::Outcome(Outcome::Txn(TxnOutcome::Committed { commit_ts }))) => {
            return Ok(committed(commit_ts, Vec::new()));
        }
        Some(TxnRow::Aborted { .. }) => return Ok(TxnStatus::Aborted),
        Some(TxnRow::Outcome(_)) | None => {}
    }

    let current = mvcc::current(view, primary, state.safe_point)?;
    let written = mvcc::written_by(
        view,
        state.histories(),
        primary,
        current.as_ref(),
        id,
        state.safe_point,
    )?;
    Ok(written.map_or(TxnStatus::Missing, |row| {
        committed(row.version.commit_ts, Vec::new())
    }))
}

/// Returns the resolved timestamp of a replica: the data at or below it will not change any more. It is
/// `closed`, or just below the oldest write lock if that is lower. The replica must have applied everything
/// up to `closed`.
///
/// # Errors
///
/// Errors of the storage engine; `Corrupt` if a lock cannot be decoded.
pub fn resolved_ts(view: &dyn View, state: &ShardState, closed: Timestamp) -> Result<Timestamp> {
    let oldest = lock::oldest_write_lock(view, state.counts, &state.descriptor.range)?;
    Ok(oldest.map_or(closed, |oldest| closed.min(oldest.prepare_ts.prev())))
}

/// Returns the lock's window if the transaction holds a lock on the key or on a range that starts at the
/// key.
///
/// # Errors
///
/// Errors of the storage engine; `Corrupt` if a lock cannot be decoded.
pub fn locked_at(view: &dyn View, key: &[u8], id: TxnId) -> Result<Option<CommitWindow>> {
    if let Some(held) = lock::own_lock(view, key, id)? {
        return Ok(Some(held.window()));
    }
    Ok(
        lock::find(lock::range_locks_from(view, key), |held| held.txn == id)?
            .map(|held| held.window()),
    )
}

/// Returns the locks in `range` that were acquired before the timestamp `before`, sorted by key. `range`
/// contains internal keys. Only one lock of each transaction is returned, and at most `limit` locks.
/// Transactions for which `known` returns true are skipped. A leader uses this to find transactions to
/// recover (rules R5 and R11).
///
/// # Errors
///
/// Errors of the storage engine; `Corrupt` if a lock cannot be decoded.
pub fn expired_locks(
    view: &dyn View,
    range: &KeyRange,
    before: Timestamp,
    limit: usize,
    known: impl Fn(TxnId) -> bool,
) -> Result<Vec<Lock>> {
    let mut expired: Vec<Lock> = Vec::new();
    for held in lock::scan(view, range, Direction::Forward) {
        let held = held?;
        if held.prepare_ts < before
            && !known(held.txn)
            && expired.iter().all(|lock| lock.txn != held.txn)
        {
            if expired.len() >= limit {
                break;
            }
            expired.push(held.into_lock());
        }
    }
    Ok(expired)
}

/// A committed transaction whose record still exists, because some participants may not have finished.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnfinishedTxn {
    pub txn: TxnId,
    /// The primary key, where the record is stored.
    pub primary: Bytes,
    pub commit_ts: Timestamp,
    /// The ranges in which the participants hold locks.
    pub spans: Vec<KeyRange>,
}

/// The COMMITTED records of a shard.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CommittedRecords {
    /// The transactions for which the parameter `known` of [`unfinished_txns`] returned false, sorted by
    /// primary key.
    pub unfinished: Vec<UnfinishedTxn>,
    /// The number of all records, or `None` if the search stopped at the limit.
    pub total: Option<u64>,
}

/// Returns up to `limit` COMMITTED records whose primary keys are in `range`. `range` contains internal keys.
/// Transactions for which `known` returns true are skipped. A new leader calls this to find the transactions
/// that it has to complete (rules R7 and R11).
///
/// This reads all rows of the family `txn` in the range. Call it only if `counts.committed` is not 0.
///
/// # Errors
///
/// Errors of the storage engine; `Corrupt` if a row is malformed.
pub fn unfinished_txns(
    view: &dyn View,
    range: &KeyRange,
    limit: usize,
    known: impl Fn(TxnId) -> bool,
) -> Result<CommittedRecords> {
    let mut found = Vec::new();
    let mut total = 0;
    for row in view.scan(
        Family::Txn,
        &mvcc::family_range(Family::Txn, range),
        Direction::Forward,
    ) {
        let (row, value) = row?;
        if found.len() >= limit {
            return Ok(CommittedRecords {
                unfinished: found,
                total: None,
            });
        }
        if is_committed(&value)?
            && let TxnRow::Committed { commit_ts, spans } = record::decode(&value)?
        {
            let (primary, txn) = record::parse_key(&row).ok_or_else(|| {
                Error::corrupt(format!(
                    "the row {} is not a transaction record",
                    hex::encode(&row)
                ))
            })?;
            total += 1;
            if known(txn) {
                continue;
            }
            found.push(UnfinishedTxn {
                txn,
                primary,
                commit_ts,
                spans,
            });
        }
    }

    Ok(CommittedRecords {
        unfinished: found,
        total: Some(total),
    })
}
