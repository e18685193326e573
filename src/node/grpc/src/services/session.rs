//! Sessions: many concurrent requests over one stream.
//!
//! A message from the client contains many requests, and a message to the client many replies. There are three stages:
//!
//! 1. One task reads the messages, and gives each request a ticket (`run`, `start_all`).
//! 2. One task for each message runs its requests concurrently (`start`, `reply_to_all`). A *lone* request, which has a
//!    message to itself, stays in the first task, unless that task already runs one.
//! 3. The response stream sends the replies (`ReplyStream`).
//!
//! All memory of a session counts towards the account of its caller. If the caller has used up its share, or has too
//! many requests in progress, the session stops receiving messages until earlier requests have ended and their replies
//! have been read. A client that reads slowly can therefore only block itself.
//!
//! A request starts when it has a *ticket*: its part of the message's memory, and a *slot*, which counts it towards the
//! session's limit until its reply is sent.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::vec::IntoIter;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::coop::has_budget_remaining;
use tokio::task::yield_now;
use tokio_util::task::TaskTracker;
use tonic::Status;

use super::session_memory::{ReceivedMessage, RequestMemory, SessionMemory, SharedMessageMemory};
use super::session_replies::{ReplyMessage, ReplyResources};
use super::session_stream::ReplyStream;
use crate::tuning::{MAX_SESSION_IN_FLIGHT, MAX_SESSION_WAITING};
use kvorum_control_plane::lifecycle::NodeLifecycle;
use kvorum_gateway::{Caller, MessageReader};
use kvorum_platform::{FutureSet, task};
use kvorum_protocol::convert;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::{SessionReply, SessionRequest};
use kvorum_requests::admission::{RequestAdmission, delegated_user};
use kvorum_requests::request_kind;
use kvorum_types::{Error, Result};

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
    /// Counts the request towards `MAX_SESSION_IN_FLIGHT` or `MAX_SESSION_WAITING` until its reply is sent.
    slot: OwnedSemaphorePermit,
    memory: RequestMemory,
}

/// The requests of a message that have not been started. They get their tickets in order.
///
/// ```text
/// requests   r1  r2  r3  r4
/// tickets    t1  t2            r3 is the next request without a ticket
/// ```
struct UnstartedRequests {
    requests: IntoIter<SessionRequest>,
    tickets: Vec<RequestTicket>,
}

impl UnstartedRequests {
    fn new(requests: IntoIter<SessionRequest>) -> Self {
        let tickets = Vec::with_capacity(requests.len().min(MAX_SESSION_IN_FLIGHT));
        Self { requests, tickets }
    }

    fn all_have_tickets(&self) -> bool {
        self.tickets.len() == self.requests.len()
    }

    /// Returns the first request without a ticket. Panics if all have tickets.
    fn next_without_ticket(&self) -> &SessionRequest {
        &self.requests.as_slice()[self.tickets.len()]
    }

    /// Removes and returns the requests that have tickets.
    fn take_with_tickets(&mut self) -> Self {
        let requests: Vec<_> = self.requests.by_ref().take(self.tickets.len()).collect();
        Self {
            requests: requests.into_iter(),
            tickets: std::mem::take(&mut self.tickets),
        }
    }
}

