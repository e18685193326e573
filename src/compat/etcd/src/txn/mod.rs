//! `Put`, `DeleteRange` and `Txn`. Each request takes the cheapest of four ways:
//!
//! | Request | Executed as |
//! | --- | --- |
//! | a plain put or delete of one key | the same command of kvorum |
//! | one condition and one write of the same key, as Kubernetes uses them | a compare-and-swap |
//! | simple conditions and writes of single keys in one shard | a batch |
//! | everything else | a transaction: see `attempts` |
//!
//! If the response to a compare-and-swap or a batch needs keys, they are read just before its commit timestamp.

mod snapshot;

mod attempts;

use std::sync::Arc;

use bytes::Bytes;
use tonic::Status;

use crate::call::EtcdCall;
use crate::errors::{self, OrStatus};
use crate::guard;
use crate::keys::{KeyPrefix, is_get, is_single};
use crate::pb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::pb::request_op::Request;
use crate::pb::response_op::Response;
use crate::pb::{self, Compare, RequestOp, TxnRequest, TxnResponse};
use crate::semantics::{self, ChosenBranch, KeyValues, OmittedKeys, TxnCost};
use attempts::is_plain;
use kvorum_client::{Batch, CasResult, Expect, PutResult};
use kvorum_protocol::validate;
use kvorum_types::{KeyRange, Timestamp, limits};
use snapshot::work_bytes;

/// The maximum number of keys that a branch of a batch reads. They are read after the commit, so they must always fit
/// into a response.
const MAX_BATCH_READS: usize = 4;

impl From<Request> for RequestOp {
    fn from(request: Request) -> Self {
        Self {
            request: Some(request),
        }
    }
}

pub async fn put(call: &EtcdCall, put: pb::PutRequest) -> Result<pb::PutResponse, Status> {
    // For a caller with write-only grants, the checks return a call with the node's permissions.
    let elevated = guard::check_write(call, true, || Request::RequestPut(put.clone())).await?;
    let call = elevated.as_ref().unwrap_or(call);
    semantics::check_put(&put)?;
    if is_plain(&put) && !put.prev_kv {
        let written = call
            .client
            .put(call.prefix().stored(&put.key), put.value)
            .await
            .or_status()?;
        return Ok(pb::PutResponse {
            header: call.header(written.commit_ts),
            prev_kv: None,
        });
    }

    match Box::pin(alone(call, Request::RequestPut(put))).await? {
        (header, Some(Response::ResponsePut(response))) => {
            Ok(pb::PutResponse { header, ..response })
        }
        _ => Err(Status::internal("a put has no response")),
    }
}

pub async fn delete_range(
    call: &EtcdCall,
    delete: pb::DeleteRangeRequest,
) -> Result<pb::DeleteRangeResponse, Status> {
    let elevated =
        guard::check_write(call, false, || Request::RequestDeleteRange(delete.clone())).await?;
    let call = elevated.as_ref().unwrap_or(call);
    semantics::check_key(&delete.key)?;
    if delete.range_end.is_empty() && !delete.prev_kv {
        let done = call
            .client
            .delete(call.prefix().stored(&delete.key))
            .await
            .or_status()?;
        let header = call.header(done.commit_ts);
        let deleted = done.existed.into();
        return Ok(pb::DeleteRangeResponse {
            header,
            deleted,
            prev_kvs: Vec::new(),
        });
    }

    match Box::pin(alone(call, Request::RequestDeleteRange(delete))).await? {
        (header, Some(Response::ResponseDeleteRange(response))) => {
            Ok(pb::DeleteRangeResponse { header, ..response })
        }
        _ => Err(Status::internal("a delete has no response")),
    }
}

/// Executes one operation as a transaction. Returns the header of the transaction, and the operation's response.
async fn alone(
    call: &EtcdCall,
    request: Request,
) -> Result<(Option<pb::ResponseHeader>, Option<Response>), Status> {
    let mut response = execute(
        call,
        TxnRequest {
            success: vec![request.into()],
            ..TxnRequest::default()
        },
    )
    .await?;
    Ok((
        response.header,
        response
            .responses
            .pop()
            .and_then(|operation| operation.response),
    ))
}

pub async fn txn(call: &EtcdCall, request: TxnRequest) -> Result<TxnResponse, Status> {
    let elevated = guard::check_txn(call, &request).await?;
    execute(elevated.as_ref().unwrap_or(call), request).await
}

