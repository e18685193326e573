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

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, Shared};
use futures::stream::Stream;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::transport::{Channel, Endpoint};

use crate::transport::burst::{BurstMember, ReplyBursts};
use crate::transport::credentials::{AuthenticatedChannel, Credentials, TokenSource};
use crate::transport::wrong_port;
use crate::{Dialer, Link, LinkError};
use kvorum_pacing::Backoff;
use kvorum_rpc::batching::AfterReadyTasks;
use kvorum_rpc::v1::cluster_client::ClusterClient;
use kvorum_rpc::v1::kv_client::KvClient;
use kvorum_rpc::v1::session_reply::Reply;
use kvorum_rpc::v1::session_request::Request;
use kvorum_rpc::{convert, v1};
use kvorum_tls::{Connector, TlsFiles};
use kvorum_types::{Error, ErrorKind, Result, limits};

/// The capacity of the queue, in calls. If the queue is full, callers wait until there is room.
const QUEUE_CALLS: usize = 1024;
/// The number of requests after which a message is full and is sent.
const MESSAGE_CALLS: usize = 128;
/// This many callers form a group of their own. The node works on their calls while the next group handles its replies.
const GROUP_CALLS: usize = 64;
/// The size in bytes after which a message is full and is sent.
const MESSAGE_BYTES: usize = 256 * 1024;
/// The maximum size of a request. When the request is added to a message, the message can already contain
/// other requests of up to `MESSAGE_BYTES` in total. 4 KiB are reserved for the encoding of the message.
const MAX_REQUEST_BYTES: usize = limits::MAX_MESSAGE_BYTES - MESSAGE_BYTES - 4 * 1024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// In a rolling restart, a node becomes a leader soon after it has started. Its clients must reconnect by then.
const RECONNECT_BACKOFF: Backoff = Backoff::from_millis(20, 400);
/// The interval between pings, which detect that a node's machine has lost power. With this interval and
/// [`PING_TIMEOUT`], detection takes about as long as the election of a new leader.
const PING_INTERVAL: Duration = Duration::from_millis(1500);
/// The time after which the stream is closed if a ping gets no reply.
const PING_TIMEOUT: Duration = Duration::from_millis(1500);
const STREAM_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;

/// The default [`Dialer`], which connects over gRPC. Clones share their connections and their token.
#[derive(Clone, Default)]
pub struct GrpcDialer {
    connector: Connector,
    tokens: Arc<TokenSource>,
    /// The gRPC channels for fetching the shard map and the status of nodes, by node address.
    channels: Arc<Mutex<HashMap<String, Channel>>>,
}

fn endpoint(addr: &str) -> Result<Endpoint> {
    Ok(Connector::endpoint(addr)?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES))
}

impl GrpcDialer {
    /// Creates a dialer that uses TLS if `tls` is set.
    ///
    /// # Errors
    /// `Invalid` if a file can't be used, or if there are credentials without TLS.
    pub fn new(tls: Option<TlsFiles>, credentials: Option<Credentials>) -> Result<Self> {
        if tls.is_none() && credentials.is_some() {
            return Err(Error::invalid(
                "passwords and tokens are sent only over TLS: set the certificate of the CA, with --tls-ca or \
                 KVORUM_TLS_CA",
            ));
        }
        let tokens = Arc::new(TokenSource::new(credentials));
        Ok(Self { connector: Connector::new(tls)?, tokens, channels: Arc::default() })
    }

    /// Opens a connection for the generated gRPC clients. `timeout` is the time limit for each call.
    ///
    /// # Errors
    /// `Unavailable` if the node can't be reached. `Denied` if a certificate or the password is rejected.
    pub async fn connect(&self, addr: &str, timeout: Duration) -> Result<AuthenticatedChannel> {
        if addr.is_empty() {
            return Err(Error::unavailable(
                "the node's address is unknown: start it with the other nodes in --join",
            ));
        }
        let endpoint =
            Connector::endpoint(addr)?.connect_timeout(timeout.min(2 * CONNECT_TIMEOUT)).timeout(timeout);
        let channel =
            self.connector.connect(&endpoint).await.map_err(|error| {
                Error::new(error.kind, format!("can't connect to a node at {addr}: {error}"))
            })?;
        let token = self.tokens.get(&channel).await?;
        Ok(AuthenticatedChannel::new(channel, token))
    }

