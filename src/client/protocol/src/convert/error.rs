//! Conversions between errors, protobuf messages and gRPC statuses.

use bytes::Bytes;
use prost::Message;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

use super::{descriptor_from_proto, descriptor_to_proto};
use crate::v1;
use kvorum_types::codec::keyspace;
use kvorum_types::{
    AbortReason, BudgetExceeded, BudgetKind, Conflict, ConflictReason, DuplicateValue, Error,
    ErrorCause, ErrorKind, LeaderHint, Lock, MergeRefusalReason, Moved, NodeId, PublicTxnId,
    Refusal, Timestamp, printable,
};

/// The trailing metadata entry with the kind of an error.
pub const ERROR_METADATA: &str = "kvorum-error";
/// The trailing metadata entry with the encoded `kvorum.v1.Error`.
pub const ERROR_BIN_METADATA: &str = "kvorum-error-bin";

/// The maximum size of an encoded error in the metadata of a gRPC status, because other programs may reject
/// larger metadata. If an error is larger, its routing information and the conflicting key are omitted.
const MAX_METADATA_BYTES: usize = 4 * 1024;

/// Formats an internal key for a message, without the keyspace byte if it is a user key.
pub fn printable_internal(key: &Bytes) -> String {
    match keyspace::strip_user(key) {
        Some(user) => printable(&user),
        // The rest of this key can contain indexed values, which must not reach a log.
        None if key.first() == Some(&keyspace::DERIVED) => {
            printable(key.get(..keyspace::DERIVED_HEADER_BYTES).unwrap_or(key))
        }
        None => printable(key),
    }
}

/// Returns the message for a command that exceeds a budget.
fn over_budget(BudgetExceeded { kind, amount }: BudgetExceeded) -> String {
    let (budget, advice) = match kind {
        BudgetKind::ReadRows => ("rows read", "use fewer keys in one request"),
        BudgetKind::ReadBytes => ("bytes read", "use fewer keys in one request"),
        BudgetKind::WrittenBytes => (
            "bytes written",
            "write fewer keys in one request, or use shorter keys",
        ),
        BudgetKind::ReturnedBytes => (
            "bytes returned",
            "read fewer keys in one batch, or use a scan",
        ),
    };
    format!(
        "the request exceeds the budget for {budget}: it needs at least {amount}, and the limit is {}. Nothing \
         was done: {advice}",
        kind.limit()
    )
}