/// The lone request that the session's first task runs. The lock is never contended.
#[derive(Default)]
struct LoneRequest(Mutex<Option<BoxFuture<'static, ()>>>);

impl LoneRequest {
    /// Runs one request after the other, and never returns. The task must poll this after it has set a request.
    async fn run(&self) -> ! {
        poll_fn(|context| {
            let mut request = self.0.lock();
            request.take_if(|request| request.poll_unpin(context).is_ready());
            Poll::Pending
        })
        .await
    }
}

/// What the task of a message does after `poll_calls`.
enum Turn {
    /// The task has done enough work for now, and lets other tasks run.
    Yield,
    /// All calls have their replies.
    Finished,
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
        in_flight_slots: Arc::new(Semaphore::new(MAX_SESSION_IN_FLIGHT)),
        waiting_slots: Arc::new(Semaphore::new(MAX_SESSION_WAITING)),
        tasks: TaskTracker::new(),
        replies,
    });

    let progress = Arc::new(Notify::new());
    requests.progress = Some(progress.clone());
    let reader = task::spawn(session.run(requests));

    let mut replies = ReplyStream::new(ready, progress);
    async_stream::stream! {
        while let Some(frame) = replies.next_frame().await {
            yield frame;
        }
        if let Ok(Err(status)) = reader.await {
            yield Err(status);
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
        let lone = LoneRequest::default();
        let read = async {
            while let Some(message) = self.memory.receive(&mut messages).await? {
                self.start_all(message, &lone).await?;
            }
            Ok(())
        };
        let ended = tokio::select! {
            biased;
            () = drained => Ok(()),
            () = self.replies.closed() => Ok(()),
            // The first poll keeps a flood of messages from starving the request. The second one starts a new request.
            never = lone.run() => match never {},
            ended = read => ended.inspect_err(|status| tracing::debug!(%status, "a session ended with an error")),
            never = lone.run() => match never {},
        };

        // A client that has sent its last message still gets all replies.
        let unfinished = lone.0.lock().take();
        if let Some(request) = unfinished {
            self.while_connected(request).await;
        }
        ended
    }

    /// Runs requests, and stops them if the caller disconnects.
    async fn while_connected(&self, requests: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = self.replies.closed() => {}
            () = requests => {}
        }
    }

    /// Starts the requests of a message, as soon as there are slots for them.
    async fn start_all(
        self: &Arc<Self>,
        message: ReceivedMessage,
        lone: &LoneRequest,
    ) -> Result<(), Status> {
        let ReceivedMessage {
            requests,
            mut memory,
        } = message;
        let shared_memory = SharedMessageMemory::default();

        let mut unstarted = UnstartedRequests::new(requests.into_iter());
        while !unstarted.all_have_tickets() {
            let slots = self.slots_for(unstarted.next_without_ticket());
            let slot = match slots.clone().try_acquire_owned() {
                Ok(slot) => slot,
                Err(_) => {
                    // No slot is free. The earlier requests of this message may hold all of them, and a request releases
                    // its slot only after it has run. So start these requests before waiting.
                    let earlier = unstarted.take_with_tickets();
                    self.start(earlier, shared_memory.clone(), lone);
                    self.wait_for_slot(slots).await?
                }
            };

            let memory = memory.split_off(unstarted.next_without_ticket());
            unstarted.tickets.push(RequestTicket { slot, memory });
        }

        // The rest of the message's memory stays reserved until all of its tasks have ended.
        shared_memory.get_or_init(|| memory);
        self.start(unstarted, shared_memory, lone);
        Ok(())
    }

    async fn wait_for_slot(&self, slots: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, Status> {
        // The session reads nothing while it waits, but the client can still fill the stream's window.
        let _window = self.memory.reserve_window()?;
        let slot = slots.clone().acquire_owned().await;
        slot.map_err(|_| Status::internal("the session is closed"))
    }

    /// Returns the limit that counts a request.
    fn slots_for(&self, request: &SessionRequest) -> &Arc<Semaphore> {
        if is_wait(request) {
            &self.waiting_slots
        } else {
            &self.in_flight_slots
        }
    }

    /// Processes requests in a single task. A separate task for each request would often cost more than the request
    /// itself.
    fn start(
        self: &Arc<Self>,
        unstarted: UnstartedRequests,
        memory: SharedMessageMemory,
        lone: &LoneRequest,
    ) {
        let UnstartedRequests { requests, tickets } = unstarted;
        let is_lone = match requests.as_slice() {
            [] => return,
            [only] => !is_wait(only),
            _ => false,
        };
        let session = self.clone();
        let running = self.tasks.token();
        let work = Box::pin(async move {
            let _running = running;
            let _memory = memory;
            let admission = session.core.admission();
            let calls = requests
                .zip(tickets)
                .map(|(request, ticket)| session.process(&admission, request, ticket));
            session.reply_to_all(calls).await;
        });

        let mut lone = lone.0.lock();
        if is_lone && lone.is_none() {
            *lone = Some(work);
        } else {
            let session = self.clone();
            task::spawn(async move { session.while_connected(work).await });
        }
    }

    /// Runs calls concurrently, and sends the replies that are ready at the same time in one message.
    ///
    /// Each call runs until it waits before the next one is created. Most reads end at once, so the next one reuses their
    /// memory while it is still in the CPU's cache.
    async fn reply_to_all(
        &self,
        mut calls: impl Iterator<Item: Future<Output = (SessionReply, ReplyResources)>>,
    ) {
        let mut in_flight = FutureSet::default();
        loop {
            let turn = poll_fn(|context| {
                let mut message = ReplyMessage::default();
                let turn = self.poll_calls(context, &mut calls, &mut in_flight, &mut message);

                // Replies that are ready never wait for the other calls.
                if let Some(message) = message.take() {
                    self.send(message);
                }
                turn
            });
            match turn.await {
                Turn::Yield => yield_now().await,
                Turn::Finished => return,
            }
        }
    }

    /// Starts and polls calls, and adds their replies to `message`. Returns `Pending` if all remaining calls wait.
    fn poll_calls<F: Future<Output = (SessionReply, ReplyResources)>>(
        &self,
        context: &mut Context<'_>,
        unstarted: &mut impl Iterator<Item = F>,
        in_flight: &mut FutureSet<F>,
        message: &mut ReplyMessage,
    ) -> Poll<Turn> {
        // Once Tokio's cooperative budget for this task is used up, every further poll would return `Pending`.
        while has_budget_remaining() {
            if let Poll::Ready(Some((reply, resources))) = in_flight.poll_next_unpin(context) {
                if let Some(full) = message.push(&reply, resources) {
                    self.send(full);
                    return Poll::Ready(Turn::Yield);
                }
            } else if let Some(call) = unstarted.next() {
                in_flight.push(call);
            } else if in_flight.is_empty() {
                return Poll::Ready(Turn::Finished);
            } else {
                return Poll::Pending;
            }
        }
        Poll::Ready(Turn::Yield)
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
        let call_number = request.call;
        let request = request.request;

        // A request that a node has forwarded uses the memory of its user.
        let user = match &request {
            Some(request) => delegated_user(&self.caller, request),
            None => None,
        };
        let (call_memory, response_memory) =
            self.memory
                .begin_request(ticket.memory, request.as_ref(), user);
        let mut resources = ReplyResources {
            _slot: ticket.slot,
            memory: response_memory,
        };

        // The request fails at once without memory, before the node has joined a cluster, or if it is empty.
        let prepared = call_memory.and_then(|call_memory| {
            let admission = admission.as_ref().map_err(Error::clone)?;
            let request = request.ok_or_else(unknown_request)?;
            Ok((call_memory, admission, Box::new(request)))
        });

        async move {
            let reply = match prepared {
                Ok((call_memory, admission, request)) => {
                    let reply_memory = &mut resources.memory.reply;
                    call_memory
                        .scope(admission.call(&self.caller, request, reply_memory))
                        .await
                }
                Err(error) => Reply::Error(convert::error_to_proto(&error)),
            };
            let reply = SessionReply {
                call: call_number,
                reply: Some(reply),
            };
            (reply, resources)
        }
    }
}

fn is_wait(request: &SessionRequest) -> bool {
    request.request.as_ref().is_some_and(request_kind::is_wait)
}

fn unknown_request() -> Error {
    Error::invalid(
        "the session request is empty, or of a type that this node doesn't support: set one of its fields, or use a \
         node with a newer version",
    )
}
