//! Conversions of commits and their outcomes.

use bytes::Bytes;

use super::ValidatedRequest;
use super::error::{printable_internal, refusal_to_error};
use super::request::{FeatureOperations, to_user_key};
use crate::{v1, validate};
use kvorum_types::codec::keyspace::{strip_user, user_key, user_range};
use kvorum_types::{
    AbortReason, Conflict, ConflictReason, Error, ErrorKind, KeyRange, Lock, Outcome, Refusal, Result,
    Timestamp, TxnOutcome, TxnPart, TxnWrite,
};

/// Validates a commit. Sorts its keys and merges its ranges, as [`TxnPart`] requires.
pub(super) fn commit_from_proto(commit: v1::CommitRequest) -> Result<ValidatedRequest> {
    validate::commit(&commit)?;
    let start_ts = validate::start_timestamp(commit.start_ts)?;
    let header = validate::header(commit.header.as_ref())?;
    let id = validate::commit_id(header.id, start_ts)?;
    let mut reads: Vec<Bytes> = commit.read_keys.iter().map(|key| user_key(key)).collect();
    reads.sort_unstable();
    let mut writes = commit.writes.into_iter().map(write_from_proto).collect::<Result<Vec<_>>>()?;
    writes.sort_unstable_by(|a, b| a.key().cmp(b.key()));
    let ranges = commit.read_ranges.into_iter().map(|range| KeyRange::new(range.start, range.end));
    let ranges = KeyRange::merge(ranges.map(|range| user_range(&range)).collect());
    let sagas = FeatureOperations {
        starts: commit.saga_starts,
        step: commit.saga_step,
        workflows: commit.workflow_operations,
    };
    Ok(ValidatedRequest::Commit {
        id_unique: id.unique,
        start_ts,
        part: TxnPart { reads, ranges, writes },
        sagas,
    })
}

fn write_from_proto(write: v1::Write) -> Result<TxnWrite> {
    use v1::write::Write;
    match write.write {
        Some(Write::Put(put)) => Ok(TxnWrite::Put { key: user_key(&put.key), value: put.value }),
        Some(Write::Delete(key)) => Ok(TxnWrite::Delete { key: user_key(&key) }),
        Some(Write::Add(add)) => Ok(TxnWrite::Add { key: user_key(&add.key), delta: add.delta }),
        Some(Write::LeasedPut(v1::LeasedPut { key, value, lease })) => {
            Ok(TxnWrite::LeasedPut { key: user_key(&key), value, lease })
        }
        None => Err(Error::invalid("a write of the transaction is empty: set one of put, delete, add")),
    }
}

/// Converts a transaction to a request. Returns `Corrupt` if a key is outside the user keyspace.
pub fn commit_to_proto(
    part: TxnPart,
    start_ts: Timestamp,
    header: Option<v1::Header>,
) -> Result<v1::CommitRequest> {
    let range = |range: KeyRange| {
        // If the range extends to the end of the user keyspace, leave `end` unset.
        let end = range.end.as_ref().and_then(strip_user);
        Ok(v1::KeyRange { start: to_user_key(&range.start)?, end })
    };
    let write = |write: TxnWrite| {
        use v1::write::Write;
        let write = match write {
            TxnWrite::Put { key, value } => Write::Put(v1::PutStep { key: to_user_key(&key)?, value }),
            TxnWrite::Delete { key } => Write::Delete(to_user_key(&key)?),
            TxnWrite::Add { key, delta } => Write::Add(v1::AddStep { key: to_user_key(&key)?, delta }),
            TxnWrite::RestoredPut { .. } => {
                return Err(Error::invalid("only a restore can write restored values"));
            }
            TxnWrite::LeasedPut { key, value, lease } => {
                Write::LeasedPut(v1::LeasedPut { key: to_user_key(&key)?, value, lease })
            }
        };
        Ok(v1::Write { write: Some(write) })
    };
    Ok(v1::CommitRequest {
        header,
        start_ts: start_ts.0,
        read_keys: part.reads.iter().map(to_user_key).collect::<Result<_>>()?,
        read_ranges: part.ranges.into_iter().map(range).collect::<Result<_>>()?,
        writes: part.writes.into_iter().map(write).collect::<Result<_>>()?,
        ..v1::CommitRequest::default()
    })
}

