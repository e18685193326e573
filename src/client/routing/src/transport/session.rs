//! A session: one `Kv.Session` call to a node, which carries many concurrent requests.
//!
//! ```text
//! a lone caller ─────────────────────────────────────────────────────▶ node
//! other callers ──▶ queue ──▶ the session's task ── one message ─────▶  │
//! all callers   ◀──────────── the session's task ◀── replies ───────────┘
//! ```
//!
//! A caller is *lone* if the last message from the node has answered only the newest call. It then writes to the socket
//! itself, which saves a switch of tasks, and often of threads. All other calls share messages.
//!
//! When the connection breaks, calls that were sent but got no reply have an unknown outcome. Calls that are still in the
//! queue were certainly not sent.
//!
//! A call has two deadlines. It normally times out at the *soft* one. But a large message can delay all replies behind it,
//! so a call keeps waiting while the session receives data, until the *hard* deadline at the latest.

use std::collections::{HashMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout_at};

use super::link::{AttemptDeadline, LinkError};
use crate::tuning::{FIRST_LEADER_CHECK, MESSAGE_BYTES, MESSAGE_CALLS, SESSION_STALL_TIMEOUT};
use kvorum_duplex::tuning::REQUEST_HEARTBEAT_INTERVAL;
use kvorum_duplex::{FrameWriter, ReplyReader};
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{convert, v1};
use kvorum_types::{Error, error_chain, limits};

/// The maximum size of a request. When the request is added to a message, the message can already contain
/// other requests of up to `MESSAGE_BYTES` in total. 4 KiB are reserved for the encoding of the message.
const MAX_REQUEST_BYTES: usize = limits::MAX_MESSAGE_BYTES - MESSAGE_BYTES - 4 * 1024;

type CallResult = Result<Reply, LinkError>;

pub struct Session {
    /// Locked before `state`.
    writer: Mutex<FrameWriter>,
    state: Mutex<SessionState>,
}

#[derive(Default)]
struct SessionState {
    /// The number of the newest call. The first one has the number 1.
    newest_call: u64,
    /// The calls that have not been sent, in the order of their numbers. They are not encoded yet, so they need no more
    /// memory than their callers already use.
    queue: VecDeque<QueuedCall>,
    /// The queued and the sent calls, by number. The client chooses the numbers itself, so their hash needs no secret key.
    waiting: HashMap<u64, oneshot::Sender<CallResult>, foldhash::fast::FixedState>,
    /// The call that the last message has answered, if it had only one reply.
    lone_reply: u64,
    /// Wakes the session's task when there is something to send.
    sender: Option<Waker>,
    /// When the session has last received data, which may be only a part of a message.
    received_at: Option<Instant>,
    is_broken: bool,
}

struct QueuedCall {
    request: v1::SessionRequest,
    size_bytes: usize,
}

impl Session {
    pub fn new(writer: FrameWriter) -> Arc<Self> {
        Arc::new(Self {
            writer: Mutex::new(writer),
            state: Mutex::default(),
        })
    }

    pub fn is_broken(&self) -> bool {
        self.state.lock().is_broken
    }

    pub fn received_at(&self) -> Option<Instant> {
        self.state.lock().received_at
    }

    /// Sends or queues a request at once. Dropping the result cancels it, unless it has been sent.
    pub fn start(self: &Arc<Self>, request: Request) -> PendingCall {
        let (sender, reply) = oneshot::channel();
        let number = self.enqueue(request, sender);
        PendingCall {
            session: Arc::clone(self),
            number,
            reply,
        }
    }

