//! The send queue of a connection. It is bounded in frames and bytes, and combines frames into messages.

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
use kvorum_platform::{BytePermit, ByteSemaphore};
use kvorum_protocol::internal::v1::{Frame, Frames};

/// Once a message has this size, no more frames are added to it.
const MESSAGE_BYTES: usize = 1024 * 1024;
const MESSAGE_FRAMES: usize = 1024;
/// The maximum number of frames that are queued in each lane.
const LANE_FRAMES: usize = 4096;
/// The capacity of the bulk lane. A larger frame waits until the lane is empty.
const BULK_BYTES: u64 = 32 * 1024 * 1024;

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

#[derive(Clone)]
pub struct SendQueue {
    urgent: mpsc::Sender<QueuedFrame>,
    bulk: mpsc::Sender<QueuedFrame>,
    bulk_capacity: ByteSemaphore,
    end: mpsc::Sender<Status>,
    flow: Arc<SharedFlow>,
}

pub struct QueuedMessages {
    urgent: mpsc::Receiver<QueuedFrame>,
    bulk: mpsc::Receiver<QueuedFrame>,
    end: mpsc::Receiver<Status>,
    flow: Arc<SharedFlow>,
    partial: Option<PartialFrame>,
}

#[derive(Default)]
struct SharedFlow {
    window: Mutex<FlowWindow>,
    /// The size of all frames that have ever entered the bulk lane.
    queued_bytes: AtomicU64,
    /// The position of the receipt that the other node is waiting for, or 0.
    owed_receipt: AtomicU64,
    changed: Notify,
}

/// An encoded frame that is being sent in pieces.
struct PartialFrame {
    rest: Bytes,
    total_bytes: u64,
    _permit: Option<BytePermit>,
}

/// A timeout that is extended while the bulk lane is delivering the frames that were queued when it first expired.
pub struct StallTimer {
    flow: Arc<SharedFlow>,
    limit: Duration,
    deadline: Instant,
    delivered: u64,
    goal: Option<u64>,
}

impl StallTimer {
    pub fn restart(&mut self) {
        (self.deadline, self.goal) = (Instant::now() + self.limit, None);
        self.delivered = self.flow.window.lock().delivered;
    }

    /// Cancel safe.
    pub async fn expired(&mut self) {
        loop {
            tokio::time::sleep_until(self.deadline).await;
            let goal = *self
                .goal
                .get_or_insert_with(|| self.flow.queued_bytes.load(Ordering::Relaxed));
            let before = std::mem::replace(&mut self.delivered, self.flow.window.lock().delivered);
            if before >= goal || before == self.delivered {
                return;
            }
            self.deadline = Instant::now() + self.limit;
        }
    }
}

pub fn send_queue() -> (SendQueue, QueuedMessages) {
    let (urgent, urgent_out) = mpsc::channel(LANE_FRAMES);
    let (bulk, bulk_out) = mpsc::channel(LANE_FRAMES);
    let (end, end_out) = mpsc::channel(1);
    let bulk_capacity = ByteSemaphore::new(BULK_BYTES);
    let flow = Arc::<SharedFlow>::default();
    (
        SendQueue {
            urgent,
            bulk,
            bulk_capacity,
            end,
            flow: flow.clone(),
        },
        QueuedMessages {
            urgent: urgent_out,
            bulk: bulk_out,
            end: end_out,
            flow,
            partial: None,
        },
    )
}

