//! Reads frames, and notices when the other side has fallen silent.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;

use crate::head::Head;
use crate::socket::SharedSocket;
use crate::tuning::LAST_CHANCE;
use crate::{DATA, HEAD, HEADER_BYTES, HEARTBEAT, PREFACE};

/// The size of the buffer. A HEAD frame must fit into it.
const BUFFER_BYTES: usize = 32 * 1024;

pub enum Received {
    /// The part of a DATA frame that has arrived. It shares the reader's buffer, so copy it instead of keeping it.
    Data(Bytes),
    Head(Head),
}

pub struct FrameReader {
    socket: SharedSocket,
    buffer: BytesMut,
    /// The rest of the current DATA frame.
    missing_bytes: usize,
    silence: SilenceTimer,
}

impl FrameReader {
    /// Creates a reader that fails if nothing arrives for `silence_limit` while it waits.
    pub fn new(socket: SharedSocket, silence_limit: Duration) -> Self {
        Self {
            socket,
            buffer: BytesMut::new(),
            missing_bytes: 0,
            silence: SilenceTimer::new(silence_limit),
        }
    }

    /// Returns since when the reader has been waiting for data, or `None` if it doesn't wait.
    pub fn silent_since(&self) -> Option<Instant> {
        self.silence.silent_since
    }

    /// Fails as soon as a byte differs from the preface.
    pub async fn read_preface(&mut self) -> Result<(), Status> {
        while !self.buffer.starts_with(PREFACE) {
            if !PREFACE.starts_with(&self.buffer) {
                return Err(Status::unavailable(
                    "the other side speaks another protocol",
                ));
            }
            poll_fn(|context| self.poll_fill(context)).await?;
        }
        self.buffer.advance(PREFACE.len());
        Ok(())
    }

    pub async fn read_head(&mut self) -> Result<Head, Status> {
        match poll_fn(|context| self.poll_next(context)).await? {
            Received::Head(head) => Ok(head),
            Received::Data(_) => Err(malformed("data before the head of the call")),
        }
    }

    /// Returns the next part of the stream. Its end is an error, because a call ends with its trailers.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Result<Received, Status>> {
        loop {
            if let Some(received) = self.take_buffered()? {
                return Poll::Ready(Ok(received));
            }
            ready!(self.poll_fill(context))?;
        }
    }

    fn take_buffered(&mut self) -> Result<Option<Received>, Status> {
        while self.missing_bytes == 0 {
            let Some(&[kind, ref size @ ..]) = self.buffer.first_chunk::<HEADER_BYTES>() else {
                return Ok(None);
            };
            let size_bytes = u32::from_be_bytes(*size) as usize;
            match kind {
                DATA => self.missing_bytes = size_bytes,
                HEARTBEAT if size_bytes == 0 => {}
                HEAD if size_bytes <= BUFFER_BYTES - HEADER_BYTES => {
                    let Some(payload) = self.buffer[HEADER_BYTES..].get(..size_bytes) else {
                        return Ok(None);
                    };
                    let head = Head::decode(payload)?;
                    self.buffer.advance(HEADER_BYTES + size_bytes);
                    return Ok(Some(Received::Head(head)));
                }
                _ => {
                    return Err(malformed(&format!(
                        "a frame of kind {kind} with {size_bytes} bytes"
                    )));
                }
            }
            self.buffer.advance(HEADER_BYTES);
        }

        if self.buffer.is_empty() {
            return Ok(None);
        }
        let size_bytes = self.missing_bytes.min(self.buffer.len());
        self.missing_bytes -= size_bytes;
        Ok(Some(Received::Data(
            self.buffer.split_to(size_bytes).freeze(),
        )))
    }

    fn poll_fill(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.buffer.reserve(BUFFER_BYTES - self.buffer.len());
        let Poll::Ready(read) = self.socket.poll_read(context, &mut self.buffer) else {
            return self.silence.poll_expired(context).map(Err);
        };
        self.silence.end();
        Poll::Ready(match read {
            Ok(0) => Err(Status::unavailable("the other side closed the connection")),
            Ok(_) => Ok(()),
            Err(error) => Err(Status::unavailable(error.to_string())),
        })
    }
}

fn malformed(what: &str) -> Status {
    Status::invalid_argument(format!(
        "the connection violates its protocol: received {what}"
    ))
}

/// Measures for how long a reader has waited. Data doesn't reset the timer, which would cost more than letting it fire.
struct SilenceTimer {
    limit: Duration,
    timer: Pin<Box<Sleep>>,
    silent_since: Option<Instant>,
    is_last_chance: bool,
}

impl SilenceTimer {
    fn new(limit: Duration) -> Self {
        Self {
            limit,
            timer: Box::pin(sleep(limit.saturating_sub(LAST_CHANCE))),
            silent_since: None,
            is_last_chance: false,
        }
    }

    fn end(&mut self) {
        self.silent_since = None;
        self.is_last_chance = false;
    }

    fn poll_expired(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        let silent_since = *self.silent_since.get_or_insert_with(Instant::now);
        loop {
            ready!(self.timer.as_mut().poll(context));
            if self.is_last_chance {
                let limit = self.limit;
                return Poll::Ready(Status::unavailable(format!(
                    "the other side has sent nothing for {limit:?}"
                )));
            }

            let now = Instant::now();
            let mut due = silent_since + self.limit.saturating_sub(LAST_CHANCE);
            if due <= now {
                self.is_last_chance = true;
                due = now + LAST_CHANCE;
            }
            self.timer.as_mut().reset(due);
        }
    }
}
