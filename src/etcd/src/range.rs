//! `Range`, `RangeStream` and `Compact`.

use tonic::Status;

use crate::call::{EtcdCall, MEMORY_PATIENCE};
use crate::errors::{self, OrStatus};
use crate::events::revision::timestamp;
use crate::keys::{detached, is_single, memory_bytes, selected};
use crate::pb::{self, KeyValue, RangeRequest, RangeResponse};
use crate::semantics::{RangeCollector, check_range, check_response};
use kvorum_client::{Scan, ScanOptions};
use kvorum_gateway::MessageStream;
use kvorum_memory::Purpose;
use kvorum_types::{KeyRange, Timestamp, key_after};

/// The size of the messages of `RangeStream`.
const CHUNK_BYTES: usize = 512 * 1024;
/// The memory for a response is reserved in steps of this size.
const STEP_BYTES: usize = 16 * 1024;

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
    if request.range_end.is_empty() && request.revision <= 0 {
        return get(call, &request).await;
    }
    Box::pin(collect(call, &request, 0)).await
}

/// Reads the newest value of one key. `get_many` reads at a new timestamp, which clients need as the revision.
async fn get(call: &EtcdCall, request: &RangeRequest) -> Result<RangeResponse, Status> {
    let key = call.prefix().stored(&request.key);
    kvorum_rpc::validate::key(&key).or_status()?;
    if call.admitted.is_restricted() {
        call.check_keys(&[KeyRange::new(key.clone(), Some(key_after(&key)))], &[]).await?;
    }
    let (record, at) = match call.api.gets.get(key.clone()).await {
        Some(found) => found,
        None => {
            let mut found = Box::pin(call.client().get_many([&key])).await.or_status()?;
            (found.records.pop().flatten(), found.at_ts)
        }
    };
    let mut collector = RangeCollector::new(request);
    if let Some(record) = record {
        collector.add(&call.prefix().key_value(&key, record), KeyValue::clone);
    }
    call.reserve_response(collector.size_bytes())?;
    Ok(RangeResponse { header: call.header(at), ..collector.finish(0) })
}

/// Reads a whole range, and reserves the memory for it. The response already has `other_bytes` of other keys.
pub async fn collect(
    call: &EtcdCall,
    request: &RangeRequest,
    other_bytes: usize,
) -> Result<RangeResponse, Status> {
    let mut reader = RangeReader::open(call, request).await?;
    while reader.read_step().await? {
        let size_bytes = other_bytes + reader.collector.size_bytes();
        check_response(size_bytes, call.api.max_response_bytes)?;
        call.reserve_response(size_bytes)?;
    }
    reader.finish().await
}

/// Returns the response in parts. Only the last part has the header, `more` and `count`.
pub fn range_stream(call: EtcdCall, request: RangeRequest) -> MessageStream<pb::RangeStreamResponse> {
    let message = |response| pb::RangeStreamResponse { range_response: Some(response) };
    let part = move |kvs| message(RangeResponse { kvs, ..RangeResponse::default() });
    Box::pin(async_stream::try_stream! {
        check_range(&request)?;
        let mut reader = RangeReader::open(&call, &request).await?;
        let mut memory = call.memory.reservation(Purpose::Results);
        while reader.read_step().await? {
            let size_bytes = reader.collector.size_bytes();
            check_response(size_bytes, call.api.max_response_bytes)?;
            memory.grow_within(size_bytes.saturating_sub(memory.size_bytes()), MEMORY_PATIENCE).await.or_status()?;
            if size_bytes >= CHUNK_BYTES && reader.collector.is_in_key_order() {
                yield part(reader.collector.take_ready());
            }
        }
        let mut last = reader.finish().await?;
        let (mut kvs, mut size_bytes) = (Vec::new(), 0);
        for kv in std::mem::take(&mut last.kvs) {
            if size_bytes >= CHUNK_BYTES {
                size_bytes = 0;
                yield part(std::mem::take(&mut kvs));
            }
            size_bytes += memory_bytes(&kv);
            kvs.push(kv);
        }
        yield message(RangeResponse { kvs, ..last });
    })
}

/// Reads a range page by page, and keeps only the keys that may be in the response.
struct RangeReader<'a> {
    call: &'a EtcdCall,
    collector: RangeCollector<'a>,
    /// `None` once no further key can be in the response.
    rows: Option<Scan>,
    /// The stored keys after those that were read.
    rest: Option<KeyRange>,
    at: Timestamp,
    now: Timestamp,
}

impl<'a> RangeReader<'a> {
    async fn open(call: &'a EtcdCall, request: &'a RangeRequest) -> Result<Self, Status> {
        let range = selected(&request.key, &request.range_end);
        call.check_read(&range).await?;
        let ((at, now), collector) = (resolve(call, request.revision).await?, RangeCollector::new(request));
        let rest = Some(call.prefix().stored_range(&range)).filter(|rest| !rest.is_empty());
        let rows = rest.clone().filter(|_| collector.needs_more()).map(|KeyRange { start, end }| {
            let (limit_rows, keys_only) =
                (collector.max_needed().map(|max| max as u64), !collector.needs_values());
            call.client().scan(ScanOptions { start, end, limit_rows, keys_only, ..ScanOptions::all() }.at(at))
        });
        Ok(Self { call, collector, rows, rest, at, now })
    }

    /// Reads until the collector has grown by one step, or is complete. Returns false if it was complete before.
    async fn read_step(&mut self) -> Result<bool, Status> {
        let Some(rows) = &mut self.rows else { return Ok(false) };
        let until_bytes = self.collector.size_bytes() + STEP_BYTES;
        while let Some(row) = rows.next().await.transpose().or_status()? {
            self.collector.add(&self.call.prefix().key_value(&row.key, row.record), detached);
            if !self.collector.needs_more() {
                self.rest = self.rest.take().map(|rest| KeyRange::new(key_after(&row.key), rest.end));
                break;
            }
            if self.collector.size_bytes() >= until_bytes {
                return Ok(true);
            }
        }
        self.rows = None;
        Ok(true)
    }

    async fn finish(self) -> Result<RangeResponse, Status> {
        let others = match self.rest.filter(|_| !self.collector.needs_more()) {
            Some(rest) => count(self.call, rest, self.at).await?,
            None => 0,
        };
        Ok(RangeResponse { header: self.call.header(self.now), ..self.collector.finish(others) })
    }
}

pub async fn count(call: &EtcdCall, stored: KeyRange, at: Timestamp) -> Result<u64, Status> {
    if is_single(&stored) {
        return Ok(call.client().get_at(stored.start, at).await.or_status()?.is_some().into());
    }
    // Use the node's client: the cache may scan keys before the range, which the caller may not be allowed to read.
    call.api.counts.count(&call.admitted.node.client().await.or_status()?, stored, at).await.or_status()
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
    let compact = call.api.node.compact(request.revision);
    let compacted = call.admitted.audited(("etcd.compact", &request.revision.to_string()), compact).await;
    compacted.map_err(|error| errors::with_details(errors::timed_out(), &error.message))?;
    Ok(pb::CompactionResponse { header: call.header(now) })
}
