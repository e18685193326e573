//! Conversions of outcomes and replies.

use bytes::Bytes;

use super::error::{abort_to_error, error_from_proto, refusal_to_error};
use super::printable;
use crate::v1;
use crate::v1::session_reply::Reply;
use kvorum_types::codec::keyspace::USER;
use kvorum_types::{
    BatchResult, Error, Expiry, NodeId, Operation, Outcome, ReadInfo, ReadLevel, Record, Refusal,
    ReplicaRole, Result, Timestamp, TxnOutcome,
};

pub fn record_to_proto(record: Record) -> v1::Record {
    v1::Record {
        value: record.value,
        commit_ts: record.commit_ts.0,
        create_ts: record.create_ts.0,
        version: record.version,
        lease: record.lease,
        expires_unix_ms: record.expiry.unix_ms().unwrap_or_default(),
    }
}

#[inline]
pub fn record_from_proto(record: v1::Record) -> Record {
    Record {
        value: record.value,
        commit_ts: Timestamp(record.commit_ts),
        create_ts: Timestamp(record.create_ts),
        version: record.version,
        lease: record.lease,
        expiry: Expiry::from_unix_ms(record.expires_unix_ms),
    }
}

/// Converts a row of a scan and removes the keyspace byte of its key. Returns `Corrupt` if the key is outside
/// the user keyspace.
pub fn row_to_proto(key: Bytes, record: Record) -> Result<v1::Row> {
    let key = key.slice_ref(scanned_user_key(&key)?);
    Ok(v1::Row {
        key,
        record: Some(record_to_proto(record)),
    })
}

#[inline]
pub(crate) fn scanned_user_key(key: &[u8]) -> Result<&[u8]> {
    key.strip_prefix(&[USER]).ok_or_else(|| {
        Error::corrupt(format!(
            "a scan returned row {}, which is outside the user keyspace",
            printable(key)
        ))
    })
}

#[inline]
pub fn row_from_proto(row: v1::Row) -> Result<(Bytes, Record)> {
    let missing = || {
        Error::corrupt(format!(
            "the peer sent the row {} without a record",
            printable(&row.key)
        ))
    };
    let record = row.record.ok_or_else(missing)?;
    Ok((row.key, record_from_proto(record)))
}

pub fn get_reply(record: Option<Record>, read_info: v1::ReadInfo) -> v1::GetReply {
    v1::GetReply {
        record: record.map(record_to_proto),
        read_info: Some(read_info),
    }
}

/// Creates the reply of a `GetMany` call. The records are in the order of the requested keys.
pub fn get_many_reply(
    records: Vec<Option<Record>>,
    at: Timestamp,
    read_info: Vec<v1::ReadInfo>,
) -> v1::GetManyReply {
    let records = records
        .into_iter()
        .map(|record| v1::MaybeRecord {
            record: record.map(record_to_proto),
        })
        .collect();
    v1::GetManyReply {
        records,
        at_ts: at.0,
        read_info,
    }
}

pub fn read_info_to_proto(read_info: ReadInfo) -> v1::ReadInfo {
    use v1::read_info::{Level, Role};
    let role = match read_info.role {
        ReplicaRole::Leader => Role::Leader,
        ReplicaRole::Follower => Role::Follower,
    };
    let level = match read_info.level {
        ReadLevel::Linearizable => Level::Linearizable,
        ReadLevel::Snapshot => Level::Snapshot,
        ReadLevel::Bounded => Level::Bounded,
    };
    v1::ReadInfo {
        node: read_info.node.0,
        role: role.into(),
        level: level.into(),
        at_ts: read_info.at_ts.0,
        staleness_ms: u32::try_from(read_info.staleness_ms).unwrap_or(u32::MAX),
        asked_leader: read_info.asked_leader,
        load: read_info.load,
        slow_nodes: Vec::new(),
    }
}