    /// Returns the number of the call, or `None` if it has already failed.
    fn enqueue(&self, request: Request, reply: oneshot::Sender<CallResult>) -> Option<u64> {
        let size_bytes = request.encoded_len();
        if size_bytes > MAX_REQUEST_BYTES {
            // A message that is too large would break the session, and all other calls with it.
            let error = Error::invalid(format!(
                "the request has {size_bytes} bytes, but the limit is {MAX_REQUEST_BYTES}. Nothing was \
                 done: send fewer keys or smaller values at once"
            ));
            deliver(reply, Ok(Reply::Error(convert::error_to_proto(&error))));
            return None;
        }

        let mut state = self.state.lock();
        if state.is_broken {
            deliver(reply, Err(not_sent_before_break()));
            return None;
        }
        let is_lone = state.lone_reply == state.newest_call;
        state.newest_call += 1;
        let call = state.newest_call;
        state.waiting.insert(call, reply);
        let request = v1::SessionRequest {
            call,
            request: Some(request),
        };
        state.queue.push_back(QueuedCall {
            request,
            size_bytes,
        });

        if is_lone {
            drop(state);
            if self.try_send() {
                return Some(call);
            }
            state = self.state.lock();
        }
        if let Some(sender) = state.sender.take() {
            drop(state);
            sender.wake();
        }
        Some(call)
    }

    /// Sends the queue if that needs no waiting. Otherwise, the session's task must continue, and also reports any error.
    fn try_send(&self) -> bool {
        let Some(mut writer) = self.writer.try_lock() else {
            return false;
        };
        // An unfinished flush has registered the task's waker with the socket, which must not be replaced.
        let mut context = Context::from_waker(Waker::noop());
        writer.is_flushed()
            && matches!(
                self.poll_send(&mut writer, &mut context),
                Poll::Ready(Ok(()))
            )
    }

    /// Sends messages until the queue is empty.
    fn poll_send(
        &self,
        writer: &mut FrameWriter,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            if !writer.is_flushed() {
                ready!(writer.poll_flush(context))?;
            }
            let requests = self.state.lock().take_message();
            if requests.is_empty() {
                return Poll::Ready(Ok(()));
            }
            writer.push_message(&v1::SessionRequests { requests });
        }
    }

    /// The session's task. Returns why the connection has ended. Afterwards, [`fail_all`](Self::fail_all) must be called.
    pub async fn run(&self, replies: ReplyReader, on_first_reply: impl FnOnce()) -> String {
        tokio::select! {
            biased;
            reason = self.receive_all(replies, on_first_reply) => reason,
            error = self.send_all() => format!("the connection broke: {error}"),
        }
    }

    async fn send_all(&self) -> io::Error {
        let first_heartbeat = Instant::now() + REQUEST_HEARTBEAT_INTERVAL;
        let mut heartbeats = interval_at(first_heartbeat, REQUEST_HEARTBEAT_INTERVAL);
        heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut has_yielded = false;
        poll_fn(|context| {
            // The first caller wakes this task, which then runs next. Let the other callers that are ready add their calls.
            let mut state = self.state.lock();
            if state.sender.is_none() && !std::mem::replace(&mut has_yielded, true) {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            has_yielded = false;
            state.sender.get_or_insert_with(|| context.waker().clone());
            drop(state);

            let mut writer = self.writer.lock();
            while heartbeats.poll_tick(context).is_ready() {
                writer.push_heartbeat();
            }
            match self.poll_send(&mut writer, context) {
                Poll::Ready(Err(error)) => Poll::Ready(error),
                Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
            }
        })
        .await
    }

    async fn receive_all(&self, mut replies: ReplyReader, on_first_reply: impl FnOnce()) -> String {
        let mut on_first_reply = Some(on_first_reply);
        let on_progress = || self.state.lock().received_at = Some(Instant::now());
        loop {
            match replies
                .message(limits::MAX_MESSAGE_BYTES, on_progress)
                .await
            {
                Ok(Some(message)) => self.resolve(message),
                Ok(None) => return "the node ended the session".into(),
                Err(status) => {
                    return format!("the connection broke: {}", error_chain::describe(&status));
                }
            }
            if let Some(notify) = on_first_reply.take() {
                notify();
            }
        }
    }

    /// Passes the replies of a message to their callers.
    fn resolve(&self, message: v1::SessionReplies) {
        let mut state = self.state.lock();
        state.received_at = Some(Instant::now());
        if let [only] = &message.replies[..] {
            state.lone_reply = only.call;
        }
        for v1::SessionReply { call, reply } in message.replies {
            // A call is missing if its caller has stopped waiting.
            if let Some(sender) = state.waiting.remove(&call) {
                deliver(sender, reply.ok_or_else(unknown_reply));
            }
        }
    }

    /// Fails all calls that have no reply, and all later ones.
    pub fn fail_all(&self, reason: &str) {
        let mut state = self.state.lock();
        state.is_broken = true;
        let queue = std::mem::take(&mut state.queue);
        let mut waiting = std::mem::take(&mut state.waiting);
        drop(state);

        for queued in queue {
            if let Some(sender) = waiting.remove(&queued.request.call) {
                deliver(sender, Err(not_sent_before_break()));
            }
        }
        for sender in waiting.into_values() {
            deliver(sender, Err(LinkError::Unknown(reason.to_owned())));
        }
    }

    /// Forgets a call. Returns whether it was still in the queue, and will therefore never be sent.
    fn cancel(&self, call: u64) -> bool {
        let mut state = self.state.lock();
        state.waiting.remove(&call);
        let position = state
            .queue
            .binary_search_by_key(&call, |queued| queued.request.call);
        position.is_ok_and(|position| state.queue.remove(position).is_some())
    }

    /// Returns until when an attempt continues: to its soft limit, and beyond that while the session is transferring data.
    fn next_deadline(&self, limit: AttemptDeadline) -> Option<Instant> {
        if Instant::now() < limit.soft {
            return Some(limit.soft);
        }
        let extended = limit.hard.min(self.received_at()? + SESSION_STALL_TIMEOUT);
        (extended > Instant::now()).then_some(extended)
    }
}

