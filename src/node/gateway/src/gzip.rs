//! Compresses and decompresses data, after reserving the memory for it.

use std::io::{Cursor, Read, Write};

use bytes::{Buf, Bytes};
use flate2::{Compression, bufread, write};
use futures::{Stream, TryStreamExt};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tonic::Status;
use tonic::body::Body;

use crate::tuning::MIN_COMPRESSED_BYTES;
use crate::work::run_work;
use kvorum_memory::{CallMemory, Purpose, REQUEST_COPIES, Reservation};
use kvorum_types::{Error, Result};

const ENCODER_BYTES: usize = 512 * 1024;
/// The memory for the decoder of a body: its window, its output, and the three optional fields of gzip's header.
const DECODER_BYTES: usize = 384 * 1024;
/// Tells [`run_work`] that gzip needs about as long for one byte as other work needs for this many.
const WORK_PER_BYTE: usize = 8;

/// Whether a header with a list of encodings allows gzip.
pub fn is_accepted(encodings: Option<&str>) -> bool {
    for entry in encodings.unwrap_or_default().split(',') {
        // An entry has the form `gzip` or `gzip;q=0.5`. The weight 0 forbids the encoding.
        let (name, weight) = entry.split_once(';').unwrap_or((entry, ""));
        let weight = weight.trim().trim_start_matches("q=").parse::<f32>();
        if name.trim() == "gzip" && weight != Ok(0.0) {
            return true;
        }
    }
    false
}

/// Compresses a response of the current call, and leaves room for `header_bytes` in front of it. Returns `None` if there
/// is no memory for this, or if it saves nothing.
pub async fn compress(data: Bytes, header_bytes: usize) -> Option<Vec<u8>> {
    if data.len() < MIN_COMPRESSED_BYTES {
        return None;
    }
    let call = CallMemory::current();
    let needed_bytes = ENCODER_BYTES + 2 * data.len();
    let memory = call.reserve(Purpose::Responses, needed_bytes).ok()?;

    // The work owns the memory, because it continues even if the call is cancelled.
    let work_bytes = WORK_PER_BYTE * data.len();
    let work = move || Some((encode(&data, header_bytes)?, memory));
    match run_work(&call, work_bytes, work).await {
        Ok(Some((output, _memory))) => Some(output),
        Ok(None) | Err(_) => None,
    }
}

/// Returns `header_bytes` of zeros and the compressed data, or `None` if that would be larger than `data`.
fn encode(data: &[u8], header_bytes: usize) -> Option<Vec<u8>> {
    let mut output = vec![0; data.len()];
    let after_header = Cursor::new(&mut output[header_bytes..]);
    let mut encoder = write::GzEncoder::new(after_header, Compression::fast());
    encoder.write_all(data).ok()?;
    let size_bytes = encoder.finish().ok()?.position() as usize;

    output.truncate(header_bytes + size_bytes);
    output.shrink_to_fit();
    Some(output)
}

/// Returns the size that compressed data announces in its last four bytes.
pub fn announced_bytes(compressed: &[u8]) -> usize {
    match compressed.last_chunk() {
        Some(size) => u32::from_le_bytes(*size) as usize,
        None => 0,
    }
}

/// Decompresses a request. Fails unless it has exactly its announced size, which the caller must have limited.
///
/// Executing a request needs memory for `REQUEST_COPIES` copies of it. At first, `memory` covers the copies of the
/// compressed request. During the call, it covers those of both forms, and afterwards only the decompressed ones.
pub async fn decompress(
    call: &CallMemory,
    compressed: Bytes,
    mut memory: Reservation,
) -> Result<(Bytes, Reservation)> {
    let size_bytes = announced_bytes(&compressed);
    memory.grow(REQUEST_COPIES * size_bytes)?;

    let work_bytes = WORK_PER_BYTE * size_bytes.max(compressed.len());
    let work = move || {
        // One more byte shows whether the data is longer than announced.
        let mut message = Vec::with_capacity(size_bytes + 1);
        let mut decoder = bufread::GzDecoder::new(&compressed[..]).take(size_bytes as u64 + 1);
        let read_bytes = decoder.read_to_end(&mut message).map_err(damaged)?;
        if read_bytes != size_bytes {
            return Err(damaged("its size is wrong"));
        }
        memory.shrink_to(REQUEST_COPIES * size_bytes);
        Ok((message.into(), memory))
    };
    run_work(call, work_bytes, work).await?
}

