//! Detects that a node is in the wrong cluster: it was told to join another one, or another one expects a member at
//! its address.

use futures::future::join_all;

use crate::peer_client;
use kvorum_health::{Problem, ProblemKind};
use kvorum_member::config::NodeConfig;
use kvorum_member::member::Member;
use kvorum_pacing::Backoff;
use kvorum_tls::Connector;
use kvorum_types::Error;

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
/// If another member is running, or `join` contains the address of a member, the error is only logged. That node may
/// have lost its data, and may then have created a cluster of its own. This must not stop the remaining members.
pub async fn detect(connector: &Connector, config: &NodeConfig, member: &Member) -> Error {
    let cluster = member.cluster.to_string();
    let mut backoff = Backoff::BACKGROUND;
    let foreign = loop {
        let clusters = clusters_at(connector, &config.join, member).await;
        match clusters.first() {
            Some(_) if clusters.contains(&cluster) => return std::future::pending().await,
            Some(first) if clusters.iter().all(|id| !id.is_empty()) => break first.clone(),
            Some(_) => backoff.wait().await,
            None => return std::future::pending().await,
        }
    };
    let error = Error::denied(format!(
        "the data directory {} belongs to cluster {cluster}, but --join lists nodes of cluster {foreign}. The node \
         has not joined that cluster, and no data is lost. To add a node to that cluster, use an empty data \
         directory. To keep the node in its own cluster, correct or omit --join",
        config.data_dir.display()
    ));
    let peers: Vec<String> = member
        .multiraft()
        .peers()
        .all()
        .into_iter()
        .map(|peer| peer.grpc_addr)
        .collect();
    let lists_a_member = config.join.iter().any(|addr| peers.contains(addr));
    if lists_a_member
        || clusters_at(connector, &peers, member)
            .await
            .contains(&cluster)
    {
        tracing::error!(%error, "the node stays in its own cluster");
        return std::future::pending().await;
    }
    error
}

/// Returns the cluster ID of the node at each address, except for this node. The ID is empty if the node is
/// unreachable, or doesn't belong to a cluster.
async fn clusters_at(connector: &Connector, addresses: &[String], member: &Member) -> Vec<String> {
    let own = member.record.store.to_string();
    let replies = join_all(
        addresses
            .iter()
            .map(|addr| peer_client::probe(connector, addr)),
    )
    .await;
    let nodes = replies.into_iter().map(Result::unwrap_or_default);
    nodes
        .filter(|node| node.store_id != own)
        .map(|node| node.cluster_id)
        .collect()
}
