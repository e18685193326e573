//! The dialer of a node's internal client. It calls this node directly, and all other nodes over gRPC.

use std::sync::{Arc, Weak};

use futures::future::BoxFuture;
use tokio::time::Instant;

use super::caller::Caller;
use super::cluster_map;
use super::running_member::RunningMember;
use kvorum_client::{Dialer, GrpcDialer, Link, LinkError};
use kvorum_rpc::v1;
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
    node: Weak<dyn LocalNode>,
    own_addr: String,
    others: GrpcDialer,
}

impl NodeDialer {
    /// Creates a dialer for a node with the advertised address `own_addr`.
    pub fn new(node: Weak<dyn LocalNode>, own_addr: String, others: GrpcDialer) -> Self {
        Self { node, own_addr, others }
    }
}

fn stopped() -> Error {
    Error::unavailable("the node has stopped")
}

impl Dialer for NodeDialer {
    fn link(&self, addr: &str) -> Arc<dyn Link> {
        if addr == self.own_addr {
            Arc::new(InProcessLink { node: self.node.clone() })
        } else {
            self.others.link(addr)
        }
    }

    fn map(&self, addr: &str) -> BoxFuture<'static, Result<v1::GetMapReply>> {
        if addr != self.own_addr {
            return self.others.map(addr);
        }
        let node = self.node.clone();
        Box::pin(async move {
            let running = node.upgrade().ok_or_else(stopped)?.running()?;
            cluster_map::read(running.member()).await
        })
    }

    fn status(&self, addr: &str) -> BoxFuture<'static, Result<v1::GetStatusReply>> {
        if addr != self.own_addr {
            return self.others.status(addr);
        }
        let node = self.node.clone();
        Box::pin(async move { Ok(node.upgrade().ok_or_else(stopped)?.status()) })
    }
}

struct InProcessLink {
    node: Weak<dyn LocalNode>,
}

impl Link for InProcessLink {
    fn call(
        &self,
        request: v1::session_request::Request,
        _deadline: Instant,
    ) -> BoxFuture<'static, Result<v1::session_reply::Reply, LinkError>> {
        let node = self.node.clone();
        Box::pin(async move {
            let not_sent = |error: Error| LinkError::NotSent(error.message);
            let running =
                node.upgrade().ok_or_else(stopped).and_then(|node| node.running()).map_err(not_sent)?;
            Ok(running.gate().call(&Caller::THIS_NODE, request).await)
        })
    }
}
