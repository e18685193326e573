//! `Range`, `RangeStream` and `Compact`.

use futures::{Stream, StreamExt};
use tonic::Status;

use crate::budget::BudgetShare;
use crate::call::{EtcdCall, MessageStream};
use crate::errors::{self, OrStatus};
use crate::hub::timestamp;
use crate::keys::{is_single, memory_bytes, selected};
use crate::pb::{self, KeyValue, RangeRequest, RangeResponse};
use crate::semantics::{RangeCollector, check_range};
use kvorum_client::ScanOptions;
use kvorum_types::{KeyRange, Timestamp, key_after};

/// The size of the messages of `RangeStream`.
const CHUNK_BYTES: usize = 512 * 1024;

/// Returns the timestamp for a read at `revision`, and the current timestamp.
pub async fn resolve(call: &EtcdCall, revision: i64) -> Result<(Timestamp, Timestamp), Status> {
    if revision <= 0 {
        let now = call.client().timestamp().await.or_status()?;
        return Ok((now, now));
    }
    match call.api.node.record().await.or_status()? {
        (_, now) if timestamp(revision) > now => Err(errors::future_revision()),
        (record, _) if Some(revision) < record.compacted => Err(errors::compacted()),
        (_, now) => Ok((timestamp(revision), now)),
    }
}

pub async fn range(call: &EtcdCall, request: RangeRequest) -> Result<RangeResponse, Status> {
    check_range(&request)?;
    call.api.responses.check_available()?;
    if request.range_end.is_empty() && request.revision <= 0 {
        return get(call, &request).await;
    }
    Box::pin(collect(call, request, &mut call.api.responses.share())).await
}

/// Reads the newest value of one key. `get_many` reads at a new timestamp, which clients need as the revision.
async fn get(call: &EtcdCall, request: &RangeRequest) -> Result<RangeResponse, Status> {
    let key = call.prefix().stored(&request.key);
    kvorum_rpc::validate::key(&key).or_status()?;
    call.caller.check_read(&KeyRange::new(key.clone(), Some(key_after(&key)))).await.or_status()?;
    let (record, at) = match call.api.gets.get(key.clone()).await {
        Some(found) => found,
        None => {
            let mut found = Box::pin(call.client().get_many([&key])).await.or_status()?;
            (found.records.pop().flatten(), found.at_ts)
        }
    };
    let mut collector = RangeCollector::new(request);
    record.into_iter().for_each(|record| collector.add(call.prefix().key_value(&key, record)));
    Ok(RangeResponse { header: call.header(at), ..collector.finish(0) })
}

/// Reads a whole range. Its keys are added to `memory`.
pub async fn collect(
    call: &EtcdCall,
    request: RangeRequest,
    memory: &mut BudgetShare,
) -> Result<RangeResponse, Status> {
    let (mut chunks, mut all) = (std::pin::pin!(chunks(call.clone(), request)), RangeResponse::default());
    while let Some(mut chunk) = chunks.next().await.transpose()? {
        memory.grow(chunk.kvs.iter().map(memory_bytes).sum())?;
        all.kvs.append(&mut chunk.kvs);
        all = RangeResponse { kvs: all.kvs, ..chunk };
    }
    Ok(all)
}

pub fn range_stream(call: EtcdCall, request: RangeRequest) -> MessageStream<pb::RangeStreamResponse> {
    chunks(call, request).map(|chunk| Ok(pb::RangeStreamResponse { range_response: Some(chunk?) })).boxed()
}

/// Returns the response in parts. Only the last part has the header, `more` and `count`.
fn chunks(call: EtcdCall, request: RangeRequest) -> impl Stream<Item = Result<RangeResponse, Status>> {
    let part = |kvs| RangeResponse { kvs, ..RangeResponse::default() };
    async_stream::try_stream! {
        check_range(&request)?;
        let range = selected(&request.key, &request.range_end);
        call.check_read(&range).await?;
        let (at, now) = resolve(&call, request.revision).await?;
        let (mut collector, mut memory) = (RangeCollector::new(&request), call.api.responses.share());
        let mut rest = Some(call.prefix().stored_range(&range)).filter(|rest| !rest.is_empty());
        if let Some(KeyRange { start, end }) = rest.clone().filter(|_| collector.needs_more()) {
            let limit_rows = collector.max_needed().map(|max| max as u64);
            let keys_only = !collector.needs_values();
            let mut rows = call.client().scan(ScanOptions { start, end, limit_rows, keys_only, ..ScanOptions::all() }.at(at));
            while let Some(row) = rows.next().await.transpose().or_status()? {
                collector.add(call.prefix().key_value(&row.key, row.record));
                if !collector.needs_more() {
                    rest = rest.map(|rest| KeyRange::new(key_after(&row.key), rest.end));
                    break;
                }
                if collector.size_bytes() >= CHUNK_BYTES {
                    memory.resize(collector.size_bytes())?;
                    let ready = collector.take_ready();
                    if !ready.is_empty() {
                        yield part(ready);
                    }
                }
            }
        }
        let others = match rest.filter(|_| !collector.needs_more()) {
            Some(rest) => count(&call, rest, at).await?,
            None => 0,
        };
        let mut last = collector.finish(others);
        let mut parts = split(std::mem::take(&mut last.kvs));
        last.kvs = parts.pop().unwrap_or_default();
        for kvs in parts {
            yield part(kvs);
        }
        yield RangeResponse { header: call.header(now), ..last };
    }
}

async fn count(call: &EtcdCall, stored: KeyRange, at: Timestamp) -> Result<u64, Status> {
    if is_single(&stored) {
        return Ok(call.client().get_at(stored.start, at).await.or_status()?.is_some().into());
    }
    // Use the node's client: the cache may scan keys before the range, which the caller may not be allowed to read.
    call.api.counts.count(&call.api.node.client().await.or_status()?, stored, at).await.or_status()
}

fn split(kvs: Vec<KeyValue>) -> Vec<Vec<KeyValue>> {
    let (mut parts, mut part, mut size_bytes) = (Vec::new(), Vec::new(), 0);
    for kv in kvs {
        if size_bytes >= CHUNK_BYTES {
            parts.push(std::mem::take(&mut part));
            size_bytes = 0;
        }
        size_bytes += memory_bytes(&kv);
        part.push(kv);
    }
    parts.push(part);
    parts
}

pub async fn compact(
    call: &EtcdCall,
    request: pb::CompactionRequest,
) -> Result<pb::CompactionResponse, Status> {
    let (record, now) = call.api.node.record().await.or_status()?;
    if timestamp(request.revision) > now {
        return Err(errors::future_revision());
    }
    if request.revision < 0 || record.compacted >= Some(request.revision) {
        return Err(errors::compacted());
    }
    // After an error, the revision may have been stored.
    let compacted = call.caller.compact(request.revision).await;
    compacted.map_err(|error| errors::with_details(errors::timed_out(), &error.message))?;
    Ok(pb::CompactionResponse { header: call.header(now) })
}
