//! The gRPC link: one `Kv.Session` stream to each node, which carries many concurrent calls.
//!
//! ```text
//! callers -> queue (1024) -> messages of up to 128 calls -> node
//!                                                            |
//! callers <------------- replies, matched by call number <---+
//! ```
//!
//! When a stream breaks, calls that were sent but got no reply have an unknown outcome. Calls that are still
//! in the queue were certainly not sent. The next connection attempt is made after a pause, which doubles
//! with every failure. Until then, calls fail immediately.
//!
//! If a node can't be reached at its own address, another node *relays* the session (see `routes`). The link then keeps
//! trying to replace this session with a direct one.
//!
//! A call has two deadlines. It normally times out at the *soft* one. But a large message can delay all replies behind it,
//! so a call keeps waiting while the stream receives data, until the *hard* deadline at the latest.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, Shared};
use futures::stream::Stream;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::body::Body;
use tonic::codegen::http::Response;
use tonic::transport::Channel;
use tower::ServiceExt;

use crate::transport::credentials::BearerToken;
use crate::transport::link::{AttemptDeadline, Link, LinkError, NodeAddress};
use crate::transport::routes::{CONNECT_TIMEOUT, NodeRoutes};
use kvorum_pacing::Backoff;
use kvorum_protocol::v1::kv_client::KvClient;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{convert, v1};
use kvorum_types::{Error, ErrorKind, Result, error_chain, limits};

/// The capacity of the queue, in calls. If the queue is full, callers wait until there is room.
const QUEUE_CALLS: usize = 1024;
/// The number of requests after which a message is full and is sent.
const MESSAGE_CALLS: usize = 128;
/// The size in bytes after which a message is full and is sent.
const MESSAGE_BYTES: usize = 256 * 1024;
/// The maximum size of a request. When the request is added to a message, the message can already contain
/// other requests of up to `MESSAGE_BYTES` in total. 4 KiB are reserved for the encoding of the message.
const MAX_REQUEST_BYTES: usize = limits::MAX_MESSAGE_BYTES - MESSAGE_BYTES - 4 * 1024;
/// In a rolling restart, a node becomes a leader soon after it has started. Its clients must reconnect by then.
const RECONNECT_BACKOFF: Backoff = Backoff::from_millis(20, 400);
/// The pauses between the attempts to replace a relayed session with a direct one.
const DIRECT_BACKOFF: Backoff = Backoff::from_millis(1000, 60_000);
/// A session counts as transferring data for this long after it has received some. This also covers large requests: while
/// a node receives one, it sends empty messages to the client.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection attempt that all waiting callers share.
type Connecting = Shared<BoxFuture<'static, Result<Arc<GrpcSession>>>>;

pub struct SessionLink {
    core: Arc<SessionCore>,
}

impl SessionLink {
    pub fn new(to: NodeAddress, routes: Arc<NodeRoutes>) -> Self {
        Self {
            core: Arc::new(SessionCore {
                to,
                routes,
                state: Mutex::default(),
            }),
        }
    }
}

struct SessionCore {
    to: NodeAddress,
    routes: Arc<NodeRoutes>,
    state: Mutex<SessionState>,
}

#[derive(Default)]
struct SessionState {
    phase: SessionPhase,
    /// The number of failed connections since the last reply.
    failures: u32,
}

#[derive(Default)]
enum SessionPhase {
    #[default]
    Idle,
    Connecting(Connecting),
    Connected(Arc<GrpcSession>),
    /// The last connection has failed. Calls fail with `reason` until the pause ends.
    Backoff {
        until: Instant,
        reason: Error,
    },
}

impl Link for SessionLink {
    fn call(
        &self,
        request: Request,
        limit: AttemptDeadline,
    ) -> BoxFuture<'static, Result<Reply, LinkError>> {
        let request = Box::new(request);
        let current = self.core.state.lock().usable_session();
        if let Some(session) = current {
            return Box::pin(async move { session.call(request, limit).await });
        }

