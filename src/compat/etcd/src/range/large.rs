//! Responses to `Range` that may be too large for the memory.
//!
//! A gRPC message begins with its length, and concatenated protobuf messages are decoded as one. So a large range is
//! read twice at the same timestamp: first to measure it, and then to send it in pieces.
//!
//! ```text
//! length | header, more, count | kvs | kvs | kvs ...
//! ```

use bytes::Bytes;
use prost::Message;
use tonic::Status;

use super::reader::{CHUNK_BYTES, RangeReader, RangeTimes, count};
use crate::call::{EtcdCall, MAX_FRAME_BYTES, MEMORY_TIMEOUT, first_piece};
use crate::errors::OrStatus;
use crate::pb::{RangeRequest, RangeResponse};
use crate::semantics::{check_budget, check_response};
use kvorum_gateway::{GrpcReplies, MessageStream};
use kvorum_memory::Purpose;

/// The limit for the keys in a message. It leaves room for the other fields.
const MAX_KEYS_BYTES: usize = MAX_FRAME_BYTES - 1024;

/// Reads a range, and returns the response as one buffer if it is small, and otherwise in pieces.
///
/// Pieces are impossible for JSON, and if the keys must be sorted in another order than they are read. Such a response
/// is built in memory, and fails if it exceeds `max_response_bytes`.
pub async fn respond(
    call: &EtcdCall,
    request: &RangeRequest,
    times: Option<RangeTimes>,
) -> Result<GrpcReplies, Status> {
    let mut reader = RangeReader::open(call, request, times).await?;
    let allows_pieces = reader.collector.is_in_key_order() && !call.is_json();
    while reader.read_step().await? {
        let size_bytes = reader.collector.size_bytes();
        if !allows_pieces || size_bytes < CHUNK_BYTES {
            check_response(size_bytes, call.api.max_response_bytes)?;
            call.reserve_response(size_bytes)?;
            continue;
        }

        // Switch to pieces well below the limit, so that a few concurrent reads don't use up the memory of their user.
        // Otherwise, reserve the memory for the response so far, and switch only if that fails.
        let is_large = size_bytes > call.api.max_response_bytes / 4;
        if is_large || call.reserve_response(size_bytes).is_err() {
            let pieces = measure(call, request, reader).await?;
            return Ok(GrpcReplies::Pieces(pieces));
        }
    }

    call.encode(reader.finish().await?)
        .await
        .map(GrpcReplies::One)
}

fn take_keys(reader: &mut RangeReader<'_>) -> RangeResponse {
    RangeResponse {
        kvs: reader.collector.take_ready(),
        ..RangeResponse::default()
    }
}

/// Reads the rest of the range without keeping it, and returns the pieces of the response.
async fn measure(
    call: &EtcdCall,
    request: &RangeRequest,
    mut reader: RangeReader<'_>,
) -> Result<MessageStream<Bytes>, Status> {
    // The number and the encoded size of the keys in the response.
    let mut key_count = 0;
    let mut keys_bytes = 0;
    let at = reader.at;
    let now = reader.now;

    // The summary is the response without its keys.
    let summary = loop {
        let keys = take_keys(&mut reader);
        let more_keys = keys.kvs.len() as i64;
        let size_bytes = keys_bytes + keys.encoded_len();
        drop((keys, call.take_response_memory()));

        // With these keys, the response would exceed the maximum size of a gRPC message. A client that has set a limit
        // reads in pages, so it can be given only the keys before them, with `more` set. Without a limit, the call fails.
        if size_bytes > MAX_KEYS_BYTES && request.limit > 0 {
            let count = count(call, call.prefix().requested(request), at)
                .await?
                .cast_signed();
            break RangeResponse {
                header: call.header(now),
                kvs: Vec::new(),
                more: true,
                count,
            };
        }
        check_budget(
            "bytes in a message",
            size_bytes,
            MAX_KEYS_BYTES,
            "set a limit, or use RangeStream",
        )?;
        key_count += more_keys;
        keys_bytes = size_bytes;
        if !reader.read_step().await? {
            break reader.finish().await?;
        }
    };

    // The second read must return exactly the keys that were measured.
    let request = RangeRequest {
        limit: key_count,
        ..request.clone()
    };
    Ok(pieces(
        call.clone(),
        request,
        (at, now),
        summary,
        keys_bytes,
    ))
}

/// Sends the summary, and then reads the keys again. `keys_bytes` is their size from the first read.
fn pieces(
    call: EtcdCall,
    request: RangeRequest,
    times: RangeTimes,
    summary: RangeResponse,
    keys_bytes: usize,
) -> MessageStream<Bytes> {
    let first = first_piece(&summary, keys_bytes);
    let differs = || {
        Status::data_loss(
            "kvorum: two reads of a range at the same revision differ: run `kvorum checksum`",
        )
    };
    Box::pin(async_stream::try_stream! {
        // This covers the keys of an incomplete piece. The gateway counts the complete ones.
        let _memory = call.memory.reserve_within(Purpose::Results, CHUNK_BYTES, MEMORY_TIMEOUT).await.or_status()?;
        let mut reader = RangeReader::open(&call, &request, Some(times)).await?;
        let mut left_bytes = keys_bytes;
        yield first;
        while left_bytes > 0 {
            while reader.collector.size_bytes() < CHUNK_BYTES && reader.read_step().await? {}
            let piece = Bytes::from(take_keys(&mut reader).encode_to_vec());
            if piece.is_empty() || piece.len() > left_bytes {
                Err(differs())?;
            }
            left_bytes -= piece.len();
            yield piece;
        }
    })
}
