//! The task of a link. It reconnects with exponential backoff, and switches between the [routes](super::routes) to its
//! node. A connection is replaced only after the next one has completed its handshake.
//!
//! ```text
//! state                   event                               next state
//! Connecting              a handshake is complete             Up, direct or through a relay
//! Up                      no more replies arrive              Up, through a relay, if there is one
//! Up, through a relay     a direct handshake is complete      Up, direct
//! Connecting or Up        the attempt or connection fails     Down
//! Down                    the backoff ends                    Connecting
//! ```
//!
//! A *link* is this node's way to one other node, and outlives its connections. A *relay* is a third node through which
//! it connects. A *copy* is a process that was started from a copy of a node's data directory, and so has the same ids
//! as the *original*. Handshakes refuse a copy while the original runs; the module `processes` has the rules.

use std::pin::pin;
use std::sync::Arc;

use futures::FutureExt;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_stream::StreamExt;
use tokio_util::task::AbortOnDropHandle;

use super::connection::PeerConnection;
use super::frame::FrameKind;
use super::link::{LinkState, PeerLink, superseded};
use super::routes::LinkCall;
use super::send_queue::send_queue;
use super::{Initiator, MAX_MESSAGE_BYTES, Transport};
use crate::tuning::{DIRECT_BACKOFF, LINK_STABLE_AFTER};
use kvorum_duplex::ReplyReader;
use kvorum_pacing::Backoff;
use kvorum_platform::task;
use kvorum_protocol::internal::v1::Frames;
use kvorum_types::{Error, NodeId, Result};

pub(super) struct LinkDriver {
    pub link: Arc<PeerLink>,
    pub transport: Arc<Transport>,
}

/// A connection that has completed its handshake.
struct OpenConnection {
    connection: Arc<PeerConnection>,
    replies: ReplyReader,
    /// Sends the queued frames.
    _sender: AbortOnDropHandle<()>,
    /// The id of the other node's process. A newer process of the same node ends the connection.
    process: u64,
    relay: Option<NodeId>,
}

/// The way on which a connection is attempted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Route {
    /// Directly, to the address in the address book.
    Known,
    /// Directly, to another address that was suggested for the node. A copy of the node may run there.
    Suggested,
    Relay(NodeId),
}

impl LinkDriver {
    pub async fn run(self) {
        let closing = &self.transport.closing;
        closing.run_until_cancelled(self.keep_connected()).await;

        let is_removed = self.transport.peers.is_removed(self.link.to);
        let reason = if is_removed {
            "the node was removed from the cluster"
        } else {
            "this node is shutting down"
        };
        self.publish(LinkState::Down(reason.into()));
    }

    /// Returns when the node has been removed from the cluster.
    async fn keep_connected(&self) {
        let timing = &self.transport.timing;
        let mut backoff = Backoff::new(timing.reconnect_min, timing.reconnect_max);
        let mut direct_backoff = DIRECT_BACKOFF;
        while !self.transport.peers.is_removed(self.link.to) {
            self.publish(LinkState::Connecting);
            let began = Instant::now();
            let error = match self.connect().await {
                Ok(open) => {
                    backoff.reset();
                    self.serve(open, &mut direct_backoff).await
                }
                Err(error) => error,
            };
            self.publish_down(&error);

            // If a connection that was working has just been lost, reconnect without a pause. If the other process has
            // died, that attempt is refused, which tells the failure detector sooner than a timeout would.
            if self.has_lost_working_connection(began) {
                continue;
            }
            tokio::select! {
                () = backoff.wait() => {}
                () = self.link.wake.notified() => {}
            }
        }
    }

    /// Whether the attempt to connect that began at `began` led to a connection that worked for a while, and until just
    /// now. This is false for a connection that fails at once, so such failures never cause a busy loop.
    fn has_lost_working_connection(&self, began: Instant) -> bool {
        let election_max = self.transport.timing.election_max;
        // `replies_due` is `election_max` after the last reply. So this means that a reply arrived more than
        // `election_max` after `began`.
        let has_worked_for_a_while = self.link.replies_due() > began + 2 * election_max;
        let has_recent_replies = !self.link.lacks_replies();
        has_worked_for_a_while && has_recent_replies
    }

