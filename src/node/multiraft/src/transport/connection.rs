//! An established connection to another node, with its pending calls.
//!
//! Each call has an id, which its frames and their responses carry. While a call waits, it has a *slot* under this id,
//! through which it receives its responses.
//!
//! Frames wait in one of two *lanes* of the send queue. Small single calls, such as heartbeats, use the urgent lane, and
//! can overtake the appends and large calls in the bulk lane.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::frame::{FrameKind, frame, reply_result};
use super::send_queue::{FramePriority, QueueClosed, SendQueue};
use crate::tuning::MAX_URGENT_BYTES;
use kvorum_protocol::internal::v1::Frame;
use kvorum_types::{Error, NodeId};

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CallError {
    /// There is no connection, or it was lost before the response. The node may have received the call.
    #[error("node {to} is unreachable: {reason}")]
    Unreachable { to: NodeId, reason: String },
    /// The call has timed out. The other node may still have received it.
    #[error("node {to} has not answered within {timeout:?}")]
    Timeout { to: NodeId, timeout: Duration },
    #[error("node {to} returned an error: {error}")]
    Refused { to: NodeId, error: Error },
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Refused { error, .. } => error,
            other => Error::unavailable(other.to_string()),
        }
    }
}

type CallResult = Result<Bytes, Error>;

enum ReplySlot {
    Once(oneshot::Sender<CallResult>),
    /// Unbounded, because `append_stream` already limits the number of requests that wait for a response.
    Many(mpsc::UnboundedSender<CallResult>),
}

pub struct PeerConnection {
    to: NodeId,
    send_queue: SendQueue,
    next_call: AtomicU64,
    /// The calls that wait for a response. `None` after the connection was lost.
    slots: Mutex<Option<HashMap<u64, ReplySlot>>>,
}

impl PeerConnection {
    pub fn new(to: NodeId, send_queue: SendQueue) -> Self {
        Self {
            to,
            send_queue,
            next_call: AtomicU64::new(1),
            slots: Mutex::new(Some(HashMap::new())),
        }
    }

    fn lost(&self) -> CallError {
        CallError::Unreachable {
            to: self.to,
            reason: "the connection was lost".to_string(),
        }
    }

    /// Registers a new call. Sends nothing yet.
    fn open(self: &Arc<Self>, group: u64, slot: ReplySlot) -> Result<OpenCall, CallError> {
        let id = self.next_call.fetch_add(1, Ordering::Relaxed);
        match self.slots.lock().as_mut() {
            Some(slots) => slots.insert(id, slot),
            None => return Err(self.lost()),
        };
        Ok(OpenCall {
            connection: Arc::clone(self),
            id,
            group,
        })
    }

    /// Sends a request, and waits for its single response.
    pub async fn call(
        self: &Arc<Self>,
        kind: FrameKind,
        group: u64,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let (slot, answer) = oneshot::channel();
        let call = self.open(group, ReplySlot::Once(slot))?;
        let exchange = async {
            let lane = if body.len() > MAX_URGENT_BYTES {
                FramePriority::Bulk
            } else {
                FramePriority::Urgent
            };
            call.send(lane, kind, body).await?;
            match answer.await {
                Ok(Ok(body)) => Ok(body),
                Ok(Err(error)) => Err(CallError::Refused { to: self.to, error }),
                Err(_) => Err(self.lost()),
            }
        };

        match tokio::time::timeout(timeout, exchange).await {
            Ok(result) => result,
            Err(_) => Err(CallError::Timeout {
                to: self.to,
                timeout,
            }),
        }
    }

    pub async fn open_append(self: &Arc<Self>, group: u64) -> Result<AppendCall, CallError> {
        let (slot, replies) = mpsc::unbounded_channel();
        // Create `append` before sending the first frame. If this future is dropped, `append` then closes the
        // stream on the other node.
        let append = AppendCall {
            call: self.open(group, ReplySlot::Many(slot))?,
            replies,
        };
        append
            .call
            .send(FramePriority::Bulk, FrameKind::AppendOpen, Bytes::new())
            .await?;
        Ok(append)
    }