        let core = Arc::clone(&self.core);
        async move {
            let session = match timeout_at(limit.soft, core.session()).await {
                Ok(Ok(session)) => session,
                // A node that rejects the credentials has replied. The error tells whether to retry, and when.
                Ok(Err(error)) if error.kind == ErrorKind::Denied || error.overloaded => {
                    return Ok(Reply::Error(convert::error_to_proto(&error)));
                }
                Ok(Err(error)) => return Err(LinkError::NotSent(error.message)),
                Err(_) => {
                    return Err(LinkError::NotSent(
                        "no connection within the deadline".into(),
                    ));
                }
            };
            session.call(request, limit).await
        }
        .boxed()
    }

    fn last_received(&self) -> Option<Instant> {
        let session = self.core.state.lock().usable_session()?;
        *session.calls.received_at.lock()
    }
}

impl SessionCore {
    /// Returns the current session, or opens a session if there is none. Fails during the pause after a
    /// failed connection attempt.
    async fn session(self: &Arc<Self>) -> Result<Arc<GrpcSession>> {
        let connecting = {
            let mut state = self.state.lock();
            if let Some(session) = state.usable_session() {
                return Ok(session);
            }
            match &state.phase {
                SessionPhase::Backoff { until, reason } if Instant::now() < *until => {
                    return Err(reason.clone());
                }
                SessionPhase::Connecting(connecting) => connecting.clone(),
                // `Connected` means here that the session's token must be renewed. The old session is replaced, but stays
                // open until its calls have finished.
                SessionPhase::Idle | SessionPhase::Backoff { .. } | SessionPhase::Connected(_) => {
                    let connecting = self.spawn_connect();
                    state.phase = SessionPhase::Connecting(connecting.clone());
                    connecting
                }
            }
        };
        connecting.await
    }

    /// Connects in a separate task, so that the attempt continues for the other callers if one caller gives
    /// up.
    fn spawn_connect(self: &Arc<Self>) -> Connecting {
        let core = Arc::clone(self);
        let task = tokio::spawn(async move {
            let result = timeout(CONNECT_TIMEOUT, core.connect())
                .await
                .unwrap_or_else(|_| {
                    Err(Error::unavailable(format!(
                        "no connection within {} s",
                        CONNECT_TIMEOUT.as_secs()
                    )))
                });
            let mut state = core.state.lock();
            match &result {
                // The stream has already broken. Its `ReplyReader` does not call `back_off`, because the
                // phase is not `Connected` yet.
                Ok(session) if session.calls.is_broken() => {
                    state.back_off(&Error::unavailable("the stream broke immediately"));
                }
                Ok(session) => state.phase = SessionPhase::Connected(Arc::clone(session)),
                Err(reason) => state.back_off(reason),
            }
            result
        });
        async move {
            task.await.unwrap_or_else(|error| {
                Err(Error::unavailable(format!("connecting stopped: {error}")))
            })
        }
        .boxed()
        .shared()
    }

    async fn connect(self: &Arc<Self>) -> Result<Arc<GrpcSession>> {
        let (_, session) = self
            .routes
            .reach(&self.to, &|channel, token| {
                self.open(channel, token).boxed()
            })
            .await?;
        if session.is_relayed {
            tracing::debug!(node = %self.to.node, addr = &*self.to.addr, "reached a node through another one");
            tokio::spawn(Self::replace_relayed(
                Arc::downgrade(self),
                Arc::downgrade(&session),
            ));
        }
        Ok(session)
    }

    /// Tries the node's own address for as long as the relayed session is in use.
    async fn replace_relayed(core: Weak<Self>, relayed: Weak<GrpcSession>) {
        let mut backoff = DIRECT_BACKOFF;
        loop {
            backoff.wait().await;
            if relayed.strong_count() == 0 {
                return;
            }
            let Some(core) = core.upgrade() else {
                return;
            };

            let open = |channel, token| core.open(channel, token).boxed();
            let opened = timeout(
                CONNECT_TIMEOUT,
                core.routes.call_at(&core.to.addr, &core.to, &open),
            )
            .await;
            let mut state = core.state.lock();
            if let Ok(Ok(direct)) = opened
                && !direct.is_relayed
                && !direct.calls.is_broken()
            {
                state.phase = SessionPhase::Connected(direct);
                return;
            }
        }
    }

