//! Moves single replicas, splits and merges shards, and decommissions nodes. Also checks whether the cluster
//! still has to move replicas.
//!
//! The cluster identifies nodes by their IDs. A node whose data was deleted gets a new ID, so this module
//! looks up the IDs before each request.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use kvorum_protocol::v1::change_placement_request::What;
use kvorum_protocol::v1::cluster_client::ClusterClient;
use kvorum_protocol::v1::{
    ChangePlacementRequest, ChecksumRequest, GetPlacementReply, GetPlacementRequest,
    GetStatusReply, MergeShard, MoveReplica, NodeState, SetNodeState, Shard, SplitShard,
};
use kvorum_tls::Connector;
use tonic::transport::Channel;

use super::tools::{HarnessError, Result};
use super::{POLL_INTERVAL, TestCluster};

/// The time limit for a request to one node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// [`TestCluster::wait_settled`] returns when all replicas have been in place for this time. A single check
/// is not enough, because the cluster may begin another move shortly after the check.
const SETTLED_PERIOD: Duration = Duration::from_secs(3);

/// A possible move of a replica to another node. `{}` prints the numbers of the nodes, which start at 1.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaMove {
    /// The request to the cluster, with the IDs of both nodes.
    pub request: MoveReplica,
    /// The index of the node that loses its replica.
    from: usize,
    /// The index of the node that receives a replica.
    to: usize,
}

impl fmt::Display for ReplicaMove {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "shard {} from node {} to node {}",
            self.request.shard,
            self.from + 1,
            self.to + 1
        )
    }
}

impl TestCluster {
    /// Returns all moves that are possible at the moment, for all shards with a known leader.
    pub async fn possible_moves(&self) -> Vec<ReplicaMove> {
        possible_moves(&self.statuses().await)
    }

    /// Starts to move a replica, and does not wait until it has moved.
    ///
    /// # Errors
    ///
    /// Returns an error if the cluster rejects the move, for example because the shard's replicas are already
    /// changing.
    pub async fn move_replica(&self, chosen: &ReplicaMove) -> Result<()> {
        change(&self.address(chosen.to), What::MoveReplica(chosen.request)).await
    }

    /// Returns all shards with a known leader, as their leaders describe them.
    pub async fn led_shards(&self) -> Vec<Shard> {
        led_shards(&self.statuses().await)
    }

    /// Returns the IDs of all shards with a replica on a running node.
    pub async fn shard_ids(&self) -> BTreeSet<u64> {
        let statuses = self.statuses().await;
        let replicas = statuses
            .iter()
            .flatten()
            .flat_map(|status| &status.replicas);
        replicas
            .filter_map(|replica| Some(replica.shard.as_ref()?.id))
            .collect()
    }

    /// Returns the IDs of all shards that have replicas on the same nodes as their right neighbour.
    pub async fn possible_merges(&self) -> Vec<u64> {
        possible_merges(&self.statuses().await)
    }

    /// Starts to merge a shard with its right neighbour, without waiting for the result.
    ///
    /// # Errors
    ///
    /// Returns an error if the cluster rejects the merge, or if no node replies.
    pub async fn merge_shard(&self, shard: u64) -> Result<()> {
        *self.requested_merges.lock() += 1;
        self.change_anywhere(What::MergeShard(MergeShard { shard }))
            .await
    }

    /// Starts to split a shard, and does not wait until it is split.
    ///
    /// # Errors
    ///
    /// Returns an error if the cluster rejects the split, or if no node replies.
    pub async fn split_shard(&self, shard: u64) -> Result<()> {
        self.change_anywhere(What::SplitShard(SplitShard { shard, at: None }))
            .await
    }

    /// Starts to decommission a node. Call [`rejoin_removed`](Self::rejoin_removed) regularly afterwards.
    ///
    /// # Errors
    ///
    /// Returns an error if the node doesn't reply, or if the cluster rejects the request. The node may be
    /// decommissioned nevertheless.
    pub async fn decommission(&self, node: usize) -> Result<()> {
        let id = self.id_of(node).await?;
        self.leaving.lock().insert(node, id);
        self.change_anywhere(What::NodeState(SetNodeState {
            node: id,
            state: NodeState::Decommissioning.into(),
        }))
        .await
    }

