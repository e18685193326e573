//! Sessions: many concurrent requests over one stream.
//!
//! The memory for sessions is limited:
//!
//! - Each session has limits for the number and the total size of its requests in progress.
//! - Each session has a limit for the total size of the replies that are being prepared, and another limit
//!   for the replies that the client has not read yet.
//! - Each node has a limit for the total size of the requests in progress of all sessions.
//!
//! If a client sends requests faster than the node can process them, or reads the replies too slowly, its
//! session stops receiving messages until earlier requests have ended. A request counts towards the limit of
//! the node only until it has been processed. A client that reads its replies slowly can therefore only block
//! its own session.

use std::sync::Arc;

use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt};
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::task::TaskTracker;
use tonic::{Status, Streaming};

use crate::node::caller::Caller;
use crate::node::core::NodeCore;
use crate::node::request_kind;
use kvorum_raft::task;
use kvorum_rpc::v1::index_version_request::What as IndexWhat;
use kvorum_rpc::v1::saga_request::What as SagaWhat;
use kvorum_rpc::v1::session_request::Request;
use kvorum_rpc::v1::step::Step;
use kvorum_rpc::v1::{SessionReplies, SessionReply, SessionRequest, SessionRequests, session_reply};
use kvorum_rpc::{convert, v1};
use kvorum_types::Error;

const MAX_IN_FLIGHT: usize = 1024;
/// The maximum number of a session's requests that wait for events, including those whose replies are unread.
/// It is higher than the node's limit for waiting requests, so that the node rejects excess requests before
/// the session has to delay them.
const MAX_WAITING: usize = 16 * 1024;
/// The maximum total size of a session's concurrent requests, in KiB. A larger request is processed alone.
const MAX_REQUEST_KIB: usize = 32 * 1024;
/// The maximum total size of a session's unread replies, in KiB. A larger reply is sent alone.
const MAX_REPLY_KIB: usize = 8 * 1024;
/// The maximum total size of the large replies that a session prepares concurrently, in MiB. The sizes are
/// estimates.
const MAX_RESULT_MIB: usize = 64;
/// The estimated size of a page of a scan, of changes or of a read of many keys, in MiB.
const PAGE_MIB: usize = 4;
/// The maximum estimated size of the results of a batch, in MiB.
const MAX_BATCH_MIB: usize = 16;
/// Memory is reserved for a page of new changes only if the page is larger than this.
const MAX_UNRESERVED_BYTES: usize = 4 * 1024;
const MAX_BATCH_REPLIES: usize = 256;

/// The caller of a session, and the limits for its requests.
struct ServedSession {
    caller: Caller,
    in_flight_slots: Arc<Semaphore>,
    waiting_slots: Arc<Semaphore>,
    request_kib: Arc<Semaphore>,
    reply_kib: Arc<Semaphore>,
    result_mib: Semaphore,
}

/// The permits that a request holds. Each permit counts towards a limit of the session or of the node.
struct RequestPermits {
    /// Counts the request towards `MAX_IN_FLIGHT` until its reply is sent. A request that only waits for an
    /// event counts towards `MAX_WAITING` instead.
    _slot: OwnedSemaphorePermit,
    /// Counts the size of the request towards `MAX_REQUEST_KIB` until the request has been processed. `None`
    /// for small requests.
    request_kib: Option<OwnedSemaphorePermit>,
    /// Reserves memory for the message that contained the request, within the limit of the node. Held until
    /// the request has been processed.
    node_memory: Option<Arc<OwnedSemaphorePermit>>,
    /// Counts the size of the reply towards `MAX_REPLY_KIB` until the reply is sent. `None` for small
    /// replies, and until the reply is ready.
    reply_kib: Option<OwnedSemaphorePermit>,
}

impl ServedSession {
    fn new(caller: Caller) -> Self {
        Self {
            caller,
            in_flight_slots: Arc::new(Semaphore::new(MAX_IN_FLIGHT)),
            waiting_slots: Arc::new(Semaphore::new(MAX_WAITING)),
            request_kib: Arc::new(Semaphore::new(MAX_REQUEST_KIB)),
            reply_kib: Arc::new(Semaphore::new(MAX_REPLY_KIB)),
            result_mib: Semaphore::new(MAX_RESULT_MIB),
        }
    }

    fn slots(&self, request: &SessionRequest) -> &Arc<Semaphore> {
        if is_wait(request) { &self.waiting_slots } else { &self.in_flight_slots }
    }

    /// Takes the permits for a request if they are available now.
    fn try_take(&self, request: &SessionRequest) -> Option<RequestPermits> {
        let slot = self.slots(request).clone().try_acquire_owned().ok()?;
        let request_kib = match size_kib(request, MAX_REQUEST_KIB) {
            0 => None,
            kib => Some(self.request_kib.clone().try_acquire_many_owned(kib).ok()?),
        };
        Some(RequestPermits { _slot: slot, request_kib, node_memory: None, reply_kib: None })
    }