async fn execute(call: &EtcdCall, request: TxnRequest) -> Result<TxnResponse, Status> {
    let mut operations = 0;
    let request = Arc::new(request);
    request
        .visit(&mut |txn| operations += txn.compare.len() + txn.success.len() + txn.failure.len());

    // Check the request, and the permissions for the keys of all branches.
    let checked = request.clone();
    let prefix = call.prefix().clone();
    let [reads, writes] = call
        .work(work_bytes(operations, 0), move || check(&prefix, &checked))
        .await?;
    call.check_keys(&reads, &writes).await?;
    let mut accessed = reads;
    accessed.extend(writes);

    // Use the cheapest way that can execute the transaction.
    let (response, at) = if let Some(swap) = as_swap(&request) {
        run_swap(call, &request, swap).await?
    } else if let Some(batch) = as_batch(call.prefix(), &request)
        && is_in_one_shard(call, &accessed)
    {
        let outcome = Box::pin(call.client.batch(batch)).await.or_status()?;
        respond(
            call,
            &request,
            outcome.succeeded,
            outcome.commit_ts,
            KeyValues::new(),
        )
        .await?
    } else if is_serializable(&request) {
        Box::pin(attempts::run_serializable(
            call, &request, operations, &accessed,
        ))
        .await?
    } else {
        Box::pin(attempts::run(call, &request, operations, accessed)).await?
    };
    Ok(TxnResponse {
        header: call.header(at),
        ..response
    })
}

/// Whether a transaction has operations, and all of them are serializable reads of the newest revision.
fn is_serializable(txn: &TxnRequest) -> bool {
    let is_stale_read = |one: &Request| matches!(one, Request::RequestRange(read) if read.serializable && read.revision <= 0);
    txn.operations().next().is_some() && txn.operations().all(is_stale_read)
}

/// Checks a transaction, and returns the stored keys that any of its branches may read and write.
fn check(prefix: &KeyPrefix, request: &TxnRequest) -> Result<[Vec<KeyRange>; 2], Status> {
    semantics::check_txn(request)?;
    let semantics::ReadWriteSet {
        mut reads,
        mut writes,
    } = semantics::accessed_keys(request);
    for range in reads.iter_mut().chain(&mut writes) {
        *range = prefix.stored_range(range);
        if is_single(range) {
            validate::key(&range.start)
        } else {
            validate::non_empty_range(range)
        }
        .or_status()?;
    }
    Ok([reads, writes])
}

/// Returns the conditions and writes of a transaction as a batch, if a batch can express them.
fn as_batch(prefix: &KeyPrefix, request: &TxnRequest) -> Option<Batch> {
    let mut batch = Batch::new().without_results();
    let mut has_writes = false;
    for compare in &request.compare {
        batch = batch.when(prefix.stored(&compare.key), expectation(compare)?);
    }
    for (operations, is_success) in [(&request.success, true), (&request.failure, false)] {
        let mut reads = 0;
        for operation in operations {
            batch = match operation.request.as_ref()? {
                Request::RequestRange(read) if is_get(read) => {
                    reads += 1;
                    continue;
                }
                Request::RequestPut(put) if is_plain(put) => {
                    reads += usize::from(put.prev_kv);
                    match (prefix.stored(&put.key), put.value.clone()) {
                        (key, value) if is_success => batch.then_put(key, value),
                        (key, value) => batch.otherwise_put(key, value),
                    }
                }
                Request::RequestDeleteRange(delete) if delete.range_end.is_empty() => {
                    reads += 1;
                    match prefix.stored(&delete.key) {
                        key if is_success => batch.then_delete(key),
                        key => batch.otherwise_delete(key),
                    }
                }
                _ => return None,
            };
            has_writes = true;
        }

        if reads > MAX_BATCH_READS {
            return None;
        }
    }
    has_writes.then_some(batch)
}

/// Returns the condition of kvorum that is equivalent to a comparison, if there is one.
fn expectation(compare: &Compare) -> Option<Expect> {
    use CompareResult::{Equal, Greater, NotEqual};
    use CompareTarget::{Create, Mod, Value, Version};
    Some(
        match (
            compare.target(),
            compare.result(),
            u64::try_from(compare.number()).ok()?,
        ) {
            _ if !compare.range_end.is_empty() => return None,
            (Version | Create | Mod, Equal, 0) => Expect::Absent,
            (Version | Create | Mod, Greater | NotEqual, 0) => Expect::Present,
            (Version, Equal, version) => Expect::Version(version),
            (Mod, Equal, revision) if revision <= Timestamp::MAX.0 => {
                Expect::CommitTs(Timestamp(revision))
            }
            (Value, Equal, _) => match &compare.target_union {
                Some(TargetUnion::Value(value)) if value.len() <= limits::MAX_VALUE_BYTES => {
                    Expect::Value(value.clone())
                }
                _ => return None,
            },
            _ => return None,
        },
    )
}

