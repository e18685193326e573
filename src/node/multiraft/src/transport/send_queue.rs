//! The send queue of a connection. It is bounded in frames and bytes, and combines frames into messages.
//!
//! ```text
//! urgent lane   heartbeats, votes, calls ────────────────────┐
//!                                                            ├─▶ message ─▶ connection
//! bulk lane     log entries ── as much as the window allows ─┘
//! ```
//!
//! The *window* limits the bulk bytes that the other node has not confirmed with a *receipt*. A *position* is the total
//! size of the bulk frames up to some point. A frame that exceeds the window is sent in *pieces*.
//!
//! Frames of the kind `Receipt` travel in both directions. The sender of bulk frames adds one with its position, as a
//! request. The other node returns a frame with the same position (`send_receipt`), which frees space in the sender's
//! window (`record_receipt`).
//!
//! [`StallTimer`] uses the receipts to tell a slow connection from a stalled one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tonic::Status;

use super::flow::{FlowWindow, RECEIPT_BYTES};
use super::frame::{FrameKind, frame_bytes};
use super::stall_timer::StallTimer;
use crate::tuning::{BULK_LANE_BYTES, LANE_FRAMES, MESSAGE_BYTES, MESSAGE_FRAMES};
use kvorum_platform::{BytePermit, ByteSemaphore, Gathering};
use kvorum_protocol::internal::v1::{Frame, Frames};

/// The priority of a frame. Each priority has its own queue, a *lane*. Frames are only ordered within a lane.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FramePriority {
    /// Heartbeats, votes, calls and responses. They are small and urgent.
    Urgent,
    /// Log entries and large calls, with [flow control](super::flow). All frames of an append stream use this lane, so they stay in order.
    Bulk,
}

/// The connection was closed, and its queued frames were dropped. [`SendQueue::try_send`] also returns this
/// error if the lane is full.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QueueClosed;

struct QueuedFrame {
    frame: Frame,
    /// The capacity that the frame occupies in the bulk lane. It is released when the frame is added to a
    /// message.
    _permit: Option<BytePermit>,
}

/// The side of the queue that tasks use to send frames.
#[derive(Clone)]
pub struct SendQueue {
    urgent: mpsc::Sender<QueuedFrame>,
    bulk: mpsc::Sender<QueuedFrame>,
    bulk_capacity: ByteSemaphore,
    /// Carries the error that closes the connection.
    end: mpsc::Sender<Status>,
    flow: Arc<SharedFlow>,
}

/// The side of the queue from which the connection takes its messages.
pub struct QueuedMessages {
    urgent: mpsc::Receiver<QueuedFrame>,
    bulk: mpsc::Receiver<QueuedFrame>,
    end: mpsc::Receiver<Status>,
    flow: Arc<SharedFlow>,
    /// The bulk frame whose remaining pieces must be sent next.
    partial: Option<PartialFrame>,
    gathering: Gathering,
}

/// The state of the flow control, which both sides of the queue use.
#[derive(Default)]
pub(super) struct SharedFlow {
    pub window: Mutex<FlowWindow>,
    /// The size of all frames that have ever entered the bulk lane.
    pub queued_bytes: AtomicU64,
    /// The position of the receipt that the other node is waiting for, or 0.
    owed_receipt: AtomicU64,
    /// Notified when a receipt is owed or has arrived, so that the connection checks again what it can send.
    changed: Notify,
}

pub fn send_queue() -> (SendQueue, QueuedMessages) {
    let (urgent, urgent_out) = mpsc::channel(LANE_FRAMES);
    let (bulk, bulk_out) = mpsc::channel(LANE_FRAMES);
    let (end, end_out) = mpsc::channel(1);
    let bulk_capacity = ByteSemaphore::new(BULK_LANE_BYTES);
    let flow = Arc::<SharedFlow>::default();

    let queue = SendQueue {
        urgent,
        bulk,
        bulk_capacity,
        end,
        flow: flow.clone(),
    };
    let messages = QueuedMessages {
        urgent: urgent_out,
        bulk: bulk_out,
        end: end_out,
        flow,
        partial: None,
        gathering: Gathering::default(),
    };
    (queue, messages)
}