    /// Converts the status of a failed read at `addr` to an error.
    pub async fn explain(&self, addr: &str, status: &tonic::Status) -> Error {
        let error = self.tokens.error_for(status);
        if self.connector.is_encrypted() { error } else { wrong_port::explain(addr, error).await }
    }

    async fn cluster(&self, addr: &str) -> Result<ClusterClient<AuthenticatedChannel>> {
        let endpoint = endpoint(addr)?;
        let connect = || self.connector.connect_lazy(&endpoint);
        let channel = self.channels.lock().entry(addr.to_owned()).or_insert_with(connect).clone();
        let token = self.tokens.get(&channel).await?;
        Ok(ClusterClient::with_interceptor(channel, token)
            .max_decoding_message_size(limits::MAX_MESSAGE_BYTES))
    }
}

impl Dialer for GrpcDialer {
    fn link(&self, addr: &str) -> Arc<dyn Link> {
        let core = SessionCore { addr: addr.to_owned(), dialer: self.clone(), state: Mutex::default() };
        Arc::new(SessionLink { core: Arc::new(core) })
    }

    fn map(&self, addr: &str) -> BoxFuture<'static, Result<v1::GetMapReply>> {
        let (dialer, addr) = (self.clone(), addr.to_owned());
        async move {
            match dialer.cluster(&addr).await?.get_map(v1::GetMapRequest {}).await {
                Ok(reply) => Ok(reply.into_inner()),
                Err(status) => Err(dialer.explain(&addr, &status).await),
            }
        }
        .boxed()
    }

    fn status(&self, addr: &str) -> BoxFuture<'static, Result<v1::GetStatusReply>> {
        let (dialer, addr) = (self.clone(), addr.to_owned());
        async move {
            match dialer.cluster(&addr).await?.get_status(v1::GetStatusRequest {}).await {
                Ok(reply) => Ok(reply.into_inner()),
                Err(status) => Err(dialer.explain(&addr, &status).await),
            }
        }
        .boxed()
    }
}

/// A connection attempt that all waiting callers share.
type Connecting = Shared<BoxFuture<'static, Result<Arc<GrpcSession>>>>;

struct SessionLink {
    core: Arc<SessionCore>,
}

struct SessionCore {
    addr: String,
    dialer: GrpcDialer,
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
    Backoff {
        until: Instant,
        reason: Error,
    },
}

impl Link for SessionLink {
    fn call(&self, request: Request, deadline: Instant) -> BoxFuture<'static, Result<Reply, LinkError>> {
        let request = Box::new(request);
        let current = self.core.state.lock().usable_session();
        if let Some(session) = current {
            return Box::pin(async move { session.call(request, deadline).await });
        }
        let core = Arc::clone(&self.core);
        async move {
            let session = match timeout_at(deadline, core.session()).await {
                Ok(Ok(session)) => session,
                // A node that rejects the credentials has replied. The error tells whether to retry, and when.
                Ok(Err(error)) if error.kind == ErrorKind::Denied || error.overloaded => {
                    return Ok(Reply::Error(convert::error_to_proto(&error)));
                }
                Ok(Err(error)) => return Err(LinkError::NotSent(error.message)),
                Err(_) => return Err(LinkError::NotSent("no connection within the deadline".into())),
            };
            session.call(request, deadline).await
        }
        .boxed()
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
                // A session with an old token stays open until its calls have finished.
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
            let result = timeout(CONNECT_TIMEOUT, core.connect()).await.unwrap_or_else(|_| {
                Err(Error::unavailable(format!("no connection within {} s", CONNECT_TIMEOUT.as_secs())))
            });
            let mut state = core.state.lock();
            match &result {
                // The stream has already broken. Its `ReplyReader` does not call `back_off`, because the
                // phase is not `Connected` yet.
                Ok(session) if session.calls.replies_by_call.lock().is_none() => {
                    state.back_off(&Error::unavailable("the stream broke immediately"));
                }
                Ok(session) => state.phase = SessionPhase::Connected(Arc::clone(session)),
                Err(reason) => state.back_off(reason),
            }
            result
        });
        async move {
            task.await.unwrap_or_else(|error| Err(Error::unavailable(format!("connecting stopped: {error}"))))
        }
        .boxed()
        .shared()
    }

    async fn connect(self: &Arc<Self>) -> Result<Arc<GrpcSession>> {
        let channel = self.dialer.connector.connect(&endpoint(&self.addr)?).await?;
        let token = self.dialer.tokens.get(&channel).await?;
        let renew_at = token.renew_at;
        let (queue, queued) = mpsc::channel(QUEUE_CALLS);
        let calls = Arc::new(SentCalls::new());
        let mut client = KvClient::with_interceptor(channel, token)
            .max_decoding_message_size(limits::MAX_MESSAGE_BYTES)
            .max_encoding_message_size(limits::MAX_MESSAGE_BYTES);
        let replies = client.session(messages(queued, Arc::clone(&calls))).await;
        let replies = replies.map_err(|status| self.dialer.tokens.error_for(&status))?;
        let session = Arc::new(GrpcSession { queue, calls: Arc::clone(&calls), renew_at });
        let reader = ReplyReader { core: Arc::downgrade(self), calls, reason: "the session ended".into() };
        tokio::spawn(reader.run(replies.into_inner()));
        Ok(session)
    }
}

