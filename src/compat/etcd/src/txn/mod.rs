//! `Put`, `DeleteRange` and `Txn`. Each request takes the cheapest of four ways:
//!
//! | Request | Executed as |
//! | --- | --- |
//! | a plain put or delete of one key | the same command of kvorum |
//! | one condition and one write of the same key, as Kubernetes uses them | a compare-and-swap |
//! | simple conditions and writes of single keys in one shard | a batch |
//! | everything else | a transaction: see `attempts` |
//!
//! A put is *plain* if it has no lease, and doesn't keep the key's old value or lease. A *stored* key is the client's key
//! with the prefix under which this API keeps its keys. An etcd *revision* is a commit timestamp.
//!
//! A compare-and-swap or a batch only decides the branch and writes. But etcd's response can also contain keys, such as
//! previous values. These are read afterwards, as of the timestamp just before the commit.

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
use crate::semantics::{self, ChosenBranch, KeyValues, OmittedKeys, ReadWriteSet, TxnCost};
use crate::tuning::MAX_BATCH_READS;
use attempts::is_plain;
use kvorum_client::{Batch, CasResult, Expect, PutResult};
use kvorum_protocol::validate;
use kvorum_types::{KeyRange, Timestamp, limits};
use snapshot::work_bytes;

impl From<Request> for RequestOp {
    fn from(request: Request) -> Self {
        Self {
            request: Some(request),
        }
    }
}

pub async fn put(call: &EtcdCall, put: pb::PutRequest) -> Result<pb::PutResponse, Status> {
    // For a caller with write-only grants, the checks return a call with the node's permissions.
    let needs_space = true;
    let elevated =
        guard::check_write(call, needs_space, || Request::RequestPut(put.clone())).await?;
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

    let response = Box::pin(execute_one(call, Request::RequestPut(put))).await?;
    let header = response.header;
    match last_result(response) {
        Some(Response::ResponsePut(result)) => Ok(pb::PutResponse { header, ..result }),
        _ => Err(Status::internal("a put has no response")),
    }
}

pub async fn delete_range(
    call: &EtcdCall,
    delete: pb::DeleteRangeRequest,
) -> Result<pb::DeleteRangeResponse, Status> {
    let needs_space = false;
    let elevated = guard::check_write(call, needs_space, || {
        Request::RequestDeleteRange(delete.clone())
    })
    .await?;
    let call = elevated.as_ref().unwrap_or(call);
    semantics::check_key(&delete.key)?;
    if delete.range_end.is_empty() && !delete.prev_kv {
        let deletion = call
            .client
            .delete(call.prefix().stored(&delete.key))
            .await
            .or_status()?;
        return Ok(pb::DeleteRangeResponse {
            header: call.header(deletion.commit_ts),
            deleted: deletion.existed.into(),
            prev_kvs: Vec::new(),
        });
    }

    let response = Box::pin(execute_one(call, Request::RequestDeleteRange(delete))).await?;
    let header = response.header;
    match last_result(response) {
        Some(Response::ResponseDeleteRange(result)) => {
            Ok(pb::DeleteRangeResponse { header, ..result })
        }
        _ => Err(Status::internal("a delete has no response")),
    }
}

/// Executes one operation as a transaction.
async fn execute_one(call: &EtcdCall, operation: Request) -> Result<TxnResponse, Status> {
    let request = TxnRequest {
        success: vec![operation.into()],
        ..TxnRequest::default()
    };
    execute(call, request).await
}

