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
use std::task::{Context, Poll};
use std::time::Duration;
use std::vec::IntoIter;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, Stream, StreamExt};
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::coop::has_budget_remaining;
use tokio::task::yield_now;
use tokio_util::task::TaskTracker;
use tonic::Status;

use super::session_replies::{MAX_REPLIES, ReplyMessage, ReplyResources};
use kvorum_control_plane::lifecycle::NodeLifecycle;
use kvorum_gateway::{
    Caller, KVORUM_DIALECT, MessageReader, STREAM_WINDOW_BYTES, decode_request,
    decode_request_into, status,
};
use kvorum_member::requests::admission::{self, RequestAdmission};
use kvorum_member::requests::reply_memory::{REQUEST_OVERHEAD_BYTES, ReplyMemory};
use kvorum_member::requests::request_kind;
use kvorum_memory::{CallMemory, MemoryAccount, Purpose, REQUEST_COPIES, Reservation};
use kvorum_platform::task;
use kvorum_protocol::convert;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::v1::{SessionReply, SessionRequest, SessionRequests};
use kvorum_types::{Error, Result, limits};

const PATH: &str = "/kvorum.v1.Kv/Session";
const MAX_IN_FLIGHT: usize = 1024;
/// The maximum number of a session's requests that wait for events, including those whose replies are unread.
/// It is higher than the node's limit for waiting requests, so that the node rejects excess requests before
/// the session has to delay them.
const MAX_WAITING: usize = 16 * 1024;
/// A session ends if it has to wait longer than this for the memory for a message.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(30);
/// A message whose structs need more memory than this is decoded on a thread for blocking work.
const MAX_INLINE_DECODED_BYTES: usize = 2 * 1024 * 1024;

/// While a large message arrives, the session sends empty ones. They tell the client that a slow link still works.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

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
    replies: mpsc::UnboundedSender<ReplyMessage>,
}

/// Allows a request to start.
struct RequestTicket {
    /// Counts the request towards `MAX_IN_FLIGHT` or `MAX_WAITING` until its reply is sent.
    slot: OwnedSemaphorePermit,
    memory: Reservation,
    quota: Result<(), Box<Error>>,
}

/// The memory for a message. Its buffer exists until all of its requests have ended.
type MessageMemory = Arc<OnceLock<Reservation>>;

