//! The dialer of a node's internal client. It calls this node directly, and all other nodes over gRPC. The
//! replies count towards the memory of the call that has asked for them.

use std::sync::{Arc, Weak};

use futures::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use crate::running_member::RunningMember;
use kvorum_context::cluster_map;
use kvorum_gateway::Caller;
use kvorum_memory::{CallMemory, MemoryLimit};
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{convert, v1};
use kvorum_requests::admission;
use kvorum_requests::reply_memory::{ReplyEstimate, ReplyMemory};
use kvorum_routing::{AttemptDeadline, Dialer, GrpcDialer, Link, LinkError, NodeAddress};
use kvorum_tls::Connector;
use kvorum_types::{Error, Result};

/// The node that a [`NodeDialer`] calls directly.
pub trait LocalNode: Send + Sync + 'static {
    /// Returns the running cluster member, or an error while the node does not belong to a cluster or is
    /// stopping.
    fn running(&self) -> Result<Arc<RunningMember>>;

    fn status(&self) -> v1::GetStatusReply;
}

/// Connects to the local node without a socket, and to all other addresses over gRPC.
pub struct NodeDialer {
    pub node: Weak<dyn LocalNode>,
    /// The advertised address of this node.
    pub own_addr: String,
    pub own_id: kvorum_types::NodeId,
    pub others: GrpcDialer,
    pub memory: Arc<MemoryLimit>,
}

/// Returns the dialer for the other nodes. If a link is cut, it uses the relays that the node knows from heartbeats.
pub fn to_other_nodes(node: Weak<dyn LocalNode>, connector: Connector) -> GrpcDialer {
    GrpcDialer::with_relays(connector, move |to| match running(&node) {
        Ok(running) => running.member.multiraft().relay_addresses(to),
        Err(_) => Vec::new(),
    })
}

fn running(node: &Weak<dyn LocalNode>) -> Result<Arc<RunningMember>> {
    node.upgrade().ok_or_else(stopped)?.running()
}

fn stopped() -> Error {
    Error::unavailable("the node has stopped")
}

impl Dialer for NodeDialer {
    fn link(&self, to: &NodeAddress) -> Arc<dyn Link> {
        if to.node == self.own_id {
            Arc::new(InProcessLink {
                node: self.node.clone(),
                memory: self.memory.clone(),
            })
        } else {
            Arc::new(RemoteLink {
                link: self.others.link(to),
                memory: self.memory.clone(),
            })
        }
    }

    fn map(&self, addr: &str) -> BoxFuture<'static, Result<v1::GetMapReply>> {
        if addr != self.own_addr {
            return self.others.map(addr);
        }
        let node = self.node.clone();
        Box::pin(async move { cluster_map::read(&running(&node)?.member).await })
    }

    fn status(&self, addr: &str) -> BoxFuture<'static, Result<v1::GetStatusReply>> {
        if addr != self.own_addr {
            return self.others.status(addr);
        }
        let node = self.node.clone();
        Box::pin(async move { Ok(node.upgrade().ok_or_else(stopped)?.status()) })
    }
}

/// Returns the memory for the reply to a request of the current task. The request may wait for it for half of its time.
fn reply_memory(limit: &MemoryLimit, request: &Request, deadline: Instant) -> ReplyMemory {
    let memory_timeout = deadline.saturating_duration_since(Instant::now()) / 2;
    if let Some(account) = CallMemory::current().account() {
        return ReplyMemory::new(account, memory_timeout);
    }
    match admission::delegated_user(&Caller::THIS_NODE, request) {
        Some(user) => ReplyMemory::new(&limit.user_account(user), memory_timeout),
        None => ReplyMemory::new(limit.node_account(), memory_timeout),
    }
}

/// The link to this node. Its requests are neither encoded nor sent.
struct InProcessLink {
    node: Weak<dyn LocalNode>,
    memory: Arc<MemoryLimit>,
}

impl Link for InProcessLink {
    fn call(
        &self,
        request: Request,
        limit: AttemptDeadline,
    ) -> BoxFuture<'static, Result<Reply, LinkError>> {
        let node = self.node.clone();
        let mut memory = reply_memory(&self.memory, &request, limit.soft);
        let request = Box::new(request);
        Box::pin(async move {
            let running = running(&node).map_err(|error| LinkError::NotSent(error.message))?;
            let call = running
                .admission
                .call(&Caller::THIS_NODE, request, &mut memory);
            let Ok(mut reply) = timeout_at(limit.soft, call).await else {
                return Err(LinkError::Unknown("no reply within the deadline".into()));
            };
            memory.hand_over(&mut reply);
            Ok(reply)
        })
    }
}

/// The link to another node. It reserves memory for a reply before it sends the request.
struct RemoteLink {
    link: Arc<dyn Link>,
    memory: Arc<MemoryLimit>,
}

impl Link for RemoteLink {
    fn call(
        &self,
        request: Request,
        limit: AttemptDeadline,
    ) -> BoxFuture<'static, Result<Reply, LinkError>> {
        let link = self.link.clone();
        let mut memory = reply_memory(&self.memory, &request, limit.soft);
        Box::pin(async move {
            let estimate = ReplyEstimate::of(&request);
            let reply = match memory.reserve(estimate).await {
                Ok(()) => memory.settle(estimate, link.call(request, limit).await?),
                Err(error) => Err(error),
            };
            let mut reply =
                reply.unwrap_or_else(|error| Reply::Error(convert::error_to_proto(&error)));
            memory.hand_over(&mut reply);
            Ok(reply)
        })
    }
}