    async fn open(
        self: &Arc<Self>,
        channel: Channel,
        token: BearerToken,
    ) -> Result<Arc<GrpcSession>> {
        let renew_at = token.renew_at;
        let (queue, queued) = mpsc::channel(QUEUE_CALLS);
        let calls = Arc::new(SentCalls::new());
        let observer = Arc::clone(&calls);
        let channel = channel.map_response(move |response: Response<Body>| {
            response.map(|body| observer.observe(body))
        });
        let mut client = KvClient::with_interceptor(channel, token)
            .max_decoding_message_size(limits::MAX_MESSAGE_BYTES)
            .max_encoding_message_size(limits::MAX_MESSAGE_BYTES);
        let replies = client.session(messages(queued, Arc::clone(&calls))).await;
        let replies = replies.map_err(|status| self.routes.tokens.error_for(&status))?;
        let is_relayed = replies
            .metadata()
            .contains_key(kvorum_protocol::relay::RELAYED_HEADER);
        let session = Arc::new(GrpcSession {
            queue,
            calls: Arc::clone(&calls),
            renew_at,
            is_relayed,
        });
        let reader = ReplyReader {
            core: Arc::downgrade(self),
            calls,
            reason: "the session ended".into(),
        };
        tokio::spawn(reader.run(replies.into_inner()));
        Ok(session)
    }
}

impl SessionState {
    fn usable_session(&self) -> Option<Arc<GrpcSession>> {
        match &self.phase {
            SessionPhase::Connected(session) if !session.needs_new_token() => {
                Some(Arc::clone(session))
            }
            _ => None,
        }
    }

    fn back_off(&mut self, reason: &Error) {
        let until = Instant::now() + RECONNECT_BACKOFF.ceiling(self.failures);
        self.failures = self.failures.saturating_add(1);
        self.phase = SessionPhase::Backoff {
            until,
            reason: reason.clone(),
        };
    }
}

/// One gRPC stream to a node.
struct GrpcSession {
    queue: mpsc::Sender<QueuedCall>,
    calls: Arc<SentCalls>,
    /// The time at which the session must be replaced, because its token will soon expire.
    renew_at: Option<Instant>,
    is_relayed: bool,
}

type ReplySender = oneshot::Sender<Result<Reply, LinkError>>;

struct QueuedCall {
    call: u64,
    /// Boxed, so that the futures and the queue copy only a pointer.
    request: Box<Request>,
    reply_sender: ReplySender,
    send_or_cancel: Arc<OnceFlag>,
}

/// Ensures that a queued call is either sent or cancelled, but not both. The stream acquires the flag before
/// it sends the call, and the caller acquires it before it cancels the call. Only the first of them succeeds.
#[derive(Default)]
struct OnceFlag(AtomicBool);

impl OnceFlag {
    /// Sets the flag. Returns true only for the first caller.
    fn acquire(&self) -> bool {
        !self.0.swap(true, Ordering::AcqRel)
    }
}

/// The calls that were sent and are waiting for a reply.
struct SentCalls {
    /// The channel for the reply to each call, by call number. `None` after the stream has broken.
    /// The client chooses the call numbers itself, so their hash needs no secret key.
    replies_by_call: Mutex<Option<HashMap<u64, ReplySender, foldhash::fast::FixedState>>>,
    next: AtomicU64,
    /// When the stream has last received data, which may be only a part of a message.
    received_at: Mutex<Option<Instant>>,
}

impl GrpcSession {
    fn needs_new_token(&self) -> bool {
        self.renew_at
            .is_some_and(|renew_at| renew_at <= Instant::now())
    }

