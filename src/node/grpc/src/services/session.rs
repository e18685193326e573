//! Sessions: many concurrent requests over one stream.
//!
//! ```text
//! one task reads messages ──> one task for each message runs its requests ──> the response stream sends the replies
//! ```
//!
//! All memory of a session counts towards the account of its caller. If the caller has used up its share, or has too
//! many requests in progress, the session stops receiving messages until earlier requests have ended and their replies
//! have been read. A client that reads slowly can therefore only block itself.
//!
//! A request starts when it has a *ticket*: its part of the message's memory, and a *slot*, which counts it towards the
//! session's limit until its reply is sent.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::vec::IntoIter;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::coop::has_budget_remaining;
use tokio::task::yield_now;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;
use tonic::Status;

use super::session_memory::{ReceivedMessage, RequestMemory, SessionMemory, SharedMessageMemory};
use super::session_replies::{ReplyMessage, ReplyResources};
use kvorum_control_plane::lifecycle::NodeLifecycle;
use kvorum_gateway::{Caller, FRAME_HEADER_BYTES, MessageReader};
use kvorum_member::requests::admission::{RequestAdmission, delegated_user};
use kvorum_member::requests::request_kind;
use kvorum_platform::task;
use kvorum_protocol::convert;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::{SessionReply, SessionRequest};
use kvorum_types::{Error, Result};

/// The maximum number of a session's ordinary requests, including those whose replies are unread.
const MAX_IN_FLIGHT: usize = 1024;
/// The maximum number of a session's requests that wait for events, including those whose replies are unread.
/// It is higher than the node's limit for waiting requests, so that the node rejects excess requests before
/// the session has to delay them.
const MAX_WAITING: usize = 16 * 1024;

/// While a large message arrives, the session sends empty ones. They tell the client that a slow link still works.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
const EMPTY_MESSAGE: Bytes = Bytes::from_static(&[0; FRAME_HEADER_BYTES]);

struct ServedSession {
    core: Arc<NodeLifecycle>,
    caller: Caller,
    memory: SessionMemory,
    in_flight_slots: Arc<Semaphore>,
    waiting_slots: Arc<Semaphore>,
    tasks: TaskTracker,
    /// Unbounded, because the slots already limit the number of replies. A full channel would block the tasks that
    /// execute the requests. If a task is blocked while one of its writes is first in the queue for a lock, all other
    /// writes in this queue wait, too.
    replies: mpsc::UnboundedSender<ReplyMessage>,
}

/// Allows a request to start.
struct RequestTicket {
    /// Counts the request towards `MAX_IN_FLIGHT` or `MAX_WAITING` until its reply is sent.
    slot: OwnedSemaphorePermit,
    memory: RequestMemory,
}

/// The side of a session that sends its replies.
struct ReplyStream {
    ready: mpsc::UnboundedReceiver<ReplyMessage>,
    /// The replies that didn't fit into the last message.
    left_over: Option<ReplyMessage>,
    /// Notified whenever a part of a large request has arrived.
    progress: Arc<Notify>,
    /// Since when such parts have been arriving without any message to the client.
    receiving_since: Option<Instant>,
}

/// Serves a session, and returns the encoded messages with its replies. The session ends when the client closes it, the
/// connection breaks, or the node stops. If a message can't be read, the session first sends the replies to all earlier
/// requests, and then ends with the error as its status.
pub fn serve(
    core: Arc<NodeLifecycle>,
    caller: Caller,
    mut requests: MessageReader,
) -> impl Stream<Item = Result<Bytes, Status>> + Send + 'static {
    let (replies, ready) = mpsc::unbounded_channel();
    let session = Arc::new(ServedSession {
        memory: SessionMemory::new(core.memory.clone()),
        core,
        caller,
        in_flight_slots: Arc::new(Semaphore::new(MAX_IN_FLIGHT)),
        waiting_slots: Arc::new(Semaphore::new(MAX_WAITING)),
        tasks: TaskTracker::new(),
        replies,
    });

    let progress = Arc::new(Notify::new());
    requests.progress = Some(progress.clone());
    let reader = task::spawn(session.run(requests));

    let mut replies = ReplyStream {
        ready,
        left_over: None,
        progress,
        receiving_since: None,
    };
    async_stream::stream! {
        while let Some(frame) = replies.next_frame().await {
            yield frame;
        }
        if let Ok(Err(status)) = reader.await {
            yield Err(status);
        }
    }
}

