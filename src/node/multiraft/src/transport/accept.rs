//! The accepting side of a connection: handshake, then dispatch of the peer's frames.
//!
//! A request with a single response runs as a call of its own. An *append stream* carries the entries of one group, and
//! has a task that sends its responses in order.
//!
//! The field `call` of a frame matches a response with its request. The meaning of the field `group` depends on the kind of
//! the frame:
//!
//! | Kind | `group` contains |
//! | --- | --- |
//! | a Raft message of one group | the id of that group |
//! | `Call` | an encoded [`CallId`]: what is called, and the class whose limit applies |
//! | `Receipt` | a position in the peer's sent data, which this node sends back for flow control |

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tonic::{Status, Streaming};

use super::call_class::{CallId, PeerCallClass};
use super::call_runner::CallRunner;
use super::flow::FrameReassembler;
use super::frame::{FrameKind, reply};
use super::hello::refusal;
use super::link::{PeerLink, superseded};
use super::send_queue::{FramePriority, SendQueue, send_queue};
use super::{Initiator, Transport};
use crate::tuning::{APPEND_WINDOW_REQUESTS, CALLS_AT_A_TIME, HELLO_TIMEOUT};
use kvorum_platform::task;
use kvorum_protocol::internal::v1::{Frame, Frames, Hello};
use kvorum_types::{Error, NodeId};

#[derive(Debug, derive_more::From)]
pub enum HandlerError {
    /// The frame can't be decoded. The connection is closed, because no later frame can be trusted.
    Malformed(Error),
    #[from]
    Refused(Error),
}

pub type HandlerResult = Result<Bytes, HandlerError>;

/// Handles the requests that arrive on a connection.
pub trait FrameHandler: Send + Sync + 'static {
    /// Handles a request that has a single response. For [`FrameKind::Call`], `group` is an encoded `CallId`.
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
    let hello = receive_hello(&mut frames).await?;
    // Otherwise, the peer would count this node as connected until it notices that the stream has ended.
    if transport.closing.is_cancelled() {
        return Err(shutting_down());
    }

    let process = hello.from_process;
    let from = identify(&transport, hello).await?;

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

/// Checks who has sent `hello`, and returns the id of that node if it may connect.
async fn identify(transport: &Arc<Transport>, hello: Hello) -> Result<NodeId, Status> {
    let claimed = NodeId(hello.from_node);
    // A process that runs on a copy of a data directory has the same ids as the original node. Refuse it if the
    // original is still running.
    match transport.find_original(&hello).await {
        Ok(None) => {}
        Ok(Some(copy)) => return Err(Status::already_exists(copy.refusal().message)),
        Err(error) => return Err(refusal(&error)),
    }

    let from = match transport.check_hello(hello).await {
        Ok(from) => from,
        Err(error) => {
            let is_new = transport.record_failure(Initiator::Remote, claimed, &error.message);
            if is_new {
                tracing::error!(from = claimed.0, error = %error.message, "rejected a connection");
            }
            return Err(refusal(&error));
        }
    };

    if transport.faults.is_blocked(from) {
        return Err(Status::unavailable("blocked by an injected network fault"));
    }
    transport.clear_failure(Initiator::Remote, from);
    Ok(from)
}

async fn receive_hello(frames: &mut Streaming<Frames>) -> Result<Hello, Status> {
    let Ok(first) = tokio::time::timeout(HELLO_TIMEOUT, frames.message()).await else {
        let message = format!("no Hello received within {HELLO_TIMEOUT:?}");
        return Err(Status::deadline_exceeded(message));
    };
    let Some(hello) = first?.and_then(|frames| frames.hello) else {
        tracing::warn!("rejected a connection that did not begin with a Hello");
        return Err(Status::invalid_argument(
            "the first message of a connection must be a Hello",
        ));
    };
    Ok(hello)
}

fn shutting_down() -> Status {
    Status::unavailable("the node is shutting down")
}

/// Reads the frames of a connection. It never waits for a group, so that a slow group can't block the others.
struct FrameReader {
    from: NodeId,
    /// The peer's process that has opened the connection. Once another process of that node has been accepted, for
    /// example after a restart, the next message closes this connection.
    process: u64,
    link: Arc<PeerLink>,
    transport: Arc<Transport>,
    handler: Arc<dyn FrameHandler>,
    send_queue: SendQueue,
    /// Limits and runs the calls of each class separately.
    calls: [CallRunner; PeerCallClass::ALL.len()],
    /// The open append streams, by the id of their call.
    appends: HashMap<u64, mpsc::Sender<Bytes>>,
    /// Joins the pieces of large frames.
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
                    close_malformed(&self.send_queue, self.from, &error);
                    return;
                }
            }
        }
    }

    /// Dispatches one frame. While an injected fault blocks the peer, only receipts are answered.
    fn receive(&mut self, frame: Frame, is_blocked: bool) -> Result<(), Error> {
        let Some(frame) = self.pieces.assemble(frame)? else {
            return Ok(());
        };
        match FrameKind::of(&frame)? {
            FrameKind::Receipt => {
                // In a receipt, the field for the group contains the position.
                self.send_queue.send_receipt(frame.group);
                Ok(())
            }
            FrameKind::Piece => Err(Error::invalid("received pieces that form another piece")),
            _ if is_blocked => Ok(()),
            kind @ (FrameKind::Append
            | FrameKind::Vote
            | FrameKind::PreVote
            | FrameKind::TransferLeader
            | FrameKind::CommonEntry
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

    /// Starts to handle a request that has a single response.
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
            let refusal = reply(frame.call, FrameKind::Reply, Err(busy));
            send_queue.try_send(FramePriority::Urgent, refusal).ok();
            return Ok(());
        };

        let request_bytes = frame.body.len();
        let answer = Arc::clone(&self.handler).answer(self.from, kind, frame.group, frame.body);
        let from = self.from;
        runner.run(request_bytes, async move {
            let result = answer.await;
            respond(&send_queue, from, frame.call, FrameKind::Reply, result).await;
            drop(permit);
        });
        Ok(())
    }

    /// Opens an append stream, and starts the task that sends its responses.
    fn open(&mut self, frame: &Frame) -> Result<(), Error> {
        let (stream, requests) = mpsc::channel(APPEND_WINDOW_REQUESTS);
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

    /// Passes a request to its append stream.
    fn append(&mut self, frame: Frame) -> Result<(), Error> {
        // The stream may already have ended on this side, because of a conflict or a stopped group. Ignore
        // requests that the peer has sent before it noticed.
        let Some(stream) = self.appends.get(&frame.call) else {
            return Ok(());
        };
        match stream.try_send(frame.body) {
            Ok(()) => Ok(()),
            Err(TrySendError::Closed(_)) => {
                self.appends.remove(&frame.call);
                Ok(())
            }
            Err(TrySendError::Full(_)) => Err(Error::invalid(format!(
                "append stream {} has more than {APPEND_WINDOW_REQUESTS} requests waiting",
                frame.call
            ))),
        }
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
            close_malformed(queue, to, &error);
            return false;
        }
    };
    let response = reply(call, kind, result);
    queue.send(FramePriority::Urgent, response).await.is_ok()
}

/// Closes the connection because of a malformed frame.
fn close_malformed(send_queue: &SendQueue, from: NodeId, error: &Error) {
    tracing::error!(%from, error = %error.message, "closed a connection after a malformed frame");
    send_queue.end_with(Status::invalid_argument(&error.message));
}
