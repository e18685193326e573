//! Transaction records and recorded outcomes: the rows of the family `txn`.
//!
//! The key of a row consists of an internal key and a request id. At the primary key of a transaction, the
//! row is the transaction record: STAGING, COMMITTED or ABORTED. At other keys, a row can record the outcome
//! of a command, a refused prepare, a rollback marker (rule R5), or the decision of a transaction that only
//! read in this shard (rule R8).

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use crate::context::CommandContext;
use kvorum_rows::engine::{Family, View};
use kvorum_types::codec::{self, ordered};
use kvorum_types::limits;
use kvorum_types::{AbortReason, KeyRange, Outcome, RequestId, Result, Timestamp, TxnOutcome};

/// The value of a row in the family `txn`. `TxnRowKind` must have the same variants in the same order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TxnRow {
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
    /// Returns the final decision that this row implies for a transaction, or `None` if it is still undecided. In
    /// contrast, [`outcome`](Self::outcome) is the reply to a command of any kind, and also exists for a STAGING record.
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
            Self::Outcome(_) => Some(TxnOutcome::Aborted {
                reason: AbortReason::RolledBack,
            }),
        }
    }

    /// Returns the outcome that a retry of the command receives if it finds this row.
    pub fn outcome(self) -> Outcome {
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
    ordered::put_id(&mut row, id);
    row.freeze()
}

pub fn parse_key(mut row: &[u8]) -> Option<(Bytes, RequestId)> {
    let key = ordered::take_bytes(&mut row)?;
    let id = ordered::take_id(&mut row)?;
    row.is_empty().then_some((key, id))
}

pub fn decode(value: &[u8]) -> Result<TxnRow> {
    codec::decode(value, ROW)
}

/// Returns the row of the request `id` at `key`, or `None` if there is no such row. A row that garbage
/// collection may remove also counts as absent, so that results don't depend on which replica leads.
pub fn get(
    view: &dyn View,
    key: &[u8],
    id: RequestId,
    safe_point: Timestamp,
) -> Result<Option<TxnRow>> {
    let Some(value) = view.get(Family::Txn, &row_key(key, id))? else {
        return Ok(None);
    };
    if may_drop_record(id, &value, safe_point)? {
        Ok(None)
    } else {
        decode(&value).map(Some)
    }
}

/// Returns the row at `key` that has the request id of the current command. See [`get`].
pub fn own(context: &CommandContext<'_, '_>, key: &[u8]) -> Result<Option<TxnRow>> {
    get(context.view(), key, context.id, context.state.safe_point)
}

/// Writes a row at `key` under the command's id. It must not replace a COMMITTED record.
pub fn put(context: &mut CommandContext<'_, '_>, key: &[u8], row: &TxnRow) {
    context.state.counts.committed += u64::from(matches!(row, TxnRow::Committed { .. }));
    context
        .overlay
        .put(Family::Txn, row_key(key, context.id), codec::encode(row));
}

/// Deletes the COMMITTED record of the command's transaction. `key` is the transaction's primary key.
pub fn delete(context: &mut CommandContext<'_, '_>, key: &[u8]) {
    context.state.counts.committed = context.state.counts.committed.saturating_sub(1);
    context
        .overlay
        .delete(Family::Txn, row_key(key, context.id));
}

/// Records at `key` that the command's transaction is aborted, so that a later prepare of this key is
/// refused. If a decision is already recorded, it is kept. If the transaction is so old that every prepare
/// would be refused anyway, nothing is recorded.
pub fn put_aborted(
    context: &mut CommandContext<'_, '_>,
    key: &[u8],
    reason: AbortReason,
) -> Result<()> {
    let is_decided = own(context, key)?.and_then(TxnRow::result).is_some();
    let is_too_old = context.too_old().is_some();
    if !is_too_old && !is_decided {
        put(context, key, &TxnRow::Aborted { reason });
    }
    Ok(())
}

/// Returns the result of the command's transaction if it is known (rule R8).
///
/// If the key `first_written` has a version from this transaction, the transaction is committed. Otherwise,
/// the result is in the transaction's rows at `keys`. If one row records a commit and another an abort, the
/// transaction is committed: a late recovery may have recorded an abort at a key that was only read.
pub fn find_result<'k>(
    context: &CommandContext<'_, '_>,
    first_written: Option<&Bytes>,
    keys: impl IntoIterator<Item = &'k Bytes>,
) -> Result<Option<TxnOutcome>> {
    if let Some(key) = first_written
        && let Some(row) = context.own_version(key, context.current(key)?.as_ref())?
    {
        return Ok(Some(TxnOutcome::Committed {
            commit_ts: row.version.commit_ts,
        }));
    }
    let mut known = None;
    for key in keys {
        match own(context, key)?.and_then(TxnRow::result) {
            Some(committed @ TxnOutcome::Committed { .. }) => return Ok(Some(committed)),
            decided => known = known.or(decided),
        }
    }

    // A counter's refusal says that the reads of its part were valid. After a merge, the part may have further reads, which
    // nobody has validated (rule R19).
    if let Some(TxnOutcome::Aborted {
        reason: reason @ AbortReason::Counter(_),
    }) = &mut known
        && context.state.range_since > context.id.seen_ts
    {
        *reason = AbortReason::RolledBack;
    }
    Ok(known)
}

/// Returns whether garbage collection may remove a row of the family `txn`. It never removes STAGING and
/// COMMITTED records: only commands replace or delete them. It may remove other rows once the request id
/// `id` is so old that every command with this id is refused as `TooOld`.
pub fn may_drop_record(id: RequestId, value: &[u8], safe_point: Timestamp) -> Result<bool> {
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
pub fn is_committed(value: &[u8]) -> Result<bool> {
    let (kind, _) = codec::decode_prefix(value, ROW)?;
    Ok(matches!(kind, TxnRowKind::Committed))
}