impl SendQueue {
    /// Queues a frame. Waits while the lane is full.
    pub async fn send(&self, lane: FramePriority, frame: Frame) -> Result<(), QueueClosed> {
        match lane {
            FramePriority::Urgent => {
                let queued = QueuedFrame {
                    frame,
                    _permit: None,
                };
                self.urgent.send(queued).await.map_err(|_| QueueClosed)
            }
            FramePriority::Bulk => {
                // Closing the lane does not wake a caller that waits for the semaphore, so watch both.
                let permit = tokio::select! {
                    permit = self.bulk_capacity.acquire(frame_bytes(&frame) as u64) => permit,
                    () = self.bulk.closed() => return Err(QueueClosed),
                };
                let slot = self.bulk.reserve().await.map_err(|_| QueueClosed)?;

                self.count_bulk(frame.encoded_len());
                slot.send(QueuedFrame {
                    frame,
                    _permit: Some(permit),
                });
                Ok(())
            }
        }
    }

    /// Queues a frame without waiting. Fails if the lane is full or closed.
    pub fn try_send(&self, lane: FramePriority, frame: Frame) -> Result<(), QueueClosed> {
        let (sender, bulk_bytes) = match lane {
            FramePriority::Urgent => (&self.urgent, 0),
            FramePriority::Bulk => (&self.bulk, frame.encoded_len()),
        };
        let queued = QueuedFrame {
            frame,
            _permit: None,
        };
        sender.try_send(queued).map_err(|_| QueueClosed)?;
        self.count_bulk(bulk_bytes);
        Ok(())
    }

    fn count_bulk(&self, size_bytes: usize) {
        self.flow
            .queued_bytes
            .fetch_add(size_bytes as u64, Ordering::Relaxed);
    }

    /// Sends a receipt that the other node has requested. It replaces earlier ones that have not been sent yet.
    pub fn send_receipt(&self, position: u64) {
        self.flow.owed_receipt.store(position, Ordering::Relaxed);
        self.flow.changed.notify_one();
    }

    /// Records a receipt from the other node, which frees space in the window.
    pub fn record_receipt(&self, position: u64) {
        self.flow
            .window
            .lock()
            .record_receipt(position, Instant::now());
        self.flow.changed.notify_one();
    }

    pub fn stall_timer(&self, limit: Duration) -> StallTimer {
        StallTimer::new(self.flow.clone(), limit)
    }

    /// Closes the connection with an error that is sent to the peer. Only the first call has an effect.
    pub fn end_with(&self, status: Status) {
        // A full channel means that the connection is already being closed.
        self.end.try_send(status).ok();
    }

    pub async fn closed(&self) {
        self.urgent.closed().await;
    }
}

impl QueuedMessages {
    /// Returns the next message, which contains as many queued frames as the size limits allow. Returns `None` when all
    /// senders have been dropped. After [`SendQueue::end_with`], returns the error to send to the peer. Not cancel
    /// safe.
    ///
    /// `is_blocked` tells whether an injected network fault cuts this connection. Frames are then discarded instead of
    /// sent. Receipts, and the remaining pieces of a frame, are still sent, so that the flow control of both nodes
    /// stays consistent.
    pub async fn next(&mut self, is_blocked: impl Fn() -> bool) -> Option<Result<Frames, Status>> {
        loop {
            // Wait until there may be something to send. A channel can only be awaited by receiving from it, so a frame
            // that ends the wait has already left its lane. It is kept in `first_urgent` or `first_bulk`, and is sent
            // before the other frames of that lane. While the window is full, bulk frames don't end the wait.
            let has_capacity = self.flow.window.lock().available_bytes(Instant::now()) > 0;
            let mut first_urgent = None;
            let mut first_bulk = None;
            tokio::select! {
                biased;
                Some(status) = self.end.recv() => return Some(Err(status)),
                // The next piece of a large frame can be sent without waiting.
                () = std::future::ready(()), if has_capacity && self.partial.is_some() => {}
                Some(queued) = self.bulk.recv(), if has_capacity => first_bulk = Some(queued),
                // This returns `None` when all senders have been dropped.
                queued = self.urgent.recv() => first_urgent = Some(queued?),
                () = self.flow.changed.notified() => {}
            }
            self.gathering.wait().await;

            // Fill the message in the order of priority: urgent frames, a receipt, and then bulk frames.
            let mut frames = self.take_urgent(first_urgent);
            let is_blocked = is_blocked();
            if is_blocked {
                frames.clear();
            }
            if let Some(owed_receipt) = self.take_owed_receipt() {
                frames.push(owed_receipt);
            }
            if has_capacity {
                self.take_bulk(first_bulk, is_blocked, &mut frames);
            }

            self.gathering.record(frames.len());

            // There may be nothing to send, for example if a receipt has ended the wait while both lanes are empty.
            if !frames.is_empty() {
                metrics::counter!("kvorum_peer_messages_total").increment(1);
                return Some(Ok(Frames {
                    hello: None,
                    frames,
                }));
            }
        }
    }

