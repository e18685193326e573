//! The nodes and shards of the cluster.

use crate::Client;
use crate::decode::{each, if_set};
use crate::listing::Listing;
use kvorum_protocol::{convert, v1, validate};
use kvorum_types::codec::keyspace::{derived_range, partitioned_range, system_range, user_range};
use kvorum_types::{ClusterId, Error, KeyRange, NodeId, Result, ShardId};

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
    /// What the shard stores: `system`, `user-keys`, `indexes`, `sagas` (with workflows), several of these separated by
    /// commas, or `all`.
    pub keyspace: String,
    /// The shard's range of user keys. `None` if it stores only metadata, indexes, sagas or workflows.
    pub keys: Option<KeyRange>,
    /// The nodes that have a replica.
    pub replicas: Vec<NodeId>,
    /// The leader, if it is known.
    pub leader: Option<NodeId>,
}

impl ShardInfo {
    /// Returns the [`keyspace`](Self::keyspace) of a shard with this range of internal keys.
    #[doc(hidden)]
    pub fn keyspace_of(range: &KeyRange) -> String {
        let keyspaces = [
            ("system", system_range()),
            ("user-keys", user_range(&KeyRange::all())),
            ("indexes", derived_range()),
            ("sagas", partitioned_range()),
        ];
        let names: Vec<&str> = keyspaces
            .iter()
            .filter(|(_, keys)| keys.intersect(range).is_some())
            .map(|(name, _)| *name)
            .collect();
        if names.len() == keyspaces.len() {
            "all".to_owned()
        } else {
            names.join(",")
        }
    }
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

    /// Returns the shard that contains a key. The key need not exist. If the user may not read it, the result can be
    /// another shard, because boundaries among such keys are hidden.
    ///
    /// # Errors
    ///
    /// `Invalid` if the key is empty or too long. `Unavailable` if the key's shard is not in the shard map yet.
    pub async fn shard_of(self, key: impl AsRef<[u8]>) -> Result<ShardInfo> {
        let key = key.as_ref();
        validate::key(key)?;
        let has_key =
            |shard: &ShardInfo| shard.keys.as_ref().is_some_and(|keys| keys.contains(key));
        let shards = self.shards().all().await?;
        shards.into_iter().find(has_key).ok_or_else(|| {
            Error::unavailable(format!(
                "the shard map has no shard for the key {}, because a split or merge is in progress: try again",
                kvorum_types::printable(key)
            ))
        })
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
        keyspace: ShardInfo::keyspace_of(&shard.range),
        keys: keys.as_ref().map(convert::user_range_of),
        replicas: shard.replicas,
        leader: if_set(placement.leader).map(NodeId),
    })
}
