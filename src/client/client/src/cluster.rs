//! The nodes and shards of the cluster.

use crate::Client;
use crate::decode::{each, if_set};
use crate::listing::Listing;
use kvorum_protocol::{convert, v1};
use kvorum_types::codec::keyspace::user_range;
use kvorum_types::{ClusterId, KeyRange, NodeId, Result, ShardId};

/// A node of the cluster.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct NodeInfo {
    /// The node's id.
    pub id: NodeId,
    /// The gRPC address as `host:port`. `None` while the cluster doesn't know it.
    pub grpc_addr: Option<String>,
    /// The HTTP address as `host:port`.
    pub http_addr: Option<String>,
    /// The failure domain.
    pub zone: Option<String>,
    /// The version of kvorum.
    pub version: String,
}

/// A shard and its replicas.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct ShardInfo {
    /// The shard's id.
    pub id: ShardId,
    /// The shard's range of user keys. `None` if it stores only metadata, indexes, sagas or workflows.
    pub keys: Option<KeyRange>,
    /// The nodes that have a replica.
    pub replicas: Vec<NodeId>,
    /// The leader, if it is known.
    pub leader: Option<NodeId>,
}

/// The health of a node, as the node reports it.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct NodeCondition {
    /// Whether the node can serve requests.
    pub is_ready: bool,
    /// Descriptions of the node's problems, worst first. A ready node can have warnings.
    pub problems: Vec<String>,
}

/// The calls for inspecting the cluster. Created by [`Client::cluster`].
#[derive(Clone, Copy, Debug)]
pub struct ClusterInfo<'a> {
    client: &'a Client,
}

impl Client {
    /// Returns the calls for inspecting the cluster.
    pub fn cluster(&self) -> ClusterInfo<'_> {
        ClusterInfo { client: self }
    }
}

impl ClusterInfo<'_> {
    /// Returns the cluster's id, without a request.
    pub fn id(self) -> Result<ClusterId> {
        self.client.connection.cluster()
    }

    /// Lists the nodes, including those that are down.
    pub fn nodes(self) -> Listing<NodeInfo> {
        let connection = self.client.connection.clone();
        Listing::whole(async move {
            let map = connection.map().await?;
            Ok(map.nodes.into_iter().map(node).collect())
        })
    }

    /// Lists the shards in key order.
    pub fn shards(self) -> Listing<ShardInfo> {
        let connection = self.client.connection.clone();
        Listing::whole(async move { each(connection.map().await?.shards, shard) })
    }

    /// Asks the node with this gRPC address for its health.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the node doesn't reply before the client's deadline.
    pub async fn health(self, grpc_addr: &str) -> Result<NodeCondition> {
        let status = self.client.connection.status_of_member(grpc_addr).await?;
        Ok(NodeCondition {
            is_ready: status.is_ready(),
            problems: status
                .problems
                .into_iter()
                .map(|problem| problem.message)
                .collect(),
        })
    }
}

fn node(node: v1::Node) -> NodeInfo {
    NodeInfo {
        id: NodeId(node.id),
        grpc_addr: if_set(node.grpc_addr),
        http_addr: if_set(node.http_addr),
        zone: if_set(node.zone),
        version: node.version,
    }
}

fn shard(placement: v1::Placement) -> Result<ShardInfo> {
    let shard = convert::descriptor_from_proto(placement.shard.unwrap_or_default())?;
    let keys = shard.range.intersect(&user_range(&KeyRange::all()));
    Ok(ShardInfo {
        id: shard.id,
        keys: keys.as_ref().map(convert::user_range_of),
        replicas: shard.replicas,
        leader: if_set(placement.leader).map(NodeId),
    })
}