    /// Changes the state, and then fails the calls on the previous connection. In this order, a caller whose call has
    /// failed never finds that connection again.
    fn publish(&self, state: LinkState) {
        if let LinkState::Up { connection, .. } = self.link.state.send_replace(state) {
            connection.close();
        }
    }

    /// Publishes why there is no connection. Repeated failures with the same reason are logged only once.
    fn publish_down(&self, reason: &Error) {
        let to = self.link.to;
        let is_new = self
            .transport
            .record_failure(Initiator::Local, to, &reason.message);
        if is_new {
            tracing::warn!(%to, error = %reason.message, "no connection to node");
        }
        self.publish(LinkState::Down(reason.message.as_str().into()));
    }

    /// Connects directly. If that fails or takes long, also tries a relay. Returns the error of the direct attempt.
    async fn connect(&self) -> Result<OpenConnection> {
        let began = Instant::now();
        let mut direct = pin!(self.connect_directly());
        let relayed = async {
            sleep(self.transport.timing.election_max / 2).await;
            self.connect_through_relay().await
        };
        let result = tokio::select! {
            result = &mut direct => result,
            Some(open) = relayed => return Ok(open),
        };
        let error = match result {
            Ok(open) => return Ok(open),
            Err(error) => error,
        };

        // A failure before the timeout means that the connection was refused.
        if began.elapsed() < self.transport.connect_timeout() {
            self.link.record_refusal();
            self.transport.connection_refused.notify_one();
        }
        self.connect_through_relay().await.ok_or(error)
    }

    async fn connect_directly(&self) -> Result<OpenConnection> {
        let to = self.link.to;
        let (address, route) = match self.transport.peers.take_suggestion(to) {
            Some(address) => (address, Route::Suggested),
            None => (self.transport.address_of(to), Route::Known),
        };
        let call = self.transport.connect_directly(to, &address);
        self.open(call, route).await
    }

    async fn connect_through_relay(&self) -> Option<OpenConnection> {
        let to = self.link.to;
        let relay = self.transport.choose_relay(to)?;
        let call = self.transport.connect_through(relay, to);
        match self.open(call, Route::Relay(relay)).await {
            Ok(open) => Some(open),
            Err(error) => {
                tracing::debug!(%to, %relay, %error, "can't connect through a relay");
                None
            }
        }
    }

    /// Connects and exchanges Hellos, within the time limit.
    async fn open(
        &self,
        call: impl Future<Output = Result<LinkCall>> + Send,
        route: Route,
    ) -> Result<OpenConnection> {
        let to = self.link.to;
        if self.transport.faults.is_blocked(to) {
            return Err(Error::unavailable(format!(
                "node {to} is blocked by an injected network fault"
            )));
        }

        let limit = self.transport.connect_timeout();
        let opening = async { self.shake_hands(call.await?, route).await };
        match timeout(limit, opening.boxed()).await {
            Ok(opened) => opened,
            Err(_) => Err(Error::unavailable(format!(
                "connecting took longer than {limit:?}"
            ))),
        }
    }

    async fn shake_hands(&self, call: LinkCall, route: Route) -> Result<OpenConnection> {
        let to = self.link.to;
        let (mut writer, mut replies) = call;

        // The first message in each direction is a Hello.
        let (send_queue, messages) = send_queue();
        // Only the side that has accepted a connection queues errors.
        let requests = Arc::clone(&self.transport)
            .outgoing(to, messages)
            .map_while(Result::ok);
        let sender = AbortOnDropHandle::new(task::spawn(async move {
            // The reader of the replies notices the same failure, and reports it.
            if let Err(error) = writer.send_messages(requests).await {
                tracing::debug!(%to, %error, "can't send to a node");
            }
        }));
        let status_error = |status: tonic::Status| self.handle_refusal(&status);
        replies.metadata().await.map_err(status_error)?;
        let first = next_message(&mut replies).await.map_err(status_error)?;
        let hello = first.and_then(|frames| frames.hello).ok_or_else(|| {
            Error::invalid(format!(
                "node {to} responded without a Hello: is it a kvorum node?"
            ))
        })?;

        // Check who has responded.
        if route == Route::Suggested
            && let Some(copy) = self.transport.find_original(&hello).await?
        {
            return Err(copy.refusal());
        }
        let process = hello.from_process;
        let from = self.transport.check_hello(hello).await?;
        if from != to {
            return Err(Error::denied(format!(
                "node {from} responded at the address of node {to}"
            )));
        }

        let relay = match route {
            Route::Relay(relay) => Some(relay),
            Route::Known | Route::Suggested => None,
        };
        Ok(OpenConnection {
            connection: Arc::new(PeerConnection::new(to, send_queue)),
            replies,
            _sender: sender,
            process,
            relay,
        })
    }

