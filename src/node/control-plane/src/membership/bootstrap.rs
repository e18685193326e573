//! The bootstrap of a cluster: one node creates a plan, and sends each node its assignment.
//!
//! ```text
//! node 1   init: store the plan in init.json
//! node 2   adopt: become node 2 of the cluster, create replicas
//! node 3   adopt: become node 3 of the cluster, create replicas
//! node 1   adopt: become node 1 of the cluster, create replicas
//! ```
//!
//! The plan is stored before it is executed, and every step can be repeated. So an interrupted `init` can be
//! repeated with the same result: the same cluster ID, node IDs and shards.

use std::path::Path;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::initial_shards;
use crate::identity;
use crate::peer_client::{self, peer_from_proto, peer_to_proto};
use kvorum_placement::MAX_REPLICAS;
use kvorum_protocol::internal::v1 as internal;
use kvorum_protocol::{convert, v1};
use kvorum_tls::Connector;
use kvorum_types::{
    ClusterId, ClusterVersion, Error, NodeId, NodeRecord, Result, ShardDescriptor, StoreId,
};

const PLAN_FILE: &str = "init.json";
const DEFAULT_REPLICAS: usize = 3;

/// The nodes and shards of a new cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BootstrapPlan {
    pub cluster: ClusterId,
    pub nodes: Vec<NodeRecord>,
    pub shards: Vec<ShardDescriptor>,
}

impl BootstrapPlan {
    /// Returns the plan for a single-node cluster.
    pub fn single(mut node: NodeRecord) -> Self {
        node.id = NodeId(1);
        let shards = initial_shards::initial_shards(&[], &[(node.id, "")], 1);
        Self {
            cluster: ClusterId(kvorum_platform::random()),
            nodes: vec![node],
            shards,
        }
    }

    fn load(data_dir: &Path) -> Result<Option<Self>> {
        let path = data_dir.join(PLAN_FILE);
        let Some(bytes) = identity::read_if_exists(&path)? else {
            return Ok(None);
        };
        serde_json::from_slice(&bytes).map(Some).map_err(|error| {
            Error::corrupt(format!(
                "{} is damaged: {error}. Nothing was done. The other nodes may already have stored writes: stop \
                 all nodes, move their data directories away, and repeat `kvorum cluster init`",
                path.display()
            ))
        })
    }

    /// Updates the records of an interrupted `init` with those of `probed`. The nodes keep their planned IDs.
    ///
    /// # Errors
    ///
    /// `Denied` unless `probed` has exactly the planned nodes.
    fn update_nodes(&mut self, probed: &[NodeRecord]) -> Result<()> {
        let mut current = Vec::new();
        for planned in &self.nodes {
            if let Some(node) = probed.iter().find(|node| node.store == planned.store) {
                current.push(NodeRecord {
                    id: planned.id,
                    ..node.clone()
                });
            }
        }

        if current.len() != self.nodes.len() || current.len() != probed.len() {
            let planned: Vec<&str> = self
                .nodes
                .iter()
                .map(|node| node.grpc_addr.as_str())
                .collect();
            return Err(Error::denied(format!(
                "an unfinished `kvorum cluster init` on this node was for other nodes ({}): repeat it with \
                 exactly these nodes. They may already have stored writes, so to begin again, stop them, and move their \
                 data directories away",
                planned.join(", ")
            )));
        }
        self.nodes = current;
        Ok(())
    }

    /// Returns the assignment of this node, whose data directory has the ID `own`.
    pub fn own_assignment(&self, own: StoreId) -> Result<NodeAssignment> {
        let Some(node) = self.nodes.iter().find(|node| node.store == own) else {
            return Err(Error::corrupt(
                "the stored bootstrap plan does not contain this node",
            ));
        };
        parse_assignment(own, self.assignment_for(node))
    }