    /// Delivers a response to its caller. A response is ignored if its caller no longer waits.
    ///
    /// # Errors
    ///
    /// `Invalid` if the frame is not a response, or its kind does not match the call.
    pub fn receive(&self, reply: Frame) -> Result<(), Error> {
        let kind = FrameKind::of(&reply)?;
        let mut slots = self.slots.lock();
        let Some(slots) = slots.as_mut() else {
            return Ok(());
        };
        let call = reply.call;
        match (kind, slots.get(&call)) {
            // A receipt belongs to no call. It confirms, for flow control, how much of the data that this node has sent
            // was delivered. Frames have no field for that position, so it is sent in the field `group`.
            (FrameKind::Receipt, _) => {
                self.send_queue.record_receipt(reply.group);
                Ok(())
            }
            (FrameKind::AppendReply, Some(ReplySlot::Many(replies))) => {
                // Sending fails if the caller has just dropped the receiver. Ignore this error.
                replies.send(reply_result(reply)).ok();
                Ok(())
            }
            (FrameKind::Reply, Some(ReplySlot::Once(_))) => {
                if let Some(ReplySlot::Once(answer)) = slots.remove(&call) {
                    answer.send(reply_result(reply)).ok();
                }
                Ok(())
            }
            // The call has no slot any more, because its caller has timed out or was cancelled.
            (FrameKind::AppendReply | FrameKind::Reply, None) => Ok(()),
            (kind, _) => Err(Error::invalid(format!(
                "a frame of kind {kind:?} is not a response to call {call}"
            ))),
        }
    }

    /// Fails all pending calls, because the connection was lost.
    pub fn close(&self) {
        self.slots.lock().take();
    }
}

/// An open stream of append requests. Dropping it closes the stream on the other node.
pub struct AppendCall {
    call: OpenCall,
    replies: mpsc::UnboundedReceiver<CallResult>,
}

impl AppendCall {
    pub fn stall_timer(&self, limit: Duration) -> super::StallTimer {
        self.call.connection.send_queue.stall_timer(limit)
    }

    /// Sends the next request. Waits while the send queue is full.
    pub async fn send(&self, body: Bytes) -> Result<(), CallError> {
        self.call
            .send(FramePriority::Bulk, FrameKind::AppendItem, body)
            .await
    }

    /// Returns the response to the oldest unacknowledged request. Cancel safe.
    pub async fn recv(&mut self) -> Result<Bytes, CallError> {
        let connection = &self.call.connection;
        match self.replies.recv().await {
            Some(Ok(body)) => Ok(body),
            Some(Err(error)) => Err(CallError::Refused {
                to: connection.to,
                error,
            }),
            None => Err(connection.lost()),
        }
    }
}

impl Drop for AppendCall {
    fn drop(&mut self) {
        let call = &self.call;
        let close = frame(call.id, FrameKind::AppendClose, call.group, Bytes::new());
        // Use the same lane as for the requests, so that this frame can't overtake the one that opens the
        // stream.
        let send_queue = &call.connection.send_queue;
        if send_queue
            .try_send(FramePriority::Bulk, close.clone())
            .is_ok()
        {
            return;
        }

        // The lane is full, and `drop` can't wait.
        let send_queue = send_queue.clone();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            // An error means that the connection is closed, so there is no stream to close.
            runtime.spawn(async move { send_queue.send(FramePriority::Bulk, close).await.ok() });
        }
    }
}

/// A call that waits for responses. Dropping it removes its slot.
struct OpenCall {
    connection: Arc<PeerConnection>,
    id: u64,
    group: u64,
}

impl OpenCall {
    /// Queues a frame. Waits while the lane is full.
    async fn send(
        &self,
        lane: FramePriority,
        kind: FrameKind,
        body: Bytes,
    ) -> Result<(), CallError> {
        let frame = frame(self.id, kind, self.group, body);
        let sent = self.connection.send_queue.send(lane, frame).await;
        sent.map_err(|QueueClosed| self.connection.lost())
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        if let Some(slots) = self.connection.slots.lock().as_mut() {
            slots.remove(&self.id);
        }
    }
}