/// Serves a session, and returns the encoded messages with its replies. The session ends when the client closes it, the
/// connection breaks, or the node stops. If a message can't be read, the session first sends the replies to all earlier
/// requests, and then ends with the error as its status.
pub fn serve(
    core: Arc<NodeLifecycle>,
    caller: Caller,
    mut requests: MessageReader,
) -> impl Stream<Item = Result<Bytes, Status>> + Send + 'static {
    let (replies, mut ready) = mpsc::unbounded_channel();
    let call = CallMemory::current();
    let session = Arc::new(ServedSession {
        account: call.account().unwrap_or(core.memory.node_account()).clone(),
        core,
        caller,
        call,
        in_flight_slots: Arc::new(Semaphore::new(MAX_IN_FLIGHT)),
        waiting_slots: Arc::new(Semaphore::new(MAX_WAITING)),
        tasks: TaskTracker::new(),
        replies,
    });
    let progress = Arc::clone(requests.progress.insert(Arc::default()));
    let reader = task::spawn(session.run(requests));
    async_stream::stream! {
        let mut next = None;
        let mut receiving_since = None;
        loop {
            let mut message: ReplyMessage = tokio::select! {
                biased;
                message = async { if next.is_some() { next.take() } else { ready.recv().await } } => match message {
                    Some(message) => message,
                    None => break,
                },
                () = progress.notified() => {
                    let now = tokio::time::Instant::now();
                    if now - *receiving_since.get_or_insert(now) >= PROGRESS_INTERVAL {
                        receiving_since = Some(now);
                        yield Ok(Bytes::from_static(&[0; kvorum_gateway::FRAME_HEADER_BYTES]));
                    }
                    continue;
                }
            };
            receiving_since = None;
            next = std::iter::from_fn(|| ready.try_recv().ok()).find_map(|other| message.append(other));
            yield message.into_frame();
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
        let Some(header) = messages.header().await? else {
            return Ok(None);
        };
        let mut memory = self.account.reservation(Purpose::Requests);
        self.grow(&mut memory, REQUEST_COPIES * header.size_bytes, 0)
            .await?;
        let (encoded, mut memory) = messages.message(header, memory).await?;
        let size_bytes = encoded.len();
        let decoded_bytes = (KVORUM_DIALECT.decoded_bytes)(PATH, &encoded).map_err(status)?;
        self.grow(&mut memory, decoded_bytes, size_bytes).await?;
        let message: SessionRequests;
        (message, memory) = if decoded_bytes <= MAX_INLINE_DECODED_BYTES {
            // The estimate counts each request three times.
            let requests = Vec::with_capacity(
                MAX_REPLIES.min(decoded_bytes / (3 * size_of::<SessionRequest>())),
            );
            (
                decode_request_into(SessionRequests { requests }, encoded)?,
                memory,
            )
        } else {
            let decoded =
                task::spawn_blocking(move || Ok::<_, Status>((decode_request(encoded)?, memory)));
            decoded
                .await
                .map_err(|error| Status::internal(format!("decoding was aborted: {error}")))??
        };
        self.grow(
            &mut memory,
            message.requests.len() * REQUEST_OVERHEAD_BYTES,
            size_bytes + decoded_bytes,
        )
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
                Box::pin(memory.grow_within(missing_bytes, MEMORY_TIMEOUT))
                    .await
                    .map_err(status)
            }
            grown => grown.map_err(status),
        }
    }

    /// Reserves memory for the data that arrives while the session doesn't read.
    fn reserve_window(&self) -> Result<Reservation, Status> {
        let mut memory = self.account.reservation(Purpose::Connections);
        let size_bytes = STREAM_WINDOW_BYTES as usize;
        match memory.overdraw(size_bytes) {
            Ok(()) => Ok(memory),
            Err(error) => self
                .call
                .reserve_for_read(size_bytes, Duration::ZERO)
                .now_or_never()
                .unwrap_or(Err(error)),
        }
        .map_err(status)
    }

    /// Starts the requests of a message, as soon as there are slots for them.
    async fn start_all(
        self: &Arc<Self>,
        message: SessionRequests,
        mut memory: Reservation,
    ) -> Result<(), Status> {
        let message_memory = MessageMemory::default();
        let mut requests = message.requests.into_iter();
        let mut admissions = Vec::with_capacity(requests.len().min(MAX_IN_FLIGHT));
        while let Some(request) = requests.as_slice().get(admissions.len()) {
            let size_bytes = (REQUEST_COPIES - 1) * request.encoded_len() + REQUEST_OVERHEAD_BYTES;
            let is_wait = request.request.as_ref().is_some_and(request_kind::is_wait);
            let slots = if is_wait {
                &self.waiting_slots
            } else {
                &self.in_flight_slots
            };
            let slot = match slots.clone().try_acquire_owned() {
                Ok(slot) => slot,
                Err(_) => {
                    // Start the earlier requests first. Otherwise they would never release their slots.
                    let earlier: Vec<_> = requests.by_ref().take(admissions.len()).collect();
                    self.start(
                        earlier.into_iter(),
                        std::mem::take(&mut admissions),
                        message_memory.clone(),
                    );
                    let _window = self.reserve_window()?;
                    slots
                        .clone()
                        .acquire_owned()
                        .await
                        .map_err(|_| Status::internal("the session is closed"))?
                }
            };
            let quota = memory.check_quota().map_err(Box::new);
            admissions.push(RequestTicket {
                slot,
                memory: memory.split_off(size_bytes),
                quota,
            });
        }
        message_memory.get_or_init(|| memory);
        self.start(requests, admissions, message_memory);
        Ok(())
    }

    /// Processes requests in a single task. A separate task for each request would often cost more than the request
    /// itself.
    fn start(
        self: &Arc<Self>,
        requests: IntoIter<SessionRequest>,
        admissions: Vec<RequestTicket>,
        memory: MessageMemory,
    ) {
        if admissions.is_empty() {
            return;
        }
        let session = self.clone();
        let running = self.tasks.token();
        task::spawn(async move {
            let _running = running;
            let _memory = memory;
            let admission = session.core.admission();
            let calls = requests
                .zip(admissions)
                .map(|(request, admission)| session.process(&admission, request, admission));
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
        // Sending fails only if the caller has disconnected, which also ends this task.
        let send =
            |message: Option<ReplyMessage>| drop(message.map(|message| self.replies.send(message)));
        let mut in_flight = FuturesUnordered::new();
        let mut poll_batch = |context: &mut Context<'_>| {
            let mut message = ReplyMessage::default();
            let has_more = loop {
                // Without budget, Tokio would only make each of the remaining calls wait again.
                if !has_budget_remaining() {
                    break Poll::Ready(true);
                }
                match in_flight.poll_next_unpin(context) {
                    Poll::Ready(Some((reply, held))) => {
                        if let full @ Some(_) = message.push(&reply, held) {
                            send(full);
                            break Poll::Ready(true);
                        }
                    }
                    idle => {
                        let Some(call) = calls.next() else {
                            break idle.map(|_| false);
                        };
                        in_flight.push(call);
                    }
                }
            };
            send(message.take());
            has_more
        };
        while std::future::poll_fn(&mut poll_batch).await {
            yield_now().await;
        }
    }

    /// This is not an `async fn`, so that its future doesn't contain the request.
    fn process(
        &self,
        admission: &Result<Arc<RequestAdmission>>,
        SessionRequest { call, request }: SessionRequest,
        RequestTicket {
            slot,
            mut memory,
            quota,
        }: RequestTicket,
    ) -> impl Future<Output = (SessionReply, ReplyResources)> {
        let overhead = memory.split_off(REQUEST_OVERHEAD_BYTES);
        let delegated = request
            .as_ref()
            .and_then(|request| admission::delegated_user(&self.caller, request));
        let account = delegated.map(|user| self.core.memory.user_account(user));
        let mut reply_memory = ReplyMemory::new(
            account.as_ref().unwrap_or(&self.account),
            memory_timeout(request.as_ref()),
        );
        let admitted = quota.and_then(|()| {
            // A request that a node has forwarded counts for its user.
            if let Some(account) = account {
                let size_bytes = memory.size_bytes();
                memory = account.reservation(Purpose::Requests);
                memory.grow(size_bytes)?;
            }
            let call = CallMemory::unopened();
            call.open(memory);
            Ok((
                call,
                admission.as_ref().map_err(Error::clone)?,
                request.map(Box::new).ok_or_else(unknown_request)?,
            ))
        });
        async move {
            let reply = match admitted {
                Ok((call, admission, request)) => {
                    call.scope(admission.call(&self.caller, request, &mut reply_memory))
                        .await
                }
                Err(error) => Reply::Error(convert::error_to_proto(&error)),
            };
            (
                SessionReply {
                    call,
                    reply: Some(reply),
                },
                (slot, overhead, reply_memory),
            )
        }
    }
}

/// Returns how long a request may wait for memory. The client must get the refusal before its deadline.
fn memory_timeout(request: Option<&Request>) -> Duration {
    let deadline_ms = match request
        .and_then(convert::raw_header)
        .map_or(0, |header| header.deadline_ms)
    {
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
