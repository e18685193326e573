//! The stream of messages that a session sends to its client.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tonic::Status;

use super::session_replies::ReplyMessage;
use crate::tuning::SESSION_PROGRESS_INTERVAL;
use kvorum_gateway::FRAME_HEADER_BYTES;

const EMPTY_MESSAGE: Bytes = Bytes::from_static(&[0; FRAME_HEADER_BYTES]);

/// The side of a session that sends its replies.
pub struct ReplyStream {
    ready: mpsc::UnboundedReceiver<ReplyMessage>,
    /// The replies that didn't fit into the last message.
    left_over: Option<ReplyMessage>,
    /// Notified whenever a part of a large request has arrived.
    progress: Arc<Notify>,
    /// Since when such parts have been arriving without any message to the client.
    receiving_since: Option<Instant>,
}

impl ReplyStream {
    pub fn new(ready: mpsc::UnboundedReceiver<ReplyMessage>, progress: Arc<Notify>) -> Self {
        Self {
            ready,
            left_over: None,
            progress,
            receiving_since: None,
        }
    }

    /// Returns the next encoded message, or `None` after the last reply.
    pub async fn next_frame(&mut self) -> Option<Result<Bytes, Status>> {
        let mut message = match self.left_over.take() {
            Some(message) => message,
            None => tokio::select! {
                biased;
                message = self.ready.recv() => message?,
                () = wait_for_slow_request(&self.progress, &mut self.receiving_since) => return Some(Ok(EMPTY_MESSAGE)),
            },
        };
        self.receiving_since = None;

        // Add the replies that are already waiting, until the message is full.
        while self.left_over.is_none()
            && let Ok(other) = self.ready.try_recv()
        {
            self.left_over = message.append(other);
        }
        Some(message.into_frame())
    }
}

/// Waits until parts of requests have been arriving for [`SESSION_PROGRESS_INTERVAL`].
async fn wait_for_slow_request(progress: &Notify, since: &mut Option<Instant>) {
    loop {
        progress.notified().await;
        let now = Instant::now();
        let first_part_at = *since.get_or_insert(now);
        if now - first_part_at >= SESSION_PROGRESS_INTERVAL {
            *since = Some(now);
            return;
        }
    }
}
