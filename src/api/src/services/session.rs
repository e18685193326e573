//! Sessions: many concurrent requests over one stream.
//!
//! ```text
//! header -> reserve for the message -> receive -> reserve for decoding -> decode -> one call for each request
//! ```
//!
//! All memory of a session counts towards the account of its caller. If the caller has used up its share, or has too
//! many requests in progress, the session stops receiving messages until earlier requests have ended and their replies
//! have been read. A client that reads slowly can therefore only block itself.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, Stream, StreamExt};
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::task::TaskTracker;
use tonic::Status;

use kvorum_cluster::lifecycle::NodeLifecycle;
use kvorum_gateway::{
    Caller, KVORUM_DIALECT, MessageReader, STREAM_WINDOW_BYTES, decode_request, encode_frame,
};
use kvorum_memory::{CallMemory, MemoryAccount, Purpose, REQUEST_COPIES, Reservation};
use kvorum_node::requests::gate::{self, RequestGate};
use kvorum_node::requests::reply_memory::{REQUEST_OVERHEAD_BYTES, ReplyMemory};
use kvorum_node::requests::request_kind;
use kvorum_raft::task;
use kvorum_rpc::batching::AfterReadyTasks;
use kvorum_rpc::convert;
use kvorum_rpc::v1::session_reply::Reply;
use kvorum_rpc::v1::session_request::Request;
use kvorum_rpc::v1::{SessionReplies, SessionReply, SessionRequests};
use kvorum_types::{Error, Result, limits};

const PATH: &str = "/kvorum.v1.Kv/Session";
const MAX_IN_FLIGHT: usize = 1024;
/// The maximum number of a session's requests that wait for events, including those whose replies are unread.
/// It is higher than the node's limit for waiting requests, so that the node rejects excess requests before
/// the session has to delay them.
const MAX_WAITING: usize = 16 * 1024;
const MAX_BATCH_REPLIES: usize = 256;
/// The maximum size of a message with several replies. A larger reply is sent alone.
const MAX_BATCH_BYTES: usize = 256 * 1024;
/// A session ends if it has to wait longer than this for the memory for a message.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(30);
/// A message whose structs need more memory than this is decoded on a thread for blocking work.
const MAX_INLINE_DECODED_BYTES: usize = 2 * 1024 * 1024;

struct ServedSession {
    core: Arc<NodeLifecycle>,
    caller: Caller,
    call: CallMemory,
    account: MemoryAccount,
    in_flight_slots: Arc<Semaphore>,
    waiting_slots: Arc<Semaphore>,
    tasks: TaskTracker,
    /// Unbounded, because the slots already limit the number of replies. A full channel would block the tasks that
    /// execute the requests. If a task is blocked while one of its writes is first in the queue for a lock, all other
    /// writes in this queue wait, too.
    replies: mpsc::UnboundedSender<PendingReply>,
}

/// A request that may start.
struct StartedRequest {
    call: u64,
    request: Option<Box<Request>>,
    /// Counts the request towards `MAX_IN_FLIGHT` or `MAX_WAITING` until its reply is sent.
    slot: OwnedSemaphorePermit,
    memory: Reservation,
    /// The memory for the message. Its buffer exists until all of its requests have ended.
    message_memory: Arc<OnceLock<Reservation>>,
    quota: Result<()>,
}

struct PendingReply {
    reply: SessionReply,
    held: (OwnedSemaphorePermit, Reservation, ReplyMemory),
}

/// Serves a session, and returns the encoded messages with its replies. The session ends when the client closes it, the
/// connection breaks, or the node stops. If a message can't be read, the session first sends the replies to all earlier
/// requests, and then ends with the error as its status.
pub fn serve(
    core: Arc<NodeLifecycle>,
    caller: Caller,
    requests: MessageReader,
) -> impl Stream<Item = Result<Bytes, Status>> + Send + 'static {
    let (replies, mut ready) = mpsc::unbounded_channel();
    let call = CallMemory::current();
    let session = Arc::new(ServedSession {
        account: call.account().unwrap_or(core.memory().node_account()).clone(),
        core,
        caller,
        call,
        in_flight_slots: Arc::new(Semaphore::new(MAX_IN_FLIGHT)),
        waiting_slots: Arc::new(Semaphore::new(MAX_WAITING)),
        tasks: TaskTracker::new(),
        replies,
    });
    let slots = session.in_flight_slots.clone();
    let reader = task::spawn(session.run(requests));
    async_stream::stream! {
        let mut next = None;
        while let Some(first) = if next.is_some() { next.take() } else { ready.recv().await } {
            // The writes of one batch end together, but belong to the tasks of several messages.
            if MAX_IN_FLIGHT - slots.available_permits() > ready.len() + 1 {
                AfterReadyTasks::default().await;
            }
            yield encode_batch(first, &mut ready, &mut next);
        }
        if let Ok(Err(status)) = reader.await {
            yield Err(status);
        }
    }
}