/// Returns the message of an error with all of its causes. The top-level message of a tonic error is only
/// "transport error".
fn error_chain(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {}", error_chain(cause)))
}

impl SessionState {
    fn usable_session(&self) -> Option<Arc<GrpcSession>> {
        match &self.phase {
            SessionPhase::Connected(session) if !session.needs_new_token() => Some(Arc::clone(session)),
            _ => None,
        }
    }

    fn back_off(&mut self, reason: &Error) {
        let until = Instant::now() + RECONNECT_BACKOFF.ceiling(self.failures);
        self.failures = self.failures.saturating_add(1);
        self.phase = SessionPhase::Backoff { until, reason: reason.clone() };
    }
}

/// One gRPC stream to a node.
struct GrpcSession {
    queue: mpsc::Sender<QueuedCall>,
    calls: Arc<SentCalls>,
    /// The time at which the session must be replaced, because its token will soon expire.
    renew_at: Option<Instant>,
}

type ReplySender = oneshot::Sender<(Result<Reply, LinkError>, Option<BurstMember>)>;

struct QueuedCall {
    call: u64,
    /// Boxed, so that the futures and the queue copy only a pointer.
    request: Box<Request>,
    reply_sender: ReplySender,
    claim: Arc<CallClaim>,
}

/// Ensures that a queued call is either sent or cancelled, but not both. The stream acquires the claim before
/// it sends the call, and the caller acquires it before it cancels the call. Only the first of them succeeds.
#[derive(Default)]
struct CallClaim(AtomicBool);

impl CallClaim {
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
    /// The number of calls that have not returned yet, including those whose reply has arrived.
    callers: AtomicUsize,
    bursts: ReplyBursts,
}

impl GrpcSession {
    fn needs_new_token(&self) -> bool {
        self.renew_at.is_some_and(|renew_at| renew_at <= Instant::now())
    }

    async fn wait_for_room(&self, deadline: Instant) -> Result<mpsc::Permit<'_, QueuedCall>, LinkError> {
        match timeout_at(deadline, self.queue.reserve()).await {
            Ok(Ok(room)) => Ok(room),
            Ok(Err(_)) => Err(LinkError::NotSent("the stream broke".into())),
            Err(_) => Err(LinkError::NotSent("no room in the queue within the deadline".into())),
        }
    }

    async fn call(&self, request: Box<Request>, deadline: Instant) -> Result<Reply, LinkError> {
        let room = match self.queue.try_reserve() {
            Ok(room) => room,
            Err(_) => Box::pin(self.wait_for_room(deadline)).await?,
        };
        let (reply_sender, mut reply_receiver) = oneshot::channel();
        let call = self.calls.next.fetch_add(1, Ordering::Relaxed);
        let claim = Arc::new(CallClaim::default());
        self.calls.callers.fetch_add(1, Ordering::Relaxed);
        let mut guard =
            CancelOnDrop { calls: &self.calls, call, claim: Arc::clone(&claim), has_result: false };
        room.send(QueuedCall { call, request, reply_sender, claim });
        match timeout_at(deadline, &mut reply_receiver).await {
            Ok(Ok((result, _))) => {
                guard.has_result = true;
                result
            }
            // The call was dropped together with the queue, so it was never sent. Calls that were sent always
            // get a result.
            Ok(Err(_)) => Err(LinkError::NotSent("the stream broke before the call was sent".into())),
            Err(_) if guard.claim.acquire() => {
                Err(LinkError::NotSent("the call was still in the queue at the deadline".into()))
            }
            // The reply may have arrived just before the timeout.
            Err(_) => match reply_receiver.try_recv() {
                Ok((result, _)) => result,
                Err(_) => Err(LinkError::Unknown("no reply within the deadline".into())),
            },
        }
    }
}

