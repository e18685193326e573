//! Receives gRPC messages. The memory for a message is reserved as soon as its header has arrived.

use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use http_body::Body;
use http_body_util::BodyExt;
use tokio::time::{Instant, timeout};

use crate::account::Purpose;
use crate::call::CallMemory;
use crate::reservation::Reservation;
use kvorum_types::Error;

/// The size of the header of a gRPC message: a flag for compression, and the length.
pub const FRAME_HEADER_BYTES: usize = 5;
/// How many copies of a request's data exist while it is executed: the message, its rows, the log entry and the write
/// batch.
pub const REQUEST_COPIES: usize = 4;
/// The time within which a message must arrive, once it has begun.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// While memory is short, a large message must arrive at a rate of at least `MIN_PROGRESS_BYTES` in this time.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
const MIN_PROGRESS_BYTES: usize = 256 * 1024;

/// Why no message was received.
#[derive(Debug)]
pub enum ReceiveError<E> {
    /// The message has this many bytes, which is more than the limit.
    TooLarge(usize),
    /// There is no memory for the message.
    Refused(Error),
    /// The message has not arrived in time.
    Late,
    /// The body has ended within a message, or has an invalid header.
    Malformed,
    /// The stream has broken.
    Body(E),
}

/// A complete message.
pub struct ReceivedMessage {
    /// The header and the message.
    pub frame: Bytes,
    /// [`REQUEST_COPIES`] times the size of the message.
    pub memory: Reservation,
}

impl ReceivedMessage {
    /// Whether the message is compressed.
    pub fn is_compressed(&self) -> bool {
        self.frame[0] == 1
    }

    /// Returns the message without its header.
    pub fn message(&self) -> Bytes {
        self.frame.slice(FRAME_HEADER_BYTES..)
    }
}

/// Reads the gRPC messages in the body of a request. It keeps no buffer between messages.
pub struct MessageReader<B> {
    body: B,
    /// Data that has arrived, but has not been used yet.
    rest: Bytes,
    max_bytes: usize,
}

impl<B: Body<Data = Bytes> + Unpin> MessageReader<B> {
    /// Creates a reader for messages of up to `max_bytes`.
    pub fn new(body: B, max_bytes: usize) -> Self {
        Self { body, rest: Bytes::new(), max_bytes }
    }

    /// Reads the message of a call that has only one. Doesn't wait for memory: the unread data of waiting calls would
    /// use up the flow-control window of the connection, and block the calls that have memory.
    ///
    /// # Errors
    ///
    /// See [`ReceiveError`].
    pub async fn only_message(
        mut self,
        call: &CallMemory,
    ) -> Result<ReceivedMessage, ReceiveError<B::Error>> {
        let read = async {
            let header = self.header().await?.ok_or(ReceiveError::Malformed)?;
            let memory = call.reserve(Purpose::Requests, REQUEST_COPIES * Self::message_bytes(header));
            let message = self.message(header, memory.map_err(ReceiveError::Refused)?).await?;
            // Read to the end. Otherwise, the stream would be reset after the response.
            if self.fill().await? { Err(ReceiveError::Malformed) } else { Ok(message) }
        };
        timeout(MESSAGE_TIMEOUT, read).await.unwrap_or(Err(ReceiveError::Late))
    }

    /// Waits for the header of the next message. Returns `None` at the end of the body.
    ///
    /// # Errors
    ///
    /// See [`ReceiveError`].
    pub async fn header(&mut self) -> Result<Option<[u8; FRAME_HEADER_BYTES]>, ReceiveError<B::Error>> {
        let mut header = [0; FRAME_HEADER_BYTES];
        for (nth, byte) in header.iter_mut().enumerate() {
            if !self.fill().await? {
                return if nth == 0 { Ok(None) } else { Err(ReceiveError::Malformed) };
            }
            *byte = self.rest.get_u8();
        }
        match Self::message_bytes(header) {
            _ if header[0] > 1 => Err(ReceiveError::Malformed),
            size_bytes if size_bytes > self.max_bytes => Err(ReceiveError::TooLarge(size_bytes)),
            _ => Ok(Some(header)),
        }
    }

