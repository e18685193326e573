//! Connections between nodes. Each node opens one long-lived stream to each other node, for all groups.
//!
//! ```text
//! node 1 ── requests ──▶ node 2      stream opened by node 1
//! node 1 ◀── responses ─ node 2
//!
//! node 1 ◀── requests ── node 2      stream opened by node 2
//! node 1 ── responses ─▶ node 2
//! ```
//!
//! Queued frames are combined into larger messages, which saves system calls when many groups send small
//! frames. Log entries have a separate queue, with a lower priority than heartbeats and votes. All queues are
//! bounded.

mod accept;
mod call_class;
mod call_runner;
mod connection;
mod faults;
mod flow;
mod frame;
mod hello;
mod link;
mod link_driver;
mod processes;
mod routes;
mod send_queue;
mod stall_timer;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tonic::Status;

pub use accept::FrameStream;
pub(super) use accept::{AppendRequests, FrameHandler, HandlerError, HandlerResult, accept};
pub use call_class::{CallId, PeerCallClass};
pub(super) use connection::{AppendCall, CallError, PeerConnection};
pub use faults::Faults;
pub(super) use frame::FrameKind;
pub(super) use hello::{LocalIdentity, refusal};
pub(super) use link::PeerLink;
pub(super) use routes::PeerChannel;
pub(super) use stall_timer::StallTimer;

use super::{AddressBook, Timing};
use crate::tuning::MAX_RECORDED_FAILURES;
use kvorum_protocol::internal::v1::{Frames, Hello};
use kvorum_tls::Connector;
use kvorum_types::{NodeId, Result};
use link_driver::LinkDriver;
use send_queue::QueuedMessages;

/// The maximum size of a message between nodes. The node service must accept messages of this size. A log
/// entry is never split, so an entry with the largest possible batch must fit into one message.
pub const MAX_MESSAGE_BYTES: usize = 64 * 1024 * 1024;

/// The node that has opened a connection.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Initiator {
    Local,
    Remote,
}

/// The connections of this node. It has one [`PeerLink`] to each other node.
pub(super) struct Transport {
    pub identity: LocalIdentity,
    pub peers: Arc<AddressBook>,
    pub timing: Timing,
    connector: Connector,
    pub faults: Arc<Faults>,
    pub closing: CancellationToken,
    links: Mutex<HashMap<NodeId, Arc<PeerLink>>>,
    /// Wakes the failure detector.
    pub connection_refused: Notify,
    /// The process that has sent the last accepted Hello of each node.
    processes: Mutex<HashMap<NodeId, u64>>,
    /// The last connection failure for each remote node, so that a repeated failure is not logged again.
    /// Incoming and outgoing connections have separate entries.
    last_failures: Mutex<HashMap<(Initiator, NodeId), String>>,
}

impl Transport {
    pub fn new(
        identity: LocalIdentity,
        peers: Arc<AddressBook>,
        timing: Timing,
        connector: Connector,
    ) -> Self {
        Self {
            identity,
            peers,
            timing,
            connector,
            faults: Arc::new(Faults::default()),
            closing: CancellationToken::new(),
            links: Mutex::new(HashMap::new()),
            connection_refused: Notify::new(),
            processes: Mutex::default(),
            last_failures: Mutex::new(HashMap::new()),
        }
    }

    /// Calls a node and waits for the response. `timeout` includes the time to connect.
    pub async fn call(
        self: &Arc<Self>,
        to: NodeId,
        kind: FrameKind,
        group: u64,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let started = tokio::time::Instant::now();
        let connection = self.link(to).connection(timeout).await?;
        let remaining = timeout.saturating_sub(started.elapsed());
        connection.call(kind, group, body, remaining).await
    }

    /// Returns an empty string if the address is unknown.
    fn address_of(&self, node: NodeId) -> String {
        self.peers
            .get(node)
            .map(|record| record.grpc_addr)
            .unwrap_or_default()
    }

    /// Returns the messages to send on a connection: the Hello, then the queued frames. Ends after an error, or when the
    /// queue has been dropped.
    fn outgoing(
        self: Arc<Self>,
        to: NodeId,
        messages: QueuedMessages,
    ) -> impl Stream<Item = Result<Frames, Status>> {
        let hello = Frames {
            hello: Some(self.identity.hello(to)),
            frames: Vec::new(),
        };
        // The state is `None` after an error, which ends the stream.
        let queued = futures::stream::unfold(Some((messages, self)), move |state| async move {
            let (mut messages, transport) = state?;
            let message = messages.next(|| transport.faults.is_blocked(to)).await?;
            if message.is_err() {
                return Some((message, None));
            }
            Some((message, Some((messages, transport))))
        });
        futures::stream::iter([Ok(hello)]).chain(queued)
    }

    /// Calls [`LocalIdentity::check`] on a thread for blocking work, because it may have to sync the engine.
    async fn check_hello(self: &Arc<Self>, hello: Hello) -> Result<NodeId> {
        let transport = Arc::clone(self);
        let process = hello.from_process;
        let check = move || transport.identity.check(&hello, &transport.peers);
        let from = kvorum_platform::task::run_blocking("checking the other node", check).await?;
        self.processes.lock().insert(from, process);
        Ok(from)
    }

    pub fn existing_link(&self, to: NodeId) -> Option<Arc<PeerLink>> {
        self.links.lock().get(&to).cloned()
    }

    /// Whether there is a connection to a node, possibly through a relay.
    pub fn is_connected(&self, to: NodeId) -> bool {
        self.existing_link(to).is_some_and(|link| link.is_up())
    }

    pub fn is_connected_directly(&self, to: NodeId) -> bool {
        self.existing_link(to).is_some_and(|link| link.is_direct())
    }

    pub fn relay_to(&self, to: NodeId) -> Option<NodeId> {
        self.existing_link(to)?.relay()
    }

    /// Records a connection failure. Returns whether it differs from the last one and should be logged.
    fn record_failure(&self, initiator: Initiator, node: NodeId, reason: &str) -> bool {
        let mut last_failures = self.last_failures.lock();
        let key = (initiator, node);
        if last_failures.len() > MAX_RECORDED_FAILURES && !last_failures.contains_key(&key) {
            return false;
        }
        let previous = last_failures.insert(key, reason.to_string());
        previous.as_deref() != Some(reason)
    }

    fn clear_failure(&self, initiator: Initiator, node: NodeId) {
        self.last_failures.lock().remove(&(initiator, node));
    }

    /// Returns the link to a node. The first call creates it and starts to connect.
    pub fn link(self: &Arc<Self>, to: NodeId) -> Arc<PeerLink> {
        let mut links = self.links.lock();
        if let Some(link) = links.get(&to) {
            return Arc::clone(link);
        }

        let link = Arc::new(PeerLink::new(to, &self.timing));
        let driver = LinkDriver {
            link: Arc::clone(&link),
            transport: Arc::clone(self),
        };
        kvorum_platform::task::spawn(driver.run());
        links.insert(to, Arc::clone(&link));
        link
    }
}
