//! The registration of nodes that join a running cluster.

use std::sync::Arc;

use super::own_record::put_node;
use super::standalone;
use crate::peer_client;
use crate::tuning::PASS_ON_TIMEOUT;
use kvorum_context::cluster_map;
use kvorum_context::config::NodeConfig;
use kvorum_member::Member;
use kvorum_multiraft::MultiRaft;
use kvorum_platform::task::run_blocking;
use kvorum_protocol::internal::v1::JoinReply;
use kvorum_tls::Connector;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{
    ClusterVersion, Error, ErrorKind, Expect, Expiry, NodeId, NodeRecord, Operation, Outcome,
    Result, ShardId, StoreId,
};

/// Adds a node to the cluster and assigns its ID. A node that repeats the request gets the same ID again.
///
/// Only a node with a replica of the system shard can register new nodes. Any other node passes the request
/// on, unless `forwarded` is true.
///
/// # Errors
///
/// `Invalid` if this node is standalone. `Denied` if the address of `joining` belongs to another node that is running. `Unavailable` if the system
/// shard can't be reached, or if the cluster version is above the one that the node has `accepted`.
pub async fn register(
    connector: &Connector,
    config: &NodeConfig,
    member: &Arc<Member>,
    joining: NodeRecord,
    accepted: ClusterVersion,
    forwarded: bool,
) -> Result<JoinReply> {
    member.check_no_foreign_cluster()?;
    standalone::check_growth(config, &member.record.grpc_addr, &joining.grpc_addr)?;
    let version = member.multiraft().version().get();
    if accepted < version {
        return Err(Error::unavailable(format!(
            "the cluster version has risen from {accepted} to {version}. Nothing was changed: retry"
        )));
    }

    let mut peers = member.multiraft().peers().all();
    peers.push(member.record.clone());
    let Some(system) = member.multiraft().group(ShardId::SYSTEM) else {
        if forwarded {
            return Err(Error::unavailable(
                "this node has no replica of the node registry",
            ));
        }
        return pass_on(connector, member.multiraft(), &joining, accepted).await;
    };
    check_address(member, &peers, &joining)?;

    let registry = cluster_map::registry(&system)?;
    let id = match existing_id(&registry, &peers, joining.store)? {
        Some(id) => id,
        None => allocate_node_id(member, &peers, joining.store).await?,
    };
    let record = NodeRecord { id, ..joining };
    put_node(member, &record).await?;

    // Add the peer only after its registration. If the node were added first, and its registration then
    // failed, all its further attempts would be rejected, because it would be a known peer without a
    // registration.
    let registering = Arc::clone(member);
    run_blocking("storing the new node", move || {
        registering.multiraft().add_peer(&record)
    })
    .await?;
    Ok(JoinReply {
        cluster_id: member.cluster.to_string(),
        node_id: id.0,
        peers: peers.iter().map(peer_client::peer_to_proto).collect(),
    })
}

/// Returns the ID under which the data directory `store` is registered, or `None` if its node is new.
///
/// `registry` has the records in the system shard. `peers` has this node and the nodes in its address book. A joining
/// node is registered before it becomes a peer. So a peer without a registration has got its ID from an unfinished
/// `init`, and is rejected.
fn existing_id(
    registry: &[NodeRecord],
    peers: &[NodeRecord],
    store: StoreId,
) -> Result<Option<NodeId>> {
    if let Some(registered) = registry.iter().find(|node| node.store == store) {
        return Ok(Some(registered.id));
    }
    if let Some(peer) = peers.iter().find(|node| node.store == store) {
        return Err(unfinished(peer.id));
    }
    Ok(None)
}

/// Passes a request on to the other nodes, until one of them can register the new node.
async fn pass_on(
    connector: &Connector,
    multiraft: &MultiRaft,
    joining: &NodeRecord,
    accepted: ClusterVersion,
) -> Result<JoinReply> {
    let mut last_error = Error::unavailable(
        "this node has no replica of the node registry, and knows no other node",
    );

    // Try the connected nodes first.
    let mut peers = multiraft.peers().all();
    peers.retain(|peer| !peer.grpc_addr.is_empty());
    peers.sort_by_cached_key(|peer| !multiraft.is_connected(peer.id));
    for peer in peers {
        let request = peer_client::join(connector, &peer.grpc_addr, joining, accepted, true);
        match tokio::time::timeout(PASS_ON_TIMEOUT, request).await {
            Ok(Err(error))
                if matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Undetermined) =>
            {
                last_error = error;
            }
            Ok(reply) => return reply,
            Err(_) => {
                last_error = Error::unavailable(format!(
                    "node {} has not registered the new node in time",
                    peer.id
                ))
            }
        }
    }
    Err(last_error)
}

/// Checks that no other running node has the address of the new node. The address of a node that is down is
/// allowed: the new node may be the same node, started again after its data was deleted.
fn check_address(member: &Member, peers: &[NodeRecord], joining: &NodeRecord) -> Result<()> {
    for other in peers {
        let has_same_address = other.grpc_addr == joining.grpc_addr && other.store != joining.store;
        if !has_same_address {
            continue;
        }
        let is_running = other.id == member.record.id || member.multiraft().is_connected(other.id);
        if is_running {
            return Err(Error::denied(format!(
                "address {} belongs to node {} with data directory {}, but the new node has data directory {}: \
                 start the new node with an address of its own (--advertise)",
                joining.grpc_addr, other.id, other.store, joining.store
            )));
        }
    }
    Ok(())
}

/// The error for a node that has an ID but is not registered. Such a node belongs to a cluster whose `init`
/// is unfinished. The node must wait for `init`: if it joined instead, it would not create its replicas.
fn unfinished(id: NodeId) -> Error {
    Error::unavailable(format!(
        "node {id} belongs to a cluster that is still being bootstrapped: repeat `kvorum cluster init` on the node \
         where it was started"
    ))
}

/// Allocates a node ID for a data directory. If a node sends join requests to several members of the cluster,
/// all of them return the same ID.
async fn allocate_node_id(
    member: &Arc<Member>,
    known: &[NodeRecord],
    store: StoreId,
) -> Result<NodeId> {
    let highest = known.iter().map(|node| node.id).max().unwrap_or_default();
    let mut id = highest;
    // `init` assigns the first IDs without this counter, so skip IDs that are or were in use.
    while id <= highest || member.multiraft().peers().is_removed(id) {
        let next = member
            .increment(keyspace::LAST_NODE_ID, "the last node ID")
            .await?;
        id = NodeId(next);
    }

    // Bind the ID to the data directory. If another member was faster, use the ID that it has bound.
    let bind = Operation::CompareAndSwap {
        key: keyspace::store_record(store),
        expect: Expect::Absent,
        value: Some(codec::encode(&id).into()),
        expiry: Expiry::Never,
    };
    match member.write_system(bind).await? {
        Outcome::Put { .. } => Ok(id),
        Outcome::NotMatched {
            current: Some(bound),
            ..
        } => codec::decode(&bound.value, "the node ID of a data directory"),
        other => Err(Error::corrupt(format!(
            "unexpected outcome of allocating a node ID: {other:?}"
        ))),
    }
}