    fn assignment_for(&self, node: &NodeRecord) -> internal::AdoptRequest {
        let shards = self
            .shards
            .iter()
            .filter(|shard| shard.replicas.contains(&node.id));
        internal::AdoptRequest {
            cluster_id: self.cluster.to_string(),
            node_id: node.id.0,
            store_id: node.store.to_string(),
            peers: self.nodes.iter().map(peer_to_proto).collect(),
            shards: shards.map(convert::descriptor_to_proto).collect(),
            cluster_version: ClusterVersion::OLDEST.0,
        }
    }
}

/// Creates and stores the plan for a `kvorum cluster init`. If an earlier `init` on this node was
/// interrupted, reuses the stored plan of that `init`.
///
/// # Errors
///
/// `Invalid` for an invalid request; `Unavailable` if a node is unreachable; `Denied` if a node already
/// belongs to a cluster. After an error, nothing has changed on any node.
pub async fn plan(
    connector: &Connector,
    data_dir: &Path,
    own: &NodeRecord,
    request: &v1::InitRequest,
) -> Result<BootstrapPlan> {
    let split_keys = split_keys(request)?;
    initial_shards::check_split_keys(&split_keys)?;

    let stored = BootstrapPlan::load(data_dir)?;
    let unfinished_cluster = stored.as_ref().map(|plan| plan.cluster);
    let nodes = probe_all(connector, own, &request.nodes, unfinished_cluster).await?;

    let plan = match stored {
        Some(mut plan) => {
            plan.update_nodes(&nodes)?;
            plan
        }
        None => {
            let replicas = replicas_per_shard(request.replicas, nodes.len())?;
            let zones: Vec<(NodeId, &str)> = nodes
                .iter()
                .map(|node| (node.id, node.zone.as_str()))
                .collect();
            let shards = initial_shards::initial_shards(&split_keys, &zones, replicas);
            BootstrapPlan {
                cluster: ClusterId(kvorum_platform::random()),
                nodes,
                shards,
            }
        }
    };
    identity::write_atomically(data_dir, PLAN_FILE, &plan)?;
    Ok(plan)
}

/// Checks the requested number of replicas. 0 selects the default.
fn replicas_per_shard(requested: u32, nodes: usize) -> Result<usize> {
    if requested == 0 {
        return Ok(DEFAULT_REPLICAS.min(nodes));
    }
    if requested > MAX_REPLICAS {
        return Err(Error::invalid(format!(
            "{requested} replicas per shard are more than the limit of {MAX_REPLICAS}. Nothing was done"
        )));
    }
    if requested as usize > nodes {
        return Err(Error::invalid(format!(
            "{requested} replicas per shard need at least {requested} nodes, but there are only {nodes}"
        )));
    }
    Ok(requested as usize)
}

fn split_keys(request: &v1::InitRequest) -> Result<Vec<Bytes>> {
    if request.nodes.is_empty() {
        return Err(Error::invalid(
            "the request has no nodes: give the gRPC addresses of all nodes, including this one",
        ));
    }
    if request.split_keys.is_empty() {
        let shards = (request.shards as usize).max(1);
        return initial_shards::even_keys(shards, request.sample_keys.clone());
    }
    if request.shards != 0 || !request.sample_keys.is_empty() {
        return Err(Error::invalid(
            "split keys can't be combined with a number of shards or sample keys: remove one or the other",
        ));
    }
    Ok(request.split_keys.clone())
}