fn last_result(mut response: TxnResponse) -> Option<Response> {
    response.responses.pop()?.response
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
    let shared_request = request.clone();
    let prefix = call.prefix().clone();
    let run_check = move || check(&prefix, &shared_request);
    let ReadWriteSet { reads, writes } = call.work(work_bytes(operations, 0), run_check).await?;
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
        let known = KeyValues::new();
        respond(call, &request, outcome.succeeded, outcome.commit_ts, known).await?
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

/// Whether a transaction has operations, and all of them are serializable reads of the newest revision. In etcd,
/// *serializable* means that a read may return stale data.
fn is_serializable(txn: &TxnRequest) -> bool {
    let is_stale_read = |operation: &Request| match operation {
        Request::RequestRange(read) => read.serializable && read.revision <= 0,
        _ => false,
    };
    txn.operations().next().is_some() && txn.operations().all(is_stale_read)
}

/// Checks a transaction, and returns the stored keys that any of its branches may read and write.
fn check(prefix: &KeyPrefix, request: &TxnRequest) -> Result<ReadWriteSet, Status> {
    semantics::check_txn(request)?;
    let mut keys = semantics::accessed_keys(request);
    for range in keys.reads.iter_mut().chain(&mut keys.writes) {
        *range = prefix.stored_range(range);
        if is_single(range) {
            validate::key(&range.start).or_status()?;
        } else {
            validate::non_empty_range(range).or_status()?;
        }
    }
    Ok(keys)
}

/// Returns the conditions and writes of a transaction as a batch, if a batch can express them.
fn as_batch(prefix: &KeyPrefix, request: &TxnRequest) -> Option<Batch> {
    let mut batch = Batch::new().without_results();
    let mut has_writes = false;
    for compare in &request.compare {
        batch = batch.when(prefix.stored(&compare.key), expectation(compare)?);
    }

    for (operations, is_success) in [(&request.success, true), (&request.failure, false)] {
        // The number of keys that the response to this branch needs.
        let mut reads = 0;
        for operation in operations {
            batch = match operation.request.as_ref()? {
                Request::RequestRange(read) if is_get(read) => {
                    reads += 1;
                    continue;
                }
                Request::RequestPut(put) if is_plain(put) => {
                    if put.prev_kv {
                        reads += 1;
                    }
                    let key = prefix.stored(&put.key);
                    if is_success {
                        batch.then_put(key, put.value.clone())
                    } else {
                        batch.otherwise_put(key, put.value.clone())
                    }
                }
                Request::RequestDeleteRange(delete) if delete.range_end.is_empty() => {
                    reads += 1;
                    let key = prefix.stored(&delete.key);
                    if is_success {
                        batch.then_delete(key)
                    } else {
                        batch.otherwise_delete(key)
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
    if has_writes { Some(batch) } else { None }
}

/// Returns the condition of kvorum that is equivalent to a comparison, if there is one.
fn expectation(compare: &Compare) -> Option<Expect> {
    use CompareResult::{Equal, Greater, NotEqual};
    use CompareTarget::{Create, Mod, Value, Version};

    if !compare.range_end.is_empty() {
        return None;
    }
    let number = u64::try_from(compare.number()).ok()?;
    match (compare.target(), compare.result(), number) {
        (Version | Create | Mod, Equal, 0) => Some(Expect::Absent),
        (Version | Create | Mod, Greater | NotEqual, 0) => Some(Expect::Present),
        (Version, Equal, version) => Some(Expect::Version(version)),
        (Mod, Equal, revision) if revision <= Timestamp::MAX.0 => {
            Some(Expect::CommitTs(Timestamp(revision)))
        }
        (Value, Equal, _) => match &compare.target_union {
            Some(TargetUnion::Value(value)) if value.len() <= limits::MAX_VALUE_BYTES => {
                Some(Expect::Value(value.clone()))
            }
            _ => None,
        },
        _ => None,
    }
}

/// Whether the ranges start in the same shard, according to the client's cached map.
fn is_in_one_shard(call: &EtcdCall, keys: &[KeyRange]) -> bool {
    let mut shards = keys
        .iter()
        .map(|key| call.client.connection().cached_shard(&key.start));
    let Some(first) = shards.next() else {
        return true;
    };
    shards.all(|shard| shard == first)
}

struct CasOperation<'a> {
    key: &'a Bytes,
    expect: Expect,
    /// The new value, or `None` for a deletion.
    value: Option<Bytes>,
}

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

    let is_read = |operation: &RequestOp| match &operation.request {
        Some(Request::RequestRange(read)) => is_get(read),
        _ => false,
    };
    let failure_only_reads =
        request.failure.len() <= MAX_BATCH_READS && request.failure.iter().all(is_read);
    if *key != compare.key || !failure_only_reads {
        return None;
    }
    let expect = expectation(compare)?;
    Some(CasOperation { key, expect, value })
}

async fn run_swap(
    call: &EtcdCall,
    request: &TxnRequest,
    swap: CasOperation<'_>,
) -> Result<(TxnResponse, Timestamp), Status> {
    let CasOperation { key, expect, value } = swap;
    let must_exist = expect != Expect::Absent;
    let result = call
        .client
        .compare_and_swap(call.prefix().stored(key), expect, value)
        .await
        .or_status()?;

    // The response to a deletion contains the number of deleted keys, for which `respond` would read the key. But if the
    // condition required the key to exist, that number is 1. So pass a placeholder for the key, which saves the read.
    let mut known = KeyValues::new();
    if must_exist && matches!(result, CasResult::Deleted { .. }) {
        let placeholder = pb::KeyValue {
            key: key.clone(),
            ..pb::KeyValue::default()
        };
        known.insert(key.clone(), placeholder);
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
        read_before_commit(call, &branch, at, &mut kvs).await?;

        // Repeat the branch in memory, only for its response.
        let revision = at.0.cast_signed();
        let effects = branch.execute(&kvs, &OmittedKeys::new(), &[], revision, &mut cost)?;
        call.overdraw_response(cost.response_bytes)?;
        Ok((effects.response, at))
    };
    respond
        .await
        .map_err(|status| errors::after_commit(&status))
}

/// Adds the keys that a branch needs and `kvs` lacks, as the command with the timestamp `commit_ts` has seen them.
async fn read_before_commit(
    call: &EtcdCall,
    branch: &ChosenBranch,
    commit_ts: Timestamp,
    kvs: &mut KeyValues,
) -> Result<(), Status> {
    let mut keys: Vec<Bytes> = Vec::new();
    for needed in branch.needed_keys() {
        if !kvs.contains_key(&needed.range.start) {
            keys.push(call.prefix().stored(&needed.range.start));
        }
    }
    if keys.is_empty() {
        return Ok(());
    }

    let reply = Box::pin(call.client.get_many_at(&keys, commit_ts.prev()))
        .await
        .or_status()?;
    for (key, record) in keys.iter().zip(reply.records) {
        // A key that expires exactly at `commit_ts` is visible to this earlier read, but was absent for the command.
        if let Some(record) = record
            && !record.expiry.has_passed(commit_ts)
        {
            let kv = call.prefix().key_value(key, record);
            kvs.insert(kv.key.clone(), kv);
        }
    }
    Ok(())
}
