//! Flow control for log entries and other large frames, so that heartbeats wait behind only a small window of data.
//!
//! TCP accepts megabytes even if the link is narrow. So the sender asks for *receipts*, and keeps only as much in flight
//! as was delivered during the last round trip and a margin. This amount is the *window*. A request for a receipt
//! (`receipt?`) contains the number of bytes sent so far, and the receiver sends that number back.
//!
//! A frame that doesn't fit into the window is sent in *pieces*:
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
use crate::tuning::{MIN_WINDOW_BYTES, QUEUE_DELAY};
use kvorum_protocol::internal::v1::Frame;
use kvorum_types::{Error, Result};

/// The minimum distance between two receipts, and the minimum size of a piece that is not the last one.
pub const RECEIPT_BYTES: u64 = 16 * 1024;

/// A receipt that was requested, but has not arrived.
struct ReceiptRequest {
    position: u64,
    sent_at: Instant,
}

struct Receipt {
    /// The delivered position before this receipt.
    delivered_before: u64,
    arrived_at: Instant,
}

/// The sender's state. A position is the number of bytes that were sent before it.
#[derive(Default)]
pub struct FlowWindow {
    sent: u64,
    pub delivered: u64,
    /// The outstanding requests, oldest first.
    requests: VecDeque<ReceiptRequest>,
    /// The recent receipts, oldest first.
    receipts: VecDeque<Receipt>,
    /// The shortest round trip since the link was last idle.
    min_round_trip: Duration,
    /// Whether the link has been idle since the last receipt.
    was_idle: bool,
}

impl FlowWindow {
    /// Returns the number of bytes that may be sent now: either 0, or at least [`RECEIPT_BYTES`].
    pub fn available_bytes(&mut self, now: Instant) -> u64 {
        // Forget the receipts that are older than a round trip and a margin.
        let period = self.min_round_trip * 5 / 4 + QUEUE_DELAY;
        let expired = self
            .receipts
            .partition_point(|receipt| now - receipt.arrived_at > period);
        self.receipts.drain(..expired);

        // The link can carry as much as it has delivered in this period.
        let recently_delivered_bytes = match self.receipts.front() {
            Some(oldest) => self.delivered - oldest.delivered_before,
            None => 0,
        };
        let window_bytes = MIN_WINDOW_BYTES + recently_delivered_bytes;
        let in_flight_bytes = self.sent - self.delivered;
        let available_bytes = window_bytes.saturating_sub(in_flight_bytes);
        if available_bytes < RECEIPT_BYTES {
            return 0;
        }

        // Send at most half of the window at a time. The receipt for the first half then arrives while the second half is
        // still in flight, so the link doesn't fall idle.
        available_bytes.min(window_bytes / 2)
    }

    /// Counts sent bytes. Returns the position for which a receipt must be requested now.
    pub fn record_sent(&mut self, size_bytes: u64, now: Instant) -> Option<u64> {
        self.sent += size_bytes;
        let last_requested = match self.requests.back() {
            Some(request) => request.position,
            None => self.delivered,
        };
        if self.sent - last_requested < RECEIPT_BYTES {
            return None;
        }

        if self.requests.is_empty() {
            self.was_idle = true;
        }
        self.requests.push_back(ReceiptRequest {
            position: self.sent,
            sent_at: now,
        });
        Some(self.sent)
    }

    /// Records that everything up to `position` was delivered.
    pub fn record_receipt(&mut self, position: u64, now: Instant) {
        let answered = self
            .requests
            .partition_point(|request| request.position <= position);
        for request in self.requests.drain(..answered) {
            // A request on an idle link has waited behind no earlier request's data, so it measures the link itself. Its
            // round trip replaces the minimum even if it is longer, which lets the minimum follow a link that gets slower.
            let round_trip = now - request.sent_at;
            if self.was_idle || round_trip < self.min_round_trip {
                self.min_round_trip = round_trip;
            }
            self.was_idle = false;

            self.receipts.push_back(Receipt {
                delivered_before: self.delivered,
                arrived_at: now,
            });
            self.delivered = request.position;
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

        // A piece belongs to no group. Its `group` field holds the size of the whole encoded frame instead.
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

        let encoded = std::mem::take(&mut self.0).freeze();
        match Frame::decode(encoded) {
            Ok(whole) => Ok(Some(whole)),
            Err(error) => Err(Error::invalid(format!(
                "the pieces don't form a frame: {error}"
            ))),
        }
    }
}