impl SendQueue {
    /// Queues a frame. Waits while the lane is full.
    pub async fn send(&self, lane: FramePriority, frame: Frame) -> Result<(), QueueClosed> {
        match lane {
            FramePriority::Urgent => self
                .urgent
                .send(QueuedFrame {
                    frame,
                    _permit: None,
                })
                .await
                .map_err(|_| QueueClosed),
            FramePriority::Bulk => {
                // Closing the lane does not wake a caller that waits for the semaphore, so watch both.
                let permit = tokio::select! {
                    permit = self.bulk_capacity.acquire(frame_bytes(&frame) as u64) => permit,
                    () = self.bulk.closed() => return Err(QueueClosed),
                };
                let slot = self.bulk.reserve().await.map_err(|_| QueueClosed)?;
                self.flow
                    .queued_bytes
                    .fetch_add(frame.encoded_len() as u64, Ordering::Relaxed);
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
        let (lane, bulk_bytes) = match lane {
            FramePriority::Urgent => (&self.urgent, 0),
            FramePriority::Bulk => (&self.bulk, frame.encoded_len() as u64),
        };
        lane.try_send(QueuedFrame {
            frame,
            _permit: None,
        })
        .map_err(|_| QueueClosed)?;
        self.flow
            .queued_bytes
            .fetch_add(bulk_bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Sends a receipt that the other node has requested. It replaces earlier ones that have not been sent yet.
    pub fn send_receipt(&self, position: u64) {
        self.flow.owed_receipt.store(position, Ordering::Relaxed);
        self.flow.changed.notify_one();
    }

    pub fn record_receipt(&self, position: u64) {
        self.flow
            .window
            .lock()
            .record_receipt(position, Instant::now());
        self.flow.changed.notify_one();
    }

    pub fn stall_timer(&self, limit: Duration) -> StallTimer {
        let delivered = self.flow.window.lock().delivered;
        StallTimer {
            flow: self.flow.clone(),
            limit,
            deadline: Instant::now() + limit,
            delivered,
            goal: None,
        }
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
    /// Returns the next message, which contains as many queued frames as the size limits allow. Returns
    /// `None` when all senders have been dropped. After [`SendQueue::end_with`], returns the error to send to
    /// the peer. Frames are discarded while `is_blocked` returns true. Not cancel safe.
    pub async fn next(&mut self, is_blocked: impl Fn() -> bool) -> Option<Result<Frames, Status>> {
        loop {
            let has_capacity = self.flow.window.lock().available_bytes(Instant::now()) > 0;
            let (urgent, bulk) = tokio::select! {
                biased;
                Some(status) = self.end.recv() => return Some(Err(status)),
                () = std::future::ready(()), if has_capacity && self.partial.is_some() => (None, None),
                Some(waiting) = self.bulk.recv(), if has_capacity => (None, Some(waiting)),
                waiting = self.urgent.recv() => (Some(waiting?), None),
                () = self.flow.changed.notified() => (None, None),
            };
            // Let the tasks that are ready add their frames, because a message costs much more than a frame.
            tokio::task::yield_now().await;

            let mut frames = self.take_urgent(urgent);
            let is_blocked = is_blocked();
            frames.retain(|_| !is_blocked);
            let owed = self.flow.owed_receipt.swap(0, Ordering::Relaxed);
            frames.extend((owed > 0).then(|| receipt(owed)));
            if has_capacity {
                self.take_bulk(bulk, is_blocked, &mut frames);
            }
            if !frames.is_empty() {
                metrics::counter!("kvorum_peer_messages_total").increment(1);
                return Some(Ok(Frames {
                    hello: None,
                    frames,
                }));
            }
        }
    }

    fn take_urgent(&mut self, mut first: Option<QueuedFrame>) -> Vec<Frame> {
        let mut frames = Vec::new();
        let mut size_bytes = 0;
        while size_bytes < MESSAGE_BYTES
            && frames.len() < MESSAGE_FRAMES
            && let Some(waiting) = first.take().or_else(|| self.urgent.try_recv().ok())
        {
            size_bytes += frame_bytes(&waiting.frame);
            frames.push(waiting.frame);
        }
        frames
    }

    fn take_bulk(
        &mut self,
        mut first: Option<QueuedFrame>,
        is_blocked: bool,
        frames: &mut Vec<Frame>,
    ) {
        let now = Instant::now();
        let mut size_bytes = 0;
        let max_frames = frames.len() + MESSAGE_FRAMES;
        let available_bytes = self
            .flow
            .window
            .lock()
            .available_bytes(now)
            .max(RECEIPT_BYTES) as usize;
        while size_bytes < available_bytes.min(MESSAGE_BYTES) && frames.len() < max_frames {
            if let Some(PartialFrame {
                rest, total_bytes, ..
            }) = &mut self.partial
            {
                let piece = rest.split_to(
                    rest.len()
                        .min(available_bytes.min(MESSAGE_BYTES) - size_bytes),
                );
                size_bytes += piece.len();
                frames.push(super::frame::frame(
                    0,
                    FrameKind::Piece,
                    *total_bytes,
                    piece,
                ));
                self.partial.take_if(|partial| partial.rest.is_empty());
                continue;
            }
            let Some(QueuedFrame { frame, _permit }) =
                first.take().or_else(|| self.bulk.try_recv().ok())
            else {
                break;
            };
            let total_bytes = frame.encoded_len();
            if total_bytes > available_bytes && !is_blocked {
                let rest = frame.encode_to_vec().into();
                self.partial = Some(PartialFrame {
                    rest,
                    total_bytes: total_bytes as u64,
                    _permit,
                });
            } else {
                size_bytes += total_bytes;
                frames.extend((!is_blocked).then_some(frame));
            }
        }
        frames.extend(
            self.flow
                .window
                .lock()
                .record_sent(size_bytes as u64, now)
                .map(receipt),
        );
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
            .send(FramePriority::Bulk, frame(1, BULK_BYTES as usize))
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
