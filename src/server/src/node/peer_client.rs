//! Calls to other nodes while a node bootstraps or joins a cluster, before it has permanent connections.

use std::time::Duration;

use tonic::transport::{Channel, Endpoint};

use kvorum_rpc::convert;
use kvorum_rpc::internal::v1::node_client::NodeClient;
use kvorum_rpc::internal::v1::{AdoptRequest, JoinReply, JoinRequest, Peer, ProbeReply, ProbeRequest};
use kvorum_types::{Error, Result};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

async fn connect(addr: &str, timeout: Duration) -> Result<NodeClient<Channel>> {
    let endpoint = Endpoint::from_shared(format!("http://{addr}"))
        .map_err(|error| Error::invalid(format!("invalid address {addr:?}: give host:port ({error})")))?
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(timeout);
    let channel = endpoint.connect().await.map_err(|error| {
        Error::unavailable(format!(
            "can't connect to the node at {addr} ({}): check that it is running and that the address is \
             correct",
            root_cause(&error)
        ))
    })?;
    Ok(NodeClient::new(channel))
}

fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause: &dyn std::error::Error = error;
    while let Some(next) = cause.source() {
        cause = next;
    }
    cause.to_string()
}

/// Returns the identity of the node at `addr`, and its cluster if it belongs to one.
pub async fn probe(addr: &str) -> Result<ProbeReply> {
    let mut client = connect(addr, PROBE_TIMEOUT).await?;
    let reply = client.probe(ProbeRequest {}).await;
    reply.map(tonic::Response::into_inner).map_err(|status| convert::error_from_status(&status))
}

/// Sends a node its assignment in a new cluster.
pub async fn adopt(addr: &str, assignment: AdoptRequest, timeout: Duration) -> Result<()> {
    let mut client = connect(addr, timeout).await?;
    client.adopt(assignment).await.map(|_| ()).map_err(|status| convert::error_from_status(&status))
}

/// Registers a new node with the cluster member at `addr`, which returns the ID of the new node. Set
/// `forwarded` if this node forwards the request for the new node.
pub async fn join(addr: &str, node: Peer, forwarded: bool) -> Result<JoinReply> {
    let mut client = connect(addr, JOIN_TIMEOUT).await?;
    let reply = client.join(JoinRequest { node: Some(node), forwarded }).await;
    reply.map(tonic::Response::into_inner).map_err(|status| convert::error_from_status(&status))
}