/// Converts the information about a read. Returns `None` if it is incomplete.
pub fn read_info_from_proto(read_info: &v1::ReadInfo) -> Option<ReadInfo> {
    use v1::read_info::{Level, Role};
    let role = match read_info.role() {
        Role::Leader => ReplicaRole::Leader,
        Role::Follower => ReplicaRole::Follower,
        Role::Unspecified => return None,
    };
    let level = match read_info.level() {
        Level::Linearizable => ReadLevel::Linearizable,
        Level::Snapshot => ReadLevel::Snapshot,
        Level::Bounded => ReadLevel::Bounded,
        Level::Unspecified => return None,
    };
    Some(ReadInfo {
        node: NodeId(read_info.node),
        role,
        level,
        at_ts: Timestamp(read_info.at_ts),
        staleness_ms: read_info.staleness_ms.into(),
        asked_leader: read_info.asked_leader,
        load: read_info.load,
    })
}

/// Converts the outcome of a write. Returns an error if the write was refused.
///
/// A new operation needs an arm for each of its outcomes. The compiler doesn't report a missing arm, because the last
/// arm treats all other pairs as a reused request id.
pub fn write_reply(operation: &Operation, outcome: Outcome) -> Result<Reply> {
    let swap = |swapped, at: Timestamp| v1::CompareAndSwapReply {
        swapped,
        commit_ts: at.0,
        ..Default::default()
    };
    Ok(match (operation, outcome) {
        (
            Operation::Put { .. },
            Outcome::Put {
                commit_ts,
                version,
                create_ts,
            },
        ) => Reply::Put(v1::PutReply {
            commit_ts: commit_ts.0,
            version,
            create_ts: create_ts.0,
        }),
        (Operation::Delete { .. }, Outcome::Deleted { commit_ts, existed }) => {
            Reply::Delete(v1::DeleteReply {
                commit_ts: commit_ts.0,
                existed,
            })
        }
        (
            Operation::CompareAndSwap { .. },
            Outcome::Put {
                commit_ts,
                version,
                create_ts,
            },
        ) => {
            let create_ts = create_ts.0;
            Reply::CompareAndSwap(v1::CompareAndSwapReply {
                version,
                create_ts,
                ..swap(true, commit_ts)
            })
        }
        (Operation::CompareAndSwap { .. }, Outcome::Deleted { commit_ts, .. }) => {
            Reply::CompareAndSwap(swap(true, commit_ts))
        }
        (Operation::CompareAndSwap { .. }, Outcome::NotMatched { commit_ts, current }) => {
            let current = current.map(record_to_proto);
            Reply::CompareAndSwap(v1::CompareAndSwapReply {
                current,
                ..swap(false, commit_ts)
            })
        }
        (Operation::Add { .. }, Outcome::Added { commit_ts, value }) => Reply::Add(v1::AddReply {
            commit_ts: commit_ts.0,
            value,
        }),
        (
            Operation::Batch { .. },
            Outcome::Batch {
                commit_ts,
                succeeded,
                results,
            },
        ) => {
            let results = results.into_iter().map(result_to_proto).collect();
            Reply::Batch(v1::BatchReply {
                succeeded,
                commit_ts: commit_ts.0,
                results,
            })
        }
        (_, Outcome::Refused(refusal)) => return Err(refusal_to_error(&refusal)),
        _ => return Err(reused_id("a write", "write")),
    })
}

fn result_to_proto(result: BatchResult) -> v1::StepResult {
    use v1::step_result::Result as Proto;
    let result = match result {
        BatchResult::Put { version, create_ts } => Proto::Put(v1::PutResult {
            version,
            create_ts: create_ts.0,
        }),
        BatchResult::Delete { existed } => Proto::Deleted(existed),
        BatchResult::Add { value } => Proto::Added(value),
        BatchResult::Get { record } => Proto::Got(v1::MaybeRecord {
            record: record.map(record_to_proto),
        }),
    };
    v1::StepResult {
        result: Some(result),
    }
}

fn result_from_proto(result: v1::StepResult) -> Result<BatchResult> {
    use v1::step_result::Result as Proto;
    Ok(match result.result {
        Some(Proto::Put(put)) => BatchResult::Put {
            version: put.version,
            create_ts: Timestamp(put.create_ts),
        },
        Some(Proto::Deleted(existed)) => BatchResult::Delete { existed },
        Some(Proto::Added(value)) => BatchResult::Add { value },
        Some(Proto::Got(got)) => BatchResult::Get {
            record: got.record.map(record_from_proto),
        },
        None => return Err(Error::corrupt("the peer sent an empty step result")),
    })
}