/// Cleans up when the caller drops the future of a call. If the call is still in the queue, it is cancelled.
/// If it was already sent, its reply is ignored.
struct CancelOnDrop<'a> {
    calls: &'a SentCalls,
    call: u64,
    claim: Arc<CallClaim>,
    has_result: bool,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        self.calls.callers.fetch_sub(1, Ordering::Relaxed);
        if !self.has_result
            && !self.claim.acquire()
            && let Some(senders) = self.calls.replies_by_call.lock().as_mut()
        {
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
            calls.bursts.wait_for_callers().await;
            calls.add_to_message(first, &mut requests, &mut bytes);
            // Callers that got their replies together often make their next calls together.
            let expected = GROUP_CALLS.min(calls.callers.load(Ordering::Relaxed));
            if !requests.is_empty() && queue.len() + 1 < expected {
                AfterReadyTasks::default().await;
            }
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
            callers: AtomicUsize::new(0),
            bursts: ReplyBursts::default(),
        }
    }

    /// Adds a call from the queue to a message, unless its caller has cancelled it or the stream has broken.
    fn add_to_message(&self, queued: QueuedCall, requests: &mut Vec<v1::SessionRequest>, bytes: &mut usize) {
        if !queued.claim.acquire() {
            return;
        }
        let request = v1::SessionRequest { call: queued.call, request: Some(*queued.request) };
        let request_bytes = request.encoded_len();
        if request_bytes > MAX_REQUEST_BYTES {
            // A message that is too large would break the stream, and all other calls with it.
            let error = Error::invalid(format!(
                "the request has {request_bytes} bytes, but the limit is {MAX_REQUEST_BYTES}. Nothing was \
                 done: send fewer keys or smaller values at once"
            ));
            // Sending fails only if the caller no longer waits.
            let _ = queued.reply_sender.send((Ok(Reply::Error(convert::error_to_proto(&error))), None));
            return;
        }
        match self.replies_by_call.lock().as_mut() {
            Some(senders) => senders.insert(queued.call, queued.reply_sender),
            None => return,
        };
        *bytes += request_bytes;
        requests.push(request);
    }

    /// Delivers the replies of a message. Yields after a whole group, so that it doesn't merge with the next one.
    async fn resolve_all(&self, replies: Vec<v1::SessionReply>) {
        let (burst, is_group) = (self.bursts.begin(replies.len()), replies.len() >= GROUP_CALLS);
        for reply in replies {
            self.resolve(reply.call, reply.reply, burst.clone());
        }
        drop(burst);
        if is_group {
            tokio::task::yield_now().await;
        }
    }

    fn resolve(&self, call: u64, reply: Option<Reply>, burst: Option<BurstMember>) {
        let reply_sender = self.replies_by_call.lock().as_mut().and_then(|senders| senders.remove(&call));
        // If the caller has stopped waiting for the reply, its sender was removed.
        let Some(reply_sender) = reply_sender else { return };
        let result = reply.ok_or_else(|| {
            LinkError::Unknown("the node sent a type of reply that this version does not know".into())
        });
        let _gone = reply_sender.send((result, burst));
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
        let mut first = true;
        self.reason = loop {
            match replies.message().await {
                Ok(Some(message)) => {
                    if std::mem::take(&mut first)
                        && let Some(core) = self.core.upgrade()
                    {
                        core.state.lock().failures = 0;
                    }
                    self.calls.resolve_all(message.replies).await;
                }
                Ok(None) => break "the node ended the session".into(),
                Err(status) => break format!("the stream broke: {}", error_chain(&status)).into(),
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
            let _gone = reply_sender.send((Err(LinkError::Unknown(self.reason.to_string())), None));
        }
    }
}

#[cfg(test)]
#[path = "session_tests.rs"]
mod tests;