/// Asks the nodes at `addrs` for their identities, and returns their records for the node registry. Fails if
/// a node already belongs to a cluster other than `current`, the cluster of an interrupted `init`.
async fn probe_all(
    connector: &Connector,
    own: &NodeRecord,
    addrs: &[String],
    current: Option<ClusterId>,
) -> Result<Vec<NodeRecord>> {
    let mut nodes: Vec<NodeRecord> = Vec::new();
    for addr in addrs {
        let reply = peer_client::probe(connector, addr).await?;
        peer_client::check_version(addr, &reply, ClusterVersion::OLDEST)?;
        if !reply.cluster_id.is_empty() && Some(reply.cluster_id.parse()?) != current {
            return Err(Error::denied(format!(
                "the node at {addr} already belongs to cluster {} (as node {}), and may have its data. Nothing \
                 was done: remove it from the request, or repeat an unfinished `kvorum cluster init` on the node \
                 where it was started",
                reply.cluster_id, reply.node_id
            )));
        }

        let record = NodeRecord {
            id: NodeId(nodes.len() as u64 + 1),
            store: reply.store_id.parse()?,
            // Use the address from the `init` request, because the call to this address has just succeeded.
            grpc_addr: addr.clone(),
            http_addr: reply.http_addr,
            zone: reply.zone,
            version: reply.version,
        };
        if let Some(duplicate) = nodes.iter().find(|known| known.store == record.store) {
            return Err(Error::invalid(format!(
                "{} and {addr} are the same node: give each node once",
                duplicate.grpc_addr
            )));
        }
        nodes.push(record);
    }

    if !nodes.iter().any(|node| node.store == own.store) {
        return Err(Error::invalid(format!(
            "the request was sent to the node at {}, but its list of nodes does not contain this node: add \
             this node to the list, or send the request to a node in the list",
            own.grpc_addr
        )));
    }
    Ok(nodes)
}

/// Sends the assignments in `plan` to all nodes except this node, which has the store ID `own`. This node
/// must adopt its own assignment last. Once it belongs to a cluster, it rejects `init`, so a failed `init`
/// could not be repeated.
///
/// # Errors
///
/// `Unavailable` if a node is unreachable. The `init` can then be repeated.
pub async fn assign_others(
    connector: &Connector,
    plan: &BootstrapPlan,
    own: StoreId,
) -> Result<()> {
    let others = plan.nodes.iter().filter(|node| node.store != own);
    let requests = others.map(|node| assign(connector, plan, node));
    // Let all requests finish, even if one fails.
    let results = futures::future::join_all(requests).await;
    results.into_iter().collect()
}

async fn assign(connector: &Connector, plan: &BootstrapPlan, node: &NodeRecord) -> Result<()> {
    let adopted = peer_client::adopt(connector, &node.grpc_addr, plan.assignment_for(node)).await;
    adopted.map_err(|error| {
        Error::unavailable(format!(
            "the node at {} did not join the new cluster ({error}): repeat `kvorum cluster init`",
            node.grpc_addr
        ))
    })
}

/// The information that a node needs to become a member of a cluster.
pub struct NodeAssignment {
    pub version: ClusterVersion,
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The other nodes of the cluster. The list may also contain the assigned node itself.
    pub peers: Vec<NodeRecord>,
    /// The shards of which the node stores a replica.
    pub shards: Vec<ShardDescriptor>,
}

/// Parses and validates an assignment from another node. `own` is the ID of this node's data directory.
///
/// # Errors
///
/// `Denied` if the assignment is for another data directory; `Invalid` for a malformed request.
pub fn parse_assignment(own: StoreId, request: internal::AdoptRequest) -> Result<NodeAssignment> {
    let expected: StoreId = request.store_id.parse()?;
    if expected != own {
        return Err(Error::denied(format!(
            "the data directory of this node changed during the bootstrap (from {expected} to {own}): \
             repeat `kvorum cluster init`"
        )));
    }
    if request.node_id == 0 {
        return Err(Error::invalid("the node ID is 0, but IDs start at 1"));
    }

    Ok(NodeAssignment {
        version: ClusterVersion::sent_by(
            "the node that creates the cluster",
            request.cluster_version,
        )?,
        cluster: request.cluster_id.parse()?,
        node: NodeId(request.node_id),
        peers: request
            .peers
            .into_iter()
            .map(peer_from_proto)
            .collect::<Result<_>>()?,
        shards: request
            .shards
            .into_iter()
            .map(convert::descriptor_from_proto)
            .collect::<Result<_>>()?,
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_format_is_unchanged() {
        kvorum_test_support::formats::check_json::<super::BootstrapPlan>("bootstrap-plan-file");
    }
}