/// Converts the reply of a write request into an [`Outcome`]. If the reply contains an error, returns this
/// error. Returns `Corrupt` if the reply does not belong to a write.
///
/// If a compare-and-swap has deleted the key, the reply doesn't say whether the key existed. The outcome then
/// always has `existed: true`.
pub fn outcome_from_reply(reply: Reply) -> Result<Outcome> {
    Ok(match reply {
        Reply::Error(error) => return Err(error_from_proto(error)),
        Reply::Put(put) => Outcome::Put {
            commit_ts: Timestamp(put.commit_ts),
            version: put.version,
            create_ts: Timestamp(put.create_ts),
        },
        Reply::Delete(delete) => Outcome::Deleted {
            commit_ts: Timestamp(delete.commit_ts),
            existed: delete.existed,
        },
        Reply::CompareAndSwap(swap) => compare_and_swap_outcome(swap),
        Reply::Add(add) => Outcome::Added {
            commit_ts: Timestamp(add.commit_ts),
            value: add.value,
        },
        Reply::Batch(batch) => Outcome::Batch {
            commit_ts: Timestamp(batch.commit_ts),
            succeeded: batch.succeeded,
            results: batch
                .results
                .into_iter()
                .map(result_from_proto)
                .collect::<Result<_>>()?,
        },
        Reply::Commit(commit) => Outcome::Txn(TxnOutcome::Committed {
            commit_ts: Timestamp(commit.commit_ts),
        }),
        Reply::Get(_)
        | Reply::GetMany(_)
        | Reply::ScanPage(_)
        | Reply::Timestamp(_)
        | Reply::Empty(_)
        | Reply::ChangesPage(_)
        | Reply::Consumer(_)
        | Reply::IndexCatalogue(_)
        | Reply::IndexVersion(_)
        | Reply::SagaCatalogue(_)
        | Reply::Saga(_)
        | Reply::Backup(_)
        | Reply::Lease(_)
        | Reply::Feature(_)
        | Reply::Lock(_) => {
            return Err(Error::corrupt(
                "the peer responded to a write with the reply of another call",
            ));
        }
    })
}

fn compare_and_swap_outcome(swap: v1::CompareAndSwapReply) -> Outcome {
    let commit_ts = Timestamp(swap.commit_ts);
    // After a swap, the version is 0 if the key was deleted.
    match (swap.swapped, swap.version) {
        (false, _) => Outcome::NotMatched {
            commit_ts,
            current: swap.current.map(record_from_proto),
        },
        (true, 0) => Outcome::Deleted {
            commit_ts,
            existed: true,
        },
        (true, version) => Outcome::Put {
            commit_ts,
            version,
            create_ts: Timestamp(swap.create_ts),
        },
    }
}

/// Converts the record at an internal key to a row of a backup.
///
/// The record's commit timestamp becomes `original_ts`, which a user key keeps when it is restored. The row's own
/// `commit_ts` is 0, because only the changes in incremental backups have one.
pub fn backup_row(key: Bytes, record: Record) -> v1::BackupRow {
    let Record {
        value,
        commit_ts,
        create_ts,
        version,
        lease,
        expiry,
    } = record;
    let expires_unix_ms = expiry.unix_ms().unwrap_or_default();
    let original_ts = commit_ts.0;
    let create_ts = create_ts.0;
    v1::BackupRow {
        key,
        value: Some(value),
        commit_ts: 0,
        lease,
        original_ts,
        create_ts,
        version,
        expires_unix_ms,
    }
}

/// Converts the outcome of a commit. Returns an error if the transaction was not committed or its outcome is
/// unknown.
pub fn commit_reply(outcome: Outcome) -> Result<v1::CommitReply> {
    match outcome {
        Outcome::Txn(TxnOutcome::Committed { commit_ts }) => Ok(v1::CommitReply {
            commit_ts: commit_ts.0,
        }),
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
        _ => Err(reused_id("a commit", "transaction")),
    }
}

/// Returns the error for the outcome of an earlier request of another kind, which the client has sent with the same id
/// (rule R8 in docs/architecture/rules.md).
fn reused_id(request: &str, unit: &str) -> Error {
    Error::invalid(format!(
        "{request} returned the outcome of another kind of request, because its request id was used before: \
         generate a new id for each {unit}"
    ))
}
