//! Responses to `Range` that may be too large for the memory.
//!
//! A gRPC message begins with its length, and concatenated protobuf messages are decoded as one. So a large range is
//! read twice at the same timestamp: first to measure it, and then to send it in pieces.
//!
//! ```text
//! length | header, more, count | kvs | kvs | kvs ...
//! ```
//!
//! The *summary* is the response without its keys: `header`, `more` and `count`. It is sent first, with the length.
//!
//! `respond` buffers the keys until `choose_delivery` decides to stream them. `measure` then finishes the first read, and
//! `pieces` makes the second one.

use bytes::Bytes;
use prost::Message;
use tonic::Status;

use super::reader::{RangeReader, RangeTimes, count};
use crate::call::{EtcdCall, MAX_FRAME_BYTES, first_piece};
use crate::errors::OrStatus;
use crate::pb::{RangeRequest, RangeResponse};
use crate::semantics::{check_budget, check_response};
use crate::tuning::{MEMORY_TIMEOUT, RANGE_CHUNK_BYTES};
use kvorum_gateway::{GrpcReplies, MessageStream};
use kvorum_memory::Purpose;

/// The limit for the keys in a message. It leaves room for the other fields.
const MAX_KEYS_BYTES: usize = MAX_FRAME_BYTES - 1024;

/// How a response is sent.
enum Delivery {
    /// It is built in memory, and sent as one buffer.
    Buffered,
    /// It is measured, and then sent in pieces.
    Streamed,
}

/// The result of the first read.
struct Measurement {
    summary: RangeResponse,
    /// The number and the encoded size of the keys in the response.
    key_count: i64,
    keys_bytes: usize,
    /// The timestamps of the first read. The second read uses them too, so that it sees the same keys.
    times: RangeTimes,
}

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
        match choose_delivery(call, size_bytes, allows_pieces)? {
            Delivery::Buffered => {}
            Delivery::Streamed => {
                let measurement = measure(call, request, reader).await?;
                let stream = pieces(call.clone(), request, measurement);
                return Ok(GrpcReplies::Pieces(stream));
            }
        }
    }

    call.encode(reader.finish().await?)
        .await
        .map(GrpcReplies::One)
}

/// Decides whether a response that has grown to `size_bytes` stays in memory. If it does, reserves that memory.
fn choose_delivery(
    call: &EtcdCall,
    size_bytes: usize,
    allows_pieces: bool,
) -> Result<Delivery, Status> {
    let must_buffer = !allows_pieces || size_bytes < RANGE_CHUNK_BYTES;
    if must_buffer {
        check_response(size_bytes, call.api.max_response_bytes)?;
        call.reserve_response(size_bytes)?;
        return Ok(Delivery::Buffered);
    }

    // Switch to pieces well below the limit, so that a few concurrent reads don't use up the memory of their user.
    if size_bytes > call.api.max_response_bytes / 4 {
        return Ok(Delivery::Streamed);
    }

    // A response of medium size is buffered as long as there is memory for it.
    match call.reserve_response(size_bytes) {
        Ok(()) => Ok(Delivery::Buffered),
        Err(_) => Ok(Delivery::Streamed),
    }
}

/// Removes the keys that the reader has collected, and returns them as a response without any other field.
fn take_keys(reader: &mut RangeReader<'_>) -> RangeResponse {
    RangeResponse {
        kvs: reader.collector.take_ready(),
        ..RangeResponse::default()
    }
}

/// Reads the rest of the range without keeping its keys.
async fn measure(
    call: &EtcdCall,
    request: &RangeRequest,
    mut reader: RangeReader<'_>,
) -> Result<Measurement, Status> {
    let mut key_count = 0;
    let mut keys_bytes = 0;
    // These differ if the request asks for an old revision: the header always reports the current one.
    let read_ts = reader.at;
    let header_ts = reader.now;

    let summary = loop {
        let keys = take_keys(&mut reader);
        let more_keys = keys.kvs.len() as i64;
        let size_bytes = keys_bytes + keys.encoded_len();

        // The second read fetches these keys again. So free them, and the memory that was reserved for buffering them.
        let reservation = call.take_response_memory();
        drop(keys);
        drop(reservation);

        // With these keys, the response would exceed the maximum size of a gRPC message. A client that has set a limit
        // reads in pages, so it can be given only the keys before them, with `more` set. Without a limit, the call fails.
        if size_bytes > MAX_KEYS_BYTES && request.limit > 0 {
            let count = count(call, call.prefix().requested(request), read_ts)
                .await?
                .cast_signed();
            break RangeResponse {
                header: call.header(header_ts),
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

        let has_read = reader.read_step().await?;
        if !has_read {
            // All keys have been taken from the reader above, so its response has none.
            break reader.finish().await?;
        }
    };

    Ok(Measurement {
        summary,
        key_count,
        keys_bytes,
        times: (read_ts, header_ts),
    })
}

/// Sends the summary, and then reads and sends the keys.
fn pieces(
    call: EtcdCall,
    request: &RangeRequest,
    measurement: Measurement,
) -> MessageStream<Bytes> {
    let Measurement {
        summary,
        key_count,
        keys_bytes,
        times,
    } = measurement;
    // The second read must return exactly the keys that were measured.
    let request = RangeRequest {
        limit: key_count,
        ..request.clone()
    };
    let first = first_piece(&summary, keys_bytes);
    let differs = || {
        Status::data_loss(
            "kvorum: two reads of a range at the same revision differ: run `kvorum checksum`",
        )
    };
    Box::pin(async_stream::try_stream! {
        // This covers the keys of an incomplete piece. The gateway counts the complete ones.
        let _memory = call.memory.reserve_within(Purpose::Results, RANGE_CHUNK_BYTES, MEMORY_TIMEOUT).await.or_status()?;
        let mut reader = RangeReader::open(&call, &request, Some(times)).await?;
        let mut left_bytes = keys_bytes;
        yield first;
        while left_bytes > 0 {
            while reader.collector.size_bytes() < RANGE_CHUNK_BYTES && reader.read_step().await? {}
            let piece = Bytes::from(take_keys(&mut reader).encode_to_vec());
            if piece.is_empty() || piece.len() > left_bytes {
                Err(differs())?;
            }
            left_bytes -= piece.len();
            yield piece;
        }
    })
}