impl ReplyStream {
    /// Returns the next encoded message, or `None` after the last reply.
    async fn next_frame(&mut self) -> Option<Result<Bytes, Status>> {
        let mut message = match self.left_over.take() {
            Some(message) => message,
            None => tokio::select! {
                biased;
                message = self.ready.recv() => message?,
                () = long_receive(&self.progress, &mut self.receiving_since) => return Some(Ok(EMPTY_MESSAGE)),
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

/// Waits until parts of requests have been arriving for [`PROGRESS_INTERVAL`].
async fn long_receive(progress: &Notify, since: &mut Option<Instant>) {
    loop {
        progress.notified().await;
        let now = Instant::now();
        if now - *since.get_or_insert(now) >= PROGRESS_INTERVAL {
            *since = Some(now);
            return;
        }
    }
}

impl ServedSession {
    /// Reads the session's messages, and starts the requests in them.
    async fn run(self: Arc<Self>, mut messages: MessageReader) -> Result<(), Status> {
        // A stopping node rejects new requests until the earlier ones have ended. If it stopped reading, the client
        // would wait for the slowest earlier request before it retries the new ones on another node.
        let drained = async {
            self.core.stopping.cancelled().await;
            self.tasks.close();
            self.tasks.wait().await;
        };
        let read = async {
            while let Some(message) = self.memory.receive(&mut messages).await? {
                self.start_all(message).await?;
            }
            Ok(())
        };
        tokio::select! {
            biased;
            () = drained => Ok(()),
            () = self.replies.closed() => Ok(()),
            ended = read => ended.inspect_err(|status| tracing::debug!(%status, "a session ended with an error")),
        }
    }

    /// Starts the requests of a message, as soon as there are slots for them.
    async fn start_all(self: &Arc<Self>, message: ReceivedMessage) -> Result<(), Status> {
        let ReceivedMessage {
            requests,
            mut memory,
        } = message;
        let shared_memory = SharedMessageMemory::default();

        // `requests` holds those that have not been started. The first of them already have a ticket.
        let mut requests = requests.into_iter();
        let mut tickets = Vec::with_capacity(requests.len().min(MAX_IN_FLIGHT));
        while let Some(request) = requests.as_slice().get(tickets.len()) {
            let slots = self.slots_for(request);
            let slot = match slots.clone().try_acquire_owned() {
                Ok(slot) => slot,
                Err(_) => {
                    // Start the earlier requests first. Otherwise they would never release their slots.
                    let earlier: Vec<_> = requests.by_ref().take(tickets.len()).collect();
                    let their_tickets = std::mem::take(&mut tickets);
                    self.start(earlier.into_iter(), their_tickets, shared_memory.clone());

                    // The session reads nothing while it waits, but the client can still fill the stream's window.
                    let _window = self.memory.reserve_window()?;
                    let slot = slots.clone().acquire_owned().await;
                    slot.map_err(|_| Status::internal("the session is closed"))?
                }
            };
            let memory = memory.split_off(&requests.as_slice()[tickets.len()]);
            tickets.push(RequestTicket { slot, memory });
        }

        // The rest of the message's memory stays reserved until all of its tasks have ended.
        shared_memory.get_or_init(|| memory);
        self.start(requests, tickets, shared_memory);
        Ok(())
    }

    fn slots_for(&self, request: &SessionRequest) -> &Arc<Semaphore> {
        let is_wait = request.request.as_ref().is_some_and(request_kind::is_wait);
        if is_wait {
            &self.waiting_slots
        } else {
            &self.in_flight_slots
        }
    }

    /// Processes requests in a single task. A separate task for each request would often cost more than the request
    /// itself.
    fn start(
        self: &Arc<Self>,
        requests: IntoIter<SessionRequest>,
        tickets: Vec<RequestTicket>,
        memory: SharedMessageMemory,
    ) {
        if tickets.is_empty() {
            return;
        }
        let session = self.clone();
        let running = self.tasks.token();
        task::spawn(async move {
            let _running = running;
            let _memory = memory;
            let admission = session.core.admission();
            let calls = requests
                .zip(tickets)
                .map(|(request, ticket)| session.process(&admission, request, ticket));
            // If the caller has disconnected, stop the requests that are still in progress.
            tokio::select! {
                biased;
                () = session.replies.closed() => {}
                () = session.reply_to_all(calls) => {}
            }
        });
    }

    /// Runs calls concurrently, and sends the replies that are ready at the same time in one message.
    ///
    /// Each call runs until it waits before the next one is created. Most reads end at once, so the next one reuses their
    /// memory while it is still in the CPU's cache.
    async fn reply_to_all(
        &self,
        mut calls: impl Iterator<Item: Future<Output = (SessionReply, ReplyResources)>>,
    ) {
        let mut in_flight = FuturesUnordered::new();

        // Collects and sends one message. Is ready with true if the task should yield and continue, and with false at the end.
        let mut poll_message = |context: &mut Context<'_>| {
            let mut message = ReplyMessage::default();
            let has_more = loop {
                // Tokio's cooperative budget for this task is used up, so every further poll would return `Pending`.
                if !has_budget_remaining() {
                    break Poll::Ready(true);
                }

                if let Poll::Ready(Some((reply, held))) = in_flight.poll_next_unpin(context) {
                    if let Some(full) = message.push(&reply, held) {
                        self.send(full);
                        break Poll::Ready(true);
                    }
                } else if let Some(call) = calls.next() {
                    in_flight.push(call);
                } else if in_flight.is_empty() {
                    break Poll::Ready(false);
                } else {
                    break Poll::Pending;
                }
            };

            if let Some(message) = message.take() {
                self.send(message);
            }
            has_more
        };

        while std::future::poll_fn(&mut poll_message).await {
            yield_now().await;
        }
    }

    fn send(&self, message: ReplyMessage) {
        // Sending fails only if the caller has disconnected, which also ends the sending task.
        let _ = self.replies.send(message);
    }

    /// Runs one request. This is not an `async fn`, so that its future doesn't contain the request.
    fn process(
        &self,
        admission: &Result<Arc<RequestAdmission>>,
        request: SessionRequest,
        ticket: RequestTicket,
    ) -> impl Future<Output = (SessionReply, ReplyResources)> {
        let SessionRequest {
            call: number,
            request,
        } = request;
        let user = request
            .as_ref()
            .and_then(|request| delegated_user(&self.caller, request));
        let (call, memory) = self
            .memory
            .begin_request(ticket.memory, request.as_ref(), user);
        let mut held = ReplyResources {
            _slot: ticket.slot,
            memory,
        };

        let prepared = call.and_then(|call| {
            let admission = admission.as_ref().map_err(Error::clone)?;
            let request = request.ok_or_else(unknown_request)?;
            Ok((call, admission, Box::new(request)))
        });

        async move {
            let reply = match prepared {
                Ok((call, admission, request)) => {
                    let memory = &mut held.memory.reply;
                    call.scope(admission.call(&self.caller, request, memory))
                        .await
                }
                Err(error) => Reply::Error(convert::error_to_proto(&error)),
            };
            let reply = SessionReply {
                call: number,
                reply: Some(reply),
            };
            (reply, held)
        }
    }
}

fn unknown_request() -> Error {
    Error::invalid(
        "the session request is empty, or of a type that this node doesn't support: set one of its fields, or use a \
         node with a newer version",
    )
}