    async fn wait_for_capacity(
        &self,
        deadline: Instant,
    ) -> Result<mpsc::Permit<'_, QueuedCall>, LinkError> {
        match timeout_at(deadline, self.queue.reserve()).await {
            Ok(Ok(slot)) => Ok(slot),
            Ok(Err(_)) => Err(LinkError::NotSent("the stream broke".into())),
            Err(_) => Err(LinkError::NotSent(
                "no room in the queue within the deadline".into(),
            )),
        }
    }

    async fn call(
        &self,
        request: Box<Request>,
        limit: AttemptDeadline,
    ) -> Result<Reply, LinkError> {
        let slot = match self.queue.try_reserve() {
            Ok(slot) => slot,
            Err(_) => Box::pin(self.wait_for_capacity(limit.soft)).await?,
        };
        let (reply_sender, mut reply_receiver) = oneshot::channel();
        let call = self.calls.next.fetch_add(1, Ordering::Relaxed);
        let send_or_cancel = Arc::new(OnceFlag::default());
        let mut guard = CancelOnDrop {
            calls: &self.calls,
            call,
            send_or_cancel: Arc::clone(&send_or_cancel),
            has_result: false,
        };
        slot.send(QueuedCall {
            call,
            request,
            reply_sender,
            send_or_cancel,
        });

        // Wait beyond the soft limit for as long as the stream is transferring data.
        let mut deadline = limit.soft;
        let reply = loop {
            let reply = timeout_at(deadline, &mut reply_receiver).await;
            if reply.is_ok() {
                break reply;
            }
            match self.calls.extension(limit) {
                Some(later) => deadline = later,
                None => break reply,
            }
        };

        match reply {
            Ok(Ok(result)) => {
                guard.has_result = true;
                result
            }
            // The call was dropped together with the queue, so it was never sent. Calls that were sent always
            // get a result.
            Ok(Err(_)) => Err(LinkError::NotSent(
                "the stream broke before the call was sent".into(),
            )),
            // The deadline has passed. Try to cancel the call, which succeeds only if the stream hasn't taken it yet.
            Err(_) => {
                let is_cancelled = guard.send_or_cancel.acquire();
                if is_cancelled {
                    return Err(LinkError::NotSent(
                        "the call was still in the queue at the deadline".into(),
                    ));
                }

                // The reply may have arrived just before the timeout.
                match reply_receiver.try_recv() {
                    Ok(result) => result,
                    Err(_) => Err(LinkError::Unknown("no reply within the deadline".into())),
                }
            }
        }
    }
}

/// Cleans up when the caller drops the future of a call. If the call is still in the queue, it is cancelled.
/// If it was already sent, its reply is ignored.
struct CancelOnDrop<'a> {
    calls: &'a SentCalls,
    call: u64,
    send_or_cancel: Arc<OnceFlag>,
    has_result: bool,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if self.has_result {
            return;
        }
        let was_sent = !self.send_or_cancel.acquire();
        if was_sent && let Some(senders) = self.calls.replies_by_call.lock().as_mut() {
            senders.remove(&self.call);
        }
    }
}

/// Returns the outgoing messages. Each message contains all calls that are in the queue, up to the size
/// limits.
fn messages(
    queue: mpsc::Receiver<QueuedCall>,
    calls: Arc<SentCalls>,
) -> impl Stream<Item = v1::SessionRequests> {
    futures::stream::unfold((queue, calls), |(mut queue, calls)| async move {
        let mut requests = Vec::new();
        let mut bytes = 0;
        while requests.is_empty() {
            let first = queue.recv().await?;
            calls.add_to_message(first, &mut requests, &mut bytes);
            requests.reserve(queue.len().min(MESSAGE_CALLS));
            while requests.len() < MESSAGE_CALLS
                && bytes < MESSAGE_BYTES
                && let Ok(queued) = queue.try_recv()
            {
                calls.add_to_message(queued, &mut requests, &mut bytes);
            }
        }
        Some((v1::SessionRequests { requests }, (queue, calls)))
    })
}

impl SentCalls {
    fn new() -> Self {
        let replies_by_call = Mutex::new(Some(HashMap::default()));
        Self {
            replies_by_call,
            next: AtomicU64::new(1),
            received_at: Mutex::default(),
        }
    }

    fn is_broken(&self) -> bool {
        self.replies_by_call.lock().is_none()
    }

