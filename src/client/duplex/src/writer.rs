//! Writes frames.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BufMut;
use futures::{Stream, StreamExt};
use prost::Message;
use tokio::time::{Instant, sleep};
use tonic::codegen::http::HeaderMap;

use crate::head::Head;
use crate::socket::SharedSocket;
use crate::tuning::{KEPT_BUFFER_BYTES, REQUEST_HEARTBEAT_INTERVAL};
use crate::{DATA, HEAD, HEADER_BYTES, HEARTBEAT, PREFACE};

/// Collects frames, and sends them when it is flushed.
pub struct FrameWriter {
    socket: SharedSocket,
    buffer: Vec<u8>,
    /// The socket has accepted the bytes of `buffer` before this position.
    sent_bytes: usize,
}

impl FrameWriter {
    /// Creates a writer whose buffer contains the preface.
    pub(crate) fn new(socket: SharedSocket) -> Self {
        Self {
            socket,
            buffer: PREFACE.to_vec(),
            sent_bytes: 0,
        }
    }

    fn push_header(&mut self, kind: u8, size_bytes: usize) {
        let size = u32::try_from(size_bytes).expect("messages are limited to far less than 4 GiB");
        self.buffer.reserve(HEADER_BYTES + size_bytes);
        self.buffer.put_u8(kind);
        self.buffer.put_u32(size);
    }

    pub(crate) fn push_head(&mut self, path: &str, metadata: &HeaderMap) {
        let payload = Head::encode(path, metadata);
        self.push_header(HEAD, payload.len());
        self.buffer.extend_from_slice(&payload);
    }

    pub(crate) fn push_data(&mut self, data: &[u8]) {
        self.push_header(DATA, data.len());
        self.buffer.extend_from_slice(data);
    }

    /// Adds a gRPC message.
    pub fn push_message(&mut self, message: &impl Message) {
        const UNCOMPRESSED: u8 = 0;
        let size_bytes = message.encoded_len();
        self.push_header(DATA, HEADER_BYTES + size_bytes);
        self.push_header(UNCOMPRESSED, size_bytes);
        message.encode_raw(&mut self.buffer);
    }

    pub fn push_heartbeat(&mut self) {
        self.push_header(HEARTBEAT, 0);
    }

    /// Whether the last flush was complete, and nothing has been added since.
    pub fn is_flushed(&self) -> bool {
        self.buffer.is_empty()
    }

    pub fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut unsent = &self.buffer[self.sent_bytes..];
        let flushed = self.socket.poll_write_all(context, &mut unsent);
        self.sent_bytes = self.buffer.len() - unsent.len();
        ready!(flushed)?;

        self.sent_bytes = 0;
        self.buffer.clear();
        self.buffer.shrink_to(KEPT_BUFFER_BYTES);
        Poll::Ready(Ok(()))
    }

    pub async fn flush(&mut self) -> io::Result<()> {
        poll_fn(|context| self.poll_flush(context)).await
    }

    /// Sends the messages of a client until they end.
    pub async fn send_messages(
        &mut self,
        messages: impl Stream<Item = impl Message>,
    ) -> io::Result<()> {
        self.send_each(
            messages,
            REQUEST_HEARTBEAT_INTERVAL,
            || true,
            Self::push_message,
        )
        .await
    }

    /// Sends the frames that `push` adds for each item, and a heartbeat after each interval if it `is_due`. The next item is requested only when the socket has
    /// accepted the previous one, which is kept until then.
    pub(crate) async fn send_each<T>(
        &mut self,
        items: impl Stream<Item = T>,
        heartbeat_interval: Duration,
        mut is_due: impl FnMut() -> bool,
        mut push: impl FnMut(&mut Self, &T),
    ) -> io::Result<()> {
        let mut items = pin!(items);
        let mut heartbeat = pin!(sleep(heartbeat_interval));
        loop {
            tokio::select! {
                biased;
                item = items.next() => {
                    let Some(item) = item else { return Ok(()) };
                    push(self, &item);
                    self.flush().await?;
                }
                () = &mut heartbeat => {
                    heartbeat.as_mut().reset(Instant::now() + heartbeat_interval);
                    if is_due() {
                        self.push_heartbeat();
                        self.flush().await?;
                    }
                }
            }
        }
    }
}