/// Converts the outcome of a commit. Returns an error if the transaction was not committed or its outcome is
/// unknown.
pub fn commit_reply(outcome: Outcome) -> Result<v1::CommitReply> {
    match outcome {
        Outcome::Txn(TxnOutcome::Committed { commit_ts }) => Ok(v1::CommitReply { commit_ts: commit_ts.0 }),
        Outcome::Txn(TxnOutcome::Aborted { reason }) => Err(abort_to_error(&reason)),
        Outcome::Txn(TxnOutcome::AbortedLate) => Err(Error::undetermined(
            "the transaction was rolled back, but an earlier attempt may have committed it: read the keys \
             before retrying",
        )),
        Outcome::Refused(Refusal::FutureId { seen_ts: seen }) => Err(Error::invalid(format!(
            "start_ts {seen} was not yet assigned when the commit arrived: use the timestamp of the reads, \
             never the time of a clock"
        ))),
        Outcome::Refused(refusal) => Err(refusal_to_error(&refusal)),
        // The client has already sent a request of another kind with the same id. This is the outcome of that
        // request (rule R8 in docs/architecture/rules.md).
        _ => Err(Error::invalid(
            "a commit returned the outcome of another kind of request, because its request id was used \
             before: generate a new id for each transaction",
        )),
    }
}

/// Returns the error for a transaction that was aborted for the given reason. Every attempt with the same
/// request id returns this error (rule R8).
pub fn abort_to_error(reason: &AbortReason) -> Error {
    match reason {
        AbortReason::Changed { key, commit_ts } => {
            let message = format!(
                "key {} was changed at {commit_ts}, after the transaction read it: nothing was written; \
                 retry with a new transaction",
                printable_internal(key)
            );
            Error::conflict(message, conflict(ConflictReason::Changed, Some(key), Some(*commit_ts), true))
        }
        AbortReason::Locked(lock) => locked(lock, true),
        AbortReason::Counter(refusal) => {
            let key = match &**refusal {
                Refusal::NotACounter { key } | Refusal::CounterOverflow { key, .. } => Some(key),
                _ => None,
            };
            let error = refusal_to_error(refusal);
            Error::conflict(error.message, conflict(ConflictReason::Counter, key, None, true))
        }
        AbortReason::OverBudget(excess) => {
            let details = conflict(ConflictReason::Other, None, None, true);
            Error { kind: ErrorKind::Invalid, ..Error::conflict(super::error::over_budget(*excess), details) }
        }
        AbortReason::RolledBack => Error::conflict(
            "the transaction took too long and was rolled back: nothing was written; retry with a new \
             transaction",
            conflict(ConflictReason::RolledBack, None, None, true),
        ),
    }
}

/// The error for a lock held by another transaction. For the meaning of `is_final`, see [`Conflict`].
///
/// Errors must not contain the id of another transaction. With this id, a client could commit or abort it.
pub(super) fn locked(lock: &Lock, is_final: bool) -> Error {
    let message = format!(
        "key {} has been locked since {} by another transaction: nothing was written; retry",
        printable_internal(&lock.key),
        lock.prepare_ts
    );
    Error::conflict(
        message,
        conflict(ConflictReason::Locked, Some(&lock.key), Some(lock.prepare_ts), is_final),
    )
}

fn conflict(reason: ConflictReason, key: Option<&Bytes>, ts: Option<Timestamp>, is_final: bool) -> Conflict {
    Conflict { reason, key: key.and_then(strip_user), ts, is_final }
}
