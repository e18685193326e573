//! `Put`, `DeleteRange` and `Txn`. Each request takes the cheapest of three ways:
//!
//! | Request | Executed as |
//! | --- | --- |
//! | a plain put or delete of one key | the same command of kvorum |
//! | simple conditions and writes of single keys, as Kubernetes uses them | a batch, followed by reads just before its commit timestamp |
//! | everything else | a transaction, which is repeated after conflicts |
//!
//! If a transaction has a put, the ranges that only its response needs are also read afterwards, at its timestamp. So the
//! contenders for a lock, which each put a key and read all the others, don't conflict.

use bytes::Bytes;
use futures::{Stream, StreamExt};
use tonic::Status;

use crate::budget::BudgetShare;
use crate::call::EtcdCall;
use crate::errors::{self, OrStatus, to_status};
use crate::keys::{KeyPrefix, is_single, memory_bytes, selected};
use crate::pb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::pb::request_op::Request;
use crate::pb::response_op::Response;
use crate::pb::{self, Compare, RangeResponse, RequestOp, TxnRequest, TxnResponse};
use crate::range;
use crate::semantics::{self, ChosenBranch, KeyValues, NeededRange};
use kvorum_client::{Batch, Expect, Record, Row, ScanOptions, Txn};
use kvorum_rpc::v1::lease_request::What;
use kvorum_types::limits::KEYS_PER_READ;
use kvorum_types::{Error, ErrorKind, KeyRange, Timestamp, limits};

/// The memory for the response of a batch is not reserved in advance, so it must be small.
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
    semantics::check_txn(&request)?;
    call.api.responses.check_available()?;
    let (response, at) = match as_batch(call.prefix(), &request) {
        Some(batch) => run_batch(call, &request, batch).await?,
        None => Box::pin(run_transaction(call, &request)).await?,
    };
    Ok(TxnResponse { header: call.header(at), ..response })
}

fn is_plain(put: &pb::PutRequest) -> bool {
    put.lease == 0 && !put.ignore_value && !put.ignore_lease
}

/// Returns the conditions and writes of a transaction as a batch, if a batch can express them.
fn as_batch(prefix: &KeyPrefix, request: &TxnRequest) -> Option<Batch> {
    let (mut batch, mut has_writes, mut reads) = (Batch::new(), false, 0);
    for compare in &request.compare {
        batch = batch.when(prefix.stored(&compare.key), expectation(compare)?);
    }
    for (operations, is_success) in [(&request.success, true), (&request.failure, false)] {
        for operation in operations {
            batch = match operation.request.as_ref()? {
                Request::RequestRange(read) if read.range_end.is_empty() && read.revision <= 0 => {
                    // After the batch, it would be too late to reject the key.
                    kvorum_rpc::validate::key(&prefix.stored(&read.key)).ok()?;
                    reads += 1;
                    continue;
                }
                Request::RequestPut(put) if is_plain(put) => {
                    match (prefix.stored(&put.key), put.value.clone()) {
                        (key, value) if is_success => batch.then_put(key, value),
                        (key, value) => batch.otherwise_put(key, value),
                    }
                }
                Request::RequestDeleteRange(delete) if delete.range_end.is_empty() => {
                    match prefix.stored(&delete.key) {
                        key if is_success => batch.then_delete(key),
                        key => batch.otherwise_delete(key),
                    }
                }
                _ => return None,
            };
            has_writes = true;
        }
    }
    (has_writes && reads <= MAX_BATCH_READS).then_some(batch)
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
    for operation in request.success.iter().chain(&request.failure) {
        if let Some(Request::RequestRange(read)) = &operation.request {
            call.check_read(&selected(&read.key, &read.range_end)).await?;
        }
    }
    let outcome = call.client().batch(batch).await.or_status()?;
    let (at, mut kvs) = (outcome.commit_ts, KeyValues::new());
    let branch = ChosenBranch::new(request, outcome.succeeded, &kvs);
    let keys: Vec<Bytes> =
        branch.needed_ranges().iter().map(|one| call.prefix().stored(&one.range.start)).collect();
    for keys in keys.chunks(KEYS_PER_READ) {
        // The batch may have written, so the error must not claim that nothing was done.
        let read = call.client().get_many_at(keys, at.prev()).await;
        let read = read.map_err(|error| errors::with_details(errors::timed_out(), &error.message))?;
        add_records(call.prefix(), &mut kvs, keys, read.records);
    }
    Ok((branch.execute(&kvs, &[], at.0.cast_signed())?.response, at))
}