/// Whether the ranges start in the same shard, according to the client's cached map.
fn is_in_one_shard(call: &EtcdCall, keys: &[KeyRange]) -> bool {
    let mut shards = keys
        .iter()
        .map(|key| call.client.connection().cached_shard(&key.start));
    shards
        .next()
        .is_none_or(|first| shards.all(|shard| shard == first))
}

/// A key, its expected state, and its new value, which is `None` for a deletion.
type CasOperation<'a> = (&'a Bytes, Expect, Option<Bytes>);

/// Returns a transaction as a compare-and-swap, if it compares and writes one key, and otherwise only reads.
///
/// Unlike a batch, a successful compare-and-swap stores no outcome for retries, and its response needs no read.
fn as_swap(request: &TxnRequest) -> Option<CasOperation<'_>> {
    let ([compare], [write]) = (&request.compare[..], &request.success[..]) else {
        return None;
    };

    let (key, value) = match write.request.as_ref()? {
        Request::RequestPut(put) if is_plain(put) && !put.prev_kv => {
            (&put.key, Some(put.value.clone()))
        }
        Request::RequestDeleteRange(delete) if delete.range_end.is_empty() && !delete.prev_kv => {
            (&delete.key, None)
        }
        _ => return None,
    };
    let is_read =
        |one: &RequestOp| matches!(&one.request, Some(Request::RequestRange(read)) if is_get(read));
    let only_reads =
        request.failure.len() <= MAX_BATCH_READS && request.failure.iter().all(is_read);
    (*key == compare.key && only_reads).then_some((key, expectation(compare)?, value))
}

async fn run_swap(
    call: &EtcdCall,
    request: &TxnRequest,
    (key, expect, value): CasOperation<'_>,
) -> Result<(TxnResponse, Timestamp), Status> {
    let must_exist = expect != Expect::Absent;
    let mut known = KeyValues::new();
    let result = call
        .client
        .compare_and_swap(call.prefix().stored(key), expect, value)
        .await
        .or_status()?;

    // The response to the deletion only says that the key existed. So a placeholder for the key saves its read.
    if must_exist && matches!(result, CasResult::Deleted { .. }) {
        known.insert(
            key.clone(),
            pb::KeyValue {
                key: key.clone(),
                ..pb::KeyValue::default()
            },
        );
    }

    let (CasResult::Written(PutResult { commit_ts, .. })
    | CasResult::Deleted { commit_ts }
    | CasResult::Mismatch { commit_ts, .. }) = result;
    respond(call, request, result.swapped(), commit_ts, known).await
}

/// Builds the response to a command that has executed a branch at `at`. Reads the needed keys that are not in `kvs`.
async fn respond(
    call: &EtcdCall,
    request: &TxnRequest,
    succeeded: bool,
    at: Timestamp,
    mut kvs: KeyValues,
) -> Result<(TxnResponse, Timestamp), Status> {
    let respond = async {
        let mut cost = TxnCost::new(usize::MAX);
        let branch = ChosenBranch::new(request, succeeded, &kvs, &mut cost)?;
        let mut needed = branch.needed_keys();
        needed.retain(|one| !kvs.contains_key(&one.range.start));
        let keys: Vec<Bytes> = needed
            .iter()
            .map(|one| call.prefix().stored(&one.range.start))
            .collect();
        if !keys.is_empty() {
            let records = Box::pin(call.client.get_many_at(&keys, at.prev()))
                .await
                .or_status()?
                .records;
            for (key, record) in keys.iter().zip(records) {
                // The command has not found a key that expires exactly at its timestamp.
                let existing = record.filter(|record| !record.expiry.has_passed(at));
                let found = existing.map(|record| call.prefix().key_value(key, record));
                kvs.extend(found.map(|kv| (kv.key.clone(), kv)));
            }
        }
        let response = branch
            .execute(
                &kvs,
                &OmittedKeys::new(),
                &[],
                at.0.cast_signed(),
                &mut cost,
            )?
            .response;
        call.overdraw_response(cost.response_bytes)?;
        Ok((response, at))
    };
    respond
        .await
        .map_err(|status| errors::after_commit(&status))
}