    /// Waits for the permits for a request. Never returns `None`, since the semaphores are not closed.
    async fn take(&self, request: &SessionRequest) -> Option<RequestPermits> {
        let slot = self.slots(request).clone().acquire_owned().await.ok()?;
        let request_kib = match size_kib(request, MAX_REQUEST_KIB) {
            0 => None,
            kib => Some(self.request_kib.clone().acquire_many_owned(kib).await.ok()?),
        };
        Some(RequestPermits { _slot: slot, request_kib, node_memory: None, reply_kib: None })
    }

    /// The estimated size of the reply to a request, in MiB. 0 for requests whose replies are usually small.
    fn result_mib(&self, request: &Request) -> u32 {
        let mib = match request {
            Request::ScanPage(_) | Request::Backup(_) => PAGE_MIB,
            // Requests without `up_to_ts` count changes or wait for new changes, so their replies are usually
            // small.
            Request::ChangesPage(page) => usize::from(page.up_to_ts != 0) * PAGE_MIB,
            Request::IndexVersion(request) => {
                usize::from(matches!(request.what, Some(IndexWhat::Query(_) | IndexWhat::Dump(_)))) * PAGE_MIB
            }
            Request::Saga(request) => {
                let is_large =
                    matches!(request.what, Some(SagaWhat::Get(_) | SagaWhat::List(_) | SagaWhat::History(_)));
                usize::from(is_large) * PAGE_MIB
            }
            Request::GetMany(many) => many.keys.len().min(PAGE_MIB),
            Request::Batch(batch) => {
                let is_get = |step: &&v1::Step| matches!(step.step, Some(Step::Get(_)));
                let gets = |steps: &[v1::Step]| steps.iter().filter(is_get).count();
                gets(&batch.then).max(gets(&batch.otherwise)).min(MAX_BATCH_MIB)
            }
            // Most other replies are small. But if unread replies already use more than half of their limit,
            // assume that this reply is large too.
            _ => usize::from(self.reply_kib.available_permits() < MAX_REPLY_KIB / 2) * PAGE_MIB,
        };
        mib as u32
    }
}

/// Whether a request only waits for an event, and uses no resources in the meantime.
fn is_wait(request: &SessionRequest) -> bool {
    request.request.as_ref().is_some_and(request_kind::is_wait)
}

/// If the request waits for new changes, and its reply contains them, returns the timestamp after which these
/// changes begin. Otherwise, returns `None`.
fn awaited_changes(request: &Request) -> Option<u64> {
    match request {
        Request::ChangesPage(page) if page.up_to_ts == 0 && page.new_changes => Some(page.after_ts),
        _ => None,
    }
}

/// The size of a message in KiB, rounded down, at most `max`.
fn size_kib(message: &impl Message, max: usize) -> u32 {
    u32::try_from((message.encoded_len() / 1024).min(max)).unwrap_or(u32::MAX)
}

type PendingReply = (SessionReply, RequestPermits);

/// Serves a session. The session ends when the client closes it, the connection breaks, or the node stops. If
/// a message can't be read, the session first sends the replies to all earlier requests, and then ends with
/// the error as its status.
pub fn serve(
    core: Arc<NodeCore>,
    caller: Caller,
    requests: Streaming<SessionRequests>,
) -> impl Stream<Item = Result<SessionReplies, Status>> + Send + 'static {
    // The channel is unbounded, because the permits already limit the number of replies. A full channel would
    // block the tasks that execute the requests. If a task is blocked while one of its writes is first in the
    // queue for a lock, all other writes in this queue wait, too.
    let (replies, mut ready) = mpsc::unbounded_channel::<PendingReply>();
    let reader = task::spawn(read_requests(core, caller, requests, replies));
    async_stream::stream! {
        let mut batch = Vec::new();
        while ready.recv_many(&mut batch, MAX_BATCH_REPLIES).await > 0 {
            // The replies are sent now, so release their permits.
            let replies = batch.drain(..).map(|(reply, _permits)| reply).collect();
            yield Ok(SessionReplies { replies });
        }
        if let Ok(Some(status)) = reader.await {
            yield Err(status);
        }
    }
}