fn add_records(prefix: &KeyPrefix, kvs: &mut KeyValues, keys: &[Bytes], records: Vec<Option<Record>>) {
    let found = keys.iter().zip(records).filter_map(|(key, record)| Some(prefix.key_value(key, record?)));
    kvs.extend(found.map(|kv| (kv.key.clone(), kv)));
}

enum AttemptError {
    Store(Error),
    Rejected(Status),
}

impl From<Error> for AttemptError {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

impl From<Status> for AttemptError {
    fn from(status: Status) -> Self {
        Self::Rejected(status)
    }
}

/// What an attempt of a transaction has read.
struct TxnSnapshot {
    kvs: KeyValues,
    /// The stored keys that were read one by one.
    single_keys: Vec<Bytes>,
    historical: Vec<RangeResponse>,
    /// The ranges that are read after the commit.
    deferred: Vec<NeededRange>,
    memory: BudgetShare,
}

async fn run_transaction(call: &EtcdCall, request: &TxnRequest) -> Result<(TxnResponse, Timestamp), Status> {
    let leases = parking_lot::Mutex::new(Vec::new());
    let committed = match call.client().try_transact(|txn| attempt(call, request, txn, &leases)).await {
        Ok(committed) => committed,
        Err(AttemptError::Rejected(status)) => return Err(status),
        Err(AttemptError::Store(error)) if error.kind == ErrorKind::Invalid => {
            return Err(explain(call, error, leases.into_inner()).await);
        }
        Err(AttemptError::Store(error)) => return Err(to_status(error)),
    };
    let ((branch, mut snapshot), at) = (committed.value, committed.commit_ts);
    let respond = async {
        let deferred = std::mem::take(&mut snapshot.deferred);
        snapshot.scan(call, &deferred, |options| call.client().scan(options.at(at.prev()))).await?;
        semantics::check_cost(&deferred, &snapshot.kvs)?;
        // Execute the operations again, because their responses contain the commit timestamp.
        let response = branch.execute(&snapshot.kvs, &snapshot.historical, at.0.cast_signed())?.response;
        if !deferred.is_empty() {
            snapshot.memory.grow(prost::Message::encoded_len(&response))?;
        }
        Ok((response, at))
    };
    // The transaction has been committed, so the error must not claim that nothing was done.
    respond.await.map_err(|error| match error {
        AttemptError::Store(error) => errors::with_details(errors::timed_out(), &error.message),
        AttemptError::Rejected(status) => errors::with_details(errors::timed_out(), status.message()),
    })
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
async fn attempt<'a>(
    call: &EtcdCall,
    request: &'a TxnRequest,
    txn: Txn,
    leases: &parking_lot::Mutex<Vec<u64>>,
) -> Result<(ChosenBranch<'a>, TxnSnapshot), AttemptError> {
    let memory = call.api.responses.share();
    let (kvs, single_keys) = (KeyValues::new(), Vec::new());
    let mut snapshot = TxnSnapshot { kvs, single_keys, historical: Vec::new(), deferred: Vec::new(), memory };
    snapshot.read(call, &txn, semantics::compared_ranges(request)).await?;
    let branch = semantics::choose(request, &snapshot.kvs);
    let (mut needed, has_put) = (branch.needed_ranges(), branch.has_put());
    snapshot.deferred =
        needed.extract_if(.., |one| has_put && one.is_for_response && !is_single(&one.range)).collect();
    for one in snapshot.deferred.iter().filter(|one| !one.range.is_empty()) {
        // After the commit, it would be too late to reject the range.
        kvorum_rpc::validate::non_empty_range(&call.prefix().stored_range(&one.range))?;
        call.check_read(&one.range).await?;
    }
    snapshot.read(call, &txn, needed).await?;
    for read in branch.historical_reads() {
        snapshot.historical.push(range::collect(call, read.clone(), &mut snapshot.memory).await?);
    }
    let revision = txn.start_ts().await?.0.cast_signed() + 1;
    let effects = branch.execute(&snapshot.kvs, &snapshot.historical, revision)?;
    // The operations can return the same keys many times.
    snapshot.memory.grow(prost::Message::encoded_len(&effects.response))?;
    if effects.writes.len() > limits::MAX_TXN_KEYS {
        return Err(too_many_writes(effects.writes.len()).into());
    }
    let mut used = Vec::new();
    for (key, kv) in effects.writes {
        let key = call.prefix().stored(&key);
        match kv {
            None => txn.delete(key)?,
            Some(kv) if kv.lease == 0 => txn.put(key, kv.value)?,
            Some(kv) => {
                used.push(kv.lease.cast_unsigned());
                txn.put_with_lease(key, kv.value, kv.lease.cast_unsigned())?;
            }
        }
    }
    used.sort_unstable();
    used.dedup();
    *leases.lock() = used;
    Ok((branch, snapshot))
}

fn too_many_writes(count: usize) -> Status {
    Status::invalid_argument(format!(
        "kvorum: the request would change {count} keys, but the limit is {}. Nothing was done: delete smaller ranges, or \
         use `kvorum delete --prefix`",
        limits::MAX_TXN_KEYS
    ))
}

impl TxnSnapshot {
    async fn read(
        &mut self,
        call: &EtcdCall,
        txn: &Txn,
        needed: Vec<NeededRange>,
    ) -> Result<(), AttemptError> {
        let prefix = call.prefix();
        let (single, ranges): (Vec<_>, Vec<_>) = needed.into_iter().partition(|one| is_single(&one.range));
        let mut keys: Vec<Bytes> = single.iter().map(|one| prefix.stored(&one.range.start)).collect();
        keys.sort_unstable();
        keys.dedup();
        keys.retain(|key| self.single_keys.binary_search(key).is_err());
        for keys in keys.chunks(KEYS_PER_READ) {
            let records = txn.get_many(keys).await?;
            self.memory.grow(records.iter().flatten().map(|record| record.value.len()).sum())?;
            add_records(prefix, &mut self.kvs, keys, records);
        }
        self.single_keys = keys;
        self.scan(call, &ranges, |options| txn.scan(options)).await?;
        Ok(semantics::check_cost(&ranges, &self.kvs)?)
    }

    async fn scan<S: Stream<Item = Result<Row, Error>> + Unpin>(
        &mut self,
        call: &EtcdCall,
        ranges: &[NeededRange],
        scan: impl Fn(ScanOptions) -> S,
    ) -> Result<(), AttemptError> {
        let prefix = call.prefix();
        for with_values in [true, false] {
            let wanted = ranges.iter().filter(|one| one.with_values == with_values && !one.range.is_empty());
            for range in KeyRange::merge(wanted.map(|one| one.range.clone()).collect()) {
                let KeyRange { start, end } = prefix.stored_range(&range);
                let mut rows =
                    scan(ScanOptions { start, end, keys_only: !with_values, ..ScanOptions::all() });
                while let Some(row) = rows.next().await.transpose()? {
                    let kv = prefix.key_value(&row.key, row.record);
                    if with_values || !self.kvs.contains_key(&kv.key) {
                        // The map, its copy during the execution, and the response each need an entry.
                        self.memory.grow(memory_bytes(&kv) + 3 * size_of::<pb::KeyValue>())?;
                        self.kvs.insert(kv.key.clone(), kv);
                    }
                }
            }
        }
        Ok(())
    }
}
