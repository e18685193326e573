//! The accepting side of a connection: handshake, then dispatch of the peer's frames.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tonic::{Status, Streaming};

use super::call_class::{CallId, PeerCallClass};
use super::call_runner::{CALLS_AT_A_TIME, CallRunner};
use super::flow::FrameReassembler;
use super::frame::{FrameKind, reply};
use super::hello::refusal;
use super::link::{PeerLink, superseded};
use super::send_queue::{FramePriority, SendQueue, send_queue};
use super::{APPEND_WINDOW, Initiator, Transport};
use kvorum_platform::task;
use kvorum_protocol::internal::v1::{Frame, Frames};
use kvorum_types::{Error, NodeId};

/// How long to wait for the Hello on a new connection.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, derive_more::From)]
pub enum HandlerError {
    /// The frame can't be decoded. The connection is closed, because no later frame can be trusted.
    Malformed(Error),
    #[from]
    Refused(Error),
}

pub type HandlerResult = Result<Bytes, HandlerError>;

pub trait FrameHandler: Send + Sync + 'static {
    fn answer(
        self: Arc<Self>,
        from: NodeId,
        kind: FrameKind,
        group: u64,
        body: Bytes,
    ) -> BoxFuture<'static, HandlerResult>;

    /// Handles a stream of append requests. The responses are in the order of the requests.
    fn append(&self, group: u64, requests: AppendRequests) -> BoxStream<'static, HandlerResult>;
}

/// The encoded requests of an append stream. The channel ends when the peer closes the stream.
pub type AppendRequests = mpsc::Receiver<Bytes>;

pub type FrameStream = BoxStream<'static, Result<Frames, Status>>;

/// Waits for the peer's Hello, and starts a task that handles all further frames of the connection. Returns
/// the stream of frames to send to the peer, which begins with this node's Hello.
pub async fn accept(
    transport: Arc<Transport>,
    handler: Arc<dyn FrameHandler>,
    mut frames: Streaming<Frames>,
) -> Result<FrameStream, Status> {
    let first = tokio::time::timeout(HELLO_TIMEOUT, frames.message())
        .await
        .map_err(|_| {
            Status::deadline_exceeded(format!("no Hello received within {HELLO_TIMEOUT:?}"))
        })??;
    let hello = first.and_then(|frames| frames.hello).ok_or_else(|| {
        tracing::warn!("rejected a connection that did not begin with a Hello");
        Status::invalid_argument("the first message of a connection must be a Hello")
    })?;
    // Otherwise, the peer would count this node as connected until it notices that the stream has ended.
    if transport.closing.is_cancelled() {
        return Err(shutting_down());
    }
    let claimed = NodeId(hello.from_node);
    let process = hello.from_process;
    if let Some(copy) = transport
        .find_original(&hello)
        .await
        .map_err(|error| refusal(&error))?
    {
        return Err(Status::already_exists(copy.refusal().message));
    }
    let from = transport.check_hello(hello).await.map_err(|error| {
        if transport.record_failure(Initiator::Remote, claimed, &error.message) {
            tracing::error!(from = claimed.0, error = %error.message, "rejected a connection");
        }
        refusal(&error)
    })?;
    if transport.faults.is_blocked(from) {
        return Err(Status::unavailable("blocked by an injected network fault"));
    }
    transport.clear_failure(Initiator::Remote, from);
    // The peer is running, so reconnect without waiting for the retry delay.
    let link = transport.link(from);
    link.record_message();
    link.wake();
    let (send_queue, messages) = send_queue();
    let reader = FrameReader {
        from,
        process,
        link,
        transport: Arc::clone(&transport),
        handler,
        send_queue,
        calls: PeerCallClass::ALL.map(CallRunner::new),
        appends: HashMap::new(),
        pieces: FrameReassembler::default(),
    };
    task::spawn(reader.run(frames));
    Ok(transport.outgoing(from, messages).boxed())
}

fn shutting_down() -> Status {
    Status::unavailable("the node is shutting down")
}

/// Reads the frames of a connection. It never waits for a group, so that a slow group can't block the others.
struct FrameReader {
    from: NodeId,
    process: u64,
    link: Arc<PeerLink>,
    transport: Arc<Transport>,
    handler: Arc<dyn FrameHandler>,
    send_queue: SendQueue,
    calls: [CallRunner; PeerCallClass::ALL.len()],
    appends: HashMap<u64, mpsc::Sender<Bytes>>,
    pieces: FrameReassembler,
}

impl FrameReader {
    async fn run(mut self, mut frames: Streaming<Frames>) {
        loop {
            let message = tokio::select! {
                message = frames.message() => message,
                () = self.send_queue.closed() => break,
                () = self.transport.closing.cancelled() => {
                    self.send_queue.end_with(shutting_down());
                    break;
                }
            };
            let message = match message {
                Ok(Some(message)) => message,
                Ok(None) => break,
                Err(status) => {
                    tracing::info!(from = %self.from, error = status.message(), "connection closed by node");
                    break;
                }
            };
            if !self.transport.is_current(self.from, self.process) {
                self.send_queue.end_with(refusal(&superseded(self.from)));
                break;
            }
            let is_blocked = self.transport.faults.is_blocked(self.from);
            if !is_blocked {
                self.link.record_message();
            }
            for frame in message.frames {
                if let Err(error) = self.receive(frame, is_blocked) {
                    malformed(&self.send_queue, self.from, &error);
                    return;
                }
            }
        }
    }

