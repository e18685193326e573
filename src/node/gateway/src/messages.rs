//! The framing of gRPC messages. The memory for a message is reserved as soon as its header has arrived.
//!
//! tonic's codec can't be used for this: it allocates the announced size without asking, and keeps the buffer of a
//! stream's largest message until the stream ends.
//!
//! A *frame* here is one message with its header of five bytes. `MessageReader` reads frames, and fails if one arrives
//! too slowly. `GrpcDialect` has the errors and settings that differ between APIs.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use futures::StreamExt;
use futures::stream::BoxStream;
use http_body_util::BodyExt;
use prost::Message;
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::body::Body;

use crate::connection_info::ConnectionInfo;
use crate::gzip;
use crate::route::Rejection;
use crate::tuning::{MESSAGE_TIMEOUT, MIN_PROGRESS_BYTES, PROGRESS_INTERVAL};
use kvorum_memory::{CallMemory, Purpose, REQUEST_COPIES, Reservation};
use kvorum_types::{Error, Result};

/// The size of the header of a gRPC message: a flag for compression, and the length.
pub const FRAME_HEADER_BYTES: usize = 5;

pub type MessageStream<T> = BoxStream<'static, Result<T, Status>>;

/// What differs between the gRPC APIs. Their clients recognise errors by their codes and texts.
pub struct GrpcDialect {
    /// Converts the error of a call that was refused.
    pub refused: fn(Rejection) -> Status,
    pub too_large: fn(size_bytes: usize, max_bytes: usize) -> Status,
    pub unknown_method: fn(path: &str) -> Status,
    /// Returns the memory for the structs of a decoded request.
    pub decoded_bytes: fn(path: &str, request: &[u8]) -> Result<usize>,
    /// Whether the expiry of a token ends the calls that are in progress.
    pub expiry_ends_calls: bool,
    /// The name of the counter for calls.
    pub metric: Option<&'static str>,
}

impl GrpcDialect {
    /// Returns the error of grpc-go for a message that is too large.
    pub fn larger_than_max(size_bytes: usize, max_bytes: usize) -> Status {
        Status::resource_exhausted(format!(
            "grpc: received message larger than max ({size_bytes} vs. {max_bytes})"
        ))
    }

    pub(crate) fn status(&self, error: Error) -> Status {
        (self.refused)(Rejection::Other(error))
    }
}

fn put_header(mut frame: impl BufMut, is_compressed: bool, size_bytes: usize) {
    frame.put_u8(is_compressed.into());
    frame.put_u32(size_bytes as u32);
}

fn check_reply_size(size_bytes: usize, max_bytes: usize) -> Result<(), Status> {
    if size_bytes <= max_bytes {
        return Ok(());
    }
    Err(Status::out_of_range(format!(
        "the reply has {size_bytes} bytes, but the limit is {max_bytes}: read fewer keys at once"
    )))
}

/// Encodes a message with its header. `max_bytes` must be less than 4 GiB.
pub fn encode_frame(message: &impl Message, max_bytes: usize) -> Result<Bytes, Status> {
    let size_bytes = message.encoded_len();
    check_reply_size(size_bytes, max_bytes)?;
    let mut frame = Vec::with_capacity(FRAME_HEADER_BYTES + size_bytes);
    put_header(&mut frame, false, size_bytes);
    message.encode_raw(&mut frame);
    Ok(frame.into())
}

/// Like [`encode_frame`], for a message that is already encoded after [`FRAME_HEADER_BYTES`] of free space.
pub fn finish_frame(mut frame: Vec<u8>, max_bytes: usize) -> Result<Bytes, Status> {
    let size_bytes = frame.len() - FRAME_HEADER_BYTES;
    check_reply_size(size_bytes, max_bytes)?;
    put_header(&mut frame[..], false, size_bytes);
    // Until a frame is sent, only its length counts as memory in use.
    frame.shrink_to_fit();
    Ok(frame.into())
}

/// Adds the header to an encoded message.
pub fn frame(message: &[u8]) -> Bytes {
    let mut header = [0; FRAME_HEADER_BYTES];
    put_header(&mut header[..], false, message.len());
    [&header[..], message].concat().into()
}

/// Compresses the message in a frame, if that is possible and worthwhile.
pub async fn compress_frame(frame: Bytes) -> Bytes {
    if !is_one_whole_frame(&frame) {
        return frame;
    }
    let message = frame.slice(FRAME_HEADER_BYTES..);
    let Some(mut compressed) = gzip::compress(message, FRAME_HEADER_BYTES).await else {
        return frame;
    };
    let size_bytes = compressed.len() - FRAME_HEADER_BYTES;
    put_header(&mut compressed[..], true, size_bytes);
    compressed.into()
}

/// Whether `data` is exactly one uncompressed frame. tonic's services may combine several frames, and may send a large
/// one in pieces. Only the first piece begins with 0.
fn is_one_whole_frame(mut data: &[u8]) -> bool {
    if data.first() != Some(&0) {
        return false;
    }
    data.advance(1);
    let size_bytes = data.get_u32() as usize;
    data.len() == size_bytes
}