    /// Tells the cluster that the data of the node with this ID is lost, so that its replicas are replaced immediately.
    ///
    /// # Errors
    ///
    /// Returns an error if the cluster rejects the request, or if no node replies.
    pub async fn mark_lost(&self, id: u64) -> Result<()> {
        self.change_anywhere(What::NodeState(SetNodeState {
            node: id,
            state: NodeState::Lost.into(),
        }))
        .await
    }

    /// Makes a node read the rows of all its replicas.
    ///
    /// # Errors
    ///
    /// Returns an error if the node doesn't reply, or can't read a row.
    pub async fn read_all_rows(&self, node: usize) -> Result<()> {
        connect(&self.address(node), REQUEST_TIMEOUT)
            .await?
            .checksum(ChecksumRequest::default())
            .await?;
        Ok(())
    }

    /// Returns whether [`decommission`](Self::decommission) was called for a node, and the node still has its data.
    pub fn is_leaving(&self, node: usize) -> bool {
        self.leaving.lock().contains_key(&node)
    }

    /// Deletes the data of the decommissioned nodes that the cluster has removed, so that they join as new nodes.
    /// Skips nodes that are down.
    ///
    /// # Errors
    ///
    /// Returns an error if the data can't be deleted.
    pub async fn rejoin_removed(&self) -> Result<()> {
        let candidates = self.leaving.lock().clone();
        if candidates.is_empty() {
            return Ok(());
        }
        let Ok(placement) = self.placement().await else {
            return Ok(());
        };
        let is_member = |id| {
            placement
                .nodes
                .iter()
                .filter_map(|placed| placed.node.as_ref())
                .any(|node| node.id == id)
        };
        // Hold the lock, so that a node that has just joined again is not wiped a second time.
        let mut leaving = self.leaving.lock();
        for (node, id) in candidates {
            if !is_member(id) && leaving.get(&node) == Some(&id) && self.is_running(node) {
                self.restart_empty(node)?;
                leaving.remove(&node);
            }
        }
        Ok(())
    }