/// Decompresses the body of the current call in small pieces, and only as far as it is read. So the reader's limits
/// apply to the decompressed data.
pub fn decompress_body(body: Body) -> Body {
    Body::new(StreamBody::new(
        decompressed_pieces(body, CallMemory::current()).map_ok(Frame::data),
    ))
}

fn decompressed_pieces(
    mut body: Body,
    call: CallMemory,
) -> impl Stream<Item = Result<Bytes, Status>> {
    let invalid = |error: std::io::Error| Status::invalid_argument(damaged(error).message);
    async_stream::try_stream! {
        let memory = call.reserve(Purpose::Requests, DECODER_BYTES);
        let _memory = memory.map_err(|error| Status::resource_exhausted(error.message))?;
        let mut decoder = write::MultiGzDecoder::new(Vec::new());
        while let Some(frame) = body.frame().await {
            let mut data = frame?.into_data().unwrap_or_default();
            while !data.is_empty() {
                // One write fills at most the decoder's own buffer.
                let consumed_bytes = decoder.write(&data).map_err(invalid)?;
                data.advance(consumed_bytes);
                decoder.flush().map_err(invalid)?;
                yield std::mem::take(decoder.get_mut()).into();
                tokio::task::yield_now().await;
            }
        }
        yield decoder.finish().map_err(invalid)?.into();
    }
}

fn damaged(reason: impl std::fmt::Display) -> Error {
    Error::invalid(format!("the compressed request is damaged: {reason}"))
}

#[cfg(test)]
pub mod tests {
    use http_body_util::Full;

    use super::*;

    pub fn gzip(data: &[u8]) -> Vec<u8> {
        let mut encoder = write::GzEncoder::new(Vec::new(), Compression::default());
        encoder
            .write_all(data)
            .and_then(|()| encoder.finish())
            .expect("writes to memory")
    }

    #[tokio::test]
    async fn a_body_is_decompressed_in_small_pieces_and_verified() {
        let pieces = |data: &[u8]| {
            let body = Body::new(Full::new(Bytes::copy_from_slice(data)));
            decompressed_pieces(body, CallMemory::default()).try_collect::<Vec<_>>()
        };
        let data = vec![7; 1 << 20];
        let compressed = gzip(&data);
        let complete = pieces(&compressed).await.expect("valid");
        assert!(complete.concat() == data && complete.iter().all(|piece| piece.len() <= 96 * 1024));
        assert!(pieces(&compressed[..compressed.len() - 1]).await.is_err());
        assert!(
            pieces(&[&compressed[..], b"this is not gzip"].concat())
                .await
                .is_err()
        );
    }

    #[tokio::test]
    async fn a_response_stays_uncompressed_without_memory() {
        let call = CallMemory::unopened();
        let data = Bytes::from(vec![0; MIN_COMPRESSED_BYTES]);
        assert!(compress(data.clone(), 0).await.is_some());
        call.open(
            kvorum_memory::MemoryLimit::new(ENCODER_BYTES)
                .connection_account()
                .reservation(Purpose::Requests),
        );
        assert!(call.scope(compress(data, 0)).await.is_none());
    }

    #[test]
    fn a_weight_of_zero_forbids_gzip() {
        let lists = ["gzip", "br, gzip;q=0.5", "gzip; q=0", "identity"];
        assert_eq!(
            lists.map(|list| is_accepted(Some(list))),
            [true, true, false, false]
        );
    }
}
