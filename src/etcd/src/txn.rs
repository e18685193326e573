//! `Put`, `DeleteRange` and `Txn`. Each request takes the cheapest of three ways:
//!
//! | Request | Executed as |
//! | --- | --- |
//! | a plain put or delete of one key | the same command of kvorum |
//! | simple conditions and writes of single keys, as Kubernetes uses them | a batch, followed by reads just before its commit timestamp |
//! | everything else | a transaction, which is repeated after conflicts |
//!
//! If a transaction has a put, the ranges that only its response needs are also read afterwards, at its timestamp. So the
//! contenders for a lock, which each put a key and read all the others, don't conflict. These ranges are also read
//! before the commit, so that a response over the budget is refused before anything is written.

use std::sync::Arc;

use bytes::Bytes;
use tonic::Status;

use crate::call::EtcdCall;
use crate::errors::{self, OrStatus, to_status};
use crate::keys::{KeyPrefix, is_single};
use crate::pb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::pb::request_op::Request;
use crate::pb::response_op::Response;
use crate::pb::{self, Compare, RequestOp, TxnRequest, TxnResponse};
use crate::semantics::{self, ChosenBranch, KeyValues, NeededRange, TxnCost};
use crate::snapshot::{AttemptError, TxnSnapshot, work_bytes};
use kvorum_client::{Batch, Expect, ScanOptions, Txn};
use kvorum_rpc::v1::lease_request::What;
use kvorum_rpc::validate;
use kvorum_types::{Error, ErrorKind, KeyRange, Timestamp, limits};

/// The maximum number of keys that a branch of a batch reads. They are read after the commit, so they must always fit
/// into a response.
const MAX_BATCH_READS: usize = 4;

impl From<Request> for RequestOp {
    fn from(request: Request) -> Self {
        Self { request: Some(request) }
    }
}

pub async fn put(call: &EtcdCall, put: pb::PutRequest) -> Result<pb::PutResponse, Status> {
    semantics::check_put(&put)?;
    if is_plain(&put) && !put.prev_kv {
        let written = call.client().put(call.prefix().stored(&put.key), put.value).await.or_status()?;
        return Ok(pb::PutResponse { header: call.header(written.commit_ts), prev_kv: None });
    }
    match Box::pin(alone(call, Request::RequestPut(put))).await? {
        (header, Some(Response::ResponsePut(response))) => Ok(pb::PutResponse { header, ..response }),
        _ => Err(Status::internal("a put has no response")),
    }
}

pub async fn delete_range(
    call: &EtcdCall,
    delete: pb::DeleteRangeRequest,
) -> Result<pb::DeleteRangeResponse, Status> {
    semantics::check_delete(&delete)?;
    if delete.range_end.is_empty() && !delete.prev_kv {
        let done = call.client().delete(call.prefix().stored(&delete.key)).await.or_status()?;
        let (header, deleted) = (call.header(done.commit_ts), done.existed.into());
        return Ok(pb::DeleteRangeResponse { header, deleted, prev_kvs: Vec::new() });
    }
    match Box::pin(alone(call, Request::RequestDeleteRange(delete))).await? {
        (header, Some(Response::ResponseDeleteRange(response))) => {
            Ok(pb::DeleteRangeResponse { header, ..response })
        }
        _ => Err(Status::internal("a delete has no response")),
    }
}

async fn alone(
    call: &EtcdCall,
    request: Request,
) -> Result<(Option<pb::ResponseHeader>, Option<Response>), Status> {
    let mut response =
        txn(call, TxnRequest { success: vec![request.into()], ..TxnRequest::default() }).await?;
    Ok((response.header, response.responses.pop().and_then(|operation| operation.response)))
}

pub async fn txn(call: &EtcdCall, request: TxnRequest) -> Result<TxnResponse, Status> {
    let (operations, request) = (operation_count(&request), Arc::new(request));
    let (checked, prefix) = (request.clone(), call.prefix().clone());
    let [reads, writes] = call.work(work_bytes(operations, 0), move || check(&prefix, &checked)).await?;
    call.check_keys(&reads, &writes).await?;
    drop((reads, writes));
    let (response, at) = match as_batch(call.prefix(), &request) {
        Some(batch) => run_batch(call, &request, batch).await?,
        None => Box::pin(run_transaction(call, &request, operations)).await?,
    };
    Ok(TxnResponse { header: call.header(at), ..response })
}

