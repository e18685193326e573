//! The send queue of a connection. It is bounded in frames and bytes, and combines frames into messages.

use tokio::sync::mpsc;
use tonic::Status;

use super::frame::frame_bytes;
use crate::support::byte_semaphore::{BytePermit, ByteSemaphore};
use kvorum_rpc::internal::v1::{Frame, Frames};

/// Once a message has this size, no more frames are added to it.
const MESSAGE_BYTES: usize = 1024 * 1024;
const MESSAGE_FRAMES: usize = 1024;
/// The maximum number of frames that are queued in each lane.
const LANE_FRAMES: usize = 4096;
/// The capacity of the bulk lane. A larger frame waits until the lane is empty.
const BULK_BYTES: u64 = 32 * 1024 * 1024;

/// The priority of a frame. Frames are only ordered within a lane.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lane {
    /// Heartbeats, votes, calls and responses. They are small and urgent.
    Urgent,
    /// Log entries. All frames of an append stream use this lane, so they stay in order.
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
    _room: Option<BytePermit>,
}

#[derive(Clone)]
pub struct SendQueue {
    urgent: mpsc::Sender<QueuedFrame>,
    bulk: mpsc::Sender<QueuedFrame>,
    bulk_room: ByteSemaphore,
    end: mpsc::Sender<Status>,
}

pub struct QueuedMessages {
    urgent: mpsc::Receiver<QueuedFrame>,
    bulk: mpsc::Receiver<QueuedFrame>,
    end: mpsc::Receiver<Status>,
}

pub fn send_queue() -> (SendQueue, QueuedMessages) {
    let (urgent, urgent_out) = mpsc::channel(LANE_FRAMES);
    let (bulk, bulk_out) = mpsc::channel(LANE_FRAMES);
    let (end, end_out) = mpsc::channel(1);
    let bulk_room = ByteSemaphore::new(BULK_BYTES);
    (
        SendQueue { urgent, bulk, bulk_room, end },
        QueuedMessages { urgent: urgent_out, bulk: bulk_out, end: end_out },
    )
}

impl SendQueue {
    /// Queues a frame. Waits while the lane is full.
    pub async fn send(&self, lane: Lane, frame: Frame) -> Result<(), QueueClosed> {
        match lane {
            Lane::Urgent => {
                self.urgent.send(QueuedFrame { frame, _room: None }).await.map_err(|_| QueueClosed)
            }
            Lane::Bulk => {
                // Closing the lane does not wake a caller that waits for the semaphore, so watch both.
                let room = tokio::select! {
                    room = self.bulk_room.acquire(frame_bytes(&frame) as u64) => room,
                    () = self.bulk.closed() => return Err(QueueClosed),
                };
                self.bulk.send(QueuedFrame { frame, _room: Some(room) }).await.map_err(|_| QueueClosed)
            }
        }
    }

    /// Queues a frame without waiting. Fails if the lane is full or closed.
    pub fn try_send(&self, lane: Lane, frame: Frame) -> Result<(), QueueClosed> {
        let waiting = QueuedFrame { frame, _room: None };
        let lane = match lane {
            Lane::Urgent => &self.urgent,
            Lane::Bulk => &self.bulk,
        };
        lane.try_send(waiting).map_err(|_| QueueClosed)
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
    /// the peer.
    pub async fn next(&mut self) -> Option<Result<Frames, Status>> {
        let first = tokio::select! {
            biased;
            Some(status) = self.end.recv() => return Some(Err(status)),
            Some(waiting) = self.urgent.recv() => waiting,
            Some(waiting) = self.bulk.recv() => waiting,
            else => return None,
        };
        let mut bytes = frame_bytes(&first.frame);
        let mut frames = vec![first.frame];
        while bytes < MESSAGE_BYTES && frames.len() < MESSAGE_FRAMES {
            let Ok(waiting) = self.urgent.try_recv().or_else(|_| self.bulk.try_recv()) else { break };
            bytes += frame_bytes(&waiting.frame);
            frames.push(waiting.frame);
        }
        Some(Ok(Frames { hello: None, frames }))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn frame(call: u64, len: usize) -> Frame {
        Frame { call, body: Bytes::from(vec![0; len]), ..Frame::default() }
    }

    #[tokio::test]
    async fn urgent_frames_go_first_and_messages_are_bounded() {
        let (send_queue, mut messages) = send_queue();
        for call in 0..4 {
            send_queue.send(Lane::Bulk, frame(call, 600 * 1024)).await.expect("queued");
        }
        send_queue.send(Lane::Urgent, frame(9, 10)).await.expect("queued");
        let calls = |message: Frames| message.frames.iter().map(|frame| frame.call).collect::<Vec<_>>();
        let first = messages.next().await.expect("some").expect("frames");
        assert_eq!(calls(first), [9, 0, 1]);
        let second = messages.next().await.expect("some").expect("frames");
        assert_eq!(calls(second), [2, 3]);
        drop(send_queue);
        assert!(messages.next().await.is_none());
    }

    #[tokio::test]
    async fn the_bulk_lane_is_bounded_and_closing_it_wakes_waiting_senders() {
        let (send_queue, messages) = send_queue();
        send_queue
            .send(Lane::Bulk, frame(1, BULK_BYTES as usize))
            .await
            .expect("an empty lane takes anything");
        let waiter = crate::task::spawn({
            let send_queue = send_queue.clone();
            async move { send_queue.send(Lane::Bulk, frame(2, 1)).await }
        });
        tokio::task::yield_now().await;
        assert!(!waiter.is_finished(), "the lane is full");
        drop(messages);
        assert_eq!(waiter.await.expect("joined"), Err(QueueClosed));
    }

    #[tokio::test]
    async fn closing_the_connection_takes_precedence_over_frames() {
        let (send_queue, mut messages) = send_queue();
        send_queue.send(Lane::Urgent, frame(1, 1)).await.expect("queued");
        send_queue.end_with(Status::invalid_argument("malformed"));
        let end = messages.next().await.expect("some").expect_err("the end");
        assert_eq!(end.message(), "malformed");
    }
}
