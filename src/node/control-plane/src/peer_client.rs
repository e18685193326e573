//! Calls to other nodes while a node bootstraps or joins a cluster, before it has permanent connections.

use std::time::Duration;

use tonic::transport::Channel;

use crate::tuning::{ADOPT_TIMEOUT, CONNECT_TIMEOUT, JOIN_TIMEOUT, PROBE_TIMEOUT};
use kvorum_protocol::convert;
use kvorum_protocol::internal::v1::node_client::NodeClient;
use kvorum_protocol::internal::v1::{
    AdoptRequest, JoinReply, JoinRequest, Peer, ProbeReply, ProbeRequest, RetireRequest,
};
use kvorum_tls::Connector;
use kvorum_types::{ClusterVersion, Error, NodeId, NodeRecord, Result, SupportedVersions};

async fn connect(
    connector: &Connector,
    addr: &str,
    timeout: Duration,
) -> Result<NodeClient<Channel>> {
    let endpoint = Connector::endpoint(addr)?
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(timeout);
    let channel = connector.connect(&endpoint).await.map_err(|error| {
        Error::new(
            error.kind,
            format!("can't connect to the node at {addr} ({error}): check that it is running and that the address is correct"),
        )
    })?;
    Ok(NodeClient::new(channel))
}

/// Returns the identity of the node at `addr`, and its cluster if it belongs to one.
pub async fn probe(connector: &Connector, addr: &str) -> Result<ProbeReply> {
    probe_with(connector, addr, ProbeRequest::default()).await
}

/// Like [`probe`], with a request that describes the caller.
pub async fn probe_with(
    connector: &Connector,
    addr: &str,
    request: ProbeRequest,
) -> Result<ProbeReply> {
    let mut client = connect(connector, addr, PROBE_TIMEOUT).await?;
    match client.probe(request).await {
        Ok(reply) => Ok(reply.into_inner()),
        Err(status) => Err(probe_error(connector, addr, &status)),
    }
}

/// Explains a failed probe. It is the first call to a node, so a failure of the connection usually has to do with TLS.
fn probe_error(connector: &Connector, addr: &str, status: &tonic::Status) -> Error {
    let Some(cause) = std::error::Error::source(status) else {
        return convert::error_from_status(status);
    };
    let error = kvorum_tls::connection_error(cause);
    if connector.is_encrypted() {
        // With TLS 1.3, a client learns only at its first call that its certificate was rejected.
        return error;
    }
    Error::unavailable(format!(
        "the node at {addr} has ended the connection ({error}): if it uses TLS, set --tls-ca, --tls-cert and --tls-key"
    ))
}

/// Checks that the node at `addr` supports `version`, and is not a development build.
pub fn check_version(addr: &str, reply: &ProbeReply, version: ClusterVersion) -> Result<()> {
    let node = format!("the node at {addr}");
    let supported =
        SupportedVersions::sent_by(&node, reply.min_cluster_version, reply.max_cluster_version)?;
    supported.check(&node, "the cluster", version)
}

/// Sends a node its assignment in a new cluster.
pub async fn adopt(connector: &Connector, addr: &str, assignment: AdoptRequest) -> Result<()> {
    let mut client = connect(connector, addr, ADOPT_TIMEOUT).await?;
    let reply = client.adopt(assignment).await;
    reply.map_err(|status| convert::error_from_status(&status))?;
    Ok(())
}

/// Registers a new node with the cluster member at `addr`, which returns the ID of the new node. Set
/// `forwarded` if this node forwards the request for the new node.
pub async fn join(
    connector: &Connector,
    addr: &str,
    node: &NodeRecord,
    version: ClusterVersion,
    forwarded: bool,
) -> Result<JoinReply> {
    let mut client = connect(connector, addr, JOIN_TIMEOUT).await?;
    let request = JoinRequest {
        node: Some(peer_to_proto(node)),
        forwarded,
        cluster_version: version.0,
    };
    let reply = client.join(request).await;
    reply
        .map(tonic::Response::into_inner)
        .map_err(|status| convert::error_from_status(&status))
}

/// Asks the cluster of the node at `addr` to mark `node` as lost.
pub async fn retire(connector: &Connector, addr: &str, node: &NodeRecord) -> Result<()> {
    let mut client = connect(connector, addr, JOIN_TIMEOUT).await?;
    let request = RetireRequest {
        node: Some(peer_to_proto(node)),
    };
    let reply = client.retire(request).await;
    reply.map_err(|status| convert::error_from_status(&status))?;
    Ok(())
}

pub fn peer_to_proto(record: &NodeRecord) -> Peer {
    Peer {
        node_id: record.id.0,
        store_id: record.store.to_string(),
        grpc_addr: record.grpc_addr.clone(),
        http_addr: record.http_addr.clone(),
        zone: record.zone.clone(),
        version: record.version.clone(),
    }
}

pub fn peer_from_proto(peer: Peer) -> Result<NodeRecord> {
    Ok(NodeRecord {
        id: NodeId(peer.node_id),
        store: peer.store_id.parse()?,
        grpc_addr: peer.grpc_addr,
        http_addr: peer.http_addr,
        zone: peer.zone,
        version: peer.version,
    })
}