    /// Wraps the stream of replies, so that each received frame updates `received_at`.
    fn observe(self: Arc<Self>, replies: Body) -> Body {
        Body::new(replies.map_frame(move |frame| {
            *self.received_at.lock() = Some(Instant::now());
            frame
        }))
    }

    /// Returns a later deadline for an attempt that has timed out, if the stream is transferring data.
    fn extension(&self, limit: AttemptDeadline) -> Option<Instant> {
        let received_at = (*self.received_at.lock())?;
        let extended = limit.hard.min(received_at + STALL_TIMEOUT);
        (extended > Instant::now()).then_some(extended)
    }

    /// Adds a call from the queue to a message, unless its caller has cancelled it or the stream has broken.
    fn add_to_message(
        &self,
        queued: QueuedCall,
        requests: &mut Vec<v1::SessionRequest>,
        bytes: &mut usize,
    ) {
        let may_send = queued.send_or_cancel.acquire();
        if !may_send {
            return;
        }

        let request = v1::SessionRequest {
            call: queued.call,
            request: Some(*queued.request),
        };
        let request_bytes = request.encoded_len();
        if request_bytes > MAX_REQUEST_BYTES {
            // A message that is too large would break the stream, and all other calls with it.
            let error = Error::invalid(format!(
                "the request has {request_bytes} bytes, but the limit is {MAX_REQUEST_BYTES}. Nothing was \
                 done: send fewer keys or smaller values at once"
            ));
            // Sending fails only if the caller no longer waits.
            let _ = queued
                .reply_sender
                .send(Ok(Reply::Error(convert::error_to_proto(&error))));
            return;
        }

        match self.replies_by_call.lock().as_mut() {
            Some(senders) => senders.insert(queued.call, queued.reply_sender),
            None => return,
        };
        *bytes += request_bytes;
        requests.push(request);
    }

    fn resolve(&self, call: u64, reply: Option<Reply>) {
        let reply_sender = self
            .replies_by_call
            .lock()
            .as_mut()
            .and_then(|senders| senders.remove(&call));

        // If the caller has stopped waiting for the reply, its sender was removed.
        let Some(reply_sender) = reply_sender else {
            return;
        };
        let result = reply.ok_or_else(|| {
            LinkError::Unknown(
                "the node sent a type of reply that this version does not know".into(),
            )
        });
        let _gone = reply_sender.send(result);
    }
}

/// Delivers replies to the callers. When the reader is dropped, all calls that got no reply fail with
/// [`LinkError::Unknown`].
struct ReplyReader {
    core: Weak<SessionCore>,
    calls: Arc<SentCalls>,
    reason: Arc<str>,
}

impl ReplyReader {
    async fn run(mut self, mut replies: tonic::Streaming<v1::SessionReplies>) {
        let mut is_first = true;
        self.reason = loop {
            match replies.message().await {
                Ok(Some(message)) => {
                    // The first reply shows that the connection works.
                    if is_first && let Some(core) = self.core.upgrade() {
                        core.state.lock().failures = 0;
                    }
                    is_first = false;

                    for reply in message.replies {
                        self.calls.resolve(reply.call, reply.reply);
                    }
                }
                Ok(None) => break "the node ended the session".into(),
                Err(status) => {
                    break format!("the stream broke: {}", error_chain::describe(&status)).into();
                }
            }
        };
    }
}

impl Drop for ReplyReader {
    fn drop(&mut self) {
        let senders = self.calls.replies_by_call.lock().take();
        // Update the state before notifying the callers. Otherwise, a caller that retries immediately could
        // get the broken stream again.
        if let Some(core) = self.core.upgrade() {
            let mut state = core.state.lock();
            if let SessionPhase::Connected(session) = &state.phase
                && Arc::ptr_eq(&session.calls, &self.calls)
            {
                state.back_off(&Error::unavailable(&*self.reason));
            }
        }
        for (_, reply_sender) in senders.into_iter().flatten() {
            let _gone = reply_sender.send(Err(LinkError::Unknown(self.reason.to_string())));
        }
    }
}

#[cfg(test)]
#[path = "session_tests.rs"]
mod tests;
