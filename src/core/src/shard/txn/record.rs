//! Transaction records and recorded outcomes: the rows of the family `txn`.
//!
//! The key of a row consists of an internal key and a request id. At the primary key of a transaction, the
//! row is the transaction record: STAGING, COMMITTED or ABORTED. At other keys, a row can record the outcome
//! of a command, a refused prepare, a rollback marker (rule R5), or the decision of a transaction that only
//! read in this shard (rule R8).

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use crate::shard::context::{CommandContext, TxnExecution};
use kvorum_storage::engine::{Family, Overlay, View};
use kvorum_storage::journal::Journals;
use kvorum_storage::mvcc;
use kvorum_types::codec::{self, ordered};
use kvorum_types::limits;
use kvorum_types::{AbortReason, KeyRange, Outcome, RequestId, Result, Timestamp, TxnId, TxnOutcome};

/// The value of a row in the family `txn`. `TxnRowKind` must have the same variants in the same order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in crate::shard) enum TxnRow {
    /// The outcome of a command, recorded for retries. Outcomes that a retry can derive from a version are
    /// not recorded.
    Outcome(Outcome),
    /// The transaction is committed if all listed keys are locked (rule R4).
    Staging {
        /// All keys of the transaction.
        listed: Vec<Bytes>,
    },
    /// The transaction is committed, but some participants may not have finished yet (rule R7).
    Committed {
        commit_ts: Timestamp,
        /// The ranges in which the participants hold locks.
        spans: Vec<KeyRange>,
    },
    /// The transaction is aborted, or a rollback marker prevents it from preparing this key (rule R5).
    Aborted { reason: AbortReason },
}

kvorum_types::stored!(TxnRowKind, TxnRow);

impl TxnRow {
    fn result(self) -> Option<TxnOutcome> {
        match self {
            Self::Staging { .. } => None,
            Self::Committed { commit_ts, .. }
            | Self::Outcome(Outcome::Txn(TxnOutcome::Committed { commit_ts })) => {
                Some(TxnOutcome::Committed { commit_ts })
            }
            Self::Aborted { reason } => Some(TxnOutcome::Aborted { reason }),
            // Another kind of command has used this id, so a transaction with the same id can no longer be
            // committed.
            Self::Outcome(_) => Some(TxnOutcome::Aborted { reason: AbortReason::RolledBack }),
        }
    }

    /// Returns the outcome that a retry of the command receives if it finds this row.
    pub(in crate::shard) fn outcome(self) -> Outcome {
        match self {
            Self::Outcome(outcome) => outcome,
            Self::Staging { listed } => Outcome::Txn(TxnOutcome::StillStaging { listed }),
            Self::Committed { commit_ts, .. } => Outcome::Txn(TxnOutcome::Committed { commit_ts }),
            Self::Aborted { reason } => Outcome::Txn(TxnOutcome::Aborted { reason }),
        }
    }
}

fn row_key(key: &[u8], id: RequestId) -> Bytes {
    let mut row = BytesMut::with_capacity(key.len() + 2 + 8 + 16);
    ordered::put_bytes(&mut row, key);
    row.put_u64(id.seen_ts.0);
    row.put_u128(id.unique);
    row.freeze()
}

pub(in crate::shard) fn parse_key(mut row: &[u8]) -> Option<(Bytes, RequestId)> {
    let key = ordered::take_bytes(&mut row)?;
    let seen = Timestamp(ordered::take_u64(&mut row)?);
    let unique = ordered::take_u128(&mut row)?;
    row.is_empty().then_some((key, RequestId { seen_ts: seen, unique }))
}

pub(in crate::shard) fn decode(value: &[u8]) -> Result<TxnRow> {
    codec::decode(value, "a transaction record or recorded outcome")
}

/// Returns the row of the request `id` at `key`, or `None` if there is no such row. A row that garbage
/// collection may remove also counts as absent, so that results don't depend on which replica leads.
pub(in crate::shard) fn get(
    view: &dyn View,
    key: &[u8],
    id: RequestId,
    safe_point: Timestamp,
) -> Result<Option<TxnRow>> {
    let Some(value) = view.get(Family::Txn, &row_key(key, id))? else { return Ok(None) };
    if may_drop_record(id, &value, safe_point)? { Ok(None) } else { decode(&value).map(Some) }
}

/// Writes a row at `key` under the command's id. `existing` is the row that it replaces, as returned by
/// [`get`].
pub(in crate::shard) fn put(
    exec: &mut TxnExecution<'_, '_>,
    key: &[u8],
    existing: Option<&TxnRow>,
    row: &TxnRow,
) {
    exec.counts.committed += u64::from(matches!(row, TxnRow::Committed { .. }));
    if matches!(existing, Some(TxnRow::Committed { .. })) {
        exec.counts.committed = exec.counts.committed.saturating_sub(1);
    }
    exec.overlay.put(Family::Txn, row_key(key, exec.context.id), codec::encode(row));
}