    /// Converts the status of a failed handshake. If this process was refused as a copy, closes all connections:
    /// otherwise, the copy would take the place of the original during the original's next restart.
    fn handle_refusal(&self, status: &tonic::Status) -> Error {
        let transport = &self.transport;
        match status.code() {
            // The other node has seen a longer log of this node.
            tonic::Code::OutOfRange => {
                let evidence = status.message().to_owned();
                transport.identity.rollback_detector.report_loss(evidence);
            }
            // The other node is connected to the original.
            tonic::Code::AlreadyExists => {
                transport.closing.cancel();
                let conflicts = transport.peers.identity_conflicts();
                conflicts.record_own_refusal(Error::denied(status.message()));
            }
            _ => {}
        }
        Error::unavailable(status.message())
    }

    /// Uses a connection and its replacements. Returns why the last one has ended.
    async fn serve(&self, mut open: OpenConnection, direct_backoff: &mut Backoff) -> Error {
        let to = self.link.to;
        self.transport.clear_failure(Initiator::Local, to);
        loop {
            let relay = open.relay;
            match relay {
                None => tracing::info!(%to, "connected to node"),
                Some(relay) => tracing::warn!(%to, %relay, "connected to node through a relay"),
            }
            self.link.record_reply();
            self.publish(LinkState::Up {
                connection: Arc::clone(&open.connection),
                relay,
            });

            // Use the connection until it ends, or a better one is open.
            let began = Instant::now();
            let next = tokio::select! {
                error = self.dispatch_replies(&mut open) => Err(error),
                next = self.leave_silent_route() => Ok(next),
                next = self.return_to_direct_route(direct_backoff), if relay.is_some() => Ok(next),
            };
            if relay.is_none() && began.elapsed() >= LINK_STABLE_AFTER {
                direct_backoff.reset();
            }

            match next {
                Ok(next) => open = next,
                Err(error) => return error,
            }
        }
    }

    /// Returns a connection through a relay when the current connection gets no more replies.
    async fn leave_silent_route(&self) -> OpenConnection {
        loop {
            sleep_until(self.link.replies_due()).await;
            // The silence may be due to a pause of this process. Give it time to read the replies that have arrived.
            sleep(self.transport.timing.heartbeat).await;
            if !self.link.lacks_replies() {
                continue;
            }
            // Replies may have resumed while the new connection was opened.
            if let Some(open) = self.connect_through_relay().await
                && self.link.lacks_replies()
            {
                return open;
            }
        }
    }

    async fn return_to_direct_route(&self, backoff: &mut Backoff) -> OpenConnection {
        loop {
            backoff.wait().await;
            match self.connect_directly().await {
                Ok(open) => return open,
                Err(error) => {
                    tracing::debug!(to = %self.link.to, %error, "still no direct connection")
                }
            }
        }
    }

    /// Delivers responses to their callers. Returns why the connection has ended.
    async fn dispatch_replies(&self, open: &mut OpenConnection) -> Error {
        let to = self.link.to;
        loop {
            let mut message = match next_message(&mut open.replies).await {
                Ok(Some(_)) if !self.transport.is_current(to, open.process) => {
                    return superseded(to);
                }
                Ok(Some(message)) => message,
                Ok(None) => return Error::unavailable("the other node closed the connection"),
                Err(status) => {
                    return Error::unavailable(format!("connection lost: {}", status.message()));
                }
            };

            // An injected fault drops everything except the receipts, which keep the flow control consistent.
            if self.transport.faults.is_blocked(to) {
                message
                    .frames
                    .retain(|frame| frame.kind == FrameKind::Receipt as u32);
            } else {
                self.link.record_reply();
            }
            for reply in message.frames {
                if let Err(error) = open.connection.receive(reply) {
                    return error;
                }
            }
        }
    }
}

async fn next_message(replies: &mut ReplyReader) -> Result<Option<Frames>, tonic::Status> {
    replies.message(MAX_MESSAGE_BYTES, || {}).await
}