pub fn refusal_to_error(refusal: &Refusal) -> Error {
    match refusal {
        Refusal::OutOfRange => Error::moved(
            "the shard does not contain one of the keys, because it was split or the shard map is outdated: \
             refresh the map. All keys of a batch must be in one shard",
            Moved::default(),
        ),
        Refusal::NotACounter { key } => Error::invalid(format!(
            "key {} does not contain a counter, which is a decimal number from {} to {} as text: write one \
             first, or use another key",
            printable_internal(key),
            i64::MIN,
            i64::MAX
        )),
        Refusal::CounterOverflow { key, value, delta } => Error::invalid(format!(
            "adding {delta} to counter {}, which is {value}, would exceed the range from {} to {}: nothing \
             was written",
            printable_internal(key),
            i64::MIN,
            i64::MAX
        )),
        // The additions cancel each other, or a later write has replaced them.
        Refusal::OutOfBounds {
            key,
            value,
            delta: 0,
            bound,
        } => Error::conflict(
            format!(
                "counter {} is {value}, but must be {} {bound}, or an addition would leave it beyond its bound: \
                 nothing was written",
                printable_internal(key),
                if value < bound { "at least" } else { "at most" }
            ),
            conflict(ConflictReason::OutOfBounds, Some(key), None, true),
        ),
        Refusal::OutOfBounds {
            key,
            value,
            delta,
            bound,
        } => Error::conflict(
            format!(
                "adding {delta} to counter {}, which is {value}, would leave it beyond its bound of {bound}: nothing \
                 was written",
                printable_internal(key)
            ),
            conflict(ConflictReason::OutOfBounds, Some(key), None, true),
        ),
        Refusal::TooOld { age_ms } => Error::new(
            ErrorKind::TooOld,
            format!(
                "the request id is {age_ms} ms old, but retries are only recognized for {} ms, or less if a \
                 full disk was freed. An earlier attempt may have taken effect: read the key before retrying",
                kvorum_types::limits::MAX_COMMAND_AGE_MS
            ),
        ),
        Refusal::FutureId { seen_ts: seen } => Error::invalid(format!(
            "the request id has seen_ts {seen}, which was not yet assigned when the request arrived: use the \
             newest timestamp of any reply, never the time of a clock"
        )),
        Refusal::OverBudget(excess) => Error::invalid(over_budget(*excess)),
        Refusal::Locked(lock) => locked(lock, false),
        Refusal::StaleTimestamp { closed } => Error::unavailable(format!(
            "a newer leader has already applied timestamp {closed}, so the command was rejected: nothing was \
             written; retry"
        )),
        Refusal::InvalidSplitKey { at } => Error::invalid(format!(
            "the shard can't be split at {}: the shard already begins there, or the rows around this key must \
             stay together. Nothing was changed",
            printable_internal(at)
        )),
        Refusal::ReplicasChanging => Error::new(
            ErrorKind::Conflict,
            "the shard can't be split or merged while its replicas are being changed. Nothing was changed: retry \
             later",
        ),
        Refusal::Constrained { .. } => Error::unavailable(
            "a unique index is being created for the key. Nothing was written: retry",
        ),
        Refusal::TooManyConstraints => {
            Error::unavailable("too many unique indexes were built recently: retry later")
        }
        Refusal::Offline => Error::offline(),
        Refusal::CannotAbsorb(reason) => {
            let why = match reason {
                MergeRefusalReason::NotAdjacent => {
                    "one of them was split or merged in the meantime"
                }
                MergeRefusalReason::DifferentReplicas => {
                    "their replicas are no longer on the same nodes"
                }
                MergeRefusalReason::TooLate => "the left shard did not respond in time",
            };
            let message = format!(
                "the shards can't be merged now, because {why}. Nothing was changed: retry later"
            );
            Error::new(ErrorKind::Conflict, message)
        }
    }
}

fn moved_to_proto(moved: &Moved) -> v1::Moved {
    // Omit shards with an empty range, because they are being merged.
    let shard = moved.shard.as_ref().filter(|shard| !shard.range.is_empty());
    v1::Moved {
        shard: shard.map(descriptor_to_proto),
        leader_node: moved.leader.as_ref().map_or(0, |leader| leader.node.0),
        leader_grpc_addr: moved
            .leader
            .as_ref()
            .map_or_else(String::new, |leader| leader.grpc_addr.clone()),
    }
}

/// Converts the routing information of an error. Omits the leader if its id or address is missing, and the
/// shard if its descriptor is invalid.
fn moved_from_proto(moved: v1::Moved) -> Moved {
    let mut leader = None;
    if moved.leader_node != 0 && !moved.leader_grpc_addr.is_empty() {
        leader = Some(LeaderHint {
            node: NodeId(moved.leader_node),
            grpc_addr: moved.leader_grpc_addr,
        });
    }
    Moved {
        shard: moved
            .shard
            .and_then(|shard| descriptor_from_proto(shard).ok()),
        leader,
    }
}

pub fn error_to_proto(error: &Error) -> v1::Error {
    v1::Error {
        kind: error.kind.name().to_owned(),
        message: error.message.clone(),
        moved: error.moved.as_deref().map(moved_to_proto).map(Box::new),
        conflict: error
            .conflict
            .as_deref()
            .map(|conflict| Box::new(conflict_to_proto(conflict, error.duplicate.as_deref()))),
        overloaded: error.overloaded,
        disk_full: error.disk_full,
        retry_after_ms: error.retry_after_ms,
        oldest_ts: error.oldest.unwrap_or_default().0,
        other_cluster: error.has_cause(ErrorCause::OtherCluster),
        restore_unfinished: error.has_cause(ErrorCause::RestoreUnfinished),
    }
}