#[derive(Clone, Copy)]
pub struct FrameHeader {
    pub size_bytes: usize,
    is_compressed: bool,
}

/// Reads the gRPC messages in the body of a request. It keeps no buffer between messages.
pub struct MessageReader {
    /// Notified whenever a part of a message has arrived, but not its end.
    pub progress: Option<std::sync::Arc<tokio::sync::Notify>>,
    body: Body,
    /// Data that has arrived, but has not been used yet.
    rest: Bytes,
    /// The limit for a message, both before and after its decompression.
    max_bytes: usize,
    dialect: &'static GrpcDialect,
    call: CallMemory,
}

impl MessageReader {
    /// Creates a reader for the current call.
    pub fn new(body: Body, max_bytes: usize, dialect: &'static GrpcDialect) -> Self {
        Self {
            progress: None,
            body,
            rest: Bytes::new(),
            max_bytes,
            dialect,
            call: CallMemory::current(),
        }
    }

    /// Reads the request of a call that has only one. Reserves the memory for decoding and executing it, until the call
    /// ends.
    pub async fn only_message(mut self, path: &str) -> Result<Bytes, Status> {
        let header = in_time(self.header()).await?.ok_or_else(malformed)?;
        let (message, mut memory) = self.reserve_and_read(header).await?;

        // Read to the end. Otherwise, the stream would be reset after the response.
        let has_more = in_time(self.fill()).await?;
        if has_more {
            return Err(malformed());
        }

        let refused = |error| self.dialect.status(error);
        let decoded_bytes = (self.dialect.decoded_bytes)(path, &message).map_err(refused)?;
        memory.grow(decoded_bytes).map_err(refused)?;
        self.call.keep(memory);
        Ok(message)
    }

    /// Returns the messages of a stream of small requests. Reserves the memory for those that arrive while the stream
    /// isn't read.
    pub fn into_stream(
        mut self,
        connection: &Arc<ConnectionInfo>,
    ) -> Result<MessageStream<Bytes>, Status> {
        let window = connection
            .reserve_window()
            .map_err(|error| self.dialect.status(error))?;
        let messages = async_stream::try_stream! {
            let _window = window;
            while let Some(header) = self.header().await? {
                let (message, _memory) = self.reserve_and_read(header).await?;
                // Many requests may have arrived at once.
                tokio::task::consume_budget().await;
                yield message;
            }
        };
        Ok(messages.boxed())
    }

    /// Reserves the memory for a message, and reads it. Without free memory, fails instead of waiting: the unread data
    /// of waiting calls would use up the flow-control window of the connection, and block the calls that have memory.
    async fn reserve_and_read(
        &mut self,
        header: FrameHeader,
    ) -> Result<(Bytes, Reservation), Status> {
        let memory = self
            .call
            .reserve(Purpose::Requests, REQUEST_COPIES * header.size_bytes);
        let memory = memory.map_err(|error| self.dialect.status(error))?;
        self.message(header, memory).await
    }

    /// Waits for the header of the next message. Returns `None` at the end of the body.
    pub async fn header(&mut self) -> Result<Option<FrameHeader>, Status> {
        let mut header = [0; FRAME_HEADER_BYTES];
        for (nth, byte) in header.iter_mut().enumerate() {
            if self.rest.is_empty() && !self.fill().await? {
                // The body may end only between messages.
                return if nth == 0 { Ok(None) } else { Err(malformed()) };
            }
            *byte = self.rest.get_u8();
        }

        let [flag, length @ ..] = header;
        if flag > 1 {
            return Err(malformed());
        }
        let size_bytes = u32::from_be_bytes(length) as usize;
        self.check_size(size_bytes)?;
        Ok(Some(FrameHeader {
            size_bytes,
            is_compressed: flag == 1,
        }))
    }

    /// Reads and decompresses the message after `header`. `memory` must cover [`REQUEST_COPIES`] times the size in the
    /// header. It is returned with the message, and then covers as many copies of the decompressed size.
    pub async fn message(
        &mut self,
        header: FrameHeader,
        memory: Reservation,
    ) -> Result<(Bytes, Reservation), Status> {
        let mut message = Vec::with_capacity(header.size_bytes);
        self.copy_rest(&mut message, header.size_bytes);
        if message.len() < header.size_bytes {
            Box::pin(self.read_in_time(&mut message, header.size_bytes)).await?;
        }
        if !header.is_compressed {
            return Ok((message.into(), memory));
        }
        self.check_size(gzip::announced_bytes(&message))?;
        let decompressed = Box::pin(gzip::decompress(&self.call, message.into(), memory)).await;
        decompressed.map_err(|error| self.dialect.status(error))
    }

    fn check_size(&self, size_bytes: usize) -> Result<(), Status> {
        if size_bytes > self.max_bytes {
            Err((self.dialect.too_large)(size_bytes, self.max_bytes))
        } else {
            Ok(())
        }
    }