    /// Sends a request to one node after the other until one of them accepts it.
    pub async fn change_anywhere(&self, what: What) -> Result<()> {
        let mut result = Err(HarnessError::Other("the cluster has no nodes".into()));
        for address in self.addresses() {
            result = change(&address, what.clone()).await;
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// Returns why the cluster is not healthy, or which replica or leader has to move next. Returns `None` if
    /// the cluster is healthy and all replicas are in place.
    pub async fn placement_problem(&self) -> Option<String> {
        if let Some(problem) = self.problem().await {
            return Some(problem);
        }
        match self.placement().await {
            Ok(placement) => unfinished(&placement, self.len()),
            Err(error) => Some(format!(
                "no node returns the placement of the replicas: {error}"
            )),
        }
    }

    /// Waits until the cluster is healthy and no replicas move any more.
    ///
    /// # Errors
    ///
    /// Returns an error with the last problem if that takes longer than `within`.
    pub async fn wait_settled(&self, within: Duration) -> Result<()> {
        let until = Instant::now() + within;
        let mut settled_since = Instant::now();
        while settled_since.elapsed() < SETTLED_PERIOD {
            self.rejoin_removed().await?;
            if let Some(problem) = self.placement_problem().await {
                if Instant::now() > until {
                    return Err(HarnessError::Other(format!(
                        "the cluster is not healthy after {within:?}: {problem}"
                    )));
                }
                settled_since = Instant::now();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the placement from the first node that can provide it.
    pub async fn placement(&self) -> Result<GetPlacementReply> {
        let mut last_error = HarnessError::Other("the cluster has no nodes".into());
        for address in self.addresses() {
            match placement_from(&address).await {
                Ok(placement) => return Ok(placement),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }
}

async fn change(address: &str, what: What) -> Result<()> {
    let request = ChangePlacementRequest {
        what: Some(what),
        dry_run: false,
    };
    connect(address, REQUEST_TIMEOUT)
        .await?
        .change_placement(request)
        .await?;
    Ok(())
}

async fn placement_from(address: &str) -> Result<GetPlacementReply> {
    Ok(connect(address, REQUEST_TIMEOUT)
        .await?
        .get_placement(GetPlacementRequest {})
        .await?
        .into_inner())
}

/// `timeout` applies to each request.
pub(super) async fn connect(address: &str, timeout: Duration) -> Result<ClusterClient<Channel>> {
    let endpoint = Connector::endpoint(address)?
        .connect_timeout(REQUEST_TIMEOUT)
        .timeout(timeout);
    Ok(ClusterClient::new(
        Connector::default().connect(&endpoint).await?,
    ))
}

fn led_shards(statuses: &[Option<GetStatusReply>]) -> Vec<Shard> {
    let replicas = statuses
        .iter()
        .flatten()
        .flat_map(|status| &status.replicas);
    let led = replicas.filter(|replica| replica.role == "leader");
    led.filter_map(|replica| replica.shard.clone()).collect()
}

fn possible_merges(statuses: &[Option<GetStatusReply>]) -> Vec<u64> {
    let replicas = statuses
        .iter()
        .flatten()
        .flat_map(|status| &status.replicas);
    let led = replicas
        .filter(|replica| replica.role == "leader")
        .filter_map(|replica| replica.shard.as_ref());
    let shards: Vec<(&Shard, BTreeSet<u64>)> = led
        .map(|shard| (shard, shard.replicas.iter().copied().collect()))
        .collect();
    let has_neighbour = |(left, nodes): &&(&Shard, BTreeSet<u64>)| {
        shards
            .iter()
            .any(|(right, others)| left.end.as_ref() == Some(&right.start) && nodes == others)
    };
    shards
        .iter()
        .filter(has_neighbour)
        .map(|(shard, _)| shard.id)
        .collect()
}

/// Returns all possible moves. A replica can move to any node that has no replica of the same shard. The
/// leader's replica cannot move, because the leadership would have to be transferred first.
fn possible_moves(statuses: &[Option<GetStatusReply>]) -> Vec<ReplicaMove> {
    let id = |status: &GetStatusReply| status.node.as_ref().map_or(0, |node| node.id);
    let replies = statuses
        .iter()
        .enumerate()
        .filter_map(|(at, status)| Some((at, status.as_ref()?)));
    // A node that has not joined the cluster yet has the ID 0.
    let members: Vec<(usize, u64)> = replies
        .map(|(at, status)| (at, id(status)))
        .filter(|(_, id)| *id != 0)
        .collect();
    let mut moves = Vec::new();
    for status in statuses.iter().flatten() {
        let led = status
            .replicas
            .iter()
            .filter(|replica| replica.role == "leader");
        for shard in led.filter_map(|replica| replica.shard.as_ref()) {
            let (holders, others): (Vec<_>, Vec<_>) = members
                .iter()
                .copied()
                .partition(|(_, id)| shard.replicas.contains(id));
            for (from, from_id) in holders
                .into_iter()
                .filter(|(_, holder)| *holder != id(status))
            {
                moves.extend(others.iter().map(|(to, to_id)| {
                    let request = MoveReplica {
                        shard: shard.id,
                        from: from_id,
                        to: *to_id,
                    };
                    ReplicaMove {
                        request,
                        from,
                        to: *to,
                    }
                }));
            }
        }
    }
    moves
}

/// Returns what the cluster still has to do until all replicas are in place, or `None` if nothing is left to
/// do. `nodes` is the expected number of nodes.
///
/// If the data of a node was deleted, the cluster also lists the old ID of this node until all of its
/// replicas have been replaced.
fn unfinished(placement: &GetPlacementReply, nodes: usize) -> Option<String> {
    if let Some(step) = placement.next.first() {
        return Some(format!(
            "shard {}: the next step is to {} ({})",
            step.shard, step.action, step.reason
        ));
    }
    if let Some(shard) = placement.moving.first() {
        return Some(format!(
            "a replica or the leader of shard {shard} is being moved"
        ));
    }
    if let Some(down) = placement
        .nodes
        .iter()
        .find(|placed| placed.down_ms.is_some())
    {
        let id = down.node.as_ref().map_or(0, |node| node.id);
        return Some(format!("the node with ID {id} does not reply"));
    }
    if placement
        .nodes
        .iter()
        .any(|placed| placed.state() == NodeState::Decommissioning)
    {
        return Some("a node is being decommissioned".to_owned());
    }
    let count = placement.nodes.len();
    (count != nodes).then(|| format!("the cluster has {count} nodes; expected {nodes}"))
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::v1::{Node, PlacedNode, PlacementStep, ReplicaStatus};

    use super::*;

    /// Returns the status of a node. If it has a replica of shard 7, `role` is the role of this replica.
    /// Shard 7 has replicas on the nodes with the IDs 1, 2 and 6.
    fn status(id: u64, role: Option<&str>) -> Option<GetStatusReply> {
        let replica = |role: &str| ReplicaStatus {
            shard: Some(Shard {
                id: 7,
                replicas: vec![1, 2, 6],
                ..Shard::default()
            }),
            role: role.to_owned(),
            ..ReplicaStatus::default()
        };
        Some(GetStatusReply {
            node: Some(Node {
                id,
                ..Node::default()
            }),
            replicas: role.map(replica).into_iter().collect(),
            ..GetStatusReply::default()
        })
    }

    #[test]
    fn only_followers_move_and_only_to_nodes_without_a_replica() {
        // The third node was wiped and now has the ID 6. The fifth node was wiped, too, but has not joined
        // the cluster yet.
        let mut statuses = [
            status(1, Some("follower")),
            status(2, Some("leader")),
            status(6, Some("follower")),
            status(4, None),
            status(0, None),
        ];
        let moves = possible_moves(&statuses);
        let shown: Vec<String> = moves.iter().map(ReplicaMove::to_string).collect();
        assert_eq!(
            shown,
            [
                "shard 7 from node 1 to node 4",
                "shard 7 from node 3 to node 4"
            ]
        );
        assert_eq!(
            moves[1].request,
            MoveReplica {
                shard: 7,
                from: 6,
                to: 4
            }
        );
        assert_eq!(
            led_shards(&statuses)
                .iter()
                .map(|shard| shard.id)
                .collect::<Vec<_>>(),
            [7]
        );
        statuses[3] = None;
        assert_eq!(possible_moves(&statuses), []);
    }

    #[test]
    fn only_neighbours_with_the_same_replicas_are_merged() {
        let led =
            |id, start: &'static str, end: Option<&'static str>, replicas: &[u64]| ReplicaStatus {
                shard: Some(Shard {
                    id,
                    start: start.into(),
                    end: end.map(Into::into),
                    replicas: replicas.to_vec(),
                    ..Shard::default()
                }),
                role: "leader".to_owned(),
                ..ReplicaStatus::default()
            };
        let status = |replicas| {
            Some(GetStatusReply {
                replicas,
                ..GetStatusReply::default()
            })
        };
        let statuses = [
            status(vec![
                led(1, "", Some("c"), &[1, 2, 3]),
                led(3, "m", Some("t"), &[1, 2, 4]),
            ]),
            None,
            status(vec![
                led(2, "c", Some("m"), &[3, 2, 1]),
                led(4, "t", None, &[1, 2, 3]),
            ]),
        ];
        assert_eq!(possible_merges(&statuses), [1]);
    }

    #[test]
    fn the_placement_is_unfinished_until_a_wiped_node_has_replaced_its_old_id() {
        let node = |id, down_ms| PlacedNode {
            node: Some(Node {
                id,
                ..Node::default()
            }),
            down_ms,
            ..PlacedNode::default()
        };
        let mut placement = GetPlacementReply {
            nodes: vec![
                node(1, None),
                node(2, None),
                node(3, Some(4000)),
                node(4, None),
            ],
            ..GetPlacementReply::default()
        };
        assert_eq!(
            unfinished(&placement, 3).unwrap(),
            "the node with ID 3 does not reply"
        );
        placement.nodes.remove(2);
        assert_eq!(unfinished(&placement, 3), None);
        assert!(
            unfinished(&placement, 4)
                .unwrap()
                .contains("3 nodes; expected 4")
        );
        let step = PlacementStep {
            shard: 5,
            action: "add a replica on node 4".into(),
            reason: "why".into(),
        };
        placement.next.push(step);
        let problem = unfinished(&placement, 3).unwrap();
        assert_eq!(
            problem,
            "shard 5: the next step is to add a replica on node 4 (why)"
        );
    }
}