/// Reads the session's messages, and starts the requests in them. Returns an error status if a message can't
/// be read.
async fn read_requests(
    core: Arc<NodeCore>,
    caller: Caller,
    mut requests: Streaming<SessionRequests>,
    replies: mpsc::UnboundedSender<PendingReply>,
) -> Option<Status> {
    let session = Arc::new(ServedSession::new(caller));
    let tasks = TaskTracker::new();
    // A stopping node rejects new requests until the earlier ones have ended. If it stopped reading, the client would
    // wait for the slowest earlier request before it retries the new ones on another node.
    let mut drained = std::pin::pin!(async {
        core.stopping().cancelled().await;
        tasks.close();
        tasks.wait().await;
    });
    loop {
        let message = tokio::select! {
            () = &mut drained => return None,
            () = replies.closed() => return None,
            message = requests.next() => message?,
        };
        let message = match message {
            Ok(message) => message,
            Err(status) => {
                tracing::debug!(%status, "a session ended with an error");
                return Some(status);
            }
        };
        let node_memory = tokio::select! {
            () = &mut drained => return None,
            () = replies.closed() => return None,
            room = core.reserve_session_memory(message.encoded_len() / 1024 + 1) => Arc::new(room?),
        };
        let mut admitted = Vec::with_capacity(message.requests.len());
        for request in message.requests {
            let mut permits = match session.try_take(&request) {
                Some(permits) => permits,
                None => {
                    // Start the admitted requests first. Otherwise they would never release their permits,
                    // and this wait could last forever.
                    start(&core, &session, &tasks, &replies, std::mem::take(&mut admitted));
                    tokio::select! {
                        () = &mut drained => return None,
                        () = replies.closed() => return None,
                        permits = session.take(&request) => permits?,
                    }
                }
            };
            // A request that only waits for an event does not count towards the node's memory limit.
            permits.node_memory = (!is_wait(&request)).then(|| node_memory.clone());
            admitted.push((request, permits));
        }
        start(&core, &session, &tasks, &replies, admitted);
    }
}

/// Processes the requests of one message in a single task. A separate task for each request would often cost
/// more than the request itself.
fn start(
    core: &Arc<NodeCore>,
    session: &Arc<ServedSession>,
    tasks: &TaskTracker,
    replies: &mpsc::UnboundedSender<PendingReply>,
    admitted: Vec<(SessionRequest, RequestPermits)>,
) {
    if admitted.is_empty() {
        return;
    }
    let (core, session, replies) = (core.clone(), session.clone(), replies.clone());
    let running = tasks.token();
    task::spawn(async move {
        let _running = running;
        let mut in_flight: FuturesUnordered<_> = admitted
            .into_iter()
            .map(|(request, permits)| process(&core, &session, request, permits))
            .collect();
        loop {
            let pending = tokio::select! {
                // The caller has disconnected, so stop the requests that are still waiting.
                () = replies.closed() => return,
                pending = in_flight.next() => pending,
            };
            let Some(pending) = pending else { return };
            if replies.send(pending).is_err() {
                // The caller has disconnected. Returning also stops the requests that are still in progress.
                return;
            }
        }
    });
}

async fn process(
    core: &NodeCore,
    session: &ServedSession,
    request: SessionRequest,
    mut permits: RequestPermits,
) -> PendingReply {
    let SessionRequest { call, request } = request;
    let mut result_permit = None;
    let reply = match (core.gate(), request) {
        (Err(error), _) => error_reply(&error),
        (Ok(_), None) => error_reply(&Error::invalid(
            "the session request is empty, or of a type that this node doesn't support: set one of its \
             fields, or use a node with a newer version",
        )),
        (Ok(gate), Some(request)) => {
            let mib = session.result_mib(&request);
            if mib > 0 {
                result_permit = session.result_mib.acquire_many(mib).await.ok();
            }
            let awaited_after = awaited_changes(&request);
            let mut reply = gate.call(&session.caller, request).await;
            if let (Some(after_ts), session_reply::Reply::ChangesPage(page)) = (awaited_after, &mut reply)
                && page.encoded_len() > MAX_UNRESERVED_BYTES
            {
                let mib = page.encoded_len().div_ceil(1024 * 1024).min(MAX_RESULT_MIB);
                result_permit = session.result_mib.try_acquire_many(mib as u32).ok();
                if result_permit.is_none() {
                    // There is not enough memory for the changes now, so reply without them. The client
                    // requests them again, and that request waits for the memory.
                    page.transactions = Vec::new();
                    page.through_ts = after_ts;
                }
            }
            reply
        }
    };
    permits.request_kib = None;
    permits.node_memory = None;
    let reply = SessionReply { call, reply: Some(reply) };
    let reply_kib = size_kib(&reply, MAX_REPLY_KIB);
    if reply_kib > 0 {
        permits.reply_kib = session.reply_kib.clone().acquire_many_owned(reply_kib).await.ok();
    }
    drop(result_permit);
    (reply, permits)
}

fn error_reply(error: &Error) -> session_reply::Reply {
    let error: v1::Error = convert::error_to_proto(error);
    session_reply::Reply::Error(error)
}