    /// Returns the receipt that the other node is waiting for, if any. It is then no longer owed.
    fn take_owed_receipt(&self) -> Option<Frame> {
        match self.flow.owed_receipt.swap(0, Ordering::Relaxed) {
            0 => None,
            position => Some(receipt(position)),
        }
    }

    /// Returns `first` and the following frames of the urgent lane, up to the limits of a message.
    fn take_urgent(&mut self, mut first: Option<QueuedFrame>) -> Vec<Frame> {
        let mut frames = Vec::new();
        let mut size_bytes = 0;
        while size_bytes < MESSAGE_BYTES && frames.len() < MESSAGE_FRAMES {
            let Some(queued) = first.take().or_else(|| self.urgent.try_recv().ok()) else {
                break;
            };
            size_bytes += frame_bytes(&queued.frame);
            frames.push(queued.frame);
        }
        frames
    }

    /// Adds `first` and the following frames of the bulk lane to `frames`, as far as the window allows.
    fn take_bulk(
        &mut self,
        mut first: Option<QueuedFrame>,
        is_blocked: bool,
        frames: &mut Vec<Frame>,
    ) {
        let now = Instant::now();
        let window_bytes = self.flow.window.lock().available_bytes(now);
        // The window may have shrunk since the caller found room in it. But `first` has already left its lane, and
        // would be lost if the loop did not run. So always allow a minimum size.
        let available_bytes = window_bytes.max(RECEIPT_BYTES) as usize;
        let max_bytes = available_bytes.min(MESSAGE_BYTES);
        let max_frames = frames.len() + MESSAGE_FRAMES;

        let mut size_bytes = 0;
        while size_bytes < max_bytes && frames.len() < max_frames {
            // A frame that is being sent in pieces goes first.
            if let Some(partial) = &mut self.partial {
                let piece = partial.take_piece(max_bytes - size_bytes);
                size_bytes += piece.body.len();
                frames.push(piece);
                if partial.rest.is_empty() {
                    self.partial = None;
                }
                continue;
            }

            let Some(queued) = first.take().or_else(|| self.bulk.try_recv().ok()) else {
                break;
            };
            let total_bytes = queued.frame.encoded_len();
            if is_blocked {
                // The frame is dropped, but counts as sent.
                size_bytes += total_bytes;
            } else if total_bytes <= available_bytes {
                size_bytes += total_bytes;
                frames.push(queued.frame);
            } else {
                // The frame exceeds the window. The next iteration takes its first piece.
                self.partial = Some(PartialFrame {
                    rest: queued.frame.encode_to_vec().into(),
                    total_bytes: total_bytes as u64,
                    _permit: queued._permit,
                });
            }
        }

        // From time to time, ask the other node to confirm the position.
        let receipt_position = self.flow.window.lock().record_sent(size_bytes as u64, now);
        if let Some(position) = receipt_position {
            frames.push(receipt(position));
        }
    }
}