fn conflict_to_proto(conflict: &Conflict, duplicate: Option<&DuplicateValue>) -> v1::Conflict {
    use v1::conflict::Reason;
    let reason = match conflict.reason {
        ConflictReason::Changed => Reason::Changed,
        ConflictReason::Locked => Reason::Locked,
        ConflictReason::Deadlock => Reason::Deadlock,
        ConflictReason::RolledBack => Reason::RolledBack,
        ConflictReason::Counter => Reason::Counter,
        ConflictReason::OutOfBounds => Reason::OutOfBounds,
        ConflictReason::Duplicate => Reason::Duplicate,
        ConflictReason::Other => Reason::Unspecified,
    };
    v1::Conflict {
        reason: reason.into(),
        key: conflict.key.clone().unwrap_or_default(),
        ts: conflict.ts.unwrap_or_default().0,
        is_final: conflict.is_final,
        index: duplicate
            .map(|duplicate| duplicate.index.clone())
            .unwrap_or_default(),
        value_json: duplicate
            .and_then(|duplicate| duplicate.value.as_ref())
            .map(ToString::to_string)
            .unwrap_or_default(),
    }
}

fn duplicate_from_proto(conflict: &v1::Conflict) -> Option<DuplicateValue> {
    if conflict.index.is_empty() {
        return None;
    }
    Some(DuplicateValue {
        index: conflict.index.clone(),
        value: conflict.value_json.parse().ok(),
        message_without_key: None,
    })
}

fn conflict_from_proto(conflict: v1::Conflict) -> Conflict {
    use v1::conflict::Reason;
    let reason = match conflict.reason() {
        Reason::Changed => ConflictReason::Changed,
        Reason::Locked => ConflictReason::Locked,
        Reason::Deadlock => ConflictReason::Deadlock,
        Reason::RolledBack => ConflictReason::RolledBack,
        Reason::Counter => ConflictReason::Counter,
        Reason::OutOfBounds => ConflictReason::OutOfBounds,
        Reason::Duplicate => ConflictReason::Duplicate,
        Reason::Unspecified => ConflictReason::Other,
    };
    Conflict {
        reason,
        key: (!conflict.key.is_empty()).then_some(conflict.key),
        ts: (conflict.ts != 0).then_some(Timestamp(conflict.ts)),
        is_final: conflict.is_final,
    }
}

/// Converts a protobuf message to an error. Returns `Undetermined` if this version does not know the kind of
/// the error, because the request may have taken effect.
pub fn error_from_proto(error: v1::Error) -> Error {
    let Some(kind) = ErrorKind::from_name(&error.kind) else {
        return Error::undetermined(format!(
            "{} (unknown kind of error: {:?})",
            error.message, error.kind
        ));
    };

    let cause = if error.other_cluster {
        Some(ErrorCause::OtherCluster)
    } else {
        error
            .restore_unfinished
            .then_some(ErrorCause::RestoreUnfinished)
    };
    Error {
        kind,
        message: error.message,
        cause,
        moved: error.moved.map(|moved| Box::new(moved_from_proto(*moved))),
        duplicate: error
            .conflict
            .as_deref()
            .and_then(duplicate_from_proto)
            .map(Box::new),
        conflict: error
            .conflict
            .map(|conflict| Box::new(conflict_from_proto(*conflict))),
        overloaded: error.overloaded,
        disk_full: error.disk_full,
        retry_after_ms: error.retry_after_ms,
        oldest: (error.oldest_ts != 0).then_some(Timestamp(error.oldest_ts)),
    }
}

const fn code(kind: ErrorKind) -> Code {
    match kind {
        ErrorKind::Conflict => Code::Aborted,
        ErrorKind::Moved => Code::FailedPrecondition,
        ErrorKind::Unavailable => Code::Unavailable,
        ErrorKind::Undetermined => Code::Unknown,
        ErrorKind::Invalid => Code::InvalidArgument,
        ErrorKind::TooOld => Code::OutOfRange,
        ErrorKind::Denied => Code::PermissionDenied,
        ErrorKind::Corrupt => Code::DataLoss,
    }
}