/// Encodes a reply together with others that are ready. A reply that doesn't fit is stored in `next`.
fn encode_batch(
    first: PendingReply,
    ready: &mut mpsc::UnboundedReceiver<PendingReply>,
    next: &mut Option<PendingReply>,
) -> Result<Bytes, Status> {
    let mut size_bytes = first.reply.encoded_len();
    let count = MAX_BATCH_REPLIES.min(ready.len() + 1);
    let (mut replies, mut held) = (Vec::with_capacity(count), Vec::with_capacity(count));
    replies.push(first.reply);
    held.push(first.held);
    while replies.len() < MAX_BATCH_REPLIES
        && let Ok(pending) = ready.try_recv()
    {
        size_bytes += pending.reply.encoded_len();
        if size_bytes > MAX_BATCH_BYTES {
            *next = Some(pending);
            break;
        }
        replies.push(pending.reply);
        held.push(pending.held);
    }
    encode_frame(&SessionReplies { replies }, limits::MAX_MESSAGE_BYTES)
}

fn status(error: Error) -> Status {
    convert::error_to_status(&error)
}

impl ServedSession {
    /// Reads the session's messages, and starts the requests in them.
    async fn run(self: Arc<Self>, mut messages: MessageReader) -> Result<(), Status> {
        // A stopping node rejects new requests until the earlier ones have ended. If it stopped reading, the client
        // would wait for the slowest earlier request before it retries the new ones on another node.
        let drained = async {
            self.core.stopping().cancelled().await;
            self.tasks.close();
            self.tasks.wait().await;
        };
        let read = async {
            while let Some((message, memory)) = self.receive(&mut messages).await? {
                self.start_all(message, memory).await?;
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

    /// Receives and decodes a message, and reserves the memory for all of its requests.
    async fn receive(
        &self,
        messages: &mut MessageReader,
    ) -> Result<Option<(SessionRequests, Reservation)>, Status> {
        let Some(header) = messages.header().await? else { return Ok(None) };
        let mut memory = self.account.reservation(Purpose::Requests);
        self.grow(&mut memory, REQUEST_COPIES * header.size_bytes, 0).await?;
        let (encoded, mut memory) = messages.message(header, memory).await?;
        let size_bytes = encoded.len();
        let decoded_bytes = (KVORUM_DIALECT.decoded_bytes)(PATH, &encoded).map_err(status)?;
        self.grow(&mut memory, decoded_bytes, size_bytes).await?;
        let message: SessionRequests;
        (message, memory) = if decoded_bytes <= MAX_INLINE_DECODED_BYTES {
            (decode_request(encoded)?, memory)
        } else {
            let decoded = task::spawn_blocking(move || Ok::<_, Status>((decode_request(encoded)?, memory)));
            decoded.await.map_err(|error| Status::internal(format!("decoding was aborted: {error}")))??
        };
        self.grow(&mut memory, message.requests.len() * REQUEST_OVERHEAD_BYTES, size_bytes + decoded_bytes)
            .await?;
        Ok(Some((message, memory)))
    }

    /// Reserves `more_bytes`. While it waits, it keeps only the `allocated_bytes`, so that sessions don't wait for each
    /// other's unused memory.
    async fn grow(
        &self,
        memory: &mut Reservation,
        more_bytes: usize,
        allocated_bytes: usize,
    ) -> Result<(), Status> {
        match memory.grow(more_bytes) {
            Err(error) if error.overloaded => {
                let missing_bytes = memory.size_bytes() + more_bytes - allocated_bytes;
                memory.shrink_to(allocated_bytes);
                let _window = self.reserve_window()?;
                Box::pin(memory.grow_within(missing_bytes, MEMORY_TIMEOUT)).await.map_err(status)
            }
            grown => grown.map_err(status),
        }
    }

    /// Reserves memory for the data that arrives while the session doesn't read.
    fn reserve_window(&self) -> Result<Reservation, Status> {
        let (mut memory, size_bytes) =
            (self.account.reservation(Purpose::Connections), STREAM_WINDOW_BYTES as usize);
        match memory.overdraw(size_bytes) {
            Ok(()) => Ok(memory),
            Err(error) => {
                self.call.reserve_for_read(size_bytes, Duration::ZERO).now_or_never().unwrap_or(Err(error))
            }
        }
        .map_err(status)
    }

    /// Starts the requests of a message, as soon as there are slots for them.
    async fn start_all(
        self: &Arc<Self>,
        message: SessionRequests,
        mut memory: Reservation,
    ) -> Result<(), Status> {
        let (message_memory, mut started) =
            (Arc::new(OnceLock::new()), Vec::with_capacity(message.requests.len().min(MAX_IN_FLIGHT)));
        for request in message.requests {
            let is_wait = request.request.as_ref().is_some_and(request_kind::is_wait);
            let slots = if is_wait { &self.waiting_slots } else { &self.in_flight_slots };
            let slot = match slots.clone().try_acquire_owned() {
                Ok(slot) => slot,
                Err(_) => {
                    // Start the earlier requests first. Otherwise they would never release their slots.
                    self.start(std::mem::take(&mut started));
                    let _window = self.reserve_window()?;
                    slots
                        .clone()
                        .acquire_owned()
                        .await
                        .map_err(|_| Status::internal("the session is closed"))?
                }
            };
            let quota = memory.check_quota();
            let memory =
                memory.split_off((REQUEST_COPIES - 1) * request.encoded_len() + REQUEST_OVERHEAD_BYTES);
            started.push(StartedRequest {
                call: request.call,
                request: request.request.map(Box::new),
                slot,
                memory,
                message_memory: message_memory.clone(),
                quota,
            });
        }
        message_memory.get_or_init(|| memory);
        self.start(started);
        Ok(())
    }

    /// Processes requests in a single task. A separate task for each request would often cost more than the request
    /// itself.
    fn start(self: &Arc<Self>, requests: Vec<StartedRequest>) {
        if requests.is_empty() {
            return;
        }
        let (session, running) = (self.clone(), self.tasks.token());
        task::spawn(async move {
            let (_running, gate) = (running, session.core.gate());
            let mut in_flight: FuturesUnordered<_> =
                requests.into_iter().map(|it| session.process(&gate, it)).collect();
            let send_all = async {
                while let Some(pending) = in_flight.next().await
                    && session.replies.send(pending).is_ok()
                {}
            };
            // If the caller has disconnected, stop the requests that are still in progress.
            tokio::select! {
                biased;
                () = session.replies.closed() => {}
                () = send_all => {}
            }
        });
    }

    async fn process(&self, gate: &Result<Arc<RequestGate>>, started: StartedRequest) -> PendingReply {
        let StartedRequest { call, request, slot, mut memory, message_memory, quota } = started;
        let overhead = memory.split_off(REQUEST_OVERHEAD_BYTES);
        let delegated = request.as_deref().and_then(|request| gate::delegated_user(&self.caller, request));
        let account = delegated.map(|user| self.core.memory().user_account(user));
        let mut reply_memory =
            ReplyMemory::new(account.as_ref().unwrap_or(&self.account), patience(request.as_deref()));
        let admitted = quota.and_then(|()| {
            // A request that a node has forwarded counts for its user.
            if let Some(account) = account {
                let size_bytes = memory.size_bytes();
                memory = account.reservation(Purpose::Requests);
                memory.grow(size_bytes)?;
            }
            let call = CallMemory::unopened();
            call.open(memory);
            Ok((call, gate.as_ref().map_err(Error::clone)?, request.ok_or_else(unknown_request)?))
        });
        let reply = match admitted {
            Ok((call, gate, request)) => {
                call.scope(gate.call(&self.caller, request, &mut reply_memory)).await
            }
            Err(error) => Reply::Error(convert::error_to_proto(&error)),
        };
        drop(message_memory);
        PendingReply {
            reply: SessionReply { call, reply: Some(reply) },
            held: (slot, overhead, reply_memory),
        }
    }
}

/// Returns how long a request may wait for memory. The client must get the refusal before its deadline.
fn patience(request: Option<&Request>) -> Duration {
    let deadline_ms = match request.and_then(convert::raw_header).map_or(0, |header| header.deadline_ms) {
        0 => limits::DEFAULT_DEADLINE_MS,
        deadline_ms => limits::MAX_DEADLINE_MS.min(deadline_ms.into()),
    };
    Duration::from_millis(deadline_ms * 4 / 5)
}

fn unknown_request() -> Error {
    Error::invalid(
        "the session request is empty, or of a type that this node doesn't support: set one of its fields, or use a \
         node with a newer version",
    )
}
