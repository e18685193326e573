//! Delays the restart of a pod while a shard needs its node for a majority.
//!
//! A StatefulSet with parallel pods begins an update with its last pod, even if an earlier one is down. It doesn't ask
//! the PodDisruptionBudget, so only the pod's `preStop` hook can keep the second node running.

use std::time::Instant;

use super::api::KubernetesApi;
use super::init::probe;
use crate::cluster::placement;
use crate::tuning::RESTART_OUTAGE_TIMEOUT;
use kvorum_command::context::CliContext;
use kvorum_protocol::v1::GetPlacementReply;
use kvorum_types::Result;

/// With fewer replicas, a shard needs all of them, so waiting never helps.
const MIN_REDUNDANT_REPLICAS: u64 = 3;

pub struct RestartGuard<'a> {
    context: &'a CliContext,
    api: &'a KubernetesApi,
    set: &'a str,
    address: &'a str,
    /// When the requests to the node or its cluster began to fail.
    failing_since: Option<Instant>,
}

impl<'a> RestartGuard<'a> {
    pub fn new(
        context: &'a CliContext,
        api: &'a KubernetesApi,
        set: &'a str,
        address: &'a str,
    ) -> Self {
        Self {
            context,
            api,
            set,
            address,
            failing_since: None,
        }
    }

    /// Returns whether the pod may stop now. `pods` is the wanted number of pods, if it is known.
    pub async fn may_stop(&mut self, pods: Option<u64>) -> bool {
        if pods.is_some_and(|pods| pods < MIN_REDUNDANT_REPLICAS) {
            return true;
        }
        let asked = Instant::now();
        let reason = match self.find_obstacle().await {
            Ok(None) => return true,
            Ok(Some(obstacle)) => {
                self.failing_since = None;
                obstacle
            }
            Err(error) => {
                if self.failing_since.get_or_insert(asked).elapsed() >= RESTART_OUTAGE_TIMEOUT {
                    tracing::warn!(%error, "can't reach the cluster, so the node stops");
                    return true;
                }
                error.message
            }
        };
        if self.is_being_deleted().await {
            return true;
        }
        tracing::warn!(reason, "the node is not safe to stop; waiting");
        false
    }

    async fn find_obstacle(&self) -> Result<Option<String>> {
        let id = probe(self.context, self.address).await?.node_id;
        // The id 0 means that the node has not joined a cluster.
        if id == 0 {
            return Ok(None);
        }
        Ok(obstacle(&placement::get(self.context).await?, id))
    }

    /// Returns whether the StatefulSet or its namespace is being deleted. Pods that have stopped then never return.
    async fn is_being_deleted(&self) -> bool {
        let namespace = &self.api.namespace;
        for path in [
            format!(
                "/apis/apps/v1/namespaces/{namespace}/statefulsets/{}",
                self.set
            ),
            format!("/api/v1/namespaces/{namespace}"),
        ] {
            match self.api.get(&path).await {
                Ok(object) if object["metadata"]["deletionTimestamp"].is_string() => return true,
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(%error, "assuming that the cluster is not being deleted")
                }
            }
        }
        false
    }
}

/// Returns why a node must keep running, unless the cluster is too small to ever do without it.
fn obstacle(cluster: &GetPlacementReply, id: u64) -> Option<String> {
    let replicas = cluster.settings.as_ref()?.replicas();
    let possible_replicas = u64::from(replicas).min(cluster.nodes.len() as u64);
    let obstacle = &placement::find_node(cluster, id)?.stop_obstacle;
    (possible_replicas >= MIN_REDUNDANT_REPLICAS && !obstacle.is_empty()).then(|| obstacle.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_protocol::v1::{Node, PlacedNode, PlacementSettings};

    /// Only node 1 has an obstacle.
    fn cluster(nodes: u64, replicas: u32) -> GetPlacementReply {
        let node = |id| PlacedNode {
            node: Some(Node {
                id,
                ..Node::default()
            }),
            stop_obstacle: if id == 1 { "needed" } else { "" }.to_owned(),
            ..PlacedNode::default()
        };
        GetPlacementReply {
            nodes: (1..=nodes).map(node).collect(),
            settings: Some(PlacementSettings {
                replicas: Some(replicas),
                ..PlacementSettings::default()
            }),
            ..GetPlacementReply::default()
        }
    }

    #[test]
    fn a_needed_node_waits_only_if_the_cluster_can_become_redundant() {
        for (nodes, replicas, id, waits) in [
            (3, 3, 1, true),
            (4, 5, 1, true),
            (3, 3, 2, false),
            (3, 3, 9, false),
            (2, 3, 1, false),
            (5, 1, 1, false),
        ] {
            let found = obstacle(&cluster(nodes, replicas), id);
            assert_eq!(found.is_some(), waits, "{nodes} {replicas} {id}");
        }
    }
}