    /// Returns the size of the message that a header announces.
    pub fn message_bytes([_, length @ ..]: [u8; FRAME_HEADER_BYTES]) -> usize {
        u32::from_be_bytes(length) as usize
    }

    /// Reads the message after `header`, for which the caller has reserved `memory`.
    ///
    /// # Errors
    ///
    /// See [`ReceiveError`].
    pub async fn message(
        &mut self,
        header: [u8; FRAME_HEADER_BYTES],
        memory: Reservation,
    ) -> Result<ReceivedMessage, ReceiveError<B::Error>> {
        let size_bytes = FRAME_HEADER_BYTES + Self::message_bytes(header);
        let mut frame = BytesMut::with_capacity(size_bytes);
        frame.extend_from_slice(&header);
        let mut began = None;
        loop {
            self.copy_rest(&mut frame, size_bytes);
            if frame.len() == size_bytes {
                return Ok(ReceivedMessage { frame: frame.freeze(), memory });
            }
            let (began, expected_bytes) =
                (*began.get_or_insert_with(Instant::now), frame.len() + MIN_PROGRESS_BYTES);
            if let Ok(read) = timeout(PROGRESS_INTERVAL, self.read_into(&mut frame, size_bytes)).await {
                read?;
            } else if began.elapsed() >= MESSAGE_TIMEOUT
                || (frame.len() < expected_bytes
                    && size_bytes > MIN_PROGRESS_BYTES
                    && memory.account().is_some_and(|account| account.is_memory_short()))
            {
                return Err(ReceiveError::Late);
            }
        }
    }

    async fn read_into(
        &mut self,
        frame: &mut BytesMut,
        size_bytes: usize,
    ) -> Result<(), ReceiveError<B::Error>> {
        while frame.len() < size_bytes {
            if !self.fill().await? {
                return Err(ReceiveError::Malformed);
            }
            self.copy_rest(frame, size_bytes);
        }
        Ok(())
    }

    fn copy_rest(&mut self, frame: &mut BytesMut, size_bytes: usize) {
        frame.extend_from_slice(&self.rest.split_to(self.rest.len().min(size_bytes - frame.len())));
    }

    /// Waits until `rest` has data. Returns `false` at the end of the body.
    async fn fill(&mut self) -> Result<bool, ReceiveError<B::Error>> {
        while self.rest.is_empty() {
            // An empty slice may still refer to the buffer of the connection.
            self.rest = Bytes::new();
            let Some(frame) = self.body.frame().await else { return Ok(false) };
            self.rest = frame.map_err(ReceiveError::Body)?.into_data().unwrap_or_default();
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;

    use super::*;
    use crate::MemoryLimit;

    #[tokio::test]
    async fn a_message_is_refused_by_its_header() {
        let call = CallMemory::unopened();
        call.open(MemoryLimit::new(1 << 20).connection_account().reservation(Purpose::Requests));
        let read = |body: &'static [u8]| {
            MessageReader::new(Full::new(Bytes::from(body)), 1 << 20).only_message(&call)
        };
        assert_eq!(read(b"\0\0\0\0\x02ab").await.expect("complete").message(), "ab");
        assert!(matches!(read(b"\0\0\x08\0\0").await, Err(ReceiveError::Refused(_))));
        assert!(matches!(read(b"\0\x01\0\0\0").await, Err(ReceiveError::TooLarge(0x100_0000))));
        for malformed in [&b""[..], b"\0\0", b"\0\0\0\0\x02a", b"\0\0\0\0\x01ab", b"\x02\0\0\0\0"] {
            assert!(matches!(read(malformed).await, Err(ReceiveError::Malformed)), "{malformed:?}");
        }
    }
}