/// Converts an error to a gRPC status. The code depends on the kind, and the metadata contains the details.
pub fn error_to_status(error: &Error) -> Status {
    let mut metadata = MetadataMap::new();
    metadata.insert(
        ERROR_METADATA,
        MetadataValue::from_static(error.kind.name()),
    );
    if error.retry_after_ms > 0 {
        // gRPC libraries with a retry policy wait for this time.
        metadata.insert("grpc-retry-pushback-ms", error.retry_after_ms.into());
    }

    // The status already contains the message, so the metadata omits it.
    let mut details = error_to_proto(error);
    details.message = String::new();
    if details.encoded_len() > MAX_METADATA_BYTES {
        // The metadata is too large. Omit the routing information and the key, but keep `is_final`: callers
        // need it to decide whether to retry.
        details.moved = None;
        if let Some(conflict) = &mut details.conflict {
            conflict.key = Bytes::new();
        }
    }

    let encoded = details.encode_to_vec();
    if encoded.len() <= MAX_METADATA_BYTES {
        metadata.insert_bin(ERROR_BIN_METADATA, MetadataValue::from_bytes(&encoded));
    }
    Status::with_metadata(code(error.kind), error.message.clone(), metadata)
}

/// Converts a gRPC status to an error. If the metadata contains no kvorum error, the status code determines
/// the kind. The kind is `Undetermined` for all codes that leave open whether the request took effect.
pub fn error_from_status(status: &Status) -> Error {
    let details = status
        .metadata()
        .get_bin(ERROR_BIN_METADATA)
        .and_then(|value| value.to_bytes().ok())
        .and_then(|bytes| v1::Error::decode(bytes).ok());
    if let Some(mut details) = details {
        details.message = status.message().to_owned();
        return error_from_proto(details);
    }

    let named_kind = status
        .metadata()
        .get(ERROR_METADATA)
        .and_then(|name| name.to_str().ok())
        .and_then(ErrorKind::from_name);
    let kind = named_kind.unwrap_or(match status.code() {
        Code::Aborted => ErrorKind::Conflict,
        Code::Unavailable | Code::ResourceExhausted => ErrorKind::Unavailable,
        Code::InvalidArgument | Code::Unimplemented | Code::NotFound => ErrorKind::Invalid,
        Code::PermissionDenied | Code::Unauthenticated => ErrorKind::Denied,
        Code::DataLoss => ErrorKind::Corrupt,
        _ => ErrorKind::Undetermined,
    });
    let message = match status.message() {
        "" => format!("gRPC status {:?} without a message", status.code()),
        message => message.to_owned(),
    };
    Error::new(kind, message)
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
            Error::conflict(
                message,
                conflict(ConflictReason::Changed, Some(key), Some(*commit_ts), true),
            )
        }
        AbortReason::Locked(lock) => locked(lock, true),
        AbortReason::Counter(refusal) => {
            let error = refusal_to_error(refusal);
            if error.is_out_of_bounds() {
                return error;
            }
            let key = refusal.counter_key();
            Error::conflict(
                error.message,
                conflict(ConflictReason::Counter, key, None, true),
            )
        }
        AbortReason::OverBudget(excess) => {
            let details = conflict(ConflictReason::Other, None, None, true);
            Error {
                kind: ErrorKind::Invalid,
                ..Error::conflict(over_budget(*excess), details)
            }
        }
        AbortReason::ConstraintChanged => Error::conflict(
            "a unique index has changed since the transaction started: nothing was written; retry with a new \
             transaction",
            conflict(ConflictReason::Changed, None, None, true),
        ),
        AbortReason::Expired { at } => Error::conflict(
            format!(
                "a key that the transaction uses has expired at {at}, before the commit: nothing was written; retry \
                 with a new transaction"
            ),
            conflict(ConflictReason::Changed, None, Some(*at), true),
        ),
        AbortReason::Offline => Error {
            conflict: Some(Box::new(conflict(ConflictReason::Other, None, None, true))),
            ..Error::offline()
        },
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
fn locked(lock: &Lock, is_final: bool) -> Error {
    let message = format!(
        "key {} has been locked since {} by another transaction ({}): nothing was written; retry",
        printable_internal(&lock.key),
        lock.prepare_ts,
        PublicTxnId::of(lock.txn.unique)
    );
    Error::conflict(
        message,
        conflict(
            ConflictReason::Locked,
            Some(&lock.key),
            Some(lock.prepare_ts),
            is_final,
        ),
    )
}

fn conflict(
    reason: ConflictReason,
    key: Option<&Bytes>,
    ts: Option<Timestamp>,
    is_final: bool,
) -> Conflict {
    Conflict {
        reason,
        key: key.and_then(keyspace::strip_user),
        ts,
        is_final,
    }
}
