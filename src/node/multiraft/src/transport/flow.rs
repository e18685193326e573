//! Flow control for log entries and other large frames, so that heartbeats wait behind only a small window of data.
//!
//! TCP accepts megabytes even if the link is narrow. So the sender asks for *receipts*, and keeps only as much in flight
//! as was delivered during the last round trip and a margin. A frame that doesn't fit is sent in *pieces*:
//!
//! ```text
//! sent       piece  receipt?  piece  receipt?  heartbeat           piece  receipt?
//! received                                                receipt
//! ```

use std::collections::VecDeque;
use std::time::Duration;

use bytes::BytesMut;
use prost::Message;
use tokio::time::Instant;

use super::frame::FrameKind;
use kvorum_protocol::internal::v1::Frame;
use kvorum_types::{Error, Result};

/// The window of an idle connection. With twice as much, a commit of 1 MiB misses its deadline at 2 Mbit/s.
const MIN_WINDOW_BYTES: u64 = 32 * 1024;
/// The minimum distance between two receipts, and the minimum size of a piece that is not the last one.
pub const RECEIPT_BYTES: u64 = 16 * 1024;
/// How long data may queue on the link.
const QUEUE_DELAY: Duration = Duration::from_millis(50);

/// The sender's state. A position is the number of bytes that were sent before it.
#[derive(Default)]
pub struct FlowWindow {
    sent: u64,
    pub delivered: u64,
    /// The positions whose receipts are outstanding, and when they were requested.
    requests: VecDeque<(u64, Instant)>,
    /// The recent receipts: the delivered position before each of them, and when it arrived.
    receipts: VecDeque<(u64, Instant)>,
    /// The shortest round trip since the link was last idle.
    min_round_trip: Duration,
    was_idle: bool,
}

impl FlowWindow {
    /// Returns the number of bytes that may be sent now: either 0, or at least [`RECEIPT_BYTES`].
    pub fn available_bytes(&mut self, now: Instant) -> u64 {
        let period = self.min_round_trip * 5 / 4 + QUEUE_DELAY;
        self.receipts
            .drain(..self.receipts.partition_point(|(_, at)| now - *at > period));
        let window_bytes = MIN_WINDOW_BYTES
            + self
                .receipts
                .front()
                .map_or(0, |(before, _)| self.delivered - before);
        let available_bytes = window_bytes.saturating_sub(self.sent - self.delivered);
        // With several messages in each window, the link doesn't fall idle before a receipt.
        if available_bytes < RECEIPT_BYTES {
            0
        } else {
            available_bytes.min(window_bytes / 2)
        }
    }

    /// Counts sent bytes. Returns the position for which a receipt must be requested now.
    pub fn record_sent(&mut self, size_bytes: u64, now: Instant) -> Option<u64> {
        self.sent += size_bytes;
        let requested = self
            .requests
            .back()
            .map_or(self.delivered, |(position, _)| *position);
        (self.sent - requested >= RECEIPT_BYTES).then(|| {
            self.was_idle |= self.requests.is_empty();
            self.requests.push_back((self.sent, now));
            self.sent
        })
    }

    pub fn record_receipt(&mut self, position: u64, now: Instant) {
        let answered = self
            .requests
            .partition_point(|(requested, _)| *requested <= position);
        for (delivered, at) in self.requests.drain(..answered) {
            if std::mem::take(&mut self.was_idle) || now - at < self.min_round_trip {
                self.min_round_trip = now - at;
            }
            self.receipts
                .push_back((std::mem::replace(&mut self.delivered, delivered), now));
        }
    }
}

/// The received pieces of a frame.
#[derive(Default)]
pub struct FrameReassembler(BytesMut);

impl FrameReassembler {
    /// Returns a complete frame, or `None` if `frame` is a piece and more must follow.
    ///
    /// # Errors
    ///
    /// `Invalid` if the pieces are too large or don't form a frame.
    pub fn assemble(&mut self, frame: Frame) -> Result<Option<Frame>> {
        if frame.kind != FrameKind::Piece as u32 {
            return Ok(Some(frame));
        }
        let total_bytes = frame.group as usize;
        let max_bytes = super::MAX_MESSAGE_BYTES;
        if total_bytes > max_bytes || self.0.len() + frame.body.len() > total_bytes {
            return Err(Error::invalid(format!(
                "the pieces exceed their announced size of {total_bytes} bytes, or the limit of {max_bytes}"
            )));
        }
        self.0.reserve(total_bytes - self.0.len());
        self.0.extend_from_slice(&frame.body);
        if self.0.len() < total_bytes {
            return Ok(None);
        }
        let whole = Frame::decode(std::mem::take(&mut self.0).freeze());
        whole
            .map(Some)
            .map_err(|error| Error::invalid(format!("the pieces don't form a frame: {error}")))
    }
}
