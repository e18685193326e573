//! A permanent link from this node to one other node, and what it shows about that node.
//!
//! A *link* outlives its connections, which `link_driver` opens and replaces. A connection is either direct, or passes
//! through a third node, the *relay*. The link also records when the other node was last heard, for the failure detector.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::connection::{CallError, PeerConnection};
use kvorum_platform::ByteSemaphore;
use kvorum_types::{Error, NodeId};

#[derive(Clone)]
pub(super) enum LinkState {
    Connecting,
    Up {
        connection: Arc<PeerConnection>,
        relay: Option<NodeId>,
    },
    /// The last attempt failed or the connection was lost. The link will reconnect.
    Down(Arc<str>),
}

/// A permanent link to one other node. It lives until the transport is closed, or until the other node is
/// removed from the cluster.
pub struct PeerLink {
    pub(super) to: NodeId,
    pub(super) state: watch::Sender<LinkState>,
    /// Ends the delay before the next attempt to connect. Used when the other node is known to be running.
    pub(super) wake: Notify,
    /// The arrival of the node's last message, on any connection. `None` if it has refused a connection since then.
    last_message: Mutex<Option<Instant>>,
    /// The arrival of the last message on this link's own connection. Node heartbeats keep it busy.
    last_reply: Mutex<Instant>,
    /// Without replies for this long, a connection doesn't work.
    reply_limit: Duration,
    /// The nodes that the other node can't reach directly. `None` before its first heartbeat.
    without_direct_link: Mutex<Option<BTreeSet<NodeId>>>,
    /// Limits the large append requests of all shards that the other node has not answered yet.
    pub large_appends: ByteSemaphore,
}

impl PeerLink {
    pub(super) fn new(to: NodeId, timing: &crate::Timing) -> Self {
        Self {
            to,
            state: watch::Sender::new(LinkState::Connecting),
            wake: Notify::new(),
            last_message: Mutex::new(Some(Instant::now())),
            last_reply: Mutex::new(Instant::now()),
            reply_limit: timing.election_max,
            without_direct_link: Mutex::default(),
            large_appends: ByteSemaphore::new(timing.log_caches_bytes),
        }
    }

    /// Reconnects immediately. Call this when the other node is known to be running.
    pub fn wake(&self) {
        if !self.is_up() {
            self.wake.notify_one();
        }
    }

    pub fn is_up(&self) -> bool {
        matches!(*self.state.borrow(), LinkState::Up { .. })
    }

    /// Whether the link has a direct connection on which the other node replies.
    pub fn is_direct(&self) -> bool {
        matches!(*self.state.borrow(), LinkState::Up { relay: None, .. }) && !self.lacks_replies()
    }

    pub fn relay(&self) -> Option<NodeId> {
        match *self.state.borrow() {
            LinkState::Up { relay, .. } => relay,
            LinkState::Connecting | LinkState::Down(_) => None,
        }
    }

    pub(super) fn lacks_replies(&self) -> bool {
        Instant::now() >= self.replies_due()
    }

    /// The time at which the connection stops working, unless a reply arrives.
    pub(super) fn replies_due(&self) -> Instant {
        *self.last_reply.lock() + self.reply_limit
    }

    pub fn last_message(&self) -> Option<Instant> {
        *self.last_message.lock()
    }

    pub(super) fn record_message(&self) {
        *self.last_message.lock() = Some(Instant::now());
    }

    pub(super) fn record_reply(&self) {
        *self.last_reply.lock() = Instant::now();
        self.record_message();
    }

    pub(super) fn record_refusal(&self) {
        *self.last_message.lock() = None;
    }

    /// Records from a heartbeat which nodes the other node can't reach directly.
    pub fn set_without_direct_link(&self, nodes: BTreeSet<NodeId>) {
        *self.without_direct_link.lock() = Some(nodes);
    }

    pub(super) fn can_relay_to(&self, node: NodeId) -> bool {
        let unreachable = self.without_direct_link.lock();
        unreachable
            .as_ref()
            .is_some_and(|nodes| !nodes.contains(&node))
    }

    /// Returns the connection. While an attempt to connect is in progress, waits for up to `timeout`. If the
    /// last attempt has failed, returns an error immediately.
    pub async fn connection(&self, timeout: Duration) -> Result<Arc<PeerConnection>, CallError> {
        if let LinkState::Up { connection, .. } = &*self.state.borrow() {
            return Ok(Arc::clone(connection));
        }

        let unreachable = |reason: String| CallError::Unreachable {
            to: self.to,
            reason,
        };
        let mut state = self.state.subscribe();
        let settled = state.wait_for(|state| !matches!(state, LinkState::Connecting));
        match tokio::time::timeout(timeout, settled).await {
            Ok(Ok(state)) => match &*state {
                LinkState::Up { connection, .. } => Ok(Arc::clone(connection)),
                LinkState::Down(reason) => Err(unreachable(reason.to_string())),
                LinkState::Connecting => Err(unreachable("still connecting".to_string())),
            },
            Ok(Err(_)) => Err(unreachable("this node is shutting down".to_string())),
            Err(_) => Err(unreachable(format!("not connected after {timeout:?}"))),
        }
    }
}

/// The reason for closing a connection to a process that is no longer [current](super::Transport::is_current).
pub(super) fn superseded(node: NodeId) -> Error {
    Error::unavailable(format!("another process has connected as node {node}"))
}
