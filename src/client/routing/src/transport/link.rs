//! The transport between a client and the nodes: gRPC, or direct calls within the same process.

use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::time::Instant;

use kvorum_protocol::v1;
use kvorum_types::Result;

/// The reason why a call has no reply. It tells whether the request may have taken effect.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LinkError {
    /// The request never reached the node, so it had no effect.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The request may have reached the node, so it may or may not have taken effect.
    #[error("no reply: {0}")]
    Unknown(String),
}

/// A node, and the address at which it is expected. Another node may answer there, or none.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct NodeAddress {
    pub cluster_id: String,
    pub node: kvorum_types::NodeId,
    /// `host:port`.
    pub addr: Arc<str>,
}

impl NodeAddress {
    /// Returns the address of one of the nodes in `map`.
    pub fn in_map(map: &v1::GetMapReply, node: &v1::Node) -> Self {
        let cluster_id = map.cluster_id.clone();
        let addr = node.grpc_addr.as_str().into();
        Self {
            cluster_id,
            node: kvorum_types::NodeId(node.id),
            addr,
        }
    }
}

/// How long an attempt waits for its reply.
#[derive(Clone, Copy, Debug)]
pub struct AttemptDeadline {
    /// After this time, the attempt continues only while the connection is transferring data.
    pub soft: Instant,
    pub hard: Instant,
}

impl From<Instant> for AttemptDeadline {
    fn from(deadline: Instant) -> Self {
        Self {
            soft: deadline,
            hard: deadline,
        }
    }
}

/// A connection to one node that carries many concurrent calls.
pub trait Link: Send + Sync + 'static {
    /// Sends a request and waits for its reply. The link must enforce `limit`, because the
    /// client has no timer of its own.
    ///
    /// An error that the node returns is `Ok(Reply::Error(..))`. A [`LinkError`] means that there was no
    /// reply: [`NotSent`](LinkError::NotSent) if the request was certainly not sent, otherwise
    /// [`Unknown`](LinkError::Unknown).
    ///
    /// The returned future may be dropped at any time, but the request may still take effect.
    fn call(
        &self,
        request: v1::session_request::Request,
        limit: AttemptDeadline,
    ) -> BoxFuture<'static, Result<v1::session_reply::Reply, LinkError>>;

    /// Returns when the link has last received data from its node, if this is known.
    fn last_received(&self) -> Option<Instant> {
        None
    }
}

/// Creates links to nodes, and fetches the shard map and the status of nodes. The default is
/// [`GrpcDialer`](crate::GrpcDialer). A program with an embedded store uses a dialer that calls the store
/// directly, within the process.
pub trait Dialer: Send + Sync + 'static {
    /// Returns a link to a node. This method doesn't connect yet: the link connects
    /// on its first call, and reconnects after a failure. The client keeps the link and uses it for all calls
    /// to that node, until the map has another address.
    fn link(&self, to: &NodeAddress) -> Arc<dyn Link>;

    /// Fetches the shard map from the node at `addr`. The returned future may be dropped at any time.
    fn map(&self, addr: &str) -> BoxFuture<'static, Result<v1::GetMapReply>>;

    /// Fetches the status of the node at `addr`. The returned future may be dropped at any time.
    fn status(&self, addr: &str) -> BoxFuture<'static, Result<v1::GetStatusReply>>;

    /// Like [`status`](Self::status), but may reach the node through another one.
    fn status_of(&self, to: &NodeAddress) -> BoxFuture<'static, Result<v1::GetStatusReply>> {
        self.status(&to.addr)
    }
}