    fn receive(&mut self, frame: Frame, is_blocked: bool) -> Result<(), Error> {
        let Some(frame) = self.pieces.assemble(frame)? else {
            return Ok(());
        };
        match FrameKind::of(&frame)? {
            FrameKind::Receipt => {
                self.send_queue.send_receipt(frame.group);
                Ok(())
            }
            FrameKind::Piece => Err(Error::invalid("received pieces that form another piece")),
            _ if is_blocked => Ok(()),
            kind @ (FrameKind::Append
            | FrameKind::Vote
            | FrameKind::PreVote
            | FrameKind::TransferLeader
            | FrameKind::Call
            | FrameKind::NodeHeartbeat
            | FrameKind::VoteQuery
            | FrameKind::Hibernation) => self.answer(kind, frame),
            FrameKind::AppendOpen => self.open(&frame),
            FrameKind::AppendItem => self.append(frame),
            FrameKind::AppendClose => {
                self.appends.remove(&frame.call);
                Ok(())
            }
            kind @ (FrameKind::AppendReply | FrameKind::Reply) => Err(Error::invalid(format!(
                "received a response frame of kind {kind:?} from the connecting node"
            ))),
        }
    }

    fn answer(&mut self, kind: FrameKind, frame: Frame) -> Result<(), Error> {
        let send_queue = self.send_queue.clone();
        let class = if kind == FrameKind::Call {
            CallId::decode(frame.group)?.class
        } else {
            PeerCallClass::Raft
        };
        let runner = &self.calls[class as usize];
        let Some(permit) = runner.admit() else {
            let busy = Error::unavailable(format!(
                "already processing {CALLS_AT_A_TIME} calls for {} from node {}: retry later",
                class.name(),
                self.from
            ));
            // If the send queue is full, the error is not sent, and the caller times out.
            send_queue
                .try_send(
                    FramePriority::Urgent,
                    reply(frame.call, FrameKind::Reply, Err(busy)),
                )
                .ok();
            return Ok(());
        };
        let request_bytes = frame.body.len();
        let answer = Arc::clone(&self.handler).answer(self.from, kind, frame.group, frame.body);
        let from = self.from;
        runner.run(request_bytes, async move {
            respond(
                &send_queue,
                from,
                frame.call,
                FrameKind::Reply,
                answer.await,
            )
            .await;
            drop(permit);
        });
        Ok(())
    }

    fn open(&mut self, frame: &Frame) -> Result<(), Error> {
        let (stream, requests) = mpsc::channel(APPEND_WINDOW);
        let call = frame.call;
        if self.appends.insert(call, stream).is_some() {
            return Err(Error::invalid(format!(
                "append stream {call} was opened twice"
            )));
        }
        let mut replies = self.handler.append(frame.group, requests);
        let send_queue = self.send_queue.clone();
        let from = self.from;
        task::spawn(async move {
            while let Some(result) = replies.next().await {
                if !respond(&send_queue, from, call, FrameKind::AppendReply, result).await {
                    return;
                }
            }
        });
        Ok(())
    }

    fn append(&mut self, frame: Frame) -> Result<(), Error> {
        // The stream may already have ended on this side, because of a conflict or a stopped group. Ignore
        // requests that the peer has sent before it noticed.
        let Some(stream) = self.appends.get(&frame.call) else {
            return Ok(());
        };
        let sent = stream.try_send(frame.body);
        if let Err(TrySendError::Full(_)) = sent {
            return Err(Error::invalid(format!(
                "append stream {} has more than {APPEND_WINDOW} requests waiting",
                frame.call
            )));
        }
        if sent.is_err() {
            self.appends.remove(&frame.call);
        }
        Ok(())
    }
}

/// Sends a handler's result to the peer. Returns `false` if the connection is closed.
async fn respond(
    queue: &SendQueue,
    to: NodeId,
    call: u64,
    kind: FrameKind,
    result: HandlerResult,
) -> bool {
    let result = match result {
        Ok(body) => Ok(body),
        Err(HandlerError::Refused(error)) => Err(error),
        Err(HandlerError::Malformed(error)) => {
            malformed(queue, to, &error);
            return false;
        }
    };
    queue
        .send(FramePriority::Urgent, reply(call, kind, result))
        .await
        .is_ok()
}

fn malformed(send_queue: &SendQueue, from: NodeId, error: &Error) {
    tracing::error!(%from, error = %error.message, "closed a connection after a malformed frame");
    send_queue.end_with(Status::invalid_argument(&error.message));
}