impl SessionState {
    /// Removes the requests for the next message from the queue.
    fn take_message(&mut self) -> Vec<v1::SessionRequest> {
        let mut requests = Vec::with_capacity(self.queue.len().min(MESSAGE_CALLS));
        let mut size_bytes = 0;
        while requests.len() < MESSAGE_CALLS
            && size_bytes < MESSAGE_BYTES
            && let Some(queued) = self.queue.pop_front()
        {
            size_bytes += queued.size_bytes;
            requests.push(queued.request);
        }
        requests
    }
}

/// A call that waits for its reply.
pub struct PendingCall {
    session: Arc<Session>,
    /// `None` once the session has forgotten the call.
    number: Option<u64>,
    reply: oneshot::Receiver<CallResult>,
}

impl PendingCall {
    pub async fn wait(mut self, limit: AttemptDeadline) -> CallResult {
        // Tokio wakes a thread for each timer that is earlier than all others. So a call begins with the same timer as the
        // check for a new leader, which writes have.
        let mut deadline = Some(limit.soft.min(Instant::now() + FIRST_LEADER_CHECK));
        while let Some(until) = deadline {
            if let Ok(result) = timeout_at(until, &mut self.reply).await {
                self.number = None;
                return result.expect("a session answers each call that was not cancelled");
            }
            deadline = self.session.next_deadline(limit);
        }

        if self
            .number
            .take()
            .is_some_and(|call| self.session.cancel(call))
        {
            return Err(LinkError::NotSent(
                "the call was still in the queue at the deadline".into(),
            ));
        }
        // The reply may have arrived just after the timeout.
        let late_reply = self.reply.try_recv();
        late_reply
            .unwrap_or_else(|_| Err(LinkError::Unknown("no reply within the deadline".into())))
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        if let Some(call) = self.number {
            self.session.cancel(call);
        }
    }
}

fn deliver(sender: oneshot::Sender<CallResult>, result: CallResult) {
    // Sending fails only if the caller no longer waits.
    let _gone = sender.send(result);
}

fn not_sent_before_break() -> LinkError {
    LinkError::NotSent("the connection broke before the call was sent".into())
}

fn unknown_reply() -> LinkError {
    LinkError::Unknown("the node sent a type of reply that this version does not know".into())
}

#[cfg(test)]
#[path = "session_tests.rs"]
mod tests;