fn operation_count(txn: &TxnRequest) -> usize {
    let count = |operation: &RequestOp| match &operation.request {
        Some(Request::RequestTxn(nested)) => 1 + operation_count(nested),
        _ => 1,
    };
    txn.compare.len() + txn.success.iter().chain(&txn.failure).map(count).sum::<usize>()
}

/// Checks a transaction, and returns the stored keys that any of its branches may read and write.
fn check(prefix: &KeyPrefix, request: &TxnRequest) -> Result<[Vec<KeyRange>; 2], Status> {
    semantics::check_txn(request)?;
    let semantics::AccessedKeys { mut reads, mut writes } = semantics::accessed_keys(request);
    for range in reads.iter_mut().chain(&mut writes) {
        *range = prefix.stored_range(range);
        if is_single(range) { validate::key(&range.start) } else { validate::non_empty_range(range) }
            .or_status()?;
    }
    Ok([reads, writes])
}

fn is_plain(put: &pb::PutRequest) -> bool {
    put.lease == 0 && !put.ignore_value && !put.ignore_lease
}

/// Returns the conditions and writes of a transaction as a batch, if a batch can express them.
fn as_batch(prefix: &KeyPrefix, request: &TxnRequest) -> Option<Batch> {
    let (mut batch, mut has_writes) = (Batch::new().without_results(), false);
    for compare in &request.compare {
        batch = batch.when(prefix.stored(&compare.key), expectation(compare)?);
    }
    for (operations, is_success) in [(&request.success, true), (&request.failure, false)] {
        let mut reads = 0;
        for operation in operations {
            batch = match operation.request.as_ref()? {
                Request::RequestRange(read) if read.range_end.is_empty() && read.revision <= 0 => {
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

fn expectation(compare: &Compare) -> Option<Expect> {
    use CompareResult::{Equal, Greater, NotEqual};
    use CompareTarget::{Create, Mod, Value, Version};
    Some(match (compare.target(), compare.result(), u64::try_from(compare.number()).ok()?) {
        _ if !compare.range_end.is_empty() => return None,
        (Version | Create | Mod, Equal, 0) => Expect::Absent,
        (Version | Create | Mod, Greater | NotEqual, 0) => Expect::Present,
        (Version, Equal, version) => Expect::Version(version),
        (Mod, Equal, revision) if revision <= Timestamp::MAX.0 => Expect::CommitTs(Timestamp(revision)),
        (Value, Equal, _) => match &compare.target_union {
            Some(TargetUnion::Value(value)) if value.len() <= limits::MAX_VALUE_BYTES => {
                Expect::Value(value.clone())
            }
            _ => return None,
        },
        _ => return None,
    })
}

async fn run_batch(
    call: &EtcdCall,
    request: &TxnRequest,
    batch: Batch,
) -> Result<(TxnResponse, Timestamp), Status> {
    let outcome = call.client().batch(batch).await.or_status()?;
    let (at, mut kvs) = (outcome.commit_ts, KeyValues::new());
    let respond = async {
        let mut cost = TxnCost::new(usize::MAX);
        let branch = ChosenBranch::new(request, outcome.succeeded, &kvs, &mut cost)?;
        let keys: Vec<Bytes> =
            branch.needed_ranges().iter().map(|one| call.prefix().stored(&one.range.start)).collect();
        if !keys.is_empty() {
            let records = call.client().get_many_at(&keys, at.prev()).await.or_status()?.records;
            let found = keys.iter().zip(records).filter_map(|(key, record)| Some((key, record?)));
            kvs.extend(
                found
                    .map(|(key, record)| call.prefix().key_value(key, record))
                    .map(|kv| (kv.key.clone(), kv)),
            );
        }
        let response = branch.execute(&kvs, &[], at.0.cast_signed(), &mut cost)?.response;
        call.overdraw_response(cost.response_bytes)?;
        Ok((response, at))
    };
    respond.await.map_err(|status| errors::after_commit(&status))
}

/// A transaction that is ready to be committed.
struct EvaluatedEtcdTxn {
    branch: Arc<ChosenBranch>,
    snapshot: TxnSnapshot,
    /// The ranges that are read again after the commit.
    deferred: Vec<NeededRange>,
}

async fn run_transaction(
    call: &EtcdCall,
    request: &Arc<TxnRequest>,
    operations: usize,
) -> Result<(TxnResponse, Timestamp), Status> {
    let leases = parking_lot::Mutex::new(Vec::new());
    let prepare = |txn| attempt(call, (request.clone(), operations), txn, &leases);
    let committed = match call.client().try_transact(prepare).await {
        Ok(committed) => committed,
        Err(AttemptError::Store(error)) if error.kind == ErrorKind::Invalid => {
            return Err(explain(call, error, leases.into_inner()).await);
        }
        Err(error) => return Err(error.into_status()),
    };
    let (EvaluatedEtcdTxn { branch, snapshot, deferred }, at) = (committed.value, committed.commit_ts);
    let respond = async {
        let roll_back = |snapshot: &mut TxnSnapshot| {
            snapshot.roll_back();
            Ok(())
        };
        let (mut snapshot, ()) = snapshot.work(call, roll_back).await?;
        snapshot.scan(call, &deferred, |options| call.client().scan(options.at(at.prev()))).await?;
        // Execute the operations again, because their responses contain the commit timestamp.
        let execute = move |snapshot: &mut TxnSnapshot| snapshot.execute(&branch, at.0.cast_signed());
        let (snapshot, effects) = snapshot.work(call, execute).await?;
        call.overdraw_response(snapshot.cost.response_bytes)?;
        Ok((effects.response, at))
    };
    respond.await.map_err(|error: AttemptError| errors::after_commit(&error.into_status()))
}

/// Returns etcd's error if a commit was rejected because one of its leases doesn't exist.
async fn explain(call: &EtcdCall, error: Error, leases: Vec<u64>) -> Status {
    for lease in leases {
        let exists = async {
            let now = call.client().timestamp().await?;
            call.client().lease_request(lease, What::ExistsAtTs(now.0)).await
        };
        if exists.await.is_ok_and(|reply| reply.leases.is_empty()) {
            return errors::lease_not_found();
        }
    }
    to_status(error)
}

/// Reads the keys, and buffers the writes in `txn`. Stores the leases of these writes in `leases`.
async fn attempt(
    call: &EtcdCall,
    (request, operations): (Arc<TxnRequest>, usize),
    txn: Txn,
    leases: &parking_lot::Mutex<Vec<u64>>,
) -> Result<EvaluatedEtcdTxn, AttemptError> {
    let mut snapshot = TxnSnapshot::new(call, operations);
    snapshot.read(call, &txn, semantics::compared_ranges(&request)).await?;
    let choose = move |snapshot: &mut TxnSnapshot| {
        let branch = semantics::choose(&request, &snapshot.kvs, &mut snapshot.cost)?;
        Ok((branch.needed_ranges(), branch.has_put(), Arc::new(branch)))
    };
    let (mut snapshot, (mut needed, has_put, branch)) = snapshot.work(call, choose).await?;
    let deferred: Vec<_> =
        needed.extract_if(.., |one| has_put && one.is_for_response && !is_single(&one.range)).collect();
    snapshot.read(call, &txn, needed).await?;
    for read in branch.historical_reads() {
        snapshot.read_historical(call, read).await?;
    }
    let start = txn.start_ts().await?;
    snapshot.set_savepoint();
    snapshot.scan(call, &deferred, |options: ScanOptions| call.client().scan(options.at(start))).await?;
    let (chosen, own_call) = (branch.clone(), call.clone());
    let execute = move |snapshot: &mut TxnSnapshot| {
        let writes = snapshot.execute(&chosen, start.0.cast_signed() + 1)?.writes;
        own_call.reserve_response(snapshot.cost.response_bytes)?;
        let advice = "delete smaller ranges, or use `kvorum delete --prefix`";
        semantics::check_budget(
            "keys that a transaction changes",
            writes.len(),
            limits::MAX_TXN_KEYS,
            advice,
        )?;
        buffer_writes(own_call.prefix(), &txn, writes).or_status()
    };
    let (snapshot, used) = snapshot.work(call, execute).await?;
    *leases.lock() = used;
    Ok(EvaluatedEtcdTxn { branch, snapshot, deferred })
}

/// Returns the leases of the writes.
fn buffer_writes(
    prefix: &KeyPrefix,
    txn: &Txn,
    writes: Vec<(Bytes, Option<pb::KeyValue>)>,
) -> Result<Vec<u64>, Error> {
    let mut leases = Vec::new();
    for (key, kv) in writes {
        let key = prefix.stored(&key);
        match kv {
            None => txn.delete(key)?,
            Some(kv) if kv.lease == 0 => txn.put(key, kv.value)?,
            Some(kv) => {
                leases.push(kv.lease.cast_unsigned());
                txn.put_with_lease(key, kv.value, kv.lease.cast_unsigned())?;
            }
        }
    }
    leases.sort_unstable();
    leases.dedup();
    Ok(leases)
}