/// An encoded frame that is being sent in pieces.
struct PartialFrame {
    rest: Bytes,
    total_bytes: u64,
    _permit: Option<BytePermit>,
}

impl PartialFrame {
    fn take_piece(&mut self, max_bytes: usize) -> Frame {
        let piece = self.rest.split_to(self.rest.len().min(max_bytes));
        super::frame::frame(0, FrameKind::Piece, self.total_bytes, piece)
    }
}

fn receipt(position: u64) -> Frame {
    super::frame::frame(0, FrameKind::Receipt, position, Bytes::new())
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;
    use crate::transport::flow::FrameReassembler;

    fn frame(call: u64, len: usize) -> Frame {
        Frame {
            call,
            body: Bytes::from(vec![0; len]),
            ..Frame::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn urgent_frames_overtake_large_ones_which_wait_for_receipts() {
        let (send_queue, mut messages) = send_queue();
        let large = [frame(1, 3 << 20), frame(2, 10), frame(3, 600 << 10)];
        for frame in &large {
            send_queue
                .send(FramePriority::Bulk, frame.clone())
                .await
                .expect("queued");
        }
        let mut pieces = FrameReassembler::default();
        let mut received = Vec::new();
        let mut rounds = Vec::new();
        while received.len() < large.len() {
            send_queue
                .send(FramePriority::Urgent, frame(9, 10))
                .await
                .expect("queued");
            let mut frames = Vec::new();
            // The paused clock advances only when no further message is ready.
            while let Ok(message) = timeout(Duration::from_millis(1), messages.next(|| false)).await
            {
                frames.extend(message.expect("open").expect("frames").frames);
            }
            assert_eq!(frames.remove(0).call, 9);
            rounds.push(frames.iter().map(|frame| frame.body.len()).sum::<usize>() >> 10);
            for frame in frames {
                match FrameKind::of(&frame) {
                    Ok(FrameKind::Receipt) => send_queue.record_receipt(frame.group),
                    _ => received.extend(pieces.assemble(frame).expect("a valid piece")),
                }
            }
        }
        assert!(received == large);
        assert_eq!(
            rounds[..4],
            [32, 64, 128, 256],
            "the KiB that were sent without a receipt"
        );
        drop(send_queue);
        assert!(messages.next(|| false).await.is_none());
    }

    #[tokio::test]
    async fn the_bulk_lane_is_bounded_and_closing_it_wakes_waiting_senders() {
        let (send_queue, messages) = send_queue();
        send_queue
            .send(FramePriority::Bulk, frame(1, BULK_LANE_BYTES as usize))
            .await
            .expect("an empty lane takes anything");
        let waiter = kvorum_platform::task::spawn({
            let send_queue = send_queue.clone();
            async move { send_queue.send(FramePriority::Bulk, frame(2, 1)).await }
        });
        tokio::task::yield_now().await;
        assert!(!waiter.is_finished(), "the lane is full");
        drop(messages);
        assert_eq!(waiter.await.expect("joined"), Err(QueueClosed));
    }

    #[tokio::test]
    async fn the_frames_of_tasks_that_are_ready_share_a_message() {
        let (send_queue, mut messages) = send_queue();
        send_queue
            .try_send(FramePriority::Urgent, frame(1, 1))
            .expect("queued");
        let other_task = send_queue.send(FramePriority::Urgent, frame(2, 1));
        let (message, queued) = tokio::join!(biased; messages.next(|| false), other_task);
        queued.expect("queued");
        assert_eq!(message.expect("open").expect("frames").frames.len(), 2);
    }

    #[tokio::test]
    async fn closing_the_connection_takes_precedence_over_frames() {
        let (send_queue, mut messages) = send_queue();
        send_queue
            .send(FramePriority::Urgent, frame(1, 1))
            .await
            .expect("queued");
        send_queue.end_with(Status::invalid_argument("malformed"));
        let end = messages
            .next(|| false)
            .await
            .expect("some")
            .expect_err("the end");
        assert_eq!(end.message(), "malformed");
    }
}
