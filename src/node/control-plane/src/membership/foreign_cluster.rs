//! Detects that a node is in the wrong cluster: it was told to join another one, or another one expects a member at
//! its address.

use futures::future::join_all;

use crate::peer_client;
use kvorum_context::config::NodeConfig;
use kvorum_health::{Problem, ProblemKind};
use kvorum_member::Member;
use kvorum_pacing::Backoff;
use kvorum_tls::Connector;
use kvorum_types::{Error, NodeRecord};

/// Returns a problem if this node has taken the place of a member of another cluster. For example, a node without
/// `--join` creates a new cluster after its disk was replaced.
pub fn problem(member: &Member) -> Option<Problem> {
    let foreign = member.multiraft().peers().foreign_cluster()?;
    let addresses = foreign.addresses.join(",");
    Some(Problem::new(
        ProblemKind::ForeignCluster,
        format!(
            "this node belongs to cluster {}, but nodes of cluster {} ({addresses}) expect one of their members at \
             its address. The node refuses requests",
            member.cluster, foreign.cluster
        ),
        format!(
            "stop this node, move its data directory away, and start it with `kvorum serve --join {addresses}`. If \
             the other cluster is obsolete, stop its nodes instead, and restart this node"
        ),
    ))
}

/// Returns an error if all other nodes in [`NodeConfig::join`] belong to other clusters, and no other member of this
/// node's cluster is running. Otherwise, never returns.
///
/// If another member is running, or `join` contains the address of a member, the error is only logged. The fault may
/// then lie with the node in `join`: a member that has lost its data can create a cluster of its own at its old address.
/// This must not stop the remaining members.
pub async fn detect(connector: &Connector, config: &NodeConfig, member: &Member) -> Error {
    let cluster = member.cluster.to_string();
    let Some(foreign) = foreign_cluster_in(connector, &config.join, member).await else {
        return std::future::pending().await;
    };
    let error = Error::denied(format!(
        "the data directory {} belongs to cluster {cluster}, but --join lists nodes of cluster {foreign}. The node \
         has not joined that cluster, and no data is lost. To add a node to that cluster, use an empty data \
         directory. To keep the node in its own cluster, correct or omit --join",
        config.data_dir.display()
    ));

    let peers = member.multiraft().peers().all();
    let peer_addresses: Vec<String> = peers.into_iter().map(|peer| peer.grpc_addr).collect();
    let lists_a_member = config.join.iter().any(|addr| peer_addresses.contains(addr));
    let has_other_members = lists_a_member
        || clusters_at(connector, &peer_addresses, &member.record)
            .await
            .known
            .contains(&cluster);
    if has_other_members {
        tracing::error!(%error, "the node stays in its own cluster");
        return std::future::pending().await;
    }
    error
}

/// Returns the cluster of the first other node in `join`, once all of them are known to be in other clusters. Returns
/// `None` if one of them is in this node's cluster, or if there are no other nodes.
async fn foreign_cluster_in(
    connector: &Connector,
    join: &[String],
    member: &Member,
) -> Option<String> {
    let own_cluster = member.cluster.to_string();
    let mut backoff = Backoff::BACKGROUND;
    loop {
        let clusters = clusters_at(connector, join, &member.record).await;
        if clusters.known.contains(&own_cluster) {
            return None;
        }
        // A node whose cluster is unknown may still turn out to be in this node's cluster, so ask again in that case.
        if !clusters.has_unknown {
            return clusters.known.into_iter().next();
        }
        backoff.wait().await;
    }
}

/// The clusters to which the nodes at some addresses belong.
#[derive(Default)]
struct ProbedClusters {
    /// The cluster ID of each node that has reported one, in the order of the addresses.
    known: Vec<String>,
    /// Whether some node is unreachable, or doesn't belong to a cluster.
    has_unknown: bool,
}

/// Asks the node at each address for its cluster. Ignores the reply of this node itself.
async fn clusters_at(
    connector: &Connector,
    addresses: &[String],
    own: &NodeRecord,
) -> ProbedClusters {
    let own_store = own.store.to_string();
    let probes = addresses
        .iter()
        .map(|addr| peer_client::probe(connector, addr));
    let mut clusters = ProbedClusters::default();
    for reply in join_all(probes).await {
        match reply {
            // The address is that of this node.
            Ok(node) if node.store_id == own_store => {}
            // The node has not joined a cluster yet.
            Ok(node) if node.cluster_id.is_empty() => clusters.has_unknown = true,
            Ok(node) => clusters.known.push(node.cluster_id),
            Err(_) => clusters.has_unknown = true,
        }
    }
    clusters
}