/// Records the outcome of a command. There must be no row of this id at `key` yet.
pub(in crate::shard) fn put_outcome(overlay: &mut Overlay<'_>, key: &[u8], id: RequestId, outcome: Outcome) {
    overlay.put(Family::Txn, row_key(key, id), codec::encode(&TxnRow::Outcome(outcome)));
}

/// Deletes the COMMITTED record of the command's transaction. `key` is the transaction's primary key.
pub(in crate::shard) fn delete(exec: &mut TxnExecution<'_, '_>, key: &[u8]) {
    exec.counts.committed = exec.counts.committed.saturating_sub(1);
    exec.overlay.delete(Family::Txn, row_key(key, exec.context.id));
}

/// Records at `key` that the command's transaction is aborted, so that a later prepare of this key is
/// refused. If a decision is already recorded, it is kept. If the transaction is so old that every prepare
/// would be refused anyway, nothing is recorded.
pub(in crate::shard) fn put_aborted(
    exec: &mut TxnExecution<'_, '_>,
    key: &[u8],
    reason: AbortReason,
) -> Result<()> {
    let existing = get(&*exec.overlay, key, exec.context.id, exec.context.safe_point)?;
    if exec.context.too_old().is_none() && existing.clone().and_then(TxnRow::result).is_none() {
        put(exec, key, existing.as_ref(), &TxnRow::Aborted { reason });
    }
    Ok(())
}

/// Returns the commit timestamp of transaction `id` if it wrote a version of `key`.
pub(in crate::shard) fn version_commit_ts(
    view: &dyn View,
    journals: Journals<'_>,
    key: &[u8],
    id: TxnId,
    safe_point: Timestamp,
) -> Result<Option<Timestamp>> {
    let newest = mvcc::current(view, key, safe_point)?;
    let written = mvcc::written_by(view, journals, key, newest.as_ref(), id, safe_point)?;
    Ok(written.map(|row| row.version.commit_ts))
}

/// Returns the result of the command's transaction if it is known (rule R8).
///
/// If the key `first_written` has a version from this transaction, the transaction is committed. Otherwise,
/// the result is in the transaction's rows at `keys`. If one row records a commit and another an abort, the
/// transaction is committed: a late recovery may have recorded an abort at a key that was only read.
pub(in crate::shard) fn find_result<'k>(
    view: &dyn View,
    context: CommandContext<'_>,
    first_written: Option<&Bytes>,
    keys: impl IntoIterator<Item = &'k Bytes>,
) -> Result<Option<TxnOutcome>> {
    if let Some(key) = first_written
        && let Some(commit_ts) =
            version_commit_ts(view, context.journals, key, context.id, context.safe_point)?
    {
        return Ok(Some(TxnOutcome::Committed { commit_ts }));
    }
    let mut known = None;
    for key in keys {
        match get(view, key, context.id, context.safe_point)?.and_then(TxnRow::result) {
            Some(committed @ TxnOutcome::Committed { .. }) => return Ok(Some(committed)),
            decided => known = known.or(decided),
        }
    }
    Ok(known)
}

/// Returns whether garbage collection may remove a row of the family `txn`. It never removes STAGING and
/// COMMITTED records: only commands replace or delete them. It may remove other rows once the request id
/// `id` is so old that every command with this id is refused as `TooOld`.
pub(crate) fn may_drop_record(id: RequestId, value: &[u8], safe_point: Timestamp) -> Result<bool> {
    if id.seen_ts.ms() + limits::MAX_COMMAND_AGE_MS >= safe_point.ms() {
        return Ok(false);
    }
    let (kind, _) = codec::decode_prefix(value, ROW)?;
    Ok(match kind {
        TxnRowKind::Outcome | TxnRowKind::Aborted => true,
        TxnRowKind::Staging | TxnRowKind::Committed => false,
    })
}

const ROW: &str = "a transaction record or recorded outcome";

/// The enum variant at the start of an encoded `TxnRow`.
#[derive(Serialize, Deserialize)]
enum TxnRowKind {
    Outcome,
    Staging,
    Committed,
    Aborted,
}

/// Returns whether a row of the family `txn` is a COMMITTED record. Only its first bytes are decoded, since
/// outcomes may be large.
pub(crate) fn is_committed(value: &[u8]) -> Result<bool> {
    let (kind, _) = codec::decode_prefix(value, ROW)?;
    Ok(matches!(kind, TxnRowKind::Committed))
}