    /// Reads until `message` has `size_bytes`. Fails if it arrives too slowly, because its memory is already reserved.
    async fn read_in_time(
        &mut self,
        message: &mut Vec<u8>,
        size_bytes: usize,
    ) -> Result<(), Status> {
        let mut last_progress = Instant::now();
        loop {
            // Read for one interval, and then check the progress.
            let expected_bytes = message.len() + MIN_PROGRESS_BYTES;
            if let Ok(read) = timeout(PROGRESS_INTERVAL, self.read_into(message, size_bytes)).await
            {
                return read;
            }
            if message.len() >= expected_bytes {
                last_progress = Instant::now();
                continue;
            }

            // The message has made too little progress. A large one must give its memory back if others need it.
            let account = self.call.account();
            let blocks_others = size_bytes > MIN_PROGRESS_BYTES
                && account.is_some_and(|account| account.is_memory_short());
            if blocks_others || last_progress.elapsed() >= MESSAGE_TIMEOUT {
                return Err(late());
            }
        }
    }

    async fn read_into(&mut self, message: &mut Vec<u8>, size_bytes: usize) -> Result<(), Status> {
        while message.len() < size_bytes {
            if !self.fill().await? {
                return Err(malformed());
            }
            self.copy_rest(message, size_bytes);
            if message.len() < size_bytes
                && let Some(progress) = &self.progress
            {
                progress.notify_one();
            }
        }
        Ok(())
    }

    /// Moves data from `rest` to `message`, until that has `size_bytes`.
    fn copy_rest(&mut self, message: &mut Vec<u8>, size_bytes: usize) {
        let missing_bytes = size_bytes - message.len();
        let data = self.rest.split_to(missing_bytes.min(self.rest.len()));
        message.extend_from_slice(&data);
    }

    /// Waits until `rest` has data. Returns `false` at the end of the body.
    async fn fill(&mut self) -> Result<bool, Status> {
        while self.rest.is_empty() {
            // An empty slice may still refer to the buffer of the connection.
            self.rest = Bytes::new();
            let Some(frame) = self.body.frame().await else {
                return Ok(false);
            };
            self.rest = frame?.into_data().unwrap_or_default();
        }
        Ok(true)
    }
}

async fn in_time<T>(read: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    timeout(MESSAGE_TIMEOUT, read).await.map_err(|_| late())?
}

fn malformed() -> Status {
    Status::invalid_argument(
        "the request is incomplete, or is not one gRPC message. Nothing was done",
    )
}

fn late() -> Status {
    Status::deadline_exceeded("the request has not arrived in time. Nothing was done")
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;
    use tonic::Code;

    use super::*;
    use crate::gzip::tests::gzip;
    use kvorum_memory::MemoryLimit;

    const MAX_BYTES: usize = 1 << 20;
    static DIALECT: GrpcDialect = GrpcDialect {
        decoded_bytes: |_, _| Ok(0),
        ..crate::KVORUM_DIALECT
    };

    /// Reads a request on a node that has too little memory for the largest one.
    async fn read(body: &[u8]) -> Result<Bytes, Status> {
        let call = CallMemory::unopened();
        let body = Body::new(Full::new(Bytes::copy_from_slice(body)));
        call.open(
            MemoryLimit::new(MAX_BYTES)
                .connection_account()
                .reservation(Purpose::Requests),
        );
        call.enter(|| MessageReader::new(body, MAX_BYTES, &DIALECT))
            .only_message("")
            .await
    }

    async fn assert_refused(body: &[u8], code: Code, reason: &str) {
        let status = read(body).await.expect_err(reason);
        assert!(
            status.code() == code && status.message().contains(reason),
            "{status}"
        );
    }

    #[tokio::test]
    async fn a_message_is_refused_by_its_header() {
        assert_eq!(read(b"\0\0\0\0\x02ab").await.expect("complete"), "ab");
        assert_refused(b"\0\0\x08\0\0", Code::InvalidArgument, "memory").await;
        assert_refused(b"\0\x01\0\0\0", Code::OutOfRange, "16777216 bytes").await;
        for malformed in [
            &b""[..],
            b"\0\0",
            b"\0\0\0\0\x02a",
            b"\0\0\0\0\x01ab",
            b"\x02\0\0\0\0",
        ] {
            assert_refused(malformed, Code::InvalidArgument, "incomplete").await;
        }
    }

    #[tokio::test]
    async fn a_compressed_message_is_limited_to_its_announced_size() {
        let compressed = |data: &[u8]| [&[1], &frame(data)[1..]].concat();
        assert_eq!(
            read(&compressed(&gzip(b"abc"))).await.expect("valid"),
            "abc"
        );
        assert_refused(
            &compressed(&gzip(&vec![0; MAX_BYTES])),
            Code::InvalidArgument,
            "memory",
        )
        .await;
        assert_refused(
            &compressed(&gzip(&vec![0; MAX_BYTES + 1])),
            Code::OutOfRange,
            "limit",
        )
        .await;
        let mut understated = gzip(&[0; 1000]);
        understated.splice(understated.len() - 4.., [1, 0, 0, 0]);
        for damaged in [&understated[..], b"abc", b""] {
            assert_refused(&compressed(damaged), Code::InvalidArgument, "damaged").await;
        }
    }
}
