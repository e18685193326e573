//! `Range`, `RangeStream` and `Compact`.

mod large;
mod reader;
mod serializable;

use tonic::Status;

use crate::call::EtcdCall;
use crate::errors::{self, OrStatus};
use crate::events::revision::timestamp;
use crate::guard;
use crate::keys::{is_get, memory_bytes};
use crate::pb::{self, KeyValue, RangeRequest, RangeResponse};
use crate::semantics::{RangeCollector, check_range, check_response};
use crate::tuning::RANGE_CHUNK_BYTES;
use kvorum_gateway::{GrpcReplies, MessageStream};
use kvorum_memory::Purpose;
use kvorum_types::KeyRange;
use reader::RangeReader;
pub use reader::{RangeTimes, count, resolve, scan};
pub use serializable::read_serializable;

/// Answers the call `Range`.
pub async fn respond(call: &EtcdCall, request: RangeRequest) -> Result<GrpcReplies, Status> {
    check_range(&request)?;
    if request.serializable {
        let stored = [call.prefix().requested(&request)];
        let read = |times| respond_at(call, &request, times);
        return Box::pin(read_serializable(call, &stored, request.revision, read)).await;
    }
    respond_at(call, &request, None).await
}

/// Reads and encodes the response. With `times`, reads at these timestamps: [`read_serializable`] passes them when this
/// node is cut off from the cluster. Without them, the read is linearizable.
async fn respond_at(
    call: &EtcdCall,
    request: &RangeRequest,
    times: Option<RangeTimes>,
) -> Result<GrpcReplies, Status> {
    if is_get(request) && times.is_none() {
        return call
            .encode(get(call, request).await?)
            .await
            .map(GrpcReplies::One);
    }
    Box::pin(large::respond(call, request, times)).await
}

/// Reads a range within the budget for a response.
pub async fn range(call: &EtcdCall, request: RangeRequest) -> Result<RangeResponse, Status> {
    check_range(&request)?;
    if is_get(&request) {
        return get(call, &request).await;
    }
    Box::pin(collect(call, &request, 0)).await
}

/// Reads the newest value of one key.
///
/// The header of the response needs a current revision. So the key is read with `get_many`, either in a batch or alone,
/// because that call reads at a new timestamp and returns it.
async fn get(call: &EtcdCall, request: &RangeRequest) -> Result<RangeResponse, Status> {
    let key = call.prefix().stored(&request.key);
    kvorum_protocol::validate::key(&key).or_status()?;
    if call.admitted.is_restricted() {
        call.check_keys(&[KeyRange::single(key.clone())], &[])
            .await?;
    }

    let (record, at) = match call.api.gets.get(key.clone()).await {
        Some(result) => result,
        // The batch has failed, so read the key alone.
        None => {
            let mut reply = Box::pin(call.client.get_many([&key])).await.or_status()?;
            (reply.records.pop().flatten(), reply.at_ts)
        }
    };
    let mut collector = RangeCollector::new(request);
    if let Some(record) = record {
        collector.add(&call.prefix().key_value(&key, record), KeyValue::clone);
    } else if request.limit == 1 {
        // Before Kubernetes lists the keys below `KEY/` from its cache, it reads the missing key `KEY` with the limit 1,
        // only to learn the current revision. It then waits until its watcher of `KEY/` has reached that revision.
        // Announce this wait to the watches.
        let prefix = [&request.key[..], b"/"].concat();
        call.api
            .node
            .announce_list(prefix.into(), at.0.cast_signed());
    }

    call.reserve_response(collector.size_bytes())?;
    Ok(RangeResponse {
        header: call.header(at),
        ..collector.finish(0)
    })
}

/// Reads a whole range, and reserves the memory for it. The response already has `other_bytes` of other keys.
pub async fn collect(
    call: &EtcdCall,
    request: &RangeRequest,
    other_bytes: usize,
) -> Result<RangeResponse, Status> {
    let mut reader = RangeReader::open(call, request, None).await?;
    while reader.read_step().await? {
        let size_bytes = other_bytes + reader.collector.size_bytes();
        check_response(size_bytes, call.api.max_response_bytes)?;
        call.reserve_response(size_bytes)?;
    }
    reader.finish().await
}

/// Returns the response in parts. Only the last part has the header, `more` and `count`.
pub fn range_stream(
    call: EtcdCall,
    request: RangeRequest,
) -> MessageStream<pb::RangeStreamResponse> {
    let message = |response| pb::RangeStreamResponse {
        range_response: Some(response),
    };
    let part = move |kvs| {
        message(RangeResponse {
            kvs,
            ..RangeResponse::default()
        })
    };
    Box::pin(async_stream::try_stream! {
        check_range(&request)?;
        let mut times = None;
        if request.serializable {
            times = Some(Box::pin(readable_times(&call, &request)).await?);
        }

        // Keys that need no sorting are sent while the range is read.
        let mut reader = RangeReader::open(&call, &request, times).await?;
        let mut memory = call.memory.reservation(Purpose::Results);
        while reader.read_step().await? {
            let size_bytes = reader.collector.size_bytes();
            check_response(size_bytes, call.api.max_response_bytes)?;
            // These keys must count at once, because their page may have been freed. The next page waits for memory.
            memory.force_size(size_bytes);
            if size_bytes >= RANGE_CHUNK_BYTES && reader.collector.is_in_key_order() {
                yield part(reader.collector.take_ready());
                memory.shrink_to(0);
            }
        }

        // Split the remaining keys into parts.
        let mut last = reader.finish().await?;
        let mut kvs = Vec::new();
        let mut size_bytes = 0;
        for kv in std::mem::take(&mut last.kvs) {
            if size_bytes >= RANGE_CHUNK_BYTES {
                size_bytes = 0;
                yield part(std::mem::take(&mut kvs));
            }
            size_bytes += memory_bytes(&kv);
            kvs.push(kv);
        }
        yield message(RangeResponse { kvs, ..last });
    })
}

/// Chooses the timestamps for a serializable stream.
///
/// [`read_serializable`] may abandon a read, and repeat it with older timestamps. A stream can't start again once it has
/// sent a part. So this function first counts the keys, which needs a reply from each shard of the range, and returns
/// the timestamps with which the count has succeeded.
async fn readable_times(call: &EtcdCall, request: &RangeRequest) -> Result<RangeTimes, Status> {
    let counting = &RangeRequest {
        count_only: true,
        ..request.clone()
    };
    let probe = |times: Option<RangeTimes>| async move {
        let reader = RangeReader::open(call, counting, times).await?;
        let times = (reader.at, reader.now);
        reader.finish().await.map(|_| times)
    };
    read_serializable(
        call,
        &[call.prefix().requested(request)],
        request.revision,
        probe,
    )
    .await
}

pub async fn compact(
    call: &EtcdCall,
    request: pb::CompactionRequest,
) -> Result<pb::CompactionResponse, Status> {
    guard::check_compaction(call).await?;
    let (record, now) = call.api.node.record().await.or_status()?;
    if timestamp(request.revision) > now {
        return Err(errors::future_revision());
    }
    if request.revision < 0 || record.compacted >= Some(request.revision) {
        return Err(errors::compacted());
    }

    // After an error, the revision may have been stored.
    let compact = call.api.node.compact(request.revision);
    let compacted = call
        .admitted
        .audited(("etcd.compact", &request.revision.to_string()), compact)
        .await;
    compacted.map_err(|error| errors::with_details(errors::timed_out(), &error.message))?;
    Ok(pb::CompactionResponse {
        header: call.header(now),
    })
}
